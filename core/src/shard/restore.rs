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
use super::{CopyState, Shard, ShardError, entry};
use crate::engine::{Fault, Position};
use crate::ids::{Generation, Index, NodeId};
use crate::raft::{Membership, ProposeError, Quorum};
use crate::time::Time;

/// The state of a requested restore entry.
#[derive(Clone, PartialEq, Debug)]
pub enum RestoreState {
    /// Waiting for running transactions to finish.
    Waiting,
    /// Appended at this position, but not necessarily committed.
    Proposed(Position),
    /// Not appended, and never will be.
    Refused(ShardError),
}

/// A request to install a staged file as the live copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Placing {
    /// The staged file.
    pub stage: StageId,
    /// The restore entry, which becomes the new copy's position.
    pub at: Position,
    /// The generation of the new copy.
    pub generation: Generation,
}

#[derive(Debug)]
struct Wanted {
    stage: StageId,
    holders: BTreeSet<NodeId>,
    state: RestoreState,
}

/// The shard's restore state.
#[derive(Default, Debug)]
pub(super) struct Restore {
    /// The restore entry that this owner has been asked to propose.
    wanted: Option<Wanted>,
    /// The next result of [`Shard::next_place`].
    place: Option<Placing>,
    /// The stage that is replacing the live copy, and the index of its entry.
    pub(super) placed: Option<(StageId, Index)>,
    /// The last restore entry applied here. Its staged file no longer exists.
    pub(super) done: Index,
    /// A stage that is no longer needed.
    used: Option<StageId>,
    /// The minimum index of a replacement copy, for example after reaching a restore entry without
    /// its file.
    pub(super) at_least: Index,
}

impl Restore {
    /// Whether a restore entry is waiting to be proposed, which blocks new writes.
    pub(super) fn waits(&self) -> bool {
        self.wanted.as_ref().is_some_and(|wanted| wanted.state == RestoreState::Waiting)
    }
}

impl Shard {
    /// Requests a restore entry for `stage`, which is durable on `holders`. Poll
    /// [`Shard::restore_state`] for the result.
    pub fn put_restore(&mut self, now: Time, stage: StageId, holders: BTreeSet<NodeId>) {
        self.now = now;
        let state = RestoreState::Waiting;
        self.restore.wanted = Some(Wanted { stage, holders, state });
        self.drive();
    }

    /// The state of the restore entry for `stage`, or `None` if none was requested.
    #[must_use]
    pub fn restore_state(&self, stage: StageId) -> Option<&RestoreState> {
        self.restore.wanted.as_ref().filter(|w| w.stage == stage).map(|wanted| &wanted.state)
    }

    /// Cancels a requested restore. Returns false if its entry has already been proposed.
    pub fn cancel_restore(&mut self, stage: StageId) -> bool {
        match self.restore_state(stage) {
            Some(RestoreState::Proposed(_)) => false,
            Some(_) => {
                self.restore.wanted = None;
                true
            }
            None => true,
        }
    }

    /// Whether `holders` satisfies both the Raft quorum and the write quorum.
    #[must_use]
    pub fn are_enough(&self, holders: &BTreeSet<NodeId>) -> bool {
        self.are_enough_of(self.raft.membership(), holders)
    }

    /// Like [`Shard::are_enough`], for both the current membership and the one that governed the
    /// entry at `index`.
    #[must_use]
    pub fn are_enough_for(&self, index: Index, holders: &BTreeSet<NodeId>) -> bool {
        self.are_enough(holders) && self.are_enough_of(self.raft.membership_at(index), holders)
    }

    fn are_enough_of(&self, membership: &Membership, holders: &BTreeSet<NodeId>) -> bool {
        let mut halves = std::iter::once(&membership.incoming).chain(&membership.outgoing);
        let enough = halves.all(|half| {
            let held = half.voters.iter().filter(|voter| holders.contains(voter)).count();
            held >= self.terms.write_quorum.copies(half.voters.len())
        });
        enough && Quorum::of(membership).is_met(|node| holders.contains(&node))
    }

    /// Proposes the requested restore entry once no transaction is running.
    pub(super) fn put_wanted(&mut self) {
        let Some(wanted) = self.restore.wanted.as_ref().filter(|_| self.restore.waits()) else {
            return;
        };
        let stage = wanted.stage;
        let leads = self.raft.is_settled_leader()
            && !self.raft.is_transferring()
            && self.raft.term() == stage.term;
        let runs = self.follow.executes() || self.writer.interactive.is_some();
        if leads && (runs || self.raft.membership().is_joint()) {
            return;
        }
        let put = match leads {
            true if self.sealed => Err(ShardError::Busy),
            false => Err(self.not_owner()),
            true if !self.are_enough(&wanted.holders) => Err(ShardError::NotStaged(
                "the shard's membership changed during staging".to_owned(),
            )),
            true => self.raft.propose(entry::restore(stage)).map_err(|error| match error {
                ProposeError::NotLeader | ProposeError::Transferring => self.not_owner(),
                ProposeError::Busy | ProposeError::TooLarge => ShardError::Busy,
            }),
        };
        let state = match put {
            Ok((index, term)) => RestoreState::Proposed(Position { index, term }),
            Err(error) => RestoreState::Refused(error),
        };
        if let Some(wanted) = &mut self.restore.wanted {
            wanted.state = state;
        }
    }

    /// Handles a committed restore entry. Engine calls in flight finish first, and nothing else is
    /// applied until the new content is installed.
    pub(super) fn come_to_restore(&mut self, at: Position, stage: StageId) {
        self.undo_open();
        if !self.follow.orders.is_empty() {
            return;
        }
        // All earlier entries are applied, so the copy is no longer failing.
        self.failing.reset();
        let generation = self.next_generation();
        let placing = Placing { stage, at, generation };
        self.copy = CopyState::Placing(placing);
        self.restore.place = Some(placing);
    }

    /// The next staged file to install. Report the result with [`Shard::placed`].
    pub fn next_place(&mut self) -> Option<Placing> {
        self.restore.place.take()
    }

    /// Reports that the staged file is durably installed, or that installing it failed.
    pub fn placed(&mut self, now: Time, stage: StageId, result: Result<(), Fault>) {
        self.now = now;
        let CopyState::Placing(placing) = self.copy else { return };
        if placing.stage != stage {
            return;
        }
        match result {
            Ok(()) => {
                let base = self.base_at(placing.at);
                let fits = base.is_some_and(|base| self.put_in_place(placing.generation, base));
                if fits {
                    self.restore.placed = Some((stage, placing.at.index));
                } else {
                    self.lacks_restored(
                        placing,
                        Fault::Missing("the log position of the restore entry".to_owned()),
                    );
                }
            }
            // After reopening, the copy reaches the same entry and retries.
            Err(Fault::Full(_) | Fault::Io(_) | Fault::Misuse { .. }) => {
                let wait = self.limits.reopen * 8;
                self.follow.epoch += 1;
                self.copy = CopyState::Closed { until: now + wait };
            }
            Err(fault) => self.lacks_restored(placing, fault),
        }
        self.drive();
    }

    fn lacks_restored(&mut self, placing: Placing, fault: Fault) {
        self.restore.at_least = placing.at.index;
        // A full sync will supply the content, so the local staged file is no longer needed.
        self.restore.used = Some(placing.stage);
        self.break_copy(fault);
    }

    /// Called when the log record for a replacement copy is durable.
    pub(super) fn restore_is_recorded(&mut self) {
        self.restore.at_least = Index::ZERO;
        if let Some((stage, index)) = self.restore.placed.take() {
            self.restore.used = Some(stage);
            self.restore.done = index;
        }
    }

    /// A staged file that is no longer needed and can be deleted.
    pub fn take_used_stage(&mut self) -> Option<StageId> {
        self.restore.used.take()
    }
}
