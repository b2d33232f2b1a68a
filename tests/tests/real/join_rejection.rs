//! Nodes that may not join are rejected with a reason and do not disrupt the cluster.

use std::time::{Duration, Instant};

use quorate_tests::{Lab, Node, Server, View, eventually, hazelcast_xml};

const ENCRYPTION: &str = "<symmetric-encryption enabled=\"true\"><salt>s</salt>\
    <password>p</password><iteration-count>19</iteration-count></symmetric-encryption>";

/// A configuration with a member list, so that nodes of different groups also try to connect to
/// each other.
fn member_list_config(group: &str, password: &str, extra: &str) -> String {
    let join = "<join><multicast enabled=\"false\"/><tcp-ip enabled=\"true\">\
                <member>10.77.0.1-3</member></tcp-ip></join>";
    format!(
        "<hazelcast><group><name>{group}</name><password>{password}</password></group>\
         <network><port>2434</port>{join}{extra}</network>\
         <properties><property name=\"hazelcast.wait.seconds.before.join\">1</property></properties>\
         </hazelcast>"
    )
}

/// The cluster state that a rejected node must not affect.
fn cluster_state(view: &View) -> (&Option<String>, u64, &[Server]) {
    (&view.cluster, view.version, &view.servers)
}

/// Asserts that the cluster state stays unchanged and that the rejected node's retries cause no
/// elections. A busy machine can cause an occasional election, so any three seconds without one
/// suffice.
fn assert_undisturbed(nodes: &[Node], before: &View) {
    eventually("no election occurs for three seconds", Duration::from_secs(30), || {
        let coordinator = nodes[0].view()?.coordinator;
        let started = Instant::now();
        while started.elapsed() < Duration::from_secs(3) {
            for node in nodes {
                let view = node.view()?;
                assert_eq!(cluster_state(&view), cluster_state(before), "{view:#?}");
                if view.coordinator.is_none() || view.coordinator != coordinator {
                    return Err(format!("{view:#?}"));
                }
            }
            std::thread::sleep(Duration::from_millis(25));
        }
        Ok(())
    });
}

/// Starts a two-node cluster with `cluster_config`, and a third node with `outsider_config`.
/// Returns the rejection message in the third node's log.
fn rejection_message(cluster_config: &str, outsider_config: &str) -> String {
    let lab = Lab::bridged(3);
    let (cluster_config, outsider_config) =
        (lab.file("ours.xml", cluster_config), lab.file("theirs.xml", outsider_config));
    let mut nodes = lab.nodes_with(2, ["--config", &cluster_config]);
    let before = lab.start(&mut nodes);
    let mut outsider = lab.node(3).with(["--config", &outsider_config]);
    outsider.start();
    lab.wait_until(&outsider, "reports that it was rejected", |v| !v.refused.is_empty());
    lab.wait_until(&nodes[0], "reports that it rejected a peer", |v| !v.refused.is_empty());
    assert_undisturbed(&nodes, &before);
    let view = outsider.view().expect("the rejected node keeps running");
    assert!(!view.refused.is_empty(), "the rejected node must keep retrying: {view:#?}");
    assert_ne!(view.cluster, before.cluster);
    let log = outsider.log();
    let line = log.lines().find(|l| l.contains("differ")).expect("the rejection is logged");
    // Strip the timestamp and the peer address.
    let message = line.split("group name, password").nth(1).expect("the message");
    message.split(" peer=").next().expect("a part").to_owned()
}

#[test]
fn wrong_group_password_or_encryption_give_the_same_rejection() {
    let cluster_config = member_list_config("red", "secret", "");
    let messages = [
        rejection_message(&cluster_config, &member_list_config("blue", "secret", "")),
        rejection_message(&cluster_config, &member_list_config("red", "guess", "")),
        rejection_message(&cluster_config, &member_list_config("red", "secret", ENCRYPTION)),
    ];
    assert_eq!(messages[0], messages[1]);
    assert_eq!(messages[1], messages[2]);
}

#[test]
fn node_joins_after_its_password_is_corrected() {
    let lab = Lab::loopback();
    let right = lab.file("right.xml", &hazelcast_xml("red", "secret", ""));
    let mut nodes = lab.nodes_with(2, ["--config", &right]);
    lab.start(&mut nodes);
    let wrong = lab.file("wrong.txt", "guess\n");
    let mut third = lab.node(3).with(["--config", &right]);
    third.start_with(&["--password-file", &wrong]);
    lab.wait_until(&third, "reports that it was rejected", |v| !v.refused.is_empty());
    third.kill();
    third.start();
    nodes.push(third);
    lab.await_cluster(&nodes);
}

#[test]
fn duplicate_name_is_rejected_without_changing_the_cluster() {
    let lab = Lab::bridged(3);
    let mut nodes = lab.nodes(2);
    let before = lab.start(&mut nodes);
    // A second node called n2, with its own directory, on the third host.
    let mut duplicate = lab.node(3);
    duplicate.name = "n2".to_owned();
    duplicate.start();
    let view =
        lab.wait_until(&duplicate, "reports why it cannot join", |v| v.join_refused.is_some());
    let reason = view.join_refused.expect("a reason");
    let holder = &before.server("n2").expect("n2").address;
    assert!(
        reason.contains("'n2' is taken by the server at") && reason.contains(holder),
        "{reason}"
    );
    // The one change is the record that keeps it from replacing n2 later.
    let recorded = nodes.iter().map(|node| {
        lab.wait_until(node, "has recorded the namesake", |view| view.version > before.version)
    });
    let after = Vec::from_iter(recorded).remove(0);
    assert_eq!((&after.cluster, &after.servers), (&before.cluster, &before.servers));
    assert_undisturbed(&nodes, &after);
    let (code, body) = duplicate.get("/readyz").expect("readyz");
    assert_eq!(code, 503);
    assert!(body["reason"].as_str().is_some_and(|r| r.contains("taken")), "{body}");
}

#[test]
fn garbage_traffic_does_not_disrupt_the_cluster() {
    let lab = Lab::bridged(2);
    let mut nodes = lab.nodes(2);
    let before = lab.start(&mut nodes);
    lab.send_garbage(1, &before.servers.iter().map(|s| s.address.clone()).collect::<Vec<_>>());
    eventually("the garbage is counted", Duration::from_secs(10), || {
        let (_, status) = nodes[0].get("/status")?;
        let bad = status["counters"]["datagrams_bad"].as_u64().unwrap_or(0);
        if bad > 0 { Ok(()) } else { Err(status.to_string()) }
    });
    let after = lab.await_cluster(&nodes);
    assert_eq!(cluster_state(&after), cluster_state(&before));
}
