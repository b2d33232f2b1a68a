//! `quorate sync` and `quorate backup`: whole copies, to this node and out of it.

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

/// How the bar of a copy is written.
const FORM: &str = "{prefix} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {msg}";
/// How often progress is asked for.
const LOOK: Duration = Duration::from_millis(250);
/// Bytes of a backup that are written at a time.
const PART: usize = 256 * 1024;
/// How the file of a backup that is not whole ends, and how many random characters stand before that.
const UNFINISHED: &str = ".unfinished";
const RANDOM: usize = 6;
/// So long nothing has been written to one that a killed backup has left.
const ABANDONED: Duration = Duration::from_secs(300);
/// So long a copy may do nothing before it is said that one waits.
const PATIENCE: Duration = Duration::from_secs(10);

/// `quorate sync`.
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
            SyncStart::UpToDate => "is up to date (--full --force copies it all the same)".into(),
            SyncStart::Delta { from, to } => {
                format!("goes on from the log: {from} of {to} entries")
            }
            SyncStart::Full { .. } => "is copied whole from another server".to_owned(),
            SyncStart::Asked => "has been asked for: autoDeploy is off".to_owned(),
            SyncStart::NobodyElse => {
                "stays as it is: no other server in reach has a whole copy of it".to_owned()
            }
            SyncStart::Offline => {
                "is OFFLINE: an operator has put it out of use, and `quorate server set-online` \
                 takes it back"
                    .to_owned()
            }
            SyncStart::NotHere => "has no place on this server".to_owned(),
        };
        text += &format!("{database}/{shard} {how}\n");
    }
    text
}

/// What has become of a copy that is waited for.
#[derive(PartialEq, Debug)]
enum Outcome {
    /// Nothing yet.
    Open,
    /// It is whole and online, and it is the one that was to come.
    Done,
    /// Another one was to take its place, and none will; why.
    Failed(String),
}

/// A copy that another is to replace is whole and online all the time: what tells is which one it is.
fn outcome(start: SyncStart, copy: &CopyNews) -> Outcome {
    let whole = copy.state == "whole";
    let is_the_old = |old| copy.generation == Some(old);
    match start {
        SyncStart::Full { replaces: Some(old) } if is_the_old(old) => match &copy.order {
            Some(CopyOrder::Failed(why)) => Outcome::Failed(why.clone()),
            None if whole => Outcome::Failed(
                "the node was started anew meanwhile, and does not know of the order".to_owned(),
            ),
            Some(CopyOrder::Stands) | None => Outcome::Open,
        },
        SyncStart::Delta { to, .. } if copy.lsn < to => Outcome::Open,
        _ if whole && copy.status == "ONLINE" => Outcome::Done,
        _ => Outcome::Open,
    }
}

/// Shows how far the copies are until all of them are whole and online.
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
                Outcome::Done => format!("whole and ONLINE at entry {}", copy.lsn),
                Outcome::Failed(why) => {
                    failed.push(format!(
                        "{database}/{} stays the copy that it was: {why}",
                        news.shard
                    ));
                    "stays the copy that it was".to_owned()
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
                "after {} seconds {open} of {} copies are not whole yet; the node goes on. See \
                 `quorate status`",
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
            bar.set_message(format!("{} makes its copy ready", progress.donor));
        }
        (None, Some(why)) if bar.elapsed() >= PATIENCE => {
            bar.set_message(format!("waits for a server that can give a copy: {why}"));
        }
        (None, None) if copy.order == Some(CopyOrder::Stands) => {
            bar.set_message("waits for its turn, or for a server that can give a copy");
        }
        _ => bar.set_message(format!("at entry {}", copy.lsn)),
    }
    bar.tick();
}

/// `quorate backup`.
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
    // All names first: nothing is written if one of them is taken.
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
        // Whoever does not take what is said wants the other files all the same.
        let _ =
            writeln!(io::stdout(), "{database}/{shard} as of entry {lsn}: {bytes} bytes in {file}");
        if may_lack_writes && let Some(stuck) = stuck_shard(&client, database, shard) {
            eprintln!("warning: {file} lacks the writes committed after entry {lsn}. {stuck}");
        } else if may_lack_writes {
            eprintln!(
                "warning: {file} may lack the newest writes: the servers that can tell did not answer, so \
                 this is what {} holds. Back up again once `quorate status` shows a quorum",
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

/// `demo.sqlite` of the shard `usa` is `demo-usa.sqlite`.
fn beside(file: &Path, shard: &str) -> PathBuf {
    let stem = file.file_stem().unwrap_or_default().to_string_lossy();
    let end = file.extension().map(|end| format!(".{}", end.to_string_lossy()));
    file.with_file_name(format!("{stem}-{shard}{}", end.unwrap_or_default()))
}

/// Fetches one shard; the file gets its name when it is whole and durable.
fn fetch(
    client: &Client,
    database: &str,
    shard: &str,
    file: &Path,
) -> Result<Download<()>, Failure> {
    let given = client.download(&format!("/db/{database}/backup?shard={shard}"))?;
    let Download { lsn, bytes: total, may_lack_writes, body } = given;
    let unwritten = |error: io::Error| {
        Failure::Refused(format!("{} cannot be written: {error}", file.display()))
    };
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
            "the copy that {} gives ends after {bytes} of {total} bytes{why}; nothing is kept",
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

/// A file beside `file` that nobody else has, gone when it is dropped: what is not whole is worth nothing. What a
/// backup that was killed has left there goes first.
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
            // If it stays it only takes room.
            let _ = fs::remove_file(entry.path());
        }
    }
    let begun = tempfile::Builder::new()
        .prefix(&prefix)
        .rand_bytes(RANDOM)
        .suffix(UNFINISHED)
        // As of any new file: the system takes away what it is told to.
        .permissions(fs::Permissions::from_mode(0o666))
        .tempfile_in(dir)?;
    // Where files cannot be locked it is known by its age alone.
    let _ = begun.as_file().try_lock();
    Ok(begun)
}

/// Whether nobody writes an unfinished file any more.
fn is_abandoned(path: &Path) -> io::Result<bool> {
    let file = fs::File::open(path)?;
    let age = file.metadata()?.modified()?.elapsed().unwrap_or_default();
    Ok(age > ABANDONED && file.try_lock().is_ok())
}

fn is_there(file: &Path) -> Failure {
    Failure::Usage(format!("{} is there already: name another file", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_shards_go_to_files_beside_each_other() {
        assert_eq!(beside(Path::new("a/demo.sqlite"), "usa"), Path::new("a/demo-usa.sqlite"));
        assert_eq!(beside(Path::new("demo"), "usa"), Path::new("demo-usa"));
    }

    #[test]
    fn what_killed_backups_have_left_goes_with_the_next_one() {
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
