//! Asynchronous disk reads of entries that are no longer in memory, for a lagging follower or for
//! the local copy.
//!
//! The log may change while a read is in flight. A result is therefore used only if the log was not
//! truncated or compacted in the meantime, the reader still needs exactly those entries, and their
//! indexes and terms match the log. Each reader has at most one read in flight, even across role
//! changes.

use std::collections::{BTreeMap, VecDeque};

use thiserror::Error;

use super::progress::ProgressState;
use super::types::{LogRead, ReadId};
use super::{
    Body, DurabilityBarrier, Entry, Index, NodeId, Raft, RoleState, Snapshot, SnapshotData,
};
use crate::marks::sometimes;
use crate::time::Time;

/// The most entries that [`Raft::retain_entry`] keeps.
const RETAINED_MAX: usize = 64;

/// A durable entry cannot be read back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("log entry {index} cannot be read from disk")]
pub struct UnreadableEntry {
    /// The index of the entry that could not be read.
    pub index: Index,
}

/// The consumer of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reader {
    Member(NodeId),
    Copy,
    Backup,
}

#[derive(Clone, Copy, Debug)]
struct PendingRead {
    reader: Reader,
    from: Index,
    /// The value of [`Fetches::log_epoch`] when the read was issued.
    log_epoch: u64,
}

/// The state of a log's disk reads.
#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Default, Debug)]
pub(super) struct Fetches {
    last_id: u64,
    in_flight: BTreeMap<ReadId, PendingRead>,
    out: VecDeque<LogRead>,
    /// Incremented when the log is truncated, compacted or reset.
    log_epoch: u64,
    /// The highest unreadable index. No entry up to it is sent from disk.
    unreadable: Option<Index>,
    /// The highest unreadable index whose entry was reconstructed.
    rebuilt: Option<Index>,
    /// The entries from [`Raft::retain_entry`], oldest first.
    retained: VecDeque<Entry>,
    /// An unreadable index that has not been reported yet.
    unreported: Option<Index>,
    /// The result of the local copy's read.
    for_copy: Option<Result<Vec<Entry>, UnreadableEntry>>,
    /// The result of the continuous backup's read.
    for_backup: Option<Result<Vec<Entry>, UnreadableEntry>>,
}

impl Fetches {
    /// Invalidates the reads in flight.
    pub(super) fn log_changed(&mut self) {
        self.log_epoch += 1;
    }

    /// Whether an entry that is not in memory cannot be sent.
    pub(super) fn is_unreadable(&self, index: Index) -> bool {
        self.unreadable.is_some_and(|lost| index <= lost)
    }

    fn has_read_for(&self, reader: Reader) -> bool {
        self.in_flight.values().any(|pending| pending.reader == reader)
    }

    fn issue(&mut self, reader: Reader, from: Index, to: Index, bytes_max: usize) -> ReadId {
        assert!(from < to, "a read covers at least one entry");
        debug_assert!(!self.has_read_for(reader), "a reader has one read in flight");
        self.last_id += 1;
        let id = ReadId(self.last_id);
        self.in_flight.insert(id, PendingRead { reader, from, log_epoch: self.log_epoch });
        self.out.push_back(LogRead { id, from, to, bytes_max });
        id
    }
}

impl Raft {
    /// The next disk read to perform. Pass its result to [`Raft::log_read`].
    pub fn next_read(&mut self) -> Option<LogRead> {
        self.fetches.out.pop_front()
    }

    /// Completes a disk read with consecutive entries that start at the requested index, or with
    /// the index of an unreadable entry.
    pub fn log_read(&mut self, now: Time, id: ReadId, result: Result<Vec<Entry>, UnreadableEntry>) {
        let Some(pending) = self.fetches.in_flight.remove(&id) else { return };
        let current = pending.log_epoch == self.fetches.log_epoch;
        let result = current.then(|| self.validate_read(pending.from, result));
        match (pending.reader, result) {
            (Reader::Copy, Some(result)) => self.fetches.for_copy = Some(result),
            (Reader::Copy, None) => {}
            (Reader::Backup, result) => self.fetches.for_backup = result,
            (Reader::Member(member), result) => {
                self.on_member_read(now, member, id, pending, result)
            }
        }
    }

    /// Requests the entries starting at `from` for the local copy, unless a read is in flight. They
    /// arrive through [`Raft::take_fetched`]. If the log changes meanwhile, nothing arrives and the
    /// caller must retry.
    pub fn fetch(&mut self, from: Index, bytes_max: usize) {
        self.fetch_committed(Reader::Copy, from, bytes_max);
    }

    /// Like [`Raft::fetch`], for the continuous backup. The entries arrive through
    /// [`Raft::take_backup_entries`].
    pub fn fetch_for_backup(&mut self, from: Index, bytes_max: usize) {
        self.fetch_committed(Reader::Backup, from, bytes_max);
    }

    fn fetch_committed(&mut self, reader: Reader, from: Index, bytes_max: usize) {
        let to = self.log.window_start().min(self.commit.next());
        if from < to && !self.fetches.has_read_for(reader) {
            self.fetches.issue(reader, from, to, bytes_max);
        }
    }

    /// Takes the result of [`Raft::fetch_for_backup`].
    pub fn take_backup_entries(&mut self) -> Option<Result<Vec<Entry>, UnreadableEntry>> {
        self.fetches.for_backup.take()
    }

    /// Takes the result of [`Raft::fetch`].
    pub fn take_fetched(&mut self) -> Option<Result<Vec<Entry>, UnreadableEntry>> {
        self.fetches.for_copy.take()
    }

    /// Takes the index of a durable entry that was found to be unreadable. Each is reported once.
    pub fn take_unreadable(&mut self) -> Option<Index> {
        self.fetches.unreported.take()
    }

    /// Keeps a small committed entry in memory in case it becomes unreadable, and forgets those up to
    /// `covered`. No snapshot can replace an entry that lies beyond the content of every copy.
    pub fn retain_entry(&mut self, entry: Entry, covered: Index) {
        debug_assert!(entry.index <= self.commit, "only committed entries never change");
        let retained = &mut self.fetches.retained;
        retained.retain(|kept| covered < kept.index && kept.index < entry.index);
        if retained.len() == RETAINED_MAX {
            retained.pop_front();
        }
        retained.push_back(entry);
    }

    /// Evicts entries from memory until the window is within its limits.
    pub(super) fn trim_window(&mut self) {
        if self.settings.snapshot_data == SnapshotData::External {
            let window = self.settings.limits.window.shared_by(self.local_log_count);
            let safe = self.durable_commit();
            self.log.trim(safe, window.entries_max, window.bytes_max);
        }
    }

    /// Evicts all entries that are durable and committed. Requires [`SnapshotData::External`].
    pub fn evict_entries(&mut self) {
        debug_assert_eq!(self.settings.snapshot_data, SnapshotData::External);
        self.log.trim(self.durable_commit(), 0, 0);
    }

    /// Keeps the prefix of a read result that matches the log. If that is empty, the store has lost
    /// durable data, and the entry counts as unreadable. An unreadable entry is reconstructed if
    /// possible.
    fn validate_read(
        &mut self,
        from: Index,
        result: Result<Vec<Entry>, UnreadableEntry>,
    ) -> Result<Vec<Entry>, UnreadableEntry> {
        let result = result.and_then(|mut entries| {
            let fits = |(entry, index): (&Entry, u64)| {
                entry.index.0 == index && self.log.term_at(entry.index) == Some(entry.term)
            };
            let valid = entries.iter().zip(from.0..).take_while(|pair| fits(*pair)).count();
            entries.truncate(valid);
            if entries.is_empty() { Err(UnreadableEntry { index: from }) } else { Ok(entries) }
        });
        let requested = from..=self.commit;
        let result = result.map_err(|UnreadableEntry { index }| UnreadableEntry {
            index: if requested.contains(&index) { index } else { from },
        });
        if let Err(UnreadableEntry { index }) = result {
            debug_assert!(index <= self.commit, "uncommitted entries must be in memory");
            let retained = self.fetches.retained.iter().find(|entry| entry.index == index);
            let entry = self.log.reconstruct(index).or_else(|| retained.cloned());
            if index == from
                && let Some(entry) = entry
            {
                sometimes!(EntryRebuilt);
                if self.fetches.rebuilt.is_none_or(|known| known < index) {
                    self.fetches.rebuilt = Some(index);
                    self.fetches.unreported = Some(index);
                }
                return Ok(vec![entry]);
            }
            if !self.fetches.is_unreadable(index) {
                sometimes!(EntryUnreadable);
                self.fetches.unreadable = Some(index);
                self.fetches.unreported = Some(index);
            }
        }
        result
    }

    /// Issues a disk read for the next entries to send to `member`, unless one is in flight.
    pub(super) fn read_for(&mut self, member: NodeId) {
        let reader = Reader::Member(member);
        let limits = self.settings.limits;
        let to = self.log.window_start();
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        let Some(progress) = leading.progress.get_mut(&member) else { return };
        if self.fetches.has_read_for(reader) || progress.in_flight >= limits.fetched_in_flight_max {
            return;
        }
        let last = progress.next.0.saturating_add(limits.append_count_max as u64);
        let to = to.min(Index(last));
        let id = self.fetches.issue(reader, progress.next, to, limits.append_bytes_max);
        progress.state = ProgressState::Read { id };
    }

    fn on_member_read(
        &mut self,
        now: Time,
        member: NodeId,
        id: ReadId,
        pending: PendingRead,
        result: Option<Result<Vec<Entry>, UnreadableEntry>>,
    ) {
        let (commit, prev_index) = (self.commit, pending.from.previous());
        let prev_term = self.log.term_at(prev_index);
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        let Some(progress) = leading.progress.get_mut(&member) else { return };
        let was_waiting = progress.state == ProgressState::Read { id };
        if was_waiting {
            progress.state = ProgressState::Replicate;
        }
        let wanted = was_waiting && progress.next == pending.from;
        if let (true, Some(Ok(entries)), Some(prev_term)) = (wanted, result, prev_term) {
            progress.on_send(now, entries.len(), self.settings.limits.in_flight_max);
            let body = Body::Append { prev_index, prev_term, entries, commit };
            self.send(member, body, DurabilityBarrier::NoWait);
        }
        self.send_entries(now, member, false);
    }

    /// The snapshot for a member whose missing entries cannot be sent: the log's own snapshot, or a
    /// later position that covers an unreadable entry.
    pub(super) fn snapshot_to_send(&self) -> Snapshot {
        let snapshot = self.log.snapshot();
        let lost = self.fetches.unreadable.filter(|index| *index > snapshot.index);
        let is_external = self.settings.snapshot_data == SnapshotData::External;
        let index = match lost {
            Some(index) if is_external => index,
            _ => return snapshot.clone(),
        };
        let term = self.log.term_at(index).unwrap_or(snapshot.term);
        let membership = self.log.membership_at(index).clone();
        Snapshot { index, term, membership, data: bytes::Bytes::new() }
    }
}
