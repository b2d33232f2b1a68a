//! Answers the calls of one run of a statement, and collects those that have no answer yet.
//!
//! A run that stopped at the first missing answer would take one request for each call. After a deterministic
//! function it therefore continues with NULL as a *placeholder*, to find the calls that are likely to follow:
//!
//! - The number of placeholders is at most a multiple of the number of calls before the first. The engine
//!   bounds the iterations of loops in the same way, because a placeholder may have made one endless.
//! - An argument that is NULL may derive from a placeholder. Its call is collected only if that argument of
//!   the function was NULL before the first placeholder too.
//!
//! Any other function may have effects. Its call is collected only if SQLite would certainly make it next, and
//! ends the run.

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
    /// A function with effects is called between the steps of this aggregate, which may have effects too. The
    /// application gets a group all at once, so it would see the calls in another order.
    Interleaved(usize),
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
    /// The functions of the open calls that are not deterministic, by the same numbers.
    open_with_effects: BTreeMap<usize, usize>,
    occurrences: BTreeMap<CallKey, usize>,
    /// The number of calls before the first placeholder.
    certain: usize,
    /// The functions and positions at which those have had a NULL.
    nullable: BTreeSet<(usize, usize)>,
    placeholders: usize,
    is_paused: bool,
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
    pub fn add_row(
        &mut self,
        id: usize,
        (index, function): (usize, &Function),
        row: &[Operand],
    ) -> Result<(), Stop> {
        if !function.is_deterministic() {
            self.open_with_effects.insert(id, index);
        }
        let call = self.open.entry(id).or_default();
        for position in (0..row.len()).filter(|at| row[*at].value == Value::Null) {
            if self.placeholders == 0 {
                self.nullable.insert((index, position));
            }
            call.is_doubtful |= !self.nullable.contains(&(index, position));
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
        function: &Function,
        width: u16,
        answers: Option<&'a Answers>,
    ) -> Result<Option<&'a Operand>, Stop> {
        let OpenCall { rows, is_doubtful } = self.close(id);
        let has_effects = !function.is_deterministic();
        if has_effects && self.has_placeholders() {
            return Err(Stop::Enough);
        }
        if has_effects && let Some(aggregate) = self.open_with_effects.values().next() {
            return Err(Stop::Interleaved(*aggregate));
        }
        let call = Call { name: function.name.clone(), width, rows };
        let key = call.key();
        let earlier = self.occurrences.get(&key).copied().unwrap_or(0);
        let occurrence = if has_effects { earlier } else { 0 };
        let answer = answers.and_then(|it| it.results.get(&key)?.get(occurrence));
        // The calls that are left out count towards no limit in bytes, so they take no memory.
        if answer.is_some() || !is_doubtful {
            self.occurrences.insert(key, earlier + 1);
        }
        if answer.is_some() {
            self.certain += usize::from(self.placeholders == 0);
            return Ok(answer);
        }
        if !is_doubtful && occurrence == earlier {
            self.missing_bytes += size_of::<Call>() + call.name.len() + call.rows.len();
            self.missing.push(call);
        }
        self.placeholders += 1;
        self.is_paused = has_effects;
        let has_room = self.placeholders < self.certain * GROWTH && self.missing_bytes < BYTES_MAX;
        if has_room && !has_effects { Ok(None) } else { Err(Stop::Enough) }
    }

    /// Closes the call `id`, whose result is not needed.
    pub fn discard(&mut self, id: usize) {
        self.close(id);
    }

    fn close(&mut self, id: usize) -> OpenCall {
        self.open_with_effects.remove(&id);
        let call = self.open.remove(&id).unwrap_or_default();
        self.open_bytes -= call.rows.len();
        call
    }

    /// Whether the run's result is void.
    #[must_use]
    pub fn has_placeholders(&self) -> bool {
        self.placeholders > 0
    }

    /// Whether the run has ended at a function with effects. The rows before that call are valid.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.is_paused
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

    /// The functions with an even index are deterministic.
    fn function(index: usize) -> Function {
        let flags = if index.is_multiple_of(2) { Function::DETERMINISTIC } else { 0 };
        let name = index.to_string();
        Function { name, arity: None, flags, is_aggregate: false, is_fallback: false }
    }

    /// Runs `statement` until no answer is missing. Its functions return their argument. Returns the number
    /// of passes, and the function and the argument of each call that was computed.
    fn run(statement: impl Fn(Caller<'_>) -> Result<(), Stop>) -> (usize, Vec<(String, Value)>) {
        let (mut answers, mut computed) = (Answers::default(), Vec::new());
        for passes in 1..100 {
            let mut pass = Pass::default();
            let _ = statement(&mut |index, value| {
                pass.add_row(0, (index, &function(index)), &[Operand { value, subtype: 0 }])?;
                let answer = pass.finish(0, &function(index), 1, Some(&answers))?;
                Ok(answer.map_or(Value::Null, |it| it.value.clone()))
            });
            let Some(MissingCalls(calls)) = pass.into_missing() else { return (passes, computed) };
            for call in calls {
                let argument = call.rows().unwrap().remove(0).remove(0);
                computed.push((call.name.clone(), argument.value.clone()));
                answers.results.entry(call.key()).or_default().push(argument);
            }
        }
        panic!("the passes do not converge");
    }

    #[test]
    fn outer_function_is_never_given_a_placeholder() {
        let (passes, computed) = run(|call| {
            (0..10_000).try_for_each(|row| {
                call(0, Value::Integer(row)).and_then(|it| call(2, it)).map(drop)
            })
        });
        assert!(passes <= 14 && computed.iter().all(|(_, it)| *it != Value::Null), "{passes}");
        assert_eq!(computed.len(), 20_000);
    }

    #[test]
    fn function_with_effects_gets_only_the_calls_of_a_file() {
        // `WHERE deterministic(row) AND effect(row % 3) LIMIT 10`
        let (_, computed) = run(|call| {
            let mut found = 0;
            for row in 0..1000 {
                let is_match = call(0, Value::Integer(row))? != Value::Null
                    && call(1, Value::Integer(row % 3))? != Value::Null;
                found += usize::from(is_match);
                if found == 10 {
                    break;
                }
            }
            Ok(())
        });
        let effects = computed.into_iter().filter(|(name, _)| name == "1").map(|(_, it)| it);
        assert!(effects.eq((0..10).map(|row| Value::Integer(row % 3))));
    }

    #[test]
    fn effects_between_the_steps_of_an_aggregate_are_refused() {
        for (aggregate, scalar, stop) in
            [(1, 3, Stop::Interleaved(1)), (0, 3, Stop::Enough), (1, 2, Stop::Enough)]
        {
            let mut pass = Pass::default();
            pass.add_row(1, (aggregate, &function(aggregate)), &[]).unwrap();
            assert_eq!(pass.finish(0, &function(scalar), 0, None), Err(stop));
        }
    }
}
