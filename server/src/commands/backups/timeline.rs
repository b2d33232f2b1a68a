//! Chooses the timeline of a shard that a command means.

use std::path::Path;

use quorate_backup_store::{BackupReader, History, select_history, timeline_id};
use quorate_node::WallTime;
use quorate_node::configuration::MAIN;
use quorate_service::api::timelines::{Fate, TimelineView, fates};

use super::{format_ranges, working_dir};
use crate::args::parse_database_name;
use crate::exit::Failure;

/// The part of a timeline that a command means.
#[derive(Clone, Copy)]
pub(super) enum Point {
    Time(WallTime),
    /// An LSN, which means something else in each timeline.
    Entry,
    End,
}

/// The history of the shard `name` whose timeline begins with `prefix`. Works in `dir`.
pub(super) fn find_history(
    reader: &BackupReader,
    (name, prefix): (&str, Option<&str>),
    point: Point,
    dir: &Path,
) -> Result<History, Failure> {
    let (database, named_shard) = parse_database_name(name)?;
    let shard = named_shard.unwrap_or(MAIN);
    let mut timelines = reader.timelines(Some(database))?;
    if named_shard.is_none()
        && let Some(other) = timelines.iter().find(|timeline| timeline.shard != MAIN)
    {
        eprintln!(
            "warning: this covers only {database}/{MAIN}; the backup also has other shards, such \
             as {database}/{}",
            other.shard
        );
    }
    let prefix = prefix.unwrap_or_default();
    timelines.retain(|found| found.shard == shard && timeline_id(found).starts_with(prefix));
    // A complete id is also a prefix of the ids of later logs.
    if timelines.iter().any(|found| timeline_id(found) == prefix) {
        timelines.retain(|found| timeline_id(found) == prefix);
    }
    if timelines.is_empty() {
        return Err(Failure::Refused(format!(
            "no matching backup of {database}/{shard} at this location; see `quorate backups list`"
        )));
    }
    let histories = reader.histories(timelines)?;
    let time = if let Point::Time(time) = point { Some(time) } else { None };
    if let Some(history) = select_history(&histories, time) {
        return Ok(history.clone());
    }
    if matches!(point, Point::End)
        && let [only] = with_latest_data(reader, &histories, dir)?.as_slice()
    {
        let id = timeline_id(&only.timeline);
        eprintln!("note: using timeline {id}; `quorate backups list {database}` shows the others");
        return Ok(only.clone());
    }
    Err(Failure::Usage(format!(
        "{database}/{shard} has several timelines, from different clusters or because it was \
         recreated; nothing was changed. Choose one with --timeline:\n{}",
        format_ranges(&TimelineView::all(reader, &histories)?).trim_end()
    )))
}

/// Leaves out the timelines that never held a table, and those that another one continues.
fn with_latest_data(
    reader: &BackupReader,
    histories: &[History],
    dir: &Path,
) -> Result<Vec<History>, Failure> {
    let mut used = Vec::new();
    for history in histories {
        if !reader.is_blank(history, working_dir(Some(dir.to_owned()))?.path()) {
            used.push(history.clone());
        }
    }
    let all = fates(reader, &used)?.into_iter().zip(used);
    Ok(all.filter(|(fate, _)| *fate != Some(Fate::Continued)).map(|(_, it)| it).collect())
}
