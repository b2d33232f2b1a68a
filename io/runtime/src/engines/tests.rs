//! Tests of the engine threads: recovery from panics, concurrent reads and WAL truncation.

mod workspaces;

use bytes::Bytes;
use quorate_node::engine::{Effect, Fault, SqlLimits};
use quorate_node::shard::RequestId;
use quorate_node::sql::{Outcome, Rows, SqlError};
use tempfile::TempDir;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use super::*;
use quorate_sqlite::testing::panicking_statement;
use quorate_sqlite::testing::{at, transaction};

const LOG: LogId = LogId(7);
const GENERATION: Generation = Generation(1);

struct Fixture {
    engines: Engines,
    responses: UnboundedReceiver<TaggedResponse>,
    /// The index of the last committed entry.
    index: u64,
    _dir: TempDir,
}

impl Fixture {
    /// Creates and opens a copy.
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let (engines, responses) = start(&dir);
        let mut fixture = Self { engines, responses, index: 0, _dir: dir };
        let opened = fixture.call(EngineCallKind::Open { generation: GENERATION, create: true });
        assert!(matches!(opened, EngineResponse::Opened(..)), "{opened:?}");
        fixture
    }

    fn call(&mut self, kind: EngineCallKind) -> EngineResponse {
        send(&mut self.engines, EngineCall { epoch: 1, kind });
        self.responses.blocking_recv().expect("the engine responds").2
    }

    fn path(&self) -> std::path::PathBuf {
        self.engines.files.copy(LOG, GENERATION)
    }

    /// Lets the copy's idle timeout pass. Returns whether its files were closed.
    fn suspend(&mut self) -> bool {
        let engine = Arc::clone(&self.engines.copies[&LOG].engine);
        while lock(&engine.queue).is_scheduled {
            std::thread::yield_now();
        }
        let jobs = self.engines.suspend_idle(Instant::now() + IDLE_TIMEOUT);
        jobs.iter().for_each(|_| engine.drain_writes());
        engine.is_suspended.load(Ordering::SeqCst)
    }

    /// Sends a query without waiting for its response.
    fn send_query(&mut self, id: u64, sql: &str) {
        send(&mut self.engines, EngineCall { epoch: 1, kind: query(id, sql) });
    }

    /// Executes and commits the statements in batches, as a shard does, and returns the outcome of
    /// each.
    fn run(&mut self, sqls: &[&str]) -> Vec<Result<Vec<Rows>, SqlError>> {
        let mut outcomes = Vec::new();
        while outcomes.len() < sqls.len() {
            let batch = sqls[outcomes.len()..].iter().map(|sql| transaction(&[sql])).collect();
            let response = self.call(EngineCallKind::Execute(batch, SqlLimits::default()));
            let EngineResponse::Executed(executed) = response else { panic!("{response:?}") };
            assert!(!executed.outcomes.is_empty(), "the batch made no progress");
            outcomes.extend(executed.outcomes.into_iter().map(|outcome| outcome.result));
            if !executed.effects.is_empty() {
                self.index += 1;
                let committed = self.call(EngineCallKind::Commit(at(self.index), Vec::new()));
                assert_eq!(committed, EngineResponse::Committed);
            }
        }
        outcomes
    }
}

fn start(dir: &TempDir) -> (Engines, UnboundedReceiver<TaggedResponse>) {
    let spooler = Spooler::new(quorate_node::NodeId(1), dir.path(), u64::MAX);
    let (tx, responses) = unbounded_channel();
    (Engines::new(dir.path(), spooler, move |response| _ = tx.send(response)).unwrap(), responses)
}

fn send(engines: &mut Engines, call: EngineCall) {
    if let Some(job) = engines.call(LOG, call) {
        job.submit(&engines.pool());
    }
}

fn query(id: u64, sql: &str) -> EngineCallKind {
    EngineCallKind::Query(RequestId(id), transaction(&[sql]), 60_000)
}

#[test]
fn engine_is_reopened_after_a_panic() {
    let panic = panicking_statement();
    let mut fixture = Fixture::new();
    assert!(fixture.run(&["CREATE TABLE t(a)"])[0].is_ok());

    let outcomes =
        fixture.run(&["INSERT INTO t VALUES(1)", panic, "INSERT INTO t VALUES(2)", panic]);
    let succeeded: Vec<bool> = outcomes.iter().map(Result::is_ok).collect();
    assert_eq!(succeeded, [true, false, true, false]);
    let error = outcomes[1].as_ref().unwrap_err();
    assert!(error.message.contains("panicked"), "{error}");

    let mut read = |sql: &str| match fixture.call(query(1, sql)) {
        EngineResponse::Queried(_, result) => result,
        other => panic!("{other:?}"),
    };
    assert!(matches!(read(panic), Err(Fault::Io(message)) if message.contains("panicked")));
    let (position, rows) = read("SELECT a FROM t").unwrap();
    assert_eq!((position.index.0, rows.result.unwrap()[0].rows.len()), (fixture.index, 2));
}

#[test]
fn slow_query_does_not_block_others() {
    let mut fixture = Fixture::new();
    let long = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 5000000)
        SELECT count(*) FROM n";
    for (id, sql) in [(1, long), (2, "SELECT 2"), (3, "SELECT 3")] {
        fixture.send_query(id, sql);
    }
    let order: Vec<u64> = (0..3)
        .map(|_| match fixture.responses.blocking_recv() {
            Some((
                ..,
                EngineResponse::Queried(RequestId(id), Ok((_, Outcome { result: Ok(_), .. }))),
            )) => id,
            other => panic!("{other:?}"),
        })
        .collect();
    // The order of the two short queries is not deterministic.
    assert_eq!(order.last(), Some(&1), "{order:?}");
}

#[test]
fn queries_never_read_a_previous_generation() {
    let dir = TempDir::new().unwrap();
    let (mut engines, mut responses) = start(&dir);
    let slow = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 200000)
                SELECT count(*) FROM n";
    let queries = 24;
    for epoch in 1..=3 {
        let open = EngineCallKind::Open { generation: Generation(epoch), create: true };
        send(&mut engines, EngineCall { epoch, kind: open });
        // Each generation is at a different log index.
        let entry = Effect { at: at(epoch), effects: Bytes::new() };
        let kind = EngineCallKind::Apply(vec![entry], Vec::new());
        send(&mut engines, EngineCall { epoch, kind });
        while !matches!(responses.blocking_recv(), Some((_, from_epoch, EngineResponse::Applied)) if from_epoch == epoch)
        {
        }
        for id in 0..queries {
            send(&mut engines, EngineCall { epoch, kind: query(id, slow) });
        }
        // Half of the queries are still in flight when the next generation is opened.
        for _ in 0..queries / 2 {
            let Some((_, from_epoch, EngineResponse::Queried(_, result))) =
                responses.blocking_recv()
            else {
                panic!("expected a query response");
            };
            assert_eq!(result.unwrap().0.index.0, from_epoch);
        }
    }
}

/// SQLite's full-text search reports corruption when it cannot prepare one of its internal
/// statements.
#[test]
fn false_corruption_report_fails_only_the_statement() {
    let mut fixture = Fixture::new();
    let created = fixture.run(&["CREATE VIRTUAL TABLE g USING fts5(x, y)", "CREATE TABLE t(a)"]);
    assert!(created.iter().all(Result::is_ok), "{created:?}");
    quorate_sqlite::testing::open_checksumming(&fixture.path())
        .execute_batch("DROP TABLE g_idx")
        .unwrap();
    let write = "INSERT INTO g(rowid, x) VALUES(3, 'one')";
    let outcomes = fixture.run(&["INSERT INTO t VALUES(1)", write, "INSERT INTO t VALUES(2)"]);
    assert!(outcomes[0].is_ok() && outcomes[2].is_ok(), "{outcomes:?}");
    let error = outcomes[1].as_ref().unwrap_err();
    assert!(error.message.contains("integrity check of the database has been started"), "{error}");

    let response = fixture.call(query(1, "SELECT y FROM g WHERE g MATCH 'one' OR rowid = 3"));
    assert!(matches!(response, EngineResponse::Queried(_, Ok(_))), "{response:?}");
    fixture.call(EngineCallKind::Begin(SqlLimits::default()));
    let response = fixture.call(EngineCallKind::Step(transaction(&[write])));
    let EngineResponse::Stepped(stepped) = response else { panic!("{response:?}") };
    assert!(stepped.lost && stepped.outcome.error().is_some(), "{stepped:?}");
    assert!(fixture.run(&["INSERT INTO t VALUES(3)"])[0].is_ok());
}

#[test]
#[cfg(target_os = "linux")]
fn idle_copy_closes_its_files_and_reopens_on_use() {
    let mut fixture = Fixture::new();
    let directory = fixture.path().parent().unwrap().canonicalize().unwrap();
    let open_files = || {
        let targets = std::fs::read_dir("/proc/self/fd").unwrap().flatten();
        let targets = targets.filter_map(|entry| entry.path().read_link().ok());
        targets.filter(|target| target.starts_with(&directory)).count()
    };
    fixture.run(&["CREATE TABLE t(a)"]);
    for rows in 0..3 {
        assert!(fixture.suspend());
        assert_eq!(open_files(), 0);
        let EngineResponse::Queried(_, Ok((_, Outcome { result: Ok(results), .. }))) =
            fixture.call(query(1, "SELECT a FROM t"))
        else {
            panic!("the query failed");
        };
        assert_eq!(results[0].rows.len(), rows);
        assert!(open_files() > 0);
        assert!(fixture.run(&["INSERT INTO t VALUES(1)"])[0].is_ok());
    }
    assert!(fixture.engines.suspend_idle(Instant::now()).is_empty(), "the copy is in use");
}

#[test]
fn copy_with_an_open_transaction_is_not_closed() {
    let mut fixture = Fixture::new();
    fixture.call(EngineCallKind::Begin(SqlLimits::default()));
    fixture.call(EngineCallKind::Step(transaction(&["CREATE TABLE t(a)"])));
    assert!(!fixture.suspend());
    let response = fixture.call(EngineCallKind::Finish);
    assert!(matches!(response, EngineResponse::Executed(done) if !done.effects.is_empty()));
    assert!(!fixture.suspend());
    assert_eq!(fixture.call(EngineCallKind::Commit(at(1), Vec::new())), EngineResponse::Committed);
    assert!(fixture.suspend());
}

/// A closed copy whose file and checksum table have both gone back by one entry.
fn outdated_fixture() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.run(&["CREATE TABLE t(a)"]);
    assert!(fixture.suspend());
    let paths = [fixture.path(), fixture.path().with_file_name("copy.sqlite-checksums")];
    let older = paths.map(|path| (std::fs::read(&path).unwrap(), path));
    fixture.run(&["INSERT INTO t VALUES(1)"]);
    assert!(fixture.suspend());
    older.into_iter().for_each(|(bytes, path)| std::fs::write(path, bytes).unwrap());
    fixture
}

#[test]
fn file_that_changed_while_closed_is_reported() {
    let mut fixture = outdated_fixture();
    let response = fixture.call(EngineCallKind::Begin(SqlLimits::default()));
    let is_change = |text: &str| text.contains("closed at entry 2");
    assert!(
        matches!(&response, EngineResponse::Failed(Fault::Io(text)) if is_change(text)),
        "{response:?}"
    );
}

#[test]
fn file_that_was_removed_while_closed_is_reported_after_a_read() {
    let mut fixture = Fixture::new();
    assert!(fixture.suspend());
    std::fs::remove_file(fixture.path()).unwrap();
    let responses =
        [fixture.call(query(1, "SELECT 1")), fixture.responses.blocking_recv().unwrap().2];
    let is_missing = |it: &EngineResponse| matches!(it, EngineResponse::Failed(Fault::Missing(_)));
    assert!(responses.iter().any(is_missing), "{responses:?}");
    assert!(!fixture.path().exists(), "an empty copy must not be created");
}

#[test]
fn wal_of_a_busy_copy_restarts_without_a_sync_call() {
    let mut fixture = Fixture::new();
    fixture.run(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(0)"]);
    let wal = fixture.path().with_file_name("copy.sqlite-wal");
    // The WAL header counts restarts at offset 12: https://www.sqlite.org/fileformat2.html#walformat
    let restarts = || {
        let mut header = [0; 16];
        std::io::Read::read_exact(&mut std::fs::File::open(&wal).unwrap(), &mut header).unwrap();
        header[15]
    };
    let (before, deadline) = (restarts(), Instant::now() + Duration::from_secs(120));
    (0..10).for_each(|_| _ = fixture.run(&["INSERT INTO t VALUES(randomblob(900000))"]));
    while restarts() == before {
        assert!(Instant::now() < deadline, "the WAL did not restart");
        std::thread::sleep(Duration::from_millis(20));
        fixture.run(&["UPDATE t SET a = a + 1 WHERE rowid = 1"]);
    }
    let response = fixture.call(query(1, "PRAGMA integrity_check"));
    assert!(format!("{response:?}").contains("Text(\"ok\")"), "{response:?}");
}

#[test]
fn outdated_file_of_a_closed_copy_is_reported_after_a_read_or_a_hash() {
    let mark = quorate_node::shard::VerifyMark::default();
    let hash = EngineCallKind::Hash(mark, quorate_node::engine::Pace::Urgent);
    for call in [query(1, "SELECT a FROM t"), hash] {
        let mut fixture = outdated_fixture();
        let responses = [fixture.call(call), fixture.responses.blocking_recv().unwrap().2];
        let is_failure = |it: &EngineResponse| matches!(it, EngineResponse::Failed(Fault::Io(_)));
        assert!(responses.iter().any(is_failure), "{responses:?}");
        assert!(!format!("{responses:?}").contains("Misuse"), "{responses:?}");
    }
}

/// A closed copy in which one bit of a row has flipped.
fn damaged_fixture() -> Fixture {
    let mut fixture = Fixture::new();
    fixture.run(&["CREATE TABLE t(a)", "INSERT INTO t VALUES('pay-0000100')"]);
    assert!(fixture.suspend());
    let mut bytes = std::fs::read(fixture.path()).unwrap();
    let at = memchr::memmem::find(&bytes, b"pay-0000100").unwrap();
    bytes[at] ^= 1;
    std::fs::write(fixture.path(), bytes).unwrap();
    fixture
}

fn background_hash() -> EngineCallKind {
    let mark = quorate_node::shard::VerifyMark::default();
    EngineCallKind::Hash(mark, quorate_node::engine::Pace::Background)
}

#[test]
fn damaged_page_never_becomes_an_error_for_the_client() {
    let (select, limits) = (|| transaction(&["SELECT a FROM t"]), SqlLimits::default());
    for calls in [
        vec![query(1, "SELECT a FROM t")],
        vec![EngineCallKind::Execute(vec![select()], limits)],
        vec![EngineCallKind::Execute(vec![transaction(&["SELECT 1"]), select()], limits)],
        vec![EngineCallKind::Begin(limits), EngineCallKind::Step(select())],
        vec![background_hash()],
    ] {
        let mut fixture = damaged_fixture();
        let responses: Vec<_> = calls.into_iter().map(|call| fixture.call(call)).collect();
        let Some(
            EngineResponse::Failed(Fault::Corrupt(text))
            | EngineResponse::Queried(_, Err(Fault::Corrupt(text)))
            | EngineResponse::Hashed(_, Err(Fault::Corrupt(text))),
        ) = responses.last()
        else {
            panic!("{responses:?}")
        };
        assert!(text.contains("page 4 in shards/") && text.contains("copy.sqlite"), "{text}");
    }
}

#[test]
fn scrub_leaves_an_idle_copy_closed() {
    let mut fixture = Fixture::new();
    fixture.run(&["CREATE TABLE t(a)"]);
    assert!(fixture.suspend());
    let response = fixture.call(background_hash());
    assert!(matches!(response, EngineResponse::Hashed(_, Ok(_))), "{response:?}");
    assert_eq!(lock(&fixture.engines.copies[&LOG].engine.writer).suspended_at(), Some(at(1)));
}
