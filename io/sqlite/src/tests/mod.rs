//! Tests of the SQLite engine on real files.

mod alter_column;
mod application;
mod apply;
mod brief;
mod caretaker;
mod checksums;
mod conformance;
mod connection;
mod dependencies;
mod describing;
mod django;
mod effects;
mod extensions;
mod faults;
mod feed;
mod footprint;
mod fts4;
mod functions;
mod generated;
mod interactive;
mod isolation;
mod journals;
mod large;
mod lexer;
mod limits;
#[cfg(target_os = "linux")]
mod local;
mod lost_writes;
mod memory_guard;
mod nesting;
mod outlines;
mod pinned;
mod pragmas;
mod quota;
mod readers;
mod rebuilds;
mod recomputed;
mod refusals;
mod rows;
mod schema;
mod series;
mod transactions;
mod unchanged_since;
mod vacuum;
mod vector_index;
mod visible_schema;
mod wal_limit;
mod workspaces;

use bytes::Bytes;
use quorate_engine::{Effect, Engine, ExecuteResult, Fault, Pace, Reader, SqlLimits, Work};
use quorate_sql::SqlErrorKind::{Constraint, Memory, Timeout, TooLarge, Unsupported};
use quorate_sql::{Outcome, Position, Rows, SqlError, SqlErrorKind, Statement, Value};
use tempfile::TempDir;

use super::files::open::with_suffix;
use super::{SqliteEngine, SqliteReader};
use crate::testing::{at, open_checksumming, open_plain, transaction};

const ENDLESS: &str =
    "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";

/// The result of each statement of a transaction, or the error of the one that failed.
type SqlResult = Result<Vec<Rows>, SqlError>;

/// The default limits, with more time if SQLite checks its assertions.
fn default_limits() -> SqlLimits {
    let (limits, slowdown) =
        (SqlLimits::default(), if cfg!(feature = "sqlite-debug") { 20 } else { 1 });
    SqlLimits { time_ms: limits.time_ms * slowdown, ..limits }
}

/// The CPU time of this thread, on which the engine runs. Other load does not increase it.
fn cpu_time() -> std::time::Duration {
    let time = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
    time.try_into().unwrap()
}

fn int(value: i64) -> Value {
    Value::Integer(value)
}

fn text(value: &str) -> Value {
    Value::Text(value.to_owned())
}

/// An owner that executes and a follower that applies each entry. A third copy applies the whole
/// log at the end.
struct Copies {
    dir: TempDir,
    owner: SqliteEngine,
    follower: SqliteEngine,
    log: Vec<Effect>,
    limits: SqlLimits,
}

impl Copies {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let owner = SqliteEngine::create(&dir.path().join("owner.db")).unwrap();
        let follower = SqliteEngine::create(&dir.path().join("follower.db")).unwrap();
        Self { dir, owner, follower, log: Vec::new(), limits: default_limits() }
    }

    /// Creates the copies and runs a first transaction.
    #[track_caller]
    fn with(statements: &[&str]) -> Self {
        let mut copies = Self::new();
        copies.run(statements);
        copies
    }

    /// Creates the owner and the follower from a plain SQLite file that `script` has filled.
    #[track_caller]
    fn restored(script: &str) -> Self {
        let dir = TempDir::new().unwrap();
        let paths = ["owner.db", "follower.db"].map(|name| dir.path().join(name));
        let conn = open_plain(&paths[0]);
        super::execute::extensions::install(&conn).unwrap();
        conn.execute_batch(script).unwrap();
        drop(conn);
        super::adopt(&paths[0], true).unwrap();
        std::fs::copy(&paths[0], &paths[1]).unwrap();
        let [owner, follower] = paths.map(|path| SqliteEngine::open(&path).unwrap());
        Self { dir, owner, follower, log: Vec::new(), limits: default_limits() }
    }

    /// Executes a transaction on the owner without committing it.
    fn execute(&mut self, statements: &[&str]) -> ExecuteResult {
        self.owner.execute(&[transaction(statements)], &self.limits).unwrap()
    }

    /// Like [`Self::refused`], and checks the error's kind and message.
    #[track_caller]
    fn rejects(&mut self, statements: &[&str], kind: SqlErrorKind, expected: &str) {
        assert_kind(&self.refused(statements), kind, expected);
    }

    /// Executes and commits a batch, and applies it to the follower.
    fn batch(&mut self, batch: &[Work]) -> Vec<SqlResult> {
        self.batch_outcomes(batch).into_iter().map(|outcome| outcome.result).collect()
    }

    /// Like [`Self::batch`], with the changes to each connection's state.
    fn batch_outcomes(&mut self, batch: &[Work]) -> Vec<Outcome> {
        let ExecuteResult { outcomes, effects, .. } =
            self.owner.execute(batch, &self.limits).unwrap();
        self.replicate(effects);
        outcomes
    }

    /// Commits the owner's open transaction and applies it to the follower, if it has effects.
    fn replicate(&mut self, effects: Bytes) {
        if effects.is_empty() {
            return;
        }
        let at = at(self.log.len() as u64 + 1);
        self.owner.commit(at, &[]).unwrap();
        let effect = Effect { at, effects };
        self.follower.apply(std::slice::from_ref(&effect), &[]).unwrap();
        self.log.push(effect);
    }

    /// Runs one transaction as one entry.
    fn outcome(&mut self, statements: &[&str]) -> SqlResult {
        let mut outcomes = self.batch(&[transaction(statements)]);
        assert_eq!(outcomes.len(), 1);
        outcomes.remove(0)
    }

    /// Runs a transaction that must succeed, and checks that both copies are equal.
    #[track_caller]
    fn run(&mut self, statements: &[&str]) -> Vec<Rows> {
        let rows =
            self.outcome(statements).unwrap_or_else(|error| panic!("{statements:?}: {error}"));
        self.assert_same();
        rows
    }

    /// Runs a transaction that must fail without changing anything.
    #[track_caller]
    fn refused(&mut self, statements: &[&str]) -> SqlError {
        let before = self.owner.content_hash().unwrap();
        let error = self.outcome(statements).expect_err("the transaction should fail");
        let after = self.owner.content_hash().unwrap();
        assert_eq!(after, before, "the failed transaction changed the content: {statements:?}");
        error
    }

    #[track_caller]
    fn assert_same(&mut self) {
        assert_eq!(self.owner.content_hash().unwrap(), self.follower.content_hash().unwrap());
    }

    /// Swaps the roles of owner and follower.
    fn swap(&mut self) {
        std::mem::swap(&mut self.owner, &mut self.follower);
    }

    /// Replays the whole log into a third copy, and checks that all three are equal and intact.
    #[track_caller]
    fn finish(mut self) {
        self.assert_same();
        let mut replayed = SqliteEngine::create(&self.dir.path().join("late.db")).unwrap();
        replayed.apply(&self.log, &[]).unwrap();
        assert_eq!(replayed.content_hash().unwrap(), self.owner.content_hash().unwrap());
        for copy in [&self.owner, &self.follower, &replayed] {
            assert_eq!(query(copy, "PRAGMA integrity_check"), [[text("ok")]]);
            assert_eq!(dump(copy), dump(&self.owner));
            copy.view().unwrap().scrub().unwrap();
        }
    }
}

/// The schema and every column of every row, read without the engine's own code.
fn dump(copy: &SqliteEngine) -> Vec<String> {
    let conn = open_plain(copy.path());
    super::execute::extensions::install(&conn).unwrap();
    let mut tables = conn
        .prepare(
            "SELECT format('SELECT %s* FROM \"%w\" NOT INDEXED', iif(wr, '', '_rowid_, '), name)
             FROM pragma_table_list WHERE schema = 'main' AND type IN ('table', 'shadow')
               AND name <> 'sqlite_schema'
             UNION SELECT 'SELECT type, name, tbl_name, sql FROM sqlite_schema'",
        )
        .unwrap();
    let mut lines = Vec::new();
    for sql in tables.query_map([], |row| row.get::<_, String>(0)).unwrap() {
        let sql = sql.unwrap();
        let mut statement = conn.prepare(&sql).unwrap();
        let width = statement.column_count();
        let mut rows = statement.raw_query();
        while let Some(row) = rows.next().unwrap() {
            let values: Vec<_> = (0..width).map(|at| dumped(row.get_ref(at).unwrap())).collect();
            lines.push(format!("{sql}: {values:?}"));
        }
    }
    lines.sort_unstable();
    lines
}

/// A value for [`dump`]. A long text or blob is hashed, because formatting its bytes is slow.
fn dumped(value: rusqlite::types::ValueRef<'_>) -> String {
    match value.as_bytes() {
        Ok(bytes) if bytes.len() > 64 => format!("{} {}", value.data_type(), blake3::hash(bytes)),
        _ => format!("{value:?}"),
    }
}

/// The result of a query on a plain SQLite connection.
fn plain_rows(conn: &rusqlite::Connection, sql: &str) -> Rows {
    use rusqlite::types::Value as Plain;
    let mut statement = conn.prepare(sql).unwrap();
    let column = |column: rusqlite::Column<'_>| quorate_sql::Column {
        name: column.name().to_owned(),
        decltype: column.decl_type().map(str::to_owned),
    };
    let columns: Vec<_> = statement.columns().map(column).collect();
    let value = |row: &rusqlite::Row<'_>, at: usize| match row.get(at).unwrap() {
        Plain::Null => Value::Null,
        Plain::Integer(number) => Value::Integer(number),
        Plain::Real(number) => Value::Real(number),
        Plain::Text(text) => Value::Text(text),
        Plain::Blob(bytes) => Value::Blob(bytes),
    };
    let rows = statement.query_map([], |r| Ok((0..columns.len()).map(|at| value(r, at)).collect()));
    let rows = rows.unwrap().map(Result::unwrap).collect();
    Rows { columns, rows, ..Rows::default() }
}

/// Replaces an engine with a new one on the same file.
fn reopen(copy: &mut SqliteEngine) {
    *copy = SqliteEngine::open(copy.path()).unwrap();
}

/// Runs a transaction on a new reader of the copy.
fn read(copy: &SqliteEngine, statements: &[&str]) -> SqlResult {
    read_request(copy, &transaction(statements))
}

fn read_request(copy: &SqliteEngine, request: &Work) -> SqlResult {
    copy.reader().unwrap().query(request, &default_limits()).unwrap().1.result
}

/// Describes a statement on a new reader of the copy.
fn describe(copy: &SqliteEngine, sql: &str) -> Result<Rows, SqlError> {
    Ok(read_request(copy, &Work::new(vec![Statement::described(sql)]))?.remove(0))
}

/// The rows of a query that must succeed.
#[track_caller]
fn query(copy: &SqliteEngine, sql: &str) -> Vec<Vec<Value>> {
    read(copy, &[sql]).unwrap_or_else(|error| panic!("{sql}: {error}")).remove(0).rows
}

#[track_caller]
fn assert_kind(error: &SqlError, kind: SqlErrorKind, expected: &str) {
    assert_eq!(error.kind, kind, "{error}");
    assert!(error.message.contains(expected), "{:?} does not contain {expected:?}", error.message);
}
