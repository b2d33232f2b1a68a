//! Delta sync: a node that was down catches up from the owner's on-disk log.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_tests::{Lab, Node, eventually, resident_kb};
use serde_json::{Value, json};

use crate::databases::{data_dir, post, with_database};

/// Inserts `count` rows of 2 kB, 400 per transaction.
fn fill(node: &Node, from: i64, count: i64) {
    let rows: Vec<Value> = (from..from + count)
        .map(|id| json!({ "sql": "INSERT INTO big VALUES (?, hex(randomblob(1000)))", "args": [id] }))
        .collect();
    for chunk in rows.chunks(400) {
        let response = post(node, "/db/demo/execute", &json!({ "statements": chunk }));
        assert_eq!(response.as_ref().map(|a| a.0), Ok(200), "{response:?}");
    }
}

/// Waits until writes succeed again, because the killed node may have been the owner.
fn await_writable(node: &Node) {
    let no_op = json!({ "sql": "DELETE FROM big WHERE id < 0" });
    eventually("writes are accepted", Duration::from_secs(30), || {
        match post(node, "/db/demo/execute", &no_op)? {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
}

fn count(node: &Node) -> Result<i64, String> {
    let sql = json!({ "sql": "SELECT count(*), coalesce(sum(length(v)), 0) FROM big" });
    let (code, body) = post(node, "/db/demo/query", &sql)?;
    let row = &body["results"][0]["rows"][0];
    match (code, row[0].as_i64(), row[1].as_i64()) {
        (200, Some(rows), Some(bytes)) if bytes == rows * 2000 => Ok(rows),
        _ => Err(body.to_string()),
    }
}

fn await_row_count(node: &Node, rows: i64, limit: Duration) {
    eventually(&format!("{} has all rows", node.name), limit, || match count(node)? {
        actual if actual == rows => Ok(()),
        actual => Err(format!("{actual} of {rows} rows")),
    });
}

fn collect_files(dir: PathBuf, found: &mut Vec<PathBuf>) {
    for entry in std::fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.path() {
            path if path.is_dir() => collect_files(path, found),
            path => found.push(path),
        }
    }
}

fn log_mib(node: &Node) -> u64 {
    let mut found = Vec::new();
    collect_files(node.data.join("log"), &mut found);
    found.iter().filter_map(|path| path.metadata().ok()).map(|m| m.len()).sum::<u64>() >> 20
}

/// The generation directories of the copies in a node's data directory.
fn generations(node: &Node) -> Vec<PathBuf> {
    let mut found = Vec::new();
    collect_files(node.data.join("shards"), &mut found);
    let mut dirs: Vec<PathBuf> =
        found.iter().filter_map(|path| path.parent().map(PathBuf::from)).collect();
    dirs.sort();
    dirs.dedup();
    dirs
}

fn with_rows(lab: &Lab, rows: i64) -> Vec<Node> {
    let nodes = with_database(lab, 3);
    let table = json!({ "sql": "CREATE TABLE big (id INTEGER PRIMARY KEY, v TEXT)" });
    assert_eq!(post(&nodes[0], "/db/demo/execute", &table).map(|a| a.0), Ok(200));
    fill(&nodes[0], 0, rows);
    for node in &nodes {
        await_row_count(node, rows, Duration::from_secs(60));
    }
    eventually("all copies are online", Duration::from_secs(30), || {
        let (_, list) = lab.run(1, &["db", "list", "--data", &data_dir(&nodes[0])]);
        if list.matches("ONLINE").count() == 3 { Ok(()) } else { Err(list) }
    });
    nodes
}

/// Kills the third node, writes `rows` rows and restarts the node. Returns the time it takes to
/// catch up.
fn miss_writes_and_catch_up(nodes: &mut [Node], from: i64, rows: i64) -> Duration {
    let before = generations(&nodes[2]);
    nodes[2].kill();
    await_writable(&nodes[0]);
    fill(&nodes[0], from, rows);
    let started = Instant::now();
    nodes[2].start();
    await_row_count(&nodes[2], from + rows, Duration::from_secs(120));
    let took = started.elapsed();
    assert_eq!(generations(&nodes[2]), before, "the copy must not be replaced");
    took
}

fn print_usage(nodes: &[Node], when: &str) {
    for node in nodes {
        let (resident, log) = (resident_kb(node.id()) / 1024, log_mib(node));
        println!("{when}: {} has {resident} MiB resident and {log} MiB of logs", node.name);
    }
}

#[test]
fn node_catches_up_from_the_disk_log_beyond_the_in_memory_tail() {
    let lab = Lab::loopback();
    let mut nodes = with_rows(&lab, 1000);
    print_usage(&nodes, "before");
    // Only about 8 MB of the log stay in memory.
    let took = miss_writes_and_catch_up(&mut nodes, 1000, 10_000);
    println!("20 MB delta sync took {} ms, including node startup", took.as_millis());
    print_usage(&nodes, "after");
    // After a restart of all nodes, the entries come from disk only.
    nodes[2].kill();
    await_writable(&nodes[0]);
    fill(&nodes[0], 11_000, 6000);
    nodes[..2].iter_mut().for_each(Node::kill);
    nodes.iter_mut().for_each(Node::start);
    for node in &nodes {
        await_row_count(node, 17_000, Duration::from_secs(60));
    }
    for node in &nodes {
        let archive = node.data.join("backup/databases");
        assert!(!archive.exists(), "{}: a copy was replaced", node.name);
    }
}

#[test]
#[ignore = "benchmark: takes minutes and 4 GB of disk"]
fn bench_memory_after_a_gigabyte_and_delta_sync_rate() {
    let lab = Lab::loopback();
    let mut nodes = with_rows(&lab, 400);
    let mut rows = 400;
    for part in 1..=5 {
        fill(&nodes[0], rows, 100_000);
        rows += 100_000;
        print_usage(&nodes, &format!("{} MB written", part * 200));
    }
    let took = miss_writes_and_catch_up(&mut nodes, rows, 20_000);
    let rate = 20_000.0 / took.as_secs_f64();
    println!("delta sync of 20,000 rows of 2 kB: {} ms, {rate:.0} rows/s", took.as_millis());
    print_usage(&nodes, "after the delta sync");
}
