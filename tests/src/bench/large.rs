//! `bench large`: a large transaction, result and dump load, compared with plain SQLite.

use std::fs::{self, File};
use std::io;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use quorate_tests::{Lab, Node, measure};
use serde_json::{Value, json};

use crate::cluster::Quorate;

const TIMEOUT: Duration = Duration::from_secs(1800);
const CREATE: &str = "CREATE TABLE big (id INTEGER PRIMARY KEY, body TEXT)";
const SELECT: &str = "SELECT * FROM big";

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Size of the table
    #[arg(long, default_value_t = 1000)]
    megabytes: u64,
    /// Size of each row
    #[arg(long, default_value_t = 1000)]
    row_bytes: u64,
}

pub(crate) fn run(lab: &Lab, options: &Options) {
    let rows = options.megabytes * 1_000_000 / options.row_bytes;
    let insert = format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
         INSERT INTO big SELECT i, hex(randomblob({})) FROM n",
        options.row_bytes / 2
    );
    let dump = lab.path_string("dump.sql");
    println!(
        "{:<22} {:>9} {:>10} {:>6} {:>13} {:>18} {:>9}",
        "", "SQLite s", "Quorate s", "ratio", "all copies s", "peak MB per node", "elections"
    );

    let cluster = Quorate::start(lab);
    let other = &cluster.nodes[(cluster.leader() + 1) % 3];
    hrana(other, CREATE);
    let plain = sqlite(lab, &format!("{CREATE}; {insert}"), Stdio::null(), Stdio::null());
    compare("transaction", plain, &cluster, rows, || _ = hrana(other, &insert));

    let plain = sqlite(lab, SELECT, Stdio::null(), Stdio::null());
    compare("result", plain, &cluster, rows, || {
        assert!(hrana(other, SELECT) > rows * options.row_bytes, "the result is incomplete");
    });
    drop(cluster);

    sqlite(lab, ".dump", Stdio::null(), File::create(&dump).expect("create the dump").into());
    let input = || Stdio::from(File::open(&dump).expect("open the dump"));
    let loads: [(_, &[&str]); 2] = [
        ("dump load, restore", &["restore", "bench", &dump, "--yes"]),
        ("dump load, shell", &["shell", "bench"]),
    ];
    for (name, args) in loads {
        fs::remove_file(lab.path("plain.sqlite")).expect("remove the database");
        let plain = sqlite(lab, ".read /dev/stdin", input(), Stdio::null());
        let empty_lab = Lab::loopback();
        let cluster = Quorate::start(&empty_lab);
        let other = &cluster.nodes[(cluster.leader() + 1) % 3];
        compare(name, plain, &cluster, rows, || run_ok(other.command(args).stdin(input())));
    }
    println!("targets: a ratio of at most 5 for writes, under 200 MB per node, no elections");
}

/// Times `work`, then waits until every copy has `rows` rows, and prints one line of the table.
fn compare(name: &str, plain: Duration, cluster: &Quorate, rows: u64, work: impl FnOnce()) {
    let terms_before = terms(&cluster.nodes[0]);
    for pid in cluster.pids() {
        // Resets the peak resident set size; see proc_pid_clear_refs(5).
        fs::write(format!("/proc/{pid}/clear_refs"), "5").expect("reset the peak memory");
    }
    let start = Instant::now();
    work();
    let seconds = start.elapsed().as_secs_f64();
    for node in &cluster.nodes {
        let query = json!({ "sql": "SELECT max(id) FROM big", "consistency": "local" });
        let is_complete = || match node.post_ok("/db/bench/query", &query)? {
            response if response["results"][0]["rows"][0][0] == rows => Ok(()),
            response => Err(response.to_string()),
        };
        measure(TIMEOUT, is_complete).expect("every copy has all rows");
    }
    let (everywhere, plain) = (start.elapsed().as_secs_f64(), plain.as_secs_f64());
    let peaks = Vec::from_iter(cluster.pids().into_iter().map(peak_megabytes)).join(" ");
    let (ratio, elections) = (seconds / plain, terms(&cluster.nodes[0]) - terms_before);
    println!(
        "{name:<22} {plain:>9.1} {seconds:>10.1} {ratio:>6.1} {everywhere:>13.1} {peaks:>18} \
         {elections:>9}"
    );
}

/// Runs `sql` in the `sqlite3` shell with Quorate's durability, and returns the time taken.
fn sqlite(lab: &Lab, sql: &str, input: Stdio, output: Stdio) -> Duration {
    let shell = || {
        let mut command = Command::new("sqlite3");
        command.arg("-bail").arg(lab.path("plain.sqlite"));
        command
    };
    run_ok(shell().arg("PRAGMA journal_mode = WAL").stdout(Stdio::null()));
    let start = Instant::now();
    run_ok(shell().args(["PRAGMA synchronous = FULL", sql]).stdin(input).stdout(output));
    start.elapsed()
}

fn run_ok(command: &mut Command) {
    let status = command.status().unwrap_or_else(|error| panic!("{command:?}: {error}"));
    assert!(status.success(), "{command:?}: {status}");
}

/// Runs `sql` as a libSQL driver does, and returns the size of the response in bytes.
fn hrana(node: &Node, sql: &str) -> u64 {
    let url = format!("http://{}/db/bench/v1/execute", node.http().expect("an HTTP address"));
    let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
    let request = agent.post(url).header("authorization", format!("Bearer {}", node.admin_token()));
    let response = request.send_json(json!({ "stmt": { "sql": sql } })).expect("the SQL succeeds");
    io::copy(&mut response.into_body().into_reader(), &mut io::sink()).expect("a complete response")
}

/// The sum of the terms of all Raft logs, which every election increases.
pub(crate) fn terms(node: &Node) -> u64 {
    let (_, layout) = node.get("/layout").expect("a layout");
    let logs = layout["shards"].as_array().into_iter().flatten().chain([&layout]);
    logs.map(|log| &log["term"]).filter_map(Value::as_u64).sum()
}

pub(crate) fn peak_megabytes(pid: u32) -> String {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("the node is running");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a line");
    let kib: u64 = line.trim_end_matches("kB").trim().parse().expect("a number");
    (kib * 1024 / 1_000_000).to_string()
}
