//! The `explore` subcommand, which branches runs at rare states.
//!
//! A *branch* replays a run up to a coverage mark and continues with other faults and other random
//! numbers. Only runs that reach a new pair of marks are branched, at the mark that the fewest runs
//! have reached.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

use crate::plan::hash::mix;
use crate::plan::{Case, Profile};
use crate::trace::Trace;
use crate::{Options, Report, run_plan};

/// Search from rare states.
#[derive(Debug, Args)]
pub(super) struct Explore {
    /// Range of seeds to start from, `A..B`, excluding B.
    #[arg(long, value_parser = super::campaign::seeds)]
    seeds: Range<u64>,
    /// Fault profile of those seeds.
    #[arg(long, default_value = "swarm")]
    profile: Profile,
    /// Number of branches of each run that reaches a new pair of coverage marks. A branch is such a
    /// run too, so the first seeds can lead to a hundred runs each.
    #[arg(long, default_value_t = 4)]
    branches: u64,
    /// Write the first failing run to this case file.
    #[arg(long, default_value = "case.json")]
    out: PathBuf,
}

/// The coverage marks of the runs so far.
#[derive(Debug, Default)]
struct Coverage {
    /// The number of runs that have reached each mark.
    runs: BTreeMap<&'static str, u64>,
    pairs: BTreeSet<[&'static str; 2]>,
}

impl Coverage {
    /// Adds a run that first reached each mark at the given time. If that makes a new pair, returns
    /// the time of its rarest mark within `period`.
    fn add(&mut self, reached: &[(&'static str, u64)], period: Range<u64>) -> Option<u64> {
        let known = self.pairs.len();
        for (index, (mark, _)) in reached.iter().enumerate() {
            *self.runs.entry(mark).or_default() += 1;
            let pair = |(other, _): &(&'static str, u64)| [*mark.min(other), *mark.max(other)];
            self.pairs.extend(reached[..index].iter().map(pair));
        }
        let candidates = reached.iter().filter(|(_, at)| period.contains(at));
        let (_, at) = candidates.min_by_key(|(mark, _)| self.runs[mark])?;
        (self.pairs.len() > known).then_some(*at)
    }
}

impl Explore {
    pub(super) fn run(&self) -> Result<ExitCode, String> {
        let (mut coverage, mut branches) = (Coverage::default(), 0);
        for seed in self.seeds.clone() {
            // Each case with the time at which it leaves its parent.
            let mut due = vec![(Case::of(seed, self.profile), 0)];
            while let Some((case, since)) = due.pop() {
                let plan = case.plan();
                let period = since..plan.faults_until;
                let (report, trace) = run_plan(plan, Options { trace: Trace::marks() });
                if !report.is_clean() {
                    return self.report_failure(&case, &report);
                }
                let Some(at) = coverage.add(trace.first_reached(), period) else { continue };
                for _ in 0..self.branches {
                    branches += 1;
                    due.push((case.branch(at, mix(report.hash, branches)), at + 1));
                }
            }
            let (marks, pairs) = (coverage.runs.len(), coverage.pairs.len());
            say!("after seed {seed}: {branches} branches, {marks} marks, {pairs} pairs of marks");
        }
        Ok(ExitCode::SUCCESS)
    }

    fn report_failure(&self, case: &Case, report: &Report) -> Result<ExitCode, String> {
        say!("{}", super::single::line(report));
        super::shrink::write(&self.out, &(case.to_json() + "\n"))?;
        say!("replay: quorate-sim run --case {} --verbose", self.out.display());
        Ok(ExitCode::FAILURE)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_with_a_new_pair_is_branched_at_its_rarest_mark() {
        let mut coverage = Coverage::default();
        assert_eq!(coverage.add(&[("usual", 1), ("other", 2)], 0..9), Some(1));
        assert_eq!(coverage.add(&[("other", 1), ("usual", 2)], 0..9), None);
        assert_eq!(coverage.add(&[("usual", 1), ("rare", 5), ("late", 9)], 0..9), Some(5));
    }

    #[test]
    fn branch_shares_the_past_of_its_parent_but_not_its_future() {
        let run = |case: &Case| {
            let (report, trace) = run_plan(case.plan(), Options { trace: Trace::marks() });
            assert!(report.is_clean(), "{:?}", report.violation);
            (report.hash, trace.first_reached().to_vec())
        };
        let parent = Case::of(1, Profile::Dense);
        let (hash, reached) = run(&parent);
        let shared = &reached[..reached.len() / 2];
        let branch = parent.branch(shared.last().expect("the run reaches marks").1, 99);
        let (other_hash, other) = run(&Case::parse(&branch.to_json()).expect("a case"));
        assert!(other.starts_with(shared) && other_hash != hash, "{reached:?}, {other:?}");
    }
}
