//! `--join`, `dns:` and `srv:` against dnsmasq.

use quorate_tests::{CheckOutput as _, Lab, Node, Process};

use super::support::*;

/// Serves `nN.test` for each address, `all.test` for all of them, and SRV records with port 7000.
fn dnsmasq(lab: &Lab, addresses: &[String], extra: &str) -> Process {
    let mut args = format!("-k -C /dev/null --pid-file= -R -h --local=/#/ {extra}");
    for (n, address) in (1..).zip(addresses) {
        args += &format!(" --host-record=n{n}.test,all.test,{address}");
        args += &format!(" --srv-host=_db._tcp.test,n{n}.test,7000");
    }
    start_server(lab, "dnsmasq", &args)
}

fn lifecycle_and_outage(lab: &Lab, mut nodes: Vec<Node>) {
    let mut server = None;
    lifecycle(lab, &mut nodes, |_, addresses| {
        drop(server.take());
        server = Some(dnsmasq(lab, addresses, ""));
    });
    drop(server);
    assert_cluster_survives(lab, &nodes, "name server");
}

#[test]
fn join_list_forms_grows_and_moves_a_cluster() {
    let lab = network();
    lifecycle_and_outage(&lab, cluster_nodes(&lab, &["QUORATE_JOIN=n1,n2,n3.test:2434".into()]));
}

#[test]
fn address_records_form_grow_and_move_a_cluster() {
    let lab = network();
    lifecycle_and_outage(&lab, cluster_nodes(&lab, &[discover("dns:all.test")]));
}

#[test]
fn srv_records_form_grow_and_move_a_cluster() {
    let lab = network();
    // Only the records tell the nodes about port 7000: their configured port is in use.
    let file = lab.file("port.xml", "<hazelcast><network><port>6999</port></network></hazelcast>");
    let occupy = || std::net::TcpListener::bind("0.0.0.0:6999").unwrap();
    let _occupied: Vec<_> = (1..=4).map(|host| lab.inside(host, occupy)).collect();
    let variables = [discover("srv:_db._tcp"), format!("QUORATE_CONFIG={file}")];
    lifecycle_and_outage(&lab, cluster_nodes(&lab, &variables));
}

#[test]
fn nodes_wait_for_aaaa_records_that_appear_late() {
    let lab = network();
    let addresses = ["fd00::1", "fd00::2", "fd00::3"].map(str::to_owned);
    let mut nodes = cluster_nodes(&lab, &[]);
    nodes.truncate(3);
    for ((host, node), address) in (1..).zip(&mut nodes).zip(&addresses) {
        lab.ip(host, &format!("addr add {address}/64 dev eth0 nodad"));
        node.flags.retain(|flag| flag != "--bind" && flag != "::");
        node.start_with(&["--discover", "dns:all.test:2434", "--bind", address]);
        wait_for_error(node, "cannot resolve all.test");
    }
    let _server = dnsmasq(&lab, &addresses, "");
    lab.await_cluster(&nodes);
}

#[test]
fn a_truncated_srv_response_is_fetched_over_tcp() {
    let lab = network();
    let records: String =
        (1..=40).map(|port| format!(" --srv-host=_big._tcp.test,n1.test,{port}")).collect();
    let _server = dnsmasq(&lab, &addresses(1, 0), &records);
    wait_for_addresses(&probe(&lab, "big", &[discover("srv:_big._tcp.test")]), 40);
}

#[test]
fn srv_lookups_find_all_records_whatever_the_server_does_over_udp() {
    let lab = network();
    let script = lab.file("name_server.py", include_str!("name_server.py"));
    let _server = start_server(&lab, "python", &script);
    let cases = [(5, "consul"), (200, "consul"), (5, "old"), (5, "lossy")];
    let probes = cases.map(|(count, kind)| {
        let variable = discover(&format!("srv:{count}.{kind}.test"));
        (probe(&lab, &format!("{kind}{count}"), &[variable]), count)
    });
    for (probe, count) in &probes {
        wait_for_addresses(probe, *count);
    }
}

#[test]
fn srv_targets_do_not_go_through_the_search_list() {
    let lab = network();
    let node = || probe(&lab, "srv", &[discover("srv:_db._tcp.test.")]);
    // The launcher creates the file.
    launcher(&lab, &[]);
    let resolver = format!("nameserver {SERVER_IP}\nsearch wild\noptions ndots:5\n");
    std::fs::write(lab.path("resolv.conf"), resolver).unwrap();
    // The wildcard would give both targets the same address.
    let _server = dnsmasq(&lab, &addresses(2, 0), "--address=/wild/10.77.0.9");
    wait_for_addresses(&node(), 2);
}

#[test]
fn empty_and_malformed_responses_prevent_bootstrap() {
    let lab = network();
    let server = dnsmasq(&lab, &addresses(1, 0), "");
    wait_for_addresses(&probe(&lab, "ready", &[discover("dns:all.test")]), 1);
    let list = config_file(&lab, "list", "<tcp-ip enabled='true'><member>gone</member></tcp-ip>");
    let cases = [
        (probe(&lab, "list", &[format!("QUORATE_CONFIG={list}")]), "cannot resolve gone"),
        (probe(&lab, "a", &[discover("dns:gone.test")]), "cannot resolve gone.test"),
        (probe(&lab, "srv", &[discover("srv:gone.test")]), "has no SRV records"),
    ];
    assert_failures(&cases, &[]);
    drop(server);
    let _server = start_malformed_server(&lab);
    assert_failures(&[(probe(&lab, "bad", &[discover("srv:a.test")]), "malformed")], &[]);
}

#[test]
fn a_node_waits_for_its_join_target() {
    let lab = Lab::loopback();
    let node = |number, port| lab.node(number).with(["--port", port, "--join", "127.0.0.1:7001"]);
    let (mut first, mut second) = (node(1, "7001"), node(2, "7002"));
    second.start();
    wait_for_addresses(&second, 1);
    assert_no_bootstrap(&[&second]);
    let (_, status) = second.run(&["status"]);
    assert!(status.contains("none of the listed nodes is reachable"), "{status}");
    first.start();
    lab.await_cluster([&first, &second]);
}

#[test]
fn discovery_of_other_hosts_requires_a_password() {
    let lab = Lab::loopback();
    let data = lab.path_string("data");
    for flag in ["--join=db1", "--join=10.0.0.1", "--discover=dns:all.test"] {
        lab.run(1, &["start", "--data", &data, flag]).assert(2, &["--password-file"]);
    }
}

#[test]
fn the_settings_of_the_compose_file_form_a_cluster() {
    let lab = network();
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../packaging/compose.yaml");
    let mut compose = tool(&lab, "docker-compose", "--file");
    let model = output(compose.args([file, "config", "--format=json"])).unwrap();
    let model: serde_json::Value = serde_json::from_str(&model).unwrap();
    std::fs::create_dir_all(lab.path("run/secrets")).unwrap();
    let (mut nodes, mut records) = (Vec::new(), String::new());
    for (host, (name, service)) in (1..).zip(model["services"].as_object().unwrap()) {
        let secret = service["secrets"][0]["source"].as_str().unwrap();
        std::fs::write(lab.path("run/secrets").join(secret), "cluster password").unwrap();
        let variables: Vec<_> = (service["environment"].as_object().unwrap().iter())
            // Compose omits a variable without a value unless its own environment has it.
            .filter_map(|(key, value)| Some(format!("{key}={}", value.as_str()?)))
            .collect();
        let mut node = lab.named(name, host);
        node.flags.clear();
        node.launcher = launcher(&lab, &variables);
        node.start();
        nodes.push(node);
        records += &format!(" --host-record={name}.test,10.77.0.{host}");
    }
    let _server = dnsmasq(&lab, &[], &records);
    assert_eq!(lab.await_cluster(&nodes).servers.len(), 3);
}
