//! Nodes that restart with their data, with an empty directory, or with a stale directory.

use std::fs;
use std::time::Duration;

use quorate_tests::{CheckOutput as _, Lab, copy_dir, eventually};

#[test]
fn killed_server_rejoins_with_the_same_id() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(3);
    let before = lab.await_cluster(&nodes);
    nodes[2].kill();
    lab.wait_until(&nodes[0], "shows n3 as AWAY", |v| v.with_status("AWAY") == ["n3"]);
    nodes[2].start();
    let after = lab.await_cluster(&nodes);
    assert_eq!(after.cluster, before.cluster);
    assert_eq!(after.server("n3").map(|s| &s.id), before.server("n3").map(|s| &s.id));
}

#[test]
fn wiped_server_rejoins_under_its_old_name_with_a_new_id() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(3);
    let before = lab.await_cluster(&nodes);
    nodes[2].kill();
    lab.wait_until(&nodes[0], "shows n3 as AWAY", |v| v.with_status("AWAY") == ["n3"]);
    fs::remove_dir_all(&nodes[2].data).expect("wiped");
    nodes[2].start();
    let after = lab.await_cluster(&nodes);
    assert_eq!(after.cluster, before.cluster);
    assert_eq!(after.servers.len(), 3, "the new server must replace the old one");
    assert_ne!(after.server("n3").map(|s| &s.id), before.server("n3").map(|s| &s.id));
    assert_eq!(after.quorum.voters, 3);
}

#[test]
fn stale_directory_is_rejected_until_started_with_new_identity() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(3);
    let before = lab.await_cluster(&nodes);
    assert_ne!(nodes[2].run(&["new-identity"]).0, 0, "the directory of a running node is locked");
    nodes[2].kill();
    let backup = lab.path("backup");
    copy_dir(&nodes[2].data, &backup);
    // Run the node again after the backup, so that its peers know of newer state than the backup
    // has.
    nodes[2].start();
    lab.await_cluster(&nodes);
    nodes[2].kill();
    fs::remove_dir_all(&nodes[2].data).expect("the newer directory is removed");
    copy_dir(&backup, &nodes[2].data);
    nodes[2].start();
    assert_eq!(nodes[2].exit_code(), 6, "{}", nodes[2].log());
    assert!(nodes[2].log().contains("StaleDisk"), "{}", nodes[2].log());
    assert!(nodes[2].log().contains("quorate new-identity --data"), "{}", nodes[2].log());
    lab.wait_until(&nodes[0], "shows n3 as AWAY", |v| v.with_status("AWAY") == ["n3"]);
    nodes[0].run(&["upgrade", "status"]).assert(0, &["DOWN", "down: n3;"]);
    nodes[2].start_with_new_identity();
    let after = lab.await_cluster(&nodes);
    assert_ne!(after.server("n3").map(|s| &s.id), before.server("n3").map(|s| &s.id));
    let archived =
        fs::read_dir(nodes[2].data.join("backup/clusters")).expect("the old state is archived");
    assert_eq!(archived.count(), 1);
}

#[test]
fn cluster_survives_a_full_stop_and_restart_in_reverse_order() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(3);
    let before = lab.await_cluster(&nodes);
    assert_eq!(nodes[0].stop(), 0);
    assert_eq!(nodes[1].stop(), 0);
    // The last node has no quorum to announce its departure to, but a static server stays a member anyway.
    assert_eq!(nodes[2].stop(), 0, "{}", nodes[2].log());
    for node in nodes.iter_mut().rev() {
        node.start();
        // Start the nodes one at a time, as an operator would.
        eventually("the node responds", Duration::from_secs(20), || node.view());
    }
    let after = lab.await_cluster(&nodes);
    assert_eq!(after.cluster, before.cluster);
    for name in ["n1", "n2", "n3"] {
        assert_eq!(after.server(name).map(|s| &s.id), before.server(name).map(|s| &s.id));
    }
}

#[test]
fn data_directory_cannot_be_used_by_two_nodes() {
    let lab = Lab::loopback();
    let node = lab.cluster(1).remove(0);
    let output = lab
        .run(1, &["start", "--data", &node.data_dir(), "--bind", "127.0.0.1"])
        .assert(7, &["in use", &node.id().to_string()]);
    assert!(output.contains("--data"), "the error must suggest a fix: {output}");
    lab.await_cluster([&node]);
}
