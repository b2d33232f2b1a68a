//! Finds the conditions of shards and their copies.

use quorate_cluster::MergeError;

use super::cause::{Cause, MissingVoters};
use super::condition::{Blocked, Condition, ShardName, Subject};
use super::gaps::shard_gaps;
use super::inspector::Inspector;
use crate::backup::AuditFailure;
use crate::configuration::{CopyStatus, ServerStatus, ShardRef};
use crate::ids::{Index, LogId, NodeId};
use crate::raft::{Membership, Quorum, Raft};
use crate::shard::{Obstacle, Shard};
use crate::space::SpaceLevel;
use crate::sql::RequestError;
use crate::transfer::{CopyReport, CopyState};

impl Inspector<'_> {
    /// Adds the conditions of the shards that are awake, watched or `selected`.
    pub(super) fn check_shards(&self, selected: &[LogId], found: &mut Vec<Condition>) {
        let Some(config) = self.cluster_config else { return };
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
            let log = shard.shard.log;
            ShardCheck { node: self, shard, log }.run(found);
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
            let down = self.backups.is_down(self, log).then_some(Cause::BackupDown);
            for cause in failing.or(audit).into_iter().chain(gap).chain(down) {
                found.push(Condition { subject: Subject::Shard(shard.into()), cause });
            }
        }
    }

    /// Fails if a merge that began now could never collect all shards on this node. It would remove the other
    /// servers all the same, and then wait for good.
    ///
    /// A merge that has begun is not checked again, because its own removals make shards seem lost for a
    /// moment. Neither is a cluster without a quorum, which collects nothing.
    pub(crate) fn check_merge(&self) -> Result<(), MergeError> {
        let Some(config) = self.cluster_config else { return Ok(()) };
        if self.lifecycle.is_merge_requested || self.lifecycle.no_quorum.is_some() {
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
}

/// The checks of one shard.
struct ShardCheck<'a> {
    node: &'a Inspector<'a>,
    shard: ShardRef<'a>,
    log: LogId,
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
        } else if !self.node.shards.reports.are_behind_relay(self.node, self.log) {
            let causes = [self.unserved(), self.ownership(), self.stalled_quorum()];
            causes.into_iter().flatten().for_each(&mut add);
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
        for node in shard.shard.copies.keys().filter(|node| self.is_up(node)) {
            found.extend(self.incomplete_copy(*node).map(|cause| on(*node, cause)));
        }
        // Nothing uses or repairs a copy that has lost its placement.
        let is_placed = shard.shard.copies.contains_key(&self.node.id());
        if is_placed && let Some(fault) = self.local().and_then(|local| local.copy().damage()) {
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

    fn is_up(&self, node: &NodeId) -> bool {
        self.shard.config.servers.contains_key(node) && self.node.peer(*node).is_reachable
    }

    fn local(&self) -> Option<&Shard> {
        self.node.shards.shard(self.log)
    }

    fn has_coordinator(&self) -> bool {
        self.node.raft.is_some_and(|raft| raft.leader().is_some())
    }

    fn report(&self, node: NodeId) -> Option<CopyReport> {
        let Inspector { copies, shards, .. } = self.node;
        copies.report_of(self.node, shards, self.log, node)
    }

    /// The latest reported voters, or else the first ones of a log that has never had a leader.
    fn voters(&self) -> Option<&Membership> {
        let first = || Some(&self.shard.shard.bootstrap.as_ref().filter(|it| !it.led)?.first);
        self.node.shards.reports.voters(self.node, self.log).or_else(first)
    }

    /// The masters, if the report of the current voters is missing: it is their servers that the operator
    /// has to start. A report is outdated if one of its voters has given up the log, which no voter does.
    fn unreported_voters(&self) -> Option<Membership> {
        let has_left = |node: &NodeId| self.is_up(node) && self.has_entries(*node).is_none();
        let is_outdated = |it: &Membership| it.voters().iter().any(has_left);
        let mut masters = Membership::default();
        masters.incoming.voters.extend(self.shard.masters().map(|(node, _)| node));
        (!masters.voters().is_empty() && self.voters().is_none_or(is_outdated)).then_some(masters)
    }

    /// Whether the replica on `node` has any entry, or `None` if there is no replica. A placed one that has
    /// not reported is about to be opened.
    fn has_entries(&self, node: NodeId) -> Option<bool> {
        let report = self.node.shards.reports.all(self.node, self.log).find(|it| it.0 == node);
        let unreported = self.shard.shard.copies.contains_key(&node).then_some(true);
        report.map(|(_, it)| it.position.1 > Index::ZERO).or(unreported)
    }

    fn can_vote(&self, voter: NodeId) -> bool {
        self.node.can_vote(voter) && self.has_entries(voter) == Some(true)
    }

    fn has_quorum(&self, voters: &Membership) -> bool {
        Quorum::of(voters).is_met(|voter| self.can_vote(voter))
    }

    /// Whether the copy on `node` is `ONLINE` and is not known to have failed.
    fn has_usable_copy(&self, node: NodeId) -> bool {
        self.shard.shard.copies.get(&node) == Some(&CopyStatus::Online)
            && self.report(node).is_none_or(|report| report.state == CopyState::Healthy)
    }

    /// Whether `node` could serve the shard as its owner, whatever the configuration says about its copy.
    fn could_own(&self, node: NodeId) -> bool {
        self.voters().filter(|it| self.has_quorum(it)).is_some_and(|it| it.is_voter(node))
            && self.can_vote(node)
            && self.report(node).is_some_and(|it| it.state == CopyState::Healthy)
    }

    /// Why the shard serves no request, if none of the servers that report it has a copy that works.
    fn unserved(&self) -> Option<Cause> {
        let (shard, mut reports) = (self.shard, self.node.shards.reports.all(self.node, self.log));
        if reports.any(|(node, _)| self.has_usable_copy(node) || self.could_own(node)) {
            return None;
        }
        let is_down = |node: &NodeId| !self.is_up(node);
        Some(match shard.holders().next() {
            Some(_) if shard.holders().all(|node| is_down(&node)) => {
                Cause::ShardUnserved { servers: self.names(shard.holders()) }
            }
            None if shard.shard.bootstrap.is_some() => Cause::ShardStarting,
            _ => {
                let unreachable = self.names(shard.shard.copies.keys().copied().filter(is_down));
                Cause::ShardNoUsableCopy { unreachable }
            }
        })
    }

    /// Why the shard has no owner, or why this node refuses writes as its owner.
    fn ownership(&self) -> Option<Cause> {
        if let Some(local) = self.local().filter(|local| local.log().is_leader()) {
            return self.refusal(local).or_else(|| self.long_wait(local));
        }
        let node = self.node;
        // After an owner steps down, its followers still report it as the owner until their election
        // timeouts expire. That would hide the outage, so the owner's own report takes precedence.
        let has_resigned = |owner: &NodeId| {
            let mut reports = node.shards.reports.all(node, self.log);
            reports.any(|(author, report)| author == *owner && report.owner.is_none())
        };
        let owner = node.shards.reports.owner(node, self.log).filter(|it| !has_resigned(it));
        let reported = self.voters();
        if owner.is_some_and(|owner| node.peer(owner).is_reachable) {
            return None;
        }
        let unreported = self.unreported_voters();
        let lost = unreported.iter().chain(reported).find(|it| !self.has_quorum(it));
        if let (None, Some(lost)) = (owner, lost) {
            return Some(Cause::ShardNoQuorum { voters: self.missing_voters(lost) });
        }
        // Only a voter can tell a failing election from a shard that waits for its turn to wake.
        // Other servers go by what the voters say, because some peer may hear of it only through
        // them.
        let (membership, seen_by) = (reported?, node.server_name());
        let raft = self.local().map(Shard::log);
        let voting = raft.filter(|it| membership.is_voter(node.id()) && !it.abstains());
        let mut told =
            membership.voters().into_iter().flat_map(|it| node.monitor.of_peer(node, it));
        let subject = Subject::Shard(self.shard.into());
        let is_failing = owner.is_none()
            && told.any(|it| it.subject == subject && it.blocks(Blocked::LinearizableReads));
        (voting.is_some() || is_failing).then(|| match voting.and_then(|it| it.first_lost()) {
            Some(entry) => {
                let voters = self.missing_voters(membership);
                let voters = MissingVoters { may_return: !voters.unreachable.is_empty(), ..voters };
                Cause::ShardEntryLost { seen_by, entry: entry.0, voters }
            }
            None => Cause::ShardNoOwner { seen_by, voters: self.names(membership.voters()) },
        })
    }

    /// Describes the voters that cannot vote, and the way out.
    fn missing_voters(&self, membership: &Membership) -> MissingVoters {
        let (node, voters, quorum) = (self.node, membership.voters(), Quorum::of(membership));
        // A server is gone for good if a later configuration has given its name to another node.
        let is_server = |voter: &NodeId| {
            let mut others = node.peers_ahead().filter(|link| link.peer != *voter);
            self.shard.config.servers.get(voter).is_some_and(|server| {
                !others.any(|link| link.hello.as_ref().is_some_and(|it| it.name == server.name))
            })
        };
        let is_unreachable = |voter: &NodeId| is_server(voter) && !self.is_up(voter);
        let missing = || voters.iter().copied().filter(|voter| !self.can_vote(*voter));
        MissingVoters {
            total: voters.len(),
            unreachable: self.names(missing().filter(is_unreachable)),
            damaged: self.names(missing().filter(|voter| self.is_up(voter))),
            departed: missing().filter(|voter| !is_server(voter)).count(),
            may_return: quorum.is_met(|voter| self.can_vote(voter) || is_unreachable(&voter)),
            // Recovery is a last resort, and is advised only by a node that is not itself cut off.
            is_recoverable: self.has_coordinator(),
        }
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

    /// The unmet write quorum, if this node owns the shard and a write would need a voter that is beyond
    /// the reach of the log. That voter answers, so the owner accepts writes, but they time out until its
    /// full sync has ended. Test: `quorum_that_awaits_a_full_sync_is_reported_as_unmet`.
    ///
    /// Such a voter can also elect an owner, whose first entry then waits for it. Test:
    /// `new_owner_names_the_voter_whose_full_sync_it_awaits`.
    fn stalled_quorum(&self) -> Option<Cause> {
        let is_new_owner = |raft: &Raft| raft.is_leader() && !raft.is_established_leader();
        let waits = |local: &&Shard| local.write_rejection().is_none() || is_new_owner(local.log());
        let raft = self.local().filter(waits)?.log();
        let is_stalled = |node: NodeId| {
            // The report of a removed server is dropped when the servers change, although it may vote.
            let is_removed = !self.shard.config.servers.contains_key(&node);
            raft.matched(node).is_some_and(|index| index < raft.snapshot().index)
                && self.report(node).map_or(is_removed, |it| it.state.awaits_sync())
        };
        let can_store = |node: NodeId| raft.is_active(self.node.now, node) && !is_stalled(node);
        let voters = &raft.membership().incoming.voters;
        let missing = Vec::from_iter(voters.iter().copied().filter(|node| !can_store(*node)));
        let mut needed = self.shard.write_quorum().copies(voters.len());
        if !Quorum::of(raft.membership()).is_met(can_store) {
            needed = needed.max(voters.len() / 2 + 1);
        }
        let is_unmet = voters.len() - missing.len() < needed;
        (is_unmet && missing.iter().any(|node| is_stalled(*node))).then(|| {
            Cause::WriteQuorumUnmet {
                owner: self.node.server_name(),
                needed,
                voters: voters.len(),
                missing: self.names(missing),
            }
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
        let abstains = || self.node.peer(node).is_damaged;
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
        // Without a coordinator, no copy can be recorded as `ONLINE`.
        if (self.has_usable_copy(me) || !self.has_coordinator() && self.could_own(me))
            && self.local().is_some_and(|local| local.copy().has_caught_up())
        {
            return false;
        }
        // Judge by the configuration: right after a start, some links may still be missing.
        let is_up = |node: NodeId| {
            shard.config.servers.get(&node).is_some_and(|s| s.status == ServerStatus::Online)
        };
        self.voters().is_none_or(|voters| Quorum::of(voters).is_met(is_up))
            && shard.holders().any(|n| n != me && self.has_usable_copy(n))
    }
}
