//! The `sync` and `backup` commands.

use std::fs;
use std::io::{self, IsTerminal as _, Read as _, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::{Duration, Instant};

use indicatif::{MultiProgress, ProgressBar};
use quorate_core::SyncStart;
use quorate_core::node::{CopyOrder, StuckShard};
use tempfile::NamedTempFile;

use crate::cli::{Backup, Sync};
use crate::client::{Client, Download};
use crate::copy_status::CopyNews;
use crate::databases::{named, pretty, print};
use crate::exit::Failure;
use crate::http::{DatabaseView, SyncBody, SyncNews};
use crate::terminal::style;
use crate::view::StatusView;

/// Template of the progress bar.
const FORM: &str = "{prefix} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {msg}";
/// Interval between progress requests.
const LOOK: Duration = Duration::from_millis(250);
/// Buffer size for writing a backup.
const PART: usize = 256 * 1024;
/// A partial backup is named `FILE.`, then [`RANDOM`] random characters, then this suffix.
const UNFINISHED: &str = ".unfinished";
const RANDOM: usize = 6;
/// A partial backup that has not been modified for this long is considered abandoned.
const ABANDONED: Duration = Duration::from_secs(300);
/// Delay before the progress bar explains why a sync has not started.
const PATIENCE: Duration = Duration::from_secs(10);

/// Runs `quorate sync`.
pub(crate) fn sync(args: &Sync) -> Result<(), Failure> {
    let (database, in_name) = named(&args.database)?;
    let client = Client::find(&args.target)?;
    let shard = in_name.or(args.shard.as_deref()).map(str::to_owned);
    let body = SyncBody { shard, full: args.full, force: args.force };
    let begun: Vec<SyncNews> = client.post(&format!("/db/{database}/sync"), &body)?;
    if args.no_wait {
        return print(&if args.json { pretty(&begun)? } else { said(database, &begun) });
    }
    if !args.json {
        print(&said(database, &begun))?;
    }
    let awaited: Vec<&SyncNews> = begun.iter().filter(|news| is_awaited(news.start)).collect();
    let done = watch(&client, database, &awaited, args)?;
    if args.json { print(&pretty(&done)?) } else { Ok(()) }
}

fn is_awaited(start: SyncStart) -> bool {
    // A copy that is up to date may not be ONLINE yet.
    !matches!(start, SyncStart::NobodyElse | SyncStart::Offline | SyncStart::NotHere)
}

fn said(database: &str, begun: &[SyncNews]) -> String {
    let mut text = String::new();
    for SyncNews { shard, start } in begun {
        let how = match start {
            SyncStart::UpToDate => "is up to date (use --full --force to replace it anyway)".into(),
            SyncStart::Delta { from, to } => {
                format!("is catching up from the log: {from} of {to} entries")
            }
            SyncStart::Full { .. } => "is starting a full sync from another server".to_owned(),
            SyncStart::Asked => "has been requested (autoDeploy is off)".to_owned(),
            SyncStart::NobodyElse => {
                "is unchanged: no other reachable server has a complete copy".to_owned()
            }
            SyncStart::Offline => {
                "is OFFLINE by operator request; run `quorate server set-online` to enable it"
                    .to_owned()
            }
            SyncStart::NotHere => "is not placed on this server".to_owned(),
        };
        text += &format!("{database}/{shard} {how}\n");
    }
    text
}

/// State of the sync of one copy.
#[derive(PartialEq, Debug)]
enum Outcome {
    /// Still in progress.
    Open,
    /// The requested copy is complete and online.
    Done,
    /// The copy will not be replaced, for this reason.
    Failed(String),
}

/// Determines the state of a sync. During a forced full sync the old copy stays complete and
/// online, so only the generation shows whether it has been replaced.
fn outcome(start: SyncStart, copy: &CopyNews) -> Outcome {
    let whole = copy.state == "whole";
    let is_the_old = |old| copy.generation == Some(old);
    match start {
        SyncStart::Full { replaces: Some(old) } if is_the_old(old) => match &copy.order {
            Some(CopyOrder::Failed(why)) => Outcome::Failed(why.clone()),
            None if whole => {
                Outcome::Failed("the node restarted and lost the sync request".to_owned())
            }
            Some(CopyOrder::Stands) | None => Outcome::Open,
        },
        SyncStart::Delta { to, .. } if copy.lsn < to => Outcome::Open,
        _ if whole && copy.status == "ONLINE" => Outcome::Done,
        _ => Outcome::Open,
    }
}

/// Shows progress until every awaited copy is complete and online.
fn watch(
    client: &Client,
    database: &str,
    awaited: &[&SyncNews],
    args: &Sync,
) -> Result<Vec<CopyNews>, Failure> {
    let me = client.get::<StatusView>("/status")?.name;
    let shown = MultiProgress::new();
    let bar = |shard: &str| {
        let bar = shown.add(ProgressBar::new(0).with_style(style(FORM)));
        bar.set_prefix(format!("{database}/{shard}"));
        bar
    };
    let bars: Vec<ProgressBar> = awaited.iter().map(|news| bar(&news.shard)).collect();
    let end = Instant::now() + Duration::from_secs(args.timeout);
    loop {
        let copies: Vec<CopyNews> = client.get(&format!("/db/{database}/copies"))?;
        let (mut open, mut failed) = (0, Vec::new());
        for (news, bar) in awaited.iter().zip(&bars) {
            let of = |copy: &&CopyNews| copy.server == me && copy.shard == news.shard;
            let Some(copy) = copies.iter().find(of) else { continue };
            let said = match outcome(news.start, copy) {
                Outcome::Open => {
                    open += 1;
                    show(bar, copy);
                    continue;
                }
                Outcome::Done => format!("complete and ONLINE at entry {}", copy.lsn),
                Outcome::Failed(why) => {
                    failed.push(format!("{database}/{} was not replaced: {why}", news.shard));
                    "not replaced".to_owned()
                }
            };
            bar.set_style(style("{prefix} {msg}"));
            bar.finish_with_message(said);
        }
        if open == 0 && !failed.is_empty() {
            return Err(Failure::Refused(failed.join("; ")));
        }
        if open == 0 {
            let mine = |copy: &CopyNews| copy.server == me;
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
        thread::sleep(LOOK);
    }
}

fn show(bar: &ProgressBar, copy: &CopyNews) {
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
        (None, Some(why)) if bar.elapsed() >= PATIENCE => {
            bar.set_message(format!("waiting for a donor: {why}"));
        }
        (None, None) if copy.order == Some(CopyOrder::Stands) => {
            bar.set_message("queued or waiting for a donor");
        }
        _ => bar.set_message(format!("at entry {}", copy.lsn)),
    }
    bar.tick();
}

/// Runs `quorate backup`.
pub(crate) fn backup(args: &Backup) -> Result<(), Failure> {
    let (database, in_name) = named(&args.database)?;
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
        several => several.iter().map(|shard| beside(&args.file, shard)).collect(),
    };
    if let Some(taken) = files.iter().find(|file| file.exists()) {
        return Err(is_there(taken));
    }
    for (shard, file) in shards.iter().zip(&files) {
        let fetched = fetch(&client, database, shard, file);
        let fetched = fetched.map_err(|failure| failure.of(&format!("{database}/{shard}")))?;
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
                client.at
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
fn beside(file: &Path, shard: &str) -> PathBuf {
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
    let given = client.download(&format!("/db/{database}/backup?shard={shard}"))?;
    let Download { lsn, bytes: total, may_lack_writes, body } = given;
    let unwritten =
        |error: io::Error| Failure::Refused(format!("cannot write {}: {error}", file.display()));
    let bar = if io::stderr().is_terminal() {
        ProgressBar::new(total).with_style(style(FORM))
    } else {
        ProgressBar::hidden()
    };
    let mut unfinished = unfinished(file).map_err(unwritten)?;
    let (mut body, mut part, mut bytes) = (bar.wrap_read(body), vec![0; PART], 0);
    let ended = loop {
        match body.read(&mut part) {
            Ok(0) => break None,
            Ok(read) => {
                unfinished.write_all(&part[..read]).map_err(unwritten)?;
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
            client.at
        )));
    }
    unfinished.as_file().sync_all().map_err(unwritten)?;
    match unfinished.persist_noclobber(file) {
        Ok(_) => Ok(Download { lsn, bytes, may_lack_writes, body: () }),
        Err(failed) if failed.error.kind() == io::ErrorKind::AlreadyExists => Err(is_there(file)),
        Err(failed) => Err(unwritten(failed.error)),
    }
}

/// Creates a unique temporary file next to `file`, which is deleted on drop. First removes partial
/// files left by killed backups.
fn unfinished(file: &Path) -> io::Result<NamedTempFile> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let dir = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    let prefix = format!("{name}.");
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let is_left = entry.file_name().to_str().is_some_and(|name| {
            let random = name.strip_prefix(&prefix).and_then(|rest| rest.strip_suffix(UNFINISHED));
            random.is_some_and(|random| random.len() == RANDOM)
        });
        if is_left && is_abandoned(&entry.path()).unwrap_or(false) {
            // A leftover file only wastes disk space.
            let _ = fs::remove_file(entry.path());
        }
    }
    let begun = tempfile::Builder::new()
        .prefix(&prefix)
        .rand_bytes(RANDOM)
        .suffix(UNFINISHED)
        // The usual mode for a new file; the umask still applies.
        .permissions(fs::Permissions::from_mode(0o666))
        .tempfile_in(dir)?;
    // Without file locks, only the file's age shows that it is in use.
    let _ = begun.as_file().try_lock();
    Ok(begun)
}

/// Whether a partial file is old and not locked by a running backup.
fn is_abandoned(path: &Path) -> io::Result<bool> {
    let file = fs::File::open(path)?;
    let age = file.metadata()?.modified()?.elapsed().unwrap_or_default();
    Ok(age > ABANDONED && file.try_lock().is_ok())
}

fn is_there(file: &Path) -> Failure {
    Failure::Usage(format!("{} already exists: choose another file name", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shard_name_is_inserted_into_file_name() {
        assert_eq!(beside(Path::new("a/demo.sqlite"), "usa"), Path::new("a/demo-usa.sqlite"));
        assert_eq!(beside(Path::new("demo"), "usa"), Path::new("demo-usa"));
    }

    #[test]
    fn next_backup_removes_abandoned_partial_files() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("demo.sqlite");
        let under_way = unfinished(&file).unwrap();
        let left = dir.path().join("demo.sqlite.AbCdEf.unfinished");
        let others = dir.path().join("demo.sqlite.notes.unfinished.txt");
        let young = dir.path().join("demo.sqlite.123456.unfinished");
        for path in [&left, &others, &young] {
            fs::write(path, "half").unwrap();
        }
        let old = std::time::SystemTime::now() - 2 * ABANDONED;
        for path in [&left, &others, under_way.path()] {
            fs::File::options().write(true).open(path).unwrap().set_modified(old).unwrap();
        }
        let next = unfinished(&file).unwrap();
        assert!(!left.exists());
        assert!([&others, &young, under_way.path(), next.path()].iter().all(|path| path.exists()));
    }
}
