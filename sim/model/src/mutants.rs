//! The `mutants` subcommand, which verifies that the checker finds deliberate bugs. Requires `--cfg
//! quorate_faults`.

use std::num::NonZeroUsize;
use std::process::ExitCode;

use clap::Args;
use quorate_core::{Fault, set_fault};
use quorate_model::{Cluster, SearchOptions, SearchReport, World, search};

/// Enable each deliberate Raft bug in turn and search a world that exposes it.
#[derive(Debug, Args)]
pub(crate) struct Mutants {
    /// Check only this fault.
    #[arg(long)]
    fault: Option<Fault>,
    /// Print the transitions that lead to each violation.
    #[arg(long)]
    paths: bool,
    /// Stop searching for a fault after generating this many states.
    #[arg(long, default_value = "6000000")]
    states_max: NonZeroUsize,
}

/// The faults that Raft alone can expose, each with the world to search.
const FAULTS: [(Fault, &str); 8] = [
    (Fault::SendBeforePersist, "contention"),
    (Fault::CommitOldTerm, "diverged"),
    (Fault::SingleStepChange, "two-removal"),
    (Fault::TieBreakAtOddSizes, "contention"),
    (Fault::LearnerCounted, "learner"),
    (Fault::VoteForgotten, "vote"),
    (Fault::MembershipNotReverted, "removal"),
    (Fault::DeltaFromDivergedHistory, "diverged"),
];

impl Mutants {
    pub(crate) fn run(&self) -> ExitCode {
        // Failed assertions are expected here and appear in the table, so suppress panic output.
        std::panic::set_hook(Box::new(|_| {}));
        if let Some(only) = self.fault.filter(|only| FAULTS.iter().all(|(fault, _)| fault != only))
        {
            let supported: Vec<&str> = FAULTS.iter().map(|(fault, _)| fault.name()).collect();
            eprintln!(
                "fault '{}' is outside the model's scope; expected one of: {}",
                only.name(),
                supported.join(", ")
            );
            return ExitCode::from(2);
        }
        let mut missed = 0;
        println!(
            "{:<28} {:<14} {:>9} {:>6} {:>8}  invariant",
            "fault", "world", "unique", "steps", "seconds"
        );
        for (fault, world) in FAULTS {
            if self.fault.is_some_and(|only| only != fault) {
                continue;
            }
            let Some(world) = World::named(world) else { continue };
            set_fault(Some(fault));
            let options =
                SearchOptions { states_max: Some(self.states_max), ..SearchOptions::default() };
            let outcome = search(Cluster::new(world), options, |_, _| {});
            // The search replays paths to report them, so the fault must stay enabled until it
            // returns.
            set_fault(None);
            missed += u32::from(outcome.violation.is_none());
            self.print_result(fault.name(), world, &outcome);
        }
        if missed == 0 { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    fn print_result(&self, name: &str, world: &World, outcome: &SearchReport) {
        let seconds = outcome.elapsed.as_secs_f64();
        let (invariant, steps) = match &outcome.violation {
            Some((violation, steps)) => (violation.invariant.name(), steps.len()),
            None => ("NOT FOUND", 0),
        };
        let unique = outcome.unique;
        println!(
            "{name:<28} {:<14} {unique:>9} {steps:>6} {seconds:>8.1}  {invariant}",
            world.name
        );
        if self.paths {
            print!("{}", outcome.problems());
        }
    }
}
