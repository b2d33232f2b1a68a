//! Delta sync: a node that was down catches up from the owner's on-disk log.

use std::time::{Duration, Instant};

use quorate_tests::{
    Lab, Node, SETTLE_TIMEOUT, await_big_rows, await_listed_online, eventually, files_under,
    insert_big_rows, resident_kb, with_big_rows,
};

/// Waits until writes succeed again, because the killed node may have been the owner.
fn await_writable(node: &Node) {
    let no_op = "DELETE FROM big WHERE id < 0";
    eventually("writes are accepted", SETTLE_TIMEOUT, || node.execute("demo", no_op));
}

fn log_mib(node: &Node) -> u64 {
    let files = files_under(&node.data.join("log"));
    files.iter().filter_map(|path| path.metadata().ok()).map(|m| m.len()).sum::<u64>() >> 20
}

fn with_rows(lab: &Lab, rows: i64) -> Vec<Node> {
    let nodes = with_big_rows(lab, rows);
    await_big_rows(&nodes, rows, Duration::from_secs(60));
    await_listed_online(&nodes[0], 3, Duration::from_secs(30));
    nodes
}

/// Kills the third node, writes `rows` rows and restarts the node. Returns the time it takes to
/// catch up.
fn miss_writes_and_catch_up(nodes: &mut [Node], from: i64, rows: i64) -> Duration {
    let before = nodes[2].copy_dirs();
    nodes[2].kill();
    await_writable(&nodes[0]);
    insert_big_rows(&nodes[0], from, rows);
    let started = Instant::now();
    nodes[2].start();
    await_big_rows(&nodes[2..], from + rows, Duration::from_secs(120));
    let took = started.elapsed();
    assert_eq!(nodes[2].copy_dirs(), before, "the copy must not be replaced");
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
    insert_big_rows(&nodes[0], 11_000, 6000);
    nodes[..2].iter_mut().for_each(Node::kill);
    nodes.iter_mut().for_each(Node::start);
    await_big_rows(&nodes, 17_000, Duration::from_secs(60));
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
        insert_big_rows(&nodes[0], rows, 100_000);
        rows += 100_000;
        print_usage(&nodes, &format!("{} MB written", part * 200));
    }
    let took = miss_writes_and_catch_up(&mut nodes, rows, 20_000);
    let rate = 20_000.0 / took.as_secs_f64();
    println!("delta sync of 20,000 rows of 2 kB: {} ms, {rate:.0} rows/s", took.as_millis());
    print_usage(&nodes, "after the delta sync");
}
