//! A copy's part in a comparison: it checks and hashes itself at a mark in the log, so that all
//! copies are compared at one position, and then acts on the verdict.
//!
//! A mark is an entry without content. The leader first tells each copy to expect it. Unexpected
//! marks are skipped, since log replay encounters many old ones. A copy takes part in one
//! comparison at a time, and a later one supersedes it.
//!
//! A copy that has rejected an entry never reaches the mark. It votes with its content before that
//! entry once its search for a restore entry passes the mark, which proves that no restore has made
//! the rejection obsolete.

use std::collections::VecDeque;

use super::{CopyContext, LocalCopy, PendingEngineCall};
use crate::api::EngineCallKind;
use crate::environment::Environment;
use crate::types::{Ballot, EqualCopies, HashResult, HashUnavailable, Verdict, VerifyMark};
use quorate_engine::{ContentHash, Fault, Pace};
use quorate_raft::Raft;
use quorate_raft::time::Time;

/// The comparison in which this copy takes part.
#[derive(Debug, Default)]
pub(super) struct Verification {
    current: Option<Participation>,
    done: VecDeque<(VerifyMark, HashResult)>,
    /// An epoch and the number of its hash calls in flight.
    in_flight: (u64, usize),
}

#[derive(Clone, Copy, Debug)]
struct Participation {
    mark: VerifyMark,
    pace: Pace,
    since: Time,
    until: Time,
    stage: Stage,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    /// The copy has not reached the mark yet.
    Waiting,
    /// The hash call was issued in this epoch.
    Hashing(u64),
    /// The copy has answered, and waits for the verdict.
    Answered {
        /// Whether the answer was the result of checking the content.
        checked: bool,
    },
}

impl Verification {
    /// Whether a comparison has begun and its verdict has not arrived.
    pub(super) fn has_pending(&self) -> bool {
        self.current.is_some()
    }

    fn stage_at(&self, mark: VerifyMark) -> Option<Stage> {
        self.current.filter(|current| current.mark == mark).map(|current| current.stage)
    }

    /// Answers the current comparison, unless that has been done.
    fn answer(&mut self, hashed: HashResult) {
        let is_open =
            |current: &&mut Participation| !matches!(current.stage, Stage::Answered { .. });
        let Some(current) = self.current.as_mut().filter(is_open) else { return };
        let checked = matches!(
            hashed,
            Ok(_) | Err(HashUnavailable::Damaged(_) | HashUnavailable::Rejected { .. })
        );
        current.stage = Stage::Answered { checked };
        self.done.push_back((current.mark, hashed));
    }

    /// Gives up on a hash call in flight, which the engine may never run.
    pub(super) fn on_calls_abandoned(&mut self) {
        if self.current.is_some_and(|current| matches!(current.stage, Stage::Hashing(_))) {
            self.answer(Err(HashUnavailable::Failed("the copy had to be reopened".to_owned())));
        }
    }

    /// Leaves the current comparison because its result would describe a copy that is being
    /// replaced. A mark that has not been reached applies to the new copy instead.
    pub(super) fn on_replacement(&mut self) {
        if self.current.is_some_and(|current| current.stage != Stage::Waiting) {
            self.answer(Err(HashUnavailable::NoContent("the copy is being replaced".to_owned())));
            self.current = None;
        }
    }

    /// Returns the pace at which the engine should hash the copy at `mark`, if it should.
    fn begin_hash(&mut self, mark: VerifyMark, epoch: u64, calls_max: usize) -> Option<Pace> {
        if self.in_flight.0 != epoch {
            self.in_flight = (epoch, 0);
        }
        // A mark inside a run of chunks is reached again when the run is replayed.
        self.stage_at(mark).filter(|stage| *stage == Stage::Waiting)?;
        if self.in_flight.1 >= calls_max {
            self.answer(Err(HashUnavailable::Busy));
            return None;
        }
        self.in_flight.1 += 1;
        let current = self.current.as_mut()?;
        current.stage = Stage::Hashing(epoch);
        Some(current.pace)
    }

    /// Counts a completed hash call, and returns whether its result is still wanted.
    fn end_hash(&mut self, mark: VerifyMark, epoch: u64) -> bool {
        if self.in_flight.0 == epoch {
            self.in_flight.1 = self.in_flight.1.saturating_sub(1);
        }
        self.stage_at(mark) == Some(Stage::Hashing(epoch))
    }
}

impl LocalCopy {
    /// Joins the comparison at `mark`, which ends at `until`. Returns false if the copy has joined
    /// that comparison or a later one before.
    pub(crate) fn expect_mark(
        &mut self,
        cx: &mut CopyContext,
        mark: VerifyMark,
        pace: Pace,
        until: Time,
    ) -> bool {
        if self.verify.current.is_some_and(|current| current.mark >= mark) {
            self.verify.done.push_back((mark, Err(HashUnavailable::Busy)));
            return false;
        }
        self.abandon_comparison(cx.env);
        let stage = Stage::Waiting;
        self.verify.current = Some(Participation { mark, pace, since: cx.env.now, until, stage });
        self.expire_marks(cx);
        true
    }

    /// The next answer to a comparison.
    pub(crate) fn next_ballot(&mut self) -> Option<(VerifyMark, Ballot)> {
        let (mark, hashed) = self.verify.done.pop_front()?;
        Some((
            mark,
            Ballot { hashed, donor: self.trust.record().donor, generation: self.generation },
        ))
    }

    /// Whether this copy is taking part in a comparison.
    #[must_use]
    pub fn is_being_compared(&self) -> bool {
        self.verify.has_pending()
    }

    /// Ends the comparison at `mark` with the leader's verdict. Returns whether that has made the
    /// copy disputed, or `None` if the copy is not taking part.
    pub(crate) fn on_verdict(
        &mut self,
        cx: &mut CopyContext,
        mark: VerifyMark,
        verdict: Verdict,
        equals: EqualCopies,
    ) -> Option<bool> {
        let ended = self.verify.current.take_if(|current| current.mark == mark)?;
        let checked = ended.stage == Stage::Answered { checked: true };
        Some(self.apply_verdict(cx, ended.since, checked.then_some(verdict), equals))
    }

    /// Reports that the link on which the verdict for `mark` was to arrive has closed.
    pub(crate) fn on_verdict_lost(&mut self, env: &Environment, mark: VerifyMark) {
        if self.verify.stage_at(mark).is_some() {
            self.abandon_comparison(env);
        }
    }

    /// Leaves a comparison whose verdict will not arrive. It may have gone against this copy, so the
    /// copy asks for another.
    fn abandon_comparison(&mut self, env: &Environment) {
        self.verify.answer(Err(HashUnavailable::TimedOut));
        if self.verify.current.take().is_some_and(|c| c.stage == Stage::Answered { checked: true })
        {
            self.trust.scrub_at(env.now);
        }
    }

    /// Starts hashing if `mark` is expected. All earlier entries, and no later ones, have been
    /// submitted to the engine.
    pub(super) fn on_mark_entry(&mut self, env: &Environment, mark: VerifyMark) {
        if let Some(pace) =
            self.verify.begin_hash(mark, self.apply_state.epoch, env.limits.hash_calls_max)
        {
            self.call(EngineCallKind::Hash(mark, pace));
        }
    }

    /// Hashes a copy that has rejected an entry, if `mark` is expected. The rejection has closed
    /// the engine, so it is opened for this purpose.
    pub(super) fn on_mark_after_rejection(&mut self, env: &Environment, mark: VerifyMark) {
        if self.verify.stage_at(mark) != Some(Stage::Waiting) {
            return;
        }
        let Some(generation) = self.generation else { return };
        if !self.apply_state.pending_calls.is_empty() {
            return self.verify.answer(Err(HashUnavailable::Busy));
        }
        self.apply_state.epoch += 1;
        self.submit(PendingEngineCall::Inspect, EngineCallKind::Open { generation, create: false });
        self.on_mark_entry(env, mark);
    }

    pub(crate) fn on_hashed(
        &mut self,
        epoch: u64,
        mark: VerifyMark,
        result: Result<ContentHash, Fault>,
    ) {
        if !self.verify.end_hash(mark, epoch) {
            return;
        }
        self.trust.record_check(&result);
        self.verify.answer(match (result, self.rejected_entry()) {
            (Err(fault @ Fault::Corrupt(_)), _) => Err(HashUnavailable::Damaged(fault.to_string())),
            (result, Some(entry)) => Err(HashUnavailable::Rejected { entry, before: result.ok() }),
            (result, None) => result.map_err(|fault| HashUnavailable::Failed(fault.to_string())),
        });
    }

    /// Answers for a copy that cannot be hashed, and leaves a comparison that cannot end.
    pub(crate) fn expire_marks(&mut self, cx: &mut CopyContext) {
        let Some(current) = self.verify.current else { return };
        if let Some(reason) = self.abstention(cx.raft, cx.env) {
            self.verify.answer(Err(reason));
        } else if current.stage != Stage::Hashing(self.apply_state.epoch) {
            self.verify.on_calls_abandoned();
        }
        if cx.env.now >= current.until || current.mark.term < cx.raft.term() {
            self.abandon_comparison(cx.env);
        }
    }

    /// Why this copy has no vote, if it has none.
    fn abstention(&self, raft: &Raft, env: &Environment) -> Option<HashUnavailable> {
        let known_fault = self.broken().or(self.corruption().map(|(_, fault)| fault));
        if let Some(fault @ Fault::Corrupt(_)) = known_fault {
            return Some(HashUnavailable::Damaged(fault.to_string()));
        }
        let is_obsolete =
            self.needs_full_sync(raft, env).is_some() || self.awaits_full_sync || raft.abstains();
        let reason =
            || self.blocked_reason(raft, env).unwrap_or_else(|| "the copy is empty".to_owned());
        is_obsolete.then(|| HashUnavailable::NoContent(reason()))
    }
}
