//! The `bench` subcommand, which measures the simulator's speed.

use std::process::ExitCode;
use std::time::Instant;

use clap::Args;

use crate::plan::Plan;
use crate::{Options, run_plan};

/// Measure the simulator's speed on a run without faults.
#[derive(Debug, Args)]
pub(super) struct Bench {
    /// The number of nodes in the simulated cluster.
    #[arg(long, default_value_t = 5)]
    nodes: usize,
    /// Simulated duration in seconds.
    #[arg(long, default_value_t = 2_000)]
    seconds: u64,
    /// Add a database and three clients (about 30 requests per second by default).
    #[arg(long)]
    databases: bool,
    /// Mean interval between a client's requests, in milliseconds.
    #[arg(long, value_name = "MS", default_value_t = 100, requires = "databases")]
    every: u64,
    /// Number of runs. The best is reported (default: 3).
    #[arg(long)]
    runs: Option<u32>,
}

impl Bench {
    pub(super) fn run(&self) -> ExitCode {
        let mut best = 0;
        for seed in 0..u64::from(self.runs.unwrap_or(3).max(1)) {
            let mut plan = Plan::fault_free(seed, self.nodes.clamp(1, 16), self.seconds * 1_000);
            if self.databases {
                plan = plan.with_database();
                let clients = plan.databases.iter_mut().flat_map(|plan| &mut plan.clients);
                clients.for_each(|client| client.every_ms = self.every.max(1));
            }
            let started = Instant::now();
            let (report, _) = run_plan(plan, Options::default());
            let micros = u64::try_from(started.elapsed().as_micros()).unwrap_or(u64::MAX).max(1);
            if let Some(violation) = &report.violation {
                say!("fault-free run failed: {violation}");
                return ExitCode::FAILURE;
            }
            let pace = report.simulated_ms * 1_000 / micros;
            let events = report.events * 1_000_000 / micros;
            say!(
                "{} nodes: {} simulated seconds in {} ms: {pace} simulated seconds and {events} \
                 events per second, {} transactions",
                self.nodes,
                report.simulated_ms / 1_000,
                micros / 1_000,
                report.counts.get("requests-done").copied().unwrap_or(0)
            );
            best = best.max(pace);
        }
        say!("best: {best} simulated seconds per second");
        ExitCode::SUCCESS
    }
}
