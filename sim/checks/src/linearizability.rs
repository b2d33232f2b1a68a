//! Checks that the register histories observed by clients are linearizable.
//!
//! This check ignores logs and positions, so it is independent of the position-based check in
//! `workloads`. It uses the Wing-Gong-Lowe search from `todc-utils`, whose cost grows with the
//! number of concurrent operations. Clients therefore move to a new register once a history reaches
//! a size limit. An operation with an unknown outcome stays open until the end, so that it can be
//! ordered last if it never took effect.

use std::collections::BTreeMap;

use todc_utils::linearizability::WGLChecker;
use todc_utils::linearizability::history::{Action, History};
use todc_utils::specifications::Specification;

use super::ShardKey;
use crate::outcome::Violation;

/// The maximum number of operations on one register that are in flight or have an unknown outcome.
const OPEN_MAX: usize = 6;

/// An operation on a register.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegisterOp {
    /// Reads the register's current value.
    Read,
    /// Writes this value, whatever the register held.
    Set(i64),
    /// Compare-and-swap, with the expected and the new value.
    Swap(i64, i64),
}

/// The outcome of an operation as seen by the client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegisterOutcome {
    /// The operation was applied. For a swap, whether the comparison succeeded is unknown.
    Done,
    /// A read returned this value.
    Value(Option<i64>),
    /// A swap was executed, and this tells whether the comparison succeeded.
    Swapped(bool),
    /// The operation was definitely not applied.
    NotApplied,
    /// The operation may or may not have been applied.
    Unknown,
}

#[derive(Clone, Debug)]
struct Call {
    client: usize,
    op: RegisterOp,
    began: u64,
    ended: Option<(u64, RegisterOutcome)>,
}

#[derive(Clone, Debug, Default)]
struct Register {
    calls: Vec<Call>,
    /// The shards that replied to operations on this register.
    shards: Vec<ShardKey>,
}

/// The histories of all registers.
#[derive(Clone, Debug, Default)]
pub struct RegisterHistories {
    registers: BTreeMap<i64, Register>,
    /// A logical clock that orders calls and responses.
    clock: u64,
}

/// An operation with its result, in the form that the checker takes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum CompletedOp {
    Read(Option<i64>),
    Set(i64),
    /// The expected value, the new value, and whether the comparison succeeded, if known.
    Swap(i64, i64, Option<bool>),
}

struct RegisterSpec;

impl Specification for RegisterSpec {
    type State = Option<i64>;
    type Operation = CompletedOp;

    fn init() -> Self::State {
        None
    }

    fn apply(step: &CompletedOp, current: &Self::State) -> (bool, Self::State) {
        match *step {
            CompletedOp::Read(value) => (value == *current, *current),
            CompletedOp::Set(value) => (true, Some(value)),
            CompletedOp::Swap(old, new, reported) => {
                let matches_old = *current == Some(old);
                let after = if matches_old { Some(new) } else { *current };
                (reported.is_none_or(|reported| reported == matches_old), after)
            }
        }
    }
}

impl Register {
    fn open_calls(&self) -> usize {
        let open = |call: &&Call| matches!(call.ended, None | Some((_, RegisterOutcome::Unknown)));
        self.calls.iter().filter(open).count()
    }

    /// Converts the history for the checker. Open operations complete after all others.
    fn actions(&self) -> Vec<(usize, Action<CompletedOp>)> {
        let mut timed = Vec::new();
        for (process, call) in self.calls.iter().enumerate() {
            let (ended, outcome) = call.ended.unwrap_or((u64::MAX, RegisterOutcome::Unknown));
            let step = match (call.op, outcome) {
                (_, RegisterOutcome::NotApplied) => continue,
                (RegisterOp::Read, RegisterOutcome::Value(value)) => CompletedOp::Read(value),
                (RegisterOp::Read, _) => continue,
                (RegisterOp::Set(value), _) => CompletedOp::Set(value),
                (RegisterOp::Swap(old, new), RegisterOutcome::Swapped(swapped)) => {
                    CompletedOp::Swap(old, new, Some(swapped))
                }
                (RegisterOp::Swap(old, new), _) => CompletedOp::Swap(old, new, None),
            };
            let ended = if outcome == RegisterOutcome::Unknown { u64::MAX } else { ended };
            timed.push((call.began, process, Action::Call(step)));
            timed.push((ended, process, Action::Response(step)));
        }
        timed.sort_by_key(|(at, process, _)| (*at, *process));
        timed.into_iter().map(|(_, process, action)| (process, action)).collect()
    }

    fn is_linearizable(&self) -> bool {
        let actions = self.actions();
        actions.is_empty()
            || WGLChecker::<RegisterSpec>::is_linearizable(History::from_actions(actions))
    }
}

impl RegisterHistories {
    /// Whether a register's history has reached its limit, so that clients should use another
    /// register.
    pub fn is_full(&self, key: i64, max_calls: usize) -> bool {
        let register = self.registers.get(&key);
        register.is_some_and(|history| {
            history.calls.len() >= max_calls || history.open_calls() >= OPEN_MAX
        })
    }

    /// Records the start of an operation and returns its number.
    pub fn record_call(&mut self, key: i64, client: usize, op: RegisterOp) -> u64 {
        self.clock += 1;
        let register = self.registers.entry(key).or_default();
        register.calls.push(Call { client, op, began: self.clock, ended: None });
        register.calls.len() as u64 - 1
    }

    /// Records the outcome of an operation and the shard that replied.
    pub fn record_response(
        &mut self,
        key: i64,
        number: u64,
        outcome: RegisterOutcome,
        shard: Option<ShardKey>,
    ) {
        self.clock += 1;
        let Some(register) = self.registers.get_mut(&key) else { return };
        let index = usize::try_from(number).unwrap_or(usize::MAX);
        if let Some(call) = register.calls.get_mut(index) {
            call.ended = Some((self.clock, outcome));
        }
        let has_result = !matches!(outcome, RegisterOutcome::NotApplied | RegisterOutcome::Unknown);
        if let Some(shard) = shard.filter(|shard| has_result && !register.shards.contains(shard)) {
            register.shards.push(shard);
        }
    }

    /// Checks all histories, except those that span several shards of the same name or whose shard
    /// was restored. Returns how many were checked and how many were skipped.
    /// Reports `not-linearizable`, with the offending history.
    pub fn check(&self, replaced: impl Fn(ShardKey) -> bool) -> Result<(u64, u64), Violation> {
        let (mut checked, mut skipped) = (0, 0);
        for (key, register) in &self.registers {
            if register.shards.len() > 1 || register.shards.iter().any(|shard| replaced(*shard)) {
                skipped += 1;
                continue;
            }
            checked += 1;
            if !register.is_linearizable() {
                let call = |call: &Call| {
                    let Call { client, op, began, ended } = call;
                    let ended =
                        ended.map_or("..".to_owned(), |(at, result)| format!("{at} {result:?}"));
                    format!("client {client} {op:?} {began}-{ended}")
                };
                let calls: Vec<String> = register.calls.iter().map(call).collect();
                let detail = format!("register {key}: {}", calls.join("; "));
                return Err(Violation::new("not-linearizable", detail));
            }
        }
        Ok((checked, skipped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks a sequential history. An operation without an outcome stays open.
    fn accepts(steps: &[(RegisterOp, Option<RegisterOutcome>)]) -> bool {
        let mut histories = RegisterHistories::default();
        for (op, outcome) in steps {
            let number = histories.record_call(1, 0, *op);
            if let Some(outcome) = outcome {
                histories.record_response(1, number, *outcome, None);
            }
        }
        histories.check(|_| false).is_ok()
    }

    #[test]
    fn detects_stale_read() {
        let set = |value| (RegisterOp::Set(value), Some(RegisterOutcome::Done));
        let read = |value| (RegisterOp::Read, Some(RegisterOutcome::Value(value)));
        assert!(accepts(&[read(None), set(1), read(Some(1)), set(2), read(Some(2))]));
        assert!(!accepts(&[set(1), set(2), read(Some(1))]));
        assert!(!accepts(&[set(1), read(None)]));
    }

    #[test]
    fn unknown_write_may_apply_at_any_time_but_at_most_once() {
        let set = (RegisterOp::Set(1), Some(RegisterOutcome::Done));
        let read = |value| (RegisterOp::Read, Some(RegisterOutcome::Value(value)));
        for unknown in [Some(RegisterOutcome::Unknown), None] {
            let unknown = (RegisterOp::Set(2), unknown);
            assert!(accepts(&[unknown, set, read(Some(1)), read(Some(2)), read(Some(2))]));
            assert!(accepts(&[unknown, set, read(Some(1))]));
            assert!(!accepts(&[unknown, set, read(Some(2)), read(Some(1))]));
        }
    }

    #[test]
    fn detects_read_of_rejected_write() {
        let rejected = (RegisterOp::Set(2), Some(RegisterOutcome::NotApplied));
        let read = |value| (RegisterOp::Read, Some(RegisterOutcome::Value(value)));
        assert!(accepts(&[rejected, read(None)]));
        assert!(!accepts(&[rejected, read(Some(2))]));
    }

    #[test]
    fn swap_succeeds_exactly_when_the_value_matches() {
        let set = |value| (RegisterOp::Set(value), Some(RegisterOutcome::Done));
        let swap = |old, new, swapped| {
            (RegisterOp::Swap(old, new), Some(RegisterOutcome::Swapped(swapped)))
        };
        let read = |value| (RegisterOp::Read, Some(RegisterOutcome::Value(Some(value))));
        assert!(accepts(&[set(1), swap(1, 2, true), swap(1, 3, false), read(2)]));
        assert!(!accepts(&[set(1), swap(1, 2, true), swap(1, 3, true)]));
        assert!(!accepts(&[set(1), swap(1, 2, false)]));
        let unknown = (RegisterOp::Swap(1, 2), Some(RegisterOutcome::Unknown));
        assert!(accepts(&[unknown, set(1), read(1), read(2)]));
        assert!(!accepts(&[unknown, set(3), read(2)]));
    }

    #[test]
    fn register_is_full_with_too_many_open_operations() {
        let mut histories = RegisterHistories::default();
        for value in 0..6 {
            assert!(!histories.is_full(1, 40));
            let number = histories.record_call(1, 0, RegisterOp::Set(value));
            histories.record_response(1, number, RegisterOutcome::Unknown, None);
        }
        assert!(histories.is_full(1, 40));
    }
}
