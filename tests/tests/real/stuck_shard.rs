//! Recovery by backup and restore when a committed entry fails on every copy.

use std::fs;

use quorate_tests::{
    Lab, Node, SETTLE_TIMEOUT, await_verified, edit_copy, eventually, list_dir, with_database,
};

use super::command_completion::{query, succeed};

const IDS: &str = "SELECT group_concat(id) FROM t";

/// Replaces the only database file of a stopped node.
fn replace_copy(node: &Node, source: &str) {
    let generation = list_dir(node.data.join("shards"))[0].join("1");
    for file in list_dir(&generation) {
        fs::remove_file(file).expect("removed");
    }
    fs::copy(source, generation.join("copy.sqlite")).expect("copied");
}

fn recover(servers: usize) {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, servers);
    let path = |name| lab.path_string(name);
    let (tampered, rescued) = (path("tampered.sqlite"), path("rescued.sqlite"));
    succeed(&nodes[0], &["backup", "demo", &tampered]);
    for id in [1, 2, 30, 4] {
        succeed(&nodes[0], &["sql", "demo", &format!("INSERT INTO t (id) VALUES ({id})")]);
    }
    await_verified(&nodes[0], "demo");

    // Every node replays the four inserts on a file where the third one conflicts.
    nodes.iter_mut().for_each(Node::kill);
    edit_copy(&tampered, "INSERT INTO t (id) VALUES (30)");
    nodes.iter().for_each(|node| replace_copy(node, &tampered));
    let has_advice = |text: &str| {
        text.contains("quorate backup demo/main") && text.contains("quorate restore demo/main")
    };
    for restart in [true, false] {
        lab.start(&mut nodes);
        for node in &nodes {
            eventually("status reports the stuck shard", SETTLE_TIMEOUT, || {
                let (_, output) = node.run(&["status"]);
                // A copy remembers across a restart that it is disputed, so the shard is reported
                // at once. The cause is known only when every copy has replayed its log.
                let reported = output.contains("STUCK")
                    && output.contains("no reachable copy can continue")
                    && !output.contains("bring back");
                if reported && has_advice(&output) { Ok(()) } else { Err(output) }
            });
        }
        if restart {
            nodes.iter_mut().for_each(Node::kill);
        }
    }
    let node = &nodes[servers - 1];
    for args in [&["sql", "demo", "DELETE FROM t"][..], &["sql", "demo", IDS, "--query"]] {
        let (code, output) = node.run(args);
        assert!(code == 4 && has_advice(&output), "{code}: {output}");
    }

    let output = succeed(node, &["backup", "demo", &rescued, "--allow-stale"]);
    assert!(output.contains("as of entry") && output.contains("lacks any writes"), "{output}");
    let output = succeed(node, &["restore", "demo", &rescued, "--yes"]);
    assert!(output.contains("LOST") && output.contains("(2 with writes)"), "{output}");
    nodes.iter().for_each(|node| assert_eq!(query(node, "demo", IDS), "1,2,30"));

    nodes.iter_mut().for_each(Node::kill);
    lab.start(&mut nodes);
    await_verified(&nodes[0], "demo");
    succeed(&nodes[0], &["sql", "demo", "INSERT INTO t (id) VALUES (5)"]);
    assert_eq!(query(&nodes[0], "demo", IDS), "1,2,5,30");
}

#[test]
fn three_stuck_copies_are_recovered_by_backup_and_restore() {
    recover(3);
}

#[test]
fn a_single_stuck_node_is_recovered_by_backup_and_restore() {
    recover(1);
}
