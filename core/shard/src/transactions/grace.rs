//! The *grace period*, in which a new owner admits no writer, so that the former holders of the lock can
//! replay first. Their results would otherwise differ.
//!
//! The new owner cannot know how many there are, so the period has a fixed length. The replays wait in
//! the [queue](super::locks), and run in the order of their grants when it ends. There is no such period
//! unless the former owner had [announced](Raft::announce_locks) the transactions of failover clients.

use std::time::Duration;

use crate::api::ShardRequest;
use quorate_raft::Raft;
use quorate_raft::ids::Term;
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_sql::Op;

/// The time that a client needs to reach a new owner once it has noticed the loss of the old one.
const GRACE_PERIOD: Duration = Duration::from_millis(400);
/// The time that it needs in all if the old owner has only fallen silent. A client takes 1.5 s to give up on
/// its server.
const SILENCE_PERIOD: Duration = Duration::from_millis(2100);
/// Announcing locks takes a round of heartbeats, so the announcement stands for this long after the last
/// request.
const NOTICE_PERIOD: Duration = Duration::from_millis(300);

#[derive(Debug, Default)]
pub(crate) struct Grace {
    /// The term in which this replica has last led.
    term: Option<Term>,
    /// Whether the period has yet to begin, because the owner has committed nothing.
    is_pending: bool,
    end: Time,
    /// When to consider withdrawing the announcement.
    notice_end: Option<Time>,
}

impl Grace {
    /// Until when no writer is admitted.
    pub(crate) fn end(&self) -> Time {
        if self.is_pending { Time(u64::MAX) } else { self.end }
    }

    /// Whether it has begun and not ended. Another owner would not know for how long it has to last.
    pub(crate) fn is_running(&self, now: Time) -> bool {
        now < self.end
    }

    pub(crate) fn next_deadline(&self) -> Option<Time> {
        self.notice_end
    }

    /// Follows the log. `is_in_use` says whether any transaction or its commit is unfinished.
    pub(crate) fn drive(&mut self, now: Time, raft: &mut Raft, is_in_use: impl Fn() -> bool) {
        if !raft.is_leader() {
            return *self = Self::default();
        }
        if self.term.replace(raft.term()) != Some(raft.term()) {
            (self.is_pending, self.end, self.notice_end) = (raft.has_locks(), Time::ZERO, None);
        }
        if self.is_pending && raft.is_established_leader() {
            sometimes!(GracePeriod);
            let noticed = raft.predecessor_silent_since().map(|since| since + SILENCE_PERIOD);
            (self.is_pending, self.end) = (false, noticed.unwrap_or(now).max(now + GRACE_PERIOD));
            self.notice_end = Some(self.end);
        }
        if self.notice_end.is_some_and(|end| now >= end) {
            self.notice_end = is_in_use().then_some(now + NOTICE_PERIOD);
            raft.announce_locks(now, self.notice_end.is_some());
        }
    }

    /// Announces the transaction that `request` begins, if its client would replay it. Returns whether the
    /// reply has to wait until a quorum knows of it.
    pub(crate) fn on_request(
        &mut self,
        now: Time,
        raft: &mut Raft,
        request: &ShardRequest,
    ) -> bool {
        let may_lock = match request.op {
            // It is left to the next owner, which need not wait for it.
            Op::Begin(..) => !raft.is_transferring(),
            _ => matches!(request.op, Op::Resume(_) | Op::Step(..)),
        };
        if !may_lock || request.op.is_read_only() || request.transaction.connection.is_none() {
            return false;
        }
        raft.announce_locks(now, true);
        // An earlier time keeps the timer of the node as it is.
        self.notice_end.get_or_insert(now + NOTICE_PERIOD);
        !raft.are_locks_announced()
    }

    /// Withdraws the announcement at once, because the owner hands its shard over without transactions.
    pub(crate) fn withdraw_notice(&mut self, now: Time, raft: &mut Raft) {
        if now >= self.end() {
            raft.announce_locks(now, false);
        }
    }
}
