//! Exactly-once sessions over HTTP: a request that is sent repeatedly is applied once.

use quorate_tests::{Lab, Node, SETTLE_TIMEOUT, await_rows, eventually, with_database};
use serde_json::{Value, json};

fn open_session(node: &Node) -> String {
    let body = node.post_ok("/db/demo/session", &json!({})).expect("a session");
    body["session"].as_str().expect("a session").to_owned()
}

fn insert_request(session: &str, sequence: u64, writer: u64) -> Value {
    json!({
        "sql": "INSERT INTO t (writer, number) VALUES (?, ?)",
        "args": [writer, sequence],
        "once": { "session": session, "sequence": sequence, "acknowledged": sequence - 1 },
    })
}

/// Sends the request to each node in turn until one reports success. Returns that response.
fn retry_until_success(nodes: &[Node], body: &Value) -> Value {
    let mut round_robin = nodes.iter().cycle();
    eventually("the request succeeds", SETTLE_TIMEOUT, || {
        round_robin.next().expect("nodes").post_ok("/db/demo/execute", body)
    })
}

#[test]
fn retried_requests_apply_exactly_once_across_node_failures() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let session = open_session(&nodes[1]);
    let mut responses = Vec::new();
    for sequence in 1..=6 {
        let body = insert_request(&session, sequence, 7);
        // Discard the response, as if the connection had failed.
        let _ = nodes[usize::try_from(sequence % 3).unwrap()].post("/db/demo/execute", &body);
        if sequence % 2 == 0 {
            let killed = usize::try_from(sequence / 2 - 1).unwrap();
            nodes[killed].kill();
            let mut dead = nodes.remove(killed);
            responses.push((retry_until_success(&nodes, &body), body));
            dead.start();
            nodes.insert(killed, dead);
            lab.await_cluster(&nodes);
        } else {
            responses.push((retry_until_success(&nodes, &body), body));
        }
    }
    let sql = "SELECT number FROM t WHERE writer = 7 ORDER BY number";
    await_rows(&nodes, "demo", sql, &json!([[1], [2], [3], [4], [5], [6]]), SETTLE_TIMEOUT);
    // Repeating the last request returns its original result.
    let (last, body) = responses.last().expect("six");
    assert_eq!(retry_until_success(&nodes, body)["lsn"], last["lsn"]);
}

#[test]
fn invalid_session_requests_are_rejected_and_not_applied() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let session = open_session(&nodes[0]);
    let (cluster, _) = session.split_once('.').expect("the session starts with the cluster id");
    let expired = "session has expired or is unknown";
    let cases = [
        (json!({ "session": "x", "sequence": 1 }), 400, "invalid session"),
        (json!({ "session": session, "sequence": 0 }), 400, "must be above"),
        (json!({ "session": session, "sequence": 4, "acknowledged": 4 }), 400, "must be above"),
        (json!({ "session": session }), 422, "sequence"),
        (json!({ "session": format!("{cluster}.9999.1.1.0"), "sequence": 1 }), 410, expired),
        (json!({ "session": format!("{session}9"), "sequence": 1 }), 410, expired),
    ];
    for (once, expected, part) in cases {
        let body = json!({ "sql": "INSERT INTO t (writer) VALUES (1)", "once": once });
        let (code, output) = nodes[0].post("/db/demo/execute", &body).expect("a response");
        let error = output["error"].as_str().unwrap_or_default();
        assert!(code == expected && error.contains(part), "{body}: {code} {output}");
    }
    let query = json!({ "sql": "SELECT 1", "once": { "session": session, "sequence": 1 } });
    let (code, output) = nodes[0].post("/db/demo/query", &query).expect("a response");
    assert!(
        code == 400 && output["error"].as_str().is_some_and(|e| e.contains("/execute")),
        "{output}"
    );
    let (code, output) = nodes[0].post("/db/none/session", &json!({})).expect("a response");
    assert!(code == 404, "{output}");
    assert_eq!(nodes[0].query("demo", "SELECT count(*) FROM t"), Ok(vec![json!([0])]));
}
