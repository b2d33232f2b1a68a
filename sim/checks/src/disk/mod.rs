//! Simulated disks, which model durable state, pending writes and the effects of crashes.

mod directory;
mod shadow;

pub use directory::{Batch, DirId, Directory, DirectoryBackup};
pub use shadow::{EntrySummary, LogChange, ShadowLog};

use quorate_node::{Index, LogId, NodeId, Term};

/// All data directories ever created in a run.
#[derive(Debug, Default)]
pub struct Disks {
    dirs: Vec<Directory>,
}

impl Disks {
    /// Adds a directory, and returns its id.
    pub fn add(&mut self, directory: Directory) -> DirId {
        self.dirs.push(directory);
        DirId(self.dirs.len() - 1)
    }

    /// The directory with this id.
    pub fn get(&self, id: DirId) -> &Directory {
        &self.dirs[id.0]
    }

    /// Like [`Self::get`], in order to change it.
    pub fn get_mut(&mut self, id: DirId) -> &mut Directory {
        &mut self.dirs[id.0]
    }

    /// The directory that currently represents `node`, that is, the one that is not retired.
    pub fn current_of(&self, node: NodeId) -> Option<&Directory> {
        self.dirs.iter().rev().find(|d| d.node == node && d.retired.is_none())
    }

    /// All directories with their ids.
    pub fn iter(&self) -> impl Iterator<Item = (DirId, &Directory)> {
        self.dirs.iter().enumerate().map(|(index, dir)| (DirId(index), dir))
    }

    /// Whether the node's directory was cloned or rolled back. In that case any directory with this
    /// node id may be rejected as stale.
    pub fn is_ambiguous(&self, node: NodeId) -> bool {
        let mut directories_of = self.dirs.iter().filter(|d| d.node == node);
        directories_of.clone().count() > 1 || directories_of.any(|d| d.restored)
    }

    /// Whether a directory is the only one of its node, apart from snapshots started beside it.
    pub fn is_original(&self, id: DirId) -> bool {
        let directory = self.get(id);
        let rivals = self.directories_of(directory.node).filter(|other| !other.is_snapshot);
        !directory.is_snapshot && !directory.restored && rivals.count() == 1
    }

    /// Whether `node` has the entry on disk, or had it when its directory was retired. The latter
    /// is safe because a retired directory never votes again.
    pub(crate) fn holds(&self, node: NodeId, log: LogId, index: Index, term: Term) -> bool {
        self.directories_of(node).any(|dir| dir.has_held(log, index, term))
    }

    /// Whether `node` has ever durably voted for `candidate` in `term` of `log`.
    pub(crate) fn voted(&self, node: NodeId, log: LogId, term: Term, candidate: NodeId) -> bool {
        self.directories_of(node).any(|dir| dir.votes.get(&(log, term)) == Some(&candidate))
    }

    fn directories_of(&self, node: NodeId) -> impl Iterator<Item = &Directory> {
        self.dirs.iter().filter(move |dir| dir.node == node)
    }
}
