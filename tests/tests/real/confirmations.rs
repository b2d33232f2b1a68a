//! No request drops data or ends a quorum unless it confirms that.

use quorate_tests::{CheckOutput as _, Lab, SETTLE_TIMEOUT, await_insert, with_database};
use serde_json::json;

#[test]
fn data_is_dropped_only_with_a_confirmation() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 2);
    let node = &nodes[0];
    let file = lab.file("c.json", r#"{ "changeFeed": true, "clusters": { "notes": {} } }"#);
    node.run_ok(&["db", "config", "demo", "--file", &file, "--yes"]);
    node.run(&["db", "drop", "demo"]).assert(2, &["--yes"]);
    let settings = |settings| json!({ "settings": settings });
    let shards = json!({ "main": { "servers": ["n1"] }, "notes": {} });
    for (method, path, body, effect) in [
        ("DELETE", "/db/demo", json!({}), "all its data"),
        ("POST", "/db/demo/restore", json!({}), "replaces all contents"),
        ("PATCH", "/db/demo", json!({ "drop_shards": ["notes"] }), "demo/notes is dropped"),
        ("PATCH", "/db/demo", settings(json!({ "changeFeed": false })), "feed of demo is deleted"),
        ("PATCH", "/db/demo", settings(json!({ "changeFeed": { "maxAge": 5 } })), "new limits"),
        ("PATCH", "/db/demo", settings(json!({ "copies": 1 })), "of the copies"),
        ("PATCH", "/db/demo", settings(json!({ "shards": shards })), "on n2 are deleted"),
    ] {
        let (code, error) = node.send_confirmed(method, path, &body, "ends-quorum").unwrap();
        assert_eq!((code, &error["kind"]), (409, &json!("drops-data")), "{body}: {error}");
        assert!(error.to_string().contains(effect), "{error}");
    }
    await_insert(node, 1, SETTLE_TIMEOUT);
    let ignored = ["db", "config", "demo", "--change-feed", "off", "--change-feed-max-size", "5"];
    node.run(&ignored).assert(2, &["tables or limits"]);
    node.run(&["db", "config", "demo", "--change-feed", "off", "--yes"])
        .assert(0, &["!!! the change feed of demo is deleted"]);
    node.run_ok(&["db", "drop", "demo", "--yes"]);
}

#[test]
fn quorum_is_ended_only_with_a_confirmation() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    await_insert(&nodes[0], 1, SETTLE_TIMEOUT);
    nodes[2].kill();
    let node = &nodes[0];
    lab.wait_until(node, "has recorded the loss", |it| it.with_status("AWAY").len() == 1);
    await_insert(node, 2, SETTLE_TIMEOUT);
    let (code, error) = node.send("DELETE", "/admin/servers/n2", &json!({})).unwrap();
    assert_eq!((code, &error["kind"]), (409, &json!("ends-quorum")), "{error}");
    let file = lab.file("c.json", r#"{ "writeQuorum": "all" }"#);
    for command in [
        &["server", "remove", "n2", "--yes"][..],
        &["server", "set-role", "n2", "replica"],
        &["db", "config", "demo", "--file", &file, "--yes"],
    ] {
        node.run(command).assert(1, &["nothing was changed", "demo", "--force"]);
    }
    await_insert(node, 3, SETTLE_TIMEOUT);
    node.run(&["server", "remove", "n2", "--force"]).assert(0, &["no quorum for writes to demo"]);
}
