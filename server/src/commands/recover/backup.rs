//! The continuous backup as a source of a recovery. The command reads it, because nodes cannot decrypt.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quorate_backup_store::{BackupReader, History};
use quorate_node::backup::{RestoreTarget, Timeline};
use quorate_node::recovery::{BackupEnd, RecoveryPlan, Source};
use quorate_node::{ClusterId, LogId};
use quorate_service::api::maintenance::RestoreResponse;
use tempfile::TempDir;

use super::RecoveryArgs;
use crate::api_client::Client;
use crate::commands::backups::working_dir;
use crate::commands::database_file::DatabaseSource;
use crate::exit::Failure;

/// The backups of the shards in a plan.
pub(super) struct Backup {
    reader: BackupReader,
    histories: Vec<History>,
}

/// The content of one shard, in a temporary file.
pub(super) struct Download {
    timeline: Timeline,
    file: PathBuf,
    _dir: TempDir,
}

fn unreadable(error: impl std::fmt::Display) -> Failure {
    Failure::Refused(format!(
        "cannot read the continuous backup, which may hold later writes than the copies: {error}. \
         Nothing was changed. Check --from and --identity, or pass --ignore-backup"
    ))
}

impl Backup {
    /// `None` if there is no backup to consider.
    pub(super) fn list(args: &RecoveryArgs, plan: &RecoveryPlan) -> Result<Option<Self>, Failure> {
        if args.ignore_backup || !(plan.has_backup || args.store.has_location()) {
            return Ok(None);
        }
        let reader = args.store.open(&args.target).map_err(unreadable)?;
        let timelines = plan.shards.iter().filter_map(|it| {
            let (database, shard) = (it.database.clone(), it.shard.clone());
            Some(Timeline { database, shard, cluster: ClusterId::parse(&it.cluster)?, log: it.log })
        });
        let histories = reader.histories(timelines.collect()).map_err(unreadable)?;
        Ok(Some(Self { reader, histories }))
    }

    pub(super) fn ends(&self) -> BTreeMap<LogId, BackupEnd> {
        let ends = self.histories.iter().filter_map(|History { timeline, catalog, .. }| {
            let end = catalog.end()?;
            Some((timeline.log, BackupEnd { cluster: timeline.cluster.to_string(), end }))
        });
        ends.collect()
    }

    /// Builds and checks the content of each shard that `plan` continues from the backup.
    pub(super) fn download(self, plan: &RecoveryPlan) -> Result<Vec<Download>, Failure> {
        let sources = BTreeMap::from_iter(plan.shards.iter().map(|it| (it.log, &it.source)));
        let mut downloads = Vec::new();
        for history in self.histories {
            let Some(Source::Backup(end)) = sources.get(&history.timeline.log) else { continue };
            let (dir, target) = (working_dir(None)?, RestoreTarget::Index(end.index));
            let (file, _) =
                self.reader.restore(&history, target, dir.path()).map_err(unreadable)?;
            downloads.push(Download { timeline: history.timeline, file, _dir: dir });
        }
        Ok(downloads)
    }
}

impl Download {
    pub(super) fn restore(self, client: &Client) -> Result<RestoreResponse, Failure> {
        let Timeline { database, shard, .. } = &self.timeline;
        let path = format!("/db/{database}/restore?shard={shard}&only_if_awaited=true");
        let restored = DatabaseSource::open(&self.file)?.into_database()?.upload(client, &path);
        restored.map_err(|failure| {
            Failure::OutcomeUnknown(format!(
                "the recovery has begun, but {database}/{shard} was not loaded from the backup: \
                 {failure}. Run the command again"
            ))
        })
    }
}
