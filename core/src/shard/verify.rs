//! Hashes the copy at a verification mark in the log, so that all copies can be compared at one
//! position.
//!
//! A mark is an entry without content. The node that runs the comparison first tells each copy to
//! expect it. When a copy reaches an expected mark, it hashes its content at that point,
//! concurrently with later writes. Unexpected marks are skipped, since log replay encounters many
//! old ones.

use std::collections::{BTreeMap, VecDeque};

use super::types::{Hashed, Mark, NoHash};
use super::{CallKind, CopyState, Shard, ShardError, entry};
use crate::engine::{ContentHash, Fault};
use crate::raft::ProposeError;
use crate::time::Time;

/// Maximum number of marks that a copy expects at a time.
const EXPECTED_MAX: usize = 16;
/// Maximum number of hash calls in flight. Prevents them from piling up behind a stalled engine.
const ASKED_MAX: usize = 8;

/// The verification marks that this copy expects.
#[derive(Debug, Default)]
pub(super) struct Verify {
    expected: BTreeMap<Mark, Expected>,
    done: VecDeque<(Mark, Hashed)>,
    /// An epoch and the number of its hash calls in flight.
    asked: (u64, usize),
}

#[derive(Debug)]
struct Expected {
    until: Time,
    /// The epoch in which the hash call was issued, if it was.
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
                let reason = "the copy had to be reopened".to_owned();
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
    /// Requests the content hash at `mark`, with the deadline `until`. [`Shard::next_hash`] returns
    /// the result exactly once.
    pub fn expect_mark(&mut self, now: Time, mark: Mark, until: Time) {
        self.now = now;
        let broken = self.broken().map(Fault::to_string);
        self.verify.expect(mark, until, broken);
        self.drive();
    }

    /// Proposes a verification mark.
    ///
    /// # Errors
    /// [`ShardError::NotOwner`] or [`ShardError::Busy`]: nothing was appended.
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

    /// The next result for an expected mark.
    pub fn next_hash(&mut self) -> Option<(Mark, Hashed)> {
        self.verify.done.pop_front()
    }

    /// Starts hashing if `mark` is expected. All earlier entries, and no later ones, have been
    /// submitted to the engine.
    pub(super) fn at_mark(&mut self, mark: Mark) {
        if self.verify.begin_hash(mark, self.follow.epoch) {
            self.call(CallKind::Hash(mark, self.terms.hash_scope));
        }
    }

    /// Fails expected marks that have timed out or can no longer be hashed.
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
