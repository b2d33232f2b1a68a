//! The in-memory view of a Raft log: its snapshot, the terms and memberships of all later entries,
//! and a *window* of the most recent entries.
//!
//! Entries before the window exist only on disk. Their terms are kept run-length encoded, so that
//! every query except for a payload is answered from memory.

use std::collections::{BTreeSet, VecDeque};

use super::types::{Entry, Index, Membership, NodeId, Payload, Snapshot, Term, size_of_entry};
use crate::storage::UnloadedEntries;

/// The entries after a snapshot. Independent of roles, votes and storage.
#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Debug)]
pub(super) struct Log {
    snapshot: Snapshot,
    /// The first index of each run of entries with the same term, oldest first.
    runs: VecDeque<(Index, Term)>,
    last: Index,
    /// The most recent entries, consecutive and ending at the last index.
    window: VecDeque<Entry>,
    /// Size of the window's entries.
    window_bytes: usize,
    /// The entries in the window whose payloads are placeholders, because they were unreadable.
    lost: BTreeSet<Index>,
    /// Memberships by the index at which they took effect, oldest first. The first is the
    /// snapshot's.
    memberships: Vec<(Index, Membership)>,
    /// Compacted memberships, oldest first.
    past: VecDeque<(Index, Membership)>,
}

impl Log {
    /// Builds a log from its snapshot, the metadata of entries that stay on disk, and the remaining
    /// entries.
    pub(super) fn new(snapshot: Snapshot, on_disk: UnloadedEntries, entries: Vec<Entry>) -> Self {
        let mut memberships = vec![(snapshot.index, snapshot.membership.clone())];
        memberships.extend(on_disk.memberships);
        let mut runs: VecDeque<(Index, Term)> = on_disk.runs.into();
        let last = match entries.first() {
            Some(first) if !runs.is_empty() => first.index.previous(),
            _ => {
                assert!(runs.is_empty(), "the last entry must be in memory");
                snapshot.index
            }
        };
        runs.retain(|(at, _)| *at <= last);
        let (window, past, lost) = (VecDeque::new(), VecDeque::new(), BTreeSet::new());
        let mut log =
            Self { snapshot, runs, last, window, window_bytes: 0, lost, memberships, past };
        for entry in entries {
            log.push(entry);
        }
        log
    }

    /// The snapshot, the entries after it, and the placeholders among them. All must be in memory.
    pub(super) fn into_parts(self) -> (Snapshot, Vec<Entry>, BTreeSet<Index>) {
        assert_eq!(self.window_start(), self.snapshot.index.next(), "entries are only on disk");
        (self.snapshot, self.window.into(), self.lost)
    }

    /// Marks entries in the window as placeholders.
    pub(super) fn set_lost(&mut self, lost: BTreeSet<Index>) {
        assert!(lost.iter().all(|index| self.offset(*index).is_some()), "a placeholder is missing");
        self.lost = lost;
    }

    /// The first entry whose payload is a placeholder.
    pub(super) fn first_lost(&self) -> Option<Index> {
        self.lost.first().copied()
    }

    /// Replaces the placeholder of `entry`. Returns false if there is none.
    pub(super) fn repair(&mut self, entry: &Entry) -> bool {
        let Some(offset) = self.offset(entry.index) else { return false };
        if !self.lost.remove(&entry.index) {
            return false;
        }
        let placeholder = std::mem::replace(&mut self.window[offset], entry.clone());
        assert_eq!(placeholder.term, entry.term, "an entry is repaired only by the same entry");
        self.window_bytes = self.window_bytes - size_of_entry(&placeholder) + size_of_entry(entry);
        true
    }

    /// Evicts the placeholders up to `commit`, with the entries before them. They are then like any
    /// other entry that cannot be read from disk.
    pub(super) fn evict_lost(&mut self, commit: Index) {
        if let Some(&last) = self.lost.range(..=commit).next_back() {
            self.lost = self.lost.split_off(&last.next());
            self.trim(last, 0, 0);
        }
    }

    pub(super) fn snapshot(&self) -> &Snapshot {
        &self.snapshot
    }

    pub(super) fn last_index(&self) -> Index {
        self.last
    }

    pub(super) fn last_term(&self) -> Term {
        self.runs.back().map_or(self.snapshot.term, |(_, term)| *term)
    }

    /// The first index in memory, or the last index plus one if the window is empty.
    pub(super) fn window_start(&self) -> Index {
        self.window.front().map_or(self.last.next(), |e| e.index)
    }

    /// Size of the entries in memory.
    pub(super) fn window_bytes(&self) -> usize {
        self.window_bytes
    }

    fn offset(&self, index: Index) -> Option<usize> {
        let offset = index.0.checked_sub(self.window_start().0)?;
        usize::try_from(offset).ok().filter(|o| *o < self.window.len())
    }

    /// The entry at `index`, if it is in memory.
    pub(super) fn entry(&self, index: Index) -> Option<&Entry> {
        let offset = self.offset(index)?;
        if self.lost.contains(&index) { None } else { self.window.get(offset) }
    }

    /// The term of the entry at `index`; `None` if it is compacted or beyond the end.
    pub(super) fn term_at(&self, index: Index) -> Option<Term> {
        if index <= self.snapshot.index || index > self.last {
            return (index == self.snapshot.index).then_some(self.snapshot.term);
        }
        let runs_started = self.runs.partition_point(|(at, _)| *at <= index);
        self.runs.get(runs_started.checked_sub(1)?).map(|(_, term)| *term)
    }

    /// The first index of the run of equal terms that contains `index`, or `index` itself if that
    /// entry is not in the log.
    pub(super) fn term_start(&self, index: Index) -> Index {
        let runs_started = self.runs.partition_point(|(at, _)| *at <= index);
        let run = runs_started.checked_sub(1).and_then(|run| self.runs.get(run));
        match run {
            Some((start, _)) if index <= self.last => *start,
            _ => index,
        }
    }

    /// Up to `count_max` entries starting at `from`, limited to `bytes_max` but at least one.
    /// Returns `None` if they are not in memory.
    pub(super) fn slice(
        &self,
        from: Index,
        count_max: usize,
        bytes_max: usize,
    ) -> Option<Vec<Entry>> {
        if from > self.last {
            return Some(Vec::new());
        }
        assert!(self.lost.is_empty(), "a placeholder must never be sent");
        let offset = self.offset(from)?;
        let mut bytes = 0;
        let mut taken = Vec::new();
        for entry in self.window.range(offset..).take(count_max) {
            bytes += size_of_entry(entry);
            if bytes > bytes_max && !taken.is_empty() {
                break;
            }
            taken.push(entry.clone());
        }
        Some(taken)
    }

    /// The current membership: the latest in the log, whether or not it is committed.
    pub(super) fn membership(&self) -> &Membership {
        let latest = self.memberships.last();
        &latest.unwrap_or_else(|| unreachable!("the snapshot always has a membership")).1
    }

    /// The index of the current membership's entry.
    pub(super) fn membership_index(&self) -> Index {
        self.memberships.last().map_or(Index::ZERO, |(index, _)| *index)
    }

    /// The membership in effect at `index`, which may be compacted. Falls back to the oldest known
    /// membership if that one has been forgotten.
    pub(super) fn membership_at(&self, index: Index) -> &Membership {
        let mut newest_first = self.memberships.iter().rev().chain(self.past.iter().rev());
        let oldest = || self.past.front().or(self.memberships.first());
        let found = newest_first.find(|(at, _)| *at <= index).or_else(oldest);
        &found.unwrap_or_else(|| unreachable!("the snapshot always has a membership")).1
    }

    /// Whether `node` appears in any known membership.
    pub(super) fn knows_member(&self, node: NodeId) -> bool {
        let mut known = self.memberships.iter().chain(&self.past);
        known.any(|(_, membership)| membership.contains(node))
    }

    /// Reconstructs an entry from metadata, if it is a membership entry or the empty entry that
    /// opens a term.
    pub(super) fn reconstruct(&self, index: Index) -> Option<Entry> {
        if index <= self.snapshot.index {
            return None;
        }
        let term = self.term_at(index)?;
        let entry = |payload| Entry { index, term, payload };
        if let Some((_, membership)) = self.memberships.iter().find(|(at, _)| *at == index) {
            return Some(entry(Payload::Membership(membership.clone())));
        }
        if index <= Index(1) {
            return None;
        }
        let before = self.term_at(index.previous())?;
        (before < term).then(|| entry(Payload::Empty))
    }

    /// Whether `node` votes in the current membership, or in one that would take effect again if
    /// uncommitted entries were truncated.
    pub(super) fn may_be_voter(&self, node: NodeId, commit: Index) -> bool {
        let newest_first = self.memberships.iter().rev();
        let committed = newest_first.clone().position(|(at, _)| *at <= commit);
        let count = committed.map_or(self.memberships.len(), |position| position + 1);
        newest_first.take(count).any(|(_, membership)| membership.is_voter(node))
    }

    /// Appends the next entry. A membership takes effect immediately.
    pub(super) fn push(&mut self, entry: Entry) {
        assert_eq!(entry.index, self.last.next(), "entries must be consecutive");
        let last_term = self.last_term();
        assert!(entry.term >= last_term, "terms in a log must not decrease");
        if let Payload::Membership(membership) = &entry.payload {
            self.memberships.push((entry.index, membership.clone()));
        }
        if self.runs.is_empty() || entry.term > last_term {
            self.runs.push_back((entry.index, entry.term));
        }
        self.last = entry.index;
        self.window_bytes += size_of_entry(&entry);
        self.window.push_back(entry);
    }

    /// Evicts the oldest entries until the window is within its limits. Entries after `safe` stay,
    /// because they may not be durable yet or may still be overwritten.
    pub(super) fn trim(&mut self, safe: Index, count_max: usize, bytes_max: usize) {
        while self.window.len() > count_max || self.window_bytes > bytes_max {
            let Some(entry) = self.window.front().filter(|e| e.index <= safe) else { break };
            self.window_bytes -= size_of_entry(entry);
            self.window.pop_front();
        }
        assert!(!self.window.is_empty() || self.window_bytes == 0, "the window's size has drifted");
        // Shrink at a quarter of the capacity and leave room to double, so that a window of steady
        // size is not reallocated again and again.
        if self.window.len() < self.window.capacity() / 4 {
            self.window.shrink_to(self.window.len() * 2);
        }
    }

    /// Removes the entries from `from` onwards, and reverts their memberships.
    pub(super) fn truncate(&mut self, from: Index) {
        assert!(from > self.snapshot.index, "cannot truncate entries covered by the snapshot");
        while let Some(entry) = self.window.back().filter(|e| e.index >= from) {
            self.window_bytes -= size_of_entry(entry);
            self.window.pop_back();
        }
        while self.runs.back().is_some_and(|(at, _)| *at >= from) {
            self.runs.pop_back();
        }
        assert!(!self.window.is_empty() || self.window_bytes == 0, "the window's size has drifted");
        self.lost.split_off(&from);
        self.last = self.last.min(from.previous());
        self.memberships.retain(|(at, _)| *at < from);
        assert!(!self.memberships.is_empty(), "the snapshot's membership must survive truncation");
    }

    /// Replaces the entries up to the snapshot's index with the snapshot, and remembers at most
    /// `past_max` compacted memberships.
    pub(super) fn compact(&mut self, snapshot: Snapshot, past_max: usize) {
        assert!(snapshot.index > self.snapshot.index);
        while let Some(entry) = self.window.front().filter(|e| e.index <= snapshot.index) {
            self.window_bytes -= size_of_entry(entry);
            self.window.pop_front();
        }
        let next = snapshot.index.next();
        let next_term = self.term_at(next);
        self.runs.retain(|(at, _)| *at > next);
        if let Some(term) = next_term {
            self.runs.push_front((next, term));
        }
        self.last = self.last.max(snapshot.index);
        let compacted = self.memberships.partition_point(|(at, _)| *at <= snapshot.index);
        let remaining = self.memberships.split_off(compacted);
        for (at, membership) in std::mem::replace(&mut self.memberships, remaining) {
            if self.past.back().is_none_or(|(_, before)| *before != membership) {
                self.past.push_back((at, membership));
            }
        }
        while self.past.len() > past_max {
            self.past.pop_front();
        }
        self.memberships.insert(0, (snapshot.index, snapshot.membership.clone()));
        self.snapshot = snapshot;
    }

    /// Discards all entries and restarts the log at `snapshot`.
    pub(super) fn reset(&mut self, snapshot: Snapshot) {
        *self = Self::new(snapshot, UnloadedEntries::default(), Vec::new());
    }

    /// The highest entry at or below `index` whose term is at most `term`: the latest point at
    /// which two logs can still match (the backtracking optimization in section 5.3 of the Raft
    /// paper).
    pub(super) fn find_possible_match(&self, index: Index, term: Term) -> (Index, Term) {
        let mut at = index.min(self.last);
        for (first, run_term) in self.runs.iter().rev() {
            if at >= *first {
                if *run_term <= term {
                    return (at, *run_term);
                }
                at = first.previous();
            }
        }
        (self.snapshot.index, self.snapshot.term)
    }

    /// Hashes the log for the model checker.
    #[cfg(feature = "model")]
    pub(super) fn hash_state<H: std::hash::Hasher>(&self, hasher: &mut H) {
        use std::hash::Hash as _;
        (&self.snapshot, &self.window, &self.memberships, self.last).hash(hasher);
    }

    /// Whether a log that ends at (`index`, `term`) is at least as up to date as this one.
    pub(super) fn is_up_to_date(&self, index: Index, term: Term) -> bool {
        (term, index) >= (self.last_term(), self.last_index())
    }
}
