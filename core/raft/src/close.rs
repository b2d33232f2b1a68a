//! The ways in which a replica stops taking part in a log that others may continue.

use super::Raft;
use crate::ids::{Generation, Index};
use crate::storage::{CopyTrust, HardState, RecoveredLog, Soundness, StorageOp};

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
        let trust = CopyTrust { donor: None, soundness: Soundness::Released };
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

    /// A frozen replica does not lead, campaign or handle messages, so its log stays as it is. To the
    /// other replicas that is the same as a partition.
    pub fn set_frozen(&mut self, is_frozen: bool) {
        self.is_frozen = is_frozen;
        if is_frozen {
            self.reset_role();
            (self.leader, self.snapshot_needed) = (None, None);
        }
    }

    /// Whether this replica is frozen, so that its log stays as it is. See [`Raft::set_frozen`].
    #[must_use]
    pub fn is_frozen(&self) -> bool {
        self.is_frozen
    }

    /// The last entry before the first [lost](Raft::first_lost) one.
    #[must_use]
    pub fn last_readable(&self) -> Index {
        self.first_lost().map_or(self.log.last_index(), Index::previous)
    }

    /// Commits every readable entry without a quorum. The replica must stay frozen from then on.
    ///
    /// This breaks Raft's guarantees, and serves only to recover the content of a log that has been
    /// given up. Of the uncommitted entries, any may have been acknowledged by a lost leader.
    pub fn abandon(&mut self) {
        assert!(self.is_frozen, "other replicas must not learn of forced commits");
        let readable = self.last_readable();
        self.commit = self.commit.max(readable);
        // After a restart, the other replicas must not learn of these commits.
        self.commit_written = self.commit;
    }
}
