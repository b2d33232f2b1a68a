//! `quorate restore`: replaces a shard's contents with an SQLite file.

use std::fs::File;
use std::io;
use std::io::{IsTerminal as _, Read as _, Seek as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;
use indicatif::ProgressBar;
use quorate_core::configuration::MAIN;
use quorate_core::node::StuckShard;

use super::backup::stuck_shard;
use super::warn_if_pending;
use crate::api::databases::DatabaseView;
use crate::api::maintenance::RestoreResponse;
use crate::api_client::Client;
use crate::cli::{Target, parse_database_name};
use crate::exit::Failure;
use crate::output::terminal::{confirm, progress_style};
use crate::output::{print, print_json};

/// Arguments of `quorate restore`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate restore demo demo.sqlite
  quorate restore world/client_usa usa.sqlite --yes

The file can be the output of `quorate backup` or any SQLite database, and any node accepts it. It
is validated, sent to all reachable servers, and takes effect on all copies at one entry of the
shard's log: earlier writes are replaced, later writes are kept. Each node moves the previous
contents to backup/databases in its data directory.

If `quorate status` reports the shard as STUCK, take a backup and restore it. The restore moves
past the entry that cannot be applied and reports which entries are lost.")]
pub(crate) struct Restore {
    /// DB or DB/SHARD [default shard: main]
    database: String,
    /// SQLite database to restore; it must not be open in another program
    file: PathBuf,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
    /// Time limit in seconds, counted from the end of the upload
    #[arg(long, value_name = "SECONDS", default_value_t = 3600,
        value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

const MAGIC: &[u8; 16] = b"SQLite format 3\0";

pub(crate) fn run(args: &Restore) -> Result<(), Failure> {
    let (database, shard) = parse_database_name(&args.database)?;
    let shard = shard.unwrap_or(MAIN);
    let (file, bytes) = open(&args.file)?;
    let client = Client::find(&args.target)?;
    // Catch a misspelled name before uploading the file.
    let view: DatabaseView = client.get(&format!("/db/{database}"))?;
    if !view.shards.contains_key(shard) {
        let problem = format!("database '{database}' has no shard '{shard}'");
        return Err(Failure::Refused(problem));
    }
    if !args.yes {
        if let Some(stuck) = stuck_shard(&client, database, shard) {
            eprintln!("warning: {stuck}");
        }
        let question = format!(
            "replace all contents of {database}/{shard} on every server with {}? All writes made \
             before the restore will be overwritten.",
            args.file.display()
        );
        confirm(&question, "pass --yes to replace all contents")?;
    }
    let bar = bar(bytes);
    let path = format!("/db/{database}/restore?shard={shard}&timeout_ms={}", args.timeout * 1000);
    let mut body = bar.wrap_read(file);
    let response: Result<RestoreResponse, Failure> = client.upload(&path, &mut body);
    bar.finish_and_clear();
    let response = response.map_err(|failure| match failure {
        Failure::OutcomeUnknown(message) => Failure::OutcomeUnknown(format!(
            "{message}. Query the data to see whether it was restored; `quorate verify {database}` \
             checks that all copies are identical"
        )),
        other => other,
    })?;
    warn_if_pending(&response.pending);
    if args.json {
        return print_json(&response);
    }
    let RestoreResponse { shard, lsn, bytes, recovered_from, .. } = response;
    let lost = recovered_from.map(|stuck| loss_report(&stuck, lsn)).unwrap_or_default();
    print(&format!(
        "restored {database}/{shard} ({bytes} bytes) from {} as of entry {lsn}. The previous \
         contents are in backup/databases in each server's data directory\n{lost}",
        args.file.display()
    ))
}

/// Describes the committed entries that the restore at entry `lsn` discarded.
fn loss_report(stuck: &StuckShard, lsn: u64) -> String {
    let (first, last) = (stuck.applied.next(), lsn.saturating_sub(1));
    let count = stuck.unapplied_write_entries.map(|count| format!(" ({count} with writes)"));
    format!(
        "LOST: committed entries {first} to {last}{} were discarded without being applied. Their \
         writes may have been acknowledged to clients. Cause: {}\n",
        count.unwrap_or_default(),
        stuck.reason
    )
}

/// Opens the file, checking that it has the SQLite header and no non-empty WAL or journal.
fn open(path: &Path) -> Result<(File, u64), Failure> {
    let name = path.display();
    let read_error = |error: io::Error| Failure::Usage(format!("cannot read {name}: {error}"));
    // SQLite keeps the WAL and journal next to the real file, not next to a symlink.
    let path = path.canonicalize().map_err(read_error)?;
    let mut file = File::open(&path).map_err(read_error)?;
    let mut head = Vec::new();
    (&file).take(MAGIC.len() as u64).read_to_end(&mut head).map_err(read_error)?;
    if head != MAGIC {
        return Err(Failure::Usage(format!(
            "{name} is not a SQLite database; nothing was changed"
        )));
    }
    for suffix in ["-wal", "-journal"] {
        let mut sidecar = path.clone();
        sidecar.as_mut_os_string().push(suffix);
        if sidecar.metadata().is_ok_and(|meta| meta.len() > 0) {
            return Err(Failure::Usage(format!(
                "{} holds uncheckpointed changes to {name}: close the program that uses the \
                 database, or copy it with sqlite3's `.backup`. Nothing was changed",
                sidecar.display()
            )));
        }
    }
    file.rewind().map_err(read_error)?;
    let bytes = file.metadata().map_err(read_error)?.len();
    Ok((file, bytes))
}

fn bar(bytes: u64) -> ProgressBar {
    if !io::stderr().is_terminal() {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(bytes)
        .with_style(progress_style("[{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {msg}"))
        .with_message("uploading; the node then validates and distributes the file");
    bar.enable_steady_tick(Duration::from_millis(200));
    bar
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt as _;

    use super::*;

    #[test]
    fn invalid_or_incomplete_database_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("x.sqlite");
        let rejects =
            |path: &Path, part| matches!(open(path), Err(Failure::Usage(m)) if m.contains(part));
        assert!(rejects(&path, "cannot read"));
        std::fs::write(&path, "no").unwrap();
        assert!(rejects(&path, "not a SQLite"));
        std::fs::write(&path, [&MAGIC[..], &[0; 500]].concat()).unwrap();
        assert_eq!(open(&path).unwrap().1, 516);
        let link = dir.path().join("link.sqlite");
        std::os::unix::fs::symlink(&path, &link).unwrap();
        let non_utf8 = dir.path().join(OsStr::from_bytes(b"w\xf6rter.sqlite"));
        std::fs::copy(&path, &non_utf8).unwrap();
        assert!(open(&link).is_ok() && open(&non_utf8).is_ok());
        std::fs::write(dir.path().join("x.sqlite-wal"), "rest").unwrap();
        std::fs::write(dir.path().join(OsStr::from_bytes(b"w\xf6rter.sqlite-wal")), "rest")
            .unwrap();
        for path in [&path, &link] {
            assert!(rejects(path, "x.sqlite-wal"));
        }
        assert!(rejects(&non_utf8, "uncheckpointed changes"));
    }
}
