//! The results of a campaign, saved as JSON so that an interrupted campaign can resume.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::ops::Range;
use std::path::Path;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::outcome::{Report, Violation};
use crate::plan::Profile;
use crate::plan::clock::millis;

/// A seed that failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Failure {
    pub(super) seed: u64,
    pub(super) invariant: String,
    pub(super) detail: String,
}

/// The aggregated reports of a campaign.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Summary {
    pub(super) seeds: Range<u64>,
    pub(super) shard: (u64, u64),
    pub(super) twice: bool,
    #[serde(default)]
    pub(super) profile: Profile,
    /// Completed seed ranges, sorted and disjoint.
    done: Vec<Range<u64>>,
    runs: u64,
    events: u64,
    simulated_ms: u64,
    /// CPU time summed over all cores.
    #[serde(default)]
    processor_ms: u64,
    converged_ms_max: u64,
    /// The seed that took longest to converge.
    #[serde(default)]
    slowest: u64,
    /// The number of runs that had a database and stayed within the fault budget.
    within_budget: u64,
    /// The number of runs that exceeded the budget, by the first fault that did.
    beyond_budget: BTreeMap<String, u64>,
    counts: BTreeMap<String, u64>,
    /// How often each of core's coverage marks was reached.
    #[serde(default)]
    marks: BTreeMap<String, u64>,
    pub(super) failures: Vec<Failure>,
    #[serde(skip)]
    saved: Option<Instant>,
}

impl Summary {
    pub(super) fn new(seeds: Range<u64>, shard: (u64, u64), twice: bool, profile: Profile) -> Self {
        Self { seeds, shard, twice, profile, ..Self::default() }
    }

    pub(super) fn is_same_campaign(&self, other: &Self) -> bool {
        let key =
            |summary: &Self| (summary.seeds.clone(), summary.shard, summary.twice, summary.profile);
        key(self) == key(other)
    }

    pub(super) fn add(&mut self, report: &Report) {
        self.runs += 1;
        self.events += report.events;
        self.simulated_ms += report.simulated_ms;
        let converged_ms = report.converged_ms.unwrap_or(0);
        if converged_ms > self.converged_ms_max {
            (self.converged_ms_max, self.slowest) = (converged_ms, report.seed);
        }
        match &report.budget_exceeded_by {
            Some(cause) => *self.beyond_budget.entry(cause.clone()).or_insert(0) += 1,
            None => self.within_budget += u64::from(report.has_database),
        }
        for (totals, added) in
            [(&mut self.counts, &report.counts), (&mut self.marks, &report.marks)]
        {
            for (name, count) in added {
                *totals.entry(name.clone()).or_insert(0) += count;
            }
        }
        if let Some(Violation { invariant, detail }) = report.violation.clone() {
            self.failures.push(Failure { seed: report.seed, invariant, detail });
        }
    }

    pub(super) fn add_cpu_time(&mut self, processor: Duration) {
        self.processor_ms += millis(processor);
    }

    pub(super) fn mark_done(&mut self, seeds: &Range<u64>) {
        self.done.push(seeds.clone());
        self.done.sort_by_key(|range| range.start);
        let mut merged: Vec<Range<u64>> = Vec::new();
        for range in self.done.drain(..) {
            match merged.last_mut() {
                Some(last) if last.end >= range.start => last.end = last.end.max(range.end),
                _ => merged.push(range),
            }
        }
        self.done = merged;
    }

    pub(super) fn has_done(&self, seeds: &Range<u64>) -> bool {
        self.done.iter().any(|range| range.start <= seeds.start && seeds.end <= range.end)
    }

    pub(super) fn is_save_due(&self, every: Duration) -> bool {
        self.saved.is_none_or(|at| at.elapsed() >= every)
    }

    pub(super) fn load(path: &Path) -> Result<Self, String> {
        let text = std::fs::read_to_string(path)
            .map_err(|error| format!("cannot read {}: {error}", path.display()))?;
        serde_json::from_str(&text)
            .map_err(|error| format!("invalid campaign summary {}: {error}", path.display()))
    }

    /// Writes a temporary file and renames it, so that killing the campaign cannot leave a partial
    /// summary.
    pub(super) fn save(&self, path: &Path) -> Result<(), String> {
        let temporary = path.with_extension("part");
        let text = serde_json::to_string_pretty(self).map_err(|error| error.to_string())?;
        let written =
            std::fs::write(&temporary, text).and_then(|()| std::fs::rename(&temporary, path));
        written.map_err(|error| format!("cannot write {}: {error}", path.display()))
    }

    pub(super) fn mark_saved(&mut self) {
        self.saved = Some(Instant::now());
    }

    /// The counters that are still zero, once there are at least `runs` runs, and the marks never
    /// reached, once there are at least `runs_to_marks`.
    pub(super) fn uncovered(&self, runs: u64, runs_to_marks: u64) -> Vec<&str> {
        let mut due = Vec::new();
        if self.runs >= runs {
            // Only the profile `liveness` judges requests.
            due.extend(self.counts.iter().filter(|(name, _)| *name != "requests-judged"));
        }
        if self.runs >= runs_to_marks {
            due.extend(&self.marks);
        }
        let uncovered = due.into_iter().filter(|(_, count)| **count == 0);
        uncovered.map(|(name, _)| name.as_str()).collect()
    }

    /// Formats the summary for the terminal.
    pub(super) fn to_text(&self, elapsed: Duration) -> String {
        let mut text = String::new();
        let seconds = self.simulated_ms / 1_000;
        let _infallible = writeln!(
            text,
            "{} runs of seeds {:?}, {} events, {seconds} simulated seconds, in {} s and {:.2} \
             core-hours; slowest to converge: seed {} after {} ms",
            self.runs,
            self.seeds,
            self.events,
            elapsed.as_secs(),
            Duration::from_millis(self.processor_ms).as_secs_f64() / 3_600.0,
            self.slowest,
            self.converged_ms_max
        );
        let _infallible = writeln!(
            text,
            "{} runs had a database and stayed within the fault budget",
            self.within_budget
        );
        for (cause, runs) in &self.beyond_budget {
            let _infallible = writeln!(text, "  {runs} exceeded it by {cause}");
        }
        let list = |(name, count): (&String, &u64)| format!("{name} {count}");
        let counts: Vec<String> = self.counts.iter().map(list).collect();
        let _infallible = writeln!(text, "{}", counts.join(", "));
        let marks: Vec<String> = self.marks.iter().map(list).collect();
        let _infallible = writeln!(text, "coverage marks: {}", marks.join(", "));
        let mut kinds: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
        for failure in &self.failures {
            kinds.entry(&failure.invariant).or_default().push(failure.seed);
        }
        for (invariant, seeds) in &kinds {
            let first: Vec<u64> = seeds.iter().copied().take(12).collect();
            let _infallible =
                writeln!(text, "FAILED {invariant}: {} seeds, {first:?}", seeds.len());
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reports_uncovered_events_only_in_long_campaigns() {
        let mut summary = Summary::new(0..2, (1, 1), false, Profile::Swarm);
        let counts = [("rare".to_owned(), 0), ("usual".to_owned(), 1)].into();
        let marks = [("reached".to_owned(), 1), ("missed".to_owned(), 0)].into();
        let report = Report { counts, marks, ..Report::default() };
        summary.add(&report);
        assert!(summary.uncovered(2, 3).is_empty(), "the campaign is too short");
        summary.add(&report);
        assert_eq!(summary.uncovered(2, 3), ["rare"]);
        summary.add(&report);
        assert_eq!(summary.uncovered(2, 3), ["rare", "missed"]);
    }

    #[test]
    fn saved_summary_keeps_completed_seeds() {
        let mut summary = Summary::new(0..100, (1, 1), true, Profile::Swarm);
        for range in [32..64, 0..32, 96..100] {
            summary.mark_done(&range);
        }
        assert_eq!(summary.done, [0..64, 96..100]);
        let text = serde_json::to_string(&summary).expect("serializes");
        let loaded: Summary = serde_json::from_str(&text).expect("deserializes");
        assert!(loaded.is_same_campaign(&summary));
        assert!(
            loaded.has_done(&(0..64)) && loaded.has_done(&(97..98)) && !loaded.has_done(&(60..70))
        );
    }
}
