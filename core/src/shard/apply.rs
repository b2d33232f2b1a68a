//! Applies committed entries to the copy, and handles opening the copy and engine failures.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::log_decoder::{DecodedEntry, LogAction};
use super::session::SessionTable;
use super::{CopyIdentity, CopyState, EngineCallKind, RequestId, Shard, ShardRequest, entry};
use crate::engine::{Effect, Fault, MetadataRecord};
use crate::faults;
use crate::ids::{Generation, Index, Term};
use crate::marks::sometimes;
use crate::raft::{Entry, Payload, UnreadableEntry};
use crate::sql::Op;
use crate::sql::{Failover, Position, TransactionId};
use crate::time::Time;

/// How long a follower may delay committed entries in order to apply several in one SQLite
/// transaction. Writers do not wait for this, and a waiting read ends the delay.
const APPLY_DELAY_MAX: Duration = Duration::from_millis(5);

/// An engine call in flight.
#[derive(Debug)]
pub(super) enum PendingEngineCall {
    Open,
    /// Opens a copy that has rejected an entry, only to hash it.
    Inspect,
    /// Runs `writes` in `term` at log time `time`. `writes` is emptied if the requests have been
    /// failed in the meantime.
    Execute {
        writes: Vec<ShardRequest>,
        term: Term,
        time: u64,
    },
    /// Begins an interactive transaction.
    Begin(TransactionId),
    /// Runs a step of an interactive transaction.
    Step(TransactionId, RequestId),
    /// Commits the open SQLite transaction, whose entry is already committed in the log.
    Commit {
        at: Position,
    },
    /// Applies committed entries.
    Apply {
        at: Position,
        through: Index,
    },
    /// Applies a committed chunk of a run, without committing it in SQLite.
    ApplyChunk {
        index: Index,
    },
    /// Reads the next chunk of the outgoing run.
    ReadSpool,
    /// Rolls back the open SQLite transaction.
    Rollback,
    /// Makes the copy durable.
    Sync,
    /// Empties the WAL.
    Trim,
}

/// The copy's progress through the log.
#[derive(Debug, Default)]
pub(super) struct ApplyState {
    /// Incremented whenever the copy is opened or abandoned, to discard stale engine responses.
    pub epoch: u64,
    /// Engine calls in flight, oldest first.
    pub pending_calls: VecDeque<PendingEngineCall>,
    /// When the engine last completed a call or was idle.
    pub last_response: Time,
    /// When a probe last found the writer working.
    pub last_activity: Time,
    /// The engine of this owner has not responded for too long.
    pub stalled: bool,
    /// Set when an apply call is slow. Another server is a better owner until this index is
    /// applied.
    pub slow_until: Option<Index>,
    /// The next entry to submit to the engine.
    pub next: Index,
    /// The last entry with content that is committed in the copy.
    pub position: Position,
    /// The copy contains its identity record, or the record has been submitted.
    pub has_identity: bool,
    /// Every entry up to this index is applied.
    pub applied: Index,
    /// The last entry that this node acknowledged to a client. It may not be applied yet, so local
    /// reads wait for it.
    pub last_acknowledged: Index,
    /// The last position that is durable in the copy.
    pub synced: Position,
    /// Bytes of effects submitted since the last sync was requested.
    pub unsynced_bytes: u64,
    /// Bytes of large transactions submitted since the last sync completed.
    pub run_bytes: u64,
    /// When entries were last submitted to the engine.
    last_submit: Time,
    /// Committed entries are being delayed so that they can be applied together.
    delaying: bool,
    /// The copy's position when it was opened.
    pub opened: Position,
    /// Entries read back from disk because they are no longer in memory.
    fetched: VecDeque<Entry>,
}

impl ApplyState {
    /// When delayed entries must be submitted, if there are any.
    pub(super) fn delay_deadline(&self) -> Option<Time> {
        self.delaying.then(|| self.last_submit + APPLY_DELAY_MAX)
    }

    /// The copy's index once all calls in flight have completed.
    fn submitted_index(&self) -> Index {
        let submitted = self.pending_calls.iter().rev().find_map(|call| match call {
            PendingEngineCall::Commit { at } | PendingEngineCall::Apply { at, .. } => {
                Some(at.index)
            }
            _ => None,
        });
        submitted.unwrap_or(self.position.index)
    }

    /// The highest index that a sync has made durable or may already have. A sync in flight counts,
    /// because it takes effect before its response arrives.
    pub(super) fn possibly_synced_index(&self) -> Index {
        let (mut reached, mut synced) = (self.position.index, self.synced.index);
        for call in &self.pending_calls {
            match call {
                PendingEngineCall::Commit { at } | PendingEngineCall::Apply { at, .. } => {
                    reached = at.index;
                }
                PendingEngineCall::Sync => synced = reached,
                _ => {}
            }
        }
        synced
    }

    pub(super) fn is_executing(&self) -> bool {
        self.pending_calls.iter().any(|call| matches!(call, PendingEngineCall::Execute { .. }))
    }

    /// Whether a leadership transfer should wait for the executing batch: it commits an interactive
    /// transaction, or contains a long statement that the next owner would have to restart.
    pub(super) fn blocks_transfer(&self) -> bool {
        let blocks = |write: &ShardRequest| {
            matches!(write.op, Op::Commit(..)) || write.transaction.is_indivisible()
        };
        self.pending_calls.iter().any(|call| match call {
            PendingEngineCall::Execute { writes, .. } => writes.iter().any(blocks),
            _ => false,
        })
    }
}

impl Shard {
    pub(super) fn open_if_due(&mut self) {
        let CopyState::Closed { until } = self.copy else { return };
        if self.now < until {
            return;
        }
        let create = self.generation.is_none();
        let base = self.raft.snapshot().index;
        if create && self.raft.abstains() {
            // Creating a copy would overwrite one whose record was lost.
            return self.mark_broken(Fault::Missing("the damaged log records none".to_owned()));
        }
        if create && base > Index::ZERO {
            let reason =
                format!("the log is compacted up to entry {base}, and there is no copy yet");
            self.mark_broken(Fault::Missing(reason));
            return;
        }
        self.copy = CopyState::Opening;
        self.apply_state.epoch += 1;
        // An empty copy is created only if the log is complete (checked above).
        let generation = self.generation.unwrap_or(Generation(1));
        self.submit(PendingEngineCall::Open, EngineCallKind::Open { generation, create });
    }

    pub(super) fn on_opened(&mut self, position: Position, metadata: &[MetadataRecord]) {
        match self.apply_state.pending_calls.pop_front() {
            Some(PendingEngineCall::Open) => {}
            Some(PendingEngineCall::Inspect) => return,
            _ => unreachable!("engine responses arrive in call order"),
        }
        if self.generation.is_none() {
            self.generation = Some(Generation(1));
            self.raft.record_copy(Generation(1), self.trust.record());
        }
        let stored = CopyIdentity::from_records(metadata);
        if let (Some(actual), Some(expected)) = (&stored, &self.identity)
            && actual != expected
        {
            sometimes!(CopyDiverged);
            self.mark_broken(Fault::Foreign(format!("found {actual}, expected {expected}")));
            return;
        }
        self.apply_state.has_identity = stored.is_some();
        let (index, base) = (position.index, self.raft.snapshot().index);
        if index < base {
            let reason = format!(
                "the copy ends at entry {index}, but the log is compacted up to entry {base}"
            );
            self.mark_broken(Fault::Conflict { at: position, reason });
            return;
        }
        let last = self.raft.last_index();
        let alone = self.raft.membership().voters().into_iter().eq([self.raft.node()]);
        if index > last && alone && !self.raft.abstains() {
            // No peer can supply the missing entries, and new entries would reuse their indexes.
            // Also prevent an older copy from replacing this one.
            self.restore.min_replacement_index = index;
            let reason = format!(
                "the copy is ahead of the log, which ends at entry {last}; the data directory may \
                 have been copied while in use. See `quorate recover --help` to continue from the \
                 copies"
            );
            self.mark_broken(Fault::Conflict { at: position, reason });
            return;
        }
        let lost = faults::active(faults::Fault::SessionsLostInSnapshot)
            && self.generation > Some(Generation(1));
        let Some(sessions) = SessionTable::load(if lost { &[] } else { metadata }) else {
            let reason = "its session records were written by a newer version".to_owned();
            return self.mark_broken(Fault::Unreadable { at: position, reason });
        };
        self.sessions = sessions;
        self.runs.reset(last);
        self.copy = CopyState::Open;
        self.open_since = self.now;
        let state = &mut self.apply_state;
        (state.position, state.opened) = (position, position);
        // The opened content may exist only in the page cache. Count as durable only what was
        // synced earlier, including compacted entries: compaction never passes the sync point.
        let base = self.raft.snapshot();
        if state.synced.index < base.index {
            state.synced = Position { index: base.index, term: base.term };
        }
        if state.synced.index > index {
            state.synced = position;
        }
        state.applied = index;
        self.raft.learn_committed(index, position.term);
        // The copy may be ahead of the log. Its last entry is then checked once the log has it.
        let state = &mut self.apply_state;
        state.next = index.min(self.raft.commit()).next();
        if let Some(term) = self.committed_term(index).filter(|term| *term != position.term) {
            self.mark_diverged(position, term);
        } else if self.trust.is_outvoted() {
            self.yield_to_majority();
        }
    }

    /// The term of a *committed* entry, or of the log's snapshot index.
    pub(super) fn committed_term(&self, index: Index) -> Option<Term> {
        self.raft.term_at(index).filter(|_| index <= self.raft.commit())
    }

    /// Marks the copy as broken because the log has a different entry at the copy's `position`.
    fn mark_diverged(&mut self, position: Position, term: Term) {
        sometimes!(CopyDiverged);
        let reason = format!("the log has an entry of term {term} at this index");
        self.mark_broken(Fault::Conflict { at: position, reason });
    }

    /// Submits newly committed entries to the engine.
    pub(super) fn apply_committed(&mut self) {
        if self.copy == CopyState::Open {
            let Position { index, term } = self.apply_state.position;
            self.raft.learn_committed(index, term);
        }
        self.raft.skip_committed();
        // Discard any snapshot that Raft restored. It affects only the log; the copy lags until a
        // full sync replaces it.
        self.raft.take_restored();
        self.take_fetched();
        self.apply_state.delaying = self.should_delay_apply();
        while !self.apply_state.delaying
            && self.copy == CopyState::Open
            && self.apply_state.next <= self.raft.commit()
            && self.apply_state.pending_calls.len() < self.limits.calls_max
            && !self.apply_state.is_executing()
        {
            if !self.submit_next() {
                break;
            }
        }
        self.sync_if_due();
        let only_executes =
            self.apply_state.pending_calls.len() == 1 && self.apply_state.is_executing();
        if only_executes {
            self.skip_empty_entries();
        }
        let is_spool_read = |call: &PendingEngineCall| matches!(call, PendingEngineCall::ReadSpool);
        if (only_executes || self.apply_state.pending_calls.iter().all(is_spool_read))
            && self.copy == CopyState::Open
        {
            self.apply_state.applied =
                self.apply_state.applied.max(self.apply_state.next.previous());
        }
    }

    /// Skips entries without content, which need no engine call. Otherwise reads, which wait for
    /// the commit index, would be blocked by a long-running batch.
    fn skip_empty_entries(&mut self) {
        while self.apply_state.next <= self.raft.commit()
            && let Some(entry) = self.raft.entry(self.apply_state.next)
            && !matches!(entry.payload, Payload::Data(_))
        {
            self.apply_state.next = self.apply_state.next.next();
        }
    }

    /// Whether to delay committed entries for batching. Never on the leader, or while a read waits.
    fn should_delay_apply(&self) -> bool {
        let pending = self.apply_state.next <= self.raft.commit();
        let many =
            self.apply_state.next.0 + self.limits.delayed_entries_max <= self.raft.commit().0;
        let early = self.now < self.apply_state.last_submit + APPLY_DELAY_MAX;
        pending && !many && early && !self.raft.is_leader() && !self.reads.has_pending()
    }

    /// Requests a sync if one is due, which allows the log to be compacted. The sync directly
    /// follows the last submitted call and never runs inside a transaction, because SQLite can
    /// restart its WAL only before the next transaction begins.
    fn sync_if_due(&mut self) {
        if self.writer.open.is_some()
            || self.transactions.is_locked()
            || self.apply_state.is_executing()
            || self.runs.is_sending()
            || self.runs.decoder.run_start().is_some()
        {
            return;
        }
        let (state, interval) = (&self.apply_state, self.limits.sync_after);
        let behind = state.submitted_index().0 - state.synced.index.0;
        let sync_pending =
            state.pending_calls.iter().any(|call| matches!(call, PendingEngineCall::Sync));
        let over_bytes = state.unsynced_bytes >= self.limits.sync_after_bytes;
        let failed = self.backoff.sync_failed();
        let trims = self.reclaim.is_trim_due() && self.copy == CopyState::Open && !sync_pending;
        let is_early = over_bytes || self.sealed || failed || trims;
        let due = behind >= interval || (is_early && behind > 0);
        if self.copy == CopyState::Open && due && !sync_pending {
            self.apply_state.unsynced_bytes = 0;
            self.submit(PendingEngineCall::Sync, EngineCallKind::Sync);
        }
        if trims {
            self.submit_trim();
        }
    }

    /// Collects entries that were read back from disk.
    fn take_fetched(&mut self) {
        match self.raft.take_fetched() {
            Some(Ok(entries)) => self.apply_state.fetched = entries.into(),
            Some(Err(UnreadableEntry { index })) if self.copy == CopyState::Open => {
                let at = Position { index, term: self.raft.term_at(index).unwrap_or_default() };
                let reason = "the entry cannot be read from disk".to_owned();
                self.restore.min_replacement_index = index;
                self.mark_broken(Fault::Unreadable { at, reason });
            }
            Some(Err(UnreadableEntry { index })) if self.broken().is_some() => {
                self.recovery.skip_unreadable(index);
            }
            Some(Err(_)) | None => {}
        }
    }

    /// The payload of a committed entry; `None` if it is not in memory.
    pub(super) fn payload(&mut self, index: Index) -> Option<Payload> {
        if let Some(entry) = self.raft.entry(index) {
            self.apply_state.fetched.clear();
            return Some(entry.payload.clone());
        }
        while self.apply_state.fetched.front().is_some_and(|entry| entry.index < index) {
            self.apply_state.fetched.pop_front();
        }
        let first = self.apply_state.fetched.front().filter(|entry| entry.index == index)?;
        Some(first.payload.clone())
    }

    /// Submits the next entry or group of entries. Returns false if the caller must stop, because
    /// an entry is being read from disk or a restore entry was reached.
    fn submit_next(&mut self) -> bool {
        let mut apply: Vec<Effect> = Vec::new();
        let mut metadata = BTreeMap::new();
        let (mut bytes, limits) = (0, self.limits);
        let mut in_memory = true;
        while self.apply_state.next <= self.raft.commit() && apply.len() < limits.apply_max {
            let index = self.apply_state.next;
            let base = self.raft.snapshot().index;
            let Some(term) = self.raft.term_at(index).filter(|_| index > base) else {
                let at = self.apply_state.position;
                let reason = format!("entry {index} is no longer in the log");
                self.mark_broken(Fault::Conflict { at, reason });
                return true;
            };
            let at = Position { index, term };
            if index == self.apply_state.opened.index && at != self.apply_state.opened {
                self.mark_diverged(self.apply_state.opened, at.term);
                return true;
            }
            if index <= self.apply_state.opened.index {
                self.apply_state.next = index.next();
                continue;
            }
            if self.writer.open.as_ref().is_some_and(|open| open.at == at) {
                if apply.is_empty() {
                    self.apply_state.next = index.next();
                    self.commit_open();
                }
                break;
            }
            let Some(payload) = self.payload(index) else {
                in_memory = false;
                self.raft.fetch(index, limits.apply_bytes_max);
                break;
            };
            let is_chunk = matches!(&payload, Payload::Data(data) if entry::is_chunk(data));
            if is_chunk && !apply.is_empty() {
                break;
            }
            if is_chunk && self.runs.skip_own_chunk(at) {
                self.apply_state.next = index.next();
                continue;
            }
            let run_start = self.runs.decoder.run_start();
            if is_chunk && run_start.is_none() {
                // The last chance to sync before the run's transaction begins.
                self.sync_if_due();
            }
            // No run is open while `apply` has entries, so an entry that is left for the next call
            // has not changed the decoder.
            let DecodedEntry { abandons_run, action } = match self.runs.decoder.decode(at, &payload)
            {
                Ok(decoded) => decoded,
                Err(error) => {
                    self.mark_broken(Fault::Unreadable { at, reason: error.to_string() });
                    return true;
                }
            };
            if abandons_run {
                self.discard_run(at);
            }
            let (records, effects) = match action {
                LogAction::Apply(records, effects) => (records, effects),
                LogAction::Skip => {
                    self.apply_state.next = index.next();
                    continue;
                }
                // Apply the entries collected so far first.
                LogAction::Mark(_) | LogAction::Restore(_) if !apply.is_empty() => break,
                LogAction::Restore(stage) => {
                    self.on_restore_entry(at, stage);
                    return false;
                }
                LogAction::Mark(mark) => {
                    self.on_mark_entry(mark);
                    self.apply_state.next = index.next();
                    continue;
                }
                LogAction::ApplyChunk(effects) => {
                    self.apply_state.next = index.next();
                    self.rollback_open();
                    self.submit_chunk(at, effects);
                    return true;
                }
                LogAction::CommitRun(records) => {
                    self.apply_state.next = index.next();
                    self.submit_run_commit(run_start.unwrap_or(index), at, &records);
                    return true;
                }
            };
            let full = bytes + effects.len() > limits.apply_bytes_max;
            if !apply.is_empty() && (full || self.recovery.starts_batch(index)) {
                break;
            }
            // A different entry was committed, so the open batch must be rolled back.
            self.rollback_open();
            self.runs.on_content();
            bytes += effects.len();
            self.apply_state.unsynced_bytes += effects.len() as u64;
            if !faults::active(faults::Fault::SessionsLostInDelta) {
                self.sessions.apply(at, &records, &mut metadata);
            }
            apply.push(Effect { at, effects });
            self.apply_state.next = index.next();
        }
        if let Some(last) = apply.last() {
            let (at, through) = (last.at, self.apply_state.next.previous());
            self.apply_state.last_submit = self.now;
            let call = EngineCallKind::Apply(apply, self.metadata_records(metadata));
            self.submit(PendingEngineCall::Apply { at, through }, call);
        }
        in_memory
    }

    /// Commits the open batch in SQLite and acknowledges it. The Raft commit is what counts: if the
    /// SQLite commit fails, the copy is reopened and applies the entry from the log.
    fn commit_open(&mut self) {
        let Some(batch) = self.writer.open.take() else { return };
        self.writer.record_progress(self.now);
        self.apply_state.unsynced_bytes += batch.bytes;
        if self.runs.is_active() {
            self.apply_state.run_bytes += batch.bytes;
        }
        self.runs.on_content();
        let (at, mut metadata) = (batch.at, BTreeMap::new());
        self.sessions.apply(at, &batch.records, &mut metadata);
        let metadata = self.metadata_records(metadata);
        if batch.is_open() {
            self.submit(PendingEngineCall::Commit { at }, EngineCallKind::Commit(at, metadata));
        } else {
            let call = EngineCallKind::Apply(vec![Effect { at, effects: Bytes::new() }], metadata);
            self.submit(PendingEngineCall::Apply { at, through: at.index }, call);
        }
        let expected = (batch.results.len() + self.writer.queue.len()).min(self.limits.batch_max);
        self.writer.commit_delay.on_committed(self.now, expected);
        self.on_batch_committed(batch);
    }

    /// The metadata records to write with the next entry, plus the copy's identity if it is
    /// missing.
    pub(super) fn metadata_records(
        &mut self,
        metadata: BTreeMap<u64, Bytes>,
    ) -> Vec<MetadataRecord> {
        let is_missing = !std::mem::replace(&mut self.apply_state.has_identity, true);
        let identity = self.identity.as_ref().filter(|_| is_missing).map(CopyIdentity::to_record);
        let records = metadata.into_iter().map(|(key, value)| MetadataRecord { key, value });
        identity.into_iter().chain(records).collect()
    }

    /// Handles a completed commit, apply or rollback.
    pub(super) fn on_call_completed(&mut self) {
        let (at, applied) = match self.apply_state.pending_calls.pop_front() {
            Some(PendingEngineCall::Commit { at }) => (at, at.index),
            Some(PendingEngineCall::Apply { at, through }) => (at, through),
            Some(PendingEngineCall::ApplyChunk { index }) => {
                self.apply_state.applied = self.apply_state.applied.max(index);
                return;
            }
            Some(PendingEngineCall::Rollback) => return,
            _ => unreachable!("engine responses arrive in call order"),
        };
        (self.apply_state.position, self.apply_state.applied) = (at, applied);
        self.write_fault = None;
        self.backoff.record_progress(false);
    }

    pub(super) fn on_synced(&mut self, position: Position) {
        if !matches!(self.apply_state.pending_calls.pop_front(), Some(PendingEngineCall::Sync)) {
            unreachable!("engine responses arrive in call order");
        }
        self.apply_state.synced = position;
        self.apply_state.run_bytes = 0;
        self.backoff.record_progress(true);
    }

    /// Handles an engine failure. No later call was run. A failed commit may still have taken
    /// effect, which the position reveals when the copy is reopened.
    pub(super) fn on_failed(&mut self, fault: Fault) {
        let syncing =
            matches!(self.apply_state.pending_calls.front(), Some(PendingEngineCall::Sync));
        let wait =
            self.backoff.record_failure(self.now, &fault, syncing, self.limits.reopen_backoff);
        if self.copy == CopyState::Open {
            let now = self.now;
            self.write_fault.get_or_insert_with(|| (now, fault.clone())).1 = fault.clone();
        }
        let retry = self.record_apply_failure(&fault);
        self.abandon_pending_calls();
        match fault {
            _ if retry => self.copy = CopyState::Closed { until: self.now },
            Fault::Full(_)
            | Fault::FileLimit(_)
            | Fault::Io(_)
            | Fault::ReaderEnded { .. }
            | Fault::Misuse { .. } => {
                self.copy = CopyState::Closed { until: self.now + wait };
            }
            Fault::Missing(_)
            | Fault::Corrupt(_)
            | Fault::Conflict { .. }
            | Fault::Foreign(_)
            | Fault::Outvoted
            | Fault::Unreadable { .. } => {
                self.copy = CopyState::Broken(fault);
            }
        }
    }

    pub(super) fn mark_broken(&mut self, fault: Fault) {
        self.apply_state.epoch += 1;
        self.abandon_pending_calls();
        self.copy = CopyState::Broken(fault);
    }

    /// Drops all calls in flight. Appended batches wait for their entries to be resolved, and
    /// writes that were not appended are requeued.
    pub(super) fn abandon_pending_calls(&mut self) {
        self.apply_state.fetched.clear();
        self.verify.on_calls_abandoned();
        self.with_transactions(|table, cx| table.forget_locked(cx, Failover::CopyFailed.into()));
        for call in std::mem::take(&mut self.apply_state.pending_calls) {
            // A pending commit is already in the log and will be applied from there.
            if let PendingEngineCall::Execute { writes, .. } = call {
                self.requeue(writes);
            }
        }
        if let Some(writes) = self.abort_outgoing_run() {
            self.requeue(writes);
        }
        self.runs.reset(self.raft.last_index());
        if let Some(batch) = self.writer.open.take() {
            self.mark_unresolved(batch);
        }
    }
}
