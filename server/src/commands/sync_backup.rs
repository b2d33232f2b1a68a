//! The `sync` and `backup` commands.

use std::io::{IsTerminal as _, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use indicatif::{MultiProgress, ProgressBar};
use quorate_core::SyncMethod;
use quorate_core::node::{ResyncStatus, StuckShard};
use tempfile::NamedTempFile;

use crate::api::copy_status::CopyStatusView;
use crate::api::view::StatusView;
use crate::api_client::{Client, Download};
use crate::cli::{Backup, Sync};
use crate::commands::db::{parse_database_name, pretty_json, print};
use crate::exit::Failure;
use crate::http::{DatabaseView, SyncBody, SyncStarted};
use crate::output::terminal::progress_style;

/// Template of the progress bar.
const PROGRESS_TEMPLATE: &str = "{prefix} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {msg}";
/// Interval between progress requests.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Buffer size for writing a backup.
const BUFFER_BYTES: usize = 256 * 1024;
/// A partial backup is named `FILE.`, then [`PARTIAL_RANDOM_CHARS`] random characters, then this suffix.
const PARTIAL_SUFFIX: &str = ".unfinished";
const PARTIAL_RANDOM_CHARS: usize = 6;
/// A partial backup that has not been modified for this long is considered abandoned.
const ABANDONED_AFTER: Duration = Duration::from_secs(300);
/// Delay before the progress bar explains why a sync has not started.
const STALL_NOTICE_DELAY: Duration = Duration::from_secs(10);

/// Runs `quorate sync`.
pub(crate) fn sync(args: &Sync) -> Result<(), Failure> {
    let (database, in_name) = parse_database_name(&args.database)?;
    let client = Client::find(&args.target)?;
    let shard = in_name.or(args.shard.as_deref()).map(str::to_owned);
    let body = SyncBody { shard, full: args.full, force: args.force };
    let started: Vec<SyncStarted> = client.post(&format!("/db/{database}/sync"), &body)?;
    if args.no_wait {
        return print(&if args.json {
            pretty_json(&started)?
        } else {
            format_started(database, &started)
        });
    }
    if !args.json {
        print(&format_started(database, &started))?;
    }
    let awaited: Vec<&SyncStarted> = started.iter().filter(|news| is_awaited(news.start)).collect();
    let done = wait_for_sync(&client, database, &awaited, args)?;
    if args.json { print(&pretty_json(&done)?) } else { Ok(()) }
}

fn is_awaited(start: SyncMethod) -> bool {
    // A copy that is up to date may not be ONLINE yet.
    !matches!(start, SyncMethod::NobodyElse | SyncMethod::Offline | SyncMethod::NotHere)
}

fn format_started(database: &str, started: &[SyncStarted]) -> String {
    let mut text = String::new();
    for SyncStarted { shard, start } in started {
        let how = match start {
            SyncMethod::UpToDate => {
                "is up to date (use --full --force to replace it anyway)".into()
            }
            SyncMethod::Delta { from, to } => {
                format!("is catching up from the log: {from} of {to} entries")
            }
            SyncMethod::Full { .. } => "is starting a full sync from another server".to_owned(),
            SyncMethod::Asked => "has been requested (autoDeploy is off)".to_owned(),
            SyncMethod::NobodyElse => {
                "is unchanged: no other reachable server has a complete copy".to_owned()
            }
            SyncMethod::Offline => {
                "is OFFLINE by operator request; run `quorate server set-online` to enable it"
                    .to_owned()
            }
            SyncMethod::NotHere => "is not placed on this server".to_owned(),
        };
        text += &format!("{database}/{shard} {how}\n");
    }
    text
}

/// State of the sync of one copy.
#[derive(PartialEq, Debug)]
enum SyncOutcome {
    /// Still in progress.
    Pending,
    /// The requested copy is complete and online.
    Done,
    /// The copy will not be replaced, for this reason.
    Failed(String),
}

/// Determines the state of a sync. During a forced full sync the old copy stays complete and
/// online, so only the generation shows whether it has been replaced.
fn outcome(start: SyncMethod, copy: &CopyStatusView) -> SyncOutcome {
    let whole = copy.state == "whole";
    let is_the_old = |old| copy.generation == Some(old);
    match start {
        SyncMethod::Full { replaces: Some(old) } if is_the_old(old) => match &copy.order {
            Some(ResyncStatus::Failed(why)) => SyncOutcome::Failed(why.clone()),
            None if whole => {
                SyncOutcome::Failed("the node restarted and lost the sync request".to_owned())
            }
            Some(ResyncStatus::Stands) | None => SyncOutcome::Pending,
        },
        SyncMethod::Delta { to, .. } if copy.lsn < to => SyncOutcome::Pending,
        _ if whole && copy.status == "ONLINE" => SyncOutcome::Done,
        _ => SyncOutcome::Pending,
    }
}

/// Shows progress until every awaited copy is complete and online.
fn wait_for_sync(
    client: &Client,
    database: &str,
    awaited: &[&SyncStarted],
    args: &Sync,
) -> Result<Vec<CopyStatusView>, Failure> {
    let me = client.get::<StatusView>("/status")?.name;
    let shown = MultiProgress::new();
    let bar = |shard: &str| {
        let bar = shown.add(ProgressBar::new(0).with_style(progress_style(PROGRESS_TEMPLATE)));
        bar.set_prefix(format!("{database}/{shard}"));
        bar
    };
    let bars: Vec<ProgressBar> = awaited.iter().map(|news| bar(&news.shard)).collect();
    let end = Instant::now() + Duration::from_secs(args.timeout);
    loop {
        let copies: Vec<CopyStatusView> = client.get(&format!("/db/{database}/copies"))?;
        let (mut open, mut failed) = (0, Vec::new());
        for (news, bar) in awaited.iter().zip(&bars) {
            let of = |copy: &&CopyStatusView| copy.server == me && copy.shard == news.shard;
            let Some(copy) = copies.iter().find(of) else { continue };
            let message = match outcome(news.start, copy) {
                SyncOutcome::Pending => {
                    open += 1;
                    update_bar(bar, copy);
                    continue;
                }
                SyncOutcome::Done => format!("complete and ONLINE at entry {}", copy.lsn),
                SyncOutcome::Failed(why) => {
                    failed.push(format!("{database}/{} was not replaced: {why}", news.shard));
                    "not replaced".to_owned()
                }
            };
            bar.set_style(progress_style("{prefix} {msg}"));
            bar.finish_with_message(message);
        }
        if open == 0 && !failed.is_empty() {
            return Err(Failure::Refused(failed.join("; ")));
        }
        if open == 0 {
            let mine = |copy: &CopyStatusView| copy.server == me;
            return Ok(copies.into_iter().filter(mine).collect());
        }
        if Instant::now() >= end {
            bars.iter().for_each(ProgressBar::abandon);
            return Err(Failure::OutcomeUnknown(format!(
                "timed out after {} seconds with {open} of {} copies incomplete; the sync \
                 continues in the background. See `quorate status`",
                args.timeout,
                awaited.len()
            )));
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn update_bar(bar: &ProgressBar, copy: &CopyStatusView) {
    match (&copy.progress, &copy.lacks) {
        (Some(progress), _) if progress.total > 0 => {
            bar.set_length(progress.total);
            bar.set_position(progress.done);
            let left = progress.seconds_left.map(|s| format!(", {s} s left")).unwrap_or_default();
            bar.set_message(format!("from {}{left}", progress.donor));
        }
        (Some(progress), _) => {
            bar.set_message(format!("{} is preparing a snapshot", progress.donor));
        }
        (None, Some(why)) if bar.elapsed() >= STALL_NOTICE_DELAY => {
            bar.set_message(format!("waiting for a donor: {why}"));
        }
        (None, None) if copy.order == Some(ResyncStatus::Stands) => {
            bar.set_message("queued or waiting for a donor");
        }
        _ => bar.set_message(format!("at entry {}", copy.lsn)),
    }
    bar.tick();
}

/// Runs `quorate backup`.
pub(crate) fn backup(args: &Backup) -> Result<(), Failure> {
    let (database, in_name) = parse_database_name(&args.database)?;
    let client = Client::find(&args.target)?;
    let shards: Vec<String> = match in_name {
        Some(shard) => vec![shard.to_owned()],
        None => {
            let view: DatabaseView = client.get(&format!("/db/{database}"))?;
            view.shards.into_keys().collect()
        }
    };
    // Check all names first, so that nothing is written if one already exists.
    let files: Vec<PathBuf> = match shards.as_slice() {
        [_] => vec![args.file.clone()],
        several => several.iter().map(|shard| shard_file_name(&args.file, shard)).collect(),
    };
    if let Some(taken) = files.iter().find(|file| file.exists()) {
        return Err(already_exists(taken));
    }
    for (shard, file) in shards.iter().zip(&files) {
        let fetched = fetch(&client, database, shard, file);
        let fetched =
            fetched.map_err(|failure| failure.with_context(&format!("{database}/{shard}")))?;
        let Download { lsn, bytes, may_lack_writes, .. } = fetched;
        let file = file.display();
        // Ignore a closed standard output: the remaining shards must still be backed up.
        let _ =
            writeln!(io::stdout(), "{database}/{shard} as of entry {lsn}: {bytes} bytes in {file}");
        if may_lack_writes && let Some(stuck) = stuck_shard(&client, database, shard) {
            eprintln!("warning: {file} lacks the writes committed after entry {lsn}. {stuck}");
        } else if may_lack_writes {
            eprintln!(
                "warning: {file} may lack the newest writes: the node at {} could not confirm \
                 that its copy is up to date. Back up again once `quorate status` shows a quorum",
                client.label
            );
        }
    }
    Ok(())
}

/// Asks the node whether a shard is stuck. Only used for messages, so errors are ignored.
pub(crate) fn stuck_shard(client: &Client, database: &str, shard: &str) -> Option<StuckShard> {
    StuckShard::find(&client.get::<StatusView>("/status").ok()?.stuck, database, shard)
}

/// Inserts the shard name: `demo.sqlite` and shard `usa` give `demo-usa.sqlite`.
fn shard_file_name(file: &Path, shard: &str) -> PathBuf {
    let stem = file.file_stem().unwrap_or_default().to_string_lossy();
    let end = file.extension().map(|end| format!(".{}", end.to_string_lossy()));
    file.with_file_name(format!("{stem}-{shard}{}", end.unwrap_or_default()))
}

/// Downloads one shard to a temporary file, which is renamed to `file` once it is complete and
/// fsynced.
fn fetch(
    client: &Client,
    database: &str,
    shard: &str,
    file: &Path,
) -> Result<Download<()>, Failure> {
    let download = client.download(&format!("/db/{database}/backup?shard={shard}"))?;
    let Download { lsn, bytes: total, may_lack_writes, body } = download;
    let write_error =
        |error: io::Error| Failure::Refused(format!("cannot write {}: {error}", file.display()));
    let bar = if io::stderr().is_terminal() {
        ProgressBar::new(total).with_style(progress_style(PROGRESS_TEMPLATE))
    } else {
        ProgressBar::hidden()
    };
    let mut partial = create_partial_file(file).map_err(write_error)?;
    let (mut body, mut part, mut bytes) = (bar.wrap_read(body), vec![0; BUFFER_BYTES], 0);
    let ended = loop {
        match body.read(&mut part) {
            Ok(0) => break None,
            Ok(read) => {
                partial.write_all(&part[..read]).map_err(write_error)?;
                bytes += read as u64;
            }
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            Err(error) => break Some(error),
        }
    };
    bar.finish_and_clear();
    if ended.is_some() || bytes != total {
        let why = ended.map(|error| format!(": {error}")).unwrap_or_default();
        return Err(Failure::Refused(format!(
            "the backup from {} was truncated after {bytes} of {total} bytes{why}; the partial \
             file was deleted",
            client.label
        )));
    }
    partial.as_file().sync_all().map_err(write_error)?;
    match partial.persist_noclobber(file) {
        Ok(_) => Ok(Download { lsn, bytes, may_lack_writes, body: () }),
        Err(failed) if failed.error.kind() == io::ErrorKind::AlreadyExists => {
            Err(already_exists(file))
        }
        Err(failed) => Err(write_error(failed.error)),
    }
}

/// Creates a unique temporary file next to `file`, which is deleted on drop. First removes partial
/// files left by killed backups.
fn create_partial_file(file: &Path) -> io::Result<NamedTempFile> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let prefix = format!("{name}.");
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let is_left = entry.file_name().to_str().is_some_and(|name| {
            let random =
                name.strip_prefix(&prefix).and_then(|rest| rest.strip_suffix(PARTIAL_SUFFIX));
            random.is_some_and(|random| random.len() == PARTIAL_RANDOM_CHARS)
        });
        if is_left && is_abandoned(&entry.path()).unwrap_or(false) {
            // A leftover file only wastes disk space.
            let _ = fs::remove_file(entry.path());
        }
    }
    let started = tempfile::Builder::new()
        .prefix(&prefix)
        .rand_bytes(PARTIAL_RANDOM_CHARS)
        .suffix(PARTIAL_SUFFIX)
        // The usual mode for a new file; the umask still applies.
        .permissions(fs::Permissions::from_mode(0o666))
        .tempfile_in(dir)?;
    // Without file locks, only the file's age shows that it is in use.
    let _ = started.as_file().try_lock();
    Ok(started)
}

/// Whether a partial file is old and not locked by a running backup.
fn is_abandoned(path: &Path) -> io::Result<bool> {
    let file = fs::File::open(path)?;
    let age = file.metadata()?.modified()?.elapsed().unwrap_or_default();
    Ok(age > ABANDONED_AFTER && file.try_lock().is_ok())
}

fn already_exists(file: &Path) -> Failure {
    Failure::Usage(format!("{} already exists: choose another file name", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_name_is_inserted_into_file_name() {
        assert_eq!(
            shard_file_name(Path::new("a/demo.sqlite"), "usa"),
            Path::new("a/demo-usa.sqlite")
        );
        assert_eq!(shard_file_name(Path::new("demo"), "usa"), Path::new("demo-usa"));
    }

    #[test]
    fn next_backup_removes_abandoned_partial_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("demo.sqlite");
        let in_progress = create_partial_file(&file).unwrap();
        let left = dir.path().join("demo.sqlite.AbCdEf.unfinished");
        let others = dir.path().join("demo.sqlite.notes.unfinished.txt");
        let young = dir.path().join("demo.sqlite.123456.unfinished");
        for path in [&left, &others, &young] {
            fs::write(path, "half").unwrap();
        }
        let old = std::time::SystemTime::now() - 2 * ABANDONED_AFTER;
        for path in [&left, &others, in_progress.path()] {
            fs::File::options().write(true).open(path).unwrap().set_modified(old).unwrap();
        }
        let next = create_partial_file(&file).unwrap();
        assert!(!left.exists());
        assert!(
            [&others, &young, in_progress.path(), next.path()].iter().all(|path| path.exists())
        );
    }
}
