//! Hrana over WebSocket, through `@libsql/client` and with hand-written messages. Requires npm.
//! The scenarios are in `hrana/websocket.mjs`, and failover is tested in `proxy`.

use std::process::Command;

use quorate_tests::drivers::{Language, script};
use quorate_tests::{
    CheckOutput as _, Lab, Node, Piped, Proxy, SETTLE_TIMEOUT, add_token, add_user_with_token,
    add_writer, await_copies_online, eventually, with_database_on, with_user,
};

use super::proxy::seed_url;
use super::tls::{Authority, LOCAL_NAMES, start_tls_node};

fn scenario(lab: &Lab, args: &[&str]) -> Command {
    let (program, script) = script(Language::JavaScript, "websocket.mjs");
    let mut command = lab.program_command(1, &program);
    command.arg(script).args(args);
    command
}

#[track_caller]
fn assert_passes(mut command: Command) {
    let output = command.output().expect("node runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert!(String::from_utf8_lossy(&output.stdout).contains("all done"));
}

/// The URLs of all nodes and of the proxy.
fn urls(nodes: &[Node], proxy: &Proxy) -> Vec<String> {
    let addresses = nodes.iter().map(|node| node.http().expect("an HTTP port"));
    addresses.chain([proxy.address.clone()]).map(|address| format!("ws://{address}")).collect()
}

/// Runs a scenario at each of `count` nodes, of which only one is the owner, and at a proxy.
fn run_everywhere(name: &str, count: usize) {
    let lab = Lab::loopback();
    let [flag, megabytes] = ["--max-request-size", "8"];
    let nodes = with_database_on(&lab, lab.nodes_with(count, [flag, megabytes]));
    let writer = add_writer(&nodes);
    let reader = add_user_with_token(&nodes[0], "viewer", "reader");
    await_copies_online(&nodes);
    let proxy = Proxy::start(&lab, "proxy", &["--url", &seed_url(&nodes, ""), flag, megabytes]);
    for url in urls(&nodes, &proxy) {
        assert_passes(scenario(&lab, &[name, &url, &writer, &reader]));
    }
}

#[test]
fn libsql_client_works_at_every_node_and_through_the_proxy() {
    run_everywhere("driver", 3);
}

#[test]
fn streams_cursors_and_stored_sql_follow_the_protocol() {
    run_everywhere("protocol", 1);
}

#[test]
fn bad_input_is_rejected() {
    run_everywhere("badInput", 1);
}

#[test]
fn libsql_client_connects_over_tls() {
    let lab = Lab::loopback();
    let authority = Authority::new(&lab, "ca");
    let nodes = [start_tls_node(&lab, &authority.sign(&lab, "n1", &LOCAL_NAMES, 2099))];
    nodes[0].run_ok(&["db", "create", "demo"]);
    eventually("the database is readable", SETTLE_TIMEOUT, || {
        nodes[0].sql("demo", "SELECT 1").check(0, &[])
    });
    let url = format!("wss://{}", nodes[0].http().expect("an HTTP port"));
    let mut command = scenario(&lab, &["query", &url, &add_writer(&nodes)]);
    command.env("NODE_EXTRA_CA_CERTS", &authority.file);
    assert_passes(command);
}

#[test]
fn web_page_does_not_get_the_proxy_token() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 1);
    let proxy = Proxy::start(&lab, "proxy", &["--url", &seed_url(&nodes, ""), "--token", &token]);
    assert_passes(scenario(&lab, &["webPage", &format!("ws://{}", proxy.address), &token]));
}

#[test]
fn revocation_and_shutdown_close_open_connections() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 1);
    let revoked = add_token(&nodes[0], "app", "revoked");
    let mut proxy = Proxy::start(&lab, "proxy", &["--url", &seed_url(&nodes, "")]);
    let urls = urls(&nodes, &proxy);
    let connect = |url: &str, token: &str| {
        let mut client = Piped::start(scenario(&lab, &["awaitClose", url, token]));
        client.send_and_await("connect", |line| line == "connected");
        client
    };
    let assert_closed = |mut client: Piped, code: &str| {
        let line = client.send_and_await("wait", |line| line.starts_with("closed"));
        assert!(line.contains(code), "{line}");
    };

    let clients = [connect(&urls[0], &revoked), connect(&urls[1], &revoked)];
    let [at_node, at_proxy] = [connect(&urls[0], &token), connect(&urls[1], &token)];
    nodes[0].run_ok(&["user", "token", "drop", "app", "revoked"]);
    clients.into_iter().for_each(|client| assert_closed(client, "1008"));

    proxy.terminate();
    assert_closed(at_proxy, "1001");
    assert_eq!(proxy.exit_code(), Some(0));
    assert_eq!(nodes[0].stop(), 0);
    assert_closed(at_node, "1001");
}
