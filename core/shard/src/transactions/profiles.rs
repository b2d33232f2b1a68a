//! The owner's predictions, by the *shape* of a statement: its text without literals.
//!
//! Applications run a few kinds of transaction again and again, and a statement usually tells them
//! apart. These are the scheduler's only heuristics. Each decides whether a transaction takes a key
//! before it is certain to need that, and names the scenario in which it pays. The benchmark
//! `heuristics_pay` runs those: without profiles, each costs from 1.8 to 5 times as much.

use std::collections::{BTreeMap, VecDeque};
use std::hash::Hash as _;

use quorate_engine::Fingerprint;
use quorate_sql::Statements;
use quorate_sql::lexer::{Token, Tokens};

/// Only this many bytes at the start of a step count towards its shape.
const SHAPE_BYTES_MAX: usize = 8 * 1024;
/// Transactions take the lock while this many of the last 16 have had a conflict. The documented retry
/// loop makes one attempt more.
const CONFLICTS_MAX: u32 = 4;
/// A statement takes no rows after this many waits in a row have not changed its result. Where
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

/// The statistics of one statement shape.
#[derive(Clone, Copy, Debug)]
pub(super) struct Profile {
    /// Which of the last eight transactions that began with it wrote, with the latest in the lowest
    /// bit: those in which it returned no rows, and the others. That tells the workers of a job queue
    /// who have found a job from those who have not.
    writers: [u8; 2],
    /// Whether it returned rows in the last of them.
    had_rows: bool,
    /// Whether any of them has written.
    pub has_written: bool,
    /// Which of the last sixteen had a conflict.
    conflicts: u16,
    vain_waits: u8,
    /// The end of the table in which the statement has generated a rowid. Taking that beforehand
    /// saves an execution while other transactions wait. Scenario: `generated ids`.
    pub end: Option<Fingerprint>,
}

impl Default for Profile {
    fn default() -> Self {
        // Two readers shift these bits out.
        let writers = [0b1100_0000; 2];
        Self {
            writers,
            had_rows: false,
            has_written: false,
            conflicts: 0,
            vain_waits: 0,
            end: None,
        }
    }
}

impl Profile {
    /// How many of the last eight transactions wrote. `has_rows` is known once the statement has run.
    ///
    /// If any did, a plain transaction takes the lock before it reads, or its write would conflict.
    /// Otherwise it takes none, and readers do not take turns. Scenario: `readers`.
    pub(super) fn writers(&self, has_rows: Option<bool>) -> u32 {
        self.writers[usize::from(has_rows.unwrap_or(self.had_rows))].count_ones()
    }

    pub(super) fn record_outcome(&mut self, has_rows: bool, writes: bool) {
        let writers = &mut self.writers[usize::from(has_rows)];
        *writers = *writers << 1 | u8::from(writes);
        (self.had_rows, self.has_written) = (has_rows, self.has_written || writes);
    }

    /// Whether a concurrent transaction should run as a plain one. Batches ignore the rows that it holds, and
    /// could make it conflict for ever. Scenario: `beside batches`.
    pub(super) fn keeps_conflicting(&self) -> bool {
        self.conflicts.count_ones() >= CONFLICTS_MAX
    }

    pub(super) fn record_validation(&mut self, has_conflict: bool) {
        self.conflicts = self.conflicts << 1 | u16::from(has_conflict);
    }

    /// Whether the statement gains nothing from holding rows, like a query of settings that all
    /// transactions read. Scenario: `shared settings`.
    pub(super) fn waits_in_vain(&self) -> bool {
        self.vain_waits >= VAIN_WAITS_MAX
    }

    /// Records whether waiting for another transaction's commit changes the statement's result.
    pub(super) fn record_wait(&mut self, helps: bool) {
        self.vain_waits = if helps { 0 } else { self.vain_waits.saturating_add(1) };
    }
}

/// The profiles of the most recently introduced shapes.
#[derive(Debug, Default)]
pub(super) struct Profiles {
    by_shape: BTreeMap<Fingerprint, Profile>,
    /// The shapes that have a profile, oldest first.
    shapes: VecDeque<Fingerprint>,
}

impl Profiles {
    pub(super) fn get(&self, shape: Fingerprint) -> Profile {
        self.by_shape.get(&shape).copied().unwrap_or_default()
    }

    /// Changes the profile of `shape`, and keeps at most `max`.
    pub(super) fn update(
        &mut self,
        shape: Fingerprint,
        max: usize,
        change: impl FnOnce(&mut Profile),
    ) {
        if !self.by_shape.contains_key(&shape) {
            self.shapes.push_back(shape);
        }
        change(self.by_shape.entry(shape).or_default());
        if self.shapes.len() > max
            && let Some(oldest) = self.shapes.pop_front()
        {
            self.by_shape.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_sql::Statement;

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
        let mut profile = Profile::default();
        let mut may_write_after = |writes: bool| {
            profile.record_outcome(true, writes);
            profile.writers(None) > 0
        };
        assert_eq!([false, false, true].map(&mut may_write_after), [true, false, true]);
        assert!((0..7).all(|_| may_write_after(false)));
        assert!(!may_write_after(false));
    }
}
