//! The interface of *workspaces*, in which transactions run without the write lock.
//!
//! A workspace is a snapshot of the copy plus the changes of one transaction, which no one else sees
//! and which are never committed. It is only a cache of the transaction's
//! [`Journal`](quorate_sql::Journal): an engine that does not have the workspace opens one on the
//! current state and repeats the journal there, before it runs the step.
//!
//! A transaction can *take over* the workspace of one that is being committed. It then begins on
//! the changes of that predecessor, which no new workspace would have.

use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::Arc;

use super::{SqlLimits, StepResult};
use quorate_sql::{Digest, Inputs, SqlError};

/// How a step runs in a workspace.
#[derive(Clone, PartialEq, Debug)]
pub struct PrivateOptions {
    /// Tells the step's transaction from others. If the workspace holds another, this one takes it
    /// over, and repeats its journal there.
    pub transaction: u64,
    /// The limits. Changes beyond [`SqlLimits::effect_bytes`] need the lock.
    pub limits: SqlLimits,
    /// Whether the step may change rows.
    pub may_write: bool,
    /// Whether the transaction is expected to write. Its workspace may then be dropped whenever that
    /// helps, because a journal that no longer repeats could not commit either. This is also true
    /// of any workspace with changes.
    pub is_writer: bool,
    /// Whether the step must give the same result in the writer. One that reads how the data is
    /// stored, such as the number of pages, then needs the lock.
    pub must_repeat: bool,
    /// Whether the workspace contains changes that the copy may lack, so that it cannot be opened
    /// again.
    pub has_predecessors: bool,
    /// The inputs of an earlier execution of the step, whose result was discarded.
    pub inputs: Option<Arc<Inputs>>,
}

/// The outcome of a step in a workspace.
#[derive(Clone, PartialEq, Debug)]
pub enum PrivateResult {
    /// The step has run in the workspace.
    Ran(PrivateStep),
    /// The journal could not be repeated, usually because of a conflict. No workspace is left.
    Diverged(SqlError),
    /// Only the writer can run it. The workspace has none of its changes.
    NeedsLock,
    /// The step has not run, because it [has predecessors](PrivateOptions::has_predecessors) and
    /// the engine no longer has their workspace. The position that comes with this result means
    /// nothing.
    Missing,
}

impl PrivateResult {
    /// Whether the step has run without an error.
    #[must_use]
    pub fn is_success(&self) -> bool {
        matches!(self, Self::Ran(step) if step.result.outcome.result.is_ok())
    }
}

/// A step that has run in a workspace.
#[derive(Clone, PartialEq, Debug)]
pub struct PrivateStep {
    /// The result of the step's statements.
    pub result: StepResult,
    /// The digest of its outcome.
    pub digest: Digest,
    /// The rows and tables that it has read and written.
    pub touched: Box<Touched>,
    /// Whether another transaction could take over the workspace now: a commit would pass its final
    /// checks, and store exactly what the workspace holds.
    pub can_hand_on: bool,
}

/// The reads and writes of a step for which other transactions may have to wait.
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
}

impl Touched {
    /// Adds an updated or deleted row to [`Self::rows`], unless that is full.
    pub fn change_row(&mut self, row: Fingerprint) {
        self.rows.extend((self.rows.len() < Fingerprint::ROWS_MAX).then_some(row));
    }

    /// Adds an inserted row to [`Self::inserted`], unless that is full.
    pub fn insert_row(&mut self, row: Fingerprint) {
        self.inserted.extend((self.inserted.len() < Fingerprint::ROWS_MAX).then_some(row));
    }

    /// Adds the end of `table` to [`Self::taken_ends`], unless it is there already.
    pub fn take_end(&mut self, table: &str) {
        add_once(&mut self.taken_ends, Fingerprint::end_of(table));
    }

    /// Adds the end of `table` to [`Self::moved_ends`], unless it is there already.
    pub fn move_end(&mut self, table: &str) {
        add_once(&mut self.moved_ends, Fingerprint::end_of(table));
    }
}

fn add_once(ends: &mut Vec<Fingerprint>, end: Fingerprint) {
    ends.extend((!ends.contains(&end)).then_some(end));
}

/// A hash of a row's table and key, of a table's end, or of a statement. A collision can only cause
/// a needless wait. The values mean nothing to another process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Fingerprint(u64);

impl Fingerprint {
    /// The number of changed rows that are tracked per transaction, and of rows that are read per step.
    pub const ROWS_MAX: usize = 128;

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

    /// The fingerprint of what `write` passes to the hasher.
    #[must_use]
    pub fn build(write: impl FnOnce(&mut DefaultHasher)) -> Self {
        // Unlike the hashers of a `HashMap`, this one has fixed keys.
        let mut hasher = DefaultHasher::new();
        write(&mut hasher);
        Self(hasher.finish())
    }
}
