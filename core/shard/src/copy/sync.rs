//! Makes the copy durable, and truncates its WAL when the disk is short of space.

use super::{CopyState, LocalCopy, PendingEngineCall};
use crate::api::EngineCallKind;
use crate::batch::WriteLock;
use crate::environment::Environment;
use quorate_sql::Position;

/// The progress of truncating the WAL.
#[derive(Default, Debug)]
pub(super) struct Trim {
    /// The copy is to be synced and trimmed as soon as it has no open transaction.
    is_due: bool,
    /// The copy's position when its WAL was last emptied.
    completed_at: Option<Position>,
}

impl LocalCopy {
    /// Requests a sync if one is due, which allows the log to be compacted. The sync directly
    /// follows the last submitted call and never runs inside a transaction, because SQLite can
    /// restart its WAL only before the next transaction begins.
    pub(super) fn sync_if_due(&mut self, env: &Environment, lock: WriteLock) {
        if lock != WriteLock::Free || self.runs.decoder.run_start().is_some() {
            return;
        }
        let (state, interval) = (&self.apply_state, env.limits.sync_after);
        let behind = state.submitted_index().0 - state.synced.index.0;
        let sync_pending = state.pending_calls.contains(&PendingEngineCall::Sync);
        let over_bytes = state.unsynced_bytes >= env.limits.sync_after_bytes;
        let failed = self.backoff.sync_failed();
        let trims = self.trim.is_due && self.state == CopyState::Open && !sync_pending;
        let is_early = over_bytes || env.sealed || failed || trims;
        let due = behind >= interval || (is_early && behind > 0);
        if self.state == CopyState::Open && due && !sync_pending {
            self.apply_state.unsynced_bytes = 0;
            self.submit(PendingEngineCall::Sync, EngineCallKind::Sync);
        }
        if trims {
            self.submit_trim();
        }
    }

    /// The approximate size of the copy, in bytes.
    pub fn bytes(&self) -> u64 {
        self.apply_state.file_bytes + self.apply_state.unsynced_bytes
    }

    pub(crate) fn set_file_bytes(&mut self, bytes: u64) {
        self.apply_state.file_bytes = bytes;
    }

    pub(crate) fn on_synced(&mut self, position: Position) {
        self.complete(PendingEngineCall::Sync);
        self.apply_state.synced = position;
        self.apply_state.run_bytes = 0;
        self.backoff.record_progress(true);
    }

    /// Whether a trim could free anything.
    pub(crate) fn needs_trim(&self) -> bool {
        let is_current = self.trim.completed_at == Some(self.apply_state.position)
            && self.apply_state.pending_calls.is_empty();
        self.state == CopyState::Open && !is_current && !self.is_trimming()
    }

    /// Trims the copy at the next opportunity, if that could free anything.
    pub(crate) fn request_trim(&mut self) {
        self.trim.is_due = self.needs_trim();
    }

    /// Whether a sync or a trim is in flight, or a trim only waits for a short transaction to end.
    pub(crate) fn is_syncing_soon(&self, has_long_transaction: bool) -> bool {
        self.trim.is_due && self.is_open() && !has_long_transaction
            || self.apply_state.pending_calls.contains(&PendingEngineCall::Sync)
            || self.is_trimming()
    }

    fn is_trimming(&self) -> bool {
        self.apply_state.pending_calls.contains(&PendingEngineCall::Trim)
    }

    /// Trims the copy. It must have no open transaction, and a sync must precede this call.
    fn submit_trim(&mut self) {
        self.trim.is_due = false;
        self.submit(PendingEngineCall::Trim, EngineCallKind::Trim);
    }

    pub(crate) fn on_trimmed(&mut self, is_complete: bool) {
        self.complete(PendingEngineCall::Trim);
        self.trim.completed_at = is_complete.then_some(self.apply_state.position);
    }
}
