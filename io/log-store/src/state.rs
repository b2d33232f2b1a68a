//! The store's in-memory state: all metadata, and the locations of entries.

use std::collections::BTreeMap;

use quorate_raft::Snapshot;
use quorate_raft::history::PeerRecord;
use quorate_raft::ids::{Generation, LogId, NodeId};
use quorate_raft::storage::{CopyTrust, HardState, Identity};

use super::entry_index::EntryIndex;
use super::item::{Change, Checkpoint, Span};

/// The location of an item on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ItemLocation {
    pub(super) segment: u64,
    pub(super) offset: u64,
    pub(super) len: u32,
}

impl ItemLocation {
    /// Whether `next` starts exactly where this item ends.
    pub(super) fn is_followed_by(self, next: Self) -> bool {
        self.segment == next.segment && self.offset + u64::from(self.len) == next.offset
    }
}

/// The location of a frame's payload, to which item spans are relative.
#[derive(Clone, Copy, Debug)]
pub(super) struct PayloadLocation {
    pub(super) segment: u64,
    pub(super) offset: u64,
}

impl PayloadLocation {
    pub(super) fn location(self, span: Span) -> ItemLocation {
        ItemLocation { segment: self.segment, offset: self.offset + span.offset, len: span.len }
    }
}

/// A frame's payload location and changes.
pub(super) type FrameChanges = (PayloadLocation, Vec<Change>);

/// The state of one Raft log.
#[derive(Clone, Default, Debug)]
pub(super) struct LogState {
    pub(super) hard_state: HardState,
    pub(super) snapshot: Option<Snapshot>,
    pub(super) entries: EntryIndex,
    pub(super) copy: Option<(Generation, CopyTrust)>,
}

/// The state that results from applying all changes.
#[derive(Clone, Default, Debug)]
pub(super) struct StoreState {
    pub(super) identity: Option<Identity>,
    /// Whether an identity newer than `identity` may have been lost.
    pub(super) identity_may_be_stale: bool,
    pub(super) write_count: u64,
    pub(super) peers: BTreeMap<NodeId, PeerRecord>,
    pub(super) logs: BTreeMap<LogId, LogState>,
    /// Whether a manifest was lost together with its mirror. It may have changed any log.
    pub(super) damaged: bool,
}

impl StoreState {
    /// Applies one change. Equivalent to `Recovered::apply`, but stores locations instead of
    /// contents.
    pub(super) fn apply(&mut self, change: &Change, base: PayloadLocation) {
        match change {
            Change::Identity(identity) => {
                self.identity = Some((**identity).clone());
                self.identity_may_be_stale = false;
            }
            Change::Peer(peer, record) => _ = self.peers.insert(*peer, (**record).clone()),
            Change::WriteCount(count) => self.write_count = *count,
            Change::HardState(log, state) => self.log(*log).hard_state = *state,
            Change::Entry(log, meta, span) => {
                let stored = self.log(*log);
                // The log was recreated and the record of that is lost, so discard its earlier
                // contents.
                if stored.snapshot.as_ref().is_some_and(|snapshot| snapshot.index >= meta.index) {
                    stored.snapshot = None;
                    stored.entries = EntryIndex::default();
                }
                stored.entries.append(meta, base.location(*span));
            }
            Change::Carried(log, meta, span) => {
                self.log(*log).entries.set(meta, base.location(*span));
            }
            Change::Checkpoint(checkpoint) => self.apply_checkpoint(checkpoint),
            Change::Damaged(damaged) => self.damaged = *damaged,
            Change::Touch(log) => {
                self.log(*log);
            }
            Change::Truncate(log, from) => self.log(*log).entries.truncate(*from),
            Change::Snapshot { log, snapshot, reset } => {
                let stored = self.log(*log);
                if *reset {
                    stored.entries = EntryIndex::default();
                } else {
                    stored.entries.compact_to(snapshot.index);
                }
                stored.snapshot = Some((**snapshot).clone());
            }
            Change::Copy(log, generation, trust) => {
                self.log(*log).copy = Some((*generation, *trust))
            }
            Change::DropLog(log) => _ = self.logs.remove(log),
        }
    }

    /// Applies a change from a segment that a later checkpoint retains. Only entry locations
    /// matter: operations that superseded its other changes may have been reclaimed, and the
    /// checkpoint restates everything else, including which entries exist. The latest location of
    /// each such entry is in a retained segment or in the checkpoint.
    pub(super) fn apply_retained(&mut self, change: &Change, base: PayloadLocation) {
        if let Change::Entry(log, meta, span) | Change::Carried(log, meta, span) = change {
            self.log(*log).entries.set(meta, base.location(*span));
        }
    }

    /// Discards the logs and entries that the checkpoint does not list, because the operations that
    /// removed them may have been reclaimed. The rest of the checkpoint restates everything except
    /// entries.
    fn apply_checkpoint(&mut self, checkpoint: &Checkpoint) {
        let mut old_logs = std::mem::take(&mut self.logs);
        for (log, last) in &checkpoint.logs {
            let mut entries =
                old_logs.remove(log).map_or_else(EntryIndex::default, |stored| stored.entries);
            entries.truncate(last.next());
            self.logs.insert(*log, LogState { entries, ..LogState::default() });
        }
    }

    /// Records the loss of a manifest.
    pub(super) fn record_loss(&mut self) {
        (self.damaged, self.identity_may_be_stale) = (true, true);
    }

    /// Estimates the fixed cost of a checkpoint in bytes: all snapshots plus a small constant for
    /// each other record, in the manifest and in its mirror.
    pub(super) fn metadata_bytes(&self) -> u64 {
        const RECORD_BYTES: u64 = 64;
        let incarnations =
            self.identity.as_ref().map_or(0, |identity| identity.incarnations.len() as u64);
        let mut sum = RECORD_BYTES * (1 + self.peers.len() as u64) + 24 * incarnations;
        for log in self.logs.values() {
            let snapshot = log.snapshot.as_ref().map_or(0, |s| RECORD_BYTES + s.data.len() as u64);
            sum += RECORD_BYTES + snapshot;
        }
        2 * sum
    }

    /// Returns the bytes of live entries in each segment that has any.
    pub(super) fn live_bytes(&self) -> BTreeMap<u64, u64> {
        let mut live = BTreeMap::new();
        for log in self.logs.values() {
            for (segment, bytes) in log.entries.bytes_by_segment() {
                *live.entry(segment).or_default() += bytes;
            }
        }
        live
    }

    fn log(&mut self, log: LogId) -> &mut LogState {
        self.logs.entry(log).or_default()
    }
}
