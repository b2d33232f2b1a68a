//! How a node finds, joins and leaves a cluster, and how clusters merge.
//!
//! [`Lifecycle`] holds the parts in the submodules, and the steps that need several of them. It
//! changes neither the node's state nor its identity: it returns an [`Action`] instead.

mod action;
mod conflict;
mod context;
mod damage;
mod discovery;
mod dissolution;
mod import;
mod join;
mod leave;
mod merge;
mod remote;
mod split;
mod standing;
pub(crate) mod state;

use std::collections::BTreeSet;

use self::conflict::Conflicts;
use self::damage::Vouchers;
use self::dissolution::Dissolution;
use self::import::ImportSource;
use self::leave::LeaveState;
use self::merge::MergeState;
use self::split::Splits;
use self::state::State;
use crate::configuration::{ImportReservation, Rejection};
use crate::ids::{ClusterId, LinkId, LogId, NodeId};
use crate::time::Time;
use crate::wire::{CoordinatorResponse, PeerInfo};
use crate::{CommandReply, StopReason, View};

pub(super) use self::action::Action;
pub(super) use self::context::LifecycleContext;
pub(super) use self::discovery::{Discovery, bootstrap_blocker};
pub(super) use self::dissolution::follow_dissolution;
pub use self::dissolution::has_pending_dissolution;
pub(super) use self::join::{JoinState, confirm_return};
pub(super) use self::leave::must_leave_last;
pub(super) use self::standing::Standing;

/// Decides when a node bootstraps, joins or leaves a cluster, and when its cluster merges.
#[derive(Debug)]
pub(super) struct Lifecycle {
    pub discovery: Discovery,
    pub joining: JoinState,
    pub leaving: LeaveState,
    pub vouchers: Vouchers,
    pub merge: MergeState,
    pub conflicts: Conflicts,
    pub import: ImportSource,
    dissolution: Dissolution,
    pub splits: Splits,
}

impl Lifecycle {
    pub(super) fn new(now: Time, logs_at_start: BTreeSet<LogId>) -> Self {
        Self {
            discovery: Discovery::default(),
            joining: JoinState::default(),
            leaving: LeaveState::default(),
            vouchers: Vouchers::default(),
            merge: MergeState::default(),
            conflicts: Conflicts::new(now, logs_at_start),
            import: ImportSource::default(),
            dissolution: Dissolution::default(),
            splits: Splits::default(),
        }
    }

    pub(super) fn standing(&self, cx: &View) -> Standing {
        self.joining.tenure.standing(cx)
    }

    /// The earliest deadline of the lifecycle.
    pub(super) fn next(&self, cx: &View) -> Option<Time> {
        let of_state = match cx.state {
            State::Discovering => {
                let decision = self.discovery.bootstrap_deadline(cx.options.timings.bootstrap_wait);
                (decision > cx.now).then_some(decision)
            }
            State::Joining => Some(self.joining.next()),
            State::Leaving => Some(self.leaving.deadline()),
            _ => None,
        };
        let timers = of_state.into_iter().chain([self.discovery.next()]);
        let timers = timers.filter(|_| cx.identity.incarnation_durable());
        timers.chain(self.dissolution.stop_deadline()).min()
    }

    /// Runs the checks that are repeated with every keepalive.
    pub(super) fn on_keepalive(&mut self, cx: &mut LifecycleContext) -> Vec<Action> {
        self.splits.watch(cx, &self.import);
        let mut actions = self.joining.apply_options(&cx.view());
        // Tell each damaged peer which logs can do without it.
        actions.extend(
            self.vouchers.update(&cx.view(), cx.replicas).into_iter().map(Action::SendInfo),
        );
        let stop = damage::rejoin_if_damaged(&cx.view());
        actions.extend(stop.or_else(|| dissolution::follow_dissolutions(cx)));
        actions
    }

    pub(super) fn on_peer_info(&mut self, cx: &View, info: &PeerInfo) -> Option<Action> {
        self.conflicts.resolver_mut().on_contact(cx.now, info.cluster);
        self.joining.on_peer_info(cx, info)
    }

    /// Handles a new version of the applied configuration.
    pub(super) fn on_config_changed(&mut self, cx: &View) -> Option<Action> {
        let config = cx.cluster_config?;
        if config.dissolved_into.is_some() {
            self.dissolution.on_dissolved(cx);
            return None;
        }
        self.joining.on_config_changed(cx, config)
    }

    /// Handles the response to a request. Does nothing unless the lifecycle sent request `id`.
    pub(super) fn on_response(
        &mut self,
        cx: &mut LifecycleContext,
        from: NodeId,
        id: u64,
        response: &CoordinatorResponse,
    ) -> Option<Action> {
        if self.joining.awaits(id) {
            self.joining.on_response(cx, from, response)
        } else if self.import.awaits(id) {
            self.import.on_response(cx, self.conflicts.resolver_mut(), response)
        } else {
            self.merge.on_response(cx, id, response);
            None
        }
    }

    pub(super) fn link_down(&mut self, now: Time, link: LinkId) {
        self.joining.link_down(now, link);
        self.merge.link_down(link);
        self.import.link_down(link);
    }

    pub(super) fn request_join(&mut self, cx: &mut LifecycleContext) -> Option<Action> {
        self.joining.request_join(cx, &mut self.discovery)
    }

    /// Advances the shutdown.
    pub(super) fn drive_leave(&mut self, cx: &mut LifecycleContext) -> Option<Action> {
        self.leaving.drive(cx, &self.standing(&cx.view()))
    }

    /// Handles the coordinator's response to an [`Action::RequestLeave`].
    pub(super) fn on_left(&mut self, cx: &View, reply: &CommandReply) {
        reply.iter().for_each(|version| self.joining.tenure.on_left(*version));
        self.leaving.on_response(cx, reply);
    }

    /// Reacts to this node's removal from the configuration. It stops if an operator removed it
    /// while it was running, and otherwise requests to join again.
    pub(super) fn check_removal(&mut self, cx: &mut LifecycleContext) -> Option<Action> {
        let standing = self.standing(&cx.view());
        if !standing.is_expelled() {
            return self.joining.rejoin_if_removed(&cx.view());
        }
        // This node's votes are needed until the logs' memberships exclude it. Meanwhile it hands
        // its shards over to remaining servers, if there are any.
        self.leaving.hand_over_shards(cx, &standing);
        let released = self.leaving.is_released(cx, &standing);
        released.then_some(Action::Stop(StopReason::Removed))
    }

    /// Advances merges and imports. Runs on the coordinator.
    pub(super) fn coordinate(&mut self, cx: &mut LifecycleContext) {
        self.merge.drive(cx, self.conflicts.resolver().plan().is_some());
        if !self.has_dissolved() {
            self.import.drive(cx, &mut self.conflicts);
        }
    }

    pub(super) fn has_dissolved(&self) -> bool {
        self.dissolution.stop_deadline().is_some()
    }

    /// Stops the node of a dissolved cluster when it is due to.
    pub(super) fn stop_if_dissolved(&mut self, cx: &mut LifecycleContext) -> Option<Action> {
        if !self.dissolution.is_stop_due(&cx.view()) {
            return None;
        }
        if cx.state() == State::Leaving {
            // The next start finds the dissolution in the log and continues from there.
            return Some(self.leaving.finish(cx, StopReason::Left));
        }
        dissolution::stop_reason(&cx.view(), cx.replicas).map(Action::Stop)
    }

    pub(super) fn check_import_request(
        &self,
        cx: &View,
        from: NodeId,
        cluster: ClusterId,
        reservation: &ImportReservation,
        gives_way: bool,
    ) -> Result<(), Rejection> {
        let resolver = self.conflicts.resolver();
        self.import.check_import_request(cx, resolver, from, cluster, reservation, gives_way)
    }

    /// Whether this cluster is about to dissolve, and so must admit no server.
    pub(super) fn is_giving_way(&self) -> bool {
        self.import.is_joining_target() || self.conflicts.resolver().is_shrinking()
    }

    /// Whether a start-up merge is planned, or may still be if a `--join` target responds.
    pub(super) fn may_merge_at_startup(&self, now: Time, has_join_target: bool) -> bool {
        self.conflicts.resolver().may_merge_at_startup(now, has_join_target)
    }

    pub(super) fn is_merge_requested(&self, now: Time) -> bool {
        self.conflicts.resolver().requested(now).is_some()
    }
}
