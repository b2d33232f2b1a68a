//! Sends the inserts of a transaction in batches, if the program has asked for that.
//!
//! A deferred insert succeeds at once, and reports one change for each row in its `VALUES`. Drivers read
//! that count after every statement, so it cannot wait for the server. Everything else that could
//! tell the difference sends the batch first. If an insert then fails, or has changed another number
//! of rows, the program has been told something wrong, and the whole transaction fails.

use std::collections::BTreeSet;
use std::mem;

use quorate_sql::connection::ConnectionError;
use quorate_sql::lexer::{Token, lexemes};
use quorate_sql::{RequestError, Rows, Statement};

use crate::connection::{RemoteConnection, finish};
use crate::error::{Error, Result, code};
use crate::prepared::Prepared;
use crate::snapshot::Intent;

/// A batch is sent once it has this size. That is about 2,000 short rows.
const BYTES_MAX: usize = 512 << 10;

/// An `INSERT` that is expected to store each row of its `VALUES`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PlainInsert {
    /// The length of the text before `VALUES`.
    head: usize,
    rows: u32,
}

impl PlainInsert {
    /// Returns `None` if `sql` may skip rows, returns some, or calls a function, which may be the program's.
    pub(crate) fn parse(sql: &str) -> Option<Self> {
        let words = lexemes(sql);
        let mut words = words.iter().filter(|it| it.token != Token::Semicolon).peekable();
        words.next_if(|it| it.token.is("insert") || it.token.is("replace"))?;
        let is_end = |word: Token<'_>| ["values", "ignore", "select"].iter().any(|it| word.is(it));
        let head = words.find(|it| is_end(it.token)).filter(|it| it.token.is("values"))?.span.start;
        let (mut depth, mut rows, mut follows_name) = (0_u32, 0, false);
        for word in words {
            match (word.token, depth) {
                (Token::Other('('), _) if follows_name => return None,
                (Token::Other('('), _) => (rows, depth) = (rows + u32::from(depth == 0), depth + 1),
                (Token::Other(')'), 1..) => depth -= 1,
                (Token::Other(','), _) | (_, 1..) => {}
                _ => return None,
            }
            follows_name = word.is_name();
        }
        (rows > 0).then_some(Self { head, rows })
    }
}

/// The inserts that the program has run, and the server has yet to get.
#[derive(Default)]
pub(crate) struct Batch {
    statements: Vec<Statement>,
    /// The number of changes that each has reported.
    counts: Vec<u32>,
    bytes: usize,
    /// The value of `changes()` before the first.
    changes: i64,
    /// The heads of the inserts that have had their expected count in this transaction. Those into a view,
    /// for example, never have.
    confirmed: BTreeSet<Box<str>>,
    /// The last rowid after a batch, until the program's handle has it.
    rowid: Option<i64>,
}

impl Batch {
    pub(crate) fn take_rowid(&mut self) -> Option<i64> {
        self.rowid.take()
    }

    /// Notes the result of a statement that may have been sent by itself.
    pub(crate) fn observe(&mut self, statement: &Prepared, rows: &Rows) {
        if let Some(insert) = statement.insert.filter(|it| u64::from(it.rows) == rows.affected) {
            self.confirmed.insert(statement.sql.as_str()[..insert.head].into());
        }
    }

    /// Forgets everything about a transaction that has ended.
    pub(crate) fn end(&mut self) {
        *self = Self { rowid: self.rowid, ..Self::default() };
    }
}

impl RemoteConnection {
    /// Adds `request`, which runs `statement`, to the batch. Returns it if it has to be sent by itself.
    pub(crate) fn defer(
        &mut self,
        statement: &Prepared,
        request: Statement,
    ) -> Result<Option<Statement>> {
        let is_confirmed =
            |it: &PlainInsert| self.batch.confirmed.contains(&statement.sql.as_str()[..it.head]);
        let is_possible = self.is_writing_alone() && request.callbacks.is_none();
        let Some(PlainInsert { rows, .. }) =
            statement.insert.filter(|it| is_possible && is_confirmed(it))
        else {
            return Ok(Some(request));
        };
        if self.batch.bytes >= BYTES_MAX {
            self.flush_batch()?;
        }
        let (batch, state) = (&mut self.batch, self.sql.state());
        if batch.statements.is_empty() {
            batch.changes = state.changes;
        }
        batch.bytes += request.bytes();
        batch.statements.push(request);
        batch.counts.push(rows);
        self.sql.set_changes(rows.into(), state.total_changes);
        Ok(None)
    }

    /// Sends the deferred inserts. An error fails the transaction.
    pub(crate) fn flush_batch(&mut self) -> Result<()> {
        if self.batch.statements.is_empty() {
            return Ok(());
        }
        let Batch { statements, counts, bytes, changes, .. } = &mut self.batch;
        let (statements, counts) = (mem::take(statements), mem::take(counts));
        *bytes = 0;
        self.sql.set_changes(*changes, self.sql.state().total_changes);
        self.link.snapshot.intent = Intent::Other;
        let results = finish(self.sql.execute_all(&mut self.link, statements));
        self.batch.rowid = Some(self.sql.state().last_insert_rowid);
        let unbatchable = |problem: &str| {
            Error::new(code::ERROR, format!("{problem}, so turn batch-inserts off"))
        };
        let Error { code, message } = match results {
            Ok(results)
                if results.iter().map(|it| it.affected).eq(counts.into_iter().map(u64::from)) =>
            {
                return Ok(());
            }
            Ok(_) => unbatchable("a trigger or a conflict clause has skipped a row"),
            Err(ConnectionError::Request(RequestError::Sql(error))) if error.missing.is_some() => {
                unbatchable("the schema calls one of the program's functions")
            }
            Err(error) => error.into(),
        };
        let error =
            Error::new(code, format!("{message} (in a batched insert; roll the transaction back)"));
        self.fail_transaction(error.clone());
        Err(error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inserts_with_a_known_count_are_plain() {
        for (sql, rows) in [
            ("INSERT INTO t VALUES (?, (1 + 2), 'a(');", Some(1)),
            ("replace into t(a) values (1), (2) , (:x)", Some(3)),
            ("INSERT OR REPLACE INTO t VALUES (NULL)", Some(1)),
            ("INSERT OR IGNORE INTO t VALUES (1)", None),
            ("INSERT INTO t VALUES (1) ON CONFLICT DO NOTHING", None),
            ("INSERT INTO t VALUES (1) RETURNING id", None),
            ("INSERT INTO t VALUES (f(1))", None),
            ("INSERT INTO t SELECT 1 UNION VALUES (2)", None),
            ("INSERT INTO t DEFAULT VALUES", None),
            ("UPDATE t SET a = (1)", None),
        ] {
            assert_eq!(PlainInsert::parse(sql).map(|it| it.rows), rows, "{sql}");
        }
    }
}
