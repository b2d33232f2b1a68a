//! Tests of spooling with the real engine.

use quorate_engine::{Engine as _, Reader as _, SqlLimits, Work};
use quorate_sql::spool::CellDecoder;
use quorate_sql::{Rows, Value};
use tempfile::TempDir;

use super::*;
use crate::SqliteEngine;
use crate::testing::{at, transaction};

const INLINE_BYTES: u32 = 1000;
const RESULT_BYTES_MAX: u64 = 1_000_000;
const ALL: &str = "SELECT * FROM t";

struct Fixture {
    engine: SqliteEngine,
    spooler: Spooler,
    dir: TempDir,
}

fn spooling(statements: &[&str]) -> Work {
    let mut transaction = transaction(statements);
    transaction.inline_bytes = Some(INLINE_BYTES);
    transaction
}

fn handle(result: &Rows) -> SpooledRows {
    *result.spooled.clone().unwrap()
}

impl Fixture {
    fn new() -> Self {
        let dir = TempDir::new().unwrap();
        let spooler = Spooler::new(NodeId(1), dir.path(), RESULT_BYTES_MAX);
        let mut engine = SqliteEngine::create(&dir.path().join("copy.db")).unwrap();
        engine.spool_to(spooler.clone());
        let fill = "CREATE TABLE t AS WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM \
                    n WHERE i < 300) SELECT i, i / 7.0, NULL, CAST(x'ff' AS TEXT), randomblob(i) FROM n";
        engine.execute(&[transaction(&[fill])], &SqlLimits::default()).unwrap();
        engine.commit(at(1), &[]).unwrap();
        Self { engine, spooler, dir }
    }

    fn query(&self, transaction: &Work, limits: &SqlLimits) -> Result<Vec<Rows>, SqlError> {
        let mut reader = self.engine.reader().unwrap();
        reader.spool_to(self.spooler.clone());
        reader.query(transaction, limits).unwrap().1.result
    }

    fn spool(&self, sql: &str) -> Result<SpooledRows, SqlError> {
        let results = self.query(&spooling(&[sql]), &SqlLimits::default())?;
        Ok(handle(&results[0]))
    }

    fn send(&self, id: SpoolId, operation: SpoolOperation) -> Result<Vec<u8>, SqlError> {
        self.spooler.page(SpoolRequest { id, operation }, UserId::ADMIN_TOKEN)
    }

    /// Replaces a handle with its rows.
    fn fetch(&self, result: &Rows) -> Rows {
        let SpooledRows { id, start, end, width, .. } = handle(result);
        let (mut decoder, mut values) = (CellDecoder::default(), Vec::new());
        decoder.push(&self.send(id, SpoolOperation::Read { start, end }).unwrap());
        while let Some(cell) = decoder.next_cell().unwrap() {
            values.push(cell.append_to(None));
        }
        let rows = values.chunks(width).map(<[Value]>::to_vec).collect();
        Rows { rows, spooled: None, ..result.clone() }
    }

    fn total_bytes(&self) -> u64 {
        self.spooler.shared.total_bytes.load(Ordering::Relaxed)
    }
}

#[test]
fn spooled_rows_equal_inline_rows_in_reads_writes_and_steps() {
    let (mut fixture, limits) = (Fixture::new(), SqlLimits::default());
    let statements = ["SELECT 1", ALL, "SELECT 2", "SELECT * FROM t ORDER BY i DESC"];
    let expected = fixture.query(&transaction(&statements), &limits).unwrap();
    let request = spooling(&statements);
    let read = fixture.query(&request, &limits).unwrap();
    let executed = fixture.engine.execute(std::slice::from_ref(&request), &limits).unwrap();
    fixture.engine.begin(&limits).unwrap();
    let stepped = fixture.engine.step(&request).unwrap().outcome.result.unwrap();
    for results in [&read, executed.outcomes[0].result.as_ref().unwrap(), &stepped] {
        let [first, second, third, fourth] = &results[..] else { panic!("{results:?}") };
        assert_eq!(
            expected,
            [first.clone(), fixture.fetch(second), third.clone(), fixture.fetch(fourth)]
        );
    }
    let digest = |result| handle(result).digest;
    assert!(digest(&read[1]) == digest(&stepped[1]) && digest(&read[1]) != digest(&read[3]));
    let deleted = fixture
        .engine
        .step(&spooling(&["DELETE FROM t RETURNING *"]))
        .unwrap()
        .outcome
        .result
        .unwrap();
    assert_eq!(
        (fixture.fetch(&deleted[0]).rows, deleted[0].affected),
        (expected[1].rows.clone(), 300)
    );
}

#[test]
fn request_that_did_not_opt_in_gets_an_error() {
    let limits = SqlLimits { result_bytes: INLINE_BYTES as usize, ..SqlLimits::default() };
    let error = Fixture::new().query(&transaction(&[ALL]), &limits).unwrap_err();
    assert_eq!(error.kind, SqlErrorKind::TooLarge);
}

#[test]
fn write_with_an_oversized_result_is_rolled_back_and_leaves_no_spool() {
    let mut fixture = Fixture::new();
    let delete = spooling(&["DELETE FROM t RETURNING zeroblob(4000)"]);
    let executed = fixture.engine.execute(&[delete], &SqlLimits::default()).unwrap();
    let error = executed.outcomes[0].result.as_ref().unwrap_err();
    assert!(error.message.contains("--max-result-size"), "{error}");
    assert!(executed.effects.is_empty());
    assert_eq!(fixture.total_bytes(), 0);
}

#[test]
fn total_size_is_limited_until_a_spool_is_released() {
    let (fixture, large) = (Fixture::new(), "SELECT zeroblob(900000)");
    let files = || std::fs::read_dir(fixture.dir.path()).unwrap().count();
    let files_before = files();
    let held: Vec<_> = (0..FULL_RESULTS_MAX).map(|_| fixture.spool(large).unwrap()).collect();
    assert_eq!(files(), files_before, "spools have no name");
    assert_eq!(fixture.spool(large).unwrap_err().code, SQLITE_BUSY);
    fixture.send(held[0].id, SpoolOperation::Release).unwrap();
    fixture.spool(large).unwrap();
}

#[test]
fn spool_needs_its_key_and_expires_when_idle() {
    let fixture = Fixture::new();
    let id = fixture.spool(ALL).unwrap().id;
    let read = SpoolOperation::Read { start: 0, end: 1 };
    assert!(fixture.send(SpoolId { key: id.key ^ 1, ..id }, read).is_err());
    let before_read = Instant::now();
    fixture.send(id, read).unwrap();
    fixture.spooler.sweep(before_read + IDLE_TIMEOUT / 2);
    fixture.send(id, read).unwrap();
    fixture.spooler.sweep(Instant::now() + IDLE_TIMEOUT);
    assert!(fixture.send(id, read).unwrap_err().message.contains("expired"));
    assert_eq!(fixture.total_bytes(), 0);
}

#[test]
fn spool_serves_only_its_user_and_its_shard() {
    let fixture = Fixture::new();
    let (id, read) = (fixture.spool(ALL).unwrap().id, SpoolOperation::Read { start: 0, end: 1 });
    for (spooler, user) in [
        (fixture.spooler.clone(), UserId::named(Some("bob"))),
        (fixture.spooler.for_shard(LogId(9)), UserId::ADMIN_TOKEN),
    ] {
        assert!(spooler.page(SpoolRequest { id, operation: read }, user).is_err());
        spooler.page(SpoolRequest { id, operation: SpoolOperation::Release }, user).unwrap();
        fixture.send(id, read).unwrap();
    }
}
