//! Reads at each level of consistency.
//!
//! A default read sees every acknowledged write, or fails. It relies on the owner's lease. An owner that
//! has none uses Raft's ReadIndex protocol, as it always does for a linearizable read.

use std::collections::{BTreeMap, VecDeque};

use super::api::{EngineCallKind, RequestId};
use super::batch::WriteBatch;
use super::copy::LocalCopy;
use super::environment::{Environment, committed_term, not_owner};
use super::owner_poll::{OwnerPoll, WAIT_MAX};
use super::read_permit::ReadPermit;
use quorate_engine::Fault as EngineFault;
use quorate_engine::feed::{FeedError, FeedQuery};
use quorate_engine::{PrivateOptions, SnapshotKey, Work};
use quorate_raft::Raft;
use quorate_raft::ids::{Index, LinkId, NodeId};
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_sql::{
    Consistency, Loss, Outcome, Position, Reply, RequestError, Response, SqlError, SqlErrorKind,
};

/// A query for the copy's readers.
#[derive(Clone, Debug)]
pub(super) struct Read {
    pub id: RequestId,
    pub transaction: Work,
    pub consistency: Consistency,
    pub snapshot: Option<SnapshotAccess>,
    pub deadline: Time,
}

/// How a [`Read`] uses a snapshot.
#[derive(Clone, Debug)]
pub(super) enum SnapshotAccess {
    /// Keep the state that the read sees, under this unused key.
    Open(SnapshotKey),
    /// Read from an open snapshot. The read's consistency is ignored.
    Existing(SnapshotKey),
    /// Run a step in a workspace. See [`Reads::wait_for`].
    Workspace(SnapshotKey, Box<PrivateOptions>),
}

impl SnapshotAccess {
    pub(super) fn key(&self) -> SnapshotKey {
        let (Self::Open(key) | Self::Existing(key) | Self::Workspace(key, _)) = self;
        *key
    }
}

/// How far a [`Read`] got.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum QueryEnd {
    /// It never reached the engine.
    NotRun,
    /// The engine failed while it ran the query.
    Failed,
    /// It ran on the state at this position.
    At(Position),
}

/// A read that waits for more than its token requires. At `until`, a default read goes to the owner.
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
    /// For the copy to commit an entry beyond this index.
    Beyond(Index),
}

/// A request that waits for a quorum to confirm this replica's leadership.
#[derive(Debug)]
enum UnconfirmedRequest {
    Read(Box<Read>),
    /// A batch that changed nothing. It needs no entry, only proof that it saw the latest state.
    Batch(WriteBatch),
    /// A follower's query: its link and its number.
    OwnerQuery(LinkId, u64),
    /// A request of a transaction, which runs meanwhile. See [`super::held_replies`].
    Held(RequestId),
}

/// The shard state that reads borrow.
pub(super) struct ReadContext<'a> {
    pub raft: &'a mut Raft,
    pub env: &'a Environment,
    pub copy: &'a LocalCopy,
}

/// An action that the shard performs for its reads, in order.
#[derive(Debug)]
pub(super) enum ReadAction {
    /// Submit a query to the engine.
    Call(EngineCallKind),
    /// Answer a request. The response to a query on a snapshot goes to the transaction table.
    Answer(RequestId, QueryEnd, Response),
    /// Reply to each request in the batch with its outcome.
    Acknowledge(WriteBatch),
    /// Stop holding the reply to a request. The flag says whether this replica was still the leader.
    Release(RequestId, bool),
}

/// The reads that a copy has accepted and not answered yet.
#[derive(Debug, Default)]
pub(super) struct Reads {
    /// Waiting for the next ReadIndex round.
    unconfirmed: Vec<UnconfirmedRequest>,
    /// The ReadIndex round in flight: its token and its requests.
    confirming: Option<(u64, Vec<UnconfirmedRequest>)>,
    last_token: u64,
    /// Reads that wait for the copy to apply an index.
    waiting: BTreeMap<(Index, RequestId), Read>,
    /// Reads that wait for what the owner has acknowledged, or for a change.
    fresh: Vec<FreshRead>,
    poll: OwnerPoll,
    owner_answers: VecDeque<(LinkId, u64, Index)>,
    /// The highest index that the copy failed to apply in time for a default read. Until it gets
    /// there, further reads do not wait for it.
    overdue: Index,
    /// Queries submitted to the engine, in execution order, with the minimum index each must see.
    running: VecDeque<(RequestId, Index)>,
    /// The last entry that this node acknowledged to a client. It may not be applied yet, so local
    /// reads wait for it.
    last_acknowledged: Index,
    /// Until this time, applications may be waiting for a commit to reach a follower's file.
    local_reads_until: Time,
    actions: VecDeque<ReadAction>,
}

impl Reads {
    pub(super) fn has_pending(&self) -> bool {
        self.confirming.is_some() || self.count() > 0
    }

    pub(super) fn expect_local_reads(&mut self, until: Time) {
        self.local_reads_until = until;
    }

    pub(super) fn expects_local_reads(&self, now: Time) -> bool {
        now < self.local_reads_until
    }

    pub(super) fn next_action(&mut self) -> Option<ReadAction> {
        self.actions.pop_front()
    }

    /// The queries that have been submitted to the engine.
    pub(super) fn running(&self) -> impl Iterator<Item = RequestId> {
        self.running.iter().map(|(id, _)| *id)
    }

    fn count(&self) -> usize {
        let confirming = self.confirming.as_ref().map_or(0, |(_, list)| list.len());
        self.unconfirmed.len() + confirming + self.waiting.len() + self.fresh.len()
    }

    pub(super) fn queue_read(&mut self, cx: &mut ReadContext, read: Read) {
        let linearizable = !read.consistency.can_use_any_copy();
        let has_snapshot = matches!(read.snapshot, Some(SnapshotAccess::Existing(_)));
        if linearizable && !cx.raft.is_leader() {
            self.fail_read(read.id, not_owner(cx.raft));
        } else if !linearizable && !has_snapshot && !cx.env.policy.online {
            let reason = "the local copy is not online yet".to_owned();
            self.fail_read(read.id, RequestError::Unavailable(reason));
        } else if self.count() >= cx.env.limits.queue_max {
            self.fail_read(read.id, RequestError::Busy);
        } else if has_snapshot {
            self.wait_for(Index::ZERO, read);
        } else if linearizable {
            self.unconfirmed.push(UnconfirmedRequest::Read(Box::new(read)));
        } else if matches!(read.consistency, Consistency::Local | Consistency::AtLeast(_)) {
            self.wait_for(self.required_index(&read), read);
        } else {
            let acknowledged = self.fresh_index(cx.env.now, cx.raft, cx.copy);
            let (wait, until) = match (read.consistency, acknowledged) {
                (Consistency::After(index), _) => (FreshWait::Beyond(index), cx.env.now + WAIT_MAX),
                (_, Some(index)) => (FreshWait::Applied(index), cx.env.now + WAIT_MAX),
                (_, None) => {
                    let (query, until) = self.poll.register(cx.env.now);
                    (FreshWait::Answer(query), until)
                }
            };
            // Leave half of the remaining time to run the read.
            let until = until.min(cx.env.now + read.deadline.since(cx.env.now) / 2);
            self.fresh.push(FreshRead { read, wait, until });
        }
    }

    /// The index that covers the token of `read`, and what this node has acknowledged.
    fn required_index(&self, read: &Read) -> Index {
        read.consistency.at_least().map_or(Index::ZERO, |at| at.index).max(self.last_acknowledged)
    }

    /// Records that this node has acknowledged the write at `index` to a client.
    pub(super) fn record_acknowledged(&mut self, index: Index) {
        self.last_acknowledged = self.last_acknowledged.max(index);
    }

    /// If this replica leads, an index that covers every write acknowledged so far.
    pub(super) fn acknowledged_index(&self, raft: &Raft, copy: &LocalCopy) -> Option<Index> {
        // A new leader knows only that earlier owners acknowledged nothing beyond its log.
        raft.is_leader().then(|| match raft.term_at(copy.applied()) {
            Some(term) if term == raft.term() => copy.position().index.max(self.last_acknowledged),
            _ => raft.last_index(),
        })
    }

    /// The index that a default read must see, if this replica can tell. Without a lease it cannot: a
    /// successor may have acknowledged writes before this replica hears of its election.
    pub(super) fn fresh_index(&self, now: Time, raft: &Raft, copy: &LocalCopy) -> Option<Index> {
        if now < raft.lease_end() { self.acknowledged_index(raft, copy) } else { None }
    }

    /// Whether this replica leads, and its copy is usable and has every acknowledged write.
    pub(super) fn is_current(&self, raft: &Raft, copy: &LocalCopy) -> bool {
        self.is_readable(copy)
            && self.acknowledged_index(raft, copy).is_some_and(|index| index <= copy.applied())
    }

    fn is_readable(&self, copy: &LocalCopy) -> bool {
        copy.is_open() && !copy.is_disputed() && copy.applied() >= self.last_acknowledged
    }

    /// The current permit to read the copy, unless every read has to wait or fail.
    pub(super) fn permit(&self, raft: &Raft, copy: &LocalCopy) -> Option<ReadPermit> {
        let (position, is_current) = (copy.position(), self.is_current(raft, copy));
        self.is_readable(copy).then(|| ReadPermit {
            epoch: copy.epoch(),
            position,
            term_start: raft.term_start(position.index),
            lease_end: is_current.then(|| raft.lease_end()),
            shared_lease: None,
            table: None,
        })
    }

    /// The next query for the owner's [`Self::fresh_index`]: its recipient and its number.
    pub(super) fn next_owner_query(&mut self) -> Option<(NodeId, u64)> {
        self.poll.take_query()
    }

    /// Handles the owner's answer to the query with this `number`.
    pub(super) fn on_owner_answer(&mut self, number: u64, index: Index) {
        if self.poll.on_answer(number) {
            for fresh in &mut self.fresh {
                if matches!(fresh.wait, FreshWait::Answer(needed) if needed <= number) {
                    fresh.wait = FreshWait::Applied(index);
                }
            }
        }
    }

    /// Releases the default reads that have caught up, redirects those that have waited long enough,
    /// and asks the owner on behalf of the others.
    fn serve_fresh_reads(&mut self, cx: &mut ReadContext) {
        let (now, applied) = (cx.env.now, cx.copy.applied());
        self.poll.observe(now, cx.raft.leader(), cx.raft.commit());
        let remote_owner = if cx.raft.is_leader() { None } else { cx.raft.leader() };
        let mut has_waiters = false;
        for mut fresh in std::mem::take(&mut self.fresh) {
            if let FreshWait::Answer(_) = fresh.wait {
                if let Some(index) = self.fresh_index(now, cx.raft, cx.copy) {
                    fresh.wait = FreshWait::Applied(index);
                } else if cx.raft.is_leader() {
                    sometimes!(ReadWithoutLease);
                    self.unconfirmed.push(UnconfirmedRequest::Read(Box::new(fresh.read)));
                    continue;
                }
            }
            let mut is_late = now >= fresh.until;
            let reached = match fresh.wait {
                FreshWait::Applied(index) if index <= applied => Some(index),
                FreshWait::Applied(index) => {
                    if is_late {
                        self.overdue = self.overdue.max(index);
                    }
                    is_late |= applied < self.overdue && remote_owner.is_some();
                    None
                }
                FreshWait::Beyond(index) if index < cx.copy.position().index => Some(index),
                FreshWait::Beyond(_) => is_late.then_some(Index::ZERO),
                FreshWait::Answer(_) => None,
            };
            if let Some(index) = reached {
                // The copy may be reopened at an earlier position before the read runs.
                self.wait_for(index.max(self.required_index(&fresh.read)), fresh.read);
            } else if !is_late || cx.raft.is_leader() {
                // No other copy is known to be further than a leader's.
                has_waiters |= matches!(fresh.wait, FreshWait::Answer(_));
                self.fresh.push(fresh);
            } else {
                // Without an owner, the router looks for one, and reports a lost quorum.
                sometimes!(ReadSentToOwner);
                self.fail_read(fresh.read.id, not_owner(cx.raft));
            }
        }
        if let Some(owner) = remote_owner {
            self.poll.poll(now, owner, has_waiters);
        }
    }

    fn answer_read(&mut self, id: RequestId, end: QueryEnd, response: Response) {
        self.actions.push_back(ReadAction::Answer(id, end, response));
    }

    /// Fails a request that waits in [`Reads`] and has not reached the engine.
    fn fail_read(&mut self, id: RequestId, error: RequestError) {
        self.answer_read(id, QueryEnd::NotRun, error.into());
    }

    /// Whether the engine is currently running this read, as opposed to an earlier one.
    pub(super) fn is_reading(&self, id: RequestId) -> bool {
        self.running.front().is_some_and(|(first, _)| *first == id)
    }

    /// Runs a read as soon as the copy has applied `index`, whatever its consistency.
    pub(super) fn wait_for(&mut self, index: Index, read: Read) {
        self.waiting.insert((index, read.id), read);
    }

    /// Fails a read that waits for the copy or for a reader, because its result is not needed.
    pub(super) fn withdraw(&mut self, id: RequestId) {
        if self.waiting.extract_if(.., |(_, waiting), _| *waiting == id).next().is_some() {
            self.fail_read(id, RequestError::TimedOut);
        }
    }

    /// Queues a batch without changes. It is answered once a quorum confirms that this replica was
    /// still the leader when the batch ran.
    pub(super) fn confirm_leadership_for(&mut self, batch: WriteBatch) {
        self.unconfirmed.push(UnconfirmedRequest::Batch(batch));
    }

    /// Asks a quorum whether this replica still led when the request with this `id` arrived.
    pub(super) fn confirm_request(&mut self, id: RequestId) {
        self.unconfirmed.push(UnconfirmedRequest::Held(id));
    }

    /// Queues a follower's query. If there is no room, the follower repeats it.
    pub(super) fn confirm_owner_query(&mut self, cx: &ReadContext, link: LinkId, number: u64) {
        if cx.raft.is_leader() && self.count() < cx.env.limits.queue_max {
            self.unconfirmed.push(UnconfirmedRequest::OwnerQuery(link, number));
        }
    }

    pub(super) fn next_owner_answer(&mut self) -> Option<(LinkId, u64, Index)> {
        self.owner_answers.pop_front()
    }

    pub(super) fn serve_reads(&mut self, cx: &mut ReadContext) {
        self.serve_fresh_reads(cx);
        self.take_confirmed(cx);
        if self.confirming.is_none() && !self.unconfirmed.is_empty() {
            self.last_token += 1;
            let token = self.last_token;
            // Fails until the leader has committed an entry in its term; retried on the next call.
            if cx.raft.read(cx.env.now, token).is_ok() {
                self.confirming = Some((token, std::mem::take(&mut self.unconfirmed)));
                // A single voter confirms its own leadership immediately.
                self.take_confirmed(cx);
            }
        }
        self.run_reads(cx);
    }

    /// Advances the requests whose ReadIndex round has completed.
    fn take_confirmed(&mut self, cx: &mut ReadContext) {
        while let Some((token, index)) = cx.raft.take_read() {
            let Some((_, confirmed)) =
                self.confirming.take_if(|(confirming, _)| *confirming == token)
            else {
                continue;
            };
            for request in confirmed {
                match request {
                    // Leadership is confirmed, so this log contains every committed entry.
                    UnconfirmedRequest::Read(read) => match read.consistency {
                        Consistency::LinearizableAtLeast(at)
                            if !self.log_may_contain(cx.raft, at) =>
                        {
                            self.fail_stale(&read, at)
                        }
                        // The token's entry may be uncommitted: it came from an owner that does not
                        // wait for the commit, or from another history whose position happens to
                        // match.
                        Consistency::LinearizableAtLeast(at) => {
                            self.wait_for(index.max(at.index), *read)
                        }
                        _ => self.wait_for(index.max(self.required_index(&read)), *read),
                    },
                    UnconfirmedRequest::Batch(batch) => {
                        self.actions.push_back(ReadAction::Acknowledge(batch))
                    }
                    UnconfirmedRequest::OwnerQuery(link, number) => {
                        self.owner_answers.push_back((link, number, index))
                    }
                    UnconfirmedRequest::Held(id) => {
                        self.actions.push_back(ReadAction::Release(id, true))
                    }
                }
            }
        }
    }

    fn run_reads(&mut self, cx: &mut ReadContext) {
        // A replacement can take hours. An owner's reads first wait for the shard to move.
        if !cx.raft.is_leader()
            && let Some(fault) = cx.copy.broken()
        {
            return self.fail_waiting(&RequestError::CopyUnusable(fault.to_string()));
        }
        while cx.copy.is_open() && self.running.len() < cx.env.limits.queries_max {
            let applied = cx.copy.applied();
            let first = self.waiting.first_entry().filter(|e| e.key().0 <= applied);
            let Some(read) = first.map(|entry| entry.remove()) else { return };
            // The copy may be ahead of the log, so only a conflicting entry proves the token stale.
            if let Some(at) = read.consistency.at_least()
                && committed_term(cx.raft, at.index).is_some_and(|term| term != at.term)
            {
                self.fail_stale(&read, at);
                continue;
            }
            self.start_query(cx, read);
        }
    }

    fn start_query(&mut self, cx: &mut ReadContext, read: Read) {
        let Read { id, transaction, consistency, snapshot, .. } = read;
        if let Some(error) = cx.copy.dispute_error() {
            return self.fail_read(id, error);
        }
        let is_feed_on = cx.env.policy.feed.as_ref().is_some_and(|feed| feed.settings.is_some());
        let is_poll = matches!(transaction.feed_query(), Some(FeedQuery::Page(_)));
        if !is_feed_on && !consistency.can_use_any_copy() && is_poll {
            return self.fail_read(id, FeedError::off());
        }
        let at_least = match snapshot {
            Some(SnapshotAccess::Existing(_) | SnapshotAccess::Workspace(..)) => Index::ZERO,
            Some(SnapshotAccess::Open(_)) | None => cx.copy.position().index,
        };
        let time_ms = cx.env.limits.statement_time_ms(&cx.env.policy);
        let call = match snapshot {
            None => EngineCallKind::Query(id, transaction, time_ms),
            Some(SnapshotAccess::Workspace(key, options)) => {
                EngineCallKind::PrivateStep(id, key, transaction, options)
            }
            Some(access) => EngineCallKind::QuerySnapshot(id, access.key(), transaction, time_ms),
        };
        self.running.push_back((id, at_least));
        self.actions.push_back(ReadAction::Call(call));
    }

    /// Whether the leader's log may contain the entry. Compacted entries are assumed to match.
    fn log_may_contain(&self, raft: &Raft, at: Position) -> bool {
        at.index < raft.snapshot().index || raft.term_at(at.index) == Some(at.term)
    }

    fn fail_stale(&mut self, read: &Read, at: Position) {
        self.fail_read(read.id, RequestError::TokenOfAnotherHistory { at });
    }

    /// Records that the engine has answered a query. Returns the index that it had to see.
    pub(super) fn finish_query(&mut self, id: RequestId) -> Option<Index> {
        let slot = self.running.iter().position(|(running, _)| *running == id)?;
        self.running.remove(slot).map(|(_, index)| index)
    }

    /// Handles the result of a query. `in_transaction` says whether it ran for a transaction.
    pub(super) fn on_queried(
        &mut self,
        id: RequestId,
        in_transaction: bool,
        result: Result<(Position, Outcome), EngineFault>,
    ) {
        let Some(index) = self.finish_query(id) else { return };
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
                if in_transaction {
                    RequestError::lost(Loss::Aborted(message))
                } else {
                    let kind = SqlErrorKind::Timeout;
                    RequestError::Sql(SqlError::new(kind, 0, message))
                }
            }
            Err(fault) => RequestError::Unavailable(fault.to_string()),
        };
        self.answer_read(id, end, error.into());
    }

    /// Fails the reads that wait for the copy.
    pub(super) fn fail_waiting(&mut self, error: &RequestError) {
        let fresh = std::mem::take(&mut self.fresh).into_iter().map(|fresh| fresh.read.id);
        for id in std::mem::take(&mut self.waiting).into_keys().map(|(_, id)| id).chain(fresh) {
            self.fail_read(id, error.clone());
        }
    }

    /// Fails the requests that only the owner serves, unless they have reached the engine.
    pub(super) fn fail_linearizable(&mut self, error: &RequestError) {
        let needs_owner = |_: &_, read: &mut Read| !read.consistency.can_use_any_copy();
        for (_, read) in Vec::from_iter(self.waiting.extract_if(.., needs_owner)) {
            self.fail_read(read.id, error.clone());
        }
        let confirming = self.confirming.take().map(|(_, list)| list).unwrap_or_default();
        let request = std::mem::take(&mut self.unconfirmed);
        for request in confirming.into_iter().chain(request) {
            match request {
                UnconfirmedRequest::Read(read) => self.fail_read(read.id, error.clone()),
                UnconfirmedRequest::Batch(batch) => {
                    batch.results.iter().for_each(|write| self.fail_read(write.id, error.clone()));
                }
                UnconfirmedRequest::OwnerQuery(..) => {}
                UnconfirmedRequest::Held(id) => {
                    self.actions.push_back(ReadAction::Release(id, false))
                }
            }
        }
    }

    pub(super) fn expire_reads(&mut self, env: &Environment) {
        let now = env.now;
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
            // A leader that no quorum confirms soon steps down.
            UnconfirmedRequest::OwnerQuery(..) | UnconfirmedRequest::Held(_) => true,
        };
        self.unconfirmed.retain_mut(&mut keep_request);
        if let Some((_, confirming)) = &mut self.confirming {
            confirming.retain_mut(&mut keep_request);
        }
        self.waiting.retain(|_, read| keep(read.id, read.deadline));
        self.fresh.retain(|fresh| keep(fresh.read.id, fresh.read.deadline));
        expired.into_iter().for_each(|id| self.fail_read(id, RequestError::TimedOut));
    }
}
