//! The real SQLite handles that stand in for a remote connection and its statements.
//!
//! The application gets an empty, read-only database in memory. For a statement with two parameters it
//! gets `VALUES (?), (?), (NULL), (quorate_outcome())`. Stepping that yields the bound values. It rests
//! on the `NULL` while the application reads rows, and then ends or fails as the remote statement did.
//! Each row is bound to a hidden `SELECT ?, ?, …`, from which its columns are read.
//!
//! Binding, type conversions, the lifetimes of values and the error state are therefore SQLite's own.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use quorate_sql::Value;
use quorate_sql::lexer::{Token, Tokens};

use crate::connection::{Cursor, Prepared, RemoteConnection};
use crate::error::{Error, Result, code};
use crate::ffi::system::{Db, FileName, OUTCOME, Stmt, StmtPtr};
use crate::shape::Shape;
use crate::text;

/// A remote connection with its statements.
pub(crate) struct Handles {
    pub(crate) db: Db,
    pub(crate) remote: RemoteConnection,
    pub(crate) file_name: FileName,
    /// Whether `sqlite3_close_v2` waits for the statements to be finalized.
    pub(crate) is_closing: bool,
    statements: BTreeMap<StmtPtr, Statement>,
}

struct Statement {
    prepared: Prepared,
    stand_in: Stmt,
    row: Option<Stmt>,
    /// Present while the statement is on a row.
    cursor: Option<Cursor>,
}

impl Handles {
    pub(crate) fn new(db: Db, remote: RemoteConnection) -> Self {
        let file_name = FileName::new(&remote.file.path);
        Self { db, remote, file_name, is_closing: false, statements: BTreeMap::new() }
    }

    pub(crate) fn has_statements(&self) -> bool {
        !self.statements.is_empty()
    }

    /// As in SQLite, an interrupt lasts until no statement is running.
    fn check_interrupt(&self) -> Result<()> {
        let flag = &self.remote.link.interrupt;
        if flag.load(Ordering::Relaxed) {
            if self.statements.values().any(|it| it.cursor.is_some()) {
                return Err(Error::interrupted());
            }
            flag.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Prepares one statement. Returns `None` if `sql` has only comments and semicolons.
    pub(crate) fn prepare(&mut self, sql: &str) -> Result<Option<StmtPtr>> {
        if Tokens(sql).all(|token| matches!(token, Token::Space | Token::Semicolon)) {
            self.db.report(Ok(()));
            return Ok(None);
        }
        self.check_interrupt()?;
        let prepared = self.remote.prepare(sql)?;
        let names = prepared.shape.description.parameters.iter();
        let rows =
            String::from_iter(names.flat_map(|it| ["(", it.as_deref().unwrap_or("?"), "),"]));
        let stand_in = self.db.prepare(&format!("VALUES {rows}(NULL),({OUTCOME}())"))?;
        let id = stand_in.as_ptr();
        self.statements.insert(id, Statement { prepared, stand_in, row: None, cursor: None });
        Ok(Some(id))
    }

    /// See `sqlite3_step`.
    pub(crate) fn step(&mut self, id: StmtPtr) -> Option<i32> {
        let may_run = self.check_interrupt();
        let statement = self.statements.get_mut(&id)?;
        let has_row = may_run.and_then(|()| statement.advance(&self.db, &mut self.remote));
        if has_row == Ok(true) {
            return Some(code::ROW);
        }
        statement.discard_rows();
        Some(statement.stand_in.finish(has_row.map(drop)))
    }

    /// See `sqlite3_reset`.
    pub(crate) fn reset(&mut self, id: StmtPtr) -> Option<i32> {
        let statement = self.statements.get_mut(&id)?;
        statement.discard_rows();
        Some(statement.stand_in.reset())
    }

    /// Forgets a statement, and returns its stand-in for finalizing.
    pub(crate) fn remove(&mut self, id: StmtPtr) -> Option<Stmt> {
        self.statements.remove(&id).map(|it| it.stand_in)
    }

    pub(crate) fn prepared(&self, id: StmtPtr) -> Option<&Prepared> {
        self.statements.get(&id).map(|it| &it.prepared)
    }

    /// The statement's current columns.
    pub(crate) fn shape(&mut self, id: StmtPtr) -> Option<&Shape> {
        let prepared = &mut self.statements.get_mut(&id)?.prepared;
        self.remote.confirm_columns(prepared);
        Some(&prepared.shape)
    }

    /// The hidden statement that holds the current row.
    pub(crate) fn row(&self, id: StmtPtr) -> Option<StmtPtr> {
        self.statements.get(&id)?.row.as_ref().map(Stmt::as_ptr)
    }

    /// See `sqlite3_expanded_sql`.
    pub(crate) fn expanded_sql(&self, id: StmtPtr) -> Option<Vec<u8>> {
        let Statement { prepared, stand_in, .. } = self.statements.get(&id)?;
        let rows = stand_in.expanded_sql()?;
        // A literal has commas only between quotes. It may not be UTF-8.
        let mut is_quoted = false;
        let rows = Vec::from_iter(rows.strip_prefix(b"VALUES ")?.split(|byte| {
            is_quoted ^= *byte == b'\'';
            *byte == b',' && !is_quoted
        }));
        text::expand(prepared.sql.as_str(), &prepared.shape.description.parameters, |index| {
            rows.get(index)?.strip_prefix(b"(")?.strip_suffix(b")")
        })
    }
}

impl Statement {
    /// Runs the statement unless it has run, and moves to its next row. Returns whether there is one.
    fn advance(&mut self, db: &Db, remote: &mut RemoteConnection) -> Result<bool> {
        let cursor = match &mut self.cursor {
            Some(cursor) => cursor,
            None => {
                let count = self.prepared.shape.description.parameters.len();
                let values = (0..=count).map(|_| self.stand_in.next_value());
                let mut args = values.collect::<Result<Vec<Value>>>()?;
                args.pop();
                remote.sql.set_last_insert_rowid(db.last_insert_rowid());
                let cursor = remote.run(&mut self.prepared, args);
                db.set_last_insert_rowid(remote.sql.state().last_insert_rowid);
                self.cursor.insert(cursor?)
            }
        };
        let Some(values) = cursor.next(&remote.link)? else { return Ok(false) };
        let row = match self.row.take().filter(|row| row.width() == values.len()) {
            Some(row) => row,
            None => db.prepare(&format!("SELECT {}", vec!["?"; values.len()].join(",")))?,
        };
        self.row.insert(row).restart_with(&values).map(|()| true)
    }

    fn discard_rows(&mut self) {
        if let (Some(_), Some(row)) = (self.cursor.take(), &self.row) {
            row.reset();
        }
    }
}
