//! The command line, which runs one seed in this process or many in processes of their own.

mod counts;
mod damage;
mod disk;
mod inspection;
mod log_store;
mod os;
mod sql;
mod tier;
mod volume;

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;

use clap::{Args, Parser};
use quorate_sim::cli::{parse_seeds, result_line};
use quorate_sim::plan::{Case, Profile};
use quorate_sim::storage::Tier as _;
use quorate_sim::trace::Trace;
use quorate_sim::{Options, Report, Violation, run_plan_on, say};

use self::tier::FileTier;

#[global_allocator]
static ALLOCATOR: quorate_system::Allocator = quorate_system::Allocator;

/// Deterministic simulator that runs Quorate nodes on SQLite and the log store, with faults in their
/// files.
#[derive(Debug, Parser)]
#[command(name = "quorate-sim-storage", version)]
enum Arguments {
    /// Run one seed and print the result.
    Run(Run),
    /// Run many seeds, each in a process of its own. Exit with status 1 if one fails.
    Campaign(Campaign),
}

#[derive(Debug, Args)]
struct Run {
    /// Seed of the run.
    #[arg(long, required_unless_present = "case")]
    seed: Option<u64>,
    /// Fault profile, as for `quorate-sim`.
    #[arg(long, default_value = "swarm")]
    profile: Profile,
    /// Case file written by `quorate-sim schedule`. It may be edited by hand.
    #[arg(long, conflicts_with_all = ["seed", "profile"])]
    case: Option<PathBuf>,
    /// Print every event of the run as it happens.
    #[arg(long, short)]
    verbose: bool,
    /// Print the report as JSON.
    #[arg(long)]
    json: bool,
}

#[derive(Debug, Args)]
struct Campaign {
    /// Range of seeds, `A..B`, excluding B.
    #[arg(long, value_parser = parse_seeds)]
    seeds: Range<u64>,
    /// Fault profile, as for `quorate-sim`.
    #[arg(long, default_value = "swarm")]
    profile: Profile,
    /// Number of parallel runs (default: the number of cores).
    #[arg(long)]
    jobs: Option<usize>,
    /// Run every seed twice and check that all events are identical.
    #[arg(long)]
    twice: bool,
    /// Continue after a failure.
    #[arg(long)]
    keep_going: bool,
}

pub(crate) fn main() -> ExitCode {
    let is_clean = match Arguments::parse() {
        Arguments::Run(run) => run.run(),
        Arguments::Campaign(campaign) => Ok(campaign.run()),
    };
    match is_clean {
        Ok(is_clean) => ExitCode::from(u8::from(!is_clean)),
        Err(problem) => {
            eprintln!("{problem}");
            ExitCode::from(2)
        }
    }
}

impl Run {
    fn run(&self) -> Result<bool, String> {
        let case = match &self.case {
            Some(path) => std::fs::read_to_string(path)
                .map_err(|error| error.to_string())
                .and_then(|text| Case::parse(&text))
                .map_err(|error| format!("cannot use {}: {error}", path.display()))?,
            None => Case::of(self.seed.unwrap_or_default(), self.profile),
        };
        let plan = case.plan();
        if self.case.is_some() && !case.schedule.iter().all(|due| FileTier.supports(&due.action)) {
            eprintln!("skipping the case's damaged values, which only quorate-sim can inject");
        }
        let trace = if self.verbose { Trace::print(false) } else { Trace::default() };
        let simulation = os::Simulation::start(plan.seed)
            .map_err(|error| format!("cannot create a temporary directory: {error}"))?;
        let (mut report, _) = run_plan_on(&FileTier, plan, Options { trace });
        drop(simulation);
        report.counts.extend(counts::take());
        match self.json {
            true => say!("{}", serde_json::to_string(&report).map_err(|it| it.to_string())?),
            false => say!("{}", result_line(&report)),
        }
        Ok(report.is_clean())
    }
}

impl Campaign {
    fn run(&self) -> bool {
        let state = Mutex::new((self.seeds.clone(), Vec::<Report>::new()));
        let lock = || state.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let next_seed = || {
            let (seeds, reports) = &mut *lock();
            let seed = seeds.next()?;
            (self.keep_going || reports.iter().all(Report::is_clean)).then_some(seed)
        };
        std::thread::scope(|scope| {
            for _ in 0..self.jobs.unwrap_or_else(quorate_system::cores).max(1) {
                scope.spawn(|| {
                    while let Some(seed) = next_seed() {
                        let report = self.run_seed(seed);
                        if !report.is_clean() {
                            say!("{}", result_line(&report));
                        }
                        lock().1.push(report);
                    }
                });
            }
        });
        self.summarize(&lock().1)
    }

    fn run_seed(&self, seed: u64) -> Report {
        let mut report = self.spawn(seed);
        if self.twice && report.is_clean() && self.spawn(seed).hash != report.hash {
            let detail = format!("two runs of seed {seed} differ");
            report.violation = Some(Violation::new("not-deterministic", detail));
        }
        report
    }

    fn spawn(&self, seed: u64) -> Report {
        let output = Command::new("/proc/self/exe")
            .args([
                "run",
                "--json",
                &format!("--seed={seed}"),
                &format!("--profile={}", self.profile),
            ])
            .stderr(Stdio::inherit())
            .output();
        let report = output.map_err(|error| error.to_string()).and_then(|output| {
            serde_json::from_slice(&output.stdout).map_err(|_| output.status.to_string())
        });
        report.unwrap_or_else(|reason| Report {
            seed,
            violation: Some(Violation::new("no-report", reason)),
            ..Report::default()
        })
    }

    /// Prints the totals, and returns whether all runs were clean.
    fn summarize(&self, reports: &[Report]) -> bool {
        let mut totals = BTreeMap::<&str, u64>::new();
        for (name, count) in reports.iter().flat_map(|report| &report.counts) {
            *totals.entry(name).or_default() += count;
        }
        let events: u64 = reports.iter().map(|report| report.events).sum();
        say!("{} runs of seeds {:?}, {events} events", reports.len(), self.seeds);
        let totals = totals.iter().filter(|(_, count)| **count > 0);
        say!("{}", Vec::from_iter(totals.map(|(name, n)| format!("{name} {n}"))).join(", "));
        let mut failures = BTreeMap::<&str, Vec<u64>>::new();
        for (violation, seed) in
            reports.iter().filter_map(|it| Some((it.violation.as_ref()?, it.seed)))
        {
            failures.entry(&violation.invariant).or_default().push(seed);
        }
        for (invariant, seeds) in &failures {
            say!("FAILED {invariant}: {} seeds, {seeds:?}", seeds.len());
        }
        let Some(seed) = failures.values().flatten().min() else { return true };
        say!("replay: quorate-sim-storage run --seed {seed} --profile {} -v", self.profile);
        false
    }
}
