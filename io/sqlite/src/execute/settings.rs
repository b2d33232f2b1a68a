//! Pragmas that change how one client's statements behave.
//!
//! The client keeps their values in its [`quorate_sql::ConnectionState`]. They are set on
//! a shared connection for the duration of one statement, so they never affect another client or
//! the engine's own statements.

use quorate_engine::Fault;
use quorate_sql::{Rows, Statement};
use rusqlite::Connection;

use super::executor::Executor;
use super::pragmas::{PragmaReply, parse_bool};
use crate::errors::{ExecError, fault};
use crate::ffi::{like, memory};
use crate::files::open::{FLUSH_RELEASE, FLUSH_SAVEPOINT};
use crate::replicate::capture::CaptureMode;

/// A per-client pragma. Clients store the discriminants, so new ones go at the end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Setting {
    QueryOnly,
    RecursiveTriggers,
    IgnoreCheckConstraints,
    CaseSensitiveLike,
    LegacyAlterTable,
    SecureDelete,
    ReverseUnorderedSelects,
    FullColumnNames,
    ShortColumnNames,
    ReadUncommitted,
    TrustedSchema,
}

/// Each setting with its name and default, in the order of the discriminants.
const SETTINGS: [(Setting, &str, u32); 11] = [
    (Setting::QueryOnly, "query_only", 0),
    (Setting::RecursiveTriggers, "recursive_triggers", 0),
    (Setting::IgnoreCheckConstraints, "ignore_check_constraints", 0),
    (Setting::CaseSensitiveLike, "case_sensitive_like", 0),
    (Setting::LegacyAlterTable, "legacy_alter_table", 0),
    (Setting::SecureDelete, "secure_delete", 0),
    (Setting::ReverseUnorderedSelects, "reverse_unordered_selects", 0),
    (Setting::FullColumnNames, "full_column_names", 0),
    (Setting::ShortColumnNames, "short_column_names", 1),
    (Setting::ReadUncommitted, "read_uncommitted", 0),
    (Setting::TrustedSchema, "trusted_schema", 1),
];

/// The value of `secure_delete = FAST`.
const FAST: u32 = 2;

impl Setting {
    /// The setting with this lower-case name.
    pub(crate) fn named(name: &str) -> Option<Self> {
        SETTINGS.iter().find(|(_, known, _)| *known == name).map(|(setting, ..)| *setting)
    }

    fn name(self) -> &'static str {
        SETTINGS[self as usize].1
    }

    fn default_value(self) -> u32 {
        SETTINGS[self as usize].2
    }

    /// Whether the value is only remembered. These two concern shared caches and functions with
    /// side effects, neither of which a copy has. An application's functions do obey `trusted_schema`.
    fn is_inert(self) -> bool {
        matches!(self, Self::ReadUncommitted | Self::TrustedSchema)
    }

    fn sql(self, value: u32) -> String {
        let value = if value == FAST { "FAST".to_owned() } else { value.to_string() };
        format!("PRAGMA {} = {value}", self.name())
    }
}

/// The values of all settings: two bits each, XORed with the default so that 0 means all defaults.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Settings(pub(crate) u32);

impl Settings {
    fn get(self, setting: Setting) -> u32 {
        ((self.0 >> (2 * setting as u32)) & 3) ^ setting.default_value()
    }

    pub(crate) fn is_on(self, setting: Setting) -> bool {
        self.get(setting) != 0
    }

    /// Runs the pragma for `setting`, which assigns `value` if given, and returns SQLite's reply.
    pub(crate) fn run_pragma(&mut self, setting: Setting, value: Option<&str>) -> Rows {
        if let Some(value) = value {
            let is_fast = setting == Setting::SecureDelete && value.eq_ignore_ascii_case("fast");
            let value = if is_fast { FAST } else { parse_bool(value).into() };
            let shift = 2 * setting as u32;
            self.0 = (self.0 & !(3 << shift)) | ((value ^ setting.default_value()) << shift);
        }
        match (setting, value) {
            (Setting::CaseSensitiveLike, _) => Rows::default(),
            (Setting::SecureDelete, _) | (_, None) => {
                PragmaReply::integer(setting.name(), self.get(setting).into()).to_rows()
            }
            (_, Some(_)) => Rows::default(),
        }
    }

    /// Whether SQLite behaves as it does by default.
    pub(crate) fn is_default(self) -> bool {
        self.0 == 0 || self.changed().next().is_none()
    }

    fn changed(self) -> impl Iterator<Item = Setting> {
        let all = SETTINGS.into_iter().map(|(setting, ..)| setting);
        all.filter(move |setting| {
            !setting.is_inert() && self.get(*setting) != setting.default_value()
        })
    }

    /// Changes `conn` from the defaults to these values.
    pub(crate) fn apply(self, conn: &Connection) -> Result<(), Fault> {
        self.changed().try_for_each(|setting| assign(conn, setting, self.get(setting)))
    }

    /// Changes `conn` from these values to the defaults.
    pub(crate) fn reset(self, conn: &Connection) -> Result<(), Fault> {
        self.changed().try_for_each(|setting| assign(conn, setting, setting.default_value()))
    }
}

fn assign(conn: &Connection, setting: Setting, value: u32) -> Result<(), Fault> {
    let assigned = match setting {
        Setting::CaseSensitiveLike => like::install(conn, value != 0),
        _ => conn.execute_batch(&setting.sql(value)),
    };
    assigned.map_err(fault)
}

impl Executor {
    /// Calls `run`, which executes `statement`, under the client's settings.
    pub(crate) fn with_settings(
        &mut self,
        statement: &Statement,
        run: impl FnOnce(&mut Self) -> Result<Rows, ExecError>,
    ) -> Result<Rows, ExecError> {
        use quorate_sql::StatementKind::{Ddl, ForeignKeys, Pragma, Query, Vacuum};
        let settings = self.counters.settings();
        if settings.is_default() {
            return run(self);
        }
        let kind = statement.kind();
        let may_write = !matches!(kind, Query | Pragma | ForeignKeys(_) | Vacuum);
        if may_write && settings.is_on(Setting::CaseSensitiveLike) {
            self.normalize_if_schema_uses_like(kind == Ddl)?;
        }
        self.ignored_checks |= settings.is_on(Setting::IgnoreCheckConstraints);
        let secure_delete = if may_write { settings.get(Setting::SecureDelete) } else { 0 };
        self.switch_settings(settings, Settings::apply)?;
        if secure_delete != 0 {
            self.capture().script(&Setting::SecureDelete.sql(secure_delete));
        }
        let result = run(self);
        self.switch_settings(settings, Settings::reset)?;
        if secure_delete != 0 {
            self.capture().script(&Setting::SecureDelete.sql(0));
        }
        result
    }

    /// Followers evaluate `LIKE` in generated columns and indexes with the default setting, so the
    /// owner must store the same results.
    fn normalize_if_schema_uses_like(&self, changes_schema: bool) -> Result<(), ExecError> {
        let query = "SELECT EXISTS (SELECT 1 FROM main.sqlite_schema
                                    WHERE type IN ('table', 'index') AND sql LIKE '%like%')";
        let uses_like = self.conn.query_row(query, [], |row| row.get::<_, bool>(0));
        if changes_schema || uses_like.map_err(|error| self.statements.map_error(&error))? {
            self.capture().require_normalizing();
        }
        Ok(())
    }

    fn switch_settings(
        &mut self,
        settings: Settings,
        switch: fn(Settings, &Connection) -> Result<(), Fault>,
    ) -> Result<(), ExecError> {
        self.statements.authorizer.set_enforcing(false);
        self.set_capture_mode(CaptureMode::All);
        let switched = self.watch.suspended(|| {
            memory::unlimited(|| {
                if settings.is_on(Setting::CaseSensitiveLike) && !self.conn.is_autocommit() {
                    // A savepoint makes R-Trees close their BLOB handles.
                    self.run_internal(FLUSH_SAVEPOINT).map_err(fault)?;
                    self.run_internal(FLUSH_RELEASE).map_err(fault)?;
                }
                switch(settings, &self.conn)
            })
        });
        self.statements.authorizer.set_enforcing(true);
        // Cached statement properties depend on which triggers run.
        self.statements.clear(&self.conn);
        Ok(switched?)
    }
}
