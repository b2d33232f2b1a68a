//! The simulated database files of the shard copies in a data directory.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::copies::memory::MemoryFiles;
use quorate_core::copies::{CopyAnswer, CopyCall};
use quorate_core::engine::Engine as _;
use quorate_core::engine::memory::Memory;
use quorate_core::{Generation, LogId};

/// All files of one shard.
#[derive(Clone, Debug, Default)]
pub struct Files {
    /// The file contents: durable, in the page cache, and in open transactions.
    pub held: MemoryFiles,
    /// Corrupt generations. Opening or reading one fails.
    pub rotten: BTreeSet<Generation>,
    /// Generations whose file was replaced by a copy of another shard.
    pub misplaced: BTreeSet<Generation>,
    /// Generations archived since the directory was last synced, oldest first.
    unsynced: Vec<Generation>,
}

impl Files {
    /// Executes a file operation. Operations that install a file also sync the directory.
    pub fn carry_out(&mut self, call: CopyCall) -> Option<CopyAnswer> {
        let tidies = matches!(call, CopyCall::Tidy { .. });
        let names = matches!(
            call,
            CopyCall::Finish { .. } | CopyCall::Place { .. } | CopyCall::Import { .. }
        );
        let before: Vec<Generation> = self.held.generations.keys().copied().collect();
        let answer = self.held.carry_out(call);
        if names {
            self.unsynced.clear();
        }
        if tidies {
            let gone = before.into_iter().filter(|g| !self.held.generations.contains_key(g));
            self.unsynced.extend(gone);
        }
        answer
    }

    /// The number of files archived since the directory was last synced.
    #[must_use]
    pub fn unsynced(&self) -> usize {
        self.unsynced.len()
    }

    /// Syncs the directory, which makes all archive renames durable.
    pub fn sync_names(&mut self) {
        self.unsynced.clear();
    }

    /// Simulates a crash in which only the first `kept` unsynced archive renames survive.
    pub fn lose_names_after(&mut self, kept: usize) {
        while self.unsynced.len() > kept
            && let Some(generation) = self.unsynced.pop()
            && let Some((_, copy)) = self.held.backups.pop()
        {
            self.held.generations.entry(generation).or_insert(copy);
        }
        self.unsynced.clear();
    }

    /// The file of a generation, if it exists.
    pub fn copy(&mut self, generation: Generation) -> Option<&mut Memory> {
        self.held.generations.get_mut(&generation)
    }

    /// Whether a generation's file exists and is neither corrupt nor misplaced.
    #[must_use]
    pub fn is_sound(&self, generation: Generation) -> bool {
        let spoiled = self.rotten.contains(&generation) || self.misplaced.contains(&generation);
        self.held.generations.contains_key(&generation) && !spoiled
    }

    /// Clears the injected faults of a generation that is being rewritten.
    pub fn renewed(&mut self, generation: Generation) {
        self.rotten.remove(&generation);
        self.misplaced.remove(&generation);
    }

    /// Replaces a generation's file with a copy of another shard.
    pub fn misplace(&mut self, generation: Generation, mut other: Memory) {
        other.kill();
        let synced = other.sync();
        debug_assert!(synced.is_ok(), "syncing an idle in-memory copy cannot fail");
        self.held.generations.insert(generation, other);
        self.rotten.remove(&generation);
        self.misplaced.insert(generation);
    }
}

/// The files of all shards in a directory, by log.
pub type Copies = BTreeMap<LogId, Files>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn power_loss_undoes_unsynced_archive_renames() {
        let [old, middle, live] = [1, 2, 3].map(Generation);
        for kept in 0..=2 {
            let mut files = Files::default();
            for generation in [old, middle, live] {
                files.held.open(generation, true).expect("creates the copy");
            }
            let name = ("db".to_owned(), "main".to_owned());
            files.carry_out(CopyCall::Tidy { live: Some(live), receiving: false, name });
            assert_eq!((files.unsynced(), files.held.backups.len()), (2, 2));
            files.lose_names_after(kept);
            let there: Vec<Generation> = files.held.generations.keys().copied().collect();
            assert_eq!(there, [old, middle, live][kept..], "{kept} were kept");
            assert_eq!(files.held.backups.len(), kept);
        }
    }
}
