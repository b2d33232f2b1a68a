//! Describes and runs the statements of one connection.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{mem, vec};

use futures_util::FutureExt as _;
use quorate_client::pointer_file::PointerFile;
use quorate_client::spool::RowAssembler;
use quorate_sql::application::{Callbacks, Feature};
use quorate_sql::connection::{Connection, ConnectionError};
use quorate_sql::lexer::{Token, Tokens, lexemes};
use quorate_sql::{BeginMode, Description, Rows, Statement, StatementKind, Value};

use crate::authorization::control_action;
use crate::cluster::Database;
use crate::error::{Error, Result, code};
use crate::ffi::system::StmtPtr;
use crate::functions::Additions;
use crate::lock;
use crate::shape::{Label, Shape};
use crate::snapshot::Intent;
use crate::special::{Settings, Special};
use crate::text::Text;
use crate::transport::Link;

/// The outcome of sending a statement once.
pub(crate) type Attempt = std::result::Result<Rows, ConnectionError>;

/// A prepared statement of a remote connection.
pub(crate) struct Prepared {
    pub(crate) sql: Text,
    pub(crate) shape: Arc<Shape>,
    /// The shapes that it has had since its columns last changed. The program may still hold their texts.
    former: Vec<Arc<Shape>>,
    kind: StatementKind,
    special: Option<Special>,
    /// Whether it is a query of a table, and so holds a [snapshot](crate::snapshot) while it is on a row.
    reads_tables: bool,
    /// Whether `shape` comes from the cache, so that a change of the schema may have outdated it.
    is_unconfirmed: bool,
    /// The same for the origins of its columns, which a result does not confirm.
    has_unconfirmed_origins: bool,
}

impl Prepared {
    /// The text that is sent to the server.
    pub(crate) fn remote_sql(&self) -> &str {
        self.special.as_ref().map_or(self.sql.as_str(), Special::query)
    }

    /// The result of `sqlite3_stmt_readonly`. `BEGIN IMMEDIATE` and `BEGIN EXCLUSIVE` count as
    /// writes, as they do in SQLite.
    pub(crate) fn is_read_only(&self) -> bool {
        !self.shape.description.writes
            && !matches!(
                self.kind,
                StatementKind::Begin(BeginMode::Immediate | BeginMode::Exclusive)
            )
    }

    /// Whether a function that this statement calls may run `inner`. SQLite would run that as a part of this
    /// statement, but here it runs between two passes: it would neither abort this one nor be undone with it.
    pub(crate) fn may_contain(&self, inner: &Self) -> bool {
        let is_structural = inner.kind.controls_transaction()
            || matches!(
                inner.kind,
                StatementKind::Savepoint | StatementKind::Ddl | StatementKind::Vacuum
            );
        !is_structural && (self.is_read_only() || inner.is_read_only())
    }

    /// The result of `sqlite3_stmt_isexplain`: 1 for `EXPLAIN`, 2 for `EXPLAIN QUERY PLAN`, and 0
    /// for any other statement.
    pub(crate) fn explain_mode(&self) -> i32 {
        let is_plan = || lexemes(self.sql.as_str()).get(1).is_some_and(|it| it.token.is("query"));
        if self.shape.description.is_explain { 1 + i32::from(is_plan()) } else { 0 }
    }
}

/// The unread rows of a statement that has run. Other statements do not affect them.
pub(crate) struct Cursor {
    inline: vec::IntoIter<Vec<Value>>,
    spooled: Option<(Arc<Database>, RowAssembler)>,
    /// A clone of [`RemoteConnection::open_queries`], if the statement counts as one.
    open_query: Option<Arc<()>>,
}

impl Cursor {
    pub(crate) fn collect(mut self, link: &Link) -> Result<Vec<Vec<Value>>> {
        std::iter::from_fn(|| self.next(link).transpose()).collect()
    }

    pub(crate) fn next(&mut self, link: &Link) -> Result<Option<Vec<Value>>> {
        match &mut self.spooled {
            None => Ok(self.inline.next()),
            Some((database, _)) if database.is_inherited() => {
                Err(Error::new(code::IOERR_READ, "the remaining rows belong to the parent process"))
            }
            Some((database, rows)) => database
                .wait_for(rows.next(), || link.should_stop())
                .ok_or_else(Error::interrupted)?
                .map_err(|error| Error::new(code::IOERR_READ, error)),
        }
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        // Dropping it would wake the parent's runtime.
        mem::forget(self.spooled.take_if(|(database, _)| database.is_inherited()));
    }
}

/// A statement that has paused for the progress handler. It runs on a copy of the connection, which replaces
/// the original when it ends.
struct InFlight {
    owner: StmtPtr,
    stop: Arc<AtomicBool>,
    future: Pin<Box<dyn Future<Output = Completion> + Send>>,
}

type Completion = (Connection, Link, Attempt);

/// The most that the open transaction has done.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Access {
    Nothing,
    Read,
    Write,
    /// Other connections do not see its schema.
    SchemaChange,
}

/// A connection to a database of a cluster. Dropping it rolls its transaction back.
pub(crate) struct RemoteConnection {
    pub(crate) file: PointerFile,
    pub(crate) link: Link,
    pub(crate) sql: Connection,
    pub(crate) settings: Settings,
    additions: Additions,
    /// Whether `sql` has yet to be told of a change in `additions`.
    has_new_additions: bool,
    access: Access,
    writes: u64,
    in_flight: Option<InFlight>,
    /// Has a clone for each query that holds the connection's [snapshot](crate::snapshot).
    open_queries: Arc<()>,
}

impl RemoteConnection {
    pub(crate) fn open(file: PointerFile) -> Result<Self> {
        let link = Link::new(Database::open(file.read()?)?, file.is_read_only);
        let mut sql = Connection::default();
        sql.set_sees_autocommit(true);
        // As on a file, whatever the database's default for libSQL's drivers.
        sql.set_foreign_keys(false);
        let (settings, additions, has_new_additions, writes, in_flight) = Default::default();
        Ok(Self {
            file,
            link,
            sql,
            settings,
            additions,
            has_new_additions,
            access: Access::Nothing,
            writes,
            in_flight,
            open_queries: Arc::default(),
        })
    }

    pub(crate) fn additions(&self) -> &Additions {
        &self.additions
    }

    pub(crate) fn additions_mut(&mut self) -> &mut Additions {
        self.has_new_additions = true;
        &mut self.additions
    }

    /// A number that grows whenever this connection may have changed data, or undone a change.
    pub(crate) fn writes(&self) -> u64 {
        self.writes
    }

    pub(crate) fn has_uncommitted_writes(&self) -> bool {
        self.access >= Access::Write
    }

    /// The result of `sqlite3_txn_state`: 0 for no transaction, 1 for a read transaction and 2 for
    /// a write transaction.
    pub(crate) fn transaction_state(&self) -> i32 {
        self.access.min(Access::Write) as i32
    }

    /// Whether the last error has left the transaction, or the lack of one, as it was.
    pub(crate) fn is_intact(&self) -> bool {
        self.sql.in_transaction() || self.sql.is_autocommit()
    }

    pub(crate) fn is_in_flight(&self, statement: StmtPtr) -> bool {
        self.in_flight.as_ref().is_some_and(|it| it.owner == statement)
    }

    fn has_open_query(&self) -> bool {
        Arc::strong_count(&self.open_queries) > 1
    }

    /// Fails, and ends the transaction that has just taken the write lock, if an open query is outdated. That
    /// cannot wait for the first write, because the program may close the query before it.
    fn check_snapshot(&mut self) -> Result<()> {
        self.settle(Intent::Check)?;
        let checked = finish(self.sql.execute(&mut self.link, Statement::new("SELECT 1")));
        checked.map(drop).map_err(Error::from).inspect_err(|_| self.roll_back())
    }

    /// Gets ready for the requests of a statement.
    fn settle(&mut self, intent: Intent) -> Result<()> {
        self.interrupt(None);
        self.link.snapshot.begin_statement(self.has_open_query(), intent);
        let target = &self.link.database()?.target;
        if self.has_new_additions {
            self.sql
                .set_application(self.additions.application(&target.prefer_server)?.map(Arc::new));
            self.has_new_additions = false;
        }
        Ok(())
    }

    /// Interrupts the request of `statement`, or of any, whose progress handler has not returned.
    pub(crate) fn interrupt(&mut self, statement: Option<StmtPtr>) {
        if let Some(owner) = self.in_flight.as_ref().map(|it| statement.unwrap_or(it.owner)) {
            while let Ok(None) = self.resume(owner, true) {}
        }
    }

    pub(crate) fn prepare(&mut self, sql: &str, needs_actions: bool) -> Result<Prepared> {
        self.settle(Intent::Read)?;
        let special = Special::parse(sql, &self.settings)?;
        let cached = lock(&self.link.database()?.shapes).get(sql);
        let cached = cached.filter(|shape| {
            self.shares_schema()
                && shape.application == self.sql.state().application
                && (shape.has_actions || !needs_actions)
        });
        let is_unconfirmed = cached.is_some();
        let shape =
            cached.map_or_else(|| self.describe(sql, special.as_ref(), needs_actions), Ok)?;
        let kind = StatementKind::of(sql);
        let reads_tables = kind.may_only_read()
            && !shape.description.is_explain
            && Tokens(sql).any(|token| token.is("from"));
        Ok(Prepared {
            sql: Text::new(sql),
            shape,
            former: Vec::new(),
            kind,
            special,
            reads_tables,
            is_unconfirmed,
            has_unconfirmed_origins: is_unconfirmed,
        })
    }

    fn shares_schema(&self) -> bool {
        self.access < Access::SchemaChange && self.sql.state().temp.is_empty()
    }

    fn describe(
        &mut self,
        sql: &str,
        special: Option<&Special>,
        needs_actions: bool,
    ) -> Result<Arc<Shape>> {
        self.settle(Intent::Read)?;
        self.file.check_not_emptied()?;
        let callbacks = needs_actions
            .then(|| Arc::new(Callbacks { answers: None, authorized: Some(Vec::new()) }));
        let request =
            Statement { callbacks, ..Statement::new(special.map_or(sql, Special::query)) };
        let Rows { description, mut columns, .. } =
            finish(self.sql.describe(&mut self.link, request))?;
        let mut description = *description.unwrap_or_default();
        description.actions.extend(control_action(sql));
        special.map(|it| it.describe(sql, &mut description, &mut columns)).transpose()?;
        let shape =
            Shape::new(description, columns, self.sql.state().application.clone(), needs_actions);
        if self.shares_schema() {
            lock(&self.link.database()?.shapes).insert(sql, &shape);
        }
        Ok(shape)
    }

    pub(crate) fn describe_again(
        &mut self,
        statement: &mut Prepared,
        needs_actions: bool,
    ) -> Result<()> {
        let shape =
            self.describe(statement.sql.as_str(), statement.special.as_ref(), needs_actions)?;
        statement.former.push(mem::replace(&mut statement.shape, shape));
        (statement.is_unconfirmed, statement.has_unconfirmed_origins) = (false, false);
        Ok(())
    }

    /// Brings the columns up to date for an application that reads their `label` before the first row. Only a
    /// wildcard lets another process's migration change their number or order.
    pub(crate) fn confirm_columns(&mut self, statement: &mut Prepared, label: Label) {
        let is_stale = match label >= Label::Database {
            true => mem::take(&mut statement.has_unconfirmed_origins),
            false => {
                mem::take(&mut statement.is_unconfirmed) && has_wildcard(statement.sql.as_str())
            }
        };
        if is_stale && self.in_flight.is_none() {
            // Running the statement will report the error.
            let _ = self.describe_again(statement, statement.shape.has_actions);
        }
    }

    /// Sends a statement. If it `pauses` for the progress handler of that handle, returns `None` while it is
    /// in flight; see [`Self::resume`].
    pub(crate) fn start(
        &mut self,
        request: Statement,
        writes: bool,
        last_insert_rowid: i64,
        pauses: Option<StmtPtr>,
    ) -> Result<Option<Attempt>> {
        self.settle(Intent::of(writes))?;
        self.sql.set_last_insert_rowid(last_insert_rowid);
        let Some(owner) = pauses else {
            return Ok(Some(finish(self.sql.execute(&mut self.link, request))));
        };
        let (mut sql, mut link, stop) = (self.sql.clone(), self.link.clone(), Arc::default());
        link.pause = Some(Arc::clone(&stop));
        let future = Box::pin(async move {
            let attempt = sql.execute(&mut link, request).await;
            (sql, link, attempt)
        });
        self.in_flight = Some(InFlight { owner, stop, future });
        self.resume(owner, false)
    }

    /// Waits a little longer for the request of `owner`, or interrupts it.
    pub(crate) fn resume(&mut self, owner: StmtPtr, should_stop: bool) -> Result<Option<Attempt>> {
        let Some(running) = self.in_flight.as_mut().filter(|it| it.owner == owner) else {
            let message = "outcome unknown: another statement has run during the progress handler of this one";
            return Err(Error::new(code::IOERR, message));
        };
        running.stop.store(should_stop, Ordering::Relaxed);
        let Some((sql, mut link, attempt)) = running.future.as_mut().now_or_never() else {
            return Ok(None);
        };
        (link.pause, link.busy) = (None, self.link.busy);
        (self.sql, self.link, self.in_flight) = (sql, link, None);
        Ok(Some(attempt))
    }

    /// Takes the final outcome of a statement.
    pub(crate) fn conclude(
        &mut self,
        statement: &mut Prepared,
        attempt: Attempt,
    ) -> Result<Cursor> {
        let result = attempt.map_err(Error::from);
        if let Some(special) = &statement.special {
            let rows = special.run(statement.sql.as_str(), self, result?)?;
            return Ok(Cursor { inline: rows.into_iter(), spooled: None, open_query: None });
        }
        let is_locked_out = result.as_ref().is_err_and(|error| error.code == code::BUSY);
        self.record(statement.kind, !statement.is_read_only() && !is_locked_out);
        let is_outdated = match &result {
            Ok(rows) => rows.columns != statement.shape.columns,
            Err(error) => error.code == code::ERROR,
        };
        if is_outdated && !statement.kind.is_stateful() && !statement.kind.controls_transaction() {
            self.forget_shapes();
        }
        let mut rows = result?;
        let takes_lock = statement.kind.controls_transaction() && !statement.is_read_only();
        if takes_lock && self.has_open_query() {
            self.check_snapshot()?;
        }
        statement.is_unconfirmed = false;
        if is_outdated {
            let Shape { description, application, has_actions, .. } = &*statement.shape;
            let description = Description { origins: Vec::new(), ..description.clone() };
            statement.shape = Shape::new(
                description,
                mem::take(&mut rows.columns),
                application.clone(),
                *has_actions,
            );
            statement.has_unconfirmed_origins = true;
            statement.former.clear();
        }
        let mut cursor = self.cursor(rows);
        cursor.open_query = statement.reads_tables.then(|| Arc::clone(&self.open_queries));
        Ok(cursor)
    }

    /// Counts a statement that one of the program's functions has failed, as SQLite would.
    pub(crate) fn count_failure(&mut self, statement: &Prepared) {
        if !statement.is_read_only() && statement.kind != StatementKind::Ddl {
            self.sql.set_changes(0, self.sql.state().total_changes);
        }
    }

    /// Notes the effect of a statement on the open transaction.
    fn record(&mut self, kind: StatementKind, writes: bool) {
        let is_control = kind.controls_transaction() || kind == StatementKind::Savepoint;
        self.writes += u64::from(writes || is_control && self.has_uncommitted_writes());
        self.access = self.access.max(match kind {
            StatementKind::Ddl => Access::SchemaChange,
            _ if writes => Access::Write,
            _ if is_control => Access::Nothing,
            _ => Access::Read,
        });
        if self.sql.is_autocommit()
            && mem::replace(&mut self.access, Access::Nothing) == Access::SchemaChange
        {
            self.forget_shapes();
        }
    }

    fn forget_shapes(&mut self) {
        self.link.database().into_iter().for_each(|database| lock(&database.shapes).clear());
    }

    /// The rows of a result that has just arrived.
    pub(crate) fn cursor(&self, Rows { rows, spooled, .. }: Rows) -> Cursor {
        let database = self.link.last_database();
        let spooled = spooled.and_then(|rows| {
            let start = async { RowAssembler::new(&database.client.lease(rows.id), *rows) };
            Some((Arc::clone(database), database.wait_for(start, || false)?))
        });
        Cursor { inline: rows.into_iter(), spooled, open_query: None }
    }

    /// Runs a statement of the library's own. It calls no callback, and leaves the counters as they are.
    pub(crate) fn query(&mut self, sql: &str, args: Vec<Value>) -> Result<Cursor> {
        let kind = StatementKind::of(sql);
        self.settle(Intent::of(kind.writes()))?;
        let before = self.sql.state().report();
        let attempt = finish(self.sql.execute(&mut self.link, Statement::with(sql, args)));
        self.sql.set_changes(before.changes, before.total_changes);
        self.record(kind, kind.writes());
        Ok(self.cursor(attempt?))
    }

    /// Like [`Self::query`], and fetches all rows.
    pub(crate) fn rows(&mut self, sql: &str, args: Vec<Value>) -> Result<Vec<Vec<Value>>> {
        self.query(sql, args)?.collect(&self.link)
    }

    pub(crate) fn roll_back(&mut self) {
        self.interrupt(None);
        finish(self.sql.roll_back(&mut self.link));
        self.access = Access::Nothing;
    }

    /// Changes or reads an option of `sqlite3_db_config`, and returns its value. See
    /// <https://www.sqlite.org/c3ref/c_dbconfig_defensive.html>.
    pub(crate) fn configure(&mut self, option: i32, wanted: Option<bool>) -> Result<bool> {
        let value = match option {
            1002 => self.switch("foreign_keys", wanted)?,
            1012 => self.switch("legacy_alter_table", wanted)?,
            1017 => self.switch("trusted_schema", wanted)?,
            1019 => self.switch("reverse_unordered_selects", wanted)?,
            1003 => self.additions_mut().configure(Feature::Triggers, wanted),
            1013 => self.additions_mut().configure(Feature::QuotedStringsInDml, wanted),
            1014 => self.additions_mut().configure(Feature::QuotedStringsInDdl, wanted),
            1015 => self.additions_mut().configure(Feature::Views, wanted),
            // Of the others, only defensive mode and comments are on.
            _ => matches!(option, 1010 | 1022),
        };
        match wanted == Some(!value) {
            true => Err(Error::unsupported(&format!(
                "this change of option {option} of sqlite3_db_config"
            ))),
            false => Ok(value),
        }
    }

    fn switch(&mut self, pragma: &str, wanted: Option<bool>) -> Result<bool> {
        wanted.map(|on| self.query(&format!("PRAGMA {pragma} = {on}"), Vec::new())).transpose()?;
        Ok(self.rows(&format!("PRAGMA {pragma}"), Vec::new())? == [[Value::Integer(1)]])
    }
}

impl Drop for RemoteConnection {
    fn drop(&mut self) {
        self.roll_back();
    }
}

/// Whether `sql` has a `*` that stands for columns.
fn has_wildcard(sql: &str) -> bool {
    let starts_column = |token: Token<'_>| {
        matches!(token, Token::Other('.' | ','))
            || ["select", "distinct", "all", "returning"].iter().any(|word| token.is(word))
    };
    sql.contains('*')
        && lexemes(sql)
            .windows(2)
            .any(|it| it[1].token == Token::Other('*') && starts_column(it[0].token))
}

fn finish<T>(call: impl Future<Output = T>) -> T {
    call.now_or_never().expect("a connection awaits only its transport, which blocks")
}
