//! Address selection: addresses assigned late, duplicate NAT addresses, and IPv6-only networks.

use quorate_tests::{Lab, Node, View};

/// Waits until `others` have elected a coordinator other than the killed `n1`.
fn await_failover_from_n1(lab: &Lab, others: &[Node]) {
    for node in others {
        lab.wait_until(node, "has a new coordinator", |view| {
            view.no_quorum.is_none() && view.coordinator_name().is_some_and(|name| name != "n1")
        });
    }
}

/// Whether every server is registered with its address on the bridged network.
fn has_bridge_addresses(view: &View) -> bool {
    let address_of = |number: usize| format!("10.77.0.{number}:2434");
    (1..=3).all(|n| {
        view.server(&format!("n{n}")).is_some_and(|server| server.address == address_of(n))
    })
}

#[test]
fn nodes_started_without_an_address_can_elect_a_coordinator_later() {
    let lab = Lab::bridged(3);
    let mut nodes = lab.nodes(3);
    for number in [2, 3] {
        lab.ip(number, "addr flush dev eth0");
    }
    nodes.iter_mut().for_each(Node::start);
    for node in &nodes {
        lab.wait_until(node, "runs", |view| view.state == "member");
    }
    for number in [2, 3] {
        lab.ip(number, &format!("addr add 10.77.0.{number}/24 dev eth0"));
        lab.ip(number, "route add default dev eth0");
    }
    lab.await_cluster(&nodes);
    lab.wait_until(&nodes[0], "knows every server's address", has_bridge_addresses);
    nodes[0].kill();
    await_failover_from_n1(&lab, &nodes[1..]);
}

#[test]
fn hosts_with_the_same_nat_address_form_one_cluster() {
    let lab = Lab::bridged_with_nat(3);
    let mut nodes = lab.cluster(3);
    lab.wait_until(&nodes[0], "knows every server's address", has_bridge_addresses);
    nodes[0].kill();
    await_failover_from_n1(&lab, &nodes[1..]);
}

#[test]
fn ipv6_only_nodes_form_a_cluster_from_a_member_list() {
    let lab = Lab::bridged(3);
    for number in 1..=3 {
        lab.ip(number, "-4 addr flush dev eth0");
        lab.ip(number, &format!("addr add fd77::{number}/64 dev eth0 nodad"));
    }
    let mut by_multicast = [lab.named("alone", 1)];
    lab.start(&mut by_multicast);
    let status = by_multicast[0].run_ok(&["status"]);
    assert!(status.contains("! DISCOVERY") && status.contains("--join"), "{status}");
    by_multicast[0].kill();
    let list = "<hazelcast><network><join><multicast enabled=\"false\"/><tcp-ip enabled=\"true\">\
                <member>fd77::1</member><member>fd77::2</member><member>fd77::3</member>\
                </tcp-ip></join></network></hazelcast>";
    let file = lab.file("hazelcast.xml", list);
    let mut nodes = lab.nodes_with(3, ["--config", &file]);
    lab.start(&mut nodes);
    lab.wait_until(&nodes[0], "knows every server's address", |view| {
        view.servers.iter().all(|server| server.address.starts_with("[fd77::"))
    });
}
