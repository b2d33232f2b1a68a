//! `quorate sync`: brings a node's copies of a database up to date and shows the progress.

use std::thread;
use std::time::{Duration, Instant};

use clap::Args;
use indicatif::{MultiProgress, ProgressBar};
use quorate_node::ResyncStatus;
use quorate_node::SyncMethod;
use quorate_service::api::copy_status::CopyStatusView;
use quorate_service::api::maintenance::{SyncBody, SyncStarted};
use quorate_service::api::view::StatusView;

use crate::api_client::{Client, segment};
use crate::args::{Target, parse_database_name};
use crate::exit::Failure;
use crate::output::terminal::progress_style;
use crate::output::{print, print_json};

/// Template of the progress bar.
pub(super) const PROGRESS_TEMPLATE: &str =
    "{prefix} [{bar:30}] {bytes}/{total_bytes} {bytes_per_sec} {msg}";
/// The longest interval between progress requests. A short sync is polled more often.
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);
/// Delay before the progress bar explains why a sync has not started.
const STALL_NOTICE_DELAY: Duration = Duration::from_secs(10);

/// Arguments of `quorate sync`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate sync demo                        fetch missing data, even if autoSync is off
  quorate sync demo --full                 fetch a snapshot from another server
  quorate sync world --shard client_usa --full --force

The existing copy keeps serving until the new one is complete, and is then moved to
backup/databases in the node's data directory. A healthy copy is never replaced by one that lacks
its durable entries: with --force, the node looks for a sufficiently up-to-date donor for 30
seconds, not counting time queued behind other transfers. If there is no such donor or not enough
disk space, the existing copy is kept and the command fails with the reason.

A readable copy is compared before it is replaced, which requires the shard to have an owner. It
gives way only to an equal copy, or if the majority contradicts it.")]
pub(crate) struct SyncArgs {
    /// DB or DB/SHARD
    database: String,
    /// Sync only this shard
    #[arg(long, value_name = "SHARD")]
    shard: Option<String>,
    /// Do a full sync even if replaying the log would be enough
    #[arg(long)]
    full: bool,
    /// With --full: replace the copy even if it is ONLINE and up to date
    #[arg(long, requires = "full")]
    force: bool,
    /// Return without waiting for the sync to finish
    #[arg(long)]
    no_wait: bool,
    /// Seconds to wait; the sync continues in the background after that
    #[arg(long, value_name = "SECONDS", default_value_t = 86_400)]
    timeout: u64,
    /// Print JSON
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &SyncArgs) -> Result<(), Failure> {
    let (database, shard) = parse_database_name(&args.database)?;
    let client = Client::find(args.target.one_node()?)?;
    let shard = shard.or(args.shard.as_deref());
    let query = shard.map(|shard| format!("?shard={}", segment(shard))).unwrap_or_default();
    let body = SyncBody { full: args.full, force: args.force };
    let started: Vec<SyncStarted> = client.post(&format!("/db/{database}/sync{query}"), &body)?;
    if !args.json {
        print(&format_started(database, &started))?;
    }
    if args.no_wait {
        return if args.json { print_json(&started) } else { Ok(()) };
    }
    let awaited: Vec<&SyncStarted> = started.iter().filter(|sync| is_awaited(sync.start)).collect();
    let copies_after = wait_for_sync(&client, database, &awaited, args)?;
    if args.json { print_json(&copies_after) } else { Ok(()) }
}

fn is_awaited(start: SyncMethod) -> bool {
    // A copy that is up to date may not be ONLINE yet.
    !matches!(start, SyncMethod::NobodyElse | SyncMethod::Offline | SyncMethod::NotHere)
}

fn format_started(database: &str, started: &[SyncStarted]) -> String {
    let mut text = String::new();
    for SyncStarted { shard, start } in started {
        let state = match start {
            SyncMethod::UpToDate => {
                "is up to date (use --full --force to replace it anyway)".into()
            }
            SyncMethod::Delta { from, to } => {
                format!("is catching up from the log: {from} of {to} entries")
            }
            SyncMethod::Full { .. } => "is starting a full sync from another server".to_owned(),
            SyncMethod::Asked => "has been requested (autoSync is off)".to_owned(),
            SyncMethod::NobodyElse => {
                "is unchanged: no other reachable server has a complete copy".to_owned()
            }
            SyncMethod::Offline => {
                "is OFFLINE by operator request; run `quorate server set-online` to enable it"
                    .to_owned()
            }
            SyncMethod::NotHere => "is not placed on this server".to_owned(),
        };
        text += &format!("{database}/{shard} {state}\n");
    }
    text
}

/// State of the sync of one copy.
#[derive(PartialEq, Debug)]
enum SyncOutcome {
    /// The sync has neither finished nor failed yet.
    Pending,
    /// The requested copy is complete and online.
    Done,
    /// The copy will not be replaced, for this reason.
    Failed(String),
}

/// Determines the state of a sync. During a forced full sync the old copy stays complete and
/// online, so only the generation shows whether it has been replaced.
fn outcome(start: SyncMethod, copy: &CopyStatusView) -> SyncOutcome {
    let is_complete = copy.state == "whole";
    let is_live = |old| copy.generation == Some(old);
    match start {
        SyncMethod::Full { replaces: Some(old) } if is_live(old) => match &copy.order {
            Some(ResyncStatus::Failed(why)) => SyncOutcome::Failed(why.clone()),
            None if is_complete => {
                SyncOutcome::Failed("the node restarted and lost the sync request".to_owned())
            }
            Some(ResyncStatus::Stands) | None => SyncOutcome::Pending,
        },
        SyncMethod::Delta { to, .. } if copy.lsn < to => SyncOutcome::Pending,
        _ if is_complete && copy.status == "ONLINE" => SyncOutcome::Done,
        _ => SyncOutcome::Pending,
    }
}

/// Shows progress until every awaited copy is complete and online.
fn wait_for_sync(
    client: &Client,
    database: &str,
    awaited: &[&SyncStarted],
    args: &SyncArgs,
) -> Result<Vec<CopyStatusView>, Failure> {
    let me = client.get::<StatusView>("/status")?.name;
    let progress_bars = MultiProgress::new();
    let bar = |shard: &str| {
        let bar =
            progress_bars.add(ProgressBar::new(0).with_style(progress_style(PROGRESS_TEMPLATE)));
        bar.set_prefix(format!("{database}/{shard}"));
        bar
    };
    let bars: Vec<ProgressBar> = awaited.iter().map(|sync| bar(&sync.shard)).collect();
    let started = Instant::now();
    let deadline = started + Duration::from_secs(args.timeout);
    loop {
        let copies: Vec<CopyStatusView> = client.get(&format!("/db/{database}/copies"))?;
        let (mut pending, mut failed) = (0, Vec::new());
        for (sync, bar) in awaited.iter().zip(&bars) {
            let is_own = |copy: &&CopyStatusView| copy.server == me && copy.shard == sync.shard;
            let Some(copy) = copies.iter().find(is_own) else { continue };
            let message = match outcome(sync.start, copy) {
                SyncOutcome::Pending => {
                    pending += 1;
                    update_bar(bar, copy);
                    continue;
                }
                SyncOutcome::Done => format!("complete and ONLINE at entry {}", copy.lsn),
                SyncOutcome::Failed(why) => {
                    failed.push(format!("{database}/{} was not replaced: {why}", sync.shard));
                    "not replaced".to_owned()
                }
            };
            bar.set_style(progress_style("{prefix} {msg}"));
            bar.finish_with_message(message);
        }
        if pending == 0 && !failed.is_empty() {
            return Err(Failure::Refused(failed.join("; ")));
        }
        if pending == 0 {
            let is_local = |copy: &CopyStatusView| copy.server == me;
            return Ok(copies.into_iter().filter(is_local).collect());
        }
        if Instant::now() >= deadline {
            bars.iter().for_each(ProgressBar::abandon);
            return Err(Failure::OutcomeUnknown(format!(
                "timed out after {} seconds with {pending} of {} copies incomplete; the sync \
                 continues in the background. See `quorate status`",
                args.timeout,
                awaited.len()
            )));
        }
        thread::sleep((started.elapsed() / 20).clamp(POLL_INTERVAL_MAX / 25, POLL_INTERVAL_MAX));
    }
}

fn update_bar(bar: &ProgressBar, copy: &CopyStatusView) {
    match (&copy.progress, &copy.lacks) {
        (Some(progress), _) if progress.total > 0 => {
            bar.set_length(progress.total);
            bar.set_position(progress.done);
            let eta = progress.seconds_left.map(|s| format!(", {s} s left")).unwrap_or_default();
            bar.set_message(format!("from {}{eta}", progress.donor));
        }
        (Some(progress), _) => {
            bar.set_message(format!("{} is preparing a snapshot", progress.donor));
        }
        (None, Some(why)) if bar.elapsed() >= STALL_NOTICE_DELAY => {
            bar.set_message(format!("waiting for a donor: {why}"));
        }
        (None, None) if copy.order == Some(ResyncStatus::Stands) => {
            bar.set_message("queued or waiting for a donor");
        }
        _ => bar.set_message(format!("at entry {}", copy.lsn)),
    }
    bar.tick();
}
