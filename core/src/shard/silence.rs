//! Detects an engine that stops responding because its disk or thread hangs.
//!
//! The owner of such a copy cannot write, although its Raft log may still work. It is treated like
//! an owner with a full disk: it reports a write fault, transfers leadership, and does not take it
//! back until the engine responds. The transactions being executed are in no log, so clients can
//! safely retry them elsewhere.

use std::time::Duration;

use super::follow::Order;
use super::{CopyState, Shard, ShardError};
use crate::engine::Fault;
use crate::marks::sometimes;
use crate::time::Time;

/// A call that takes longer than this is considered stalled. Twice the transaction time limit.
const ANSWERS_WITHIN: Duration = Duration::from_secs(20);
/// A copy whose apply call takes longer than this is a poor choice of owner. It is not broken:
/// building an index takes as long on a follower as it did on the owner.
const APPLIES_WITHIN: Duration = Duration::from_secs(2);

impl Shard {
    /// Checks whether the engine is slow or stalled.
    pub(super) fn watch_engine(&mut self) {
        let now = self.now;
        if self.follow.orders.is_empty() {
            self.engine_answers();
        }
        self.follow.busy = self.follow.busy.filter(|index| self.follow.applied < *index);
        if self.follow.busy.is_none() && self.has_long_call(now) {
            self.follow.busy = Some(self.raft.commit());
        }
        let waited = now.since(self.follow.answered.max(self.may_run_until()));
        let silent = self.copy == CopyState::Open && waited >= ANSWERS_WITHIN && !self.applies();
        if !silent || self.follow.silent || !self.raft.is_leader() {
            return;
        }
        sometimes!(EngineSilent);
        self.follow.silent = true;
        let waited = now.since(self.follow.answered).as_secs();
        let reason = format!("the SQL engine has not responded for {waited} s");
        self.ails.get_or_insert((now, Fault::Io(reason)));
    }

    /// Whether the copy is busy with slow apply calls, so that another server should own the shard
    /// if possible. Stays true between two such calls.
    #[must_use]
    pub fn applies_long(&self, now: Time) -> bool {
        self.follow.busy.is_some() || self.has_long_call(now)
    }

    fn applies(&self) -> bool {
        matches!(self.follow.orders.front(), Some(Order::Apply { .. }))
    }

    fn has_long_call(&self, now: Time) -> bool {
        // A failing copy is reopened and reported through its write fault instead.
        let at_work = self.applies() && self.copy == CopyState::Open && self.ails.is_none();
        at_work && now.since(self.follow.answered) >= APPLIES_WITHIN
    }

    /// An indivisible statement may run until its request's deadline, which can be an hour away.
    fn may_run_until(&self) -> Time {
        match self.follow.orders.front() {
            Some(Order::Execute { writes, .. }) => match &writes[..] {
                [write] if write.transaction.is_indivisible() => write.deadline,
                _ => Time::ZERO,
            },
            _ => Time::ZERO,
        }
    }

    /// Records that the engine has completed a call or is idle.
    pub(super) fn engine_answers(&mut self) {
        (self.follow.answered, self.follow.silent) = (self.now, false);
    }

    /// Fails the requests that the engine is executing. They are not in the log, and are rolled
    /// back when the engine responds.
    pub(super) fn send_away_running(&mut self, error: &ShardError) {
        let mut running = Vec::new();
        for order in &mut self.follow.orders {
            if let Order::Execute { writes, .. } = order {
                running.append(writes);
            }
        }
        for write in running {
            self.note_undone(&write);
            self.fail(write.id, error.clone());
        }
    }
}
