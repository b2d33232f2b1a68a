//! Restores a shard from a file by means of a log entry.
//!
//! Before the entry is proposed, the file is *staged*: stored durably on enough servers for both
//! the Raft quorum and the write quorum. Invariants:
//!
//! * Nothing changes until the entry is committed, and it takes effect in log order: earlier writes
//!   are discarded, and later ones see the new content.
//! * A stage id contains the term of the leader that created it, and only an entry of that term may
//!   refer to it. A copy with an entry of a later term therefore knows every entry that can refer
//!   to the stage, and can delete the file without relying on clocks.
//! * No transaction spans the restore. The entry is proposed while none is running, and none starts
//!   until the copy has reached the entry.
//! * A copy that reaches the entry without the file stops, and needs a full sync from a copy that
//!   has applied the entry.

use std::collections::BTreeSet;

use super::types::StageId;
use super::{CopyState, Shard, entry};
use crate::engine::Fault;
use crate::ids::{Generation, Index, NodeId};
use crate::raft::{Membership, ProposeError, Quorum};
use crate::sql::{Position, RequestError};
use crate::time::Time;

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

/// A request to install a staged file as the live copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestoreInstall {
    /// The staged file.
    pub stage: StageId,
    /// The restore entry, which becomes the new copy's position.
    pub at: Position,
    /// The generation of the new copy.
    pub generation: Generation,
}

#[derive(Debug)]
struct RestoreRequest {
    stage: StageId,
    holders: BTreeSet<NodeId>,
    state: RestoreState,
}

/// The shard's restore state.
#[derive(Default, Debug)]
pub(super) struct Restore {
    /// The restore entry that this owner has been asked to propose.
    requested: Option<RestoreRequest>,
    /// The next result of [`Shard::next_restore_install`].
    pending_install: Option<RestoreInstall>,
    /// The stage that is replacing the live copy, and the index of its entry.
    pub(super) installing: Option<(StageId, Index)>,
    /// The last restore entry applied here. Its staged file no longer exists.
    pub(super) last_restored: Index,
    /// A stage that is no longer needed.
    used: Option<StageId>,
    /// The minimum index of a replacement copy, for example after reaching a restore entry without
    /// its file.
    pub(super) min_replacement_index: Index,
}

impl Restore {
    /// Whether a restore entry is waiting to be proposed, which blocks new writes.
    pub(super) fn is_waiting(&self) -> bool {
        self.requested.as_ref().is_some_and(|request| request.state == RestoreState::Waiting)
    }
}

impl Shard {
    /// Requests a restore entry for `stage`, which is durable on `holders`. Poll
    /// [`Shard::restore_state`] for the result.
    pub fn request_restore(&mut self, now: Time, stage: StageId, holders: BTreeSet<NodeId>) {
        self.now = now;
        let state = RestoreState::Waiting;
        self.restore.requested = Some(RestoreRequest { stage, holders, state });
        self.drive();
    }

    /// The state of the restore entry for `stage`, or `None` if none was requested.
    #[must_use]
    pub fn restore_state(&self, stage: StageId) -> Option<&RestoreState> {
        self.restore.requested.as_ref().filter(|r| r.stage == stage).map(|request| &request.state)
    }

    /// Cancels a requested restore. Returns false if its entry has already been proposed.
    pub fn cancel_restore(&mut self, stage: StageId) -> bool {
        match self.restore_state(stage) {
            Some(RestoreState::Proposed(_)) => false,
            Some(_) => {
                self.restore.requested = None;
                true
            }
            None => true,
        }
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
        let mut voter_sets = std::iter::once(&membership.incoming).chain(&membership.outgoing);
        let enough = voter_sets.all(|voter_set| {
            let count = voter_set.voters.iter().filter(|voter| holders.contains(voter)).count();
            count >= self.policy.write_quorum.copies(voter_set.voters.len())
        });
        enough && Quorum::of(membership).is_met(|node| holders.contains(&node))
    }

    /// Proposes the requested restore entry once no transaction is running.
    pub(super) fn propose_requested_restore(&mut self) {
        let Some(request) = self.restore.requested.as_ref().filter(|_| self.restore.is_waiting())
        else {
            return;
        };
        let stage = request.stage;
        let leads = self.raft.is_established_leader()
            && !self.raft.is_transferring()
            && self.raft.term() == stage.term;
        let busy = self.apply_state.is_executing()
            || self.runs.is_sending()
            || self.transactions.is_locked();
        if leads && (busy || self.raft.membership().is_joint()) {
            return;
        }
        let state = match leads {
            true if self.sealed => RestoreState::Refused(RequestError::Busy),
            false => RestoreState::Refused(self.not_owner()),
            true if !self.is_restore_quorum(&request.holders) => RestoreState::MembershipChanged,
            true => match self.raft.propose(entry::restore_entry(self.commit_time(), stage)) {
                Ok((index, term)) => RestoreState::Proposed(Position { index, term }),
                Err(ProposeError::NotLeader | ProposeError::Transferring) => {
                    RestoreState::Refused(self.not_owner())
                }
                Err(ProposeError::Busy | ProposeError::TooLarge) => {
                    RestoreState::Refused(RequestError::Busy)
                }
            },
        };
        if let Some(request) = &mut self.restore.requested {
            request.state = state;
        }
    }

    /// Handles a committed restore entry. Engine calls in flight finish first, and nothing else is
    /// applied until the new content is installed.
    pub(super) fn on_restore_entry(&mut self, at: Position, stage: StageId) {
        self.rollback_open();
        if !self.apply_state.pending_calls.is_empty() {
            return;
        }
        // All earlier entries are applied, so the copy is no longer failing.
        self.backoff.reset();
        let generation = self.next_generation();
        let install = RestoreInstall { stage, at, generation };
        self.copy = CopyState::Restoring(install);
        self.restore.pending_install = Some(install);
    }

    /// The next staged file to install. Report the result with [`Shard::on_restore_installed`].
    pub fn next_restore_install(&mut self) -> Option<RestoreInstall> {
        self.restore.pending_install.take()
    }

    /// Reports that the staged file is durably installed, or that installing it failed.
    pub fn on_restore_installed(&mut self, now: Time, stage: StageId, result: Result<(), Fault>) {
        self.now = now;
        let CopyState::Restoring(install) = self.copy else { return };
        if install.stage != stage {
            return;
        }
        match result {
            Ok(()) => {
                let base = self.snapshot_at(install.at);
                let swapped =
                    base.is_some_and(|base| self.begin_swap(install.generation, base, None));
                if swapped {
                    self.restore.installing = Some((stage, install.at.index));
                } else {
                    let missing = "the log position of the restore entry".to_owned();
                    self.fail_restore_install(install, Fault::Missing(missing));
                }
            }
            // After reopening, the copy reaches the same entry and retries.
            Err(Fault::Full(_) | Fault::FileLimit(_) | Fault::Io(_) | Fault::Misuse { .. }) => {
                let wait = self.limits.reopen_backoff * 8;
                self.apply_state.epoch += 1;
                self.copy = CopyState::Closed { until: now + wait };
            }
            Err(fault) => self.fail_restore_install(install, fault),
        }
        self.drive();
    }

    fn fail_restore_install(&mut self, install: RestoreInstall, fault: Fault) {
        self.restore.min_replacement_index = install.at.index;
        // A full sync will supply the content, so the local staged file is no longer needed.
        self.restore.used = Some(install.stage);
        self.mark_broken(fault);
    }

    /// Called when the log record for a replacement copy is durable.
    pub(super) fn on_replacement_recorded(&mut self) {
        self.restore.min_replacement_index = Index::ZERO;
        if let Some((stage, index)) = self.restore.installing.take() {
            self.restore.used = Some(stage);
            self.restore.last_restored = index;
        }
    }

    /// A staged file that is no longer needed and can be deleted.
    pub fn take_used_stage(&mut self) -> Option<StageId> {
        self.restore.used.take()
    }
}
