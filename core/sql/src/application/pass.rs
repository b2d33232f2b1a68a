//! Answers the calls of one run of a statement, and collects those that have no answer yet.
//!
//! A run that stopped at the first missing answer would take one request for each call. It therefore goes
//! on with NULL as a *placeholder*, to find the calls that are likely to follow. Three rules keep the
//! application from seeing many calls that SQLite would never make:
//!
//! - The number of placeholders is at most a multiple of the number of calls before the first.
//! - An argument that is NULL may derive from a placeholder. Its call is collected only if that argument of
//!   the function was NULL before the first placeholder too.
//! - A placeholder that the statement examines, as in `WHERE f(x)`, may decide whether other functions are
//!   called. Those that the run reaches after `f` may have side effects unless they are deterministic, so their
//!   calls wait for the next pass.

use std::collections::{BTreeMap, BTreeSet};

use super::{Answers, Call, CallKey, Function, MissingCalls, Operand};
use crate::Value;

/// The number of placeholders for each call before the first. 10,000 calls then take seven passes.
const GROWTH: usize = 8;
/// The size of the missing calls at which a pass ends, and the limit on the arguments of open calls.
const BYTES_MAX: usize = 4 << 20;

/// The reason to end a run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stop {
    /// It has collected enough calls.
    Enough,
    /// The arguments of a call exceed [`Pass::ARGUMENT_BYTES_MAX`].
    TooLarge,
}

/// A call whose arguments are still being collected.
#[derive(Default, Debug)]
struct OpenCall {
    rows: Vec<u8>,
    is_doubtful: bool,
}

/// The state of one run. Functions are identified by their index in the definitions.
#[derive(Default, Debug)]
pub struct Pass {
    /// By a number that the caller chooses.
    open: BTreeMap<usize, OpenCall>,
    open_bytes: usize,
    occurrences: BTreeMap<CallKey, usize>,
    /// The number of calls before the first placeholder.
    certain: usize,
    /// The functions and positions at which those have had a NULL.
    nullable: BTreeSet<(usize, usize)>,
    placeholders: usize,
    /// The functions of which a call was left out. Their later calls are left out too, so that a function
    /// with a state of its own gets its calls in order.
    suspended: BTreeSet<usize>,
    /// For each function, the number of others that were called before it.
    ranks: BTreeMap<usize, usize>,
    /// The lowest rank of a function whose placeholder the statement has examined.
    examined: Option<usize>,
    missing: Vec<Call>,
    missing_bytes: usize,
}

impl Pass {
    /// The limit on the size of a call's arguments, in bytes.
    pub const ARGUMENT_BYTES_MAX: usize = BYTES_MAX;

    /// Adds a row of arguments to the open call `id`, or opens it.
    ///
    /// # Errors
    /// The open calls have become too large.
    pub fn add_row(&mut self, id: usize, function: usize, row: &[Operand]) -> Result<(), Stop> {
        let call = self.open.entry(id).or_default();
        for position in (0..row.len()).filter(|at| row[*at].value == Value::Null) {
            if self.placeholders == 0 {
                self.nullable.insert((function, position));
            }
            call.is_doubtful |= !self.nullable.contains(&(function, position));
        }
        let encoded = quorate_codec::encode(row);
        self.open_bytes += encoded.len();
        call.rows.extend(encoded);
        if self.open_bytes > BYTES_MAX { Err(Stop::TooLarge) } else { Ok(()) }
    }

    /// Closes the call `id`, which has `width` arguments in each of its rows, if it has any. Returns its
    /// result, or `None` for a placeholder.
    ///
    /// # Errors
    /// The run should end.
    pub fn finish<'a>(
        &mut self,
        id: usize,
        (index, function): (usize, &Function),
        width: u16,
        answers: Option<&'a Answers>,
    ) -> Result<Option<&'a Operand>, Stop> {
        let OpenCall { rows, is_doubtful } = self.open.remove(&id).unwrap_or_default();
        self.open_bytes -= rows.len();
        let call = Call { name: function.name.clone(), width, rows };
        let key = call.key();
        let is_deterministic = function.flags & Function::DETERMINISTIC != 0;
        let next_rank = self.ranks.len();
        let rank = *self.ranks.entry(index).or_insert(next_rank);
        if is_doubtful || !is_deterministic && self.examined.is_some_and(|it| it < rank) {
            self.suspended.insert(index);
        }
        let is_left_out = self.suspended.contains(&index);
        let earlier = self.occurrences.get(&key).copied().unwrap_or(0);
        let occurrence = if is_deterministic { 0 } else { earlier };
        let answer = answers.and_then(|it| it.results.get(&key)?.get(occurrence));
        // The calls that are left out count towards no limit in bytes, so they take no memory.
        if answer.is_some() || !is_left_out {
            self.occurrences.insert(key, earlier + 1);
        }
        if answer.is_some() {
            self.certain += usize::from(self.placeholders == 0);
            return Ok(answer);
        }
        if !is_left_out && occurrence == earlier {
            self.missing_bytes += size_of::<Call>() + call.name.len() + call.rows.len();
            self.missing.push(call);
        }
        self.placeholders += 1;
        match self.placeholders < self.certain * GROWTH && self.missing_bytes < BYTES_MAX {
            true => Ok(None),
            false => Err(Stop::Enough),
        }
    }

    /// Notes that the placeholder that `function` has just returned will reach a condition or another call.
    pub fn examine_placeholder(&mut self, function: usize) {
        self.examined = self.examined.iter().chain(self.ranks.get(&function)).min().copied();
    }

    /// Closes the call `id`, whose result is not needed.
    pub fn discard(&mut self, id: usize) {
        self.open_bytes -= self.open.remove(&id).map_or(0, |call| call.rows.len());
    }

    /// Whether the run's result is void.
    #[must_use]
    pub fn has_placeholders(&self) -> bool {
        self.placeholders > 0
    }

    /// The calls that the next pass needs, or `None` if this one counts.
    #[must_use]
    pub fn into_missing(self) -> Option<MissingCalls> {
        self.has_placeholders().then_some(MissingCalls(self.missing))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Caller<'a> = &'a mut dyn FnMut(usize, Value) -> Result<Value, Stop>;

    /// Runs `statement` until no answer is missing. Its functions return their argument. Returns the number
    /// of passes, and the argument of each call that was computed.
    fn run(flags: u32, statement: impl Fn(Caller<'_>) -> Result<(), Stop>) -> (usize, Vec<Value>) {
        let (mut answers, mut computed) = (Answers::default(), Vec::new());
        for passes in 1..100 {
            let mut pass = Pass::default();
            let _ = statement(&mut |index, value| {
                let name = index.to_string();
                let function =
                    Function { name, arity: None, flags, is_aggregate: false, is_fallback: false };
                pass.add_row(0, index, &[Operand { value, subtype: 0 }])?;
                let answer = pass.finish(0, (index, &function), 1, Some(&answers))?;
                Ok(answer.map_or(Value::Null, |it| it.value.clone()))
            });
            let Some(MissingCalls(calls)) = pass.into_missing() else { return (passes, computed) };
            for call in calls {
                let argument = call.rows().unwrap().remove(0).remove(0);
                computed.push(argument.value.clone());
                answers.results.entry(call.key()).or_default().push(argument);
            }
        }
        panic!("the passes do not converge");
    }

    #[test]
    fn each_row_is_computed_once_and_in_order_in_a_few_passes() {
        let value = |row: i64| if row % 100 == 50 { Value::Null } else { Value::Integer(row % 7) };
        let rows = Vec::from_iter((0..10_000).map(value));
        let scan = |call: Caller<'_>| rows.iter().try_for_each(|it| call(0, it.clone()).map(drop));
        assert_eq!(run(0, scan), (7, rows.clone()));
        assert_eq!(run(Function::DETERMINISTIC, scan).1.len(), 8);
    }

    #[test]
    fn outer_function_is_never_given_a_placeholder() {
        let (passes, computed) = run(0, |call| {
            (0..10_000).try_for_each(|row| {
                call(0, Value::Integer(row)).and_then(|it| call(1, it)).map(drop)
            })
        });
        assert!(passes <= 20 && !computed.contains(&Value::Null), "{passes}");
        assert_eq!(computed.len(), 20_000);
    }

    #[test]
    fn search_that_ends_at_its_first_row_makes_one_call() {
        let search = |call: Caller<'_>| {
            while call(0, Value::Integer(1))? == Value::Null {}
            Ok(())
        };
        assert_eq!(run(0, search), (2, vec![Value::Integer(1)]));
    }
}
