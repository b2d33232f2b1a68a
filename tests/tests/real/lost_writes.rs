//! A disk that acknowledges a write and drops it. The page keeps its old content and a valid checksum.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, await_copies_online, await_rows, eventually,
    with_database_on,
};
use serde_json::json;

/// Starts three nodes with `lossy_disk.c` preloaded.
fn start(lab: &Lab) -> Vec<Node> {
    let source = lab.file("lossy_disk.c", include_str!("lost_writes/lossy_disk.c"));
    let library = lab.path_string("lossy_disk.so");
    let compiled = Command::new("cc").args(["-shared", "-fPIC", "-o", &library, &source]).status();
    assert!(compiled.expect("a C compiler").success());
    let mut nodes = lab.nodes(3);
    for node in &mut nodes {
        node.launcher.extend([
            "env".to_owned(),
            format!("LD_PRELOAD={library}"),
            format!("LOSE_WRITE={}", lab.path_string(&format!("{}.lose", node.name))),
            format!("DISK_TRACE={}", lab.path_string("trace")),
        ]);
    }
    with_database_on(lab, nodes)
}

fn execute(node: &Node, sql: &str) {
    eventually(sql, SETTLE_TIMEOUT, || node.execute("demo", sql));
}

/// Waits until all copies are online and agree on the owner, and returns it.
fn await_owner(nodes: &[Node]) -> String {
    await_copies_online(nodes);
    eventually("the shard has an owner", SETTLE_TIMEOUT, || {
        let shard = nodes[0].get("/status?db=demo")?.1["shards"][0].take();
        shard["owner"].as_str().map(str::to_owned).ok_or(shard.to_string())
    })
}

/// Commits `sql`, and makes the disk of `node` lose the page with `text` in the next checkpoint.
/// `VACUUM` ends with a complete checkpoint, and empties the caches.
fn lose_page(lab: &Lab, node: &Node, sql: &str, text: &str) {
    let order = lab.file(&format!("{}.lose", node.name), &format!("copy.sqlite {text}"));
    execute(node, sql);
    execute(node, "VACUUM");
    eventually("the write is lost", SETTLE_TIMEOUT, || {
        if fs::exists(&order).expect("a directory") { Err(node.log()) } else { Ok(()) }
    });
}

/// Checks the order on which recovery from a power loss relies: the checksum table is synced before
/// the WAL restarts, and is not written between a restart and the next sync of the WAL.
fn check_order_of_writes(trace: &str) {
    let (mut unsynced_tables, mut unsynced_wals) = (BTreeSet::new(), BTreeSet::new());
    let mut table_writes = 0;
    for line in trace.lines() {
        let [operation, offset, path] = line.splitn(3, ' ').collect::<Vec<_>>()[..] else {
            continue;
        };
        let (copy, suffix) = path.split_once("copy.sqlite").expect("a file of a copy");
        match (suffix, operation, offset) {
            ("-wal", "sync", _) => _ = unsynced_wals.remove(copy),
            ("-wal", _, "0") => assert!(!unsynced_tables.contains(copy), "{line}"),
            // The first frame.
            ("-wal", _, "32") => _ = unsynced_wals.insert(copy),
            ("-checksums", "sync", _) => _ = unsynced_tables.remove(copy),
            ("-checksums", "write", offset) if offset != "0" => {
                assert!(!unsynced_wals.contains(copy), "{line}");
                unsynced_tables.insert(copy);
                table_writes += 1;
            }
            _ => {}
        }
    }
    assert!(table_writes > 0);
}

#[test]
fn a_lost_write_is_never_served_or_copied_and_is_repaired() {
    let lab = Lab::loopback();
    let nodes = start(&lab);
    execute(
        &nodes[0],
        "CREATE TABLE IF NOT EXISTS account (id INTEGER PRIMARY KEY, balance, note)",
    );
    execute(&nodes[0], "CREATE TABLE IF NOT EXISTS report (id INTEGER PRIMARY KEY, balance)");
    execute(&nodes[0], "REPLACE INTO account VALUES (1, 'has-100', '')");
    execute(&nodes[0], "VACUUM");
    let select = "SELECT balance FROM account";
    // The follower first, and then the owner. A write is followed by a query for its result.
    let cases = [
        (false, None, select),
        (true, None, select),
        (
            true,
            Some("REPLACE INTO report SELECT 1, balance FROM account"),
            "SELECT balance FROM report",
        ),
        (true, Some("UPDATE account SET note = 'seen'"), select),
    ];
    for (number, (is_owner, write, query)) in (2..).zip(cases) {
        let owner = await_owner(&nodes);
        let node = nodes.iter().find(|node| (node.name == owner) == is_owner).expect("a node");
        let (balance, archived) = (format!("has-{number}00"), node.archived_copies());
        lose_page(&lab, node, &format!("UPDATE account SET balance = '{balance}'"), &balance);
        if let Some(sql) = write {
            execute(node, sql);
        }
        let consistency = if is_owner { "linearizable" } else { "local" };
        let body = json!({ "sql": query, "consistency": consistency });
        eventually("the copy is replaced", 2 * SETTLE_TIMEOUT, || {
            let response = node.post_ok("/db/demo/query", &body)?;
            assert!(response.to_string().contains(&balance), "{balance}: {response}");
            if node.archived_copies() == archived { Err(node.log()) } else { Ok(()) }
        });
        assert!(node.log().contains("not the version that was written last"), "{}", node.log());
        eventually("all copies agree", SETTLE_TIMEOUT, || {
            node.run(&["verify", "demo"]).check(0, &[])
        });
        await_rows(&nodes, "demo", query, &json!([[balance]]), SETTLE_TIMEOUT);
    }
    check_order_of_writes(&fs::read_to_string(lab.path("trace")).expect("a trace"));
}
