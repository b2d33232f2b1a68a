//! Clusters of real processes on the loopback interface. These tests need no privileges.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use quorate_client::Client;
use quorate_tests::{Lab, Node, check_reference, eventually, markdown_table};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Runs a command against `node` and returns its standard output, or the failure.
fn try_run(lab: &Lab, node: &Node, args: &[&str], input: &str) -> Result<String, String> {
    let data = node.data.display().to_string();
    match lab.run_with(1, args, &[("QUORATE_DATA", &data)], input) {
        (0, output, _) => Ok(output.trim().to_owned()),
        (code, output, error) => Err(format!("exit code {code}: {output}{error}")),
    }
}

#[track_caller]
fn run(lab: &Lab, node: &Node, args: &[&str]) -> String {
    try_run(lab, node, args, "").expect("the command succeeds")
}

/// Starts `count` nodes with the database `demo` and an empty table `t(n)`.
fn cluster(lab: &Lab, count: usize) -> Vec<Node> {
    let mut nodes = lab.nodes(count);
    nodes.iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes);
    run(lab, &nodes[0], &["db", "create", "demo"]);
    write(lab, &nodes[0], "CREATE TABLE t (n);");
    nodes
}

#[track_caller]
fn write(lab: &Lab, node: &Node, sql: &str) {
    try_run(lab, node, &["shell", "demo"], sql).expect("the write succeeds");
}

/// Waits until the query returns the CSV row `expected` at every node and all copies are equal.
fn expect_everywhere(lab: &Lab, nodes: &[Node], query: &str, expected: &str) {
    for node in nodes {
        eventually(&format!("{} returns {expected}", node.name), TIMEOUT, || {
            let rows = try_run(lab, node, &["shell", "demo", "--mode", "csv"], query)?;
            if rows.lines().last() == Some(expected) { Ok(()) } else { Err(rows) }
        });
    }
    eventually("all copies are equal", TIMEOUT, || {
        try_run(lab, &nodes[0], &["verify", "demo"], "")
    });
}

#[test]
fn writes_are_applied_exactly_once_while_each_node_is_killed() {
    let lab = Lab::unprivileged();
    let mut nodes = cluster(&lab, 3);
    run(&lab, &nodes[0], &["user", "add", "app", "--role", "admin"]);
    let token = run(&lab, &nodes[0], &["user", "token", "add", "app"]);
    let seeds: Vec<String> = nodes.iter().map(|node| node.client().unwrap()).collect();
    let url = format!("quorate://{}/demo?token={token}", seeds.join(","));
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let client = runtime.block_on(Client::connect(&url)).unwrap().timeout(TIMEOUT);
    for (victim, first) in [(0, 0_i64), (1, 50), (2, 100)] {
        let (client, (started, running)) = (client.clone(), std::sync::mpsc::channel());
        let writer = runtime.spawn(async move {
            for n in first..first + 50 {
                client.execute("INSERT INTO t VALUES (?)", (n,)).await.unwrap();
                started.send(()).unwrap();
            }
        });
        running.recv().unwrap();
        nodes[victim].kill();
        runtime.block_on(writer).unwrap();
        nodes[victim].start();
        lab.await_cluster(&nodes);
    }
    expect_everywhere(&lab, &nodes, "SELECT count(*), count(DISTINCT n) FROM t;", "150,150");
}

#[test]
fn a_minority_acknowledges_no_write_and_data_survives_a_crash_of_all_nodes() {
    let lab = Lab::unprivileged();
    let mut nodes = cluster(&lab, 3);
    write(&lab, &nodes[1], "INSERT INTO t VALUES (1);");
    nodes[1..].iter_mut().for_each(Node::kill);
    let insert = ["sql", "demo", "INSERT INTO t VALUES (2)", "--timeout", "2"];
    try_run(&lab, &nodes[0], &insert, "").unwrap_err();
    nodes[0].kill();
    nodes.iter_mut().for_each(Node::start);
    expect_everywhere(&lab, &nodes, "SELECT count(*) FROM t WHERE n = 1;", "1");
}

#[test]
fn a_node_that_lost_its_disk_downloads_the_database() {
    let lab = Lab::unprivileged();
    let mut nodes = cluster(&lab, 3);
    nodes[2].kill();
    std::fs::remove_dir_all(&nodes[2].data).unwrap();
    write(&lab, &nodes[0], "INSERT INTO t VALUES (7);");
    nodes[2].start();
    lab.await_cluster(&nodes);
    expect_everywhere(&lab, &nodes, "SELECT n FROM t;", "7");
}

#[test]
fn a_backup_is_restored_on_every_node() {
    let lab = Lab::unprivileged();
    let nodes = cluster(&lab, 3);
    let file = lab.path("demo.sqlite").display().to_string();
    write(&lab, &nodes[0], "INSERT INTO t VALUES (7);");
    run(&lab, &nodes[1], &["backup", "demo", &file]);
    write(&lab, &nodes[0], "DROP TABLE t;");
    run(&lab, &nodes[2], &["restore", "demo", &file, "--yes"]);
    expect_everywhere(&lab, &nodes, "SELECT n FROM t;", "7");
}

#[test]
fn a_restart_does_not_log_earlier_configuration_changes_again() {
    let lab = Lab::unprivileged();
    let mut nodes = cluster(&lab, 1);
    // The commit of a change is stored with the next one.
    run(&lab, &nodes[0], &["db", "create", "other"]);
    nodes[0].kill();
    let before = nodes[0].log().len();
    nodes[0].start();
    let log = eventually("the node is a member again", TIMEOUT, || {
        let log = nodes[0].log().split_off(before);
        if log.contains("this node is a cluster member") { Ok(log) } else { Err(log) }
    });
    assert!(log.contains("cluster configuration loaded"), "{log}");
    let mut created = log.lines().filter(|line| line.contains("database created"));
    assert!(!created.any(|line| line.contains("demo")), "{log}");
}

#[test]
fn status_waits_for_the_expected_nodes() {
    let lab = Lab::unprivileged();
    let mut nodes = [1, 2].map(|number| lab.node(number).with(["--expect", "2"]));
    nodes[0].start();
    lab.await_cluster(&nodes[..1]);
    let error = try_run(&lab, &nodes[0], &["status", "--wait", "1"], "").unwrap_err();
    assert!(error.starts_with("exit code 4") && error.contains("not ready"), "{error}");
    nodes[1].start();
    run(&lab, &nodes[1], &["status", "--wait"]);
    run(&lab, &nodes[1], &["db", "create", "demo"]);
}

#[test]
fn sqlite_has_the_required_options_without_cargo_configuration() {
    assert_eq!(option_env!("LIBSQLITE3_FLAGS"), None);
    let lab = Lab::unprivileged();
    let query = "SELECT sqlite_compileoption_used('ENABLE_PREUPDATE_HOOK'), \
        sqlite_compileoption_used('ENABLE_GEOPOLY'), sqlite_compileoption_used('MAX_COLUMN=2001'), \
        sqrt(4) = 2;";
    expect_everywhere(&lab, &cluster(&lab, 1), query, "1,1,1,1");
}

/// A shell on macOS has a soft limit of 256, which would leave a port 64 connections.
#[test]
fn a_node_raises_its_limit_on_open_files() {
    const SOFT_LIMIT: usize = 64;
    let lab = Lab::unprivileged();
    let mut nodes = [lab.node(1)];
    let script = format!("ulimit -Sn {SOFT_LIMIT} && exec \"$0\" \"$@\"");
    nodes[0].launcher = vec!["sh".to_owned(), "-c".to_owned(), script];
    lab.start(&mut nodes);
    let served_connection = |_| {
        let mut stream = TcpStream::connect(nodes[0].http().unwrap()).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        assert_eq!(health(&mut stream), "HTTP/1.1 200");
        stream
    };
    let mut streams = Vec::from_iter((0..SOFT_LIMIT).map(served_connection));
    // A node that is short of descriptors closes its idle connections.
    streams.iter_mut().for_each(|stream| assert_eq!(health(stream), "HTTP/1.1 200"));
}

/// The start of the response to a request that leaves the connection open.
fn health(stream: &mut TcpStream) -> String {
    stream
        .write_all(b"HEAD /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        .expect("an open connection");
    let lines = BufReader::new(stream).lines().map(Result::unwrap);
    let head = String::from_iter(lines.take_while(|line| !line.is_empty()));
    head.chars().take("HTTP/1.1 200".len()).collect()
}

#[test]
fn reference_lists_the_metrics_of_a_node() {
    let lab = Lab::unprivileged();
    let nodes = cluster(&lab, 1);
    // The errors are listed only once there is one.
    try_run(&lab, &nodes[0], &["sql", "demo", "SELECT missing"], "").unwrap_err();
    let mut socket = TcpStream::connect(nodes[0].http().unwrap()).unwrap();
    socket
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        .unwrap();
    let text = std::io::read_to_string(socket).unwrap();
    let comments = |prefix: &str| {
        BTreeMap::from_iter(
            text.lines().filter_map(|line| line.strip_prefix(prefix)?.split_once(' ')),
        )
    };
    let (help, types) = (comments("# HELP quorate_"), comments("# TYPE quorate_"));
    let rows = help
        .iter()
        .map(|(name, help)| [format!("`{name}`"), types[name].to_owned(), (*help).to_owned()]);
    check_reference("metrics.md", &markdown_table(["Metric", "Type", "Meaning"], rows));
}
