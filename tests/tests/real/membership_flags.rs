//! `--advertise*`, `--role` and `--new-node-strategy`.

use std::path::Path;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use quorate_tests::{
    CheckOutput as _, Lab, Node, Process, SETTLE_TIMEOUT, StopOnDrop, add_user_with_token, connect,
    eventually, holds_for, quorate, with_database_on,
};

use super::published_ports::forward;

#[test]
fn a_client_outside_nat_fails_over_to_the_advertised_addresses() {
    let (lab, done) = (&Lab::bridged(4), &AtomicBool::new(false));
    std::thread::scope(|scope| {
        let _stop_forwarding = StopOnDrop(done);
        let nodes = (1..=3).map(|host| {
            let mut node = lab.node(host);
            for (flag, port) in
                [("--advertise", 2434), ("--advertise-http", 2480), ("--advertise-client", 2424)]
            {
                forward(scope, (lab, host), ("0.0.0.0", port + 10_000), ("127.0.0.1", port), done);
                node = node.with([flag, &format!("10.77.0.{host}:1{port}")]);
            }
            node
        });
        let mut nodes = with_database_on(lab, nodes.collect());
        let token = add_user_with_token(&nodes[0], "root", "admin");
        let view = lab.await_cluster(&nodes);
        let second = view.server("n2").expect("a member");
        assert_eq!(second.address, "10.77.0.2:12434");
        let http = format!("http://{}", second.http.as_ref().expect("an HTTP address"));
        lab.run(4, &["status", "--url", &http, "--token", &token]).assert(0, &["node n2 ("]);

        let url = format!("quorate://10.77.0.1:12424/demo?token={token}&timeout-ms=30000&tls=off");
        lab.run_async(4, async || {
            let client = connect(&url).await;
            client.execute("INSERT INTO t VALUES (1, 1, 1)", ()).await.unwrap();
            nodes[0].kill();
            client.execute("INSERT INTO t VALUES (2, 1, 2)", ()).await.unwrap();
        });
    });
}

#[test]
fn an_advertised_name_is_retried_until_it_resolves_and_followed_when_it_changes() {
    let lab = Lab::loopback();
    let hosts = lab.file("hosts", "");
    let xml =
        "<hazelcast><network><public-address>late.test:7000</public-address></network></hazelcast>";
    let (config, dir) = (lab.file("hazelcast.xml", xml), lab.node(1).data_dir());
    let log = lab.path("late.log");
    let script = r#"mount --bind "$0" /etc/hosts && exec "$@""#;
    let mut command = lab.program_command(1, Path::new("unshare"));
    command.args(["-m", "sh", "-c", script, &hosts]).arg(quorate());
    command.args(["start", "--config", &config, "--data", &dir]);
    command.env("QUORATE_ADVERTISE_HTTP", "late.test");
    let _node = Process::spawn_logged(&mut command, &log);
    eventually("the node waits for the name", SETTLE_TIMEOUT, || {
        let log = std::fs::read_to_string(&log).unwrap_or_default();
        if log.contains("does not resolve yet") { Ok(()) } else { Err(log) }
    });
    for ip in ["192.0.2.1", "192.0.2.2"] {
        std::fs::write(&hosts, format!("{ip} late.test\n")).expect("the hosts file");
        eventually("the address is published", SETTLE_TIMEOUT, || {
            let (_, status) = lab.run(1, &["status", "--json", "--data", &dir]);
            let published =
                [7000, 2480].iter().all(|port| status.contains(&format!("{ip}:{port}")));
            if published { Ok(()) } else { Err(status) }
        });
    }
}

#[test]
fn role_and_strategy_flags_decide_how_a_server_is_registered() {
    let lab = Lab::loopback();
    let mut nodes = [
        lab.node(1).with(["--role", "replica"]),
        lab.node(2).with(["--new-node-strategy", "dynamic"]),
        lab.node(3).with(["--new-node-strategy", "static"]),
    ];
    let await_server = |node: &Node, role: &str, registration: &str| {
        lab.wait_until(node, &format!("is a {registration} {role}"), |view| {
            view.server(&node.name).is_some_and(|server| {
                (&*server.role, &*server.registration, server.voter)
                    == (role, registration, role == "master")
            })
        })
    };
    nodes[0].start();
    lab.wait_until(&nodes[0], "is running", |_| true);
    holds_for("a replica bootstraps no cluster", Duration::from_secs(2), || {
        nodes[0].view()?.cluster.map_or(Ok(()), Err)
    });
    nodes[1].start();
    await_server(&nodes[0], "replica", "dynamic");
    nodes[2].start();
    await_server(&nodes[2], "master", "static");
    nodes[2].stop();
    nodes[2].start_with(&["--role", "replica"]);
    await_server(&nodes[2], "replica", "static");
}

#[test]
fn a_zone_may_have_the_dots_of_a_kubernetes_label() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes_with(1, ["--zone", "eu.west-1"]);
    lab.start(&mut nodes);
    nodes[0].run(&["status"]).assert(0, &["eu_west-1"]);
    nodes[0].run_ok(&["db", "create", "demo", "--copies", "1", "--zone", "eu.west-1"]);
}
