//! Nodes discover each other and bootstrap one cluster.

use std::collections::BTreeSet;
use std::thread;
use std::time::Duration;

use quorate_tests::{Lab, Node, View, holds_for};

/// Starts three nodes within 50 ms and waits until they form one cluster.
fn start_three_at_once(lab: &Lab) -> Vec<Node> {
    let mut nodes = lab.nodes(3);
    for node in &mut nodes {
        node.start();
        thread::sleep(Duration::from_millis(16));
    }
    lab.await_cluster(&nodes);
    nodes
}

#[test]
fn simultaneous_start_on_one_host_always_forms_one_cluster() {
    quorate_tests::quorate();
    for _ in 0..10 {
        start_three_at_once(&Lab::loopback());
    }
}

#[test]
fn simultaneous_start_on_three_hosts_always_forms_one_cluster() {
    quorate_tests::quorate();
    for _ in 0..10 {
        start_three_at_once(&Lab::bridged(3));
    }
}

#[test]
fn late_node_joins_the_existing_cluster() {
    let lab = Lab::bridged(4);
    let mut nodes = start_three_at_once(&lab);
    let before = lab.await_cluster(&nodes);
    nodes.push(lab.node(4));
    nodes[3].start();
    let after = lab.await_cluster(&nodes);
    assert_eq!(after.cluster, before.cluster);
    assert_eq!(after.quorum.voters, 4);
}

#[test]
fn two_groups_on_one_network_ignore_each_other() {
    let lab = Lab::bridged(4);
    let mut red = lab.nodes_with(2, ["--group", "red"]);
    let mut blue: Vec<Node> = (3..=4).map(|n| lab.node(n).with(["--group", "blue"])).collect();
    red.iter_mut().chain(&mut blue).for_each(Node::start);
    let (one, other) = (lab.await_cluster(&red), lab.await_cluster(&blue));
    assert_ne!(one.cluster, other.cluster);
    holds_for("the groups stay separate", Duration::from_secs(3), || {
        let views: Vec<View> =
            red.iter().chain(&blue).map(Node::view).collect::<Result<_, String>>()?;
        let clusters: BTreeSet<_> = views.iter().map(|v| v.cluster.clone()).collect();
        let quiet = views.iter().all(|v| v.servers.len() == 2 && v.refused.is_empty());
        if quiet && clusters.len() == 2 { Ok(()) } else { Err(format!("{views:#?}")) }
    });
}

#[test]
fn member_list_without_multicast_forms_one_cluster() {
    let lab = Lab::bridged(3);
    let join = r#"<join><multicast enabled="false"/><tcp-ip enabled="true">
        <member>10.77.0.1-3</member></tcp-ip></join>"#;
    let xml = format!(
        "<hazelcast><network><port>2434</port>{join}</network><properties>\
         <property name=\"hazelcast.wait.seconds.before.join\">1</property></properties></hazelcast>"
    );
    let file = lab.file("hazelcast.xml", &xml);
    let mut nodes = lab.nodes_with(3, ["--config", &file]);
    lab.start(&mut nodes);
}

#[test]
fn listed_server_that_is_cut_off_forms_no_cluster_of_its_own() {
    let lab = Lab::bridged(3);
    lab.partition(&[3]);
    let mut nodes = lab.nodes_with(3, ["--join", "10.77.0.1,10.77.0.2,10.77.0.3"]);
    nodes.iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes[..2]);
    nodes[0].run_ok(&["db", "create", "shop"]);
    let view = lab.wait_until(&nodes[2], "answers", |_| true);
    assert_eq!(view.cluster, None);
    let (_, status) = nodes[2].run(&["status"]);
    assert!(status.contains("needs a majority of the listed servers"), "{status}");
    lab.heal();
    lab.await_cluster(&nodes);
}
