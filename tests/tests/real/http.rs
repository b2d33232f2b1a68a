//! The HTTP API: status endpoints, authentication, size limits and timeouts.

use std::io::{ErrorKind, Read, Write};
use std::time::{Duration, Instant};

use quorate_tests::{Lab, RESPONSE_TIMEOUT, eventually};

#[test]
fn layout_is_complete_and_endpoints_leak_no_secrets() {
    let lab = Lab::loopback();
    let password = lab.file("password", "a-very-secret-word\n");
    let mut nodes = lab.nodes_with(2, ["--password-file", &password]);
    let view = lab.start(&mut nodes);
    let token = nodes[0].admin_token();
    for path in ["/layout", "/status", "/metrics", "/readyz", "/nowhere"] {
        let (_, body) = nodes[0].get(path).expect("a response");
        assert!(!body.to_string().contains("a-very-secret-word"), "{path}");
        assert!(!body.to_string().contains(&token), "{path}");
    }
    let (code, layout) = nodes[0].get("/layout").expect("a layout");
    assert_eq!(code, 200);
    assert_eq!(layout["version"].as_u64(), Some(view.version));
    assert_eq!(layout["cluster"].as_str(), view.cluster.as_deref());
    assert_eq!(layout["coordinator"].as_str(), view.coordinator.as_deref());
    let servers = layout["servers"].as_array().expect("servers");
    assert_eq!(servers.len(), 2);
    for server in servers {
        assert_eq!(server["status"], "ONLINE");
        assert!(server["address"].is_string() && server["http"].is_string());
    }
    assert!(!nodes[0].log().contains("a-very-secret-word"));
}

#[test]
fn events_start_with_the_current_layout_and_versions_increase() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(2);
    let before = lab.start(&mut nodes);
    let mut third = lab.node(3);
    // Two events: the current layout, and the one after the third server joins.
    let events = nodes[0].events(2, || third.start()).expect("events");
    assert_eq!(events[0].0, before.version.to_string(), "the current layout must come first");
    assert_eq!(events[0].1["servers"].as_array().map(Vec::len), Some(2));
    let after: u64 = events[1].0.parse().expect("a version");
    assert!(after > before.version, "{events:?}");
    assert_eq!(events[1].1["version"].as_u64(), Some(after));
    assert_eq!(events[1].1["servers"].as_array().map(Vec::len), Some(3), "{events:?}");
}

#[test]
fn readyz_requires_a_quorum_and_healthz_does_not() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(3);
    for node in &nodes {
        assert_eq!(node.get("/readyz").expect("readyz").0, 200);
        assert_eq!(node.get("/healthz").expect("healthz").0, 200);
    }
    nodes[1].kill();
    nodes[2].kill();
    eventually("the node is not ready", Duration::from_secs(20), || {
        let (code, body) = nodes[0].get("/readyz")?;
        if code == 503 { Ok(()) } else { Err(body.to_string()) }
    });
    assert_eq!(nodes[0].get("/healthz").expect("healthz").0, 200, "the node must still be live");
}

#[test]
fn admin_endpoints_require_the_token() {
    let lab = Lab::loopback();
    let node = lab.cluster(1).remove(0);
    let wrong = "a".repeat(64);
    for authorization in
        ["", "authorization: Bearer\r\n", &format!("authorization: Bearer {wrong}\r\n")]
    {
        for path in ["/admin/stop", "/admin/merge"] {
            let request = format!(
                "POST {path} HTTP/1.1\r\nhost: localhost\r\n{authorization}content-type: application/json\r\n\
                 content-length: 2\r\nconnection: close\r\n\r\n{{}}"
            );
            let response = node.exchange(request.as_bytes(), RESPONSE_TIMEOUT).expect("a response");
            assert!(response.starts_with("HTTP/1.1 401"), "{response}");
            assert!(
                response.contains("admin.token"),
                "the error must name the token file: {response}"
            );
        }
    }
    let view = lab.await_cluster([&node]);
    assert_eq!(view.servers.len(), 1);
}

#[test]
fn unauthenticated_requests_require_an_ip_or_localhost_host_header() {
    let lab = Lab::loopback();
    let node = lab.cluster(1).remove(0);
    let get = |path: &str, headers: &str| {
        let request = format!("GET {path} HTTP/1.1\r\n{headers}connection: close\r\n\r\n");
        node.exchange(request.as_bytes(), RESPONSE_TIMEOUT).expect("a response")
    };
    let token = node.admin_token();
    let auth_header = format!("authorization: Bearer {token}\r\n");
    for path in ["/status", "/layout", "/db", "/metrics"] {
        // DNS rebinding: a web page whose host name resolves to this node could otherwise read the
        // response.
        for name in
            ["evil.example", "evil.example:2480", "127.0.0.1.evil.example", "localhost.evil", ""]
        {
            let response = get(path, &format!("host: {name}\r\n"));
            assert!(response.starts_with("HTTP/1.1 401"), "{path} {name}: {response}");
            assert!(
                response.contains("localhost") && response.contains("admin.token"),
                "{response}"
            );
        }
        for name in ["127.0.0.1", "127.0.0.1:2480", "localhost:7", "LocalHost", "[::1]:2480"] {
            let response = get(path, &format!("host: {name}\r\n"));
            assert!(response.starts_with("HTTP/1.1 200"), "{path} {name}: {response}");
        }
        let response = get(path, &format!("host: n1.example\r\n{auth_header}"));
        assert!(
            response.starts_with("HTTP/1.1 200"),
            "any host name is allowed with a token: {response}"
        );
    }
    let old = node.exchange(b"GET /status HTTP/1.0\r\n\r\n", RESPONSE_TIMEOUT).expect("a response");
    assert!(old.starts_with("HTTP/1.0 200"), "{old}");
}

#[test]
fn requests_over_the_limits_are_rejected() {
    let lab = Lab::loopback();
    let node = lab.cluster(1).remove(0);
    let token = node.admin_token();
    let long = format!(
        "POST /admin/merge HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\ncontent-type: \
         application/json\r\ncontent-length: 100000\r\nconnection: close\r\n\r\n{}",
        " ".repeat(100_000)
    );
    let response = node.exchange(long.as_bytes(), RESPONSE_TIMEOUT).expect("a response");
    assert!(response.starts_with("HTTP/1.1 413"), "{response}");
    let head =
        format!("GET /status HTTP/1.1\r\nhost: localhost\r\nx: {}\r\n\r\n", "x".repeat(100_000));
    let response = node.exchange(head.as_bytes(), RESPONSE_TIMEOUT).expect("a response");
    assert!(response.is_empty() || response.starts_with("HTTP/1.1 431"), "{response}");
    let subscribe = b"GET /events HTTP/1.1\r\nhost: localhost\r\n\r\n";
    let mut listeners = node.connections(2048, subscribe).expect("2048 listeners");
    for listener in &mut listeners {
        let mut status_line = [0; 12];
        listener.read_exact(&mut status_line).expect("a response");
        assert_eq!(&status_line, b"HTTP/1.1 200");
    }
    let one_more = b"GET /events HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    let response = node.exchange(one_more, RESPONSE_TIMEOUT).expect("a response");
    assert!(
        response.starts_with("HTTP/1.1 503"),
        "a listener over the limit must be rejected: {response}"
    );
    drop(listeners);
    eventually("listener slots are released", Duration::from_secs(10), || node.events(1, || ()));
}

#[test]
fn stalled_request_headers_time_out_and_free_their_slots() {
    let lab = Lab::loopback();
    let node = lab.cluster(1).remove(0);
    let stalled = node.connections(4200, b"GET /st").expect("4200 connections");
    eventually("the node responds again", Duration::from_secs(40), || node.view());
    drop(stalled);
}

#[test]
fn stalled_request_bodies_time_out_and_free_their_slots() {
    let lab = Lab::loopback();
    let node = lab.cluster(1).remove(0);
    let token = node.admin_token();
    // One path for each handler: the router, the SQL fast path and Hrana.
    for (path, part) in
        [("/admin/merge", "{"), ("/db/demo/query", "{"), ("/db/demo/v3/pipeline", "{\"baton\":")]
    {
        let request = format!(
            "POST {path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n\
             content-type: application/json\r\ncontent-length: 1000\r\n\r\n{part}"
        );
        let stalled = node.connections(4200, request.as_bytes()).expect("4200 connections");
        eventually("the node responds again", Duration::from_secs(40), || node.view());
        drop(stalled);
    }
}

#[test]
fn client_that_never_reads_responses_is_disconnected() {
    let lab = Lab::loopback();
    let node = lab.cluster(1).remove(0);
    let requests = b"GET /layout HTTP/1.1\r\nhost: localhost\r\n\r\n".repeat(1000);
    let mut connection = node.connections(1, b"").expect("a connection").remove(0);
    connection.set_write_timeout(Some(Duration::from_secs(1))).expect("the timeout is set");
    let (started, mut offset) = (Instant::now(), 0);
    loop {
        match connection.write(&requests[offset..]) {
            Ok(sent) => offset = (offset + sent) % requests.len(),
            Err(error) if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut) => {}
            // The server closed the connection.
            Err(_) => break,
        }
        assert!(started.elapsed() < Duration::from_secs(60), "the connection is still open");
    }
    assert!(node.view().is_ok());
}

#[test]
fn events_after_the_first_list_only_the_databases_that_have_changed() {
    let lab = Lab::loopback();
    let node = lab.cluster(1).remove(0);
    let change = |method, name| {
        let (code, body) = node
            .send_confirmed(method, &format!("/db/{name}"), &serde_json::json!({}), "drops-data")
            .unwrap();
        assert!(code < 300, "{body}");
    };
    ["kept", "gone"].into_iter().for_each(|name| change("PUT", name));
    eventually("the layout is settled", Duration::from_secs(30), || {
        let (_, layout) = node.get("/layout")?;
        let shards = layout["shards"].as_array().ok_or("no shards")?;
        let is_owned = shards.len() == 2 && shards.iter().all(|it| it["owner"].is_string());
        if is_owned { Ok(()) } else { Err(layout.to_string()) }
    });
    // Each change is at least one event, so the stream cannot run short.
    let events = node.events(6, || {
        change("DELETE", "gone");
        ["a", "b", "c", "d"].into_iter().for_each(|name| change("PUT", name));
    });
    let events = events.expect("events");
    assert_eq!(events[0].1["databases"], serde_json::json!(["gone", "kept"]));
    let drop = events.iter().find(|(_, data)| data["dropped"] == serde_json::json!(["gone"]));
    assert_eq!(drop.expect("the drop").1["shards"], serde_json::json!([]));
}
