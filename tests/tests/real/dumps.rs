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

const RAW: &str = "--encoding=raw";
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
    for name in ["shell", "restored", "again", "of_backup", "imported"] {
        nodes[0].run_ok(&["db", "create", name]);
    }
    // One of its strings is not UTF-8.
    nodes[0].run(&["import", "imported", &dump]).assert(1, &["is not UTF-8", "--encoding raw"]);
    run_on_file(&nodes[0], &["import", "imported", "-", RAW], &dump);
    run_on_file(&nodes[0], &["shell", "shell", RAW], &dump);
    run_on_file(&nodes[0], &["restore", "restored", "-", "--yes", RAW], &dump);
    nodes[0].run_ok(&["db", "create", "from_dump", "--from", &dump, RAW]);
    run_on_file(&nodes[0], &["db", "create", "from_file", "--from", "-"], &original);
    let exported = nodes[0].run_with(&["shell", "shell"], &[], ".dump\n").assert(0, &[]);
    let read = format!(".read {}\n", lab.file("own.sql", &exported));
    nodes[1].run_with(&["shell", "again"], &[], &read).assert(0, &[]);
    // The dump of a backup includes Quorate's internal tables.
    nodes[0].run_ok(&["backup", "shell", &lab.path_string("backup")]);
    fs::write(&dump, sqlite3(&lab.path_string("backup"), &lab.path_string("dump.sql")))
        .expect("written");
    run_on_file(&nodes[1], &["shell", "of_backup", RAW], &dump);

    for name in ["shell", "restored", "from_dump", "from_file", "again", "of_backup", "imported"] {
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

/// Loads the file `dump` into a new database by each route. Returns their names, exit codes and errors.
fn load_by_every_route(node: &Node, prefix: &str, dump: &str) -> Vec<(String, i32, String)> {
    let read = format!(".read {dump}\n");
    let load = |route: &str| {
        let name = format!("{prefix}_{route}");
        if route != "create" {
            node.run_ok(&["db", "create", &name]);
        }
        let (code, _, errors) = match route {
            "create" => node.run_with(&["db", "create", &name, "--from", dump], &[], ""),
            "restore" => node.run_with(&["restore", &name, dump, "--yes"], &[], ""),
            "import" => node.run_with(&["import", &name, dump], &[], ""),
            _ => node.run_with(&["shell", &name], &[], &read),
        };
        (name, code, errors)
    };
    ["create", "restore", "import", "shell"].map(load).into()
}

/// An export of Cloudflare D1 has no transaction, and may have a child before its parent.
const D1: &str = "PRAGMA defer_foreign_keys=TRUE;\nCREATE TABLE loans(book REFERENCES works(id));\n\
    INSERT INTO loans VALUES(7);\nCREATE TABLE works(id INTEGER PRIMARY KEY);\n\
    INSERT INTO works VALUES(7);\n";

#[test]
fn dumps_of_other_systems_load_by_every_route() {
    let lab = Lab::loopback();
    let node = &lab.cluster(1)[0];
    // rqlite sorts the tables by name, and compresses on request.
    let rqlite = format!(
        "{HEADER}DELETE FROM \"sqlite_sequence\";\nINSERT INTO \"sqlite_sequence\" VALUES('users',9);\n\
         CREATE TABLE users(id INTEGER PRIMARY KEY AUTOINCREMENT);\n\
         INSERT INTO \"users\" VALUES(2);\nCOMMIT;\n"
    );
    let rqlite = lab.file("rqlite.sql", &rqlite);
    assert!(Command::new("gzip").arg(&rqlite).status().expect("gzip runs").success());
    // As PowerShell's `>` writes it.
    let turso = format!(
        "\u{feff}{HEADER}CREATE TABLE IF NOT EXISTS notes(body);\nINSERT INTO notes VALUES('é\nü');\nCOMMIT;\n"
    );
    let utf16 =
        Vec::from_iter(turso.replace('\n', "\r\n").encode_utf16().flat_map(u16::to_le_bytes));
    fs::write(lab.path("turso.sql"), utf16).expect("written");
    for (system, dump, sql, expected) in [
        (
            "d1",
            lab.file("d1.sql", D1),
            "SELECT 'book ' || id FROM loans JOIN works ON id = book",
            "book 7",
        ),
        (
            "rqlite",
            rqlite + ".gz",
            "SELECT name || seq || id FROM sqlite_sequence, users",
            "users92",
        ),
        ("turso", lab.path_string("turso.sql"), "SELECT body FROM notes", "é\nü"),
    ] {
        for (name, code, errors) in load_by_every_route(node, system, &dump) {
            assert_eq!(code, 0, "{name}: {errors}");
            assert_eq!(query(node, &name, sql), expected, "{name}");
        }
    }
}

#[test]
fn dump_without_a_transaction_loads_whole_or_not_at_all() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    let tables = "SELECT 'tables: ' || count(*) FROM sqlite_schema WHERE name NOT GLOB '_quorate*'";
    let conflicting = lab.file("d1.sql", &format!("{D1}INSERT INTO works VALUES(7);\n"));
    for (name, code, errors) in load_by_every_route(node, "d1", &conflicting) {
        assert!(code != 0 && errors.contains("line 6: UNIQUE"), "{name}: {errors}");
        assert!(name == "d1_create" || query(node, &name, tables) == "tables: 0", "{name}");
    }
    let orphan = format!("{D1}INSERT INTO loans VALUES(8);\n");
    node.run_with(&["shell", "d1_shell"], &[], &orphan).assert(1, &["FOREIGN KEY", "table loans"]);
    assert_eq!(query(node, "d1_shell", tables), "tables: 0");
    // Foreign keys are enforced again after the load.
    let read = format!(".read {}\nINSERT INTO loans VALUES(8);", lab.file("whole.sql", D1));
    node.run_with(&["shell", "d1_shell"], &[], &read).assert(1, &["line 2: FOREIGN KEY"]);

    let data = node.run_with(&["shell", "d1_shell"], &[], ".dump --data-only\n").assert(0, &[]);
    node.run_ok(&["sql", "d1_shell", "DELETE FROM loans"]);
    for args in [&["shell", "d1_shell"][..], &["import", "d1_shell", "-"]] {
        node.run_with(args, &[], &data).assert(1, &["line 2: UNIQUE", "Nothing was imported"]);
        assert_eq!(node.query("d1_shell", "SELECT * FROM loans"), Ok(vec![]));
    }
    node.run_ok(&["sql", "d1_shell", "DELETE FROM works"]);
    node.run_with(&["shell", "d1_shell"], &[], &data).assert(0, &[]);
    assert_eq!(node.query("d1_shell", "SELECT * FROM loans, works"), Ok(vec![json!([7, 7])]));

    // A program that waits for each result is no dump.
    let mut shell = Piped::start(node.command(&["shell", "demo"]));
    shell.send_and_await("INSERT INTO t VALUES(1,1,1);", |line| line.contains("1 row affected"));
    assert_eq!(node.query("demo", "SELECT id FROM t"), Ok(vec![json!([1])]));
    shell.finish().assert(0, &[]);
}

#[test]
fn dump_adds_to_a_database_without_harming_its_counters_and_indexes() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    let load = |route: &[&str], script: &str| node.run_with(route, &[], script);
    let (shell, import) = (&["shell", "demo"][..], &["import", "demo", "-"][..]);
    let schema = "CREATE TABLE docs(id INTEGER PRIMARY KEY AUTOINCREMENT, body);
        CREATE VIRTUAL TABLE words USING fts5(body, content=docs, content_rowid=id);
        CREATE TRIGGER indexed AFTER INSERT ON docs BEGIN
          INSERT INTO words(rowid, body) VALUES(new.id, new.body); END;
        INSERT INTO docs VALUES (2, 'apple'), (3, 'pear'), (100, 'gone'); DELETE FROM docs WHERE id = 100;";
    load(shell, schema).assert(0, &[]);
    let counters = "SELECT group_concat(name || seq, ' ' ORDER BY name) FROM sqlite_sequence";
    let dump = format!(
        "{HEADER}CREATE TABLE s(id INTEGER PRIMARY KEY AUTOINCREMENT);\nINSERT INTO s VALUES(1);\n\
         DELETE FROM sqlite_sequence;\nINSERT INTO sqlite_sequence VALUES('s',9);\nCOMMIT;\n"
    );
    for route in [shell, import] {
        load(route, &dump.replace("COMMIT", "ROLLBACK")).assert(1, &["a dump that failed"]);
        load(route, &dump).assert(0, &[]);
        assert_eq!(query(node, "demo", counters), "docs100 s9");
        let data = "INSERT INTO s VALUES(2);\nINSERT INTO sqlite_sequence VALUES('s',12);\n\
            INSERT INTO sqlite_stat1 VALUES('s',NULL,'1');\n";
        load(route, data).assert(0, &[]);
        assert_eq!(query(node, "demo", counters), "docs100 s12");
        node.run_ok(&["sql", "demo", "DROP TABLE s"]);
    }

    let data = node.run_ok(&["export", "demo", "--data-only"]);
    node.run_ok(&["sql", "demo", "DELETE FROM docs"]);
    load(import, &data).assert(0, &[]);
    assert_eq!(
        query(node, "demo", "SELECT group_concat(rowid || body) FROM words('pear')"),
        "3pear"
    );
    node.run_ok(&["sql", "demo", "CREATE VIRTUAL TABLE bare USING fts5(body, content='')"]);
    node.run(&["export", "demo", "--data-only"]).assert(1, &["index bare has no content"]);

    // Python's `iterdump` sorts the tables by name.
    let python = D1.replace("PRAGMA defer_foreign_keys=TRUE", "BEGIN TRANSACTION") + "COMMIT;\n";
    load(shell, &python).assert(0, &[]);
}

#[test]
fn imported_script_is_one_transaction() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let import = |script: &str| nodes[0].run_with(&["import", "demo", "-"], &[], script);
    let start = "BEGIN;\nCREATE TABLE u(a);\nCOMMIT;\nINSERT INTO t(id) SELECT 1;\n";
    for (end, problem) in [
        ("DELETE FROM missing;", "line 5: no such table"),
        ("BEGIN;\nROLLBACK;", "line 6: ROLLBACK marks"),
        ("PRAGMA foreign_keys = OFF;\nDELETE FROM u;", "line 6: the script has changed PRAGMA"),
        (".mode csv", "line 5: dot commands"),
    ] {
        import(&format!("{start}{end}")).assert(1, &[problem, "Nothing was imported"]);
    }
    assert_eq!(import(start).assert(0, &[]), "4 statements run\n");
    assert_eq!(nodes[0].query("demo", "SELECT id FROM t LEFT JOIN u"), Ok(vec![json!([1])]));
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
            &["import", "demo", "-"],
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
