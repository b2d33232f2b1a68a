//! The store's durable state as seen by readers, and reconstruction of the core's recovered state
//! from it.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use quorate_raft::ids::{LogId, NodeId};
use quorate_raft::storage::{Identity, Recovered, RecoveredLog, UnloadedEntries, Window};
use quorate_raft::{Entry, Index, Payload, size_of_entry};

use super::error::StoreError;
use super::item::{EntryMeta, decode_entry};
use super::segment::Segment;
use super::state::{FrameChanges, ItemLocation, StoreState};

/// The durable state and the segments that hold it. The writer thread updates it after each sync,
/// and any thread may read it.
#[derive(Default)]
pub(super) struct DurableState {
    pub(super) state: StoreState,
    pub(super) segments: BTreeMap<u64, Segment>,
    /// How much of each shard's log is loaded into memory at recovery.
    pub(super) window: Window,
}

impl DurableState {
    /// Adds a new segment and applies the changes of its initial frames.
    pub(super) fn add_segment(&mut self, segment: &Segment, number: u64, changes: &[FrameChanges]) {
        for (base, changes) in changes {
            changes.iter().for_each(|change| self.state.apply(change, *base));
        }
        let is_newest = self.segments.last_key_value().is_none_or(|(last, _)| *last < number);
        assert!(is_newest, "segment numbers increase");
        self.segments.insert(number, segment.clone());
    }

    /// Removes obsolete segments and returns them, so that the caller can delete their files.
    pub(super) fn take_segments(&mut self, obsolete: &[u64]) -> Vec<Segment> {
        obsolete.iter().filter_map(|number| self.segments.remove(number)).collect()
    }

    /// Reads back the state for the core. For a shard's log only the newest entries are loaded.
    pub(super) fn recovered(&self) -> Result<Recovered, StoreError> {
        let identity = self.state.identity.clone();
        let identity = identity.unwrap_or_else(|| Identity::new(NodeId(0)));
        let mut logs = BTreeMap::new();
        for log in self.state.logs.keys() {
            logs.insert(*log, self.recovered_log(*log)?);
        }
        if self.state.damaged {
            // Every node has a configuration log, even if nothing is left of it.
            logs.entry(LogId::CONFIGURATION).or_default().damaged = true;
        }
        let (write_count, peers) = (self.state.write_count, self.state.peers.clone());
        Ok(Recovered { identity, write_count, peers, logs })
    }

    fn recovered_log(&self, log: LogId) -> Result<RecoveredLog, StoreError> {
        let mut damaged = self.state.damaged;
        let Some(stored) = self.state.logs.get(&log) else { return Ok(RecoveredLog::default()) };
        let snapshot = stored.snapshot.clone().unwrap_or_default();
        // The core requires contiguous entries. A gap can only result from corruption.
        let last = stored.entries.last_contiguous(snapshot.index);
        damaged |= stored.entries.last().is_some_and(|stored| stored != last);
        let window = match log {
            LogId::CONFIGURATION => Window::UNLIMITED,
            _ => self.window.shared_by(self.state.logs.len()),
        };
        let commit = stored.hard_state.commit;
        let mut entries: Vec<Entry> = Vec::new();
        let (mut bytes, mut index, mut lost) = (0, last, BTreeSet::new());
        while index > snapshot.index {
            let stored = stored.entries.meta(index).zip(stored.entries.get(index));
            let Some((meta, location)) = stored else { break };
            let entry = self.entry(log, &meta, location)?;
            let is_lost = entry.is_none();
            let entry = entry.unwrap_or(Entry { index, term: meta.term, payload: Payload::Empty });
            bytes += size_of_entry(&entry);
            let fits = entries.len() < window.entries_max && bytes <= window.bytes_max;
            if !(entries.is_empty() || fits || index > commit) {
                break;
            }
            lost.extend(is_lost.then_some(index));
            entries.push(entry);
            index = index.previous();
        }
        entries.reverse();
        let on_disk = self.on_disk(log, snapshot.index, index);
        let (hard_state, (copy, trust)) = (stored.hard_state, stored.copy.unzip());
        let trust = trust.unwrap_or_default();
        Ok(RecoveredLog { hard_state, snapshot, on_disk, entries, lost, copy, trust, damaged })
    }

    /// Summarizes the entries after `base` and up to `last` that are not loaded into memory.
    fn on_disk(&self, log: LogId, base: Index, last: Index) -> UnloadedEntries {
        let mut unloaded = UnloadedEntries::default();
        if last <= base {
            return unloaded;
        }
        let Some(stored) = self.state.logs.get(&log) else { return unloaded };
        unloaded.runs = stored.entries.runs();
        unloaded.runs.retain(|(first, _)| *first <= last);
        let memberships = stored.entries.memberships().filter(|(index, _)| *index <= last);
        unloaded.memberships = memberships.map(|(index, m)| (index, m.clone())).collect();
        let all = stored.entries.iter_from(base.next()).take_while(|(index, _)| *index <= last);
        unloaded.bytes = all.map(|(_, location)| u64::from(location.len)).sum();
        unloaded
    }

    /// Returns the location and segment of each entry in `range`, up to `bytes_max` but at least
    /// one.
    pub(super) fn locations(
        &self,
        log: LogId,
        range: Range<Index>,
        bytes_max: usize,
    ) -> Vec<(Index, ItemLocation, Segment)> {
        let Some(stored) = self.state.logs.get(&log) else { return Vec::new() };
        let mut locations = Vec::new();
        let mut bytes = 0;
        for (index, location) in stored.entries.iter_from(range.start) {
            bytes += usize::try_from(location.len).unwrap_or(usize::MAX);
            if index >= range.end || (bytes > bytes_max && !locations.is_empty()) {
                break;
            }
            if let Some(segment) = self.segments.get(&location.segment) {
                locations.push((index, location, segment.clone()));
            }
        }
        locations
    }

    /// Returns an entry that its manifest restates.
    pub(super) fn restated(&self, log: LogId, index: Index) -> Option<Entry> {
        let EntryMeta { term, restated, .. } = self.state.logs.get(&log)?.entries.meta(index)?;
        Some(Entry { index, term, payload: *restated? })
    }

    /// Reads an entry. Returns `None` if it is corrupt, or is on a sector that the recovery scan
    /// could not read despite its retries.
    pub(super) fn entry(
        &self,
        log: LogId,
        meta: &EntryMeta,
        location: ItemLocation,
    ) -> Result<Option<Entry>, StoreError> {
        if meta.restated.is_some() {
            return Ok(self.restated(log, meta.index));
        }
        let Some(segment) = self.segments.get(&location.segment) else { return Ok(None) };
        match segment.read_at(location.offset, location.len) {
            Ok(item) => Ok(decode_entry(&item, log, meta.index).filter(|e| e.term == meta.term)),
            Err(_) if segment.had_read_errors => Ok(None),
            Err(error) => Err(error),
        }
    }

    pub(super) fn unreadable_error(
        &self,
        log: LogId,
        index: Index,
        location: ItemLocation,
    ) -> StoreError {
        let path = self.segments.get(&location.segment).map(|s| s.path.clone()).unwrap_or_default();
        StoreError::EntryUnreadable { log, index: index.0, path }
    }
}
