//! Asynchronous disk reads of entries that are no longer in memory, for a lagging follower or for
//! the local copy.
//!
//! The log may change while a read is in flight. A result is therefore used only if the log was not
//! truncated or compacted in the meantime, the reader still needs exactly those entries, and their
//! indexes and terms match the log. Each reader has at most one read in flight, even across role
//! changes.

use std::collections::{BTreeMap, VecDeque};

use thiserror::Error;

use super::progress::Flow;
use super::types::{LogRead, ReadId};
use super::{Body, Content, Entry, Index, NodeId, Office, Raft, Rests, Snapshot};
use crate::marks::sometimes;
use crate::time::Time;

/// Maximum number of unacknowledged append messages per member when entries come from disk.
const FETCHED_IN_FLIGHT_MAX: usize = 8;

/// A durable entry cannot be read back.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
#[error("log entry {index} cannot be read from disk")]
pub struct Unreadable {
    /// The entry's index.
    pub index: Index,
}

/// The consumer of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Reader {
    Member(NodeId),
    Copy,
}

#[derive(Clone, Copy, Debug)]
struct Asked {
    reader: Reader,
    from: Index,
    /// The value of [`Fetches::changes`] when the read was issued.
    changes: u64,
}

/// The state of a log's disk reads.
#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Default, Debug)]
pub(super) struct Fetches {
    last: u64,
    under_way: BTreeMap<ReadId, Asked>,
    out: VecDeque<LogRead>,
    /// Incremented when the log is truncated, compacted or reset.
    changes: u64,
    /// The highest unreadable index. No entry up to it is sent from disk.
    lost: Option<Index>,
    /// The highest unreadable index whose entry was reconstructed.
    rebuilt: Option<Index>,
    /// An unreadable index that has not been reported yet.
    untold: Option<Index>,
    /// The result of the local copy's read.
    for_copy: Option<Result<Vec<Entry>, Unreadable>>,
}

impl Fetches {
    /// Invalidates the reads in flight.
    pub(super) fn log_changed(&mut self) {
        self.changes += 1;
    }

    /// Whether an entry that is not in memory cannot be sent.
    pub(super) fn is_lost(&self, index: Index) -> bool {
        self.lost.is_some_and(|lost| index <= lost)
    }

    fn reads_for(&self, reader: Reader) -> bool {
        self.under_way.values().any(|asked| asked.reader == reader)
    }

    fn ask(&mut self, reader: Reader, from: Index, to: Index, bytes_max: usize) -> ReadId {
        self.last += 1;
        let id = ReadId(self.last);
        self.under_way.insert(id, Asked { reader, from, changes: self.changes });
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
    pub fn log_read(&mut self, now: Time, id: ReadId, result: Result<Vec<Entry>, Unreadable>) {
        let Some(asked) = self.fetches.under_way.remove(&id) else { return };
        let current = asked.changes == self.fetches.changes;
        let result = current.then(|| self.checked(asked.from, result));
        match (asked.reader, result) {
            (Reader::Copy, Some(result)) => self.fetches.for_copy = Some(result),
            (Reader::Copy, None) => {}
            (Reader::Member(member), result) => self.on_member_read(now, member, id, asked, result),
        }
    }

    /// Requests the entries starting at `from` for the local copy, unless a read is in flight. They
    /// arrive through [`Raft::take_fetched`]. If the log changes meanwhile, nothing arrives and the
    /// caller must retry.
    pub fn fetch(&mut self, from: Index, bytes_max: usize) {
        let to = self.log.window_start().min(self.commit.next());
        if from < to && !self.fetches.reads_for(Reader::Copy) {
            self.fetches.ask(Reader::Copy, from, to, bytes_max);
        }
    }

    /// Takes the result of [`Raft::fetch`].
    pub fn take_fetched(&mut self) -> Option<Result<Vec<Entry>, Unreadable>> {
        self.fetches.for_copy.take()
    }

    /// Takes the index of a durable entry that was found to be unreadable. Each is reported once.
    pub fn take_unreadable(&mut self) -> Option<Index> {
        self.fetches.untold.take()
    }

    /// Evicts entries from memory until the window is within its limits.
    pub(super) fn trim_window(&mut self) {
        if self.settings.content == Content::Apart {
            let window = self.settings.limits.window.shared_by(self.logs_here);
            self.log.trim(self.stored.min(self.commit), window.entries_max, window.bytes_max);
        }
    }

    /// Keeps the prefix of a read result that matches the log. If that is empty, the store has lost
    /// durable data, and the entry counts as unreadable. An unreadable entry is reconstructed if
    /// possible.
    fn checked(
        &mut self,
        from: Index,
        result: Result<Vec<Entry>, Unreadable>,
    ) -> Result<Vec<Entry>, Unreadable> {
        let result = result.and_then(|mut entries| {
            let fits = |(entry, index): (&Entry, u64)| {
                entry.index.0 == index && self.log.term_at(entry.index) == Some(entry.term)
            };
            let sound = entries.iter().zip(from.0..).take_while(|pair| fits(*pair)).count();
            entries.truncate(sound);
            if entries.is_empty() { Err(Unreadable { index: from }) } else { Ok(entries) }
        });
        let asked = from..=self.commit;
        let result = result.map_err(|Unreadable { index }| Unreadable {
            index: if asked.contains(&index) { index } else { from },
        });
        if let Err(Unreadable { index }) = result {
            debug_assert!(index <= self.commit, "uncommitted entries must be in memory");
            if let Some(entry) = self.log.rebuilt(index).filter(|_| index == from) {
                sometimes!(EntryRebuilt);
                if self.fetches.rebuilt.is_none_or(|known| known < index) {
                    self.fetches.rebuilt = Some(index);
                    self.fetches.untold = Some(index);
                }
                return Ok(vec![entry]);
            }
            if !self.fetches.is_lost(index) {
                sometimes!(EntryUnreadable);
                self.fetches.lost = Some(index);
                self.fetches.untold = Some(index);
            }
        }
        result
    }

    /// Issues a disk read for the next entries to send to `member`, unless one is in flight.
    pub(super) fn read_for(&mut self, member: NodeId) {
        let reader = Reader::Member(member);
        let limits = self.settings.limits;
        let to = self.log.window_start();
        let Office::Leader(leading) = &mut self.office else { return };
        let Some(progress) = leading.progress.get_mut(&member) else { return };
        if self.fetches.reads_for(reader) || progress.in_flight >= FETCHED_IN_FLIGHT_MAX {
            return;
        }
        let last = progress.next.0.saturating_add(limits.append_count_max as u64);
        let to = to.min(Index(last));
        let id = self.fetches.ask(reader, progress.next, to, limits.append_bytes_max);
        progress.flow = Flow::Read { id };
    }

    fn on_member_read(
        &mut self,
        now: Time,
        member: NodeId,
        id: ReadId,
        asked: Asked,
        result: Option<Result<Vec<Entry>, Unreadable>>,
    ) {
        let (commit, prev_index) = (self.commit, asked.from.previous());
        let prev_term = self.log.term_at(prev_index);
        let Office::Leader(leading) = &mut self.office else { return };
        let Some(progress) = leading.progress.get_mut(&member) else { return };
        let waited = progress.flow == Flow::Read { id };
        if waited {
            progress.flow = Flow::Replicate;
        }
        let wanted = waited && progress.next == asked.from;
        if let (true, Some(Ok(entries)), Some(prev_term)) = (wanted, result, prev_term) {
            progress.sends(now, entries.len(), self.settings.limits.in_flight_max);
            let body = Body::Append { prev_index, prev_term, entries, commit };
            self.send(member, body, Rests::Office);
        }
        self.send_entries(now, member, false);
    }

    /// The snapshot for a member whose missing entries cannot be sent: the log's own snapshot, or a
    /// later position that covers an unreadable entry.
    pub(super) fn snapshot_to_send(&self) -> Snapshot {
        let held = self.log.snapshot();
        let lost = self.fetches.lost.filter(|index| *index > held.index);
        let Some(index) = lost.filter(|_| self.settings.content == Content::Apart) else {
            return held.clone();
        };
        let term = self.log.term_at(index).unwrap_or(held.term);
        let membership = self.log.membership_at(index).clone();
        Snapshot { index, term, membership, data: bytes::Bytes::new() }
    }
}
