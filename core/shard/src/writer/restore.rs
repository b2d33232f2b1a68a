//! Proposes a restore entry once its file is staged and no transaction is running. The invariants
//! of a restore are listed in `copy/restore.rs`.

use std::collections::BTreeSet;

use super::{Writer, WriterContext};
use crate::entry;
use crate::environment::not_owner;
use crate::types::StageId;
use quorate_raft::ProposeError;
use quorate_raft::Raft;
use quorate_raft::ids::{Index, NodeId};
use quorate_sql::{Position, RequestError, SqlError, SqlErrorKind};

/// The state of a requested restore entry.
#[derive(Clone, PartialEq, Debug)]
pub enum RestoreState {
    /// Waiting for running transactions to finish.
    Waiting,
    /// Appended at this position, but not necessarily committed.
    Proposed(Position),
    /// Not appended, and never will be.
    Refused(RequestError),
    /// Not appended: the copies that have staged the file are no longer a quorum.
    MembershipChanged,
}

#[derive(Debug)]
pub(super) struct RestoreRequest {
    stage: StageId,
    holders: BTreeSet<NodeId>,
    state: RestoreState,
}

impl Writer {
    /// Requests a restore entry for `stage`, which is durable on `holders`.
    pub(crate) fn request_restore(&mut self, stage: StageId, holders: BTreeSet<NodeId>) {
        let state = RestoreState::Waiting;
        self.restore = Some(RestoreRequest { stage, holders, state });
    }

    /// Whether a restore entry is waiting to be proposed, which blocks new writes.
    pub(crate) fn is_restore_waiting(&self) -> bool {
        self.restore.as_ref().is_some_and(|request| request.state == RestoreState::Waiting)
    }

    /// Whether a restore entry is waiting, or is in the log after the entry that the copy has `applied`.
    pub(super) fn is_restore_ahead(&self, raft: &Raft, applied: Index) -> bool {
        self.restore.as_ref().is_some_and(|request| match request.state {
            RestoreState::Proposed(at) => at.term == raft.term() && at.index > applied,
            _ => request.state == RestoreState::Waiting,
        })
    }

    /// The state of the restore entry for `stage`, or `None` if none was requested.
    pub(crate) fn restore_state(&self, stage: StageId) -> Option<&RestoreState> {
        self.restore.as_ref().filter(|r| r.stage == stage).map(|request| &request.state)
    }

    /// Cancels a requested restore. Returns false if its entry has already been proposed.
    pub(crate) fn cancel_restore(&mut self, stage: StageId) -> bool {
        match self.restore_state(stage) {
            Some(RestoreState::Proposed(_)) => false,
            Some(_) => {
                self.restore = None;
                true
            }
            None => true,
        }
    }

    /// Proposes the requested restore entry once no transaction is running.
    pub(crate) fn propose_requested_restore(&mut self, cx: &mut WriterContext) {
        if !self.is_restore_waiting() {
            return;
        }
        let Some(request) = &self.restore else { return };
        let stage = request.stage;
        let leads = cx.raft.is_established_leader()
            && !cx.raft.is_transferring()
            && cx.raft.term() == stage.term;
        let busy = self.is_executing() || self.is_sending() || cx.transactions.is_writing();
        let (policy, membership) = (&cx.env.policy, cx.raft.membership());
        let lacks_voters = policy.awaits_start || policy.awaits_survivors(membership);
        if leads && (busy || lacks_voters || membership.is_joint()) {
            return;
        }
        let state = match leads {
            true if cx.env.sealed => RestoreState::Refused(RequestError::Busy),
            false => RestoreState::Refused(not_owner(cx.raft)),
            true if let Some(reason) = &cx.env.policy.ddl_refusal => {
                RestoreState::Refused(SqlError::new(SqlErrorKind::Unsupported, 0, reason).into())
            }
            true if !cx
                .env
                .policy
                .can_acknowledge(cx.raft.membership(), |node| request.holders.contains(&node)) =>
            {
                RestoreState::MembershipChanged
            }
            true => match cx.raft.propose(entry::restore_entry(cx.env.wall, stage)) {
                Ok((index, term)) => RestoreState::Proposed(Position { index, term }),
                Err(ProposeError::NotLeader | ProposeError::Transferring) => {
                    RestoreState::Refused(not_owner(cx.raft))
                }
                Err(ProposeError::Busy | ProposeError::TooLarge) => {
                    RestoreState::Refused(RequestError::Busy)
                }
            },
        };
        if let Some(request) = &mut self.restore {
            request.state = state;
        }
    }
}
