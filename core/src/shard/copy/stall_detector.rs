//! Detects an engine that stops responding because its disk or thread hangs.
//!
//! The owner of such a copy cannot write, although its Raft log may still work. It is treated like
//! an owner with a full disk: it reports a write fault, transfers leadership, and does not take it
//! back until the engine responds. The transactions being executed are in no log, so clients can
//! safely retry them elsewhere.

use std::time::Duration;

use super::{CopyContext, CopyState, LocalCopy, PendingEngineCall};
use crate::engine::Fault;
use crate::marks::sometimes;
use crate::shard::environment::Environment;
use crate::time::Time;

/// A call that does no work for this long is considered stalled.
const STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// A copy whose apply call takes longer than this is a poor choice of owner. It is not broken:
/// building an index takes as long on a follower as it did on the owner.
const SLOW_APPLY_THRESHOLD: Duration = Duration::from_secs(2);
/// The disk throughput, in bytes per second, that is assumed when a large transaction is committed
/// or synced.
const SLOW_DISK_RATE: u64 = 5_000_000;

impl LocalCopy {
    /// Checks whether the engine is slow or stalled.
    pub(in crate::shard) fn detect_engine_stall(&mut self, cx: &mut CopyContext) {
        let now = cx.env.now;
        if self.apply_state.pending_calls.is_empty() {
            self.reset_stall_timer(cx.env);
        }
        self.apply_state.slow_until =
            self.apply_state.slow_until.filter(|index| self.apply_state.applied < *index);
        if self.apply_state.slow_until.is_none() && self.has_slow_apply_call(now) {
            self.apply_state.slow_until = Some(cx.raft.commit());
        }
        let active = self.apply_state.last_response.max(self.apply_state.last_activity);
        let waited = now.since(active.max(self.may_flush_until()));
        let stalled =
            self.state == CopyState::Open && waited >= STALL_TIMEOUT && !self.is_applying();
        if !stalled || self.apply_state.stalled || !cx.raft.is_leader() {
            return;
        }
        sometimes!(EngineStalled);
        self.apply_state.stalled = true;
        let waited = now.since(self.apply_state.last_response).as_secs();
        let reason = format!("the SQL engine has not responded for {waited} s");
        self.write_fault.get_or_insert((now, Fault::Io(reason)));
    }

    /// Whether the engine of this owner has not responded for too long.
    pub(in crate::shard) fn is_stalled(&self) -> bool {
        self.apply_state.stalled
    }

    /// When the engine last completed a call or was idle.
    pub(in crate::shard) fn last_response(&self) -> Time {
        self.apply_state.last_response
    }

    /// Whether the copy is busy with slow apply calls, so that another server should own the shard
    /// if possible. Stays true between two such calls.
    #[must_use]
    pub fn is_apply_slow(&self, now: Time) -> bool {
        self.apply_state.slow_until.is_some() || self.has_slow_apply_call(now)
    }

    fn is_applying(&self) -> bool {
        matches!(
            self.apply_state.pending_calls.front(),
            Some(PendingEngineCall::Apply { .. } | PendingEngineCall::ApplyChunk { .. })
        )
    }

    fn has_slow_apply_call(&self, now: Time) -> bool {
        // A failing copy is reopened and reported through its write fault instead.
        let applying =
            self.is_applying() && self.state == CopyState::Open && self.write_fault.is_none();
        applying && now.since(self.apply_state.last_response) >= SLOW_APPLY_THRESHOLD
    }

    /// Until when the current call may be silent, because it writes out a large transaction.
    fn may_flush_until(&self) -> Time {
        let state = &self.apply_state;
        match state.pending_calls.front() {
            Some(
                PendingEngineCall::Commit { .. }
                | PendingEngineCall::Sync
                | PendingEngineCall::Trim,
            ) => state.last_response + Duration::from_secs(state.run_bytes / SLOW_DISK_RATE),
            _ => Time::ZERO,
        }
    }

    /// Records that the engine has completed a call or is idle.
    pub(super) fn reset_stall_timer(&mut self, env: &Environment) {
        (self.apply_state.last_response, self.apply_state.stalled) = (env.now, false);
    }
}
