//! Network partitions: only one side can change the cluster configuration, and the cluster
//! converges after the partition heals.

use std::time::Duration;

use quorate_tests::{CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, eventually, holds_for};

#[test]
fn only_the_tie_breakers_side_of_two_dynamic_nodes_keeps_a_quorum() {
    let lab = Lab::bridged(2);
    let file = lab.dynamic_db_config();
    let mut nodes = lab.nodes_with(2, ["--db-config", &file]);
    let before = lab.start(&mut nodes);
    let winner = usize::from(before.tie_breaker() == Some("n2"));
    let (winner, loser) = (&nodes[winner], &nodes[1 - winner]);
    lab.unplug(2);
    lab.wait_until(winner, "continues alone", |v| v.servers.len() == 1 && v.no_quorum.is_none());
    lab.wait_until(loser, "has no quorum", |v| {
        v.no_quorum.as_ref().is_some_and(|q| q.missing == [winner.name.clone()])
    });
    holds_for("the side without a quorum changes nothing", Duration::from_secs(3), || {
        let view = loser.view()?;
        let unchanged = view.version == before.version && view.servers.len() == 2;
        if unchanged { Ok(()) } else { Err(format!("{view:#?}")) }
    });
    lab.heal();
    let after = lab.await_cluster(&nodes);
    assert_eq!(after.cluster, before.cluster);
}

#[test]
fn minority_changes_nothing_and_converges_after_healing() {
    let lab = Lab::bridged(3);
    let file = lab.dynamic_db_config();
    let mut nodes = lab.nodes_with(3, ["--db-config", &file]);
    let before = lab.start(&mut nodes);
    // Isolate the coordinator, the node most likely to attempt a change.
    let isolated = before.coordinator_name().expect("a coordinator").to_owned();
    let number = 1 + nodes.iter().position(|n| n.name == isolated).expect("the coordinator's node");
    lab.unplug(number);
    let minority = &nodes[number - 1];
    lab.wait_until(minority, "reports both other servers as missing", |v| {
        v.no_quorum.as_ref().is_some_and(|q| q.missing.len() == 2 && !q.missing.contains(&isolated))
    });
    let victim = if isolated == "n1" { "n2" } else { "n1" };
    minority.run(&["server", "remove", victim]).assert(4, &["no quorum", victim]);
    let majority: Vec<&Node> = nodes.iter().filter(|n| n.name != isolated).collect();
    for node in &majority {
        lab.wait_until(node, "removes the isolated server", |v| v.servers.len() == 2);
    }
    holds_for("the minority removes no server", Duration::from_secs(3), || {
        let view = minority.view()?;
        let unchanged = view.version == before.version && view.servers.len() == 3;
        if unchanged { Ok(()) } else { Err(format!("{view:#?}")) }
    });
    lab.heal();
    let after = lab.await_cluster(&nodes);
    assert_eq!(after.cluster, before.cluster);
}

#[test]
fn frozen_coordinator_is_replaced_and_does_not_disrupt_on_resume() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    let before = lab.start(&mut nodes);
    let name = before.coordinator_name().expect("a coordinator").to_owned();
    let frozen = nodes.iter().position(|n| n.name == name).expect("the coordinator's node");
    nodes[frozen].freeze();
    let other = &nodes[(frozen + 1) % 3];
    let after_failover = lab.wait_until(other, "has a new coordinator", |v| {
        v.coordinator.is_some() && v.coordinator != before.coordinator && v.no_quorum.is_none()
    });
    nodes[frozen].thaw();
    let after = lab.await_cluster(&nodes);
    assert_eq!(after.cluster, before.cluster);
    assert_eq!(
        after.coordinator, after_failover.coordinator,
        "the resumed node must follow the new coordinator"
    );
}

#[test]
fn site_of_the_chosen_tie_breaker_keeps_writing_in_a_partition() {
    let lab = Lab::bridged(4);
    let mut nodes = lab.nodes(4);
    let before = lab.start(&mut nodes);
    // The site that would lose by default.
    let main = if matches!(before.tie_breaker(), Some("n1" | "n2")) { [3, 4] } else { [1, 2] };
    let [first, second] = main.map(|number| &nodes[number - 1]);
    let config = lab.file("two.json", r#"{ "writeQuorum": 2 }"#);
    let databases = ["a", "b", "c", "d"];
    for name in databases {
        first.run_ok(&["db", "create", name, "--db-config", &config]);
    }
    first.run(&["server", "set-tie-breaker", "n9"]).assert(1, &["n9"]);
    second.run_ok(&["server", "set-tie-breaker", &first.name, &second.name]);
    lab.partition(&main);
    for name in databases {
        eventually("the main site writes", SETTLE_TIMEOUT, || {
            second.execute(name, "CREATE TABLE IF NOT EXISTS t (id)")
        });
    }
    for node in nodes.iter().filter(|node| node.name != first.name && node.name != second.name) {
        lab.wait_until(node, "has no quorum", |view| view.no_quorum.is_some());
    }
    lab.heal();
    assert_eq!(lab.await_cluster(&nodes).tie_breaker(), Some(first.name.as_str()));
}
