//! Read-only connections, which run concurrently with a copy's writer.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use bytes::Bytes;
use quorate_engine::feed::FeedQuery;
use quorate_engine::{Fault, Reader, SqlLimits, Work};
use quorate_raft::ids::Index;
use quorate_sql::temp::has_objects;
use quorate_sql::{ConnectionState, Outcome, Position, Rows, SqlErrorKind, StateChange};
use rusqlite::config::DbConfig;
use rusqlite::{Connection, InterruptHandle};

use super::authorizer::{Authorizer, StatementInfo};
use super::brief::is_brief_step;
use super::counters::Counters;
use super::describe::writes;
use super::settings::Settings;
use super::statement::{ResultBudget, StatementCache, bind, set_length_limit};
use super::temp_image;
use super::transaction::with_statement_index;
use super::watch::StatementWatch;
use crate::checksum::damage::DamageWatch;
use crate::errors::{ExecError, fault, refusal};
use crate::feed;
use crate::ffi::file::data_version;
use crate::ffi::{brief, cached_reads, memory};
use crate::files::integrity::check_integrity;
use crate::files::open::{
    self, BEGIN, COMMIT, ConnectionRole, Meta, RELEASE, ROLLBACK, ROLLBACK_TO, SAVEPOINT,
    read_meta, run,
};
use crate::files::pins::WalPin;
use crate::replicate::alter_column::AlterColumn;
use crate::replicate::catalog::RELOAD;
use crate::spool::Spooler;
use crate::vacuum::VacuumCommand;
use quorate_sql::lexer::{Tokens, first_word};

/// The largest result of a brief query. The rest of its budget is that of an [attempt](brief).
const BRIEF_RESULT_BYTES: usize = 64 * 1024;

// The budget of a query in an application's process. It holds up no one else, but it cannot be
// cancelled, and its work is wasted if it has to run again at a node.
const LOCAL_TIME: Duration = Duration::from_millis(5);
const LOCAL_RESULT_BYTES: usize = 1024 * 1024;
const LOCAL_MEMORY_BYTES: u64 = 16 * 1024 * 1024;

/// Runs an integrity check on the copy at `path` for at most `time_ms`, and returns its position.
/// Needed because SQLite also reports a healthy file as corrupt when a full-text index fails to
/// compile an internal statement.
/// Fails with [`Fault::Corrupt`] if the check fails, or another fault on a read error or timeout.
pub fn check_copy_integrity(
    path: &Path,
    closing: &Arc<AtomicBool>,
    time_ms: u64,
) -> Result<Position, Fault> {
    let reader = SqliteReader::open(path)?;
    reader.interrupt_on(Arc::clone(closing));
    reader.watch.begin(time_ms);
    let pin = WalPin::for_task(path, &reader.conn, "integrity check");
    let checked =
        check_integrity(&reader.conn).and_then(|()| read_meta(&reader.conn).map_err(fault));
    pin.check().and(checked).map(|meta| meta.at)
}

/// Whether `sql` names an integrity check, as a pragma or as a table-valued function.
pub(super) fn checks_integrity(sql: &str) -> bool {
    let names = ["integrity_check", "quick_check", "pragma_integrity_check", "pragma_quick_check"];
    let is_check =
        |at: usize| sql.get(at..at + 6).is_some_and(|it| it.eq_ignore_ascii_case("_check"));
    memchr::memchr_iter(b'_', sql.as_bytes()).any(is_check)
        && Tokens(sql).any(|token| names.iter().any(|name| token.is(name)))
}

/// A read-only connection. Any number can run concurrently, each on its own thread.
pub struct SqliteReader {
    conn: Connection,
    statements: StatementCache,
    counters: Counters,
    watch: Arc<StatementWatch>,
    /// The foreign key setting that was last applied to this connection.
    foreign_keys: Option<bool>,
    /// The metadata that the last transaction saw, and the connection's [`data_version`] then.
    last_seen: Option<(Meta, u32)>,
    /// Whether the read transaction stays open between queries.
    holds_snapshot: bool,
    /// The current client's pragma settings.
    settings: Settings,
    /// Whether the current client's temporary objects exist, inside a savepoint.
    has_temp: bool,
    /// The image of the temporary objects that outlast the query. They are dropped before one that
    /// has another image, or none.
    kept_temp: Bytes,
    /// Whether the current query is a [brief](Self::query_briefly) one.
    is_brief: bool,
    failed: bool,
}

impl SqliteReader {
    /// Opens the copy at `path` for reading. Its engine must have been opened first.
    ///
    /// # Errors
    /// The file is missing or is not a copy.
    pub fn open(path: &Path) -> Result<Self, Fault> {
        let mut conn = open::connect(path, ConnectionRole::Reader)?;
        let watch = StatementWatch::install(&mut conn)?;
        Self::new(conn, watch)
    }

    /// Makes a reader of an unconfigured connection, without starting a thread.
    pub(crate) fn without_watchdog(mut conn: Connection) -> Result<Self, Fault> {
        open::configure(&conn, ConnectionRole::Reader).map_err(fault)?;
        let watch = StatementWatch::install_handler(&mut conn)?;
        Self::new(conn, watch)
    }

    fn new(mut conn: Connection, watch: Arc<StatementWatch>) -> Result<Self, Fault> {
        open::check_format(&conn)?;
        // The file is open read-only. Clients see this pragma, and may need temporary tables.
        conn.execute_batch("PRAGMA query_only = OFF").map_err(fault)?;
        let authorizer = Authorizer::install(&mut conn).map_err(fault)?;
        let statements = StatementCache::new(authorizer, Arc::clone(&watch));
        let counters = Counters::install(&conn).map_err(fault)?;
        Ok(Self {
            conn,
            statements,
            counters,
            watch,
            foreign_keys: None,
            last_seen: None,
            holds_snapshot: false,
            settings: Settings::default(),
            has_temp: false,
            kept_temp: Bytes::new(),
            is_brief: false,
            failed: false,
        })
    }

    /// Interrupts running statements once `closing` is set.
    pub fn interrupt_on(&self, closing: Arc<AtomicBool>) {
        self.watch.interrupt_on(closing);
    }

    /// Returns a handle with which another thread interrupts the running statement.
    pub fn interrupt_handle(&self) -> InterruptHandle {
        self.conn.get_interrupt_handle()
    }

    /// The limits of the running statement.
    pub fn watch(&self) -> Arc<StatementWatch> {
        Arc::clone(&self.watch)
    }

    /// Lets requests spool the rows that do not fit in a reply.
    pub fn spool_to(&mut self, spooler: Spooler) {
        self.statements.spooler = Some(spooler);
    }

    /// Keeps the read transaction open between queries, so that they all see one state. SQLite ends
    /// a transaction after some errors, so callers must compare the positions that queries report.
    pub fn hold_snapshot(&mut self) {
        self.holds_snapshot = true;
    }

    /// Whether [`Self::query_briefly`] may run `transaction`.
    pub fn may_be_brief(transaction: &Work) -> bool {
        transaction.bytes() + transaction.feed_query().map_or(0, FeedQuery::bytes)
            <= brief::REQUEST_BYTES
            && transaction.state.as_ref().is_none_or(|state| !has_objects(&state.temp))
            && !transaction.statements().iter().any(|statement| checks_integrity(&statement.sql))
    }

    /// Runs a query that must not hold up its thread. It gets an SQL error if it needs more than a
    /// little time or memory or calls a costly function, and never waits for the disk or writes a spool. The copy is known to
    /// have reached the index `at_least`.
    ///
    /// # Errors
    /// As for [`Reader::query`], or it needed a page that is not cached, or too many pages.
    pub fn query_briefly(
        &mut self,
        transaction: &Work,
        at_least: Index,
    ) -> Result<(Position, Outcome), Fault> {
        let limits = SqlLimits {
            memory_bytes: brief::MEMORY_BYTES,
            result_bytes: BRIEF_RESULT_BYTES,
            ..SqlLimits::default()
        };
        set_length_limit(&self.conn, &SqlLimits::default()).map_err(fault)?;
        memory::take_refusal();
        self.is_brief = true;
        let spooler = self.statements.spooler.take();
        let (result, was_refused) = cached_reads::only_cached(brief::PAGES, || {
            self.checked(|reader| {
                match reader.read_if_unchanged(transaction, (&limits, brief::TIME), at_least)? {
                    Some(result) => Ok(result),
                    None => reader.read(transaction, &limits, brief::TIME),
                }
            })
        });
        self.statements.spooler = spooler;
        self.is_brief = false;
        // A virtual table may have kept a wrong conclusion from the failed read.
        self.failed |= was_refused;
        if was_refused { Err(Fault::Io("a page is not cached".to_owned())) } else { result }
    }

    /// Makes a brief attempt at a query on the snapshot that this reader holds. Returns `None` if it has to run on
    /// a worker. Unlike after [`Self::query_briefly`], the reader and its snapshot then remain usable.
    ///
    /// # Errors
    /// As for [`Reader::query`].
    pub fn query_snapshot_briefly(
        &mut self,
        transaction: &Work,
        limits: &SqlLimits,
    ) -> Result<Option<(Position, Outcome)>, Fault> {
        if self.conn.is_autocommit() || !is_brief_step(transaction) {
            return Ok(None);
        }
        set_length_limit(&self.conn, limits).map_err(fault)?;
        memory::take_refusal();
        self.is_brief = true;
        let time = Duration::from_millis(limits.time_ms);
        let result = self.checked(|reader| {
            match brief::attempt(|| reader.read(transaction, limits, time)) {
                (Ok((at, outcome)), false) if outcome.result.is_ok() => Ok(Some((at, outcome))),
                _ => Ok(None),
            }
        });
        self.is_brief = false;
        result
    }

    /// Runs a query of a [`LocalReader`](crate::LocalReader), which knows whether the copy
    /// `has_changed` since the last one.
    pub(crate) fn query_locally(
        &mut self,
        transaction: &Work,
        has_changed: bool,
    ) -> Result<(Position, Outcome), Fault> {
        let limits = SqlLimits {
            memory_bytes: LOCAL_MEMORY_BYTES,
            result_bytes: LOCAL_RESULT_BYTES,
            ..SqlLimits::default()
        };
        set_length_limit(&self.conn, &SqlLimits::default()).map_err(fault)?;
        memory::take_refusal();
        if has_changed {
            self.last_seen = None;
        }
        self.checked(|reader| {
            let unchanged =
                reader.read_if_unchanged(transaction, (&limits, LOCAL_TIME), Index::ZERO)?;
            let result =
                unchanged.map_or_else(|| reader.read(transaction, &limits, LOCAL_TIME), Ok);
            if memory::take_refusal() { Err(Fault::Io("out of memory".to_owned())) } else { result }
        })
    }

    fn run_transaction(
        &mut self,
        transaction: &Work,
        limits: &SqlLimits,
    ) -> Result<Outcome, Fault> {
        let state = transaction.state.as_ref();
        self.settings = Settings(state.map_or(0, |state| state.settings));
        self.counters.load(state.cloned());
        let result = match self.run_statements(transaction, limits) {
            Ok(results) => Ok(results),
            Err(ExecError::Sql(error)) => Err(error),
            Err(ExecError::Fault(fault)) => return Err(fault),
        };
        let state = state.map(|state| StateChange { settings: self.settings.0, ..state.report() });
        Ok(Outcome { result, state })
    }

    fn run_statements(
        &mut self,
        transaction: &Work,
        limits: &SqlLimits,
    ) -> Result<Vec<Rows>, ExecError> {
        if let Some(state) = &transaction.state {
            self.restore_temp(&state.temp)?;
        }
        let mut budget = ResultBudget::new(limits, transaction);
        if let Some(query) = transaction.feed_query() {
            return Ok(vec![feed::query((&self.conn, &self.statements), query, &mut budget)?]);
        }
        let mut results = Vec::with_capacity(transaction.statements().len());
        for (index, statement) in transaction.statements().iter().enumerate() {
            let settings = self.settings;
            self.switch_settings(settings, Settings::apply)?;
            self.statements.application = self.counters.application(statement);
            let result = self.run_statement(statement, limits, &mut budget);
            self.statements.application = None;
            self.switch_settings(settings, Settings::reset)?;
            results.push(result.map_err(|error| with_statement_index(error, index))?);
        }
        if transaction.wants_feed_position {
            feed::report_position((&self.conn, &self.statements), &mut results)?;
        }
        Ok(results)
    }

    fn switch_settings(
        &self,
        settings: Settings,
        switch: fn(Settings, &Connection) -> Result<(), Fault>,
    ) -> Result<(), Fault> {
        if settings.is_default() {
            return Ok(());
        }
        self.statements.authorizer.set_enforcing(false);
        let switched = self.watch.suspended(|| memory::unlimited(|| switch(settings, &self.conn)));
        self.statements.authorizer.set_enforcing(true);
        switched
    }

    /// Discards the index structure that FTS5 caches per connection. An integrity check does not
    /// refresh it, and reports corruption if the table has changed since (SQLite 3.55.0).
    /// See `tests/upstream/sqlite-fts5-integrity-check-uses-stale-index.sh`.
    fn reconnect_virtual_tables(&mut self) -> Result<(), Fault> {
        self.statements.clear(&self.conn);
        self.statements.authorizer.set_enforcing(false);
        let reloaded =
            self.watch.suspended(|| memory::unlimited(|| self.conn.execute_batch(RELOAD)));
        self.statements.authorizer.set_enforcing(true);
        reloaded.map_err(fault)
    }

    fn restore_temp(&mut self, image: &Bytes) -> Result<(), ExecError> {
        if !has_objects(image) || !self.kept_temp.is_empty() {
            return Ok(());
        }
        self.statements.authorizer.set_enforcing(false);
        self.watch.suspended(|| memory::unlimited(|| run(&self.conn, SAVEPOINT))).map_err(fault)?;
        self.has_temp = true;
        self.statements.clear(&self.conn);
        // A snapshot's transaction is never committed.
        if temp_image::restore(&self.conn, &self.statements, image)? && !self.holds_snapshot {
            // A copy, because the image may be a part of a much larger buffer.
            self.kept_temp = Bytes::copy_from_slice(image);
        }
        Ok(())
    }

    /// Commits the objects that the query has restored if they are to be kept, or else drops them.
    fn end_temp(&mut self) -> rusqlite::Result<()> {
        if !std::mem::take(&mut self.has_temp) {
            return Ok(());
        }
        if !self.kept_temp.is_empty() && !self.conn.is_autocommit() {
            return run(&self.conn, COMMIT);
        }
        self.kept_temp.clear();
        self.statements.clear(&self.conn);
        if !self.conn.is_autocommit() {
            run(&self.conn, ROLLBACK_TO)?;
            run(&self.conn, RELEASE)?;
        }
        Ok(())
    }

    /// Drops the kept objects unless they are those of `transaction`. Call before it begins.
    fn drop_other_temp(&mut self, transaction: &Work) -> rusqlite::Result<()> {
        let is_same = |state: &ConnectionState| state.temp == self.kept_temp;
        if self.kept_temp.is_empty()
            || !self.holds_snapshot && transaction.state.as_ref().is_some_and(is_same)
        {
            return Ok(());
        }
        self.kept_temp = Bytes::new();
        self.statements.clear(&self.conn);
        // A change of this pragma deletes the temporary database.
        self.conn.execute_batch("PRAGMA temp_store = FILE; PRAGMA temp_store = DEFAULT")
    }

    fn run_statement(
        &mut self,
        statement: &quorate_sql::Statement,
        limits: &SqlLimits,
        budget: &mut ResultBudget,
    ) -> Result<Rows, ExecError> {
        let sql = statement.sql.as_str();
        if statement.describe {
            return self.statements.describe(&self.conn, sql, limits);
        }

        // A reload would keep a rollback from removing the temporary objects.
        if checks_integrity(sql) && !self.has_temp {
            self.reconnect_virtual_tables()?;
        }
        let read_only = || {
            refusal(SqlErrorKind::ReadOnly, "the statement writes, but this request is read-only")
        };
        if AlterColumn::parse(sql).is_some() {
            return Err(read_only());
        }
        let (mut prepared, info) = self.statements.prepare(&self.conn, &statement.sql, limits)?;
        self.check_brief(&info)?;
        let vacuums = VacuumCommand::parse(sql).map(|vacuum| vacuum.writes(&self.conn));
        let vacuums = vacuums.transpose().map_err(|error| self.statements.map_error(&error))?;
        if vacuums == Some(true) || writes(&prepared, &info) {
            return Err(read_only());
        }
        bind(&mut prepared, statement, limits)?;
        if let Some(reply) = &info.pragma_reply {
            return Ok(reply.to_rows());
        }
        if let Some((setting, value)) = &info.setting {
            return Ok(self.settings.run_pragma(*setting, value.as_deref()));
        }
        let rows = self
            .counters
            .track(&self.conn, false, || self.statements.run(&self.conn, &mut prepared, budget));
        self.statements.check_withheld(&self.counters)?;
        let rows = self.check_brief(&info).and(rows)?;
        self.watch.check_deadline(limits.time_ms)?;
        Ok(rows)
    }

    /// Fails a brief query whose statement could hold up the thread, or has lacked memory.
    fn check_brief(&self, info: &StatementInfo) -> Result<(), ExecError> {
        let is_costly = self.statements.authorizer.is_costly(info);
        if self.is_brief && (is_costly || memory::take_refusal()) {
            return Err(refusal(SqlErrorKind::TooLarge, "the statement is not brief"));
        }
        Ok(())
    }

    /// Runs `read`, unless the connection has failed. Any fault or damaged page makes it fail.
    fn checked<T>(&mut self, read: impl FnOnce(&mut Self) -> Result<T, Fault>) -> Result<T, Fault> {
        if self.failed {
            let state = "the reader has failed and must be reopened";
            return Err(Fault::Misuse { call: "query", state });
        }
        let result = DamageWatch::start().check(read(self));
        self.failed = result.is_err();
        result
    }

    /// Runs a client's statements under their limits, on a state with this metadata.
    fn run_limited(
        &mut self,
        transaction: &Work,
        meta: Meta,
        (limits, time): (&SqlLimits, Duration),
    ) -> Result<Outcome, Fault> {
        let chosen = transaction.state.as_ref().and_then(|state| state.foreign_keys);
        let foreign_keys = chosen.unwrap_or(meta.foreign_keys);
        if self.foreign_keys != Some(foreign_keys) {
            // This has no effect on reads, but `PRAGMA foreign_keys` reports it.
            let option = DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY;
            self.conn.set_db_config(option, foreign_keys).map_err(fault)?;
            self.foreign_keys = Some(foreign_keys);
        }
        self.watch.limit(Instant::now(), time);
        self.statements.authorizer.set_enforcing(true);
        let outcome =
            memory::limited(limits.memory_bytes, || self.run_transaction(transaction, limits));
        self.statements.authorizer.set_enforcing(false);
        self.watch.end();
        self.end_temp().map_err(fault)?;
        outcome
    }

    /// Saves the three statements that begin a transaction, read its position and end it, which cost
    /// more than a point read. Returns `None` if the copy has changed since the last transaction, or
    /// the request needs one.
    fn read_if_unchanged(
        &mut self,
        transaction: &Work,
        budget: (&SqlLimits, Duration),
        at_least: Index,
    ) -> Result<Option<(Position, Outcome)>, Fault> {
        // Outside a transaction, merely compiling some pragmas would change the connection.
        let is_select = |statement: &quorate_sql::Statement| {
            first_word(&statement.sql).eq_ignore_ascii_case("select")
        };
        let only_selects =
            transaction.statements().iter().all(is_select) && self.kept_temp.is_empty();
        let last_seen =
            self.last_seen.filter(|(meta, _)| only_selects && meta.at.index >= at_least);
        let Some((meta, version)) = last_seen else { return Ok(None) };
        let outcome = self.run_limited(transaction, meta, budget)?;
        Ok((data_version(&self.conn).map_err(fault)? == version).then_some((meta.at, outcome)))
    }

    fn read(
        &mut self,
        transaction: &Work,
        limits: &SqlLimits,
        time: Duration,
    ) -> Result<(Position, Outcome), Fault> {
        self.drop_other_temp(transaction).map_err(fault)?;
        if self.conn.is_autocommit() {
            run(&self.conn, BEGIN).map_err(fault)?;
        }
        let meta = read_meta(&self.conn).map_err(fault)?;
        self.last_seen = Some((meta, data_version(&self.conn).map_err(fault)?));
        let outcome = self.run_limited(transaction, meta, (limits, time));
        if self.holds_snapshot {
            // Hundreds of idle snapshots must not each keep a page cache.
            self.conn.release_memory().map_err(fault)?;
        } else if !self.conn.is_autocommit() {
            run(&self.conn, ROLLBACK).map_err(fault)?;
        }
        Ok((meta.at, outcome?))
    }
}

impl Reader for SqliteReader {
    fn query(
        &mut self,
        transaction: &Work,
        limits: &SqlLimits,
    ) -> Result<(Position, Outcome), Fault> {
        set_length_limit(&self.conn, limits).map_err(fault)?;
        self.checked(|reader| {
            reader.read(transaction, limits, Duration::from_millis(limits.time_ms))
        })
    }
}
