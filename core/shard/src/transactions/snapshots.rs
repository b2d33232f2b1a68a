//! Read-only transactions, which run on a snapshot of any copy.
//!
//! Snapshots pin SQLite's WAL, so their number, age and idle time are limited. A snapshot ends when
//! the copy is closed, but does not depend on terms or ownership.

use std::time::Duration;

use super::escalation::different_results;
use super::history::End;
use super::shares::SnapshotShares;
use super::table::{Action, Open, Phase, Place, Running, TransactionContext, Transactions};
use crate::api::{RequestId, ShardRequest};
use crate::reads::{QueryEnd, Read, SnapshotAccess};
use quorate_engine::{SnapshotKey, Work};
use quorate_raft::time::Time;
use quorate_sql::{
    Consistency, Digest, Loss, Op, Position, Reply, RequestError, Response, SqlError, SqlErrorKind,
    TransactionId, UserId,
};

/// When the limit is reached, a snapshot that has been idle for this long makes room for a new one,
/// unless that is for a user who already has more.
const EVICTABLE_AFTER: Duration = Duration::from_secs(15);
const SQLITE_BUSY: i32 = 5;

/// The error for a snapshot that would exceed `limit` snapshots per `scope`.
pub fn too_many_snapshots(limit: usize, scope: &str) -> RequestError {
    let message = format!(
        "too many open read transactions (the limit is {limit} per {scope}); the statement was not \
         run. Retry it after other read transactions have ended"
    );
    let kind = SqlErrorKind::Engine;
    RequestError::Sql(SqlError::new(kind, SQLITE_BUSY, message))
}

/// The loss of a read-only transaction that has reached its `age` or `idle` limit.
pub(super) fn snapshot_expired(name: &str, limit: Duration) -> Loss {
    Loss::Aborted(format!("its read snapshot reached the {name} limit of {} s", limit.as_secs()))
}

impl Transactions {
    /// The number of snapshots that are open or being opened.
    pub(crate) fn snapshot_count(&self) -> usize {
        self.open.values().filter(|open| matches!(open.place, Place::Snapshot(..))).count()
    }

    /// Whether `id` is that of a query for which [`Self::on_query`] must be called.
    pub(crate) fn awaits_query(&self, id: RequestId) -> bool {
        self.queries.contains_key(&id)
    }

    /// Begins or resumes a read-only transaction under the unused `id`.
    pub(crate) fn begin_read_only(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        request: ShardRequest,
    ) {
        let Some(key) = self.allocate_snapshot(cx, id.user) else {
            return self.respond(request.id, too_many_snapshots(cx.limits.snapshots_max, "copy"));
        };
        let first = match &request.op {
            Op::Resume(resume) => resume.journal.steps().first(),
            _ => None,
        };
        let phase = if first.is_some() { Phase::Repeating(0) } else { Phase::Executing };
        let statements = first.map_or(&*request.transaction, |step| &step.transaction).clone();
        let statements = Work::from(statements).on_behalf_of(&request.transaction);
        let access = SnapshotAccess::Open(key);
        let consistency = request.op.consistency().unwrap_or(Consistency::Local);
        self.query(id, (request.id, request.deadline), statements, (access, consistency));
        let mut open = Open::new(cx, &request, Place::Snapshot(key, None));
        open.running = Some(Running::new(request, phase));
        let previous = self.open.insert(id, open);
        self.changed.push_back(id);
        assert!(previous.is_none(), "transaction ids are not reused");
    }

    /// Returns the key for another snapshot of `user`, if there is room or one can be evicted.
    fn allocate_snapshot(&mut self, cx: &TransactionContext, user: UserId) -> Option<SnapshotKey> {
        if self.snapshot_count() >= cx.limits.snapshots_max {
            let all = self.open.iter().map(|(id, open)| (open.idle_since, *id));
            let shares = SnapshotShares::new(all);
            let idle = self.open.iter().filter(|(id, open)| {
                id.holder().is_some()
                    && open.is_idle()
                    && cx.now.since(open.idle_since) >= EVICTABLE_AFTER
                    && shares.held_by(id.user) >= shares.held_by(user)
            });
            let (id, loss) = match idle.map(|(id, open)| (open.idle_since, *id)).min() {
                Some((_, id)) => (id, snapshot_expired("idle", EVICTABLE_AFTER)),
                None => (shares.excess_for(user)?, Loss::aborted(SnapshotShares::EXCEEDED)),
            };
            self.end(cx, id, End::Lost(loss));
        }
        self.count += 1;
        Some(SnapshotKey(self.count))
    }

    fn query(
        &mut self,
        transaction: TransactionId,
        (id, deadline): (RequestId, Time),
        statements: Work,
        (access, consistency): (SnapshotAccess, Consistency),
    ) {
        self.queries.insert(id, (transaction, access.key()));
        let snapshot = Some(access);
        let read = Read { id, transaction: statements, consistency, snapshot, deadline };
        self.actions.push_back(Action::Query(read));
    }

    /// Runs a step on the transaction's snapshot.
    pub(super) fn step_read_only(
        &mut self,
        id: TransactionId,
        key: SnapshotKey,
        request: ShardRequest,
    ) {
        let access = (SnapshotAccess::Existing(key), Consistency::Local);
        self.query(id, (request.id, request.deadline), request.transaction.clone(), access);
        self.set_running(id, Running::new(request, Phase::Executing));
    }

    /// Handles the response to [`Action::Query`], or the failure of [`Action::PrivateStep`].
    pub(crate) fn on_query(
        &mut self,
        cx: &TransactionContext,
        request: RequestId,
        (end, response): (QueryEnd, Response),
    ) {
        let Some((id, key)) = self.finish_query(request) else { return };
        if let (Some(_), Some(error)) = (id.term(), response.reply.error()) {
            return self.on_private_failure(cx, (id, key), error.clone());
        }
        let Some(Open { place: Place::Snapshot(_, opened), running, idle_since, .. }) =
            self.open.get_mut(&id)
        else {
            return self.actions.push_back(Action::CloseSnapshot(key));
        };
        if let (None, Reply::Done { at, .. }) = (*opened, &response.reply) {
            *opened = Some(*at);
        }
        let intact_at = opened.filter(|at| end == QueryEnd::At(*at));
        let Some(running) = running.take() else { return };
        *idle_since = cx.now;
        self.changed.push_back(id);
        match intact_at {
            Some(at) => self.on_read_only_query(cx, id, running, (key, at, response)),
            None => self.on_read_only_failure(cx, id, &running.request, (end, response)),
        }
    }

    fn on_read_only_query(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        Running { request, phase, .. }: Running,
        (key, at, mut response): (SnapshotKey, Position, Response),
    ) {
        if let (Op::Resume(resume), Phase::Repeating(index)) = (&request.op, phase) {
            let steps = resume.journal.steps();
            if Digest::of_response(&response) != Some(steps[index].digest) {
                self.end(cx, id, End::RolledBack);
                return self.respond(request.id, RequestError::lost(different_results()));
            }
            if let (Some(next), Some(open)) = (steps.get(index + 1), self.open.get_mut(&id)) {
                let ids = (request.id, request.deadline);
                let statements =
                    Work::from(next.transaction.clone()).on_behalf_of(&request.transaction);
                open.running = Some(Running::new(request, Phase::Repeating(index + 1)));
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
        let was_open = |open: &Open| matches!(open.place, Place::Snapshot(_, Some(_)));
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
