//! The shard's part in continuous backup: commit times, log retention and reading old entries.

use super::Shard;
use crate::backup::Stamp;
use crate::ids::Index;
use crate::raft::{Entry, UnreadableEntry};

/// The shard's inputs from continuous backup.
#[derive(Default, Debug)]
pub(super) struct BackupInputs {
    /// The current wall-clock time. `None` if this node does not back up.
    wall: Option<Stamp>,
    /// The last index that is known to be in the backup store.
    archived: Index,
}

impl BackupInputs {
    /// The index after which the backup still needs the log.
    pub(super) fn hold(&self) -> Option<Index> {
        self.wall.map(|_| self.archived)
    }
}

impl Shard {
    /// Sets the wall-clock time of the current input, or `None` if this node does not back up.
    pub(crate) fn set_wall_clock(&mut self, wall: Option<Stamp>) {
        self.backup.wall = wall;
    }

    /// Retains the entries after `archived`, up to a size limit. Followers do so too, because any
    /// of them may have to continue the backup. Returns whether the index has changed.
    pub(crate) fn set_archived(&mut self, archived: Index) -> bool {
        std::mem::replace(&mut self.backup.archived, archived) != archived
    }

    /// The last restore entry that this process has applied, while the copy is open.
    pub(crate) fn last_restored(&self) -> Option<Index> {
        Some(self.restore.last_restored).filter(|index| *index > Index::ZERO && self.is_open())
    }

    /// See [`crate::raft::Raft::fetch_for_backup`].
    pub(crate) fn fetch_for_backup(&mut self, from: Index, bytes_max: usize) {
        self.raft.fetch_for_backup(from, bytes_max);
    }

    /// Takes the result of [`Shard::fetch_for_backup`].
    pub(crate) fn take_backup_entries(&mut self) -> Option<Result<Vec<Entry>, UnreadableEntry>> {
        self.raft.take_backup_entries()
    }

    /// The commit time of an entry that is about to be proposed, if the shard is backed up.
    pub(super) fn commit_time(&self) -> Option<Stamp> {
        self.backup.wall
    }
}
