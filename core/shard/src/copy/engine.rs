//! The calls in flight to the copy's engine, and what happens to them when the copy fails.

use std::collections::VecDeque;

use super::{CopyContext, CopyState, LocalCopy};
use crate::api::{EngineCall, EngineCallKind, EngineResponse, RequestId};
use crate::environment::Environment;
use quorate_engine::Fault;
use quorate_raft::ids::Index;
use quorate_sql::{Position, TransactionId};

/// An engine call in flight.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum PendingEngineCall {
    Open,
    /// Opens a copy that has rejected an entry, only to hash it.
    Inspect,
    /// Runs a batch, or finishes an interactive transaction.
    Execute,
    /// Begins an interactive transaction.
    Begin(TransactionId),
    /// Runs a step of an interactive transaction.
    Step(TransactionId, RequestId),
    /// Commits the open SQLite transaction, whose entry is already committed in the log.
    Commit {
        at: Position,
    },
    /// Applies a group of committed entries, which ends at the index `through`.
    Apply {
        at: Position,
        through: Index,
    },
    /// Applies a committed chunk of a run, without committing it in SQLite.
    ApplyChunk {
        index: Index,
    },
    /// Reads the next chunk of the outgoing run.
    ReadSpool,
    /// Rolls back the open SQLite transaction.
    Rollback,
    /// Makes the copy durable.
    Sync,
    /// Empties the WAL to free its disk space.
    Trim,
}

impl LocalCopy {
    /// Issues a call that does not count as in flight: a query, a hash or a supervision.
    pub(crate) fn call(&mut self, kind: EngineCallKind) {
        self.calls.push_back(EngineCall { epoch: self.apply_state.epoch, kind });
    }

    /// Issues a call to the engine's writer, and records what its response will complete.
    pub(crate) fn submit(&mut self, pending: PendingEngineCall, kind: EngineCallKind) {
        let opens = matches!(pending, PendingEngineCall::Open | PendingEngineCall::Inspect);
        assert!(opens != self.is_open(), "a copy accepts calls only while it is open");
        self.apply_state.pending_calls.push_back(pending);
        self.call(kind);
    }

    pub(crate) fn rollback_if(&mut self, open: bool) {
        if open {
            self.submit(PendingEngineCall::Rollback, EngineCallKind::Rollback);
        }
    }

    /// The next call to the engine.
    pub(crate) fn next_call(&mut self) -> Option<EngineCall> {
        self.calls.pop_front()
    }

    /// The calls to the engine's writer that are in flight, oldest first.
    pub(crate) fn pending_calls(&self) -> &VecDeque<PendingEngineCall> {
        &self.apply_state.pending_calls
    }

    /// Whether the engine's writer accepts another call.
    pub(crate) fn accepts_call(&self, env: &Environment) -> bool {
        self.apply_state.pending_calls.len() < env.limits.calls_max
    }

    /// Notes what any response reveals about the copy. Returns false if its `epoch` is obsolete.
    pub(crate) fn observe_response(
        &mut self,
        env: &Environment,
        epoch: u64,
        response: &EngineResponse,
    ) -> bool {
        if epoch != self.apply_state.epoch {
            return false;
        }
        match response {
            EngineResponse::Queried(_, Err(fault @ Fault::Corrupt(_)))
            | EngineResponse::PrivateStepped(_, Err(fault @ Fault::Corrupt(_))) => {
                self.record_corruption(env, fault.clone());
            }
            EngineResponse::Queried(..)
            | EngineResponse::PrivateStepped(..)
            | EngineResponse::Hashed(..) => {}
            EngineResponse::Active { writer, .. } => {
                self.apply_state.is_blocked = !writer;
                if *writer {
                    self.apply_state.last_activity = env.now;
                }
            }
            _ => self.reset_stall_timer(env.now),
        }
        true
    }

    /// Removes the oldest call in flight, which the engine has answered.
    pub(crate) fn complete_call(&mut self) -> PendingEngineCall {
        let call = self.apply_state.pending_calls.pop_front();
        call.unwrap_or_else(|| unreachable!("the engine answers each call once"))
    }

    /// Like [`Self::complete_call`], for a response that only one call can have.
    pub(crate) fn complete(&mut self, expected: PendingEngineCall) {
        assert_eq!(self.complete_call(), expected, "engine responses arrive in call order");
    }

    /// Handles a completed commit, apply or rollback.
    pub(crate) fn on_call_completed(&mut self) {
        let (at, applied) = match self.complete_call() {
            PendingEngineCall::Commit { at } => (at, at.index),
            PendingEngineCall::Apply { at, through } => (at, through),
            PendingEngineCall::ApplyChunk { index } => {
                self.apply_state.applied = self.apply_state.applied.max(index);
                return;
            }
            PendingEngineCall::Rollback => return,
            _ => unreachable!("engine responses arrive in call order"),
        };
        assert!(at.index > self.apply_state.position.index, "entries are applied once, in order");
        (self.apply_state.position, self.apply_state.applied) = (at, applied);
        self.write_fault = None;
        self.backoff.record_progress(false);
    }

    /// Handles an engine failure. No later call was run. A failed commit may still have taken
    /// effect, which the position reveals when the copy is reopened.
    pub(crate) fn on_failed(&mut self, cx: &mut CopyContext, fault: Fault) {
        let syncing =
            matches!(self.apply_state.pending_calls.front(), Some(PendingEngineCall::Sync));
        let wait =
            self.backoff.record_failure(cx.env.now, &fault, syncing, cx.env.limits.reopen_backoff);
        if self.state == CopyState::Open {
            let now = cx.env.now;
            self.write_fault.get_or_insert_with(|| (now, fault.clone())).1 = fault.clone();
        }
        let retry = self.record_apply_failure(&fault);
        self.abandon_pending_calls(cx);
        match fault {
            _ if retry => self.state = CopyState::Closed { until: cx.env.now },
            Fault::Full(_)
            | Fault::FileLimit(_)
            | Fault::Io(_)
            | Fault::ReaderEnded { .. }
            | Fault::Misuse { .. } => {
                self.state = CopyState::Closed { until: cx.env.now + wait };
            }
            Fault::Missing(_)
            | Fault::Corrupt(_)
            | Fault::Conflict { .. }
            | Fault::Foreign(_)
            | Fault::Outvoted
            | Fault::Unreadable { .. } => {
                self.state = CopyState::Broken(fault);
            }
        }
    }

    pub(super) fn mark_broken(&mut self, cx: &mut CopyContext, fault: Fault) {
        self.apply_state.epoch += 1;
        self.abandon_pending_calls(cx);
        self.state = CopyState::Broken(fault);
    }

    /// Drops all calls in flight, and with them any transaction that the engine has open.
    pub(super) fn abandon_pending_calls(&mut self, cx: &mut CopyContext) {
        self.apply_state.fetched.clear();
        self.verify.on_calls_abandoned();
        // A pending commit is already in the log and will be applied from there.
        self.apply_state.pending_calls.clear();
        self.runs.reset(cx.raft.last_index());
        self.has_abandoned_calls = true;
    }

    /// Whether the calls in flight and the open transaction have been dropped since the last check.
    pub(crate) fn take_abandoned(&mut self) -> bool {
        std::mem::take(&mut self.has_abandoned_calls)
    }
}
