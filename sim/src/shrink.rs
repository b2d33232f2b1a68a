//! Minimizes a failing run. The shrinker removes small limits, scheduled actions, hosts, clients
//! and random faults, in that order, and repeats until nothing more can be removed.
//!
//! The schedule is minimized with *ddmin* (Zeller and Hildebrandt, *Simplifying and isolating
//! failure-inducing input*, 2002). Any removal changes later random draws, so a smaller case is a
//! different run. It is accepted if it violates the same invariant within twice as many events as
//! the original. Without that limit, the candidates that pass would take most of the time.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use crate::plan::{Case, RANDOM_FAULTS};
use crate::run::run_plan_within;
use crate::{Options, Violation, run_plan};

/// The result of shrinking.
#[derive(Clone, Debug)]
pub(crate) struct ShrinkResult {
    /// The smallest failing case found.
    pub case: Case,
    /// The violation that it produces.
    pub violation: Violation,
    /// The number of runs performed.
    pub runs: u64,
    /// Whether the time limit expired, so that the case may not be minimal.
    pub stopped: bool,
}

/// The time and threads available for shrinking.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShrinkBudget {
    /// The number of parallel runs.
    pub jobs: NonZeroUsize,
    /// The time after which no new run is started.
    pub time: Duration,
}

struct Shrinker<'a> {
    budget: ShrinkBudget,
    deadline: Instant,
    events_max: u64,
    runs: u64,
    best: Case,
    violation: Violation,
    on_progress: &'a mut dyn FnMut(&Case, u64),
}

/// Shrinks a case. `on_progress` is called with each smaller case and the number of runs so far.
///
/// # Errors
/// Returns a message if the case does not fail.
pub(crate) fn shrink(
    case: Case,
    budget: ShrinkBudget,
    on_progress: &mut dyn FnMut(&Case, u64),
) -> Result<ShrinkResult, String> {
    let (report, _) = run_plan(case.plan(), Options::default());
    let Some(violation) = report.violation else {
        return Err(format!("nothing to shrink: seed {} violates no invariant", case.seed));
    };
    let deadline = Instant::now() + budget.time;
    let events_max = 2 * report.events;
    let mut shrinker =
        Shrinker { budget, deadline, events_max, runs: 1, best: case, violation, on_progress };
    // Actions after the violation cannot have caused it.
    let at = report.violated_at;
    let mut truncated = shrinker.best.clone();
    truncated.schedule.retain(|scheduled| scheduled.at <= at);
    shrinker.accept_first_failing(vec![truncated]);
    loop {
        let size = size(&shrinker.best);
        shrinker.shrink_small_limits();
        shrinker.shrink_schedule();
        shrinker.shrink_hosts();
        shrinker.shrink_clients();
        shrinker.shrink_random_faults();
        if size == self::size(&shrinker.best) || shrinker.is_out_of_time() {
            break;
        }
    }
    let stopped = shrinker.is_out_of_time();
    let Shrinker { best, violation, runs, .. } = shrinker;
    Ok(ShrinkResult { case: best, violation, runs, stopped })
}

/// A signature of the case's size, used to detect progress.
fn size(case: &Case) -> [usize; 6] {
    let left_out = [&case.without_hosts, &case.without_clients, &case.without_apps];
    let [hosts, clients, apps] = left_out.map(BTreeSet::len);
    [case.schedule.len(), hosts, clients, apps, case.without.len(), case.small_limits.len()]
}

impl Shrinker<'_> {
    fn is_out_of_time(&self) -> bool {
        Instant::now() >= self.deadline
    }

    /// Adopts the first candidate that violates the same invariant. Returns whether there was one.
    fn accept_first_failing(&mut self, candidates: Vec<Case>) -> bool {
        let events_max = self.events_max;
        let violation_of = |case: &Case| run_plan_within(case.plan(), events_max).violation;
        for batch in candidates.chunks(self.budget.jobs.get()) {
            if self.is_out_of_time() {
                return false;
            }
            self.runs += batch.len() as u64;
            let outcome: Vec<Option<Violation>> = std::thread::scope(|scope| {
                let runs: Vec<_> =
                    batch.iter().map(|case| scope.spawn(|| violation_of(case))).collect();
                runs.into_iter().map(|run| run.join().unwrap_or_default()).collect()
            });
            let same = |(index, outcome): (usize, Option<Violation>)| {
                outcome.filter(|f| f.invariant == self.violation.invariant).map(|f| (index, f))
            };
            if let Some((index, violation)) = outcome.into_iter().enumerate().find_map(same) {
                self.best = batch[index].clone();
                self.violation = violation;
                (self.on_progress)(&self.best, self.runs);
                return true;
            }
        }
        false
    }

    /// Minimizes the schedule with *ddmin*, removing ever smaller chunks.
    fn shrink_schedule(&mut self) {
        let mut parts = 2;
        while self.best.schedule.len() > 1 && !self.is_out_of_time() {
            let len = self.best.schedule.len();
            let size = len.div_ceil(parts);
            let without = |from: usize| {
                let mut case = self.best.clone();
                case.schedule.drain(from..(from + size).min(len));
                case
            };
            let candidates = (0..len).step_by(size).map(without).collect();
            if self.accept_first_failing(candidates) {
                parts = (parts - 1).max(2);
            } else if size == 1 {
                break;
            } else {
                parts = (parts * 2).min(len);
            }
        }
        if self.best.schedule.len() == 1 {
            self.accept_first_failing(vec![Case { schedule: Vec::new(), ..self.best.clone() }]);
        }
    }

    /// Removes items one at a time for as long as the case keeps failing.
    fn shrink_one_by_one<T>(&mut self, items: &[T], leave_out: impl Fn(&mut Case, &T) -> bool) {
        loop {
            let candidates = items.iter().filter_map(|item| {
                let mut case = self.best.clone();
                leave_out(&mut case, item).then_some(case)
            });
            let candidates: Vec<Case> = candidates.collect();
            if !self.accept_first_failing(candidates) {
                return;
            }
        }
    }

    /// Restores the limits' usual values: all at once, then in ever smaller groups.
    fn shrink_small_limits(&mut self) {
        let mut size = self.best.small_limits.len();
        while size > 0 {
            let names: Vec<String> = self.best.small_limits.keys().cloned().collect();
            for group in names.chunks(size) {
                let mut case = self.best.clone();
                case.small_limits.retain(|name, _| !group.contains(name));
                self.accept_first_failing(vec![case]);
            }
            size /= 2;
        }
    }

    fn shrink_hosts(&mut self) {
        let plan = self.best.plan();
        let indexes: Vec<usize> = plan.starting().map(|host| host.index).collect();
        self.shrink_one_by_one(&indexes, |case, index| case.without_hosts.insert(*index));
    }

    fn shrink_clients(&mut self) {
        let plan = self.best.profile.plan(self.best.seed);
        let (clients, apps) = (plan.clients().len(), plan.apps().len());
        let mut stripped = self.best.clone();
        stripped.without_clients.extend(0..clients);
        stripped.without_apps.extend(0..apps);
        if size(&stripped) == size(&self.best) || self.accept_first_failing(vec![stripped]) {
            return;
        }
        let indexes: Vec<usize> = (0..apps).collect();
        self.shrink_one_by_one(&indexes, |case, index| case.without_apps.insert(*index));
        let indexes: Vec<usize> = (0..clients).collect();
        self.shrink_one_by_one(&indexes, |case, index| case.without_clients.insert(*index));
    }

    fn shrink_random_faults(&mut self) {
        let names = RANDOM_FAULTS.map(|(name, _)| name);
        let mut stripped = self.best.clone();
        stripped.without.extend(names.map(str::to_owned));
        if size(&stripped) == size(&self.best) || self.accept_first_failing(vec![stripped]) {
            return;
        }
        self.shrink_one_by_one(&names, |case, name| case.without.insert((*name).to_owned()));
    }
}

/// Formats the case as a Rust test that fails until the bug is fixed.
pub(crate) fn as_test(case: &Case, violation: &Violation) -> String {
    let invariant = violation.invariant.replace(|c: char| !c.is_ascii_alphanumeric(), "_");
    format!(
        "/// {}\n#[test]\nfn seed_{}_{invariant}() {{\n    let case = r#\"{}\"#;\n    let case = \
         quorate_sim::plan::Case::parse(case).expect(\"a case of this version\");\n    let \
         (report, _) = quorate_sim::run_plan(case.plan(), quorate_sim::Options::default());\n    \
         assert!(report.is_clean(), \"{{:?}}\", report.violation);\n}}\n",
        violation.to_string().replace('\n', " "),
        case.seed,
        case.to_json()
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Profile;

    const BUDGET: ShrinkBudget = ShrinkBudget {
        jobs: NonZeroUsize::new(2).expect("not zero"),
        time: Duration::from_secs(60),
    };

    #[test]
    fn passing_run_cannot_be_shrunk() {
        let message = shrink(Case::of(3, Profile::Swarm), BUDGET, &mut |_, _| {}).unwrap_err();
        assert!(message.contains("seed 3"), "{message}");
    }

    #[test]
    fn printed_test_contains_the_case() {
        let case = Case { schedule: Vec::new(), ..Case::of(3, Profile::Crash) };
        let text = as_test(&case, &Violation::new("two-leaders", "in\nterm 3"));
        assert!(text.starts_with("/// two-leaders: in term 3\n#[test]\nfn seed_3_two_leaders() {"));
        let json = text.split("r#\"").nth(1).and_then(|rest| rest.split("\"#").next());
        let read = Case::parse(json.expect("the test contains a case")).expect("the case parses");
        assert_eq!((read.seed, read.profile), (3, Profile::Crash));
    }
}
