//! Transactions on a snapshot: read-only ones on any copy, and demoted ones at the owner.
//!
//! Snapshots pin SQLite's WAL, so their number, age and idle time are limited. A snapshot ends when
//! the copy is closed, but does not depend on terms or ownership.

use std::time::Duration;

use super::history::End;
use super::locked::{different_results, is_query};
use super::table::{Action, Open, Running, Snapshot, Stage, TransactionContext, Transactions};
use crate::engine::SnapshotKey;
use crate::marks::sometimes;
use crate::shard::api::{RequestId, ShardRequest};
use crate::shard::reads::{QueryEnd, Read, SnapshotAccess};
use crate::sql::{
    Consistency, Digest, Loss, Op, Outcome, Reply, RequestError, Response, SqlError, SqlErrorKind,
    Transaction, TransactionId,
};
use crate::time::Time;

/// The longest that a demotion waits for its snapshot.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(1);
/// When the limit is reached, a snapshot that has been idle for this long makes room for a new one.
const EVICTABLE_AFTER: Duration = Duration::from_secs(15);
const SQLITE_BUSY: i32 = 5;

/// The error for a snapshot that would exceed `limit` snapshots per `scope`.
pub(crate) fn too_many_snapshots(limit: usize, scope: &str) -> RequestError {
    let message = format!(
        "too many open read transactions (the limit is {limit} per {scope}); the statement was not \
         run. Retry it after other read transactions have ended"
    );
    let kind = SqlErrorKind::Engine;
    RequestError::Sql(SqlError { kind, code: SQLITE_BUSY, message, statement: 0 })
}

/// The loss of a read-only transaction that has reached its `age` or `idle` limit.
pub(super) fn snapshot_expired(name: &str, limit: Duration) -> Loss {
    Loss::Aborted(format!("its read snapshot reached the {name} limit of {} s", limit.as_secs()))
}

impl Transactions {
    /// The number of snapshots that are open or being opened.
    pub(in crate::shard) fn snapshot_count(&self) -> usize {
        self.open.values().filter(|open| open.snapshot.key().is_some()).count()
    }

    /// Whether `id` is that of a query for which [`Self::on_query`] must be called.
    pub(in crate::shard) fn awaits_query(&self, id: RequestId) -> bool {
        self.queries.contains_key(&id)
    }

    /// Begins or resumes a read-only transaction under the unused `id`.
    pub(in crate::shard) fn begin_read_only(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
    ) {
        let Some(key) = self.allocate_snapshot(cx) else {
            return self.respond(request.id, too_many_snapshots(cx.limits.snapshots_max, "copy"));
        };
        let first = match &request.op {
            Op::Resume(resume) => resume.journal.steps().first(),
            _ => None,
        };
        let stage = if first.is_some() { Stage::Repeating(0) } else { Stage::Executing };
        let statements = first.map_or(&request.transaction, |step| &step.transaction).clone();
        let access = SnapshotAccess::Open(key);
        let consistency = request.op.consistency().unwrap_or(Consistency::Local);
        self.query(id, (request.id, request.deadline), statements, (access, consistency));
        let snapshot = Snapshot::Opening(key, request.deadline);
        let running = Some(Running { request, stage });
        let previous = self.open.insert(id, Open { snapshot, running, ..Open::new(cx.now, None) });
        assert!(previous.is_none(), "transaction ids are not reused");
    }

    /// Returns the key for another snapshot, if there is room or an idle one can be evicted.
    fn allocate_snapshot(&mut self, cx: &TransactionContext) -> Option<SnapshotKey> {
        if self.snapshot_count() >= cx.limits.snapshots_max {
            let idle =
                self.open.iter().filter(|(id, open)| id.holder().is_some() && open.is_idle());
            let oldest = idle.map(|(id, open)| (open.idle_since, *id)).min();
            let (_, id) = oldest.filter(|(since, _)| cx.now.since(*since) >= EVICTABLE_AFTER)?;
            self.end(cx, id, End::Lost(snapshot_expired("idle", EVICTABLE_AFTER)));
        }
        self.count += 1;
        Some(SnapshotKey(self.count))
    }

    fn query(
        &mut self,
        transaction: TransactionId,
        (id, deadline): (RequestId, Time),
        statements: Transaction,
        (access, consistency): (SnapshotAccess, Consistency),
    ) {
        self.queries.insert(id, (transaction, access.key()));
        let snapshot = Some(access);
        let read = Read { id, transaction: statements, consistency, snapshot, deadline };
        self.actions.push_back(Action::Query(read));
    }

    /// Opens a snapshot for the locked transaction `id`, which is about to be demoted. Returns false
    /// if there is none to wait for.
    pub(super) fn request_snapshot(&mut self, cx: &TransactionContext, id: TransactionId) -> bool {
        let needs_one = |open: &Open| {
            open.snapshot == Snapshot::NotRequested
                && open.reads.as_ref().is_some_and(|reads| !reads.is_empty())
        };
        if !self.open.get(&id).is_some_and(needs_one) {
            return false;
        }
        let key = self.allocate_snapshot(cx);
        let until = cx.now + SNAPSHOT_TIMEOUT.min(cx.limits.demotion_delay);
        if let Some(open) = self.open.get_mut(&id) {
            open.snapshot = key.map_or(Snapshot::Unavailable, |key| Snapshot::Opening(key, until));
        }
        let Some(key) = key else { return false };
        // Request ids count up from zero, so this one is unused.
        let request = (RequestId(u64::MAX - key.0), cx.now + SNAPSHOT_TIMEOUT);
        let access = (SnapshotAccess::Open(key), Consistency::Local);
        self.query(id, request, Transaction::default(), access);
        true
    }

    /// Runs a step on the transaction's snapshot, or queues it for the write lock.
    pub(super) fn step_on_snapshot(&mut self, id: TransactionId, request: ShardRequest) {
        let Some(open) = self.open.get_mut(&id) else { return };
        match open.snapshot {
            Snapshot::Open(key, _) if id.holder().is_some() || is_query(&request.transaction) => {
                let (ids, statements) =
                    ((request.id, request.deadline), request.transaction.clone());
                open.running = Some(Running { request, stage: Stage::Executing });
                self.query(
                    id,
                    ids,
                    statements,
                    (SnapshotAccess::Existing(key), Consistency::Local),
                );
            }
            _ => {
                assert!(id.term().is_some(), "a read-only transaction ends with its snapshot");
                self.actions.push_back(Action::Enqueue(request));
            }
        }
    }

    /// Handles the response to [`Action::Query`].
    pub(in crate::shard) fn on_query(
        &mut self,
        cx: &TransactionContext,
        request: RequestId,
        (end, response): (QueryEnd, Response),
    ) {
        let Some((id, key)) = self.queries.remove(&request) else { return };
        let Some(open) = self.open.get_mut(&id).filter(|open| open.snapshot.key() == Some(key))
        else {
            return self.actions.push_back(Action::CloseSnapshot(key));
        };
        if let (Snapshot::Opening(..), Reply::Done { at, .. }) = (open.snapshot, &response.reply) {
            // A snapshot that was opened only after a demotion may contain another writer's changes.
            if open.reads.as_ref().is_none_or(|reads| reads.at == *at) {
                open.snapshot = Snapshot::Open(key, *at);
            }
        }
        let is_intact = matches!(open.snapshot, Snapshot::Open(_, at) if end == QueryEnd::At(at));
        let running = open.running.take_if(|running| running.request.id == request);
        if running.is_some() {
            open.idle_since = cx.now;
        }
        if id.holder().is_some() {
            let Some(running) = running else { return };
            return self.on_read_only_query(cx, id, running, (end, is_intact, response));
        }
        if !is_intact {
            open.snapshot = Snapshot::Unavailable;
            self.actions.push_back(Action::CloseSnapshot(key));
        }
        let Some(Running { request, .. }) = running else { return };
        let result = match response.reply {
            Reply::Done { rows, .. } if is_intact => Ok(rows),
            // Only the writer can run a statement that the reader refuses.
            Reply::Failed(RequestError::Sql(error))
                if is_intact
                    && !matches!(
                        error.kind,
                        SqlErrorKind::ReadOnly | SqlErrorKind::Unsupported
                    ) =>
            {
                Err(error)
            }
            _ => return self.actions.push_back(Action::Enqueue(request)),
        };
        sometimes!(DemotedTransactionRead);
        let outcome = Outcome { result, state: response.state };
        open.steps += 1;
        if let Some(reads) = &mut open.reads {
            reads.record(request.transaction, &outcome, cx.limits.read_set_bytes_max);
        }
        self.respond(request.id, outcome.respond(|rows| Reply::Stepped { rows }));
    }

    fn on_read_only_query(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        Running { request, stage }: Running,
        (end, is_intact, mut response): (QueryEnd, bool, Response),
    ) {
        let snapshot = self.open.get(&id).map(|open| open.snapshot);
        let (Some(Snapshot::Open(key, at)), true) = (snapshot, is_intact) else {
            return self.on_read_only_failure(cx, id, &request, (end, response));
        };
        if let (Op::Resume(resume), Stage::Repeating(index)) = (&request.op, stage) {
            let steps = resume.journal.steps();
            if Digest::of_response(&response) != Some(steps[index].digest) {
                self.end(cx, id, End::RolledBack);
                return self.respond(request.id, RequestError::lost(different_results()));
            }
            if let (Some(next), Some(open)) = (steps.get(index + 1), self.open.get_mut(&id)) {
                let (ids, statements) = ((request.id, request.deadline), next.transaction.clone());
                open.running = Some(Running { request, stage: Stage::Repeating(index + 1) });
                let access = (SnapshotAccess::Existing(key), Consistency::Local);
                return self.query(id, ids, statements, access);
            }
            response = Reply::EMPTY.into();
        }
        if let Reply::Done { rows, .. } = response.reply {
            response.reply = match request.op {
                Op::Step(..) => Reply::Stepped { rows },
                _ => Reply::Began { transaction: id, at, rows },
            };
        }
        self.respond(request.id, response);
    }

    /// Answers a request whose query did not see the transaction's snapshot.
    fn on_read_only_failure(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: &ShardRequest,
        (end, mut response): (QueryEnd, Response),
    ) {
        let was_open = |open: &Open| matches!(open.snapshot, Snapshot::Open(..));
        let released =
            "its read snapshot was released because the WAL grew too large or a read failed";
        if self.open.get(&id).is_some_and(was_open) && end != QueryEnd::NotRun {
            let explains_itself = matches!(
                response.reply.error(),
                Some(RequestError::TransactionLost { .. } | RequestError::CopyUnusable(_))
            );
            if !explains_itself {
                response = RequestError::lost(Loss::aborted(released)).into();
            }
            self.end(cx, id, End::Lost(Loss::aborted(released)));
        } else if request.op.begins().is_some() {
            self.end(cx, id, End::RolledBack);
        }
        self.respond(request.id, response);
    }
}
