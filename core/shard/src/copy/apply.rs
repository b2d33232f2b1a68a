//! Applies committed entries to the copy.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::Bytes;

use super::{CopyContext, CopyState, LocalCopy, PendingEngineCall};
use crate::api::EngineCallKind;
use crate::batch::{WriteBatch, WriteLock};
use crate::entry;
use crate::environment::Environment;
use crate::log_decoder::{DecodedEntry, LogAction};
use crate::types::{SessionRecords, StageId};
use quorate_engine::{Effect, Fault, MetadataRecord};
use quorate_raft::ids::Index;
use quorate_raft::time::Time;
use quorate_raft::{Entry, Payload, Raft, UnreadableEntry};
use quorate_sql::Position;

/// How long a follower may delay committed entries in order to apply several in one SQLite
/// transaction, whose commit costs more than the changes of a small entry do. Writers do not wait
/// for this, a waiting read ends the delay, and an entry that follows a pause is applied at once.
///
/// Writes that are spread over many shards reach each one less often, so the delay grows with their number.
fn apply_delay(env: &Environment) -> Duration {
    const PER_SHARD: Duration = Duration::from_micros(2_500);
    PER_SHARD * env.busy_shards.clamp(10, 100)
}

/// The copy's progress through the log.
#[derive(Debug, Default)]
pub(super) struct ApplyState {
    /// Incremented whenever the copy is opened or abandoned, to discard stale engine responses.
    pub(super) epoch: u64,
    /// Engine calls in flight, oldest first.
    pub(super) pending_calls: VecDeque<PendingEngineCall>,
    /// When the engine last completed a call or was idle.
    pub(super) last_response: Time,
    /// When a probe last found the writer working.
    pub(super) last_activity: Time,
    /// The last probe since then found it doing no work.
    pub(super) is_blocked: bool,
    /// Set when an apply call is slow. Another server is a better owner until this index is
    /// applied.
    pub(super) slow_until: Option<Index>,
    /// The next entry to submit to the engine.
    pub(super) next: Index,
    /// The last entry with content that is committed in the copy.
    pub(super) position: Position,
    /// The copy contains its identity record, or the record has been submitted.
    pub(super) has_identity: bool,
    /// Every entry up to this index is applied.
    pub(super) applied: Index,
    /// The last position that is durable in the copy.
    pub(super) synced: Position,
    /// Bytes of effects submitted since the last sync was requested.
    pub(super) unsynced_bytes: u64,
    /// The size of the file when it was last opened or synced.
    pub(super) file_bytes: u64,
    /// Bytes of large transactions submitted since the last sync completed.
    pub(super) run_bytes: u64,
    /// When entries were last submitted to the engine.
    last_submit: Time,
    /// Committed entries are being delayed so that they can be applied together.
    delaying: bool,
    /// The copy's position when it was opened.
    pub(super) opened: Position,
    /// Entries read back from disk because they are no longer in memory.
    pub(super) fetched: VecDeque<Entry>,
}

impl ApplyState {
    /// The copy's index once all calls in flight have completed.
    pub(super) fn submitted_index(&self) -> Index {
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
        self.pending_calls.contains(&PendingEngineCall::Execute)
    }
}

/// Consecutive entries that are applied in one engine call.
#[derive(Debug, Default)]
pub(crate) struct ApplyGroup {
    effects: Vec<Effect>,
    metadata: BTreeMap<u64, Bytes>,
    bytes: usize,
}

/// The next step in applying the log. Content that the owner does not have open displaces its
/// open transaction, which must be rolled back before the content is passed back to the copy.
#[derive(Debug)]
pub(crate) enum ApplyStep {
    /// The entry of the open batch, for [`LocalCopy::commit_own`].
    Own,
    /// The effects and session updates of an entry, for [`LocalCopy::add_to_group`].
    Effects(Effect, SessionRecords),
    /// A chunk of a run, for [`LocalCopy::submit_chunk`].
    Chunk(Effect),
    /// A restore entry and its staged file, for [`LocalCopy::on_restore_entry`].
    Restore(Position, StageId),
    /// The group is complete.
    End,
    /// The group is complete, and the next entry is being read from disk.
    Fetching,
}

impl LocalCopy {
    /// When delayed entries must be submitted, if there are any.
    pub(crate) fn delay_deadline(&self, env: &Environment) -> Option<Time> {
        self.apply_state.delaying.then(|| self.apply_state.last_submit + apply_delay(env))
    }

    /// Whether every entry up to `index` has been submitted to the engine.
    pub(crate) fn has_submitted(&self, index: Index) -> bool {
        self.apply_state.next > index
    }

    /// The copy's index once all calls in flight have completed.
    pub(crate) fn submitted_index(&self) -> Index {
        self.apply_state.submitted_index()
    }

    /// Prepares to submit newly committed entries. `has_reads` says whether reads are waiting.
    pub(crate) fn begin_applying(&mut self, cx: &mut CopyContext, has_reads: bool) {
        if self.state == CopyState::Open {
            let Position { index, term } = self.apply_state.position;
            cx.raft.learn_committed(index, term);
        }
        cx.raft.skip_committed();
        // Discard any snapshot that Raft restored. It affects only the log; the copy lags until a
        // full sync replaces it.
        cx.raft.take_restored();
        self.take_fetched(cx);
        self.apply_state.delaying = self.should_delay_apply(cx.raft, cx.env, has_reads);
    }

    /// Whether another group of entries can be submitted now.
    pub(crate) fn can_apply(&self, raft: &Raft, env: &Environment) -> bool {
        !self.apply_state.delaying
            && self.is_open()
            && self.apply_state.next <= raft.commit()
            && self.accepts_call(env)
            && !self.apply_state.is_executing()
    }

    /// Syncs the copy if that is due, and counts the entries without content as applied.
    pub(crate) fn finish_applying(&mut self, cx: &mut CopyContext, lock: WriteLock) {
        self.sync_if_due(cx.env, lock);
        let only_executes =
            self.apply_state.pending_calls.len() == 1 && self.apply_state.is_executing();
        if only_executes {
            self.skip_empty_entries(cx);
        }
        let is_spool_read = |call: &PendingEngineCall| matches!(call, PendingEngineCall::ReadSpool);
        if (only_executes || self.apply_state.pending_calls.iter().all(is_spool_read))
            && self.state == CopyState::Open
        {
            self.apply_state.applied =
                self.apply_state.applied.max(self.apply_state.next.previous());
        }
    }

    /// Skips entries without content, which need no engine call. Otherwise reads, which wait for
    /// the commit index, would be blocked by a long-running batch.
    fn skip_empty_entries(&mut self, cx: &mut CopyContext) {
        while self.apply_state.next <= cx.raft.commit()
            && let Some(entry) = cx.raft.entry(self.apply_state.next)
            && !matches!(entry.payload, Payload::Data(_))
        {
            self.apply_state.next = self.apply_state.next.next();
        }
    }

    /// Whether to delay committed entries for batching. Never on the leader, or while a read waits.
    fn should_delay_apply(&self, raft: &Raft, env: &Environment, has_reads: bool) -> bool {
        let pending = self.apply_state.next <= raft.commit();
        let many = self.apply_state.next.0 + env.limits.delayed_entries_max <= raft.commit().0;
        let early = env.now < self.apply_state.last_submit + apply_delay(env);
        pending && !many && early && !raft.is_leader() && !has_reads
    }

    /// Collects entries that were read back from disk.
    fn take_fetched(&mut self, cx: &mut CopyContext) {
        match cx.raft.take_fetched() {
            Some(Ok(entries)) => self.apply_state.fetched = entries.into(),
            Some(Err(UnreadableEntry { index })) if self.state == CopyState::Open => {
                let at = Position { index, term: cx.raft.term_at(index).unwrap_or_default() };
                let reason = "the entry cannot be read from disk".to_owned();
                self.restore.min_replacement_index = index;
                self.mark_broken(cx, Fault::Unreadable { at, reason });
            }
            Some(Err(UnreadableEntry { index })) if self.broken().is_some() => {
                self.recovery.skip_unreadable(index);
            }
            Some(Err(_)) | None => {}
        }
    }

    /// The payload of a committed entry; `None` if it is not in memory.
    pub(super) fn payload(&mut self, cx: &mut CopyContext, index: Index) -> Option<Payload> {
        if let Some(entry) = cx.raft.entry(index) {
            self.apply_state.fetched.clear();
            return Some(entry.payload.clone());
        }
        while self.apply_state.fetched.front().is_some_and(|entry| entry.index < index) {
            self.apply_state.fetched.pop_front();
        }
        let first = self.apply_state.fetched.front().filter(|entry| entry.index == index)?;
        Some(first.payload.clone())
    }

    /// Advances to the next entry with content that may follow `group`. `open` is the entry of the
    /// owner's open batch. Marks and the commit entries of runs are handled on the way.
    pub(crate) fn next_step(
        &mut self,
        cx: &mut CopyContext,
        group: &ApplyGroup,
        lock: WriteLock,
        open: Option<Position>,
    ) -> ApplyStep {
        let (apply, limits) = (&group.effects, &cx.env.limits);
        while self.apply_state.next <= cx.raft.commit() && apply.len() < limits.apply_max {
            let index = self.apply_state.next;
            let base = cx.raft.snapshot().index;
            let term = if index > base { cx.raft.term_at(index) } else { None };
            let Some(term) = term else {
                let at = self.apply_state.position;
                let reason = format!("entry {index} is no longer in the log");
                self.mark_broken(cx, Fault::Conflict { at, reason });
                break;
            };
            let at = Position { index, term };
            if index == self.apply_state.opened.index && at != self.apply_state.opened {
                self.mark_diverged(cx, self.apply_state.opened, at.term);
                break;
            }
            if index <= self.apply_state.opened.index {
                self.apply_state.next = index.next();
                continue;
            }
            if open == Some(at) {
                if !apply.is_empty() {
                    break;
                }
                self.apply_state.next = index.next();
                return ApplyStep::Own;
            }
            let Some(payload) = self.payload(cx, index) else {
                cx.raft.fetch(index, limits.apply_bytes_max);
                return ApplyStep::Fetching;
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
                self.sync_if_due(cx.env, lock);
            }
            // No run is open while `apply` has entries, so an entry that is left for the next call
            // has not changed the decoder.
            let DecodedEntry { abandons_run, action } = match self.runs.decoder.decode(at, &payload)
            {
                Ok(decoded) => decoded,
                Err(error) => {
                    self.mark_broken(cx, Fault::Unreadable { at, reason: error.to_string() });
                    break;
                }
            };
            if abandons_run {
                self.discard_run();
            }
            let (records, effects) = match action {
                LogAction::Apply(records, effects) => (records, effects),
                LogAction::Skip => {
                    self.apply_state.next = index.next();
                    continue;
                }
                // Apply the entries collected so far first.
                LogAction::Mark(_) | LogAction::Restore(_) if !apply.is_empty() => break,
                LogAction::Restore(stage) => return ApplyStep::Restore(at, stage),
                LogAction::Mark(mark) => {
                    let entry = Entry { index, term: at.term, payload };
                    cx.raft.retain_entry(entry, self.position().index);
                    self.on_mark_entry(cx.env, mark);
                    self.apply_state.next = index.next();
                    continue;
                }
                LogAction::ApplyChunk(effects) => {
                    self.apply_state.next = index.next();
                    return ApplyStep::Chunk(Effect { at, effects });
                }
                LogAction::CommitRun(records) => {
                    self.apply_state.next = index.next();
                    self.submit_run_commit(run_start.unwrap_or(index), at, &records);
                    break;
                }
            };
            let full = group.bytes + effects.len() > limits.apply_bytes_max;
            if !apply.is_empty() && (full || self.recovery.starts_batch(index)) {
                break;
            }
            return ApplyStep::Effects(Effect { at, effects }, records);
        }
        ApplyStep::End
    }

    /// Adds the entry that [`Self::next_step`] has returned to `group`.
    pub(crate) fn add_to_group(
        &mut self,
        group: &mut ApplyGroup,
        effect: Effect,
        records: &SessionRecords,
    ) {
        self.runs.on_content();
        group.bytes += effect.effects.len();
        self.apply_state.unsynced_bytes += effect.effects.len() as u64;
        self.sessions.apply(effect.at, records, &mut group.metadata);
        self.apply_state.next = effect.at.index.next();
        group.effects.push(effect);
    }

    /// Submits a complete group, unless it is empty or the entry after it has broken the copy.
    pub(crate) fn submit_group(&mut self, env: &Environment, group: ApplyGroup) {
        let Some(last) = group.effects.last() else { return };
        if !self.is_open() {
            return;
        }
        let (at, through) = (last.at, self.apply_state.next.previous());
        self.apply_state.last_submit = env.now;
        let call = EngineCallKind::Apply(group.effects, self.metadata_records(group.metadata));
        self.submit(PendingEngineCall::Apply { at, through }, call);
    }

    /// Commits the owner's open batch in SQLite, after its entry has been committed in the log.
    pub(crate) fn commit_own(&mut self, batch: &WriteBatch) {
        assert_eq!(batch.at.index.next(), self.apply_state.next, "a batch commits in log order");
        self.apply_state.unsynced_bytes += batch.bytes;
        if self.has_unfinished_run() {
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
    }

    /// The metadata records to write with the next entry, plus the copy's identity if it is
    /// missing.
    pub(super) fn metadata_records(
        &mut self,
        metadata: BTreeMap<u64, Bytes>,
    ) -> Vec<MetadataRecord> {
        let is_missing = !std::mem::replace(&mut self.apply_state.has_identity, true);
        let identity = match &self.identity {
            Some(identity) if is_missing => Some(identity.to_record()),
            _ => None,
        };
        let records = metadata.into_iter().map(|(key, value)| MetadataRecord { key, value });
        identity.into_iter().chain(records).collect()
    }
}
