//! `quorate restore --from`: point-in-time restore from a continuous backup.
//!
//! The database is built and checked in a local file first, so a failure leaves the target as it
//! was.

use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use quorate_backup_store::{
    BackupError, BackupReader, History, RestorePoint, format_time, read_time, timeline_id,
    wall_clock,
};
use quorate_node::backup::{ClockDoubt, LogPlace, RestoreTarget, Timeline, Watermark};
use quorate_node::configuration::MAIN;
use quorate_node::{Index, WallTime};
use quorate_service::api::databases::CreateRequest;
use quorate_service::api::view::StatusView;
use serde_json::json;

use super::timeline::{Point, find_history};
use super::{StoreArgs, revocations, working_dir};
use crate::api_client::Client;
use crate::args::{Target, parse_database_name};
use crate::commands::database_file::DatabaseSource;
use crate::commands::restore::{Restore, replace_contents};
use crate::commands::{db, new_database};
use crate::exit::Failure;
use crate::output::{print, print_json};

/// A restore to a time this recent waits for the backup to reach it.
const RECENT: Duration = Watermark::PAUSE_MAX.saturating_add(Duration::from_secs(10));
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Flags of `quorate restore` for continuous backups.
#[derive(Args, Debug)]
pub(crate) struct PointInTime {
    #[command(flatten)]
    store: StoreArgs,
    /// Include exactly the transactions committed by this time, such as 2026-03-01T12:00:05Z,
    /// '2026-03-01 13:00' or '10 minutes ago' [default: everything in the backup]
    #[arg(long, value_name = "TIME", value_parser = read_time, allow_hyphen_values = true,
        conflicts_with_all = ["lsn", "file"])]
    at: Option<WallTime>,
    /// Include the log entries up to this one, as reported in the response to a write
    #[arg(long, value_name = "N", conflicts_with = "file")]
    lsn: Option<u64>,
    /// Stop just before this transaction, as listed by `quorate backups transactions`
    #[arg(long, value_name = "ID", conflicts_with_all = ["at", "lsn", "file"])]
    before: Option<LogPlace>,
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

impl PointInTime {
    fn describe(&self, point: RestorePoint) -> String {
        self.before.map_or_else(
            || format!("at {point}"),
            |place| format!("just before transaction {place}"),
        )
    }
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
    let description = format!("the backup of {} {}", args.database, options.describe(point));
    let inherit = |client: &Client| revocations::inherit(client, &reader, &timeline, database);
    if exists {
        return replace_contents(args, destination, (&file, Some(description)), inherit);
    }
    db::check_creation(&client, database, CreateRequest::default())?;
    inherit(&client)?;
    let files = [(MAIN.to_owned(), DatabaseSource::open(&file)?.into_database()?)].into();
    let response = new_database::create(&client, database, CreateRequest::default(), files)?;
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
    let (Timeline { database, shard, .. }, point) = (timeline, args.backup.describe(point));
    print(&format!("restored {database}/{shard} {point} to {name}\n"))
}

/// Builds the requested database in `dir`.
fn build(
    args: &Restore,
    reader: &BackupReader,
    dir: &Path,
) -> Result<(PathBuf, Timeline, RestorePoint), Failure> {
    let PointInTime { at, lsn, before, ref timeline, .. } = args.backup;
    let of_entry =
        lsn.map(|lsn| RestoreTarget::Index(Index(lsn))).or(before.map(RestoreTarget::Before));
    let point = at.map_or(if of_entry.is_some() { Point::Entry } else { Point::End }, Point::Time);
    let mut history = find_history(reader, (&args.database, timeline.as_deref()), point, dir)?;
    if let Some(time) = at {
        eprintln!("note: --at is {}", format_time(time));
        history = await_time(reader, history, time, &args.target)?;
    }
    let target = at.map(RestoreTarget::Time).or(of_entry);
    let target = target.unwrap_or(RestoreTarget::Index(history.last_index()));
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

/// Waits until the backup covers a `time` that has only just passed.
fn await_time(
    reader: &BackupReader,
    mut history: History,
    time: WallTime,
    target: &Target,
) -> Result<History, Failure> {
    let mut polls = 0;
    while history.catalog.ranges().iter().all(|range| history.end_time(range) < time)
        && time <= wall_clock()
        && wall_clock().since(time) < RECENT
    {
        if polls == 1 {
            eprintln!(
                "note: waiting up to {} s for the backup to cover that time",
                RECENT.as_secs()
            );
        }
        std::thread::sleep(POLL_INTERVAL * polls.min(2));
        // The node's statement comes first, so that it names no segment that the listing lacks.
        let reported = reported_watermark(&history.timeline, target);
        history = reader.histories(vec![history.timeline])?.remove(0);
        history.watermarks.extend(reported);
        polls += 1;
    }
    Ok(history)
}

/// How far a running node knows the backup to be complete. An idle cluster tells the store only now and then.
fn reported_watermark(timeline: &Timeline, target: &Target) -> Option<Watermark> {
    let status: StatusView = Client::find(target).ok()?.get("/status").ok()?;
    let shard =
        status.backup?.shards.into_iter().find(|it| it.timeline == timeline_id(timeline))?;
    let time = read_time(&shard.current_until?).ok()?;
    Some(Watermark { log: timeline.log, index: Index(shard.lsn), time })
}
