//! `bench tenants`: the rate of one tenant, alone and while another does its worst.
//!
//! Both use the node that owns their databases, in a cluster of three.

use std::cell::Cell;
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use futures_util::future::{Either, join_all, select};
use hyper::StatusCode;
use quorate_tests::{Lab, Node, add_token, eventually, peak_resident_kb, resident_kb};
use serde_json::json;

use crate::cluster::Quorate;
use crate::large::terms;
use crate::overload::WORKLOADS;
use crate::writers::Http;
use crate::{block_on, report};

const LONG_QUERY: &str =
    "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n) SELECT count(*) FROM n";
/// Passes a value of 120 MB through 40 steps.
const LARGE_QUERY: &str = "WITH RECURSIVE n(i, data) AS (VALUES (1, randomblob(120000000)) \
    UNION ALL SELECT i + 1, data FROM n WHERE i < 40) SELECT max(length(data)) FROM n";
/// Takes a few milliseconds.
const SHORT_QUERY: &str = "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n \
    WHERE i < 15000) SELECT count(*) FROM n";
const SHORT_WRITE: &str = "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n \
    WHERE i < 15000) REPLACE INTO w SELECT 1, count(*) + random() % 9 FROM n";
const LARGE_WRITE: &str = "REPLACE INTO w VALUES (random() % 4, randomblob(2000000))";
const IDLE_TRANSACTIONS: usize = 500;
/// How long the noisy tenant waits before it repeats a query that was refused.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// The time that the noisy tenant gets before the other is measured.
const HEAD_START: Duration = Duration::from_secs(2);
const CLIENTS: usize = 16;

#[derive(Args)]
pub(crate) struct Options {
    /// Measurements of each workload, alone and beside the noisy tenant
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Duration of each measurement
    #[arg(long, default_value_t = 3)]
    seconds: u64,
    /// The nodes' --sql-memory, in megabytes
    #[arg(long, default_value_t = 1000)]
    sql_memory: u32,
    /// The noisy tenant's load
    #[arg(long, value_enum, default_value_t = Noise::Long)]
    noise: Noise,
}

#[derive(Clone, Copy, ValueEnum)]
enum Noise {
    /// 64 long and large queries, beside 16 clients of the other tenant
    Long,
    /// 32 clients with short queries, beside one
    Short,
    /// 32 clients with short writes, beside one
    Writes,
    /// 8 clients that write rows of 2 MB, beside one
    Rows,
}

pub(crate) fn run(lab: &Lab, options: &Options) {
    let budget = options.sql_memory.to_string();
    let cluster = Quorate::start_with(lab, lab.nodes_with(3, ["--sql-memory", &budget]));
    let node = &cluster.nodes[cluster.leader()];
    let placement = json!({ "clusters": { "*": { "servers": [node.name, "<NEW_NODE>"] } } });
    node.run_ok(&["db", "create", "noisy", "--db-config", &lab.file("c", &placement.to_string())]);
    node.execute("noisy", "CREATE TABLE t AS SELECT 1 AS id").expect("a table");
    node.execute("noisy", "CREATE TABLE w (id INTEGER PRIMARY KEY, data)").expect("a table");
    node.run_ok(&["user", "add", "root", "--role", "admin"]);
    let [quiet, noisy] = ["bench", "noisy"].map(|name| {
        node.run_ok(&["user", "add", name, "--role", "writer", "--db", name]);
        add_token(node, name, "bench")
    });
    let duration = Duration::from_secs(options.seconds);
    let (clients, noisy_clients, route, noise) = match options.noise {
        Noise::Long => (CLIENTS, 64, "/db/noisy/query", &[LONG_QUERY, LARGE_QUERY][..]),
        Noise::Short => (1, 32, "/db/noisy/query", &[SHORT_QUERY][..]),
        Noise::Writes => (1, 32, "/db/noisy/execute", &[SHORT_WRITE][..]),
        Noise::Rows => (1, 8, "/db/noisy/execute", &[LARGE_WRITE][..]),
    };
    let target = if clients == 1 { "at least 30" } else { "at least 40" };
    let mut clients = connect(node, &quiet, clients);
    let (errors, refusals, resident_before) = (Cell::new(0), Cell::new(0), resident_kb(node.id()));
    let mut measure_all = async || {
        let mut rates = Vec::new();
        for (_, sql) in WORKLOADS {
            rates.push(rate(&mut clients, sql, duration, &errors).await);
        }
        rates
    };
    let (mut rounds, mut open) = (Vec::new(), Vec::new());
    let terms_before = terms(node);
    for _ in 0..options.rounds {
        let alone = block_on(measure_all());
        let mut connections = connect(node, &noisy, noisy_clients);
        block_on(open_transactions(&mut connections[0]));
        let beside = block_on(async {
            let queries = connections.iter_mut().zip(noise.iter().cycle());
            let noise = join_all(queries.map(|(http, sql)| repeat(http, route, sql, &refusals)));
            let measured = std::pin::pin!(async {
                tokio::time::sleep(HEAD_START).await;
                measure_all().await
            });
            let Either::Left((rates, _)) = select(measured, noise).await else { unreachable!() };
            rates
        });
        open.push(transactions(node).expect("a listing") as f64);
        // Dropping the user would end its work too, but also its token.
        node.run_ok(&["user", "revoke", "noisy", "noisy"]);
        eventually("the noise ends", Duration::from_secs(120), || {
            let activity = node.get("/admin/activity")?.1["activity"].take();
            (activity == json!([])).then_some(()).ok_or(activity.to_string())
        });
        node.run_ok(&["user", "grant", "noisy", "writer", "noisy"]);
        rounds.push((alone, beside));
    }
    report::header();
    for (index, (name, _)) in WORKLOADS.iter().enumerate() {
        let pairs = || rounds.iter().map(|(alone, beside)| (alone[index], beside[index]));
        report::row(&format!("{name}, alone"), pairs().map(|pair| pair.0), "/s", "");
        report::row(&format!("{name}, beside the noisy tenant"), pairs().map(|it| it.1), "/s", "");
        let shares = pairs().map(|(alone, beside)| 100.0 * beside / alone);
        report::row(&format!("{name}, share of the rate alone"), shares, "%", target);
    }
    report::row("errors of the quiet tenant", [errors.get().into()], "", "0");
    report::row("elections", [(terms(node) - terms_before) as f64], "", "0");
    report::row("refused queries of the noisy tenant", [refusals.get().into()], "", "");
    report::row("its idle transactions that were still open", open, "", "");
    let growth = (peak_resident_kb(node.id()) - resident_before) as f64 * 1.024 / 1000.0;
    report::row(
        "peak growth of the node's resident memory",
        [growth],
        "MB",
        &format!("at most {budget}"),
    );
}

fn connect(node: &Node, token: &str, count: usize) -> Vec<Http> {
    let address = node.http().expect("an address");
    (0..count).map(|_| Http::connect(&address, token).expect("a connection")).collect()
}

/// Successful statements per second.
async fn rate(clients: &mut [Http], sql: &str, duration: Duration, errors: &Cell<u32>) -> f64 {
    let (body, started) = (json!({ "stmt": { "sql": sql } }).to_string(), Instant::now());
    let run = async |http: &mut Http| {
        let mut succeeded = 0_u32;
        while started.elapsed() < duration {
            match http.post("/db/bench/v1/execute", body.clone()).await {
                Ok((StatusCode::OK, _)) => succeeded += 1,
                _ => errors.set(errors.get() + 1),
            }
        }
        succeeded
    };
    let succeeded: u32 = join_all(clients.iter_mut().map(run)).await.iter().sum();
    f64::from(succeeded) / started.elapsed().as_secs_f64()
}

/// Runs a statement of the noisy tenant again and again.
async fn repeat(http: &mut Http, route: &str, sql: &str, refusals: &Cell<u32>) {
    loop {
        let response = http.post(route, json!({ "sql": sql }).to_string()).await;
        match response.expect("a response") {
            (StatusCode::OK, _) => {}
            (StatusCode::TOO_MANY_REQUESTS, _) => {
                refusals.set(refusals.get() + 1);
                tokio::time::sleep(RETRY_DELAY).await;
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Begins transactions that read and then idle. One in five is read-only.
async fn open_transactions(http: &mut Http) {
    for number in 0..IDLE_TRANSACTIONS {
        let begin = if number % 5 == 0 { "BEGIN READONLY" } else { "BEGIN CONCURRENT" };
        // Transactions with the same query, or that find the same row, would queue for each other.
        let sql = format!("{begin}; SELECT id FROM t WHERE id = {number}");
        let sequence = json!({ "type": "sequence", "sql": sql });
        http.call("/db/noisy/v2/pipeline", &json!({ "requests": [sequence] })).await;
    }
}

fn transactions(node: &Node) -> Result<usize, String> {
    let activity = node.get("/admin/activity")?.1["activity"].take();
    Ok(activity.as_array().into_iter().flatten().filter(|it| it["transaction"] == true).count())
}
