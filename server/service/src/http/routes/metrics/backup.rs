//! Metrics of continuous backup. Each node reports on all shards of the cluster, without labels, so
//! that a backup whose owner is down still shows its lag.

use std::time::Duration;

use super::Metrics;
use crate::api::backup::BackupView;

pub(super) fn backup_metrics(metrics: &mut Metrics, backup: Option<&BackupView>) {
    let seconds = |ms: Option<u64>| {
        Vec::from_iter(ms.map(|ms| (vec![], Duration::from_millis(ms).as_secs_f64())))
    };
    let help =
        "Longest time for which a shard's acknowledged writes may be missing from the backup.";
    metrics.family("backup_lag_seconds", help, seconds(backup.and_then(BackupView::lag_ms)));
    let oldest =
        backup.iter().flat_map(|it| &it.shards).filter_map(|shard| shard.snapshot_age_ms).max();
    let help = "Highest age of a shard's newest snapshot. Unchanged shards get no new ones.";
    metrics.family("backup_snapshot_age_seconds", help, seconds(oldest));
    let help = "Shards whose backup reports an error or fails its audit.";
    metrics.family(
        "backup_failing_shards",
        help,
        Vec::from_iter(backup.map(|it| (vec![], it.failing().count()))),
    );
    let help = "Shards that are not known to have a backup.";
    metrics.family(
        "backup_pending_shards",
        help,
        Vec::from_iter(backup.map(|it| (vec![], it.pending()))),
    );
    let help = "Failed requests of this node to the backup store.";
    metrics.family(
        "backup_errors_total",
        help,
        Vec::from_iter(backup.map(|it| (vec![], it.errors))),
    );
}
