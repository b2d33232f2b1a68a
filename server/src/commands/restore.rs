//! `quorate restore`: replaces a shard's contents with an SQLite file or dump.

use std::path::{Path, PathBuf};

use clap::Args;
use quorate_node::StuckShard;
use quorate_node::configuration::MAIN;
use quorate_service::api::confirmation::Hazard;
use quorate_service::api::databases::DatabaseView;
use quorate_service::api::maintenance::RestoreResponse;
use quorate_service::api::view::StatusView;

use super::backup::stuck_shard;
use super::backups::restore::{self as point_in_time, PointInTime};
use super::database_file::DatabaseSource;
use super::input::TextEncoding;
use super::warn_if_pending;
use crate::api_client::Client;
use crate::args::{Target, parse_database_name};
use crate::exit::Failure;
use crate::output::terminal::confirm;
use crate::output::{print, print_json};

/// Arguments of `quorate restore`.
#[derive(Args, Debug)]
#[command(override_usage = "\
quorate restore [OPTIONS] <DATABASE> <FILE>
       quorate restore [OPTIONS] <DATABASE> --from <URL>")]
#[command(after_help = "\
Examples:
  quorate restore demo demo.sqlite
  quorate restore world/client_usa usa.sqlite --yes
  sqlite3 old.sqlite .dump | quorate restore demo - --yes
  quorate restore demo --from s3://bucket/prefix --at 2026-03-01T12:00:05Z
  quorate restore demo --at '10 minutes ago' --as demo_before
  quorate restore demo --before 4711.2 --as demo_before
  quorate restore demo --from /mnt/backups --output demo.sqlite

The file can be the output of `quorate backup`, any SQLite database, or SQL text such as a dump.
SQL is first run on a temporary database in TMPDIR or /var/tmp. Any node accepts the database. It
is validated, sent to all reachable servers, and takes effect on all copies at one entry of the
shard's log: earlier writes are replaced, later writes are kept. Each node moves the previous
contents to backup/databases in its data directory.

If `quorate status` reports the shard as STUCK, take a backup and restore it. The restore moves
past the entry that cannot be applied and reports which entries are lost.")]
pub(crate) struct Restore {
    /// DB or DB/SHARD [default shard: main]
    pub(super) database: String,
    /// SQL dump, or SQLite database that is not open in another program; - for standard input
    #[arg(conflicts_with = "from",
        required_unless_present_any = ["from", "at", "lsn", "before", "timeline", "new_name", "output"])]
    file: Option<PathBuf>,
    /// Encoding of a dump without a byte order mark, such as windows-1252 [default: utf-8]
    #[arg(long, value_name = "NAME", value_parser = TextEncoding::parse, requires = "file")]
    encoding: Option<TextEncoding>,
    #[command(flatten)]
    pub(super) backup: PointInTime,
    /// Do not prompt for confirmation
    #[arg(long)]
    pub(super) yes: bool,
    /// Time limit in seconds, counted from the end of the upload
    #[arg(long, value_name = "SECONDS", default_value_t = 3600,
        value_parser = clap::value_parser!(u64).range(1..=86_400))]
    timeout: u64,
    /// Print JSON
    #[arg(long)]
    pub(super) json: bool,
    #[command(flatten)]
    pub(super) target: Target,
}

pub(crate) fn run(args: &Restore) -> Result<(), Failure> {
    match &args.file {
        Some(file) => replace_contents(args, &args.database, (file, None), |_| Ok(())),
        None => point_in_time::run(args),
    }
}

/// Replaces the shard `destination` with a file, which messages call `description` if there is one.
/// Calls `prepare` once the operator has confirmed that.
pub(super) fn replace_contents(
    args: &Restore,
    destination: &str,
    (file, description): (&Path, Option<String>),
    prepare: impl FnOnce(&Client) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (database, shard) = parse_database_name(destination)?;
    let shard = shard.unwrap_or(MAIN);
    let source = DatabaseSource::open(file)?.with_encoding(args.encoding);
    let name = description.unwrap_or_else(|| source.input.name.clone());
    let client = Client::find(&args.target)?;
    // Catch a misspelled name before uploading the file.
    let lacks_it = |status: StatusView| !status.databases.iter().any(|name| name == database);
    if client.get("/status").is_ok_and(lacks_it) {
        return Err(Failure::Refused(format!(
            "database '{database}' does not exist; to create it with this content, run `quorate db \
             create {database} --from FILE`"
        )));
    }
    let view: DatabaseView = client.get(&format!("/db/{database}"))?;
    if !view.shards.contains_key(shard) {
        let problem = format!(
            "database '{database}' has no shard '{shard}'; `quorate db list` shows its \
             shards"
        );
        return Err(Failure::Refused(problem));
    }
    if !args.yes {
        if let Some(stuck) = stuck_shard(&client, database, shard) {
            eprintln!("warning: {stuck}");
        }
        let question = format!(
            "replace all contents of {database}/{shard} on every server with {name}? All writes \
             made before the restore will be overwritten."
        );
        confirm(&question, "pass --yes to replace all contents")?;
    }
    prepare(&client)?;
    let client = client.confirming([Hazard::DropsData]);
    let path = format!("/db/{database}/restore?shard={shard}&timeout_ms={}", args.timeout * 1000);
    let response = source.into_database()?.upload(&client, &path);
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
        "restored {database}/{shard} ({bytes} bytes) from {name} as of entry {lsn}. The previous \
         contents are in backup/databases in each server's data directory\n{lost}"
    ))
}

/// Describes the committed entries that the restore at entry `lsn` discarded.
fn loss_report(stuck: &StuckShard, lsn: u64) -> String {
    let (first, last) = (stuck.applied.next(), lsn.saturating_sub(1));
    let count = stuck.unapplied_write_entries.map(|count| format!(" ({count} with writes)"));
    let Some(cause) = stuck.common_failure() else {
        return format!(
            "The copies had differed since entry {first} or earlier. Any committed write that the \
             restored file lacks is LOST, although it may have been acknowledged to a client\n"
        );
    };
    format!(
        "LOST: committed entries {first} to {last}{} were discarded without being applied. Their \
         writes may have been acknowledged to clients. Cause: {cause}\n",
        count.unwrap_or_default(),
    )
}
