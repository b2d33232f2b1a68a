//! The owner's statistics on transactions, by the *shape* of a statement: its text without literals.
//!
//! Applications run a few kinds of transaction again and again, and the first statement usually tells
//! them apart. Its profile says whether such transactions write, and whether they keep conflicting.
//! Whether one writes often depends on whether that statement finds rows, as with a job queue.

use std::collections::{BTreeMap, VecDeque};
use std::hash::Hash as _;
use std::time::Duration;

use super::private::Private;
use crate::api::ShardLimits;
use quorate_engine::Fingerprint;
use quorate_raft::time::Time;
use quorate_sql::lexer::{Token, Tokens};
use quorate_sql::{SqlError, Statements};

/// Only this many bytes at the start of a step count towards its shape.
const SHAPE_BYTES_MAX: usize = 8 * 1024;
/// Transactions take the lock once this many of their last 16 validations have failed.
const CONFLICTS_MAX: u32 = 4;
/// They do so for this long at first, and twice as long each time that the conflicts return.
const LOCKED_PERIOD_MIN: Duration = Duration::from_secs(1);
const LOCKED_PERIOD_MAX: Duration = Duration::from_secs(32);
/// A statement takes no claims after this many waits in a row have not changed its result. Where
/// queries overlap in rows that only some of them change, many waits are in vain although the others
/// prevent conflicts, so a short run must not count.
/// Test: `a_few_vain_waits_do_not_end_the_claims_of_a_query`.
const VAIN_WAITS_MAX: u8 = 32;

/// The shape of a step.
pub(super) fn shape_of(step: &Statements) -> Fingerprint {
    Fingerprint::build(|hasher| {
        let mut left = SHAPE_BYTES_MAX;
        for sql in step.statements().iter().map(|statement| statement.sql.as_str()) {
            let start = &sql[..sql.floor_char_boundary(left)];
            for token in Tokens(start) {
                match token {
                    Token::Word(word) if !word.as_bytes()[0].is_ascii_digit() => word.hash(hasher),
                    Token::Quoted(name) if !name.starts_with('\'') => name.hash(hasher),
                    _ => {}
                }
            }
            left = left.saturating_sub(sql.len().max(1));
            if left == 0 {
                break;
            }
        }
    })
}

/// Whether a transaction will write, judging by the last eight with the same first statement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Prediction {
    /// None of them did, and there were at least two.
    Reader,
    /// All of them did.
    Writer,
    Unknown,
}

/// Whether the last eight transactions wrote: one bit each, with the latest in the lowest.
#[derive(Clone, Copy, Debug)]
struct Outcomes {
    writers: u8,
    readers: u8,
}

impl Default for Outcomes {
    fn default() -> Self {
        // Two readers shift these bits out.
        Self { writers: 0b1100_0000, readers: 0 }
    }
}

impl Outcomes {
    fn record(&mut self, has_written: bool) {
        self.writers = self.writers << 1 | u8::from(has_written);
        self.readers = self.readers << 1 | u8::from(!has_written);
    }

    fn predict(self) -> Prediction {
        match self {
            Self { writers: 0, .. } => Prediction::Reader,
            Self { readers: 0, writers } if writers & 1 == 1 => Prediction::Writer,
            _ => Prediction::Unknown,
        }
    }
}

#[derive(Debug, Default)]
struct Profile {
    all: Outcomes,
    /// Those of the transactions in which the statement returned no rows, and those of the others.
    by_result: [Outcomes; 2],
    last_write: Option<Time>,
    /// One bit per validation, with the latest in the lowest.
    conflicts: u16,
    /// Until when concurrent transactions take the lock, and the length of that period. It begins
    /// with the next such transaction, because a retry may come after any delay.
    locked: Option<(Option<Time>, Duration)>,
    vain_waits: u8,
}

/// The profiles of the most recently introduced shapes.
#[derive(Debug, Default)]
pub(super) struct Profiles {
    by_shape: BTreeMap<Fingerprint, Profile>,
    /// The shapes that have a profile, oldest first.
    shapes: VecDeque<Fingerprint>,
    /// Whether any statement has reached [`VAIN_WAITS_MAX`].
    has_vain_waits: bool,
}

impl Profiles {
    fn profile(&mut self, shape: Fingerprint, max: usize) -> &mut Profile {
        if !self.by_shape.contains_key(&shape) {
            if self.shapes.len() >= max
                && let Some(oldest) = self.shapes.pop_front()
            {
                self.by_shape.remove(&oldest);
            }
            self.shapes.push_back(shape);
        }
        self.by_shape.entry(shape).or_default()
    }

    fn outcomes(&self, first: Fingerprint, has_rows: Option<bool>) -> Outcomes {
        let Some(profile) = self.by_shape.get(&first) else { return Outcomes::default() };
        has_rows.map_or(profile.all, |has_rows| profile.by_result[usize::from(has_rows)])
    }

    /// `has_rows` says whether the first statement has returned rows, once it has run.
    pub(super) fn predict(&self, first: Fingerprint, has_rows: Option<bool>) -> Prediction {
        self.outcomes(first, has_rows).predict()
    }

    /// Whether at least a quarter of the last such transactions wrote. Also true if there were none.
    pub(super) fn often_writes(&self, first: Fingerprint, has_rows: Option<bool>) -> bool {
        let Outcomes { writers, readers } = self.outcomes(first, has_rows);
        4 * writers.count_ones() >= writers.count_ones() + readers.count_ones()
    }

    /// When a transaction that began with this shape last started to write.
    pub(super) fn last_write(&self, first: Fingerprint) -> Option<Time> {
        self.by_shape.get(&first)?.last_write
    }

    /// Records that a transaction has started to write at this time, or has ended without writing.
    pub(super) fn record_outcome(
        &mut self,
        (first, has_rows): (Fingerprint, Option<bool>),
        wrote: Option<Time>,
        max: usize,
    ) {
        let profile = self.profile(first, max);
        profile.all.record(wrote.is_some());
        if let Some(has_rows) = has_rows {
            profile.by_result[usize::from(has_rows)].record(wrote.is_some());
        }
        profile.last_write = wrote.or(profile.last_write);
    }

    /// Whether a concurrent transaction that begins with this shape now should take the lock.
    pub(super) fn keeps_conflicting(&mut self, first: Fingerprint, now: Time) -> bool {
        let locked = self.by_shape.get_mut(&first).and_then(|profile| profile.locked.as_mut());
        locked.is_some_and(|(until, period)| now < *until.get_or_insert(now + *period))
    }

    /// Records whether the journal of a concurrent transaction has repeated.
    pub(super) fn record_validation(
        &mut self,
        private: &Private,
        conflict: Option<&SqlError>,
        (now, limits): (Time, &ShardLimits),
    ) {
        if !private.is_concurrent {
            return;
        }
        let Some(first) = private.first else { return };
        let step = conflict.and_then(|error| private.journal.steps().get(error.statement));
        if let Some(step) = step {
            self.record_wait(shape_of(&step.transaction), true, limits.profiles_max);
        }
        let profile = self.profile(first, limits.profiles_max);
        profile.conflicts = profile.conflicts << 1 | u16::from(conflict.is_some());
        if conflict.is_none() || profile.conflicts.count_ones() < CONFLICTS_MAX {
            return;
        }
        let period = match profile.locked {
            Some((until, _)) if until.is_none_or(|until| now < until) => return,
            Some((Some(until), last)) if now.since(until) < last => {
                (last * 2).min(LOCKED_PERIOD_MAX)
            }
            _ => LOCKED_PERIOD_MIN,
        };
        profile.locked = Some((None, period));
    }

    /// Records whether waiting for another transaction's commit changes a statement's result.
    pub(super) fn record_wait(&mut self, shape: Fingerprint, helps: bool, max: usize) {
        let profile = self.profile(shape, max);
        profile.vain_waits = if helps { 0 } else { profile.vain_waits.saturating_add(1) };
        let is_vain = profile.vain_waits >= VAIN_WAITS_MAX;
        self.has_vain_waits |= is_vain;
    }

    /// Whether `step` gains nothing from claims, like a query of data that rarely changes.
    pub(super) fn waits_in_vain(&self, step: &Statements) -> bool {
        self.has_vain_waits
            && self.by_shape.get(&shape_of(step)).is_some_and(|it| it.vain_waits >= VAIN_WAITS_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_sql::{Journal, Statement};

    fn shape(sql: &str) -> Fingerprint {
        shape_of(&Statements::new(vec![Statement::new(sql)]))
    }

    #[test]
    fn shape_ignores_literals_but_not_names() {
        let query = shape("SELECT v FROM t WHERE k = 1 AND w = 'a'");
        assert_eq!(query, shape("SELECT v  FROM t WHERE k = -2.5 AND w = 'it''s' -- note"));
        assert_ne!(query, shape("SELECT v FROM u WHERE k = 1 AND w = 'a'"));
        assert_ne!(shape("SELECT \"a\" FROM t"), shape("SELECT \"b\" FROM t"));
    }

    #[test]
    fn one_writer_outweighs_seven_readers() {
        let (mut profiles, first) = (Profiles::default(), shape("SELECT 1"));
        let mut after = |wrote: bool| {
            profiles.record_outcome((first, None), wrote.then_some(Time::ZERO), 1);
            profiles.predict(first, None)
        };
        assert_eq!([after(false), after(false)], [Prediction::Unknown, Prediction::Reader]);
        assert_eq!(after(true), Prediction::Unknown);
        assert!((0..7).all(|_| after(false) == Prediction::Unknown));
        assert_eq!(after(false), Prediction::Reader);
        assert_eq!([true; 8].map(after)[6..], [Prediction::Unknown, Prediction::Writer]);
    }

    #[test]
    fn conflicts_that_return_double_the_time_under_the_lock() {
        let (mut profiles, first, limits) =
            (Profiles::default(), shape("a"), ShardLimits::default());
        let private = Private { first: Some(first), ..Private::new(true, Journal::default()) };
        let (conflict, at) =
            (SqlError::unrecorded_conflict(), |s| Time::ZERO + Duration::from_secs(s));
        for (second, count, locked_seconds) in
            [(0, 3, 0), (0, 9, 1), (1, 1, 2), (3, 1, 4), (99, 1, 1)]
        {
            for _ in 0..count {
                profiles.record_validation(&private, Some(&conflict), (at(second), &limits));
            }
            let locked = (second..).take_while(|s| profiles.keeps_conflicting(first, at(*s)));
            assert_eq!(locked.count(), locked_seconds);
        }
    }
}
