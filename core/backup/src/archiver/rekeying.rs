//! Decides when a shard needs a snapshot because the keys of the backup have changed.

use crate::SnapshotName;
use quorate_raft::ids::{ConfigVersion, Index};
use quorate_raft::marks::sometimes;

/// The progress towards a latest state that the current keys alone restore.
#[derive(Default, Debug)]
pub(super) struct Rekeying {
    /// The keys of this owner's uploads, as in [`SnapshotName::keys`]; `None` before the first.
    keys: Option<Option<ConfigVersion>>,
    /// Segments up to this index may be encrypted to other keys.
    until: Option<Index>,
}

impl Rekeying {
    pub(super) fn observe(
        &mut self,
        keys: Option<ConfigVersion>,
        newest: Option<&SnapshotName>,
        commit: Index,
    ) {
        self.until = self.needs_snapshot(newest);
        let has_changed = self.keys.replace(keys).is_some_and(|before| before != keys);
        if has_changed || self.until.is_none() && newest.is_some_and(|it| it.keys != keys) {
            sometimes!(BackupRekeyed);
            self.until = Some(commit);
        }
    }

    /// The index that a new snapshot has to reach, unless the `newest` one suffices.
    pub(super) fn needs_snapshot(&self, newest: Option<&SnapshotName>) -> Option<Index> {
        let current = newest.filter(|newest| Some(newest.keys) == self.keys);
        self.until.filter(|until| current.is_none_or(|newest| newest.at.index < *until))
    }
}
