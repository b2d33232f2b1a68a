//! Tracks the changes of the latest commits, to decide whether a step needs a newer snapshot.
//!
//! A commit is listed from when the writer gets it, which is when its transaction releases its keys.
//! The changes of other writes are not known. A snapshot has to contain those.

use std::collections::VecDeque;

use quorate_engine::{Fingerprint, TableEnd};
use quorate_raft::ids::Index;
use quorate_sql::TransactionId;

#[derive(Debug)]
pub(super) struct Commit {
    pub id: TransactionId,
    /// Its entry, once that has been appended.
    pub index: Option<Index>,
    /// Sorted. See [`Touched::changes`](quorate_engine::Touched::changes).
    pub changes: Vec<Fingerprint>,
    /// The rowids that the next transaction can continue from.
    pub ends: Vec<TableEnd>,
    /// Whether its client replays it if the owner fails.
    pub is_replayable: bool,
}

impl Commit {
    fn follows(&self, snapshot: Index) -> bool {
        self.index.is_none_or(|index| index > snapshot)
    }

    fn changes(&self, key: Fingerprint) -> bool {
        self.changes.binary_search(&key).is_ok()
    }
}

/// A step that has run on a snapshot.
pub(super) struct Reading<'a> {
    pub snapshot: Index,
    pub depends_on: &'a [Fingerprint],
    /// The rowids that it has continued from.
    pub ends: &'a [TableEnd],
    /// Whether it must not conflict, so that a commit counts even if it only may overlap.
    pub is_strict: bool,
}

/// The commit that a step has to run after.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Missing {
    /// The entry with this index.
    Entry(Index),
    /// That of the transaction with this number, which has no entry yet.
    Pending(u64),
}

impl From<&Commit> for Missing {
    fn from(commit: &Commit) -> Self {
        commit.index.map_or(Self::Pending(commit.id.number), Self::Entry)
    }
}

/// The pending commits and the latest others, in the order in which the writer runs them.
#[derive(Debug, Default)]
pub(super) struct Commits {
    list: VecDeque<Commit>,
    /// The last entry with changes that are not in the list.
    horizon: Index,
}

impl Commits {
    pub(super) fn horizon(&self) -> Index {
        self.horizon
    }

    /// Adds a commit. Keeps up to `max` of those that the copy has, which is at `position`.
    pub(super) fn add(&mut self, mut commit: Commit, position: Index, max: usize) {
        while self.list.len() > max
            && let Some(old) = self.list.pop_front_if(|oldest| !oldest.follows(position))
        {
            self.on_unknown_changes(old.index.unwrap_or_default());
        }
        commit.changes.sort_unstable();
        commit.changes.dedup();
        self.list.push_back(commit);
    }

    pub(super) fn on_unknown_changes(&mut self, index: Index) {
        self.horizon = self.horizon.max(index);
    }

    /// Records that the commit of `id` is in the entry at `index`, or with `None` that it has failed.
    pub(super) fn settle(&mut self, id: TransactionId, index: Option<Index>) {
        let place = self.list.iter().rposition(|it| it.id == id && it.index.is_none());
        match (place, index) {
            (Some(place), Some(_)) => self.list[place].index = index,
            (Some(place), None) => _ = self.list.remove(place),
            (None, index) => self.on_unknown_changes(index.unwrap_or_default()),
        }
    }

    /// The listed commits that a snapshot lacks.
    fn after(&self, snapshot: Index) -> impl DoubleEndedIterator<Item = &Commit> {
        self.list.range(self.list.partition_point(|commit| !commit.follows(snapshot))..)
    }

    pub(super) fn has_any_after(&self, snapshot: Index) -> bool {
        self.horizon > snapshot || self.list.back().is_some_and(|last| last.follows(snapshot))
    }

    /// The rowids that a transaction continues from if its snapshot has at least the entry at `snapshot`.
    ///
    /// A transaction that `is_replayable` must get the same rowids from the next owner, so it relies only
    /// on commits that are replayed too. Test: `replayable_transaction_takes_no_rowid_after_a_direct_client`.
    pub(super) fn ends(&self, snapshot: Index, is_replayable: bool) -> Vec<TableEnd> {
        let mut ends = Vec::<TableEnd>::new();
        for commit in self.after(snapshot) {
            ends.retain(|end| !commit.changes(end.key));
            if commit.is_replayable || !is_replayable {
                commit.ends.iter().for_each(|end| end.replace_in(&mut ends));
            }
        }
        ends
    }

    /// The last commit that has generated one of these rowids.
    pub(super) fn source_of(&self, ends: &[TableEnd]) -> Option<Missing> {
        self.list
            .iter()
            .rfind(|commit| commit.ends.iter().any(|end| ends.contains(end)))
            .map(Missing::from)
    }

    /// The last commit that the snapshot of `step` lacks and that could alter its result.
    pub(super) fn missing(&self, step: &Reading<'_>) -> Option<Missing> {
        let depends_on = |key| step.depends_on.contains(&key);
        let is_continued = |end: &TableEnd| {
            step.ends.iter().any(|used| used.key == end.key && used.last >= end.last)
        };
        let is_missing = |commit: &&Commit| {
            let may_overlap = || {
                depends_on(Fingerprint::ANYTHING)
                    || commit.changes(Fingerprint::ANYTHING) && !step.depends_on.is_empty()
            };
            step.is_strict && may_overlap()
                || step.depends_on.iter().any(|key| commit.changes(*key))
                || commit.ends.iter().any(|end| depends_on(end.key) && !is_continued(end))
        };
        self.after(step.snapshot).rfind(is_missing).map(Missing::from)
    }
}
