//! Invalid input is rejected with a specific error, has no effect and loses no data. All cases
//! share one cluster.

use std::time::Duration;

use quorate_tests::{Lab, Node, eventually};
use serde_json::{Value, json};

use super::databases::{SETTLE, data, equal, ids, post, verified, with_database};

fn run(lab: &Lab, node: &Node, args: &[&str]) -> (i32, String) {
    lab.run(1, &[args, &["--data", &data(node)]].concat())
}

#[track_caller]
fn refused(node: &Node, path: &str, body: &Value, expected: u16, part: &str) {
    let (code, said) = post(node, path, body).expect("a response");
    let error = said["error"].as_str().unwrap_or_default();
    assert!(code == expected && error.contains(part), "{path}: {code} {said}");
}

#[test]
fn invalid_input_is_rejected_with_a_specific_error_and_no_data_loss() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    for statement in [
        "CREATE TABLE strict (id INTEGER PRIMARY KEY, n INTEGER NOT NULL CHECK (n > 0)) STRICT",
        "CREATE TABLE child (id INTEGER PRIMARY KEY, \
         parent REFERENCES strict DEFERRABLE INITIALLY DEFERRED)",
        "INSERT INTO t VALUES (1, 1, 1)",
    ] {
        let (code, said) = run(&lab, &nodes[0], &["sql", "demo", statement]);
        assert_eq!(code, 0, "{said}");
    }
    statements(&lab, &nodes[1]);
    names(&lab, &nodes[1]);
    too_large(&lab, &nodes[2]);
    configurations(&lab, &nodes[1]);
    assert_eq!(ids(&nodes[0]), Ok([1].into()));
    damaged(&lab, &mut nodes);
    equal(&nodes, &[1].into());
    verified(&lab, &nodes[0], "demo");
}

/// SQL, constraint and type errors, from the CLI and over HTTP, through a node that may not be the
/// owner.
fn statements(lab: &Lab, node: &Node) {
    let wrong = [
        ("INSERT INTO t VALUES (1, 1, 1)", "UNIQUE constraint failed: t.id"),
        ("INSERT INTO strict VALUES (1, NULL)", "NOT NULL constraint failed: strict.n"),
        ("INSERT INTO strict VALUES (1, -1)", "CHECK constraint failed: n > 0"),
        (
            "INSERT INTO strict VALUES (1, 'one')",
            "cannot store TEXT value in INTEGER column strict.n",
        ),
        ("INSERT INTO child VALUES (1, 99)", "FOREIGN KEY constraint failed"),
        ("INSERT INTO t VALUES ('x', 1, 1)", "datatype mismatch"),
        ("UPDATE nowhere SET a = 1", "no such table: nowhere"),
        ("SELECT missing FROM t", "no such column: missing"),
        ("SELEC 1", "syntax error"),
        ("", "no SQL statement"),
        ("SELECT 1; SELECT 2", "more than one statement"),
        ("BEGIN", "already form one transaction"),
        ("PRAGMA journal_mode = DELETE", "journal_mode"),
        ("ATTACH '/tmp/x' AS x", "ATTACH"),
        ("DELETE FROM _quorate_meta", "is reserved for Quorate"),
    ];
    for (sql, part) in wrong {
        let (code, said) = run(lab, node, &["sql", "demo", sql]);
        assert!(code == 1 && said.contains(part), "{sql}: {code} {said}");
        let body = json!({ "statements": [
            { "sql": "INSERT INTO t VALUES (7, 7, 7)" }, { "sql": sql },
        ] });
        let (code, said) = post(node, "/db/demo/execute", &body).expect("a response");
        // The deferred foreign key fails at commit, which is reported as the index after the last
        // statement.
        let at = if sql.contains("child") { 2 } else { 1 };
        assert_eq!(
            (code, &said["kind"], &said["statement"]),
            (400, &json!("sql"), &json!(at)),
            "{sql}: {said}"
        );
        assert_eq!(said["outcome"], "nothing-done");
    }
    let path = "/db/demo/execute";
    refused(node, path, &json!({ "sql": "SELECT ?", "args": [] }), 400, "no value was given");
    refused(
        node,
        path,
        &json!({ "sql": "SELECT ?", "args": [[1]] }),
        400,
        "an array is not a valid parameter value",
    );
    refused(node, path, &json!({ "sql": "SELECT 1", "token": "1.1.1.1" }), 400, "for /query");
    refused(
        node,
        "/db/demo/query",
        &json!({ "sql": "SELECT 1", "token": "1" }),
        400,
        "invalid consistency token",
    );
    refused(
        node,
        "/db/demo/query",
        &json!({ "sql": "DELETE FROM t" }),
        400,
        "this request is read-only",
    );
    refused(node, path, &json!({ "nonsense": 1 }), 422, "nonsense");
}

/// Unknown and invalid database and shard names.
fn names(lab: &Lab, node: &Node) {
    let select = json!({ "sql": "SELECT 1" });
    for path in ["/db/nothing/query", "/db/nothing/execute", "/db/nothing/verify"] {
        let body = if path.ends_with("verify") { json!({}) } else { select.clone() };
        refused(node, path, &body, 404, "database 'nothing' does not exist");
    }
    refused(node, "/db/demo/query?shard=far", &select, 404, "has no shard 'far'");
    refused(node, "/db/demo/query?shard=..%2F..", &select, 404, "has no shard '../..'");
    refused(node, "/db/a%2Fb/query", &select, 404, "database 'a/b' does not exist");
    refused(node, "/db/de.mo/query", &select, 404, "database 'de.mo' does not exist");
    refused(node, "/db/../query", &select, 404, "");
    for name in ["a/b", "a.b", "..", "", " ", "ü", &"x".repeat(65)] {
        let (code, said) = lab.run(1, &["db", "create", "--data", &data(node), "--", name]);
        assert!(code == 1 && said.contains("is not a database name"), "{name}: {code} {said}");
    }
    let (code, said) = run(lab, node, &["db", "create", "DEMO"]);
    assert!(code == 1 && said.contains("'demo' already exists"), "{code} {said}");
    for name in ["a/b/c", "demo/", "/demo", "de.mo/x", "demo/x.y"] {
        let (code, said) = run(lab, node, &["sql", name, "SELECT 1"]);
        assert!(code == 2 && said.contains("invalid database name"), "{name}: {code} {said}");
    }
}

/// The size limits of requests, values, results and log entries.
fn too_large(lab: &Lab, node: &Node) {
    let path = "/db/demo/execute";
    let huge =
        json!({ "sql": "INSERT INTO t (number) VALUES (?)", "args": ["x".repeat(100_000_000)] });
    // The server rejects the request early and closes the connection, so the response may be lost.
    match post(node, path, &huge) {
        Ok((413, said)) => {
            let error = said["error"].as_str().unwrap_or_default();
            assert!(error.contains("longer than 4194304 bytes"), "{said}");
        }
        Ok(other) => panic!("{other:?}"),
        Err(why) => assert!(why.contains("no answer"), "{why}"),
    }
    let large =
        json!({ "sql": "INSERT INTO t (number) VALUES (?)", "args": ["x".repeat(3_500_000)] });
    refused(node, path, &large, 413, "exceed the maximum log entry size");
    let body = json!({ "sql": "INSERT INTO t (number) VALUES (zeroblob(100000000))" });
    refused(node, path, &body, 413, "");
    let several = json!({ "statements": [
        { "sql": "INSERT INTO t VALUES (8, 8, zeroblob(2000000))" },
        { "sql": "INSERT INTO t VALUES (9, 9, zeroblob(2000000))" },
    ] });
    refused(node, path, &several, 413, "exceed the maximum log entry size; split it");
    let (code, said) =
        run(lab, node, &["sql", "demo", "INSERT INTO t (number) VALUES (zeroblob(4000000))"]);
    assert!(code == 1 && said.contains("exceed the maximum log entry size"), "{code} {said}");
    refused(node, "/db/demo/query", &json!({ "sql": "SELECT zeroblob(5000000)" }), 413, "results");
    let many: Vec<Value> = (0..1025).map(|_| json!({ "sql": "SELECT 1" })).collect();
    refused(node, path, &json!({ "statements": many }), 400, "at most 1024 statements");
}

/// Invalid or unsatisfiable database configurations.
fn configurations(lab: &Lab, node: &Node) {
    let wrong = [
        (
            r#"{"clusters": {"far": {"servers": ["nowhere"]}}}"#,
            "lists only servers that are not in the cluster (nowhere)",
        ),
        (r#"{"clusters": {"a.b": {"servers": ["n1"]}}}"#, "'a.b' is not a shard name"),
        (r#"{"clusters": {"../x": {}}}"#, "'../x' is not a shard name"),
        (r#"{"clusters": {"x": {"servers": ["n1"], "writeQuorum": 2}}}"#, "can never be met"),
        (r#"{"writeQuorum": "most"}"#, "invalid value \"most\""),
        (r#"{"servers": {"*": "replica"}}"#, "has no master among its servers"),
        ("not JSON", "JSON"),
        ("", "JSON"),
    ];
    for (text, part) in wrong {
        let file = lab.file("wrong.json", text);
        let (code, said) = run(lab, node, &["db", "create", "other", "--db-config", &file]);
        assert!(code == 1 && said.contains(part), "{text}: {code} {said}");
    }
    let (code, said) = run(lab, node, &["db", "list"]);
    assert!(code == 0 && !said.contains("other"), "{said}");
}

/// When the only copy of a shard is corrupt, requests report the corruption and the file is never
/// recreated.
fn damaged(lab: &Lab, nodes: &mut [Node]) {
    let file = lab.file("alone.json", r#"{"clusters": {"*": {"servers": ["n3"]}}}"#);
    let (code, said) = run(lab, &nodes[0], &["db", "create", "alone", "--db-config", &file]);
    assert_eq!(code, 0, "{said}");
    for statement in ["CREATE TABLE a (id INTEGER PRIMARY KEY)", "INSERT INTO a VALUES (1)"] {
        let (code, said) = run(lab, &nodes[0], &["sql", "alone", statement]);
        assert_eq!(code, 0, "{said}");
    }
    let copy = newest_copy(&nodes[2]);
    nodes[2].kill();
    let kept = std::fs::read(&copy).expect("a file");
    std::fs::write(&copy, "this is no database, whatever its name says ".repeat(1000))
        .expect("written");
    let log = copy.with_file_name("copy.sqlite-wal");
    let kept_log = std::fs::read(&log).unwrap_or_default();
    let _ = std::fs::remove_file(&log);
    nodes[2].start();
    let body = json!({ "sql": "INSERT INTO a VALUES (2)", "timeout_ms": 5000 });
    let said = eventually("the error reports the corruption", SETTLE, || {
        match post(&nodes[0], "/db/alone/execute", &body)? {
            (503, said) if said["kind"] == "unavailable" => Ok(said),
            (503 | 504, said) => Err(said.to_string()),
            other => panic!("{other:?}"),
        }
    });
    assert!(said["error"].as_str().is_some_and(|e| e.contains("not a database")), "{said}");
    eventually("`db list` does not show the copy as ONLINE", Duration::from_secs(10), || {
        let (_, said) = run(lab, &nodes[0], &["db", "list"]);
        let alone = said.lines().find(|line| line.contains("alone")).unwrap_or_default();
        if alone.contains("ONLINE") { Err(said) } else { Ok(()) }
    });
    // Restoring the original file recovers all data.
    nodes[2].kill();
    std::fs::write(&copy, kept).expect("written");
    std::fs::write(&log, kept_log).expect("written");
    nodes[2].start();
    eventually("the row is readable again", SETTLE, || {
        let body = json!({ "sql": "SELECT count(*) FROM a" });
        match post(&nodes[0], "/db/alone/query", &body)? {
            (200, said) if said["results"][0]["rows"] == json!([[1]]) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// The path of the most recently created copy.
fn newest_copy(node: &Node) -> std::path::PathBuf {
    let number = |path: &std::path::Path| {
        path.file_name().and_then(|name| name.to_str()).and_then(|name| name.parse::<u64>().ok())
    };
    let inside = |dir: &std::path::Path| {
        let all = std::fs::read_dir(dir).expect("a directory").flatten();
        all.map(|entry| entry.path()).max_by_key(|path| number(path)).expect("not empty")
    };
    inside(&inside(&node.data.join("shards"))).join("copy.sqlite")
}
