//! The record of a deferred transaction's reads, with which it is validated after a demotion.

use crate::faults::{self, Fault};
use crate::snapshot_read::SnapshotKey;
use crate::spool::comparable;
use crate::sql::{Position, Rows, SqlError, Statement, Transaction, Value};
use crate::time::Time;

/// First keywords of the statements that write, even if they happen to change nothing.
const WRITES: [&str; 10] = [
    "alter", "analyze", "create", "delete", "drop", "insert", "reindex", "replace", "update",
    "vacuum",
];
/// First keywords of the statements that may change the transaction's state without writing.
const STATEFUL: [&str; 4] = ["pragma", "release", "rollback", "savepoint"];

/// The kind of a step, by its first keywords. The engine decides whether it writes.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum StepKind {
    Query,
    /// Must be repeated when the transaction takes the write lock again.
    Stateful,
    Write,
}

impl StepKind {
    pub(super) fn of(step: &Transaction) -> Self {
        let kind = |statement: &Statement| {
            let word = Statement::first_word(&statement.sql);
            let is_in = |words: &[&str]| words.iter().any(|known| word.eq_ignore_ascii_case(known));
            match (is_in(&WRITES), is_in(&STATEFUL)) {
                (true, _) => Self::Write,
                (false, true) => Self::Stateful,
                (false, false) => Self::Query,
            }
        };
        step.statements().iter().map(kind).max().unwrap_or(Self::Query)
    }
}

/// A step and its result.
#[derive(Debug)]
pub(super) struct RecordedStep {
    pub statements: Transaction,
    rows: Vec<Rows>,
    error: Option<SqlError>,
}

impl RecordedStep {
    /// Whether running the step again gave the same result.
    pub(super) fn matches(&self, rows: &[Rows], error: Option<&SqlError>) -> bool {
        comparable(&self.rows) == comparable(rows) && self.error.as_ref() == error
    }
}

/// The snapshot of the state that a deferred transaction has read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) enum SnapshotState {
    #[default]
    NotRequested,
    /// The demotion waits for it until this time, and then goes ahead without it.
    Opening(SnapshotKey, Time),
    Open(SnapshotKey),
    /// It could not be opened or was lost. Reads take the write lock instead.
    Unavailable,
}

/// The steps of a deferred transaction that has not written.
#[derive(Debug, Default)]
pub(super) struct ReadSet {
    /// The state of the copy on which all steps have these results.
    pub at: Position,
    pub snapshot: SnapshotState,
    steps: Vec<RecordedStep>,
    bytes: usize,
    /// A query was too large to record, so the reads are valid only at `at`.
    is_incomplete: bool,
}

impl ReadSet {
    /// Whether the transaction has run no statement.
    pub(super) fn is_empty(&self) -> bool {
        self.steps.is_empty() && !self.is_incomplete
    }

    /// Records a step. Returns false if the transaction can no longer be restored from the record.
    pub(super) fn record(
        &mut self,
        statements: Transaction,
        rows: &[Rows],
        error: Option<&SqlError>,
        bytes_max: usize,
    ) -> bool {
        let message_bytes = error.map_or(0, |error| error.message.len());
        let bytes =
            size_of::<RecordedStep>() + statements.bytes() + result_bytes(rows) + message_bytes;
        if self.bytes + bytes > bytes_max {
            self.is_incomplete = true;
            return StepKind::of(&statements) == StepKind::Query;
        }
        self.bytes += bytes;
        self.steps.push(RecordedStep { statements, rows: rows.to_vec(), error: error.cloned() });
        true
    }

    /// Whether repeating the steps can show that they are valid at `position`.
    pub(super) fn can_validate_at(&self, position: Position) -> bool {
        position == self.at
            || !self.is_incomplete
            || faults::active(Fault::UnrecordedReadsValidated)
    }

    /// The first step from index `from` on that must be repeated at `position`, and its index.
    /// Queries need not be if nothing has changed.
    pub(super) fn next_to_repeat(
        &self,
        from: usize,
        position: Position,
    ) -> Option<(usize, &RecordedStep)> {
        let mut steps = self.steps.iter().enumerate().skip(from);
        steps.find(|(_, step)| {
            position != self.at || StepKind::of(&step.statements) != StepKind::Query
        })
    }

    pub(super) fn step(&self, index: usize) -> Option<&RecordedStep> {
        self.steps.get(index)
    }
}

fn result_bytes(results: &[Rows]) -> usize {
    let value = |value: &Value| match value {
        Value::Text(text) => size_of::<Value>() + text.len(),
        Value::Blob(bytes) => size_of::<Value>() + bytes.len(),
        _ => size_of::<Value>(),
    };
    let result = |rows: &Rows| {
        let names = rows.columns.iter().map(|column| size_of_val(column) + column.name.len());
        size_of::<Rows>() + rows.rows.iter().flatten().map(value).chain(names).sum::<usize>()
    };
    results.iter().map(result).sum()
}
