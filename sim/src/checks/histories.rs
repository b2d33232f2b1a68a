//! Checks that the register histories observed by clients are linearizable.
//!
//! This check ignores logs and positions, so it is independent of the position-based check in
//! `workloads`. It uses the Wing-Gong-Lowe search from `todc-utils`, whose cost grows with the
//! number of concurrent operations. Clients therefore move to a new register once a history reaches
//! a size limit. An operation with an unknown outcome stays open until the end, so that it can be
//! ordered last if it never took effect.

use std::collections::BTreeMap;

use quorate_core::{ClusterId, LogId};
use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

use crate::outcome::Violation;

/// The maximum number of operations on one register that are in flight or have an unknown outcome.
const OPEN_MAX: usize = 6;

/// An operation on a register.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Did {
    /// Reads the value.
    Read,
    /// Writes a value.
    Set(i64),
    /// Compare-and-swap, with the expected and the new value.
    Swap(i64, i64),
}

/// The outcome of an operation as seen by the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The operation was applied. For a swap, whether the comparison succeeded is unknown.
    Done,
    /// A read returned this value.
    Held(Option<i64>),
    /// A swap was executed, and this tells whether the comparison succeeded.
    Swapped(bool),
    /// The operation was definitely not applied.
    Nothing,
    /// The operation may or may not have been applied.
    Unknown,
}

/// Identifies a shard across clusters.
type Of = (ClusterId, LogId);

#[derive(Clone, Debug)]
struct Call {
    by: usize,
    did: Did,
    began: u64,
    ended: Option<(u64, Outcome)>,
}

#[derive(Clone, Debug, Default)]
struct Register {
    calls: Vec<Call>,
    /// The shards that replied to operations on this register.
    of: Vec<Of>,
}

/// The histories of all registers.
#[derive(Clone, Debug, Default)]
pub struct Histories {
    registers: BTreeMap<i64, Register>,
    /// A logical clock that orders calls and responses.
    last: u64,
}

/// An operation with its result, in the form that the checker takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Step {
    Read(Option<i64>),
    Set(i64),
    /// The expected value, the new value, and whether the comparison succeeded, if known.
    Swap(i64, i64, Option<bool>),
}

struct Cell;

impl Specification for Cell {
    type State = Option<i64>;
    type Operation = Step;

    fn init() -> Self::State {
        None
    }

    fn apply(step: &Step, held: &Self::State) -> (bool, Self::State) {
        match *step {
            Step::Read(value) => (value == *held, *held),
            Step::Set(value) => (true, Some(value)),
            Step::Swap(old, new, told) => {
                let fits = *held == Some(old);
                let after = if fits { Some(new) } else { *held };
                (told.is_none_or(|told| told == fits), after)
            }
        }
    }
}

impl Register {
    fn open(&self) -> usize {
        let open = |call: &&Call| matches!(call.ended, None | Some((_, Outcome::Unknown)));
        self.calls.iter().filter(open).count()
    }

    /// Converts the history for the checker. Open operations complete after all others.
    fn actions(&self) -> Vec<(usize, Action<Step>)> {
        let mut timed = Vec::new();
        for (process, call) in self.calls.iter().enumerate() {
            let (ended, outcome) = call.ended.unwrap_or((u64::MAX, Outcome::Unknown));
            let (ended, step) = match (call.did, outcome) {
                (_, Outcome::Nothing) | (Did::Read, Outcome::Unknown) => continue,
                (Did::Read, Outcome::Held(value)) => (ended, Step::Read(value)),
                (Did::Set(value), Outcome::Unknown) => (u64::MAX, Step::Set(value)),
                (Did::Set(value), _) => (ended, Step::Set(value)),
                (Did::Swap(old, new), Outcome::Swapped(done)) => {
                    (ended, Step::Swap(old, new, Some(done)))
                }
                (Did::Swap(old, new), Outcome::Unknown) => (u64::MAX, Step::Swap(old, new, None)),
                (Did::Swap(old, new), _) => (ended, Step::Swap(old, new, None)),
                (Did::Read, _) => continue,
            };
            timed.push((call.began, process, Action::Call(step)));
            timed.push((ended, process, Action::Response(step)));
        }
        timed.sort_by_key(|(at, process, _)| (*at, *process));
        timed.into_iter().map(|(_, process, action)| (process, action)).collect()
    }

    fn is_linearizable(&self) -> bool {
        let actions = self.actions();
        actions.is_empty() || WGLChecker::<Cell>::is_linearizable(History::from_actions(actions))
    }
}

impl Histories {
    /// Whether a register's history has reached its limit, so that clients should use another
    /// register.
    #[must_use]
    pub fn is_full(&self, key: i64, most: usize) -> bool {
        let register = self.registers.get(&key);
        register.is_some_and(|held| held.calls.len() >= most || held.open() >= OPEN_MAX)
    }

    /// Records the start of an operation and returns its number.
    pub fn begins(&mut self, key: i64, by: usize, did: Did) -> u64 {
        self.last += 1;
        let register = self.registers.entry(key).or_default();
        register.calls.push(Call { by, did, began: self.last, ended: None });
        register.calls.len() as u64 - 1
    }

    /// Records the outcome of an operation and the shard that replied.
    pub fn ends(&mut self, key: i64, number: u64, outcome: Outcome, of: Option<Of>) {
        self.last += 1;
        let Some(register) = self.registers.get_mut(&key) else { return };
        let place = usize::try_from(number).unwrap_or(usize::MAX);
        if let Some(call) = register.calls.get_mut(place) {
            call.ended = Some((self.last, outcome));
        }
        let told = !matches!(outcome, Outcome::Nothing | Outcome::Unknown);
        if let Some(of) = of.filter(|of| told && !register.of.contains(of)) {
            register.of.push(of);
        }
    }

    /// Checks all histories, except those that span several shards of the same name or whose shard
    /// was restored. Returns how many were checked and how many were skipped.
    ///
    /// # Errors
    /// `not-linearizable`, with the offending history.
    pub fn judge(&self, replaced: impl Fn(Of) -> bool) -> Result<(u64, u64), Violation> {
        let (mut judged, mut skipped) = (0, 0);
        for (key, register) in &self.registers {
            if register.of.len() > 1 || register.of.iter().any(|of| replaced(*of)) {
                skipped += 1;
                continue;
            }
            judged += 1;
            if !register.is_linearizable() {
                let call = |call: &Call| {
                    let Call { by, did, began, ended } = call;
                    let ended =
                        ended.map_or("..".to_owned(), |(at, what)| format!("{at} {what:?}"));
                    format!("client {by} {did:?} {began}-{ended}")
                };
                let calls: Vec<String> = register.calls.iter().map(call).collect();
                let detail = format!("register {key}: {}", calls.join("; "));
                return Err(Violation::new("not-linearizable", detail));
            }
        }
        Ok((judged, skipped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a sequential history. An operation without an outcome stays open.
    fn verdict(steps: &[(Did, Option<Outcome>)]) -> bool {
        let mut histories = Histories::default();
        for (did, outcome) in steps {
            let number = histories.begins(1, 0, *did);
            if let Some(outcome) = outcome {
                histories.ends(1, number, *outcome, None);
            }
        }
        histories.judge(|_| false).is_ok()
    }

    #[test]
    fn detects_stale_read() {
        let set = |value| (Did::Set(value), Some(Outcome::Done));
        let held = |value| (Did::Read, Some(Outcome::Held(value)));
        assert!(verdict(&[held(None), set(1), held(Some(1)), set(2), held(Some(2))]));
        assert!(!verdict(&[set(1), set(2), held(Some(1))]));
        assert!(!verdict(&[set(1), held(None)]));
    }

    #[test]
    fn unknown_write_may_apply_at_any_time_but_at_most_once() {
        let set = (Did::Set(1), Some(Outcome::Done));
        let held = |value| (Did::Read, Some(Outcome::Held(value)));
        for unknown in [Some(Outcome::Unknown), None] {
            let unknown = (Did::Set(2), unknown);
            assert!(verdict(&[unknown, set, held(Some(1)), held(Some(2)), held(Some(2))]));
            assert!(verdict(&[unknown, set, held(Some(1))]));
            assert!(!verdict(&[unknown, set, held(Some(2)), held(Some(1))]));
        }
    }

    #[test]
    fn detects_read_of_rejected_write() {
        let not = (Did::Set(2), Some(Outcome::Nothing));
        let held = |value| (Did::Read, Some(Outcome::Held(value)));
        assert!(verdict(&[not, held(None)]));
        assert!(!verdict(&[not, held(Some(2))]));
    }

    #[test]
    fn swap_succeeds_exactly_when_the_value_matches() {
        let set = |value| (Did::Set(value), Some(Outcome::Done));
        let swap = |old, new, done| (Did::Swap(old, new), Some(Outcome::Swapped(done)));
        let held = |value| (Did::Read, Some(Outcome::Held(Some(value))));
        assert!(verdict(&[set(1), swap(1, 2, true), swap(1, 3, false), held(2)]));
        assert!(!verdict(&[set(1), swap(1, 2, true), swap(1, 3, true)]));
        assert!(!verdict(&[set(1), swap(1, 2, false)]));
        let unknown = (Did::Swap(1, 2), Some(Outcome::Unknown));
        assert!(verdict(&[unknown, set(1), held(1), held(2)]));
        assert!(!verdict(&[unknown, set(3), held(2)]));
    }

    #[test]
    fn register_is_full_with_too_many_open_operations() {
        let mut histories = Histories::default();
        for value in 0..6 {
            assert!(!histories.is_full(1, 40));
            let number = histories.begins(1, 0, Did::Set(value));
            histories.ends(1, number, Outcome::Unknown, None);
        }
        assert!(histories.is_full(1, 40));
    }
}
