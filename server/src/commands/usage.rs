//! `quorate db usage`: shows the size, quota and load of databases.

use clap::Args;
use quorate_node::load::Load;
use quorate_service::api::usage::UsageReport;

use super::activity::{full_name, one_line};
use crate::api_client::Client;
use crate::args::{Target, parse_database_name};
use crate::exit::Failure;
use crate::output::{print, print_json, table};

/// Arguments of `quorate db usage`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate db usage
  quorate db usage tenant_a

Each server counts the requests of its own clients since it started. TIME is the sum of their
latencies, including waits for locks and replication.")]
pub(crate) struct UsageArgs {
    /// Show only this database, with its costliest statements
    name: Option<String>,
    /// Print JSON, with up to 300 bytes of each statement
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(UsageArgs { name, json, target }: &UsageArgs) -> Result<(), Failure> {
    let path = match name {
        Some(name) => format!("/db/{}/usage", parse_database_name(name)?.0),
        None => "/admin/usage".to_owned(),
    };
    let report: UsageReport = Client::find(target)?.get(&path)?;
    if *json {
        return print_json(&report);
    }
    if !report.unanswered.is_empty() {
        let servers = report.unanswered.join(", ");
        eprintln!("warning: the counts lack the requests to {servers}, which did not respond");
    }
    print(&format_usage(&report))
}

fn format_usage(report: &UsageReport) -> String {
    if report.shards.is_empty() {
        return "no databases\n".to_owned();
    }
    let megabytes = |bytes: u64| format!("{}.{} MB", bytes / 1_000_000, bytes / 100_000 % 10);
    let mut shards = table(&["DATABASE", "SIZE", "QUOTA", "REQUESTS", "ERRORS", "TIME"]);
    for usage in &report.shards {
        let size = usage.used_bytes.map_or_else(|| "unknown".to_owned(), megabytes);
        let quota = usage.quota_bytes.map_or_else(|| "-".to_owned(), megabytes);
        let name = full_name(&usage.database, &usage.shard);
        shards.add_row([name, size, quota].into_iter().chain(cells(usage.load)));
    }
    if report.statements.is_empty() {
        return format!("{shards}\n");
    }
    let mut statements = table(&["REQUESTS", "ERRORS", "TIME", "SQL"]);
    for usage in &report.statements {
        statements.add_row(cells(usage.load).into_iter().chain([one_line(&usage.sql)]));
    }
    format!("{shards}\n\n{statements}\n")
}

fn cells(Load { requests, errors, time_us }: Load) -> [String; 3] {
    let time = format!("{}.{:03} s", time_us / 1_000_000, time_us / 1000 % 1000);
    [requests.to_string(), errors.to_string(), time]
}
