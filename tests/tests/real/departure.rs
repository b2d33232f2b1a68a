//! Servers that leave a cluster, by crashing or by shutting down gracefully.

use std::time::Duration;

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, View, await_insert, check_complete_copies,
    eventually, hazelcast_xml, with_database,
};
use serde_json::json;

/// Writes a configuration with a five-minute heartbeat timeout. Any departure noticed sooner must
/// have been announced by the server.
fn slow_detection_config(lab: &Lab) -> String {
    let properties = "<properties><property name=\"hazelcast.max.no.heartbeat.seconds\">300</property>\
                 </properties></hazelcast>";
    lab.file("patient.xml", &hazelcast_xml("red", "secret", "").replace("</hazelcast>", properties))
}

fn start_dynamic_cluster(lab: &Lab, count: usize) -> Vec<Node> {
    let file = lab.dynamic_db_config();
    let mut nodes = lab.nodes_with(count, ["--db-config", &file]);
    let view = lab.start(&mut nodes);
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
    let mut nodes = lab.cluster(3);
    take_node(&mut nodes, "n3").kill();
    let away = |v: &View| v.with_status("AWAY") == ["n3"] && v.no_quorum.is_none();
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
    // A server loses its vote a few log entries after its removal.
    let await_voters = |nodes: &[Node], count| {
        eventually("the killed server is no voter", SETTLE_TIMEOUT, || {
            let view = lab.await_cluster(nodes);
            let voters = view.quorum.voters;
            if voters == count { Ok(view) } else { Err(format!("{voters} voters")) }
        })
    };
    take_node(&mut nodes, "n3").kill();
    let view = await_voters(&nodes, 2);
    let tie_breaker = view.tie_breaker().expect("two voters have a tie-breaker").to_owned();
    let other = if tie_breaker == "n1" { "n2" } else { "n1" };
    take_node(&mut nodes, other).kill();
    assert_eq!(await_voters(&nodes, 1).quorum.needed, 1);
    let (code, output) = nodes[0].run(&["server", "set-static", &tie_breaker]);
    assert_eq!(code, 0, "the last server must still commit changes: {output}");
}

#[test]
fn losing_the_tie_breaker_of_two_reports_no_quorum_and_names_it() {
    let lab = Lab::loopback();
    let mut nodes = start_dynamic_cluster(&lab, 2);
    let view = lab.await_cluster(&nodes);
    let tie_breaker = view.tie_breaker().expect("a tie-breaker").to_owned();
    let mut killed = take_node(&mut nodes, &tie_breaker);
    killed.kill();
    let survivor = &nodes[0];
    let view = lab.wait_until(survivor, "reports that it has no quorum", |v| {
        v.no_quorum.as_ref().is_some_and(|q| q.missing == [tie_breaker.clone()])
    });
    assert_eq!(view.servers.len(), 2, "no server may be removed without a quorum");
    let (code, body) = survivor.get("/readyz").expect("readyz");
    let reason = body["reason"].as_str().unwrap_or_default().to_owned();
    assert!(code == 503 && reason.contains("NoQuorum") && reason.contains(&tie_breaker), "{body}");
    // The cluster recovers when the tie-breaker returns.
    killed.start();
    nodes.push(killed);
    lab.await_cluster(&nodes);
}

#[test]
fn losing_three_of_five_static_servers_rejects_changes_and_names_them() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(5);
    nodes[2..].iter_mut().for_each(Node::kill);
    for node in &nodes[..2] {
        let missing = ["n3", "n4", "n5"].map(str::to_owned);
        lab.wait_until(node, "names the three missing servers", |v| {
            v.no_quorum.as_ref().is_some_and(|q| sorted(&q.missing) == missing && q.voters == 5)
        });
    }
    nodes[0].run(&["server", "remove", "n5"]).assert(4, &["n3", "n4", "n5"]);
}

#[test]
fn stopped_static_server_is_away_immediately() {
    let lab = Lab::loopback();
    let file = slow_detection_config(&lab);
    let mut nodes = lab.nodes_with(3, ["--config", &file]);
    let view = lab.start(&mut nodes);
    // The hardest case is the coordinator itself.
    let coordinator = view.coordinator_name().expect("a coordinator").to_owned();
    let mut leaving = take_node(&mut nodes, &coordinator);
    leaving.run(&["stop"]).assert(0, &["shut down gracefully"]);
    assert_eq!(leaving.exit_code(), 0);
    let view = lab.wait_until(&nodes[0], "shows the old coordinator as AWAY", |v| {
        v.with_status("AWAY") == [coordinator.as_str()]
            && v.coordinator_name() != Some(&coordinator)
    });
    assert_eq!(view.quorum.voters, 3);
    assert!(!leaving.data.join("node.json").exists(), "node.json must be removed on exit");
}

#[test]
fn stop_refuses_to_end_a_quorum_and_its_advice_shrinks_the_cluster() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    // Of two simultaneous stops, one or both are refused.
    let results = std::thread::scope(|scope| {
        let stops = [1, 2].map(|index| {
            let node = &nodes[index];
            scope.spawn(move || node.run(&["stop"]))
        });
        stops.map(|stop| stop.join().expect("no panic"))
    });
    assert!(results.iter().any(|(code, _)| *code == 1), "{results:?}");
    let stopped = results.iter().position(|(code, _)| *code == 0).map_or_else(
        || {
            eventually("one node stops", SETTLE_TIMEOUT, || {
                nodes[2].run(&["stop"]).check(0, &["quorate server remove n3"])
            });
            2
        },
        |index| index + 1,
    );
    let mut away = nodes.remove(stopped);
    assert_eq!(away.exit_code(), 0);

    let (code, body) = nodes[1].post("/admin/stop", &json!({})).unwrap();
    assert_eq!((code, &body["kind"]), (409, &json!("ends-quorum")), "{body}");
    let refusal = nodes[1].run(&["stop"]).assert(1, &["the cluster", "demo", "--force"]);
    await_insert(&nodes[1], 1, SETTLE_TIMEOUT);
    let commands = Vec::from_iter(refusal.split('`').skip(1).step_by(2));
    let removals = [&away, &nodes[1]].map(|node| format!("quorate server remove {}", node.name));
    assert_eq!(commands, removals);
    for command in commands {
        nodes[0].run_ok(&Vec::from_iter(command.split(' ').skip(1)));
    }
    assert_eq!(nodes[1].exit_code(), 9);
    await_insert(&nodes[0], 2, SETTLE_TIMEOUT);
}

#[test]
fn signal_and_forced_stop_warn_of_the_quorum_that_they_end() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(3);
    for (database, server) in [("one", "n1"), ("two", "n2")] {
        let config = json!({ "clusters": { "*": { "servers": [server] } } }).to_string();
        nodes[2].run_ok(&["db", "create", database, "--db-config", &lab.file("db.json", &config)]);
    }
    nodes[0].run(&["stop"]).assert(1, &["writes to one", "quorate db config"]);
    nodes[0].run(&["stop", "--force"]).assert(0, &["writes to one", "shut down gracefully"]);
    assert!([0, 8].contains(&nodes[1].stop()));
    assert!(nodes[1].log().contains("writes to two"));
    let (code, output) = nodes[2].run(&["stop"]);
    assert!([0, 8].contains(&code), "the last server needs no --force: {output}");
}

#[test]
fn stopping_a_whole_cluster_is_no_failure() {
    let lab = Lab::loopback();
    let mut nodes = quorate_tests::with_database(&lab, 3);
    nodes.iter().for_each(|node| node.terminate());
    assert_eq!(Vec::from_iter(nodes.iter_mut().map(|node| node.exit_code())), [0; 3]);
    lab.start(&mut nodes);
    for node in &mut nodes {
        node.run_ok(&["stop", "--force"]);
        assert_eq!(node.exit_code(), 0);
    }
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
                nodes[0].run_ok(args);
            }
            eventually("both copies are online", Duration::from_secs(20), || {
                check_complete_copies(&nodes[0], name, 2)
            });
        }
        let mut leaving = take_node(&mut nodes, leaver);
        leaving.run(&["stop"]).assert(0, &["shut down gracefully"]);
        assert_eq!(leaving.exit_code(), 0);
        for name in names {
            let insert = "INSERT INTO t VALUES (1)";
            let (code, output) = nodes[0].run(&["sql", name, insert]);
            assert_eq!(code, 0, "writing to {name} after {leaver} has left: {output}");
        }
    }
}

#[test]
fn terminated_dynamic_server_is_removed_immediately() {
    let lab = Lab::loopback();
    let (file, dynamic) = (slow_detection_config(&lab), lab.dynamic_db_config());
    let flags = ["--config", &file, "--db-config", &dynamic];
    let mut nodes = lab.nodes_with(3, flags);
    lab.start(&mut nodes);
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
    let mut nodes = lab.cluster(3);
    // The peers are frozen but not yet considered failed, so the graceful shutdown has to wait for
    // them.
    nodes[1..].iter().for_each(Node::freeze);
    nodes[0].terminate();
    nodes[0].await_log("a second signal stops immediately", Duration::from_secs(20));
    assert_eq!(nodes[0].stop(), 130, "{}", nodes[0].log());
}

fn sorted(names: &[String]) -> Vec<String> {
    let mut names = names.to_vec();
    names.sort();
    names
}
