//! Graceful shutdown: drains open transactions, hands over leadership, notifies the coordinator,
//! and waits until no log needs this node's vote.

use super::action::Action;
use super::context::LifecycleContext;
use super::standing::Standing;
use super::state::Transition;
use crate::configuration::{Registration, Rejection};
use crate::control::requests::Requests;
use crate::ids::{CommandId, LogId, NodeId};
use crate::raft::{Quorum, Raft};
use crate::time::Time;
use crate::{
    CommandError, CommandReply, Link, Replica, Replicas, State, StopReason, View,
    membership_is_committed,
};

/// The progress of a graceful shutdown.
#[derive(Default, Debug)]
pub(crate) struct LeaveState {
    command: Option<CommandId>,
    deadline: Time,
    /// Open transactions may continue until this time.
    drain_until: Time,
    requested: bool,
    /// The stop reason that follows from the coordinator's response. Shards may still need this
    /// node.
    outcome: Option<StopReason>,
    /// Since when none of the shards that need this node has had another leader.
    leaderless_since: Option<Time>,
}

/// Whether shards need the vote of a node that is shutting down.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum VoteNeed {
    NotNeeded,
    /// They do, and the node waits for a membership change.
    Needed,
    /// They do, but the node has waited long enough without progress.
    TimedOut,
}

impl LeaveState {
    pub(super) fn deadline(&self) -> Time {
        self.deadline
    }

    /// Whether the shutdown is waiting for open transactions.
    fn is_draining(&self, now: Time) -> bool {
        now < self.drain_until
    }

    pub(crate) fn begin(&mut self, cx: &View, command: CommandId) -> [Action; 2] {
        self.command = Some(command);
        let in_cluster = matches!(cx.state, State::Member | State::Returning);
        self.deadline = cx.now + cx.options.timings.leave;
        self.drain_until = cx.now + cx.options.timings.drain();
        let config = cx.cluster_config;
        let alone = config.is_none_or(|config| config.servers.keys().all(|node| *node == cx.id()));
        if !in_cluster || alone {
            // There is no coordinator to notify. Shards may still need this node's vote if it was
            // removed earlier.
            self.outcome = Some(StopReason::Left);
        }
        [Action::Transition(Transition::Shutdown), Action::GiveUpShards]
    }

    /// Advances the shutdown. The node stops at the deadline at the latest.
    pub(super) fn drive(
        &mut self,
        cx: &mut LifecycleContext,
        standing: &Standing,
    ) -> Option<Action> {
        if cx.state() != State::Leaving {
            return None;
        }
        if cx.now >= self.deadline {
            return Some(self.finish(cx, StopReason::LeftUnacknowledged));
        }
        if self.is_draining(cx.now) {
            // A response that is outstanding would be lost too.
            if cx.replicas.has_pending_requests() || has_open_transactions(cx.replicas) {
                // Shards without an open transaction need not wait.
                self.hand_over_shards(cx, standing);
                return None;
            }
            self.drain_until = cx.now;
        }
        if let Some(reason) = self.outcome.clone() {
            // A successor that is also shutting down may have handed a shard back.
            if self.hand_over_shards(cx, standing) {
                return None;
            }
            // Peers may have forwarded requests until they learned of the new owner.
            if cx.replicas.has_pending_requests()
                && cx.now + cx.options.timings.drain() < self.deadline
            {
                return None;
            }
            return match self.shard_vote_need(cx, standing) {
                VoteNeed::NotNeeded => Some(self.finish(cx, reason)),
                VoteNeed::Needed => None,
                VoteNeed::TimedOut => Some(self.finish(cx, StopReason::LeftUnacknowledged)),
            };
        }
        let quorum_timed_out = cx.quorum_lost_for >= cx.options.timings.election_max * 3;
        if quorum_timed_out {
            return Some(self.finish(cx, StopReason::LeftUnacknowledged));
        }
        if !self.requested && self.hand_over_shards(cx, standing) {
            return None;
        }
        let successor = successor(cx);
        let Some(raft) = cx.node.raft.as_mut() else {
            return Some(self.finish(cx, StopReason::Left));
        };
        if let Some(successor) = successor.filter(|_| raft.is_leader()) {
            // The next leader processes this node's leave request.
            if !raft.is_transferring() {
                let _ = raft.transfer(cx.node.now, successor);
            }
            return None;
        }
        if !self.requested {
            self.requested = true;
            return Some(Action::RequestLeave);
        }
        None
    }

    /// Handles the coordinator's response to the leave request.
    pub(super) fn on_response(&mut self, cx: &View, reply: &CommandReply) {
        // The last master cannot be removed; the cluster stops with it.
        let last_master = CommandError::Refused(Rejection::LastMaster { name: cx.name() });
        let reason = match reply {
            Ok(_) => StopReason::Left,
            Err(error) if *error == last_master => StopReason::Left,
            _ => StopReason::LeftUnacknowledged,
        };
        self.outcome = Some(reason);
    }

    /// After an operator removed this node: whether it can stop, because no log is waiting to
    /// exclude it.
    pub(super) fn is_released(&mut self, cx: &LifecycleContext, standing: &Standing) -> bool {
        standing.is_released_from(LogId::CONFIGURATION)
            && self.shard_vote_need(cx, standing) != VoteNeed::Needed
    }

    /// Transfers leadership of this node's shards before it stops. Returns whether any transfer is
    /// outstanding.
    pub(super) fn hand_over_shards(&self, cx: &mut LifecycleContext, standing: &Standing) -> bool {
        let mut pending = false;
        for log in cx.replicas.logs() {
            let Some(local) = cx.replicas.replica(log).filter(|it| it.log.is_leader()) else {
                continue;
            };
            let Some(successor) = shard_successor(cx, standing, local.log) else { continue };
            pending = true;
            let waits = self.is_draining(cx.now) && local.has_writer;
            if !waits && !local.log.is_transferring() {
                cx.replicas.hand_over(log, successor);
            }
        }
        pending
    }

    /// Whether any shard needs this node. The wait ends after the shutdown timeout if no such shard
    /// has another leader or is being transferred from here, because those shards lack other
    /// servers too.
    fn shard_vote_need(&mut self, cx: &LifecycleContext, standing: &Standing) -> VoteNeed {
        let me = cx.id();
        if cx.replicas.is_initializing() || awaits_relayed_config(&cx.view(), standing) {
            self.leaderless_since = None;
            return VoteNeed::Needed;
        }
        let needing = cx.replicas.iter().filter(|(log, replica)| {
            !cx.view().is_dropped(*log)
                && (is_vote_needed(cx, standing, *log, replica.log)
                    || is_last_source(cx, standing, *log))
        });
        let progressing = |(_, replica): (_, Replica)| {
            replica.log.leader().is_some_and(|leader| leader != me) || replica.is_donor
        };
        let progressing: Vec<bool> = needing.map(progressing).collect();
        if progressing.is_empty() || progressing.contains(&true) {
            self.leaderless_since = None;
            return if progressing.is_empty() { VoteNeed::NotNeeded } else { VoteNeed::Needed };
        }
        let since = *self.leaderless_since.get_or_insert(cx.now);
        let in_time = cx.now.since(since) < cx.options.timings.leave;
        if in_time { VoteNeed::Needed } else { VoteNeed::TimedOut }
    }

    pub(super) fn finish(&mut self, cx: &mut LifecycleContext, reason: StopReason) -> Action {
        assert_eq!(cx.state(), State::Leaving, "there is no shutdown to finish");
        if let Some(id) = self.command.take() {
            let version = cx.view().config_version();
            cx.node.context().reply(id, Ok(version));
        }
        Action::Stop(reason)
    }
}

/// Chooses the next leader for a log before this node stops, preferring a server that is not
/// shutting down. A removed node picks only servers in the configuration, even one that is
/// shutting down, because another removed node would hand the log back.
fn shard_successor(cx: &LifecycleContext, standing: &Standing, raft: &Raft) -> Option<NodeId> {
    let removed = *standing != Standing::Listed;
    let may_lead = |node: NodeId| !removed || cx.view().is_server(node);
    let stays = |node: NodeId| may_lead(node) && !cx.is_shutting_down(node);
    let shard_successor = raft.best_successor(cx.now, stays);
    shard_successor.or_else(|| raft.best_successor(cx.now, may_lead).filter(|_| removed))
}

/// Whether this removed node holds the only complete copy of a shard, and a reachable server is
/// due to receive it. This can hold even after the shard's log has excluded this node.
fn is_last_source(cx: &LifecycleContext, standing: &Standing, log: LogId) -> bool {
    let shard = cx.view().latest_config().and_then(|config| config.shard_of(log));
    let (Some(shard), Some(local)) =
        (shard.filter(|_| *standing != Standing::Listed), cx.replicas.replica(log))
    else {
        return false;
    };
    local.is_usable
        && !local.awaits_full_sync
        && shard.holders().all(|node| node == cx.id())
        && shard.shard.copies.keys().any(|node| is_staying_peer(cx, *node))
}

/// Whether this node is removed but has not received that configuration version yet. The
/// version may name it as an initial voter of a new shard.
fn awaits_relayed_config(cx: &View, standing: &Standing) -> bool {
    let can_relay = |link: &Link| {
        let cluster = link.info.as_ref().and_then(|info| info.cluster);
        link.usable() && cluster == cx.identity.cluster
    };
    *standing != Standing::Listed && cx.is_server(cx.id()) && cx.links.all.values().any(can_relay)
}

/// Whether a shard's log needs this node to keep running.
///
/// A removed node votes until the log has committed its exclusion. It does so even if the
/// remaining servers are unreachable or stopping, because they would lack its vote when they
/// return.
///
/// A node that stays in the configuration keeps its vote. It stops once the remaining voters
/// form a quorum, which may require moving the tie-breaker, and after any removed peer has been
/// excluded.
fn is_vote_needed(cx: &LifecycleContext, standing: &Standing, log: LogId, raft: &Raft) -> bool {
    let (me, membership) = (cx.id(), raft.membership());
    let is_staying_peer = |node| is_staying_peer(cx, node);
    if raft.is_leader() && shard_successor(cx, standing, raft).is_some() {
        return true; // Leadership transfer is still in progress.
    }
    if *standing != Standing::Listed {
        let is_other_server = |node: NodeId| node != me && cx.view().is_server(node);
        // The servers on which the shard is now placed may not be members of the log yet.
        let shard = cx.view().latest_config().and_then(|config| config.shard_of(log));
        let placed = shard.into_iter().flat_map(|shard| shard.shard.copies.keys().copied());
        let mut others = membership.members().into_iter().chain(placed);
        let has_successor = others.any(|node| is_staying_peer(node) || is_other_server(node));
        return has_successor && raft.may_vote() && !standing.is_released_from(log);
    }
    let committed = membership_is_committed(raft);
    let is_removed_peer =
        |node: &NodeId| !cx.view().is_server(*node) && cx.links.usable(*node).is_some();
    let is_shutting_down = |node: &NodeId| is_removed_peer(node) && cx.is_shutting_down(*node);
    if membership.voters().iter().any(is_removed_peer)
        || cx.links.peers().keys().any(is_shutting_down)
    {
        return true;
    }
    let voters = &membership.incoming.voters;
    let staying = voters.iter().filter(|voter| is_staying_peer(**voter)).count();
    let quorum_possible = staying > 0 && staying * 2 >= voters.len();
    quorum_possible
        && voters.contains(&me)
        && !(committed && Quorum::of(membership).is_met(is_staying_peer))
}

/// Whether a transaction that is open here would be lost if this node stopped now.
fn has_open_transactions(replicas: &dyn Replicas) -> bool {
    replicas.iter().any(|(_, replica)| replica.has_writer || replica.has_readers)
}

/// Whether this node is a dynamic coordinator while other voters are also shutting down. If it
/// removed itself first, it would leave the cluster to servers that are about to stop.
pub(crate) fn must_leave_last(cx: &View, requests: &Requests) -> bool {
    let (Some(raft), Some(config)) = (cx.raft, cx.cluster_config) else { return false };
    let registered_as = config.servers.get(&cx.id()).map(|server| server.registration);
    let mut others = raft.membership().voters().into_iter().filter(|v| *v != cx.id());
    raft.is_leader()
        && registered_as == Some(Registration::Dynamic)
        && others.any(|v| requests.is_shutting_down(cx, v) && raft.is_active(cx.now, v))
}

/// The most up-to-date active voter that is not shutting down. Without one, the leader
/// processes its own leave request.
fn successor(cx: &LifecycleContext) -> Option<NodeId> {
    let raft = cx.raft.as_ref()?;
    raft.best_successor(cx.now, |voter| !cx.is_shutting_down(voter))
}

/// Whether `node` is a connected peer that is not shutting down.
fn is_staying_peer(cx: &LifecycleContext, node: NodeId) -> bool {
    node != cx.id() && cx.links.usable(node).is_some() && !cx.is_shutting_down(node)
}
