//! CLI commands run against real nodes.

use std::io::Read as _;
use std::net::TcpListener;
use std::time::Duration;

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, View, add_user_with_token, eventually, with_user,
};

#[test]
fn status_table_shows_every_server_and_its_attributes() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    let view = lab.start(&mut nodes);
    let output = nodes[1].run(&["status", "--verbose"]).assert(0, &[]);
    for server in &view.servers {
        let is_server_row = |l: &&str| l.trim_start().starts_with(&server.name);
        let line = output.lines().find(is_server_row).unwrap_or_else(|| panic!("{output}"));
        for part in ["master", "static", "ONLINE", server.address.as_str()] {
            assert!(line.contains(part), "{part} is missing in {line}");
        }
        assert_eq!(line.contains("coordinator"), view.coordinator.as_ref() == Some(&server.id));
        assert_eq!(line.contains("tie-breaker"), server.tie_breaker);
    }
    assert!(output.contains("quorum 2 of 3") && !output.contains("PASSWORD"), "{output}");
    let (code, json) = nodes[1].run(&["status", "--json"]);
    assert_eq!(code, 0);
    assert!(json.contains("\"tie_breaker\": true"), "{json}");
}

#[test]
fn server_commands_change_role_and_registration_and_remove_servers() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(3);
    nodes[0].run_ok(&["server", "set-role", "n3", "replica"]);
    let is_replica = |v: &View| {
        v.server("n3").is_some_and(|s| s.role == "replica" && !s.voter) && v.quorum.voters == 2
    };
    lab.wait_until(&nodes[1], "has a non-voting replica", is_replica);
    nodes[0].run_ok(&["server", "set-role", "n3", "master"]);
    lab.wait_until(&nodes[1], "has three voters", |v| v.quorum.voters == 3);
    nodes[0].run_ok(&["server", "set-dynamic", "n3"]);
    lab.wait_until(&nodes[1], "shows n3 as dynamic", |v| {
        v.server("n3").is_some_and(|s| s.registration == "dynamic")
    });
    nodes[0].run(&["server", "remove", "nobody"]).assert(1, &["there is no server 'nobody'"]);
    nodes[2].kill();
    lab.wait_until(&nodes[0], "has removed n3", |v| v.servers.len() == 2 && v.quorum.voters == 2);
    nodes[0].run_ok(&["server", "remove", "n2"]);
    lab.wait_until(&nodes[0], "is the only server", |v| {
        v.servers.len() == 1 && v.quorum.voters == 1
    });
}

#[test]
fn recover_requires_a_lost_quorum_and_confirmation_and_restores_quorum() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    let before = lab.start(&mut nodes);
    nodes[0].run(&["recover", "--unsafe"]).assert(1, &["nothing to recover"]);
    nodes[1..].iter_mut().for_each(Node::kill);
    nodes[0].run(&["recover"]).assert(2, &["--unsafe"]);
    let output = nodes[0].run(&["recover", "--unsafe"]).assert(2, &[]);
    let cluster = before.cluster.as_deref().and_then(|c| c.get(..8)).expect("a cluster");
    for part in ["cluster of n1", "--stopped n2,n3", "--confirm", cluster] {
        assert!(output.contains(part), "{part} is missing in\n{output}");
    }
    nodes[0].run(&["recover", "--unsafe", "--confirm", cluster]).assert(2, &[]);
    nodes[0].run(&["recover", "--unsafe", "--stopped", "n2,n3"]).assert(2, &[]);
    nodes[0].run_ok(&["recover", "--unsafe", "--stopped", "n2,n3", "--confirm", cluster]);
    let after = lab.await_cluster(&nodes[..1]);
    assert_ne!(after.cluster, before.cluster);
    assert_eq!(after.server("n1").map(|s| &s.id), before.server("n1").map(|s| &s.id));
}

#[test]
fn commands_suggest_a_next_step_when_no_node_is_found() {
    let lab = Lab::loopback();
    let nowhere = lab.path_string("nowhere");
    lab.run(1, &["status", "--data", &nowhere]).assert(3, &["--data", "--url"]);
    let mut node = lab.cluster(1).remove(0);
    node.kill();
    node.run(&["status"]).assert(3, &["start the node with its usual settings"]);
    let (code, output) = lab.run(1, &["stop", "--url", "http://127.0.0.1:9"]);
    assert_eq!(code, 12, "no token is available: {output}");
    assert!(output.contains("--token-file") && output.contains("--user"), "{output}");
    lab.run(1, &["status", "--url", "http://127.0.0.1:9"]).assert(3, &[]);
}

#[test]
fn slow_shutdown_does_not_remove_the_next_process_node_json() {
    let lab = Lab::loopback();
    let mut node = lab.cluster(1).remove(0);
    let token = node.admin_token();
    // This request is never completed, which delays the node's exit.
    let partial_request = format!(
        "POST /db/demo/execute HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n\
         content-type: application/json\r\ncontent-length: 100\r\n\r\n{{"
    );
    let stalled = node.connections(1, partial_request.as_bytes()).expect("a connection");
    node.run_ok(&["stop"]);
    node.freeze();
    let mut next = lab.node(1);
    next.start();
    eventually("the next process is listening", Duration::from_secs(20), || next.http());
    node.thaw();
    assert_eq!(node.exit_code(), 0);
    drop(stalled);
    next.run_ok(&["status"]);
}

#[test]
fn unreachable_host_is_distinguished_from_an_unknown_outcome() {
    let lab = Lab::loopback();
    let stop = |address: &str| lab.run(1, &["stop", "--token", "secret", "--url", address]);
    // A loopback-only host has no route to this address.
    stop("http://10.77.0.1:2480").assert(3, &["cannot connect to a node"]);
    // This server reads the request and closes the connection, so the outcome is unknown.
    let listener = lab.inside(1, || TcpListener::bind("127.0.0.1:0").expect("a port"));
    let address = format!("http://{}", listener.local_addr().expect("an address"));
    let server_thread = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("a connection");
        let _ = stream.read(&mut [0; 4096]);
    });
    stop(&address).assert(5, &[]);
    server_thread.join().expect("the server thread finishes");
}

#[test]
fn sql_runs_queries_for_a_reader_and_without_a_quorum() {
    let lab = Lab::loopback();
    let (mut nodes, _) = with_user(&lab, 3);
    let token = add_user_with_token(&nodes[0], "viewer", "reader");
    let address = format!("http://{}", nodes[0].http().unwrap());
    let as_reader = |sql| lab.run(1, &["sql", "demo", sql, "--url", &address, "--token", &token]);
    let count = "WITH n AS (SELECT count(*) AS c FROM t) SELECT 'rows ' || c FROM n";
    eventually("the reader can query", SETTLE_TIMEOUT, || as_reader(count).check(0, &["rows 0"]));
    as_reader("PRAGMA table_info(t)").assert(0, &["number"]);
    as_reader("WITH n AS (SELECT 1) DELETE FROM t").assert(12, &["writer"]);

    nodes[1].kill();
    nodes[2].kill();
    nodes[0].run(&["sql", "demo", count, "--linearizable", "--timeout", "1"]).assert(4, &[]);
    nodes[0].sql("demo", count).assert(4, &["no quorum"]);
    nodes[0].run(&["sql", "demo", count, "--local"]).assert(0, &["rows 0"]);
}

#[test]
fn either_kind_of_url_serves_every_command() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let (cluster, http) = (quorate_tests::url(&nodes, ""), nodes[1].http().unwrap());
    nodes[0].kill();
    let run = |url: &str, args: &[&str]| {
        let variables = [("QUORATE_URL", url), ("QUORATE_TOKEN", &token)];
        lab.run_with(1, args, &variables, "SELECT 6 * 7;")
    };
    for url in [&cluster, &format!("http://{http}")] {
        assert!(run(url, &["shell", "demo"]).assert(0, &[]).contains("42"));
        assert!(run(url, &["sql", "demo", "SELECT 6 * 7"]).assert(0, &[]).contains("42"));
    }
    run(&cluster, &["stop"]).assert(2, &["acts on one node"]);
    let status = run(&http, &["status", "--data", &nodes[2].data_dir()]).assert(0, &[]);
    assert!(status.contains("node n3 ("), "a flag overrides a variable: {status}");
}

#[test]
fn status_names_a_missing_backup_and_no_tie_breaker_if_any_server_would_do() {
    let lab = Lab::loopback();
    let mut nodes = quorate_tests::with_database(&lab, 3);
    let view = lab.await_cluster(&nodes);
    nodes.sort_by_key(|node| view.server(&node.name).unwrap().tie_breaker);
    nodes[1..].iter_mut().for_each(quorate_tests::Node::kill);
    let status = eventually("both are missed", SETTLE_TIMEOUT, || {
        nodes[0].run(&["status"]).check(0, &["2 of 3 voters are missing", "backup: none"])
    });
    assert!(!status.contains("alone would be enough"), "{status}");
}

#[test]
fn sql_runs_several_statements_with_the_token_of_a_proxy() {
    let lab = Lab::loopback();
    let (nodes, _) = with_user(&lab, 1);
    let proxy = quorate_tests::Proxy::start(&lab, "proxy", &["--data", &nodes[0].data_dir()]);
    let sql = |url: &str| lab.run(1, &["sql", "demo", "SELECT 6 * 7; SELECT 7 * 8;", "--url", url]);
    sql(&proxy.address).assert(0, &["42", "56"]);
    sql(&nodes[0].http().unwrap()).assert(12, &["--token-file"]);
    nodes[0].run(&["server", "list"]).assert(0, &["n1", "ONLINE"]);
}
