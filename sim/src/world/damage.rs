//! Damages one page or one value of a copy, and checks that the intact copies prevail.

use std::collections::BTreeSet;

use quorate_node::engine::memory::MemoryEngine;
use quorate_node::shard::ShardLimits;
use quorate_node::sql::Reply;
use quorate_node::{CopyTrust, Generation, LogId, Node, NodeId, Soundness};

use super::World;
use super::budget::Loss;
use crate::checks::workloads::{APPENDS, BANK, COUNTERS, GENERATED, REGISTERS};
use crate::checks::{ShardKey, damage};
use crate::counts::Count;
use crate::disk::DirId;
use crate::outcome::{CheckResult, ensure};
use crate::storage::Damage;
use crate::trace::trace_host;

/// The tables whose rows clients update.
const UPDATED_TABLES: [&str; 3] = [BANK, REGISTERS, COUNTERS];

/// The copies that had a damaged value during a comparison.
#[derive(Debug, Default)]
pub(super) struct ComparedDamage {
    /// The fetched copies with a damaged value that a comparison has confirmed: each one's shard, and
    /// the members of its log at that time. Such a copy has a vote of its own from then on.
    confirmed: Vec<(ShardKey, BTreeSet<NodeId>)>,
    /// The copies that had a damaged value when they were last hashed. A write may replace the value
    /// before the verdict arrives.
    hashed: BTreeSet<(DirId, LogId)>,
}

impl ComparedDamage {
    pub(super) fn record_hash(&mut self, id: (DirId, LogId), copy: &MemoryEngine) {
        match damage::affects(copy) {
            true => self.hashed.insert(id),
            false => self.hashed.remove(&id),
        };
    }
}

impl World {
    /// Damages a copy. Without a `row`, one page fails its
    /// checksum. Otherwise the value of that row changes, and only a comparison or an entry that
    /// modifies the row reveals it. Half of the damage goes to the shard's owner instead of `host`,
    /// because only an owner can spread it.
    pub(super) fn damage_copy(&mut self, host: usize, which: usize, row: Option<usize>) {
        let Some(log) = self.select_log(host, which) else { return };
        let leads = |node: &Node| node.shard(log).is_some_and(|shard| shard.log().is_leader());
        let owner = self.running().find(|(_, node)| leads(node)).map(|(host, _)| host);
        let host = if which < 4 { owner.unwrap_or(host) } else { host };
        let Some((dir, log, generation)) = self.copy_of(host, log) else { return };
        if !self.disks.get(dir).volume.is_intact((log, generation)) {
            return;
        }
        if let Some(row) = row {
            // An owner would soon compute a write from a row that clients update.
            let may_update = self.plan.excess_ppm > 0 || owner != Some(host);
            let Some((table, key)) = self.select_row((dir, log), row, may_update) else { return };
            let is_outvoted =
                self.tolerates(host, Loss::Value(log)) && self.has_confirmed_copies(log);
            if !self.spend_on("a damaged value", (!is_outvoted).then_some(log)) {
                return;
            }
            // Any copy may become the owner, and compute a write from such a row. The majority then rejects
            // a committed entry, which only an operator can resolve.
            // A copy that has lost its place is compared with none, and may get it back as one of two.
            if UPDATED_TABLES.contains(&table)
                || !self.can_copies_replay(log)
                || !self.is_placed(host, log)
            {
                self.allowance.allow_dispute(log);
            }
            let serial = self.counts.get(Count::ValuesDamaged);
            if let Some(copy) = self.disks.get_mut(dir).volume.in_memory((log, generation)) {
                copy.change_values(|other_table, other_key, value| {
                    if (other_table, other_key) == (table, key) {
                        damage::inflict(value, serial);
                    }
                });
            }
            self.counts.add(Count::ValuesDamaged);
        } else {
            if !self.inflict(host, Loss::Copy(log), "a damaged page") {
                return;
            }
            self.with_volume(dir, |it, context| {
                it.damage((log, generation), Damage::Page, context)
            });
            self.counts.add(Count::PagesDamaged);
        }
        self.has_lost_or_damaged = true;
        trace_host!(self, host, Copies(log), "host {host}: {log:?} is damaged, in row {row:?}");
    }

    /// Selects among the first rows of the tables of an undamaged copy.
    fn select_row(
        &self,
        (dir, log): (DirId, LogId),
        row: usize,
        may_update: bool,
    ) -> Option<(&'static str, i64)> {
        let copy = self.disks.get(dir).live_copy(log).filter(|copy| !damage::affects(copy))?;
        let updated: &[&'static str] = if may_update { &UPDATED_TABLES } else { &[] };
        let keys = |table| copy.table(table).into_keys().take(4).map(move |key| (table, key));
        let rows = updated.iter().copied().chain([GENERATED, APPENDS]).flat_map(keys);
        // The linearizability check could not tell why a swap of the other registers failed.
        let rows = Vec::from_iter(rows.filter(|(table, key)| *table != REGISTERS || *key < 1_000));
        rows.get(row % rows.len().max(1)).copied()
    }

    /// Whether the configuration gives `host` a copy of a shard.
    fn is_placed(&self, host: usize, log: LogId) -> bool {
        let shard = self.config_of(host).and_then(|config| config.shard_of(log));
        let node = self.hosts[host].dir.map(|dir| self.disks.get(dir).node);
        shard.zip(node).is_some_and(|(it, node)| it.shard.copies.contains_key(&node))
    }

    /// Whether every copy of a shard has a vote of its own.
    fn has_confirmed_copies(&self, log: LogId) -> bool {
        let directories = self.hosts.iter().filter_map(|host| Some(self.disks.get(host.dir?)));
        directories.filter_map(|it| it.durable.logs.get(&log)).all(|it| it.trust.donor.is_none())
    }

    /// Whether every copy of a shard can reach a later comparison from the log, whatever outages follow.
    /// One that cannot has to be fetched, and is then no more evidence than its donor.
    fn can_copies_replay(&self, log: LogId) -> bool {
        let Some(plan) = &self.plan.databases else { return false };
        let directories = self.hosts.iter().filter_map(|host| Some(self.disks.get(host.dir?)));
        let mut logs = directories.clone().filter_map(|it| it.written(log));
        let base = logs.clone().map(|written| written.base).max();
        // A copy that is behind may have missed a restore, whose file is not in the log.
        let positions = directories.filter_map(|it| Some(it.live_copy(log)?.hash().at.index));
        plan.limits.retain_bytes >= ShardLimits::default().retain_bytes
            && plan.disk_bytes.is_none()
            && logs.all(|written| Some(written.last_index()) >= base)
            && (plan.restore_every_ms == 0 || BTreeSet::from_iter(positions).len() == 1)
    }

    /// Whether any value has been damaged in this run.
    pub(crate) fn has_damaged_values(&self) -> bool {
        self.counts.get(Count::ValuesDamaged) > 0
    }

    /// Counts a reply with a damaged value, and gives it the value that the checks expect.
    pub(super) fn note_damaged_read(&mut self, reply: &mut Reply) {
        if self.has_damaged_values() && damage::remove_from_reply(reply) {
            self.counts.add(Count::DamagedReads);
        }
    }

    /// Checks a node that has a copy read or execute statements. Reports `distrusted-copy-used` if
    /// it has durably recorded that the copy may be wrong.
    pub(super) fn check_copy_trusted(&self, host: usize, log: LogId) -> CheckResult {
        let Some(directory) = self.hosts[host].dir.map(|dir| self.disks.get(dir)) else {
            return Ok(());
        };
        let soundness = directory.durable.logs.get(&log).map(|stored| stored.trust.soundness);
        let is_trusted =
            soundness.is_none_or(|it| it == Soundness::Sound) || !directory.pending.is_empty();
        ensure(is_trusted, "distrusted-copy-used", || {
            format!("host {host} runs statements on its copy of {log:?}, which is {soundness:?}")
        })
    }

    /// Checks what a node records about its live copy.
    pub(super) fn check_copy_record(
        &mut self,
        (host, dir): (usize, DirId),
        (log, generation): (LogId, Generation),
        trust: CopyTrust,
    ) -> CheckResult {
        match trust.soundness {
            Soundness::Outvoted => return self.check_outvoted(host, dir, log),
            Soundness::Released => return self.check_release((host, dir), log),
            Soundness::Sound | Soundness::Disputed => {}
        }
        let directory = self.disks.get(dir);
        if !self.has_damaged_values()
            || !directory.volume.content((log, generation)).is_some_and(damage::affects)
        {
            return Ok(());
        }
        let stored = directory.durable.logs.get(&log);
        let is_new = stored.is_none_or(|stored| stored.copy != Some(generation));
        let was_fetched = is_new || stored.is_some_and(|stored| stored.trust.donor.is_some());
        if was_fetched
            && trust.donor.is_none()
            && let Some(cluster) = directory.written_log.cluster
        {
            let members = directory.written(log).and_then(|log| log.membership());
            let members = members.map(|it| it.members()).unwrap_or_default();
            self.compared_damage.confirmed.push(((cluster, log), members.into_iter().collect()));
        }
        Ok(())
    }

    /// Checks a node that gives up its copy because of its content. Reports `intact-copy-replaced`
    /// unless the copy fails a checksum, was compared with a damaged value and has two others to
    /// contradict it, or was absent when two damaged copies confirmed each other.
    fn check_outvoted(&self, host: usize, dir: DirId, log: LogId) -> CheckResult {
        let directory = self.disks.get(dir);
        let (Some(own), Some(true), Some(cluster)) = (
            directory.live_copy(log),
            directory.has_intact_copy(log),
            directory.written_log.cluster,
        ) else {
            return Ok(());
        };
        let was_damaged = self.compared_damage.hashed.contains(&(dir, log));
        let is_outvoted = if was_damaged || damage::affects(own) {
            self.disks.iter().filter(|(_, other)| other.volume.has_held(log)).count() > 2
        } else {
            self.compared_damage.confirmed.iter().any(|(shard, members)| {
                *shard == (cluster, log) && !members.contains(&directory.node)
            })
        };
        ensure(is_outvoted, "intact-copy-replaced", || {
            format!("host {host} gives up its copy of {log:?}, which no two others contradict")
        })
    }

    /// Checks a node that starts a full sync. A rejected entry alone must not cause one.
    pub(super) fn check_full_sync(&self, host: usize, database: &str, shard: &str) -> CheckResult {
        let found = self.shard_at(host, database, shard).zip(self.hosts[host].dir);
        let Some(((_, log), dir)) = found else { return Ok(()) };
        let Some(local) = self.node(host).and_then(|node| node.shard(log)) else { return Ok(()) };
        let has_rejected = local.broken().is_some_and(is_rejection);
        match has_rejected && local.log().snapshot_needed().is_none() {
            true => self.check_outvoted(host, dir, log),
            false => Ok(()),
        }
    }
}

/// Whether an engine has refused an entry because one of its rows has another value.
pub(super) fn is_rejection(fault: &quorate_node::engine::Fault) -> bool {
    use quorate_node::engine::Fault;
    matches!(fault, Fault::Conflict { reason, .. } if reason.ends_with("unexpected value"))
}
