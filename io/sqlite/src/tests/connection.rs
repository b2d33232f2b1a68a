//! State that belongs to one client: pragma settings and temporary objects.

use quorate_sql::ConnectionState;

use super::*;

/// A client that acts as one SQLite connection.
#[derive(Default)]
struct Client(ConnectionState);

impl Client {
    fn request(&self, statements: &[&str]) -> Work {
        let mut request = transaction(statements);
        request.state = Some(self.0.clone());
        request
    }

    fn receive(&mut self, outcome: Outcome) -> SqlResult {
        if let Some(change) = &outcome.state {
            self.0.apply(change);
        }
        outcome.result
    }

    fn try_write(&mut self, copies: &mut Copies, statements: &[&str]) -> SqlResult {
        let outcome = copies.batch_outcomes(&[self.request(statements)]).remove(0);
        copies.assert_same();
        self.receive(outcome)
    }

    /// Returns the rows of the last statement.
    #[track_caller]
    fn write(&mut self, copies: &mut Copies, statements: &[&str]) -> Vec<Vec<Value>> {
        self.try_write(copies, statements).unwrap().pop().unwrap().rows
    }

    #[track_caller]
    fn read(&mut self, reader: &mut impl Reader, sql: &str) -> Vec<Vec<Value>> {
        let (_, outcome) = reader.query(&self.request(&[sql]), &SqlLimits::default()).unwrap();
        self.receive(outcome).unwrap().remove(0).rows
    }
}

#[test]
fn settings_apply_to_their_client_only() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a CHECK (a < 9))",
        "CREATE VIRTUAL TABLE r USING rtree(id, x, y)",
        "CREATE TRIGGER up AFTER INSERT ON t WHEN new.a < 3 BEGIN INSERT INTO t SELECT new.a + 1; END",
    ]);
    let mut reader = copies.follower.reader().unwrap();
    let like = "SELECT 'a' LIKE 'A'";
    for (pragma, statements) in [
        (
            "recursive_triggers",
            &["DELETE FROM t", "INSERT INTO t VALUES(0)", "SELECT * FROM t"][..],
        ),
        ("reverse_unordered_selects", &["SELECT * FROM t"]),
        ("full_column_names", &["PRAGMA full_column_names"]),
        ("trusted_schema = OFF --", &["PRAGMA trusted_schema"]),
        ("case_sensitive_like", &["INSERT INTO r VALUES(NULL, 1, 2)", like]),
        ("query_only", &["UPDATE t SET a = a"]),
        ("ignore_check_constraints", &["INSERT INTO t VALUES(9)", "DELETE FROM t WHERE a = 9"]),
    ] {
        let (mut client, mut other) = (Client::default(), Client::default());
        let default = other.try_write(&mut copies, statements).map(|mut rows| rows.pop());
        client.read(&mut reader, &format!("PRAGMA {pragma} = ON"));
        let changed = client.try_write(&mut copies, statements).map(|mut rows| rows.pop());
        assert_ne!(changed, default, "{pragma}");
        let again = other.try_write(&mut copies, statements).map(|mut rows| rows.pop());
        assert_eq!(again, default, "{pragma}");
    }
    let mut client = Client::default();
    assert_eq!(client.read(&mut reader, "PRAGMA query_only"), [[int(0)]]);
    client.try_write(&mut copies, &["PRAGMA case_sensitive_like = 1", "SELECT x"]).unwrap_err();
    assert_eq!(client.read(&mut reader, like), [[int(0)]]);
    assert_eq!(Client::default().read(&mut reader, like), [[int(1)]]);
    let batch = [transaction(&["PRAGMA query_only = 1"]), transaction(&["DELETE FROM t"])];
    assert!(copies.batch(&batch).iter().all(Result::is_ok));
    copies.finish();
}

#[test]
fn case_sensitive_like_does_not_reach_stored_values_or_indexes() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES('A')"]);
    let mut client = Client::default();
    for sql in [
        "PRAGMA case_sensitive_like = ON",
        "CREATE INDEX i ON t(a) WHERE a LIKE 'a%'",
        "CREATE TABLE g(a, s AS (a LIKE 'a%') STORED)",
        "INSERT INTO g VALUES('A')",
        "INSERT INTO t VALUES('AB')",
        "REINDEX",
    ] {
        client.write(&mut copies, &[sql]);
    }
    assert_eq!(query(&copies.owner, "SELECT s FROM g"), [[int(1)]]);
    copies.finish();
}

#[test]
fn legacy_renames_give_the_same_schema_on_all_copies() {
    for foreign_keys in ["ON", "OFF"] {
        let schema = [
            &format!("PRAGMA foreign_keys = {foreign_keys}"),
            "CREATE TABLE p(id INTEGER PRIMARY KEY AUTOINCREMENT, x)",
            "CREATE TABLE c(p REFERENCES p)",
            "CREATE VIEW v AS SELECT * FROM p",
            "CREATE TRIGGER tr AFTER INSERT ON p BEGIN DELETE FROM p WHERE 0; END",
            "PRAGMA legacy_alter_table = ON",
            "ALTER TABLE p RENAME TO q",
            "CREATE TABLE p(id)",
            "PRAGMA legacy_alter_table = OFF",
            "ALTER TABLE p RENAME TO r",
        ];
        let (copies, plain) = (Copies::with(&schema), open_plain(":memory:"));
        plain.execute_batch(&schema.join(";")).unwrap();
        let sql = "SELECT name, sql FROM sqlite_schema";
        assert_eq!(query(&copies.follower, sql), plain_rows(&plain, sql).rows);
        copies.finish();
    }
}

#[test]
fn secure_delete_erases_content_from_every_copy() {
    for (value, remains) in [("OFF", true), ("ON", false)] {
        let mut copies = Copies::with(&[
            "CREATE TABLE t(a)",
            "INSERT INTO t VALUES(replace(hex(zeroblob(9000)), '00', 'secret'))",
        ]);
        copies.run(&[&format!("PRAGMA secure_delete = {value}"), "DELETE FROM t"]);
        for copy in [&copies.owner, &copies.follower] {
            assert!(crate::checkpoint_all(copy.path()).unwrap());
            let file = std::fs::read(copy.path()).unwrap();
            assert_eq!(memchr::memmem::find(&file, b"secret").is_some(), remains, "{value}");
        }
    }
}

#[test]
fn temporary_objects_of_a_transaction_are_private_and_not_replicated() {
    let mut copies = Copies::with(&[
        "CREATE TABLE notes(id INTEGER PRIMARY KEY AUTOINCREMENT)",
        "INSERT INTO notes VALUES(1), (2), (3), (4), (5)",
    ]);
    copies.run(&[
        "CREATE TEMP TABLE odd AS SELECT id FROM notes WHERE id % 2",
        "DELETE FROM notes WHERE id IN odd",
        "DROP TABLE odd",
    ]);
    let mut pending = vec![
        transaction(&["INSERT INTO notes VALUES(6)"]),
        transaction(&[
            "CREATE TEMP TABLE notes(a, b, n INTEGER PRIMARY KEY AUTOINCREMENT)",
            "CREATE INDEX i ON notes(a)",
            "CREATE TRIGGER temp.tr AFTER INSERT ON main.notes BEGIN INSERT INTO notes(a) VALUES(1); END",
            "CREATE VIRTUAL TABLE temp.ft USING fts5(a)",
            "INSERT INTO ft VALUES('word')",
            "INSERT INTO main.notes VALUES(NULL)",
            "INSERT INTO main.notes SELECT 10 + n FROM notes, ft('word')",
            "ANALYZE temp",
            "REINDEX i",
        ]),
        transaction(&["CREATE TEMP VIEW notes AS SELECT 1", "SELECT * FROM notes"]),
        transaction(&["INSERT INTO notes SELECT 20 + count(*) FROM sqlite_temp_schema"]),
    ];
    while !pending.is_empty() {
        let outcomes = copies.batch(&pending);
        assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        pending.drain(..outcomes.len());
    }
    let ids = query(&copies.follower, "SELECT group_concat(id) FROM notes");
    assert_eq!(ids, [[text("2,4,6,7,11,20")]]);
    copies.rejects(&["CREATE TEMP TABLE x(a)"], Unsupported, "would be dropped");
    for name in ["pragma_table_xinfo", "_quorate_meta"] {
        let rename = format!("ALTER TABLE x RENAME TO {name}");
        copies.rejects(&["CREATE TEMP TABLE x(a)", &rename], Unsupported, "reserved");
    }
    copies.rejects(&["PRAGMA temp.user_version = 1"], Unsupported, "user_version");
    copies.finish();
}

#[test]
fn temporary_objects_follow_their_client_to_any_copy() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "CREATE VIRTUAL TABLE ft USING fts5(a)"]);
    let mut client = Client::default();
    for sql in [
        "CREATE TEMP TABLE log(id INTEGER PRIMARY KEY AUTOINCREMENT, a, g AS (typeof(a)))",
        "CREATE TEMP TABLE \"k y\"(k PRIMARY KEY, p REFERENCES log) WITHOUT ROWID",
        "CREATE TABLE temp.gaps(rowid)",
        "CREATE UNIQUE INDEX i ON log(a)",
        "CREATE TEMP TRIGGER tr AFTER INSERT ON t BEGIN INSERT INTO log(a) VALUES(new.a); END",
        "CREATE TEMP VIEW v AS SELECT id, hex(a), g, gaps.oid FROM log, gaps",
        "CREATE VIRTUAL TABLE temp.words USING fts5vocab(main, ft, row)",
        "INSERT INTO gaps(oid, rowid) VALUES(7, 1)",
        "INSERT INTO t VALUES(1), (2)",
        "DELETE FROM log",
        "INSERT INTO t VALUES(CAST(x'ff' AS TEXT))",
        "INSERT INTO \"k y\" VALUES(1.5, 3)",
    ] {
        client.write(&mut copies, &[sql]);
        copies.swap();
    }
    let mut reader = copies.follower.reader().unwrap();
    reader.hold_snapshot();
    let expected = [[int(3), text("FF"), text("text"), int(7)]];
    let too_large = client.try_write(&mut copies, &["INSERT INTO t VALUES(zeroblob(2000000))"]);
    assert_kind(&too_large.unwrap_err(), TooLarge, "temporary tables");
    let indexed = client.try_write(&mut copies, &["CREATE VIRTUAL TABLE temp.f USING fts5(a)"]);
    assert_kind(&indexed.unwrap_err(), Unsupported, "cannot outlive");
    client.try_write(&mut copies, &["INSERT INTO t SELECT a FROM log"]).unwrap_err();
    for _ in 0..2 {
        assert_eq!(client.read(&mut reader, "SELECT * FROM v"), expected);
        let others = Client::default().read(&mut reader, "SELECT * FROM sqlite_temp_schema");
        assert!(others.is_empty());
    }
    // Another client drops the trigger's table.
    copies.run(&["DROP TABLE t"]);
    assert_eq!(client.write(&mut copies, &["SELECT * FROM v"]), expected);
    let drops = ["\"k y\"", "log", "gaps", "words"].map(|table| format!("DROP TABLE {table}"));
    client.write(&mut copies, &["DROP VIEW v"]);
    client.write(&mut copies, &drops.each_ref().map(String::as_str));
    let left = client.read(&mut reader, "SELECT name FROM sqlite_temp_schema");
    assert_eq!(left, [[text("sqlite_sequence")]]);
    drop(reader);
    copies.finish();
}

#[test]
fn temporary_sequences_hide_those_of_the_database_after_their_table_is_dropped() {
    let table = "TABLE t(id INTEGER PRIMARY KEY AUTOINCREMENT)";
    let mut copies = Copies::with(&[&format!("CREATE {table}"), "INSERT INTO t VALUES(5)"]);
    let mut client = Client::default();
    for sql in ["CREATE TEMP TABLE other(a)", "DROP TABLE other"] {
        client.write(&mut copies, &[sql]);
    }
    assert!(client.0.temp.is_empty());
    for sql in [&format!("CREATE TEMP {table}"), "DROP TABLE t", "DELETE FROM sqlite_sequence"] {
        client.write(&mut copies, &[sql]);
    }
    let (mut reader, sequences) =
        (copies.follower.reader().unwrap(), "SELECT seq FROM sqlite_sequence");
    assert!(client.read(&mut reader, sequences).is_empty());
    assert_eq!(Client::default().read(&mut reader, sequences), [[int(5)]]);
}

#[test]
fn large_image_is_packed_once_every_server_can_read_that() {
    let (mut copies, mut client) = (Copies::new(), Client::default());
    client.write(
        &mut copies,
        &["CREATE TEMP TABLE t AS SELECT 'row' AS a FROM generate_series(1, 5000)"],
    );
    for (packs, count) in [(false, 5001), (true, 5002), (true, 5003)] {
        copies.limits.packs_images = packs;
        client.write(&mut copies, &["INSERT INTO t VALUES(1)"]);
        assert_eq!(quorate_sql::temp::PackedImage::decode(&client.0.temp).is_some(), packs);
        let mut reader = copies.follower.reader().unwrap();
        assert_eq!(client.read(&mut reader, "SELECT count(*) FROM t"), [[int(count)]]);
    }
}

#[test]
fn forged_image_cannot_reach_the_database() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let image = |definition: &str| {
        let object = (0b1111_u8, "x", definition, Vec::<String>::new(), Vec::<u8>::new());
        quorate_codec::encode(&vec![object])
    };
    for temp in [
        vec![0xff; 9],
        image("DROP TABLE t"),
        image("CREATE TABLE main.x(a)"),
        image("CREATE INDEX x ON t(a)"),
        image("CREATE TABLE x(a); DROP TABLE t"),
        image("CREATE TABLE x AS SELECT * FROM _quorate_notes"),
        image("CREATE VIEW pragma_table_list AS SELECT 1"),
    ] {
        let mut client =
            Client(ConnectionState { temp: temp.into(), ..ConnectionState::default() });
        client.try_write(&mut copies, &["INSERT INTO t VALUES(1)"]).unwrap_err();
    }
    assert_eq!(copies.run(&["SELECT count(*) FROM t"])[0].rows, [[int(0)]]);
    copies.finish();
}

#[test]
fn foreign_keys_setting_of_a_client_is_not_replicated() {
    let mut copies =
        Copies::with(&["CREATE TABLE p(k INTEGER PRIMARY KEY)", "CREATE TABLE c(p REFERENCES p)"]);
    let mut client = Client(ConnectionState { foreign_keys: Some(false), ..Default::default() });
    let (orphan, setting) = ("INSERT INTO c VALUES(1)", "SELECT * FROM pragma_foreign_keys");
    for _ in 0..2 {
        let batch = [transaction(&[orphan]), client.request(&[orphan]), transaction(&[orphan])];
        let mut succeeded = Vec::new();
        while succeeded.len() < batch.len() {
            succeeded.extend(copies.batch(&batch[succeeded.len()..]).iter().map(Result::is_ok));
        }
        assert_eq!(succeeded, [false, true, false]);
        let mut reader = copies.follower.reader().unwrap();
        assert_eq!(client.read(&mut reader, setting), [[int(0)]]);
        assert_eq!(Client::default().read(&mut reader, setting), [[int(1)]]);
        copies.swap();
    }
    copies.finish();
}

#[test]
fn reader_shows_the_objects_that_it_keeps_only_to_a_client_with_the_same_image() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES('main')"]);
    let mut clients = [Client::default(), Client::default(), Client::default()];
    clients[0].write(&mut copies, &["CREATE TEMP TABLE t AS SELECT 'first' AS a"]);
    clients[1].write(&mut copies, &["CREATE TEMP TABLE t AS SELECT 'other' AS a"]);
    let mut reader = copies.follower.reader().unwrap();
    for client in [0, 0, 2, 2, 0, 1, 1, 2, 1, 0] {
        let expected = [[text(["first", "other", "main"][client])]];
        assert_eq!(clients[client].read(&mut reader, "SELECT a FROM t"), expected);
    }
    clients[0].write(&mut copies, &["UPDATE t SET a = 'changed'"]);
    assert_eq!(clients[0].read(&mut reader, "SELECT a FROM t"), [[text("changed")]]);
    copies.run(&["UPDATE t SET a = 'newer'"]);
    assert_eq!(clients[0].read(&mut reader, "SELECT a FROM main.t"), [[text("newer")]]);
    reader.hold_snapshot();
    assert_eq!(clients[2].read(&mut reader, "SELECT a FROM t"), [[text("newer")]]);
}

#[test]
fn withheld_image_stays_as_it_is_and_is_demanded_by_a_view_that_lists_tables() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a)",
        "CREATE VIEW listing AS SELECT name FROM pragma_table_list",
    ]);
    let withheld = quorate_sql::temp::WITHHELD;
    let mut client = Client(ConnectionState { temp: withheld.clone(), ..Default::default() });
    client.write(&mut copies, &["INSERT INTO t VALUES(1)"]);
    let mut reader = copies.follower.reader().unwrap();
    assert_eq!(client.read(&mut reader, "SELECT a FROM t"), [[int(1)]]);
    // The second run has the statement from the cache.
    for _ in 0..2 {
        let request = client.request(&["SELECT * FROM listing"]);
        let read = reader.query(&request, &copies.limits).unwrap().1.result;
        let written = client.try_write(&mut copies, &["INSERT INTO t SELECT * FROM listing"]);
        for result in [read, written] {
            assert_kind(&result.unwrap_err(), SqlErrorKind::Statement, "temporary objects");
        }
    }
    assert_eq!(client.0.temp, withheld);
    assert_eq!(query(&copies.follower, "SELECT a FROM t"), [[int(1)]]);
}
