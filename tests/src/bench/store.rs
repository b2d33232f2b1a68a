//! `bench store`: what a backup asks of S3, measured at a relay in front of the store.

use std::sync::atomic::Ordering;
use std::thread;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use quorate_tests::{
    CheckOutput as _, Lab, Node, S3Relay, S3Request, eventually, start_seaweedfs, under_load,
};

use crate::cluster::Quorate;
use crate::{idle, report, writers};

const URL: &str = "s3://backups";
/// Amazon S3's prices in US dollars per million requests: for GET and HEAD, and for PUT, POST and LIST.
const PRICES: [f64; 2] = [0.4, 5.0];
const MONTH: Duration = Duration::from_secs(730 * 3600);
/// The time in which the last write of each of 333 shards on a node is audited.
const FIRST_AUDITS: Duration = Duration::from_secs(480);
/// 8 Mbit/s.
const SLOW_BYTES_PER_SECOND: u32 = 1_000_000;
const TRANSACTIONS: u64 = 100_000;
const TIMEOUT: Duration = Duration::from_secs(600);

#[derive(Args)]
pub(crate) struct Options {
    /// The measurements to run
    #[arg(value_enum, required = true)]
    parts: Vec<Part>,
    /// For how long the requests are counted
    #[arg(long, default_value_t = 270)]
    seconds: u64,
}

#[derive(Clone, Copy, ValueEnum)]
enum Part {
    /// The requests and downloads for three idle databases of 7 MB
    Idle,
    /// The same for 1,000 small ones
    Many,
    /// The same for one database with ten writes a second
    Busy,
    /// The snapshots of four databases of 10 MB at 8 Mbit/s
    Slow,
    /// Listing 100,000 transactions, restoring them, and undoing their deletion
    Search,
}

pub(crate) fn run(options: &Options) {
    report::header();
    for part in &options.parts {
        // Creating and auditing 1,000 databases takes longer than a test may.
        let lab = &Lab::loopback().without_time_limit();
        lab.inside(1, || {
            let (_store, relay) = (start_seaweedfs(lab), S3Relay::start(lab));
            let mut nodes = lab.nodes_with(3, ["--backup-to", URL]);
            let variables = S3Relay::VARIABLES.map(|(name, value)| format!("{name}={value}"));
            nodes
                .iter_mut()
                .for_each(|it| it.launcher = [&["env".to_owned()], &variables[..]].concat());
            let cluster = Quorate::start_with(lab, nodes);
            let (node, count) = (&cluster.nodes[0], || count_requests(&relay, options.seconds));
            match part {
                Part::Idle => {
                    large_databases(node, 3, 7);
                    count();
                }
                Part::Many => {
                    idle::fill(&cluster, 1000);
                    count();
                }
                Part::Busy => {
                    let write = |running: &dyn Fn() -> bool| {
                        while running() {
                            _ = node.execute(
                                "db1",
                                "INSERT INTO t (text) VALUES (hex(randomblob(50)))",
                            );
                            thread::sleep(Duration::from_millis(100));
                        }
                    };
                    idle::create(node, 1, &serde_json::json!({}));
                    under_load(1, |_, running| write(running), count);
                }
                Part::Slow => slow_link(node, &relay),
                Part::Search => search(lab, &cluster),
            }
        });
    }
}

/// Creates `db1` and further databases, each with `megabytes` that do not compress.
fn large_databases(node: &Node, count: usize, megabytes: usize) {
    for number in 1..=count {
        idle::create(node, number, &serde_json::json!({}));
        let fill = format!(
            "INSERT INTO t SELECT value, randomblob(100000) FROM generate_series(1, {megabytes}0)"
        );
        node.execute(&format!("db{number}"), &fill).expect("committed");
    }
}

fn count_requests(relay: &S3Relay, seconds: u64) {
    thread::sleep(FIRST_AUDITS);
    drop(relay.take_requests());
    thread::sleep(Duration::from_secs(seconds));
    let (requests, per_month) = (relay.take_requests(), MONTH.as_secs_f64() / seconds as f64);
    let is_dear = |it: &&S3Request| it.line.starts_with('P') || it.line.contains("list-type=");
    let dear = requests.iter().filter(is_dear).count();
    let monthly = [requests.len() - dear, dear].map(|count| count as f64 * per_month / 1e6);
    let bytes: u64 = requests.iter().map(|it| it.response_bytes.load(Ordering::Relaxed)).sum();
    report::row("GET and HEAD requests a month", [monthly[0] * 1e3], "thousand", "");
    report::row("PUT and LIST requests a month", [monthly[1] * 1e3], "thousand", "");
    let price = monthly[0] * PRICES[0] + monthly[1] * PRICES[1];
    report::row("their price", [price * 100.0], "cents", "idle: at most 100; many: 500");
    report::row("their downloads, without headers", [bytes as f64 * per_month / 1e6], "MB", "");
}

fn await_current(node: &Node) {
    let covered = || {
        let status = node.get("/status").ok()?.1;
        let shards = status["backup"]["shards"].as_array()?.iter();
        shards.map(|it| it["current_until"].as_str()).min()?.map(str::to_owned)
    };
    // The report that is known now may be from before the last write.
    for _ in 0..2 {
        let before = covered();
        eventually("the backup is current", TIMEOUT, || {
            (covered() > before).then_some(()).ok_or_else(String::new)
        });
    }
}

fn slow_link(node: &Node, relay: &S3Relay) {
    large_databases(node, 4, 10);
    await_current(node);
    relay.set_rate(SLOW_BYTES_PER_SECOND.into());
    let started = Instant::now();
    thread::scope(|scope| {
        for number in 1..=4 {
            scope.spawn(move || node.run_ok(&["backups", "snapshot", &format!("db{number}")]));
        }
    });
    let ratio = started.elapsed().as_secs_f64() / (40e6 / f64::from(SLOW_BYTES_PER_SECOND));
    report::row("four snapshots, against the link's time", [ratio * 100.0], "%", "at most 130");
}

fn search(lab: &Lab, cluster: &Quorate) {
    let (owner, mut written) = (cluster.leader(), 0.0);
    let node = &cluster.nodes[owner];
    await_current(node);
    while written < TRANSACTIONS as f64 {
        let clients = (0..16).map(|_| cluster.writer(owner).expect("connect")).collect();
        written += writers::run_for(clients, Duration::from_secs(1)).rate();
    }
    await_current(node);
    let data = node.data_dir();
    let time = |args: &[&str]| {
        let (started, args) = (Instant::now(), [args, &["--from", URL, "--data", &data]].concat());
        let output = lab.run_with(1, &args, &S3Relay::VARIABLES, "").assert(0, &[]);
        (started.elapsed().as_secs_f64() * 1e3, output)
    };
    let database = "bench";
    let lists = Vec::from_iter((0..5).map(|_| time(&["backups", "transactions", database])));
    let restore = |round| {
        time(&["restore", database, "--output", &lab.path_string(&format!("{round}.sqlite"))]).0
    };
    report::row("transactions", [lists[0].1.lines().count() as f64], "", "");
    report::row("listing them", lists.iter().map(|it| it.0), "ms", "at most the restore");
    report::row("restoring them", (0..5).map(restore), "ms", "");
    node.execute(database, "DELETE FROM t").expect("committed");
    await_current(node);
    let (_, found) = time(&["backups", "transactions", database, "--min-rows", "1000"]);
    let id = found.lines().last().and_then(|line| line.split(' ').next()).expect("the deletion");
    report::row(
        "undoing their deletion",
        [time(&["backups", "undo", database, id, "--yes"]).0],
        "ms",
        "",
    );
}
