//! Keeps the rowids of concurrent transactions apart.
//!
//! SQLite gives a new row the largest rowid plus one, so two transactions that insert into the same
//! snapshot would get the same id. The owner therefore keeps two marks per table, which its writer
//! and all of its workspaces share. The marks only avoid conflicts. What keeps a repeated step from
//! overwriting a row is the engine's check that its rowid is free.

use std::collections::BTreeMap;

use crate::sql::RowidEpoch;

/// A request for a rowid.
#[derive(Clone, Copy, Debug)]
pub struct NewRowid<'a> {
    /// The table, as named in the schema.
    pub table: &'a str,
    /// SQLite's own choice.
    pub natural: i64,
    /// Whether the table must never use a rowid twice.
    pub is_autoincrement: bool,
}

/// Another transaction has, or may have had, the rowid that a repeated step needs.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RowidTaken;

#[derive(Clone, Copy, Debug, Default)]
struct Marks {
    /// The largest rowid given to a workspace.
    reserved: Option<i64>,
    /// The largest rowid given to the writer, which a workspace's snapshot may lack.
    written: Option<i64>,
}

/// The marks of one copy. While nothing is reserved, the writer gets SQLite's own choices.
#[derive(Clone, Debug, Default)]
pub struct RowidMarks {
    epoch: RowidEpoch,
    tables: BTreeMap<String, Marks>,
}

/// The first rowid from `natural` on that exceeds `mark`.
fn above(natural: i64, mark: Option<i64>) -> i64 {
    mark.and_then(|mark| mark.checked_add(1)).map_or(natural, |next| next.max(natural))
}

impl RowidMarks {
    /// Forgets the marks of earlier epochs.
    pub fn enter(&mut self, epoch: RowidEpoch) {
        if epoch > self.epoch {
            self.epoch = epoch;
            self.tables.clear();
        }
    }

    /// A rowid for the writer.
    pub fn generate(&mut self, new: NewRowid<'_>) -> i64 {
        self.update(new.table, |marks| {
            let id = above(new.natural, marks.reserved);
            marks.written = marks.written.max(Some(id));
            id
        })
    }

    /// A rowid for a workspace, which no one else gets in this epoch.
    pub(super) fn reserve(&mut self, new: NewRowid<'_>) -> i64 {
        self.update(new.table, |marks| {
            *marks.reserved.insert(above(new.natural, marks.reserved.max(marks.written)))
        })
    }

    /// Lets a repeated step have `id` again, which was reserved in the epoch `reserved_in`, if any.
    pub(super) fn reuse(
        &mut self,
        new: NewRowid<'_>,
        id: i64,
        reserved_in: Option<RowidEpoch>,
    ) -> Result<(), RowidTaken> {
        if reserved_in == Some(self.epoch) {
            return Ok(());
        }
        self.update(new.table, |marks| {
            // A row may have had the id and been deleted since.
            if Some(id) <= marks.reserved || new.is_autoincrement && id < new.natural {
                return Err(RowidTaken);
            }
            marks.written = marks.written.max(Some(id));
            Ok(())
        })
    }

    fn update<T>(&mut self, table: &str, update: impl FnOnce(&mut Marks) -> T) -> T {
        match self.tables.get_mut(table) {
            Some(marks) => update(marks),
            None => update(self.tables.entry(table.to_owned()).or_default()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Term;

    fn new(natural: i64) -> NewRowid<'static> {
        NewRowid { table: "t", natural, is_autoincrement: false }
    }

    fn epoch(number: u64) -> RowidEpoch {
        RowidEpoch { term: Term(1), number }
    }

    #[test]
    fn writer_and_workspaces_never_get_the_same_rowid() {
        let mut marks = RowidMarks::default();
        // The writer has rolled back in between.
        assert_eq!([marks.generate(new(5)), marks.generate(new(5))], [5, 5]);
        assert_eq!([marks.reserve(new(5)), marks.reserve(new(5))], [6, 7]);
        assert_eq!([marks.generate(new(6)), marks.reserve(new(5))], [8, 9]);
        marks.enter(epoch(2));
        assert_eq!(marks.reserve(new(5)), 5);
        // A late call of an earlier epoch changes nothing.
        marks.enter(epoch(1));
        assert_eq!(marks.reserve(new(5)), 6);
    }

    #[test]
    fn rowid_of_another_epoch_is_refused_if_it_may_have_been_used() {
        let mut marks = RowidMarks::default();
        marks.enter(epoch(2));
        let autoincrement = NewRowid { is_autoincrement: true, ..new(9) };
        assert_eq!(marks.reuse(autoincrement, 8, Some(epoch(2))), Ok(()));
        assert_eq!(marks.reuse(autoincrement, 8, Some(epoch(1))), Err(RowidTaken));
        assert_eq!(marks.reuse(autoincrement, 9, None), Ok(()));
        assert_eq!(marks.reuse(new(9), 8, None), Ok(()));
        assert_eq!(marks.reserve(new(9)), 10);
        assert_eq!(marks.reuse(new(9), 10, None), Err(RowidTaken));
    }
}
