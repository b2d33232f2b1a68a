//! Finds the conditions of shards and their copies.

use std::collections::BTreeSet;

use quorate_cluster::MergeError;

use super::cause::{Cause, MissingVoters};
use super::condition::{Condition, ShardName, Subject};
use super::gaps::shard_gaps;
use super::inspector::Inspector;
use crate::backup::AuditFailure;
use crate::configuration::{CopyStatus, Server, ServerStatus, ShardRef};
use crate::ids::{Index, LogId, NodeId};
use crate::node::shards::availability::{former_copy, has_outgoing_owner};
use crate::raft::{Membership, Quorum, Raft};
use crate::shard::{Obstacle, Shard};
use crate::space::SpaceLevel;
use crate::sql::RequestError;
use crate::transfer::{CopyReport, CopyState};

impl Inspector<'_> {
    /// Adds the conditions of the shards that are awake, watched or `selected`.
    pub(super) fn check_shards(&self, selected: &[LogId], found: &mut Vec<Condition>) {
        let Some(config) = self.cluster_config else { return };
        let is_reachable = |node: &NodeId| self.cluster.is_reachable(*node);
        let reachable = config.servers.keys().copied().filter(is_reachable).collect();
        let mut logs = self.shards.awake_logs();
        // A shard that waits to wake may lack an owner, but the first request would elect one.
        let is_current = |log: &LogId| {
            !self.shards.is_waiting(*log) || self.shards.leader(*log) == Some(self.id())
        };
        logs.extend(self.monitor.watched(config).filter(is_current));
        logs.extend(selected);
        logs.sort_unstable();
        logs.dedup();
        for shard in logs.into_iter().filter_map(|log| config.shard_of(log)) {
            ShardCheck { node: self, shard, reachable: &reachable }.run(found);
            let log = shard.shard.log;
            let Some(report) = self.backups.report(log) else { continue };
            // A restore rejects the same entry as the copies that made the shard stuck.
            let stuck = self.stuck_shard(log).map(|stuck| {
                format!(
                    "the copies differ, so points after entry {} may not restore",
                    stuck.applied
                )
            });
            let failing =
                report.error.clone().or(stuck).map(|error| Cause::BackupFailing { error });
            let audit = report.audit.clone().map(|failure| match failure {
                AuditFailure::Lost(loss) => Cause::BackupLost { loss },
                AuditFailure::Unreadable { server, reason } => {
                    Cause::BackupUnreadable { server: config.name_of(server), reason }
                }
            });
            // A store that cannot be written usually cannot be read either.
            let gap = report.is_interrupted.then_some(Cause::BackupInterrupted);
            for cause in failing.or(audit).into_iter().chain(gap) {
                found.push(Condition { subject: Subject::Shard(shard.into()), cause });
            }
        }
    }

    /// Fails if a merge that began now could never collect all shards on this node. It would remove the other
    /// servers all the same, and then wait for good.
    ///
    /// A merge that has begun is not checked again, because its own removals make shards seem lost for a
    /// moment. Neither is a cluster without a quorum, which collects nothing.
    pub(in crate::node) fn check_merge(&self) -> Result<(), MergeError> {
        let Some(config) = self.cluster_config else { return Ok(()) };
        if self.cluster.is_merge_requested() || self.cluster.no_quorum().is_some() {
            return Ok(());
        }
        let all = Vec::from_iter(config.shards().map(|shard| shard.shard.log));
        let conditions = self.listed_conditions(self.own_conditions(&all));
        let is_lost = |cause: &Cause| cause.is_shard_loss() || *cause == Cause::ShardAwaitsRestore;
        let lost = conditions.iter().filter(|it| is_lost(&it.cause));
        let mut lost = lost.filter_map(|it| it.subject.shard());
        // A shard that has not started has no data, and the merge gives up its lost voters.
        let has_started = |name: &&ShardName| {
            config.shard(&name.database, &name.shard).is_some_and(|it| !it.awaits_start())
        };
        match lost.find(has_started).cloned() {
            Some(ShardName { database, shard }) => {
                Err(MergeError::ShardUnavailable { database, shard })
            }
            None => Ok(()),
        }
    }

    /// The local replica of the shard's log, if it is a member and so hears from the leader.
    pub(super) fn replica_of(&self, shard: ShardRef<'_>) -> Option<&Raft> {
        let (raft, me) = (self.shards.shard(shard.shard.log)?.log(), self.id());
        // An offline copy may have been excluded from the log without ever receiving that entry.
        let is_in_service = shard.shard.copies.get(&me).is_some_and(|s| *s != CopyStatus::Offline);
        (is_in_service && raft.membership().contains(me)).then_some(raft)
    }
}

/// The checks of one shard.
struct ShardCheck<'a> {
    node: &'a Inspector<'a>,
    shard: ShardRef<'a>,
    /// The servers of the configuration that this node can reach.
    reachable: &'a BTreeSet<NodeId>,
}

impl ShardCheck<'_> {
    fn run(&self, found: &mut Vec<Condition>) {
        let shard = self.shard;
        let mut add =
            |cause| found.push(Condition { subject: Subject::Shard(shard.into()), cause });
        if shard.shard.awaits_content() {
            add(Cause::ShardAwaitsRestore);
        } else if let Some(reason) = self.node.imports.failure(shard.shard.log).cloned() {
            add(Cause::RecoveryFailed { server: self.node.server_name(), reason });
        } else if let Some(details) = self.node.stuck_shard(shard.shard.log) {
            add(Cause::ShardStuck { details });
        } else if has_outgoing_owner(self.node, self.node.shards, shard)
            || former_copy(self.node, self.node.shards, self.node.copies, shard)
                .is_some_and(|node| self.has_working_copy(node) && self.is_most_advanced(node))
            || self.is_better_known_elsewhere()
        {
            // The placement does not describe the log yet, so only the owner can judge.
            let owner = self.local().filter(|local| local.log().is_leader());
            owner.and_then(|_| self.ownership()).into_iter().for_each(&mut add);
        } else if let Some(cause) = self.unserved() {
            add(cause);
            // That cause is not shared, and the servers outside the log leave the report to any working copy.
            if self.has_working_copy(self.node.id()) {
                self.ownership().into_iter().for_each(&mut add);
            }
        } else {
            [self.ownership(), self.no_usable_copy()].into_iter().flatten().for_each(&mut add);
        }
        if let Some(raft) = self.local().map(Shard::log).filter(|raft| raft.is_leader()) {
            shard_gaps(shard, &raft.membership().incoming.voters).into_iter().for_each(&mut add);
        }
        let servers: Vec<String> = shard.missing_servers().map(str::to_owned).collect();
        if !servers.is_empty() {
            add(Cause::ServersAwaited { servers });
        }
        let on = |node, cause| Condition {
            subject: Subject::Copy(shard.into(), shard.config.name_of(node)),
            cause,
        };
        for node in shard.shard.copies.keys().filter(|node| self.reachable.contains(node)) {
            found.extend(self.incomplete_copy(*node).map(|cause| on(*node, cause)));
        }
        // Nothing uses or repairs a copy that has lost its placement.
        let placed = self.local().filter(|_| shard.shard.copies.contains_key(&self.node.id()));
        if let Some(fault) = placed.and_then(|local| local.copy().damage()) {
            found.push(on(self.node.id(), Cause::CopyDamaged { fault: fault.to_string() }));
        }
        if self.is_catching_up() {
            found.push(on(self.node.id(), Cause::CopyCatchingUp));
        }
    }

    fn names(&self, nodes: impl IntoIterator<Item = NodeId>) -> Vec<String> {
        let mut names = Vec::from_iter(nodes.into_iter().map(|n| self.shard.config.name_of(n)));
        names.sort();
        names
    }

    fn local(&self) -> Option<&Shard> {
        self.node.shards.shard(self.shard.shard.log)
    }

    fn has_coordinator(&self) -> bool {
        self.node.raft.is_some_and(|raft| raft.leader().is_some())
    }

    fn report(&self, node: NodeId) -> Option<CopyReport> {
        let Inspector { copies, shards, .. } = self.node;
        copies.report_of(self.node, shards, self.shard.shard.log, node)
    }

    /// Whether the copy on `node` is `ONLINE` and is not known to have failed.
    fn has_usable_copy(&self, node: NodeId) -> bool {
        self.shard.shard.copies.get(&node) == Some(&CopyStatus::Online)
            && self.report(node).is_none_or(|report| report.state == CopyState::Healthy)
    }

    /// The reachable voters that have a working copy, and no coordinator to record it as `ONLINE`.
    fn unrecorded_copies(&self) -> impl Iterator<Item = NodeId> {
        let raft = self.node.replica_of(self.shard);
        let is_unrecorded = move |(node, status): &(&NodeId, &CopyStatus)| {
            !self.has_coordinator()
                && **status != CopyStatus::Offline
                && self.reachable.contains(node)
                && raft.is_none_or(|raft| raft.membership().is_voter(**node))
                && self.has_working_copy(**node)
        };
        self.shard.shard.copies.iter().filter(is_unrecorded).map(|(node, _)| *node)
    }

    fn has_unrecorded_copy(&self) -> bool {
        self.unrecorded_copies().next().is_some()
    }

    fn has_working_copy(&self, node: NodeId) -> bool {
        self.report(node).is_some_and(|it| it.state == CopyState::Healthy && it.applied > Index(0))
    }

    /// Whether no reachable copy that the configuration lists is ahead of the former one on `node`. Only then
    /// does that one report an outage, and only then may the others leave the report to it.
    fn is_most_advanced(&self, node: NodeId) -> bool {
        let applied = |node| self.report(node).map(|it| it.applied);
        let mut others = self.shard.holders().filter(|it| self.reachable.contains(it));
        others.all(|other| applied(other).is_some_and(|it| Some(it) <= applied(node)))
    }

    /// Whether this node's configuration is frozen by a damaged log, and a peer with a later one has a
    /// working copy. That peer reports the shard's problems.
    fn is_better_known_elsewhere(&self) -> bool {
        self.node.is_damaged(self.node.id())
            && self
                .node
                .peers_ahead()
                .any(|link| self.node.can_vote(link.peer) && self.has_working_copy(link.peer))
    }

    fn unserved(&self) -> Option<Cause> {
        let all_down = self.shard.holders().all(|node| !self.reachable.contains(&node));
        (all_down && self.shard.holders().next().is_some() && !self.has_unrecorded_copy())
            .then(|| Cause::ShardUnserved { servers: self.names(self.shard.holders()) })
    }

    fn no_usable_copy(&self) -> Option<Cause> {
        if self.shard.holders().any(|n| self.reachable.contains(&n) && self.has_usable_copy(n))
            || self.has_unrecorded_copy()
        {
            return None;
        }
        if self.shard.shard.bootstrap.is_some() && self.shard.holders().next().is_none() {
            return Some(Cause::ShardStarting);
        }
        let placed = self.shard.shard.copies.keys().copied();
        let unreachable = self.names(placed.filter(|node| !self.reachable.contains(node)));
        Some(Cause::ShardNoUsableCopy { unreachable })
    }

    /// Why the shard has no owner, or why this node refuses writes as its owner.
    fn ownership(&self) -> Option<Cause> {
        if let Some(local) = self.local().filter(|local| local.log().is_leader()) {
            return self.refusal(local).or_else(|| self.long_wait(local));
        }
        let node = self.node;
        let Some(raft) = node.replica_of(self.shard).or_else(|| self.latest_former_replica())
        else {
            return self.estimated_quorum_loss();
        };
        if raft.leader().is_some_and(|leader| node.cluster.is_reachable(leader)) {
            return None;
        }
        let (quorum, voters) = (Quorum::of(raft.membership()), raft.membership().voters());
        let can_vote = |voter| node.can_vote(voter) && !self.lacks_log(voter);
        let lost = raft.first_lost().filter(|_| quorum.is_met(can_vote));
        if quorum.is_met(can_vote) && lost.is_none() {
            if let Some(voters) = self.missing_successors(&voters) {
                return Some(Cause::ShardNoQuorum { voters });
            }
            // An abstaining node would not hear from an owner.
            return (!raft.abstains()).then(|| Cause::ShardNoOwner {
                seen_by: node.server_name(),
                voters: self.names(voters),
            });
        }
        let voters = self.missing_voters(&voters, &can_vote, |is_up| quorum.is_met(is_up));
        Some(match lost {
            Some(entry) => {
                let voters = MissingVoters { may_return: !voters.unreachable.is_empty(), ..voters };
                Cause::ShardEntryLost { seen_by: node.server_name(), entry: entry.0, voters }
            }
            None => Cause::ShardNoQuorum { voters },
        })
    }

    /// The local replica if it has lost its placement, but no reachable copy is ahead of it, so that it has
    /// the latest membership. One that no longer votes hears from no owner, and can only tell that those
    /// voters lack a quorum.
    fn latest_former_replica(&self) -> Option<&Raft> {
        let (local, me) = (self.local()?, self.node.id());
        let membership = local.log().membership();
        let lacks_quorum = || {
            local.applied() > Index::ZERO
                && !Quorum::of(membership).is_met(|voter| self.node.can_vote(voter))
        };
        ((membership.is_voter(me) || lacks_quorum()) && self.is_most_advanced(me))
            .then(|| local.log())
    }

    /// A server gives up its copy only after it has lost its vote. If one of these `voters` has, they are
    /// outdated, and the masters that have succeeded them are judged instead.
    fn missing_successors(&self, voters: &BTreeSet<NodeId>) -> Option<MissingVoters> {
        let has_left = |voter: &NodeId| {
            !self.shard.shard.copies.contains_key(voter) && self.report(*voter).is_none()
        };
        voters.intersection(self.reachable).find(|voter| has_left(voter))?;
        let masters = BTreeSet::from_iter(self.shard.masters().map(|(node, _)| node));
        let is_majority = |is_up: &dyn Fn(NodeId) -> bool| {
            masters.iter().filter(|node| is_up(**node)).count() * 2 > masters.len()
        };
        let can_vote = |node| self.node.can_vote(node);
        (!is_majority(&can_vote)).then(|| self.missing_voters(&masters, &can_vote, is_majority))
    }

    /// Describes those of the `voters` that cannot vote, and the way out.
    fn missing_voters(
        &self,
        voters: &BTreeSet<NodeId>,
        can_vote: &dyn Fn(NodeId) -> bool,
        is_quorum: impl Fn(&dyn Fn(NodeId) -> bool) -> bool,
    ) -> MissingVoters {
        let node = self.node;
        // A server is gone for good if a later configuration has given its name to another node.
        let is_server = |voter: &NodeId| {
            let mut others = node.peers_ahead().filter(|link| link.peer != *voter);
            self.shard.config.servers.get(voter).is_some_and(|server| {
                !others.any(|link| link.hello.as_ref().is_some_and(|it| it.name == server.name))
            })
        };
        let is_unreachable = |voter: &NodeId| is_server(voter) && !self.reachable.contains(voter);
        let missing = || voters.iter().copied().filter(|voter| !can_vote(*voter));
        MissingVoters {
            total: voters.len(),
            unreachable: self.names(missing().filter(is_unreachable)),
            damaged: self.names(missing().filter(|voter| self.reachable.contains(voter))),
            departed: missing().filter(|voter| !is_server(voter)).count(),
            may_return: is_quorum(&|voter| can_vote(voter) || is_unreachable(&voter)),
            // Recovery is a last resort, and is advised only by a node that is not itself cut off.
            is_recoverable: self.has_coordinator(),
        }
    }

    /// Whether another server has never received the log, and so does not vote. It has applied
    /// nothing although its copy works, or it reports no copy and waits to be admitted again.
    fn lacks_log(&self, voter: NodeId) -> bool {
        let is_empty = |r: CopyReport| r.state == CopyState::Healthy && r.applied == Index::ZERO;
        let awaits_admission = || {
            !self.shard.config.servers.contains_key(&voter)
                && self.node.links.info(voter).is_some_and(|info| info.seeking)
        };
        voter != self.node.id() && self.report(voter).map_or_else(awaits_admission, is_empty)
    }

    /// The loss of quorum as seen from outside the log, if no member of it can be heard. Only they
    /// know the voters, which need not include a server that was down when it was placed.
    fn estimated_quorum_loss(&self) -> Option<Cause> {
        let can_vote = |node| self.node.can_vote(node);
        let usable = self.shard.holders().filter(|node| self.has_usable_copy(*node));
        let mut members = usable.chain(self.unrecorded_copies());
        let is_heard = |node| node != self.node.id() && can_vote(node);
        if self.has_quorum(can_vote) || members.any(is_heard) {
            return None;
        }
        let voters = self.initial_membership().map(Membership::voters);
        let voters = voters.unwrap_or_else(|| self.expected_voters().collect());
        let voters = self.missing_voters(&voters, &can_vote, |is_up| self.has_quorum(is_up));
        Some(Cause::ShardNoQuorum { voters })
    }

    /// Why the leader `local` refuses writes, if it does.
    fn refusal(&self, local: &Shard) -> Option<Cause> {
        let (error, owner) = (local.write_rejection()?, self.node.server_name());
        Some(match (error, local.broken().or(local.write_fault())) {
            _ if local.is_seal_requested() => Cause::ShardMoving,
            // A new leader has not heard from all reachable voters yet.
            (RequestError::NoQuorum { missing, needed, voters }, _)
                if local.log().is_established_leader() =>
            {
                Cause::WriteQuorumUnmet { owner, needed, voters, missing: self.names(missing) }
            }
            (RequestError::OwnerAway { owner }, _) => Cause::StaticOwnerAway { owner },
            // A caretaker is about to hand the shard to its static owner.
            (RequestError::NotOwner { .. }, _) => return None,
            _ if local.holds_writes() || local.copy().is_disputed() => {
                Cause::CopiesInDoubt { owner }
            }
            (_, Some(fault)) => Cause::OwnerCopyFailing { owner, fault: fault.to_string() },
            (RequestError::Sql(error), None) if error.is_disk_full() => {
                let servers = local.servers_without_room();
                let has_reserve =
                    |node: &NodeId| self.node.shards.space_level(*node) == SpaceLevel::Full;
                let admits_deletes = servers.iter().any(has_reserve)
                    && self.node.shards.space_level(self.node.id()) < SpaceLevel::Exhausted;
                Cause::ShardOutOfSpace { servers: self.names(servers), admits_deletes }
            }
            (_, None)
                if local.is_owner()
                    && let Some(owner) = local.static_owner_without_room() =>
            {
                Cause::StaticOwnerFull { owner: owner.to_owned() }
            }
            (RequestError::Unavailable(reason), None) => Cause::OwnerNotReady { owner, reason },
            (error, None) => Cause::OwnerNotReady { owner, reason: error.to_string() },
        })
    }

    fn long_wait(&self, local: &Shard) -> Option<Cause> {
        let (behind, waited) = local.write_wait(self.node.now)?;
        self.node.is_long(waited).then(|| Cause::WritesWaiting {
            owner: self.node.server_name(),
            behind,
            seconds: waited.as_secs(),
        })
    }

    fn incomplete_copy(&self, node: NodeId) -> Option<Cause> {
        let abstains = || self.node.is_damaged(node);
        let CopyReport { state, trust, .. } = self.report(node)?;
        match state {
            CopyState::Healthy | CopyState::Opening => None,
            CopyState::NeedsSnapshot(reason)
                if matches!(trust.obstacle, Some(Obstacle::Rejected(_) | Obstacle::Disputed)) =>
            {
                Some(Cause::CopyDisputed { reason })
            }
            CopyState::NeedsSnapshot(reason) => {
                (!abstains()).then_some(Cause::CopyNeedsSync { reason })
            }
            CopyState::Receiving(progress) => Some(Cause::CopySyncing {
                donor: self.shard.config.name_of(progress.donor),
                done: progress.done,
                total: progress.total,
                rate: progress.rate,
                seconds_left: progress.seconds_left(),
            }),
        }
    }

    /// Whether the local copy is behind, and the shard is healthy enough for it to catch up.
    fn is_catching_up(&self) -> bool {
        let (shard, me) = (self.shard, self.node.id());
        match shard.shard.copies.get(&me) {
            None | Some(CopyStatus::Offline) => return false,
            Some(CopyStatus::NotAvailable) if !shard.database.settings.auto_deploy => return false,
            Some(_) => {}
        }
        if (self.has_usable_copy(me) || self.unrecorded_copies().any(|node| node == me))
            && self.local().is_some_and(|local| local.copy().has_caught_up())
        {
            return false;
        }
        // Judge by the configuration: right after a start, some links may still be missing.
        let is_up = |node: NodeId| {
            shard.config.servers.get(&node).is_some_and(|s| s.status == ServerStatus::Online)
        };
        self.has_quorum(is_up) && shard.holders().any(|n| n != me && self.has_usable_copy(n))
    }

    fn has_quorum(&self, is_up: impl Fn(NodeId) -> bool) -> bool {
        let of_replica = self.node.replica_of(self.shard).map(Raft::membership);
        match of_replica.or(self.initial_membership()) {
            Some(membership) => Quorum::of(membership).is_met(is_up),
            // Half is enough with the tie-breaker, which only members of the log know.
            None => {
                let up = self.expected_voters().filter(|node| is_up(*node));
                up.count() * 2 >= self.expected_voters().count()
            }
        }
    }

    /// The membership of a new log, which cannot change before a leader has been recorded.
    fn initial_membership(&self) -> Option<&Membership> {
        let bootstrap = self.shard.shard.bootstrap.as_ref();
        bootstrap.filter(|bootstrap| !bootstrap.led).map(|bootstrap| &bootstrap.first)
    }

    /// Estimates the voters from the configuration: the masters, except those that are up and have
    /// not received a copy.
    fn expected_voters(&self) -> impl Iterator<Item = NodeId> {
        let votes = |(node, server): &(NodeId, &Server)| {
            server.status == ServerStatus::Away
                || self.shard.shard.copies.get(node) != Some(&CopyStatus::NotAvailable)
        };
        self.shard.masters().filter(votes).map(|(node, _)| node)
    }
}
