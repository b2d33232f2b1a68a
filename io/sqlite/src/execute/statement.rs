//! Compiles, caches, binds and runs single client statements.

use std::collections::HashMap;
use std::sync::Arc;

use quorate_engine::SqlLimits;
use quorate_sql::{Column, Rows, SqlError, SqlErrorKind, Statement, StatementKind, Value};
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;
use rusqlite::{CachedStatement, Connection, Error};

use super::application::{ApplicationScope, CacheKeys};
use super::authorizer::{Authorizer, StatementInfo};
use super::counters::Counters;
use super::describe::{describe, describe_write};
pub(crate) use super::results::ResultBudget;
use super::results::RowCollector;
use super::visible_schema;
use super::watch::StatementWatch;
use crate::errors::{ExecError, exec_error, refusal, take_refusal};
use crate::feed;
use crate::ffi::memory;
use crate::files::open::{CACHED_MAX, INTERNAL_STATEMENTS};
use crate::replicate::alter_column::AlterColumn;
use crate::spool::Spooler;
use quorate_sql::lexer;

/// SQLite's own limit on the length of a value.
pub(super) const LENGTH_MAX: u64 = 1_000_000_000;
/// Larger statements are evicted from the cache, since 256 of them would use too much memory.
const CACHED_SQL_BYTES_MAX: usize = 64 * 1024;
/// The length limit in bytes is at least this, however small the memory limit is.
const LENGTH_MIN: u64 = 1 << 20;

/// A token of one byte takes 40 in a list.
const TOKENS_MAX: usize = 1_000_000;

/// A connection's statement cache, with the properties of each statement.
pub(crate) struct StatementCache {
    pub(crate) authorizer: Authorizer,
    pub(crate) watch: Arc<StatementWatch>,
    /// Covers at least every client statement in the connection's cache.
    infos: HashMap<Box<str>, Arc<StatementInfo>>,
    /// The cache holds an oversized statement and must be flushed.
    oversized: bool,
    /// Takes the rows that do not fit in a reply. Without it, they are an error.
    pub(crate) spooler: Option<Spooler>,
    /// The additions of the application whose statement is running.
    pub(super) application: Option<Box<ApplicationScope>>,
    keys: CacheKeys,
}

impl StatementCache {
    pub(crate) fn new(authorizer: Authorizer, watch: Arc<StatementWatch>) -> Self {
        Self {
            authorizer,
            watch,
            infos: HashMap::new(),
            oversized: false,
            spooler: None,
            application: None,
            keys: CacheKeys::default(),
        }
    }

    /// Calls `work`, which compiles or runs the current client's statement.
    pub(super) fn as_client<T>(
        &self,
        conn: &Connection,
        work: impl FnOnce() -> Result<T, ExecError>,
    ) -> Result<T, ExecError> {
        match &self.application {
            Some(scope) => scope.run(conn, work),
            None => work(),
        }
    }

    fn prepare_cached<'c>(
        &self,
        conn: &'c Connection,
        key: &str,
    ) -> Result<CachedStatement<'c>, ExecError> {
        self.authorizer.reset();
        self.as_client(conn, || conn.prepare_cached(key).map_err(|error| self.map_error(&error)))
    }

    /// Flushes the cache, for example after a schema change.
    pub(crate) fn clear(&mut self, conn: &Connection) {
        self.infos.clear();
        self.oversized = false;
        conn.flush_prepared_statement_cache();
    }

    /// The total size of the cached SQL text.
    #[cfg(test)]
    pub(crate) fn cached_sql_bytes(&self) -> usize {
        self.infos.keys().map(|sql| sql.len()).sum()
    }

    /// Compiles a client statement under the authorizer, or takes it from the cache.
    pub(crate) fn prepare<'c>(
        &mut self,
        conn: &'c Connection,
        sql: &str,
        limits: &SqlLimits,
    ) -> Result<(CachedStatement<'c>, Arc<StatementInfo>), ExecError> {
        check_token_count(sql)?;
        let filtered = visible_schema::rewrite(sql);
        if let Some(scope) =
            self.application.as_ref().filter(|it| filtered.is_some() && it.authorized().is_some())
        {
            // The application's authorizer has seen the actions of the original.
            self.describe(conn, sql, limits)?;
            scope.set_authorized();
        }
        // If the rewritten statement is invalid, the original gives the error that SQLite would.
        match filtered.map(|filtered| self.prepare_verbatim(conn, &filtered, limits)) {
            Some(Ok(prepared)) => Ok(prepared),
            _ => self.prepare_verbatim(conn, sql, limits),
        }
    }

    fn prepare_verbatim<'c>(
        &mut self,
        conn: &'c Connection,
        sql: &str,
        limits: &SqlLimits,
    ) -> Result<(CachedStatement<'c>, Arc<StatementInfo>), ExecError> {
        // rusqlite trims its cache keys, and `infos` must use the same key.
        let tagged = self.application.as_ref().map(|scope| self.keys.key(scope, sql.trim()));
        let sql = tagged.as_deref().unwrap_or(sql).trim();
        if let Some(info) = self.infos.get(sql) {
            let statement = self.prepare_cached(conn, sql)?;
            if statement.is_explain() == 0 {
                return Ok((statement, Arc::clone(info)));
            }
            // SQLite checks the schema version when a statement runs, which EXPLAIN never does.
            statement.discard();
        }
        check_sql(sql, limits)?;
        let is_internal = INTERNAL_STATEMENTS.contains(&sql) || feed::STATEMENTS.contains(&sql);
        if self.infos.len() >= CACHED_MAX || self.oversized || is_internal {
            self.clear(conn);
        }
        let (mut statement, mut info) = self.compile(conn, sql)?;
        if info == StatementInfo::default() && !statement.readonly() && statement.is_explain() == 0
        {
            // The authorizer saw nothing, so the statement may have come from the cache. Recompile
            // it.
            drop(statement);
            self.clear(conn);
            (statement, info) = self.compile(conn, sql)?;
            if info == StatementInfo::default() {
                // For example, DROP … IF EXISTS of a missing object. Treat it as DDL, so that any
                // schema change is still detected.
                info.changes_schema = true;
            }
        }
        let info = Arc::new(info);
        self.oversized = sql.len() > CACHED_SQL_BYTES_MAX;
        self.infos.insert(sql.into(), Arc::clone(&info));
        Ok((statement, info))
    }

    fn compile<'c>(
        &self,
        conn: &'c Connection,
        sql: &str,
    ) -> Result<(CachedStatement<'c>, StatementInfo), ExecError> {
        let statement = self.prepare_cached(conn, sql)?;
        let info = refine_info(&statement, self.authorizer.info(), sql);
        Ok((statement, info))
    }

    /// Describes a statement without running it. Bypasses the cache, since a cached statement
    /// reflects the schema as of its last run.
    pub(crate) fn describe(
        &self,
        conn: &Connection,
        sql: &str,
        limits: &SqlLimits,
    ) -> Result<Rows, ExecError> {
        check_token_count(sql)?;
        check_sql(sql, limits)?;
        if AlterColumn::parse(sql).is_some() {
            return Ok(describe_write());
        }
        self.authorizer.reset();
        let statement =
            self.as_client(conn, || conn.prepare(sql).map_err(|error| self.map_error(&error)))?;
        let info = refine_info(&statement, self.authorizer.info(), sql);
        let actions = self.application.as_ref().map(|scope| scope.take_actions());
        Ok(describe(&statement, &info, actions.unwrap_or_default()))
    }

    /// Converts a SQLite error, substituting the reason if the authorizer or a limit caused it.
    pub(crate) fn map_error(&self, error: &Error) -> ExecError {
        let mut mapped = exec_error(error);
        let ExecError::Sql(failure) = &mut mapped else { return mapped };
        if let Some(reason) = self.authorizer.take_denial() {
            failure.kind = SqlErrorKind::Unsupported;
            (failure.message, failure.near) = (reason, None);
        } else if failure.kind == SqlErrorKind::Timeout {
            if let Some(error) = self.watch.size_error() {
                *failure = error;
            } else {
                failure.message =
                    "the transaction timed out: it ran longer than its time limit".into();
            }
        } else if matches!(error, Error::MultipleStatement) {
            failure.message = MULTIPLE_STATEMENTS.into();
        } else if matches!(error, Error::Empty) {
            failure.message = "the text contains no SQL statement".into();
        }
        mapped
    }

    /// Fails if the statement that has just run may have needed the temporary objects that its client
    /// has withheld. The client then sends it again with them.
    pub(super) fn check_withheld(&self, counters: &Counters) -> Result<(), ExecError> {
        if self.authorizer.saw_listing() && counters.withholds_temp() {
            let message = "the statement needs the connection's temporary objects";
            return Err(refusal(SqlErrorKind::Statement, message));
        }
        Ok(())
    }

    /// Runs a statement to completion and collects its rows.
    pub(crate) fn run(
        &self,
        conn: &Connection,
        statement: &mut CachedStatement<'_>,
        budget: &mut ResultBudget,
    ) -> Result<Rows, ExecError> {
        self.as_client(conn, || self.collect_rows(statement, budget))
    }

    fn collect_rows(
        &self,
        statement: &mut CachedStatement<'_>,
        budget: &mut ResultBudget,
    ) -> Result<Rows, ExecError> {
        crate::tenant::await_start().map_err(ExecError::Sql)?;
        // Read the columns after the first step, which recompiles the statement if the schema
        // changed.
        let mut header = None;
        let mut rows = RowCollector::new(budget, self.spooler.as_ref());
        let scope = self.application.as_deref();
        let is_query = statement.readonly();
        let mut seen = scope.and_then(ApplicationScope::rows_seen).unwrap_or(0);
        let mut missing = None;
        let mut cursor = statement.raw_query();
        loop {
            let row = match cursor.next() {
                Ok(Some(row)) => row,
                Ok(None) => break,
                Err(error) => {
                    let has_rows = is_query && header.is_some();
                    let pause = if has_rows { scope.and_then(|it| it.take_pause()) } else { None };
                    missing = Some(Box::new(pause.ok_or_else(|| self.map_error(&error))?));
                    break;
                }
            };
            if seen > 0 || scope.is_some_and(ApplicationScope::has_placeholders) {
                seen = seen.saturating_sub(1);
                continue;
            }
            let width = header.get_or_insert_with(|| columns(row.as_ref())).len();
            rows.begin_row(width);
            for index in 0..width {
                // SQLite may copy a text to NUL-terminate it. If that allocation failed, rusqlite
                // would panic.
                let value = memory::unlimited(|| row.get_ref(index));
                rows.push(value.map_err(|error| self.map_error(&error))?)?;
            }
        }
        drop(cursor);
        // Some functions return NULL instead of reporting that they were refused memory.
        take_refusal().map_or(Ok(()), |refusal| Err(ExecError::Sql(refusal)))?;
        let columns = header.unwrap_or_else(|| columns(statement));
        Ok(Rows { missing, ..rows.finish(columns)? })
    }
}

/// Removes from `info` what the authorizer saw only because a virtual table accessed its shadow
/// tables, or because the statement is an EXPLAIN.
fn refine_info(
    statement: &rusqlite::Statement<'_>,
    mut info: StatementInfo,
    sql: &str,
) -> StatementInfo {
    let begins = |word: &str| quorate_sql::lexer::first_word(sql).eq_ignore_ascii_case(word);
    if !begins("pragma") {
        info.pragma = None;
        info.pragma_reply = None;
        info.setting = None;
    }
    // Connecting to a virtual table may compile inserts into its shadow tables.
    let inserts = begins("insert") || begins("replace") || begins("with");
    info.adds_rows = inserts && info.inserts_directly || info.created.is_some() && info.selects;
    let is_pragma = info.pragma.is_some() || info.pragma_reply.is_some() || info.setting.is_some();
    if statement.is_explain() != 0 || (statement.readonly() && !is_pragma) {
        return StatementInfo { reads_storage: info.reads_storage, ..StatementInfo::default() };
    }
    info
}

/// The length limit of values, rows and SQL text, which follows from the memory limit.
fn length_limit(limits: &SqlLimits) -> usize {
    usize::try_from(limits.memory_bytes.clamp(LENGTH_MIN, LENGTH_MAX)).unwrap_or(usize::MAX)
}

/// Sets the connection's length limit for values and rows.
pub(crate) fn set_length_limit(conn: &Connection, limits: &SqlLimits) -> rusqlite::Result<()> {
    let longest = length_limit(limits);
    conn.set_limit(Limit::SQLITE_LIMIT_LENGTH, i32::try_from(longest).unwrap_or(i32::MAX))?;
    Ok(())
}

/// Binds a statement's parameters.
pub(crate) fn bind(
    prepared: &mut CachedStatement<'_>,
    statement: &Statement,
    limits: &SqlLimits,
) -> Result<(), ExecError> {
    let count = prepared.parameter_count();
    if statement.args.len() > count {
        return Err(refusal(
            SqlErrorKind::Statement,
            format!("{} values were given for {count} parameters", statement.args.len()),
        ));
    }
    let mut used = 0;
    for number in 1..=count {
        let name = prepared.parameter_name(number).map(str::to_owned);
        let named = name.as_deref().and_then(|name| by_name(&statement.named, name));
        used += usize::from(named.is_some());
        let name = || name.clone().unwrap_or_else(|| format!("?{number}"));
        let Some(value) = named.map(|(_, value)| value).or(statement.args.get(number - 1)) else {
            let message = format!("no value was given for parameter {}", name());
            return Err(refusal(SqlErrorKind::Statement, message));
        };
        let value = borrowed(value);
        let length = value.as_bytes().map_or(0, <[u8]>::len);
        let limit = length_limit(limits);
        if length > limit {
            let name = name();
            let message =
                format!("the value of parameter {name} has {length} bytes; the limit is {limit}");
            return Err(refusal(SqlErrorKind::TooLarge, message));
        }
        let bound = prepared.raw_bind_parameter(number, value);
        bound.map_err(|error| exec_error(&error))?;
    }
    if used < statement.named.len() {
        check_names(prepared, &statement.named)?;
    }
    Ok(())
}

fn by_name<'n>(named: &'n [(String, Value)], name: &str) -> Option<&'n (String, Value)> {
    named.iter().find(|(key, _)| key == name || name.get(1..) == Some(key.as_str()))
}

fn check_names(prepared: &CachedStatement<'_>, named: &[(String, Value)]) -> Result<(), ExecError> {
    let count = prepared.parameter_count();
    for (key, _) in named {
        let known = (1..=count)
            .filter_map(|number| prepared.parameter_name(number))
            .any(|name| name == key || name.get(1..) == Some(key.as_str()));
        if !known {
            return Err(refusal(
                SqlErrorKind::Statement,
                format!("the statement has no parameter {key}"),
            ));
        }
    }
    Ok(())
}

pub(crate) fn borrowed(value: &Value) -> ValueRef<'_> {
    match value {
        Value::Null => ValueRef::Null,
        Value::Integer(integer) => ValueRef::Integer(*integer),
        Value::Real(real) => ValueRef::Real(*real),
        Value::Text(text) => ValueRef::Text(text.as_bytes()),
        Value::RawText(text) => ValueRef::Text(text),
        Value::Blob(blob) => ValueRef::Blob(blob),
    }
}

fn columns(statement: &rusqlite::Statement<'_>) -> Vec<Column> {
    statement
        .columns()
        .map(|column| Column {
            name: visible_schema::original_name(column.name()),
            decltype: column.decl_type().map(str::to_owned),
        })
        .collect()
}

/// Refuses a statement of which the engine would list more tokens than [`TOKENS_MAX`]. It lists none
/// of a query or a row change, unless that reads the schema.
pub(crate) fn check_token_count(sql: &str) -> Result<(), ExecError> {
    use StatementKind::{Dml, Query, With};
    let is_listed = || {
        !matches!(StatementKind::of(sql), Query | With | Dml)
            || visible_schema::may_read_listing(sql)
    };
    if sql.len() > TOKENS_MAX && is_listed() && lexer::Tokens(sql).nth(TOKENS_MAX).is_some() {
        let message = format!(
            "the statement has more than {TOKENS_MAX} tokens, which is the limit for one that \
             changes or reads the schema"
        );
        return Err(refusal(SqlErrorKind::TooLarge, message));
    }
    Ok(())
}

/// Checks a statement's text before it is compiled.
fn check_sql(sql: &str, limits: &SqlLimits) -> Result<(), ExecError> {
    #[cfg(feature = "testing")]
    crate::testing::panic_if_requested(sql);
    if sql.len() > length_limit(limits) {
        let (length, limit) = (sql.len(), length_limit(limits));
        let advice = "Pass large values as parameters";
        let message = format!("the statement has {length} bytes; the limit is {limit}. {advice}");
        return Err(refusal(SqlErrorKind::TooLarge, message));
    }
    if sql.contains('\0') {
        return Err(refusal(SqlErrorKind::Statement, "the SQL contains a NUL character"));
    }
    if lexer::Script(sql).nth(1).is_some() {
        // Compiling would recurse once per statement, and one text can hold many thousands.
        return Err(refusal(SqlErrorKind::Statement, MULTIPLE_STATEMENTS));
    }
    let first = lexer::first_word(sql);
    // SQLite would call the authorizer, which refuses BEGIN, before it finds the syntax error.
    if first.eq_ignore_ascii_case("begin") && StatementKind::of(sql) == StatementKind::Other {
        let message = "syntax error: the modes of BEGIN are DEFERRED, IMMEDIATE, EXCLUSIVE, \
                       CONCURRENT and READONLY";
        let (kind, code) = (SqlErrorKind::Statement, rusqlite::ffi::SQLITE_ERROR);
        let error = SqlError::new(kind, code, message);
        return Err(ExecError::Sql(error));
    }
    // SQLite does not call the authorizer for VACUUM.
    if first.eq_ignore_ascii_case("vacuum") && lexer::Tokens(sql).any(|token| token.is("into")) {
        let message = "VACUUM INTO is not supported because it would write a file on the server; \
                       use `quorate backup`";
        return Err(refusal(SqlErrorKind::Unsupported, message));
    }
    Ok(())
}

const MULTIPLE_STATEMENTS: &str = "the text contains more than one statement; send one at a time";
