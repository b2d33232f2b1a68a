//! A node's persistent state: the write operations that it emits, and the state that it recovers at
//! startup.
//!
//! Operations are applied in the order in which they were emitted. A batch is durable once the I/O
//! layer reports it as persisted, and batches complete in order. A crash may preserve
//! any *prefix* of the outstanding operations.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::history::PeerRecord;
use crate::ids::{ClusterId, Generation, Incarnation, Index, LogId, NodeId, Term};
use crate::log_types::{Entry, LogRead, Membership, Payload, Snapshot, size_of_entry};
use crate::version::{ClusterVersion, Versions};

/// A node's identity and history. Always written as a whole.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Identity {
    /// The node ID, generated with the data directory.
    pub node: NodeId,
    /// The server name; `None` until one is chosen.
    pub name: Option<String>,
    /// The node's cluster. A node that has one never bootstraps another.
    pub cluster: Option<ClusterId>,
    /// The clusters that this machine has left through a committed `Dissolve`, oldest first. Reported
    /// when it joins or bootstraps the next one, which can then tell their stragglers.
    pub dissolved_from: Vec<ClusterId>,
    /// The import of the last one's databases, until the node has joined the cluster that reserved
    /// their names.
    pub import: Option<PendingImport>,
    /// The latest incarnations, oldest first; at most [`Identity::INCARNATIONS_MAX`].
    pub incarnations: Vec<Incarnation>,
    /// The highest cluster version that the node has applied. Only a release that supports it opens
    /// the directory.
    pub cluster_version: ClusterVersion,
}

/// The databases that a machine brings along from its dissolved cluster.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct PendingImport {
    /// The machine's node ID in that cluster.
    pub former_node: NodeId,
    /// The cluster that it dissolved into. Others may hold outdated reservations for fewer databases.
    pub into: ClusterId,
}

impl Identity {
    /// The number of incarnations to remember.
    pub const INCARNATIONS_MAX: usize = 4096;

    /// The identity of a new directory.
    #[must_use]
    pub fn new(node: NodeId) -> Self {
        Self {
            node,
            name: None,
            cluster: None,
            dissolved_from: Vec::new(),
            import: None,
            incarnations: Vec::new(),
            cluster_version: Versions::SUPPORTED.oldest,
        }
    }

    /// Whether `incarnation` is an incarnation of this directory. One that is older than all
    /// remembered incarnations is assumed to be.
    #[must_use]
    pub fn knows_incarnation(&self, incarnation: Incarnation) -> bool {
        match self.incarnations.first() {
            Some(oldest) if incarnation.number < oldest.number => true,
            _ => self.incarnations.contains(&incarnation),
        }
    }
}

/// The persistent Raft state of one log: term, vote and commit index.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct HardState {
    /// The current term, which never decreases.
    pub term: Term,
    /// The node voted for in `term`. Once set, it does not change within the term.
    pub vote: Option<NodeId>,
    /// A lower bound on the commit index. Normally written only together with other changes.
    pub commit: Index,
}

/// The status of a copy after comparisons with other copies.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct CopyTrust {
    /// The server from whose file this copy descends, until a comparison has confirmed it. The two
    /// share one vote.
    pub donor: Option<NodeId>,
    /// Whether the copy may be used.
    #[serde(rename = "standing")] // Its name in the recorded schemas.
    pub soundness: Soundness,
}

/// Whether a copy may be used.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Soundness {
    /// No other copy is known to contradict it.
    #[default]
    Sound,
    /// It may be wrong, and must be neither used nor replaced.
    Disputed,
    /// It is wrong, and must be replaced.
    Outvoted,
    /// The files are deleted or about to be, because the shard has moved away or to make room.
    Released,
}

/// One change to the persistent state.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum StorageOp {
    /// Replaces the identity of the node that owns the data directory.
    Identity(Identity),
    /// Replaces what this node remembers about a peer.
    Peer {
        /// The peer that the record describes.
        peer: NodeId,
        /// The record that replaces any earlier one for this peer.
        record: PeerRecord,
    },
    /// Replaces the write count. It follows the operations that it counts.
    WriteCount(u64),
    /// Replaces a log's hard state.
    HardState {
        /// The log whose hard state is replaced.
        log: LogId,
        /// The new hard state.
        state: HardState,
    },
    /// Appends consecutive entries, after truncating any existing entries from the first new index
    /// onwards.
    Append {
        /// The log to which the entries are appended.
        log: LogId,
        /// The entries; at least one.
        entries: Vec<Entry>,
    },
    /// Removes the entries from `from` onwards.
    Truncate {
        /// The log whose last entries are removed.
        log: LogId,
        /// The first index to remove.
        from: Index,
    },
    /// Stores a snapshot and removes the entries up to its index.
    Snapshot {
        /// The log that the snapshot compacts.
        log: LogId,
        /// The snapshot at which the log begins from now on.
        snapshot: Snapshot,
        /// Whether to remove the later entries too, because the log has diverged from the snapshot.
        reset: bool,
    },
    /// Records a shard's live copy. Only the recorded generation is ever opened, and it is never
    /// recreated if it is missing.
    Copy {
        /// The log of the shard that the copy belongs to.
        log: LogId,
        /// The generation of the copy, which names its directory.
        generation: Generation,
        /// Its status after comparisons.
        trust: CopyTrust,
    },
    /// Deletes a log and all of its state.
    DropLog {
        /// The log that is deleted.
        log: LogId,
    },
    /// Stores an entry that was [lost](RecoveredLog::lost) again. The log has an entry with the
    /// same index and term, and keeps its later entries.
    Repair {
        /// The log that has lost the entry.
        log: LogId,
        /// The intact entry that takes the place of the lost one.
        entry: Entry,
    },
    /// Ends the [damage](RecoveredLog::damaged) of all logs. Only `recover --unsafe` does this,
    /// after it has rewritten them for a new cluster.
    AcceptLoss,
}

impl StorageOp {
    /// The log that the operation affects; `None` for node-level state.
    #[must_use]
    pub fn log(&self) -> Option<LogId> {
        match self {
            Self::Identity(_) | Self::Peer { .. } | Self::WriteCount(_) | Self::AcceptLoss => None,
            Self::HardState { log, .. }
            | Self::Append { log, .. }
            | Self::Truncate { log, .. }
            | Self::Snapshot { log, .. }
            | Self::Copy { log, .. }
            | Self::Repair { log, .. }
            | Self::DropLog { log } => Some(*log),
        }
    }
}

/// The state of one log, as recovered at startup.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct RecoveredLog {
    /// Term, vote and commit index.
    pub hard_state: HardState,
    /// The snapshot at which the log starts; its index is 0 if there is none.
    pub snapshot: Snapshot,
    /// Metadata of the entries between the snapshot and `entries`, which were not loaded.
    pub on_disk: UnloadedEntries,
    /// The most recent entries, consecutive. Includes at least the last entry, if there is one.
    pub entries: Vec<Entry>,
    /// The indexes in `entries` whose content is unreadable. Their terms are certain, and their
    /// payloads are placeholders. They are always data entries of a shard.
    pub lost: BTreeSet<Index>,
    /// The live copy; `None` if none was ever completed or the log has no copy.
    pub copy: Option<Generation>,
    /// The status of the live copy after comparisons.
    pub trust: CopyTrust,
    /// Whether records of the term, vote, membership or last position may be lost. The node must
    /// then abstain, because it no longer knows what it has promised.
    pub damaged: bool,
}

/// Metadata of entries whose payloads are only on disk.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct UnloadedEntries {
    /// The first index of each run of entries with the same term, oldest first. The last run may
    /// continue into the entries in memory.
    pub runs: Vec<(Index, Term)>,
    /// The membership entries among them.
    pub memberships: Vec<(Index, Membership)>,
    /// Their approximate total size.
    pub bytes: u64,
}

/// Up to this many logs on a node each get a full window.
const FULL_WINDOWS_MAX: usize = 64;

/// Limits on the recent entries that a log keeps in memory.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Window {
    /// Maximum number of entries.
    pub entries_max: usize,
    /// Maximum total size in bytes.
    pub bytes_max: usize,
}

impl Default for Window {
    fn default() -> Self {
        Self { entries_max: 8192, bytes_max: 8 * 1024 * 1024 }
    }
}

impl Window {
    /// Keeps all entries in memory.
    pub const UNLIMITED: Self = Self { entries_max: usize::MAX, bytes_max: usize::MAX };

    /// The window of each of `logs` logs on one node. The total never exceeds 64 full windows.
    #[must_use]
    pub fn shared_by(self, logs: usize) -> Self {
        let parts = logs.div_ceil(FULL_WINDOWS_MAX).max(1);
        Self { entries_max: (self.entries_max / parts).max(1), bytes_max: self.bytes_max / parts }
    }
}

impl RecoveredLog {
    /// Whether the copy was given up, and the log is kept only for its term, vote and last position.
    #[must_use]
    pub fn is_released(&self) -> bool {
        self.trust.soundness == Soundness::Released
    }

    /// The copy whose files should exist.
    #[must_use]
    pub fn live_copy(&self) -> Option<Generation> {
        if self.is_released() { None } else { self.copy }
    }

    /// The live copy and what is known about it.
    #[must_use]
    pub fn copy_record(&self) -> Option<(Generation, CopyTrust)> {
        self.copy.map(|generation| (generation, self.trust))
    }

    /// The index and term of the last entry, or of the snapshot if there are no entries.
    #[must_use]
    pub fn end(&self) -> (Index, Term) {
        let snapshot = (self.snapshot.index, self.snapshot.term);
        self.entries.last().map_or(snapshot, |entry| (entry.index, entry.term))
    }

    /// Serves a [`LogRead`] from a fully loaded log. This is the reference implementation, used by
    /// the simulator's disk and by tests.
    #[must_use]
    pub fn read(&self, read: LogRead) -> Vec<Entry> {
        let requested = self.entries.iter().filter(|e| (read.from..read.to).contains(&e.index));
        let mut bytes = 0;
        let fit = requested.take_while(|entry| {
            let first = bytes == 0;
            bytes += size_of_entry(entry);
            first || bytes <= read.bytes_max
        });
        fit.cloned().collect()
    }

    /// Unloads the entries that do not fit in `window`. Entries that may be uncommitted always
    /// stay, as does the last entry.
    #[must_use]
    pub fn within(mut self, window: Window) -> Self {
        let commit = self.hard_state.commit;
        let mut bytes = 0;
        let kept = self.entries.iter().rev().enumerate().take_while(|(count, entry)| {
            bytes += size_of_entry(entry);
            let fits = *count < window.entries_max && bytes <= window.bytes_max;
            *count == 0 || fits || entry.index > commit
        });
        let unloaded = self.entries.len() - kept.count();
        for entry in self.entries.drain(..unloaded) {
            self.on_disk.record(&entry);
            self.lost.remove(&entry.index);
        }
        self
    }
}

impl UnloadedEntries {
    /// Adds the metadata of an unloaded entry.
    fn record(&mut self, entry: &Entry) {
        if self.runs.last().is_none_or(|(_, term)| *term != entry.term) {
            self.runs.push((entry.index, entry.term));
        }
        if let Payload::Membership(membership) = &entry.payload {
            self.memberships.push((entry.index, membership.clone()));
        }
        self.bytes += size_of_entry(entry) as u64;
    }
}

/// The state of a data directory, as recovered at startup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Recovered {
    /// The identity of the node that owns the directory.
    pub identity: Identity,
    /// The number of batches that have stored votes or entries; see [`WriteMark`](crate::history::WriteMark).
    pub write_count: u64,
    /// The record of each peer's data directory.
    pub peers: BTreeMap<NodeId, PeerRecord>,
    /// The state of each log.
    pub logs: BTreeMap<LogId, RecoveredLog>,
}

impl Recovered {
    /// The state of a new data directory.
    #[must_use]
    pub fn fresh(node: NodeId) -> Self {
        let identity = Identity::new(node);
        Self { identity, write_count: 0, peers: BTreeMap::new(), logs: BTreeMap::new() }
    }

    /// The state of a new data directory of a machine that has left the dissolved clusters `from`.
    #[must_use]
    pub fn after_dissolve(node: NodeId, from: Vec<ClusterId>) -> Self {
        let mut recovered = Self::fresh(node);
        recovered.identity.dissolved_from = from;
        recovered
    }

    /// Marks the databases of `former_node`, if any, for an import into the cluster `into`.
    #[must_use]
    pub fn importing_from(mut self, former_node: Option<NodeId>, into: ClusterId) -> Self {
        self.identity.import = former_node.map(|former_node| PendingImport { former_node, into });
        self
    }

    /// Applies one operation. This is the reference semantics of [`StorageOp`], used by the
    /// simulator's disk and by the tests of the real store.
    pub fn apply(&mut self, op: &StorageOp) {
        match op {
            StorageOp::Identity(identity) => self.identity = identity.clone(),
            StorageOp::Peer { peer, record } => _ = self.peers.insert(*peer, record.clone()),
            StorageOp::WriteCount(count) => self.write_count = *count,
            StorageOp::HardState { log, state } => {
                self.logs.entry(*log).or_default().hard_state = *state;
            }
            StorageOp::Append { log, entries } => {
                let stored = &mut self.logs.entry(*log).or_default().entries;
                if let Some(first) = entries.first() {
                    stored.retain(|e| e.index < first.index);
                }
                stored.extend(entries.iter().cloned());
            }
            StorageOp::Truncate { log, from } => {
                self.logs.entry(*log).or_default().entries.retain(|e| e.index < *from);
            }
            StorageOp::Snapshot { log, snapshot, reset } => {
                let stored = self.logs.entry(*log).or_default();
                stored.entries.retain(|e| !*reset && e.index > snapshot.index);
                stored.snapshot = snapshot.clone();
            }
            StorageOp::Copy { log, generation, trust } => {
                let stored = self.logs.entry(*log).or_default();
                (stored.copy, stored.trust) = (Some(*generation), *trust);
            }
            StorageOp::DropLog { log } => _ = self.logs.remove(log),
            StorageOp::Repair { log, entry } => {
                let stored = self.logs.entry(*log).or_default();
                let same = stored.entries.iter_mut().find(|old| old.index == entry.index);
                same.into_iter().for_each(|old| *old = entry.clone());
                stored.lost.remove(&entry.index);
            }
            StorageOp::AcceptLoss => self.logs.values_mut().for_each(|log| log.damaged = false),
        }
    }
}
