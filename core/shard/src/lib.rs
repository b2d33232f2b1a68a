//! Runs one copy of one shard, a Raft replica and its SQL engine, without knowing other shards or the
//! node's links.
//!
//! The Raft leader owns the shard and is the only node that runs write transactions. (While a
//! static owner is unreachable, another leader acts as a caretaker and rejects inserts.) The owner
//! runs writes in batches, inside one open SQLite transaction. The effects of a batch become a log
//! entry. When Raft commits that entry, the owner commits the SQLite transaction and replies. Other
//! copies apply the entries. Invariants:
//!
//! * A transaction runs only on a copy that has applied every entry in its log, including one from
//!   the owner's current term.
//! * An open SQLite transaction belongs to one entry of one term. It is rolled back if the term
//!   changes or a different entry takes that index.
//! * No request in a batch is answered before its entry is committed, not even an error or a read.
//! * A transaction that exceeds one entry is sent as a run of chunks. Its commit entry counts as
//!   the batch's entry.
//! * Any engine call may fail. The copy is then reopened and resumes from its stored position.
//!
//! [`Shard`] routes inputs to its components, and passes on what one of them returns for another.
//! Each component keeps its state private, and borrows only the parts named in its signatures.
//!
//! | Component | State |
//! |---|---|
//! | [`LocalCopy`] | The file: engine calls, applied entries and sessions, failures, repair |
//! | `Writer` | The owner's writes, from the queue to the reply |
//! | `Transactions` | Interactive transactions, and the lock table |
//! | `Grace` | A new owner's wait for the replays of transactions |
//! | `Reads` | Reads, and the confirmation of leadership |
//! | `HeldReplies` | The results of transactions that wait for that confirmation |
//! | `Handover` | Leadership transfers and write pauses |
//! | `LogRetention` | Compaction points and holds |
//! | `Progress` | Probes of long-running requests |
#![forbid(unsafe_code)]

pub mod activity;
mod api;
mod batch;
mod compaction;
mod copy;
mod direct_read;
mod direct_step;
mod disks;
mod entry;
mod environment;
mod handover;
mod held_replies;
mod identity;
mod local_permit;
mod log_decoder;
mod owner_poll;
mod progress;
mod read_permit;
mod reads;
mod session;
mod stamp;
#[cfg(test)]
mod tests;
mod transactions;
mod types;
mod writer;

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::activity::ActivityState;
use api::WriteOutcome;
use batch::WriteBatch;
pub use compaction::BacklogLimits;
use compaction::LogRetention;
use copy::{ApplyGroup, ApplyStep, CopyContext, PendingEngineCall};
use direct_step::OwnTable;
use environment::{Environment, not_owner, write_quorum_error};
use handover::Handover;
use held_replies::HeldReplies;
use progress::{Progress, ProgressContext};
use quorate_capacity::space::{Disks, Urgency};
use quorate_engine::{Fault, Pace};
use quorate_raft::ids::{Generation, Index, LinkId, NodeId, Term};
use quorate_raft::marks::sometimes;
use quorate_raft::storage::{CopyTrust, StorageOp};
use quorate_raft::time::Time;
use quorate_raft::{
    Body, ChangeError, Entry, LogRead, Membership, MembershipChange, Message, ProposeError, Raft,
    ReadId, Snapshot, Ticket, UnreadableEntry,
};
use quorate_recovery::ReplicaReport;
use quorate_sql::{
    Failover, Home, Loss, Op, Position, Reply, RequestError, Response, ShardId, TransactionId,
    TransactionKey,
};
use reads::{Read, ReadAction, ReadContext, Reads};
use transactions::{Action, Conditions, Grace, TransactionContext, Transactions};
use writer::{UPKEEP_REQUEST, Writer, WriterAction, WriterContext};

pub use api::{
    CopyHash, EngineCall, EngineCallKind, EngineResponse, RequestId, ShardLimits, ShardPolicy,
    ShardRequest, StaticOwner, Supervision,
};
pub use copy::{LocalCopy, RestoreInstall};
pub use direct_read::DirectRead;
pub use direct_step::{DirectStep, LentTable};
pub use entry::{
    Author, authors, commit_time, effects, effects_entry, is_chunk, is_mark, labeled_entry,
    records, restore_entry, restored_stage,
};
pub use identity::CopyIdentity;
pub use local_permit::{LocalPermit, Watermark};
pub use log_decoder::{DecodedEntry, LogAction, LogDecoder, UndecodableEntry};
pub use progress::PROGRESS_GRACE;
pub use read_permit::ReadPermit;
pub use read_permit::SharedLease;
pub use session::{CachedResponse, Session};
pub use stamp::{Stamp, micros};
pub use transactions::TransactionCounters;
pub use transactions::{OpenTransaction, SnapshotShares, too_many_snapshots};
pub use types::shard_id;
pub use types::{
    Ballot, ComparisonCause, EqualCopies, ExecutedRequest, HashResult, HashUnavailable, Obstacle,
    SessionRecords, StageId, TrustReport, Upload, Verdict, VerifyMark, VerifyStep,
};
pub use writer::{RestoreState, WriteWait};

/// How often pending requests are checked for expired deadlines.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(50);

/// Whether an owner that has wanted to give up its shard `since` this time has work to finish first, and
/// is able to.
fn delays_handover(
    (raft, env, copy): (&Raft, &Environment, &LocalCopy),
    writer: &Writer,
    transactions: &Transactions,
    since: Time,
) -> bool {
    let limit = match env.policy.is_impaired {
        true => env.limits.writer_patience(),
        false => env.limits.interactive_idle_timeout,
    };
    let is_busy = transactions.delays_handover(env.now, since, limit)
        || writer.is_sending()
        || writer.is_space_unsettled(raft, env)
        || writer.blocks_transfer();
    is_busy && !(env.policy.is_impaired && copy.is_stalled(env.now))
}

/// One node's copy of one shard.
#[derive(Debug)]
pub struct Shard {
    raft: Raft,
    env: Environment,
    copy: LocalCopy,
    writer: Writer,
    transactions: OwnTable,
    grace: Grace,
    reads: Reads,
    held: HeldReplies,
    handover: Handover,
    retention: LogRetention,
    progress: Progress,
    replies: VecDeque<(RequestId, Response)>,
    next_expiry_check: Option<Time>,
    is_idle: bool,
}

impl Shard {
    /// Creates the shard from its Raft replica and the stored record of its `copy`. If the copy
    /// has an identity record, it must match `identity`. The call to open the engine is queued
    /// immediately.
    #[must_use]
    pub fn new(
        raft: Raft,
        (copy, identity): (Option<(Generation, CopyTrust)>, Option<CopyIdentity>),
        limits: ShardLimits,
        now: Time,
    ) -> Self {
        let mut shard = Self::new_idle(raft, (copy, identity), limits, now);
        shard.wake(now, |_| now);
        shard
    }

    /// The same, but the shard does nothing until [`Shard::wake`].
    pub fn new_idle(
        raft: Raft,
        (copy, identity): (Option<(Generation, CopyTrust)>, Option<CopyIdentity>),
        limits: ShardLimits,
        now: Time,
    ) -> Self {
        let env = Environment::new(limits, now);
        Self {
            copy: LocalCopy::new(&env, copy, identity),
            writer: Writer::default(),
            transactions: OwnTable::new(),
            grace: Grace::default(),
            reads: Reads::default(),
            held: HeldReplies::default(),
            handover: Handover::new(now),
            retention: LogRetention::new(&raft, now),
            progress: Progress::default(),
            replies: VecDeque::new(),
            next_expiry_check: None,
            is_idle: true,
            raft,
            env,
        }
    }

    /// The shard's Raft replica.
    #[must_use]
    pub fn log(&self) -> &Raft {
        &self.raft
    }

    /// The state of the shard's SQLite file.
    #[must_use]
    pub fn copy(&self) -> &LocalCopy {
        &self.copy
    }

    /// Whether the copy is open.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.copy.is_open()
    }

    /// The generation of the live copy, or `None` before the first copy is created.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.copy.generation()
    }

    /// The last entry with content that the engine has committed in the copy.
    #[must_use]
    pub fn position(&self) -> Position {
        self.copy.position()
    }

    /// The index up to which every entry is applied.
    #[must_use]
    pub fn applied(&self) -> Index {
        self.copy.applied()
    }

    /// The fault that makes the copy unusable until it is replaced, if any.
    #[must_use]
    pub fn broken(&self) -> Option<&Fault> {
        self.copy.broken()
    }

    /// The fault with which writes have been failing for at least the grace period, although the
    /// copy can be opened. A full disk is the typical cause.
    #[must_use]
    pub fn write_fault(&self) -> Option<&Fault> {
        self.copy.write_fault(&self.env)
    }

    /// Describes why the copy cannot make progress, or returns `None` if it can.
    #[must_use]
    pub fn blocked_reason(&self) -> Option<String> {
        self.copy.blocked_reason(&self.raft, &self.env)
    }

    /// Whether the configuration marks the copy as `ONLINE`.
    #[must_use]
    pub fn is_online(&self) -> bool {
        self.env.policy.online
    }

    /// The shard's current rules.
    pub fn policy(&self) -> &ShardPolicy {
        &self.env.policy
    }

    /// Updates the shard's policy after a configuration change.
    pub fn set_policy(&mut self, now: Time, policy: ShardPolicy) {
        self.env.now = now;
        if policy.static_owner.is_some() && self.env.policy.static_owner.is_none() {
            self.handover.end_backoff(now);
        }
        self.env.policy = Arc::new(policy);
        self.raft.set_local_log_count(self.env.policy.local_shard_count);
        self.raft.enable_leases(self.env.policy.has_leases);
        self.drive();
    }

    /// Whether `policy` may give an idle shard work. The health of the servers and the number of shards
    /// change for all shards at once, often under overload. They wake only an owner that should hand over.
    pub fn must_act_on(&self, policy: &ShardPolicy) -> bool {
        let ShardPolicy { preferred, is_impaired, local_shard_count, .. } = *self.env.policy;
        self.raft.is_leader() && policy.preferred != preferred
            || ShardPolicy { preferred, is_impaired, local_shard_count, ..policy.clone() }
                != *self.env.policy
    }

    /// Handles an expired timer.
    pub fn tick(&mut self, now: Time) {
        self.env.now = now;
        if now >= self.raft.next_timeout() {
            self.raft.tick(now);
        }
        self.drive();
    }

    /// When [`Shard::tick`] must be called next.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        let deadlines = [self.copy.reopens_at(), self.next_deadline()];
        deadlines.into_iter().flatten().fold(self.raft.next_timeout(), Time::min)
    }

    /// The earliest deadline of a request or transaction.
    fn next_deadline(&self) -> Option<Time> {
        let deadlines = [
            self.next_expiry_check,
            self.copy.delay_deadline(&self.env),
            self.writer.delay_deadline(&self.env, &self.transactions),
            self.transactions.next_deadline(),
            self.grace.next_deadline(),
            self.progress.next_probe(),
        ];
        deadlines.into_iter().flatten().min()
    }

    // Requests

    /// Runs a request. [`Shard::next_response`] returns its response by its deadline, unless it is
    /// making progress. A read-only transaction begins with [`Shard::begin_read_only`] instead.
    pub fn request(&mut self, now: Time, request: ShardRequest) {
        self.env.now = now;
        if self.raft.is_leader() {
            let is_unannounced = self.grace.on_request(now, &mut self.raft, &request);
            if (is_unannounced || now >= self.raft.lease_end()) && self.held.add(&request) {
                self.reads.confirm_request(request.id);
            }
        }
        self.route(request);
        self.drive();
    }

    fn route(&mut self, request: ShardRequest) {
        if !request.op.is_read_only() {
            self.writer.note_arrival(self.env.now, &self.transactions);
        }
        match request.op {
            Op::Read(consistency) | Op::ReadFeed(consistency, _) => {
                let ShardRequest { id, transaction, deadline, .. } = request;
                let read = Read { id, transaction, consistency, snapshot: None, deadline };
                self.with_reads(|reads, cx| reads.queue_read(cx, read));
            }
            Op::Write | Op::IdempotentWrite(_) | Op::Lookup(_) | Op::OpenSession => {
                if let Some(write) =
                    self.with_transactions(|table, cx| table.offer_write(cx, request))
                {
                    self.with_writer(|writer, cx| writer.enqueue_write(cx, write));
                }
            }
            Op::Step(id, _) | Op::Commit(id, ..) | Op::Rollback(id) | Op::KeepAlive(id) => {
                self.continue_transaction(id, request);
            }
            Op::Abandon(key) => self.abandon_transaction(request.id, key),
            Op::Disconnected if !self.raft.is_leader() => {
                self.fail(request.id, not_owner(&self.raft))
            }
            Op::Disconnected => {
                self.transactions.on_disconnected(self.env.now, request.transaction.connection);
                self.respond(request.id, Reply::EMPTY.into());
            }
            Op::Begin(..) | Op::Resume(_) if !request.op.is_read_only() => {
                self.queue_begin(request)
            }
            Op::Begin(..) | Op::Resume(_) | Op::Spool(_) => {
                unreachable!("the router serves spools and numbers read-only transactions")
            }
        }
    }

    /// Begins or resumes a read-only transaction. Its id gets the random `number`.
    pub fn begin_read_only(
        &mut self,
        now: Time,
        request: ShardRequest,
        (shard, number): (ShardId, u64),
    ) {
        self.env.now = now;
        let (home, user) = (Home::Holder(self.raft.node()), request.transaction.user());
        let id = TransactionId { shard, home, number, user };
        self.with_transactions(|table, cx| table.begin_read_only(cx, id, request));
        self.drive();
    }

    /// Rolls back a transaction whose [`Reply::Began`] could not be delivered.
    pub fn discard_unclaimed(&mut self, now: Time, id: TransactionId) {
        self.env.now = now;
        self.with_transactions(|table, cx| table.discard_unclaimed(cx, id));
        self.drive();
    }

    /// Interrupts a running request, or removes a write from its queue. Commits are never interrupted.
    pub fn cancel(&mut self, now: Time, id: RequestId) {
        self.env.now = now;
        if self.reads.running().any(|running| running == id) {
            self.copy.call(EngineCallKind::Supervise(Supervision::InterruptQuery(id)));
        } else if self.transactions.locked_request() == Some(id) {
            self.abort_locked(Loss::aborted("its client stopped waiting for a statement"));
        } else {
            self.with_transactions(|table, _| table.cancel(id));
            self.with_writer(|writer, cx| writer.cancel(cx, id));
        }
        self.interrupt_abandoned_call();
        self.drive();
    }

    /// Describes the transactions that are open on this copy.
    pub fn transactions(&self) -> impl Iterator<Item = OpenTransaction<'_>> {
        self.transactions.describe()
    }

    /// Rolls back a transaction, if it is open. Its client receives the `reason`.
    pub fn abort_transaction(&mut self, now: Time, id: TransactionId, reason: &str) {
        self.env.now = now;
        let query = self.transactions.query_of(id).filter(|query| self.is_executing(*query));
        if let Some(query) = query {
            self.copy.call(EngineCallKind::Supervise(Supervision::InterruptQuery(query)));
        }
        self.with_transactions(|table, cx| table.abort(cx, id, reason));
        self.interrupt_abandoned_call();
        self.drive();
    }

    /// Interrupts the engine's writer without waiting for the next probe, if no one needs its result.
    fn interrupt_abandoned_call(&mut self) {
        if self.writer.is_running_abandoned_call(&self.copy, &self.transactions) {
            self.copy.call(EngineCallKind::Supervise(Supervision::InterruptWriter));
        }
    }

    /// Whether the engine still has a query, a step or a failed write with this id.
    pub fn is_executing(&self, id: RequestId) -> bool {
        let is_step = |call: &PendingEngineCall| matches!(call, PendingEngineCall::Step(_, step) if *step == id);
        self.reads.running().any(|query| query == id)
            || self.copy.pending_calls().iter().any(is_step)
            || self.writer.is_executing_failed(id)
    }

    /// The [`OpenTransaction::number`] of the transaction for which a reader has this request.
    pub fn transaction_number(&self, id: RequestId) -> Option<u64> {
        self.transactions.number_of_query(id)
    }

    /// The requests that a reader or the writer has, each with its state and whether it holds the
    /// write lock.
    pub fn request_states(&self) -> impl Iterator<Item = (RequestId, (ActivityState, bool))> {
        let reads = self.reads.running().map(|id| (id, (ActivityState::Running, false)));
        let waiting =
            self.transactions.waiting_requests().map(|id| (id, (ActivityState::Blocked, false)));
        reads.chain(waiting).chain(self.writer.request_states())
    }

    /// The next response to a request.
    pub fn next_response(&mut self) -> Option<(RequestId, Response)> {
        self.replies.pop_front()
    }

    /// The next request that has made progress. Its requester extends its deadline by
    /// [`PROGRESS_GRACE`], or calls [`Shard::cancel`].
    pub fn next_progress(&mut self) -> Option<RequestId> {
        self.progress.next_progress()
    }

    /// Whether the engine is currently running this read, as opposed to an earlier one.
    #[must_use]
    pub fn is_reading(&self, id: RequestId) -> bool {
        self.reads.is_reading(id)
    }

    /// If this replica leads and has a lease, an index that covers every write acknowledged so far.
    #[must_use]
    pub fn acknowledged_index(&self, now: Time) -> Option<Index> {
        self.reads.fresh_index(now, &self.raft, &self.copy)
    }

    /// Answers a follower's query once a quorum has confirmed this leader, because it has no lease.
    pub fn confirm_owner_query(&mut self, now: Time, link: LinkId, number: u64) {
        self.env.now = now;
        self.with_reads(|reads, cx| reads.confirm_owner_query(cx, link, number));
        self.drive();
    }

    /// The next such answer: its link, the number of its query, and the index.
    pub fn next_owner_answer(&mut self) -> Option<(LinkId, u64, Index)> {
        self.reads.next_owner_answer()
    }

    /// The permit to read the copy directly, if it has every write that this node has acknowledged.
    pub fn read_permit(&self) -> Option<ReadPermit> {
        let permit = self.is_online().then(|| self.reads.permit(&self.raft, &self.copy))??;
        Some(ReadPermit { table: self.transactions.place(), ..permit })
    }

    /// Announces and applies commits without the delays that batch them, `until` this time.
    pub fn expect_local_reads(&mut self, until: Time) {
        self.reads.expect_local_reads(until);
    }

    /// The next query for the owner's [`Shard::acknowledged_index`]: its recipient and its number.
    pub fn next_owner_query(&mut self) -> Option<(NodeId, u64)> {
        self.reads.next_owner_query()
    }

    /// Handles the owner's answer to the query with this `number`.
    pub fn on_owner_answer(&mut self, now: Time, number: u64, index: Index) {
        self.env.now = now;
        self.reads.on_owner_answer(number, index);
        self.drive();
    }

    /// The error with which this replica would reject a write right now, or `None` if it accepts
    /// writes. For a caretaker, this is the error for an insert.
    #[must_use]
    pub fn write_rejection(&self) -> Option<RequestError> {
        self.writer.write_rejection(&self.raft, &self.env, &self.copy)
    }

    /// If writes are pending: the cause and the duration of the longest wait.
    #[must_use]
    pub fn write_wait(&self, now: Time) -> Option<(WriteWait, Duration)> {
        self.writer.write_wait(&self.raft, &self.copy, &self.transactions, now)
    }

    /// The number of open read snapshots.
    #[must_use]
    pub fn snapshot_count(&self) -> usize {
        self.transactions.snapshot_count()
    }

    /// The counters of the copy's transactions since this node started.
    #[must_use]
    pub fn transaction_counters(&self) -> TransactionCounters {
        self.transactions.counters()
    }

    /// The interactive transaction that holds the write lock.
    #[must_use]
    pub fn lock_holder(&self) -> Option<TransactionId> {
        self.transactions.lock_holder()
    }

    /// Whether the transaction's term has ended, in which case no node can still commit it.
    #[must_use]
    pub fn is_term_over(&self, id: TransactionId) -> bool {
        id.term().is_some_and(|term| term < self.raft.term())
    }

    /// The error for `op` in a transaction that is not open.
    #[must_use]
    pub fn ended_transaction_error(&self, id: TransactionId, op: &Op) -> RequestError {
        self.transactions.ended_error(&self.raft, id, op)
    }

    // The log

    /// Handles a Raft message from a peer.
    pub fn receive(&mut self, now: Time, from: NodeId, mut message: Message) {
        let has_entries = matches!(&message.body, Body::Append { entries: has_entries, .. } if !has_entries.is_empty());
        if has_entries && self.copy.awaits_full_sync() {
            return;
        }
        self.env.now = now;

        let backlog =
            (self.copy.applied(), || self.retention.unapplied_bytes(&self.raft, &self.copy));
        if !self.env.disks.keep_fitting_entries(&self.raft, &self.env.policy, backlog, &mut message)
        {
            return;
        }
        self.copy.observe_message(&self.raft, &message);
        self.raft.receive(now, from, message);
        self.drive();
    }

    /// Campaigns without waiting for an election timeout, if the log has just been initialized and
    /// this node is meant to lead it.
    pub fn start_first_election(&mut self, now: Time) {
        self.env.now = now;
        self.raft.campaign_if_first(now);
        self.drive();
    }

    /// Reports that a storage batch of the log is durable.
    pub fn persisted(&mut self, now: Time, ticket: Ticket) {
        self.env.now = now;
        self.raft.persisted(now, ticket);
        self.copy.on_swap_persisted(&self.env, ticket.sequence);
        self.drive();
    }

    /// Proposes a Raft membership change.
    ///
    /// # Errors
    /// [`ChangeError`]: nothing was appended.
    pub fn change(&mut self, now: Time, change: MembershipChange) -> Result<Index, ChangeError> {
        self.env.now = now;
        // An owner that loses its vote loses the shard too, which would abort its transactions.
        if !change.voter_set.voters.contains(&self.raft.node())
            && self.delays_handover(self.handover.pending_since().unwrap_or(now))
        {
            return Err(ChangeError::Transferring);
        }
        let result = self.raft.change(now, change);
        self.drive();
        result
    }

    /// Reports that the last link to `peer` has closed.
    pub fn link_lost(&mut self, now: Time, peer: NodeId) {
        self.env.now = now;
        self.raft.link_lost(now, peer);
        self.drive();
    }

    /// Reports that `peer` has restarted and may have lost the end of its log.
    pub fn restarted(&mut self, peer: NodeId) {
        self.raft.restarted(peer);
    }

    /// Reports that a link to `peer` has opened.
    pub fn link_open(&mut self, now: Time, peer: NodeId) {
        self.env.now = now;
        self.raft.link_open(now, peer);
        self.drive();
    }

    /// Reports that this process was suspended.
    pub fn paused(&mut self, now: Time) {
        self.env.now = now;
        self.raft.paused(now);
        self.drive();
    }

    /// Sends buffered messages. Call once after each round of events.
    pub fn flush(&mut self, now: Time) {
        self.raft.flush(now);
    }

    /// The next storage batch to persist.
    pub fn take_batch(&mut self) -> Option<(Ticket, Vec<StorageOp>)> {
        let batch = self.raft.take_batch()?;
        self.copy.on_swap_issued(batch.0.sequence);
        Some(batch)
    }

    /// The next Raft message that is ready to send.
    pub fn next_message(&mut self) -> Option<(NodeId, Message)> {
        self.raft.next_message()
    }

    /// The next request to read log entries from disk. Report the result with [`Shard::log_read`].
    pub fn next_read(&mut self) -> Option<LogRead> {
        self.raft.next_read()
    }

    /// Reports the result of a log read.
    pub fn log_read(&mut self, now: Time, id: ReadId, result: Result<Vec<Entry>, UnreadableEntry>) {
        self.env.now = now;
        self.raft.log_read(now, id, result);
        self.drive();
    }

    /// The index of a persisted entry that cannot be read back. Each is reported once.
    pub fn take_unreadable(&mut self) -> Option<Index> {
        self.raft.take_unreadable()
    }

    /// Retains the entries after `index` until `until` for a snapshot transfer to `peer`, replacing
    /// its previous hold. Returns false if they are already compacted or there are too many holds.
    pub fn hold_log(&mut self, now: Time, peer: NodeId, index: Index, until: Time) -> bool {
        self.retention.hold_log(&self.raft, &self.env, now, peer, index, until)
    }

    /// Releases the hold for `peer`.
    pub fn release_log_hold(&mut self, peer: NodeId) {
        self.retention.release_log_hold(peer);
    }

    // The engine

    /// Handles an engine response. Calls are answered once each and in order until one fails.
    /// Queries (answered exactly once) and hashes (at most once) may arrive out of order.
    pub fn on_engine_response(&mut self, now: Time, epoch: u64, response: EngineResponse) {
        self.env.now = now;
        let is_current = self.copy.observe_response(&self.env, epoch, &response);
        match response {
            EngineResponse::Queried(id, result) => {
                let in_transaction = self.transactions.awaits_query(id);
                self.with_reads(|reads, _| reads.on_queried(id, in_transaction, result));
            }
            EngineResponse::PrivateStepped(id, Err(fault)) => {
                self.with_reads(|reads, _| reads.on_queried(id, true, Err(fault)));
            }
            EngineResponse::PrivateStepped(id, Ok(result)) => {
                self.reads.finish_query(id);
                self.with_transactions(|table, cx| table.on_private_step(cx, id, result));
            }
            EngineResponse::Hashed(mark, result) => self.copy.on_hashed(epoch, mark, result),
            _ if !is_current => {}
            EngineResponse::Active { writer, queries } => {
                self.with_progress(|progress, cx| progress.on_active(cx, writer, queries))
            }
            EngineResponse::Opened(position, metadata, file_bytes) => {
                self.with_copy(|copy, cx| copy.on_opened(cx, position, &metadata));
                self.copy.set_file_bytes(file_bytes);
            }
            EngineResponse::Executed(executed) => {
                let is_deposed = !self.raft.is_leader();
                self.with_writer(|writer, cx| writer.on_executed(cx, executed));
                if is_deposed {
                    self.fail_waiting_requests();
                }
            }
            EngineResponse::SpoolRead(bytes) => {
                self.with_writer(|writer, cx| writer.on_spool_read(cx, bytes))
            }
            EngineResponse::Begun => {
                let PendingEngineCall::Begin(id) = self.copy.complete_call() else {
                    unreachable!("engine responses arrive in call order");
                };
                self.with_transactions(|table, cx| table.on_begun(cx, id));
            }
            EngineResponse::Stepped(mut result) => {
                let id = self.with_writer(|writer, cx| writer.on_stepped(cx, &mut result));
                self.with_transactions(|table, cx| table.on_stepped(cx, id, result));
            }
            EngineResponse::Committed | EngineResponse::Applied | EngineResponse::RolledBack => {
                self.copy.on_call_completed();
            }
            EngineResponse::Synced(position, file_bytes) => {
                self.copy.on_synced(position);
                self.copy.set_file_bytes(file_bytes);
            }
            EngineResponse::Trimmed(trimmed) => {
                self.copy.on_trimmed(trimmed.is_complete);
                self.writer.set_free_pages(trimmed.free_page_bytes);
            }
            EngineResponse::Failed(fault) => self.with_copy(|copy, cx| copy.on_failed(cx, fault)),
        }
        self.drive();
    }

    /// The next call to the engine.
    pub fn next_call(&mut self) -> Option<EngineCall> {
        self.copy.next_call()
    }

    // Ownership

    /// Whether this replica currently runs write transactions.
    #[must_use]
    pub fn is_owner(&self) -> bool {
        self.raft.is_established_leader() && !self.raft.is_transferring() && self.copy.is_open()
    }

    /// Whether this replica should lead, by its own policy.
    pub fn is_preferred_owner(&self) -> bool {
        self.env.policy.preferred == Some(self.raft.node())
    }

    /// Whether a leadership transfer would abort an interactive transaction or a long statement.
    #[must_use]
    pub fn has_open_transaction(&self) -> bool {
        self.transactions.needs_owner() || self.writer.blocks_transfer()
    }

    /// Transfers leadership to `to` because this node is shutting down.
    pub fn transfer_ownership(&mut self, now: Time, to: NodeId) {
        self.env.now = now;
        self.abort_locked(Failover::OwnerTransferring);
        self.start_transfer(to);
        self.drive();
    }

    /// Keeps a leader with a broken copy in office while it runs a restore. Broken copies otherwise
    /// pass leadership around, and each new term restarts the file transfer.
    pub fn defer_handover(&mut self, now: Time) {
        self.handover.defer_handover(&self.copy, now);
    }

    /// Pauses writes until `until` or [`Shard::resume_writes`], so that a nearly current copy can
    /// catch up and come online. Rate-limited, because clients wait during the pause.
    pub fn pause_writes(&mut self, now: Time, until: Time) {
        self.handover.pause_writes(now, until);
    }

    /// Whether writes are paused so that another copy can catch up.
    #[must_use]
    pub fn are_writes_paused(&self, now: Time) -> bool {
        self.handover.are_writes_paused(now)
    }

    /// Ends the write pause because the other copy has caught up.
    pub fn resume_writes(&mut self, now: Time) {
        self.env.now = now;
        self.handover.resume_writes(now);
        self.drive();
    }

    // Full sync

    /// If the copy cannot continue from the log, or has been failing for too long, returns the
    /// minimum index that a replacement must contain.
    #[must_use]
    pub fn needs_full_sync(&self) -> Option<Index> {
        self.copy.needs_full_sync(&self.raft, &self.env)
    }

    /// The minimum index of a replacement for this copy while it is healthy: everything its file is
    /// known to contain, as of opening or the last sync, including a sync in flight.
    #[must_use]
    pub fn min_replacement_index(&self) -> Index {
        self.copy.min_replacement_index(&self.raft)
    }

    /// Whether both the log and the copy are empty.
    #[must_use]
    pub fn is_empty_copy(&self) -> bool {
        self.copy.is_empty_copy(&self.raft)
    }

    /// Makes an empty copy ignore appended entries while a full sync may be faster. Ignored entries
    /// are not acknowledged, as if they had been lost.
    pub fn set_awaits_full_sync(&mut self, awaits: bool) {
        self.with_copy(|copy, cx| copy.set_awaits_full_sync(cx, awaits));
    }

    /// The copy's index, if it can be served to peers. `None` if the copy is not open or is
    /// disputed, or the log does not yet know that the copy's last entry is committed.
    #[must_use]
    pub fn servable_index(&self) -> Option<Index> {
        self.copy.servable_index(&self.raft)
    }

    /// The term of the last applied entry. `None` if the copy is not open or the log lacks that
    /// entry.
    #[must_use]
    pub fn applied_term(&self) -> Option<Term> {
        self.copy.applied_term(&self.raft)
    }

    /// Advances the copy's position to at least `index` by proposing an empty batch, if necessary.
    ///
    /// A peer that cannot get the entries up to `index` from any log needs a copy at that position.
    /// If the last of those entries have no content (membership changes, for example), no copy
    /// reaches the position until something else is written.
    pub fn advance_copy_position(&mut self, now: Time, index: Index) {
        self.env.now = now;
        self.with_writer(|writer, cx| writer.advance_copy_position(cx, index));
        self.drive();
    }

    /// The Raft snapshot metadata for a copy at `at`. `None` if `at` is compacted or uncommitted,
    /// or the log has a different entry there.
    #[must_use]
    pub fn snapshot_at(&self, at: Position) -> Option<Snapshot> {
        let base = self.raft.snapshot().index;
        if at.index < base || at.index > self.raft.commit() {
            return None;
        }
        let term = self.raft.term_at(at.index).filter(|term| *term == at.term)?;
        let membership = self.raft.membership_at(at.index).clone();
        Some(Snapshot { index: at.index, term, membership, data: Bytes::new() })
    }

    /// Installs the complete, durable copy in `generation`, whose content is at `base` and comes
    /// from `donor`. It becomes live once the log record that names it is durable.
    ///
    /// Returns false and changes nothing if this node could not replay the log from `base`, or has
    /// committed a different entry there.
    pub fn install(
        &mut self,
        now: Time,
        generation: Generation,
        base: Snapshot,
        donor: Option<NodeId>,
    ) -> bool {
        self.env.now = now;
        // A restore is already installing its file as the same generation.
        !self.copy.is_restoring() && self.begin_swap(generation, base, donor)
    }

    // Restore

    /// Records that the file for a restore is now durable on this server.
    pub fn expect_restore(&mut self, stage: StageId) {
        self.with_copy(|copy, cx| copy.expect_restore(cx, stage));
    }

    /// Whether the database file contains entries that the log has lost. A restore entry would
    /// reuse one of their positions.
    #[must_use]
    pub fn is_ahead_of_log(&self) -> bool {
        self.copy.is_ahead_of_log(&self.raft)
    }

    /// The number of committed entries with writes from the failed entry onwards. `None` if no
    /// entry has failed or the count is incomplete.
    #[must_use]
    pub fn unapplied_write_entries(&self) -> Option<u64> {
        self.copy.unapplied_write_entries(&self.raft)
    }

    /// Requests a restore entry for `stage`, which is durable on `holders`. Poll
    /// [`Shard::restore_state`] for the result.
    pub fn request_restore(&mut self, now: Time, stage: StageId, holders: BTreeSet<NodeId>) {
        self.env.now = now;
        self.writer.request_restore(stage, holders);
        self.drive();
    }

    /// The state of the restore entry for `stage`, or `None` if none was requested.
    #[must_use]
    pub fn restore_state(&self, stage: StageId) -> Option<&RestoreState> {
        self.writer.restore_state(stage)
    }

    /// Cancels a requested restore. Returns false if its entry has already been proposed.
    pub fn cancel_restore(&mut self, stage: StageId) -> bool {
        self.writer.cancel_restore(stage)
    }

    /// Whether `holders` satisfies both the Raft quorum and the write quorum.
    #[must_use]
    pub fn is_restore_quorum(&self, holders: &BTreeSet<NodeId>) -> bool {
        self.is_restore_quorum_of(self.raft.membership(), holders)
    }

    /// Like [`Shard::is_restore_quorum`], for both the current membership and the one that governed
    /// the entry at `index`.
    #[must_use]
    pub fn is_restore_quorum_at(&self, index: Index, holders: &BTreeSet<NodeId>) -> bool {
        self.is_restore_quorum(holders)
            && self.is_restore_quorum_of(self.raft.membership_at(index), holders)
    }

    fn is_restore_quorum_of(&self, membership: &Membership, holders: &BTreeSet<NodeId>) -> bool {
        self.env.policy.can_acknowledge(membership, |node| holders.contains(&node))
    }

    /// The next staged file to install. Report the result with [`Shard::on_restore_installed`].
    pub fn next_restore_install(&mut self) -> Option<RestoreInstall> {
        self.copy.next_restore_install()
    }

    /// Reports that the staged file is durably installed, or that installing it failed.
    pub fn on_restore_installed(&mut self, now: Time, stage: StageId, result: Result<(), Fault>) {
        self.env.now = now;
        let Some(install) = self.copy.restore_install(stage) else { return };
        let result = result.and_then(|()| {
            let base = self.snapshot_at(install.at);
            match base.is_some_and(|base| self.begin_swap(install.generation, base, None)) {
                true => Ok(()),
                false => Err(Fault::Missing("the log position of the restore entry".to_owned())),
            }
        });
        self.with_copy(|copy, cx| copy.finish_restore_install(cx, install, result));
        self.drive();
    }

    /// A staged file that is no longer needed and can be deleted.
    pub fn take_used_stage(&mut self) -> Option<StageId> {
        self.copy.take_used_stage()
    }

    // Verification

    /// This copy's integrity state, as reported to peers.
    #[must_use]
    pub fn trust_report(&self, now: Time) -> TrustReport {
        self.copy.trust_report(&self.raft, &self.env, now)
    }

    /// Records that corruption was found in the generation `live`, unless that has been replaced.
    pub fn record_corruption(&mut self, live: Generation, fault: Fault) {
        if self.generation() == Some(live) {
            self.copy.record_corruption(&self.env, fault);
        }
    }

    /// Marks the copy as broken because it diverged or is corrupt. It stays unusable until a full
    /// sync replaces it. Ignored during a replacement, since the finding concerns the old copy.
    pub fn mark_untrusted(&mut self, fault: Fault) {
        self.with_copy(|copy, cx| copy.mark_untrusted(cx, fault));
    }

    /// Asks the leader for a comparison that begins at `since` or later.
    pub fn request_comparison(&mut self, since: Time) {
        self.copy.request_comparison(since);
    }

    /// Whether this owner starts no write until a comparison has decided which copies are right.
    #[must_use]
    pub fn holds_writes(&self) -> bool {
        self.copy.holds_writes(&self.raft)
    }

    /// Makes this owner stop or resume starting writes. See [`Shard::holds_writes`].
    pub fn hold_writes(&mut self, now: Time, hold: bool) {
        self.env.now = now;
        self.copy.hold_writes(hold);
        self.drive();
    }

    /// Joins the comparison at `mark`, which ends at `until`. [`Shard::next_ballot`] returns this
    /// copy's answer, at most once.
    pub fn expect_mark(&mut self, now: Time, mark: VerifyMark, pace: Pace, until: Time) {
        self.env.now = now;
        if self.with_copy(|copy, cx| copy.expect_mark(cx, mark, pace, until)) {
            self.drive();
        }
    }

    /// Proposes a verification mark.
    ///
    /// # Errors
    /// [`RequestError::NotOwner`] or [`RequestError::Busy`]: nothing was appended.
    pub fn propose_mark(&mut self, now: Time, mark: VerifyMark) -> Result<(), RequestError> {
        self.env.now = now;
        let proposed = match self.raft.is_established_leader() {
            true => self.raft.propose(entry::mark(mark)),
            false => Err(ProposeError::NotLeader),
        };
        self.drive();
        match proposed {
            Ok(_) => Ok(()),
            Err(ProposeError::NotLeader | ProposeError::Transferring) => Err(not_owner(&self.raft)),
            Err(ProposeError::Busy | ProposeError::TooLarge) => Err(RequestError::Busy),
        }
    }

    /// The next answer to a comparison.
    pub fn next_ballot(&mut self) -> Option<(VerifyMark, Ballot)> {
        self.copy.next_ballot()
    }

    /// Ends the comparison at `mark` with the leader's verdict on this copy.
    pub fn on_verdict(
        &mut self,
        now: Time,
        mark: VerifyMark,
        verdict: Verdict,
        equals: EqualCopies,
    ) {
        self.env.now = now;
        let Some(is_disputed) =
            self.with_copy(|copy, cx| copy.on_verdict(cx, mark, verdict, equals))
        else {
            return;
        };
        if is_disputed {
            self.abort_locked(Failover::CopyFailed);
        }
        self.drive();
    }

    /// Reports that the link on which the verdict for `mark` was to arrive has closed.
    pub fn on_verdict_lost(&mut self, now: Time, mark: VerifyMark) {
        self.env.now = now;
        self.copy.on_verdict_lost(&self.env, mark);
    }

    // Disk space

    /// Sets what the node knows about the disks.
    pub fn set_disks(&mut self, disks: &Arc<Disks>) {
        self.env.disks.set(disks);
    }

    /// Sets the size of the entries that the node is writing, for all shards.
    pub fn set_unwritten_bytes(&mut self, bytes: u64) {
        self.env.disks.set_unwritten_bytes(bytes);
    }

    /// The servers that must now be sent the request to reclaim space with this `number`.
    pub fn take_reclaim_request(&mut self, number: u64) -> Option<Vec<NodeId>> {
        self.writer.take_reclaim_request(number)
    }

    /// Whether the shard must be driven when a server has reclaimed space.
    pub fn awaits_reclaimed_space(&self) -> bool {
        self.writer.awaits_reclaimed_space()
    }

    /// The servers whose full disks make this owner refuse ordinary writes, if any.
    #[must_use]
    pub fn servers_without_room(&self) -> Vec<NodeId> {
        self.writer.servers_without_room(&self.raft, &self.env)
    }

    /// The name of the static owner, if this replica is a caretaker because that has no room.
    pub fn static_owner_without_room(&self) -> Option<&str> {
        self.env.static_owner_without_room()
    }

    /// Whether [`Shard::reclaim_space`] could free anything.
    pub fn has_reclaimable_space(&self, now: Time, urgency: Urgency) -> bool {
        let Self { raft, env, copy, retention, .. } = self;
        copy.needs_trim()
            || retention.shortened_log_start(raft, env, copy, now, urgency).is_some()
            || retention.awaited_index(raft, env, copy, now, urgency).is_some()
    }

    /// Starts to free the disk space that the shard can do without.
    pub fn reclaim_space(&mut self, now: Time, urgency: Urgency) {
        self.env.now = now;
        self.retention.request_reclaim(&self.raft, &self.env, &self.copy, urgency);
        self.copy.request_trim();
        self.drive();
    }

    /// Whether [`Shard::reclaim_space`] has yet to compact the log.
    pub fn is_reclaiming_space(&self) -> bool {
        self.retention.is_reclaiming_space()
    }

    /// Compacts the log as far as is possible now.
    pub fn finish_reclaiming_space(&mut self) {
        self.retention.finish_reclaiming_space(&mut self.raft, &self.env, &self.copy);
    }

    // Continuous backup

    /// Sets the wall-clock time of the current input, or `None` if this node does not back up.
    pub fn set_wall_clock(&mut self, wall: Option<Stamp>) {
        self.env.wall = wall;
    }

    /// Sets this log's part of what the node retains for the backup.
    pub fn set_backlog_limits(&mut self, limits: BacklogLimits) {
        self.env.backlog = limits;
    }

    /// Sets the number of this node's shards that are not idle.
    pub fn set_busy_shards(&mut self, count: usize) {
        self.env.busy_shards = count.try_into().unwrap_or(u32::MAX);
    }

    /// Approximately the size of the entries that the backup has not stored.
    pub fn backlog_bytes(&self) -> u64 {
        self.retention.backlog_bytes(&self.raft)
    }

    /// Retains the entries after `archived`, up to a size limit. Followers do so too, because any
    /// of them may have to continue the backup. Returns whether the index has changed.
    pub fn set_archived(&mut self, archived: Index) -> bool {
        self.retention.set_archived(archived)
    }

    // Sealing

    /// Seals or unseals the shard. Sealing ends its log, so that the copy can be moved to another
    /// cluster as a file. Writes then fail with "not owner" without being run. Reads continue.
    pub fn seal(&mut self, now: Time, sealed: bool) {
        self.env.now = now;
        if self.env.sealed != sealed {
            self.env.sealed = sealed;
            self.drive();
        }
    }

    /// Whether sealing has been requested. It may not be complete yet.
    #[must_use]
    pub fn is_seal_requested(&self) -> bool {
        self.env.sealed
    }

    /// Whether sealing is complete: nothing is running, and every acknowledged write is durable in
    /// the copy's file.
    #[must_use]
    pub fn is_sealed(&self) -> bool {
        let last = self.raft.last_index();
        self.env.sealed
            && !self.writer.has_started()
            && !self.writer.has_run(&self.copy)
            && !self.writer.is_restore_waiting()
            && !self.transactions.is_locked()
            && self.raft.is_established_leader()
            && self.raft.commit() == last
            && self.copy.is_durable_through(last)
    }

    /// The state of the log and the copy, for the planner of a recovery.
    pub fn recovery_report(&self) -> ReplicaReport {
        let mut report =
            ReplicaReport::new(&self.raft, self.copy.survival(&self.raft, self.env.now));
        report.can_lead &= !self.is_ahead_of_log();
        report
    }

    /// Takes the shard out of service for good, because a recovery has closed its log.
    pub fn retire(&mut self, now: Time) {
        self.raft.set_frozen(true);
        (self.env.sealed, Arc::make_mut(&mut self.env.policy).online) = (true, false);
        self.observe_log(now);
    }

    /// [Abandons](Raft::abandon) the log, and brings the copy up to its end. Returns whether the copy's
    /// file has all that it can get.
    pub fn salvage(&mut self, now: Time) -> bool {
        sometimes!(self.raft.commit() < self.raft.last_index(), UncommittedEntriesRecovered);
        self.raft.abandon();
        // The copy is synced only while it is sealed, and the lifecycle may have lifted that.
        self.retire(now);
        self.copy.abandon_run_at(self.raft.commit());
        let is_ahead = self.is_open() && self.position().index > self.raft.commit();
        is_ahead || self.copy.is_durable_through(self.raft.commit()) || self.broken().is_some()
    }

    /// Whether closing the shard would interrupt a request, or lose what is left of a damaged log.
    pub fn is_in_use(&self) -> bool {
        self.raft.is_leader()
            || self.raft.abstains()
            || self.copy.is_busy()
            || self.reads.has_pending()
            || !(self.transactions.is_empty() && self.replies.is_empty())
    }

    /// The replica of a shard that has been closed.
    pub fn into_log(self) -> Raft {
        self.raft
    }

    // The idle state

    /// Whether the copy is healthy and current, and has no work that time alone would make due.
    /// Compaction by age does not count, because it may be late.
    pub fn is_quiescent(&self, now: Time) -> bool {
        let is_successor =
            |node: NodeId| node != self.raft.node() && self.raft.is_active(now, node);
        self.raft.is_quiescent(now)
            && self.next_deadline().is_none()
            && self.copy.is_quiescent(&self.raft)
            && self.replies.is_empty()
            && self.transactions.is_empty()
            && !self.env.sealed
            && !self.writer.has_run(&self.copy)
            && !self.writer.is_restore_waiting()
            && !self.are_writes_paused(now)
            && !self.retention.is_compaction_deferred(&self.raft, &self.env, &self.copy)
            && !self.is_reclaiming_space()
            && !self.awaits_reclaimed_space()
            && !self.env.policy.preferred.is_some_and(is_successor)
    }

    /// Whether the shard is idle.
    pub fn is_idle(&self) -> bool {
        self.is_idle
    }

    /// Enters the idle state, in which a shard records its inputs but makes no progress. The shard
    /// must be quiescent.
    pub fn become_idle(&mut self) {
        self.is_idle = true;
    }

    /// Leaves the idle state. `heard` is as for [`Raft::wake`].
    pub fn wake(&mut self, now: Time, heard: impl Fn(NodeId) -> Time) {
        (self.is_idle, self.env.now) = (false, now);
        self.raft.wake(now, heard);
        // The idle time is no delay of the next call.
        self.with_copy(LocalCopy::observe_engine);
        self.drive();
    }

    /// The replica, for its sleep and the reads of the backup. [`Shard::observe_log`] must follow if its
    /// leader or commit index may have changed.
    pub fn log_mut(&mut self) -> &mut Raft {
        &mut self.raft
    }

    /// Acts on what has changed in the Raft log.
    pub fn observe_log(&mut self, now: Time) {
        self.env.now = now;
        self.drive();
    }

    /// Whether the log or the change feed may hold something that has become too old to keep.
    /// Neither sets a timer, so an idle shard has to be woken to find out.
    pub fn may_need_pruning(&self, now: Time) -> bool {
        self.retention.is_long(&self.raft, &self.env)
            || self.raft.is_leader() && self.writer.is_feed_upkeep_due(now)
    }

    /// Evicts the log entries of an idle shard from memory, unless the backup still needs them.
    pub fn release_memory_if_idle(&mut self) {
        let hold = self.retention.backup_hold(&self.env);
        if self.is_idle() && hold.is_none_or(|hold| hold >= self.raft.commit()) {
            self.raft.evict_entries();
        }
    }

    // Steps that involve several components

    /// Lets each component make whatever progress it can.
    fn drive(&mut self) {
        if self.is_idle {
            return;
        }
        self.with_copy(LocalCopy::open_if_due);
        self.with_copy(LocalCopy::observe_engine);
        self.with_copy(LocalCopy::clear_stale_faults);
        self.handle_role_change();
        self.drive_grace();
        self.copy.observe_log(&self.raft);
        self.apply_committed();
        if self.retention.end_wait(&self.raft, &self.env, &self.copy) {
            // The entries that were applied meanwhile have filled the WAL again.
            self.copy.request_trim();
            self.apply_committed();
        }
        if let Some((at, stage)) = self.with_copy(LocalCopy::seek_restore) {
            self.on_restore_entry(at, stage);
        }
        self.with_writer(Writer::resolve_batches);
        self.with_writer(Writer::check_reclaim_wait);
        self.with_writer(Writer::drive_runs);
        self.with_writer(Writer::propose_requested_restore);
        self.drive_transactions();
        while self.start_writes() {
            self.drive_transactions();
        }
        self.with_reads(Reads::serve_reads);
        self.expire_requests();
        self.transfer_ownership_if_needed();
        self.retention.compact_log(&mut self.raft, &self.env, &self.copy);
        let has_long_transaction = self.transactions.is_locked() || self.writer.has_run(&self.copy);
        self.retention.drive_reclaim(&mut self.raft, &self.env, &self.copy, has_long_transaction);
        self.fail_requests_if_broken();
        self.with_progress(Progress::watch_progress);
    }

    /// Handles a change of leadership or term: rolls back the open transaction and, if this replica
    /// no longer leads, fails the requests that it has not appended.
    fn handle_role_change(&mut self) {
        if self.handover.observe_role(&self.raft) {
            self.env.role_since = self.env.now;
            self.transactions.forget_commits();
            self.rollback_open();
            if !self.raft.is_leader() {
                self.fail_waiting_requests();
            }
        }
    }

    /// Submits newly committed entries to the engine.
    fn apply_committed(&mut self) {
        let is_awaited = self.reads.expects_local_reads(self.env.now);
        if is_awaited {
            self.raft.announce_commit();
        }
        let has_reads = is_awaited || self.reads.has_pending();
        self.with_copy(|copy, cx| copy.begin_applying(cx, has_reads));
        while self.copy.can_apply(&self.raft, &self.env) && self.submit_next() {}
        let lock = self.writer.lock(&self.transactions);
        self.with_copy(|copy, cx| copy.finish_applying(cx, lock));
    }

    /// Submits the next entry or group of entries. Returns false if the caller must stop, because
    /// an entry is being read from disk or a restore entry was reached.
    fn submit_next(&mut self) -> bool {
        let mut group = ApplyGroup::default();
        loop {
            let (lock, open) = (self.writer.lock(&self.transactions), self.writer.open_entry());
            match self.with_copy(|copy, cx| copy.next_step(cx, &group, lock, open)) {
                ApplyStep::Own => {
                    self.with_writer(Writer::commit_open);
                    return true;
                }
                ApplyStep::Effects(effect, records) => {
                    self.rollback_open();
                    self.copy.add_to_group(&mut group, effect, &records);
                }
                ApplyStep::Chunk(effect) => {
                    self.rollback_open();
                    self.copy.submit_chunk(effect);
                    return true;
                }
                ApplyStep::Restore(at, stage) => {
                    self.on_restore_entry(at, stage);
                    return false;
                }
                step @ (ApplyStep::End | ApplyStep::Fetching) => {
                    self.copy.submit_group(&self.env, group);
                    return matches!(step, ApplyStep::End);
                }
            }
        }
    }

    fn on_restore_entry(&mut self, at: Position, stage: StageId) {
        let loss = Loss::aborted("its database was restored");
        self.with_transactions(|table, cx| table.abort_all(cx, &loss));
        self.rollback_open();
        self.copy.on_restore_entry(at, stage);
    }

    /// Replaces the copy with `generation`. Returns false if the log does not continue from `base`.
    fn begin_swap(
        &mut self,
        generation: Generation,
        base: Snapshot,
        donor: Option<NodeId>,
    ) -> bool {
        let at = Position { index: base.index, term: base.term };
        let Some(record) = self.with_copy(|copy, cx| copy.begin_swap(cx, generation, at, donor))
        else {
            return false;
        };
        self.raft.install_copy(record, base);
        self.drive();
        true
    }

    /// Rolls back whatever has the engine's writer, because its term is over or other content has been
    /// committed.
    fn rollback_open(&mut self) {
        if self.transactions.uses_writer() {
            sometimes!(InteractiveAbortedByTerm);
            self.abort_locked(Failover::OwnerChanged);
        }
        self.with_writer(Writer::rollback_open);
    }

    /// Gives the engine's writer to the batch or the transaction at the head of its queue. Returns whether
    /// that may let a transaction go on.
    fn start_writes(&mut self) -> bool {
        let queued = self.writer.queued();
        if let Some(time) = self.with_writer(Writer::start_batch)
            && let Some(request) = self.with_writer(|writer, cx| writer.next_turn(cx, time))
        {
            self.with_transactions(|table, cx| table.on_turn(cx, request));
        }
        let has_work = self.transactions.has_work() || self.transactions.needs_gate(self.env.now);
        has_work && self.writer.queued() < queued
    }

    fn drive_grace(&mut self) {
        let is_in_use = || self.transactions.needs_owner() || self.writer.has_started();
        self.grace.drive(self.env.now, &mut self.raft, is_in_use);
    }

    /// Fails requests whose deadline has passed, with an error that reflects how far they got.
    fn expire_requests(&mut self) {
        let (now, is_comparing) = (self.env.now, self.copy.is_being_compared());
        let waiting = self.writer.has_pending() || self.reads.has_pending() || is_comparing;
        if !waiting && !self.handover.is_unwritable() {
            self.next_expiry_check = None;
        } else if self.next_expiry_check.is_none_or(|at| now >= at) {
            self.next_expiry_check = Some(now + EXPIRY_INTERVAL);
            let is_locked = self.progress.is_writer_working(&self.env);
            self.with_writer(|writer, cx| writer.expire(cx, is_locked));
            self.with_writer(Writer::expire_stalled);
            self.with_reads(|reads, cx| reads.expire_reads(cx.env));
            self.with_copy(LocalCopy::expire_marks);
        }
    }

    fn transfer_ownership_if_needed(&mut self) {
        let Self { raft, env, copy, writer, transactions, handover, grace, .. } = self;
        let was_pending = handover.is_transfer_pending();
        let is_busy = |since| {
            grace.is_running(env.now)
                || delays_handover((raft, env, copy), writer, transactions, since)
        };
        match handover.due_transfer(raft, env, copy, is_busy) {
            Some(transferee) => self.start_transfer(transferee),
            None if was_pending != self.handover.is_transfer_pending() => self.drive_transactions(),
            None => {}
        }
    }

    fn start_transfer(&mut self, to: NodeId) {
        // The transferee gets every appended commit.
        if !self.transactions.has_open() {
            self.grace.withdraw_notice(self.env.now, &mut self.raft);
        }
        // If this fails, the replica keeps leading. When its node stops, the peers elect a leader.
        let _ = self.raft.transfer(self.env.now, to);
    }

    fn delays_handover(&self, since: Time) -> bool {
        delays_handover(
            (&self.raft, &self.env, &self.copy),
            &self.writer,
            &self.transactions,
            since,
        )
    }

    /// Fails waiting requests if this leader's copy is unusable and no peer could take over.
    fn fail_requests_if_broken(&mut self) {
        let Some(error) = self.handover.unusable_error(&self.raft, &self.env, &self.copy) else {
            return;
        };
        self.with_writer(|writer, _| writer.fail_queued(&error));
        self.with_reads(|reads, _| reads.fail_waiting(&error));
    }

    /// Fails queued, executing and unconfirmed requests after a loss of leadership, so that clients
    /// retry at the new owner.
    fn fail_waiting_requests(&mut self) {
        let error = not_owner(&self.raft);
        self.with_writer(|writer, _| writer.fail_queued(&error));
        self.with_writer(|writer, cx| writer.fail_executing(cx, &error));
        self.with_reads(|reads, _| reads.fail_linearizable(&error));
    }

    /// Whether requests for the transaction must go to another node. A transaction from a later
    /// term implies a newer leader, even if this replica still considers itself the leader.
    fn belongs_to_other_leader(&self, id: TransactionId) -> bool {
        let current = self.raft.term();
        id.term().is_some_and(|term| term > current || term == current && !self.raft.is_leader())
    }

    /// Handles a step, commit, rollback or keep-alive.
    fn continue_transaction(&mut self, id: TransactionId, request: ShardRequest) {
        let commits = request.op.may_commit();
        if self.belongs_to_other_leader(id) || commits && !self.raft.is_leader() {
            return self.fail(request.id, not_owner(&self.raft));
        }
        if let Op::KeepAlive(_) = request.op {
            self.transactions.keep_alive(self.env.now, id, &request);
            return self.respond(request.id, Reply::EMPTY.into());
        }
        if !commits && !matches!(request.op, Op::Step(..)) {
            return self.with_transactions(|table, cx| table.roll_back(cx, id, &request));
        }
        let Some(request) = self.with_transactions(|table, cx| table.offer(cx, id, request)) else {
            return;
        };
        if commits {
            self.with_writer(|writer, cx| writer.queue_ended_commit(cx, id, request));
        } else {
            self.fail(request.id, self.ended_transaction_error(id, &request.op));
        }
    }

    /// Passes a `Begin` or `Resume` to the lock table.
    fn queue_begin(&mut self, request: ShardRequest) {
        let is_outdated = matches!(&request.op, Op::Resume(resume) if self.belongs_to_other_leader(resume.replaces));
        if !self.raft.is_leader() || is_outdated {
            return self.fail(request.id, not_owner(&self.raft));
        }
        self.with_transactions(|table, cx| table.offer_begin(cx, request));
    }

    /// Handles an [`Op::Abandon`], from a client that has stopped waiting for a transaction's id.
    fn abandon_transaction(&mut self, id: RequestId, key: TransactionKey) {
        if !self.raft.is_leader() {
            return self.fail(id, not_owner(&self.raft));
        }
        self.with_transactions(|table, cx| table.abandon(cx, key));
        self.respond(id, Reply::EMPTY.into());
    }

    /// Rolls back the locked transaction, if any, and fails its requests.
    fn abort_locked(&mut self, loss: impl Into<Loss>) {
        self.with_transactions(|table, cx| table.abort_locked(cx, loss.into()));
    }

    fn drive_transactions(&mut self) {
        while !self.transactions.is_empty() {
            self.call_transactions(Transactions::drive);
            let mut has_changed = self.run_transaction_actions();
            if self.transactions.needs_gate(self.env.now) {
                let is_working = self.progress.is_writer_working(&self.env);
                let gate = self.with_writer(|writer, cx| writer.gate(cx, is_working));
                has_changed |= self.with_transactions(|table, cx| table.admit(cx, &gate));
            }
            if !has_changed && !self.transactions.has_work() {
                break;
            }
        }
    }

    /// Replies to each request in a batch with its outcome.
    fn acknowledge(&mut self, batch: WriteBatch) {
        self.reads.record_acknowledged(batch.at.index);
        for write in batch.results {
            self.respond(write.id, write.into_response(batch.at));
        }
    }

    fn respond(&mut self, id: RequestId, response: Response) {
        match id {
            UPKEEP_REQUEST => self.writer.on_feed_upkeep(self.env.now, &response.reply),
            _ if let Some(kept) = self.transactions.direct.get_mut(&id) => *kept = Some(response),
            _ => self.replies.extend(self.held.screen(id, response).map(|it| (id, it))),
        }
    }

    fn fail(&mut self, id: RequestId, error: RequestError) {
        self.respond(id, error.into());
    }

    // Calls to components

    /// Calls the copy. If that drops the engine's calls, tells those who made them.
    fn with_copy<T>(&mut self, call: impl FnOnce(&mut LocalCopy, &mut CopyContext) -> T) -> T {
        let Self { raft, env, copy, .. } = self;
        let result = call(copy, &mut CopyContext { raft, env });
        if self.copy.take_abandoned() {
            self.with_transactions(|table, cx| {
                table.forget_locked(cx, Failover::CopyFailed.into())
            });
            self.with_writer(Writer::on_calls_abandoned);
        }
        result
    }

    /// Calls the writer, and then carries out its actions.
    fn with_writer<T>(&mut self, call: impl FnOnce(&mut Writer, &mut WriterContext) -> T) -> T {
        let Self { raft, env, copy, writer, transactions, handover, .. } = self;
        let result = call(writer, &mut WriterContext { raft, env, copy, transactions, handover });
        while let Some(action) = self.writer.next_action() {
            // This error also tells the client that its write has taken effect.
            if let WriterAction::Fail(_, RequestError::CommittedBelowQuorum { at }) = action {
                self.reads.record_acknowledged(at.index);
            }
            match action {
                WriterAction::Fail(id, error) if self.transactions.awaits_writer(id) => {
                    self.with_transactions(|table, cx| table.on_refused(cx, id, error));
                }
                WriterAction::Fail(id, error) => self.fail(id, error),
                WriterAction::Acknowledge(batch) => self.acknowledge(batch),
                WriterAction::Confirm(batch) => self.reads.confirm_leadership_for(batch),
            }
        }
        result
    }

    /// Calls the reads, and then carries out their actions.
    fn with_reads(&mut self, call: impl FnOnce(&mut Reads, &mut ReadContext)) {
        let Self { raft, env, copy, reads, .. } = self;
        call(reads, &mut ReadContext { raft, env, copy });
        while let Some(action) = self.reads.next_action() {
            match action {
                ReadAction::Call(call) => self.copy.call(call),
                ReadAction::Answer(id, end, response) if self.transactions.awaits_query(id) => {
                    self.with_transactions(|table, cx| table.on_query(cx, id, (end, response)));
                }
                ReadAction::Answer(id, _, response) => self.respond(id, response),
                ReadAction::Acknowledge(batch) => self.acknowledge(batch),
                ReadAction::Release(id, is_confirmed) => {
                    let response = self.held.release(id, is_confirmed);
                    self.replies.extend(response.map(|response| (id, response)));
                }
            }
        }
    }

    fn with_progress(&mut self, call: impl FnOnce(&mut Progress, &mut ProgressContext)) {
        let Self { raft, env, copy, writer, transactions, reads, progress, .. } = self;
        call(progress, &mut ProgressContext { raft, env, copy, writer, transactions, reads });
    }

    /// Calls the transactions, and leaves their actions queued.
    fn call_transactions<T>(
        &mut self,
        call: impl FnOnce(&mut Transactions, &TransactionContext) -> T,
    ) -> T {
        let conditions = self.conditions();
        let Self { env, raft, copy, transactions, grace, .. } = self;
        let cx = TransactionContext {
            now: env.now,
            limits: &env.limits,
            policy: &env.policy,
            conditions,
            position: copy.position(),
            submitted: copy.submitted_index(),
            can_call_engine: copy.accepts_call(env),
            grace_end: grace.end(),
            quorum_error: &|| write_quorum_error(raft, &env.policy, env.now),
        };
        call(transactions, &cx)
    }

    fn conditions(&self) -> Conditions {
        Conditions {
            term: self.raft.is_leader().then(|| self.raft.term()),
            epoch: self.copy.is_open().then(|| self.copy.epoch()),
            rights: self.env.policy.rights(),
            is_sealed: self.env.sealed,
            is_transferring: self.raft.is_transferring(),
            is_draining: self.handover.is_transfer_pending() || self.writer.is_restore_waiting(),
        }
    }

    /// Carries out an [`Action::PrivateStep`].
    fn queue_private_step(&mut self, index: Option<Index>, read: Read) {
        // A reopened copy may lack writes that it had when they were acknowledged.
        let acknowledged =
            index.and_then(|_| self.reads.acknowledged_index(&self.raft, &self.copy));
        self.reads.wait_for(index.max(acknowledged).unwrap_or(Index::ZERO), read);
    }

    /// Calls the table, and then carries out its actions.
    fn with_transactions<T>(
        &mut self,
        call: impl FnOnce(&mut Transactions, &TransactionContext) -> T,
    ) -> T {
        let result = self.call_transactions(call);
        self.run_transaction_actions();
        result
    }

    /// Returns whether there were any.
    fn run_transaction_actions(&mut self) -> bool {
        let mut any = false;
        while let Some(action) = self.transactions.next_action() {
            any = true;
            match action {
                Action::Respond(id, response) => self.respond(id, response),
                Action::Dismiss(id, request, op) => {
                    self.fail(request, self.ended_transaction_error(id, &op));
                }
                Action::Begin(id) => self.with_writer(|writer, cx| writer.submit_begin(cx, id)),
                Action::Step(id, request, step) => {
                    self.with_writer(|writer, cx| writer.submit_step(cx, id, request, step))
                }
                Action::Rollback => self.copy.rollback_if(true),
                Action::Commit(request) => {
                    if self.with_writer(|writer, cx| writer.start_commit(cx, request)) {
                        self.call_transactions(Transactions::start_commit);
                    }
                }
                Action::Confirm(request) => {
                    let outcome = WriteOutcome::Executed(Ok(Vec::new()).into());
                    let at = self.copy.position();
                    self.reads.confirm_leadership_for(WriteBatch::single(at, &request, outcome));
                }
                Action::Write(request) => {
                    self.with_writer(|writer, cx| writer.enqueue_write(cx, request))
                }
                Action::Dequeue(id) => self.writer.dequeue(id),
                Action::Retry(request) => self.route(request),
                Action::LockTaken => self.with_writer(Writer::on_lock_taken),
                Action::Query(read) => self.with_reads(|reads, cx| reads.queue_read(cx, read)),
                Action::PrivateStep(index, read) => self.queue_private_step(index, read),
                Action::Withdraw(id) => self.reads.withdraw(id),
                Action::CloseSnapshot(key) => self.copy.call(EngineCallKind::CloseSnapshot(key)),
            }
        }
        any
    }
}
