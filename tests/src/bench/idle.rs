//! `bench idle`: the cost of creating and keeping many databases in a three-node cluster.

use std::time::{Duration, Instant};
use std::{fs, thread};

use quorate_tests::{Lab, Node, ResourceUsage, eventually, measure, resident_kb};
use serde_json::{Value, json};

use crate::cluster::Quorate;
use crate::overload::{WORKLOADS, run_statement};
use crate::report::{self, ms};

/// The creation time is reported for this many of the last databases.
const TIMED: usize = 50;
/// How long the nodes are left alone before they are observed, so that they close idle files.
pub(crate) const SETTLE: Duration = Duration::from_secs(75);
const OBSERVE: Duration = Duration::from_secs(30);
const CLIENTS: u32 = 16;
const ROUNDS: usize = 9;
const ROUND_SECONDS: u64 = 2;
const TIMEOUT: Duration = Duration::from_secs(300);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Number of databases, each with one table
    #[arg(long, default_value_t = 1000)]
    databases: usize,
}

pub(crate) fn run(lab: &Lab, options: &Options) {
    let mut cluster = Quorate::start(lab);
    let nodes = &cluster.nodes;
    let pids: Vec<u32> = nodes.iter().map(Node::id).collect();
    let (mut creation_ms, mut cpu_ms) = (Vec::new(), Vec::new());
    for numbers in Vec::from_iter(1..options.databases).chunks(options.databases.div_ceil(10)) {
        let before = ResourceUsage::now(&pids);
        creation_ms.extend(numbers.iter().map(|number| create(&nodes[0], *number, &json!({}))));
        let cpu_us: u64 = ResourceUsage::now(&pids).since(&before).cpu_us.iter().sum();
        cpu_ms.push(cpu_us as f64 / 1000.0 / numbers.len() as f64);
    }

    thread::sleep(SETTLE);
    let cpu_percent = cpu_percent(&pids, OBSERVE);

    report::header();
    let (first, last) = (creation_ms.iter().take(TIMED), creation_ms.iter().rev().take(TIMED));
    report::row(&format!("create a database and a table, first {TIMED}"), first.copied(), "ms", "");
    report::row(
        &format!("create a database and a table, last {TIMED}"),
        last.copied(),
        "ms",
        "< 40",
    );
    let growth = cpu_ms.last().zip(cpu_ms.first()).map(|(last, first)| last / first);
    report::row("CPU per creation, last tenth against first", growth, "x", "< 1.5");
    report::row("threads of a node", pids.iter().map(|pid| count(*pid, "task")), "", "< 64");
    report::row("open files of a node", pids.iter().map(|pid| count(*pid, "fd")), "", "< 500");
    let memory_mb = pids.iter().map(|pid| resident_kb(*pid) as f64 / 1024.0);
    report::row("memory of a node", memory_mb, "MB", "< 400");
    report::row("CPU of a node", cpu_percent, "%", "< 2.5");
    compare_throughput(lab, &cluster);
    fail_over(&mut cluster.nodes);
}

/// Reports the throughput of one database in `crowded`, relative to a cluster that has no other.
/// The two clusters take turns.
fn compare_throughput(lab: &Lab, crowded: &Quorate) {
    let rate = |lab: &Lab, cluster: &Quorate, sql| {
        run_statement(lab, &cluster.nodes[cluster.leader()], sql, CLIENTS, ROUND_SECONDS).rate()
    };
    let other_lab = Lab::loopback();
    let alone = other_lab.inside(1, || Quorate::start(&other_lab));
    for (name, sql) in WORKLOADS {
        let percent = |_| {
            100.0 * rate(lab, crowded, sql) / other_lab.inside(1, || rate(&other_lab, &alone, sql))
        };
        let label = format!("{name} rate, relative to a cluster with one database");
        report::row(&label, (0..ROUNDS).map(percent), "%", "100");
    }
}

/// The share of a core that each process uses during the next `duration`.
pub(crate) fn cpu_percent(pids: &[u32], duration: Duration) -> Vec<f64> {
    let before = ResourceUsage::now(pids);
    thread::sleep(duration);
    let cpu_us = ResourceUsage::now(pids).since(&before).cpu_us;
    cpu_us.iter().map(|us| *us as f64 / ms(duration) / 10.0).collect()
}

/// Creates databases until a new `cluster` has `count`.
pub(crate) fn fill(cluster: &Quorate, count: usize) {
    (1..count).for_each(|number| _ = create(&cluster.nodes[0], number, &json!({})));
}

/// Creates a database and its first table, and returns the time that both took.
pub(crate) fn create(node: &Node, number: usize, settings: &Value) -> f64 {
    let (name, started) = (&format!("db{number}"), Instant::now());
    // The request fails if the coordinator changes. It may have been applied nevertheless.
    eventually("the database and its table exist", TIMEOUT, || {
        let created = node.put_database(name, settings);
        let table = "CREATE TABLE IF NOT EXISTS t (id INTEGER PRIMARY KEY, text TEXT)";
        node.execute(name, table).map_err(|error| format!("{created:?}; {error}"))
    });
    ms(started.elapsed())
}

/// The number of entries in a directory under `/proc/PID`.
fn count(pid: u32, directory: &str) -> f64 {
    fs::read_dir(format!("/proc/{pid}/{directory}")).expect("the process is running").count() as f64
}

/// Kills the last node and restarts it, and reports how long the databases take to settle.
fn fail_over(nodes: &mut [Node]) {
    let before = eventually("a layout", TIMEOUT, || shards(&nodes[0]));
    let name = nodes[2].name.clone();
    let owned = |shards: &[Value]| shards.iter().filter(|shard| shard["owner"] == name).count();
    let pause = Duration::from_micros(50 * before.len() as u64);
    let time_until_owned = |observer: &Node, expected: usize| {
        let took = measure(TIMEOUT, || {
            // Leave the node some time between requests: each serializes the whole layout.
            thread::sleep(pause);
            let count = owned(&shards(observer)?);
            if count == expected { Ok(()) } else { Err(count.to_string()) }
        });
        [took.map_or(f64::INFINITY, ms)]
    };
    let version = |node: &Node| eventually("a status", TIMEOUT, || node.view()).version;
    let version_before = version(&nodes[0]);
    let requested = before.iter().rfind(|shard| shard["owner"] == name).expect("it owns a shard");
    let requested = requested["database"].as_str().expect("a name");
    nodes[2].kill();
    let insert = "INSERT INTO t (text) VALUES ('')";
    let took = measure(TIMEOUT, || nodes[0].execute(requested, insert).map(drop));
    report::row(
        "a write to one of its databases after kill -9",
        [took.map_or(f64::INFINITY, ms)],
        "ms",
        "< 1000",
    );
    report::row("all have an owner, after that", time_until_owned(&nodes[0], 0), "ms", "< 10000");
    nodes[2].start();
    let returned_ms = time_until_owned(&nodes[0], owned(&before));
    report::row("the restarted node owns its share again", returned_ms, "ms", "");
    let entries = version(&nodes[0]) - version_before;
    report::row("configuration entries for both", [entries as f64], "", "<= 20");
    let after = eventually("a layout", TIMEOUT, || shards(&nodes[0]));
    let terms = |shards: &[Value]| shards.iter().filter_map(|s| s["term"].as_f64()).sum::<f64>();
    let elections = (terms(&after) - terms(&before)) / owned(&before) as f64;
    report::row("elections per database that moved away and back", [elections], "", "2");
}

fn shards(node: &Node) -> Result<Vec<Value>, String> {
    let (_, layout) = node.get("/layout")?;
    layout["shards"].as_array().cloned().ok_or_else(|| layout.to_string())
}
