//! Local and linearizable reads. Linearizable reads use Raft's ReadIndex protocol.

use std::collections::{BTreeMap, VecDeque};

use super::snapshots::Snapshots;
use super::writer::WriteBatch;
use super::{CopyState, EngineCallKind, Read, RequestId, Shard, ShardLimits, SnapshotAccess};
use crate::engine::Fault as EngineFault;
use crate::faults::{self, Fault};
use crate::ids::Index;
use crate::snapshot_read::SnapshotKey;
use crate::sql::{Consistency, Outcome, Position, Reply, RequestError, SqlError, SqlErrorKind};
use crate::time::Time;

/// A request that waits for a quorum to confirm this replica's leadership.
#[derive(Debug)]
enum UnconfirmedRequest {
    Read(Read),
    /// A batch that changed nothing. It needs no entry, only proof that it saw the latest state.
    Batch(WriteBatch),
}

/// Reads in progress.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Waiting for the next ReadIndex round.
    unconfirmed: Vec<UnconfirmedRequest>,
    /// The ReadIndex round in flight: its token and its requests.
    confirming: Option<(u64, Vec<UnconfirmedRequest>)>,
    last_token: u64,
    /// Reads that wait for the copy to apply an index.
    waiting: BTreeMap<(Index, RequestId), Read>,
    /// Queries submitted to the engine, in execution order, with the minimum index each must see.
    running: VecDeque<(RequestId, Index)>,
    /// The first corruption that a read found in the live copy, and when. Writes may never touch
    /// the affected pages.
    corruption: Option<(Time, EngineFault)>,
    snapshots: Snapshots,
}

impl Reads {
    pub(super) fn has_pending(&self) -> bool {
        !self.unconfirmed.is_empty() || self.confirming.is_some() || !self.waiting.is_empty()
    }

    /// Removes and returns the reads that wait for the copy.
    pub(super) fn take_waiting(&mut self) -> Vec<RequestId> {
        std::mem::take(&mut self.waiting).into_keys().map(|(_, id)| id).collect()
    }

    /// When the next snapshot expires.
    pub(super) fn next_expiry(&self, limits: &ShardLimits) -> Option<Time> {
        self.snapshots.next_expiry(limits)
    }

    /// The queries that have been submitted to the engine.
    pub(super) fn running(&self) -> impl Iterator<Item = RequestId> {
        self.running.iter().map(|(id, _)| *id)
    }

    pub(super) fn release_snapshot(&mut self, key: SnapshotKey) {
        self.snapshots.close(key);
    }

    fn count(&self) -> usize {
        let confirming = self.confirming.as_ref().map_or(0, |(_, list)| list.len());
        self.unconfirmed.len() + confirming + self.waiting.len()
    }
}

impl Shard {
    /// Runs a read-only transaction. See [`Shard::next_reply`] for the reply.
    pub fn read(&mut self, now: Time, read: Read) {
        self.now = now;
        self.queue_read(read);
        self.drive();
    }

    pub(super) fn queue_read(&mut self, read: Read) {
        let linearizable = !read.consistency.can_use_any_copy();
        if let Some(SnapshotAccess::Existing(key)) = read.snapshot {
            self.read_snapshot(key, read);
        } else if linearizable && !self.raft.is_leader() {
            let error = self.not_owner();
            self.fail(read.id, error);
        } else if !linearizable && !self.policy.online {
            let reason = "the local copy is not online yet".to_owned();
            self.fail(read.id, RequestError::Unavailable(reason));
        } else if self.reads.count() >= self.limits.queue_max {
            self.fail(read.id, RequestError::Busy);
        } else {
            match read.consistency {
                // Unresolved consistency levels get the strongest guarantee.
                Consistency::Linearizable
                | Consistency::LinearizableAtLeast(_)
                | Consistency::AsConfigured
                | Consistency::Since(_) => {
                    self.reads.unconfirmed.push(UnconfirmedRequest::Read(read));
                }
                Consistency::Local => self.wait_for(self.apply_state.last_acknowledged, read),
                // A read with a token must be at least as fresh as one without.
                Consistency::AtLeast(position) => {
                    self.wait_for(position.index.max(self.apply_state.last_acknowledged), read);
                }
            }
        }
    }

    /// Queues a read of an open snapshot, which does not have to wait for any log entry.
    fn read_snapshot(&mut self, key: SnapshotKey, read: Read) {
        self.expire_snapshots();
        match self.reads.snapshots.touch(self.now, key) {
            Err(error) => self.fail(read.id, error),
            Ok(_) if self.reads.count() >= self.limits.queue_max => {
                self.fail(read.id, RequestError::Busy);
            }
            Ok(_) => self.wait_for(Index::ZERO, read),
        }
    }

    /// Releases a snapshot. Succeeds even if it no longer exists.
    pub fn close_snapshot(&mut self, now: Time, id: RequestId, key: SnapshotKey) {
        self.now = now;
        self.reads.snapshots.close(key);
        self.reply(id, Reply::Done { at: Position::default(), rows: Vec::new() });
        self.drive();
    }

    /// The number of open read snapshots.
    #[must_use]
    pub fn snapshot_count(&self) -> usize {
        self.reads.snapshots.count()
    }

    pub(super) fn expire_snapshots(&mut self) {
        for key in self.reads.snapshots.expire(self.now, self.copy == CopyState::Open, &self.limits)
        {
            self.call(EngineCallKind::CloseSnapshot(key));
        }
    }

    /// Whether the engine is currently running this read, as opposed to an earlier one.
    #[must_use]
    pub fn is_reading(&self, id: RequestId) -> bool {
        self.reads.running.front().is_some_and(|(first, _)| *first == id)
    }

    fn wait_for(&mut self, index: Index, read: Read) {
        self.reads.waiting.insert((index, read.id), read);
    }

    /// Queues a batch without changes. It is answered once a quorum confirms that this replica was
    /// still the leader when the batch ran.
    pub(super) fn confirm_leadership_for(&mut self, batch: WriteBatch) {
        self.reads.unconfirmed.push(UnconfirmedRequest::Batch(batch));
    }

    pub(super) fn serve_reads(&mut self) {
        self.take_confirmed();
        if self.reads.confirming.is_none() && !self.reads.unconfirmed.is_empty() {
            self.reads.last_token += 1;
            let token = self.reads.last_token;
            if faults::active(Fault::ReadIndexSkipped) {
                return self.serve_without_read_index();
            }
            // Fails until the leader has committed an entry in its term; retried on the next call.
            if self.raft.read(token).is_ok() {
                self.reads.confirming = Some((token, std::mem::take(&mut self.reads.unconfirmed)));
                // A single voter confirms its own leadership immediately.
                self.take_confirmed();
            }
        }
        self.run_reads();
    }

    /// Injected fault: serves reads without confirming leadership.
    fn serve_without_read_index(&mut self) {
        let commit = self.raft.commit();
        for request in std::mem::take(&mut self.reads.unconfirmed) {
            match request {
                UnconfirmedRequest::Read(read) => self.wait_for(commit, read),
                UnconfirmedRequest::Batch(batch) => self.acknowledge(batch.at, batch.results),
            }
        }
        self.run_reads();
    }

    /// Advances the requests whose ReadIndex round has completed.
    fn take_confirmed(&mut self) {
        while let Some((token, index)) = self.raft.take_read() {
            let Some((_, confirmed)) =
                self.reads.confirming.take_if(|(confirming, _)| *confirming == token)
            else {
                continue;
            };
            for request in confirmed {
                match request {
                    // Leadership is confirmed, so this log contains every committed entry.
                    UnconfirmedRequest::Read(read) => match read.consistency {
                        Consistency::LinearizableAtLeast(at) if !self.log_may_contain(at) => {
                            self.fail_stale(&read, at)
                        }
                        // The token's entry may be uncommitted: it came from an owner that does not
                        // wait for the commit, or from another history whose position happens to
                        // match.
                        Consistency::LinearizableAtLeast(at) => {
                            self.wait_for(index.max(at.index), read)
                        }
                        _ => self.wait_for(index, read),
                    },
                    UnconfirmedRequest::Batch(batch) => self.acknowledge(batch.at, batch.results),
                }
            }
        }
    }

    fn run_reads(&mut self) {
        while self.copy == CopyState::Open && self.reads.running.len() < self.limits.queries_max {
            let applied = self.apply_state.applied;
            let first = self.reads.waiting.first_entry().filter(|e| e.key().0 <= applied);
            let Some(read) = first.map(|entry| entry.remove()) else { return };
            // The copy may be ahead of the log, so only a conflicting entry proves the token stale.
            if let Consistency::AtLeast(at) | Consistency::LinearizableAtLeast(at) =
                read.consistency
                && self.committed_term(at.index).is_some_and(|term| term != at.term)
            {
                self.fail_stale(&read, at);
                continue;
            }
            self.start_query(read);
        }
    }

    fn start_query(&mut self, Read { id, transaction, snapshot, .. }: Read) {
        if let Some(error) = self.dispute_error() {
            return self.fail(id, error);
        }
        let (snapshots, open_max) = (&mut self.reads.snapshots, self.limits.snapshots_max);
        let key = snapshot.map(|access| snapshots.start_query(self.now, id, access, open_max));
        let call = match key {
            None => EngineCallKind::Query(id, transaction),
            Some(Ok(key)) => EngineCallKind::QuerySnapshot(id, key, transaction),
            Some(Err(error)) => return self.fail(id, error),
        };
        let at_least = match snapshot {
            Some(SnapshotAccess::Existing(_)) => Index::ZERO,
            Some(SnapshotAccess::Open(_)) | None => self.apply_state.position.index,
        };
        self.reads.running.push_back((id, at_least));
        self.call(call);
    }

    /// Whether the leader's log may contain the entry. Compacted entries are assumed to match.
    fn log_may_contain(&self, at: Position) -> bool {
        at.index < self.raft.snapshot().index || self.raft.term_at(at.index) == Some(at.term)
    }

    fn fail_stale(&mut self, read: &Read, at: Position) {
        self.fail(read.id, RequestError::TokenOfAnotherHistory { at });
    }

    /// Records that corruption was found in the live copy.
    pub fn record_corruption(&mut self, fault: EngineFault) {
        self.reads.corruption.get_or_insert((self.now, fault));
    }

    /// Forgets recorded corruption because the copy is being replaced.
    pub(super) fn clear_corruption(&mut self) {
        self.reads.corruption = None;
    }

    /// When corruption was first found in the copy, and the fault. The copy keeps serving its
    /// intact data. Call [`Shard::mark_untrusted`] once another server is known to have a healthy
    /// copy.
    #[must_use]
    pub fn corruption(&self) -> Option<&(Time, EngineFault)> {
        self.reads.corruption.as_ref().filter(|_| self.broken().is_none())
    }

    pub(super) fn on_queried(
        &mut self,
        id: RequestId,
        result: Result<(Position, Outcome), EngineFault>,
    ) {
        let slot = self.reads.running.iter().position(|(running, _)| *running == id);
        let Some((_, index)) = slot.and_then(|at| self.reads.running.remove(at)) else { return };
        let position = result.as_ref().ok().map(|(at, _)| *at);
        let reply = match result {
            // The copy was replaced before the query ran, and the new one has not caught up yet.
            Ok((at, _)) if at.index < index => {
                let reason =
                    format!("the copy was just replaced and has not applied entry {index} yet");
                Reply::Failed(RequestError::Unavailable(reason))
            }
            Ok((at, Ok(rows))) => Reply::Done { at, rows },
            Ok((_, Err(error))) => Reply::Failed(RequestError::Sql(error)),
            Err(fault @ EngineFault::Corrupt(_)) => {
                Reply::Failed(RequestError::CopyUnusable(fault.to_string()))
            }
            // Not `Unavailable`, on which clients would repeat the read at every other copy.
            Err(fault @ EngineFault::ReaderEnded { .. }) => {
                let message =
                    format!("{fault}. Read in shorter steps, or when there are fewer writes");
                Reply::Failed(if self.reads.snapshots.is_running(id) {
                    RequestError::TransactionLost { reason: message }
                } else {
                    let kind = SqlErrorKind::Timeout;
                    RequestError::Sql(SqlError { kind, code: 0, message, statement: 0 })
                })
            }
            Err(fault) => Reply::Failed(RequestError::Unavailable(fault.to_string())),
        };
        let reply = self.reads.snapshots.finish_query(self.now, id, position, reply);
        self.reply(id, reply);
    }

    /// Fails all requests that wait for leadership confirmation.
    pub(super) fn fail_unconfirmed(&mut self, error: &RequestError) {
        let confirming = self.reads.confirming.take().map(|(_, list)| list).unwrap_or_default();
        let request = std::mem::take(&mut self.reads.unconfirmed);
        for request in confirming.into_iter().chain(request) {
            match request {
                UnconfirmedRequest::Read(read) => self.fail(read.id, error.clone()),
                UnconfirmedRequest::Batch(batch) => self.fail_all(&batch.results, error),
            }
        }
    }

    pub(super) fn expire_reads(&mut self) {
        let now = self.now;
        let mut expired = Vec::new();
        let mut keep = |id, deadline| {
            if now >= deadline {
                expired.push(id);
            }
            now < deadline
        };
        let mut keep_request = |request: &mut UnconfirmedRequest| match request {
            UnconfirmedRequest::Read(read) => keep(read.id, read.deadline),
            UnconfirmedRequest::Batch(batch) => {
                batch.results.retain(|write| keep(write.id, write.deadline));
                !batch.results.is_empty()
            }
        };
        self.reads.unconfirmed.retain_mut(&mut keep_request);
        if let Some((_, confirming)) = &mut self.reads.confirming {
            confirming.retain_mut(&mut keep_request);
        }
        self.reads.waiting.retain(|_, read| keep(read.id, read.deadline));
        expired.into_iter().for_each(|id| self.fail(id, RequestError::TimedOut));
    }
}
