//! Tests of the SQLite engine on real files.

mod apply;
mod caretaker;
mod conformance;
mod describing;
mod effects;
mod faults;
mod functions;
mod generated;
mod interactive;
mod limits;
mod pinned;
mod readers;
mod recomputed;
mod refusals;
mod rows;
mod schema;
mod transactions;

use bytes::Bytes;
use quorate_core::engine::{
    Effect, Engine, ExecuteResult, HashScope, Outcome, Position, Reader, Rows, SqlError,
    SqlErrorKind, SqlLimits, Statement, Transaction, Value,
};
use quorate_core::{Index, Term};
use tempfile::TempDir;

use super::SqliteEngine;

/// A position in the first term.
fn at(index: u64) -> Position {
    Position { index: Index(index), term: Term(1) }
}

/// A transaction of statements without parameters.
fn transaction(statements: &[&str]) -> Transaction {
    Transaction { statements: statements.iter().map(|sql| Statement::new(*sql)).collect() }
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
        Self { dir, owner, follower, log: Vec::new(), limits: SqlLimits::default() }
    }

    /// Executes and commits a batch, and applies it to the follower.
    fn batch(&mut self, batch: &[Transaction]) -> Vec<Outcome> {
        let ExecuteResult { outcomes, effects } = self.owner.execute(batch, &self.limits).unwrap();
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
    fn outcome(&mut self, statements: &[&str]) -> Outcome {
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
        assert_eq!(
            self.owner.content_hash().unwrap(),
            before,
            "the failed transaction changed the content: {statements:?}"
        );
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
        let mut late = SqliteEngine::create(&self.dir.path().join("late.db")).unwrap();
        late.apply(&self.log, &[]).unwrap();
        assert_eq!(late.content_hash().unwrap(), self.owner.content_hash().unwrap());
        for copy in [&self.owner, &self.follower, &late] {
            assert_eq!(query(copy, "PRAGMA integrity_check"), [[text("ok")]]);
            assert_eq!(dump(copy), dump(&self.owner));
        }
    }
}

/// The schema and every column of every row, read without the engine's own code.
fn dump(copy: &SqliteEngine) -> Vec<String> {
    let conn = rusqlite::Connection::open(copy.path()).unwrap();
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
            let values: Vec<_> = (0..width).map(|column| row.get_ref(column).unwrap()).collect();
            lines.push(format!("{sql}: {values:?}"));
        }
    }
    lines.sort_unstable();
    lines
}

/// Runs a query on a new reader of the copy.
#[track_caller]
fn query(copy: &SqliteEngine, sql: &str) -> Vec<Vec<Value>> {
    let mut reader = copy.reader().unwrap();
    let (_, outcome) = reader.query(&transaction(&[sql]), &SqlLimits::default()).unwrap();
    outcome.unwrap_or_else(|error| panic!("{sql}: {error}")).remove(0).rows
}

#[track_caller]
fn assert_kind(error: &SqlError, kind: SqlErrorKind, expected: &str) {
    assert_eq!(error.kind, kind, "{error}");
    assert!(error.message.contains(expected), "{:?} does not contain {expected:?}", error.message);
}
