//! Joining with existing data, resolving a SPLIT, and following the advice after quorum loss.

use std::time::Duration;

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, await_rows, eventually, holds_for,
};
use serde_json::json;

/// Starts the nodes with these numbers as a cluster in a group of their own.
fn separate_cluster(lab: &Lab, numbers: &[usize]) -> Vec<Node> {
    let mut nodes: Vec<Node> = numbers.iter().map(|number| lab.node(*number)).collect();
    nodes.iter_mut().for_each(|node| node.start_with(&["--group", "elsewhere"]));
    lab.await_cluster(&nodes);
    nodes
}

#[track_caller]
fn execute(node: &Node, database: &str, sql: &str) {
    eventually(sql, SETTLE_TIMEOUT, || node.execute(database, sql));
}

fn create(node: &Node, database: &str, row: i64) {
    node.run_ok(&["db", "create", database]);
    execute(node, database, &format!("CREATE TABLE IF NOT EXISTS t AS SELECT {row} AS id"));
}

/// Creates a database that has `row` and one more after it.
fn create_newer(node: &Node, database: &str, row: i64) {
    create(node, database, row);
    execute(node, database, "REPLACE INTO t (rowid, id) VALUES (2, 100)");
}

#[track_caller]
fn await_newer(nodes: &[Node], database: &str, row: i64) {
    await_rows(nodes, database, "SELECT id FROM t", &json!([[row], [100]]), SETTLE_TIMEOUT);
}

#[track_caller]
fn await_row(nodes: &[Node], database: &str, row: i64) {
    await_rows(nodes, database, "SELECT id FROM t", &json!([[row]]), SETTLE_TIMEOUT);
}

#[track_caller]
fn await_status(node: &Node, expected: &str) -> String {
    eventually(&format!("the status of {} says '{expected}'", node.name), SETTLE_TIMEOUT, || {
        let (_, status) = node.run(&["status"]);
        if status.contains(expected) { Ok(status) } else { Err(status) }
    })
}

/// Runs the `quorate SUBCOMMAND …` that `message` suggests, exactly as printed, plus `extra`.
#[track_caller]
fn run_suggested(lab: &Lab, message: &str, subcommand: &str, extra: &[&str]) -> String {
    let start = message.find(&format!("quorate {subcommand} ")).expect(message);
    let command = message[start..].split(['`', '\n']).next().expect("a command");
    let args: Vec<&str> = command.split(' ').skip(1).chain(extra.iter().copied()).collect();
    lab.run(1, &args).assert(0, &[])
}

#[track_caller]
fn assert_stays_split(node: &Node) -> String {
    let status = await_status(node, "SPLIT");
    holds_for("the node stays in its own cluster", Duration::from_secs(2), || {
        if node.data.join("backup/clusters").exists() { Err(node.log()) } else { Ok(()) }
    });
    status
}

#[test]
fn a_joining_node_archives_its_database_and_prints_a_restore_command_that_works() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(2);
    create_newer(&nodes[0], "demo", 2);
    nodes.extend(separate_cluster(&lab, &[3]));
    create(&nodes[2], "demo", 2);
    create(&nodes[2], "solo", 3);
    nodes[2].restart();
    lab.await_cluster(&nodes);
    await_newer(&nodes, "demo", 2);
    await_row(&nodes, "solo", 3);

    let log = nodes[2].log();
    assert!(log.contains("backup/databases/demo/") && !log.contains("databases/solo"), "{log}");
    run_suggested(&lab, &log, "restore", &["--yes"]);
    await_row(&nodes, "demo", 2);
}

#[test]
fn server_with_orders_is_not_replaced_by_a_freshly_migrated_database() {
    let lab = Lab::loopback();
    let migrate = |node: &Node| {
        create(node, "shop", 1);
        execute(node, "shop", "CREATE TABLE IF NOT EXISTS orders (id INTEGER PRIMARY KEY, item)");
    };
    let mut old = lab.cluster(1);
    migrate(&old[0]);
    execute(&old[0], "shop", "REPLACE INTO orders VALUES (1, 'kettle')");
    old[0].kill();
    let mut new = [lab.node(2), lab.node(3)];
    lab.start(&mut new);
    migrate(&new[0]);
    // More rows do not make it a later state.
    execute(&new[0], "shop", "REPLACE INTO orders VALUES (1, 'cup'), (2, 'saucer')");
    old[0].start();
    assert_stays_split(&old[0]);
    await_rows(&old, "shop", "SELECT item FROM orders", &json!([["kettle"]]), SETTLE_TIMEOUT);
}

#[test]
fn server_that_lists_only_itself_stays_out_of_the_cluster_that_dials_its_address() {
    let lab = Lab::loopback();
    let mut staging = lab.node(4).with(["--port", "7003", "--join", "127.0.0.1:7003"]);
    lab.start(std::slice::from_mut(&mut staging));
    create(&staging, "trial", 1);
    staging.kill();
    let list = "127.0.0.1:7001,127.0.0.1:7002,127.0.0.1:7003";
    let mut nodes =
        [1, 2, 3].map(|n| lab.node(n).with(["--port", &format!("700{n}"), "--join", list]));
    lab.start(&mut nodes);
    create(&nodes[0], "shop", 2);
    nodes[2].kill();
    staging.start();
    assert_stays_split(&staging);
    assert_eq!(nodes[0].view().expect("its status").servers.len(), 3);
}

#[test]
fn a_database_without_tables_never_replaces_data() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(1);
    nodes[0].run_ok(&["db", "create", "demo", "--foreign-keys", "off"]);
    nodes.extend(separate_cluster(&lab, &[2]));
    create(&nodes[1], "demo", 2);
    nodes[1].kill();
    nodes[1].start_with(&["--join", "localhost:2434"]);
    assert_stays_split(&nodes[1]);
    run_suggested(&lab, &await_status(&nodes[0], "SPLIT"), "merge", &[]);
    await_row(&nodes, "demo", 2);
}

#[test]
fn empty_tables_or_the_opt_out_leave_a_split_that_the_suggested_command_resolves() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(2);
    create(&nodes[0], "demo", 1);
    execute(&nodes[0], "demo", "DELETE FROM t");
    execute(&nodes[0], "demo", "CREATE VIRTUAL TABLE IF NOT EXISTS words USING fts5(word)");
    nodes.extend(separate_cluster(&lab, &[3]));
    create(&nodes[2], "demo", 2);
    nodes[2].restart();
    assert_stays_split(&nodes[2]);

    nodes[2].kill();
    execute(&nodes[0], "demo", "REPLACE INTO t (rowid, id) VALUES (1, 2), (2, 100)");
    nodes[2].start_with(&["--no-auto-archive"]);
    let status = assert_stays_split(&nodes[2]);
    await_row(&nodes[2..], "demo", 2);
    run_suggested(&lab, &status, "merge", &[]);
    lab.await_cluster(&nodes);
    await_newer(&nodes, "demo", 2);
}

#[test]
fn unwritten_database_is_replaced_by_a_single_server_with_data() {
    let lab = Lab::loopback();
    let mut nodes = lab.cluster(2);
    nodes[0].run_ok(&["db", "create", "demo"]);
    nodes.extend(separate_cluster(&lab, &[3]));
    create(&nodes[2], "demo", 2);
    nodes[2].restart();
    await_row(&nodes, "demo", 2);
    lab.await_cluster(&nodes);
}

#[test]
fn a_cluster_that_shrank_to_one_keeps_its_data_and_the_larger_one_can_merge_into_it() {
    let lab = Lab::loopback();
    let mut shrunk = separate_cluster(&lab, &[4, 5]);
    shrunk[0].run_ok(&["server", "set-dynamic", "n5"]);
    shrunk[1].stop();
    lab.await_cluster(&shrunk[..1]);
    create(&shrunk[0], "demo", 2);
    let mut nodes = lab.cluster(3);
    create(&nodes[0], "demo", 1);
    create(&nodes[0], "other", 3);
    nodes[0].run_ok(&["server", "set-dynamic", "n3"]);
    shrunk[0].kill();
    shrunk[0].start();
    assert_stays_split(&shrunk[0]);

    let view = lab.await_cluster(&nodes);
    let follower = nodes.iter().find(|node| Some(&*node.name) != view.coordinator_name());
    let status = await_status(follower.expect("a follower"), "SPLIT");
    let report = run_suggested(&lab, &status, "merge", &["--timeout", "90"]);
    assert!(report.contains("n3: registration has changed from Dynamic to Static"), "{report}");
    nodes.push(shrunk.remove(0));
    lab.await_cluster(&nodes);
    await_row(&nodes, "demo", 2);
    await_row(&nodes, "other", 3);
    run_suggested(&lab, &report, "restore", &["--yes"]);
    await_row(&nodes, "demo", 1);
}

#[test]
fn the_advice_after_the_tie_breaker_loses_its_disk_restores_the_cluster() {
    let lab = Lab::loopback();
    let dynamic = lab.dynamic_db_config();
    let mut nodes = lab.nodes_with(3, ["--db-config", &dynamic]);
    lab.start(&mut nodes);
    create(&nodes[0], "demo", 1);
    await_row(&nodes, "demo", 1);
    nodes[2].stop();
    let view = lab.await_cluster(&nodes[..2]);
    execute(&nodes[0], "demo", "UPDATE t SET id = 2");
    await_row(&nodes[..2], "demo", 2);
    let (lost, survivor) = if view.tie_breaker() == Some("n1") { (0, 1) } else { (1, 0) };
    nodes[lost].kill();
    std::fs::remove_dir_all(&nodes[lost].data).expect("the disk is wiped");
    nodes[lost].start();
    nodes[2].start();

    // Every node names the survivor, including the empty one and the one with outdated data.
    for node in &nodes {
        await_status(node, &format!("--unsafe` on {}.", nodes[survivor].name));
    }
    let wiped = format!("{} restarted with an empty data directory", nodes[lost].name);
    await_status(&nodes[survivor], &wiped);
    nodes[survivor].await_log("quorate recover --unsafe", quorate_tests::SETTLE_TIMEOUT);
    nodes[2].kill();
    crate::recovery::recover_as_advised(&nodes[survivor], &["recover", "--unsafe"]);
    nodes[2].start();
    lab.await_cluster(&nodes[..2]);

    assert_eq!(nodes[2].exit_code(), 6);
    nodes[2].start_with_new_identity();
    lab.await_cluster(&nodes);
    execute(&nodes[lost], "demo", "UPDATE t SET id = 3 WHERE id = 2");
    await_row(&nodes, "demo", 3);
}
