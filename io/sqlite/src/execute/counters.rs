//! `last_insert_rowid()`, `changes()` and `total_changes()` on a connection that clients share.
//!
//! SQLite's own counters mix the statements of all clients with the engine's bookkeeping. The three
//! functions are replaced by ones that start from the current client's [`ConnectionState`] and
//! count only the statements that run inside [`Counters::track`].

use std::ffi::CStr;
use std::sync::{Arc, Mutex, MutexGuard};

use quorate_sql::temp::WITHHELD;
use quorate_sql::{ConnectionState, Statement};
use rusqlite::Connection;

use super::application::ApplicationScope;
use super::settings::Settings;
use crate::ffi::counters::{NativeCounters, replace, set_last_insert_rowid};
use quorate_system::lock;

/// A read without a connection could only return 0, which the client might take for a real value.
const NO_CONNECTION: &CStr = c"last_insert_rowid(), changes() and total_changes() are not \
    available in a standalone query; call them in the transaction that writes, or use RETURNING";

/// Updates the metadata row `?1` times without changing its content.
const SET_NATIVE_CHANGES: &str = "
    WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT ?1)
    INSERT INTO _quorate_meta(id, format, foreign_keys)
    SELECT 1, 0, 0 FROM n WHERE true ON CONFLICT DO UPDATE SET format = format";

/// The counters of the client whose statements a connection is running.
#[derive(Clone, Default)]
pub(crate) struct Counters(Arc<Mutex<Shared>>);

#[derive(Clone, Default)]
struct Shared {
    /// The client's state before the running statement. If `None`, the functions fail.
    client: Option<ConnectionState>,
    /// SQLite's `total_changes` before the running statement.
    native_total: i64,
    /// Whether SQLite's `changes` equalled the client's before the running statement.
    changes_aligned: bool,
}

impl Shared {
    fn begin_statement(&mut self, conn: &Connection) {
        let Some(client) = &self.client else { return };
        set_last_insert_rowid(conn, client.last_insert_rowid);
        self.native_total = conn.total_changes().cast_signed();
        self.changes_aligned = conn.changes().cast_signed() == client.changes;
    }

    fn end_statement(&mut self, conn: &Connection, is_dml: bool) {
        let Some(client) = &mut self.client else { return };
        let added = conn.total_changes().cast_signed() - self.native_total;
        client.last_insert_rowid = conn.last_insert_rowid();
        client.total_changes = client.total_changes.saturating_add(added);
        if is_dml || added > 0 {
            client.changes = conn.changes().cast_signed();
        }
    }
}

impl Counters {
    /// Replaces the three functions on `conn`.
    pub(crate) fn install(conn: &Connection) -> rusqlite::Result<Self> {
        let counters = Self::default();
        let install = |name: &CStr, field: fn(ConnectionState) -> i64| {
            let counters = counters.clone();
            replace(conn, name, move |native| {
                counters.during_statement(native).map(field).ok_or(NO_CONNECTION)
            })
        };
        install(c"last_insert_rowid", |state| state.last_insert_rowid)?;
        install(c"changes", |state| state.changes)?;
        install(c"total_changes", |state| state.total_changes)?;
        Ok(counters)
    }

    /// Switches to another client.
    pub(crate) fn load(&self, client: Option<ConnectionState>) {
        self.shared().client = client;
    }

    /// The client's state after its last statement.
    pub(crate) fn current(&self) -> ConnectionState {
        self.shared().client.clone().unwrap_or_default()
    }

    /// The client's pragma settings.
    pub(crate) fn settings(&self) -> Settings {
        Settings(self.shared().client.as_ref().map_or(0, |client| client.settings))
    }

    /// Whether the client has [withheld](WITHHELD) its temporary objects.
    pub(super) fn withholds_temp(&self) -> bool {
        self.shared().client.as_ref().is_some_and(|client| client.temp == WITHHELD)
    }

    /// The scope in which the client's `statement` runs, if it needs one.
    pub(super) fn application(&self, statement: &Statement) -> Option<Box<ApplicationScope>> {
        ApplicationScope::of(self.shared().client.as_ref()?, statement)
    }

    pub(crate) fn set_settings(&self, Settings(settings): Settings) {
        self.load(Some(ConnectionState { settings, ..self.current() }));
    }

    /// Runs one client statement and counts its changes, even if it fails. `is_dml` is true for
    /// `INSERT`, `UPDATE` and `DELETE`, which reset `changes()` even when they match no row.
    pub(crate) fn track<T>(&self, conn: &Connection, is_dml: bool, run: impl FnOnce() -> T) -> T {
        self.shared().begin_statement(conn);
        let result = run();
        self.shared().end_statement(conn, is_dml);
        result
    }

    /// Makes SQLite's `changes` equal to the client's, in time proportional to that value.
    ///
    /// Needed only if a trigger calls `changes()`: SQLite updates the counter after each statement
    /// of a trigger and restores it afterwards, and has no API to observe that or to set it. The
    /// caller turns the authorizer and change capture off.
    pub(crate) fn align_changes(&self, conn: &Connection) -> rusqlite::Result<()> {
        let changes = self.current().changes.max(0);
        if conn.changes().cast_signed() != changes {
            conn.execute(SET_NATIVE_CHANGES, [changes])?;
        }
        Ok(())
    }

    fn during_statement(&self, native: NativeCounters) -> Option<ConnectionState> {
        let Shared { client, native_total, changes_aligned } = self.shared().clone();
        client.map(|client| ConnectionState {
            last_insert_rowid: native.last_insert_rowid,
            changes: if changes_aligned { native.changes } else { client.changes },
            total_changes: client.total_changes.saturating_add(native.total_changes - native_total),
            ..client
        })
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        lock(&self.0)
    }
}
