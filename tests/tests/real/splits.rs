//! Databases during a network partition: at most one side accepts writes, the other rejects them
//! but serves reads, and all copies converge afterwards.

use std::collections::BTreeSet;

use quorate_tests::{Lab, Node, eventually};
use serde_json::json;

use super::databases::{SETTLE, equal, ids, is_there, post};

/// Starts a cluster with the database configuration `config`, the database `demo` and an empty
/// table.
fn with_table(lab: &Lab, count: usize, config: &str) -> Vec<Node> {
    let file = lab.file("cluster.json", config);
    let mut nodes: Vec<Node> =
        (1..=count).map(|n| lab.node(n).with(["--db-config", &file])).collect();
    nodes.iter_mut().for_each(Node::start);
    lab.one_cluster(&nodes);
    let create = json!({ "todo": "create", "name": "demo" });
    let (_, said) = post(&nodes[0], "/admin/db", &create).expect("a response");
    assert_eq!(said["outcome"], "done", "{said}");
    let table = "CREATE TABLE t (id INTEGER PRIMARY KEY, side TEXT)";
    let (code, said) =
        post(&nodes[0], "/db/demo/execute", &json!({ "sql": table })).expect("a response");
    assert_eq!(code, 200, "{said}");
    equal(&nodes, &BTreeSet::new());
    nodes
}

/// Retries an insert until it is acknowledged.
fn writes(node: &Node, id: i64) {
    let sql = "INSERT INTO t VALUES (?, 'x') ON CONFLICT DO NOTHING";
    eventually(&format!("{} accepts writes", node.name), SETTLE, || {
        match post(node, "/db/demo/execute", &json!({ "sql": sql, "args": [id] }))? {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

/// Waits until `node` rejects writes with a no-quorum error that names `missing`.
fn refuses(node: &Node, missing: &str) {
    let body = json!({ "sql": "INSERT INTO t VALUES (999, 'lost')", "timeout_ms": 3000 });
    eventually(&format!("{} rejects writes", node.name), SETTLE, || {
        match post(node, "/db/demo/execute", &body)? {
            (503, said) if said["kind"] == "no-quorum" => {
                assert!(said["error"].as_str().is_some_and(|e| e.contains(missing)), "{said}");
                Ok(())
            }
            (200, said) => panic!("split brain: the minority accepted a write: {said}"),
            other => Err(format!("{other:?}")),
        }
    });
}

#[test]
fn two_dynamic_nodes_split_and_converge() {
    let lab = Lab::wired(2);
    let nodes = with_table(&lab, 2, r#"{ "newNodeStrategy": "dynamic" }"#);
    writes(&nodes[0], 1);
    equal(&nodes, &[1].into());
    let tie = nodes[0].view().expect("a response").tie_breaker().map(str::to_owned);
    let (stays, goes) =
        if tie.as_deref() == Some("n1") { (&nodes[0], &nodes[1]) } else { (&nodes[1], &nodes[0]) };
    lab.unplug(2);
    lab.until(stays, "continues alone", |v| v.servers.len() == 1 && v.no_quorum.is_none());
    refuses(goes, &stays.name);
    assert_eq!(ids(goes), Ok([1].into()), "local reads must still work");
    // The shard's tie-breaker may be the other node. In that case neither side can write, and the
    // error says so.
    let body = json!({ "sql": "INSERT INTO t VALUES (2, 'x')" });
    let alone = eventually("the write is applied or rejected", SETTLE, || {
        match post(stays, "/db/demo/execute", &body)? {
            (200, _) => Ok(true),
            (400, said) if is_there(&said) => Ok(true),
            (503, said) if said["kind"] == "no-quorum" => Ok(false),
            other => Err(format!("{other:?}")),
        }
    });
    lab.heal();
    lab.one_cluster(&nodes);
    writes(&nodes[1], 3);
    let expected: BTreeSet<i64> = if alone { [1, 2, 3].into() } else { [1, 3].into() };
    equal(&nodes, &expected);
}

#[test]
fn three_static_nodes_split_and_converge() {
    let lab = Lab::wired(3);
    let nodes = with_table(&lab, 3, r#"{ "newNodeStrategy": "static" }"#);
    writes(&nodes[2], 1);
    equal(&nodes, &[1].into());
    lab.unplug(3);
    for id in 2..20 {
        writes(&nodes[usize::try_from(id % 2).unwrap_or(0)], id);
    }
    refuses(&nodes[2], "n1");
    let held = ids(&nodes[2]).expect("local reads still work");
    assert!(!held.contains(&999) && held.contains(&1), "{held:?}");
    lab.heal();
    lab.one_cluster(&nodes);
    equal(&nodes, &(1..20).collect());
}
