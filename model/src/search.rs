//! Runs the checker on a world and collects the result.

use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use stateright::{Checker, HasDiscoveries, Model as _, Path};

use crate::cluster::{Cluster, Step};
use crate::laws::{Broken, Mark};
use crate::state::State;

/// Interval between progress reports.
const TELL_EVERY: Duration = Duration::from_secs(10);

/// Options for a search.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Search {
    /// Whether to search breadth first instead of depth first. With one thread this finds the
    /// shortest path to a violation, but it keeps all states of one depth in memory.
    pub breadth_first: bool,
    /// The number of threads.
    pub threads: NonZeroUsize,
    /// Stop after generating this many states; `None` for no limit.
    pub states_max: Option<NonZeroUsize>,
}

impl Default for Search {
    fn default() -> Self {
        Self { breadth_first: true, threads: NonZeroUsize::MIN, states_max: None }
    }
}

/// The result of a search.
#[derive(Clone, Debug)]
pub struct Outcome {
    /// The number of states generated, including duplicates.
    pub generated: usize,
    /// The number of distinct states.
    pub unique: usize,
    /// The length of the longest path explored.
    pub depth: usize,
    /// The duration of the search.
    pub took: Duration,
    /// Whether the whole state space was explored.
    pub complete: bool,
    /// The violation with the shortest path, and that path.
    pub broken: Option<(Broken, Vec<Step>)>,
    /// Expected coverage marks that were not reached.
    pub missed: Vec<Mark>,
}

impl Outcome {
    /// Whether no invariant was violated and all expected marks were reached.
    #[must_use]
    pub fn is_good(&self) -> bool {
        self.broken.is_none() && self.missed.is_empty()
    }
}

/// Searches a world until an invariant is violated or the search ends. `tell` is called
/// periodically with the numbers of generated and distinct states.
///
/// # Panics
/// If a checker thread panics.
#[must_use]
pub fn search(cluster: Cluster, how: Search, tell: impl FnMut(usize, usize)) -> Outcome {
    let mut checker = cluster.checker().threads(how.threads.get());
    checker = checker.finish_when(HasDiscoveries::AnyFailures);
    if let Some(states) = how.states_max {
        checker = checker.target_state_count(states.get());
    }
    if how.breadth_first {
        finish(checker.spawn_bfs(), how, tell)
    } else {
        finish(checker.spawn_dfs(), how, tell)
    }
}

fn finish(
    mut checker: impl Checker<Cluster>,
    how: Search,
    mut tell: impl FnMut(usize, usize),
) -> Outcome {
    let started = Instant::now();
    let mut told = started;
    let threads = checker.handles();
    while threads.iter().any(|thread| !thread.is_finished()) {
        std::thread::sleep(Duration::from_millis(20));
        if told.elapsed() >= TELL_EVERY {
            told = Instant::now();
            tell(checker.state_count(), checker.unique_state_count());
        }
    }
    let took = started.elapsed();
    for thread in threads {
        assert!(thread.join().is_ok(), "a checker thread panicked");
    }
    let generated = checker.state_count();
    let mut broken: Vec<_> = checker.discoveries().into_values().filter_map(told_of).collect();
    broken.sort_by_key(|(_, steps)| steps.len());
    let broken = broken.into_iter().next();
    let stopped = how.states_max.is_some_and(|max| generated >= max.get());
    Outcome {
        generated,
        unique: checker.unique_state_count(),
        depth: checker.max_depth().saturating_sub(1),
        took,
        complete: broken.is_none() && !stopped,
        broken,
        missed: checker.model().missed(),
    }
}

/// The violation at the end of a path, if any, with the path's transitions.
fn told_of(path: Path<State, Step>) -> Option<(Broken, Vec<Step>)> {
    let broken = path.last_state().broken.as_deref().cloned()?;
    Some((broken, path.into_actions()))
}
