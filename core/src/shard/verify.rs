//! Hashes the copy at a verification mark in the log, so that all copies can be compared at one
//! position.
//!
//! A mark is an entry without content. The node that runs the comparison first tells each copy to
//! expect it. When a copy reaches an expected mark, it hashes its content at that point,
//! concurrently with later writes. Unexpected marks are skipped, since log replay encounters many
//! old ones.

use std::collections::{BTreeMap, VecDeque};

use super::types::{HashResult, HashUnavailable, VerifyMark};
use super::{CopyState, EngineCallKind, Shard, ShardError, entry};
use crate::engine::{ContentHash, Fault, Pace};
use crate::raft::ProposeError;
use crate::time::Time;

/// Maximum number of marks that a copy expects at a time.
const EXPECTED_MAX: usize = 16;
/// Maximum number of hash calls in flight. Prevents them from piling up behind a stalled engine.
const HASH_CALLS_MAX: usize = 8;

/// The verification marks that this copy expects.
#[derive(Debug, Default)]
pub(super) struct Verification {
    expected: BTreeMap<VerifyMark, ExpectedMark>,
    done: VecDeque<(VerifyMark, HashResult)>,
    /// An epoch and the number of its hash calls in flight.
    in_flight: (u64, usize),
}

#[derive(Debug)]
struct ExpectedMark {
    until: Time,
    /// The epoch in which the hash call was issued, if it was.
    call_epoch: Option<u64>,
}

impl Verification {
    pub(super) fn has_pending(&self) -> bool {
        !self.expected.is_empty()
    }

    fn end(&mut self, mark: VerifyMark, hashed: HashResult) {
        if self.expected.remove(&mark).is_some() {
            self.done.push_back((mark, hashed));
        }
    }

    pub(super) fn on_hashed(
        &mut self,
        epoch: u64,
        mark: VerifyMark,
        result: Result<ContentHash, Fault>,
    ) {
        if self.in_flight.0 == epoch {
            self.in_flight.1 = self.in_flight.1.saturating_sub(1);
        }
        let hashed = result.map_err(|fault| HashUnavailable::Failed(fault.to_string()));
        self.end(mark, hashed);
    }

    /// Registers a mark. `broken` is the reason why the copy is unusable, if it is.
    fn expect(&mut self, mark: VerifyMark, until: Time, broken: Option<String>) {
        if let Some(reason) = broken {
            self.done.push_back((mark, Err(HashUnavailable::Failed(reason))));
        } else if self.expected.len() >= EXPECTED_MAX {
            self.done.push_back((mark, Err(HashUnavailable::Busy)));
        } else {
            self.expected.insert(mark, ExpectedMark { until, call_epoch: None });
        }
    }

    /// Returns whether the engine should compute the hash at `mark`.
    fn begin_hash(&mut self, mark: VerifyMark, epoch: u64) -> bool {
        if self.in_flight.0 != epoch {
            self.in_flight = (epoch, 0);
        }
        let Some(expected) = self.expected.get_mut(&mark) else { return false };
        if expected.call_epoch.is_some() {
            // The mark is inside a run of chunks that is being replayed.
            return false;
        }
        if self.in_flight.1 >= HASH_CALLS_MAX {
            self.end(mark, Err(HashUnavailable::Busy));
            return false;
        }
        expected.call_epoch = Some(epoch);
        self.in_flight.1 += 1;
        true
    }

    /// Fails the marks that cannot be reached. `open_epoch` is `None` unless the copy is open.
    fn expire(&mut self, now: Time, broken: Option<String>, open_epoch: Option<u64>) {
        let ended = |expected: &ExpectedMark| {
            if let Some(reason) = &broken {
                Some(HashUnavailable::Failed(reason.clone()))
            } else if expected.call_epoch.is_some() && expected.call_epoch != open_epoch {
                let reason = "the copy had to be reopened".to_owned();
                Some(HashUnavailable::Failed(reason))
            } else {
                (now >= expected.until).then_some(HashUnavailable::TimedOut)
            }
        };
        let marks = self.expected.iter();
        let ended: Vec<_> =
            marks.filter_map(|(mark, state)| Some((*mark, ended(state)?))).collect();
        ended.into_iter().for_each(|(mark, reason)| self.end(mark, Err(reason)));
    }
}

impl Shard {
    /// Requests the content hash at `mark`, with the deadline `until`. [`Shard::next_hash`] returns
    /// the result exactly once.
    pub fn expect_mark(&mut self, now: Time, mark: VerifyMark, until: Time) {
        self.now = now;
        let broken = self.broken().map(Fault::to_string);
        self.verify.expect(mark, until, broken);
        self.drive();
    }

    /// Proposes a verification mark.
    ///
    /// # Errors
    /// [`ShardError::NotOwner`] or [`ShardError::Busy`]: nothing was appended.
    pub fn propose_mark(&mut self, now: Time, mark: VerifyMark) -> Result<(), ShardError> {
        self.now = now;
        let proposed = match self.raft.is_established_leader() {
            true => self.raft.propose(entry::mark(mark)),
            false => Err(ProposeError::NotLeader),
        };
        self.drive();
        match proposed {
            Ok(_) => Ok(()),
            Err(ProposeError::NotLeader | ProposeError::Transferring) => Err(self.not_owner()),
            Err(ProposeError::Busy | ProposeError::TooLarge) => Err(ShardError::Busy),
        }
    }

    /// The next result for an expected mark.
    pub fn next_hash(&mut self) -> Option<(VerifyMark, HashResult)> {
        self.verify.done.pop_front()
    }

    /// Starts hashing if `mark` is expected. All earlier entries, and no later ones, have been
    /// submitted to the engine.
    pub(super) fn on_mark_entry(&mut self, mark: VerifyMark) {
        if self.verify.begin_hash(mark, self.apply_state.epoch) {
            self.call(EngineCallKind::Hash(mark, Pace::Urgent));
        }
    }

    /// Fails expected marks that have timed out or can no longer be hashed.
    pub(super) fn expire_marks(&mut self) {
        let broken = self.broken().map(Fault::to_string);
        let open_epoch = (self.copy == CopyState::Open).then_some(self.apply_state.epoch);
        self.verify.expire(self.now, broken, open_epoch);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Term;

    #[test]
    fn a_hash_in_progress_fails_when_the_engine_is_reopened() {
        let (mut verify, mark) = (Verification::default(), VerifyMark { term: Term(1), number: 1 });
        verify.expect(mark, Time(10), None);
        assert!(verify.begin_hash(mark, 1));
        verify.expire(Time::ZERO, None, Some(1));
        assert!(verify.has_pending());
        verify.expire(Time::ZERO, None, Some(2));
        assert!(matches!(verify.done.pop_front(), Some((_, Err(HashUnavailable::Failed(_))))));
    }
}
