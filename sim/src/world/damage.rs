//! Damages one page or one value of a copy, and checks that the intact copies prevail.

use quorate_core::engine::Fault;
use quorate_core::engine::memory::{Flaw, MemoryEngine};
use quorate_core::{Generation, LogId, Node};

use super::World;
use crate::checks::workloads::{APPENDS, BANK, COUNTERS, REGISTERS};
use crate::counts::Count;
use crate::disk::DirId;
use crate::outcome::{CheckResult, ensure};
use crate::trace::trace_host;

impl World {
    /// Damages a copy, if the shard can tolerate its loss. Without a `row`, one page fails its
    /// checksum. Otherwise a value of that row changes, and only a comparison or an entry that
    /// modifies the row reveals it. Half of the damage goes to the shard's owner instead of `host`,
    /// because only an owner can spread it.
    pub(super) fn damage_copy(&mut self, host: usize, which: usize, row: Option<usize>) {
        let Some(log) = self.select_log(host, which) else { return };
        let leads = |node: &Node| node.shard(log).is_some_and(|shard| shard.log().is_leader());
        let owner = self.running().find(|(_, node)| leads(node)).map(|(host, _)| host);
        let host = owner.filter(|_| which < 4).unwrap_or(host);
        let Some((dir, log, generation)) = self.expendable_copy_of(host, log) else { return };
        let (files, value) = (self.disks.get_mut(dir).files(log), self.now | 1);
        if !files.is_intact(generation) {
            return;
        }
        if let Some(row) = row {
            let Some(copy) = files.copy(generation).filter(|copy| copy.flaw.is_none()) else {
                return;
            };
            let keys = |table| copy.table(table).into_keys().take(4).map(move |key| (table, key));
            let rows: Vec<_> =
                [BANK, REGISTERS, COUNTERS, APPENDS].into_iter().flat_map(keys).collect();
            let Some(&(table, key)) = rows.get(row % rows.len().max(1)) else { return };
            copy.flaw = Some(Flaw { table: table.to_owned(), key, value });
            self.counts.add(Count::ValuesDamaged);
        } else {
            files.corrupt.insert(generation);
            files.partly_readable.insert(generation);
            self.counts.add(Count::PagesDamaged);
        }
        trace_host!(self, host, Copies(log), "host {host}: {log:?} is damaged, in row {row:?}");
    }

    /// Whether any value has been damaged in this run.
    pub(crate) fn has_damaged_values(&self) -> bool {
        self.counts.get(Count::ValuesDamaged) > 0
    }

    /// Whether an engine call on this generation fails a checksum.
    pub(super) fn meets_bad_page(
        &mut self,
        dir: DirId,
        log: LogId,
        generation: Option<Generation>,
    ) -> bool {
        let files = self.disks.get_mut(dir).files(log);
        generation.is_some_and(|generation| {
            files.corrupt.contains(&generation)
                && (!files.partly_readable.contains(&generation) || self.rng.engine.one_in(16))
        })
    }

    /// Checks a node that gives up its copy because of its content. Reports `intact-copy-replaced`
    /// unless the copy fails a checksum, or two other directories have ever agreed on another
    /// content.
    pub(super) fn check_outvoted(&self, host: usize, dir: DirId, log: LogId) -> CheckResult {
        let directory = self.disks.get(dir);
        let (Some(own), Some(true)) = (directory.live_copy(log), directory.has_intact_copy(log))
        else {
            return Ok(());
        };
        let flaws = |(_, directory): (DirId, &crate::disk::Directory)| {
            let store = directory.copy_files.get(&log).map(|files| &files.store);
            let archived = store.into_iter().flat_map(|s| s.backups.iter().map(|(_, copy)| copy));
            let all = store.into_iter().flat_map(|s| s.generations.values()).chain(archived);
            let value = |copy: &MemoryEngine| copy.flaw.as_ref().map(|flaw| flaw.value);
            // A copy that was damaged after it had voted was intact before.
            let intact = all.clone().next().map(|_| None);
            all.map(value).chain(intact).collect::<Vec<_>>()
        };
        let others: Vec<_> = self.disks.iter().filter(|(id, _)| *id != dir).map(flaws).collect();
        let own = own.flaw.as_ref().map(|flaw| flaw.value);
        let is_shared = |flaw: &Option<u64>| others.iter().filter(|o| o.contains(flaw)).count() > 1;
        let is_outvoted = others.iter().flatten().any(|flaw| *flaw != own && is_shared(flaw));
        ensure(is_outvoted, "intact-copy-replaced", || {
            format!("host {host} gives up its copy of {log:?}, which no two others contradict")
        })
    }

    /// Checks a node that starts a full sync. A rejected entry alone must not cause one.
    pub(super) fn check_full_sync(&self, host: usize, database: &str, shard: &str) -> CheckResult {
        let found = self.shard_at(host, database, shard).zip(self.hosts[host].dir);
        let Some(((_, log), dir)) = found else { return Ok(()) };
        let Some(local) = self.node(host).and_then(|node| node.shard(log)) else { return Ok(()) };
        let has_rejected = matches!(local.broken(), Some(Fault::Conflict { reason, .. }) if reason == Flaw::CONFLICT);
        match has_rejected && local.log().snapshot_needed().is_none() {
            true => self.check_outvoted(host, dir, log),
            false => Ok(()),
        }
    }
}
