//! `--expect N`: a cluster is not ready until it has reached N servers.

use quorate_tests::Lab;

#[test]
fn cluster_is_not_ready_until_the_expected_size_is_reached() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes_with(3, ["--expect", "3"]);
    nodes[0].start();
    nodes[1].start();
    let view = lab.await_cluster(&nodes[..2]);
    let expect = view.expect.expect("the status reports the missing server");
    assert_eq!((expect.missing, expect.expected), (1, 3));
    let (code, body) = nodes[0].get("/readyz").expect("readyz");
    assert_eq!(code, 503);
    assert!(body["reason"].as_str().is_some_and(|r| r.contains("--expect 3")), "{body}");
    nodes[2].start();
    lab.await_cluster(&nodes);
    for node in &nodes {
        lab.wait_until(node, "has reached the expected size", |v| {
            v.expect.as_ref().is_none_or(|e| e.missing == 0)
        });
        assert_eq!(node.get("/readyz").expect("readyz").0, 200);
    }
    // The cluster stays ready once the size has been reached.
    nodes[2].kill();
    lab.wait_until(&nodes[0], "shows n3 as AWAY", |v| v.with_status("AWAY") == ["n3"]);
    assert_eq!(nodes[0].get("/readyz").expect("readyz").0, 200);
}

#[test]
fn joiner_says_which_of_its_cluster_wide_settings_are_ignored() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(1);
    nodes.push(lab.node(2).with(["--expect", "3", "--db-config", &lab.dynamic_db_config()]));
    nodes[1].start();
    lab.await_cluster(&nodes);
    let warning = "--expect (the cluster has 1), newNodeStrategy (the cluster has Static)";
    lab.wait_until(&nodes[1], "warns", |view| view.warnings.iter().any(|it| it.contains(warning)));
    nodes[1].await_log(warning, quorate_tests::SETTLE_TIMEOUT);
    let first = nodes[0].view().expect("its status").warnings;
    assert!(first.iter().all(|it| !it.starts_with("SETTINGS")), "{first:?}");
}
