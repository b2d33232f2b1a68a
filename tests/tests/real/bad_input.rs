//! Invalid input is rejected with a specific error, has no effect and loses no data. All cases
//! share one cluster.

use std::time::Duration;

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, await_exact_ids, await_rows, await_verified,
    eventually, ids, with_database_on,
};
use serde_json::{Value, json};

#[track_caller]
fn assert_rejected(node: &Node, path: &str, body: &Value, expected: u16, fragment: &str) {
    let (code, output) = node.post(path, body).expect("a response");
    let error = output["error"].as_str().unwrap_or_default();
    assert!(code == expected && error.contains(fragment), "{path}: {code} {output}");
}

#[test]
fn invalid_input_is_rejected_with_a_specific_error_and_no_data_loss() {
    let lab = Lab::loopback();
    let mut nodes = with_database_on(
        &lab,
        lab.nodes_with(
            3,
            ["--max-request-size", "4", "--max-result-size", "5", "--max-transaction-size", "3"],
        ),
    );
    for statement in [
        "CREATE TABLE strict (id INTEGER PRIMARY KEY, n INTEGER NOT NULL CHECK (n > 0)) STRICT",
        "CREATE TABLE child (id INTEGER PRIMARY KEY, \
         parent REFERENCES strict DEFERRABLE INITIALLY DEFERRED)",
        "INSERT INTO t VALUES (1, 1, 1)",
    ] {
        nodes[0].run_ok(&["sql", "demo", statement]);
    }
    check_sql_errors(&nodes[1]);
    check_invalid_names(&lab, &nodes[1]);
    check_size_limits(&nodes[2]);
    check_invalid_configs(&lab, &nodes[1]);
    assert_eq!(ids(&nodes[0]), Ok([1].into()));
    check_corrupt_sole_copy(&lab, &mut nodes);
    await_exact_ids(&nodes, &[1].into());
    await_verified(&nodes[0], "demo");
}

/// SQL, constraint and type errors, from the CLI and over HTTP, through a node that may not be the
/// owner.
fn check_sql_errors(node: &Node) {
    let cases = [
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
        ("PRAGMA max_page_count = 1", "max_page_count"),
        ("ATTACH '/tmp/x' AS x", "ATTACH"),
        ("DELETE FROM _quorate_meta", "is reserved for Quorate"),
    ];
    for (sql, fragment) in cases {
        // The command splits its arguments into statements.
        if !sql.contains(';') {
            node.run(&["sql", "demo", sql]).assert(1, &[fragment]);
        }
        let body = json!({ "statements": [
            { "sql": "INSERT INTO t VALUES (7, 7, 7)" }, { "sql": sql },
        ] });
        let (code, output) = node.post("/db/demo/execute", &body).expect("a response");
        // The deferred foreign key fails at commit, which is reported as the index after the last
        // statement.
        let failed_index = if sql.contains("child") { 2 } else { 1 };
        assert_eq!(
            (code, &output["kind"], &output["statement"]),
            (400, &json!("sql"), &json!(failed_index)),
            "{sql}: {output}"
        );
        assert_eq!(output["outcome"], "nothing-done");
    }
    let (execute, query) = ("/db/demo/execute", "/db/demo/query");
    for (path, body, fragment) in [
        (execute, json!({ "sql": "SELECT ?", "args": [] }), "no value was given"),
        (
            execute,
            json!({ "sql": "SELECT ?", "args": [[1]] }),
            "an array is not a valid parameter value",
        ),
        (execute, json!({ "sql": "SELECT 1", "token": "1.1.1.1" }), "for /query"),
        (query, json!({ "sql": "SELECT 1", "token": "1" }), "invalid consistency token"),
        (query, json!({ "sql": "DELETE FROM t" }), "this request is read-only"),
    ] {
        assert_rejected(node, path, &body, 400, fragment);
    }
    assert_rejected(node, execute, &json!({ "nonsense": 1 }), 422, "nonsense");
}

/// Unknown and invalid database and shard names.
fn check_invalid_names(lab: &Lab, node: &Node) {
    let select = json!({ "sql": "SELECT 1" });
    for path in ["/db/nothing/query", "/db/nothing/execute", "/db/nothing/verify"] {
        let body = if path.ends_with("verify") { json!({}) } else { select.clone() };
        assert_rejected(node, path, &body, 404, "database 'nothing' does not exist");
    }
    assert_rejected(node, "/db/demo/query?shard=far", &select, 404, "has no shard 'far'");
    assert_rejected(node, "/db/demo/query?shard=..%2F..", &select, 404, "has no shard '../..'");
    assert_rejected(node, "/db/a%2Fb/query", &select, 404, "database 'a/b' does not exist");
    assert_rejected(node, "/db/de.mo/query", &select, 404, "database 'de.mo' does not exist");
    assert_rejected(node, "/db/../query", &select, 404, "");
    for name in ["a/b", "a.b", "..", "", " ", "ü", &"x".repeat(65)] {
        lab.run(1, &["db", "create", "--data", &node.data_dir(), "--", name])
            .assert(1, &["is not a database name"]);
    }
    node.run(&["db", "create", "DEMO"]).assert(1, &["'demo' already exists"]);
    for name in ["a/b/c", "demo/", "/demo", "de.mo/x", "demo/x.y"] {
        node.run(&["sql", name, "SELECT 1"]).assert(2, &["invalid database name"]);
    }
}

/// The size limits of requests, values, results and transactions.
fn check_size_limits(node: &Node) {
    let path = "/db/demo/execute";
    let huge =
        json!({ "sql": "INSERT INTO t (number) VALUES (?)", "args": ["x".repeat(10_000_000)] });
    assert_rejected(node, path, &huge, 413, "longer than 4000000 bytes");
    let large =
        json!({ "sql": "INSERT INTO t (number) VALUES (?)", "args": ["x".repeat(3_500_000)] });
    assert_rejected(node, path, &large, 413, "exceed the limit of 3000000 bytes");
    let body = json!({ "sql": "INSERT INTO t (number) VALUES (zeroblob(100000000))" });
    assert_rejected(node, path, &body, 413, "");
    let several = json!({ "statements": [
        { "sql": "INSERT INTO t VALUES (8, 8, zeroblob(2000000))" },
        { "sql": "INSERT INTO t VALUES (9, 9, zeroblob(2000000))" },
    ] });
    assert_rejected(node, path, &several, 413, "raise --max-transaction-size");
    node.run(&["sql", "demo", "INSERT INTO t (number) VALUES (zeroblob(4000000))"])
        .assert(1, &["exceed the limit of 3000000 bytes"]);
    let body = json!({ "sql": "SELECT zeroblob(6000000)" });
    assert_rejected(node, "/db/demo/query", &body, 413, "results");
    let many: Vec<Value> = (0..131_073).map(|_| json!({ "sql": "SELECT 1" })).collect();
    assert_rejected(node, path, &json!({ "statements": many }), 413, "too many values");
}

/// Invalid or unsatisfiable database configurations.
fn check_invalid_configs(lab: &Lab, node: &Node) {
    let cases = [
        (
            r#"{"clusters": {"far": {"servers": ["nowhere"]}}}"#,
            "lists only servers that are not in the cluster (nowhere)",
        ),
        (r#"{"clusters": {"a.b": {"servers": ["n1"]}}}"#, "'a.b' is not a shard name"),
        (r#"{"clusters": {"../x": {}}}"#, "'../x' is not a shard name"),
        (r#"{"clusters": {"x": {"servers": ["n1"], "writeQuorum": 2}}}"#, "can never be met"),
        (r#"{"servers": {"*": "replica"}}"#, "has no master among its servers"),
    ];
    let malformed = [
        (r#"{"writeQuorum": "most"}"#, "invalid value \"most\""),
        (r#"{"shards": {}, "clusters": {}}"#, "clusters"),
        ("not JSON", "JSON"),
        ("", "JSON"),
    ];
    for (code, (text, fragment)) in
        cases.map(|it| (1, it)).into_iter().chain(malformed.map(|it| (2, it)))
    {
        let file = lab.file("wrong.json", text);
        node.run(&["db", "create", "other", "--db-config", &file]).assert(code, &[fragment]);
    }
    let (code, output) = node.run(&["db", "list"]);
    assert!(code == 0 && !output.contains("other"), "{output}");
}

/// When the only copy of a shard is corrupt, requests report the corruption and the file is never
/// recreated.
fn check_corrupt_sole_copy(lab: &Lab, nodes: &mut [Node]) {
    let file = lab.file("alone.json", r#"{"clusters": {"*": {"servers": ["n3"]}}}"#);
    nodes[0].run_ok(&["db", "create", "alone", "--db-config", &file]);
    for statement in ["CREATE TABLE a (id INTEGER PRIMARY KEY)", "INSERT INTO a VALUES (1)"] {
        nodes[0].run_ok(&["sql", "alone", statement]);
    }
    let copy = nodes[2].newest_copy();
    nodes[2].kill();
    let original = std::fs::read(&copy).expect("a file");
    std::fs::write(&copy, "this is no database, whatever its name says ".repeat(1000))
        .expect("written");
    let wal = copy.with_file_name("copy.sqlite-wal");
    let original_wal = std::fs::read(&wal).unwrap_or_default();
    let _ = std::fs::remove_file(&wal);
    nodes[2].start();
    let body = json!({ "sql": "INSERT INTO a VALUES (2)", "timeout_ms": 5000 });
    let output = eventually("the error reports the corruption", SETTLE_TIMEOUT, || {
        match nodes[0].post("/db/alone/execute", &body)? {
            (503, output) if output["kind"] == "unavailable" => Ok(output),
            (503 | 504, output) => Err(output.to_string()),
            other => panic!("{other:?}"),
        }
    });
    assert!(output["error"].as_str().is_some_and(|e| e.contains("not a database")), "{output}");
    eventually("`db list` does not show the copy as ONLINE", Duration::from_secs(10), || {
        let (_, output) = nodes[0].run(&["db", "list"]);
        let alone = output.lines().find(|line| line.contains("alone")).unwrap_or_default();
        if alone.contains("ONLINE") { Err(output) } else { Ok(()) }
    });
    // Restoring the original file recovers all data.
    nodes[2].kill();
    std::fs::write(&copy, original).expect("written");
    std::fs::write(&wal, original_wal).expect("written");
    nodes[2].start();
    await_rows(&nodes[..1], "alone", "SELECT count(*) FROM a", &json!([[1]]), SETTLE_TIMEOUT);
}
