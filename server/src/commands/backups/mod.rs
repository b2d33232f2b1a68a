//! `quorate backups`: lists and verifies continuous backups, which needs no running node, undoes a
//! transaction, and requests snapshots and changes of the keys.

mod progress;
pub(crate) mod recipients;
pub(crate) mod restore;
mod revocations;
mod snapshot;
mod timeline;
mod transactions;
mod undo;

use std::path::PathBuf;

use clap::{Args, Subcommand};
use quorate_backup_store::{BackupError, BackupReader, BackupStore, Identities};
use quorate_service::api::timelines::{Fate, RangeView, TimelineView};
use quorate_sqlite::{private_directory, scratch_directory};
use tempfile::TempDir;

use crate::api_client::Client;
use crate::args::{SERVICE_SETTINGS, Target, parse_database_name};
use crate::exit::Failure;
use crate::output::{print, print_json, table};

/// Subcommands of `quorate backups`.
#[derive(Subcommand, Debug)]
pub(crate) enum Backups {
    /// Show the ranges of time and LSNs that can be restored
    #[command(after_help = "Example:\n  quorate backups list --from s3://bucket/prefix")]
    List(Selection),
    /// Download and replay everything, and report missing or corrupt objects
    #[command(after_help = "\
Example:
  quorate backups verify demo --from /mnt/backups

Needs space for one shard in TMPDIR or /var/tmp. Exits with 1 if it finds a problem.")]
    Verify(Selection),
    /// List the transactions of a period, with their users and the numbers of changed rows
    #[command(after_help = "\
Examples:
  quorate backups transactions demo --table orders --min-rows 100
  quorate backups transactions demo --since 'yesterday 14:00' --until 'yesterday 15:00'

Pass an ID to `quorate backups undo` or `quorate restore --before`. No row's content is printed.")]
    Transactions(transactions::Transactions),
    /// Put back the rows that a transaction deleted or overwrote, and keep all newer work
    #[command(after_help = "\
Example:
  quorate backups undo demo 4711.2 --data a

Shows its plan first, and then writes the rows in one transaction. If a key has been reused or a row
has changed since, it names them and changes nothing. Needs space for two copies of the shard in
TMPDIR or /var/tmp.")]
    Undo(undo::Undo),
    /// Upload a snapshot of a database now, and wait until it is stored
    #[command(after_help = "\
Example:
  quorate backups snapshot demo --data a

Works through any node. The snapshot has every write that was acknowledged before the command.")]
    Snapshot(snapshot::Snapshot),
    /// Show or replace the public keys to which the cluster encrypts its backup
    #[command(after_help = "\
Example:
  quorate backups recipients \"$(age-keygen -y new.key)\" --data a

Works through any node. After a change, every database gets a new snapshot. Objects that are already
stored stay as they are.")]
    Recipients(recipients::Recipients),
}

/// The backups that a command reads.
#[derive(Args, Debug)]
pub(crate) struct Selection {
    /// DB or DB/SHARD [default: all]
    database: Option<String>,
    #[command(flatten)]
    store: StoreArgs,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

/// The location and the keys of a continuous backup.
#[derive(Args, Debug)]
pub(crate) struct StoreArgs {
    /// Location of the continuous backup [default: the node's --backup-to]
    #[arg(long, value_name = "URL")]
    from: Option<String>,
    /// File with a private key of an encrypted backup, from age-keygen. May be repeated
    #[arg(long, env = "QUORATE_BACKUP_IDENTITY", value_name = "FILE")]
    identity: Vec<PathBuf>,
}

impl StoreArgs {
    pub(super) fn has_location(&self) -> bool {
        self.from.is_some()
    }

    /// Opens the backup. Only without `--from` does it need the node.
    pub(super) fn open(&self, target: &Target) -> Result<BackupReader, Failure> {
        let location = self.from.clone().map_or_else(|| location_at(target), Ok)?;
        let identities = Identities::read(&self.identity);
        let identities =
            identities.map_err(|error| Failure::Usage(format!("--identity {error}")))?;
        // An operator's shell on a server lacks the variables that systemd gives the node. They are
        // taken together or not at all, so that no key is sent to the endpoint of another store.
        let has_own = std::env::vars_os()
            .any(|(name, value)| name.as_encoded_bytes().starts_with(b"AWS_") && !value.is_empty());
        let settings = if has_own { None } else { quorate_text::read(SERVICE_SETTINGS).ok() };
        let variables = store_variables(settings.as_deref().unwrap_or_default());
        let store = BackupStore::open_with(&location, &variables, Some(progress::observer()))?;
        Ok(BackupReader::new(store.persistent())?.with_identities(identities))
    }
}

/// The `AWS_*` assignments in an `EnvironmentFile` of systemd.
fn store_variables(file: &str) -> Vec<(&str, &str)> {
    let assignments = file.lines().filter_map(|line| line.trim().split_once('='));
    let of_store = assignments.filter(|(name, _)| name.starts_with("AWS_"));
    of_store.map(|(name, value)| (name.trim(), value.trim().trim_matches(['"', '\'']))).collect()
}

/// The location to which the servers back up.
fn location_at(target: &Target) -> Result<String, Failure> {
    let report: serde_json::Value = Client::find(target)
        .and_then(|client| client.get("/admin/servers"))
        .inspect_err(|_| eprintln!("note: with --from URL, reading a backup needs no node"))?;
    let servers = report["servers"].as_array().into_iter().flatten();
    let mut locations = Vec::from_iter(servers.filter_map(|it| it["backup_location"].as_str()));
    locations.dedup();
    match locations.as_slice() {
        // A relative path means something else in this process.
        [only] if only.starts_with('/') || only.contains("://") => Ok((*only).to_owned()),
        [] => Err(Failure::usage(
            "no node has a continuous backup; start every node with --backup-to URL, or pass --from URL",
        )),
        _ => Err(Failure::usage(
            "the servers share no absolute --backup-to location; pass --from URL",
        )),
    }
}

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Location(_) => Self::usage(error),
            _ => Self::refused(error),
        }
    }
}

pub(crate) fn run(args: &Backups) -> Result<(), Failure> {
    let selection = match args {
        Backups::List(selection) | Backups::Verify(selection) => selection,
        Backups::Transactions(args) => return transactions::run(args),
        Backups::Undo(args) => return undo::run(args),
        Backups::Snapshot(args) => return snapshot::run(args),
        Backups::Recipients(args) => return recipients::run(args),
    };
    let (database, shard) =
        selection.database.as_deref().map(parse_database_name).transpose()?.unzip();
    let reader = selection.store.open(&selection.target)?;
    let mut timelines = reader.timelines(database)?;
    timelines.retain(|timeline| shard.flatten().is_none_or(|shard| timeline.shard == shard));
    if matches!(args, Backups::Verify(_)) && database.is_none() {
        // A shard of which the store has nothing appears only in its cluster's manifest.
        for (cluster, names) in reader.manifests()? {
            if let Some(newest) = names.last() {
                timelines.extend(reader.manifest(cluster, *newest)?.timelines());
            }
        }
        timelines.sort();
        timelines.dedup();
    }
    let histories = reader.histories(timelines)?;
    let mut views = TimelineView::all(&reader, &histories)?;
    if matches!(args, Backups::List(_)) {
        return if selection.json { print_json(&views) } else { print(&format_ranges(&views)) };
    }
    if histories.is_empty() {
        return Err(Failure::refused("no matching backups at this location"));
    }
    let dir = working_dir(None)?;
    for (history, view) in histories.iter().zip(&mut views) {
        let problems = reader.verify(history, dir.path())?;
        if !selection.json {
            let TimelineView { database, shard, timeline, snapshots, segments, .. } = view;
            let verdict = if problems.is_empty() { "ok" } else { "FAILED" };
            let details: String = problems.iter().flat_map(|text| ["  ", text, "\n"]).collect();
            print(&format!(
                "{database}/{shard} {timeline}: {verdict} ({snapshots} snapshots, {segments} \
                 segments)\n{details}"
            ))?;
        }
        view.problems = Some(problems);
    }
    if selection.json {
        print_json(&views)?;
    }
    match views.iter().flat_map(|view| view.problems.iter().flatten()).count() {
        0 => Ok(()),
        count => Err(Failure::Refused(format!("verification failed; problems found: {count}"))),
    }
}

fn format_ranges(views: &[TimelineView]) -> String {
    if views.is_empty() {
        return "no backups; enable them with `quorate start --backup-to URL`\n".to_owned();
    }
    let mut table = table(&["SHARD", "TIMELINE", "FROM", "UNTIL", "LSN", "ENDED"]);
    for TimelineView { database, shard, timeline, ended, ranges, .. } in views {
        let ended = match ended {
            Some(Fate::Dropped) => "dropped",
            Some(Fate::Continued) => "continued in a rebuilt cluster",
            None => "",
        };
        let name = format!("{database}/{shard}");
        if ranges.is_empty() {
            table.add_row([&name, timeline, "no snapshot", "-", "-"]);
        }
        for RangeView { first_lsn, last_lsn, from, until } in ranges {
            table.add_row([
                name.as_str(),
                timeline,
                from,
                until,
                &format!("{first_lsn}-{last_lsn}"),
                ended,
            ]);
        }
    }
    format!("{table}\n")
}

/// Creates a private directory in `parent`, or else in the [`scratch_directory`].
pub(super) fn working_dir(parent: Option<PathBuf>) -> Result<TempDir, Failure> {
    private_directory(&parent.unwrap_or_else(scratch_directory)).map_err(Failure::Refused)
}
