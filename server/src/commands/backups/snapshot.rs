//! `quorate backups snapshot`: stores a snapshot in the continuous backup now.

use clap::Args;
use quorate_service::api::backup::{SnapshotBody, SnapshotView};

use crate::api_client::Client;
use crate::args::{Target, parse_database_name};
use crate::commands::db::shard_names;
use crate::exit::Failure;
use crate::output::{print, print_json};

/// Arguments of `quorate backups snapshot`.
#[derive(Args, Debug)]
pub(crate) struct Snapshot {
    /// DB or DB/SHARD
    database: String,
    /// Time limit per shard, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 3600)]
    timeout: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(super) fn run(args: &Snapshot) -> Result<(), Failure> {
    let (database, shard) = parse_database_name(&args.database)?;
    let client = Client::find(&args.target)?;
    let shards = match shard {
        Some(shard) => vec![shard.to_owned()],
        None => shard_names(&client, database)?,
    };
    let body = SnapshotBody { timeout_ms: Some(args.timeout.saturating_mul(1000)) };
    let mut stored = Vec::new();
    for shard in shards {
        let path = format!("/db/{database}/snapshot?shard={shard}");
        let view: SnapshotView = client.post_with_timeout(&path, &body, args.timeout)?;
        if !args.json {
            let SnapshotView { lsn, time, .. } = &view;
            print(&format!("stored a snapshot of {database}/{shard} at LSN {lsn} ({time})\n"))?;
        }
        stored.push(view);
    }
    if args.json { print_json(&stored) } else { Ok(()) }
}
