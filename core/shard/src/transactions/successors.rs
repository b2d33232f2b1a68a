//! Hands the write lock on before the commit of its holder is durable.
//!
//! Replicating a commit takes longer than the statements of a short transaction. If the lock were
//! held meanwhile, waiting transactions would commit one per round. So a holder for which another
//! transaction waits runs in a workspace, and leaves the engine's writer free. Its commit goes to
//! the writer as a journal, like that of a concurrent transaction, and the next holder takes over
//! its workspace at once. That *successor* sees the changes of its *predecessors*, whose commits
//! share batches.
//!
//! ```text
//! workspace   | A | B | C | D | E | F |
//! writer          |  A    |  B, C |  D, E |
//! ```
//!
//! The rules:
//!
//! * While the lock is held, the writer runs only the commits of earlier holders, in their order.
//!   Each journal is therefore repeated on the state on which it first ran, and has the same
//!   results.
//! * The changes of a pending commit exist only in that workspace and in the writer's open batch.
//!   Readers, files and other copies get them from the log, as they do for any other write.
//! * Only the holder of the lock receives results that depend on pending commits, and never an
//!   error. A successor that has lost the lock or the workspace, or whose statement has failed,
//!   waits for its predecessors and then runs the statement again.
//! * A successor's commit or rollback is answered after its predecessors have committed. If one
//!   fails, the successor is lost.
//!
//! A concurrent transaction joins in if it has waited for the [end of a table](super::ends),
//! because it takes turns anyway. It gives up the lock as soon as anything else needs that.

use super::table::{Hold, Lock, TransactionContext, Transactions};
use crate::api::{RequestId, ShardLimits, ShardRequest};
use quorate_engine::PrivateResult;
use quorate_raft::marks::sometimes;
use quorate_sql::{
    Loss, Op, Predecessors, Reply, Response, Statement, StatementKind, Statements, TransactionId,
};

pub(super) fn predecessor_failed() -> Loss {
    Loss::aborted("the transaction that held the write lock before it has failed to commit")
}

/// Whether the holder of the lock may run `step` in a workspace. Anything else needs the engine's
/// writer, or is checked only there.
pub(super) fn suits_workspace(step: &Statements) -> bool {
    use StatementKind::{Dml, Query, Savepoint, With};
    let uses_rows = |it: &Statement| matches!(it.kind(), Query | With | Dml | Savepoint);
    step.unchanged_since.is_none()
        && step.state.as_ref().is_none_or(|state| state.temp.is_empty())
        && step.statements().iter().all(uses_rows)
}

impl Transactions {
    /// Gives the lock to a private transaction, with the workspace of the last holder if that is on
    /// offer.
    pub(super) fn take_lock(&mut self, id: TransactionId, hold: Hold) {
        self.lock = Some(Lock { id, hold });
        let Some(workspace) = self.pipeline.on_locked(id) else { return };
        sometimes!(LockHandedOn);
        self.counters.lock_handovers += 1;
        self.close_workspace(id);
        let Some(private) = self.private_mut(id) else { unreachable!("{id} is private") };
        (private.workspace, private.can_hand_on) = (Some(workspace), true);
    }

    /// Whether a transaction that needs the lock now should hold it in a workspace.
    pub(super) fn is_contended(&self, cx: &TransactionContext) -> bool {
        cx.has_queued_transaction || self.can_hand_on(cx.limits)
    }

    /// Takes the lock from `id`, if it holds that in a workspace, and offers the workspace to the
    /// next holder.
    pub(super) fn hand_on(&mut self, id: TransactionId) {
        if self.lock.take_if(|lock| lock.id == id).is_some()
            && let Some(private) = self.private_mut(id).filter(|private| private.can_hand_on)
            && let Some(workspace) = private.workspace.take()
        {
            self.pipeline.offer(workspace);
        }
        self.close_workspace(id);
    }

    /// Whether the lock may go to another transaction although commits are pending.
    pub(crate) fn can_hand_on(&self, limits: &ShardLimits) -> bool {
        self.pipeline.has_offer(limits.lock_handovers_max)
    }

    /// Whether the `request` at the head of the writer's queue can continue in the offered
    /// workspace. `is_alone` says that no other request waits there.
    pub(crate) fn can_take_over(&self, request: &ShardRequest, is_alone: bool) -> bool {
        match request.op {
            Op::Begin(..) => true,
            Op::Step(id, _) => self.open.get(&id).is_some_and(|open| match open.has_attempt() {
                true => is_alone,
                false => open.private().is_some_and(|private| private.needs_no_snapshot()),
            }),
            _ => false,
        }
    }

    /// Closes the offered workspace, which no transaction has taken. Other writes may then run.
    pub(crate) fn end_handover(&mut self) {
        let workspace = self.pipeline.withdraw_offer();
        self.close_snapshot(workspace);
    }

    /// Whether `request` is a commit that does not wait for the holder of the lock: that of an
    /// earlier holder, or of a transaction that has ended. These are at the head of the writer's
    /// queue.
    pub(crate) fn passes_lock(&self, request: &ShardRequest) -> bool {
        let Op::Commit(id, ..) = request.op else { return false };
        !request.is_concurrent_commit() || self.pipeline.has_commit(id)
    }

    /// Whether the holder of the lock can go on to its own commit while earlier ones are pending.
    pub(crate) fn has_running_successor(&self) -> bool {
        self.lock_holder().is_some_and(|id| self.pipeline.has_predecessors(id) && self.may_run(id))
    }

    /// Whether the predecessors of `id`, if it has any, allow it to run a request now.
    pub(super) fn may_run(&self, id: TransactionId) -> bool {
        let workspace = || self.open.get(&id)?.private()?.workspace;
        !self.pipeline.has_predecessors(id)
            || !self.pipeline.has_failed_predecessor(id)
                && self.holds_lock(id)
                && workspace().is_some()
    }

    /// The state of the predecessors of `id`, for the response to a request that has run.
    pub(super) fn pending_predecessors(&self, id: TransactionId) -> Option<Predecessors> {
        self.pipeline.has_predecessors(id).then_some(Predecessors::Pending)
    }

    /// Whether the `result` of a step must be discarded, because it may depend on pending commits.
    pub(super) fn must_discard(&self, id: TransactionId, result: &PrivateResult) -> bool {
        *result == PrivateResult::Missing
            || self.pipeline.has_predecessors(id) && !(result.is_success() && self.may_run(id))
    }

    /// Starts `request` again in a new workspace, once the transaction has no pending predecessors.
    pub(super) fn restart(&mut self, id: TransactionId, request: ShardRequest) {
        sometimes!(self.pipeline.has_predecessors(id), SuccessorWaited);
        self.close_workspace(id);
        let Some(open) = self.open.get_mut(&id) else { unreachable!("{id} is open") };
        open.waiting.push_front(request);
        self.changed.push_back(id);
    }

    /// Records that the commit of `id` will not be appended. The next [`Self::drive`] ends its
    /// successors.
    pub(super) fn on_commit_failed(&mut self, id: TransactionId) {
        if self.pipeline.on_failed(id) {
            self.next_scan = None;
            self.changed.extend(self.pipeline.successors());
        }
    }

    /// Lets those continue whose predecessors have been settled.
    pub(super) fn settle_predecessors(&mut self, cx: &TransactionContext) {
        let led_term = cx.raft.is_leader().then(|| cx.raft.term());
        if self.pipeline.settle(led_term, cx.copy.position().index) {
            self.changed.extend(self.pipeline.successors());
        }
        while let Some((request, have_committed)) = self.pipeline.take_rollback(cx.now) {
            self.confirm_rollback(request, have_committed);
        }
    }

    /// Answers a rollback. Any server can say that a transaction is not open, so its client takes
    /// the absence of a confirmation for the failure.
    fn confirm_rollback(&mut self, request: RequestId, have_committed: bool) {
        let predecessors = have_committed.then_some(Predecessors::Committed);
        self.respond(request, Response { predecessors, ..Reply::EMPTY.into() });
    }
}
