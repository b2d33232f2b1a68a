//! Requests beyond the memory budget are refused on every interface, and can be retried.

use std::io::Write as _;
use std::thread;
use std::time::Duration;

use quorate_tests::{
    Lab, Node, Proxy, RESPONSE_TIMEOUT, SETTLE_TIMEOUT, connect, eventually, url, with_database_on,
};
use serde_json::{Value, json};

/// More than the share of large requests in a budget of 1 MB.
const VALUE_BYTES: usize = 800_000;
const INSERT: &str = "INSERT INTO t (writer, number) VALUES (?, ?)";

fn start(lab: &Lab) -> Vec<Node> {
    let flags = ["--request-memory", "1", "--request-timeout", "60", "--idle-lock-timeout", "60"];
    with_database_on(lab, lab.nodes_with(1, flags))
}

fn large_insert(writer: i64) -> Value {
    json!({ "sql": INSERT, "args": [writer, "x".repeat(VALUE_BYTES)] })
}

fn large_hrana_statement() -> Value {
    json!({ "sql": format!("INSERT INTO t (number) VALUES ('{}')", "x".repeat(VALUE_BYTES)) })
}

fn metric(node: &Node, name: &str) -> usize {
    let (_, text) = node.get("/metrics").expect("the node serves metrics");
    let prefix = format!("quorate_request_memory_{name} ");
    let value = text.as_str().expect("text").lines().find_map(|line| line.strip_prefix(&prefix));
    value.and_then(|value| value.parse().ok()).expect("the metric is a number")
}

fn await_metric(node: &Node, name: &str, test: impl Fn(usize) -> bool) {
    eventually(name, SETTLE_TIMEOUT, || match metric(node, name) {
        value if test(value) => Ok(()),
        value => Err(value.to_string()),
    });
}

fn headers(node: &Node) -> String {
    let token = node.admin_token();
    format!("host: node\r\nauthorization: Bearer {token}\r\ncontent-type: application/json\r\n")
}

/// Sends `statement` over WebSocket, and returns everything that the server sends.
fn over_websocket(node: &Node, statement: &Value) -> String {
    let mut bytes = b"GET /db/demo HTTP/1.1\r\nhost: node\r\nupgrade: websocket\r\n\
        connection: upgrade\r\nsec-websocket-version: 13\r\n\
        sec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
        .to_vec();
    let request = |id, request| json!({ "type": "request", "request_id": id, "request": request });
    for message in [
        json!({ "type": "hello", "jwt": node.admin_token() }),
        request(1, json!({ "type": "open_stream", "stream_id": 1 })),
        request(2, json!({ "type": "execute", "stream_id": 1, "stmt": statement })),
    ] {
        // A final text frame with a 64-bit length and a mask of zeros.
        let text = message.to_string();
        let length = (text.len() as u64).to_be_bytes();
        bytes.extend([&[0x81, 0xff][..], &length, &[0; 4], text.as_bytes()].concat());
    }
    bytes.extend([0x88, 0x80, 0, 0, 0, 0]);
    node.exchange(&bytes, RESPONSE_TIMEOUT).expect("a response")
}

#[test]
fn full_budget_refuses_large_requests_but_not_the_commit_that_they_wait_for() {
    let lab = Lab::loopback();
    let nodes = start(&lab);
    let node = &nodes[0];
    let in_stream = |baton: &Value, sql: &str| {
        let requests = json!([{ "type": "execute", "stmt": { "sql": sql } }]);
        let body = json!({ "baton": baton, "requests": requests });
        let response = node.post_ok("/db/demo/v2/pipeline", &body).unwrap();
        assert_eq!(response["results"][0]["type"], "ok", "{response}");
        response["baton"].clone()
    };
    let baton = in_stream(&Value::Null, "BEGIN IMMEDIATE");
    thread::scope(|scope| {
        scope.spawn(|| node.post_ok("/db/demo/execute", &large_insert(1)).unwrap());
        await_metric(node, "bytes", |bytes| bytes >= 2 * VALUE_BYTES);

        for (path, body, expected) in [
            ("/db/demo/execute", large_insert(0), "nothing-done"),
            ("/db/demo/v1/execute", json!({ "stmt": large_hrana_statement() }), "\"BUSY\""),
        ] {
            let (code, response) = node
                .request("POST", path, &headers(node), &body.to_string(), RESPONSE_TIMEOUT)
                .unwrap();
            assert!(code == 503 && response.contains("retry-after: 1"), "{response}");
            assert!(response.contains(expected), "{response}");
        }
        let response = over_websocket(node, &large_hrana_statement());
        assert!(response.contains(r#""request_id":2"#), "{response}");
        assert!(response.contains("\"BUSY\""), "{response}");
        assert_eq!(node.get("/healthz").unwrap().0, 200);
        node.query("demo", &format!("SELECT length('{}')", "x".repeat(50_000))).unwrap();

        let refusals = metric(node, "refusals_total");
        let url = url(&nodes, &format!("token={}&timeout-ms=60000", node.admin_token()));
        let lab = &lab;
        // A session cannot be opened while the lock is held, so this request is a read.
        scope.spawn(move || {
            lab.run_async(1, async || {
                let (client, text) = (connect(&url).await, "x".repeat(VALUE_BYTES));
                let length = client.fetch_one::<(i64,)>("SELECT length(?)", (text,)).await;
                assert_eq!(usize::try_from(length.unwrap().0), Ok(VALUE_BYTES));
            });
        });
        await_metric(node, "refusals_total", |count| count > refusals + 2);
        let baton = in_stream(&baton, "INSERT INTO t (writer) VALUES (2)");
        in_stream(&baton, "COMMIT");
    });
    await_metric(node, "bytes", |bytes| bytes == 0);
    let writers = node.query("demo", "SELECT writer FROM t ORDER BY id").unwrap();
    assert_eq!(writers, [json!([2]), json!([1])]);
}

#[test]
fn slow_sender_gives_up_its_memory_at_a_proxy() {
    let lab = Lab::loopback();
    let nodes = start(&lab);
    let proxy = Proxy::start(&lab, "proxy", &["--url", &url(&nodes, ""), "--request-memory", "1"]);
    let head = format!(
        "POST /db/demo/execute HTTP/1.1
{}",
        headers(&nodes[0])
    );
    let start_slow_sender = || {
        let mut slow = lab.inside(1, || std::net::TcpStream::connect(&proxy.address)).unwrap();
        write!(
            slow,
            "{head}content-length: 9000000

{}",
            " ".repeat(VALUE_BYTES)
        )
        .unwrap();
        slow
    };
    let authorization = format!("Bearer {}", nodes[0].admin_token());
    let body = large_insert(1).to_string();
    let expect_status =
        |expected| match proxy.send(&lab, "POST", "/db/demo/execute", &authorization, &body)? {
            (code, _) if code == expected => Ok(()),
            (_, response) => Err(response),
        };
    let mut slow = start_slow_sender();
    eventually("the slow sender holds the memory", RESPONSE_TIMEOUT, || {
        // If this request got the memory first, the slow sender was refused and must start again.
        expect_status(503).inspect_err(|_| slow = start_slow_sender())
    });
    eventually("the slow sender has lost the memory", Duration::from_secs(120), || {
        // The sender never stalls for long enough to time out.
        slow.write_all(b" ").unwrap();
        expect_status(200)
    });
}
