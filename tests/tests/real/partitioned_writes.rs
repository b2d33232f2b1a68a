//! Databases during a network partition: at most one side accepts writes, the other rejects them
//! and default reads, and all copies converge afterwards.

use std::collections::BTreeSet;

use quorate_tests::{
    Lab, Node, SETTLE_TIMEOUT, await_exact_ids, eventually, ids, is_duplicate_row,
};
use serde_json::json;

/// Starts a cluster with the database configuration `config`, the database `demo` and an empty
/// table.
fn with_table(lab: &Lab, count: usize, config: &str) -> Vec<Node> {
    let file = lab.file("cluster.json", config);
    let mut nodes = lab.nodes_with(count, ["--db-config", &file]);
    lab.start(&mut nodes);
    nodes[0].put_database("demo", &json!({})).expect("created");
    nodes[0]
        .execute("demo", "CREATE TABLE t (id INTEGER PRIMARY KEY, side TEXT)")
        .expect("acknowledged");
    await_exact_ids(&nodes, &BTreeSet::new());
    nodes
}

/// Retries an insert until it is acknowledged.
fn await_write(node: &Node, id: i64) {
    let sql = "INSERT INTO t VALUES (?, 'x') ON CONFLICT DO NOTHING";
    eventually(&format!("{} accepts writes", node.name), SETTLE_TIMEOUT, || {
        node.post_ok("/db/demo/execute", &json!({ "sql": sql, "args": [id] }))
    });
}

/// Waits until `node` rejects writes with a no-quorum error that names `missing`.
fn await_no_quorum(node: &Node, missing: &str) {
    let body = json!({ "sql": "INSERT INTO t VALUES (999, 'lost')", "timeout_ms": 3000 });
    eventually(&format!("{} rejects writes", node.name), SETTLE_TIMEOUT, || {
        match node.post("/db/demo/execute", &body)? {
            (503, response) if response["kind"] == "no-quorum" => {
                assert!(
                    response["error"].as_str().is_some_and(|e| e.contains(missing)),
                    "{response}"
                );
                Ok(())
            }
            (200, response) => panic!("split brain: the minority accepted a write: {response}"),
            other => Err(format!("{other:?}")),
        }
    });
}

/// Checks that `node` serves the first row only to a client that accepts stale data.
fn assert_reads_fail(node: &Node) {
    assert!(ids(node).is_err_and(|error| error.contains("no-quorum")));
    let rows = node.local_query("demo", "SELECT id FROM t WHERE id IN (1, 999)");
    assert_eq!(rows, Ok(vec![json!([1])]));
}

#[test]
fn two_dynamic_nodes_split_and_converge() {
    let lab = Lab::bridged(2);
    let nodes = with_table(&lab, 2, r#"{ "newNodeStrategy": "dynamic" }"#);
    await_write(&nodes[0], 1);
    await_exact_ids(&nodes, &[1].into());
    let tie_breaker = nodes[0].view().expect("a response").tie_breaker().map(str::to_owned);
    let (winner, loser) = if tie_breaker.as_deref() == Some("n1") {
        (&nodes[0], &nodes[1])
    } else {
        (&nodes[1], &nodes[0])
    };
    lab.unplug(2);
    lab.wait_until(winner, "continues alone", |v| v.servers.len() == 1 && v.no_quorum.is_none());
    await_no_quorum(loser, &winner.name);
    assert_reads_fail(loser);
    // The shard's tie-breaker may be the other node. In that case neither side can write, and the
    // error says so.
    let body = json!({ "sql": "INSERT INTO t VALUES (2, 'x')" });
    let wrote_alone =
        eventually("the write is applied or rejected", SETTLE_TIMEOUT, || {
            match winner.post("/db/demo/execute", &body)? {
                (200, _) => Ok(true),
                (400, response) if is_duplicate_row(&response) => Ok(true),
                (503, response) if response["kind"] == "no-quorum" => Ok(false),
                other => Err(format!("{other:?}")),
            }
        });
    lab.heal();
    lab.await_cluster(&nodes);
    await_write(&nodes[1], 3);
    let expected: BTreeSet<i64> = if wrote_alone { [1, 2, 3].into() } else { [1, 3].into() };
    await_exact_ids(&nodes, &expected);
}

#[test]
fn three_static_nodes_split_and_converge() {
    let lab = Lab::bridged(3);
    let nodes = with_table(&lab, 3, r#"{ "newNodeStrategy": "static" }"#);
    await_write(&nodes[2], 1);
    await_exact_ids(&nodes, &[1].into());
    lab.unplug(3);
    for id in 2..20 {
        await_write(&nodes[usize::try_from(id % 2).unwrap_or(0)], id);
    }
    await_no_quorum(&nodes[2], "n1");
    assert_reads_fail(&nodes[2]);
    lab.heal();
    lab.await_cluster(&nodes);
    await_exact_ids(&nodes, &(1..20).collect());
}
