//! Requests far larger than a packet reach the owner through every interface.

use quorate_client::Error;
use quorate_tests::{
    Lab, Proxy, SETTLE_TIMEOUT, await_rows, connect, url, with_database_on, with_user,
};
use serde_json::json;

/// More than the limit of a packet between nodes.
const VALUE_BYTES: usize = 10_000_000;

#[test]
fn large_parameters_are_stored_through_every_node_and_the_proxy() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 3);
    let text = format!("<{}>", "x".repeat(VALUE_BYTES - 2));
    let insert = "INSERT INTO t (number) VALUES (?)";
    // At least one of the two nodes is not the owner.
    for node in &nodes[..2] {
        node.post_ok("/db/demo/execute", &json!({ "sql": insert, "args": [text] })).unwrap();
    }
    let proxy = Proxy::start(&lab, "proxy", &["--url", &url(&nodes, "")]);
    let stmt = json!({ "sql": insert, "args": [{ "type": "text", "value": text }] });
    let body = json!({ "requests": [{ "type": "execute", "stmt": stmt }] }).to_string();
    let (_, response) =
        proxy.send(&lab, "POST", "/v2/pipeline", &format!("Bearer {token}"), &body).unwrap();
    assert!(response.contains(r#""affected_row_count":1"#), "{response}");
    let check = "SELECT count(*), sum(length(number)) FROM t WHERE number LIKE '<x%x>'";
    await_rows(&nodes, "demo", check, &json!([[3, 3 * VALUE_BYTES]]), 4 * SETTLE_TIMEOUT);
}

#[test]
fn configured_size_limit_applies_to_native_clients() {
    let lab = Lab::loopback();
    let nodes = with_database_on(&lab, lab.nodes_with(1, ["--max-request-size", "1"]));
    let url = url(&nodes, &format!("token={}", nodes[0].admin_token()));
    lab.run_async(1, async || {
        let client = connect(&url).await;
        let length = |bytes| client.fetch_one::<(i64,)>("SELECT length(?)", ("x".repeat(bytes),));
        let error = length(1_100_000).await.unwrap_err();
        assert!(matches!(error, Error::TooLarge { max: 1_000_000 }), "{error}");
        assert!(error.to_string().contains("--max-request-size"), "{error}");
        assert_eq!(length(900_000).await.unwrap(), (900_000,));
    });
}
