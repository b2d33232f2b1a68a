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

use super::{CopyContext, CopyState, LocalCopy};
use crate::types::StageId;
use quorate_engine::Fault;
use quorate_raft::ids::{Generation, Index};
use quorate_sql::Position;

/// After a staged file could not be installed, the copy stays closed for this many times the
/// initial backoff for reopening. The delay does not grow with further failures.
const INSTALL_BACKOFF_FACTOR: u32 = 8;

/// A request to install a staged file as the live copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestoreInstall {
    /// The staged file that is to become the live copy.
    pub stage: StageId,
    /// The restore entry, which becomes the new copy's position.
    pub at: Position,
    /// The generation of the new copy.
    pub generation: Generation,
}

/// The copy's progress through restores.
#[derive(Default, Debug)]
pub(super) struct Restore {
    /// The next result of [`LocalCopy::next_restore_install`].
    pending_install: Option<RestoreInstall>,
    /// The stage that is replacing the live copy, and the index of its entry.
    installing: Option<(StageId, Index)>,
    /// The last restore entry applied here. Its staged file no longer exists.
    pub(super) last_restored: Index,
    /// A stage that is no longer needed.
    used: Option<StageId>,
    /// The minimum index of a replacement copy, for example after reaching a restore entry without
    /// its file.
    pub(super) min_replacement_index: Index,
}

impl LocalCopy {
    /// Handles a committed restore entry. Engine calls in flight finish first, and nothing else is
    /// applied until the new content is installed. The owner's transaction must have been rolled
    /// back.
    pub(crate) fn on_restore_entry(&mut self, at: Position, stage: StageId) {
        if !self.apply_state.pending_calls.is_empty() {
            return;
        }
        // All earlier entries are applied, so the copy is no longer failing.
        self.backoff.reset();
        let generation = self.next_generation();
        let install = RestoreInstall { stage, at, generation };
        self.state = CopyState::Restoring(install);
        self.restore.pending_install = Some(install);
    }

    /// The next staged file to install.
    pub(crate) fn next_restore_install(&mut self) -> Option<RestoreInstall> {
        self.restore.pending_install.take()
    }

    /// The installation of `stage`, if the copy is waiting for it.
    pub(crate) fn restore_install(&self, stage: StageId) -> Option<RestoreInstall> {
        let CopyState::Restoring(install) = self.state else { return None };
        (install.stage == stage).then_some(install)
    }

    /// Ends an installation. If it has succeeded, the swap to the new generation has begun.
    pub(crate) fn finish_restore_install(
        &mut self,
        cx: &mut CopyContext,
        install: RestoreInstall,
        result: Result<(), Fault>,
    ) {
        match result {
            Ok(()) => self.restore.installing = Some((install.stage, install.at.index)),
            // After reopening, the copy reaches the same entry and retries.
            Err(Fault::Full(_) | Fault::FileLimit(_) | Fault::Io(_) | Fault::Misuse { .. }) => {
                let wait = cx.env.limits.reopen_backoff * INSTALL_BACKOFF_FACTOR;
                self.apply_state.epoch += 1;
                self.state = CopyState::Closed { until: cx.env.now + wait };
            }
            Err(fault) => self.fail_restore_install(cx, install, fault),
        }
    }

    fn fail_restore_install(
        &mut self,
        cx: &mut CopyContext,
        install: RestoreInstall,
        fault: Fault,
    ) {
        self.restore.min_replacement_index = install.at.index;
        // A full sync will supply the content, so the local staged file is no longer needed.
        self.restore.used = Some(install.stage);
        self.mark_broken(cx, fault);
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
    pub(crate) fn take_used_stage(&mut self) -> Option<StageId> {
        self.restore.used.take()
    }

    /// The last restore entry that this process has applied, while the copy is open.
    pub fn last_restored(&self) -> Option<Index> {
        Some(self.restore.last_restored).filter(|index| *index > Index::ZERO && self.is_open())
    }
}

#[cfg(test)]
impl LocalCopy {
    /// Acts as if the restore entry at `index` had been applied.
    pub(crate) fn assume_restored(&mut self, index: Index) {
        self.restore.installing = Some((StageId::default(), index));
        self.on_replacement_recorded();
    }
}
