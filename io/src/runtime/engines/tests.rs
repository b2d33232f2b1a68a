//! Tests of the engine threads: recovery from panics, concurrent reads and WAL truncation.

use quorate_core::engine::{Effect, Outcome, Position, Statement};
use quorate_core::shard::RequestId;
use quorate_core::{Index, Term};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;
use crate::sqlite::PANIC_SQL;

const LOG: LogId = LogId(7);
const GENERATION: Generation = Generation(1);

struct Fixture {
    engines: Engines,
    answers: UnboundedReceiver<TaggedResponse>,
}

impl Fixture {
    fn call(&mut self, kind: EngineCallKind) -> EngineResponse {
        self.engines.call(LOG, EngineCall { epoch: 1, kind });
        self.answers.blocking_recv().expect("the engine responds").2
    }

    /// Executes and commits the statements in batches, as a shard does, and returns the outcome of
    /// each.
    fn run(&mut self, at: &mut u64, all: &[&str]) -> Vec<Outcome> {
        let mut outcomes: Vec<Outcome> = Vec::new();
        while outcomes.len() < all.len() {
            let one = |sql: &&str| Transaction { statements: vec![Statement::new(*sql)] };
            let batch = all[outcomes.len()..].iter().map(one).collect();
            let answer = self.call(EngineCallKind::Execute(batch, SqlLimits::default()));
            let EngineResponse::Executed(executed) = answer else { panic!("{answer:?}") };
            assert!(!executed.outcomes.is_empty(), "the batch made no progress");
            outcomes.extend(executed.outcomes);
            if !executed.effects.is_empty() {
                *at += 1;
                let position = Position { index: Index(*at), term: Term(1) };
                let committed = self.call(EngineCallKind::Commit(position, Vec::new()));
                assert_eq!(committed, EngineResponse::Committed);
            }
        }
        outcomes
    }
}

#[test]
fn engine_is_reopened_after_a_panic() {
    let dir = TempDir::new().unwrap();
    let (to, answers) = unbounded_channel();
    let mut fixture = Fixture { engines: Engines::new(dir.path(), to), answers };
    let opened = fixture.call(EngineCallKind::Open { generation: GENERATION, create: true });
    assert!(matches!(opened, EngineResponse::Opened(..)), "{opened:?}");
    let mut at = 0;
    assert!(fixture.run(&mut at, &["CREATE TABLE t(a)"])[0].is_ok());

    let outcomes = fixture.run(
        &mut at,
        &["INSERT INTO t VALUES(1)", PANIC_SQL, "INSERT INTO t VALUES(2)", PANIC_SQL],
    );
    let done: Vec<bool> = outcomes.iter().map(Result::is_ok).collect();
    assert_eq!(done, [true, false, true, false]);
    let error = outcomes[1].as_ref().unwrap_err();
    assert!(error.message.contains("panicked"), "{error}");

    let mut read = |sql: &str| {
        let transaction = Transaction { statements: vec![Statement::new(sql)] };
        match fixture.call(EngineCallKind::Query(RequestId(1), transaction)) {
            EngineResponse::Queried(_, result) => result,
            other => panic!("{other:?}"),
        }
    };
    assert!(matches!(read(PANIC_SQL), Err(Fault::Io(message)) if message.contains("panicked")));
    let (position, rows) = read("SELECT a FROM t").unwrap();
    assert_eq!((position.index.0, rows.unwrap()[0].rows.len()), (at, 2));
}

#[test]
fn slow_query_does_not_block_others() {
    let dir = TempDir::new().unwrap();
    let (to, answers) = unbounded_channel();
    let mut fixture = Fixture { engines: Engines::new(dir.path(), to), answers };
    fixture.call(EngineCallKind::Open { generation: GENERATION, create: true });
    let long = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 5000000)
        SELECT count(*) FROM n";
    for (id, sql) in [(1, long), (2, "SELECT 2"), (3, "SELECT 3")] {
        let transaction = Transaction { statements: vec![Statement::new(sql)] };
        fixture.engines.call(
            LOG,
            EngineCall { epoch: 1, kind: EngineCallKind::Query(RequestId(id), transaction) },
        );
    }
    let order: Vec<u64> = (0..3)
        .map(|_| match fixture.answers.blocking_recv() {
            Some((.., EngineResponse::Queried(RequestId(id), Ok((_, Ok(_)))))) => id,
            other => panic!("{other:?}"),
        })
        .collect();
    // The order of the two short queries is not deterministic.
    assert_eq!(order.last(), Some(&1), "{order:?}");
}

#[test]
fn queries_never_read_a_previous_generation() {
    let dir = TempDir::new().unwrap();
    let (to, mut answers) = unbounded_channel();
    let mut engines = Engines::new(dir.path(), to);
    let slow = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 200000)
                SELECT count(*) FROM n";
    let queries = 24;
    for epoch in 1..=3 {
        let open = EngineCallKind::Open { generation: Generation(epoch), create: true };
        engines.call(LOG, EngineCall { epoch, kind: open });
        // Each generation is at a different log index.
        let at = Position { index: Index(epoch), term: Term(1) };
        let entry = Effect { at, effects: Bytes::new() };
        engines
            .call(LOG, EngineCall { epoch, kind: EngineCallKind::Apply(vec![entry], Vec::new()) });
        while !matches!(answers.blocking_recv(), Some((_, of, EngineResponse::Applied)) if of == epoch)
        {
        }
        for id in 0..queries {
            let transaction = Transaction { statements: vec![Statement::new(slow)] };
            let kind = EngineCallKind::Query(RequestId(id), transaction);
            engines.call(LOG, EngineCall { epoch, kind });
        }
        // Half of the queries are still in flight when the next generation is opened.
        for _ in 0..queries / 2 {
            let Some((_, of, EngineResponse::Queried(_, result))) = answers.blocking_recv() else {
                panic!("expected a query response");
            };
            assert_eq!(result.unwrap().0.index.0, of);
        }
    }
}

#[test]
fn oversized_wal_is_truncated_between_queries() {
    let dir = TempDir::new().unwrap();
    let (to, answers) = unbounded_channel();
    let mut fixture = Fixture { engines: Engines::new(dir.path(), to), answers };
    fixture.call(EngineCallKind::Open { generation: GENERATION, create: true });
    let mut at = 0;
    let grow = "INSERT INTO t VALUES(randomblob(1000000))";
    fixture.run(&mut at, &["CREATE TABLE t(a)", grow, grow]);
    let wal = fixture.engines.files.copy(LOG, GENERATION).with_file_name("copy.sqlite-wal");
    let length = || wal.metadata().unwrap().len();
    assert!(length() > 2_000_000);

    let long = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 3000000)
        SELECT count(*), (SELECT count(*) FROM t) FROM n";
    let query = |fixture: &mut Fixture, id, sql: &str| {
        let transaction = Transaction { statements: vec![Statement::new(sql)] };
        let kind = EngineCallKind::Query(RequestId(id), transaction);
        fixture.engines.call(LOG, EngineCall { epoch: 1, kind });
    };
    query(&mut fixture, 1, long);
    query(&mut fixture, 2, long);
    std::thread::sleep(Duration::from_millis(30));
    fixture.engines.copies[&LOG].readers.wal_too_large().store(true, Ordering::Relaxed);
    for id in 3..6 {
        query(&mut fixture, id, "SELECT count(*) FROM t");
    }
    for _ in 1..6 {
        let answer = fixture.answers.blocking_recv();
        assert!(
            matches!(answer, Some((.., EngineResponse::Queried(_, Ok((_, Ok(_))))))),
            "{answer:?}"
        );
    }
    assert_eq!(length(), 0);
    assert!(fixture.run(&mut at, &[grow])[0].is_ok());
}

/// SQLite's full-text search reports corruption when it cannot prepare one of its internal
/// statements.
#[test]
fn false_corruption_report_fails_only_the_statement() {
    let dir = TempDir::new().unwrap();
    let (to, answers) = unbounded_channel();
    let mut fixture = Fixture { engines: Engines::new(dir.path(), to), answers };
    fixture.call(EngineCallKind::Open { generation: GENERATION, create: true });
    let mut at = 0;
    let made = fixture.run(
        &mut at,
        &[
            "CREATE VIRTUAL TABLE f USING fts5(x, y UNINDEXED, content='', contentless_unindexed=1)",
            "CREATE TABLE t(a)",
            "ALTER TABLE f RENAME TO g",
        ],
    );
    assert!(made.iter().all(Result::is_ok), "{made:?}");
    let write = "INSERT INTO g(rowid, x) VALUES(3, 'one')";
    let outcomes =
        fixture.run(&mut at, &["INSERT INTO t VALUES(1)", write, "INSERT INTO t VALUES(2)"]);
    assert!(outcomes[0].is_ok() && outcomes[2].is_ok(), "{outcomes:?}");
    let error = outcomes[1].as_ref().unwrap_err();
    assert!(error.message.contains("integrity check of the database has been started"), "{error}");

    let transaction = |sql: &str| Transaction { statements: vec![Statement::new(sql)] };
    let read = transaction("SELECT y FROM g WHERE g MATCH 'one' OR rowid = 3");
    let answer = fixture.call(EngineCallKind::Query(RequestId(1), read));
    assert!(matches!(answer, EngineResponse::Queried(_, Ok(_))), "{answer:?}");
    fixture.call(EngineCallKind::Begin(
        quorate_core::engine::WriteRights::Owner,
        Duration::from_secs(9),
    ));
    let EngineResponse::Stepped(stepped) = fixture.call(EngineCallKind::Step(transaction(write)))
    else {
        panic!("the copy was treated as corrupt")
    };
    assert!(stepped.lost && stepped.error.is_some(), "{stepped:?}");
    assert!(fixture.run(&mut at, &["INSERT INTO t VALUES(3)"])[0].is_ok());
}

#[test]
fn snapshots_are_released_when_the_wal_is_too_large() {
    let dir = TempDir::new().unwrap();
    let (to, answers) = unbounded_channel();
    let mut fixture = Fixture { engines: Engines::new(dir.path(), to), answers };
    fixture.call(EngineCallKind::Open { generation: GENERATION, create: true });
    let read_position = |fixture: &mut Fixture| {
        let transaction = Transaction { statements: vec![Statement::new("SELECT * FROM t")] };
        let key = quorate_core::snapshot_read::SnapshotKey(1);
        match fixture.call(EngineCallKind::QuerySnapshot(RequestId(1), key, transaction)) {
            EngineResponse::Queried(_, Ok((at, Ok(_)))) => at.index,
            other => panic!("{other:?}"),
        }
    };
    let mut at = 0;
    fixture.run(&mut at, &["CREATE TABLE t(a)"]);
    assert_eq!(read_position(&mut fixture), Index(1));
    fixture.run(&mut at, &["INSERT INTO t VALUES(1)"]);
    assert_eq!(read_position(&mut fixture), Index(1));
    fixture.engines.copies[&LOG].readers.wal_too_large().store(true, Ordering::SeqCst);
    assert_eq!(read_position(&mut fixture), Index(2));
    let wal = fixture.engines.files.copy(LOG, GENERATION).with_file_name("copy.sqlite-wal");
    assert_eq!(wal.metadata().unwrap().len(), 0);
}
