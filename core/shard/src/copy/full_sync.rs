//! The copy's side of a full sync: serving it to peers, and replacing it with a received one.

use super::{CopyContext, CopyState, DISPUTED_MESSAGE, LocalCopy};
use crate::environment::Environment;
use quorate_engine::Fault;
use quorate_raft::Raft;
use quorate_raft::ids::{Generation, Index, NodeId, Term};
use quorate_raft::marks::sometimes;
use quorate_raft::storage::CopyTrust;
use quorate_sql::Position;

/// A new copy that is about to replace the live one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct PendingSwap {
    generation: Generation,
    /// The storage batch that records the new generation. `None` until that batch is issued.
    recorded_by: Option<u64>,
}

/// The status of a copy whose log is damaged.
const UNREADABLE_LOG_MESSAGE: &str = "its log is damaged, so the server must rejoin";

impl LocalCopy {
    /// The generation that the next copy will have.
    #[must_use]
    pub fn next_generation(&self) -> Generation {
        self.generation.unwrap_or(Generation(1)).next()
    }

    /// Whether both the log and the copy are empty.
    pub(crate) fn is_empty_copy(&self, raft: &Raft) -> bool {
        raft.last_index() == Index::ZERO && self.apply_state.position.index == Index::ZERO
    }

    /// Whether appended entries are being ignored because a full sync is expected.
    #[must_use]
    pub fn awaits_full_sync(&self) -> bool {
        self.awaits_full_sync
    }

    /// Makes an empty copy ignore appended entries while a full sync may be faster. Ignored entries
    /// are not acknowledged, as if they had been lost.
    pub(crate) fn set_awaits_full_sync(&mut self, cx: &mut CopyContext, awaits: bool) {
        self.awaits_full_sync = awaits && self.is_empty_copy(cx.raft);
    }

    /// If the copy cannot continue from the log, or has been failing for too long, returns the
    /// minimum index that a replacement must contain.
    pub(crate) fn needs_full_sync(&self, raft: &Raft, env: &Environment) -> Option<Index> {
        if raft.abstains() {
            // Installing a snapshot would reset the corrupt log and forget entries it has
            // acknowledged.
            return None;
        }
        match &self.state {
            CopyState::Swapping(_) | CopyState::Restoring(_) => None,
            // The entry may be wrong instead of this copy, so a comparison must decide. A copy that
            // has fallen behind the owner's log cannot take part, and its vote in Raft is needed.
            CopyState::Broken(_)
                if self.rejected_entry().is_some() && raft.snapshot_needed().is_none() =>
            {
                None
            }
            CopyState::Broken(_) => {
                let needed =
                    self.restore.min_replacement_index.max(self.earliest_replay_index(raft));
                Some(raft.snapshot_needed().unwrap_or_default().max(needed))
            }
            // If the copy survived a crash but the log did not, the copy may be ahead of `wanted`.
            _ => {
                let failing = self.backoff.persistent_io_fault(env.now).map(|_| Index::ZERO);
                let wanted = raft.snapshot_needed().or(failing);
                wanted.map(|index| index.max(self.min_replacement_index(raft)))
            }
        }
    }

    /// The minimum index of a replacement for this copy while it is healthy: everything its file is
    /// known to contain, as of opening or the last sync, including a sync in flight.
    pub(crate) fn min_replacement_index(&self, raft: &Raft) -> Index {
        let state = &self.apply_state;
        state.possibly_synced_index().max(state.opened.index).max(self.earliest_replay_index(raft))
    }

    /// The earliest index from which this node can bring a copy up to date by replay: the log's
    /// snapshot index or the last restore entry, whose staged file no longer exists.
    pub(super) fn earliest_replay_index(&self, raft: &Raft) -> Index {
        raft.snapshot().index.max(self.restore.last_restored)
    }

    /// The copy's index, if it can be served to peers. `None` if the copy is not open or is
    /// disputed, or the log does not yet know that the copy's last entry is committed.
    pub(crate) fn servable_index(&self, raft: &Raft) -> Option<Index> {
        let index = self.apply_state.position.index;
        (self.is_open() && !self.is_disputed() && index <= raft.commit()).then_some(index)
    }

    /// The term of the last applied entry. `None` if the copy is not open or the log lacks that
    /// entry.
    pub(crate) fn applied_term(&self, raft: &Raft) -> Option<Term> {
        if self.is_open() { raft.term_at(self.apply_state.applied) } else { None }
    }

    /// Whether a restore is installing its file as the next generation.
    pub(crate) fn is_restoring(&self) -> bool {
        matches!(self.state, CopyState::Restoring(_))
    }

    /// Starts to replace the live copy with `generation`, whose content is at `at`. Returns the
    /// record that the caller must store in the log, or `None` if the log does not continue there.
    pub(crate) fn begin_swap(
        &mut self,
        cx: &mut CopyContext,
        generation: Generation,
        at: Position,
        donor: Option<NodeId>,
    ) -> Option<(Generation, CopyTrust)> {
        let committed: Option<Term> =
            (at.index <= cx.raft.commit()).then(|| cx.raft.term_at(at.index)).flatten();
        if at.index < self.earliest_replay_index(cx.raft)
            || committed.is_some_and(|term| term != at.term)
        {
            sometimes!(InstallRefused);
            return None;
        }
        self.awaits_full_sync = false;
        self.backoff.restart_backoff(cx.env.now);
        self.corruption = None;
        self.recovery.reset();
        self.trust.on_replacement(donor);
        self.verify.on_replacement();
        self.apply_state.epoch += 1;
        self.abandon_pending_calls(cx);
        self.state = CopyState::Swapping(PendingSwap { generation, recorded_by: None });
        // The new copy may be older than the previous sync point, so the log must keep the rest.
        if self.apply_state.synced.index > at.index {
            self.apply_state.synced = at;
        }
        Some((generation, self.trust.record()))
    }

    /// Notes the storage batch that carries the record of the pending swap.
    pub(crate) fn on_swap_issued(&mut self, ticket: u64) {
        if let CopyState::Swapping(swap) = &mut self.state {
            swap.recorded_by.get_or_insert(ticket);
        }
    }

    /// Completes the pending swap if its record is in a batch up to `ticket`, which is now durable.
    pub(crate) fn on_swap_persisted(&mut self, env: &Environment, ticket: u64) {
        if let CopyState::Swapping(PendingSwap { generation, recorded_by: Some(batch) }) =
            self.state
            && batch <= ticket
        {
            self.activate_generation(env, generation);
        }
    }

    /// Makes `generation` the live copy. The previous one may then be deleted.
    fn activate_generation(&mut self, env: &Environment, generation: Generation) {
        self.generation = Some(generation);
        self.on_replacement_recorded();
        self.state = CopyState::Closed { until: env.now };
    }

    /// Describes why the copy cannot make progress, or returns `None` if it can.
    pub(crate) fn blocked_reason(&self, raft: &Raft, env: &Environment) -> Option<String> {
        if raft.abstains() {
            return Some(UNREADABLE_LOG_MESSAGE.to_owned());
        }
        match (&self.state, raft.snapshot_needed()) {
            (CopyState::Broken(fault), _) => Some(fault.to_string()),
            (_, Some(index)) => Some(format!("the owner's log is compacted up to entry {index}")),
            _ if self.is_disputed() => Some(DISPUTED_MESSAGE.to_owned()),
            _ if env.disks.is_declining_entries(raft) => {
                Some("the disk has no room for further entries".to_owned())
            }
            _ => match self.write_fault(env) {
                Some(fault) => Some(format!("writes to the copy are failing: {fault}")),
                None => self.backoff.persistent_io_fault(env.now).map(ToString::to_string),
            },
        }
    }

    /// Marks the copy as broken because it diverged or is corrupt. It stays unusable until a full
    /// sync replaces it. Ignored during a replacement, since the finding concerns the old copy.
    pub(crate) fn mark_untrusted(&mut self, cx: &mut CopyContext, fault: Fault) {
        if !matches!(self.state, CopyState::Swapping(_) | CopyState::Restoring(_)) {
            self.mark_broken(cx, fault);
        }
    }
}
