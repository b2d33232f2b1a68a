//! The two ways in which a replica stops taking part in a log that others may continue.

use super::Raft;
use crate::ids::Generation;
use crate::storage::{CopyTrust, HardState, RecoveredLog, Standing, StorageOp};

impl Raft {
    /// Records that the copy `generation` is given up, compacts the log as far as possible, and closes
    /// the replica. Returns what storage will hold once the returned operations are durable.
    ///
    /// The term, the vote and the last position remain, so a replica that is created from the result
    /// keeps every promise of this one.
    #[must_use]
    pub fn release(mut self, generation: Generation) -> (RecoveredLog, Vec<StorageOp>) {
        assert!(!self.abstains, "a damaged log keeps all that is left of it");
        // First, because a copy that is opened after a crash needs the entries that it has not synced.
        let trust = CopyTrust { donor: None, standing: Standing::Released };
        self.record_copy(generation, trust);
        self.compact_through(self.commit, bytes::Bytes::new());
        let ops = self.take_batch().map(|(_, ops)| ops).unwrap_or_default();
        let (snapshot, entries, lost) = self.log.into_parts();
        let hard_state = HardState { term: self.term, vote: self.vote, commit: self.commit };
        let copy = Some(generation);
        (
            RecoveredLog {
                hard_state,
                snapshot,
                entries,
                lost,
                copy,
                trust,
                ..RecoveredLog::default()
            },
            ops,
        )
    }

    /// Commits every readable entry without a quorum, and then neither campaigns nor handles messages.
    ///
    /// This breaks Raft's guarantees, and serves only to recover the content of a log that has been
    /// given up. Of the uncommitted entries, any may have been acknowledged by a lost leader.
    pub fn abandon(&mut self) {
        self.reset_role();
        (self.leader, self.snapshot_needed, self.is_abandoned) = (None, None, true);
        let readable = self.first_lost().map_or(self.log.last_index(), |lost| lost.previous());
        self.commit = self.commit.max(readable);
        // After a restart, the other replicas must not learn of these commits.
        self.commit_written = self.commit;
    }
}
