//! Runs the statements of one connection.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt as _;
use quorate_client::pointer_file::PointerFile;
use quorate_sql::application::Feature;
use quorate_sql::connection::{Connection, ConnectionError};
use quorate_sql::{Rows, Statement, StatementKind, Value};

use crate::batch::Batch;
use crate::blob::Blobs;
use crate::cluster::Database;
use crate::cursor::Cursor;
use crate::error::{Error, Result, code};
use crate::ffi::process::coarse_time;
use crate::ffi::system::StmtPtr;
use crate::functions::Additions;
use crate::open_queries::OpenQueries;
use crate::prepared::Prepared;
use crate::settings::Settings;
use crate::shape::ShapeCache;
use crate::snapshot::Intent;
use crate::transaction::{Access, Transaction};
use crate::transport::Link;

/// The outcome of sending a statement once.
pub(crate) type Attempt = std::result::Result<Rows, ConnectionError>;

/// How often a series of queries checks that its file has not been replaced. A check takes as long as a local read.
const FILE_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The access to the database that a statement needs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Use {
    /// Nothing. It runs outside any transaction, so it is answered even if that is lost.
    Constant,
    /// One state, which it keeps while it is [open](crate::open_queries).
    Query,
    Write,
    /// It concerns the transaction or the connection.
    Other,
}

/// A statement that has paused for the progress handler. It runs on a copy of the connection, which replaces
/// the original when it ends, unless it runs outside the transaction.
struct InFlight {
    owner: StmtPtr,
    is_outside: bool,
    stop: Arc<AtomicBool>,
    future: Pin<Box<dyn Future<Output = Completion> + Send>>,
}

type Completion = (Connection, Link, Attempt);

/// A connection to a database of a cluster. Dropping it rolls its transaction back.
pub(crate) struct RemoteConnection {
    pub(crate) file: PointerFile,
    pub(crate) link: Link,
    pub(crate) sql: Connection,
    pub(crate) settings: Settings,
    pub(crate) transaction: Transaction,
    pub(crate) open_queries: OpenQueries,
    pub(crate) blobs: Blobs,
    pub(crate) batch: Batch,
    /// The descriptions for a schema that other connections do not see.
    pub(crate) own_shapes: ShapeCache,
    additions: Additions,
    /// Whether `sql` has yet to be told of a change in `additions`.
    has_new_additions: bool,
    /// A number that grows whenever this connection may have changed data, or undone a change.
    pub(crate) writes: u64,
    /// Its value when `file` was last checked, and the time of that.
    checked: (u64, Duration),
    in_flight: Option<InFlight>,
}

impl RemoteConnection {
    pub(crate) fn open(mut file: PointerFile) -> Result<Self> {
        let link = Link::new(Database::open(file.read()?)?, file.is_read_only);
        let mut sql = Connection::default();
        sql.set_sees_autocommit(true);
        // As on a file, whatever the database's default for libSQL's drivers.
        sql.set_foreign_keys(false);
        Ok(Self {
            file,
            link,
            sql,
            settings: Settings::default(),
            transaction: Transaction::default(),
            open_queries: OpenQueries::default(),
            blobs: Blobs::default(),
            batch: Batch::default(),
            own_shapes: ShapeCache::default(),
            additions: Additions::default(),
            has_new_additions: false,
            writes: 0,
            checked: (0, coarse_time()),
            in_flight: None,
        })
    }

    pub(crate) fn additions(&self) -> &Additions {
        &self.additions
    }

    pub(crate) fn additions_mut(&mut self) -> &mut Additions {
        // The deferred inserts must not see the change. The next statement reports an error.
        let _ = self.flush_batch();
        self.has_new_additions = true;
        &mut self.additions
    }

    /// Whether its statements are compiled against the same schema as those of other connections.
    pub(crate) fn shares_schema(&self) -> bool {
        self.transaction.access < Access::SchemaChange && self.sql.state().temp.is_empty()
    }

    pub(crate) fn has_request_in_flight(&self) -> bool {
        self.in_flight.is_some()
    }

    pub(crate) fn is_in_flight(&self, statement: StmtPtr) -> bool {
        self.in_flight.as_ref().is_some_and(|it| it.owner == statement)
    }

    /// Gets ready for a request.
    pub(crate) fn settle(&mut self) -> Result<()> {
        self.interrupt(None);
        let target = &self.link.database()?.target;
        if self.has_new_additions {
            self.sql.set_application(self.additions.application(target)?.map(Arc::new));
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

    /// A copy of the connection for a query that its transaction is not to see, if it has one.
    pub(crate) fn outside_transaction(&self) -> Option<Connection> {
        (!self.sql.is_autocommit()).then(|| {
            let mut outside = self.sql.clone();
            let _ = outside.abandon();
            outside
        })
    }

    /// Gets ready for a statement, and chooses the state on which it runs. Returns whether that lies outside the
    /// transaction. `keeps` says that a query should keep its snapshot.
    fn route(&mut self, id: Option<usize>, usage: Use, keeps: bool) -> Result<bool> {
        self.settle()?;
        if usage == Use::Constant {
            self.link.snapshot.intent = Intent::Other;
            return Ok(true);
        }
        let (writes, at) = self.checked;
        let is_due = usage == Use::Write
            || writes != self.writes
            || coarse_time() >= at + FILE_CHECK_INTERVAL;
        if is_due && !self.has_transaction() {
            self.checked = (self.writes, coarse_time());
            self.file.check_unchanged()?;
        }
        let has_snapshot = self.keep_snapshot_if_needed(id);
        let reads_snapshot =
            usage == Use::Query && has_snapshot && self.transaction.access < Access::Write;
        if !reads_snapshot {
            self.send_begin()?;
        }
        self.link.snapshot.intent = match usage {
            _ if reads_snapshot => Intent::Held,
            Use::Query if self.has_transaction() => Intent::Other,
            Use::Query if keeps => Intent::Keep,
            Use::Query => Intent::Read,
            Use::Write => Intent::Write,
            Use::Constant | Use::Other => Intent::Other,
        };
        Ok(reads_snapshot && self.is_intact())
    }

    /// Sends a statement of the program. If it `pauses` for the progress handler, returns `None`
    /// while it is in flight; see [`Self::resume`].
    pub(crate) fn start(
        &mut self,
        (owner, statement): (StmtPtr, &Prepared),
        request: Statement,
        last_insert_rowid: i64,
        pauses: bool,
    ) -> Result<Option<Attempt>> {
        self.sql.set_last_insert_rowid(self.batch.take_rowid().unwrap_or(last_insert_rowid));
        let Some(request) = self.defer(statement, request)? else {
            return Ok(Some(Ok(Rows::default())));
        };
        if let Err(error) = self.flush_batch()
            && statement.kind != StatementKind::Rollback
        {
            return Err(error);
        }
        // The result of this statement brings the handle up to date.
        self.batch.take_rowid();
        let usage = statement.usage();
        if usage != Use::Constant && self.control_locally(statement)? {
            return Ok(Some(Ok(Rows::default())));
        }
        if usage != Use::Constant {
            self.flush_blobs()?;
        }
        if usage == Use::Write {
            self.compare_blob_rows()?;
        }
        let keeps = usage == Use::Query && self.is_expected_to_stay_open(&statement.shape);
        let is_outside = self.route(Some(owner.address()), usage, keeps)?;
        let mut outside = is_outside.then(|| self.outside_transaction()).flatten();
        if !pauses {
            let sql = outside.as_mut().unwrap_or(&mut self.sql);
            return Ok(Some(finish(sql.execute(&mut self.link, request))));
        }
        let is_outside = outside.is_some();
        let mut sql = outside.unwrap_or_else(|| self.sql.clone());
        let (mut link, stop) = (self.link.clone(), Arc::default());
        link.pause = Some(Arc::clone(&stop));
        let future = Box::pin(async move {
            let attempt = sql.execute(&mut link, request).await;
            (sql, link, attempt)
        });
        self.in_flight = Some(InFlight { owner, is_outside, stop, future });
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
        if !running.is_outside {
            self.sql = sql;
        }
        (link.pause, link.busy) = (None, self.link.busy);
        (self.link, self.in_flight) = (link, None);
        Ok(Some(attempt))
    }

    /// Takes the result, or a part of the result, of the statement `id`.
    pub(crate) fn conclude(
        &mut self,
        (id, statement): (StmtPtr, &mut Prepared),
        attempt: Attempt,
    ) -> Result<Cursor> {
        let result = attempt.map_err(Error::from);
        if let Some(special) = statement.special.as_ref().filter(|it| !it.is_query()) {
            let rows = special.run(statement.sql.as_str(), self, result?)?;
            return Ok(Cursor::new(&self.link, Rows { rows, ..Rows::default() }));
        }
        let (kind, usage) = (statement.kind, statement.usage());
        let is_locked_out = result.as_ref().is_err_and(|error| error.code == code::BUSY);
        if usage == Use::Write && result.as_ref().is_err_and(|it| it.code & 0xff == code::BUSY) {
            self.count_failure(statement);
        }
        if usage != Use::Constant {
            self.record(kind, usage == Use::Write && !is_locked_out);
        }
        let is_outdated = match &result {
            Ok(rows) => rows.columns != statement.shape.columns,
            Err(error) => error.code == code::ERROR,
        };
        if is_outdated && !kind.is_stateful() && !kind.controls_transaction() {
            self.forget_shapes();
        }
        if matches!(usage, Use::Write | Use::Other) {
            self.renew_snapshot();
        }
        let mut rows = self.conclude_control(kind, usage, result)?;
        statement.confirm(&mut rows.columns);
        if usage == Use::Query {
            self.open_queries.open(id.address(), Some(&statement.shape));
        }
        Ok(Cursor::new(&self.link, rows))
    }

    /// Fails if `statement` runs a trigger, of which a tracer would have to be told.
    pub(crate) fn check_no_triggers(&mut self, statement: &Prepared) -> Result<()> {
        let changes_rows = matches!(statement.kind, StatementKind::Dml | StatementKind::With);
        match changes_rows && self.footprints([&statement.shape])?[0].runs_triggers {
            true => Err(Error::unsupported("running a trigger while statements are traced")),
            false => Ok(()),
        }
    }

    /// Counts a statement that has failed without a server's count, as SQLite would.
    pub(crate) fn count_failure(&mut self, statement: &Prepared) {
        if !statement.is_read_only() && statement.kind != StatementKind::Ddl {
            self.sql.set_changes(0, self.sql.state().total_changes);
        }
    }

    /// Runs a statement of the library's own. It calls no callback, and leaves the counters as they are.
    pub(crate) fn query(&mut self, sql: &str, args: Vec<Value>) -> Result<Cursor> {
        let kind = StatementKind::of(sql);
        let usage = match kind {
            _ if kind.writes() => Use::Write,
            StatementKind::Query => Use::Query,
            StatementKind::Pragma if !sql.contains('=') => Use::Query,
            _ => Use::Other,
        };
        self.flush_batch()?;
        self.check_not_failed()?;
        let keeps = self.open_queries.has_handle();
        let mut outside =
            self.route(None, usage, keeps)?.then(|| self.outside_transaction()).flatten();
        let before = self.sql.state().report();
        let connection = outside.as_mut().unwrap_or(&mut self.sql);
        let attempt = finish(connection.execute(&mut self.link, Statement::with(sql, args)));
        self.sql.set_changes(before.changes, before.total_changes);
        self.record(kind, kind.writes());
        Ok(Cursor::new(&self.link, attempt?))
    }

    /// Like [`Self::query`], and fetches all rows.
    pub(crate) fn rows(&mut self, sql: &str, args: Vec<Value>) -> Result<Vec<Vec<Value>>> {
        self.query(sql, args)?.collect(&self.link)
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
        let value = self.rows(&format!("PRAGMA {pragma}"), Vec::new());
        self.release_snapshot_if_unused();
        Ok(value? == [[Value::Integer(1)]])
    }
}

impl Drop for RemoteConnection {
    fn drop(&mut self) {
        self.roll_back();
        self.link.release_snapshot();
    }
}

pub(crate) fn finish<T>(call: impl Future<Output = T>) -> T {
    call.now_or_never().expect("a connection awaits only its transport, which blocks")
}
