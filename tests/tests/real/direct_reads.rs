//! Short reads run on the thread of their client, and still see every acknowledged write. So do the
//! short statements of a transaction.

use std::thread;

use quorate_tests::{Lab, Node, SETTLE_TIMEOUT, eventually, with_database, with_database_on};
use serde_json::json;

use super::streams::Stream;

fn direct_reads(node: &Node) -> u64 {
    counter(node, "quorate_direct_reads_total ")
}

fn counter(node: &Node, prefix: &str) -> u64 {
    let (_, text) = node.get("/metrics").expect("the node serves metrics");
    let mut lines = text.as_str().expect("text").lines();
    let value = lines.find_map(|line| line.strip_prefix(prefix));
    value.and_then(|value| value.parse().ok()).expect("the metric is a number")
}

fn read(node: &Node, sql: &str) -> serde_json::Value {
    let response = node.post_ok("/db/demo/query", &json!({ "sql": sql }));
    response.expect("the query succeeds")["results"][0]["rows"][0][0].take()
}

#[test]
fn direct_reads_see_each_write_and_leave_long_queries_to_the_pool() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    thread::scope(|scope| {
        for writer in 0..4 {
            scope.spawn(move || {
                for number in 0..100 {
                    let insert =
                        format!("INSERT INTO t (writer, number) VALUES ({writer}, {number})");
                    node.execute("demo", &insert).expect("the row is inserted");
                    let latest = format!("SELECT max(number) FROM t WHERE writer = {writer}");
                    assert_eq!(read(node, &latest), number);
                }
            });
        }
    });
    let before = direct_reads(node);
    assert_eq!(
        read(node, "SELECT count(*) FROM t, t AS u WHERE t.number + u.number >= 0"),
        160_000
    );
    assert_eq!(direct_reads(node), before, "a long query moves to the pool");
    if supports_cached_reads(node) {
        eventually("a short read runs directly", SETTLE_TIMEOUT, || {
            assert_eq!(read(node, "SELECT count(*) FROM t"), 400);
            if direct_reads(node) > before { Ok(()) } else { Err("none has".to_owned()) }
        });
    }
}

#[test]
fn statements_of_a_transaction_take_effect_once_on_whichever_thread_they_run() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(1);
    // While the node's threads wait for a core, every step is rightly handed over.
    nodes[0].launcher = ["nice", "-n", "-19"].map(String::from).into();
    let nodes = with_database_on(&lab, nodes);
    let (node, token) = (&nodes[0], nodes[0].admin_token());
    node.execute("demo", "INSERT INTO t (writer, number) VALUES (1, 0), (2, 0)").expect("two rows");
    // It has changed the first row when its time is up.
    let slow = "UPDATE t SET number = number + (WITH RECURSIVE s(i) AS (VALUES(1) UNION ALL \
                SELECT i + 1 FROM s WHERE i < (writer - 1) * 100000) SELECT min(i) FROM s)";
    let mut expected = 0;
    for begin in ["BEGIN", "BEGIN IMMEDIATE", "BEGIN CONCURRENT"] {
        eventually("a transaction runs directly", SETTLE_TIMEOUT, || {
            let counters = || {
                ["calls", "steps"].map(|it| counter(node, &format!("quorate_direct_{it}_total ")))
            };
            let before = counters();
            let mut stream = Stream::at(&lab, node, &token);
            let short = "UPDATE t SET number = number + 1";
            for sql in [begin, short, slow, short, short, short, "COMMIT"] {
                stream.run(sql).expect("the statement succeeds");
            }
            expected += 10;
            assert_eq!(read(node, "SELECT sum(number) FROM t"), expected, "{begin}");
            let (calls, steps) = (counters()[0] - before[0], counters()[1] - before[1]);
            if calls >= 4 && steps >= 2 || !supports_cached_reads(node) {
                Ok(())
            } else {
                Err(format!("{calls} calls, {steps} without the node"))
            }
        });
    }
}

/// Whether the node's file system supports `RWF_NOWAIT`. Overlays, for example, do not.
fn supports_cached_reads(node: &Node) -> bool {
    use rustix::io::{Errno, ReadWriteFlags, preadv2};
    let file = std::fs::File::open(node.data.join("admin.token")).expect("the file exists");
    let read = preadv2(file, &mut [std::io::IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT);
    matches!(read, Ok(_) | Err(Errno::AGAIN))
}
