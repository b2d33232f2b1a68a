//! `quorate restore --from`: point-in-time restore from a continuous backup.
//!
//! The database is built and checked in a local file first, so a failure leaves the target as it
//! was.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_core::backup::{ClockDoubt, RestoreTarget, Timeline};
use quorate_core::configuration::MAIN;
use quorate_core::{Index, WallTime};
use quorate_io::backup::{
    BackupError, BackupReader, History, RestorePoint, format_time, parse_time, select_history,
    timeline_id, wall_clock,
};
use serde_json::json;

use super::fate::{Fate, fates};
use super::{StoreArgs, TimelineView, format_ranges, revocations, working_dir};
use crate::api::databases::CreateRequest;
use crate::api::view::StatusView;
use crate::api_client::Client;
use crate::cli::parse_database_name;
use crate::commands::database_file::DatabaseSource;
use crate::commands::restore::{Restore, replace_contents};
use crate::commands::{db, import};
use crate::exit::Failure;
use crate::output::{print, print_json};

/// A restore to a time this recent waits for the backup to reach it. Twice the default interval
/// between watermarks.
const RECENT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Flags of `quorate restore` for continuous backups.
#[derive(Args, Debug)]
pub(crate) struct PointInTime {
    #[command(flatten)]
    store: StoreArgs,
    /// Include exactly the transactions committed by this time, such as 2026-03-01T12:00:05Z
    /// [default: everything in the backup]
    #[arg(long, value_name = "TIME", value_parser = time, conflicts_with_all = ["lsn", "file"])]
    at: Option<WallTime>,
    /// Include the log entries up to this one, as reported in the response to a write
    #[arg(long, value_name = "N", conflicts_with = "file")]
    lsn: Option<u64>,
    /// The timeline to use, or a prefix of it, if `quorate backups list` shows several
    #[arg(long, value_name = "ID", conflicts_with = "file")]
    timeline: Option<String>,
    /// Restore into a new database with this name, or into the existing DB/SHARD
    #[arg(long = "as", value_name = "NAME", conflicts_with_all = ["output", "file"])]
    new_name: Option<String>,
    /// Write a SQLite file, which must not exist yet. Needs no cluster
    #[arg(long, value_name = "FILE", conflicts_with = "file")]
    output: Option<PathBuf>,
}

pub(crate) fn time(text: &str) -> Result<WallTime, &'static str> {
    parse_time(text).ok_or(
        "expected a time with a UTC offset, such as 2026-03-01T12:00:05Z or \
         '2026-03-01 13:00:05.250+01:00'",
    )
}

pub(crate) fn run(args: &Restore) -> Result<(), Failure> {
    let options = &args.backup;
    let reader = options.store.open(&args.target)?;
    if let Some(output) = &options.output {
        return to_file(args, &reader, output);
    }
    let destination = options.new_name.as_ref().unwrap_or(&args.database);
    let (database, shard) = parse_database_name(destination)?;
    let client = Client::find(&args.target)?;
    let exists = client.get::<StatusView>("/status")?.databases.iter().any(|name| name == database);
    if exists && options.new_name.is_some() && shard.is_none() {
        return Err(Failure::Refused(format!(
            "database '{database}' already exists; nothing was changed. To replace its contents, \
             use --as {database}/{MAIN}"
        )));
    }
    if !exists && shard.is_some_and(|shard| shard != MAIN) {
        return Err(Failure::Refused(format!(
            "database '{database}' does not exist; create it with its shards first"
        )));
    }
    let dir = working_dir(None)?;
    let (file, timeline, point) = build(args, &reader, dir.path())?;
    let description = format!("the backup of {} at {point}", args.database);
    let inherit = |client: &Client| revocations::inherit(client, &reader, &timeline, database);
    if exists {
        return replace_contents(args, destination, (&file, Some(description)), inherit);
    }
    db::check_creation(&client, database, CreateRequest::default())?;
    inherit(&client)?;
    let files = [(MAIN.to_owned(), DatabaseSource::open(&file)?.into_database()?)].into();
    let response = import::create(&client, database, CreateRequest::default(), files)?;
    eprintln!(
        "note: {database} was created with the default settings. Change them with `quorate db \
         config`; `quorate restore-cluster` restores them with all databases"
    );
    if args.json {
        return print_json(&response);
    }
    let (bytes, lsn) = (response.bytes, response.lsn);
    print(&format!(
        "restored {database}/{MAIN} ({bytes} bytes) from {description} as of entry {lsn}\n"
    ))
}

fn to_file(args: &Restore, reader: &BackupReader, output: &Path) -> Result<(), Failure> {
    let name = output.display();
    // SQLite would apply a leftover WAL or journal to the new file.
    for suffix in ["", "-wal", "-journal"] {
        let mut path = output.to_owned();
        path.as_mut_os_string().push(suffix);
        if path.exists() {
            let path = path.display();
            return Err(Failure::Usage(format!("{path} already exists: choose another file name")));
        }
    }
    let parent =
        output.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let dir = working_dir(Some(parent.to_owned()))?;
    let (file, timeline, point) = build(args, reader, dir.path())?;
    let publish = || {
        tempfile::TempPath::try_from_path(file)?.persist_noclobber(output)?;
        std::fs::File::open(parent)?.sync_all()
    };
    publish().map_err(|error| Failure::Refused(format!("cannot write {name}: {error}")))?;
    if args.json {
        let (timeline, time) = (timeline_id(&timeline), format_time(point.time));
        let file = name.to_string();
        return print_json(&json!({
            "file": file, "timeline": timeline, "lsn": point.index, "time": time,
            "warning": clock_warning(point),
        }));
    }
    print(&format!("restored {}/{} at {point} to {name}\n", timeline.database, timeline.shard))
}

/// Builds the requested database in `dir`.
fn build(
    args: &Restore,
    reader: &BackupReader,
    dir: &Path,
) -> Result<(PathBuf, Timeline, RestorePoint), Failure> {
    let PointInTime { at, lsn, .. } = args.backup;
    let mut history = find_history(args, reader, dir)?;
    while let Some(time) = at.filter(|time| is_expected_soon(&history, *time)) {
        std::thread::sleep(POLL_INTERVAL.min(RECENT.saturating_sub(wall_clock().since(time))));
        history = reader.histories(vec![history.timeline])?.remove(0);
    }
    let last = lsn.map_or(history.last_index(), Index);
    let target = at.map_or(RestoreTarget::Index(last), RestoreTarget::Time);
    let (file, point) = reader.restore(&history, target, dir).map_err(|error| {
        let hint = match &error {
            BackupError::Incomplete { last, .. } => {
                format!(" To restore it, use --lsn {}", last.index)
            }
            _ => String::new(),
        };
        let failure =
            format!("cannot restore {}: {error}. Nothing was changed.{hint}", args.database);
        Failure::Refused(failure)
    })?;
    if let Some(warning) = clock_warning(point) {
        eprintln!("warning: {warning}");
    }
    Ok((file, history.timeline, point))
}

pub(crate) fn clock_warning(point: RestorePoint) -> Option<String> {
    let evidence = match point.doubt? {
        ClockDoubt::Disputed(index) => {
            format!("the clocks disagreed on whether LSN {index} was committed by then")
        }
        ClockDoubt::WentBack => "the commit times in the log go backwards".to_owned(),
        ClockDoubt::Omitted(index) => {
            format!("later writes, up to about LSN {index}, carry times before it")
        }
    };
    Some(format!(
        "a server's clock was wrong, so LSN {} may not be the state at the requested time: \
         {evidence}. Check the data, and choose another point with --lsn if necessary",
        point.index
    ))
}

/// Whether `time` has only just passed, and the backup does not cover it yet.
fn is_expected_soon(history: &History, time: WallTime) -> bool {
    let covered = history.catalog.ranges().iter().any(|range| history.end_time(range) >= time);
    let now = wall_clock();
    !covered && time <= now && now.since(time) < RECENT
}

fn find_history(args: &Restore, reader: &BackupReader, dir: &Path) -> Result<History, Failure> {
    let (database, named_shard) = parse_database_name(&args.database)?;
    let shard = named_shard.unwrap_or(MAIN);
    let mut timelines = reader.timelines(Some(database))?;
    if named_shard.is_none()
        && let Some(other) = timelines.iter().find(|timeline| timeline.shard != MAIN)
    {
        eprintln!(
            "warning: this restores only {database}/{MAIN}; the backup also has other shards, such \
             as {database}/{}",
            other.shard
        );
    }
    let prefix = args.backup.timeline.as_deref().unwrap_or_default();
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
    if let Some(history) = select_history(&histories, args.backup.at) {
        return Ok(history.clone());
    }
    // An LSN means something else in each timeline.
    if args.backup.at.is_none()
        && args.backup.lsn.is_none()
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
