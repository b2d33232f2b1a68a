//! The `schedule` and `shrink` subcommands, which save a run as a case file and minimize a failing
//! run.

use std::fmt;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::Args;

use crate::plan::words::Words;
use crate::plan::{Case, Profile, ScheduledAction};
use crate::shrink::{ShrinkBudget, as_test, shrink};

/// A seed or a case file.
#[derive(Clone, Debug, Args)]
#[group(required = true, multiple = false)]
struct Source {
    /// Seed of the run.
    #[arg(long)]
    seed: Option<u64>,
    /// Case file written by `schedule` or `shrink`. It may be edited by hand.
    #[arg(long)]
    case: Option<PathBuf>,
}

/// Selects a run, by seed and profile or by case file.
#[derive(Clone, Debug, Args)]
pub(super) struct RunSelector {
    #[command(flatten)]
    source: Source,
    /// Fault profile: crash, partition, disk, churn, placement, client, transaction, dense, repair,
    /// liveness, failover, upgrade or swarm.
    #[arg(long, default_value = "swarm", conflicts_with = "case")]
    profile: Profile,
}

/// Formats the selection as command-line arguments.
impl fmt::Display for RunSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let seed = self.source.seed.unwrap_or_default();
        match (&self.source.case, self.profile) {
            (Some(path), _) => write!(f, "--case {}", path.display()),
            (None, Profile::Swarm) => write!(f, "--seed {seed}"),
            (None, other) => write!(f, "--seed {seed} --profile {other}"),
        }
    }
}

impl RunSelector {
    /// Loads or generates the selected case. The error is a message for the user.
    pub(super) fn case(&self) -> Result<Case, String> {
        match (&self.source.case, self.source.seed) {
            (Some(path), _) => {
                let text = std::fs::read_to_string(path)
                    .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
                Case::parse(&text)
                    .map_err(|error| format!("invalid case file {}: {error}", path.display()))
            }
            (None, Some(seed)) => Ok(Case::of(seed, self.profile)),
            (None, None) => Err("specify --seed or --case".to_owned()),
        }
    }
}

pub(super) fn write(path: &Path, text: &str) -> Result<(), String> {
    std::fs::write(path, text).map_err(|error| format!("cannot write {}: {error}", path.display()))
}

/// Print a seed's faults and operator requests as a case that can be edited and replayed.
#[derive(Clone, Debug, Args)]
pub(super) struct Schedule {
    /// Seed of the run.
    #[arg(long)]
    seed: u64,
    /// Fault profile: crash, partition, disk, churn, placement, client, transaction, dense, repair,
    /// liveness, failover, upgrade or swarm.
    #[arg(long, default_value = "swarm")]
    profile: Profile,
    /// Write the case to this file instead of standard output.
    #[arg(long)]
    out: Option<PathBuf>,
}

impl Schedule {
    pub(super) fn run(&self) -> Result<(), String> {
        let text = Case::of(self.seed, self.profile).to_json() + "\n";
        match &self.out {
            Some(path) => write(path, &text)?,
            None => super::print(format_args!("{text}")),
        }
        Ok(())
    }
}

/// Minimize a failing run by removing everything that the failure does not depend on.
#[derive(Clone, Debug, Args)]
pub(super) struct Shrink {
    #[command(flatten)]
    selector: RunSelector,
    /// Write the smallest failing case to this JSON file.
    #[arg(long)]
    out: Option<PathBuf>,
    /// Time limit in seconds. When it expires, the smallest case so far is reported.
    #[arg(long, default_value_t = 600)]
    seconds: u64,
    /// Number of parallel runs (default: the number of cores).
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
}

impl Shrink {
    pub(super) fn run(&self) -> Result<(), String> {
        let case = self.selector.case()?;
        let jobs = self.jobs.or(std::thread::available_parallelism().ok());
        let jobs = jobs.unwrap_or(NonZeroUsize::MIN);
        let budget = ShrinkBudget { jobs, time: Duration::from_secs(self.seconds) };
        let describe = |case: &Case| {
            let hosts = case.plan().starting().count();
            format!("{} scheduled actions, {hosts} hosts", case.schedule.len())
        };
        eprintln!("seed {}: {}", case.seed, describe(&case));
        let shrunk = shrink(case, budget, &mut |case, runs| {
            eprintln!("after {runs} runs: {}", describe(case));
        })?;
        let (case, violation) = (&shrunk.case, &shrunk.violation);
        say!("{violation}");
        say!("{} are left after {} runs", describe(case), shrunk.runs);
        if shrunk.stopped {
            say!(
                "time limit of {} s reached; a smaller case may exist (raise --seconds)",
                self.seconds
            );
        }
        for (name, value) in &case.small_limits {
            say!("  {name} is {value}");
        }
        let mut sorted: Vec<&ScheduledAction> = case.schedule.iter().collect();
        sorted.sort_by_key(|scheduled| scheduled.at);
        let hosts = case.plan().hosts;
        for ScheduledAction { at, action } in sorted {
            say!("  at {} ms: {}", at / 1_000_000, Words(&hosts).action(action));
        }
        if let Some(path) = &self.out {
            write(path, &(case.to_json() + "\n"))?;
            say!("replay: quorate-sim run --case {} --verbose", path.display());
        }
        say!("\n{}", as_test(case, violation));
        Ok(())
    }
}
