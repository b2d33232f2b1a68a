//! Replicates a transaction whose effects exceed one entry, as a run of chunk entries and a commit
//! entry. [`super::log_decoder`] defines when a run takes effect.
//!
//! The owner keeps the transaction open, reads its effects from the engine's spool, and proposes
//! them with a bounded number of chunks uncommitted. Until it has proposed the commit entry, it may
//! give up, and the transaction is certain not to be applied. From then on the transaction is an
//! open batch like any other.
//!
//! Other copies apply committed chunks into one open transaction, and roll it back if the run is
//! abandoned. Chunks advance the applied index, so reads do not wait for a run. They do not advance
//! the copy's position, so the log keeps them until the commit is durable in the copy.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use super::apply::PendingEngineCall;
use super::entry::{self, RunSummary};
use super::log_decoder::LogDecoder;
use super::types::SessionRecords;
use super::writer::ExecutedBatch;
use super::{CopyState, EngineCallKind, RequestId, Shard, ShardRequest};
use crate::engine::{Effect, Footprint};
use crate::faults::{self, Fault};
use crate::ids::{Index, Term};
use crate::marks::sometimes;
use crate::sql::Op;
use crate::sql::{Position, RequestError, SqlError};

/// A run whose commit entry the owner has not proposed yet.
#[derive(Debug)]
struct OutgoingRun {
    batch: ExecutedBatch,
    term: Term,
    /// Requests that have been answered because their deadline passed.
    expired: BTreeSet<RequestId>,
    /// Chunks that have been read but not proposed.
    ready: VecDeque<Bytes>,
    /// Bytes that have not been requested from the spool yet.
    unread: u64,
    /// The chunks proposed so far.
    proposed: Option<RunSummary>,
    /// The effects and footprint of a batch that has not been admitted yet.
    held: Option<(Bytes, Option<Footprint>)>,
}

impl OutgoingRun {
    fn new(mut batch: ExecutedBatch, term: Term) -> Self {
        let (expired, ready) = (std::mem::take(&mut batch.answered), VecDeque::new());
        Self { batch, term, expired, ready, unread: 0, proposed: None, held: None }
    }
}

/// The runs that this copy is sending or applying.
#[derive(Debug, Default)]
pub(super) struct Runs {
    outgoing: Option<OutgoingRun>,
    /// The first chunk of the run whose transaction this copy executed and still has open.
    own_start: Option<Position>,
    /// The state after the last entry that was submitted to the engine or skipped.
    pub decoder: LogDecoder,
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

impl Runs {
    /// Whether this owner is proposing chunks.
    pub(super) fn is_sending(&self) -> bool {
        self.outgoing.is_some()
    }

    /// The writes of the run that this owner is proposing.
    pub(super) fn outgoing_writes(&self) -> &[ShardRequest] {
        self.outgoing.as_ref().map_or(&[], |run| &run.batch.writes)
    }

    pub(super) fn outgoing_writes_mut(&mut self) -> impl Iterator<Item = &mut ShardRequest> {
        self.outgoing.iter_mut().flat_map(|run| &mut run.batch.writes)
    }

    /// Whether a run is being sent or applied, or has yet to be closed by an entry with content.
    pub(super) fn is_active(&self) -> bool {
        self.is_sending() || self.unfinished
    }

    /// Starts over for a newly opened copy whose log ends at `last`.
    pub(super) fn reset(&mut self, last: Index) {
        *self = Self { scan_through: last, ..Self::default() };
    }

    /// Records that an entry with content has been submitted to the engine.
    pub(super) fn on_content(&mut self) {
        (self.own_start, self.unfinished) = (None, false);
    }

    /// Returns true if the chunk at `at` is already part of this copy's open transaction.
    pub(super) fn skip_own_chunk(&mut self, at: Position) -> bool {
        self.unfinished = true;
        self.own_start.is_some_and(|start| start.term == at.term && start.index <= at.index)
    }
}

impl Shard {
    /// Starts a run for a batch whose effects are `head` followed by the engine's spool.
    pub(super) fn start_run(&mut self, batch: ExecutedBatch, mut head: Bytes) {
        let (unread, mut ready) = (batch.bytes - head.len() as u64, VecDeque::new());
        while !head.is_empty() {
            ready.push_back(head.split_to(head.len().min(self.limits.run_chunk_bytes)));
        }
        let run = OutgoingRun::new(batch, self.raft.term());
        self.runs.outgoing = Some(OutgoingRun { ready, unread, ..run });
    }

    /// Keeps a batch's transaction open, like that of a run, until disk space has been reclaimed.
    pub(super) fn hold_batch(
        &mut self,
        batch: ExecutedBatch,
        effects: Bytes,
        footprint: Option<Footprint>,
    ) {
        let run = OutgoingRun::new(batch, self.raft.term());
        self.runs.outgoing = Some(OutgoingRun { held: Some((effects, footprint)), ..run });
        // The log can be compacted only as far as the copy is durable.
        if self.apply_state.synced.index < self.apply_state.position.index {
            self.submit(PendingEngineCall::Sync, EngineCallKind::Sync);
        }
    }

    /// Rolls back a batch and fails its transactions. This is an outcome like any other SQL error,
    /// so their sessions record it.
    pub(super) fn reject_batch(&mut self, mut batch: ExecutedBatch, error: &SqlError) {
        self.rollback_if(true);
        for (write, outcome) in batch.writes.iter().zip(&mut batch.outcomes) {
            if outcome.result.is_ok() && write.op != Op::OpenSession {
                *outcome = Err(error.clone()).into();
            }
        }
        batch.bytes = 0;
        self.propose_batch(batch, |time, records| entry::encode(time, records, &[]));
    }

    /// Handles the next chunk from the engine's spool.
    pub(super) fn on_spool_read(&mut self, bytes: Bytes) {
        let Some(PendingEngineCall::ReadSpool) = self.apply_state.pending_calls.pop_front() else {
            unreachable!("engine responses arrive in call order");
        };
        let Some(run) = &mut self.runs.outgoing else { return };
        run.ready.push_back(bytes);
        if let Some(error) = self.run_space_error()
            && let Some(batch) = self.take_outgoing_run()
        {
            self.reject_batch(batch, &error);
        }
    }

    /// Proposes the next chunks and finally the commit entry, or closes an abandoned run.
    pub(super) fn drive_runs(&mut self) {
        let Some(run) = &mut self.runs.outgoing else { return self.close_abandoned_run() };
        if run.held.is_some() {
            if let Some((effects, footprint)) = run.held.take_if(|_| !self.admission.is_waiting())
                && let Some(batch) = self.take_outgoing_run()
            {
                self.admit(batch, effects, footprint);
                self.drive_runs();
            }
            return;
        }
        let uncommitted = |raft: &crate::raft::Raft| raft.last_index().0 - raft.commit().0;
        while uncommitted(&self.raft) < self.limits.run_chunks_in_flight_max
            && let Some(bytes) = run.ready.front()
        {
            let number = run.proposed.map_or(0, |proposed| proposed.count);
            // If the log is busy or leadership is being transferred, a later call tries again.
            let Ok((index, _)) = self.raft.propose(entry::chunk(number, bytes)) else { return };
            run.proposed.get_or_insert(RunSummary::starting_at(index)).add(bytes);
            self.runs.own_start.get_or_insert(Position { index, term: run.term });
            run.ready.pop_front();
        }
        let calls = &mut self.apply_state.pending_calls;
        let is_read = |call: &&PendingEngineCall| matches!(call, PendingEngineCall::ReadSpool);
        let reading = calls.iter().filter(is_read).count();
        let has_capacity =
            calls.len() < self.limits.calls_max && run.ready.len() < self.limits.calls_max;
        if run.unread > 0 && has_capacity {
            let bytes = self.limits.run_chunk_bytes;
            run.unread = run.unread.saturating_sub(bytes as u64);
            self.submit(PendingEngineCall::ReadSpool, EngineCallKind::ReadSpool(bytes));
        } else if run.unread == 0
            && reading == 0
            && run.ready.is_empty()
            // A refused commit entry would roll the whole transaction back.
            && !self.raft.is_backlogged()
            && let Some(summary) = run.proposed
        {
            self.propose_run_commit(summary);
        }
    }

    fn propose_run_commit(&mut self, summary: RunSummary) {
        let own_start = self.runs.own_start;
        let Some(batch) = self.take_outgoing_run() else { return };
        self.propose_batch(batch, |time, records| entry::commit(time, summary, records));
        self.runs.own_start = own_start.filter(|_| self.writer.open.is_some());
    }

    /// Ends the outgoing run and returns its batch.
    fn take_outgoing_run(&mut self) -> Option<ExecutedBatch> {
        let OutgoingRun { mut batch, expired, .. } = self.runs.outgoing.take()?;
        self.runs.own_start = None;
        batch.answered = expired;
        Some(batch)
    }

    /// Gives up the outgoing run, if any, and returns the writes that still need a reply. The
    /// engine still has their transaction open.
    pub(super) fn abort_outgoing_run(&mut self) -> Option<Vec<ShardRequest>> {
        let batch = self.take_outgoing_run()?;
        sometimes!(RunAbortedByOwner);
        Some(self.unanswered_writes(batch))
    }

    /// Called when the open batch is rolled back. If it is a run, its commit entry may still
    /// commit, so the chunks that this copy has skipped must be applied after all.
    pub(super) fn replay_own_run(&mut self) {
        if let Some(start) = self.runs.own_start.take()
            && !faults::active(Fault::RunNotReplayed)
        {
            sometimes!(RunInDoubt);
            self.apply_state.next = self.apply_state.next.min(start.index);
        }
    }

    /// Answers the requests of the outgoing run whose deadline has passed. The run continues, so
    /// that a retry within a session finds the result instead of starting over.
    pub(super) fn expire_outgoing_run(&mut self) {
        let Some(run) = &mut self.runs.outgoing else { return };
        let late = run.batch.writes.iter().filter(|write| self.now >= write.deadline);
        let late: Vec<RequestId> =
            late.map(|write| write.id).filter(|id| run.expired.insert(*id)).collect();
        late.into_iter().for_each(|id| self.fail(id, RequestError::OutcomeUnknown));
    }

    /// Proposes an empty batch after chunks that will never get a commit entry. It makes the other
    /// copies roll back, and moves their position so that the chunks can be compacted.
    fn close_abandoned_run(&mut self) {
        if self.runs.unfinished
            && self.copy == CopyState::Open
            && self.raft.is_established_leader()
            && self.apply_state.next > self.raft.last_index()
        {
            // If the proposal fails, a later call tries again.
            let _proposed = self.raft.propose(entry::encode(
                self.commit_time(),
                &SessionRecords::default(),
                &[],
            ));
        }
    }

    /// Submits a committed chunk of the decoder's run, unless the run is only being scanned.
    pub(super) fn submit_chunk(&mut self, at: Position, effects: Bytes) {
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

    /// Rolls back the chunks of an abandoned run, which is reached at `at`.
    pub(super) fn discard_run(&mut self, at: Position) {
        sometimes!(RunAbandoned);
        let applying = std::mem::take(&mut self.runs.applying);
        if applying && faults::active(Fault::AbandonedRunCommitted) {
            let call = EngineCallKind::Commit(at, Vec::new());
            return self.submit(PendingEngineCall::Commit { at }, call);
        }
        self.rollback_if(applying);
    }
}
