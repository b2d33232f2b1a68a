//! Pragmas that are answered without being executed.

use super::*;

#[rustfmt::skip]
const ACCEPTED: [&str; 26] = [
    "busy_timeout = 1234", "BUSY_TIMEOUT(-5)", "synchronous = OFF", "main.synchronous = FULL",
    "cache_size = -7", "temp_store = MEMORY", "mmap_size = 268435456", "mmap_size = 30000000000",
    "wal_autocheckpoint = 1", "wal_checkpoint(TRUNCATE)", "journal_mode = WAL", "threads = 4",
    "journal_size_limit = 50000000", "analysis_limit = 400", "page_size = 8192", "shrink_memory",
    "auto_vacuum = NONE", "incremental_vacuum", "encoding = 'UTF-8'", "query_only = 0",
    "legacy_alter_table = OFF", "locking_mode = NORMAL", "secure_delete = false",
    "trusted_schema = ON", "cipher_version", "no_such_pragma = 1",
];

/// The column names and the rows of `sql` on a plain SQLite connection.
fn plain_result(conn: &rusqlite::Connection, sql: &str) -> (Vec<String>, Vec<Vec<Value>>) {
    let mut statement = conn.prepare(sql).unwrap();
    let names: Vec<_> = statement.columns().map(|column| column.name().to_owned()).collect();
    let value = |row: &rusqlite::Row<'_>, at| {
        row.get(at).map(Value::Integer).or_else(|_| row.get(at).map(Value::Text))
    };
    let rows = statement.query_map([], |row| (0..names.len()).map(|at| value(row, at)).collect());
    let rows = rows.unwrap().map(Result::unwrap).collect();
    (names, rows)
}

#[test]
fn tuning_pragmas_get_the_reply_of_sqlite() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let plain = open_plain(copies.dir.path().join("plain.db"));
    plain_result(&plain, "PRAGMA journal_mode = WAL");
    plain_result(&plain, "CREATE TABLE t(a)");
    for pragma in ACCEPTED {
        let sql = format!("PRAGMA {pragma}");
        let expected = plain_result(&plain, &sql);
        // The second statement comes from the cache.
        let written = copies.run(&[&sql, &sql]);
        for result in written.into_iter().chain(read(&copies.follower, &[&sql, &sql]).unwrap()) {
            let names = result.columns.into_iter().map(|column| column.name).collect();
            assert_eq!((names, result.rows), expected, "{sql}");
        }
    }
    assert_eq!(copies.log.len(), 1);
    copies.finish();
}

#[test]
fn tuning_pragmas_leave_the_connections_unchanged() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let names = ["busy_timeout", "synchronous", "temp_store", "wal_autocheckpoint", "query_only"];
    let queries = names.map(|name| format!("PRAGMA {name}"));
    let settings = transaction(&queries.each_ref().map(String::as_str));
    let mut reader = copies.owner.reader().unwrap();
    let mut run = |request: &Work| {
        let read = reader.query(request, &SqlLimits::default()).unwrap().1.result.unwrap();
        (read, copies.batch(std::slice::from_ref(request)).remove(0).unwrap())
    };
    let before = run(&settings);
    for pragma in ACCEPTED {
        run(&transaction(&[&format!("PRAGMA {pragma}"), &format!("EXPLAIN PRAGMA {pragma}")]));
        assert_eq!(run(&settings), before, "{pragma}");
    }
    let (read, written) = run(&transaction(&["PRAGMA journal_mode = OFF"]));
    assert_eq!(read[0].rows, [[text("wal")]]);
    assert_eq!(written[0].rows, [[text("wal")]]);
}

#[test]
fn database_list_names_no_file() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    for sql in ["PRAGMA database_list", "SELECT * FROM pragma_database_list"] {
        for result in copies.run(&[sql]).into_iter().chain(read(&copies.follower, &[sql]).unwrap())
        {
            assert_eq!(result.rows[0], [Value::Integer(0), text("main"), text("")], "{sql}");
            assert!(result.rows.iter().all(|row| row[2] == text("")), "{sql}");
        }
    }
}
