//! SQL dumps, exchanged with the `sqlite3` program in both directions.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::process::{Command, Stdio};

use quorate_tests::{
    CheckOutput as _, Lab, Node, Piped, SETTLE_TIMEOUT, await_verified, eventually, with_database,
    with_database_on,
};
use rusqlite::Connection;
use serde_json::json;

use super::command_completion::query;

const HEADER: &str = "PRAGMA foreign_keys=OFF;\nBEGIN TRANSACTION;\n";

/// Runs the `sqlite3` program on the file `input`, and returns its output.
fn sqlite3(database: &str, input: &str) -> Vec<u8> {
    let input = fs::File::open(input).expect("the input exists");
    let output = Command::new("sqlite3").args(["-bail", database]).stdin(input).output();
    let output = output.expect("sqlite3 is installed (apt-get install sqlite3)");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    output.stdout
}

/// Creates a database with `sqlite3`. Returns the paths of the database and of its dump.
fn database_and_dump(lab: &Lab, script: &str) -> (String, String) {
    let (database, dump) = (lab.path_string("original.sqlite"), lab.path_string("original.sql"));
    sqlite3(&database, &lab.file("create.sql", script));
    fs::write(&dump, sqlite3(&database, &lab.file("dump.sql", ".dump\n"))).expect("written");
    (database, dump)
}

/// The schema and all stored rows, with exact types and bytes. SQLite builds differ in whether they
/// have `sqlite_stat4`.
fn content(database: &str) -> Vec<String> {
    let conn = Connection::open(database).expect("a database");
    let rows = |sql: &str| -> Vec<String> {
        let mut statement = conn.prepare(sql).expect("a query");
        let columns = 0..statement.column_count();
        let format = |row: &rusqlite::Row<'_>| {
            Ok(columns.clone().map(|at| format!("{:?} ", row.get_ref_unwrap(at))).collect())
        };
        statement.query_map([], format).and_then(Iterator::collect).expect("rows")
    };
    let objects = "FROM sqlite_schema WHERE name NOT GLOB '_quorate*' AND name <> 'sqlite_stat4'";
    let mut all = rows(&format!("SELECT type, name, tbl_name, sql {objects} ORDER BY name"));
    let tables = format!("SELECT name {objects} AND type = 'table' AND rootpage ORDER BY name");
    let mut tables = conn.prepare(&tables).expect("a query");
    for table in tables.query_map([], |row| row.get::<_, String>(0)).expect("names") {
        all.extend(rows(&format!("SELECT * FROM \"{}\"", table.expect("a name"))));
    }
    all
}

#[track_caller]
fn assert_same_content(actual: &str, expected: &str) {
    let (actual, expected) = (content(actual), content(expected));
    let difference = actual.iter().zip(&expected).find(|(actual, expected)| actual != expected);
    assert_eq!((difference, actual.len()), (None, expected.len()));
}

/// Compares the node's copy of `database`, and what `sqlite3` makes of its dump, with `expected`.
fn assert_copy_and_dump(lab: &Lab, node: &Node, database: &str, expected: &str) {
    let (backup, reloaded) = (lab.path_string(database), lab.path_string(&format!("{database}2")));
    // A backup shows the node's own copy, which may be behind.
    await_verified(node, database);
    node.run_ok(&["backup", database, &backup]);
    assert_same_content(&backup, expected);
    let dump = node.run_with(&["shell", database], &[], ".dump\n").assert(0, &[]);
    sqlite3(&reloaded, &lab.file("exported.sql", &dump));
    assert_same_content(&reloaded, expected);
}

/// Runs a command with the file `input` as its standard input.
fn run_on_file(node: &Node, args: &[&str], input: &str) {
    let output = node.command(args).stdin(fs::File::open(input).expect("a file")).output();
    let output = output.expect("the command runs");
    assert!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
}

#[test]
fn every_way_of_loading_gives_the_same_database() {
    let lab = Lab::loopback();
    let nodes = lab.cluster(2);
    let (original, dump) = database_and_dump(&lab, include_str!("dumps/schema.sql"));
    for name in ["shell", "restored", "again", "of_backup"] {
        nodes[0].run_ok(&["db", "create", name]);
    }
    run_on_file(&nodes[0], &["shell", "shell"], &dump);
    run_on_file(&nodes[0], &["restore", "restored", "-", "--yes"], &dump);
    nodes[0].run_ok(&["db", "create", "from_dump", "--from", &dump]);
    run_on_file(&nodes[0], &["db", "create", "from_file", "--from", "-"], &original);
    let exported = nodes[0].run_with(&["shell", "shell"], &[], ".dump\n").assert(0, &[]);
    let read = format!(".read {}\n", lab.file("own.sql", &exported));
    nodes[1].run_with(&["shell", "again"], &[], &read).assert(0, &[]);
    // The dump of a backup includes Quorate's internal tables.
    nodes[0].run_ok(&["backup", "shell", &lab.path_string("backup")]);
    fs::write(&dump, sqlite3(&lab.path_string("backup"), &lab.path_string("dump.sql")))
        .expect("written");
    run_on_file(&nodes[1], &["shell", "of_backup"], &dump);

    for name in ["shell", "restored", "from_dump", "from_file", "again", "of_backup"] {
        assert_copy_and_dump(&lab, &nodes[1], name, &original);
        let script = "INSERT INTO words VALUES('hello'); INSERT INTO old VALUES('hello');
            INSERT INTO boxes VALUES(2, 2, 4); INSERT INTO pets(home) VALUES(1);
            SELECT (SELECT count(*) FROM words('hello')) AS a, (SELECT rowid FROM \"no content\"('hello')) AS b,
              (SELECT count(*) FROM old WHERE body MATCH 'hello') AS c, (SELECT count(*) FROM boxes) AS d,
              (SELECT rowid FROM notes('it')) AS e, (SELECT entry FROM log) AS f;
            PRAGMA foreign_keys;";
        let output = nodes[0].run_with(&["shell", name, "--mode", "csv"], &[], script);
        assert_eq!(output.assert(0, &[]), "a,b,c,d,e,f\n2,7,2,2,4,10\nforeign_keys\n1\n", "{name}");
        await_verified(&nodes[0], name);
    }

    let part = nodes[0].run_with(&["shell", "shell"], &[], ".dump words pets\n").assert(0, &[]);
    let copy = lab.path_string("part");
    sqlite3(&copy, &lab.file("part.sql", &part));
    let check = "SELECT count(*) FROM words('hello'); SELECT count(*) FROM sqlite_schema \
        WHERE name IN ('by_note', 'logged'); SELECT * FROM sqlite_schema WHERE name = 'homes';";
    assert_eq!(sqlite3(&copy, &lab.file("check.sql", check)), b"2\n2\n");
}

/// The spellings of sqlite3 3.53, which the installed version may not use.
#[test]
fn dumps_of_newer_versions_load() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let dump = format!(
        "/* a warning */\n{HEADER}CREATE TABLE n(a, b);\nINSERT INTO n VALUES(unistr('a\\u000ab'),-Inf);\n\
         PRAGMA writable_schema=ON;\nCREATE TABLE IF NOT EXISTS sqlite_sequence(name,seq);\n\
         DELETE FROM sqlite_sequence;\nPRAGMA writable_schema=OFF;\nCOMMIT;\n"
    );
    nodes[0].run_with(&["shell", "demo"], &[], &dump).assert(0, &[]);
    nodes[0].run_with(&["db", "create", "other", "--from", "-"], &[], &dump).assert(0, &[]);
    for name in ["demo", "other"] {
        assert_eq!(query(&nodes[0], name, "SELECT a FROM n WHERE b = -9e999"), "a\nb");
    }
}

/// Larger than a log entry, a request and the largest allowed result.
#[test]
fn large_dump_is_loaded_and_exported() {
    let lab = Lab::loopback();
    let nodes = with_database_on(&lab, lab.nodes_with(2, ["--max-result-size", "8"]));
    let script = "CREATE TABLE notes(id INTEGER PRIMARY KEY, body TEXT);
        WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50000)
        INSERT INTO notes SELECT i, hex(randomblob(100)) FROM n;";
    let (original, dump) = database_and_dump(&lab, script);
    nodes[0].run_ok(&["sql", "demo", "DROP TABLE t"]);
    run_on_file(&nodes[0], &["shell", "demo"], &dump);
    assert_copy_and_dump(&lab, &nodes[1], "demo", &original);

    // The pipe holds the dump back while another client writes.
    let mut shell = nodes[1].command(&["shell", "demo"]);
    let mut shell = shell.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("a shell");
    shell.stdin.take().expect("a pipe").write_all(b".dump\n").expect("written");
    let mut first = [0];
    std::io::Read::read_exact(shell.stdout.as_mut().expect("a pipe"), &mut first).expect("output");
    let change = ["DELETE FROM notes WHERE id > 49000", "PRAGMA user_version = 1"];
    nodes[1].run_ok(&[&["sql", "demo"], &change[..]].concat());
    let rest = shell.wait_with_output().expect("the shell exits").stdout;
    let exported = fs::read(lab.path("exported.sql")).expect("a file");
    assert!([&first[..], &rest].concat() == exported, "the dump must show one state");
}

#[test]
fn failed_or_truncated_dump_changes_nothing() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    let scratch = lab.path_string("scratch");
    fs::create_dir(&scratch).expect("a directory");
    let rows: String = (4..3000).map(|line| format!("INSERT INTO u VALUES({line});\n")).collect();
    let start = format!("{HEADER}CREATE TABLE u(id INTEGER PRIMARY KEY);\n{rows}");
    let broken_index = "PRAGMA writable_schema=ON;\n\
        INSERT INTO sqlite_schema(type,name,tbl_name,rootpage,sql)\
        VALUES('table','f','f',0,'CREATE VIRTUAL TABLE f USING fts5(a)');\nCOMMIT;\n";
    for (end, problem) in [
        ("", "without COMMIT"),
        ("INSERT INTO u VAL", "line 3000: the input ends inside a statement"),
        ("INSERT INTO u VALUES(7);\nINSERT INTO u VALUES(1);\nCOMMIT;\n", "line 3000: UNIQUE"),
        (broken_index, ""),
    ] {
        for args in [
            &["shell", "demo"][..],
            &["restore", "demo", "-", "--yes"],
            &["db", "create", "other", "--from", "-"],
        ] {
            let (code, _, errors) =
                node.run_with(args, &[("TMPDIR", &scratch)], &(start.clone() + end));
            assert!(
                matches!(code, 1 | 2) && errors.contains(problem),
                "{args:?}: {code}: {errors}"
            );
        }
    }

    // Killed while they wait for more input.
    let mut shell = Piped::start(node.command(&["shell", "demo", "--mode", "csv"]));
    shell.send_and_await(&format!("{start}SELECT count(*) FROM u;"), |line| line.trim() == "2996");
    shell.kill();
    let mut restore = node.command(&["restore", "demo", "-", "--yes"]);
    let restore = restore.env("TMPDIR", &scratch).stdin(Stdio::piped()).spawn();
    let mut restore = restore.expect("the command starts");
    // More than a pipe holds, so the command is running the script when this returns.
    let input = start + &"SELECT 1;\n".repeat(50_000);
    restore.stdin.as_mut().expect("a pipe").write_all(input.as_bytes()).expect("written");
    restore.kill().and_then(|()| restore.wait()).expect("killed");

    node.run_ok(&["sql", "demo", "INSERT INTO t(id) VALUES(1)", "--timeout", "60"]);
    let tables = "SELECT group_concat(name) FROM sqlite_schema WHERE name NOT GLOB '_quorate*'";
    assert_eq!(node.query("demo", tables), Ok(vec![json!(["t"])]));
    assert_eq!(node.get("/db/other").expect("a response").0, 404);
    assert_eq!(fs::read_dir(Path::new(&scratch)).expect("a directory").count(), 0);
}

#[test]
fn client_that_vanishes_during_create_leaves_no_database() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let (address, token) = (nodes[0].http().expect("an address"), nodes[0].admin_token());
    let mut socket = lab.inside(1, || TcpStream::connect(&address)).expect("a connection");
    let request = format!(
        "POST /db/other/import HTTP/1.1\r\nhost: {address}\r\nauthorization: Bearer {token}\r\n\
         content-length: 100000\r\n\r\nSQLite format 3\0"
    );
    socket.write_all(request.as_bytes()).expect("written");
    let await_status = |expected: u16| {
        eventually(&format!("/db/other returns {expected}"), SETTLE_TIMEOUT, || {
            nodes[0].get("/db/other")?.0.eq(&expected).then_some(()).ok_or("not yet".to_owned())
        });
    };
    await_status(200);
    drop(socket);
    await_status(404);

    let dump = lab.file("dump.sql", "CREATE TABLE other(a);");
    nodes[0].run(&["db", "create", "demo", "--from", &dump]).assert(1, &["already exists"]);
    assert_eq!(query(&nodes[0], "demo", "SELECT count(*) FROM t"), 0);
}
