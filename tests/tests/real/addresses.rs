//! Address selection: addresses assigned late, duplicate NAT addresses, IPv6-only networks, and
//! the names and interfaces in flags.

use std::net::TcpStream;

use quorate_tests::{CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, View};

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

/// A node on host 1 with only these flags. Its `/etc/hosts` is that of Debian's installer.
fn debian_node(lab: &Lab, name: &str, flags: &str) -> Node {
    let hosts = "127.0.0.1 localhost\n::1 localhost\n127.0.1.1 db0\n10.77.0.1 db1\nfd77::1 db1\n";
    let (hosts, resolver) = (lab.file("hosts", hosts), lab.file("resolv.conf", ""));
    let script = format!(
        "mount -n --bind {hosts} /etc/hosts && mount -n --bind {resolver} /etc/resolv.conf && \
         exec \"$@\""
    );
    let mut node = lab.named(name, 1);
    node.flags = flags.split_whitespace().chain(["--group", name]).map(str::to_owned).collect();
    node.launcher = ["sh", "-c", &script, "sh"].map(str::to_owned).to_vec();
    node
}

fn dual_stack_host() -> Lab {
    let lab = Lab::bridged(1);
    lab.ip(1, "addr add fd77::1/64 dev eth0 nodad");
    lab
}

#[test]
fn listeners_take_names_interfaces_and_both_families() {
    let lab = dual_stack_host();
    lab.inside(1, || std::fs::write("/proc/sys/net/ipv6/bindv6only", "1")).unwrap();
    let mut nodes = [
        debian_node(&lab, "a", "--bind eth0 --port 7000 --http localhost:7001 --client eth0:7002"),
        debian_node(&lab, "b", "--bind db1 --port 7010 --http :7011 --client db1:7012"),
    ];
    nodes.iter_mut().for_each(Node::start);
    for node in &nodes {
        node.run_ok(&["status", "--wait"]);
    }
    let hosts = ["127.0.0.1", "::1", "10.77.0.1", "fd77::1"];
    let (loopback, network) = hosts.split_at(2);
    for (port, expected) in
        [(7000, &network[..1]), (7001, loopback), (7002, network), (7011, &hosts), (7012, network)]
    {
        let is_open = |host: &&str| lab.inside(1, || TcpStream::connect((*host, port)).is_ok());
        assert_eq!(Vec::from_iter(hosts.into_iter().filter(is_open)), expected, "port {port}");
    }
    let token = nodes[0].admin_token();
    lab.run(1, &["status", "--url", "http://[::1]:7001", "--token", &token]).assert(0, &["node a"]);

    for (flags, reason) in [
        ("--http db0:2480", "only the address 127.0.1.1"),
        ("--bind eth9", "no interface of that name"),
    ] {
        let mut node = debian_node(&lab, "refused", flags);
        node.start();
        (node.exit_code(), node.log()).assert(2, &[reason]);
    }
}

/// The client address that a node without peers publishes.
fn published_client(lab: &Lab, node: &Node) -> serde_json::Value {
    lab.await_cluster([node]);
    node.get("/layout").expect("a response").1["servers"][0]["client"].take()
}

#[test]
fn a_name_with_only_a_loopback_address_is_not_published() {
    let lab = dual_stack_host();
    let start = |name, flags: &str| {
        let mut node = debian_node(&lab, name, &format!("--bind :: {flags}"));
        node.start();
        node
    };
    let waiting = [start("a", "--advertise-client db0"), start("b", "--advertise-http db0")];
    let meant = start("c", "--client :7000 --advertise-client localhost");
    let by_ipv6 = start("d", "--client [fd77::1]:7001 --advertise-client db1");
    for node in &waiting {
        node.await_log("only [127.0.1.1]; correct /etc/hosts", SETTLE_TIMEOUT);
        assert!(node.http().is_err(), "the node has started");
    }
    assert_eq!(published_client(&lab, &meant), "127.0.0.1:7000");
    assert_eq!(published_client(&lab, &by_ipv6), "[fd77::1]:7001");
}

#[test]
fn a_wildcard_listener_is_published_with_an_address_that_it_serves_to_other_hosts() {
    let lab = dual_stack_host();
    let published = |name, flags| {
        let mut node = debian_node(&lab, name, flags);
        node.start();
        published_client(&lab, &node)
    };
    assert_eq!(published("a", "--bind fd77::1 --client :7000"), "[fd77::1]:7000");
    assert_eq!(published("b", "--bind fd77::1 --client 0.0.0.0:7001"), "10.77.0.1:7001");
    assert_eq!(published("c", "--client :7002"), "10.77.0.1:7002");
    lab.ip(1, "-4 addr flush dev eth0");
    assert!(published("d", "--bind fd77::1 --client 0.0.0.0:7003").is_null());
}
