//! The shard's side of a full sync: serving its copy to peers, and replacing it with a received
//! one.

use super::trust::DISPUTED_MESSAGE;
use super::{CopyState, Shard};
use crate::engine::Fault;
use crate::faults;
use crate::ids::{Generation, Index, NodeId, Term};
use crate::marks::sometimes;
use crate::raft::Snapshot;
use crate::sql::Position;

/// A new copy that is about to replace the live one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PendingSwap {
    generation: Generation,
    /// The storage batch that records the new generation. `None` until that batch is issued.
    recorded_by: Option<u64>,
}

/// The status of a copy whose log is damaged.
const UNREADABLE_LOG_MESSAGE: &str = "its log is damaged, so the server must rejoin";

impl Shard {
    /// The generation of the live copy, or `None` before the first copy is created.
    #[must_use]
    pub fn generation(&self) -> Option<Generation> {
        self.generation
    }

    /// The generation that the next copy will have.
    #[must_use]
    pub fn next_generation(&self) -> Generation {
        self.generation.unwrap_or(Generation(1)).next()
    }

    /// Whether both the log and the copy are empty.
    #[must_use]
    pub fn is_empty_copy(&self) -> bool {
        self.raft.last_index() == Index::ZERO && self.apply_state.position.index == Index::ZERO
    }

    /// Whether appended entries are being ignored because a full sync is expected.
    #[must_use]
    pub fn awaits_full_sync(&self) -> bool {
        self.awaits_full_sync
    }

    /// Makes an empty copy ignore appended entries while a full sync may be faster. Ignored entries
    /// are not acknowledged, as if they had been lost.
    pub fn set_awaits_full_sync(&mut self, awaits: bool) {
        self.awaits_full_sync = awaits && self.is_empty_copy();
    }

    /// Whether the copy is open.
    #[must_use]
    pub fn is_open(&self) -> bool {
        self.copy == CopyState::Open
    }

    /// If the copy cannot continue from the log, or has been failing for too long, returns the
    /// minimum index that a replacement must contain.
    #[must_use]
    pub fn needs_full_sync(&self) -> Option<Index> {
        if self.raft.abstains() {
            // Installing a snapshot would reset the corrupt log and forget entries it has
            // acknowledged.
            return None;
        }
        match &self.copy {
            CopyState::Swapping(_) | CopyState::Restoring(_) => None,
            // The entry may be wrong instead of this copy, so a comparison must decide. A copy that
            // has fallen behind the owner's log cannot take part, and its vote in Raft is needed.
            CopyState::Broken(_)
                if self.rejected_entry().is_some()
                    && self.raft.snapshot_needed().is_none()
                    && !faults::active(faults::Fault::RejectingCopyReplaced) =>
            {
                None
            }
            CopyState::Broken(_) => {
                let needed = self.restore.min_replacement_index.max(self.earliest_replay_index());
                Some(self.raft.snapshot_needed().unwrap_or_default().max(needed))
            }
            // If the copy survived a crash but the log did not, the copy may be ahead of `wanted`.
            _ => {
                let failing = self.backoff.persistent_io_fault(self.now).map(|_| Index::ZERO);
                let wanted = self.raft.snapshot_needed().or(failing);
                wanted.map(|index| index.max(self.min_replacement_index()))
            }
        }
    }

    /// The minimum index of a replacement for this copy while it is healthy: everything its file is
    /// known to contain, as of opening or the last sync, including a sync in flight.
    #[must_use]
    pub fn min_replacement_index(&self) -> Index {
        let state = &self.apply_state;
        state.possibly_synced_index().max(state.opened.index).max(self.earliest_replay_index())
    }

    /// The earliest index from which this node can bring a copy up to date by replay: the log's
    /// snapshot index or the last restore entry, whose staged file no longer exists.
    pub(super) fn earliest_replay_index(&self) -> Index {
        self.raft.snapshot().index.max(self.restore.last_restored)
    }

    /// The copy's index, if it can be served to peers. `None` if the copy is not open or is
    /// disputed, or the log does not yet know that the copy's last entry is committed.
    #[must_use]
    pub fn servable_index(&self) -> Option<Index> {
        let index = self.apply_state.position.index;
        (self.is_open() && !self.is_disputed() && index <= self.raft.commit()).then_some(index)
    }

    /// The term of the last applied entry. `None` if the copy is not open or the log lacks that
    /// entry.
    #[must_use]
    pub fn applied_term(&self) -> Option<Term> {
        self.raft.term_at(self.apply_state.applied).filter(|_| self.is_open())
    }

    /// The Raft snapshot metadata for a copy at `at`. `None` if `at` is compacted or uncommitted,
    /// or the log has a different entry there.
    #[must_use]
    pub fn snapshot_at(&self, at: Position) -> Option<Snapshot> {
        let base = self.raft.snapshot().index;
        if at.index < base || at.index > self.raft.commit() {
            return None;
        }
        let term = self.raft.term_at(at.index).filter(|term| *term == at.term)?;
        let membership = self.raft.membership_at(at.index).clone();
        Some(Snapshot { index: at.index, term, membership, data: bytes::Bytes::new() })
    }

    /// Installs the complete, durable copy in `generation`, whose content is at `base` and comes
    /// from `donor`. It becomes live once the log record that names it is durable.
    ///
    /// Returns false and changes nothing if this node could not replay the log from `base`, or has
    /// committed a different entry there.
    pub fn install(
        &mut self,
        now: crate::Time,
        generation: Generation,
        base: Snapshot,
        donor: NodeId,
    ) -> bool {
        self.now = now;
        // A restore is already installing its file as the same generation.
        !matches!(self.copy, CopyState::Restoring(_))
            && self.begin_swap(generation, base, Some(donor))
    }

    pub(super) fn begin_swap(
        &mut self,
        generation: Generation,
        base: Snapshot,
        donor: Option<NodeId>,
    ) -> bool {
        let at = Position { index: base.index, term: base.term };
        let committed: Option<Term> =
            (at.index <= self.raft.commit()).then(|| self.raft.term_at(at.index)).flatten();
        if at.index < self.earliest_replay_index() || committed.is_some_and(|term| term != at.term)
        {
            sometimes!(InstallRefused);
            return false;
        }
        self.awaits_full_sync = false;
        self.backoff.restart_backoff(self.now);
        self.clear_corruption();
        self.recovery.reset();
        self.trust.on_replacement(donor);
        self.verify.on_replacement();
        self.apply_state.epoch += 1;
        self.abandon_pending_calls();
        self.copy = CopyState::Swapping(PendingSwap { generation, recorded_by: None });
        // The new copy may be older than the previous sync point, so the log must keep the rest.
        if self.apply_state.synced.index > at.index {
            self.apply_state.synced = at;
        }
        self.raft.install_copy((generation, self.trust.record()), base);
        if faults::active(faults::Fault::OldCopyArchivedFirst) {
            self.activate_generation(generation);
        }
        self.drive();
        true
    }

    /// Notes the storage batch that carries the record of the pending swap.
    pub(super) fn on_swap_issued(&mut self, ticket: u64) {
        if let CopyState::Swapping(swap) = &mut self.copy {
            swap.recorded_by.get_or_insert(ticket);
        }
    }

    /// Completes the pending swap if its record is in a batch up to `ticket`, which is now durable.
    pub(super) fn on_swap_persisted(&mut self, ticket: u64) {
        if let CopyState::Swapping(PendingSwap { generation, recorded_by: Some(batch) }) = self.copy
            && batch <= ticket
        {
            self.activate_generation(generation);
        }
    }

    /// Makes `generation` the live copy. The previous one may then be deleted.
    fn activate_generation(&mut self, generation: Generation) {
        self.generation = Some(generation);
        self.on_replacement_recorded();
        self.copy = CopyState::Closed { until: self.now };
    }

    /// Describes why the copy cannot make progress, or returns `None` if it can.
    #[must_use]
    pub fn blocked_reason(&self) -> Option<String> {
        if self.raft.abstains() {
            return Some(UNREADABLE_LOG_MESSAGE.to_owned());
        }
        match (&self.copy, self.raft.snapshot_needed()) {
            (CopyState::Broken(fault), _) => Some(fault.to_string()),
            (_, Some(index)) => Some(format!("the owner's log is compacted up to entry {index}")),
            _ if self.is_disputed() => Some(DISPUTED_MESSAGE.to_owned()),
            _ if self.is_declining_entries() => {
                Some("the disk has no room for further entries".to_owned())
            }
            _ => match self.write_fault() {
                Some(fault) => Some(format!("writes to the copy are failing: {fault}")),
                None => self.backoff.persistent_io_fault(self.now).map(ToString::to_string),
            },
        }
    }

    /// Marks the copy as broken because it diverged or is corrupt. It stays unusable until a full
    /// sync replaces it. Ignored during a replacement, since the finding concerns the old copy.
    pub fn mark_untrusted(&mut self, fault: Fault) {
        if !matches!(self.copy, CopyState::Swapping(_) | CopyState::Restoring(_)) {
            self.mark_broken(fault);
        }
    }
}
