//! Entries that were unreadable at startup, although their indexes and terms are certain. This
//! follows Alagappan et al., *Protocol-Aware Recovery for Consensus-Based Storage*.
//!
//! A lost entry that is known to be committed needs nothing from Raft: the local copy has it, or is
//! replaced by one that does. Any other lost entry may or may not be committed, so the node keeps
//! its place in the log, and:
//!
//! - acknowledges nothing from that entry on, so that no commit counts on it;
//! - asks the leader to send it again, by rejecting appends that start after it;
//! - does not campaign, because it could not replicate the entry;
//! - votes only for a candidate whose log is as up to date as its own was. That is all a vote
//!   promises, and the leader that it elects can supply or overwrite the entry.

use super::{Entry, Index, Raft};
use crate::marks::sometimes;
use crate::storage::StorageOp;

impl Raft {
    /// The first lost entry that is not known to be committed.
    #[must_use]
    pub fn first_lost(&self) -> Option<Index> {
        self.log.first_lost()
    }

    /// Stores those of `entries` that were lost. Their indexes and terms must match the log.
    pub(super) fn repair(&mut self, entries: Vec<Entry>) {
        for entry in entries.into_iter().filter(|entry| self.log.repair(entry)) {
            sometimes!(EntryRefetched);
            self.outbox.write_log(StorageOp::Repair { log: self.settings.log, entry });
        }
    }
}
