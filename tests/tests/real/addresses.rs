//! Address selection: addresses assigned late, duplicate NAT addresses, and IPv6-only networks.

use quorate_tests::{Lab, Node, View};

/// Waits until `others` have elected a coordinator other than the killed `n1`.
fn go_on_without_the_first(lab: &Lab, others: &[Node]) {
    for node in others {
        lab.until(node, "has a new coordinator", |view| {
            view.no_quorum.is_none() && view.coordinator_name().is_some_and(|name| name != "n1")
        });
    }
}

/// Whether every server is registered with its address on the bridged network.
fn is_listed_on_the_wire(view: &View) -> bool {
    let at = |number: usize| format!("10.77.0.{number}:2434");
    (1..=3).all(|n| view.server(&format!("n{n}")).is_some_and(|server| server.address == at(n)))
}

#[test]
fn nodes_started_without_an_address_can_elect_a_coordinator_later() {
    let lab = Lab::wired(3);
    let mut nodes = lab.nodes(3);
    for number in [2, 3] {
        lab.ip(number, "addr flush dev eth0");
    }
    nodes.iter_mut().for_each(Node::start);
    for node in &nodes {
        lab.until(node, "runs", |view| view.state == "member");
    }
    for number in [2, 3] {
        lab.ip(number, &format!("addr add 10.77.0.{number}/24 dev eth0"));
        lab.ip(number, "route add default dev eth0");
    }
    lab.one_cluster(&nodes);
    lab.until(&nodes[0], "knows every server's address", is_listed_on_the_wire);
    nodes[0].kill();
    go_on_without_the_first(&lab, &nodes[1..]);
}

#[test]
fn hosts_with_the_same_nat_address_form_one_cluster() {
    let lab = Lab::wired_and_translated(3);
    let mut nodes = lab.nodes(3);
    nodes.iter_mut().for_each(Node::start);
    lab.one_cluster(&nodes);
    lab.until(&nodes[0], "knows every server's address", is_listed_on_the_wire);
    nodes[0].kill();
    go_on_without_the_first(&lab, &nodes[1..]);
}

#[test]
fn ipv6_only_nodes_form_a_cluster_from_a_member_list() {
    let lab = Lab::wired(3);
    for number in 1..=3 {
        lab.ip(number, "-4 addr flush dev eth0");
        lab.ip(number, &format!("addr add fd77::{number}/64 dev eth0 nodad"));
    }
    let list = "<hazelcast><network><join><multicast enabled=\"false\"/><tcp-ip enabled=\"true\">\
                <member>fd77::1</member><member>fd77::2</member><member>fd77::3</member>\
                </tcp-ip></join></network></hazelcast>";
    let file = lab.file("hazelcast.xml", list);
    let mut nodes: Vec<Node> = (1..=3).map(|n| lab.node(n).with(["--config", &file])).collect();
    nodes.iter_mut().for_each(Node::start);
    lab.one_cluster(&nodes);
    lab.until(&nodes[0], "knows every server's address", |view| {
        view.servers.iter().all(|server| server.address.starts_with("[fd77::"))
    });
}
