//! The entries of the table, and how requests enter and leave them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::net::IpAddr;
use std::sync::Arc;

use super::commits::Commits;
use super::deadlines::Conditions;
use super::history::{End, History};
use super::locks::{Key, Locks};
use super::profiles::Profiles;
use super::steps::Private;
use crate::activity::{summarize, summary};
use crate::api::{RequestId, ShardLimits, ShardPolicy, ShardRequest};
use crate::reads::Read;
use quorate_configuration::Caller;
use quorate_engine::{PrivateStep, SnapshotKey, Work, WriteRights};
use quorate_raft::Raft;
use quorate_raft::ids::Index;
use quorate_raft::time::Time;
use quorate_sql::{
    ClientConnection, Grant, Loss, Op, Position, Reply, RequestError, Response, StepCount,
    TransactionId, TransactionKey,
};

/// What the table needs to know about the rest of its shard.
#[derive(Clone, Copy)]
pub(crate) struct TransactionContext<'a> {
    pub now: Time,
    pub limits: &'a ShardLimits,
    pub policy: &'a ShardPolicy,
    pub conditions: Conditions,
    /// The copy's position, and the last entry that its engine has been given.
    pub position: Position,
    pub submitted: Index,
    /// Whether the engine's writer accepts another call.
    pub can_call_engine: bool,
    /// The end of the [grace period](super::grace).
    pub grace_end: Time,
    /// The error for a commit, if too few voters are reachable.
    pub quorum_error: &'a dyn Fn() -> Option<RequestError>,
}

/// What the shard must do for the table, in order and before it makes any other engine call.
#[derive(Debug)]
pub(crate) enum Action {
    Respond(RequestId, Response),
    /// Answer a request of this transaction with [`Transactions::ended_error`].
    Dismiss(TransactionId, RequestId, Op),
    /// Begin a transaction in the engine's writer.
    Begin(TransactionId),
    /// Run statements in the writer's transaction.
    Step(TransactionId, RequestId, Work),
    /// Roll the writer's transaction back.
    Rollback,
    /// Commit the writer's transaction with [`Transactions::start_commit`], or answer the request.
    Commit(ShardRequest),
    /// Acknowledge a commit without changes, once a quorum confirms that this replica still leads.
    Confirm(ShardRequest),
    /// Add a request to the end of the writer's queue. If it belongs to a transaction and the writer
    /// refuses it, call [`Transactions::on_refused`] instead of answering.
    Write(ShardRequest),
    /// Remove a request from that queue without answering it.
    Dequeue(RequestId),
    /// Handle a request as if it had just arrived.
    Retry(ShardRequest),
    /// Tell the writer that a transaction has taken the lock.
    LockTaken,
    /// Run a query on a snapshot, and pass its response to [`Transactions::on_query`].
    Query(Read),
    /// Run a step in a workspace. A new one has an index, and opens once the copy has that and
    /// every acknowledged write. Pass the result to [`Transactions::on_private_step`], or the
    /// failure to [`Transactions::on_query`].
    PrivateStep(Option<Index>, Read),
    /// Fail this query if it has not reached the engine.
    Withdraw(RequestId),
    /// Release a snapshot or a workspace.
    CloseSnapshot(SnapshotKey),
}

/// Counts events in the transactions of one copy since its node started.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TransactionCounters {
    /// Transactions that have committed their changes without holding the write lock before.
    pub concurrent_commits: u64,
    /// Times that a transaction got `SQLITE_BUSY_SNAPSHOT`.
    pub conflicts: u64,
    /// Concurrent transactions that took the lock because similar ones kept conflicting.
    pub conflict_escalations: u64,
    /// Concurrent transactions that took the lock for a statement or for their size.
    pub statement_escalations: u64,
    /// Steps and commits that have waited for another concurrent transaction.
    pub waits: u64,
    /// Waits that were skipped because they would have deadlocked.
    pub deadlocks: u64,
    /// Transactions that have taken the write lock before the commit of its last holder was
    /// durable.
    pub lock_handovers: u64,
}

/// The request that a transaction is running.
#[derive(Debug)]
pub(super) struct Running {
    pub request: ShardRequest,
    pub phase: Phase,
    /// The result of the step's last execution, which its client has not received.
    pub withheld: Option<Box<Withheld>>,
    /// How often the step has been repeated on a newer snapshot.
    pub repetitions: u8,
    /// Whether it has stopped waiting for keys that it can do without.
    pub goes_ahead: bool,
}

impl Running {
    pub(super) fn new(request: ShardRequest, phase: Phase) -> Self {
        Self { request, phase, withheld: None, repetitions: 0, goes_ahead: false }
    }
}

/// An execution of a step in a workspace.
#[derive(Debug)]
pub(super) struct Withheld {
    pub at: Position,
    pub step: PrivateStep,
    /// During a repetition: the workspace of this execution, if it has no changes. The transaction
    /// returns to it if its journal does not repeat, because it may never write.
    pub workspace: Option<SnapshotKey>,
}

/// How far a running request has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Phase {
    /// It is in the queue of the lock table.
    Waiting,
    /// It holds the lock, and the writer has earlier work to finish.
    Queued,
    /// A reader is repeating the step of the journal with this index.
    Repeating(usize),
    /// The engine has it.
    Executing,
}

/// Where the statements of a transaction run.
#[derive(Debug)]
pub(super) enum Place {
    /// On a snapshot, whose position is known once it is open. Every result is checked against that
    /// position, so the engine may release the snapshot without a client seeing different data.
    Snapshot(SnapshotKey, Option<Position>),
    Workspace(Box<Private>),
    Writer,
}

/// A transaction that has begun on this copy and has not ended yet.
#[derive(Debug)]
pub(super) struct Open {
    /// `None` once a request has shown that the client knows the transaction's id.
    pub unclaimed_key: Option<TransactionKey>,
    /// Who began the transaction. `None` if it was sent with a node's admin token.
    pub caller: Option<Arc<Caller>>,
    pub client: Option<IpAddr>,
    /// The start of the last statements that it has sent.
    pub last_sql: String,
    pub begun: Time,
    /// The copy's epoch at that time.
    pub epoch: Option<u64>,
    /// Whether the owner has had the right to insert since. The transaction keeps it, so that it can
    /// finish before the shard moves to a new static owner.
    pub may_insert: bool,
    /// The connection of its last request, if that came from a failover client.
    pub connection: Option<ClientConnection>,
    /// When that connection closed.
    pub disconnected: Option<Time>,
    /// Its place among the holders of the lock and of ends, while it is one.
    pub grant: Option<Grant>,
    /// When the last request completed.
    pub idle_since: Time,
    /// When the last [`Op::KeepAlive`] arrived.
    pub kept_alive: Time,
    pub steps: StepCount,
    pub running: Option<Running>,
    pub waiting: VecDeque<ShardRequest>,
    pub place: Place,
}

impl Open {
    pub(super) fn new(cx: &TransactionContext, begin: &ShardRequest, place: Place) -> Self {
        Self {
            // A repeated read-only `Begin` gets a snapshot of its own.
            unclaimed_key: if matches!(place, Place::Snapshot(..)) {
                None
            } else {
                begin.op.begins()
            },
            caller: begin.transaction.caller.clone(),
            client: begin.transaction.client,
            last_sql: summary(&begin.op, &begin.transaction),
            begun: cx.now,
            epoch: cx.conditions.epoch,
            may_insert: cx.conditions.rights == WriteRights::Owner,
            connection: begin.transaction.connection,
            disconnected: None,
            grant: None,
            idle_since: cx.now,
            kept_alive: cx.now,
            steps: 0,
            running: None,
            waiting: VecDeque::new(),
            place,
        }
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_none() && self.waiting.is_empty()
    }

    pub(super) fn phase(&self) -> Option<Phase> {
        self.running.as_ref().map(|running| running.phase)
    }

    /// Whether it has written, or the step whose result is withheld has.
    pub(super) fn has_changes(&self) -> bool {
        let withheld = self.running.as_ref().and_then(|running| running.withheld.as_ref());
        self.private().is_none_or(|private| private.has_written)
            || withheld.is_some_and(|withheld| withheld.step.result.changed)
    }

    /// Whether it writes or has asked for the lock. See [`super::waits`].
    pub(super) fn is_firm(&self) -> bool {
        self.has_changes()
            || self.private().is_some_and(|private| private.wants_lock)
            || self.running.as_ref().is_some_and(|running| running.request.transaction.writes())
    }

    /// The grant that its client presents if it replays the transaction.
    pub(super) fn client_grant(&self) -> Option<Grant> {
        self.connection.and(self.grant)
    }

    /// Records that its client is alive, and where it is connected.
    pub(super) fn note_request(&mut self, request: &ShardRequest) {
        (self.connection, self.disconnected) = (request.transaction.connection, None);
    }

    pub(super) fn private(&self) -> Option<&Private> {
        if let Place::Workspace(private) = &self.place { Some(private) } else { None }
    }

    pub(super) fn private_mut(&mut self) -> Option<&mut Private> {
        if let Place::Workspace(private) = &mut self.place { Some(private) } else { None }
    }
}

/// The interactive transactions of one copy. See the [module documentation](super).
#[derive(Debug, Default)]
pub(crate) struct Transactions {
    pub(super) open: BTreeMap<TransactionId, Open>,
    /// The transactions whose commit the writer has, and why one must not run it any more.
    pub(super) committing: BTreeMap<TransactionId, (Open, Option<Loss>)>,
    /// The holder of the lock, if it is open in the engine's writer.
    pub(super) in_writer: Option<TransactionId>,
    pub(super) locks: Locks,
    pub(super) commits: Commits,
    pub(super) history: History,
    pub(super) profiles: Profiles,
    /// The requests of transactions that [`Action::Write`] has given to the writer.
    pub(super) enqueued: BTreeMap<RequestId, TransactionId>,
    /// The queries and private steps that have not been answered. They may outlive their
    /// transactions.
    pub(super) queries: BTreeMap<RequestId, (TransactionId, SnapshotKey)>,
    /// Requests that start again once their query has been answered. A second query with the same id
    /// could receive the result of the first.
    retries: BTreeMap<RequestId, ShardRequest>,
    /// The workspaces that have completed a step and are not closed.
    pub(super) workspaces: BTreeSet<SnapshotKey>,
    /// The total size of the journals of private transactions.
    pub(super) journal_bytes: usize,
    /// Numbers the owner's transactions and grants, and all snapshots and workspaces.
    pub(super) count: u64,
    /// The transactions that have changed since the last [`Self::drive`].
    pub(super) changed: VecDeque<TransactionId>,
    /// No transaction has a deadline before this time, under these conditions.
    pub(super) next_scan: Option<(Time, Conditions)>,
    /// When the waiters are next checked against their time limits.
    pub(super) next_check: Option<Time>,
    /// When a waiter has last reached one.
    pub(super) last_timeout: Option<Time>,
    /// The [direct steps](crate::DirectStep) that the node does not know of, and their responses.
    pub(crate) direct: BTreeMap<RequestId, Option<Response>>,
    pub(super) counters: TransactionCounters,
    pub(super) actions: VecDeque<Action>,
}

impl Transactions {
    pub(crate) fn next_action(&mut self) -> Option<Action> {
        self.actions.pop_front()
    }

    /// Whether [`Self::drive`] has nothing to watch. Transactions may still be committing.
    pub(crate) fn is_empty(&self) -> bool {
        self.open.is_empty() && self.next_check.is_none()
    }

    pub(crate) fn counters(&self) -> TransactionCounters {
        self.counters
    }

    /// The transaction that holds the write lock.
    pub(crate) fn lock_holder(&self) -> Option<TransactionId> {
        self.locks.holder(Key::Shard)
    }

    /// Whether a transaction holds the write lock.
    pub(crate) fn is_locked(&self) -> bool {
        self.lock_holder().is_some()
    }

    /// Whether the writer has the commit of `id`, and has not appended it yet.
    pub(crate) fn is_committing(&self, id: TransactionId) -> bool {
        self.committing.contains_key(&id)
    }

    /// Whether a transaction holds the write lock, or is committing.
    pub(crate) fn is_writing(&self) -> bool {
        self.is_locked() || !self.committing.is_empty()
    }

    /// Whether a transaction is open or about to be that would not survive a change of the owner.
    pub(crate) fn needs_owner(&self) -> bool {
        self.has_open() || self.locks.waiters().any(|waiter| waiter.request.op.begins().is_some())
    }

    /// Whether such a transaction has begun.
    pub(crate) fn has_open(&self) -> bool {
        !self.committing.is_empty() || self.open.keys().any(|id| id.term().is_some())
    }

    /// When the holder of the lock began.
    pub(crate) fn locked_since(&self) -> Option<Time> {
        Some(self.open.get(&self.lock_holder()?)?.begun)
    }

    /// When a request has last timed out in the lock table.
    pub(crate) fn last_timeout(&self) -> Option<Time> {
        self.last_timeout
    }

    /// Whether the holder of the lock or of an end can go on to its commit without the writer.
    pub(crate) fn has_running_writer(&self) -> bool {
        let is_running = |open: &Open| matches!(open.phase(), None | Some(Phase::Executing));
        self.locks.writers().any(|id| self.open.get(&id).is_some_and(is_running))
    }

    /// Whether the engine's writer has a transaction open for the table.
    pub(crate) fn uses_writer(&self) -> bool {
        self.in_writer.is_some()
    }

    /// The request that the engine's writer is running for that transaction.
    pub(crate) fn locked_request(&self) -> Option<RequestId> {
        Some(self.open.get(&self.in_writer?)?.running.as_ref()?.request.id)
    }

    /// Like [`Self::locked_request`], to extend its deadline.
    pub(crate) fn locked_request_mut(&mut self) -> Option<&mut ShardRequest> {
        Some(&mut self.open.get_mut(&self.in_writer?)?.running.as_mut()?.request)
    }

    pub(super) fn holds_lock(&self, id: TransactionId) -> bool {
        self.lock_holder() == Some(id)
    }

    pub(super) fn private(&self, id: TransactionId) -> Option<&Private> {
        self.open.get(&id)?.private()
    }

    pub(super) fn private_mut(&mut self, id: TransactionId) -> Option<&mut Private> {
        self.open.get_mut(&id)?.private_mut()
    }

    /// The error for `op` in a transaction that is not open.
    pub(crate) fn ended_error(&self, raft: &Raft, id: TransactionId, op: &Op) -> RequestError {
        if self.is_committing(id) {
            return RequestError::OutcomeUnknown;
        }
        self.history.error(raft, id, matches!(op, Op::Commit(_, _, None, _)))
    }

    pub(super) fn respond(&mut self, id: RequestId, response: impl Into<Response>) {
        self.actions.push_back(Action::Respond(id, response.into()));
    }

    /// Queues a step or commit in its transaction. Returns it if that is not open.
    pub(crate) fn offer(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
    ) -> Option<ShardRequest> {
        self.end_if_lost(cx, id);
        self.claim_key(cx, id);
        let Some(open) = self.open.get_mut(&id) else { return Some(request) };
        open.note_request(&request);
        if open.waiting.len() < cx.limits.queued_steps_max {
            if !request.transaction.statements().is_empty() {
                summarize(&mut open.last_sql, &request.op, &request.transaction);
            }
            open.waiting.push_back(request);
            self.changed.push_back(id);
        } else {
            self.respond(request.id, RequestError::Busy);
        }
        None
    }

    /// Handles an [`Op::KeepAlive`]: notes that the transaction's client is still running.
    pub(crate) fn keep_alive(&mut self, now: Time, id: TransactionId, request: &ShardRequest) {
        if let Some(open) = self.open.get_mut(&id) {
            open.kept_alive = now;
            open.note_request(request);
        }
    }

    /// Handles an [`Op::Disconnected`].
    pub(crate) fn on_disconnected(&mut self, now: Time, connection: Option<ClientConnection>) {
        let is_affected = |open: &&mut Open| connection.is_some() && open.connection == connection;
        self.open
            .values_mut()
            .filter(is_affected)
            .for_each(|it| _ = it.disconnected.get_or_insert(now));
    }

    /// Rolls back a transaction at its client's `request`, if it is open, and answers that.
    pub(crate) fn roll_back(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: &ShardRequest,
    ) {
        self.claim_key(cx, id);
        self.learn_outcome(cx, id, false);
        self.end(cx, id, End::RolledBack);
        self.respond(request.id, Reply::EMPTY);
    }

    /// Rolls back the transaction that holds the write lock, if any.
    pub(crate) fn abort_locked(&mut self, cx: &TransactionContext, loss: Loss) {
        if let Some(id) = self.lock_holder() {
            self.end(cx, id, End::Lost(loss));
        }
    }

    /// Ends the transaction in the writer, if any, because the engine has lost it.
    pub(crate) fn forget_locked(&mut self, cx: &TransactionContext, loss: Loss) {
        if let Some(id) = self.in_writer.take() {
            self.end(cx, id, End::Lost(loss));
        }
    }

    /// Rolls back all transactions of the owner, including those whose commit has not run yet.
    pub(crate) fn abort_all(&mut self, cx: &TransactionContext, loss: &Loss) {
        for (_, refusal) in self.committing.values_mut() {
            refusal.get_or_insert_with(|| loss.clone());
        }
        for id in Vec::from_iter(self.open.keys().copied().filter(|id| id.term().is_some())) {
            self.end(cx, id, End::Lost(loss.clone()));
        }
    }

    /// Removes an open transaction, releases what it holds and answers its requests.
    pub(super) fn end(&mut self, cx: &TransactionContext, id: TransactionId, end: End) {
        let running = self.take_running(id);
        let Some(mut open) = self.open.remove(&id) else { return };
        if self.in_writer.take_if(|it| *it == id).is_some() {
            self.actions.push_back(Action::Rollback);
        }
        match &mut open.place {
            Place::Snapshot(key, _) => self.close_snapshot(Some(*key)),
            Place::Workspace(private) => self.close_snapshot(private.workspace.take()),
            Place::Writer => {}
        }
        let is_failover = matches!(end, End::Lost(Loss::Failover(_)));
        self.retire(cx.limits, id, &open, end);
        let running = running.map(|running| running.request);
        self.dismiss(cx, id, running.into_iter().chain(open.waiting), is_failover);
    }

    /// Forgets a transaction that has left the table, apart from its end.
    pub(super) fn retire(
        &mut self,
        limits: &ShardLimits,
        id: TransactionId,
        open: &Open,
        end: End,
    ) {
        self.journal_bytes -= open.private().map_or(0, |private| private.journal.bytes());
        self.locks.release(id);
        // Closed snapshots are frequent, and no client asks about them.
        if id.term().is_some() || matches!(end, End::Lost(_)) {
            self.history.record(id, end, limits.ended_transactions_max);
        }
    }

    /// Answers or reroutes the requests of a transaction that is no longer open.
    pub(super) fn dismiss(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        requests: impl Iterator<Item = ShardRequest>,
        is_failover: bool,
    ) {
        for request in requests {
            let is_repeatable = match &request.op {
                Op::Resume(_) => id.term().is_some() && is_failover,
                // Its session may have a cached response.
                Op::Commit(..) => true,
                _ => false,
            };
            if request.op.begins().is_some() && cx.now >= request.deadline {
                self.respond(request.id, RequestError::TimedOut);
            } else if is_repeatable && self.awaits_query(request.id) {
                self.retries.insert(request.id, request);
            } else if is_repeatable {
                self.actions.push_back(Action::Retry(request));
            } else if self.is_committing(id) {
                self.respond(request.id, RequestError::OutcomeUnknown);
            } else {
                self.actions.push_back(Action::Dismiss(id, request.id, request.op));
            }
        }
    }

    /// Takes the request that a transaction is running out of whatever it waits for.
    pub(super) fn take_running(&mut self, id: TransactionId) -> Option<Running> {
        let mut running = self.open.get_mut(&id)?.running.take()?;
        self.changed.push_back(id);
        if self.enqueued.remove(&running.request.id).is_some() {
            self.actions.push_back(Action::Dequeue(running.request.id));
        }
        if running.phase == Phase::Waiting {
            self.locks.withdraw(|waiter| waiter.transaction() == Some(id));
        }
        if let Some(withheld) = running.withheld.take() {
            self.close_snapshot(withheld.workspace);
            // The workspace has the effects of a step that does not count.
            if withheld.step.result.changed || !running.request.transaction.is_query() {
                self.close_workspace(id);
            }
        }
        Some(running)
    }

    /// Fails the request that a transaction is running. The transaction stays open.
    pub(super) fn fail_request(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        error: RequestError,
    ) {
        let holds_lock = self.holds_lock(id);
        let Some((running, open)) = self.take_running(id).zip(self.open.get_mut(&id)) else {
            return;
        };
        open.idle_since = cx.now;
        open.private_mut().into_iter().for_each(|private| private.wants_lock &= holds_lock);
        self.respond(running.request.id, error);
    }

    pub(super) fn set_running(&mut self, id: TransactionId, running: Running) {
        let Some(open) = self.open.get_mut(&id) else { unreachable!("{id} is open") };
        assert!(open.running.is_none(), "a transaction runs one request at a time");
        open.running = Some(running);
        self.changed.push_back(id);
    }

    /// Forgets a query that has been answered. Returns its transaction and its snapshot.
    pub(super) fn finish_query(&mut self, id: RequestId) -> Option<(TransactionId, SnapshotKey)> {
        self.actions.extend(self.retries.remove(&id).map(Action::Retry));
        self.queries.remove(&id)
    }

    /// Releases a snapshot or workspace, unless a query may still open it. It is then released once
    /// that query has been withdrawn or answered.
    pub(super) fn close_snapshot(&mut self, key: Option<SnapshotKey>) {
        let Some(key) = key else { return };
        self.workspaces.remove(&key);
        let query = self.queries.iter().find(|(_, (_, used))| *used == key);
        let action = query.map_or(Action::CloseSnapshot(key), |(id, _)| Action::Withdraw(*id));
        self.actions.push_back(action);
    }

    /// Ends what has expired, and starts the requests that can run. Takes constant time if no
    /// transaction has changed or reached a deadline.
    pub(crate) fn drive(&mut self, cx: &TransactionContext) {
        self.scan_if_due(cx);
        self.changed.extend(self.in_writer);
        while let Some(id) = self.changed.pop_front() {
            self.start_next_request(cx, id);
            self.schedule(cx, id);
        }
        self.evict_workspaces(cx);
        debug_assert!(self.in_writer.is_none_or(|id| self.holds_lock(id)));
    }

    /// Whether [`Self::drive`] has work that is due at once.
    pub(crate) fn has_work(&self) -> bool {
        !self.open.is_empty() && !self.changed.is_empty()
    }

    fn start_next_request(&mut self, cx: &TransactionContext, id: TransactionId) {
        // In the writer, the next request waits until the shard has taken or refused the commit.
        let is_committing = || self.actions.iter().any(|it| matches!(it, Action::Commit(_)));
        let can_start = self.in_writer != Some(id) || cx.can_call_engine && !is_committing();
        let Some(open) = self.open.get_mut(&id) else { return };
        let is_ready = open.running.is_none() && can_start;
        let Some(request) = open.waiting.pop_front_if(|_| is_ready) else { return };
        self.changed.push_back(id);
        let (Op::Step(_, steps) | Op::Commit(_, steps, ..)) = request.op else {
            unreachable!("only steps and commits wait in a transaction");
        };
        // The order of reads from one snapshot does not matter.
        if steps != open.steps && id.term().is_some() {
            return self.respond(request.id, RequestError::OutOfOrder);
        }
        open.idle_since = cx.now;
        match (matches!(request.op, Op::Commit(..)), &open.place) {
            (false, Place::Writer) => self.step_in_writer(id, request),
            (false, Place::Workspace(_)) => {
                self.run_step(cx, id, Running::new(request, Phase::Executing))
            }
            (false, &Place::Snapshot(key, _)) => self.step_read_only(id, key, request),
            (true, Place::Writer) => self.actions.push_back(Action::Commit(request)),
            (true, _) => self.commit_private(cx, id, request),
        }
    }
}
