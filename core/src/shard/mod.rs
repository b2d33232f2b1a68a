//! The state machine for one node's copy of one shard: a Raft replica and the SQL engine it drives.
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

mod admission;
mod api;
mod apply;
mod backoff;
mod backup;
mod catch_up;
mod commit_delay;
mod compaction;
mod entry;
mod full_sync;
mod identity;
mod idle;
mod interactive;
mod log_clock;
mod log_decoder;
mod owner_poll;
mod progress;
mod read_permit;
mod reads;
mod reclaim;
mod recovery;
mod replies;
mod restore;
mod runs;
mod schema_gate;
mod seal;
mod session;
mod stall_detector;
#[cfg(test)]
mod tests;
mod transactions;
mod trust;
mod types;
mod verify;
mod write_wait;
mod writer;

use std::collections::VecDeque;
use std::time::Duration;

pub use api::{
    CopyHash, EngineCall, EngineCallKind, EngineResponse, RequestId, ShardLimits, ShardPolicy,
    ShardRequest, StaticOwner, Supervision,
};
pub use entry::{
    commit_time, effects, effects_entry, is_chunk, is_mark, records, restore_entry, restored_stage,
};
pub use identity::CopyIdentity;
pub use log_decoder::{DecodedEntry, LogAction, LogDecoder, UndecodableEntry};
pub use progress::PROGRESS_GRACE;
pub use read_permit::ReadPermit;
pub use restore::{RestoreInstall, RestoreState};
pub use session::{CachedResponse, Session};
pub(crate) use transactions::too_many_snapshots;
pub use types::{
    Ballot, ComparisonCause, ExecutedRequest, HashResult, HashUnavailable, Obstacle,
    SessionRecords, StageId, TrustReport, Upload, Verdict, VerifyMark, VerifyStep,
};
pub use write_wait::WriteWait;

use crate::engine::Fault;
use crate::ids::{Generation, Index, NodeId, Term};
use crate::raft::{
    Body, ChangeError, Entry, LogRead, MembershipChange, Message, Raft, ReadId, Ticket,
    UnreadableEntry,
};
use crate::sql::{Failover, Op, Position, RequestError, Response};
use crate::storage::{CopyTrust, StorageOp};
use crate::time::Time;

/// How often pending requests are checked for expired deadlines.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(50);
/// Minimum time between leadership transfer attempts, and between write pauses.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// The state of the copy's engine, as known to the shard.
#[derive(Clone, PartialEq, Debug)]
enum CopyState {
    /// Will be opened at `until`.
    Closed { until: Time },
    /// The open call is in flight.
    Opening,
    /// Accepts calls.
    Open,
    /// Must be replaced; reopening would not help.
    Broken(Fault),
    /// Being replaced. The new copy is opened once the log record that names it is durable.
    Swapping(full_sync::PendingSwap),
    /// A restore entry was reached, and its staged file is being installed.
    Restoring(restore::RestoreInstall),
}

/// One node's copy of one shard.
#[derive(Debug)]
pub struct Shard {
    raft: Raft,
    limits: ShardLimits,
    policy: ShardPolicy,
    now: Time,
    copy: CopyState,
    /// No further writes are run. See [`Shard::seal`].
    sealed: bool,
    /// Appended entries are ignored until a full sync completes.
    awaits_full_sync: bool,
    /// The live copy's generation. `None` until the first copy is created.
    generation: Option<Generation>,
    /// The identity that the copy must have. `None` disables the check.
    identity: Option<CopyIdentity>,
    writer: writer::Writer,
    apply_state: apply::ApplyState,
    catch_up: catch_up::CatchUp,
    retention: compaction::LogRetention,
    admission: admission::Admission,
    reclaim: reclaim::Reclaim,
    backup: backup::BackupInputs,
    reads: reads::Reads,
    progress: progress::Progress,
    restore: restore::Restore,
    recovery: recovery::Recovery,
    runs: runs::Runs,
    sessions: session::SessionTable,
    transactions: transactions::Transactions,
    trust: trust::Trust,
    verify: verify::Verification,
    calls: VecDeque<EngineCall>,
    replies: VecDeque<(RequestId, Response)>,
    /// The term in which this replica leads, as of the last check.
    leader_term: Option<Term>,
    /// When this replica last gained or lost leadership.
    role_since: Time,
    /// Since when this replica has been leading without a writable copy.
    unwritable_since: Option<Time>,
    /// Since when writes have been failing although the copy opens, and the latest fault.
    write_fault: Option<(Time, Fault)>,
    /// Set while engine calls are failing.
    backoff: backoff::FailureBackoff,
    /// When the copy was last opened.
    open_since: Time,
    /// The earliest time for the next leadership transfer.
    next_transfer: Time,
    /// Writes are paused until this time, so that another copy can catch up.
    writes_paused_until: Time,
    /// The earliest time for the next write pause.
    next_write_pause: Time,
    next_expiry_check: Option<Time>,
    idle: Option<idle::IdleState>,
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
        let retention = compaction::LogRetention::new(&raft, now);
        let (generation, trust) = copy.unzip();
        let mut shard = Self {
            raft,
            limits,
            policy: ShardPolicy::default(),
            now,
            copy: CopyState::Closed { until: now },
            sealed: false,
            awaits_full_sync: false,
            generation,
            identity,
            writer: writer::Writer::default(),
            apply_state: apply::ApplyState::default(),
            catch_up: catch_up::CatchUp::default(),
            retention,
            admission: admission::Admission::default(),
            reclaim: reclaim::Reclaim::default(),
            backup: backup::BackupInputs::default(),
            reads: reads::Reads::default(),
            progress: progress::Progress::default(),
            restore: restore::Restore::default(),
            recovery: recovery::Recovery::default(),
            runs: runs::Runs::default(),
            sessions: session::SessionTable::default(),
            transactions: transactions::Transactions::default(),
            trust: trust::Trust::new(trust, now, limits.scrub_interval),
            verify: verify::Verification::default(),
            calls: VecDeque::new(),
            replies: VecDeque::new(),
            leader_term: None,
            role_since: now,
            unwritable_since: None,
            write_fault: None,
            backoff: backoff::FailureBackoff::default(),
            open_since: now,
            next_transfer: now,
            writes_paused_until: now,
            next_write_pause: now,
            next_expiry_check: None,
            idle: None,
        };
        shard.drive();
        shard
    }

    /// The shard's Raft replica.
    #[must_use]
    pub fn log(&self) -> &Raft {
        &self.raft
    }

    /// The last entry with content that the engine has committed in the copy.
    #[must_use]
    pub fn position(&self) -> Position {
        self.apply_state.position
    }

    /// The last position that is durable in the copy. The log may be compacted up to it.
    #[must_use]
    pub fn synced(&self) -> Position {
        self.apply_state.synced
    }

    /// The index up to which every entry is applied.
    #[must_use]
    pub fn applied(&self) -> Index {
        self.apply_state.applied
    }

    /// Whether the copy has applied everything that was committed while it had no leader.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        self.catch_up.is_reached(self.applied())
    }

    /// Whether the configuration marks the copy as `ONLINE`.
    #[must_use]
    pub fn is_online(&self) -> bool {
        self.policy.online
    }

    /// The fault that makes the copy unusable until it is replaced, if any.
    #[must_use]
    pub fn broken(&self) -> Option<&Fault> {
        let CopyState::Broken(fault) = &self.copy else { return None };
        Some(fault)
    }

    /// The fault with which writes have been failing for at least the grace period, although the
    /// copy can be opened. A full disk is the typical cause.
    #[must_use]
    pub fn write_fault(&self) -> Option<&Fault> {
        let (since, fault) = self.write_fault.as_ref()?;
        (self.now.since(*since) >= self.limits.grace_period).then_some(fault)
    }

    /// Whether this replica currently runs write transactions.
    #[must_use]
    pub fn is_owner(&self) -> bool {
        self.raft.is_established_leader()
            && !self.raft.is_transferring()
            && self.copy == CopyState::Open
    }

    /// Updates the shard's policy after a configuration change.
    pub fn set_policy(&mut self, now: Time, policy: ShardPolicy) {
        self.now = now;
        self.policy = policy;
        self.raft.set_local_log_count(self.policy.local_shard_count);
        self.drive();
    }

    /// Runs a request. [`Shard::next_response`] returns its response by its deadline, unless it is
    /// making progress. A read-only transaction begins with [`Shard::begin_read_only`] instead.
    pub fn request(&mut self, now: Time, request: ShardRequest) {
        self.now = now;
        match request.op {
            Op::Read(consistency) => {
                let ShardRequest { id, transaction, deadline, .. } = request;
                let read = reads::Read { id, transaction, consistency, snapshot: None, deadline };
                self.queue_read(read);
            }
            Op::Write | Op::IdempotentWrite(_) | Op::OpenSession => self.enqueue_write(request),
            Op::Step(id, _) | Op::Commit(id, ..) | Op::Rollback(id) => {
                self.continue_transaction(id, request);
            }
            Op::Abandon(key) => self.abandon_transaction(request.id, key),
            Op::Begin(..) | Op::Resume(_) | Op::Spool(_) => match request.op.begins() {
                Some(key) if !request.op.is_read_only() => self.queue_begin(key, request),
                _ => unreachable!("the router serves spools and numbers read-only transactions"),
            },
        }
        self.drive();
    }

    /// Handles a Raft message from a peer.
    pub fn receive(&mut self, now: Time, from: NodeId, mut message: Message) {
        let has_entries = matches!(&message.body, Body::Append { entries: has_entries, .. } if !has_entries.is_empty());
        if has_entries && self.awaits_full_sync {
            return;
        }
        self.now = now;
        if !self.keep_fitting_entries(&mut message) {
            return;
        }
        self.catch_up.receive(&self.raft, &message);
        self.raft.receive(now, from, message);
        self.drive();
    }

    /// Campaigns without waiting for an election timeout, if the log has just been initialized and
    /// this node is meant to lead it.
    pub(crate) fn start_first_election(&mut self, now: Time) {
        self.now = now;
        self.raft.campaign_if_first(now);
        self.drive();
    }

    /// Handles an expired timer.
    pub fn tick(&mut self, now: Time) {
        self.now = now;
        if now >= self.raft.next_timeout() {
            self.raft.tick(now);
        }
        self.drive();
    }

    /// When [`Shard::tick`] must be called next.
    #[must_use]
    pub fn next_timeout(&self) -> Time {
        let mut due = self.raft.next_timeout();
        if let CopyState::Closed { until } = self.copy {
            due = due.min(until);
        }
        self.next_deadline().map_or(due, |deadline| deadline.min(due))
    }

    /// The earliest deadline of a request or transaction.
    fn next_deadline(&self) -> Option<Time> {
        let deadlines = [
            self.next_expiry_check,
            self.apply_state.delay_deadline(),
            self.writer.commit_delay.deadline(self.now).filter(|_| !self.writer.queue.is_empty()),
            self.transaction_deadline(),
            self.progress.next_probe,
        ];
        deadlines.into_iter().flatten().min()
    }

    /// Reports that a storage batch of the log is durable.
    pub fn persisted(&mut self, now: Time, ticket: Ticket) {
        self.now = now;
        self.raft.persisted(now, ticket);
        self.on_swap_persisted(ticket.sequence);
        self.drive();
    }

    /// Proposes a Raft membership change.
    ///
    /// # Errors
    /// [`ChangeError`]: nothing was appended.
    pub fn change(&mut self, now: Time, change: MembershipChange) -> Result<Index, ChangeError> {
        self.now = now;
        let result = self.raft.change(now, change);
        self.drive();
        result
    }

    /// Whether a leadership transfer would abort an interactive transaction or a long statement.
    #[must_use]
    pub fn has_open_transaction(&self) -> bool {
        self.transactions.needs_owner() || self.apply_state.blocks_transfer()
    }

    /// Transfers leadership to `to` because this node is shutting down.
    pub fn transfer_ownership(&mut self, now: Time, to: NodeId) {
        self.now = now;
        self.abort_locked(Failover::OwnerTransferring);
        // Fails if the target is not a voter. The peers then elect a leader after this node stops.
        let _ = self.raft.transfer(now, to);
        self.drive();
    }

    /// Pauses writes until `until` or [`Shard::resume_writes`], so that a nearly current copy can
    /// catch up and come online. Rate-limited, because clients wait during the pause.
    pub fn pause_writes(&mut self, now: Time, until: Time) {
        if now >= self.next_write_pause {
            (self.writes_paused_until, self.next_write_pause) =
                (until, now + TRANSFER_RETRY_INTERVAL);
        }
    }

    /// Whether writes are paused so that another copy can catch up.
    #[must_use]
    pub fn are_writes_paused(&self, now: Time) -> bool {
        now < self.writes_paused_until
    }

    /// Ends the write pause because the other copy has caught up.
    pub fn resume_writes(&mut self, now: Time) {
        self.now = now;
        self.writes_paused_until = now;
        self.drive();
    }

    /// Reports that the last link to `peer` has closed.
    pub fn link_lost(&mut self, now: Time, peer: NodeId) {
        self.now = now;
        self.raft.link_lost(now, peer);
        self.drive();
    }

    /// Reports that `peer` has restarted and may have lost the end of its log.
    pub fn restarted(&mut self, peer: NodeId) {
        self.raft.restarted(peer);
    }

    /// Reports that a link to `peer` has opened.
    pub fn link_open(&mut self, now: Time, peer: NodeId) {
        self.now = now;
        self.raft.link_open(now, peer);
        self.drive();
    }

    /// Reports that this process was suspended.
    pub fn paused(&mut self, now: Time) {
        self.now = now;
        self.raft.paused(now);
        self.drive();
    }

    /// Handles an engine response. Calls are answered once each and in order until one fails.
    /// Queries (answered exactly once) and hashes (at most once) may arrive out of order.
    pub fn on_engine_response(&mut self, now: Time, epoch: u64, response: EngineResponse) {
        self.now = now;
        if epoch == self.apply_state.epoch
            && !matches!(
                response,
                EngineResponse::Queried(..)
                    | EngineResponse::Hashed(..)
                    | EngineResponse::Active { .. }
            )
        {
            self.reset_stall_timer();
        }
        match response {
            EngineResponse::Queried(id, result) => {
                if let Err(fault @ Fault::Corrupt(_)) = &result
                    && epoch == self.apply_state.epoch
                {
                    self.record_corruption(fault.clone());
                }
                self.on_queried(id, result);
            }
            EngineResponse::Hashed(mark, result) => self.on_hashed(epoch, mark, result),
            _ if epoch != self.apply_state.epoch => {}
            EngineResponse::Active { writer, queries } => self.on_active(writer, queries),
            EngineResponse::Opened(position, metadata) => self.on_opened(position, &metadata),
            EngineResponse::Executed(executed) => self.on_executed(executed),
            EngineResponse::SpoolRead(bytes) => self.on_spool_read(bytes),
            EngineResponse::Begun => self.on_begun(),
            EngineResponse::Stepped(stepped) => self.on_stepped(stepped),
            EngineResponse::Committed | EngineResponse::Applied | EngineResponse::RolledBack => {
                self.on_call_completed()
            }
            EngineResponse::Synced(position) => self.on_synced(position),
            EngineResponse::Trimmed(trimmed) => self.on_trimmed(trimmed),
            EngineResponse::Failed(fault) => self.on_failed(fault),
        }
        self.drive();
    }

    /// Sends buffered messages. Call once after each round of events.
    pub fn flush(&mut self, now: Time) {
        self.raft.flush(now);
    }

    /// The next storage batch to persist.
    pub fn take_batch(&mut self, now: Time) -> Option<(Ticket, Vec<StorageOp>)> {
        let batch = self.raft.take_batch(now)?;
        self.on_swap_issued(batch.0.sequence);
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
        self.now = now;
        self.raft.log_read(now, id, result);
        self.drive();
    }

    /// The index of a persisted entry that cannot be read back. Each is reported once.
    pub fn take_unreadable(&mut self) -> Option<Index> {
        self.raft.take_unreadable()
    }

    /// The next call to the engine.
    pub fn next_call(&mut self) -> Option<EngineCall> {
        self.calls.pop_front()
    }

    /// The next response to a request.
    pub fn next_response(&mut self) -> Option<(RequestId, Response)> {
        self.replies.pop_front()
    }

    /// Lets each component make whatever progress it can.
    fn drive(&mut self) {
        self.open_if_due();
        self.detect_engine_stall();
        self.clear_stale_faults();
        self.handle_role_change();
        self.catch_up.observe(&self.raft);
        self.apply_committed();
        self.seek_restore();
        self.resolve_batches();
        self.check_reclaim_wait();
        self.drive_runs();
        self.propose_requested_restore();
        self.drive_transactions();
        self.start_batch();
        self.serve_reads();
        self.expire_requests();
        self.transfer_ownership_if_needed();
        self.compact_log();
        self.drive_reclaim();
        self.fail_requests_if_broken();
        self.watch_progress();
    }

    /// Clears the write fault once the copy has stayed open for the grace period. Without this, an
    /// idle copy would never recover, since it has no write that could succeed.
    fn clear_stale_faults(&mut self) {
        let failing = self.write_fault.is_some() || self.backoff.is_active();
        if !failing || self.copy != CopyState::Open || self.apply_state.stalled {
            return;
        }
        if self.now.since(self.open_since) >= self.limits.grace_period {
            self.write_fault = None;
            if self.is_engine_idle() {
                self.backoff.reset();
            }
        }
    }

    fn call(&mut self, kind: EngineCallKind) {
        self.calls.push_back(EngineCall { epoch: self.apply_state.epoch, kind });
    }

    /// Issues a call to the engine's writer, and records what its response will complete.
    fn submit(&mut self, pending: apply::PendingEngineCall, kind: EngineCallKind) {
        self.apply_state.pending_calls.push_back(pending);
        self.call(kind);
    }

    /// Fails all writes that have not been executed yet.
    fn fail_queued(&mut self, error: &RequestError) {
        for write in std::mem::take(&mut self.writer.queue) {
            self.fail(write.id, error.clone());
        }
    }

    fn respond(&mut self, id: RequestId, response: Response) {
        self.replies.push_back((id, response));
    }

    fn fail(&mut self, id: RequestId, error: RequestError) {
        self.respond(id, error.into());
    }

    fn not_owner(&self) -> RequestError {
        let me = self.raft.node();
        RequestError::NotOwner { owner: self.raft.leader().filter(|leader| *leader != me) }
    }

    /// Handles a change of leadership or term: rolls back the open transaction and, if this replica
    /// no longer leads, fails the requests that it has not appended.
    fn handle_role_change(&mut self) {
        let term = self.raft.is_leader().then(|| self.raft.term());
        if term == self.leader_term {
            return;
        }
        self.leader_term = term;
        self.role_since = self.now;
        self.unwritable_since = None;
        self.rollback_open();
        if term.is_none() {
            self.fail_waiting_requests();
        }
    }

    /// Transfers leadership to the preferred owner, or to any peer if this copy cannot be written.
    ///
    /// The second case waits an extra grace period so that the fault is reported first. Until the
    /// configuration prefers another owner, the successor would transfer leadership straight back.
    /// A transfer to the preferred owner lets an open interactive transaction finish and blocks new
    /// ones.
    fn transfer_ownership_if_needed(&mut self) {
        self.writer.transfer_pending = false;
        let now = self.now;
        // A broken copy may be the reason why no entry of this term commits: a follower may need
        // entries that only another leader can read.
        let may_transfer =
            self.raft.is_established_leader() || self.raft.is_leader() && self.broken().is_some();
        if !may_transfer || self.raft.is_transferring() {
            return;
        }
        if self.copy == CopyState::Open && self.write_fault.is_none() {
            self.unwritable_since = None;
        } else if self.unwritable_since.is_none() {
            self.unwritable_since = Some(now);
        }
        if now < self.next_transfer {
            return;
        }
        let me = self.raft.node();
        let unwritable_for = |grace_period| {
            self.unwritable_since.is_some_and(|since| now.since(since) >= grace_period)
        };
        let grace_period = self.limits.grace_period;
        // A learner cannot take over yet, and trying would delay the next attempt.
        let is_voter = |node: &NodeId| self.raft.membership().incoming.voters.contains(node);
        let successor = match self.policy.preferred.filter(is_voter) {
            Some(node) if node != me && self.raft.is_caught_up(now, node) => Some(node),
            _ if self.recovery.defers_handover(now) => None,
            _ if unwritable_for(grace_period * 2) => self.raft.best_successor(now, |_| true),
            _ => None,
        };
        let Some(successor) = successor else { return };
        if !unwritable_for(grace_period)
            && (self.transactions.is_locked()
                || self.runs.is_sending()
                || self.is_space_unsettled()
                || self.apply_state.blocks_transfer())
        {
            self.writer.transfer_pending = true;
            return;
        }
        // A successor with an outdated configuration hands the shard back. A caretaker soon tries
        // again, because it refuses inserts.
        let is_caretaker = self.policy.static_owner.is_some();
        self.next_transfer =
            now + if is_caretaker { grace_period * 2 } else { TRANSFER_RETRY_INTERVAL };
        // If this fails, the replica keeps leading.
        let _ = self.raft.transfer(now, successor);
    }
}
