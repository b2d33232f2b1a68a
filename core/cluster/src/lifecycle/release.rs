//! When the logs that a node hosts can do without it.
//!
//! A node waits for that before it stops, whether it shuts down or an operator has removed it.

use super::{LifecycleContext, Standing};
use crate::ids::{LogId, NodeId};
use crate::raft::{Quorum, Raft};
use crate::time::Time;
use crate::{Link, Replica, View};

/// Whether hosted logs need the vote or the copy of a node that is about to stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum VoteNeed {
    NotNeeded,
    /// They do, and the node waits for a membership change.
    Needed,
    /// They do, but the node has waited long enough without progress.
    TimedOut,
}

/// A node's wait for its hosted logs.
#[derive(Default, Debug)]
pub(super) struct Release {
    /// Since when none of the logs that need this node has made progress without it.
    stalled_since: Option<Time>,
}

impl Release {
    /// Whether any hosted log needs this node.
    pub(super) fn vote_need(&mut self, cx: &LifecycleContext, standing: &Standing) -> VoteNeed {
        let stalled_since = self.stalled_since.take().unwrap_or(cx.now);
        // A log that was created just before the removal may name this node as an initial voter,
        // although it has no replica here yet. If the node stopped now, that log might never have
        // a quorum. Test: `shard_created_while_its_owner_leaves_gets_a_leader`.
        if cx.replicas.is_initializing() || awaits_relayed_config(&cx.view(), standing) {
            return VoteNeed::Needed;
        }
        // A dropped log will never change its membership again.
        // Test: `removed_servers_do_not_wait_for_a_dropped_database`.
        let needs_node = |(log, replica): &(LogId, Replica)| {
            !cx.view().is_dropped(*log)
                && (is_vote_needed(cx, standing, *log, replica.log)
                    || is_last_source(cx, standing, *log, replica))
        };
        let mut needing = cx.replicas.iter().filter(needs_node).peekable();
        if needing.peek().is_none() {
            return VoteNeed::NotNeeded;
        }
        // Another leader will exclude this node, and a snapshot transfer will end. If no log has
        // either, they lack other servers too, and an expelled node could wait for ever.
        if needing.any(|(_, it)| it.is_donor || it.log.leader().is_some_and(|id| id != cx.id())) {
            return VoteNeed::Needed;
        }
        self.stalled_since = Some(stalled_since);
        let in_time = cx.now.since(stalled_since) < cx.options.timings.leave;
        if in_time { VoteNeed::Needed } else { VoteNeed::TimedOut }
    }
}

/// Transfers the leadership of this node's hosted logs. Returns whether any transfer is outstanding.
/// A log without another possible leader does not count, because waiting would not help it. While
/// the node `is_draining`, a log with a write in progress keeps its leader.
pub(super) fn hand_over_logs(
    cx: &mut LifecycleContext,
    standing: &Standing,
    is_draining: bool,
) -> bool {
    let mut pending = false;
    for log in cx.replicas.logs() {
        let Some(local) = cx.replicas.replica(log) else { continue };
        let Some(next) = next_leader(cx, standing, local.log) else { continue };
        pending = true;
        // A change of leader would abort the write.
        let keeps_writer = is_draining && local.has_writer;
        if !keeps_writer && !local.log.is_transferring() {
            cx.replicas.hand_over(log, next);
        }
    }
    pending
}

/// If this node leads the log: the next leader, preferably a server that is not shutting down.
///
/// A removed node picks only servers in the configuration, because another removed node would hand
/// the log back. It settles for one that is shutting down: that server can return, whereas the log
/// has to exclude this node.
fn next_leader(cx: &LifecycleContext, standing: &Standing, raft: &Raft) -> Option<NodeId> {
    let stays = |node: NodeId| !cx.is_shutting_down(node);
    let is_server = |node: NodeId| cx.view().is_server(node);
    if !raft.is_leader() {
        None
    } else if *standing == Standing::Listed {
        raft.best_transferee(cx.now, stays)
    } else {
        let staying = raft.best_transferee(cx.now, |node| is_server(node) && stays(node));
        staying.or_else(|| raft.best_transferee(cx.now, is_server))
    }
}

/// Whether this removed node holds the only complete copy of the data of a log, and a reachable server is
/// due to receive it. This can hold even after that log has excluded this node.
fn is_last_source(cx: &LifecycleContext, standing: &Standing, log: LogId, copy: &Replica) -> bool {
    let view = cx.view();
    *standing != Standing::Listed
        && copy.is_usable
        && !copy.awaits_full_sync
        && view.holders_of(log).all(|node| node == cx.id())
        && view.servers_of(log).any(|node| is_staying_peer(cx, node))
}

/// Whether this node is removed but has not received that configuration version yet, and a peer
/// could relay it. The configuration log no longer reaches a removed node.
fn awaits_relayed_config(cx: &View, standing: &Standing) -> bool {
    let can_relay = |link: &Link| link.usable() && link.cluster() == cx.identity.cluster;
    *standing != Standing::Listed && cx.is_server(cx.id()) && cx.links.all.values().any(can_relay)
}

/// Whether a hosted log needs this node to keep running.
fn is_vote_needed(cx: &LifecycleContext, standing: &Standing, log: LogId, raft: &Raft) -> bool {
    let (view, me, membership) = (cx.view(), cx.id(), raft.membership());
    let is_staying_peer = |node| is_staying_peer(cx, node);
    if next_leader(cx, standing, raft).is_some() {
        return true; // Leadership transfer is still in progress.
    }

    // A removed node is not expected back, so it votes until the log has committed the exclusion.
    // The remaining servers may be unreachable or stopping, but would lack that vote on their
    // return. The servers on which the log is now placed count too, although they may not be
    // members of the log yet.
    // Test: `partition_during_shutdown_is_never_reported_as_graceful_if_a_vote_is_needed`.
    if *standing != Standing::Listed {
        let is_other_server = |node: NodeId| node != me && view.is_server(node);
        let mut others = membership.members().into_iter().chain(view.servers_of(log));
        let has_other_member = others.any(|node| is_staying_peer(node) || is_other_server(node));
        return has_other_member && raft.may_vote() && !standing.is_released_from(log);
    }

    // A removed peer is waiting for its exclusion, as above, and that commit may need this node.
    // If this node stopped first, the peer would time out, and this node would return to a log
    // that still counts on the peer's vote.
    // Test: `two_servers_stopping_together_leave_the_last_with_a_quorum`.
    let is_removed_peer =
        |node: &NodeId| !view.is_server(*node) && cx.links.usable(*node).is_some();
    let is_departing = |node: &NodeId| is_removed_peer(node) && cx.is_shutting_down(*node);
    if membership.voters().iter().any(is_removed_peer) || cx.links.peers().keys().any(is_departing)
    {
        return true;
    }

    // A node that stays in the configuration keeps its vote. It waits only until the other voters
    // are a quorum, which may require moving the tie-breaker. That can succeed only if at least
    // half of the voters stay. Test: `stopping_static_server_hands_over_its_tie_breakers`.
    let voters = &membership.incoming.voters;
    let staying = voters.iter().filter(|voter| is_staying_peer(**voter)).count();
    let quorum_possible = staying > 0 && staying * 2 >= voters.len();
    let has_quorum =
        raft.is_membership_committed() && Quorum::of(membership).is_met(is_staying_peer);
    voters.contains(&me) && quorum_possible && !has_quorum
}

/// Whether `node` is a connected peer that is not shutting down.
fn is_staying_peer(cx: &LifecycleContext, node: NodeId) -> bool {
    node != cx.id() && cx.links.usable(node).is_some() && !cx.is_shutting_down(node)
}
