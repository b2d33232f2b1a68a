//! `quorate verify`: checks that all copies of a database are identical.

use clap::Args;
use quorate_service::api::maintenance::{Comparison, VerifyBody};

use super::db::shard_names;
use crate::api_client::Client;
use crate::args::{Target, parse_database_name};
use crate::exit::Failure;
use crate::output::{print, print_json, table};

/// Arguments of `quorate verify`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate verify demo                       all shards
  quorate verify world --shard client_usa
  quorate verify demo --json --timeout 600  a large database

Each copy checks its pages and indexes, and hashes its contents at the same entry of the shard's
log. The exit code is 11 if a copy differs, is damaged or does not respond. As in a background
scrub, a copy that the majority outvotes is archived and replaced; without a majority the shard
stops.")]
pub(crate) struct Verify {
    /// DB or DB/SHARD
    database: String,
    /// Verify only this shard
    #[arg(long, value_name = "SHARD")]
    shard: Option<String>,
    /// Time limit per shard, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    timeout: u64,
    /// Print JSON, including the full hashes
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &Verify) -> Result<(), Failure> {
    let (database, shard) = parse_database_name(&args.database)?;
    let client = Client::find(&args.target)?;
    let shards: Vec<String> = match shard.or(args.shard.as_deref()) {
        Some(shard) => vec![parse_database_name(shard)?.0.to_owned()],
        None => shard_names(&client, database)?,
    };
    let body = VerifyBody { timeout_ms: Some(args.timeout.saturating_mul(1000)) };
    let mut comparisons: Vec<Comparison> = Vec::new();
    for shard in shards {
        let path = format!("/db/{database}/verify?shard={shard}");
        comparisons.push(client.post_with_timeout(&path, &body, args.timeout)?);
    }
    match args.json {
        true => print_json(&comparisons)?,
        false => print(&format_comparisons(database, &comparisons))?,
    }
    let failed = comparisons.iter().filter(|shard| !shard.equal);
    let failed: Vec<_> = failed.map(|shard| format!("{database}/{}", shard.shard)).collect();
    if failed.is_empty() {
        return Ok(());
    }
    let copies = || comparisons.iter().flat_map(|shard| shard.copies.values());
    let consequence = if copies().any(|copy| copy.disputed) {
        "No majority has applied the whole log, so nothing is replaced; `quorate status` names the choices"
    } else if copies().any(|copy| copy.outvoted) {
        "The outvoted copies are being archived and replaced"
    } else {
        "Nothing was changed"
    };
    Err(Failure::VerifyFailed(format!(
        "verification failed for {}: a copy differs, is damaged or did not respond. {consequence}",
        failed.join(", ")
    )))
}

fn format_comparisons(database: &str, comparisons: &[Comparison]) -> String {
    let mut table =
        table(&["SHARD", "SERVER", "ROLE", "STATUS", "LSN", "HASH", "AGREES WITH", "VERDICT"]);
    for shard in comparisons {
        for (server, copy) in &shard.copies {
            let lsn = copy.lsn.map(|lsn| lsn.to_string()).unwrap_or_default();
            let hash: String = copy.hash.as_deref().unwrap_or_default().chars().take(16).collect();
            let name = format!("{database}/{}", shard.shard);
            let (role, status, agrees) = (&copy.role, &copy.status, &copy.agrees_with.join(","));
            table.add_row([&name, server, role, status, &lsn, &hash, agrees, &copy.verdict]);
        }
    }
    format!("{table}\n")
}
