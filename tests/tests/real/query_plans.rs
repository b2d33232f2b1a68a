//! Every connection of every copy plans its queries with the current statistics.

use quorate_tests::{Lab, SETTLE_TIMEOUT, await_rows, await_verified, with_database};
use serde_json::json;

/// Returns 1 if it uses the index on `a`, and 2 if it uses the one on `b`.
const QUERY: &str = "SELECT id FROM s WHERE a >= 0 AND b >= 0 AND x = 0 AND y = 0 LIMIT 1";

#[test]
fn plans_follow_every_change_of_the_statistics() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 2);
    let run = |statements: &[&str]| {
        let statements: Vec<_> = statements.iter().map(|sql| json!({ "sql": sql })).collect();
        nodes[0].post_ok("/db/demo/execute", &json!({ "statements": statements }))
    };
    let expect_index = |index: &str, first_row: i64| {
        await_rows(&nodes, "demo", QUERY, &json!([[first_row]]), SETTLE_TIMEOUT);
        let explain = format!("EXPLAIN QUERY PLAN {QUERY}");
        for node in &nodes {
            let plan = json!(node.query("demo", &explain).unwrap()).to_string();
            assert!(plan.contains(index), "{}: {plan}", node.name);
        }
        let written = run(&["INSERT INTO t (number) VALUES (1)", QUERY]).unwrap();
        assert_eq!(written["results"][1]["rows"], json!([[first_row]]), "on the writer");
    };
    let fill = |rows: u32, x: &str, y: &str| {
        format!(
            "WITH RECURSIVE n(i) AS (VALUES (3) UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
             REPLACE INTO s SELECT i, 9, 9, {x}, {y} FROM n"
        )
    };
    run(&[
        "CREATE TABLE s (id INTEGER PRIMARY KEY, a, b, x, y)",
        "CREATE INDEX by_a ON s (x, a)",
        "CREATE INDEX by_b ON s (y, b)",
        "INSERT INTO s VALUES (1, 1, 2, 0, 0), (2, 2, 1, 0, 0)",
        &fill(200, "i", "0"),
        "ANALYZE",
    ])
    .unwrap();
    expect_index("by_a", 1);

    run(&[&fill(200, "0", "i"), "ANALYZE"]).unwrap();
    expect_index("by_b", 2);

    run(&[&fill(200, "i", "0"), "ANALYZE", "SELECT no_such_column"]).unwrap_err();
    expect_index("by_b", 2);

    run(&[
        "DELETE FROM sqlite_stat4",
        "UPDATE sqlite_stat1 SET stat = iif(idx = 'by_a', '200 1 1', '200 200 200') WHERE tbl = 's'",
    ])
    .unwrap();
    expect_index("by_a", 1);

    run(&[&fill(20_000, "0", "i"), "PRAGMA optimize(0x10002)"]).unwrap();
    expect_index("by_b", 2);
    await_verified(&nodes[0], "demo");
}
