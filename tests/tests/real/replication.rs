//! SQL features that need care to give the same result on every copy.

use quorate_tests::{
    Lab, Node, SETTLE_TIMEOUT, await_rows, await_verified, eventually, with_database,
    with_database_on,
};
use serde_json::{Value, json};

fn execute(node: &Node, statements: &[&str]) -> (u16, Value) {
    let statements: Vec<_> = statements.iter().map(|sql| json!({ "sql": sql })).collect();
    node.post("/db/demo/execute", &json!({ "statements": statements })).expect("a response")
}

/// Waits until `query` returns exactly `row` at every node, and checks that no entry was rejected.
fn expect_everywhere(nodes: &[Node], query: &str, row: &Value) {
    await_rows(nodes, "demo", query, &json!([row]), SETTLE_TIMEOUT);
    for node in nodes {
        assert!(!node.log().contains("conflict with this copy"), "{}", node.log());
    }
}

#[test]
fn a_check_that_has_expired_since_it_was_added_is_still_applied() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    await_verified(&nodes[0], "demo");
    nodes[2].stop();
    eventually("the constraint is added", SETTLE_TIMEOUT, || {
        let statements = [
            "DROP TABLE IF EXISTS c",
            "CREATE TABLE c(e)",
            "INSERT INTO c VALUES(datetime('now', '+1 seconds'))",
            "ALTER TABLE c ADD CHECK(e >= CURRENT_TIMESTAMP)",
        ];
        let (code, body) = execute(&nodes[0], &statements);
        if code == 200 { Ok(()) } else { Err(body.to_string()) }
    });
    let expired = "SELECT e < CURRENT_TIMESTAMP FROM c";
    expect_everywhere(&nodes[..2], expired, &json!([1]));
    nodes[2].start();
    await_verified(&nodes[0], "demo");
    expect_everywhere(&nodes, expired, &json!([1]));
}

#[test]
fn generated_columns_and_expression_indexes_are_equal_on_all_nodes() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    let (code, body) = execute(
        &nodes[0],
        &[
            "CREATE TABLE g(a TEXT, s AS (json_object('k', a)) STORED, v AS (json_quote(a)) UNIQUE)",
            "CREATE INDEX i ON g(json_array(a))",
            "INSERT INTO g VALUES(json('[1]'))",
        ],
    );
    assert_eq!(code, 200, "{body}");
    let (_, body) = execute(&nodes[1], &["INSERT INTO g VALUES(json('[2]')), ('[2]')"]);
    assert!(body.to_string().contains("UNIQUE constraint failed: g.v"), "{body}");
    await_verified(&nodes[0], "demo");
    expect_everywhere(&nodes, "SELECT s FROM g", &json!([r#"{"k":[1]}"#]));
    expect_everywhere(&nodes, "PRAGMA integrity_check", &json!(["ok"]));
}

/// glibc chooses its math functions by the processor. The setting imitates one without FMA.
#[test]
fn copies_agree_although_one_processor_lacks_fma() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    nodes[2].launcher =
        ["env", "GLIBC_TUNABLES=glibc.cpu.hwcaps=-FMA,-AVX2"].map(Into::into).into();
    let nodes = with_database_on(&lab, nodes);
    // The statements are idempotent, because a large write can cause an election on a busy machine.
    let run = |statements: &[&str]| {
        let statements: Vec<_> = statements.iter().map(|sql| json!({ "sql": sql })).collect();
        eventually("the write is acknowledged", 2 * SETTLE_TIMEOUT, || {
            nodes[0].post_ok("/db/demo/execute", &json!({ "statements": statements }))
        });
    };
    run(&[
        "CREATE TABLE IF NOT EXISTS m(name, lat REAL, c AS (cos(radians(lat))) STORED)",
        "CREATE INDEX IF NOT EXISTS i ON m(cos(radians(lat)))",
        "WITH RECURSIVE s(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM s WHERE i < 20000)
         INSERT OR IGNORE INTO m(rowid, lat) SELECT i, i / 251.0 FROM s",
    ]);
    run(&["UPDATE m SET name = 'x'"]);
    await_verified(&nodes[0], "demo");
    // The values in `c` come from the owner, and each copy has computed its own index.
    let found = "SELECT count(*) FROM m AS a WHERE name = 'x' AND EXISTS (SELECT 1 FROM m AS b
        INDEXED BY i WHERE cos(radians(b.lat)) = a.c AND b.rowid + 0 = a.rowid)";
    expect_everywhere(&nodes, found, &json!([20_000]));
}

#[test]
fn the_foreign_key_setting_of_db_create_survives_restoring_a_plain_file() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    let file = lab.path("plain.sqlite");
    let schema = "CREATE TABLE a(id INTEGER PRIMARY KEY); CREATE TABLE b(a REFERENCES a)";
    rusqlite::Connection::open(&file).and_then(|conn| conn.execute_batch(schema)).expect("a file");
    for setting in ["on", "off"] {
        nodes[1].run_ok(&["db", "create", setting, "--foreign-keys", setting]);
        await_verified(&nodes[1], setting);
        nodes[1].run_ok(&["restore", setting, file.to_str().expect("a UTF-8 path"), "--yes"]);
        let (code, output) = nodes[2].sql(setting, "INSERT INTO b VALUES(1)");
        assert_eq!(code == 0, setting == "off", "{output}");
        assert_eq!(output.contains("FOREIGN KEY"), setting == "on", "{output}");
    }
}
