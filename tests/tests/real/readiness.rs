//! `/readyz` and `quorate status` while nodes fail and catch up.

use std::time::Duration;

use quorate_tests::{CheckOutput as _, Lab, Node, await_copies_online, eventually, with_database};
use serde_json::Value;

#[track_caller]
fn await_readyz(node: &Node, query: &str, expected: u16) {
    eventually(&format!("/readyz{query} is {expected}"), Duration::from_secs(40), || {
        let (code, body) = node.get(&format!("/readyz{query}"))?;
        if code == expected { Ok(()) } else { Err(format!("{code} {body}")) }
    });
}

#[test]
fn without_quorum_dead_nodes_are_unreachable_and_reads_are_still_served() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    await_copies_online(&nodes);
    nodes[1].kill();
    nodes[2].freeze();
    let node = &nodes[0];
    let view = lab.wait_until(node, "has no quorum", |view| {
        view.no_quorum.as_ref().is_some_and(|quorum| quorum.missing.len() == 2)
    });
    assert_eq!(view.with_status("UNREACHABLE"), ["n2", "n3"]);
    for command in [&["status"][..], &["status", "--db"], &["db", "list"]] {
        let output = node.run(command).assert(0, &[]);
        assert_eq!(output.matches("UNREACHABLE").count(), 2, "{output}");
    }
    let status: Value =
        serde_json::from_str(&node.run_ok(&["status", "--db", "--json"])).expect("JSON");
    let copies = [0, 1, 2].map(|index| &status["shards"][0]["copies"][index]["status"]);
    assert_eq!(copies, ["ONLINE", "UNREACHABLE", "UNREACHABLE"]);

    await_readyz(node, "", 503);
    await_readyz(node, "?mode=read", 503);
}

#[test]
fn one_unwritable_database_takes_no_node_out_of_service() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let config = lab.file("strict.json", r#"{ "writeQuorum": "all" }"#);
    nodes[0].run_ok(&["db", "create", "strict", "--db-config", &config]);
    nodes.iter().for_each(|node| await_readyz(node, "?db=strict", 200));
    nodes[2].kill();
    for node in &nodes[..2] {
        await_readyz(node, "?db=strict", 503);
        await_readyz(node, "?db=strict&mode=read", 200);
        await_readyz(node, "?db=demo", 200);
        await_readyz(node, "", 200);
    }
    await_readyz(&nodes[0], "?db=missing", 503);
    await_readyz(&nodes[0], "?mode=typo", 400);
}

#[test]
fn a_new_node_is_ready_only_when_its_copy_is_online() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    for _ in 0..3 {
        nodes[0].run_ok(&["sql", "demo", "INSERT INTO t (number) VALUES (randomblob(1000000))"]);
    }
    let mut new = lab.node(2).with(["--copy-rate", "1"]);
    new.start();
    await_readyz(&new, "", 200);
    let (_, database) = new.get("/db/demo").expect("the database");
    assert_eq!(database["shards"]["main"]["copies"]["n2"], "ONLINE", "{database}");
}
