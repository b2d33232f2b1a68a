//! The files of one shard in the memory tier.

use std::collections::BTreeSet;

use quorate_node::Generation;
use quorate_node::engine::Engine as _;
use quorate_node::engine::memory::MemoryEngine;
use quorate_node::transfer::memory::MemoryFiles;
use quorate_node::transfer::{CopyCall, CopyResult};

use crate::plan::random::SimRng;

/// All files of one shard.
#[derive(Clone, Debug, Default)]
pub(super) struct ShardFiles {
    /// The file contents: durable, in the page cache, and in open transactions.
    pub store: MemoryFiles,
    /// Corrupt generations. Opening or reading one fails.
    pub corrupt: BTreeSet<Generation>,
    /// The corrupt generations that have only one bad page, which most calls do not read.
    pub partly_readable: BTreeSet<Generation>,
    /// Generations whose file was replaced by a copy of another shard.
    pub misplaced: BTreeSet<Generation>,
    /// Generations archived since the directory was last synced, oldest first.
    unsynced: Vec<Generation>,
}

impl ShardFiles {
    /// Executes a file operation. Operations that install a file also sync the directory.
    pub(super) fn execute(&mut self, call: CopyCall) -> Option<CopyResult> {
        let archives = matches!(call, CopyCall::Cleanup { .. });
        let syncs_directory = matches!(
            call,
            CopyCall::Finish { .. } | CopyCall::InstallStaged { .. } | CopyCall::Import { .. }
        );
        let before: Vec<Generation> = self.store.generations.keys().copied().collect();
        let answer = self.store.perform(call);
        if syncs_directory {
            self.unsynced.clear();
        }
        if archives {
            let archived = before.into_iter().filter(|g| !self.store.generations.contains_key(g));
            self.unsynced.extend(archived);
        }
        answer
    }

    /// The number of files archived since the directory was last synced.
    pub(super) fn unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// Syncs the directory, which makes all archive renames durable.
    pub(super) fn sync_directory(&mut self) {
        self.unsynced.clear();
    }

    /// Simulates a crash in which only the first `kept` unsynced archive renames survive.
    pub(super) fn undo_renames_after(&mut self, kept: usize) {
        while self.unsynced.len() > kept
            && let Some(generation) = self.unsynced.pop()
            && let Some((_, copy)) = self.store.backups.pop()
        {
            self.store.generations.entry(generation).or_insert(copy);
        }
        self.unsynced.clear();
    }

    /// The file of a generation, if it exists.
    pub(super) fn copy(&mut self, generation: Generation) -> Option<&mut MemoryEngine> {
        self.store.generations.get_mut(&generation)
    }

    /// Whether a generation's file exists and is neither corrupt nor misplaced.
    pub(super) fn is_intact(&self, generation: Generation) -> bool {
        let is_faulty = self.corrupt.contains(&generation) || self.misplaced.contains(&generation);
        self.store.generations.contains_key(&generation) && !is_faulty
    }

    /// Whether an engine call on this generation fails a checksum.
    pub(super) fn meets_bad_page(&self, generation: Option<Generation>, rng: &mut SimRng) -> bool {
        generation.is_some_and(|generation| {
            self.corrupt.contains(&generation)
                && (!self.partly_readable.contains(&generation) || rng.one_in(16))
        })
    }

    /// Clears the injected faults of a generation that is being rewritten.
    pub(super) fn clear_faults(&mut self, generation: Generation) {
        self.corrupt.remove(&generation);
        self.partly_readable.remove(&generation);
        self.misplaced.remove(&generation);
    }

    /// Replaces a generation's file with a copy of another shard.
    pub(super) fn misplace(&mut self, generation: Generation, mut other: MemoryEngine) {
        other.kill();
        let synced = other.sync();
        debug_assert!(synced.is_ok(), "syncing an idle in-memory copy cannot fail");
        self.store.generations.insert(generation, other);
        self.corrupt.remove(&generation);
        self.partly_readable.remove(&generation);
        self.misplaced.insert(generation);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn power_loss_undoes_unsynced_archive_renames() {
        let [old, middle, live] = [1, 2, 3].map(Generation);
        for kept in 0..=2 {
            let mut files = ShardFiles::default();
            for generation in [old, middle, live] {
                files.store.open(generation, true).expect("creates the copy");
            }
            let name = ("db".to_owned(), "main".to_owned());
            files.execute(CopyCall::Cleanup { live: Some(live), receiving: false, name });
            assert_eq!((files.unsynced(), files.store.backups.len()), (2, 2));
            files.undo_renames_after(kept);
            let present: Vec<Generation> = files.store.generations.keys().copied().collect();
            assert_eq!(present, [old, middle, live][kept..], "{kept} were kept");
            assert_eq!(files.store.backups.len(), kept);
        }
    }
}
