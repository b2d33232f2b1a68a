//! Applies the chunks of a large transaction. [`crate::log_decoder`] defines when a run
//! takes effect.
//!
//! The owner skips the chunks of the transaction that it has open. Other copies apply committed
//! chunks into one open transaction, and roll it back if the run is abandoned. Chunks advance the
//! applied index, so reads do not wait for a run. They do not advance the copy's position, so the
//! log keeps them until the commit is durable in the copy.

use std::collections::BTreeMap;

use super::{LocalCopy, PendingEngineCall};
use crate::api::EngineCallKind;
use crate::log_decoder::LogDecoder;
use crate::types::SessionRecords;
use quorate_engine::Effect;
use quorate_raft::ids::Index;
use quorate_raft::marks::sometimes;
use quorate_sql::Position;

/// The runs that this copy has reached in the log.
#[derive(Debug, Default)]
pub(super) struct IncomingRuns {
    /// The first chunk of the run whose transaction this copy executed and still has open.
    own_start: Option<Position>,
    /// The state after the last entry that was submitted to the engine or skipped.
    pub(super) decoder: LogDecoder,
    /// The engine has a transaction open for the chunks of the decoder's run.
    applying: bool,
    /// No entry with content has followed the last chunk.
    unfinished: bool,
    /// The end of the log when the copy was opened. A run that starts at or before it is applied
    /// only once its commit entry has been found. Otherwise an abandoned run that does not fit on
    /// the disk would fail the copy again after every reopening.
    scan_through: Index,
    /// The first index of a run whose commit entry has been found in this way.
    confirmed: Option<Index>,
}

impl IncomingRuns {
    /// Starts over for a newly opened copy whose log ends at `last`.
    pub(super) fn reset(&mut self, last: Index) {
        *self = Self { scan_through: last, ..Self::default() };
    }

    /// Records that an entry with content has been submitted to the engine.
    pub(super) fn on_content(&mut self) {
        assert!(!self.applying, "an entry with content follows the end of a run");
        (self.own_start, self.unfinished) = (None, false);
    }

    /// Returns true if the chunk at `at` is already part of this copy's open transaction.
    pub(super) fn skip_own_chunk(&mut self, at: Position) -> bool {
        self.unfinished = true;
        self.own_start.is_some_and(|start| start.term == at.term && start.index <= at.index)
    }
}

impl LocalCopy {
    /// Whether chunks have yet to be followed by an entry with content.
    pub(crate) fn has_unfinished_run(&self) -> bool {
        self.runs.unfinished
    }

    /// Records that the chunk at `at` comes from the transaction that the engine has open.
    pub(crate) fn record_own_chunk(&mut self, at: Position) {
        let start = *self.runs.own_start.get_or_insert(at);
        assert_eq!(start.term, at.term, "a run does not outlive its term");
    }

    /// Stops skipping the owner's chunks, and returns the position of the first one.
    pub(crate) fn take_own_run(&mut self) -> Option<Position> {
        self.runs.own_start.take()
    }

    /// Called when the open batch is rolled back. If it is a run, its commit entry may still
    /// commit, so the chunks that this copy has skipped must be applied after all.
    pub(crate) fn replay_own_run(&mut self) {
        if let Some(start) = self.runs.own_start.take() {
            sometimes!(RunInDoubt);
            self.apply_state.next = self.apply_state.next.min(start.index);
        }
    }

    /// Submits a committed chunk of the decoder's run, unless the run is only being scanned.
    pub(crate) fn submit_chunk(&mut self, Effect { at, effects }: Effect) {
        let start = self.runs.decoder.run_start();
        if start <= Some(self.runs.scan_through) && start != self.runs.confirmed {
            return;
        }
        self.runs.applying = true;
        self.apply_state.unsynced_bytes += effects.len() as u64;
        self.apply_state.run_bytes += effects.len() as u64;
        let call = EngineCallKind::ApplyChunk(Effect { at, effects });
        self.submit(PendingEngineCall::ApplyChunk { index: at.index }, call);
    }

    /// Handles the commit entry at `at` of the run that began at `start`.
    pub(super) fn submit_run_commit(
        &mut self,
        start: Index,
        at: Position,
        records: &SessionRecords,
    ) {
        if !std::mem::take(&mut self.runs.applying) {
            sometimes!(RunReplayedAfterReopen);
            (self.runs.confirmed, self.apply_state.next) = (Some(start), start);
            return;
        }
        sometimes!(RunApplied);
        let mut metadata = BTreeMap::new();
        self.sessions.apply(at, records, &mut metadata);
        let call = EngineCallKind::Commit(at, self.metadata_records(metadata));
        self.submit(PendingEngineCall::Apply { at, through: at.index }, call);
        self.runs.on_content();
    }

    /// Gives up a run that is still incomplete at `last`, where the log has ended for good.
    pub(crate) fn abandon_run_at(&mut self, last: Index) {
        if self.is_open() && self.has_submitted(last) && self.runs.decoder.run_start().is_some() {
            self.runs.decoder = LogDecoder::default();
            self.discard_run();
        }
    }

    /// Rolls back the chunks of an abandoned run.
    pub(super) fn discard_run(&mut self) {
        sometimes!(RunAbandoned);
        let applying = std::mem::take(&mut self.runs.applying);
        self.rollback_if(applying);
    }
}
