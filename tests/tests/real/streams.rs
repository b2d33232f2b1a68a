//! A Hrana stream behaves like one SQLite connection, at every node and through the proxy.

use std::time::Duration;

use quorate_tests::{
    Lab, Node, Proxy, add_user_with_token, await_copies_online, await_verified, eventually,
    exchange, with_database, with_user,
};
use rusqlite::Connection;
use rusqlite::types::ValueRef;
use serde_json::{Value, json};

use super::proxy::{owner, seed_url};

const DEADLINE: Duration = Duration::from_secs(60);
const COUNTERS: &str = "SELECT last_insert_rowid(), changes(), total_changes()";

/// Three nodes and a proxy. The database `demo` has copies on the first two nodes.
pub(super) struct Cluster {
    proxy: Proxy,
    pub(super) nodes: Vec<Node>,
    pub(super) lab: Lab,
    pub(super) writer: String,
    reader: String,
}

impl Cluster {
    pub(super) fn start() -> Self {
        Self::start_with([])
    }

    /// Like [`Cluster::start`], with extra `flags` for every node.
    pub(super) fn start_with<const N: usize>(flags: [&str; N]) -> Self {
        let lab = Lab::loopback();
        let mut nodes = lab.nodes_with(3, flags);
        lab.start(&mut nodes);
        let [_, writer, reader] = ["admin", "writer", "reader"]
            .map(|role| add_user_with_token(&nodes[0], &format!("{role}1"), role));
        // Consecutive statements of a transaction reach the cluster through different nodes.
        let to = format!(
            "quorate://{}?strategy=round-robin-request",
            nodes[0].client().expect("a client port")
        );
        let proxy = Proxy::start(&lab, "proxy", &["--url", &to]);
        let cluster = Self { proxy, nodes, lab, writer, reader };
        cluster.create_database();
        cluster
    }

    fn create_database(&self) {
        let config = self.lab.file("db.json", r#"{"clusters": {"*": {"servers": ["n1", "n2"]}}}"#);
        self.nodes[0].run_ok(&["db", "create", "demo", "--db-config", &config]);
        self.wait_until_readable();
    }

    fn wait_until_readable(&self) {
        await_copies_online(&self.nodes);
        for address in self.addresses() {
            eventually("the database is readable", DEADLINE, || {
                self.stream(&address).run("SELECT 1")
            });
        }
    }

    /// The two nodes with a copy, the node without one, and the proxy.
    pub(super) fn addresses(&self) -> Vec<String> {
        let nodes = self.nodes.iter().map(|node| node.http().expect("an HTTP port"));
        nodes.chain([self.proxy.address.clone()]).collect()
    }

    fn stream(&self, address: &str) -> Stream<'_> {
        Stream::to(&self.lab, address, &self.writer)
    }
}

#[derive(Clone)]
pub(super) struct Stream<'c> {
    lab: &'c Lab,
    token: &'c str,
    address: String,
    baton: Value,
    version: u8,
}

impl<'c> Stream<'c> {
    /// A new stream on the database `demo` at `node`.
    pub(super) fn at(lab: &'c Lab, node: &Node, token: &'c str) -> Self {
        Self::to(lab, &node.http().expect("an HTTP port"), token)
    }

    /// Like [`Stream::at`], for the address of a node or a proxy.
    pub(super) fn to(lab: &'c Lab, address: &str, token: &'c str) -> Self {
        Self { lab, token, address: address.to_owned(), baton: Value::Null, version: 3 }
    }

    /// Sends a pipeline, and returns the list of its results.
    pub(super) fn pipeline(&mut self, requests: &[Value]) -> Result<Value, String> {
        let body = json!({ "baton": self.baton, "requests": requests }).to_string();
        let (address, bearer) = (&self.address, format!("Bearer {}", self.token));
        let path = format!("/db/demo/v{}/pipeline", self.version);
        let post = || exchange(address, "POST", &path, &bearer, &body);
        let (status, body) = self.lab.inside(1, post)?;
        if status != 200 {
            return Err(body);
        }
        let mut reply: Value = serde_json::from_str(&body).expect("JSON");
        self.baton = reply["baton"].take();
        Ok(reply["results"].take())
    }

    /// Sends one request. Errors have the form `CODE: message`.
    fn send(&mut self, request: &Value) -> Result<Value, String> {
        let result = &self.pipeline(std::slice::from_ref(request))?[0];
        match ["code", "extended_code", "message"].map(|field| result["error"][field].as_str()) {
            [Some(code), Some(extended), Some(message)] => {
                Err(format!("{code} ({extended}): {message}"))
            }
            [Some(code), None, Some(message)] => Err(format!("{code}: {message}")),
            _ => Ok(result["response"].clone()),
        }
    }

    /// Runs a statement and returns all its values, separated by spaces.
    pub(super) fn run(&mut self, sql: &str) -> Result<String, String> {
        let response = self.send(&json!({ "type": "execute", "stmt": { "sql": sql } }))?;
        let rows = response["result"]["rows"].as_array().expect("rows");
        let values = rows.iter().flat_map(|row| row.as_array().expect("a row"));
        let values: Vec<_> =
            values.map(|value| value["value"].as_str().expect("a value")).collect();
        Ok(values.join(" "))
    }

    fn sequence(&mut self, sql: &str) -> Result<Value, String> {
        self.send(&json!({ "type": "sequence", "sql": sql }))
    }

    /// Runs a batch in which each step requires the previous one to succeed. A `ROLLBACK` step
    /// requires the opposite.
    fn batch(&mut self, statements: &[&str]) {
        let step = |(index, sql): (usize, &&str)| {
            let ok = index.checked_sub(1).map(|step| json!({ "type": "ok", "step": step }));
            let condition =
                if *sql == "ROLLBACK" { json!({ "type": "not", "cond": ok }) } else { json!(ok) };
            json!({ "stmt": { "sql": sql }, "condition": condition })
        };
        let steps: Vec<Value> = statements.iter().enumerate().map(step).collect();
        self.send(&json!({ "type": "batch", "batch": { "steps": steps } })).expect("a response");
    }

    #[track_caller]
    pub(super) fn assert_fails(&mut self, sql: &str, expected: &str) {
        let error = self.run(sql).expect_err(sql);
        assert!(error.contains(expected), "{sql}: {error}");
    }

    /// Checks that the connection state equals that of `sqlite`.
    #[track_caller]
    fn assert_state(&mut self, sqlite: &Connection, after: &str) {
        let response = self.send(&json!({ "type": "get_autocommit" })).expect("a response");
        assert_eq!(response["is_autocommit"], sqlite.is_autocommit(), "after {after}");
        assert_eq!(
            self.run(COUNTERS),
            Ok(query(sqlite, COUNTERS).expect("counters")),
            "after {after}"
        );
    }

    /// Runs each line here and in `sqlite`, and compares the results and the connection state.
    fn compare(&mut self, sqlite: &Connection, script: &str) {
        for sql in script.trim().lines() {
            match (self.run(sql), query(sqlite, sql)) {
                (Ok(actual), Ok(expected)) => assert_eq!(actual, expected, "{sql}"),
                (Err(actual), Err(expected)) => {
                    assert!(actual.contains(&expected.to_string()), "{actual} / {expected}");
                }
                different => panic!("{sql}: {different:?}"),
            }
            self.assert_state(sqlite, sql);
        }
    }
}

fn query(sqlite: &Connection, sql: &str) -> rusqlite::Result<String> {
    let mut statement = sqlite.prepare(sql)?;
    let width = statement.column_count();
    let (mut rows, mut values) = (statement.raw_query(), Vec::new());
    while let Some(row) = rows.next()? {
        for column in 0..width {
            let ValueRef::Integer(value) = row.get_ref(column)? else { panic!("not an integer") };
            values.push(value.to_string());
        }
    }
    Ok(values.join(" "))
}

/// Creates empty parent and child tables in the cluster and in a new SQLite database.
fn reset_tables(cluster: &Cluster, address: &str) -> Connection {
    let schema = "
        DROP TABLE IF EXISTS c; DROP TABLE IF EXISTS p; DROP TABLE IF EXISTS log;
        CREATE TABLE p (id INTEGER PRIMARY KEY);
        CREATE TABLE c (p REFERENCES p ON DELETE CASCADE DEFERRABLE INITIALLY DEFERRED);
        CREATE TABLE log (a DEFAULT (last_insert_rowid()), b DEFAULT (changes()), c DEFAULT 0);
        CREATE TABLE IF NOT EXISTS noise (a)";
    cluster.stream(address).sequence(schema).expect("the schema");
    let sqlite = Connection::open_in_memory().expect("a database");
    sqlite.execute_batch(&format!("PRAGMA foreign_keys = ON; {schema}")).expect("the schema");
    sqlite
}

#[test]
fn change_counters_match_sqlite() {
    let log = format!("INSERT INTO log {COUNTERS}");
    let script = format!(
        "SELECT 1
        INSERT INTO p VALUES (41)
        INSERT INTO c VALUES (last_insert_rowid())
        INSERT INTO p VALUES (1), (2), (3)
        SELECT id FROM p WHERE changes() = 3 AND rowid = last_insert_rowid()
        INSERT INTO log DEFAULT VALUES
        INSERT INTO p VALUES (50), (last_insert_rowid() + 100) RETURNING id, changes()
        CREATE TABLE copied AS {COUNTERS}, CAST(1 AS NUMERIC)
        SELECT * FROM copied
        DROP TABLE copied
        UPDATE p SET id = 0 WHERE 0
        INSERT INTO p VALUES (60), (41)
        INSERT OR IGNORE INTO p VALUES (61), (41)
        INSERT INTO missing VALUES (1)
        INSERT INTO c VALUES (999)
        WITH x AS (SELECT 41) DELETE FROM p WHERE id IN x
        CREATE TRIGGER t AFTER INSERT ON p BEGIN {log}; UPDATE log SET c = c; {log}; END
        INSERT INTO p VALUES (70), (71), (72)
        INSERT INTO p VALUES (73), (1)
        INSERT INTO p VALUES (74), (75)
        BEGIN
        INSERT INTO p VALUES (last_insert_rowid() + changes())
        INSERT INTO p VALUES (80), (1)
        COMMIT
        BEGIN
        SAVEPOINT s
        INSERT INTO p VALUES (90), (91)
        ROLLBACK TO s
        ROLLBACK"
    );
    let cluster = Cluster::start();
    let addresses = cluster.addresses();
    for address in &addresses {
        let sqlite = reset_tables(&cluster, address);
        let (mut stream, mut other) = (cluster.stream(address), cluster.stream(address));
        for sql in script.lines() {
            if sqlite.is_autocommit() {
                other.run("INSERT INTO noise VALUES (1), (2), (3), (4), (5)").unwrap();
            }
            stream.compare(&sqlite, sql);
        }
        let sequence = "INSERT INTO p VALUES (200); INSERT INTO c VALUES (last_insert_rowid())";
        stream.sequence(sequence).unwrap();
        sqlite.execute_batch(sequence).unwrap();
        for last in [&log, "INSERT INTO p VALUES (1)", "INSERT INTO c VALUES (999)"] {
            let batch = ["BEGIN", &log, "INSERT INTO p VALUES (NULL)", last, "COMMIT", "ROLLBACK"];
            stream.batch(&batch);
            if sqlite.execute_batch(&batch[..5].join(";")).is_err() {
                sqlite.execute_batch("ROLLBACK").unwrap();
            }
            stream.assert_state(&sqlite, last);
        }
        // The baton carries the counters to another node.
        if *address != cluster.proxy.address {
            stream.address.clone_from(&addresses[0]);
        }
        stream.compare(&sqlite, "SELECT * FROM log\nSELECT * FROM p\nSELECT * FROM c");
    }
    await_verified(&cluster.nodes[0], "demo");
}

#[test]
fn shell_keeps_change_counters_between_statements() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let script = "INSERT INTO t (id) VALUES (40), (41);
        INSERT INTO t VALUES (50, last_insert_rowid(), changes());
        SELECT writer, number, total_changes() FROM t WHERE id = last_insert_rowid();";
    let (code, output, errors) =
        nodes[0].run_with(&["shell", "demo", "--mode", "csv"], &[], script);
    assert!(code == 0 && output.ends_with("\n41,2,3\n"), "{output}{errors}");
}

#[test]
fn savepoints_and_conflict_resolutions_match_sqlite() {
    let script = "
        RELEASE nope
        ROLLBACK TO nope
        SAVEPOINT a
        INSERT INTO p VALUES (1)
        BEGIN
        SAVEPOINT A
        INSERT INTO p VALUES (2)
        RELEASE nope
        RELEASE a
        SAVEPOINT b
        INSERT INTO c VALUES (3)
        RELEASE a
        ROLLBACK TO b
        RELEASE a
        RELEASE a
        SAVEPOINT a
        DELETE FROM p
        ROLLBACK TO a
        COMMIT
        INSERT OR FAIL INTO p VALUES (5), (1), (6)
        BEGIN
        INSERT OR FAIL INTO p VALUES (7), (1), (8)
        COMMIT
        BEGIN
        INSERT INTO p VALUES (9)
        INSERT OR ROLLBACK INTO p VALUES (10), (1)
        INSERT INTO p VALUES (11)
        ROLLBACK
        CREATE TRIGGER t BEFORE INSERT ON p BEGIN INSERT INTO log (c) VALUES (new.id); \
            SELECT RAISE(FAIL, 'f') WHERE new.id = 20; SELECT RAISE(ROLLBACK, 'r') WHERE new.id = 21; END
        INSERT INTO p VALUES (20)
        SAVEPOINT a
        INSERT INTO p VALUES (22), (21)
        RELEASE a
        SELECT id FROM p UNION ALL SELECT c FROM log";
    let cluster = Cluster::start();
    for address in &cluster.addresses()[2..] {
        let sqlite = reset_tables(&cluster, address);
        let mut stream = cluster.stream(address);
        stream.compare(&sqlite, script);
        stream.assert_fails("RELEASE nope", "SQLITE_UNKNOWN (SQLITE_ERROR): ");
        let duplicate = "SQLITE_CONSTRAINT (SQLITE_CONSTRAINT_PRIMARYKEY): ";
        stream.assert_fails("INSERT INTO p VALUES (1)", duplicate);
        stream.run("BEGIN").unwrap();
        stream.assert_fails("INSERT OR ROLLBACK INTO p VALUES (1)", duplicate);
        let mut reader = Stream { token: &cluster.reader, ..cluster.stream(address) };
        reader.sequence("SAVEPOINT a; SELECT 1; SAVEPOINT b; ROLLBACK TO a; RELEASE a").unwrap();
    }
    await_verified(&cluster.nodes[0], "demo");
}

#[test]
fn failed_commit_leaves_the_transaction_open() {
    let cluster = Cluster::start();
    for address in cluster.addresses() {
        let sqlite = reset_tables(&cluster, &address);
        let mut stream = cluster.stream(&address);
        let violation = ["BEGIN", "INSERT INTO c VALUES (1)", "COMMIT"];
        for continuation in [
            "INSERT INTO p VALUES (2)\nCOMMIT\nROLLBACK\nROLLBACK\nBEGIN\nCOMMIT",
            "SAVEPOINT s\nDELETE FROM c\nROLLBACK TO s\nCOMMIT\nINSERT INTO p VALUES (1)\nCOMMIT",
        ] {
            for form in ["sequence", "batch", "statements"] {
                match form {
                    "sequence" => assert!(stream.sequence(&violation.join(";")).is_err()),
                    "batch" => stream.batch(&violation),
                    _ => {
                        stream.sequence(&violation[..2].join(";")).unwrap();
                        stream.assert_fails("COMMIT", "SQLITE_CONSTRAINT_FOREIGNKEY");
                    }
                }
                sqlite.execute_batch(&violation.join(";")).unwrap_err();
                stream.assert_state(&sqlite, form);
                stream.compare(&sqlite, continuation);
                stream.compare(&sqlite, "SELECT * FROM p UNION ALL SELECT * FROM c\nDELETE FROM p");
            }
        }
    }
}

/// Knex 3.3.0 speaks Hrana 2, and reuses a stream without a rollback after its `COMMIT` has failed.
#[test]
fn statement_after_a_failed_commit_runs_only_if_the_client_cannot_see_the_transaction() {
    let cluster = Cluster::start();
    for (address, version) in cluster.addresses()[2..].iter().flat_map(|it| [(it, 2), (it, 3)]) {
        reset_tables(&cluster, address);
        let mut stream = Stream { version, ..cluster.stream(address) };
        stream.sequence("BEGIN CONCURRENT; SELECT * FROM p; INSERT INTO p VALUES (1)").unwrap();
        cluster.stream(address).run("INSERT INTO p VALUES (2)").unwrap();
        stream.assert_fails("COMMIT", "SQLITE_BUSY");
        stream.assert_fails("COMMIT", "SQLITE_BUSY");
        assert_eq!(stream.run("INSERT INTO p VALUES (3)").is_ok(), version == 2);
        let rows = cluster.stream(address).run("SELECT * FROM p").unwrap();
        assert_eq!(rows, if version == 2 { "2 3" } else { "2" });
    }
}

#[test]
fn rollback_succeeds_after_commit_reports_a_lost_transaction() {
    let cluster = Cluster::start();
    let addresses = cluster.addresses();
    for address in &addresses[2..] {
        reset_tables(&cluster, address);
        let mut stream = cluster.stream(address);
        stream.sequence("BEGIN; INSERT INTO p VALUES (1)").unwrap();
        // This write waits until the owner has ended the idle transaction.
        cluster.stream(address).run("INSERT INTO p VALUES (2)").unwrap();
        stream.assert_fails("COMMIT", "TRANSACTION_LOST");
        stream.run("ROLLBACK").unwrap();
        assert_eq!(stream.run("SELECT * FROM p").unwrap(), "2");

        stream.run("BEGIN IMMEDIATE").unwrap();
        cluster.stream(address).run("INSERT INTO p VALUES (3)").unwrap();
        stream.assert_fails("COMMIT", "TRANSACTION_LOST");
        for sql in ["INSERT INTO p VALUES (4)", "END"] {
            stream.assert_fails(sql, "TRANSACTION_LOST");
        }
        stream.run("ROLLBACK").unwrap();
        stream.assert_fails("ROLLBACK", "SQLITE_UNKNOWN");
    }
}

#[test]
fn stream_finishes_its_transaction_elsewhere_when_its_node_shuts_down() {
    let cluster = Cluster::start();
    let addresses = cluster.addresses();
    // The third node has no copy, so it only forwards the transaction.
    let mut stream = cluster.stream(&addresses[2]);
    stream.sequence("CREATE TABLE a (n); BEGIN; INSERT INTO a VALUES (1)").unwrap();
    cluster.nodes[2].terminate();
    cluster.nodes[2].await_log("node stopped", DEADLINE);
    stream.address.clone_from(&addresses[0]);
    stream.sequence("INSERT INTO a VALUES (2); COMMIT").unwrap();
    eventually("both rows are committed", DEADLINE, || {
        let rows = cluster.stream(&addresses[0]).run("SELECT n FROM a")?;
        if rows == "1 2" { Ok(()) } else { Err(rows) }
    });
}

#[test]
fn read_only_transaction_is_a_snapshot() {
    let cluster = Cluster::start();
    for address in cluster.addresses() {
        let mut writer = cluster.stream(&address);
        for (token, begin) in [(&cluster.writer, "BEGIN READONLY"), (&cluster.reader, "BEGIN")] {
            writer.sequence("CREATE TABLE a (n); INSERT INTO a VALUES (50), (50)").unwrap();
            let mut reader = Stream { token, ..cluster.stream(&address) };
            eventually("the reader sees the rows", DEADLINE, || {
                let rows = reader.run("SELECT n FROM a")?;
                if rows == "50 50" { Ok(()) } else { Err(rows) }
            });
            reader.run(begin).unwrap();
            assert_eq!(reader.run("SELECT n FROM a WHERE rowid = 1").unwrap(), "50");
            writer.run("UPDATE a SET n = iif(rowid = 1, 40, 60)").unwrap();
            assert_eq!(reader.run("SELECT n FROM a WHERE rowid = 2").unwrap(), "50");
            writer.run("DROP TABLE a").unwrap();
            reader.assert_fails("SELECT * FROM missing", "no such table");
            reader.assert_fails("WITH x AS (SELECT 1) DELETE FROM a", "SQLITE_READONLY");
            assert_eq!(reader.run("SELECT n FROM a").unwrap(), "50 50");
            reader.run("COMMIT").unwrap();
            eventually("the reader sees the DROP", DEADLINE, || {
                match reader.run("SELECT n FROM a") {
                    Err(error) if error.contains("no such table") => Ok(()),
                    other => Err(format!("{other:?}")),
                }
            });
        }
    }
    // More transactions than a copy allows at once: ending one releases its snapshot.
    let transactions = "BEGIN READONLY; SELECT 1; ROLLBACK;".repeat(140);
    cluster.stream(&cluster.addresses()[2]).sequence(&transactions).unwrap();
}

#[test]
fn snapshot_is_lost_after_resync_restore_and_drop() {
    let cluster = Cluster::start();
    let addresses = cluster.addresses();
    let backup = cluster.lab.path("empty.sqlite").display().to_string();
    cluster.nodes[0].run_ok(&["backup", "demo", &backup]);
    let assert_lost_by = |addresses: &[String], disrupt: &dyn Fn()| {
        let mut streams: Vec<_> = addresses.iter().map(|address| cluster.stream(address)).collect();
        let setup = "CREATE TABLE IF NOT EXISTS a AS SELECT 7; BEGIN READONLY; SELECT * FROM a";
        for stream in &mut streams {
            stream.sequence(setup).unwrap();
        }
        disrupt();
        for stream in &mut streams {
            let error = eventually("the snapshot is lost", DEADLINE, || {
                match stream.run("SELECT * FROM a") {
                    Ok(rows) => {
                        assert_eq!(rows, "7");
                        Err("still readable".to_owned())
                    }
                    Err(error) => Ok(error),
                }
            });
            assert!(error.starts_with("TRANSACTION_LOST"), "{error}");
            assert!(error.contains("read snapshot") || error.contains("was dropped"), "{error}");
            assert_eq!(stream.run("SELECT 1"), Err(error));
            stream.run("ROLLBACK").unwrap();
        }
        cluster.wait_until_readable();
    };
    let (_, database) = cluster.nodes[0].get("/db/demo").unwrap();
    let follower = usize::from(database["shards"]["main"]["owner"] == "n1");
    assert_lost_by(&addresses[follower..=follower], &|| {
        cluster.nodes[follower].run_ok(&["sync", "demo", "--full", "--force"]);
    });
    let restore = ["restore", "demo", &backup, "--yes"];
    assert_lost_by(&addresses, &|| _ = cluster.nodes[0].run_ok(&restore));
    assert_lost_by(&addresses, &|| {
        cluster.nodes[0].run_ok(&["db", "drop", "demo", "--yes"]);
        cluster.create_database();
    });
}

#[test]
fn row_normalization_is_not_counted_as_a_change() {
    let cluster = Cluster::start();
    let address = &cluster.addresses()[0];
    let (sqlite, mut stream) = (reset_tables(&cluster, address), cluster.stream(address));
    stream.compare(&sqlite, "CREATE TABLE j (a TEXT, s AS (json_array(a)) UNIQUE)");
    stream.compare(&sqlite, "INSERT INTO j VALUES ('[1]'), (json('[2]'))");
    // This row is a duplicate only after normalization.
    stream.run("INSERT INTO j VALUES (json('[1]'))").unwrap_err();
    sqlite.execute_batch("INSERT INTO j VALUES ('x'), ('x')").unwrap_err();
    stream.assert_state(&sqlite, "a failed normalization");
}

#[test]
fn settings_and_temporary_tables_last_for_one_stream() {
    let cluster = Cluster::start();
    let addresses = cluster.addresses();
    for address in &addresses[2..] {
        let sqlite = reset_tables(&cluster, address);
        let (mut stream, mut other) = (cluster.stream(address), cluster.stream(address));
        let script = "PRAGMA synchronous = NORMAL; PRAGMA busy_timeout = 3000;
            PRAGMA cache_size = -8000; PRAGMA temp_store = MEMORY;
            PRAGMA journal_size_limit = 50000000; INSERT INTO p VALUES (1), (2), (3), (4), (5);
            BEGIN; CREATE TEMP TABLE odd AS SELECT id FROM p WHERE id % 2;
            DELETE FROM p WHERE id IN odd; DROP TABLE odd; COMMIT;
            CREATE TEMP TABLE kept AS SELECT * FROM p; INSERT INTO kept VALUES (6)";
        stream.sequence(script).unwrap();
        sqlite.execute_batch(script).unwrap();
        let batch = ["BEGIN", "INSERT INTO kept VALUES (8)", "COMMIT", "ROLLBACK"];
        stream.batch(&batch);
        sqlite.execute_batch(batch[1]).unwrap();
        other.assert_fails("SELECT * FROM kept", "no such table");
        stream.compare(
            &sqlite,
            "BEGIN\nDELETE FROM kept\nROLLBACK\nBEGIN\nINSERT INTO kept VALUES (10)\nCOMMIT
            SELECT * FROM kept\nDROP TABLE kept\nSELECT * FROM p\nPRAGMA query_only = ON",
        );
        other.run("DELETE FROM p").unwrap();
        stream.assert_fails("DELETE FROM p", "SQLITE_READONLY");
    }
    // The baton carries settings and temporary tables to another node.
    let mut stream = cluster.stream(&addresses[2]);
    stream.sequence("CREATE TEMP TABLE p AS SELECT 7; PRAGMA query_only = ON").unwrap();
    stream.address.clone_from(&addresses[0]);
    stream.assert_fails("DELETE FROM p", "SQLITE_READONLY");
    assert_eq!(stream.run("SELECT * FROM p").unwrap(), "7");
}

#[test]
fn stream_continues_at_any_node_and_after_a_restart() {
    let mut cluster = Cluster::start();
    let addresses = cluster.addresses();
    let insert = json!({ "type": "execute", "stmt": { "sql_id": 1 } });
    let mut stream = cluster.stream(&addresses[2]);
    stream.sequence("CREATE TABLE a (n); CREATE TEMP TABLE t AS SELECT 7; BEGIN").unwrap();
    let sql = "INSERT INTO a SELECT * FROM t";
    stream.send(&json!({ "type": "store_sql", "sql_id": 1, "sql": sql })).unwrap();
    for address in &addresses[..3] {
        stream.address.clone_from(address);
        stream.send(&insert).unwrap();
    }
    let baton = stream.baton;
    // The third node has no copy, so the transaction outlives it.
    cluster.nodes[2].restart();
    cluster.lab.await_cluster(&cluster.nodes);
    cluster.wait_until_readable();
    let mut stream = Stream { baton, ..cluster.stream(&cluster.addresses()[2]) };
    stream.send(&insert).unwrap();
    assert_eq!(cluster.stream(&addresses[0]).run("SELECT count(*) FROM a").unwrap(), "0");
    stream.run("COMMIT").unwrap();
    assert_eq!(cluster.stream(&addresses[1]).run("SELECT n FROM a").unwrap(), "7 7 7 7");
    // A snapshot stays on its copy, whichever node receives the next statement.
    stream.sequence("BEGIN READONLY; SELECT * FROM a").unwrap();
    cluster.stream(&addresses[0]).run("DELETE FROM a").unwrap();
    for address in &addresses[..2] {
        stream.address.clone_from(address);
        assert_eq!(stream.run("SELECT count(*) FROM a, t").unwrap(), "4");
    }
}

#[test]
fn repeated_steps_are_refused_and_never_autocommit() {
    let cluster = Cluster::start();
    for address in cluster.addresses() {
        reset_tables(&cluster, &address);
        let rows = || cluster.stream(&address).run("SELECT * FROM p").unwrap();
        let mut stream = cluster.stream(&address);
        stream.run("BEGIN").unwrap();
        let begun = stream.clone();
        for id in [1, 2] {
            stream.run(&format!("INSERT INTO p VALUES ({id})")).unwrap();
            let mut stale = begun.clone();
            stale.assert_fails("INSERT INTO p VALUES (8)", "BATON_REUSED");
            stale.assert_fails("INSERT INTO p VALUES (9)", "BATON_REUSED");
        }
        let mut before_commit = stream.clone();
        stream.run("COMMIT").unwrap();
        for mut stale in [begun, before_commit.clone()] {
            stale.run("INSERT INTO p VALUES (8)").unwrap_err();
            stale.run("INSERT INTO p VALUES (9)").unwrap_err();
        }
        // A repeated commit must not claim that nothing was committed.
        let repeated = before_commit.run("COMMIT").err().unwrap_or_default();
        assert!(!repeated.contains("TRANSACTION_LOST"), "{repeated}");
        assert_eq!(rows(), "1 2");

        // A commit without changes can be repeated, as a proxy does when it misses the response.
        stream.sequence("BEGIN CONCURRENT; SELECT * FROM p").unwrap();
        stream.clone().run("COMMIT").unwrap();
        stream.run("COMMIT").unwrap();

        // A commit must not include a step whose response the client has not seen.
        stream.sequence("BEGIN; INSERT INTO p VALUES (3)").unwrap();
        stream.clone().run("INSERT INTO p VALUES (4)").unwrap();
        stream.assert_fails("COMMIT", "BATON_REUSED");
        stream.run("ROLLBACK").unwrap();
        assert_eq!(rows(), "1 2");
    }
}

#[test]
fn repeated_commit_is_never_reported_as_lost_after_it_has_succeeded() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let to = seed_url(&nodes, "");
    let proxies = ["first", "second"].map(|name| Proxy::start(&lab, name, &["--url", &to]));
    let killed = owner(&mut nodes).name.clone();
    let survivor = nodes.iter().find(|node| node.name != killed).expect("another node");
    let at_node = Stream::at(&lab, survivor, &token);
    let at_proxy = Stream::to(&lab, &proxies[0].address, &token);
    let insert = |id: u32| format!("INSERT INTO t VALUES ({id}, 0, 0)");
    // Each request with the baton that it was first sent with.
    let mut repeats = Vec::new();
    for (first, stream) in [(10, &at_node), (20, &at_proxy)] {
        for (id, begin, end) in
            [(first, "BEGIN", "COMMIT"), (first + 1, "SAVEPOINT a", "RELEASE a")]
        {
            let (mut stream, sql) = (stream.clone(), format!("{}; {end}", insert(id)));
            stream.run(begin).unwrap();
            repeats.push((stream.clone(), sql.clone()));
            stream.sequence(&sql).unwrap();
        }
    }
    // The first proxy sees the statements, but the second, which has no session, commits them.
    let at_second = Stream::to(&lab, &proxies[1].address, &token);
    at_proxy.clone().run(&insert(22)).unwrap();
    for sql in ["COMMIT", "SELECT 1; COMMIT"] {
        let mut stream = at_proxy.clone();
        stream.sequence("BEGIN; UPDATE t SET id = id + 1 WHERE id > 21").unwrap();
        Stream { baton: stream.baton.clone(), ..at_second.clone() }.sequence(sql).unwrap();
        repeats.push((stream, sql.to_owned()));
    }
    let mut replayed = at_proxy.clone();
    replayed.sequence(&format!("BEGIN; {}", insert(30))).unwrap();
    nodes.iter_mut().filter(|node| node.name == killed).for_each(Node::kill);
    for proxy in &proxies {
        let stream = Stream { address: proxy.address.clone(), ..replayed.clone() };
        repeats.push((stream, "COMMIT".to_owned()));
    }
    replayed.run("COMMIT").unwrap();

    for (mut stream, sql) in repeats {
        // A client that overlooks the first error must not be misled by the second.
        for sql in [&sql, "COMMIT"] {
            let error = stream.sequence(sql).expect_err(sql);
            let is_true = error.starts_with("OUTCOME_UNKNOWN") || error.starts_with("BATON_REUSED");
            assert!(is_true, "{sql} at {}: {error}", stream.address);
        }
    }
    assert_eq!(replayed.run("SELECT id FROM t").unwrap(), "10 11 20 21 24 30");
}

#[test]
fn write_is_visible_at_once_from_a_new_stream_at_any_node() {
    let cluster = Cluster::start();
    let addresses = cluster.addresses();
    cluster.stream(&addresses[0]).run("CREATE TABLE a AS SELECT 0 AS n").unwrap();
    for round in 0..64 {
        let (writer, reader) = (&addresses[round % 4], &addresses[round / 4 % 4]);
        cluster.stream(writer).run(&format!("UPDATE a SET n = {round}")).unwrap();
        assert_eq!(cluster.stream(reader).run("SELECT n FROM a").unwrap(), round.to_string());
    }
}
