//! Decides what may run on a connection between two passes of a statement that calls the program's functions.
//!
//! On a file, it would run in the middle of that statement: it would see its changes so far, be seen by the rest of it,
//! and be undone with it. Here each pass starts afresh, so only what the statement cannot notice is exact.

use std::collections::BTreeSet;

use quorate_sql::StatementKind;

use crate::connection::{RemoteConnection, Use};
use crate::error::{Error, Result, code};
use crate::prepared::Prepared;
use crate::transaction::Access;

/// The operation that is about to run.
#[derive(Clone, Copy)]
pub(crate) enum Inner<'a> {
    Statement(&'a Prepared),
    /// A blob handle or a backup reads.
    Read,
    /// A blob handle writes.
    Write,
    /// The program asks for a counter, such as the last rowid.
    Counter,
}

/// The state of a statement that has more passes to come.
#[derive(Default)]
pub(crate) struct Nesting {
    /// The statements that it is known not to notice.
    unnoticed: BTreeSet<Box<str>>,
    /// Whether a counter may have changed by the time of a call.
    counts_before_calls: bool,
    /// Whether it must fail.
    pub(crate) is_disturbed: bool,
}

impl Nesting {
    /// Returns false, and dooms `outer`, if that could notice `inner`. It is either `in_function`, or between two rows.
    pub(crate) fn admits(
        &mut self,
        remote: &mut RemoteConnection,
        (outer, in_function): (&Prepared, bool),
        inner: Inner<'_>,
    ) -> Result<bool> {
        use StatementKind::{Begin, Commit, Dml, Rollback, Savepoint, With};
        let is_admitted = match inner {
            Inner::Read => outer.is_read_only(),
            // Drivers ask after each statement, including the harmless ones that a function has run.
            Inner::Counter => {
                outer.is_read_only() || !self.unnoticed.is_empty() && !self.counts_before_calls
            }
            Inner::Write => outer.usage() == Use::Constant,
            Inner::Statement(inner) => match (inner.kind, inner.usage()) {
                (Begin(_) | Commit | Rollback | Savepoint, _) if in_function => false,
                (Begin(_) | Commit, _) => true,
                (Rollback | Savepoint, _) => {
                    let undoes = inner.kind == Rollback
                        || quorate_sql::lexer::first_word(inner.sql.as_str())
                            .eq_ignore_ascii_case("rollback");
                    !undoes || remote.transaction.access < Access::Write
                }
                (Dml | With, Use::Write) => {
                    outer.is_read_only() && self.are_apart(remote, inner, outer)?
                }
                (_, Use::Write) => false,
                _ => outer.is_read_only() || self.are_apart(remote, outer, inner)?,
            },
        };
        self.is_disturbed |= !is_admitted;
        Ok(is_admitted)
    }

    /// Whether `reader` reads nothing that `writer` writes. One of the two is the inner statement.
    fn are_apart(
        &mut self,
        remote: &mut RemoteConnection,
        writer: &Prepared,
        reader: &Prepared,
    ) -> Result<bool> {
        let pair = [&*writer.shape.sql, &*reader.shape.sql].join("\0").into_boxed_str();
        if self.unnoticed.contains(&pair) {
            return Ok(true);
        }
        let changes_rows = matches!(writer.kind, StatementKind::Dml | StatementKind::With);
        let [written, read] = remote.footprints([&writer.shape, &reader.shape])?;
        let are_apart = reader.remote_sql().is_some() && changes_rows && !written.affects(&read);
        self.counts_before_calls = written.counts_before_calls;
        self.unnoticed.extend(are_apart.then_some(pair));
        Ok(are_apart)
    }
}

pub(crate) fn refusal() -> Error {
    let message = "a statement that calls the program's functions cannot run on a Quorate database if its connection \
                   meanwhile writes what it reads, reads what it writes, or ends its transaction. That includes \
                   counters such as last_insert_rowid(). Fetch all of its rows first, and run the other SQL afterwards";
    Error::new(code::ERROR, message)
}
