//! A simulated data directory.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_node::engine::memory::MemoryEngine;
use quorate_node::raft::{Entry, LogRead, Payload, UnreadableEntry};
use quorate_node::shard::StageId;
use quorate_node::{
    Incarnation, Index, LogId, NodeId, PersistId, Recovered, StorageOp, Term, Window,
};

use super::shadow::{LogChange, ShadowLog};
use crate::storage::{Context, Volume};

/// The number of backups kept per data directory.
const BACKUPS_MAX: usize = 4;

/// Identifies a directory within a run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct DirId(pub usize);

/// A batch of storage operations that is not yet durable.
#[derive(Clone, Debug)]
pub struct Batch {
    /// The id that the node assigned to the batch.
    pub id: PersistId,
    /// The operations, in order.
    pub ops: Vec<StorageOp>,
}

/// A file-system backup of a directory's durable state.
#[derive(Clone, Debug)]
pub struct DirectoryBackup {
    /// The identity and logs.
    pub state: Recovered,
    /// The directory's files at the time of the backup.
    pub volume: Box<dyn Volume>,
    /// [`Directory::appends`] at that time.
    pub appends: u64,
    /// The corruption of a real log store. The model alone is backed up without corruption.
    pub corruption: Corruption,
}

/// The fields of a [`Directory`] that describe the corruption of its logs.
#[derive(Clone, Default, Debug)]
pub struct Corruption {
    unreadable: BTreeMap<LogId, BTreeSet<Index>>,
    lost_records: BTreeMap<LogId, Index>,
    damaged_since: Option<u64>,
}

/// A data directory: its durable state and its pending writes.
#[derive(Debug)]
pub struct Directory {
    /// The node that the directory belongs to.
    pub node: NodeId,
    /// The state that a restart would find.
    pub durable: Recovered,
    /// A summary of the durable configuration log.
    pub durable_log: ShadowLog,
    /// A summary of the configuration log including pending writes.
    pub written_log: ShadowLog,
    /// Summaries of the durable shard logs.
    pub durable_shards: BTreeMap<LogId, ShadowLog>,
    /// Summaries of the shard logs including pending writes.
    pub written_shards: BTreeMap<LogId, ShadowLog>,
    /// The files of the copies, and of the log store if that is real.
    pub volume: Box<dyn Volume>,
    /// Corrupt entries, which can no longer be read.
    unreadable: BTreeMap<LogId, BTreeSet<Index>>,
    /// The corrupt entries that the last restart found, until they are repaired.
    lost: BTreeMap<LogId, BTreeSet<Index>>,
    /// The logs whose records are lost, each with the first entry that is missing.
    lost_records: BTreeMap<LogId, Index>,
    /// When a restart first found that records are lost. The node abstains from then on.
    pub damaged_since: Option<u64>,
    /// The staged files that the node has deleted because their term had passed.
    pub swept_stages: BTreeSet<(LogId, StageId)>,
    /// The final state of the logs of dropped shards, kept to validate earlier acknowledgements.
    dropped: BTreeMap<LogId, ShadowLog>,
    /// Batches that are submitted but not yet durable, oldest first.
    pub pending: VecDeque<Batch>,
    /// Every vote that was ever durable here, by log and term.
    pub votes: BTreeMap<(LogId, Term), NodeId>,
    /// Set once the directory is retired (wiped, moved aside, superseded by a clone, or rolled
    /// back), to its logs at that time. It never votes again, so its earlier acknowledgements still
    /// count.
    pub retired: Option<BTreeMap<LogId, ShadowLog>>,
    /// Whether the directory was rolled back to a backup. Peers must then detect it as stale.
    pub restored: bool,
    /// Whether this is a backup that was started beside its original.
    pub is_snapshot: bool,
    /// The number of appends that have become durable, in all logs.
    pub appends: u64,
    /// The number of appends that each peer had completed before a keepalive that this directory's
    /// node has had time to store.
    pub witnessed: BTreeMap<NodeId, u64>,
    /// Backups of this directory, oldest first.
    pub backups: Vec<DirectoryBackup>,
}

impl Directory {
    /// Creates a directory in memory that contains only `recovered`.
    #[cfg(test)]
    pub(crate) fn new(recovered: Recovered) -> Self {
        use crate::storage::{MemoryTier, Tier as _};
        let volume = MemoryTier.create_volume(&recovered.identity);
        Self::on(volume, recovered)
    }

    /// Creates a directory on `volume`, whose log store has the state `recovered`.
    pub fn on(volume: Box<dyn Volume>, recovered: Recovered) -> Self {
        let log = ShadowLog::of(&recovered, LogId::CONFIGURATION);
        let shards = shards_of(&recovered);
        let mut votes = BTreeMap::new();
        shards.values().chain([&log]).for_each(|log| record_vote(&mut votes, log));
        Self {
            node: recovered.identity.node,
            durable: recovered,
            written_log: log.clone(),
            durable_log: log,
            written_shards: shards.clone(),
            durable_shards: shards,
            volume,
            unreadable: BTreeMap::new(),
            lost: BTreeMap::new(),
            lost_records: BTreeMap::new(),
            damaged_since: None,
            swept_stages: BTreeSet::new(),
            dropped: BTreeMap::new(),
            pending: VecDeque::new(),
            votes,
            retired: None,
            restored: false,
            is_snapshot: false,
            appends: 0,
            witnessed: BTreeMap::new(),
            backups: Vec::new(),
        }
    }

    /// Applies one operation to the summaries of pending state. The caller then passes the whole
    /// batch to [`Directory::enqueue`].
    pub fn write(&mut self, op: &StorageOp) -> LogChange {
        if matches!(op, StorageOp::DropLog { log: LogId::CONFIGURATION }) {
            // These votes belong to an interrupted bootstrap, whose cluster never existed.
            self.votes.retain(|(log, _), _| *log != LogId::CONFIGURATION);
        }
        apply(&mut self.written_log, &mut self.written_shards, op)
    }

    /// A log including its pending writes.
    pub fn written(&self, log: LogId) -> Option<&ShadowLog> {
        match log {
            LogId::CONFIGURATION => Some(&self.written_log),
            log => self.written_shards.get(&log),
        }
    }

    /// A log as a restart would find it.
    pub fn durable_log_of(&self, log: LogId) -> Option<&ShadowLog> {
        match log {
            LogId::CONFIGURATION => Some(&self.durable_log),
            log => self.durable_shards.get(&log),
        }
    }

    /// Forgets the memberships that were in force before the previous event.
    pub fn begin_event(&mut self) {
        self.written_log.begin_event();
        self.written_shards.values_mut().for_each(ShadowLog::begin_event);
    }

    /// Queues a batch. It becomes durable in a later [`Directory::sync`].
    pub fn enqueue(&mut self, batch: Batch) {
        self.pending.push_back(batch);
    }

    /// The operations of the pending batches, newest first.
    pub fn pending_ops(&self) -> impl Iterator<Item = &StorageOp> {
        self.pending.iter().rev().flat_map(|batch| batch.ops.iter().rev())
    }

    /// Makes the oldest pending batch durable. Returns its id and the shard logs that it appended
    /// to.
    pub fn sync(&mut self) -> Option<(PersistId, Vec<LogId>)> {
        let batch = self.pending.pop_front()?;
        let mut grown = Vec::new();
        for op in &batch.ops {
            self.make_durable(op);
            if let StorageOp::Append { log, .. } = op
                && *log != LogId::CONFIGURATION
            {
                grown.push(*log);
            }
        }
        Some((batch.id, grown))
    }

    fn make_durable(&mut self, op: &StorageOp) {
        if let StorageOp::DropLog { log } = op
            && let Some(shadow) = self.durable_shards.get(log)
        {
            self.dropped.insert(*log, shadow.clone());
        }
        apply_in_place(&mut self.durable, op);
        self.appends += u64::from(matches!(op, StorageOp::Append { .. }));
        self.clear_overwritten_corruption(op);
        apply(&mut self.durable_log, &mut self.durable_shards, op);
        if let StorageOp::HardState { log, .. } = op {
            let shadow = match *log {
                LogId::CONFIGURATION => Some(&self.durable_log),
                log => self.durable_shards.get(&log),
            };
            shadow.into_iter().for_each(|shadow| record_vote(&mut self.votes, shadow));
        }
    }

    /// Corrupts the entry `back` positions before the last, and `more` earlier entries at the same
    /// spacing, wrapping around. With `records`, the log loses everything from the first of them.
    /// Returns false if that has no effect.
    pub fn corrupt_entries(
        &mut self,
        log: LogId,
        (back, more): (usize, usize),
        records: bool,
        context: &mut Context<'_>,
    ) -> bool {
        let Some(stored) = self.durable.logs.get(&log).filter(|stored| !stored.entries.is_empty())
        else {
            return false;
        };
        let offsets = (0..=more).map(|n| (back + 1).saturating_mul(n + 1) - 1);
        let entries = offsets.map(|offset| {
            let offset = offset % stored.entries.len();
            stored.entries[stored.entries.len() - 1 - offset].index
        });
        if records {
            self.lost_records.extend(entries.min().map(|first| (log, first)));
        } else if log != LogId::CONFIGURATION {
            // The store keeps the entries of the configuration log with its records.
            let entries = Vec::from_iter(entries);
            if self.volume.log_store().is_some_and(|store| !store.corrupt(log, &entries, context)) {
                return false;
            }
            self.unreadable.entry(log).or_default().extend(entries);
        }
        records || log != LogId::CONFIGURATION
    }

    /// Whether any log is corrupt, detected or not.
    pub fn has_corrupt_logs(&self) -> bool {
        !(self.unreadable.is_empty() && self.lost_records.is_empty())
    }

    /// Whether the next start is the first to find that records are lost.
    pub fn is_losing_records(&self) -> bool {
        !self.lost_records.is_empty() && self.damaged_since.is_none()
    }

    /// Whether the node abstains from voting, because it has found that records are lost.
    pub fn abstains(&self) -> bool {
        self.damaged_since.is_some()
    }

    /// The entries of `log` that were unreadable at the last restart, and still are.
    pub(crate) fn lost_entries(&self, log: LogId) -> impl Iterator<Item = Index> + '_ {
        self.lost.get(&log).into_iter().flatten().copied()
    }

    /// The damage that the directory's log store has suffered.
    pub fn corruption(&self) -> Corruption {
        let (unreadable, lost_records) = (self.unreadable.clone(), self.lost_records.clone());
        Corruption { unreadable, lost_records, damaged_since: self.damaged_since }
    }

    /// Takes over the corruption of the directory or backup that this one is made from.
    pub fn set_corruption(&mut self, corruption: Corruption) {
        (self.unreadable, self.lost_records) = (corruption.unreadable, corruption.lost_records);
        self.damaged_since = corruption.damaged_since;
    }

    /// Clears the corruption of entries that an operation overwrites or removes.
    fn clear_overwritten_corruption(&mut self, op: &StorageOp) {
        let Some(log) = op.log() else { return };
        if !self.has_corrupt_logs() {
            return;
        }
        let corrupt = self.unreadable.entry(log).or_default();
        match op {
            StorageOp::Append { entries, .. } => {
                let first = entries.first().map(|entry| entry.index);
                first.into_iter().for_each(|first| corrupt.retain(|index| *index < first));
            }
            StorageOp::Truncate { from, .. } => corrupt.retain(|index| index < from),
            StorageOp::Snapshot { snapshot, reset, .. } => {
                corrupt.retain(|index| !reset && *index > snapshot.index);
            }
            StorageOp::DropLog { .. } => corrupt.clear(),
            StorageOp::Repair { entry, .. } => _ = corrupt.remove(&entry.index),
            _ => {}
        }
        self.lost.entry(log).or_default().retain(|index| corrupt.contains(index));
        self.unreadable.retain(|_, corrupt| !corrupt.is_empty());
    }

    /// Reads entries of a log, stopping before the first corrupt one.
    /// Fails if the first requested entry is corrupt.
    pub fn read(&self, log: LogId, read: LogRead) -> Result<Vec<Entry>, UnreadableEntry> {
        let stored = self.durable.logs.get(&log);
        let mut entries = stored.map_or(Vec::new(), |stored| stored.read(read));
        if let Some(corrupt) = self.unreadable.get(&log) {
            let readable =
                entries.iter().take_while(|entry| !corrupt.contains(&entry.index)).count();
            if let (0, Some(Entry { index, .. })) = (readable, entries.first()) {
                return Err(UnreadableEntry { index: *index });
            }
            entries.truncate(readable);
        }
        Ok(entries)
    }

    /// The state that a process recovers at `now`. Shard logs include only the newest entries.
    pub fn recovered(&mut self, window: Window, now: u64) -> Recovered {
        let mut recovered = self.durable.clone();
        if !self.lost_records.is_empty() {
            self.damaged_since.get_or_insert(now);
            recovered.logs.entry(LogId::CONFIGURATION).or_default();
        }
        for (log, stored) in &mut recovered.logs {
            if let Some(first) = self.lost_records.get(log) {
                stored.entries.retain(|entry| entry.index < *first);
                stored.hard_state.vote = None;
            }
            stored.damaged = self.damaged_since.is_some();
            if let Some(corrupt) = self.unreadable.get_mut(log) {
                // The store restates all entries except data, and so repairs them.
                for entry in &mut stored.entries {
                    if !matches!(entry.payload, Payload::Data(_)) {
                        corrupt.remove(&entry.index);
                    } else if corrupt.contains(&entry.index) {
                        entry.payload = Payload::Empty;
                        stored.lost.insert(entry.index);
                    }
                }
            }
            self.lost.insert(*log, stored.lost.clone());
            if *log != LogId::CONFIGURATION {
                *stored = std::mem::take(stored).within(window);
            }
        }
        self.unreadable.retain(|_, corrupt| !corrupt.is_empty());
        recovered
    }

    /// The number of pending operations.
    pub fn outstanding(&self) -> usize {
        self.pending.iter().map(|batch| batch.ops.len()).sum()
    }

    /// Simulates a crash: the first `survive` pending operations become durable and the rest are
    /// lost.
    pub fn crash(&mut self, survive: usize) {
        let pending = std::mem::take(&mut self.pending);
        for op in pending.iter().flat_map(|batch| &batch.ops).take(survive) {
            self.make_durable(op);
        }
        self.written_log = self.durable_log.clone();
        self.written_shards = self.durable_shards.clone();
    }

    /// Makes a backup, discarding the oldest one if the limit is reached.
    pub fn back_up(&mut self) {
        if self.backups.len() >= BACKUPS_MAX {
            self.backups.remove(0);
        }
        let backup = self.to_backup();
        self.backups.push(backup);
    }

    /// A copy of the directory, as an operator would make it.
    pub fn to_backup(&self) -> DirectoryBackup {
        let (state, mut volume) = (self.durable.clone(), self.volume.clone());
        let corruption = volume.log_store().map(|_| self.corruption()).unwrap_or_default();
        DirectoryBackup { state, volume, appends: self.appends, corruption }
    }

    /// Rolls the directory back to a backup. This retires it, and peers must detect it as stale.
    pub fn restore(&mut self, copy: DirectoryBackup) {
        self.retire();
        self.durable_log = ShadowLog::of(&copy.state, LogId::CONFIGURATION);
        self.written_log = self.durable_log.clone();
        self.durable_shards = shards_of(&copy.state);
        self.written_shards = self.durable_shards.clone();
        self.durable = copy.state;
        self.volume = copy.volume;
        self.appends = copy.appends;
        self.witnessed.clear();
        self.swept_stages.clear();
        self.pending.clear();
        self.lost.clear();
        self.set_corruption(copy.corruption);
        self.restored = true;
    }

    /// Retires the directory, so that it no longer represents its node.
    pub fn retire(&mut self) {
        if self.retired.is_none() {
            let mut logs = self.durable_shards.clone();
            logs.insert(LogId::CONFIGURATION, self.durable_log.clone());
            self.retired = Some(logs);
        }
    }

    /// Whether an entry is durable here, or was when the directory was retired or the log dropped.
    pub(crate) fn has_held(&self, log: LogId, index: Index, term: Term) -> bool {
        let shadow = match &self.retired {
            Some(logs) => logs.get(&log),
            None => self.durable_log_of(log),
        };
        let dropped = self.dropped.get(&log);
        shadow.into_iter().chain(dropped).any(|shadow| shadow.covers(index, term))
    }

    /// The last incarnation of `peer` that is durably recorded here.
    pub(crate) fn peer_incarnation(&self, peer: NodeId) -> Option<Incarnation> {
        self.durable.peers.get(&peer)?.incarnation
    }

    /// The contents of all generations of a shard.
    pub fn copies(&self, log: LogId) -> impl Iterator<Item = &MemoryEngine> {
        self.volume
            .generations(log)
            .into_iter()
            .filter_map(move |it| self.volume.content((log, it)))
    }

    /// The content of a shard's live copy.
    pub fn live_copy(&self, log: LogId) -> Option<&MemoryEngine> {
        self.volume.content((log, self.durable.logs.get(&log)?.live_copy()?))
    }

    /// Whether the live copy of a shard is intact, or `None` if no live copy was ever recorded.
    pub fn has_intact_copy(&self, log: LogId) -> Option<bool> {
        let live = self.durable.logs.get(&log)?.live_copy()?;
        Some(self.volume.is_intact((log, live)))
    }
}

fn record_vote(votes: &mut BTreeMap<(LogId, Term), NodeId>, log: &ShadowLog) {
    if let Some(vote) = log.hard.vote {
        votes.entry((log.log, log.hard.term)).or_insert(vote);
    }
}

fn shards_of(recovered: &Recovered) -> BTreeMap<LogId, ShadowLog> {
    let logs = recovered.logs.keys().filter(|log| **log != LogId::CONFIGURATION);
    logs.map(|log| (*log, ShadowLog::of(recovered, *log))).collect()
}

/// Applies an operation to the log that it targets. An identity change applies to all logs.
fn apply(
    configuration: &mut ShadowLog,
    shards: &mut BTreeMap<LogId, ShadowLog>,
    op: &StorageOp,
) -> LogChange {
    let Some(log) = op.log() else {
        if !matches!(op, StorageOp::Identity(_)) {
            return LogChange::default();
        }
        shards.values_mut().for_each(|shard| {
            shard.apply(op);
        });
        return configuration.apply(op);
    };
    if log == LogId::CONFIGURATION {
        return configuration.apply(op);
    }
    let cluster = configuration.cluster;
    shards.entry(log).or_insert_with(|| ShadowLog::empty(log, cluster)).apply(op)
}

/// Equivalent to [`Recovered::apply`], but in time proportional to the change, because shard logs
/// grow long.
fn apply_in_place(durable: &mut Recovered, op: &StorageOp) {
    match op {
        StorageOp::Append { log, entries } => {
            let stored = &mut durable.logs.entry(*log).or_default().entries;
            // Entries nearly always extend the log, so skip the search and its cache misses.
            if let Some(first) = entries.first()
                && stored.last().is_some_and(|last| last.index >= first.index)
            {
                stored.truncate(stored.partition_point(|entry| entry.index < first.index));
            }
            stored.extend(entries.iter().cloned());
        }
        StorageOp::Snapshot { log, snapshot, reset: false } => {
            let stored = durable.logs.entry(*log).or_default();
            let compacted = stored.entries.partition_point(|entry| entry.index <= snapshot.index);
            stored.entries.drain(..compacted);
            stored.snapshot = snapshot.clone();
        }
        op => durable.apply(op),
    }
}

#[cfg(test)]
mod tests {
    use quorate_node::HardState;
    use quorate_node::raft::{Payload, Snapshot};

    use super::*;

    fn set_term(term: u64) -> StorageOp {
        let state = HardState { term: Term(term), vote: None, commit: Index::ZERO };
        StorageOp::HardState { log: LogId::CONFIGURATION, state }
    }

    fn directory() -> Directory {
        let mut directory = Directory::new(Recovered::fresh(NodeId(1)));
        for (id, ops) in [(1, vec![set_term(1), set_term(2)]), (2, vec![set_term(3)])] {
            for op in &ops {
                directory.write(op);
            }
            directory.enqueue(Batch { id: PersistId(id), ops });
        }
        directory
    }

    #[test]
    fn crash_keeps_a_prefix_of_operations_even_within_a_batch() {
        for survive in 0..=3 {
            let mut directory = directory();
            directory.crash(survive);
            assert_eq!(directory.durable_log.hard.term, Term(survive as u64));
            assert_eq!(directory.written_log.hard, directory.durable_log.hard);
            assert!(directory.pending.is_empty());
        }
    }

    #[test]
    fn in_place_apply_matches_core() {
        let log = LogId(3);
        let entry = |index| Entry { index: Index(index), term: Term(1), payload: Payload::Empty };
        let append = |entries: std::ops::Range<u64>| {
            let entries = entries.map(entry).collect();
            StorageOp::Append { log, entries }
        };
        let snapshot = |index, reset| {
            let snapshot = Snapshot { index: Index(index), term: Term(1), ..Snapshot::default() };
            StorageOp::Snapshot { log, snapshot, reset }
        };
        let ops = [
            append(1..9),
            snapshot(3, false),
            append(7..12),
            snapshot(3, false),
            snapshot(20, false),
            append(21..24),
            snapshot(22, true),
        ];
        let (mut actual, mut expected) = (Recovered::fresh(NodeId(1)), Recovered::fresh(NodeId(1)));
        for op in &ops {
            apply_in_place(&mut actual, op);
            expected.apply(op);
            assert_eq!(actual, expected, "{op:?}");
        }
    }

    #[test]
    fn synced_batch_survives_a_crash() {
        let mut directory = directory();
        assert_eq!(directory.sync(), Some((PersistId(1), Vec::new())));
        directory.crash(0);
        assert_eq!(directory.durable_log.hard.term, Term(2));
    }
}
