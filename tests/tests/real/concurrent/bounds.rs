//! Many or large concurrent transactions take bounded memory and WAL.

use quorate_tests::{Lab, Node, SmallDisk, peak_resident_kb, with_database_on};
use serde_json::json;

use super::{COMMITS, await_total};
use crate::long_reads::{MIB, insert_pages, rewrite, wal_bytes};
use crate::streams::Stream;

/// Starts a node that would let an idle transaction block writers until their requests fail.
fn start(lab: &Lab) -> Vec<Node> {
    with_database_on(lab, lab.nodes_with(1, ["--idle-lock-timeout=600"]))
}

fn peak_mib(node: &Node) -> u64 {
    peak_resident_kb(node.id()) / 1024
}

#[test]
fn thousand_idle_transactions_block_no_writer_and_stay_within_memory_and_wal() {
    let lab = Lab::loopback();
    // The WAL may take a quarter of the disk.
    let _disk = SmallDisk::mount(&lab.node(1).data, 200);
    let nodes = start(&lab);
    let (node, token) = (&nodes[0], nodes[0].admin_token());
    node.execute("demo", "CREATE TABLE own (id INTEGER PRIMARY KEY, content BLOB)").unwrap();
    node.execute("demo", &insert_pages("t (writer, number)", 250)).unwrap();
    let before = peak_mib(node);
    // Together they hold 300 MB of changes.
    let begin = |id| {
        let mut stream = Stream::at(&lab, node, &token);
        stream.run("BEGIN CONCURRENT").unwrap();
        let insert = format!("INSERT INTO own VALUES ({id}, zeroblob(300000)) RETURNING id");
        let id = stream.run(&insert).unwrap();
        (stream, id)
    };
    let mut open: Vec<_> = (0..1000).map(begin).collect();
    rewrite(&nodes, 90, 55);
    let (growth, wal) = (peak_mib(node) - before, wal_bytes(node) / MIB);
    println!("memory grew by {growth} MiB; the WAL has {wal} MiB");
    // 128 workspaces stay open, with up to 1 MiB of pages each and a connection.
    assert!(growth < 220, "memory grew by {growth} MiB");

    for (number, (stream, id)) in open.iter_mut().enumerate().rev() {
        let length = stream.run(&format!("SELECT length(content) FROM own WHERE id = {id}"));
        assert_eq!(length.as_deref(), Ok("300000"), "transaction {number}");
        stream.run(if number % 20 == 0 { "COMMIT" } else { "ROLLBACK" }).unwrap();
    }
    let committed: Vec<&str> = open.iter().step_by(20).map(|(_, id)| id.as_str()).collect();
    let stored = Stream::at(&lab, node, &token).run("SELECT id FROM own");
    assert_eq!(stored, Ok(committed.join(" ")));
    await_total(&nodes, COMMITS, 50);
}

/// `QUORATE_TRANSACTION_MB` sets its size.
#[test]
fn large_transaction_takes_the_lock_or_conflicts_and_is_never_half_applied() {
    let size = std::env::var("QUORATE_TRANSACTION_MB");
    let megabytes: u64 = size.map_or(200, |size| size.parse().expect("a size"));
    let lab = Lab::loopback();
    let nodes = start(&lab);
    let (node, token) = (&nodes[0], nodes[0].admin_token());
    node.execute("demo", "CREATE TABLE other (n)").unwrap();
    let insert = |rows: u64| {
        format!(
            "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
             INSERT INTO t SELECT NULL, 0, zeroblob(10000) FROM n"
        )
    };
    let committed = || node.query("demo", "SELECT count(*) FROM t").unwrap();
    let before = peak_mib(node);
    let mut stream = Stream::at(&lab, node, &token);
    let begin = |stream: &mut Stream<'_>| {
        for sql in ["BEGIN CONCURRENT", "SELECT count(*) FROM other WHERE n = 1", &insert(10)] {
            stream.run(sql).unwrap();
        }
    };

    begin(&mut stream);
    node.execute("demo", "INSERT INTO other VALUES (1)").unwrap();
    stream.assert_fails(&insert(100 * megabytes), "SQLITE_BUSY_SNAPSHOT");
    stream.run("ROLLBACK").unwrap();
    assert_eq!(committed(), [json!([0])]);

    begin(&mut stream);
    node.execute("demo", "INSERT INTO other VALUES (2)").unwrap();
    stream.run(&insert(100 * megabytes)).unwrap();
    assert_eq!(committed(), [json!([0])]);
    let wal = wal_bytes(node) / MIB;
    stream.run("COMMIT").unwrap();
    assert_eq!(stream.run("SELECT count(*) FROM t"), Ok((100 * megabytes + 10).to_string()));
    await_total(&nodes, "quorate_transaction_escalations_total", 2);
    let peak = peak_mib(node);
    println!("memory grew from {before} to {peak} MiB; the WAL had {wal} MiB");
    assert!(peak - before < 150 && wal < megabytes * 5 / 4, "{before} to {peak} MiB, {wal} MiB");
}
