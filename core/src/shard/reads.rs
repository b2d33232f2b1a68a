//! Local and linearizable reads. Linearizable reads use Raft's ReadIndex protocol.

use std::collections::{BTreeMap, VecDeque};

use super::owner_poll::{OwnerPoll, WAIT_MAX};
use super::writer::WriteBatch;
use super::{CopyState, EngineCallKind, ReadPermit, RequestId, Shard};
use crate::engine::{Fault as EngineFault, SnapshotKey};
use crate::faults::{self, Fault};
use crate::ids::{Index, NodeId};
use crate::marks::sometimes;
use crate::sql::{
    Consistency, Loss, Outcome, Position, Reply, RequestError, Response, SqlError, SqlErrorKind,
    Transaction,
};
use crate::time::Time;

/// A query for the copy's readers.
#[derive(Debug)]
pub(super) struct Read {
    pub id: RequestId,
    pub transaction: Transaction,
    pub consistency: Consistency,
    pub snapshot: Option<SnapshotAccess>,
    pub deadline: Time,
}

/// How a [`Read`] uses a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SnapshotAccess {
    /// Keep the state that the read sees, under this unused key.
    Open(SnapshotKey),
    /// Read from an open snapshot. The read's consistency is ignored.
    Existing(SnapshotKey),
}

impl SnapshotAccess {
    pub(super) fn key(self) -> SnapshotKey {
        let (Self::Open(key) | Self::Existing(key)) = self;
        key
    }
}

/// How far a [`Read`] got.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum QueryEnd {
    /// It never reached the engine.
    NotRun,
    /// The engine failed.
    Failed,
    /// It ran on the state at this position.
    At(Position),
}

/// A default read that waits, until `until` at most, for more than it must see.
#[derive(Debug)]
struct FreshRead {
    read: Read,
    wait: FreshWait,
    until: Time,
}

#[derive(Clone, Copy, Debug)]
enum FreshWait {
    /// For the answer to the owner query with this number, or to a later one.
    Answer(u64),
    /// For the copy to apply this index.
    Applied(Index),
}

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
    /// Default reads that wait for what the owner has acknowledged.
    fresh: Vec<FreshRead>,
    poll: OwnerPoll,
    /// Queries submitted to the engine, in execution order, with the minimum index each must see.
    running: VecDeque<(RequestId, Index)>,
    /// The first corruption that a read found in the live copy, and when. Writes may never touch
    /// the affected pages.
    corruption: Option<(Time, EngineFault)>,
}

impl Reads {
    pub(super) fn has_pending(&self) -> bool {
        self.confirming.is_some() || self.count() > 0
    }

    /// Removes and returns the reads that wait for the copy.
    pub(super) fn take_waiting(&mut self) -> Vec<RequestId> {
        let fresh = std::mem::take(&mut self.fresh).into_iter().map(|fresh| fresh.read.id);
        std::mem::take(&mut self.waiting).into_keys().map(|(_, id)| id).chain(fresh).collect()
    }

    /// The queries that have been submitted to the engine.
    pub(super) fn running(&self) -> impl Iterator<Item = RequestId> {
        self.running.iter().map(|(id, _)| *id)
    }

    fn count(&self) -> usize {
        let confirming = self.confirming.as_ref().map_or(0, |(_, list)| list.len());
        self.unconfirmed.len() + confirming + self.waiting.len() + self.fresh.len()
    }
}

impl Shard {
    pub(super) fn queue_read(&mut self, read: Read) {
        let linearizable = !read.consistency.can_use_any_copy();
        let has_snapshot = matches!(read.snapshot, Some(SnapshotAccess::Existing(_)));
        if linearizable && !self.raft.is_leader() {
            self.fail_read(read.id, self.not_owner());
        } else if !linearizable && !has_snapshot && !self.policy.online {
            let reason = "the local copy is not online yet".to_owned();
            self.fail_read(read.id, RequestError::Unavailable(reason));
        } else if self.reads.count() >= self.limits.queue_max {
            self.fail_read(read.id, RequestError::Busy);
        } else if has_snapshot {
            self.wait_for(Index::ZERO, read);
        } else if linearizable {
            self.reads.unconfirmed.push(UnconfirmedRequest::Read(read));
        } else if matches!(read.consistency, Consistency::Local | Consistency::AtLeast(_))
            || faults::active(Fault::OwnerPositionIgnored)
        {
            self.wait_for_required(Index::ZERO, read);
        } else {
            let (wait, until) = match self.acknowledged_index() {
                Some(index) => (FreshWait::Applied(index), self.now + WAIT_MAX),
                None => {
                    let (query, until) = self.reads.poll.register(self.now);
                    (FreshWait::Answer(query), until)
                }
            };
            // Leave time to run the read.
            let until = until.min(self.now + read.deadline.since(self.now) / 2);
            self.reads.fresh.push(FreshRead { read, wait, until });
        }
    }

    /// Queues a read until the copy has `index`, what its token requires, and what this node has
    /// acknowledged.
    fn wait_for_required(&mut self, index: Index, read: Read) {
        let token = read.consistency.at_least().map_or(Index::ZERO, |at| at.index);
        self.wait_for(index.max(token).max(self.apply_state.last_acknowledged), read);
    }

    /// If this replica leads, an index that covers every write acknowledged so far.
    #[must_use]
    pub fn acknowledged_index(&self) -> Option<Index> {
        let state = &self.apply_state;
        // A new leader knows only that earlier owners acknowledged nothing beyond its log.
        self.raft.is_leader().then(|| match self.raft.term_at(state.applied) {
            Some(term) if term == self.raft.term() => {
                state.position.index.max(state.last_acknowledged)
            }
            _ => self.raft.last_index(),
        })
    }

    /// The permit to read the copy directly, if it has every write that this node has acknowledged.
    pub(crate) fn read_permit(&self) -> Option<ReadPermit> {
        let state = &self.apply_state;
        let is_usable = self.copy == CopyState::Open && self.policy.online && !self.is_disputed();
        (is_usable && state.applied >= state.last_acknowledged).then(|| ReadPermit {
            epoch: state.epoch,
            position: state.position,
            term_start: self.raft.term_start(state.position.index),
            is_owner: !self.raft.is_transferring()
                && self.acknowledged_index().is_some_and(|index| index <= state.applied),
        })
    }

    /// The next query for the owner's [`Shard::acknowledged_index`]: its recipient and its number.
    pub fn next_owner_query(&mut self) -> Option<(NodeId, u64)> {
        self.reads.poll.take_query()
    }

    /// Handles the owner's answer to the query with this `number`.
    pub fn on_owner_answer(&mut self, now: Time, number: u64, index: Index) {
        self.now = now;
        if self.reads.poll.on_answer(number) {
            for fresh in &mut self.reads.fresh {
                if matches!(fresh.wait, FreshWait::Answer(needed) if needed <= number) {
                    fresh.wait = FreshWait::Applied(index);
                }
            }
        }
        self.drive();
    }

    /// Releases the default reads that have caught up or waited long enough, and asks the owner on
    /// behalf of the others.
    fn serve_fresh_reads(&mut self) {
        let (now, leader) = (self.now, self.raft.leader());
        self.reads.poll.observe(now, leader, self.raft.commit());
        let mut has_waiters = false;
        for mut fresh in std::mem::take(&mut self.reads.fresh) {
            if let FreshWait::Answer(_) = fresh.wait {
                fresh.wait = self.acknowledged_index().map_or(fresh.wait, FreshWait::Applied);
            }
            let reached = match fresh.wait {
                FreshWait::Applied(index) if index <= self.apply_state.applied => Some(index),
                _ => None,
            };
            if reached.is_some() || now >= fresh.until {
                sometimes!(reached.is_none(), ReadWithoutOwner);
                // The copy may be reopened at an earlier position before the read runs.
                self.wait_for_required(reached.unwrap_or(Index::ZERO), fresh.read);
            } else {
                has_waiters |= matches!(fresh.wait, FreshWait::Answer(_));
                self.reads.fresh.push(fresh);
            }
        }
        if let Some(owner) = leader.filter(|_| !self.raft.is_leader()) {
            self.reads.poll.poll(now, owner, has_waiters);
        }
    }

    /// Answers a read. The response to a query on a snapshot goes to the transaction table.
    fn answer_read(&mut self, id: RequestId, end: QueryEnd, response: Response) {
        if self.transactions.awaits_query(id) {
            self.with_transactions(|table, cx| table.on_query(cx, id, (end, response)));
        } else {
            self.respond(id, response);
        }
    }

    /// Fails a request that waits in [`Reads`] and has not reached the engine.
    pub(super) fn fail_read(&mut self, id: RequestId, error: RequestError) {
        self.answer_read(id, QueryEnd::NotRun, error.into());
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
        self.serve_fresh_reads();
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
            if let Some(at) = read.consistency.at_least()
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
            return self.fail_read(id, error);
        }
        let call = match snapshot {
            None => EngineCallKind::Query(id, transaction),
            Some(access) => EngineCallKind::QuerySnapshot(id, access.key(), transaction),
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
        self.fail_read(read.id, RequestError::TokenOfAnotherHistory { at });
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
        let end = result.as_ref().map_or(QueryEnd::Failed, |(at, _)| QueryEnd::At(*at));
        let error = match result {
            // The copy was replaced before the query ran, and the new one has not caught up yet.
            Ok((at, _)) if at.index < index => RequestError::Unavailable(format!(
                "the copy was just replaced and has not applied entry {index} yet"
            )),
            Ok((at, outcome)) => {
                return self.answer_read(id, end, outcome.respond(|rows| Reply::Done { at, rows }));
            }
            Err(fault @ EngineFault::Corrupt(_)) => RequestError::CopyUnusable(fault.to_string()),
            // Not `Unavailable`, on which clients would repeat the read at every other copy.
            Err(fault @ EngineFault::ReaderEnded { .. }) => {
                let message =
                    format!("{fault}. Read in shorter steps, or when there are fewer writes");
                if self.transactions.awaits_query(id) {
                    RequestError::lost(Loss::Aborted(message))
                } else {
                    let kind = SqlErrorKind::Timeout;
                    RequestError::Sql(SqlError { kind, code: 0, message, statement: 0 })
                }
            }
            Err(fault) => RequestError::Unavailable(fault.to_string()),
        };
        self.answer_read(id, end, error.into());
    }

    /// Fails all requests that wait for leadership confirmation.
    pub(super) fn fail_unconfirmed(&mut self, error: &RequestError) {
        let confirming = self.reads.confirming.take().map(|(_, list)| list).unwrap_or_default();
        let request = std::mem::take(&mut self.reads.unconfirmed);
        for request in confirming.into_iter().chain(request) {
            match request {
                UnconfirmedRequest::Read(read) => self.fail_read(read.id, error.clone()),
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
        expired.into_iter().for_each(|id| self.fail_read(id, RequestError::TimedOut));
    }
}
