//! `bench copies`: the cost of keeping the copies of a large database in sync.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, thread};

use quorate_tests::{Lab, Node, measure};
use serde_json::{Value, json};

use crate::cluster::Quorate;
use crate::report::{Samples, ms};
use crate::writers::{Http, Outcome};
use crate::{block_on, report, writers};

const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Size of the database
    #[arg(long, default_value_t = 300)]
    megabytes: u64,
    /// Measurements to run [default: all]
    parts: Vec<Part>,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Part {
    /// A fourth node joins while four writers insert rows
    Join,
    /// A full sync, compared with copying, syncing and hashing the file locally
    Full,
    /// A killed node restarts after missing 1,000 rows
    Restart,
    /// A killed node restarts after missing 100,000 rows
    Delta,
    /// Reads by primary key
    Read,
    /// Time from kill -9 of the owner to the next committed write
    Kill,
}

pub(crate) fn run(lab: &Lab, options: &Options) {
    let cluster = &mut Quorate::start(lab);
    let start = Instant::now();
    fill(&cluster.nodes[0], options.megabytes);
    let seconds = start.elapsed().as_secs_f64();
    cluster.wait_online(0);
    let size = megabytes(&database_file(&cluster.nodes[cluster.leader()]));
    println!("database: {size:.0} MB, written in {seconds:.1} s");
    report::header();
    for part in <Part as clap::ValueEnum>::value_variants() {
        match part {
            _ if !options.parts.is_empty() && !options.parts.contains(part) => {}
            Part::Join => join(lab, cluster),
            Part::Full => full_sync(cluster),
            Part::Restart => catch_up(cluster, 1000, 1, "< 1000"),
            Part::Delta => catch_up(cluster, 100_000, 500, ""),
            Part::Read => reads(&cluster.nodes),
            Part::Kill => report::row(
                "next write after kill -9 of the owner",
                (0..5).map(|_| failover_ms(cluster)),
                "ms",
                "< 500",
            ),
        }
    }
}

/// Sends `requests` to `node` in order, over one connection.
fn execute(node: &Node, requests: impl IntoIterator<Item = Value>) {
    let mut http = Http::to_node(node).expect("connect");
    for request in requests {
        block_on(http.call("/db/bench/execute", &request));
    }
}

/// Inserts rows of 2 kB, a thousand per transaction.
fn fill(node: &Node, megabytes: u64) {
    let create = "CREATE TABLE blobs (id INTEGER PRIMARY KEY, v BLOB)";
    let insert = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
                  INSERT INTO blobs (v) SELECT randomblob(2000) FROM n";
    let statements = [create].into_iter().chain((0..megabytes.div_ceil(2)).map(|_| insert));
    execute(node, statements.map(|sql| json!({ "sql": sql })));
}

/// Returns the newest generation of the node's only copy.
fn database_file(node: &Node) -> PathBuf {
    let list = |dir: &Path| fs::read_dir(dir).expect("list a directory").flatten();
    let shard = list(&node.data.join("shards")).next().expect("a shard").path();
    let newest = list(&shard).max_by_key(|e| e.file_name().to_string_lossy().parse::<u64>().ok());
    newest.expect("a generation directory").path().join("copy.sqlite")
}

fn megabytes(file: &Path) -> f64 {
    file.metadata().expect("file size").len() as f64 / 1e6
}

fn join(lab: &Lab, cluster: &mut Quorate) {
    let (mut join_ms, mut during_ms, mut baseline_ms) = (Vec::new(), Vec::new(), Vec::new());
    for number in 4..7 {
        if let Some(mut previous) = cluster.nodes.split_off(3).pop() {
            previous.kill();
            cluster.nodes[0].run_ok(&["server", "remove", &previous.name]);
            lab.await_cluster(&cluster.nodes);
        }
        let owner = cluster.leader();
        let connect = || (0..4).map(|_| cluster.writer(owner).expect("connect")).collect();
        baseline_ms.push(writers::run_for(connect(), Duration::from_secs(1)).latency_ms.max());
        let writers = connect();
        cluster.nodes.push(lab.node(number));
        thread::scope(|scope| {
            let joining = scope.spawn(|| {
                thread::sleep(Duration::from_millis(300));
                let start = Instant::now();
                cluster.nodes[3].start();
                cluster.wait_online(owner);
                join_ms.push(ms(start.elapsed()));
            });
            during_ms.push(writers::run(writers, || joining.is_finished()).latency_ms.max());
        });
    }
    report::row("a fourth node joins, from start to ONLINE", join_ms, "ms", "< 1000");
    report::row("  longest write during the join", during_ms, "ms", "< 100");
    report::row("  longest write without a join", baseline_ms, "ms", "");
}

fn full_sync(cluster: &Quorate) {
    let follower = (cluster.leader() + 1) % 3;
    let node = &cluster.nodes[follower];
    let (file, target) = (database_file(node), node.data.join("baseline"));
    let size = megabytes(&file);
    let local = Vec::from_iter((0..3).map(|_| {
        let start = Instant::now();
        fs::copy(&file, &target).expect("copy");
        let copy = File::open(&target).expect("open");
        copy.sync_all().expect("sync");
        blake3::Hasher::new().update_reader(copy).expect("hash").finalize();
        let rate = size / start.elapsed().as_secs_f64();
        fs::remove_file(&target).expect("remove");
        rate
    }));
    let remote = Vec::from_iter((0..3).map(|_| {
        let logged = node.log().len();
        cluster.nodes[follower].run_ok(&["sync", "bench", "--full", "--force"]);
        size * 1e3 / transfer_ms(&node.log()[logged..]).expect("the node logs the transfer time")
    }));
    let median = |rates: &[f64]| Samples::from_iter(rates.iter().copied()).median();
    let slowdown = median(&local) / median(&remote);
    report::row("full sync from another node", remote, "MB/s", "");
    report::row("  local copy, fsync and BLAKE3", local, "MB/s", "");
    report::row("  slowdown", [slowdown], "×", "< 1.5");
}

/// Returns the duration of the first snapshot transfer in `log`.
fn transfer_ms(log: &str) -> Option<f64> {
    let line = log.lines().find(|line| line.contains("snapshot transfer completed"))?;
    line.split(" ms=").nth(1)?.split_whitespace().next()?.parse().ok()
}

/// Returns the number of bytes that have crossed this thread's loopback interface.
fn loopback_bytes() -> u64 {
    let devices = fs::read_to_string("/proc/thread-self/net/dev").expect("interface statistics");
    let counters = devices.lines().find_map(|line| line.trim_start().strip_prefix("lo:"));
    counters.and_then(|line| line.split_whitespace().next()?.parse().ok()).expect("a byte count")
}

/// Kills a follower, inserts `rows` rows in transactions of `batch`, and times the follower from
/// its restart until it is online and has every row.
fn catch_up(cluster: &mut Quorate, rows: u32, batch: u32, target: &str) {
    let owner = cluster.leader();
    let follower = (owner + 1) % 3;
    cluster.nodes[follower].kill();
    let insert =
        |_| json!({ "sql": writers::INSERT, "args": [writers::next_id(), "a missed row"] });
    let transaction = |_| json!({ "statements": Vec::from_iter((0..batch).map(insert)) });
    execute(&cluster.nodes[owner], (0..rows / batch).map(transaction));
    let expected = cluster.rows(owner).expect("count rows");
    // ONLINE is only meaningful once the cluster has noticed that the node was down.
    thread::sleep(Duration::from_secs(1));
    let (start, before) = (Instant::now(), loopback_bytes());
    cluster.nodes[follower].start();
    cluster.wait_online(follower);
    measure(TIMEOUT, || match cluster.rows(follower) {
        Ok(rows) if rows >= expected => Ok(()),
        other => Err(format!("{other:?}")),
    })
    .expect("the follower catches up");
    let (elapsed, bytes) = (start.elapsed(), loopback_bytes() - before);
    report::row(&format!("restart after {rows} missed rows"), [ms(elapsed)], "ms", target);
    report::row("  catch-up rate", [f64::from(rows) / elapsed.as_secs_f64()], "rows/s", "");
    report::row("  traffic, including heartbeats and polling", [bytes as f64 / 1e3], "kB", "");
}

fn reads(nodes: &[Node]) {
    for readers in [1, 8] {
        let connect = |reader| (reader, Http::to_node(&nodes[reader % nodes.len()]));
        let connections = Vec::from_iter((0..readers).map(connect));
        let start = Instant::now();
        let read = async |(reader, http): (usize, Result<Http, _>)| {
            let (mut http, mut count) = (http.expect("connect"), 0);
            while start.elapsed() < Duration::from_secs(3) {
                count += 1;
                let id = (reader + count) * 7919 % 100_000 + 1;
                let sql = "SELECT length(v) FROM blobs WHERE id = ?";
                http.call("/db/bench/query", &json!({ "sql": sql, "args": [id] })).await;
            }
            count
        };
        let counts = block_on(futures_util::future::join_all(connections.into_iter().map(read)));
        let rate = counts.iter().sum::<usize>() as f64 / start.elapsed().as_secs_f64();
        report::row(&format!("reads by key, {readers} readers"), [rate], "/s", "");
    }
}

fn failover_ms(cluster: &mut Quorate) -> f64 {
    cluster.wait_online(0);
    let owner = cluster.leader();
    let mut writer = cluster.writer((owner + 1) % 3).expect("connect");
    cluster.nodes[owner].kill();
    let elapsed = measure(TIMEOUT, || match block_on(writer.write()).expect("write") {
        Outcome::Committed => Ok(()),
        Outcome::Rejected(reason) => Err(reason),
    });
    cluster.nodes[owner].start();
    thread::sleep(Duration::from_secs(2));
    elapsed.map_or(f64::INFINITY, ms)
}
