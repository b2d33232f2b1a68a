//! Readers neither block other reads nor let the WAL grow beyond its limit.

use std::thread;
use std::time::{Duration, Instant};

use quorate_tests::{
    Lab, Node, SETTLE_TIMEOUT, SmallDisk, await_copies_online, await_rows, await_verified,
    eventually, files_under, under_load, with_database,
};
use serde_json::json;

use super::streams::Stream;

const ENDLESS: &str = "WITH RECURSIVE n(i) AS (VALUES (4711) UNION ALL SELECT i + 1 FROM n) \
                       SELECT count(*) FROM n, t";
const COUNT: &str = "SELECT count(*) FROM t";
const ENDED: &str = "ended a reader that pinned the WAL";
pub(super) const MIB: u64 = 1 << 20;

/// Starts nodes whose table `t` has 250 rows of one page each. A write changes few bytes of a page,
/// so that the WAL grows much faster than the log.
fn start(lab: &Lab, count: usize) -> Vec<Node> {
    let nodes = with_database(lab, count);
    nodes[0]
        .execute("demo", &insert_pages("t (writer, number)", 250))
        .expect("the rows are inserted");
    await_rows(&nodes, "demo", COUNT, &json!([[250]]), SETTLE_TIMEOUT);
    nodes
}

pub(super) fn insert_pages(table: &str, count: u32) -> String {
    format!(
        "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < {count}) \
         INSERT INTO {table} SELECT zeroblob(3900), 2 FROM n"
    )
}

pub(super) fn wal_bytes(node: &Node) -> u64 {
    let files = files_under(&node.data.join("shards"));
    let wals = files.iter().filter(|file| file.ends_with("copy.sqlite-wal"));
    wals.map(|wal| wal.metadata().map_or(0, |wal| wal.len())).sum()
}

/// Adds 1 MiB to each WAL `count` times, and checks that none exceeds `limit` MiB.
#[track_caller]
pub(super) fn rewrite(nodes: &[Node], count: u64, limit: u64) {
    for _ in 0..count {
        let update = || nodes[0].execute("demo", "UPDATE t SET number = number + 1");
        eventually("the rows are rewritten", SETTLE_TIMEOUT, update);
        for node in nodes {
            let mib = wal_bytes(node) / MIB;
            assert!(mib <= limit, "the WAL of {} has {mib} MiB", node.name);
        }
    }
}

fn snapshot<'a>(lab: &'a Lab, node: &Node, token: &'a str) -> Stream<'a> {
    let mut stream = Stream::at(lab, node, token);
    stream.run("BEGIN READONLY").expect("a transaction");
    assert_eq!(stream.run(COUNT).as_deref(), Ok("250"));
    stream
}

#[track_caller]
fn assert_ended(result: Result<String, String>, code: &str) {
    let error = result.expect_err("the reader is ended");
    assert!(error.starts_with(code) && error.contains("write-ahead log"), "{error}");
}

#[test]
fn idle_snapshots_are_ended_at_the_owner_and_at_a_follower() {
    let lab = Lab::loopback();
    let nodes = start(&lab, 2);
    let tokens: Vec<String> = nodes.iter().map(Node::admin_token).collect();
    let streams = [0, 1].map(|index| snapshot(&lab, &nodes[index], &tokens[index]));
    rewrite(&nodes, 250, 260);
    for (node, mut stream) in nodes.iter().zip(streams) {
        // A follower that applies several entries at once writes their pages only once.
        eventually("the snapshot is ended", 4 * SETTLE_TIMEOUT, || {
            rewrite(&nodes, 20, 260);
            let log = node.log();
            if log.contains(ENDED) { Ok(()) } else { Err(log) }
        });
        assert_ended(stream.run(COUNT), "TRANSACTION_LOST");
        stream.run("ROLLBACK").unwrap();
        assert_eq!(stream.run(COUNT).unwrap(), "250");
    }
    await_verified(&nodes[0], "demo");
}

#[test]
fn endless_queries_block_no_reads_and_do_not_fill_a_small_disk() {
    let lab = Lab::loopback();
    let _disk = SmallDisk::mount(&lab.node(1).data, 64);
    let nodes = start(&lab, 1);
    let (node, token) = (&nodes[0], &nodes[0].admin_token());
    let mut busy = snapshot(&lab, node, token);
    thread::scope(|scope| {
        let in_snapshot = scope.spawn(move || busy.run(ENDLESS));
        let run = || Stream::at(&lab, node, token).run(ENDLESS);
        // More than normally run at once.
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let plain: Vec<_> = (0..cores.max(4)).map(|_| scope.spawn(run)).collect();
        let read = |_, running: quorate_tests::Running<'_>| {
            while running() {
                assert_eq!(node.query("demo", "SELECT id FROM t WHERE id = 1").unwrap().len(), 1);
                thread::sleep(Duration::from_millis(20));
            }
        };
        under_load(1, read, || {
            eventually("the queries are ended", 2 * SETTLE_TIMEOUT, || {
                rewrite(&nodes, 10, 17);
                let ended = in_snapshot.is_finished() && plain.iter().all(|it| it.is_finished());
                if ended { Ok(()) } else { Err(node.log()) }
            });
        });
        assert_ended(in_snapshot.join().unwrap(), "TRANSACTION_LOST");
        plain.into_iter().for_each(|it| assert_ended(it.join().unwrap(), "TRANSACTION_TIMEOUT"));
    });
    let log = node.log();
    let line = log.lines().find(|line| line.contains(ENDED) && line.contains("RECURSIVE"));
    assert!(line.is_some_and(|line| line.contains("demo") && line.contains("VALUES (?)")), "{log}");
}

#[test]
fn overlapping_short_snapshots_neither_fail_nor_keep_the_wal_growing() {
    let lab = Lab::loopback();
    let _disk = SmallDisk::mount(&lab.node(1).data, 64);
    let nodes = start(&lab, 1);
    let token = &nodes[0].admin_token();
    let read = |number: usize, running: quorate_tests::Running<'_>| {
        while running() {
            let began = std::time::Instant::now();
            let mut stream = snapshot(&lab, &nodes[0], token);
            thread::sleep(Duration::from_millis(200 + 37 * number as u64));
            let result = stream.run(COUNT);
            // On a busy machine, any reader can become a long one.
            assert!(result.is_ok() || began.elapsed() >= Duration::from_secs(2), "{result:?}");
            stream.run("ROLLBACK").unwrap();
        }
    };
    under_load(6, read, || rewrite(&nodes, 100, 17));
}

#[test]
fn transaction_that_exceeds_the_limit_by_itself_ends_no_reader() {
    let lab = Lab::loopback();
    let _disk = SmallDisk::mount(&lab.node(1).data, 256);
    let nodes = start(&lab, 1);
    let (node, token) = (&nodes[0], &nodes[0].admin_token());
    node.execute("demo", "CREATE TABLE big (a, b)").unwrap();
    for _ in 0..25 {
        node.execute("demo", &insert_pages("big", 500)).unwrap();
    }
    // What the inserts leave in the WAL depends on the speed of checkpoints. The rollback of a
    // transaction that has enlarged the WAL truncates it. Part of a transaction stays in the page cache,
    // so this one is twice as large as all the inserts.
    eventually("the WAL is empty", SETTLE_TIMEOUT, || {
        let mut writer = Stream::at(&lab, node, token);
        for sql in
            ["BEGIN", "UPDATE big SET b = 4", "INSERT INTO big SELECT * FROM big", "ROLLBACK"]
        {
            writer.run(sql)?;
        }
        node.execute("demo", "UPDATE t SET number = 0")?;
        let mib = wal_bytes(node) / MIB;
        if mib <= 2 { Ok(()) } else { Err(format!("{mib} MiB")) }
    });
    let mut stream = snapshot(&lab, node, token);
    // About 140 MiB are free, so the limit is 35 MiB.
    node.execute("demo", "UPDATE big SET b = 3").unwrap();
    rewrite(&nodes, 3, 70);
    assert_eq!(stream.run("SELECT sum(b) FROM big").unwrap(), "25000");
    rewrite(&nodes, 70, 110);
    assert_ended(stream.run(COUNT), "TRANSACTION_LOST");
}

#[test]
fn default_reads_are_fresh_while_the_followers_build_an_index() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    // The followers begin only when the owner has finished. Give each about two seconds of work.
    let costly = "length(replace(hex(zeroblob(size)), '0', 'ab'))";
    let sample = format!("SELECT {costly} FROM (SELECT 2000000 AS size)");
    let began = Instant::now();
    eventually("one value is computed", SETTLE_TIMEOUT, || nodes[0].query("demo", &sample));
    let rows = (2_000_000 / began.elapsed().as_micros()).clamp(1, 100);
    let fill = format!(
        "CREATE TABLE IF NOT EXISTS slow AS WITH RECURSIVE n(i) AS \
         (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) SELECT 2000000 AS size FROM n"
    );
    let index = format!("CREATE INDEX IF NOT EXISTS costly ON slow ({costly})");
    await_copies_online(&nodes);
    for sql in [fill, index] {
        eventually("the index is created", 2 * SETTLE_TIMEOUT, || nodes[0].execute("demo", &sql));
    }
    nodes[0].execute("demo", "INSERT INTO t (id) VALUES (1)").expect("the row is inserted");
    thread::scope(|scope| {
        for node in &nodes {
            scope.spawn(move || {
                let response = node.post_ok("/db/demo/query", &json!({ "sql": COUNT }));
                let rows = response.expect("the read succeeds")["results"][0]["rows"].take();
                assert_eq!(rows, json!([[1]]), "at {}", node.name);
            });
        }
    });
}
