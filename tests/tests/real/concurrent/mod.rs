//! Concurrent transactions through each kind of client. The transcript `concurrent.txt` has the
//! interleavings that must conflict, and those that must not.

mod bounds;
mod ids;
mod serial;
mod turns;
mod whole;

use std::thread;

use quorate_tests::{
    CheckOutput as _, Lab, Node, Piped, Proxy, SETTLE_TIMEOUT, await_rows, connect, eventually,
    url, with_database, with_database_on, with_user,
};
use serde_json::json;

use super::proxy::{owner, seed_url};
use super::streams::Stream;

pub(super) const COMMITS: &str = "quorate_concurrent_commits_total";

/// Starts a node on which no wait for another transaction is cut short, however busy the machine is.
fn patient_node(lab: &Lab) -> Vec<Node> {
    with_database_on(lab, lab.nodes_with(1, ["--idle-lock-timeout=300", "--request-timeout=120"]))
}

/// Runs `work` on four copies of `stream` at once, each with its number.
fn side_by_side(stream: &Stream<'_>, work: impl Fn(usize, &mut Stream<'_>) + Sync) {
    thread::scope(|scope| {
        for client in 0..4 {
            let work = &work;
            scope.spawn(move || work(client, &mut stream.clone()));
        }
    });
}

/// The sum of all samples of the metric `name` at `nodes`. A node that is down adds nothing.
fn total(nodes: &[Node], name: &str) -> u64 {
    let at = |node: &Node| {
        let (_, text) = node.get("/metrics").ok()?;
        let samples = text.as_str()?.lines().filter(|line| line.starts_with(name));
        samples.map(|line| line.rsplit(' ').next()?.parse::<u64>().ok()).sum::<Option<u64>>()
    };
    nodes.iter().filter_map(at).sum()
}

/// Waits until the [`total`] of a metric is at least `count`.
#[track_caller]
pub(super) fn await_total(nodes: &[Node], name: &str, count: u64) {
    eventually(&format!("{name} reaches {count}"), 2 * SETTLE_TIMEOUT, || {
        let total = total(nodes, name);
        if total >= count { Ok(()) } else { Err(total.to_string()) }
    });
}

#[test]
fn native_client_commits_overlapping_transactions_and_recognizes_a_conflict() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 1);
    lab.run_async(1, async || {
        let client = connect(&url(&nodes, &format!("token={token}"))).await;
        let mut open = Vec::new();
        for writer in 0..3 {
            let mut transaction = client.begin_concurrent().await.unwrap();
            transaction.execute("INSERT INTO t VALUES (?1 + 1, ?1, 0)", (writer,)).await.unwrap();
            open.push(transaction);
        }
        let mut reader = open.remove(0);
        let count = reader.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await.unwrap();
        assert_eq!(count, (1,));
        for transaction in open.into_iter().rev() {
            transaction.commit().await.unwrap();
        }
        let error = reader.commit().await.unwrap_err();
        assert!(error.is_conflict() && error.to_string().contains("SELECT count(*)"), "{error}");
        let error = client.execute("INSERT INTO t VALUES (2, 0, 0)", ()).await.unwrap_err();
        assert!(!error.is_conflict(), "{error}");
    });
    await_rows(
        &nodes,
        "demo",
        "SELECT id, writer FROM t",
        &json!([[2, 1], [3, 2]]),
        SETTLE_TIMEOUT,
    );
    await_total(&nodes, COMMITS, 2);
    await_total(&nodes, "quorate_transaction_conflicts_total", 1);
}

#[test]
fn shells_run_side_by_side_and_report_a_conflict() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let [mut first, mut second] = [1, 2].map(|writer| {
        let mut shell = Piped::start(nodes[0].command(&["shell", "demo"]));
        shell.send("BEGIN CONCURRENT;");
        shell.send(&format!("INSERT INTO t VALUES ({writer}, {writer}, 0);"));
        shell.send_and_await("SELECT 'rows: ' || count(*) FROM t;", |it| it.contains("rows: 1"));
        shell
    });
    second.send("COMMIT;");
    second.finish().assert(0, &[]);
    first.send("COMMIT;");
    first.finish().assert(1, &["another transaction has changed", "count(*)"]);
    await_rows(&nodes, "demo", "SELECT id, writer FROM t", &json!([[2, 2]]), SETTLE_TIMEOUT);
}

#[test]
fn proxy_keeps_random_values_times_and_ids_when_the_owner_is_killed() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    let flags = ["--url", &seed_url(&nodes, ""), "--request-timeout=60"];
    let proxy = Proxy::start(&lab, "proxy", &flags);
    let mut other = Stream::to(&lab, &proxy.address, &token);
    other.run("CREATE TABLE u (id INTEGER PRIMARY KEY, a, b)").unwrap();
    let modes = [("CONCURRENT", "t"), ("IMMEDIATE", "u")];
    let [mut concurrent, mut locked] = modes.map(|(mode, table)| {
        let values = "NULL, random(), datetime('now', 'subsec')";
        let insert = format!("INSERT INTO {table} VALUES ({values}) RETURNING *");
        let mut stream = Stream::to(&lab, &proxy.address, &token);
        stream.run(&format!("BEGIN {mode}")).unwrap();
        let row = stream.run(&insert).unwrap();
        (stream, row)
    });
    owner(&mut nodes).kill();
    locked.0.run("COMMIT").unwrap();
    concurrent.0.run("COMMIT").unwrap();
    let stored = concurrent.0.run("SELECT * FROM t UNION ALL SELECT * FROM u").unwrap();
    assert_eq!(stored, format!("{} {}", concurrent.1, locked.1));
}
