//! Graceful shutdown: stopping the process without failing requests or costing a log its quorum.
//!
//! This is the state [`State::Leaving`].
//!
//! A node that simply stopped would abort its open transactions, and its logs would pause for an
//! election. If it is a tie-breaker, or one of few voters, they could lose their quorum. So
//! [`Shutdown::drive`] goes through these steps:
//!
//! 1. It drains open transactions and requests, for at most `Timings::drain`.
//! 2. It transfers the leadership of its shards, and then that of the configuration log.
//! 3. It reports the shutdown to the coordinator. That removes a dynamic server if
//!    `Configuration::is_auto_removable` allows it, and records any other as away. It responds once
//!    the membership of the configuration log works without this node.
//! 4. It waits until no shard needs its vote or its copy. The leader of each shard changes the
//!    membership by itself; this node only observes that.
//!
//! Two invariants hold. The node stops within `Timings::leave`, whatever the others do. And once it
//! has begun to wait for a log, it stops with [`StopReason::Left`] only if that log no longer needs
//! it. Every timeout gives [`StopReason::LeftUnacknowledged`], which warns the operator that the
//! cluster may need this node to return.
//! Test: `partition_during_shutdown_is_never_reported_as_graceful_if_a_vote_is_needed`.
//!
//! Any number of servers may shut down at once. No rule here may therefore count on a peer that is
//! shutting down too, or make two such nodes wait for each other.
//! Test: `servers_stopped_together_all_stop_promptly`.
//!
//! A node that an operator has removed is not in `State::Leaving`, but it too hands over its shards
//! and waits as in step 4: see `Lifecycle::check_removal`.

use super::{Action, LifecycleContext, Standing};
use crate::configuration::{Registration, Rejection};
use crate::control::requests::Requests;
use crate::ids::{CommandId, LogId, NodeId};
use crate::raft::{Quorum, Raft};
use crate::time::Time;
use crate::{CommandError, CommandReply, Link, Replica, State, StopReason, Transition, View};

/// After this many maximum election timeouts without a coordinator, a shutdown stops waiting for
/// one. That is one more than it takes to report a lost quorum (`Cluster::no_quorum`).
const LEADERLESS_ELECTIONS_MAX: u32 = 3;

/// The progress of a graceful shutdown.
#[derive(Default, Debug)]
pub(crate) struct Shutdown {
    /// The operator's command, which is answered when the node stops.
    command: Option<CommandId>,
    /// When the node stops, even if it is still needed.
    pub(super) deadline: Time,
    /// Open transactions may continue until this time.
    drain_until: Time,
    /// Whether the report to the coordinator has been submitted. `Requests` retries it from there.
    is_reported: bool,
    /// The stop reason that follows from the coordinator's response. Shards may still need this
    /// node.
    outcome: Option<StopReason>,
    /// Whether the configuration log may count on the node's vote although the outcome is known: the
    /// node was still listed after that response, or has had none.
    may_vote: bool,
    /// Since when none of the shards that need this node has made progress without it.
    stalled_since: Option<Time>,
}

/// Whether shards need the vote or the copy of a node that is about to stop.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum VoteNeed {
    NotNeeded,
    /// They do, and the node waits for a membership change.
    Needed,
    /// They do, but the node has waited long enough without progress.
    TimedOut,
}

impl Shutdown {
    pub(crate) fn begin(&mut self, cx: &View, command: CommandId) -> [Action; 2] {
        debug_assert!(self.command.is_none(), "a process shuts down at most once");
        self.command = Some(command);
        self.deadline = cx.now + cx.options.timings.leave;
        self.drain_until = cx.now + cx.options.timings.drain();
        // There is no coordinator to notify in these cases. The node still waits for its shards,
        // which may need its vote if it was removed earlier and is now joining again.
        // Test: `isolated_removed_server_never_stops_gracefully_if_its_vote_is_needed`.
        let in_cluster = matches!(cx.state, State::Member | State::Returning);
        let alone = cx.cluster_config.is_none_or(|it| it.servers.keys().all(|id| *id == cx.id()));
        if !in_cluster || alone {
            self.outcome = Some(StopReason::Left);
            // The same holds for the configuration log. Test:
            // `removed_server_that_stops_while_joining_waits_for_the_configuration_log`.
            self.may_vote = !alone && cx.raft.is_some_and(Raft::may_vote);
        }
        [Action::Transition(Transition::Shutdown), Action::GiveUpShards]
    }

    /// Takes the next of the steps in the module's description, if the node is shutting down.
    pub(super) fn drive(
        &mut self,
        cx: &mut LifecycleContext,
        standing: &Standing,
    ) -> Option<Action> {
        let now = cx.now;
        if cx.state() != State::Leaving {
            return None;
        }
        if now >= self.deadline {
            return Some(self.finish(cx, StopReason::LeftUnacknowledged));
        }

        // Step 1. Stopping would abort open transactions and lose outstanding responses. Shards
        // without a writer are handed over meanwhile. Draining ends for good at the first quiet
        // moment, so that later requests cannot send the shutdown back to this step.
        if now < self.drain_until {
            let is_busy = |(_, it): (_, Replica)| it.has_writer || it.has_readers;
            if cx.replicas.has_pending_requests() || cx.replicas.iter().any(is_busy) {
                self.hand_over_shards(cx, standing);
                return None;
            }
            self.drain_until = now;
        }

        // Step 4. The node may lead a shard again, because a successor that is also shutting down
        // has handed it back. Peers also forward requests until they learn of the new owner. Those
        // are awaited only while enough time remains for the membership changes.
        if let Some(reason) = self.outcome.clone() {
            let may_drain = now + cx.options.timings.drain() < self.deadline;
            if self.hand_over_shards(cx, standing)
                || may_drain && cx.replicas.has_pending_requests()
            {
                return None;
            }
            // The response covers the configuration log only as it was. If the server is removed
            // afterwards, that log has to exclude it too, and may have no quorum without its vote.
            // Test: `server_that_is_removed_while_it_stops_waits_for_the_configuration_log`.
            self.may_vote |= *standing == Standing::Listed;
            let is_removed = self.may_vote && *standing != Standing::Listed;
            if is_removed && !standing.is_released_from(LogId::CONFIGURATION) {
                return None;
            }
            return match self.shard_vote_need(cx, standing) {
                VoteNeed::NotNeeded => Some(self.finish(cx, reason)),
                VoteNeed::Needed => None,
                VoteNeed::TimedOut => Some(self.finish(cx, StopReason::LeftUnacknowledged)),
            };
        }

        // Without a coordinator nothing can record the shutdown, and waiting for the deadline
        // would only delay the operator. Test: `shutdown_without_a_quorum_is_bounded_and_reported`.
        if cx.quorum_lost_for >= cx.options.timings.election_max * LEADERLESS_ELECTIONS_MAX {
            return Some(self.finish(cx, StopReason::LeftUnacknowledged));
        }

        // Step 2. A coordinator hands over its role, so that the others need no election timeout
        // to replace it. Test: `stopping_coordinator_transfers_leadership_first`.
        //
        // A successor that is shutting down too would hand the role back. If there is no other,
        // this node stays the coordinator and serves its own report.
        // Test: `two_stopping_servers_do_not_pass_leadership_back_and_forth`.
        if !self.is_reported && self.hand_over_shards(cx, standing) {
            return None;
        }
        let successor = cx.raft.as_ref()?.best_successor(now, |voter| !cx.is_shutting_down(voter));
        if let Some(successor) = successor
            && let Some(raft) = cx.raft.as_mut().filter(|raft| raft.is_leader())
        {
            if !raft.is_transferring() {
                let _ = raft.transfer(now, successor);
            }
            return None;
        }

        // Step 3.
        let was_reported = std::mem::replace(&mut self.is_reported, true);
        (!was_reported).then_some(Action::ReportShutdown)
    }

    /// Handles the coordinator's response to the report of the shutdown.
    pub(super) fn on_response(&mut self, cx: &View, reply: &CommandReply) {
        debug_assert!(self.is_reported, "a response to a shutdown that was not reported");
        // The last master cannot be removed. The cluster stops with it, which is not a failure.
        let last_master = CommandError::Refused(Rejection::LastMaster { name: cx.name() });
        let failed = reply.as_ref().is_err_and(|error| *error != last_master);
        self.outcome = Some(if failed { StopReason::LeftUnacknowledged } else { StopReason::Left });
    }

    /// After an operator removed this node: whether it can stop. It waits for the configuration log
    /// without a limit, and for its shards as long as they make progress.
    pub(super) fn is_released(&mut self, cx: &LifecycleContext, standing: &Standing) -> bool {
        standing.is_released_from(LogId::CONFIGURATION)
            && self.shard_vote_need(cx, standing) != VoteNeed::Needed
    }

    /// Transfers the leadership of this node's shards. Returns whether any transfer is outstanding.
    /// A shard without a possible successor does not count, because waiting would not help it.
    pub(super) fn hand_over_shards(&self, cx: &mut LifecycleContext, standing: &Standing) -> bool {
        let mut pending = false;
        for log in cx.replicas.logs() {
            let Some(local) = cx.replicas.replica(log) else { continue };
            let Some(successor) = shard_successor(cx, standing, local.log) else { continue };
            pending = true;
            // A change of leader would abort the write.
            let is_draining = local.has_writer && cx.now < self.drain_until;
            if !is_draining && !local.log.is_transferring() {
                cx.replicas.hand_over(log, successor);
            }
        }
        pending
    }

    /// Whether any shard needs this node.
    fn shard_vote_need(&mut self, cx: &LifecycleContext, standing: &Standing) -> VoteNeed {
        let stalled_since = self.stalled_since.take().unwrap_or(cx.now);
        // A shard that was created just before the removal may name this node as an initial voter,
        // although it has no replica here yet. If the node stopped now, that shard might never have
        // a quorum. Test: `shard_created_while_its_owner_leaves_gets_a_leader`.
        if cx.replicas.is_initializing() || awaits_relayed_config(&cx.view(), standing) {
            return VoteNeed::Needed;
        }
        // A dropped shard will never change its membership again.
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
        // Another leader will exclude this node, and a snapshot transfer will end. If no shard has
        // either, they lack other servers too, and an expelled node could wait for ever.
        if needing.any(|(_, it)| it.is_donor || it.log.leader().is_some_and(|id| id != cx.id())) {
            return VoteNeed::Needed;
        }
        self.stalled_since = Some(stalled_since);
        let in_time = cx.now.since(stalled_since) < cx.options.timings.leave;
        if in_time { VoteNeed::Needed } else { VoteNeed::TimedOut }
    }

    /// Answers the operator's command, and returns the action that stops the node.
    pub(super) fn finish(&mut self, cx: &mut LifecycleContext, reason: StopReason) -> Action {
        assert_eq!(cx.state(), State::Leaving, "there is no shutdown to finish");
        if let Some(id) = self.command.take() {
            let version = cx.view().config_version();
            cx.context().reply(id, Ok(version));
        }
        Action::Stop(reason)
    }
}

/// If this node leads the log: the next leader, preferably a server that is not shutting down.
///
/// A removed node picks only servers in the configuration, because another removed node would hand
/// the log back. It settles for one that is shutting down: that server can return, whereas the log
/// has to exclude this node.
fn shard_successor(cx: &LifecycleContext, standing: &Standing, raft: &Raft) -> Option<NodeId> {
    let stays = |node: NodeId| !cx.is_shutting_down(node);
    let is_server = |node: NodeId| cx.view().is_server(node);
    if !raft.is_leader() {
        None
    } else if *standing == Standing::Listed {
        raft.best_successor(cx.now, stays)
    } else {
        let staying = raft.best_successor(cx.now, |node| is_server(node) && stays(node));
        staying.or_else(|| raft.best_successor(cx.now, is_server))
    }
}

/// Whether this removed node holds the only complete copy of a shard, and a reachable server is
/// due to receive it. This can hold even after the shard's log has excluded this node.
fn is_last_source(cx: &LifecycleContext, standing: &Standing, log: LogId, copy: &Replica) -> bool {
    let Some(shard) = cx.view().latest_config().and_then(|it| it.shard_of(log)) else {
        return false;
    };
    *standing != Standing::Listed
        && copy.is_usable
        && !copy.awaits_full_sync
        && shard.holders().all(|node| node == cx.id())
        && shard.shard.copies.keys().any(|node| is_staying_peer(cx, *node))
}

/// Whether this node is removed but has not received that configuration version yet, and a peer
/// could relay it. The configuration log no longer reaches a removed node.
fn awaits_relayed_config(cx: &View, standing: &Standing) -> bool {
    let can_relay = |link: &Link| link.usable() && link.cluster() == cx.identity.cluster;
    *standing != Standing::Listed && cx.is_server(cx.id()) && cx.links.all.values().any(can_relay)
}

/// Whether a shard's log needs this node to keep running.
fn is_vote_needed(cx: &LifecycleContext, standing: &Standing, log: LogId, raft: &Raft) -> bool {
    let (view, me, membership) = (cx.view(), cx.id(), raft.membership());
    let is_staying_peer = |node| is_staying_peer(cx, node);
    if shard_successor(cx, standing, raft).is_some() {
        return true; // Leadership transfer is still in progress.
    }

    // A removed node is not expected back, so it votes until the log has committed its exclusion.
    // It does so even if the remaining servers are unreachable or stopping, because they would
    // lack its vote when they return. The servers on which the shard is now placed count too,
    // although they may not be members of the log yet.
    // Test: `partition_during_shutdown_is_never_reported_as_graceful_if_a_vote_is_needed`.
    if *standing != Standing::Listed {
        let is_other_server = |node: NodeId| node != me && view.is_server(node);
        let shard = view.latest_config().and_then(|config| config.shard_of(log));
        let placed = shard.into_iter().flat_map(|shard| shard.shard.copies.keys().copied());
        let mut others = membership.members().into_iter().chain(placed);
        let has_successor = others.any(|node| is_staying_peer(node) || is_other_server(node));
        return has_successor && raft.may_vote() && !standing.is_released_from(log);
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

/// Whether this node must hold back the report of its own shutdown, because it is a dynamic
/// coordinator and other voters are shutting down too.
///
/// If it removed itself first, it would leave the cluster to servers that are about to stop. By
/// serving their reports first, it becomes the last server, which is never removed.
/// Test: `dynamic_servers_stopped_together_leave_exactly_one_in_the_cluster`.
pub(crate) fn must_stop_last(cx: &View, requests: &Requests) -> bool {
    let (Some(raft), Some(config)) = (cx.raft, cx.cluster_config) else { return false };
    let mut others = raft.membership().voters().into_iter().filter(|v| *v != cx.id());
    raft.is_leader()
        && config.servers.get(&cx.id()).is_some_and(|it| it.registration == Registration::Dynamic)
        && others.any(|v| requests.is_shutting_down(cx, v) && raft.is_active(cx.now, v))
}

/// Whether `node` is a connected peer that is not shutting down.
fn is_staying_peer(cx: &LifecycleContext, node: NodeId) -> bool {
    node != cx.id() && cx.links.usable(node).is_some() && !cx.is_shutting_down(node)
}
