//! Hashing the copy at a mark in its log, so that all copies can be compared at one position.
//!
//! A mark is an entry without content. Whoever compares asks each copy beforehand to expect it; a
//! copy that comes to it in the order of its engine's calls has its content hashed as it is then,
//! beside the writer. A mark that nobody has asked for is passed over: a log that is applied again,
//! or by a new copy, is full of them.

use std::collections::{BTreeMap, VecDeque};

use super::types::{Hashed, Mark, NoHash};
use super::{CallKind, CopyState, Shard, ShardError, entry};
use crate::engine::{ContentHash, Fault};
use crate::raft::ProposeError;
use crate::time::Time;

/// How many marks a copy expects at one time.
const EXPECTED_MAX: usize = 16;
/// How many hashes the engine is asked for at one time. One that hangs answers none, and nobody waits for long.
const ASKED_MAX: usize = 8;

/// Marks that somebody waits for.
#[derive(Debug, Default)]
pub(super) struct Verify {
    expected: BTreeMap<Mark, Expected>,
    done: VecDeque<(Mark, Hashed)>,
    /// Hashes that the engine was asked for and has not answered, and in which epoch.
    asked: (u64, usize),
}

#[derive(Debug)]
struct Expected {
    until: Time,
    /// The engine is at it, in this epoch.
    asked: Option<u64>,
}

impl Verify {
    pub(super) fn any(&self) -> bool {
        !self.expected.is_empty()
    }

    fn end(&mut self, mark: Mark, hashed: Hashed) {
        if self.expected.remove(&mark).is_some() {
            self.done.push_back((mark, hashed));
        }
    }

    pub(super) fn on_hashed(&mut self, epoch: u64, mark: Mark, result: Result<ContentHash, Fault>) {
        if self.asked.0 == epoch {
            self.asked.1 = self.asked.1.saturating_sub(1);
        }
        let hashed = result.map_err(|fault| NoHash::Failed(fault.to_string()));
        self.end(mark, hashed);
    }

    /// Registers a mark. `broken` is the reason why the copy is unusable, if it is.
    fn expect(&mut self, mark: Mark, until: Time, broken: Option<String>) {
        if let Some(reason) = broken {
            self.done.push_back((mark, Err(NoHash::Failed(reason))));
        } else if self.expected.len() >= EXPECTED_MAX {
            self.done.push_back((mark, Err(NoHash::NotNow)));
        } else {
            self.expected.insert(mark, Expected { until, asked: None });
        }
    }

    /// Returns whether the engine should compute the hash at `mark`.
    fn begin_hash(&mut self, mark: Mark, epoch: u64) -> bool {
        if self.asked.0 != epoch {
            self.asked = (epoch, 0);
        }
        let Some(expected) = self.expected.get_mut(&mark) else { return false };
        if self.asked.1 >= ASKED_MAX {
            self.end(mark, Err(NoHash::NotNow));
            return false;
        }
        expected.asked = Some(epoch);
        self.asked.1 += 1;
        true
    }

    /// Fails the marks that cannot be reached. `open` is the engine's epoch if the copy is open.
    fn expire(&mut self, now: Time, broken: Option<String>, open: Option<u64>) {
        let ended = |expected: &Expected| {
            if let Some(reason) = &broken {
                Some(NoHash::Failed(reason.clone()))
            } else if expected.asked.is_some() && expected.asked != open {
                let reason = "the copy had to be opened again".to_owned();
                Some(NoHash::Failed(reason))
            } else {
                (now >= expected.until).then_some(NoHash::TooLate)
            }
        };
        let over: Vec<(Mark, NoHash)> = self
            .expected
            .iter()
            .filter_map(|(mark, expected)| Some((*mark, ended(expected)?)))
            .collect();
        over.into_iter().for_each(|(mark, why)| self.end(mark, Err(why)));
    }
}

impl Shard {
    /// Somebody wants to know the content at `mark`, and waits until `until`. The answer comes from
    /// [`Shard::next_hash`], once.
    pub fn expect_mark(&mut self, now: Time, mark: Mark, until: Time) {
        self.now = now;
        let broken = self.broken().map(Fault::to_string);
        self.verify.expect(mark, until, broken);
        self.drive();
    }

    /// Puts a mark into the log.
    ///
    /// # Errors
    /// [`ShardError::NotOwner`] or [`ShardError::Busy`]: no mark was put.
    pub fn put_mark(&mut self, now: Time, mark: Mark) -> Result<(), ShardError> {
        self.now = now;
        let put = match self.raft.is_settled_leader() {
            true => self.raft.propose(entry::mark(mark)),
            false => Err(ProposeError::NotLeader),
        };
        self.drive();
        match put {
            Ok(_) => Ok(()),
            Err(ProposeError::NotLeader | ProposeError::Transferring) => Err(self.not_owner()),
            Err(ProposeError::Busy | ProposeError::TooLarge) => Err(ShardError::Busy),
        }
    }

    /// What has come of an expected mark.
    pub fn next_hash(&mut self) -> Option<(Mark, Hashed)> {
        self.verify.done.pop_front()
    }

    /// The copy holds everything before `mark` and nothing behind it.
    pub(super) fn at_mark(&mut self, mark: Mark) {
        if self.verify.begin_hash(mark, self.follow.epoch) {
            self.call(CallKind::Hash(mark, self.terms.hash_scope));
        }
    }

    /// Gives up on marks that will not be reached in time, or not any more.
    pub(super) fn sweep_marks(&mut self) {
        let broken = self.broken().map(Fault::to_string);
        let open = (self.copy == CopyState::Open).then_some(self.follow.epoch);
        self.verify.expire(self.now, broken, open);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Term;

    #[test]
    fn a_hash_in_progress_fails_when_the_engine_is_reopened() {
        let (mut verify, mark) = (Verify::default(), Mark { term: Term(1), number: 1 });
        verify.expect(mark, Time(10), None);
        assert!(verify.begin_hash(mark, 1));
        verify.expire(Time::ZERO, None, Some(1));
        assert!(verify.any());
        verify.expire(Time::ZERO, None, Some(2));
        assert!(matches!(verify.done.pop_front(), Some((_, Err(NoHash::Failed(_))))));
    }
}
