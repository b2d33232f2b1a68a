//! The `mutants` subcommand: mutation testing that shows the simulator detects deliberate bugs in
//! core. Requires a build with `--cfg quorate_faults`.

use std::ops::Range;
use std::process::ExitCode;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use clap::Args;
use quorate_core::{Fault, set_fault};

use super::campaign::seeds;
use crate::{Options, run};

/// Enable each deliberate bug in core and search for a seed that detects it.
#[derive(Debug, Args)]
pub(super) struct Mutants {
    /// Range of seeds to try.
    #[arg(long, value_parser = seeds, default_value = "0..5000")]
    seeds: Range<u64>,
    /// Test only this deliberate bug.
    #[arg(long)]
    fault: Option<Fault>,
    /// Number of parallel runs (default: the number of cores).
    #[arg(long)]
    jobs: Option<usize>,
}

/// The seed and invariant that detected a deliberate bug.
struct Detection {
    seed: u64,
    tried: u64,
    invariant: String,
}

impl Mutants {
    pub(super) fn run(&self) -> ExitCode {
        let mut missed = 0;
        println!("{:<28} {:>8} {:>8} {:>8}  invariant", "fault", "seed", "seeds", "seconds");
        for (fault, name) in Fault::ALL {
            if self.fault.is_some_and(|only| only != fault) {
                continue;
            }
            let started = Instant::now();
            let seconds = |started: Instant| started.elapsed().as_millis() as f64 / 1_000.0;
            match self.find(fault) {
                Some(found) => println!(
                    "{name:<28} {:>8} {:>8} {:>8.1}  {}",
                    found.seed,
                    found.tried,
                    seconds(started),
                    found.invariant
                ),
                None => {
                    missed += 1;
                    let tried = self.seeds.end - self.seeds.start;
                    println!(
                        "{name:<28} {:>8} {tried:>8} {:>8.1}  NOT FOUND",
                        "-",
                        seconds(started)
                    );
                }
            }
            set_fault(None);
        }
        if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    /// The first seed that fails with the fault and does not fail without it.
    fn find(&self, fault: Fault) -> Option<Detection> {
        let mut from = self.seeds.start;
        loop {
            set_fault(Some(fault));
            let seed = self.first_failing_seed(from)?;
            let violation = run(seed, Options::default()).0.violation;
            set_fault(None);
            if run(seed, Options::default()).0.is_clean() {
                let tried = seed - self.seeds.start + 1;
                let not_reproducible = "failure did not reproduce".to_owned();
                let invariant = violation.map_or(not_reproducible, |violation| violation.invariant);
                return Some(Detection { seed, tried, invariant });
            }
            from = seed + 1;
        }
    }

    /// The first seed from `from` on that fails.
    fn first_failing_seed(&self, from: u64) -> Option<u64> {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let jobs = self.jobs.unwrap_or(cores).max(1);
        let next = AtomicU64::new(from);
        let first = AtomicU64::new(u64::MAX);
        std::thread::scope(|scope| {
            for _ in 0..jobs {
                scope.spawn(|| {
                    loop {
                        let seed = next.fetch_add(1, Ordering::Relaxed);
                        if seed >= self.seeds.end || seed > first.load(Ordering::Relaxed) {
                            return;
                        }
                        if !run(seed, Options::default()).0.is_clean() {
                            first.fetch_min(seed, Ordering::Relaxed);
                        }
                    }
                });
            }
        });
        let seed = first.into_inner();
        (seed < u64::MAX).then_some(seed)
    }
}
