//! Safe defaults: loopback without a password, and changing the password.

use std::path::Path;
use std::time::Duration;

use quorate_tests::{CheckOutput as _, Lab, Node, await_exact_ids, with_database_on};

/// Node `n<number>` on `host`, with no flags but its name and directory.
pub(super) fn default_node(lab: &Lab, number: usize, host: usize) -> Node {
    let mut node = lab.named(&format!("n{number}"), host);
    node.flags.clear();
    node
}

#[test]
fn default_nodes_form_a_cluster_without_sending_a_packet_off_the_host() {
    let lab = Lab::bridged(1);
    let shell = |script: &str| lab.run_program(1, Path::new("sh"), &["-c", script]).assert(0, &[]);
    // An MTU below 1280 turns IPv6 off, and with it the kernel's own neighbour discovery.
    lab.ip(1, "link set eth0 mtu 1200");
    lab.ip(1, "link set lo multicast off");
    let packets_sent = || {
        let count = shell("set -- $(grep eth0: /proc/net/dev); echo ${11}");
        count.trim().parse::<u64>().expect("a count")
    };
    let before = packets_sent();
    let mut nodes = [1, 2, 3].map(|number| default_node(&lab, number, 1));
    let view = lab.start(&mut nodes);
    assert_eq!(packets_sent(), before);
    assert!(lab.inside(1, || std::net::TcpStream::connect("10.77.0.1:2434").is_err()));
    assert!(view.warnings.is_empty(), "{:?}", view.warnings);
    assert!(nodes[0].log().contains("--password-file"));
}

#[test]
fn loopback_node_logs_why_it_cannot_reach_another_host() {
    let lab = Lab::bridged(1);
    let config = r#"<hazelcast><network><join><multicast enabled="false"/>
        <tcp-ip enabled="true"><member>10.77.0.2:2434</member></tcp-ip>
        </join></network></hazelcast>"#;
    let mut node = default_node(&lab, 1, 1);
    node.start_with(&["--bind", "127.0.0.1", "--config", &lab.file("members.xml", config)]);
    node.await_log("10.77.0.2:2434: this node is bound to loopback", Duration::from_secs(30));
}

#[test]
fn a_second_password_lets_the_cluster_change_it_without_losing_its_quorum() {
    let lab = Lab::bridged(3);
    let password = lab.file("password", "old secret\n");
    let nodes = (1..=3).map(|n| default_node(&lab, n, n).with(["--password-file", &password]));
    let mut nodes = with_database_on(&lab, nodes.collect());
    let mut ids = 1..;
    for step in ["old secret\nnew secret\n", "new secret\nold secret\n", "new secret\n"] {
        std::fs::write(&password, step).expect("the password file is written");
        for (at, id) in (0..3).zip(&mut ids) {
            assert_eq!(nodes[at].stop(), 0);
            nodes[at].start();
            lab.await_cluster(&nodes);
            nodes[at].run_ok(&["status", "--wait"]);
            nodes[at].run_ok(&["sql", "demo", &format!("INSERT INTO t (id) VALUES ({id})")]);
        }
    }
    await_exact_ids(&nodes, &(1..=9).collect());
    assert!(nodes.iter().all(|node| !node.log().contains("password or encryption settings")));

    let mut outdated = default_node(&lab, 4, 3);
    outdated.start_with(&["--password-file", &lab.file("old", "old secret\n")]);
    lab.wait_until(&outdated, "is rejected", |view| !view.refused.is_empty());
    let (data, file) = (lab.path_string("unused"), lab.file("bad", "a\nb\nc\n"));
    lab.run(1, &["start", "--data", &data, "--password-file", &file]).assert(2, &["expected one"]);
}

#[test]
fn a_password_spans_hosts_and_can_be_changed_node_by_node() {
    let lab = Lab::bridged(3);
    let password = lab.file("password", "old secret\n");
    let nodes = (1..=3).map(|n| default_node(&lab, n, n).with(["--password-file", &password]));
    let mut nodes = with_database_on(&lab, nodes.collect());
    nodes[0].run_ok(&["sql", "demo", "INSERT INTO t (id) VALUES (1)"]);
    let before = lab.await_cluster(&nodes);

    std::fs::write(&password, "new secret\n").expect("the password file is written");
    for node in &mut nodes {
        // The last node has no quorum left to hand over to, and exits with code 8.
        assert!([0, 8].contains(&node.stop()));
        node.start();
    }
    assert_eq!(lab.await_cluster(&nodes).cluster, before.cluster);
    nodes[0].run_ok(&["sql", "demo", "INSERT INTO t (id) VALUES (2)"]);
    await_exact_ids(&nodes, &[1, 2].into());

    let mut outdated = default_node(&lab, 4, 3);
    outdated.start_with(&["--password-file", &lab.file("old", "old secret\n")]);
    lab.wait_until(&outdated, "is rejected", |view| !view.refused.is_empty());
}

#[test]
fn loopback_ports_are_found_through_each_other_although_they_are_not_published() {
    let lab = Lab::bridged(1);
    let node =
        default_node(&lab, 1, 1).with(["--password-file", &lab.file("password", "secret\n")]);
    let nodes = with_database_on(&lab, vec![node]);
    let token = nodes[0].admin_token();
    for url in ["quorate://127.0.0.1", "http://127.0.0.1:2480"] {
        let variables = [("QUORATE_URL", url), ("QUORATE_TOKEN", &token)];
        for command in [&["shell", "demo"][..], &["sql", "demo", "SELECT 6 * 7"]] {
            let output = lab.run_with(1, command, &variables, "SELECT 6 * 7;").assert(0, &[]);
            assert!(output.contains("42"), "{output}");
        }
    }
}

#[test]
fn a_member_of_a_multi_host_cluster_is_not_silently_confined_to_loopback() {
    let lab = Lab::bridged(2);
    let mut nodes = [1, 2].map(|n| default_node(&lab, n, n));
    nodes.iter_mut().for_each(|node| node.start_with(&["--bind", "::"]));
    lab.await_cluster(&nodes);
    for index in 0..2 {
        let node = &mut nodes[index];
        node.restart();
        assert_eq!(node.exit_code(), 2);
        assert!(node.log().contains("members on other hosts") && node.log().contains("--bind ::"));
        node.start_with(&["--bind", "::"]);
        lab.await_cluster(&nodes);
    }
}

#[test]
fn a_single_host_cluster_moves_to_loopback_node_by_node() {
    let lab = Lab::bridged(1);
    let mut nodes = [1, 2, 3].map(|n| default_node(&lab, n, 1));
    nodes.iter_mut().for_each(|node| node.start_with(&["--bind", "::"]));
    lab.await_cluster(&nodes);
    for index in 0..3 {
        nodes[index].restart();
        lab.await_cluster(&nodes);
    }
    lab.wait_until(&nodes[0], "lists only loopback addresses", |view| {
        view.servers.iter().all(|server| server.address.starts_with("127.0.0.1:"))
    });
}
