//! The network, the servers and the scenarios that the tests of all providers share.

use std::fs;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_tests::{HttpClient, Lab, Node, Process, eventually, holds_for, tool_path};
use serde_json::{Value, json};

pub(super) const DEADLINE: Duration = Duration::from_secs(180);
/// Hosts 1 to 4 run the cluster, this one runs nodes that only perform lookups.
const PROBE_HOST: usize = 5;
pub(super) const SERVER_HOST: usize = 6;
pub(super) const SERVER_IP: &str = "10.77.0.6";

pub(super) fn network() -> Lab {
    Lab::bridged(SERVER_HOST)
}

/// The addresses of the first `count` hosts after they have changed `generation` times.
pub(super) fn addresses(count: usize, generation: usize) -> Vec<String> {
    (1..=count).map(|host| format!("10.77.0.{}", generation * 10 + host)).collect()
}

/// A command for an installed tool, to be run on the server host in the scratch directory.
pub(super) fn tool(lab: &Lab, program: &str, args: &str) -> Command {
    let mut command = lab.program_command(SERVER_HOST, &tool_path(program));
    // The developer's own credentials, kubeconfig and proxy must not apply.
    command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin").env("HOME", lab.path(""));
    command.current_dir(lab.path("")).args(args.split_whitespace()).stdin(Stdio::null());
    command
}

/// Runs a command and returns its standard output, or its standard error if it fails.
pub(super) fn output(command: &mut Command) -> Result<String, String> {
    let output = command.output().expect("the command starts");
    let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}

/// Starts an installed server program, which is killed when the result is dropped.
pub(super) fn start_server(lab: &Lab, program: &str, args: &str) -> Process {
    Process::spawn_logged(&mut tool(lab, program, args), &lab.path(&format!("{program}.out")))
}

/// Starts a server that answers every HTTP request on port 8080 with a page that is not an API
/// response, and echoes a fragment of every DNS query.
pub(super) fn start_malformed_server(lab: &Lab) -> Process {
    start_server(lab, "python", &lab.file("malformed.py", include_str!("malformed.py")))
}

/// A launcher that gives a node only these variables, the test's name server, and the scratch
/// directory `run` as `/var/run`. `ip netns exec` keeps the mounts private to the process.
pub(super) fn launcher(lab: &Lab, variables: &[String]) -> Vec<String> {
    let (resolv, run) = (lab.path("resolv.conf"), lab.path("run"));
    if !resolv.exists() {
        fs::write(&resolv, format!("nameserver {SERVER_IP}\nsearch test\n")).expect("a file");
        fs::create_dir_all(&run).expect("a directory");
    }
    let script = format!(
        "mount -n --bind {resolv:?} /etc/resolv.conf && mount -n --bind {run:?} /var/run && \
         exec env -i HOME=\"$HOME\" \"$@\""
    );
    [&["sh", "-c", &script, "sh"].map(str::to_owned), variables].concat()
}

/// A hazelcast.xml with this content in `<join>`.
pub(super) fn config_file(lab: &Lab, name: &str, join: &str) -> String {
    let xml = format!("<hazelcast><network><join>{join}</join></network></hazelcast>");
    lab.file(&format!("{name}.xml"), &xml)
}

/// Four stopped nodes that expect a cluster of three.
pub(super) fn cluster_nodes(lab: &Lab, variables: &[String]) -> Vec<Node> {
    let password = lab.file("password", "cluster password");
    let node = |number| {
        let mut node = lab.node(number).with(["--expect", "3", "--password-file", &password]);
        node.launcher = launcher(lab, variables);
        node
    };
    (1..=4).map(node).collect()
}

/// Starts an empty node that logs everything and whose password no other node accepts.
pub(super) fn probe(lab: &Lab, name: &str, variables: &[String]) -> Node {
    let password = lab.file(&format!("{name}.password"), name);
    let mut node =
        lab.named(name, PROBE_HOST).with(["--password-file", &password, "--log", "trace"]);
    node.launcher = launcher(lab, variables);
    node.start();
    node
}

pub(super) fn discover(provider: &str) -> String {
    format!("QUORATE_DISCOVER={provider}")
}

#[track_caller]
fn wait_for_source(node: &Node, description: &str, test: impl Fn(&Value) -> bool) {
    eventually(&format!("{} reports {description}", node.name), DEADLINE, || {
        let sources = node.get("/status")?.1["discovery"].take();
        let found = sources.as_array().expect("the status lists the sources").iter().any(&test);
        found.then_some(()).ok_or_else(|| sources.to_string())
    });
}

#[track_caller]
pub(super) fn wait_for_addresses(node: &Node, count: usize) {
    wait_for_source(node, &format!("{count} addresses"), |source| source["addresses"] == count);
}

#[track_caller]
pub(super) fn wait_for_error(node: &Node, message: &str) {
    wait_for_source(node, message, |source| {
        source["error"].as_str().is_some_and(|e| e.contains(message))
    });
}

/// Checks that each probe shows its message in `quorate status`, logs it once although it retries,
/// logs no secret and does not bootstrap.
#[track_caller]
pub(super) fn assert_failures(cases: &[(Node, &str)], secrets: &[&str]) {
    for (node, message) in cases {
        wait_for_error(node, message);
    }
    assert_no_bootstrap(&cases.iter().map(|(node, _)| node).collect::<Vec<_>>());
    for (node, message) in cases {
        let (_, status) = node.run(&["status"]);
        assert!(status.contains("DISCOVERY") && status.contains(message), "{status}");
        let log = node.log();
        // The failure is logged at once, and its condition once it has lasted. Neither is repeated.
        let lines = log.lines().filter(|line| line.contains(message));
        let (conditions, failures): (Vec<_>, Vec<_>) =
            lines.partition(|line| line.contains("DISCOVERY"));
        assert!(failures.len() == 1 && conditions.len() <= 1, "{}: {message}: {log}", node.name);
        for secret in secrets {
            // Only a prefix, because a hex dump would wrap the rest.
            let secret = &secret[..8];
            assert!(!log.contains(secret) && !status.contains(secret), "{}: {secret}", node.name);
        }
    }
}

/// Watches the nodes for several times as long as a node normally waits before it bootstraps.
#[track_caller]
pub(super) fn assert_no_bootstrap(nodes: &[&Node]) {
    holds_for("no cluster is bootstrapped", Duration::from_secs(3), || {
        nodes.iter().try_for_each(|node| node.view()?.cluster.map_or(Ok(()), Err))
    });
}

/// Runs an idempotent statement and returns the response.
#[track_caller]
fn sql(node: &Node, statement: &str) -> String {
    eventually(statement, DEADLINE, || {
        match HttpClient::for_node(node).post("/db/demo/execute", &json!({ "sql": statement }))? {
            (200, response) => Ok(response.to_string()),
            (_, response) => Err(response.to_string()),
        }
    })
}

/// Three nodes start together and form a cluster, a fourth joins, and all return at new addresses.
/// `publish` registers the addresses of the given nodes with the provider.
pub(super) fn lifecycle(
    lab: &Lab,
    nodes: &mut [Node],
    mut publish: impl FnMut(&mut [Node], &[String]),
) {
    publish(&mut nodes[..3], &addresses(3, 0));
    lab.start(&mut nodes[..3]);
    eventually("the database is created", DEADLINE, || {
        let (code, text) = nodes[0].run(&["db", "create", "demo"]);
        (code == 0 || text.contains("already exists")).then_some(()).ok_or(text)
    });
    sql(&nodes[0], "CREATE TABLE IF NOT EXISTS t (value TEXT PRIMARY KEY)");
    sql(&nodes[0], "INSERT OR IGNORE INTO t VALUES ('first write')");

    publish(nodes, &addresses(4, 0));
    nodes[3].start();
    lab.await_cluster(&*nodes);
    change_addresses(lab, nodes, 1, publish);
}

/// Kills all nodes and checks that they return at new addresses as the same cluster with its data.
pub(super) fn change_addresses(
    lab: &Lab,
    nodes: &mut [Node],
    generation: usize,
    publish: impl FnOnce(&mut [Node], &[String]),
) {
    let before = lab.await_cluster(&*nodes);
    let last_write = format!("before move {generation}");
    sql(&nodes[3], &format!("INSERT OR IGNORE INTO t VALUES ('{last_write}')"));
    nodes.iter_mut().for_each(Node::kill);
    let addresses = addresses(nodes.len(), generation);
    for (host, address) in (1..).zip(&addresses) {
        lab.ip(host, "-4 addr flush dev eth0");
        lab.ip(host, &format!("addr add {address}/24 dev eth0"));
    }
    publish(nodes, &addresses);
    nodes.iter_mut().for_each(Node::start);
    assert_eq!(lab.await_cluster(&*nodes).cluster, before.cluster);
    lab.wait_until(&nodes[0], "lists the new addresses", |view| {
        let mut servers = view.servers.iter().zip(&addresses);
        servers.all(|(server, ip)| server.address.starts_with(&format!("{ip}:")))
    });
    for node in nodes {
        eventually("the data is back", DEADLINE, || {
            let rows = sql(node, "SELECT value FROM t");
            (rows.contains("first write") && rows.contains(&last_write)).then_some(()).ok_or(rows)
        });
    }
}

/// Checks that a running cluster reports the failure, keeps its members and accepts writes.
#[track_caller]
pub(super) fn assert_cluster_survives(lab: &Lab, nodes: &[Node], message: &str) {
    for node in nodes {
        wait_for_error(node, message);
        sql(node, "INSERT INTO t VALUES (hex(randomblob(8)))");
    }
    lab.await_cluster(nodes);
}
