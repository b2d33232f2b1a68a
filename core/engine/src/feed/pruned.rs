//! Remembers the tables of the events that a feed no longer has.
//!
//! A consumer that follows only some tables has to start again only if it has lost one of their
//! events. Without this, one busy table would end the consumers of all quiet ones.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::record::Entry;

/// The most tables that are remembered. The list is written again whenever the feed is pruned.
const TABLES_MAX: usize = 1024;

/// Stands for the name of a table, whatever its length and the case of its letters. If two names
/// have the same hash, a consumer of one may start again without need, but it loses nothing.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub(super) struct TableHash([u8; 4]);

impl TableHash {
    pub(super) fn of(name: &str) -> Self {
        Self(blake3::hash(name.to_ascii_lowercase().as_bytes()).as_bytes().as_chunks().0[0])
    }
}

/// A table in which a transaction has events, and the [number](super::Event::order) of its last one.
pub(super) type Touched = (TableHash, u64);

/// How far the pruned events of each table reach.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct PrunedTables {
    /// Up to this sequence number, any table may have had events.
    unknown_through: u64,
    /// For the tables that have had later ones, the sequence number of the last pruned one.
    latest: BTreeMap<TableHash, u64>,
}

impl PrunedTables {
    /// For a feed that has lost all records up to `sequence`, without looking at them.
    pub(super) fn unknown_through(sequence: u64) -> Self {
        Self { unknown_through: sequence, latest: BTreeMap::new() }
    }

    /// Adds the next pruned record. The tables that have been quiet for longest are forgotten if there
    /// are too many, since an application may keep creating and dropping tables.
    pub(super) fn add(&mut self, Entry { sequence, header }: Entry, tables: &[Touched]) {
        // A consumer keeps the position of the last event that it has received. Events of other tables
        // may follow that in the same record, and their loss must not count against it.
        let last_in_record = header.earlier_events + u64::from(header.events);
        for (table, last) in tables.iter().filter(|(_, last)| *last > header.earlier_events) {
            self.latest.insert(*table, sequence - last_in_record.saturating_sub(*last));
        }
        while self.latest.len() > TABLES_MAX {
            self.unknown_through = self.latest.values().copied().min().unwrap_or(sequence);
            self.latest.retain(|_, latest| *latest > self.unknown_through);
        }
    }

    /// Whether one of `tables` may have lost an event after `sequence`.
    pub(super) fn has_any_after(&self, sequence: u64, tables: &[TableHash]) -> bool {
        let latest = |table| self.latest.get(table).unwrap_or(&self.unknown_through);
        tables.iter().any(|table| *latest(table) > sequence)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgotten_table_counts_as_having_lost_events() {
        let table = |number: u64| TableHash::of(&format!("t{number}"));
        let header = crate::feed::record::Header { events: 1, ..Default::default() };
        let (mut pruned, forgotten) = (PrunedTables::unknown_through(0), 40);
        let numbers = 1..=TABLES_MAX as u64 + forgotten;
        for sequence in numbers.clone() {
            pruned.add(Entry { sequence, header }, &[(table(sequence), 1)]);
        }
        assert_eq!(pruned.latest.len(), TABLES_MAX);
        for number in numbers {
            assert!(pruned.has_any_after(number - 1, &[table(number)]));
            assert_eq!(pruned.has_any_after(number, &[table(number)]), number < forgotten);
        }
    }
}
