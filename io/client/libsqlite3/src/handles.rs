//! The real SQLite handles that stand in for a remote connection and its statements.
//!
//! The application gets an empty, read-only database in memory. For a statement with two parameters it
//! gets `VALUES (?), (?), (NULL), (quorate_outcome())`. Stepping that yields the bound values. It rests
//! on the `NULL` while the application reads rows, and then ends or fails as the remote statement did.
//! Its columns are read from a [`Row`].
//!
//! Binding, type conversions, the lifetimes of values and the error state are therefore SQLite's own.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Instant;

use quorate_sql::Value;
use quorate_sql::lexer::{Token, Tokens};
use quorate_sql::limits::SQLITE_LIMITS;

use crate::authorization::Authorization;
use crate::connection::RemoteConnection;
use crate::cursor::Cursor;
use crate::error::{Error, Result, code};
use crate::execution::{Context, Execution};
use crate::ffi::callbacks::{Callback, Step, event};
use crate::ffi::system::{
    Db, FileName, LIMIT_SQL_LENGTH, LIMIT_VARIABLE_NUMBER, OUTCOME, Stmt, StmtPtr,
};
use crate::hooks::Hooks;
use crate::nesting::{self, Inner};
use crate::prepared::Prepared;
use crate::row::{Cells, Row};
use crate::shape::{Label, Shape};
use crate::text::{self, Text};

/// A remote connection with its statements.
pub(crate) struct Handles {
    pub(crate) db: Db,
    pub(crate) remote: RemoteConnection,
    pub(crate) hooks: Hooks,
    /// The values of `sqlite3_limit`.
    pub(crate) limits: [i32; SQLITE_LIMITS.len()],
    pub(crate) file_name: FileName,
    /// Whether `sqlite3_close_v2` waits for the statements to be finalized.
    pub(crate) is_closing: bool,
    statements: BTreeMap<StmtPtr, Statement>,
    /// The texts that `sqlite3_table_column_metadata` has last returned.
    pub(crate) column_texts: [Option<Text>; 2],
    /// The statements that have more passes to come.
    callers: BTreeSet<StmtPtr>,
}

struct Statement {
    prepared: Prepared,
    stand_in: Stmt,
    row: Row,
    /// Present while the statement is on a row.
    cursor: Option<Cursor>,
    /// Present while it has paused for a callback, or has returned only a part of its rows.
    execution: Option<Execution>,
    awaits_reply: bool,
    authorization: Authorization,
    /// The time of its first step, if it is being profiled.
    started: Option<Instant>,
    /// The addresses that the callback of `sqlite3_exec` gets.
    exec_row: Vec<usize>,
}

impl Handles {
    pub(crate) fn new(db: Db, remote: RemoteConnection) -> Self {
        let file_name = FileName::new(&remote.file.path);
        Self {
            db,
            remote,
            hooks: Hooks::default(),
            limits: SQLITE_LIMITS,
            file_name,
            is_closing: false,
            statements: BTreeMap::new(),
            column_texts: [None, None],
            callers: BTreeSet::new(),
        }
    }

    /// Sends the deferred inserts, so that the counters include them. The next statement reports an error.
    pub(crate) fn update_counters(&mut self) {
        let _ = self.remote.flush_batch();
        self.remote.batch.take_rowid().into_iter().for_each(|it| self.db.set_last_insert_rowid(it));
    }

    pub(crate) fn has_statements(&self) -> bool {
        !self.statements.is_empty()
    }

    /// As in SQLite, an interrupt lasts until no statement is running.
    fn check_interrupt(&self) -> Result<()> {
        let flag = &self.remote.link.interrupt;
        if flag.load(Ordering::Relaxed) {
            if self.statements.values().any(|it| it.cursor.is_some() || it.execution.is_some()) {
                return Err(Error::interrupted());
            }
            flag.store(false, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Fails if one of the program's functions does something that its statement [could notice](nesting). That is
    /// the statement `id`, or else `access`.
    pub(crate) fn check_nesting(&mut self, id: Option<StmtPtr>, access: Inner<'_>) -> Result<()> {
        let mut outcome = Ok(());
        for outer in self.callers.iter().filter(|it| Some(**it) != id) {
            let Some(mut execution) =
                self.statements.get_mut(outer).and_then(|it| it.execution.take())
            else {
                continue;
            };
            let Statement { prepared, awaits_reply, .. } = &self.statements[outer];
            let inner = id.and_then(|id| self.statements.get(&id));
            let inner = inner.map_or(access, |it| Inner::Statement(&it.prepared));
            match execution.nesting.admits(&mut self.remote, (prepared, *awaits_reply), inner) {
                Ok(false) if *awaits_reply => outcome = Err(nesting::refusal()),
                checked => outcome = outcome.and(checked.map(drop)),
            }
            self.statements.entry(*outer).and_modify(|it| it.execution = Some(execution));
        }
        outcome
    }

    /// Prepares one statement. Returns `None` if `sql` has only comments and semicolons.
    pub(crate) fn prepare(&mut self, sql: &str) -> Result<Option<StmtPtr>> {
        if Tokens(sql).all(|token| matches!(token, Token::Space | Token::Semicolon)) {
            self.db.report(Ok(()));
            return Ok(None);
        }
        self.check_interrupt()?;
        if sql.len() > self.limits[LIMIT_SQL_LENGTH].unsigned_abs() as usize {
            return Err(Error::new(code::TOOBIG, "string or blob too big"));
        }
        let prepared = self.remote.prepare(sql, self.hooks.authorizer.is_some())?;
        let names = prepared.shape.description.parameters.iter();
        if names.len() > self.limits[LIMIT_VARIABLE_NUMBER].unsigned_abs() as usize {
            return Err(Error::new(code::ERROR, "too many SQL variables"));
        }
        let rows =
            String::from_iter(names.flat_map(|it| ["(", it.as_deref().unwrap_or("?"), "),"]));
        let stand_in = self.db.prepare(&format!("VALUES {rows}(NULL),({OUTCOME}())"))?;
        let id = stand_in.as_ptr();
        let (row, cursor, execution, authorization, started, exec_row) = Default::default();
        self.statements.insert(
            id,
            Statement {
                prepared,
                stand_in,
                row,
                cursor,
                execution,
                awaits_reply: false,
                authorization,
                started,
                exec_row,
            },
        );
        Ok(Some(id))
    }

    /// Has the authorizer check a new statement, and returns the result code. A refused one is finalized.
    pub(crate) fn authorize(&mut self, id: StmtPtr, reply: Option<i32>) -> Option<Step<i32>> {
        let Statement { authorization, prepared, .. } = self.statements.get_mut(&id)?;
        Some(match authorization.advance((&mut self.remote, &self.hooks), prepared, reply) {
            Ok(callback) => callback.map_or(Step::Done(code::OK), Step::Call),
            Err(error) => {
                self.statements.remove(&id);
                Step::Done(self.db.report(Err(error)))
            }
        })
    }

    /// See `sqlite3_step`. Ends with the result code, and the event to trace.
    pub(crate) fn step(
        &mut self,
        id: StmtPtr,
        reply: Option<i32>,
    ) -> Option<Step<(i32, Option<Callback>)>> {
        // A request that is in flight notices an interrupt itself, and knows what has become of it.
        let may_run = if self.remote.is_in_flight(id) { Ok(()) } else { self.check_interrupt() };
        let is_new = |it: &Statement| it.cursor.is_none() && it.execution.is_none();
        let may_run = match !self.callers.is_empty() && self.statements.get(&id).is_some_and(is_new)
        {
            true => may_run.and_then(|()| self.check_nesting(Some(id), Inner::Read)),
            false => may_run,
        };
        let statement = self.statements.get_mut(&id)?;
        let outcome = may_run
            .and_then(|()| statement.advance(&self.db, &mut self.remote, &self.hooks, reply));
        match statement.execution.as_ref().is_some_and(Execution::has_passes_left) {
            true => self.callers.insert(id),
            false => self.callers.remove(&id),
        };
        let outcome = match outcome {
            Ok(Step::Call(callback)) => return Some(Step::Call(callback)),
            Ok(Step::Done(true)) => {
                return Some(Step::Done((code::ROW, self.hooks.trace(event::ROW, id.address()))));
            }
            outcome => outcome.map(drop),
        };
        self.callers.remove(&id);
        let event = statement.stop(&mut self.remote, &self.hooks);
        Some(Step::Done((statement.stand_in.finish(outcome), event)))
    }

    /// Ends a statement's run before its stand-in is reset or finalized. Returns the event to trace.
    pub(crate) fn stop(&mut self, id: StmtPtr) -> Option<Callback> {
        self.callers.remove(&id);
        self.statements.get_mut(&id)?.stop(&mut self.remote, &self.hooks)
    }

    /// Forgets a statement. The caller finalizes its stand-in, which calls the destructors of bound values.
    pub(crate) fn release(&mut self, id: StmtPtr) -> Option<()> {
        self.statements.remove(&id).map(|it| std::mem::forget(it.stand_in))
    }

    /// Keeps the addresses of a row's texts until the statement's next row, and returns their place.
    pub(crate) fn keep_exec_row(&mut self, id: StmtPtr, row: Vec<usize>) -> Option<*mut usize> {
        let kept = &mut self.statements.get_mut(&id)?.exec_row;
        *kept = row;
        Some(kept.as_mut_ptr())
    }

    pub(crate) fn prepared(&self, id: StmtPtr) -> Option<&Prepared> {
        self.statements.get(&id).map(|it| &it.prepared)
    }

    pub(crate) fn reports_read_only(&mut self, id: StmtPtr) -> Option<bool> {
        Some(self.remote.reports_read_only(&self.statements.get(&id)?.prepared))
    }

    /// The number of times that the statement's columns have changed.
    pub(crate) fn recompilations(&mut self, id: StmtPtr, resets: bool) -> Option<i32> {
        let count = &mut self.statements.get_mut(&id)?.prepared.recompilations;
        Some(if resets { std::mem::take(count) } else { *count })
    }

    /// The statement's current columns.
    pub(crate) fn shape(&mut self, id: StmtPtr, label: Label) -> Option<&Shape> {
        let prepared = &mut self.statements.get_mut(&id)?.prepared;
        self.remote.confirm_columns(prepared, label);
        Some(&prepared.shape)
    }

    /// Reads the current row with `read`, or else with `convert` from the hidden statement that holds it.
    pub(crate) fn read_row<T>(
        &mut self,
        id: StmtPtr,
        read: impl FnOnce(&Cells) -> Option<T>,
        convert: impl FnOnce(StmtPtr) -> T,
    ) -> Option<T> {
        let row = &mut self.statements.get_mut(&id)?.row;
        row.read(read).or_else(|| {
            // Binding replaces the connection's error, which reading a column must not.
            let has_error = ![code::OK, code::ROW, code::DONE].contains(&self.db.last_code());
            let (error, bound) = (has_error.then(|| self.db.error()), row.bind(&self.db));
            error.into_iter().for_each(|error| _ = self.db.report(Err(error)));
            bound.ok()?.map(convert)
        })
    }

    /// The statement's SQL with its bound parameters written as literals, for
    /// `sqlite3_expanded_sql`.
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
    fn advance(
        &mut self,
        db: &Db,
        remote: &mut RemoteConnection,
        hooks: &Hooks,
        mut reply: Option<i32>,
    ) -> Result<Step<bool>> {
        if std::mem::take(&mut self.awaits_reply) != reply.is_some() {
            return Err(Error::in_doubt());
        }
        loop {
            if let (Some(cursor), None) = (&mut self.cursor, reply) {
                let fill = |cells: &mut Cells| cursor.next_into(&remote.link, cells);
                match (self.row.advance(self.stand_in.as_ptr(), fill)?, &mut self.execution) {
                    (true, execution) => {
                        execution.iter_mut().for_each(Execution::count_row);
                        break;
                    }
                    (false, None) => return Ok(Step::Done(false)),
                    (false, Some(_)) => {}
                }
            }
            let execution = match self.execution.take() {
                Some(execution) => execution,
                None => self.begin(hooks)?,
            };
            let Self { prepared, authorization, stand_in, .. } = self;
            let mut cx =
                Context { id: stand_in.as_ptr(), db, remote, hooks, prepared, authorization };
            let execution = self.execution.insert(execution);
            match execution.advance(&mut cx, reply.take())? {
                Step::Done(cursor) => self.cursor = Some(cursor),
                Step::Call(callback) => {
                    self.awaits_reply = true;
                    return Ok(Step::Call(callback));
                }
            }
            self.execution.take_if(|it| !it.has_passes_left());
        }
        // Stepping the hidden statement makes this the connection's last result.
        if db.last_code() != code::ROW {
            self.row.bind(db)?;
        }
        Ok(Step::Done(true))
    }

    fn begin(&mut self, hooks: &Hooks) -> Result<Execution> {
        self.started = hooks.is_profiling().then(Instant::now);
        let count = self.prepared.shape.description.parameters.len();
        let values = (0..=count).map(|_| self.stand_in.next_value());
        let mut args = values.collect::<Result<Vec<Value>>>()?;
        args.pop();
        Ok(Execution::new(args))
    }

    fn stop(&mut self, remote: &mut RemoteConnection, hooks: &Hooks) -> Option<Callback> {
        let id = self.stand_in.as_ptr();
        let (execution, cursor) = (self.execution.take(), self.cursor.take());
        self.awaits_reply = false;
        if execution.is_some() {
            remote.interrupt(Some(id));
            // No pass has counted, so there is nothing to commit.
            let _ = remote.release_lock(id.address());
        }
        if execution.is_some() || cursor.is_some() {
            self.row.leave();
            remote.close_query(id.address());
        }
        hooks.trace_end(id, &self.prepared.sql, self.started.take()?.elapsed())
    }
}
