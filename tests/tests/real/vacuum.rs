//! `VACUUM` on real nodes.

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, SmallDisk, await_verified, eventually,
    files_under, with_database,
};
use serde_json::json;

const SMALL: u64 = 100_000;

/// Creates the table `big` with 10 MB of rows.
fn fill(node: &Node) {
    node.sql("demo", "CREATE TABLE big (body TEXT)").assert(0, &[]);
    let insert = "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT 2000)
        INSERT INTO big SELECT hex(zeroblob(500)) FROM n";
    for _ in 0..5 {
        node.sql("demo", insert).assert(0, &[]);
    }
}

/// Waits until the node's copy, with its WAL and any scratch files, is smaller than `limit`.
fn await_shrunk(node: &Node, limit: u64) {
    eventually("the copy has shrunk", SETTLE_TIMEOUT, || {
        let files = node.copy_dirs().into_iter().flat_map(quorate_tests::list_dir);
        let files = files.filter(|file| !file.ends_with("copy.sqlite-shm"));
        let bytes: u64 = files.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
        if (1..limit).contains(&bytes) { Ok(()) } else { Err(format!("{}: {bytes}", node.name)) }
    });
}

#[test]
fn vacuum_shrinks_every_copy_and_the_backup() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    fill(&nodes[0]);
    nodes[0].sql("demo", "DELETE FROM big WHERE rowid % 1000 <> 0").assert(0, &[]);
    nodes[2].kill();
    eventually("VACUUM succeeds", SETTLE_TIMEOUT, || nodes[1].sql("demo", "VACUUM").check(0, &[]));
    nodes[2].start();
    for node in &nodes {
        await_shrunk(node, SMALL);
    }
    let backup = lab.path_string("backup.sqlite");
    nodes[1].run_ok(&["backup", "demo/main", &backup]);
    assert!(std::fs::metadata(&backup).expect("the backup exists").len() < SMALL);
    await_verified(&nodes[0], "demo");
    assert_eq!(nodes[0].query("demo", "SELECT sum(rowid) FROM big"), Ok(vec![json!([55_000])]));

    let statements = ["PRAGMA foreign_keys = OFF", "VACUUM", "PRAGMA auto_vacuum = 2", "VACUUM"];
    let statements = statements.into_iter().chain(["PRAGMA auto_vacuum", "BEGIN", "VACUUM"]);
    let execute = |sql| json!({ "type": "execute", "stmt": { "sql": sql } });
    let requests: Vec<_> = statements.map(execute).chain([json!({ "type": "close" })]).collect();
    let response = nodes[1].post_ok("/db/demo/v2/pipeline", &json!({ "requests": requests }));
    let results = &response.expect("a response")["results"];
    assert!((0..6).all(|index| results[index]["type"] == "ok"), "{results}");
    assert_eq!(results[4]["response"]["result"]["rows"][0][0]["value"], "2", "{results}");
    assert!(
        results[6].to_string().contains("cannot VACUUM from within a transaction"),
        "{results}"
    );
}

#[test]
fn vacuum_without_disk_space_fails_on_the_owner_and_waits_on_a_follower() {
    let lab = Lab::loopback();
    let disks = [1, 2].map(|number| SmallDisk::mount(&lab.node(number).data, 96));
    let mut nodes = with_database(&lab, 2);
    fill(&nodes[0]);
    nodes[0].sql("demo", "DELETE FROM big WHERE rowid <= 2000").assert(0, &[]);
    await_verified(&nodes[0], "demo");
    let (_, database) = nodes[0].get("/db/demo").expect("a response");
    let owner = usize::from(database["shards"]["main"]["owner"] == "n2");
    let follower = 1 - owner;
    // VACUUM needs 16 MB, and 6 MB are reserved for the logs.
    // The nodes react by reclaiming their logs and WALs, until only the database is left.
    for (disk, node) in disks.iter().zip(&nodes) {
        eventually("the node has reclaimed what it can", SETTLE_TIMEOUT, || {
            disk.fill_except(18 << 20);
            let files = ["log", "shards"].iter().flat_map(|dir| files_under(&node.data.join(dir)));
            let others = files.filter(|file| !file.ends_with("copy.sqlite"));
            let bytes: u64 = others.filter_map(|file| Some(file.metadata().ok()?.len())).sum();
            // A removed file takes space until it is closed, which precedes this message.
            let is_settled = bytes < 3 << 20 && node.log().contains("short of space");
            if is_settled { Ok(()) } else { Err(format!("{bytes} bytes")) }
        });
        disk.fill_except(18 << 20);
    }
    nodes[owner].sql("demo", "VACUUM").assert(1, &["not enough disk space for VACUUM"]);
    disks[owner].free();
    // The shard may first have to move to the server that has room again.
    let vacuum = || nodes[owner].sql("demo", "VACUUM").check(0, &[]);
    eventually("VACUUM succeeds", SETTLE_TIMEOUT, vacuum);
    nodes[follower].await_log("vacuum postponed", SETTLE_TIMEOUT);
    nodes[owner].sql("demo", "INSERT INTO big VALUES ('later')").assert(0, &[]);
    await_verified(&nodes[owner], "demo");
    assert!(nodes.iter_mut().all(Node::is_running));
    nodes[follower].kill();
    disks[follower].free();
    nodes[follower].start();
    await_shrunk(&nodes[follower], 9_500_000);
    await_verified(&nodes[owner], "demo");
}
