//! Recovery of a copy that cannot apply its log.
//!
//! A failed entry is never skipped automatically. The copy stops immediately before it, so a backup
//! contains every earlier write. A snapshot replaces the copy if a comparison outvotes it.
//! If there is no such majority, the only way forward is an operator's restore. The result of a
//! restore entry does not depend on earlier entries, so a broken copy searches the committed log
//! for one and resumes there.
//!
//! A staged file must not be installed twice: after the first time it may be a hard link to the
//! live copy. A restore entry is therefore eligible only if it follows an entry that failed to
//! apply, or if this process staged its file and has not installed it yet.

use super::{CopyContext, LocalCopy, PendingEngineCall};
use crate::entry;
use crate::entry::EntryContent;
use crate::environment::committed_term;
use crate::types::StageId;
use quorate_engine::Fault;
use quorate_raft::ids::Index;
use quorate_raft::{Payload, Raft};
use quorate_sql::Position;

/// Progress of the search for a restore entry. Rebuilt by replay after a restart.
#[derive(Default, Debug)]
pub(super) struct Recovery {
    /// An entry that failed inside a batch. It starts a new batch on the next attempt.
    batch_boundary: Option<Index>,
    /// The entry that the copy failed to apply.
    failed_entry: Option<Index>,
    /// The file most recently staged by this process, and the commit index at that time.
    staged: Option<(StageId, Index)>,
    /// The last entry examined.
    scanned: Index,
    /// The number of examined entries that contain writes.
    write_entries: u64,
}

impl Recovery {
    pub(super) fn starts_batch(&self, index: Index) -> bool {
        self.batch_boundary == Some(index)
    }

    /// Continues the search after an entry that cannot be read from disk.
    pub(super) fn skip_unreadable(&mut self, index: Index) {
        self.scanned = self.scanned.max(index);
    }

    /// Forgets the failure because the copy is being replaced.
    pub(super) fn reset(&mut self) {
        *self = Self { staged: self.staged, ..Self::default() };
    }

    /// The index after which the search continues, or `None` if no entry can be eligible.
    fn cursor(&self) -> Option<Index> {
        let start = self.failed_entry.or(self.staged.map(|(_, commit)| commit))?;
        Some(start.max(self.scanned))
    }

    fn is_eligible(&self, stage: StageId) -> bool {
        self.failed_entry.is_some() || self.staged.is_some_and(|(staged, _)| staged == stage)
    }
}

impl LocalCopy {
    /// Records that the file for a restore is now durable on this server.
    pub(crate) fn expect_restore(&mut self, cx: &mut CopyContext, stage: StageId) {
        self.recovery.staged = Some((stage, cx.raft.commit()));
    }

    /// Whether the database file contains entries that the log has lost. A restore entry would
    /// reuse one of their positions.
    pub(crate) fn is_ahead_of_log(&self, raft: &Raft) -> bool {
        self.restore.min_replacement_index > raft.last_index()
    }

    /// The committed entry that the engine has refused to apply, until the copy is outvoted.
    pub(super) fn rejected_entry(&self) -> Option<Index> {
        let (Fault::Conflict { at, .. } | Fault::Unreadable { at, .. }) = self.broken()? else {
            return None;
        };
        self.recovery.failed_entry.filter(|failed| *failed == at.index)
    }

    /// The number of committed entries with writes from the failed entry onwards. `None` if no
    /// entry has failed or the count is incomplete.
    pub(crate) fn unapplied_write_entries(&self, raft: &Raft) -> Option<u64> {
        self.recovery.failed_entry?;
        (self.recovery.cursor()? >= raft.commit()).then_some(self.recovery.write_entries)
    }

    /// Records an entry that the engine rejected. Returns true if earlier entries were rolled back
    /// with it, in which case the copy must be reopened to apply them.
    pub(super) fn record_apply_failure(&mut self, fault: &Fault) -> bool {
        let (Fault::Conflict { at, .. } | Fault::Unreadable { at, .. }) = fault else {
            return false;
        };
        let in_run = match self.apply_state.pending_calls.front() {
            Some(PendingEngineCall::Apply { .. }) => false,
            Some(PendingEngineCall::ApplyChunk { .. }) => true,
            _ => return false,
        };
        if !in_run
            && at.index > self.apply_state.applied.next()
            && !self.recovery.starts_batch(at.index)
        {
            self.recovery.batch_boundary = Some(at.index);
            return true;
        }
        self.recovery.reset();
        self.recovery.failed_entry = Some(at.index);
        // A run is counted at its commit entry.
        self.recovery.write_entries = u64::from(!in_run);
        // Any entries between the last applied one and the failed one have no content.
        self.apply_state.applied = self.apply_state.applied.max(at.index.previous());
        false
    }

    /// The next eligible restore entry for a broken copy, if one is committed.
    pub(crate) fn seek_restore(&mut self, cx: &mut CopyContext) -> Option<(Position, StageId)> {
        if self.broken().is_none() || cx.raft.abstains() {
            return None;
        }
        let cursor = self.recovery.cursor()?;
        let floor = self.applied().max(self.earliest_replay_index(cx.raft));
        let floor = floor.max(self.restore.min_replacement_index);
        let mut index = cursor.max(floor).next();
        while let Some(term) = committed_term(cx.raft, index) {
            let content = match self.payload(cx, index) {
                Some(Payload::Data(data)) => entry::decode(&data),
                Some(_) => None,
                None => {
                    cx.raft.fetch(index, cx.env.limits.apply_bytes_max);
                    break;
                }
            };
            match content {
                Some(EntryContent::Restore(stage)) if self.recovery.is_eligible(stage) => {
                    // The write fault belongs to the file that is being replaced.
                    self.write_fault = None;
                    return Some((Position { index, term }, stage));
                }
                Some(EntryContent::Effects(_, effects)) if !effects.is_empty() => {
                    self.recovery.write_entries += 1;
                }
                Some(EntryContent::Commit(..)) => self.recovery.write_entries += 1,
                Some(EntryContent::Mark(mark)) if self.rejected_entry().is_some() => {
                    self.on_mark_after_rejection(cx.env, mark);
                }
                _ => {}
            }
            self.recovery.scanned = index;
            index = index.next();
        }
        None
    }
}
