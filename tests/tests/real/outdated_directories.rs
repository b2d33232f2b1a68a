//! Snapshots of a running server's data directory that are started later.

use std::collections::BTreeSet;
use std::fs;

use quorate_tests::{
    Lab, Node, SETTLE_TIMEOUT, await_copies_online, await_exact_ids, await_insert, copy_dir,
    eventually, with_database,
};

/// The position of the owner in `nodes`, once every copy is online.
fn owner(nodes: &[Node]) -> usize {
    await_copies_online(nodes);
    eventually("the shard has an owner", SETTLE_TIMEOUT, || {
        let (_, database) = nodes[0].get("/db/demo")?;
        let name = &database["shards"]["main"]["owner"];
        nodes.iter().position(|node| *name == *node.name).ok_or_else(|| database.to_string())
    })
}

/// A stopped node on host 4, with a snapshot of the directory of `original`.
fn snapshot(lab: &Lab, original: &Node, label: &str) -> Node {
    let mut copy = lab.named(label, 4);
    copy.name.clone_from(&original.name);
    original.freeze();
    copy_dir(&original.data, &copy.data);
    original.thaw();
    copy
}

/// Inserts the next rows through `nodes[at]`, and waits until all `nodes` have them.
fn write(nodes: &[Node], at: usize, written: &mut BTreeSet<i64>) {
    for _ in 0..3 {
        let id = written.last().map_or(0, |last| last + 1);
        await_insert(&nodes[at], id, SETTLE_TIMEOUT);
        written.insert(id);
    }
    await_exact_ids(nodes, written);
}

#[track_caller]
fn assert_refused(node: &mut Node) {
    node.start();
    assert_eq!(node.exit_code(), 6, "{}", node.log());
    assert!(node.log().contains("StaleDisk"), "{}", node.log());
}

#[test]
fn snapshot_of_the_owner_is_refused_by_a_server_that_is_cut_off() {
    let lab = Lab::bridged(4);
    let (mut nodes, mut written) = (with_database(&lab, 3), BTreeSet::new());
    let a = owner(&nodes);
    let c = (a + 1) % 3;
    let mut copy = snapshot(&lab, &nodes[a], "copy");
    write(&nodes, a, &mut written);
    lab.partition(&[c + 1, 4]);
    let name = nodes[c].name.clone();
    lab.wait_until(&nodes[a], "shows it as AWAY", |v| v.with_status("AWAY") == [&name]);
    await_insert(&nodes[a], 100, SETTLE_TIMEOUT);
    written.insert(100);
    // The witness has only its disk to go by.
    nodes[c].restart();
    assert_refused(&mut copy);
    lab.heal();
    lab.await_cluster(&nodes);
    write(&nodes, a, &mut written);
}

#[test]
fn snapshots_stop_beside_their_original_and_in_its_place() {
    let lab = Lab::bridged(4);
    let (mut nodes, mut written) = (with_database(&lab, 3), BTreeSet::new());
    let a = owner(&nodes);
    let mut copies = [a, (a + 1) % 3].map(|n| snapshot(&lab, &nodes[n], &format!("copy{n}")));
    let restored = snapshot(&lab, &nodes[a], "restored");
    write(&nodes, a, &mut written);
    for copy in &mut copies {
        assert_refused(copy);
        write(&nodes, a, &mut written);
    }
    // This one lacks nothing.
    assert_refused(&mut snapshot(&lab, &nodes[a], "current"));
    write(&nodes, a, &mut written);

    let mut original = nodes.remove(a);
    original.kill();
    fs::remove_dir_all(&original.data).expect("the newer directory is removed");
    copy_dir(&restored.data, &original.data);
    assert_refused(&mut original);
    write(&nodes, 0, &mut written);
}

#[test]
fn split_by_an_undetectable_snapshot_is_reported_and_leaves_the_original_running() {
    let lab = Lab::bridged(4);
    let (nodes, mut written) = (with_database(&lab, 3), BTreeSet::new());
    let a = owner(&nodes);
    let c = (a + 1) % 3;
    lab.partition(&[c + 1, 4]);
    // The server that is cut off has seen nothing that this snapshot lacks.
    let mut copy = snapshot(&lab, &nodes[a], "copy");
    copy.start();
    await_insert(&nodes[c], -1, SETTLE_TIMEOUT);
    lab.wait_until(&nodes[c], "has a quorum", |v| v.with_status("AWAY").len() == 1);
    let name = nodes[c].name.clone();
    lab.wait_until(&nodes[a], "shows it as AWAY", |v| v.with_status("AWAY") == [&name]);
    write(&nodes[a..=a], 0, &mut written);
    lab.heal();
    for node in &nodes {
        eventually(&format!("{} reports the conflict", node.name), SETTLE_TIMEOUT, || {
            let (_, output) = node.run(&["status"]);
            if output.contains("CONFLICT") { Ok(()) } else { Err(output) }
        });
    }
    assert_eq!(copy.exit_code(), 6, "{}", copy.log());
    assert!(copy.log().contains("Keep the directory"), "{}", copy.log());
    write(&nodes[a..=a], 0, &mut written);
}
