//! Readers see one committed state at a time and cannot write.

use super::*;

#[test]
fn reader_never_sees_an_open_batch() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(1)"]);
    let mut reader = copies.owner.reader().unwrap();
    let count = transaction(&["SELECT count(*) FROM t"]);
    let mut read = || {
        let (at, outcome) = reader.query(&count, &SqlLimits::default()).unwrap();
        (at, outcome.result.unwrap()[0].rows[0][0].clone())
    };
    assert_eq!(read(), (at(1), int(1)));
    copies.execute(&["INSERT INTO t VALUES(2)"]);
    assert_eq!(read(), (at(1), int(1)));
    copies.owner.commit(at(2), &[]).unwrap();
    assert_eq!(read(), (at(2), int(2)));
}

#[test]
fn integrity_check_sees_the_current_full_text_index() {
    let mut copies = Copies::with(&["CREATE VIRTUAL TABLE f USING fts5(b)"]);
    let mut reader = copies.owner.reader().unwrap();
    let mut read =
        |sql| reader.query(&transaction(&[sql]), &SqlLimits::default()).unwrap().1.result;
    for check in ["PRAGMA integrity_check", "SELECT * FROM pragma_quick_check"] {
        copies.batch(&[transaction(&["INSERT INTO f VALUES ('one')"])]);
        read("SELECT * FROM f WHERE f MATCH 'one'").unwrap();
        copies.batch(&[transaction(&["INSERT INTO f VALUES ('two')"])]);
        assert_eq!(read(check).unwrap()[0].rows, [[Value::Text("ok".to_owned())]], "{check}");
    }
}

#[test]
fn reader_sees_a_consistent_state_during_writes() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(0), (0)"]);
    let mut reader = copies.owner.reader().unwrap();
    let thread = std::thread::spawn(move || {
        let both = transaction(&["SELECT min(a) FROM t", "SELECT max(a) FROM t"]);
        let mut last = at(0);
        while last.index.0 < 150 {
            let (now, outcome) = reader.query(&both, &SqlLimits::default()).unwrap();
            let outcome = outcome.result.unwrap();
            assert_eq!(outcome[0].rows, outcome[1].rows);
            assert_eq!(outcome[0].rows, [[int(now.index.0.cast_signed() - 1)]]);
            assert!(now >= last);
            last = now;
        }
    });
    for _ in 0..150 {
        copies.batch(&[transaction(&[
            "UPDATE t SET a = a + 1 WHERE rowid = 1",
            "UPDATE t SET a = a + 1 WHERE rowid = 2",
        ])]);
    }
    thread.join().unwrap();
}

#[test]
fn reader_reports_the_foreign_keys_setting() {
    let mut copies = Copies::new();
    let request = transaction(&["PRAGMA foreign_keys"]);
    let mut readers = [copies.owner.reader().unwrap(), copies.follower.reader().unwrap()];
    for (change, on) in [("ON", 1), ("OFF", 0), ("ON", 1)] {
        copies.run(&[
            "CREATE TABLE IF NOT EXISTS t(a)",
            &format!("PRAGMA default_foreign_keys = {change}"),
        ]);
        for reader in &mut readers {
            let (_, outcome) = reader.query(&request, &SqlLimits::default()).unwrap();
            assert_eq!(outcome.result.unwrap()[0].rows, [[int(on)]], "{change}");
        }
    }
}

#[test]
fn reader_rejects_writes() {
    let copies = Copies::with(&["CREATE TABLE t(a)", "CREATE INDEX i ON t(a)"]);
    let mut reader = copies.owner.reader().unwrap();
    for sql in [
        "INSERT INTO t VALUES(1)",
        "DELETE FROM t",
        "CREATE TABLE u(a)",
        "DROP TABLE t",
        "PRAGMA user_version = 3",
        "PRAGMA default_foreign_keys = OFF",
        "ANALYZE",
        "REINDEX",
        "INSERT INTO t VALUES(1) RETURNING a",
        "PRAGMA optimize",
    ] {
        let (_, outcome) = reader.query(&transaction(&["SELECT 1", sql]), &copies.limits).unwrap();
        let error = outcome.result.unwrap_err();
        assert_kind(&error, SqlErrorKind::ReadOnly, "this request is read-only");
        assert_eq!(error.statement, 1);
    }
    for sql in [
        "PRAGMA table_info(t)",
        "PRAGMA foreign_keys",
        "PRAGMA integrity_check",
        "EXPLAIN DELETE FROM t",
    ] {
        reader.query(&transaction(&[sql]), &copies.limits).unwrap().1.result.unwrap();
    }
    let (_, outcome) = reader.query(&transaction(&["COMMIT"]), &copies.limits).unwrap();
    assert_kind(&outcome.result.unwrap_err(), Unsupported, "one transaction");
    copies.finish();
}

#[test]
fn reader_is_usable_after_an_error() {
    let copies = Copies::with(&["CREATE TABLE t(a)"]);
    let mut reader = copies.owner.reader().unwrap();
    let short = SqlLimits { time_ms: 20, ..copies.limits };
    for (sql, kind) in [("SELECT no", SqlErrorKind::Statement), (ENDLESS, Timeout)] {
        let (_, outcome) = reader.query(&transaction(&[sql]), &short).unwrap();
        assert_eq!(outcome.result.unwrap_err().kind, kind);
        reader.query(&transaction(&["SELECT * FROM t"]), &short).unwrap().1.result.unwrap();
    }
}

#[test]
fn view_hash_is_unaffected_by_later_writes() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(1)"]);
    let before = copies.owner.content_hash().unwrap();
    // An uncommitted batch is not part of the view.
    let open = copies.owner.execute(&[transaction(&["INSERT INTO t VALUES(2)"])], &copies.limits);
    assert!(!open.unwrap().effects.is_empty());
    let view = copies.owner.view().unwrap();
    copies.owner.commit(at(2), &[]).unwrap();
    assert_ne!(copies.owner.content_hash().unwrap(), before);
    let (tx, rx) = std::sync::mpsc::channel();
    let task = crate::HashTask::start(view, Pace::Urgent, "hashes".into(), move |hash| {
        tx.send(hash).unwrap();
    });
    let task = task.unwrap();
    assert_eq!(rx.recv().unwrap(), Ok(before));
    drop(task);
    let now = copies.owner.view().unwrap().scrub();
    assert_eq!(now, copies.owner.content_hash());
}

#[test]
fn dropping_a_hash_task_stops_it() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 60000) \
                INSERT INTO t SELECT i FROM n";
    copies.run(&[fill]);
    let (tx, rx) = std::sync::mpsc::channel();
    let view = copies.owner.view().unwrap();
    let task = crate::HashTask::start(view, Pace::Urgent, "hashes".into(), move |hash| {
        tx.send(hash).unwrap();
    });
    drop(task.unwrap());
    // The task was cancelled or completed before the drop returned.
    let result = rx.try_recv().expect("the task has ended");
    assert!(result.is_err() || result == copies.owner.content_hash(), "{result:?}");
}

/// Runs a brief query. It is repeated if it timed out, because the thread may have been preempted.
fn brief(reader: &mut SqliteReader, sql: &str) -> Result<SqlResult, Fault> {
    let mut attempts =
        (0..1000).map(|_| Ok(reader.query_briefly(&transaction(&[sql]), at(0).index)?.1.result));
    let timed_out = |result: &Result<SqlResult, Fault>| matches!(result, Ok(Err(error)) if error.kind == SqlErrorKind::Timeout);
    let first = attempts.next().unwrap();
    if timed_out(&first) { attempts.find(|it| !timed_out(it)).unwrap_or(first) } else { first }
}

#[test]
fn brief_query_gives_up_early_and_leaves_the_connection_its_full_limits() {
    let copies = Copies::with(&["CREATE TABLE t(a)"]);
    let mut reader = copies.owner.reader().unwrap();
    // This also loads the pages, which some file systems cannot do without waiting.
    reader.query(&transaction(&["SELECT * FROM t"]), &SqlLimits::default()).unwrap();
    assert_eq!(brief(&mut reader, "SELECT count(*) FROM t").unwrap().unwrap()[0].rows, [[int(0)]]);
    let count = "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT 300000)";
    for (sql, kind) in [
        (format!("{count} SELECT count(*) FROM n"), SqlErrorKind::Timeout),
        ("SELECT 'a' LIKE 'b'".to_owned(), SqlErrorKind::TooLarge),
    ] {
        assert_eq!(brief(&mut reader, &sql).unwrap().unwrap_err().kind, kind, "{sql}");
        reader.query(&transaction(&[&sql]), &SqlLimits::default()).unwrap().1.result.unwrap();
    }
}

#[test]
fn brief_query_is_refused_once_its_view_calls_a_costly_function() {
    let mut copies = Copies::with(&["CREATE VIEW v AS SELECT lower('a')"]);
    let mut reader = copies.owner.reader().unwrap();
    let query = |reader: &mut SqliteReader| {
        reader.query(&transaction(&["SELECT * FROM v"]), &SqlLimits::default()).unwrap().1.result
    };
    query(&mut reader).unwrap();
    brief(&mut reader, "SELECT * FROM v").unwrap().unwrap();
    copies.run(&["DROP VIEW v", "CREATE VIEW v AS SELECT 'a' LIKE 'b'"]);
    query(&mut reader).unwrap();
    assert_eq!(brief(&mut reader, "SELECT * FROM v").unwrap().unwrap_err().kind, TooLarge);
}

#[test]
fn brief_query_reports_the_position_of_the_rows_that_it_returns() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(1)"]);
    let mut reader = copies.owner.reader().unwrap();
    for index in 1..5 {
        for _ in 0..3 {
            // A fault means that the file system cannot read without waiting.
            let result = reader.query_briefly(&transaction(&["SELECT a FROM t"]), at(0).index);
            let Ok((seen, outcome)) = result else { return };
            assert_eq!(seen, at(index));
            assert!(outcome.result.iter().all(|rows| rows[0].rows == [[int(index.cast_signed())]]));
        }
        copies.run(&["UPDATE t SET a = a + 1"]);
    }
}

#[test]
#[cfg(all(target_os = "linux", target_pointer_width = "64"))]
fn brief_query_does_not_scan_a_large_table_in_one_instruction() {
    let copies = Copies::with(&[
        "CREATE TABLE t(a)",
        "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT 1000) \
         INSERT INTO t SELECT zeroblob(3000) FROM n",
    ]);
    let mut reader = copies.owner.reader().unwrap();
    assert!(matches!(brief(&mut reader, "SELECT count(*) FROM t"), Err(Fault::Io(_))));
}

#[test]
fn pages_that_were_read_ahead_do_not_outlast_their_snapshot() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t AS SELECT 0 AS n, zeroblob(3000) FROM generate_series(1, 100)",
    ]);
    let mut reader = copies.owner.reader().unwrap();
    // The first scan leaves the last row's page in its block.
    for (n, rows) in [(1, "rowid <= 50"), (2, "rowid = 50")] {
        copies.run(&["UPDATE t SET n = n + 1"]);
        let conn = open_checksumming(copies.owner.path());
        let left = |row: &rusqlite::Row<'_>| Ok(row.get::<_, i64>(1)? - row.get::<_, i64>(2)?);
        assert_eq!(conn.query_row("PRAGMA wal_checkpoint", [], left), Ok(0));
        let scan = transaction(&[&format!("SELECT min(n) FROM t WHERE {rows}")]);
        let results = reader.query(&scan, &copies.limits).unwrap().1.result.unwrap();
        assert_eq!(results[0].rows, [[int(n)]]);
    }
}
