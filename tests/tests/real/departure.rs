//! Servers that leave a cluster, by crashing or by shutting down gracefully.

use std::time::Duration;

use quorate_tests::{Lab, Node, View, eventually, hazelcast_xml};

/// Writes a configuration with a five-minute heartbeat timeout. Any departure noticed sooner must
/// have been announced by the server.
fn slow_detection_config(lab: &Lab) -> String {
    let properties = "<properties><property name=\"hazelcast.max.no.heartbeat.seconds\">300</property>\
                 </properties></hazelcast>";
    lab.file("patient.xml", &hazelcast_xml("red", "secret", "").replace("</hazelcast>", properties))
}

fn start_cluster(lab: &Lab, count: usize) -> Vec<Node> {
    let mut nodes = lab.nodes(count);
    nodes.iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes);
    nodes
}

fn start_dynamic_cluster(lab: &Lab, count: usize) -> Vec<Node> {
    let file = lab.dynamic_db_config();
    let mut nodes: Vec<Node> =
        (1..=count).map(|n| lab.node(n).with(["--db-config", &file])).collect();
    nodes.iter_mut().for_each(Node::start);
    let view = lab.await_cluster(&nodes);
    assert!(view.servers.iter().all(|s| s.registration == "dynamic"), "{view:#?}");
    nodes
}

/// Removes the node called `name` from the list and returns it.
fn take_node(nodes: &mut Vec<Node>, name: &str) -> Node {
    let index = nodes.iter().position(|n| n.name == name).expect("a node of that name");
    nodes.remove(index)
}

#[test]
fn killed_static_server_is_away_and_remains_a_voter() {
    let lab = Lab::loopback();
    let mut nodes = start_cluster(&lab, 3);
    let gone = nodes
        .pop()
        .map(|mut n| {
            n.kill();
            n.name.clone()
        })
        .expect("a third node");
    let away = |v: &View| v.with_status("AWAY") == [gone.as_str()] && v.no_quorum.is_none();
    for node in &nodes {
        let view = lab.wait_until(node, "shows the killed server as AWAY", away);
        assert_eq!(view.servers.len(), 3);
        assert_eq!(
            (view.quorum.voters, view.quorum.needed),
            (3, 2),
            "the server must remain a voter"
        );
    }
}

#[test]
fn dynamic_cluster_shrinks_to_one_server_and_keeps_its_quorum() {
    let lab = Lab::loopback();
    let mut nodes = start_dynamic_cluster(&lab, 3);
    take_node(&mut nodes, "n3").kill();
    let view = lab.await_cluster(&nodes);
    assert_eq!(view.quorum.voters, 2, "the killed server must no longer be a voter");
    let tie_breaker = view.tie_breaker().expect("two voters have a tie-breaker").to_owned();
    let other = if tie_breaker == "n1" { "n2" } else { "n1" };
    take_node(&mut nodes, other).kill();
    let view = lab.await_cluster(&nodes);
    assert_eq!((view.quorum.voters, view.quorum.needed), (1, 1));
    let (code, output) =
        lab.run(1, &["server", "set-static", &tie_breaker, "--data", &data(&nodes[0])]);
    assert_eq!(code, 0, "the last server must still commit changes: {output}");
}

#[test]
fn losing_the_tie_breaker_of_two_reports_no_quorum_and_names_it() {
    let lab = Lab::loopback();
    let mut nodes = start_dynamic_cluster(&lab, 2);
    let view = lab.await_cluster(&nodes);
    let tie_breaker = view.tie_breaker().expect("a tie-breaker").to_owned();
    let mut gone = take_node(&mut nodes, &tie_breaker);
    gone.kill();
    let survivor = &nodes[0];
    let view = lab.wait_until(survivor, "reports that it has no quorum", |v| {
        v.no_quorum.as_ref().is_some_and(|q| q.missing == [tie_breaker.clone()])
    });
    assert_eq!(view.servers.len(), 2, "no server may be removed without a quorum");
    let (code, body) = survivor.get("/readyz").expect("readyz");
    let reason = body["reason"].as_str().unwrap_or_default().to_owned();
    assert!(code == 503 && reason.contains("NoQuorum") && reason.contains(&tie_breaker), "{body}");
    // The cluster recovers when the tie-breaker returns.
    gone.start();
    nodes.push(gone);
    lab.await_cluster(&nodes);
}

#[test]
fn losing_three_of_five_static_servers_rejects_changes_and_names_them() {
    let lab = Lab::loopback();
    let mut nodes = start_cluster(&lab, 5);
    for node in &mut nodes[2..] {
        node.kill();
    }
    for node in &nodes[..2] {
        let missing = ["n3", "n4", "n5"].map(str::to_owned);
        lab.wait_until(node, "names the three missing servers", |v| {
            v.no_quorum.as_ref().is_some_and(|q| sorted(&q.missing) == missing && q.voters == 5)
        });
    }
    let (code, output) = lab.run(1, &["server", "remove", "n5", "--data", &data(&nodes[0])]);
    assert_eq!(code, 4, "{output}");
    assert!(output.contains("n3") && output.contains("n4") && output.contains("n5"), "{output}");
}

#[test]
fn stopped_static_server_is_away_immediately() {
    let lab = Lab::loopback();
    let file = slow_detection_config(&lab);
    let mut nodes: Vec<Node> = (1..=3).map(|n| lab.node(n).with(["--config", &file])).collect();
    nodes.iter_mut().for_each(Node::start);
    let view = lab.await_cluster(&nodes);
    // The hardest case is the coordinator itself.
    let coordinator = view.coordinator_name().expect("a coordinator").to_owned();
    let mut leaving = take_node(&mut nodes, &coordinator);
    let (code, output) = lab.run(1, &["stop", "--data", &data(&leaving)]);
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("shut down gracefully"), "{output}");
    assert_eq!(leaving.exit_code(), 0);
    let view = lab.wait_until(&nodes[0], "shows the old coordinator as AWAY", |v| {
        v.with_status("AWAY") == [coordinator.as_str()]
            && v.coordinator_name() != Some(&coordinator)
    });
    assert_eq!(view.quorum.voters, 3);
    assert!(!leaving.data.join("node.json").exists(), "node.json must be removed on exit");
}

/// Each server is the tie-breaker for half of the databases.
#[test]
fn either_of_two_dynamic_servers_can_stop_and_all_databases_stay_writable() {
    for leaver in ["n1", "n2"] {
        let lab = Lab::loopback();
        let mut nodes = start_dynamic_cluster(&lab, 2);
        let names = ["one", "two", "three", "four"];
        let create = "CREATE TABLE t (id INTEGER PRIMARY KEY)";
        for name in names {
            for args in [&["db", "create", name][..], &["sql", name, create]] {
                let (code, output) = lab.run(1, &[args, &["--data", &data(&nodes[0])]].concat());
                assert_eq!(code, 0, "{output}");
            }
            eventually("both copies are online", Duration::from_secs(20), || {
                let (_, copies) = nodes[0].get(&format!("/db/{name}/copies"))?;
                let online = copies.as_array().is_some_and(|all| {
                    all.len() == 2 && all.iter().all(|copy| copy["status"] == "ONLINE")
                });
                if online { Ok(()) } else { Err(copies.to_string()) }
            });
        }
        let mut leaving = take_node(&mut nodes, leaver);
        let (code, output) = lab.run(1, &["stop", "--data", &data(&leaving)]);
        assert!(code == 0 && output.contains("shut down gracefully"), "{code}: {output}");
        assert_eq!(leaving.exit_code(), 0);
        for name in names {
            let insert = "INSERT INTO t VALUES (1)";
            let (code, output) = lab.run(1, &["sql", name, insert, "--data", &data(&nodes[0])]);
            assert_eq!(code, 0, "writing to {name} after {leaver} has left: {output}");
        }
    }
}

#[test]
fn terminated_dynamic_server_is_removed_immediately() {
    let lab = Lab::loopback();
    let (file, dynamic) = (slow_detection_config(&lab), lab.dynamic_db_config());
    let flags = ["--config", &file, "--db-config", &dynamic];
    let mut nodes: Vec<Node> = (1..=3).map(|n| lab.node(n).with(flags)).collect();
    nodes.iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes);
    nodes.iter().for_each(Node::send_sighup);
    assert_eq!(
        take_node(&mut nodes, "n2").stop(),
        0,
        "SIGTERM must shut down gracefully, and SIGHUP must not stop the node"
    );
    let view = lab.await_cluster(&nodes);
    assert_eq!(view.quorum.voters, 2);
}

#[test]
fn second_signal_stops_the_node_immediately() {
    let lab = Lab::loopback();
    let mut nodes = start_cluster(&lab, 3);
    // The peers are frozen but not yet considered failed, so the graceful shutdown has to wait for
    // them.
    nodes[1..].iter().for_each(Node::freeze);
    nodes[0].terminate();
    eventually("the node has handled the first signal", Duration::from_secs(20), || {
        let log = nodes[0].log();
        if log.contains("a second signal stops immediately") { Ok(()) } else { Err(log) }
    });
    assert_eq!(nodes[0].stop(), 130, "{}", nodes[0].log());
}

fn sorted(names: &[String]) -> Vec<String> {
    let mut names = names.to_vec();
    names.sort();
    names
}

fn data(node: &Node) -> String {
    node.data.display().to_string()
}
