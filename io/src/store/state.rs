//! The store's in-memory state: all metadata, and the locations of entries and snapshots.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::raft::Index;
use quorate_core::{Generation, HardState, Identity, LogId, NodeId, Start};
use serde::{Deserialize, Serialize};

use super::entries::Entries;
use super::item::{Change, Checkpoint, Span, Touched};

/// The location of an item on disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Place {
    pub(super) segment: u64,
    pub(super) offset: u64,
    pub(super) len: u32,
}

impl Place {
    /// Whether `next` starts exactly where this item ends.
    pub(super) fn is_followed_by(self, next: Self) -> bool {
        self.segment == next.segment && self.offset + u64::from(self.len) == next.offset
    }
}

/// The location of a frame's payload, to which item spans are relative.
#[derive(Clone, Copy, Debug)]
pub(super) struct Base {
    pub(super) segment: u64,
    pub(super) offset: u64,
}

impl Base {
    fn place(self, span: Span) -> Place {
        Place { segment: self.segment, offset: self.offset + span.at, len: span.len }
    }
}

/// A frame's payload location and changes.
pub(super) type Placed = (Base, Vec<Change>);

/// The state of one Raft log.
#[derive(Clone, Default, Debug)]
pub(super) struct LogState {
    pub(super) hard_state: HardState,
    pub(super) snapshot: Option<(Index, Place)>,
    pub(super) entries: Entries,
    pub(super) copy: Option<Generation>,
}

/// The logs that have lost durable data. A log is repaired only by dropping it.
///
/// Lost peer incarnations are never repaired and count as damage to the configuration log, because
/// without them a peer with a restored data directory could go undetected.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct Damage {
    pub(super) all: bool,
    pub(super) peers: bool,
    logs: BTreeSet<LogId>,
    dropped_since: BTreeSet<LogId>,
}

impl Damage {
    pub(super) fn hits(&self, log: LogId) -> bool {
        (self.peers && log == LogId::CONFIGURATION)
            || self.logs.contains(&log)
            || (self.all && !self.dropped_since.contains(&log))
    }

    pub(super) fn any(&self) -> bool {
        self.all || self.peers || !self.logs.is_empty()
    }

    /// The logs that are individually known to be damaged.
    pub(super) fn named(&self) -> impl Iterator<Item = LogId> + '_ {
        self.logs.iter().copied()
    }

    /// Adds damage from an earlier record. Newly found damage takes precedence: it may affect logs
    /// that the record lists as repaired.
    pub(super) fn merge(&mut self, noted: &Self) {
        if noted.all && !self.all {
            self.all = true;
            self.dropped_since.clone_from(&noted.dropped_since);
        }
        self.peers |= noted.peers;
        self.logs.extend(noted.logs.iter().copied());
    }

    fn dropped(&mut self, log: LogId) {
        self.logs.remove(&log);
        if self.all {
            self.dropped_since.insert(log);
        }
    }
}

/// The state that results from applying all changes.
#[derive(Clone, Default, Debug)]
pub(super) struct State {
    pub(super) identity: Option<Identity>,
    /// Whether an identity newer than `identity` may have been lost.
    pub(super) identity_doubtful: bool,
    pub(super) peer_starts: BTreeMap<NodeId, Start>,
    pub(super) logs: BTreeMap<LogId, LogState>,
    pub(super) damage: Damage,
}

impl State {
    /// Applies one change. Equivalent to `Recovered::apply`, but stores locations instead of
    /// contents.
    pub(super) fn apply(&mut self, change: &Change, base: Base) {
        match change {
            Change::Identity(identity) => {
                self.identity = Some((**identity).clone());
                self.identity_doubtful = false;
            }
            Change::PeerStart(peer, start) => {
                self.peer_starts.insert(*peer, *start);
            }
            Change::HardState(log, state) => self.log(*log).hard_state = *state,
            Change::Entry(log, mark, span) => {
                let held = self.log(*log);
                // The log was recreated and the record of that is lost, so discard its earlier
                // contents.
                if held.snapshot.is_some_and(|(index, _)| index >= mark.index) {
                    held.snapshot = None;
                    held.entries = Entries::default();
                }
                held.entries.append(*mark, base.place(*span));
            }
            Change::Carried(log, mark, span) => {
                self.log(*log).entries.set(*mark, base.place(*span));
            }
            Change::Checkpoint(checkpoint) => self.keep_only(checkpoint),
            Change::Damaged(noted) => self.damage.merge(noted),
            Change::Touch(log) => {
                self.log(*log);
            }
            Change::Truncate(log, from) => {
                self.log(*log).entries.truncate(*from);
            }
            Change::Snapshot { log, index, reset, span } => {
                let held = self.log(*log);
                if *reset {
                    held.entries = Entries::default();
                } else {
                    held.entries.drop_to(*index);
                }
                held.snapshot = Some((*index, base.place(*span)));
            }
            Change::Copy(log, generation) => self.log(*log).copy = Some(*generation),
            Change::DropLog(log) => {
                self.logs.remove(log);
                self.damage.dropped(*log);
            }
        }
    }

    /// Applies a change from a segment that a later checkpoint retains. Only entry locations
    /// matter: operations that superseded its other changes may have been reclaimed, and the
    /// checkpoint restates everything else, including which entries exist. The latest location of
    /// each such entry is in a retained segment or in the checkpoint.
    pub(super) fn apply_kept(&mut self, change: &Change, base: Base) {
        match change {
            Change::Entry(log, mark, span) | Change::Carried(log, mark, span) => {
                self.log(*log).entries.set(*mark, base.place(*span));
            }
            Change::DropLog(log) => self.damage.dropped(*log),
            _ => {}
        }
    }

    /// Discards the logs and entries that the checkpoint does not list, because the operations that
    /// removed them may have been reclaimed. The rest of the checkpoint restates everything except
    /// entries.
    fn keep_only(&mut self, checkpoint: &Checkpoint) {
        let mut before = std::mem::take(&mut self.logs);
        for (log, last) in &checkpoint.logs {
            let mut entries = before.remove(log).map_or_else(Entries::default, |held| held.entries);
            entries.truncate(last.next());
            self.logs.insert(*log, LogState { entries, ..LogState::default() });
        }
    }

    /// Records the loss of durable data that modified `touched`.
    pub(super) fn lose(&mut self, touched: &Touched) {
        self.identity_doubtful |= touched.identity;
        if touched.everything {
            self.damage.all = true;
            self.damage.dropped_since.clear();
        }
        self.damage.peers |= touched.peers;
        self.damage.logs.extend(touched.logs.iter().copied());
    }

    /// Returns the damaged logs that exist or are individually known to be damaged.
    pub(super) fn damaged_logs(&self) -> BTreeSet<LogId> {
        let held = self.logs.keys().copied().filter(|log| self.damage.hits(*log));
        held.chain(self.damage.named()).collect()
    }

    /// Estimates the fixed cost of a checkpoint in bytes: all snapshots plus a small constant for
    /// each other record.
    pub(super) fn small_bytes(&self) -> u64 {
        const SMALL: u64 = 64;
        let starts = self.identity.as_ref().map_or(0, |identity| identity.starts.len() as u64);
        let mut sum = SMALL * (1 + self.peer_starts.len() as u64) + 24 * starts;
        for log in self.logs.values() {
            let snapshot = log.snapshot.map_or(0, |(_, place)| u64::from(place.len));
            sum += SMALL + snapshot;
        }
        sum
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
