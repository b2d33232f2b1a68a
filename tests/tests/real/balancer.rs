//! Shutdowns and crashes under load: behind the load balancers of `packaging/balancer`, and without
//! one. Requires nginx, HAProxy, npm and pip.

use std::io::Read as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use quorate_tests::drivers::{Language, script};
use quorate_tests::faults::{owner_name, prefer_owner};
use quorate_tests::{
    CheckOutput as _, Lab, Node, Piped, Process, add_user_with_token, await_copies_online,
    eventually, exchange, with_database, with_database_on,
};
use serde_json::Value;

const DEADLINE: Duration = Duration::from_secs(60);
/// The address on which both configurations listen.
pub(crate) const BALANCER: &str = "127.0.0.1:8080";
pub(crate) const NGINX: &str = include_str!("../../../packaging/balancer/nginx.conf");

/// Returns the writer's token once all copies are online.
fn add_writer(nodes: &[Node]) -> String {
    add_user_with_token(&nodes[0], "admin", "admin");
    let token = add_user_with_token(&nodes[0], "app", "writer");
    await_copies_online(nodes);
    token
}

fn driver(lab: &Lab, language: Language, name: &str, args: &[&str]) -> Command {
    let (program, script) = script(language, name);
    let mut command = lab.program_command(1, &program);
    command.arg(script).args(args);
    command
}

fn row_count(node: &Node) -> usize {
    let output =
        node.run_ok(&["sql", "demo", "SELECT count(*) FROM t", "--linearizable", "--json"]);
    let reply: Value = serde_json::from_str(&output).expect("JSON");
    reply["results"][0]["rows"][0][0].to_string().parse().expect("a count")
}

pub(crate) fn await_readiness(node: &Node, status: u16) {
    eventually(&format!("/readyz returns {status}"), DEADLINE, || match node.get("/readyz")? {
        (actual, _) if actual == status => Ok(()),
        (_, body) => Err(body.to_string()),
    });
}

/// Starts a balancer for `nodes`. `command` gets the path of its configuration.
pub(crate) fn start_balancer(
    lab: &Lab,
    nodes: &[Node],
    (name, config): (&str, &str),
    command: impl FnOnce(&Lab, &str) -> Command,
) -> Process {
    let mut config = config.to_owned();
    for (number, node) in (1..).zip(nodes) {
        await_readiness(node, 200);
        let address = node.http().expect("an HTTP port");
        config = config.replace(&format!("10.0.0.{number}:2480"), &address);
    }
    let mut command = command(lab, &lab.file(name, &config));
    let balancer = Process::spawn_logged(&mut command, &lab.path("balancer.log"));
    eventually("the balancer listens", DEADLINE, || {
        lab.inside(1, || exchange(BALANCER, "GET", "/healthz", "", ""))
    });
    balancer
}

pub(crate) fn nginx(lab: &Lab, included: &str) -> Command {
    let temp_paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path {};", lab.path_string(kind)))
        .concat();
    // One process, so that no worker outlives the test.
    let main = format!(
        "daemon off; master_process off; pid {}; error_log stderr; events {{}}
         http {{ access_log off; {temp_paths} include {included}; }}",
        lab.path_string("nginx.pid")
    );
    let mut command = lab.program_command(1, Path::new("/usr/sbin/nginx"));
    command.args(["-e", "stderr", "-c", &lab.file("nginx.conf", &main)]);
    command
}

/// Restarts each node in turn under load. `start` runs a balancer with the given configuration.
fn rolling_restart(name: &str, config: &str, start: impl FnOnce(&Lab, &str) -> Command) {
    let lab = Lab::loopback();
    let mut nodes = with_database_on(&lab, lab.nodes_with(3, ["--shutdown-delay", "2"]));
    let token = add_writer(&nodes);
    let _balancer = start_balancer(&lab, &nodes, (name, config), start);

    let writer = |language, name, scheme: &str, id| {
        let url = format!("{scheme}://{BALANCER}/db/demo/");
        driver(&lab, language, name, &[&url, &token, id])
    };
    let assert_no_errors = |writer: Piped| {
        let (code, errors) = writer.finish();
        assert_eq!(code, 0, "{errors}");
    };
    // A WebSocket connection ends with its node, so it takes no part in the restarts.
    let mut socket = Piped::start(writer(Language::JavaScript, "balanced.mjs", "ws", "0"));
    socket.send_and_await("", |_| true);
    assert_no_errors(socket);

    // Installing a driver may take minutes, so neither writer starts before both are installed.
    let mut writers = [
        writer(Language::JavaScript, "balanced.mjs", "http", "1"),
        writer(Language::Python, "balanced.py", "http", "2"),
    ]
    .map(Piped::start);
    let mut await_commits = || writers.each_mut().map(|it| it.send_and_await("", |_| true));
    await_commits();
    for node in &mut nodes {
        node.terminate();
        await_readiness(node, 503);
        assert_eq!(node.exit_code(), 0);
        await_commits();
        node.start();
        await_readiness(node, 200);
        println!("commits after the restart of {}: {:?}", node.name, await_commits());
    }
    writers.into_iter().for_each(assert_no_errors);
}

#[test]
fn drivers_behind_nginx_see_no_error_in_a_rolling_restart() {
    rolling_restart("quorate.conf", NGINX, nginx);
}

#[test]
fn drivers_behind_haproxy_see_no_error_in_a_rolling_restart() {
    let config = include_str!("../../../packaging/balancer/haproxy.cfg");
    rolling_restart("haproxy.cfg", config, |lab, file| {
        let mut command = lab.program_command(1, Path::new("/usr/sbin/haproxy"));
        command.args(["-db", "-n", "256", "-f", file]);
        command
    });
}

#[test]
fn drivers_at_surviving_nodes_see_no_error_while_owners_are_killed() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let token = add_writer(&nodes);
    prefer_owner(&lab, &nodes, 2);
    let (survivors, [owner]) = nodes.split_at_mut(2) else { unreachable!("three nodes") };
    let config: Vec<&str> = NGINX.lines().filter(|line| !line.contains("10.0.0.3")).collect();
    let _balancer = start_balancer(&lab, survivors, ("quorate.conf", &config.join("\n")), nginx);
    let url = format!("http://{BALANCER}/db/demo/");
    let mut command = driver(&lab, Language::JavaScript, "writers.mjs", &[&url, &token, "4"]);
    let mut writers = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
    let await_writes_at = |is_at_owner: bool| {
        let mut since = None;
        eventually("writes are committed", DEADLINE, || {
            let name = owner_name(&survivors[0])?;
            let count = survivors[0].query("demo", "SELECT count(*) FROM t")?;
            let is_there = (name == "n3") == is_at_owner;
            if is_there && *since.get_or_insert_with(|| count.clone()) != count {
                Ok(())
            } else {
                Err(name)
            }
        });
    };
    for _ in 0..20 {
        await_writes_at(true);
        owner.kill();
        await_writes_at(false);
        owner.start();
        // A server that keeps crashing gets no shard back, until it is restarted gracefully.
        lab.await_cluster(survivors.iter().chain([&*owner]));
        assert_eq!(owner.stop(), 0);
        owner.start();
    }
    drop(writers.child.stdin.take());
    let report: Value =
        serde_json::from_reader(writers.child.stdout.take().expect("a pipe")).expect("JSON");
    // A write that ran twice would have failed on its primary key.
    assert_eq!(report["errors"], serde_json::json!([]));
    assert_eq!(row_count(&survivors[0]), report["acknowledged"].as_array().expect("ids").len());
}

#[test]
fn stop_answers_every_write_that_it_applies_and_fails_none() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let token = add_writer(&nodes);
    // Of two nodes that are stopped in turn, at least one does not own the shard.
    for (index, scheme) in [(0, "http"), (1, "http"), (0, "ws"), (1, "ws")] {
        nodes[2].sql("demo", "DELETE FROM t").assert(0, &[]);
        let url = format!("{scheme}://{}/db/demo/", nodes[index].http().expect("an HTTP port"));
        let mut command = driver(&lab, Language::JavaScript, "writers.mjs", &[&url, &token, "8"]);
        let mut writers = Process::spawn(command.stdin(Stdio::piped()).stdout(Stdio::piped()));
        eventually("the writers are running", DEADLINE, || match row_count(&nodes[2]) {
            50.. => Ok(()),
            count => Err(format!("{count} rows")),
        });
        nodes[index].run(&["stop"]).assert(0, &["shut down gracefully"]);
        assert_eq!(nodes[index].exit_code(), 0);

        drop(writers.child.stdin.take());
        let mut output = String::new();
        writers.child.stdout.take().expect("a pipe").read_to_string(&mut output).expect("text");
        let report: Value = serde_json::from_str(&output).expect("JSON");
        // Each writer ends when its connection is refused or closed.
        for error in report["errors"].as_array().expect("errors") {
            let text = error.to_string();
            let causes =
                ["ECONNREFUSED", "fetch failed", "HRANA_WEBSOCKET_ERROR", "HRANA_CLOSED_ERROR"];
            assert!(causes.iter().any(|cause| text.contains(cause)), "{url}: {text}");
        }
        let acknowledged = report["acknowledged"].as_array().expect("ids").len();
        assert_eq!(row_count(&nodes[2]), acknowledged, "{url}");
        nodes[index].start();
        await_readiness(&nodes[index], 200);
    }
}

#[test]
fn websocket_transaction_commits_while_its_node_drains() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let token = add_writer(&nodes);
    let url = format!("ws://{}/db/demo/", nodes[0].http().expect("an HTTP port"));
    let mut client = Piped::start(driver(&lab, Language::JavaScript, "held.mjs", &[&url, &token]));
    client.send_and_await("INSERT INTO t VALUES (1, 1, 1)", |_| true);
    nodes[0].terminate();
    eventually("the port is closed", DEADLINE, || {
        let address = url.split('/').nth(2).expect("an address");
        let response = lab.inside(1, || exchange(address, "GET", "/healthz", "", ""));
        response.map_or(Ok(()), |response| Err(format!("{response:?}")))
    });
    client.send_and_await("INSERT INTO t VALUES (2, 1, 2)", |_| true);
    client.send_and_await("COMMIT", |_| true);
    assert_eq!(nodes[0].exit_code(), 0);
    assert_eq!(row_count(&nodes[1]), 2);
    client.kill();
}
