//! The connection that executes write transactions, and its cached state.

use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_engine::Fault;
use rusqlite::config::DbConfig;

use super::authorizer::Authorizer;
use super::counters::Counters;
use super::last_change::LastChange;
use super::statement::StatementCache;
use super::temp_schema::TempSchema;
use super::watch::StatementWatch;
use super::workspace::PrivateMode;
use crate::errors::fault;
use crate::ffi::preupdate::ObservedConnection;
use crate::files::open::{self, ConnectionRole};
use crate::replicate::capture::{Capture, CaptureMode};
use crate::replicate::catalog::{BUMP_VERSION, RELOAD};
use crate::replicate::sequences::Sequences;
use crate::vacuum::VacuumState;
use quorate_system::lock;

/// The connection that executes write transactions.
pub(crate) struct Executor {
    pub(crate) conn: ObservedConnection,
    pub(crate) statements: StatementCache,
    pub(crate) counters: Counters,
    pub(crate) capture: Arc<Mutex<Capture>>,
    pub(crate) watch: Arc<StatementWatch>,
    pub(crate) sequences: Arc<Sequences>,
    /// Whether foreign keys are currently enforced, including changes in the open batch.
    pub(crate) foreign_keys: bool,
    /// The current client's `PRAGMA foreign_keys`, which takes precedence.
    foreign_keys_override: Option<bool>,
    /// Whether the schema has virtual tables, which buffer their writes.
    pub(crate) has_virtual_tables: bool,
    /// Whether another connection may have changed the schema or sequences.
    pub(crate) stale: bool,
    /// Whether the open batch has changed the schema.
    pub(crate) schema_changed: bool,
    /// Whether the open batch, or else the previous one, may have changed the statistics tables.
    pub(crate) statistics_changed: bool,
    /// Whether the last statement failed and SQLite kept its earlier changes (`OR FAIL`).
    pub(crate) failed_with_changes: bool,
    /// Full-text indexes whose merging made an interactive transaction too large.
    pub(crate) to_merge: Vec<String>,
    /// The memory limit from which the connection's length limits were last derived.
    pub(crate) memory_limit: u64,
    pub(crate) last_change: LastChange,
    pub(crate) vacuum: VacuumState,
    pub(crate) temp: TempSchema,
    /// Whether a statement of the open batch ran with `ignore_check_constraints`.
    pub(crate) ignored_checks: bool,
    /// Set if this is the connection of a workspace.
    pub(crate) private: Option<PrivateMode>,
}

impl Executor {
    pub(crate) fn open(
        path: &Path,
        role: ConnectionRole,
        foreign_keys: bool,
    ) -> Result<Self, Fault> {
        let mut conn = open::connect(path, role)?;
        let watch = StatementWatch::install(&mut conn)?;
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let capture = Arc::new(Mutex::new(Capture::new(Arc::clone(&watch), dir.to_owned())));
        let captured = Arc::clone(&capture);
        // A stray change is one made while capture is off, so it would not be replicated. This is
        // the last chance to reject one: a virtual table may flush its writes at commit.
        conn.commit_hook(Some(move || lock(&captured).stray().is_some())).map_err(fault)?;
        let authorizer = Authorizer::install(&mut conn).map_err(fault)?;
        let counters = Counters::install(&conn).map_err(fault)?;
        let observed = Arc::clone(&capture);
        let conn = ObservedConnection::new(conn, move |row| lock(&observed).on_row_change(row));
        let mut executor = Self {
            conn,
            statements: StatementCache::new(authorizer, Arc::clone(&watch)),
            counters,
            capture,
            watch,
            sequences: Arc::default(),
            foreign_keys,
            foreign_keys_override: None,
            has_virtual_tables: false,
            stale: true,
            schema_changed: false,
            statistics_changed: false,
            failed_with_changes: false,
            to_merge: Vec::new(),
            memory_limit: 0,
            last_change: LastChange::default(),
            vacuum: VacuumState::default(),
            temp: TempSchema::default(),
            ignored_checks: false,
            private: None,
        };
        executor.set_foreign_keys(foreign_keys).map_err(fault)?;
        Ok(executor)
    }

    /// Locks the capture. Do not hold the lock across SQLite calls that write; the hook takes it
    /// too.
    pub(crate) fn capture(&self) -> MutexGuard<'_, Capture> {
        lock(&self.capture)
    }

    pub(crate) fn set_capture_mode(&self, mode: CaptureMode) {
        self.capture().mode = mode;
    }

    /// Changes the database's foreign key setting. Unlike the pragma, this works inside a transaction.
    pub(crate) fn set_foreign_keys(&mut self, on: bool) -> rusqlite::Result<()> {
        self.configure_foreign_keys(on, self.foreign_keys_override)
    }

    /// Applies the current client's own foreign key setting, which is not replicated.
    pub(crate) fn override_foreign_keys(&mut self, on: Option<bool>) -> rusqlite::Result<()> {
        if on == self.foreign_keys_override {
            Ok(())
        } else {
            self.configure_foreign_keys(self.foreign_keys, on)
        }
    }

    pub(crate) fn enforces_foreign_keys(&self) -> bool {
        self.foreign_keys_override.unwrap_or(self.foreign_keys)
    }

    fn configure_foreign_keys(
        &mut self,
        database: bool,
        client: Option<bool>,
    ) -> rusqlite::Result<()> {
        let on = client.unwrap_or(database);
        self.conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, on)?;
        if self.enforces_foreign_keys() != on {
            // Cached statement properties depend on which cascades and triggers run.
            self.statements.clear(&self.conn);
        }
        (self.foreign_keys, self.foreign_keys_override) = (database, client);
        Ok(())
    }

    /// Runs an internal statement.
    pub(crate) fn run_internal(&self, sql: &str) -> rusqlite::Result<()> {
        open::run(&self.conn, sql)
    }

    /// Drops everything that was cached from the schema.
    pub(crate) fn forget_schema(&mut self) {
        self.statements.clear(&self.conn);
        self.capture().forget_tables();
        self.stale = true;
    }

    /// Makes other connections load the statistics that the open batch has changed. SQLite loads
    /// them only with the schema, and `ANALYZE` does not count as a schema change.
    pub(crate) fn publish_statistics(&self) -> rusqlite::Result<()> {
        if self.statistics_changed { self.conn.execute_batch(BUMP_VERSION) } else { Ok(()) }
    }

    /// Loads the committed statistics, because SQLite notices neither a direct write to them nor
    /// the rollback of an `ANALYZE`. Call between batches.
    pub(crate) fn reload_statistics(&mut self) -> rusqlite::Result<()> {
        if std::mem::take(&mut self.statistics_changed) {
            self.forget_schema();
            self.conn.execute_batch(RELOAD)?;
        }
        Ok(())
    }

    pub(crate) fn detect_virtual_tables(&mut self) -> rusqlite::Result<()> {
        let sql = "SELECT name FROM sqlite_schema WHERE rootpage = 0 AND type = 'table'";
        let name = |row: &rusqlite::Row<'_>| Ok(row.get(0).unwrap_or_default());
        let names: rusqlite::Result<Vec<String>> =
            self.conn.prepare(sql)?.query_map([], name)?.collect();
        let names = names?;
        self.has_virtual_tables = !names.is_empty();
        self.capture().virtual_tables = names;
        Ok(())
    }

    /// Reloads the cached schema flags, sequences and feed.
    pub(crate) fn refresh(&mut self) -> rusqlite::Result<()> {
        self.detect_virtual_tables()?;
        self.sequences = Arc::new(Sequences::read(&self.conn)?);
        self.load_feed()?;
        self.stale = false;
        Ok(())
    }
}
