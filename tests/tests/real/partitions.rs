//! Network partitions: only one side can change the cluster configuration, and the cluster
//! converges after the partition heals.

use std::time::Duration;

use quorate_tests::{CheckOutput as _, Lab, Node, holds_for};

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
