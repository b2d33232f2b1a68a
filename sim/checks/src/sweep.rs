//! The periodic full sweep, which checks that committed entries are still on enough disks to
//! survive any election.

use quorate_node::{Index, LogId, NodeId};

use super::quorum::is_quorum;
use super::{Checks, Ledger};
use crate::disk::{Directory, Disks, ShadowLog};
use crate::outcome::{CheckResult, Violation, ensure};

impl Checks {
    /// Checks every cluster and every disk. Reports:
    /// - `committed-can-be-lost`: the voters that lack a committed entry could elect a leader.
    /// - `disks-diverged`: a disk marks an entry as committed that is not the committed one.
    /// - `dissolve-cycle`: clusters have dissolved into each other.
    /// - `acknowledged-lost`: an acknowledged configuration version is missing.
    pub fn sweep(&self, disks: &Disks) -> CheckResult {
        for ledger in self.ledgers() {
            check_commit_survives_elections(ledger, disks, self.is_abandoned(ledger.cluster))?;
            self.check_no_dissolve_cycle(ledger)?;
        }
        for ledger in self.shards() {
            let config = self.config(ledger.cluster);
            if config.is_none_or(|config| config.shard_of(ledger.log).is_none()) {
                // Its database was dropped.
                continue;
            }
            check_commit_survives_elections(ledger, disks, self.is_abandoned(ledger.cluster))?;
        }
        for (_, directory) in disks.iter().filter(|(_, d)| d.retired.is_none()) {
            self.check_directory(directory)?;
        }
        self.check_acknowledged_commands()
    }

    /// Checks that a damaged node may discard its directory: each of its logs has a quorum without
    /// it, and without the nodes that were damaged before it. Reports `needed-node-rejoins`.
    pub fn check_rejoin(&self, disks: &Disks, directory: &Directory) -> CheckResult {
        let node = directory.node;
        let (Some(cluster), Some(since)) = (directory.durable_log.cluster, directory.damaged_since)
        else {
            return Err(Violation::new("needed-node-rejoins", format!("{node:?} is not damaged")));
        };
        let was_intact = |id: NodeId| {
            let mut own = disks.iter().filter(|(_, other)| other.node == id);
            own.any(|(_, other)| other.damaged_since.is_none_or(|at| at > since))
        };
        let listed = self.config(cluster).into_iter().flat_map(|config| config.shards());
        // A shard accepts no write before its start is recorded, so until then it needs no node.
        let started = listed.filter(|shard| !shard.awaits_start());
        let held = started.map(|shard| shard.shard.log).filter(|l| directory.written(*l).is_some());
        let shards = held.filter_map(|log| self.shard(cluster, log));
        self.config_ledger(cluster).into_iter().chain(shards).try_for_each(|ledger| {
            let membership = ledger.commit_membership.as_ref();
            let has_quorum = membership.is_none_or(|voters| is_quorum(voters, &was_intact));
            ensure(has_quorum, "needed-node-rejoins", || {
                format!("{node:?} rejoins, but {:?} needs it: {membership:?}", ledger.log)
            })
        })
    }

    /// Checks a node that has shut down gracefully. Reports `needed-voter-left` if that has removed it
    /// from the configuration, but it still votes in a shard whose other servers would need it.
    pub fn check_departure(&self, directory: &Directory) -> CheckResult {
        let node = directory.node;
        let ledger = directory.durable_log.cluster.and_then(|cluster| self.config_ledger(cluster));
        let Some(ledger) = ledger.filter(|it| it.has_left(directory)) else { return Ok(()) };
        for shard in ledger.config().into_iter().flat_map(|config| config.shards()) {
            let log = shard.shard.log;
            let committed =
                self.shard(ledger.cluster, log).and_then(|it| it.commit_membership.as_ref());
            let votes = directory
                .written(log)
                .and_then(ShadowLog::membership)
                .is_some_and(|it| it.is_voter(node));
            // Other voters may have left too.
            let stays = |other| other != node && shard.config.servers.contains_key(&other);
            let is_needed = committed.is_some_and(|it| it.is_voter(node) && !is_quorum(it, &stays));
            ensure(
                !(votes && is_needed) || directory.abstains() || shard.shard.copies.is_empty(),
                "needed-voter-left",
                || {
                    format!(
                        "{node:?} has left, but {log:?} has no quorum without it: {committed:?}"
                    )
                },
            )?;
        }
        Ok(())
    }

    fn check_directory(&self, directory: &Directory) -> CheckResult {
        let Some(cluster) = directory.durable_log.cluster else { return Ok(()) };
        let shards = directory.durable_shards.values();
        let shards = shards.filter_map(|log| self.shard(cluster, log.log).map(|l| (log, l)));
        let config_log = self.config_ledger(cluster).map(|ledger| (&directory.durable_log, ledger));
        let mut all = config_log.into_iter().chain(shards);
        all.try_for_each(|(log, ledger)| check_committed_prefix(directory.node, log, ledger))
    }

    fn check_no_dissolve_cycle(&self, ledger: &Ledger) -> CheckResult {
        let mut cursor = ledger;
        for _ in 0..=self.ledgers().len() {
            let next = cursor.config().and_then(|current| current.dissolved_into.as_ref());
            let Some(next) = next.and_then(|to| self.config_ledger(to.into)) else { return Ok(()) };
            cursor = next;
        }
        let detail =
            format!("the chain of dissolutions starting at {:?} contains a cycle", ledger.cluster);
        Err(Violation::new("dissolve-cycle", detail))
    }
}

fn check_committed_prefix(node: NodeId, log: &ShadowLog, ledger: &Ledger) -> CheckResult {
    if log.hard.commit < ledger.base() {
        return Ok(());
    }
    let to = log.hard.commit.min(log.last_index()).min(ledger.commit());
    let Some(term) = ledger.committed_term(to) else { return Ok(()) };
    ensure(log.covers(to, term), "disks-diverged", || {
        format!(
            "{node:?} has entry {to} of term {:?} of {:?} marked as committed, but the committed \
             entry has term {term}",
            log.term_at(to),
            log.log
        )
    })
}

/// Checks that the voters that lack the last committed entry do not form a quorum. Retired
/// directories and nodes with a corrupt log are excluded, because they never vote again. Nor does a node
/// that has left a cluster which `is_abandoned` for its recovered successor.
fn check_commit_survives_elections(
    ledger: &Ledger,
    disks: &Disks,
    is_abandoned: bool,
) -> CheckResult {
    let commit = ledger.commit();
    let Some(term) = ledger.committed_term(commit) else { return Ok(()) };
    let is_shard = ledger.log != LogId::CONFIGURATION;
    if is_shard && commit == Index(1) {
        // A node does not vote in a shard until it has initialized the log.
        return Ok(());
    }
    if !is_shard && commit == ledger.base() {
        // A survivor enters a recovered cluster in the same write that stores this entry.
        return Ok(());
    }
    let Some(membership) = &ledger.commit_membership else { return Ok(()) };
    let lacks = |id: NodeId| {
        disks.current_of(id).is_some_and(|directory| {
            let durable = directory.durable_log_of(ledger.log);
            // The log with this id may belong to another cluster.
            let member = match directory.durable_log.cluster {
                Some(cluster) if is_abandoned => cluster == ledger.cluster,
                cluster => !is_shard || cluster == Some(ledger.cluster),
            };
            let votes = !directory.abstains();
            member && votes && !durable.is_some_and(|log| log.covers(commit, term))
        })
    };
    if !is_quorum(membership, &lacks) {
        return Ok(());
    }
    let lacking: Vec<NodeId> = membership.voters().into_iter().filter(|id| lacks(*id)).collect();
    let detail = format!(
        "committed entry {commit} of term {term} of {:?} of {:?} is missing on {lacking:?}, which \
         form a quorum of {membership:?}",
        ledger.log, ledger.cluster
    );
    Err(Violation::new("committed-can-be-lost", detail))
}
