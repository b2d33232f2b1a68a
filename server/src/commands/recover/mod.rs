//! `quorate recover` and `quorate db recover`: show the plan that a node makes, and have it carried out.
//! They differ only in that the first may replace the cluster.

mod backup;
mod text;

use std::time::{Duration, Instant};

use clap::Args;
use quorate_node::recovery::{RecoveryPlan, RecoveryRequest, ShardPlan, Source};
use quorate_service::api::admin::Change;

use self::backup::Backup;
use super::backups::StoreArgs;
use super::warn_if_pending;
use crate::api_client::Client;
use crate::args::Target;
use crate::exit::Failure;
use crate::output::print;

const PLAN_PATH: &str = "/admin/recovery/plan";
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long the survivors may take to restart and find each other.
const RESTART_TIMEOUT: Duration = Duration::from_secs(120);

/// Arguments of `quorate recover`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate recover --unsafe                                        show what is kept and lost
  quorate recover --unsafe --stopped db2,db3 --confirm 1a2b3c4d   recover

Use this only if the cluster has lost its quorum permanently. Leave ALL remaining servers running,
including those that report DAMAGED, and run it once, through any of them. They become a new cluster
with the newest configuration that any of them has. Each shard without a quorum continues from its
best copy, or from the continuous backup if that ends later. Writes that only the missing servers
held are lost. If the command is interrupted, run it again.")]
pub(crate) struct Recover {
    /// First eight digits of the cluster ID, as printed by a run without this flag
    #[arg(long, value_name = "CLUSTER")]
    confirm: Option<String>,
    #[command(flatten)]
    common: RecoveryArgs,
}

/// The arguments of both commands.
#[derive(Args, Debug)]
pub(crate) struct RecoveryArgs {
    /// Accept that acknowledged writes may be lost. Without it, only the plan is shown
    // The plan ends with the flags to add, which include this one although it may be there already.
    #[arg(long = "unsafe", overrides_with = "accept_unsafe")]
    accept_unsafe: bool,
    /// Confirm that these servers, which the plan lists as missing, are stopped
    #[arg(long, value_name = "SERVERS", value_delimiter = ',')]
    stopped: Vec<String>,
    #[command(flatten)]
    store: StoreArgs,
    /// Do not read the continuous backup, although it may hold later writes than the copies
    #[arg(long, conflicts_with = "from")]
    ignore_backup: bool,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &Recover) -> Result<(), Failure> {
    let request = RecoveryRequest { may_replace_cluster: true, ..RecoveryRequest::default() };
    recover(&args.common, request, args.confirm.as_deref())
}

pub(super) fn run_for_shards(args: &RecoveryArgs, shards: &[String]) -> Result<(), Failure> {
    let shards = shards.iter().cloned().collect();
    recover(args, RecoveryRequest { shards, ..RecoveryRequest::default() }, None)
}

fn recover(
    args: &RecoveryArgs,
    mut request: RecoveryRequest,
    confirm: Option<&str>,
) -> Result<(), Failure> {
    let client = Client::find(&args.target)?;
    let mut plan: RecoveryPlan = client.post(PLAN_PATH, &request)?;
    if plan.cluster.is_none() && plan.shards.is_empty() {
        return Err(Failure::refused(match plan.starting {
            0 => "there is nothing to recover, because no quorum is lost; see `quorate status`",
            _ => "an earlier recovery is still starting its shards; see `quorate status`",
        }));
    }
    let backup = Backup::list(args, &plan)?;
    if let Some(backup) = &backup {
        request.backups = backup.ends();
        plan = client.post(PLAN_PATH, &request)?;
    }
    print(&text::describe(&plan))?;
    check_confirmation(args, &plan, confirm)?;
    // A missing key or a damaged object must show before anything has changed.
    let files = backup.map(|backup| backup.download(&plan)).transpose()?.unwrap_or_default();
    let stopped = args.stopped.iter().cloned().collect();
    let approval = RecoveryRequest { approved: Some(plan.id), stopped, ..request.clone() };
    let _: Change = client.post("/admin/recovery", &approval)?;
    eprintln!(
        "the recovery has begun; waiting for its shards to start. `quorate status` shows any obstacle"
    );
    await_start(&client, &RecoveryRequest { may_replace_cluster: false, ..request }, &plan)?;
    for file in files {
        warn_if_pending(&file.restore(&client)?.pending);
    }
    print(&text::outcome(&plan))
}

fn check_confirmation(
    args: &RecoveryArgs,
    plan: &RecoveryPlan,
    confirm: Option<&str>,
) -> Result<(), Failure> {
    let (mut flags, mut is_confirmed) = (vec!["--unsafe".to_owned()], args.accept_unsafe);
    let mut condition = "To carry this plan out";
    if !plan.missing.is_empty() {
        condition = "Make sure that the missing servers are stopped, and not only cut off. Then";
        flags.push(format!("--stopped {}", Vec::from_iter(plan.missing.iter().cloned()).join(",")));
        is_confirmed &= plan.missing.iter().all(|name| args.stopped.contains(name));
    }
    if let Some(cluster) = &plan.cluster {
        let id = format!("{:.8}", cluster.id);
        is_confirmed &= confirm.is_some_and(|given| given.eq_ignore_ascii_case(&id));
        flags.push(format!("--confirm {id}"));
    }
    let flags = flags.join(" ");
    let advice = format!("nothing was changed. {condition} run the command again with: {flags}");
    is_confirmed.then_some(()).ok_or(Failure::Usage(advice))
}

/// Waits until every shard that `plan` continues from a copy has started. That has no time limit,
/// because each file is duplicated.
fn await_start(
    client: &Client,
    request: &RecoveryRequest,
    plan: &RecoveryPlan,
) -> Result<(), Failure> {
    let should_start = |shard: &&ShardPlan| {
        let planned = plan.shards.iter().find(|it| it.log == shard.log);
        planned.is_some_and(|it| matches!(it.source, Source::Copy(_)))
    };
    let mut deadline = Instant::now() + RESTART_TIMEOUT;
    loop {
        let problem = match client.post::<RecoveryPlan>(PLAN_PATH, request) {
            Ok(now) => match now.shards.iter().find(should_start) {
                Some(shard) => {
                    // Only a server that is restarting is worth waiting for.
                    if plan.cluster.is_none() || shard.missing.is_empty() {
                        deadline = Instant::now();
                    }
                    format!("{} has not started", text::name(shard))
                }
                None if now.starting == 0 => return Ok(()),
                None => {
                    deadline = Instant::now() + RESTART_TIMEOUT;
                    String::new()
                }
            },
            Err(failure) => failure.to_string(),
        };
        if Instant::now() >= deadline {
            return Err(Failure::OutcomeUnknown(format!(
                "the recovery has begun but is not complete: {problem}. The copies that it still \
                 needs have been kept; see `quorate status`, and run the command again"
            )));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}
