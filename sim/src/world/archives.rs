//! Invariants for clusters that archive databases in order to join another cluster.
//!
//! They are evaluated on the committed logs and the disks, not on the summaries that nodes
//! exchange.

use std::collections::BTreeSet;

use quorate_node::ArchivedShard;
use quorate_node::configuration::{Configuration, Database};
use quorate_node::{ClusterId, Command, Index};

use super::World;
use crate::checks::{ShardContent, damage};
use crate::counts::Count;
use crate::disk::DirId;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::addresses::address;

impl World {
    /// Checks the archives of a node that stops because its cluster `from` has dissolved.
    pub(super) fn check_archives(
        &mut self,
        (host, dir): (usize, DirId),
        from: ClusterId,
        archived: &[ArchivedShard],
    ) -> CheckResult {
        let Some(config) =
            self.checks.config_ledger(from).and_then(|ledger| ledger.latest()).cloned()
        else {
            return Ok(());
        };
        let directory = self.disks.get(dir);
        // Former members and stale copies of the directory follow without archiving.
        let is_stale = archived.is_empty() && self.disks.is_ambiguous(directory.node);
        let is_holder = config.servers.contains_key(&directory.node) && !is_stale;
        let into = match &config.dissolved_into {
            Some(dissolved) if is_holder => dissolved.into,
            _ => return Ok(()),
        };
        let has_sought = self.looks_for_others(host);
        let is_requested = self.issued.iter().any(|it| it.command == Command::Merge { into });
        ensure(
            config.databases.is_empty() || has_sought || is_requested,
            "merged-unasked",
            || format!("host {host} takes its databases to {into:?}, which it has not looked for"),
        )?;
        for shard in crate::checks::archived_shards(&config) {
            let log = shard.shard.log;
            let violation =
                |name| Violation::new(name, format!("host {host}, archive of {log:?} of {from:?}"));
            let copy = archived.iter().find(|copy| copy.log == log);
            let (volume, copy) = (&directory.volume, copy.map(|copy| (log, copy.generation)));
            let copy = copy.filter(|(_, generation)| volume.generations(log).contains(generation));
            let copy = copy.ok_or_else(|| violation("archive-missing"))?;
            if let Some(ledger) = self.checks.shard(from, log)
                && volume.is_intact(copy)
                && (volume.synced_at(copy) != Some(ledger.content.position())
                    || volume.content(copy).map(damage::intact_hash)
                        != Some(ledger.content.last.hash()))
            {
                return Err(violation("archive-lacks-committed-writes"));
            }
            let reason =
                self.reason_to_archive(host, &config, into, (shard.database_name, shard.database));
            self.counts.add(reason.ok_or_else(|| violation("archived-without-cause"))?);
        }
        Ok(())
    }

    /// Whether the settings of `host` lead to any other host.
    pub(super) fn looks_for_others(&self, host: usize) -> bool {
        let (plan, targets) = (&self.hosts[host].plan, &self.hosts[host].merge_targets);
        plan.multicast || plan.seeds.iter().chain(targets).any(|seed| *seed != address(host))
    }

    /// The rule that allowed `database` to be archived, as the counter for that rule.
    fn reason_to_archive(
        &self,
        host: usize,
        config: &Configuration,
        into: ClusterId,
        (name, database): (&str, &Database),
    ) -> Option<Count> {
        let any_shard = |cluster, database: &Database, test: fn(&ShardContent) -> bool| {
            let mut ledgers =
                database.shards.values().filter_map(|s| self.checks.shard(cluster, s.log));
            ledgers.any(|ledger| test(&ledger.content))
        };
        let is_written = |content: &ShardContent| content.position().index > Index::ZERO;
        let target = self.checks.config_ledger(into)?;
        let replacements = || target.history().filter_map(|c| c.databases.get(name));
        replacements().next()?;
        if self.issued.iter().any(|issued| issued.command == Command::Merge { into }) {
            return Some(Count::ArchivedOnRequest);
        }
        // A cloned directory may complete a merge that was decided with another host's options.
        let cloned = config.servers.keys().any(|node| self.disks.is_ambiguous(*node));
        let is_set = |hosts: u32| cloned || hosts & (1 << host) != 0;
        if !is_set(self.plan.merges.auto_archive) {
            return None;
        }
        if !any_shard(config.cluster, database, is_written) {
            return Some(Count::ArchivedUnwritten);
        }
        let source = self.checks.config_ledger(config.cluster)?;
        let always_alone =
            source.base() == Index::ZERO && source.history().all(|c| c.servers.len() == 1);
        let restarted =
            config.servers.values().all(|s| s.incarnation.is_some_and(|start| start.number > 1));
        let is_superseded = database.shards.iter().all(|(name, shard)| {
            let Some(own) = self.checks.shard(config.cluster, shard.log) else { return true };
            let logs = BTreeSet::from_iter(
                replacements().filter_map(|other| Some(other.shards.get(name)?.log)),
            );
            let mut others = logs.into_iter().filter_map(|log| self.checks.shard(into, log));
            !is_written(&own.content) || others.any(|it| it.content.ever_had_keys_of(&own.content))
        });
        (always_alone && restarted && is_superseded).then_some(Count::ArchivedAtStartup)
    }
}
