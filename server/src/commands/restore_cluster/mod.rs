//! `quorate restore-cluster`: rebuilds a cluster from the continuous backup of another.
//!
//! The command keeps no state. Each database is imported whole and clients cannot write until the
//! end, so one that has a schema has been restored, and a second run continues with the others.

mod plan;
mod servers;
mod source;

use std::io::IsTerminal as _;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

use clap::Args;
use indicatif::ProgressBar;
use quorate_backup_store::{BackupReader, format_time};
use quorate_node::WallTime;
use quorate_service::api::admin::{FinishRequest, RestorationRequest, TieBreakerRequest};
use quorate_service::api::databases::DatabaseView;
use quorate_service::api::view::StatusView;
use serde_json::{Value, json};
use ureq::http::Method;

use self::plan::{DatabasePlan, Plan, ShardPlan};
use super::backups::restore::clock_warning;
use super::backups::{StoreArgs, recipients, working_dir};
use super::database_file::DatabaseFile;
use super::{commit_change, db, new_database};
use crate::api_client::Client;
use crate::args::Target;
use crate::exit::Failure;
use crate::output::print;
use crate::output::terminal::{confirm, progress_style};

/// The time limit of the query that shows whether a shard has been restored.
const QUERY_TIMEOUT_SECONDS: u64 = 30;

/// Arguments of `quorate restore-cluster`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate restore-cluster --from s3://bucket/prefix --identity backup.key
  quorate restore-cluster --from /mnt/backups --at 2026-03-01T12:00:05Z --map old1=new1

Start all servers of a new cluster first, and create no database in it. The command restores every
database with its settings and shards, and then the users, tokens and keys. Those come from the
newest backup, whatever --at says, so that revoked tokens stay revoked.

Clients cannot write until it has finished. If it is interrupted, run it again to continue.")]
pub(crate) struct RestoreCluster {
    #[command(flatten)]
    store: StoreArgs,
    /// Restore the databases that existed at this time, with exactly the transactions committed by
    /// then [default: everything in the backup]
    #[arg(long, value_name = "TIME", value_parser = quorate_backup_store::read_time, allow_hyphen_values = true)]
    at: Option<WallTime>,
    /// The cluster to restore: its group name, its id or a prefix of that [default: the only one at
    /// the location, or else the only one of this cluster's group]
    #[arg(long, value_name = "GROUP|ID")]
    cluster: Option<String>,
    /// Place the shards of server OLD on server NEW. May be repeated [default: the server of the
    /// same name, or else an unused one]
    #[arg(long, value_name = "OLD=NEW", value_parser = servers::parse_pair)]
    map: Vec<(String, String)>,
    /// Leave out this database. May be repeated
    #[arg(long, value_name = "DB")]
    skip: Vec<String>,
    /// How many databases are restored at a time. Each needs space in TMPDIR or /var/tmp
    #[arg(long, value_name = "N", default_value_t = 16,
        value_parser = clap::value_parser!(u8).range(1..=64))]
    jobs: u8,
    /// Show what would be restored, and change nothing
    #[arg(long, conflicts_with = "yes")]
    dry_run: bool,
    /// Do not prompt for confirmation
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &RestoreCluster) -> Result<(), Failure> {
    let reader = args.store.open(&args.target)?;
    let client = Client::find(&args.target)?;
    let status: StatusView = client.get("/status")?;
    let plan = Plan::new(args, &reader, &status)?;
    plan.validate(&client, &status)?;
    print(&plan.describe())?;
    if let Some(warning) = &plan.warning {
        eprintln!("warning: {warning}");
    }
    if args.dry_run {
        return Ok(());
    }
    if !args.yes {
        confirm("restore this into the cluster?", "pass --yes to restore it")?;
    }
    let (source, at_micros) = (plan.source.to_string(), args.at.map(|time| time.0));
    let restoration = RestorationRequest { source, at_micros };
    commit_change(&client, Method::PUT, "/admin/restoration", &restoration)?;
    if !plan.recipients.is_empty() {
        recipients::set(&client, plan.recipients.clone())?;
    }
    // An earlier run may have created them before it failed.
    for name in args.skip.iter().filter(|name| status.databases.contains(name)) {
        db::remove(&client, name)?;
    }
    if !plan.allowed_origins.0.is_empty() {
        super::origins::set(&client, plan.allowed_origins.clone())?;
    }
    if !plan.tie_breakers.is_empty() {
        let request = TieBreakerRequest { servers: plan.tie_breakers.clone() };
        commit_change(&client, Method::PUT, "/admin/tie-breakers", &request)?;
    }
    Restorer { reader: &reader, existing: &status.databases }
        .restore_all(&plan, &client, args.jobs)?;
    let request = FinishRequest { restoration, credentials: plan.credentials.clone() };
    commit_change(&client, Method::POST, "/admin/restoration/finish", &request)?;
    let (databases, users) = (plan.databases.len(), plan.credentials.users.len());
    let point = args.at.map(|time| format!(" as of {}", format_time(time))).unwrap_or_default();
    print(&format!("restored the cluster{point}; databases: {databases}, users: {users}\n"))
}

struct Restorer<'a> {
    reader: &'a BackupReader,
    /// The databases that an earlier run has created.
    existing: &'a [String],
}

impl Restorer<'_> {
    /// Restores as many databases as possible, `jobs` at a time.
    fn restore_all(&self, plan: &Plan, client: &Client, jobs: u8) -> Result<(), Failure> {
        let total = plan.databases.len();
        let style = progress_style("restoring [{bar:24}] {pos}/{len} databases {elapsed}");
        let bar = ProgressBar::new(total as u64).with_style(style);
        let (next, done, failed) =
            (AtomicUsize::new(0), AtomicUsize::new(0), Mutex::new(Vec::new()));
        let work = |client: Client| {
            while let Some(database) = plan.databases.get(next.fetch_add(1, Ordering::Relaxed)) {
                let (name, result) = (&database.name, self.restore(&client, database));
                let count = done.fetch_add(1, Ordering::Relaxed) + 1;
                bar.inc(1);
                match result {
                    Ok(()) if std::io::stderr().is_terminal() => {}
                    Ok(()) => eprintln!("[{count}/{total}] restored {name}"),
                    Err(failure) => {
                        bar.suspend(|| eprintln!("[{count}/{total}] {name} failed: {failure}"));
                        failed.lock().into_iter().for_each(|mut failed| failed.push(name.as_str()));
                    }
                }
            }
        };
        std::thread::scope(|scope| {
            for client in (0..jobs).map(|_| client.with_own_connections()) {
                scope.spawn(|| work(client));
            }
        });
        bar.finish_and_clear();
        let failed = failed.into_inner().unwrap_or_else(|poisoned| poisoned.into_inner());
        failed.first().map_or(Ok(()), |first| {
            Err(Failure::Refused(format!(
                "{} of {total} databases were not restored, and the cluster accepts no writes yet. \
                 Run the command again to continue, or add --skip {first} to finish without that one",
                failed.len()
            )))
        })
    }

    fn restore(&self, client: &Client, database: &DatabasePlan) -> Result<(), Failure> {
        let name = &database.name;
        if self.existing.contains(name) {
            if is_restored(client, name)? {
                return Ok(());
            }
            db::remove(client, name)?;
        }
        let mut files = new_database::Files::new();
        for ShardPlan { history, target } in &database.shards {
            let shard = &history.timeline.shard;
            // The open file outlives it, so nothing is left if the process is killed later.
            let dir = working_dir(None)?;
            let (file, point) = self.reader.restore_for_upload(history, *target, dir.path())?;
            if let Some(warning) = clock_warning(point) {
                eprintln!("warning: {name}/{shard}: {warning}");
            }
            files.insert(shard.clone(), DatabaseFile::open(&file)?);
        }
        new_database::create_quietly(client, name, database.creation(), files).map(drop)
    }
}

/// Whether an earlier run has restored a database. Someone else may have created an empty one, with
/// other settings, and the node may not have noticed yet that the run was killed.
fn is_restored(client: &Client, database: &str) -> Result<bool, Failure> {
    let view: DatabaseView = client.get(&format!("/db/{database}"))?;
    if view.loading {
        return Ok(false);
    }
    for shard in view.shards.keys() {
        if has_schema(client, database, shard)? {
            return Ok(true);
        }
    }
    Ok(false)
}

fn has_schema(client: &Client, database: &str, shard: &str) -> Result<bool, Failure> {
    let body = json!({
        "sql": "SELECT 1 FROM sqlite_schema LIMIT 1",
        "consistency": "linearizable",
        "timeout_ms": QUERY_TIMEOUT_SECONDS * 1000,
    });
    let path = format!("/db/{database}/query?shard={shard}");
    let response: Value = client.sql(&path, &body, QUERY_TIMEOUT_SECONDS)?;
    Ok(response.pointer("/results/0/rows/0").is_some())
}
