//! The reads and writes of a step in a [workspace](crate::workspace), as far as other
//! transactions are concerned.

use std::hash::{DefaultHasher, Hash, Hasher as _};

/// The reads and writes of a step.
///
/// The first five fields are the keys for which concurrent transactions queue, and may be incomplete.
/// The last three are conservative: a step has the same result, and changes the same rows, after any
/// other step whose [`changes`](Self::changes) and [`rows`](Self::rows) contain nothing that it
/// [`depends_on`](Self::depends_on), provided that it continues that step's [`ends`](Self::ends).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Touched {
    /// The rows that have satisfied its `WHERE` clauses, possibly with repetitions; at most
    /// [`Fingerprint::ROWS_MAX`].
    pub read: Vec<Fingerprint>,
    /// The rows that it has updated or deleted; at most [`Fingerprint::ROWS_MAX`].
    pub rows: Vec<Fingerprint>,
    /// The rows that its own statements, not triggers, have inserted without generating their key;
    /// at most [`Fingerprint::ROWS_MAX`].
    pub inserted: Vec<Fingerprint>,
    /// The [ends](Fingerprint::end_of) of the tables in which its own statements have generated
    /// rowids. The client receives such an id.
    pub taken_ends: Vec<Fingerprint>,
    /// The ends of all tables with rowids in which it has inserted or deleted rows.
    pub moved_ends: Vec<Fingerprint>,
    /// The changes that could alter its result or its writes.
    pub depends_on: Vec<Fingerprint>,
    /// Its changes apart from `rows`. They include the end of a table unless the step has moved that only
    /// by generating rowids.
    pub changes: Vec<Fingerprint>,
    /// The last rowid that it has generated in each table.
    pub ends: Vec<TableEnd>,
    /// Whether it has read how the data is stored, which may differ in the writer.
    pub reads_storage: bool,
}

impl Touched {
    /// Adds an updated or deleted row to [`Self::rows`]. One that does not fit could be any.
    pub fn change_row(&mut self, row: Fingerprint) {
        match self.rows.len() < Fingerprint::ROWS_MAX {
            true => self.rows.push(row),
            false => self.change(Fingerprint::ANYTHING),
        }
    }

    /// Adds an inserted row to [`Self::inserted`], unless that is full.
    pub fn insert_row(&mut self, row: Fingerprint) {
        self.inserted.extend((self.inserted.len() < Fingerprint::ROWS_MAX).then_some(row));
    }

    /// Adds the end of `table` to [`Self::taken_ends`].
    pub fn take_end(&mut self, table: &str) {
        add_once(&mut self.taken_ends, Fingerprint::end_of(table));
    }

    /// Records an insert with a generated rowid.
    pub fn append(&mut self, end: TableEnd) {
        add_once(&mut self.moved_ends, end.key);
        self.depend_on(end.key);
        end.replace_in(&mut self.ends);
    }

    /// Records any other insert, or a delete, in a table with rowids.
    pub fn move_end(&mut self, table: &str) {
        let end = Fingerprint::end_of(table);
        add_once(&mut self.moved_ends, end);
        self.change(end);
    }

    /// Adds the writes of a later step of the same transaction.
    pub fn add_writes(&mut self, step: &Self) {
        step.rows.iter().for_each(|row| self.change_row(*row));
        step.moved_ends.iter().for_each(|end| add_once(&mut self.moved_ends, *end));
        step.changes.iter().for_each(|key| self.change(*key));
        step.ends.iter().for_each(|end| end.replace_in(&mut self.ends));
    }

    /// Adds `key` to [`Self::depends_on`].
    pub fn depend_on(&mut self, key: Fingerprint) {
        add_once(&mut self.depends_on, key);
    }

    /// Adds `key` to [`Self::changes`].
    pub fn change(&mut self, key: Fingerprint) {
        add_once(&mut self.changes, key);
    }
}

fn add_once(keys: &mut Vec<Fingerprint>, key: Fingerprint) {
    keys.extend((!keys.contains(&key)).then_some(key));
}

/// The last rowid that a transaction has generated in a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TableEnd {
    /// The [end](Fingerprint::end_of) of the table.
    pub key: Fingerprint,
    /// The engine's number for the table, which holds until the schema changes.
    pub table: u32,
    /// The rowid.
    pub last: i64,
}

impl TableEnd {
    /// Makes this the only end of its table in `ends`.
    pub fn replace_in(self, ends: &mut Vec<Self>) {
        ends.retain(|end| end.key != self.key);
        ends.push(self);
    }
}

/// A hash of a row's table and key, of a table or its end, or of a statement. A collision can only
/// cause a needless wait. The values mean nothing to another process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Fingerprint(u64);

impl Fingerprint {
    /// The number of changed rows that are tracked per transaction, and of rows that are read per step.
    pub const ROWS_MAX: usize = 128;

    /// Stands for all keys.
    pub const ANYTHING: Self = Self(0);

    /// The fingerprint of `value`.
    #[must_use]
    pub fn of(value: impl Hash) -> Self {
        Self::build(|hasher| value.hash(hasher))
    }

    /// The fingerprint of the *end* of `table`: its largest rowid, on which the next one depends.
    #[must_use]
    pub fn end_of(table: &str) -> Self {
        Self::build(|hasher| table.bytes().for_each(|it| hasher.write_u8(it.to_ascii_lowercase())))
    }

    /// Stands for any change of a table or an index, which the engine identifies by `name`.
    #[must_use]
    pub fn content_of(name: impl Hash) -> Self {
        Self::of((0xff_u8, name))
    }

    /// Stands for the removal of any row from a table.
    #[must_use]
    pub fn removals_from(name: impl Hash) -> Self {
        Self::of((0xfe_u8, name))
    }

    /// The fingerprint of what `write` passes to the hasher.
    #[must_use]
    pub fn build(write: impl FnOnce(&mut DefaultHasher)) -> Self {
        // Unlike the hashers of a `HashMap`, this one has fixed keys.
        let mut hasher = DefaultHasher::new();
        write(&mut hasher);
        Self(hasher.finish())
    }
}
