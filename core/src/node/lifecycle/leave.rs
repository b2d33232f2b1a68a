//! Graceful shutdown: drains open transactions, hands over leadership, notifies the coordinator,
//! and waits until no log needs this node's vote.

use std::sync::Arc;

use crate::configuration::{Configuration, Registration, Rejection, Server};
use crate::ids::{CommandId, ConfigVersion, LogId, NodeId};
use crate::node::context::view;
use crate::node::control::barrier::membership_is_committed;
use crate::node::peers::links::Link;
use crate::node::{CommandError, Node, Reply, State, StopReason};
use crate::raft::{Quorum, Raft};
use crate::time::Time;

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
    /// The configuration version that recorded the leave.
    left_version: ConfigVersion,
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
    pub(crate) fn deadline(&self) -> Time {
        self.deadline
    }

    /// Whether the shutdown is waiting for open transactions.
    pub(crate) fn is_draining(&self, now: Time) -> bool {
        now < self.drain_until
    }
}

impl Node {
    pub(crate) fn leave(&mut self, command: CommandId) {
        self.leaving.command = Some(command);
        let in_cluster = matches!(self.state, State::Member | State::Returning);
        self.leaving.deadline = self.now + self.config.timings.leave;
        self.leaving.drain_until = self.now + self.config.timings.drain();
        self.set_state(State::Leaving);
        self.on_peer_leaving();
        let config = self.cluster_config.as_ref();
        let alone =
            config.is_none_or(|config| config.servers.keys().all(|node| *node == self.id()));
        if !in_cluster || alone {
            // There is no coordinator to notify. Shards may still need this node's vote if it was
            // removed earlier.
            self.leaving.outcome = Some(StopReason::Left);
        }
    }

    /// Advances the shutdown. The node stops at the deadline at the latest.
    pub(crate) fn drive_leave(&mut self) {
        if self.state != State::Leaving {
            return;
        }
        if self.now >= self.leaving.deadline {
            return self.finish_leaving(StopReason::LeftUnacknowledged);
        }
        if self.leaving.is_draining(self.now) {
            if self.has_open_transactions() {
                // Shards without an open transaction need not wait.
                self.hand_over_shards();
                return;
            }
            self.leaving.drain_until = self.now;
        }
        if let Some(reason) = self.leaving.outcome.clone() {
            // A successor that is also shutting down may have handed a shard back.
            if self.hand_over_shards() {
                return;
            }
            // Peers may have forwarded requests until they learned of the new owner.
            if !self.sql.is_idle() && self.now + self.config.timings.drain() < self.leaving.deadline
            {
                return;
            }
            match self.shard_vote_need() {
                VoteNeed::NotNeeded => self.finish_leaving(reason),
                VoteNeed::Needed => {}
                VoteNeed::TimedOut => self.finish_leaving(StopReason::LeftUnacknowledged),
            }
            return;
        }
        let quorum_timed_out =
            self.reported.quorum_lost_for(self.now) >= self.config.timings.election_max * 3;
        if quorum_timed_out {
            return self.finish_leaving(StopReason::LeftUnacknowledged);
        }
        if !self.leaving.requested && self.hand_over_shards() {
            return;
        }
        let successor = self.successor();
        let Some(raft) = &mut self.raft else {
            return self.finish_leaving(StopReason::Left);
        };
        if let Some(successor) = successor.filter(|_| raft.is_leader()) {
            // The next leader processes this node's leave request.
            if !raft.is_transferring() {
                let _ = raft.transfer(self.now, successor);
            }
            return;
        }
        if !self.leaving.requested {
            self.leaving.requested = true;
            self.submit_leave();
        }
    }

    /// Whether a transaction that is open here, or a response, would be lost if this node stopped now.
    fn has_open_transactions(&self) -> bool {
        !self.sql.is_idle()
            || self
                .shards()
                .any(|(_, shard)| shard.has_open_transaction() || shard.snapshot_count() > 0)
    }

    /// Whether this node is a dynamic coordinator while other voters are also shutting down. If it
    /// removed itself first, it would leave the cluster to servers that are about to stop.
    pub(crate) fn must_leave_last(&self) -> bool {
        let (Some(raft), Some(config)) = (&self.raft, &self.cluster_config) else { return false };
        let registered_as = config.servers.get(&self.id()).map(|server| server.registration);
        let mut others = raft.membership().voters().into_iter().filter(|v| *v != self.id());
        raft.is_leader()
            && registered_as == Some(Registration::Dynamic)
            && others.any(|v| self.peer_is_leaving(v) && raft.is_active(self.now, v))
    }

    /// The most up-to-date active voter that is not shutting down. Without one, the leader
    /// processes its own leave request.
    fn successor(&self) -> Option<NodeId> {
        let raft = self.raft.as_ref()?;
        raft.best_successor(self.now, |voter| !self.peer_is_leaving(voter))
    }

    /// Handles the coordinator's response to the leave request.
    pub(crate) fn on_left(&mut self, reply: &Reply) {
        // The last master cannot be removed; the cluster stops with it.
        let last_master = CommandError::Refused(Rejection::LastMaster { name: view!(self).name() });
        let reason = match reply {
            Reply::Done { version } => {
                self.leaving.left_version = *version;
                StopReason::Left
            }
            Reply::Failed(error) if *error == last_master => StopReason::Left,
            _ => StopReason::LeftUnacknowledged,
        };
        self.leaving.outcome = Some(reason);
    }

    /// After an operator removed this node: whether it can stop, because no log is waiting to
    /// exclude it.
    pub(crate) fn is_released(&mut self) -> bool {
        self.is_released_from(LogId::CONFIGURATION) && self.shard_vote_need() != VoteNeed::Needed
    }

    /// After an operator removed this node: the logs that still need its vote.
    pub(crate) fn needed_by(&self) -> Vec<LogId> {
        if !self.was_expelled() {
            return Vec::new();
        }
        let needs_vote = |log, raft: &Raft| {
            raft.membership().is_voter(self.id())
                && !view!(self).is_dropped(log)
                && !self.is_released_from(log)
        };
        self.logs().filter(|(log, raft)| needs_vote(*log, raft)).map(|(log, _)| log).collect()
    }

    pub(crate) fn is_released_from(&self, log: LogId) -> bool {
        self.links.infos().any(|info| {
            info.released.contains(&log) && self.joining.peer_reports_removal(view!(self), info)
        })
    }

    /// Whether any shard needs this node. The wait ends after the shutdown timeout if no such shard
    /// has another leader or is being transferred from here, because those shards lack other
    /// servers too.
    fn shard_vote_need(&mut self) -> VoteNeed {
        let me = self.id();
        if !self.shards.initializing.is_empty() || self.awaits_relayed_config() {
            self.leaving.leaderless_since = None;
            return VoteNeed::Needed;
        }
        let logs = self.shards().map(|(log, shard)| (log, shard.log()));
        let needing = logs.filter(|(log, raft)| {
            !view!(self).is_dropped(*log)
                && (self.is_vote_needed(*log, raft) || self.is_last_source(*log))
        });
        let progressing = |log, raft: &Raft| {
            raft.leader().is_some_and(|leader| leader != me)
                || self.copies.exports.is_donor_for(log)
        };
        let progressing: Vec<bool> = needing.map(|(log, raft)| progressing(log, raft)).collect();
        if progressing.is_empty() || progressing.contains(&true) {
            self.leaving.leaderless_since = None;
            return if progressing.is_empty() { VoteNeed::NotNeeded } else { VoteNeed::Needed };
        }
        let since = *self.leaving.leaderless_since.get_or_insert(self.now);
        let in_time = self.now.since(since) < self.config.timings.leave;
        if in_time { VoteNeed::Needed } else { VoteNeed::TimedOut }
    }

    /// Whether this removed node holds the only complete copy of a shard, and a reachable server is
    /// due to receive it. This can hold even after the shard's log has excluded this node.
    fn is_last_source(&self, log: LogId) -> bool {
        let shard = self.latest_config().and_then(|config| config.shard_of(log));
        let (Some(shard), Some(local)) =
            (shard.filter(|_| self.is_removed()), self.shards.all.get(&log))
        else {
            return false;
        };
        let complete =
            local.is_open() && local.blocked_reason().is_none() && !local.copy().awaits_full_sync();
        complete
            && shard.holders().all(|node| node == self.id())
            && shard.shard.copies.keys().any(|node| self.is_staying_peer(*node))
    }

    /// Whether `node` is a connected peer that is not shutting down.
    fn is_staying_peer(&self, node: NodeId) -> bool {
        node != self.id() && self.links.usable(node).is_some() && !self.peer_is_leaving(node)
    }

    /// Whether this node is removed but has not received that configuration version yet. The
    /// version may name it as an initial voter of a new shard.
    fn awaits_relayed_config(&self) -> bool {
        let can_relay = |link: &Link| {
            let cluster = link.info.as_ref().and_then(|info| info.cluster);
            link.usable() && cluster == self.identity.cluster
        };
        self.is_removed()
            && view!(self).is_server(self.id())
            && self.links.all.values().any(can_relay)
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
    fn is_vote_needed(&self, log: LogId, raft: &Raft) -> bool {
        let (me, membership) = (self.id(), raft.membership());
        let is_staying_peer = |node| self.is_staying_peer(node);
        if raft.is_leader() && self.shard_successor(raft).is_some() {
            return true; // Leadership transfer is still in progress.
        }
        if self.is_removed() {
            let is_other_server = |node: NodeId| node != me && view!(self).is_server(node);
            // The servers on which the shard is now placed may not be members of the log yet.
            let shard = self.latest_config().and_then(|config| config.shard_of(log));
            let placed = shard.into_iter().flat_map(|shard| shard.shard.copies.keys().copied());
            let mut others = membership.members().into_iter().chain(placed);
            let has_successor = others.any(|node| is_staying_peer(node) || is_other_server(node));
            return has_successor && raft.may_vote() && !self.is_released_from(log);
        }
        let committed = membership_is_committed(raft);
        let is_removed_peer =
            |node: &NodeId| !view!(self).is_server(*node) && self.links.usable(*node).is_some();
        let is_leaving = |node: &NodeId| is_removed_peer(node) && self.peer_is_leaving(*node);
        if membership.voters().iter().any(is_removed_peer)
            || self.links.peers().keys().any(is_leaving)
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

    /// Whether this node is no longer in the configuration, according to its own version, to peers'
    /// reports, or to the response to its leave request (after which it may receive neither).
    pub(crate) fn is_removed(&self) -> bool {
        let config = self.cluster_config.as_ref();
        let entry = config.and_then(|config| Some((config, config.servers.get(&self.id())?)));
        let removed_by_leave = |(config, entry): (&Arc<Configuration>, &Server)| {
            entry.registration == Registration::Dynamic
                && config.version < self.leaving.left_version
        };
        let mut infos = self.links.all.values().filter_map(|link| link.info.as_ref());
        entry.is_none_or(removed_by_leave)
            || self.joining.is_known_removed(view!(self))
            || infos.any(|info| self.joining.peer_reports_removal(view!(self), info))
    }

    pub(crate) fn finish_leaving(&mut self, reason: StopReason) {
        if let Some(id) = self.leaving.command.take() {
            self.reply(id, Reply::Done { version: view!(self).config_version() });
        }
        self.stop(reason);
    }
}
