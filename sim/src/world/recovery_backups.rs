//! The operator's part in a recovery that continues a shard from the continuous backup.
//!
//! The new log's ledger is derived from the entries of the old one, so every copy checks the restored file.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::configuration::{
    ConfigCommand, ImportOrigin, RecoveredContent, ServerStatus, ShardRecovery,
};
use quorate_node::recovery::{BackupEnd, RecoveryPlan, Source};
use quorate_node::sql::Position;
use quorate_node::{ClusterId, Command, LogId};

use super::World;
use crate::checks::{Location, ShardKey};
use crate::outcome::{CheckResult, Violation};

/// The files that the operator has built from the backup.
#[derive(Default, Debug)]
pub(super) struct Downloads {
    files: BTreeMap<ShardKey, Vec<u8>>,
    /// The position of the content of each upload, by its number.
    pub(super) uploads: BTreeMap<u64, Position>,
}

impl World {
    /// Where the backup of each shard ends, for a recovery through `host`.
    pub(super) fn backup_ends(&self, host: usize) -> BTreeMap<LogId, BackupEnd> {
        let Some(config) = self.config_at(host) else { return BTreeMap::new() };
        // A shard whose recovery has not finished still has the backup of the former cluster.
        let clusters = config.predecessor.iter().map(|it| it.cluster).chain([config.cluster]);
        let timelines = clusters.flat_map(|cluster| {
            self.store.timelines.range((cluster, LogId(0))..=(cluster, LogId(u64::MAX)))
        });
        let ends = timelines.filter_map(|((cluster, log), stored)| {
            // A restore rejects such a write, so the operator has to ignore the backup.
            self.checks.shard(*cluster, *log).filter(|it| !it.content.has_damaged_write)?;
            let end = stored.at(Location::Shared).intact().end()?;
            Some((*log, BackupEnd { cluster: cluster.to_string(), end }))
        });
        ends.collect()
    }

    /// Builds the files that `plan` takes from the backup. Returns false if one is no longer restorable.
    pub(super) fn download_backups(&mut self, plan: &RecoveryPlan) -> Result<bool, Violation> {
        for shard in &plan.shards {
            let Source::Backup(end) = shard.source else { continue };
            let key = (ClusterId::parse(&shard.cluster).expect("a cluster id"), shard.log);
            let objects = self.store.timelines[&key].at(Location::Shared);
            let Some(file) = objects.restore(self.tier, end.index)? else { return Ok(false) };
            self.recoveries.downloads.files.insert(key, file);
        }
        Ok(true)
    }

    /// Uploads the file of each shard that awaits one through `host`, as `POST /db/DB/restore` does.
    pub(super) fn upload_backups(&mut self, host: usize) -> CheckResult {
        let (Some(config), Some(dir)) = (self.config_at(host), self.hosts[host].dir) else {
            return Ok(());
        };
        let node = self.disks.get(dir).node;
        let away = config.servers.iter().filter(|(_, it)| it.status == ServerStatus::Away);
        let absent: BTreeSet<_> = away.map(|(node, _)| *node).collect();
        let awaited = config.shards().filter(|it| it.shard.awaits_content());
        let awaited =
            awaited.filter_map(|it| Some((it.shard.log, it.shard.unfinished_recovery()?)));
        for (log, origin) in Vec::from_iter(awaited) {
            let downloads = &mut self.recoveries.downloads;
            let Some(file) = downloads.files.get(&(origin.cluster, origin.log)) else { continue };
            let (number, content) = (self.clients.next(), self.tier.read_file(file));
            downloads.uploads.insert(number, content.expect("a restored file").hash().at);
            if self.disks.get_mut(dir).volume.upload(log, number, file.clone()) {
                let recovered = Some(RecoveredContent::Upload(number));
                let origin = ImportOrigin { node, recovered, ..origin };
                let (shards, absent) = (vec![ShardRecovery { log, origin }], absent.clone());
                self.issue_command(
                    host,
                    Command::Change(ConfigCommand::RecoverShards { shards, absent }),
                )?;
            }
        }
        Ok(())
    }
}
