//! `quorate recover --unsafe`: turns one stopped node into a new single-server cluster after
//! permanent quorum loss.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};

use clap::Args;
use quorate_core::configuration::ServerStatus;
use quorate_core::engine::Engine as _;
use quorate_core::raft::Index;
use quorate_core::sql::Position;
use quorate_core::{ClusterId, LogId, Recovered, Recovery, Window, recover_unsafe};
use quorate_io::log_store;
use quorate_io::log_store::{OfflineView, StoreError};
use quorate_io::snapshot::CopyFiles;

use super::start::directory::switch_to_owner;
use crate::cli::default_data_dir;
use crate::exit::Failure;
use crate::random::random_bytes;

/// Arguments of `quorate recover`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate recover --unsafe --data /srv/quorate                      preview what is kept and lost
  quorate recover --unsafe --data /srv/quorate --confirm 1a2b3c4d   recover

Use this only if the cluster has lost its quorum permanently. Run it on ONE stopped node, the one
with the most recent logs. Every other node of the old cluster must rejoin with an empty data
directory (or `start --new-identity`). Writes held only by the lost servers are lost.

It also recovers a server that reports DAMAGED, if there is no intact one; the contents of its
copies are kept.")]
pub(crate) struct Recover {
    /// Data directory of the stopped node
    #[arg(long, env = "QUORATE_DATA", value_name = "DIR", default_value_os_t = default_data_dir())]
    data: PathBuf,
    /// Accept that acknowledged writes may be lost
    #[arg(long = "unsafe")]
    accept_unsafe: bool,
    /// First eight digits of the cluster ID, as printed by a run without this flag
    #[arg(long, value_name = "CLUSTER")]
    confirm: Option<String>,
}

/// Prints what would be kept and lost, and performs the recovery if `--confirm` matches the cluster
/// ID.
pub(crate) fn run(args: &Recover) -> Result<(), Failure> {
    let data = args.data.as_path();
    if !args.accept_unsafe {
        return Err(Failure::usage(
            "recovery can lose acknowledged writes: anything held only by the missing servers is \
             discarded. If those servers are lost permanently, add --unsafe; see `quorate recover \
             --help`",
        ));
    }
    switch_to_owner(data)?;
    let OfflineView { mut recovered, findings, reader, .. } =
        log_store::read_only(data, Window::default()).map_err(store_failure)?;
    for finding in &findings {
        eprintln!("unreadable: {finding}");
    }
    let into = ClusterId(u128::from_le_bytes(random_bytes().map_err(Failure::refused)?));
    add_unrecorded_logs(&mut recovered, data);
    let copies = copy_positions(&recovered, data);
    read_past_gaps(&mut recovered, &copies, &reader);
    let recovery = recover_unsafe(&recovered, &copies, into).map_err(Failure::refused)?;
    print!("{}", format_plan(&recovery, data));
    let expected = recovery.from.short();
    match args.confirm.as_deref() {
        None => Err(Failure::Usage(format!(
            "nothing was changed. To recover, run: quorate recover --unsafe --data {} --confirm \
             {expected}",
            data.display()
        ))),
        Some(given) if !given.eq_ignore_ascii_case(&expected) => Err(Failure::Usage(format!(
            "nothing was changed: --confirm {given} does not match this directory's cluster ID, \
             {expected}"
        ))),
        Some(_) => {
            log_store::append_offline(data, &recovery.ops).map_err(store_failure)?;
            let (into, data) = (recovery.into.short(), data.display());
            println!("\nRecovered as cluster {into}. Start the node: quorate start --data {data}");
            println!(
                "Restart every other server with an empty data directory, or with --new-identity.\n\
                 A running server whose log is damaged rejoins by itself."
            );
            Ok(())
        }
    }
}

fn store_failure(error: StoreError) -> Failure {
    match error {
        StoreError::NoNode { .. } => {
            Failure::Usage(format!("{error}; specify the directory with --data"))
        }
        StoreError::Locked { .. } => Failure::Storage(format!(
            "{error}. Only a stopped node can be recovered; `quorate status` shows whether the \
             running one has lost its quorum"
        )),
        _ => Failure::Storage(error.to_string()),
    }
}

/// Returns the position of each shard's live copy. An unreadable copy is reported and skipped,
/// since the node could not use it either.
fn copy_positions(recovered: &Recovered, data: &Path) -> BTreeMap<LogId, Position> {
    let files = CopyFiles::new(data);
    let mut copies = BTreeMap::new();
    for (log, state) in &recovered.logs {
        let Some(generation) = state.live_copy() else { continue };
        match files.open(*log, generation) {
            Ok(copy) => _ = copies.insert(*log, copy.position()),
            Err(fault) => eprintln!("unreadable: the copy of shard log {}: {fault}", log.0),
        }
    }
    copies
}

/// Extends each corrupt log past the gaps that its copy covers.
///
/// Normal startup reads a log only up to the first missing entry. Entries up to the copy's position
/// are not needed, and after a power failure the newest writes may exist only in the log beyond
/// such a gap. This keeps every readable entry up to the first gap after the copy's position.
fn read_past_gaps(
    recovered: &mut Recovered,
    copies: &BTreeMap<LogId, Position>,
    reader: &log_store::Reader,
) {
    for (log, state) in &mut recovered.logs {
        let Some(copy) = copies.get(log) else { continue };
        if !state.damaged && state.lost.last().is_none_or(|lost| *lost <= copy.index) {
            continue;
        }
        let next = copy.index.next();
        let read = reader.read(*log, next..Index(u64::MAX), usize::MAX);
        let read = read.inspect_err(|error| eprintln!("unreadable: {error}")).unwrap_or_default();
        let consecutive = read.into_iter().zip(next.0..).take_while(|(e, i)| e.index.0 == *i);
        state.entries.retain(|entry| entry.index < next);
        state.entries.extend(consecutive.map(|(entry, _)| entry));
    }
}

/// If records were lost, adds the logs of which only a copy's files are left.
fn add_unrecorded_logs(recovered: &mut Recovered, data: &Path) {
    if recovered.logs.values().any(|log| log.damaged) {
        let directories = std::fs::read_dir(data.join("shards")).into_iter().flatten().flatten();
        for id in directories.filter_map(|entry| entry.file_name().to_str()?.parse().ok()) {
            recovered.logs.entry(LogId(id)).or_default().damaged = true;
        }
    }
}

/// Formats the recovery plan for the operator.
fn format_plan(recovery: &Recovery, data: &Path) -> String {
    let mut text = String::new();
    let Recovery { from, last, commit, before, configuration, survivor, .. } = recovery;
    let survivor_name = configuration.name_of(*survivor);
    // Writing to a String does not fail.
    let _ = writeln!(text, "data directory  {}", data.display());
    let _ = writeln!(text, "cluster         {} (group {})", from.short(), before.group);
    let _ = writeln!(text, "survivor        {survivor_name}, under a new cluster id");
    for (id, server) in before.servers.iter().filter(|(id, _)| *id != survivor) {
        let status = match server.status {
            ServerStatus::Online => "ONLINE",
            ServerStatus::Away => "AWAY",
        };
        let (name, address) = (&server.name, server.addresses.node);
        let _ = writeln!(
            text,
            "abandoned       {name} ({}), at {address}, last known {status}",
            id.short()
        );
    }
    let databases: Vec<&str> = configuration.databases.keys().map(String::as_str).collect();
    let databases = if databases.is_empty() { "none".to_owned() } else { databases.join(", ") };
    let _ = writeln!(text, "databases kept  {databases}");
    for (log, index, term) in last {
        let (name, commit_note) = if *log == LogId::CONFIGURATION {
            ("configuration".to_owned(), format!(", known to be committed up to {commit}"))
        } else {
            let log_shard = before.shard_of(*log);
            let name = log_shard.map(|shard| format!("{}/{}", shard.database_name, shard.name));
            (name.unwrap_or_else(|| format!("shard log {}", log.0)), String::new())
        };
        let _ = writeln!(
            text,
            "log kept        {name}: last index {index} in term {term}{commit_note}"
        );
    }
    let _ = writeln!(
        text,
        "\nEntries held only by the other servers will be lost. Compare the last indexes with those of\n\
         any other surviving directory, and recover the most recent one. Never restart an abandoned\n\
         server on its old directory: it would form a second cluster."
    );
    text
}
