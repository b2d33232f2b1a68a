//! The result of a run: its report and any invariant violation.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// An invariant that a run has violated, with the details.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
#[error("{invariant}: {detail}")]
pub struct Violation {
    /// The invariant's stable name, by which failures are grouped.
    pub invariant: String,
    /// A description of the violation, with the nodes and values involved.
    pub detail: String,
}

impl Violation {
    /// Creates a violation of `invariant`.
    pub fn new(invariant: &str, detail: impl Into<String>) -> Self {
        Self { invariant: invariant.to_owned(), detail: detail.into() }
    }
}

/// The result of an invariant check.
pub type CheckResult = Result<(), Violation>;

/// Fails with a violation of `invariant` unless it `holds`.
pub fn ensure(holds: bool, invariant: &str, detail: impl FnOnce() -> String) -> CheckResult {
    if holds { Ok(()) } else { Err(Violation::new(invariant, detail())) }
}

/// Asserts that a check reports a violation of `invariant`.
#[cfg(test)]
#[track_caller]
pub(crate) fn assert_violates(result: CheckResult, invariant: &str) {
    assert_eq!(result.expect_err("the history is invalid").invariant, invariant);
}

/// The report of a run, which ends early at the first violation.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// The seed of the run.
    pub seed: u64,
    /// The number of events processed.
    pub events: u64,
    /// The simulated duration in milliseconds.
    pub simulated_ms: u64,
    /// The hash of every event and every random draw.
    pub hash: u64,
    /// The first violation, if there was one.
    pub violation: Option<Violation>,
    /// The simulated time of the violation, in nanoseconds.
    pub violated_at: u64,
    /// The time from the end of faults to convergence, in milliseconds.
    pub converged_ms: Option<u64>,
    /// The first fault that exceeded the budget, if one did.
    pub budget_exceeded_by: Option<String>,
    /// Whether the run ended with every cluster healthy. A clean run within its budget does.
    pub is_healthy: bool,
    /// Whether a client has written to a database.
    pub has_database: bool,
    /// The event counters. A campaign in which one stays at zero has a coverage gap.
    pub counts: BTreeMap<String, u64>,
    /// How often each of core's coverage marks ([`quorate_node::marks`]) was reached.
    #[serde(default)]
    pub marks: BTreeMap<String, u64>,
}

impl Report {
    /// Whether the run violated no invariant.
    pub fn is_clean(&self) -> bool {
        self.violation.is_none()
    }
}
