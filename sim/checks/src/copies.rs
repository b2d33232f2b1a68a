//! Invariants of shard copies, checked against the disks: how shard logs are initialized, which
//! servers vote in them, when a copy may go `ONLINE`, and when a write may be acknowledged.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::configuration::{Configuration, QuorumRule, Role};
use quorate_node::raft::{Membership, Snapshot};
use quorate_node::sql::Position;
use quorate_node::{ClusterId, ConfigVersion, Index, LogId, NodeId, Term};

use super::Checks;
use super::quorum::copies_needed;
use super::{ShardKey, votes};
use crate::disk::{Directory, Disks, ShadowLog};
use crate::outcome::{CheckResult, Violation, ensure};

/// The state that the copy checks keep between events.
#[derive(Debug, Default)]
pub(crate) struct CopyHistory {
    /// The logs that each node has ever stored durably.
    ever_durable: BTreeSet<(NodeId, LogId)>,
    /// `ONLINE` grants that were already checked when they were requested.
    grants: BTreeSet<(ClusterId, LogId, NodeId, ConfigVersion)>,
    /// Imports seen so far, as (target cluster, source cluster, source log).
    imported: BTreeSet<(ClusterId, ClusterId, LogId)>,
    /// The last time at which each node's log contained all committed entries.
    caught_up_at: BTreeMap<(ClusterId, LogId, NodeId), u64>,
}

/// A request to set a copy's status to `ONLINE`.
#[derive(Clone, Copy, Debug)]
pub struct OnlineGrant {
    /// The cluster of the copy's shard.
    pub cluster: ClusterId,
    /// The log of that shard.
    pub log: LogId,
    /// The server that holds the copy.
    pub node: NodeId,
    /// The configuration version on which the owner based the request.
    pub judged_at: ConfigVersion,
}

/// A write that an owner acknowledged, with the quorum settings it applied.
#[derive(Clone, Copy, Debug)]
pub struct WriteAck {
    /// The log of the shard that was written.
    pub log: LogId,
    /// The position of the write's entry.
    pub at: Position,
    /// The first index for which the owner still knows the membership. When a session retry repeats
    /// the reply for an earlier entry, the owner uses the membership at this index.
    pub known_from: Index,
    /// The write quorum in the owner's configuration.
    pub rule: QuorumRule,
    /// Whether the database is in asynchronous mode, where a Raft commit is sufficient.
    pub asynchronous: bool,
}

impl Checks {
    /// Checks a node that is about to append to a shard log.
    /// Reports `log-reinitialized` if the log is empty although the node has stored it before. The
    /// node would have lost its votes and acknowledged entries.
    pub(crate) fn check_not_reinitialized(
        &self,
        directory: &Directory,
        log: &ShadowLog,
    ) -> CheckResult {
        let (node, log_id) = (directory.node, log.log);
        if log.last_index() > Index::ZERO || !self.copies.ever_durable.contains(&(node, log_id)) {
            return Ok(());
        }
        let detail = format!(
            "{node:?} initializes {log_id:?} again, although it has stored that log before"
        );
        Err(Violation::new("log-reinitialized", detail))
    }

    /// Checks a node that deletes a shard's log.
    /// Reports `shard-log-dropped` if the shard still exists or never existed.
    pub fn check_log_drop(&self, node: NodeId, cluster: ClusterId, log: LogId) -> CheckResult {
        let config = self.config(cluster);
        let was_dropped = |d: &Configuration| log <= d.last_log && d.shard_of(log).is_none();
        ensure(config.is_some_and(was_dropped), "shard-log-dropped", || {
            format!("{node:?} deletes {log:?} of {cluster:?}, but that shard was not dropped")
        })
    }

    /// Records which shard logs a directory stores durably. Call it when the durable state changes.
    pub fn record_durable_logs(&mut self, directory: &Directory) {
        for (log, shadow) in &directory.durable_shards {
            if shadow.last_index() > Index::ZERO {
                self.copies.ever_durable.insert((directory.node, *log));
            }
        }
    }

    /// Records the current time if the directory's log contains all committed entries. Call it when
    /// the log or its commit index advances.
    pub fn record_caught_up(&mut self, directory: &Directory, log: LogId) {
        let Some(cluster) = directory.durable_log.cluster else { return };
        let Some(ledger) = self.shards.get(&(cluster, log)) else { return };
        let commit = ledger.commit();
        let Some(term) = ledger.committed_term(commit) else { return };
        if directory.durable_log_of(log).is_some_and(|known| known.covers(commit, term)) {
            self.copies.caught_up_at.insert((cluster, log, directory.node), self.now);
        }
    }

    /// Records which copies are caught up, just before the commit index of a log advances to
    /// `commit` and leaves them behind.
    pub fn record_caught_up_before_commit(
        &mut self,
        disks: &Disks,
        directory: &Directory,
        log: LogId,
        commit: Index,
    ) {
        let cluster = directory.written_log.cluster;
        let ledger = cluster.and_then(|cluster| self.shard(cluster, log));
        if ledger.is_some_and(|ledger| commit > ledger.commit()) {
            self.record_all_caught_up(disks, log);
        }
    }

    /// Calls [`Self::record_caught_up`] for every directory that is still in use.
    pub fn record_all_caught_up(&mut self, disks: &Disks, log: LogId) {
        for (_, directory) in disks.iter().filter(|(_, d)| d.retired.is_none()) {
            self.record_caught_up(directory, log);
        }
    }

    /// Checks a node that writes the first entry of a shard's log.
    /// Reports `initial-membership-mismatch` if no committed configuration specifies this initial
    /// membership.
    pub fn check_first_entry(
        &mut self,
        node: NodeId,
        (cluster, log): ShardKey,
        first: &Membership,
        term: Term,
    ) -> CheckResult {
        if self.ledger_mut(cluster, log).commit() > Index::ZERO {
            // The first entry is already committed; the log matching check covers this write.
            return Ok(());
        }
        let config = self.config_ledger(cluster).and_then(|l| l.version_or_first(first.version));
        let shard = config.and_then(|config| config.shard_of(log));
        let bootstrap = shard.and_then(|shard| shard.shard.bootstrap.as_ref());
        if bootstrap.is_none_or(|bootstrap| bootstrap.first != *first) {
            let detail = format!(
                "{node:?} initializes {log:?} of {cluster:?} with {first:?}, which no committed \
                 configuration specifies"
            );
            return Err(Violation::new("initial-membership-mismatch", detail));
        }
        let now = self.now;
        let ledger = self.ledger_mut(cluster, log);
        ledger.commit_membership = Some(std::sync::Arc::new(first.clone()));
        ledger.commit_next(term, term, now)
    }

    /// Checks a node that starts a shard's log from a database imported from its former cluster.
    /// Reports:
    /// - `initial-membership-mismatch`: no committed configuration specifies this initial
    ///   membership.
    /// - `import-from-live-cluster`: the source cluster has not dissolved.
    /// - `imported-twice`: the shard was already imported and has committed entries since.
    pub fn check_import(
        &mut self,
        node: NodeId,
        (cluster, log): ShardKey,
        base: &Snapshot,
    ) -> CheckResult {
        // The database may have been dropped without the node knowing yet.
        let Some(config) =
            self.config_ledger(cluster).and_then(|ledger| ledger.last_config_with(log))
        else {
            return Ok(());
        };
        let bootstrap = config.shard_of(log).and_then(|shard| shard.shard.bootstrap.as_ref());
        let Some((bootstrap, origin)) = bootstrap.and_then(|f| Some((f, f.origin?))) else {
            return Ok(()); // An ordinary full sync, not an import.
        };
        let is_initial_voter = bootstrap.first.incoming.voters.contains(&node);
        // `World::check_shard_recovery` covers a shard that continues from this node's own copy.
        if base.index > Index(1) || !is_initial_voter || origin.node == node {
            return Ok(());
        }
        let violation = |invariant| {
            let detail = format!("{node:?} imports {origin:?} as {log:?} of {cluster:?}");
            Err(Violation::new(invariant, detail))
        };
        if bootstrap.first != base.membership {
            return violation("initial-membership-mismatch");
        }
        let former = self.config(origin.cluster);
        if former.is_none_or(|known| known.dissolved_into.is_none()) {
            return violation("import-from-live-cluster");
        }
        if !self.copies.imported.insert((cluster, origin.cluster, origin.log)) {
            return match self.shards.get(&(cluster, log)).is_some_and(|l| l.commit() > base.index) {
                true => violation("imported-twice"),
                false => Ok(()), // A crash interrupted the first attempt.
            };
        }
        let Some(old) = self.shards.get(&(origin.cluster, origin.log)) else {
            return violation("import-from-live-cluster");
        };
        let ledger = old.imported(cluster, log, base);
        self.shards.insert((cluster, log), ledger);
        self.carry_over_replies((origin.cluster, origin.log), (cluster, log));
        Ok(())
    }

    /// Starts the ledger of a shard whose log begins after `base`, with the content that the log `from`
    /// has at a position.
    pub fn start_recovered_shard(
        &mut self,
        (cluster, log): ShardKey,
        (from, at): (LogId, Position),
        base: &Snapshot,
    ) -> CheckResult {
        let has_begun = self.shards.get(&(cluster, log)).is_some_and(|it| it.commit() > base.index);
        ensure(!has_begun, "imported-twice", || format!("{log:?} is recovered again"))?;
        let ledger = self.ledger_mut(cluster, from).recovered_at(at, log, base)?;
        self.shards.insert((cluster, log), ledger);
        Ok(())
    }

    /// Checks a membership change in a shard's log. Reports:
    /// - `membership-of-uncommitted-version`: the change is based on an uncommitted configuration.
    /// - `replica-votes`: a new voter is not a master on which the shard is placed.
    /// - `voter-dropped`: a removed voter is still such a master. Being unreachable must not cost a
    ///   master its vote, unless the shard has more of them than it has votes.
    /// - The violations of `votes::check_voter_count`.
    pub fn check_shard_membership(
        &self,
        node: NodeId,
        (cluster, log): ShardKey,
        before: &Membership,
        after: &Membership,
    ) -> CheckResult {
        let ledger = self.config_ledger(cluster);
        if ledger.is_some_and(|ledger| ledger.predates_history(after.version)) {
            return Ok(());
        }
        let Some(config) = ledger.and_then(|ledger| ledger.version(after.version)) else {
            let detail = format!(
                "{node:?} writes a membership of {log:?} based on uncommitted configuration \
                 version {}",
                after.version
            );
            return Err(Violation::new("membership-of-uncommitted-version", detail));
        };
        let Some((shard, masters)) = config.shard_of(log).zip(masters(config, log)) else {
            return Ok(());
        };
        let (old, new) = (&before.incoming.voters, &after.incoming.voters);
        if let Some(added) = new.difference(old).find(|id| !masters.contains(id)) {
            let detail = format!(
                "{node:?} makes {added:?} a voter of {log:?}, but it is not a master of the shard \
                 in configuration version {}",
                after.version
            );
            return Err(Violation::new("replica-votes", detail));
        }
        votes::check_voter_count(shard, old, new)?;
        if let Some(dropped) = old.difference(new).find(|id| masters.contains(id))
            && masters.len() <= votes::wanted_voters(shard)
        {
            let detail = format!(
                "{node:?} removes voter {dropped:?} from {log:?}, but it is still a master of the \
                 shard in configuration version {}: {before:?} -> {after:?}",
                after.version
            );
            return Err(Violation::new("voter-dropped", detail));
        }
        Ok(())
    }

    /// Checks a shard leader's request to set a copy `ONLINE`. `commit` is the leader's commit
    /// index at that time.
    /// Reports `online-while-lagging` if the copy's log lacks committed entries.
    pub fn check_online_grant(
        &mut self,
        disks: &Disks,
        leader: NodeId,
        grant: OnlineGrant,
        commit: Index,
    ) -> CheckResult {
        let OnlineGrant { cluster, log, node, judged_at } = grant;
        let Some(ledger) = self.shards.get(&(cluster, log)) else { return Ok(()) };
        let commit = commit.min(ledger.commit());
        let Some(term) = ledger.committed_term(commit) else { return Ok(()) };
        let Some(directory) = disks.current_of(node) else { return Ok(()) };
        let log_holds = directory.durable_log_of(log).is_some_and(|l| l.covers(commit, term));
        // A leader may apply entries before they are durable in its own log.
        let written = directory.written(log).is_some_and(|l| l.covers(commit, term));
        let applied = leader == node && written;
        // The request may have been waiting for a coordinator. It is enough that the copy was
        // caught up at some time after the request's configuration version was committed.
        let since = self.config_ledger(cluster).and_then(|l| l.version_committed_at(judged_at));
        let last_caught_up = self.copies.caught_up_at.get(&(cluster, log, node));
        let was_caught_up = last_caught_up.zip(since).is_some_and(|(at, since)| *at >= since);
        // The database was dropped and the leader does not know yet. The request will be rejected.
        let dropped =
            self.config_ledger(cluster).and_then(|l| l.latest()).map(|d| d.shard_of(log).is_none());
        if dropped == Some(true) {
            return Ok(());
        }
        if log_holds || applied || was_caught_up {
            self.copies.grants.insert((cluster, log, node, judged_at));
            return Ok(());
        }
        let last_index = directory.durable_log_of(log).map(ShadowLog::last_index);
        let detail = format!(
            "{leader:?} requests ONLINE for the copy of {log:?} on {node:?}, whose log ends at \
             {last_index:?}, but the commit index is {commit}"
        );
        Err(Violation::new("online-while-lagging", detail))
    }

    /// Whether a grant was already checked when it was requested.
    pub fn is_grant_checked(&self, grant: &OnlineGrant) -> bool {
        let OnlineGrant { cluster, log, node, judged_at } = *grant;
        self.copies.grants.contains(&(cluster, log, node, judged_at))
    }

    /// Checks a write acknowledged by the owner that runs on `directory`. Reports:
    /// - `replied-before-commit`: the entry is not committed.
    /// - `write-before-start`: the shard is new, and could still start again without the write.
    /// - `acknowledged-below-quorum`: fewer voters than the write quorum have the entry on disk.
    ///   Voters that had it when it was committed count too, because a retry may be answered after
    ///   they have left.
    pub fn check_write_ack(
        &self,
        disks: &Disks,
        directory: &Directory,
        ack: WriteAck,
    ) -> CheckResult {
        let WriteAck { log, at, known_from, rule, asynchronous } = ack;
        let node = directory.node;
        if at == Position::default() {
            return Ok(());
        }
        let cluster = directory.written_log.cluster;
        let ledger = cluster.and_then(|cluster| self.shard(cluster, log));
        let in_base = ledger.is_some_and(|ledger| ledger.base() >= at.index);
        let term = ledger.and_then(|ledger| ledger.committed_term(at.index));
        if !in_base && term != Some(at.term) {
            let detail = format!(
                "{node:?} acknowledges entry {} of term {} of {log:?}, but the committed term at \
                 that index is {term:?}",
                at.index, at.term
            );
            return Err(Violation::new("replied-before-commit", detail));
        }
        let history =
            cluster.and_then(|it| self.config_ledger(it)).filter(|it| !it.is_continuation());
        let start = history
            .and_then(|it| it.last_config_with(log)?.shard_of(log)?.shard.bootstrap.as_ref());
        ensure(start.is_none_or(|it| it.led || it.origin.is_some()), "write-before-start", || {
            format!("{node:?} acknowledges entry {} of {log:?}, which has {start:?}", at.index)
        })?;
        if asynchronous || in_base {
            return Ok(());
        }
        let index = at.index.max(known_from);
        let Some(membership) = directory.written(log).and_then(|l| l.membership_at(index)) else {
            return Ok(());
        };
        let was_held = |id| ledger.is_some_and(|ledger| ledger.was_held_by(at.index, id));
        let holds = |id: &&NodeId| disks.holds(**id, log, at.index, at.term) || was_held(**id);
        let voter_sets = std::iter::once(&membership.incoming).chain(&membership.outgoing);
        let survivors = cluster.map_or(0, |cluster| self.lasting_survivors(cluster, log));
        for voter_set in voter_sets {
            let needed = copies_needed(rule, voter_set.voters.len().max(survivors));
            let holding = voter_set.voters.iter().filter(holds).count();
            ensure(holding >= needed, "acknowledged-below-quorum", || {
                format!(
                    "{node:?} acknowledges entry {} of {log:?}, which is durable on {holding} of \
                     {:?}, but the write quorum is {needed}",
                    at.index, voter_set.voters
                )
            })?;
        }
        Ok(())
    }

    /// The number of masters that have survived the recovery which began `log`, without those that an
    /// operator has taken from the shard at any time since.
    fn lasting_survivors(&self, cluster: ClusterId, log: LogId) -> usize {
        let Some(ledger) = self.config_ledger(cluster) else { return 0 };
        let last = ledger.last_config_with(log).and_then(|config| config.shard_of(log));
        if last.is_none_or(|it| it.shard.survivors.is_empty()) {
            return 0;
        }
        let shards = ledger.history().filter_map(|config| config.shard_of(log));
        shards.map(|shard| shard.surviving_masters().count()).min().unwrap_or_default()
    }
}

/// The masters on which a shard is placed, computed independently of core.
pub fn masters(config: &Configuration, log: LogId) -> Option<BTreeSet<NodeId>> {
    let shard = config.shard_of(log)?;
    let settings = &shard.database.settings;
    let placed = shard.servers().filter(|(_, server)| {
        let db_role = settings.roles.get(&server.name).or_else(|| settings.roles.get("*"));
        let listing = settings.data_centers.iter().find(|(_, names)| names.contains(&server.name));
        let zone = listing.map(|(center, _)| center).or(server.zone.as_ref());
        (!settings.commits_in_zone || zone == settings.zone.as_ref())
            && server.role == Role::Master
            && db_role.is_none_or(|role| *role == Role::Master)
    });
    Some(placed.map(|(id, _)| id).collect())
}
