//! CLI commands run against real nodes.

use std::io::Read as _;
use std::net::TcpListener;
use std::time::Duration;

use quorate_tests::{Lab, Node, eventually};

fn data(node: &Node) -> String {
    node.data.display().to_string()
}

#[test]
fn status_table_shows_every_server_and_its_attributes() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    nodes.iter_mut().for_each(Node::start);
    let view = lab.one_cluster(&nodes);
    let (code, said) = lab.run(1, &["status", "--data", &data(&nodes[1])]);
    assert_eq!(code, 0, "{said}");
    for server in &view.servers {
        let begins = |l: &&str| l.trim_start().starts_with(&server.name);
        let line = said.lines().find(begins).unwrap_or_else(|| panic!("{said}"));
        for part in ["master", "static", "ONLINE", server.address.as_str()] {
            assert!(line.contains(part), "{part} is missing in {line}");
        }
        assert_eq!(line.contains("coordinator"), view.coordinator.as_ref() == Some(&server.id));
        assert_eq!(line.contains("tie-breaker"), server.tie_breaker);
    }
    assert!(said.contains("quorum 2 of 3") && said.contains("PASSWORD"), "{said}");
    let (code, json) = lab.run(1, &["status", "--json", "--data", &data(&nodes[1])]);
    assert_eq!(code, 0);
    assert!(json.contains("\"tie_breaker\": true"), "{json}");
}

#[test]
fn server_commands_change_role_and_registration_and_remove_servers() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    nodes.iter_mut().for_each(Node::start);
    lab.one_cluster(&nodes);
    let at = data(&nodes[0]);
    let run = |args: &[&str]| lab.run(1, &[&["server"], args, &["--data", &at]].concat());
    let (code, said) = run(&["set-role", "n3", "replica"]);
    assert_eq!(code, 0, "{said}");
    let is_replica = |v: &quorate_tests::View| {
        v.server("n3").is_some_and(|s| s.role == "replica" && !s.voter) && v.quorum.voters == 2
    };
    lab.until(&nodes[1], "has a non-voting replica", is_replica);
    let (code, said) = run(&["set-role", "n3", "master"]);
    assert_eq!(code, 0, "{said}");
    lab.until(&nodes[1], "has three voters", |v| v.quorum.voters == 3);
    let (code, said) = run(&["set-dynamic", "n3"]);
    assert_eq!(code, 0, "{said}");
    lab.until(&nodes[1], "shows n3 as dynamic", |v| {
        v.server("n3").is_some_and(|s| s.registration == "dynamic")
    });
    let (code, said) = run(&["remove", "nobody"]);
    assert_eq!(code, 1, "{said}");
    assert!(said.contains("there is no server 'nobody'"), "{said}");
    nodes[2].kill();
    lab.until(&nodes[0], "has removed n3", |v| v.servers.len() == 2 && v.quorum.voters == 2);
    let (code, said) = run(&["remove", "n2"]);
    assert_eq!(code, 0, "{said}");
    lab.until(&nodes[0], "is the only server", |v| v.servers.len() == 1 && v.quorum.voters == 1);
}

#[test]
fn recover_requires_a_stopped_node_and_confirmation_and_restores_quorum() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    nodes.iter_mut().for_each(Node::start);
    let before = lab.one_cluster(&nodes);
    let at = data(&nodes[0]);
    let (code, said) = lab.run(1, &["recover", "--unsafe", "--data", &at]);
    assert_eq!(code, 7, "recover must refuse a running node: {said}");
    nodes.iter_mut().for_each(Node::kill);
    let (code, said) = lab.run(1, &["recover", "--data", &at]);
    assert_eq!(code, 2, "{said}");
    assert!(said.contains("--unsafe"), "{said}");
    let (code, said) = lab.run(1, &["recover", "--unsafe", "--data", &at]);
    assert_eq!(code, 2, "{said}");
    let cluster = before.cluster.as_deref().and_then(|c| c.get(..8)).expect("a cluster");
    for part in ["n1", "n2", "n3", "last index", "--confirm", cluster] {
        assert!(said.contains(part), "{part} is missing in\n{said}");
    }
    let (code, said) = lab.run(1, &["recover", "--unsafe", "--data", &at, "--confirm", cluster]);
    assert_eq!(code, 0, "{said}");
    nodes[0].start();
    let after = lab.one_cluster(&nodes[..1]);
    assert_ne!(after.cluster, before.cluster);
    assert_eq!(after.server("n1").map(|s| &s.id), before.server("n1").map(|s| &s.id));
}

#[test]
fn commands_suggest_a_next_step_when_no_node_is_found() {
    let lab = Lab::loopback();
    let nowhere = lab.path("nowhere").display().to_string();
    let (code, said) = lab.run(1, &["status", "--data", &nowhere]);
    assert_eq!(code, 3, "{said}");
    assert!(said.contains("--data") && said.contains("--http"), "{said}");
    let mut node = lab.node(1);
    node.start();
    lab.one_cluster([&node]);
    node.kill();
    let (code, said) = lab.run(1, &["status", "--data", &data(&node)]);
    assert_eq!(code, 3, "{said}");
    assert!(said.contains("quorate start"), "{said}");
    let (code, said) = lab.run(1, &["stop", "--http", "http://127.0.0.1:9"]);
    assert_eq!(code, 12, "no token is available: {said}");
    assert!(said.contains("--token-file") && said.contains("--user"), "{said}");
    let (code, said) = lab.run(1, &["status", "--http", "http://127.0.0.1:9"]);
    assert_eq!(code, 3, "{said}");
}

#[test]
fn slow_shutdown_does_not_remove_the_next_process_node_json() {
    let lab = Lab::loopback();
    let mut node = lab.node(1);
    node.start();
    lab.one_cluster([&node]);
    let token = std::fs::read_to_string(node.data.join("admin.token")).expect("the admin token");
    // This request is never completed, which delays the node's exit.
    let begun = format!(
        "POST /db/demo/execute HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {}\r\n\
         content-type: application/json\r\ncontent-length: 100\r\n\r\n{{",
        token.trim()
    );
    let unanswered = node.connections(1, begun.as_bytes()).expect("a connection");
    let (code, said) = lab.run(1, &["stop", "--data", &data(&node)]);
    assert_eq!(code, 0, "{said}");
    node.freeze();
    let mut next = lab.node(1);
    next.start();
    eventually("the next process is listening", Duration::from_secs(20), || next.http());
    node.thaw();
    assert_eq!(node.exit_code(), 0);
    drop(unanswered);
    let (code, said) = lab.run(1, &["status", "--data", &data(&next)]);
    assert_eq!(code, 0, "{said}");
}

#[test]
fn unreachable_host_is_distinguished_from_an_unknown_outcome() {
    let lab = Lab::loopback();
    let stop = |address: &str| lab.run(1, &["stop", "--token", "secret", "--http", address]);
    // A loopback-only host has no route to this address.
    let (code, said) = stop("http://10.77.0.1:2480");
    assert!(code == 3 && said.contains("cannot connect to a node"), "{code} {said}");
    // This server reads the request and closes the connection, so the outcome is unknown.
    let there = lab.inside(1, || TcpListener::bind("127.0.0.1:0").expect("a port"));
    let address = format!("http://{}", there.local_addr().expect("an address"));
    let takes = std::thread::spawn(move || {
        let (mut stream, _) = there.accept().expect("a connection");
        let _ = stream.read(&mut [0; 4096]);
    });
    let (code, said) = stop(&address);
    assert_eq!(code, 5, "{said}");
    takes.join().expect("the server thread finishes");
}
