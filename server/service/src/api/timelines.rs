//! The timelines in a backup store: what can be restored from each, and why it has ended.

use std::collections::BTreeMap;

use quorate_backup_store::{BackupError, BackupReader, History, format_time, timeline_id};
use quorate_node::backup::RestorableRange;
use serde::Serialize;

/// A timeline in the output of `backups list` and `backups verify`, and of `GET /admin/backups`.
#[derive(Debug, Serialize)]
pub struct TimelineView {
    pub database: String,
    pub shard: String,
    pub timeline: String,
    pub ended: Option<Fate>,
    pub snapshots: usize,
    pub segments: usize,
    pub newest_snapshot_lsn: Option<u64>,
    pub ranges: Vec<RangeView>,
    /// The problems that `verify` has found, or `None` if the timeline was only listed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub problems: Option<Vec<String>>,
}

/// Restorable points without a gap. All bounds are inclusive.
#[derive(Debug, Serialize)]
pub struct RangeView {
    pub first_lsn: u64,
    pub last_lsn: u64,
    pub from: String,
    pub until: String,
}

impl TimelineView {
    pub fn all(reader: &BackupReader, histories: &[History]) -> Result<Vec<Self>, BackupError> {
        let all = histories.iter().zip(fates(reader, histories)?);
        Ok(all.map(|(history, ended)| Self::new(history, ended)).collect())
    }

    fn new(history: &History, ended: Option<Fate>) -> Self {
        let view = |range: &RestorableRange| {
            // A restore entry is the first point that the range does not cover.
            let excluded = u64::from(range.ends_with_restore);
            let mut until = history.end_time(range);
            until.0 = until.0.saturating_sub(excluded);
            RangeView {
                first_lsn: range.start.at.index.0,
                last_lsn: range.end.index.0 - excluded,
                from: format_time(range.start.taken.time),
                until: format_time(until),
            }
        };
        Self {
            database: history.timeline.database.clone(),
            shard: history.timeline.shard.clone(),
            timeline: timeline_id(&history.timeline),
            ended,
            snapshots: history.catalog.snapshots.len(),
            segments: history.catalog.segments.len(),
            newest_snapshot_lsn: history.catalog.snapshots.last().map(|newest| newest.at.index.0),
            ranges: history.catalog.ranges().iter().map(view).collect(),
            problems: None,
        }
    }
}

/// Why a timeline has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Fate {
    Dropped,
    /// `restore-cluster` has continued it in another timeline. A copy that was made while the
    /// original kept running does not count.
    Continued,
}

/// The fate of each of `histories`, where it is known.
pub fn fates(
    reader: &BackupReader,
    histories: &[History],
) -> Result<Vec<Option<Fate>>, BackupError> {
    let (mut newest, mut origins) = (BTreeMap::new(), BTreeMap::new());
    for (cluster, names) in reader.manifests()? {
        let Some(&name) = names.last() else { continue };
        newest.extend(reader.manifest_timelines(cluster, name)?.map(|it| (cluster, (name, it))));
        // The origin is unknown without the key.
        let origin = reader.manifest(cluster, name).ok().and_then(|it| it.restored_from);
        origins.extend(origin.map(|origin| (cluster, origin)));
    }
    let fate = |history: &History| {
        let own = &history.timeline;
        let (manifest, timelines) = newest.get(&own.cluster)?;
        if !timelines.contains(own) {
            let began = history.catalog.snapshots.first()?.taken.time;
            return (began < manifest.time).then_some(Fate::Dropped);
        }
        let continues = |other: &History| {
            (&other.timeline.database, &other.timeline.shard) == (&own.database, &own.shard)
                && origins.get(&other.timeline.cluster) == Some(&own.cluster)
                && other.supersedes(history)
        };
        histories.iter().any(continues).then_some(Fate::Continued)
    };
    Ok(histories.iter().map(fate).collect())
}
