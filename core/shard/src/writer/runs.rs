//! Replicates a transaction whose effects exceed one entry, as a run of chunk entries and a commit
//! entry. [`crate::log_decoder`] defines when a run takes effect.
//!
//! The owner keeps the transaction open, reads its effects from the engine's spool, and proposes
//! them with a bounded number of chunks uncommitted. Until it has proposed the commit entry, it may
//! give up, and the transaction is certain not to be applied. From then on the transaction is an
//! open batch like any other.

use std::collections::{BTreeSet, VecDeque};

use bytes::Bytes;

use super::{ExecutedBatch, Writer, WriterContext};
use crate::api::{EngineCallKind, RequestId, ShardRequest};
use crate::copy::{LocalCopy, PendingEngineCall};
use crate::entry;
use crate::entry::RunSummary;
use crate::environment::Environment;
use crate::types::SessionRecords;
use quorate_engine::Footprint;
use quorate_raft::Raft;
use quorate_raft::ids::Term;
use quorate_raft::marks::sometimes;
use quorate_sql::{Op, Position, RequestError, SqlError};

/// A run whose commit entry the owner has not proposed yet.
#[derive(Debug)]
pub(super) struct OutgoingRun {
    pub(super) batch: ExecutedBatch,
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

    /// Whether the request has been told that its outcome is unknown. The run then continues for
    /// its retry, although no client is waiting.
    pub(super) fn has_expired(&self, id: RequestId) -> bool {
        self.expired.contains(&id)
    }
}

impl Writer {
    /// Whether this owner is proposing chunks.
    pub(crate) fn is_sending(&self) -> bool {
        self.run.is_some()
    }

    /// Whether a run is being sent or applied, or has yet to be closed by an entry with content.
    pub(crate) fn has_run(&self, copy: &LocalCopy) -> bool {
        self.is_sending() || copy.has_unfinished_run()
    }

    /// The writes of the run that this owner is proposing.
    pub(super) fn outgoing_writes(&self) -> &[ShardRequest] {
        self.run.as_ref().map_or(&[], |run| &run.batch.writes)
    }

    /// Starts a run for a batch whose effects are `head` followed by the engine's spool.
    pub(super) fn start_run(
        &mut self,
        cx: &mut WriterContext,
        batch: ExecutedBatch,
        mut head: Bytes,
    ) {
        let (unread, mut ready) = (batch.bytes - head.len() as u64, VecDeque::new());
        while !head.is_empty() {
            ready.push_back(head.split_to(head.len().min(cx.env.limits.run_chunk_bytes)));
        }
        assert!(self.run.is_none(), "one run is sent at a time");
        let run = OutgoingRun::new(batch, cx.raft.term());
        self.run = Some(OutgoingRun { ready, unread, ..run });
    }

    /// Keeps a batch's transaction open, like that of a run, until disk space has been reclaimed.
    pub(super) fn hold_batch(
        &mut self,
        cx: &mut WriterContext,
        batch: ExecutedBatch,
        effects: Bytes,
        footprint: Option<Footprint>,
    ) {
        assert!(self.run.is_none(), "one run is sent at a time");
        let run = OutgoingRun::new(batch, cx.raft.term());
        self.run = Some(OutgoingRun { held: Some((effects, footprint)), ..run });
        // The log can be compacted only as far as the copy is durable.
        if cx.copy.synced().index < cx.copy.position().index {
            cx.copy.submit(PendingEngineCall::Sync, EngineCallKind::Sync);
        }
    }

    /// Rolls back a batch and fails its transactions. This is an outcome like any other SQL error,
    /// so their sessions record it.
    pub(super) fn reject_batch(
        &mut self,
        cx: &mut WriterContext,
        mut batch: ExecutedBatch,
        error: &SqlError,
    ) {
        cx.copy.rollback_if(true);
        for (write, outcome) in batch.writes.iter().zip(&mut batch.outcomes) {
            if outcome.result.is_ok() && write.op != Op::OpenSession {
                *outcome = Err(error.clone()).into();
            }
        }
        batch.bytes = 0;
        self.propose_batch(cx, batch, |labels, records| entry::encode(labels, records, &[]));
    }

    /// Handles the next chunk from the engine's spool.
    pub(crate) fn on_spool_read(&mut self, cx: &mut WriterContext, bytes: Bytes) {
        cx.copy.complete(PendingEngineCall::ReadSpool);
        let Some(run) = &mut self.run else { return };
        run.ready.push_back(bytes);
        if let Some(error) = self.run_space_error(cx.raft, cx.env)
            && let Some(batch) = self.take_outgoing_run(cx)
        {
            self.reject_batch(cx, batch, &error);
        }
    }

    /// Proposes the next chunks and finally the commit entry, or closes an abandoned run.
    pub(crate) fn drive_runs(&mut self, cx: &mut WriterContext) {
        let Some(run) = &mut self.run else { return self.close_abandoned_run(cx) };
        if run.held.is_some() {
            if let Some((effects, footprint)) = run.held.take_if(|_| !self.admission.is_waiting())
                && let Some(batch) = self.take_outgoing_run(cx)
            {
                self.admit(cx, batch, effects, footprint);
                self.drive_runs(cx);
            }
            return;
        }
        // The followers can commit a chunk that still waits in memory for the owner's own disk.
        let in_memory = |raft: &Raft| raft.last_index().0 - raft.durable_commit().0;
        while in_memory(cx.raft) < cx.env.limits.run_chunks_in_flight_max
            && let Some(bytes) = run.ready.front()
        {
            let number = run.proposed.map_or(0, |proposed| proposed.count);
            // If the log is busy or leadership is being transferred, a later call tries again.
            let Ok((index, _)) = cx.raft.propose(entry::chunk(number, bytes)) else { return };
            run.proposed.get_or_insert(RunSummary::starting_at(index)).add(bytes);
            cx.copy.record_own_chunk(Position { index, term: run.term });
            run.ready.pop_front();
        }
        let calls = cx.copy.pending_calls();
        let is_read = |call: &&PendingEngineCall| matches!(call, PendingEngineCall::ReadSpool);
        let reading = calls.iter().filter(is_read).count();
        let has_capacity =
            calls.len() < cx.env.limits.calls_max && run.ready.len() < cx.env.limits.calls_max;
        if run.unread > 0 && has_capacity {
            let bytes = cx.env.limits.run_chunk_bytes;
            run.unread = run.unread.saturating_sub(bytes as u64);
            cx.copy.submit(PendingEngineCall::ReadSpool, EngineCallKind::ReadSpool(bytes));
        } else if run.unread == 0
            && reading == 0
            && run.ready.is_empty()
            // A refused commit entry would roll the whole transaction back.
            && !cx.raft.is_backlogged()
            && let Some(summary) = run.proposed
        {
            self.propose_run_commit(cx, summary);
        }
    }

    fn propose_run_commit(&mut self, cx: &mut WriterContext, summary: RunSummary) {
        let own_start = cx.copy.take_own_run();
        let Some(batch) = self.take_outgoing_run(cx) else { return };
        self.propose_batch(cx, batch, |labels, records| entry::commit(labels, summary, records));
        if self.open.is_some()
            && let Some(start) = own_start
        {
            cx.copy.record_own_chunk(start);
        }
    }

    /// Ends the outgoing run and returns its batch.
    fn take_outgoing_run(&mut self, cx: &mut WriterContext) -> Option<ExecutedBatch> {
        let OutgoingRun { mut batch, expired, .. } = self.run.take()?;
        cx.copy.take_own_run();
        batch.answered = expired;
        Some(batch)
    }

    /// Gives up the outgoing run, if any, and returns the writes that still need a reply. The
    /// engine still has their transaction open.
    pub(super) fn abort_outgoing_run(
        &mut self,
        cx: &mut WriterContext,
    ) -> Option<Vec<ShardRequest>> {
        let batch = self.take_outgoing_run(cx)?;
        sometimes!(RunAbortedByOwner);
        Some(self.unanswered_writes(cx, batch))
    }

    /// Answers the requests of the outgoing run whose deadline has passed. The run continues, so
    /// that a retry within a session finds the result instead of starting over.
    pub(super) fn expire_outgoing_run(&mut self, env: &Environment) {
        let Some(run) = &mut self.run else { return };
        let late = run.batch.writes.iter().filter(|write| env.now >= write.deadline);
        let late: Vec<RequestId> =
            late.map(|write| write.id).filter(|id| run.expired.insert(*id)).collect();
        late.into_iter().for_each(|id| self.fail(id, RequestError::OutcomeUnknown));
    }

    /// Proposes an empty batch after chunks that will never get a commit entry. It makes the other
    /// copies roll back, and moves their position so that the chunks can be compacted.
    fn close_abandoned_run(&mut self, cx: &mut WriterContext) {
        if cx.copy.has_unfinished_run()
            && cx.copy.is_open()
            && cx.raft.is_established_leader()
            && cx.copy.has_submitted(cx.raft.last_index())
        {
            // If the proposal fails, a later call tries again.
            let _proposed =
                cx.raft.propose(entry::encode(cx.env.wall, &SessionRecords::default(), &[]));
        }
    }
}
