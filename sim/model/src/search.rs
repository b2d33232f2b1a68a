//! Runs the checker on a world and collects the result.

use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use stateright::{Checker, HasDiscoveries, Model as _, Path};

use crate::cluster::{Cluster, Transition};
use crate::invariants::{Mark, Violation};
use crate::state::State;

/// Interval between progress reports.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Options for a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SearchOptions {
    /// Whether to search breadth first instead of depth first. With one thread this finds the
    /// shortest path to a violation, but it keeps all states of one depth in memory.
    pub breadth_first: bool,
    /// The number of threads.
    pub threads: NonZeroUsize,
    /// Stop after generating this many states; `None` for no limit.
    pub states_max: Option<NonZeroUsize>,
}

impl Default for SearchOptions {
    fn default() -> Self {
        Self { breadth_first: true, threads: NonZeroUsize::MIN, states_max: None }
    }
}

/// The result of a search.
#[derive(Clone, Debug)]
pub struct SearchReport {
    /// The number of states generated, including duplicates.
    pub generated: usize,
    /// The number of distinct states.
    pub unique: usize,
    /// The length of the longest path explored.
    pub depth: usize,
    /// The duration of the search.
    pub elapsed: Duration,
    /// Whether the whole state space was explored.
    pub complete: bool,
    /// The violation with the shortest path, and that path.
    pub violation: Option<(Violation, Vec<Transition>)>,
    /// Expected coverage marks that were not reached.
    pub missed: Vec<Mark>,
}

impl SearchReport {
    /// Whether no invariant was violated and all expected marks were reached.
    pub fn passed(&self) -> bool {
        self.violation.is_none() && self.missed.is_empty()
    }
}

/// Searches a world until an invariant is violated or the search ends. `on_progress` is called
/// periodically with the numbers of generated and distinct states.
///
/// # Panics
/// If a checker thread panics.
pub fn search(
    cluster: Cluster,
    options: SearchOptions,
    on_progress: impl FnMut(usize, usize),
) -> SearchReport {
    let mut checker = cluster.checker().threads(options.threads.get());
    checker = checker.finish_when(HasDiscoveries::AnyFailures);
    if let Some(states) = options.states_max {
        checker = checker.target_state_count(states.get());
    }
    if options.breadth_first {
        finish(checker.spawn_bfs(), options, on_progress)
    } else {
        finish(checker.spawn_dfs(), options, on_progress)
    }
}

fn finish(
    mut checker: impl Checker<Cluster>,
    options: SearchOptions,
    mut on_progress: impl FnMut(usize, usize),
) -> SearchReport {
    let started = Instant::now();
    let mut last_report = started;
    let threads = checker.handles();
    while threads.iter().any(|thread| !thread.is_finished()) {
        std::thread::sleep(Duration::from_millis(20));
        if last_report.elapsed() >= PROGRESS_INTERVAL {
            last_report = Instant::now();
            on_progress(checker.state_count(), checker.unique_state_count());
        }
    }
    let elapsed = started.elapsed();
    for thread in threads {
        assert!(thread.join().is_ok(), "a checker thread panicked");
    }
    let generated = checker.state_count();
    let mut violation: Vec<_> =
        checker.discoveries().into_values().filter_map(violation_of).collect();
    violation.sort_by_key(|(_, steps)| steps.len());
    let violation = violation.into_iter().next();
    let stopped = options.states_max.is_some_and(|max| generated >= max.get());
    SearchReport {
        generated,
        unique: checker.unique_state_count(),
        depth: checker.max_depth().saturating_sub(1),
        elapsed,
        complete: violation.is_none() && !stopped,
        violation,
        missed: checker.model().missed(),
    }
}

/// The violation at the end of a path, if any, with the path's transitions.
fn violation_of(path: Path<State, Transition>) -> Option<(Violation, Vec<Transition>)> {
    let violation = path.last_state().violation.as_deref().cloned()?;
    Some((violation, path.into_actions()))
}
