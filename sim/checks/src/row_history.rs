//! Every committed state of a shard's rows, including those between the transactions of one entry.

use std::collections::BTreeMap;
use std::ops::Range;

use quorate_node::Index;
use quorate_node::engine::memory::RowChange;
use quorate_node::sql::Value;

/// The values of a row, each from the state with this number on.
type Versions = Vec<(usize, Option<Value>)>;

/// The changes to a shard's rows in log order. State `n` is the result of the first `n`.
#[derive(Clone, Debug, Default)]
pub(super) struct RowHistory {
    changes: Vec<RowChange>,
    entries: BTreeMap<Index, Range<usize>>,
    tables: BTreeMap<String, BTreeMap<i64, Versions>>,
}

impl RowHistory {
    /// Appends the changes of the entry at `index`.
    pub(super) fn append(&mut self, index: Index, changes: impl IntoIterator<Item = RowChange>) {
        let start = self.changes.len();
        for change in changes {
            let versions = self.tables.entry(change.table.clone()).or_default().entry(change.key);
            versions.or_default().push((self.changes.len() + 1, change.value.clone()));
            self.changes.push(change);
        }
        self.entries.insert(index, start..self.changes.len());
    }

    /// Appends an entry that replaces all content with `rows`.
    pub(super) fn replace(&mut self, index: Index, rows: Vec<RowChange>) {
        let deletions = Vec::from_iter(self.tables.iter().flat_map(|(table, rows)| {
            rows.keys().map(|&key| RowChange { table: table.clone(), key, value: None })
        }));
        self.append(index, deletions.into_iter().chain(rows));
    }

    /// The state after the entries up to `index`.
    pub(super) fn state_at(&self, index: Index) -> usize {
        self.entries.range(..=index).next_back().map_or(0, |(_, changes)| changes.end)
    }

    /// The states after the entry at `index` and after each later one, newest first.
    pub(super) fn states_since(&self, index: Index) -> impl Iterator<Item = usize> {
        let later = self.entries.range(index..).rev().map(|(_, changes)| changes.end);
        later.chain([self.state_at(index)])
    }

    /// Each state within the entry at `index`, with the changes that the entry makes from there on.
    pub(super) fn states_in(&self, index: Index) -> impl Iterator<Item = (usize, &[RowChange])> {
        let entry = self.entries.get(&index).cloned().unwrap_or_default();
        entry.clone().map(move |state| (state, &self.changes[state..entry.end]))
    }

    /// Each change from `state` on, with the state before it.
    pub(super) fn changes_from(&self, state: usize) -> impl Iterator<Item = (usize, &RowChange)> {
        (state..).zip(&self.changes[state..])
    }

    /// The table, key and value of every row in a state.
    pub(super) fn rows_in(&self, state: usize) -> impl Iterator<Item = (&str, i64, &Value)> {
        self.tables.iter().flat_map(move |(table, rows)| {
            rows.keys().filter_map(move |&key| Some((&**table, key, self.row(state, table, key)?)))
        })
    }

    /// The value of a row in a state.
    pub(super) fn row(&self, state: usize, table: &str, key: i64) -> Option<&Value> {
        let versions = self.tables.get(table)?.get(&key)?;
        versions[..versions.partition_point(|(from, _)| *from <= state)].last()?.1.as_ref()
    }

    /// The keys that a table has ever had, in order.
    pub(super) fn keys(&self, table: &str) -> impl DoubleEndedIterator<Item = i64> {
        self.tables.get(table).into_iter().flat_map(|rows| rows.keys().copied())
    }
}
