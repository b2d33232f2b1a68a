//! The shard's part in reclaiming disk space: sync the copy, truncate its WAL, and compact the log
//! without the usual retention.

use super::apply::PendingEngineCall;
use super::{CopyState, EngineCallKind, Shard};
use crate::engine::Trimmed;
use crate::space::Urgency;
use crate::sql::Position;
use crate::time::Time;

/// The progress of reclaiming, and whether the copy has changed since.
#[derive(Default, Debug)]
pub(super) struct Reclaim {
    /// Set until the log has been compacted.
    urgency: Option<Urgency>,
    /// The copy is to be synced and trimmed as soon as it has no open transaction.
    is_trim_due: bool,
    /// The copy's position when its WAL was last emptied.
    trimmed_at: Option<Position>,
}

impl Reclaim {
    pub(super) fn is_trim_due(&self) -> bool {
        self.is_trim_due
    }
}

impl Shard {
    /// Whether [`Shard::reclaim_space`] could free anything.
    pub(crate) fn has_reclaimable_space(&self, now: Time, urgency: Urgency) -> bool {
        self.needs_trim() || self.shortened_log_start(now, urgency).is_some()
    }

    /// Starts to free the disk space that the shard can do without.
    pub(crate) fn reclaim_space(&mut self, now: Time, urgency: Urgency) {
        self.now = now;
        self.reclaim.urgency = self.reclaim.urgency.max(Some(urgency));
        self.reclaim.is_trim_due = self.needs_trim();
        self.drive();
    }

    /// Whether [`Shard::reclaim_space`] has yet to compact the log.
    pub(crate) fn is_reclaiming_space(&self) -> bool {
        self.reclaim.urgency.is_some()
    }

    fn needs_trim(&self) -> bool {
        let is_current = self.reclaim.trimmed_at == Some(self.apply_state.position)
            && self.apply_state.pending_calls.is_empty();
        self.copy == CopyState::Open && !is_current && !self.is_trimming()
    }

    fn is_trimming(&self) -> bool {
        self.apply_state.pending_calls.iter().any(|call| matches!(call, PendingEngineCall::Trim))
    }

    /// Trims the copy. It must have no open transaction, and a sync must precede this call.
    pub(super) fn submit_trim(&mut self) {
        self.reclaim.is_trim_due = false;
        self.submit(PendingEngineCall::Trim, EngineCallKind::Trim);
    }

    pub(super) fn on_trimmed(&mut self, trimmed: Trimmed) {
        let Some(PendingEngineCall::Trim) = self.apply_state.pending_calls.pop_front() else {
            unreachable!("engine responses arrive in call order");
        };
        self.reclaim.trimmed_at = trimmed.is_complete.then_some(self.apply_state.position);
        self.admission.set_free_pages(trimmed.free_page_bytes);
    }

    /// Compacts the log once the copy is synced, or cannot be synced soon.
    pub(super) fn drive_reclaim(&mut self) {
        if !self.is_reclaiming_space() {
            return;
        }
        let has_long_transaction = self.transactions.is_locked() || self.runs.is_active();
        let trims_soon =
            self.reclaim.is_trim_due && self.copy == CopyState::Open && !has_long_transaction;
        let calls = &self.apply_state.pending_calls;
        let is_syncing = calls.iter().any(|call| matches!(call, PendingEngineCall::Sync));
        if !trims_soon && !is_syncing && !self.is_trimming() && !self.is_new_leader() {
            self.finish_reclaiming_space();
        }
    }

    /// Compacts the log as far as is possible now.
    pub(crate) fn finish_reclaiming_space(&mut self) {
        if let Some(urgency) = self.reclaim.urgency.take() {
            self.shorten_log(urgency);
        }
    }
}
