//! How a node finds, joins and leaves a cluster.
//!
//! [`Lifecycle`] holds the parts in the submodules, and the steps that need several of them. It
//! changes neither the node's state nor its identity: it returns an [`Action`], which
//! `crate::actions` carries out.
//!
//! # Which file decides what
//!
//! | File | Question | Runs on |
//! |---|---|---|
//! | `state` | Which states and transitions exist? | |
//! | `discovery` | Which nodes are there, and may this one bootstrap? | Every node |
//! | `join` | Which cluster does this node ask for admission, and when? | The joining node |
//! | `standing` | Does the cluster still list this node? | Every node |
//! | `shutdown` | When can this node stop without taking a quorum with it? | The stopping node |
//! | `release` | Which hosted logs still need this node? | The stopping node |
//! | `damage` | When may a node with a damaged log start afresh? | That node, and each leader |
//!
//! These files ask for changes of membership. The coordinator grants them, and
//! [`crate::control::coordinator`] lists every path by which a server is admitted or removed.
//!
//! [`State::Leaving`], `CoordinatorRequest::Leave` and `PeerInfo::leaving` refer to a graceful
//! *shutdown* of the process, after which the node may return with its data.
//!
//! [`crate::merging`] decides when a cluster gives way to another. The lifecycle knows the logs that a node
//! hosts only as [`Replicas`](crate::Replicas).

mod action;
mod context;
mod damage;
mod discovery;
mod join;
mod release;
mod shutdown;
mod standing;
pub(crate) mod state;

use std::collections::BTreeSet;

use crate::ids::{LinkId, LogId, NodeId};
use crate::merging::{self, Merging, follow_dissolution};
use crate::time::Time;
use crate::wire::{CoordinatorResponse, PeerInfo};
use crate::{CommandReply, State, StopReason, View};

pub(super) use self::action::Action;
pub(super) use self::context::{InFlight, LifecycleContext};
pub(super) use self::discovery::{Discovery, bootstrap_blocker};
pub(super) use self::join::{JoinState, confirm_return};
pub(super) use self::shutdown::must_stop_last;
pub(super) use self::standing::Standing;

/// Decides when a node bootstraps, joins or stops.
#[derive(Default, Debug)]
pub(super) struct Lifecycle {
    pub discovery: Discovery,
    pub joining: JoinState,
    pub shutdown: shutdown::Shutdown,
    pub vouchers: damage::Vouchers,
    pub merging: Merging,
}

impl Lifecycle {
    pub(super) fn new(now: Time, logs_at_start: BTreeSet<LogId>) -> Self {
        Self { merging: Merging::new(now, logs_at_start), ..Self::default() }
    }

    pub(super) fn standing(&self, cx: &View) -> Standing {
        self.joining.tenure.standing(cx)
    }

    /// The earliest deadline of the lifecycle.
    pub(super) fn next(&self, cx: &View) -> Option<Time> {
        // The node contacts no peer until its incarnation is durable, so the timers could not act.
        if !cx.identity.incarnation_durable() {
            return self.merging.dissolution_deadline;
        }
        let of_state = match cx.state {
            State::Discovering => Some(self.discovery.search_end(cx)).filter(|end| *end > cx.now),
            State::Joining => Some(self.joining.next_request),
            State::Leaving => Some(self.shutdown.deadline),
            _ => None,
        };
        let announcement = Some(self.discovery.next_announce);
        [of_state, announcement, self.merging.dissolution_deadline].into_iter().flatten().min()
    }

    /// Runs the checks that are repeated with every keepalive.
    pub(super) fn on_keepalive(&mut self, cx: &mut LifecycleContext) -> Vec<Action> {
        self.merging.update_splits(cx);
        let mut actions = self.joining.apply_options(&cx.view());
        // Tell each damaged peer which logs can do without it.
        let damaged = self.vouchers.update(&cx.view(), cx.replicas);
        actions.extend(damaged.into_iter().map(Action::SendInfo));
        // `PeerInfo::ignores_you` changes with time alone.
        let own = cx.identity.cluster;
        let foreign = cx.links.matching(|link| link.cluster().is_some_and(|it| Some(it) != own));
        actions.extend(foreign.into_iter().map(Action::SendInfo));
        // A peer's report of a dissolution is checked when it arrives, but the answer also depends
        // on local state that changes later, such as how long there has been no coordinator.
        let follow = || cx.links.peers().into_keys().find_map(|peer| follow_dissolution(cx, peer));
        actions.extend(damage::rejoin_if_damaged(cx).or_else(follow));
        actions
    }

    pub(super) fn on_peer_info(&mut self, cx: &View, info: &PeerInfo) -> Option<Action> {
        self.merging.import.resolver.on_contact(cx.now, info.cluster);
        self.joining.on_peer_info(cx, info)
    }

    /// Handles a new version of the applied configuration.
    pub(super) fn on_config_changed(&mut self, cx: &View) -> Option<Action> {
        let config = cx.cluster_config?;
        if config.dissolved_into.is_some() {
            self.merging.on_dissolved(cx);
            return None;
        }
        self.joining.on_config_changed(cx, config)
    }

    /// Handles the response to a request. Does nothing unless the lifecycle awaits request `id`.
    pub(super) fn on_response(
        &mut self,
        cx: &mut LifecycleContext,
        from: NodeId,
        id: u64,
        response: &CoordinatorResponse,
    ) -> Option<Action> {
        if self.joining.in_flight.take_if(|request| request.id == id).is_some() {
            self.joining.on_response(cx, from, response)
        } else {
            self.merging.on_response(cx, id, response)
        }
    }

    /// Stops waiting for the responses that would have arrived on `link`.
    pub(super) fn link_down(&mut self, now: Time, link: LinkId) {
        if self.joining.in_flight.take_if(|request| request.link == link).is_some() {
            self.joining.next_request = now;
        }
        self.merging.link_down(link);
    }

    pub(super) fn drive_shutdown(&mut self, cx: &mut LifecycleContext) -> Option<Action> {
        self.shutdown.drive(cx, &self.standing(&cx.view()))
    }

    /// Handles the coordinator's response to an [`Action::ReportShutdown`].
    pub(super) fn on_shutdown_response(&mut self, cx: &View, reply: &CommandReply) {
        if let Ok(version) = reply {
            self.joining.tenure.shut_down = *version;
        }
        self.shutdown.on_response(cx, reply);
    }

    /// Reacts to this node's removal from the configuration. It stops if an operator removed it
    /// while it was running, and otherwise requests to join again.
    pub(super) fn check_removal(&mut self, cx: &mut LifecycleContext) -> Option<Action> {
        let standing = self.standing(&cx.view());
        if !standing.is_expelled() {
            return self.joining.rejoin_if_removed(&cx.view());
        }
        // A removal changes only the configuration. Each log still counts this node as a voter
        // until it has committed a membership without it, and that commit may need this node's own
        // vote. Stopping at once could leave the log without a quorum for good. Meanwhile the node
        // hands its logs over to remaining servers, if there are any.
        // Test: `removed_server_of_two_stops_only_when_its_vote_is_not_needed`.
        self.shutdown.release_expelled(cx, &standing).then_some(Action::Stop(StopReason::Removed))
    }

    /// Stops the node of a dissolved cluster, once no member needs it to learn of the dissolution.
    pub(super) fn stop_if_dissolved(&mut self, cx: &mut LifecycleContext) -> Option<Action> {
        if !self.merging.may_stop(cx) {
            return None;
        }
        // On `StopReason::Dissolved` the driver starts a new node, but the operator has asked for
        // the process to end. The next start finds the dissolution in the log and continues from
        // there. Test: `stop_command_during_a_dissolution_stops_the_node`.
        if cx.state() == State::Leaving {
            return Some(self.shutdown.finish(cx, StopReason::Left));
        }
        merging::stop_reason(cx).map(Action::Stop)
    }
}
