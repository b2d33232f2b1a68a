//! How a node finds, joins and leaves a cluster, and how clusters merge.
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
//! | `damage` | When may a node with a damaged log start afresh? | That node, and each leader |
//! | `remote` | Which other clusters are there, and which survives a merge? | Every member |
//! | `search` | Has this node looked for that cluster itself? | Every member |
//! | `merge` | When is an empty cluster told to dissolve? | The surviving coordinator |
//! | `import` | When does this cluster move its databases to another? | The source's coordinator |
//! | `conflict` | Which databases may be archived for that? | The source's coordinator |
//! | `dissolution` | When does a node of a dissolved cluster move on? | That node |
//! | `split` | Which clusters will not merge without an operator? | Every member |
//!
//! These files ask for changes of membership. The coordinator grants them, and
//! [`crate::control::coordinator`] lists every path by which a server is admitted or removed.
//!
//! [`State::Leaving`], `CoordinatorRequest::Leave` and `PeerInfo::leaving` refer to a graceful
//! *shutdown* of the process, after which the node may return with its data.
//!
//! # The three kinds of merge
//!
//! Nodes that start while they cannot reach each other bootstrap separate clusters. Two Raft logs
//! cannot be combined, so every merge ends in the same way: one cluster commits its *dissolution*
//! in its own log, its nodes stop, and the driver starts new nodes that join the other cluster
//! (`dissolution`). The kinds differ in what becomes of the dissolving cluster's databases.
//!
//! 1. **Absorption** (`merge`): it has none. The surviving cluster takes the initiative. It commits
//!    an offer, and then asks the other to dissolve.
//! 2. **Import** (`import`): it has databases and a single server. This *source* takes the
//!    initiative, because it has to stop writing first. It reserves the names of its databases in
//!    the *target*, dissolves, and brings the files along when it joins.
//! 3. **Conflict resolution** (`conflict`): names collide, or both clusters have several servers.
//!    This is an import with a preparation. The source decides which of its databases to archive
//!    instead of importing them, shrinks to one server, and then runs the import.
//!
//! `remote` chooses between the first two, and a plan made by `conflict` overrides that choice. If
//! none applies, both clusters keep running and report a *split*.
//!
//! One rule in `configuration::apply` keeps concurrent merges apart: a cluster cannot dissolve
//! while it has an open offer or holds a reservation. A cluster that has promised to take in
//! another is therefore still there when the other's servers arrive, unless the promise was
//! withdrawn first.
//!
//! # What is durable
//!
//! Offers, reservations and dissolutions are in the configuration. All state in this module is in
//! memory and local to one node, so a restarted node or a new coordinator starts without it. A rule
//! whose violation would lose data must rest on the configuration, not on that state.

mod action;
mod conflict;
mod context;
mod damage;
mod discovery;
mod dissolution;
mod import;
mod join;
mod merge;
mod remote;
mod search;
mod shutdown;
mod split;
mod standing;
pub(crate) mod state;

use std::collections::BTreeSet;

use self::context::InFlight;
use crate::ids::{LinkId, LogId, NodeId};
use crate::time::Time;
use crate::wire::{CoordinatorResponse, PeerInfo};
use crate::{CommandReply, State, StopReason, View};

pub(super) use self::action::Action;
pub(super) use self::context::LifecycleContext;
pub(super) use self::discovery::{Discovery, bootstrap_blocker};
pub(super) use self::dissolution::follow_dissolution;
pub(super) use self::join::{JoinState, confirm_return};
pub(super) use self::search::ignores;
pub(super) use self::shutdown::must_stop_last;
pub(super) use self::standing::Standing;

/// The most addresses of the surviving cluster that a dissolution carries. `configuration::apply`
/// keeps no more than this. They only help the new nodes find that cluster.
const SURVIVOR_ADDRESSES_MAX: usize = 16;

/// Decides when a node bootstraps, joins or stops, and when its cluster merges.
#[derive(Default, Debug)]
pub(super) struct Lifecycle {
    pub discovery: Discovery,
    pub joining: JoinState,
    pub shutdown: shutdown::Shutdown,
    pub vouchers: damage::Vouchers,
    pub merge: merge::MergeState,
    pub import: import::ImportSource,
    pub splits: split::Splits,
    /// When this node stops at the latest. Set once it has applied its cluster's dissolution.
    dissolution_deadline: Option<Time>,
}

impl Lifecycle {
    pub(super) fn new(now: Time, logs_at_start: BTreeSet<LogId>) -> Self {
        let mut lifecycle = Self::default();
        lifecycle.import.resolver = conflict::Resolver::new(now, logs_at_start);
        lifecycle
    }

    pub(super) fn standing(&self, cx: &View) -> Standing {
        self.joining.tenure.standing(cx)
    }

    /// The earliest deadline of the lifecycle.
    pub(super) fn next(&self, cx: &View) -> Option<Time> {
        // The node contacts no peer until its incarnation is durable, so the timers could not act.
        if !cx.identity.incarnation_durable() {
            return self.dissolution_deadline;
        }
        let of_state = match cx.state {
            State::Discovering => Some(self.discovery.search_end(cx)).filter(|end| *end > cx.now),
            State::Joining => Some(self.joining.next_request),
            State::Leaving => Some(self.shutdown.deadline),
            _ => None,
        };
        let announcement = Some(self.discovery.next_announce);
        [of_state, announcement, self.dissolution_deadline].into_iter().flatten().min()
    }

    /// Runs the checks that are repeated with every keepalive.
    pub(super) fn on_keepalive(&mut self, cx: &mut LifecycleContext) -> Vec<Action> {
        split::update(&mut self.splits, cx, &self.import);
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
        self.import.resolver.on_contact(cx.now, info.cluster);
        self.joining.on_peer_info(cx, info)
    }

    /// Handles a new version of the applied configuration.
    pub(super) fn on_config_changed(&mut self, cx: &View) -> Option<Action> {
        let config = cx.cluster_config?;
        if config.dissolved_into.is_some() {
            self.dissolution_deadline.get_or_insert(dissolution::stop_deadline(cx));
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
        } else if self.import.in_flight.take_if(|request| request.id == id).is_some() {
            self.import.on_response(cx, response)
        } else {
            self.merge.on_response(cx, id, response);
            None
        }
    }

    /// Stops waiting for the responses that would have arrived on `link`.
    pub(super) fn link_down(&mut self, now: Time, link: LinkId) {
        if self.joining.in_flight.take_if(|request| request.link == link).is_some() {
            self.joining.next_request = now;
        }
        self.import.in_flight.take_if(|request| request.link == link);
        self.import.resolver.comparisons.link_down(link);
        self.merge.link_down(link);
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
        // hands its shards over to remaining servers, if there are any.
        // Test: `removed_server_of_two_stops_only_when_its_vote_is_not_needed`.
        self.shutdown.hand_over_shards(cx, &standing);
        self.shutdown.is_released(cx, &standing).then_some(Action::Stop(StopReason::Removed))
    }

    /// Advances all three kinds of merge. Runs on the coordinator.
    pub(super) fn coordinate(&mut self, cx: &mut LifecycleContext) {
        self.merge.drive(cx, self.import.resolver.plan().is_some());
        // After the dissolution the shards must stay sealed until the node stops. The import would
        // take its entry, which is no longer pending, for rejected, and unseal them.
        if !self.has_dissolved() {
            self.import.drive(cx);
        }
    }

    pub(super) fn has_dissolved(&self) -> bool {
        self.dissolution_deadline.is_some()
    }

    /// Stops the node of a dissolved cluster, once no member needs it to learn of the dissolution.
    pub(super) fn stop_if_dissolved(&mut self, cx: &mut LifecycleContext) -> Option<Action> {
        if cx.now < self.dissolution_deadline? && !dissolution::are_members_gone(cx) {
            return None;
        }
        // On `StopReason::Dissolved` the driver starts a new node, but the operator has asked for
        // the process to end. The next start finds the dissolution in the log and continues from
        // there. Test: `stop_command_during_a_dissolution_stops_the_node`.
        if cx.state() == State::Leaving {
            return Some(self.shutdown.finish(cx, StopReason::Left));
        }
        dissolution::stop_reason(cx).map(Action::Stop)
    }
}
