//! `bench overload`: a three-node cluster under many connections, large writes and new clients.

use std::fs;
use std::process::Command;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use quorate_client::Client;
use quorate_tests::{Lab, Node};
use serde_json::{Value, json};

use crate::block_on;
use crate::cluster::Quorate;
use crate::large::{peak_megabytes, terms};
use crate::report::Samples;
use crate::writers::{Writer, admin_token};

/// The connection counts that determine the peak throughput.
const MODERATE_CONNECTIONS: [u32; 3] = [16, 64, 256];
/// The size of a shard's session table.
const SESSIONS_MAX: f64 = 65_536.0;
const CONCURRENT_NEW_CLIENTS: usize = 32;
const EXECUTE: &str = "/db/bench/v1/execute";
/// The name and statement of each workload. The read finds a row once the insert has run.
pub(crate) const WORKLOADS: [(&str, &str); 2] = [
    ("insert", "INSERT INTO t (text) VALUES ('text')"),
    ("read", "SELECT text FROM t WHERE id = 1"),
];

/// Prints the totals of a `wrk` run in one line.
const WRK_SUMMARY: &str = "function done(s) local e = s.errors print(s.duration, s.requests, \
    e.status, e.connect + e.read + e.write + e.timeout) end";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Duration of each measurement
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Number of throughput measurements for each number of connections
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Number of connections to compare with 16, 64 and 256
    #[arg(long, default_value_t = 2000)]
    connections: u32,
    /// Number of connections that send large writes
    #[arg(long, default_value_t = 300)]
    flood_connections: u32,
    /// Size of each large write
    #[arg(long, default_value_t = 4)]
    flood_megabytes: usize,
}

/// The result of a `wrk` run.
pub(crate) struct Totals {
    seconds: f64,
    succeeded: f64,
    /// Responses with an error status.
    refused: f64,
    /// Connection errors and timeouts.
    lost: f64,
}

impl Totals {
    pub(crate) fn rate(&self) -> f64 {
        self.succeeded / self.seconds
    }
}

pub(crate) fn run(lab: &Lab, options: &Options) {
    throughput(lab, options);
    for (label, offset) in [("the owner", 0), ("a follower", 1)] {
        let lab = Lab::loopback();
        lab.inside(1, || flood(&lab, options, label, offset));
    }
    let lab = Lab::loopback();
    lab.inside(1, || new_clients(&lab, options));
}

fn throughput(lab: &Lab, options: &Options) {
    let cluster = Quorate::start(lab);
    let owner = &cluster.nodes[cluster.leader()];
    println!("workload connections requests/s of peak errors elections");
    for (name, sql) in WORKLOADS {
        let counts = MODERATE_CONNECTIONS.into_iter().chain([options.connections]);
        let mut series = Vec::from_iter(counts.map(|count| (count, Vec::new(), 0)));
        // Alternate, so that a change in the machine's speed affects all counts alike.
        for _ in 0..options.rounds {
            for (connections, runs, elections) in &mut series {
                let before = terms(owner);
                runs.push(run_statement(lab, owner, sql, *connections, options.seconds));
                *elections += terms(owner) - before;
            }
        }
        let mut peak = 0.0_f64;
        for (connections, runs, elections) in series {
            let rate = Samples::from_iter(runs.iter().map(Totals::rate)).median();
            let errors: f64 = runs.iter().map(|run| run.refused + run.lost).sum();
            let mut share = String::new();
            if MODERATE_CONNECTIONS.contains(&connections) {
                peak = peak.max(rate);
            } else {
                share = format!("{:.0} %", 100.0 * rate / peak);
            }
            println!(
                "{name:<8} {connections:>11} {rate:>10.0} {share:>7} {errors:>6} {elections:>9}"
            );
        }
    }
    println!("targets: above 80 % of the peak, no errors, no elections\n");
}

/// Sends large writes to the node `offset` places after the owner, without ever backing off.
fn flood(lab: &Lab, options: &Options, label: &str, offset: usize) {
    let mut cluster = Quorate::start(lab);
    let owner = cluster.leader();
    cluster.nodes.rotate_left(owner);
    let text = json!({ "type": "text", "value": "x".repeat(options.flood_megabytes * 1_000_000) });
    let body =
        json!({ "stmt": { "sql": "REPLACE INTO t VALUES (random() % 10, ?)", "args": [text] } });
    let (node, connections) = (&cluster.nodes[offset], options.flood_connections);
    let before = terms(node);
    let totals = wrk(lab, node, (EXECUTE, &body), connections, options.seconds);
    let Totals { succeeded, refused, lost, .. } = totals;
    let peaks = Vec::from_iter(cluster.pids().into_iter().map(peak_megabytes)).join(" ");
    println!(
        "{connections} connections write {} MB each to {label}: {succeeded} applied, {refused} \
         refused, {lost} lost, {} elections; peak MB per node, owner first: {peaks}",
        options.flood_megabytes,
        terms(node) - before
    );
}

/// Fills the session table, then counts native clients that connect, write once and leave.
fn new_clients(lab: &Lab, options: &Options) {
    let cluster = Quorate::start(lab);
    let owner = &cluster.nodes[cluster.leader()];
    let mut requested = 0.0;
    while requested < SESSIONS_MAX {
        let totals = wrk(lab, owner, ("/db/bench/session", &json!({})), 256, 1);
        requested += totals.succeeded + totals.refused;
    }
    let address = owner.client().expect("a client address");
    let url = format!("quorate://{address}/bench?token={}&timeout-ms=2000", admin_token(owner));
    let (start, duration) = (Instant::now(), Duration::from_secs(options.seconds));
    let write_once = async || Writer::Native(Client::connect(&url).await.ok()?).write().await.ok();
    let outcomes = block_on(join_all((0..CONCURRENT_NEW_CLIENTS).map(async |_| {
        let mut outcomes = Vec::new();
        while start.elapsed() < duration {
            outcomes.push(write_once().await);
        }
        outcomes
    })));
    let (served, failed): (Vec<_>, Vec<_>) = outcomes.iter().flatten().partition(|o| o.is_some());
    let rate = served.len() as f64 / start.elapsed().as_secs_f64();
    println!("with a full session table: {rate:.0} new clients/s, {} failed", failed.len());
}

/// Runs `sql` repeatedly in the database `bench`.
pub(crate) fn run_statement(
    lab: &Lab,
    node: &Node,
    sql: &str,
    connections: u32,
    seconds: u64,
) -> Totals {
    wrk(lab, node, (EXECUTE, &json!({ "stmt": { "sql": sql } })), connections, seconds)
}

/// Posts `body` to `path` on `connections` connections, each with one request in flight.
fn wrk(
    lab: &Lab,
    node: &Node,
    (path, body): (&str, &Value),
    connections: u32,
    seconds: u64,
) -> Totals {
    let token = admin_token(node);
    let script = format!(
        "wrk.method = 'POST' wrk.body = [==[{body}]==] wrk.headers['authorization'] = 'Bearer \
         {token}' wrk.headers['content-type'] = 'application/json' {WRK_SUMMARY}"
    );
    let script_path = lab.path("wrk.lua");
    fs::write(&script_path, script).expect("write the script");
    let output = Command::new("wrk")
        .args(["--threads=1", "--timeout=20s", &format!("--connections={connections}")])
        .args([&format!("--duration={seconds}s"), "--script"])
        .arg(script_path)
        .arg(format!("http://{}{path}", node.http().expect("an HTTP address")))
        .output()
        .expect("wrk is installed");
    let text = String::from_utf8_lossy(&output.stdout);
    let numbers = text.lines().last().unwrap_or_default().split_whitespace().flat_map(str::parse);
    let [micros, responses, refused, lost] = Vec::<f64>::from_iter(numbers)[..] else {
        panic!("wrk failed: {output:?}");
    };
    Totals { seconds: micros / 1e6, succeeded: responses - refused, refused, lost }
}
