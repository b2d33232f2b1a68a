//! Measures for how long the engine has done no work, as when its disk hangs.
//!
//! The result is one of the delays from which the cluster judges a server's health. A call that
//! runs for long is not stalled while probes find its thread working.

use std::time::Duration;

use quorate_cluster::Stall;

use super::{CopyContext, CopyState, LocalCopy, PendingEngineCall};
use quorate_raft::time::Time;

/// A call that does no work for this long is no longer waited for.
const STALL_TIMEOUT: Duration = Duration::from_millis(750);
/// A copy whose apply call takes longer than this is a poor choice of owner. It is not unhealthy:
/// building an index takes as long on a follower as it did on the owner.
const SLOW_APPLY_THRESHOLD: Duration = Duration::from_secs(2);
/// The disk throughput, in bytes per second, that is assumed when a large transaction is committed
/// or synced.
const SLOW_DISK_RATE: u64 = 5_000_000;

impl LocalCopy {
    /// Notes whether the engine is idle, or is busy with a slow entry.
    pub(crate) fn observe_engine(&mut self, cx: &mut CopyContext) {
        let now = cx.env.now;
        if self.apply_state.pending_calls.is_empty() {
            self.reset_stall_timer(now);
        }
        self.apply_state.slow_until =
            self.apply_state.slow_until.filter(|index| self.apply_state.applied < *index);
        if self.apply_state.slow_until.is_none() && self.has_slow_apply_call(now) {
            self.apply_state.slow_until = Some(cx.raft.commit());
        }
    }

    /// For how long the oldest call has done no work, if the last probe found it blocked.
    pub fn stall(&self, now: Time) -> Stall {
        let state = &self.apply_state;
        if !state.is_blocked || state.pending_calls.is_empty() {
            return Stall::default();
        }
        let active = state.last_response.max(state.last_activity);
        let unexplained = now.since(active.max(self.may_flush_until()));
        Stall { total: now.since(active), unexplained }
    }

    /// Whether the engine has stopped working on its calls.
    pub(crate) fn is_stalled(&self, now: Time) -> bool {
        self.stall(now).unexplained >= STALL_TIMEOUT
    }

    /// When the engine last completed a call or was idle.
    pub(crate) fn last_response(&self) -> Time {
        self.apply_state.last_response
    }

    /// Whether the copy is busy with slow apply calls, so that another server should own the shard
    /// if possible. Stays true between two such calls.
    #[must_use]
    pub fn is_apply_slow(&self, now: Time) -> bool {
        self.apply_state.slow_until.is_some() || self.has_slow_apply_call(now)
    }

    fn has_slow_apply_call(&self, now: Time) -> bool {
        let is_applying = matches!(
            self.apply_state.pending_calls.front(),
            Some(PendingEngineCall::Apply { .. } | PendingEngineCall::ApplyChunk { .. })
        );
        // A failing copy is reopened and reported through its write fault instead.
        let applying = is_applying && self.state == CopyState::Open && self.write_fault.is_none();
        applying && now.since(self.apply_state.last_response) >= SLOW_APPLY_THRESHOLD
    }

    /// Until when the current call may be silent, because it writes out a large transaction.
    fn may_flush_until(&self) -> Time {
        let state = &self.apply_state;
        match state.pending_calls.front() {
            Some(
                PendingEngineCall::Commit { .. }
                | PendingEngineCall::Apply { .. }
                | PendingEngineCall::Sync
                | PendingEngineCall::Trim,
            ) => state.last_response + Duration::from_secs(state.run_bytes / SLOW_DISK_RATE),
            _ => Time::ZERO,
        }
    }

    /// Records that the engine has completed a call or is idle.
    pub(super) fn reset_stall_timer(&mut self, now: Time) {
        (self.apply_state.last_response, self.apply_state.is_blocked) = (now, false);
    }
}
