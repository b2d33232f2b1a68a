//! Transactions that exceed one log entry: they replicate, and every failure leaves all or nothing.

use std::fs;

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, SmallDisk, await_copies_online, await_insert,
    await_rows, await_verified, eventually, files_under, with_database,
};
use serde_json::json;

const COUNT: &str = "SELECT count(*) FROM t WHERE id > 1000";

/// Inserts about one megabyte per hundred rows.
fn insert_rows(rows: u32) -> String {
    format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
         INSERT INTO t SELECT 1000 + i, 0, zeroblob(10000) FROM n"
    )
}

fn run(node: &Node, sql: &str) -> (i32, String) {
    node.run(&["sql", "demo", sql, "--timeout", "120"])
}

/// The number of unlinked files that the node has open among its copies, except its disk probe.
fn spool_files(node: &Node) -> usize {
    const PROBE_BYTES: u64 = 4 * 4096;
    let open = fs::read_dir(format!("/proc/{}/fd", node.id())).expect("a running process");
    open.filter_map(|fd| Some(fd.ok()?.path()))
        .filter(|fd| fd.metadata().is_ok_and(|file| file.len() != PROBE_BYTES))
        .filter_map(|fd| fs::read_link(fd).ok())
        .filter(|path| path.starts_with(node.data.join("shards")))
        .filter(|path| path.to_string_lossy().ends_with("(deleted)"))
        .count()
}

fn await_spool_files(nodes: &[Node], expected: usize) {
    eventually(&format!("{expected} spool files are open"), SETTLE_TIMEOUT, || {
        let count: usize = nodes.iter().map(spool_files).sum();
        if count == expected { Ok(()) } else { Err(count.to_string()) }
    });
}

/// The position in `nodes` of the shard's owner, once all copies are online.
fn owner(nodes: &[Node]) -> usize {
    await_copies_online(nodes);
    eventually("the shard has an owner", SETTLE_TIMEOUT, || {
        let (_, database) = nodes[0].get("/db/demo")?;
        let name = &database["shards"]["main"]["owner"];
        nodes.iter().position(|node| *name == *node.name).ok_or_else(|| database.to_string())
    })
}

#[test]
fn bulk_changes_and_a_table_rebuild_reach_every_copy() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    let node = &nodes[(owner(&nodes) + 1) % 3];
    let fill = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50000) \
                INSERT INTO notes SELECT i, hex(randomblob(50)) FROM n";
    let boxes = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000) \
                 INSERT INTO boxes SELECT i, i, i + 2, i % 50, i % 50 + 2 FROM n";
    let rebuild = [
        "CREATE TABLE next (id INTEGER PRIMARY KEY, body TEXT CHECK (body <> ''))",
        "INSERT INTO next SELECT * FROM notes",
        "DROP TABLE notes",
        "ALTER TABLE next RENAME TO notes",
    ];
    let transactions: [&[&str]; 6] = [
        &["CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT)", fill],
        &["UPDATE notes SET body = body || 'x'"],
        &rebuild,
        &["CREATE TABLE duplicate AS SELECT * FROM notes"],
        &["CREATE VIRTUAL TABLE boxes USING rtree(id, x0, x1, y0, y1)", boxes],
        &["INSERT INTO t VALUES (1, 0, randomblob(5000000))"],
    ];
    for statements in transactions {
        let statements: Vec<_> = statements.iter().map(|sql| json!({ "sql": sql })).collect();
        let body = json!({ "statements": statements, "timeout_ms": 120_000 });
        node.post_ok("/db/demo/execute", &body).unwrap();
    }
    let check = "SELECT sum(length(body)), (SELECT count(*) FROM duplicate), \
                 (SELECT count(*) FROM boxes), (SELECT length(number) FROM t) FROM notes";
    let expected = json!([[5_050_000, 50_000, 2_000, 5_000_000]]);
    await_rows(&nodes, "demo", check, &expected, 4 * SETTLE_TIMEOUT);
    await_verified(node, "demo");
}

#[test]
fn killing_the_owner_during_replication_leaves_all_or_nothing() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let position = owner(&nodes);
    let mut owner = nodes.remove(position);
    let log_bytes = |node: &Node| -> u64 {
        let files = files_under(&node.data.join("log"));
        files.iter().filter_map(|file| Some(file.metadata().ok()?.len())).sum()
    };
    let before = log_bytes(&nodes[0]);
    let (code, output) = std::thread::scope(|scope| {
        let client = scope.spawn(|| run(&nodes[0], &insert_rows(4_000)));
        while log_bytes(&nodes[0]) < before + 8_000_000 && !client.is_finished() {
            std::thread::sleep(std::time::Duration::from_millis(2));
        }
        owner.kill();
        client.join().unwrap()
    });
    assert!(code == 0 || output.contains("outcome unknown"), "{code} {output}");
    owner.start();
    nodes.push(owner);
    await_insert(&nodes[0], 1, 4 * SETTLE_TIMEOUT);
    await_rows(&nodes, "demo", "SELECT min(id) FROM t", &json!([[1]]), 4 * SETTLE_TIMEOUT);
    let count = nodes[0].query("demo", COUNT).unwrap();
    assert!(count == [json!([4_000])] || (code != 0 && count == [json!([0])]), "{count:?}");
    await_verified(&nodes[0], "demo");
    await_spool_files(&nodes, 0);
}

#[test]
fn small_disk_of_both_followers_or_the_owner_fails_the_transaction_and_stops_no_node() {
    let lab = Lab::loopback();
    let disks = [1, 2, 3].map(|number| SmallDisk::mount(&lab.node(number).data, 200));
    let mut nodes = with_database(&lab, 3);
    let owner = owner(&nodes);
    let followers = [1, 2].map(|offset| &disks[(owner + offset) % 3]);
    followers.iter().for_each(|disk| disk.fill_except(30 << 20));
    eventually("the owner knows the followers' disks", SETTLE_TIMEOUT, || {
        let (_, output) = nodes[owner].run(&["status"]);
        if output.matches("is short of disk space").count() == 2 { Ok(()) } else { Err(output) }
    });
    let expected = "disk space for the transaction on server";
    await_insert(&nodes[owner], 1, SETTLE_TIMEOUT);
    run(&nodes[owner], &insert_rows(2_000)).assert(1, &[expected, "no changes were made"]);
    followers.iter().for_each(|disk| disk.free());

    disks[owner].fill_except(30 << 20);
    let free = disks[owner].space().0;
    run(&nodes[owner], &insert_rows(20_000)).assert(1, &["not enough disk space"]);
    assert!(disks[owner].space().0 + (4 << 20) > free, "the spool and the WAL are freed");
    await_spool_files(&nodes, 0);
    await_insert(&nodes[owner], 2, SETTLE_TIMEOUT);
    await_rows(&nodes, "demo", "SELECT count(*) FROM t", &json!([[2]]), SETTLE_TIMEOUT);
    assert!(nodes.iter_mut().all(Node::is_running));

    disks[owner].free();
    eventually("the transaction fits", SETTLE_TIMEOUT, || {
        run(&nodes[owner], &insert_rows(500)).check(0, &[])
    });
    await_rows(&nodes, "demo", COUNT, &json!([[500]]), SETTLE_TIMEOUT);
}

#[test]
fn client_that_vanishes_inside_a_large_transaction_leaves_nothing() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let execute = |sql: &str| json!({ "type": "execute", "stmt": { "sql": sql } });
    let requests = [execute("BEGIN IMMEDIATE"), execute(&insert_rows(500))];
    nodes[0].post_ok("/db/demo/v2/pipeline", &json!({ "requests": requests })).unwrap();
    await_spool_files(&nodes, 1);
    await_insert(&nodes[0], 1, 4 * SETTLE_TIMEOUT);
    await_rows(&nodes, "demo", COUNT, &json!([[0]]), SETTLE_TIMEOUT);
    await_spool_files(&nodes, 0);
}
