//! `bench feed`: the cost of the change feed, its latency, and its speed against `pg_recvlogical`.

use std::cell::RefCell;
use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures_util::future::{join, join_all};
use quorate_tests::{Lab, Node, ResourceUsage, resident_kb};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use super::workload::Workload;
use super::{Deployment as _, Load, Variant, builds, postgresql, quorate};
use crate::cluster::Quorate;
use crate::report::{self, Samples, ms, row};
use crate::writers::{Http, INSERT, Writer, connect, next_id, run_for};
use crate::{block_on, in_lab};

const WRITERS: u32 = 16;
/// The load that fills the feed before the backlog is read.
const BACKLOG: Load = Load {
    warm_up: Duration::from_secs(1),
    duration: Duration::from_secs(7),
    clients: WRITERS,
    client_delay: Duration::ZERO,
};
/// The workloads of the backlog, each with the rows that one operation changes.
const WORKLOADS: [(Workload, u64); 2] = [(Workload::Insert, 1), (Workload::Batch, 4)];
const PACED_SECONDS: u32 = 5;

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Number of rounds of the comparison with the feed off
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(2..))]
    rounds: u32,
    /// Number of consumers of one database
    #[arg(long, default_value_t = 1000)]
    consumers: usize,
    /// Parts to run, separated by commas [default: all]
    #[arg(long, value_delimiter = ',')]
    parts: Vec<Part>,
}

#[derive(Clone, Copy, PartialEq, clap::ValueEnum)]
enum Part {
    /// Throughput with the feed on and off
    Cost,
    /// The time from a write to its event at a follower, and many consumers
    Live,
    /// Reading a backlog
    Backlog,
}

pub(crate) fn run(options: &Options) {
    for part in super::selected(&options.parts) {
        match part {
            Part::Cost => {
                println!("This build has the feed on, and the other is the same with it off.");
                let workloads = WORKLOADS.map(|(workload, _)| workload).into();
                builds::run(&builds::Options::feed_on_and_off(options.rounds, workloads));
            }
            Part::Live => in_lab(|lab| live(lab, options.consumers)),
            Part::Backlog => backlog(),
        }
    }
}

pub(super) fn turn_on(node: &Node) {
    node.run_ok(&["db", "config", "bench", "--change-feed", "on", "--yes"]);
}

/// The position at the end of the feed.
fn end_of_feed(node: &Node) -> String {
    let (_, page) = node.get("/db/bench/changes").expect("a response");
    page["next"].as_str().unwrap_or_else(|| panic!("{page}")).to_owned()
}

/// The address of a node and its token.
fn access(node: &Node) -> [String; 2] {
    [node.http().expect("an address"), node.admin_token()]
}

/// Opens a stream. With HTTP/1.0 the response has no chunks.
async fn subscribe([address, token]: &[String; 2], after: &str) -> TcpStream {
    let mut stream = connect(address).await.expect("connect");
    let headers = format!("accept: text/event-stream\r\nauthorization: Bearer {token}\r\n");
    let request = format!("GET /db/bench/changes?after={after} HTTP/1.0\r\n{headers}\r\n");
    stream.write_all(request.as_bytes()).await.expect("write");
    stream
}

/// Discards a stream until `is_end` accepts the last bytes of a read.
async fn discard(mut stream: TcpStream, is_end: impl Fn(&[u8]) -> bool) {
    thread_local! {
        static BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; 1 << 18]);
    }
    let mut tail = Vec::new();
    while !is_end(&tail) {
        stream.readable().await.expect("wait");
        BUFFER.with_borrow_mut(|buffer| match stream.try_read(buffer) {
            Ok(0) => panic!("the stream has ended: {}", String::from_utf8_lossy(&tail)),
            Ok(read) => {
                tail.extend_from_slice(&buffer[read.saturating_sub(256)..read]);
                tail.drain(..tail.len().saturating_sub(256));
            }
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::WouldBlock),
        });
        tokio::task::consume_budget().await;
    }
    let _ = stream.shutdown().await;
}

fn backlog() {
    report::header();
    let mut rates = Vec::new();
    in_lab(|lab| {
        let cluster = quorate::Cluster::start(lab, lab.nodes(3), false);
        let node = cluster.follower();
        turn_on(node);
        for (workload, rows) in WORKLOADS {
            let start = end_of_feed(node);
            let rows = rows * cluster.measure(Variant::Owner, workload, BACKLOG).acknowledged;
            let (end, access) = (format!("id: {}\n\n", end_of_feed(node)), access(node));
            let began = Instant::now();
            block_on(async {
                let stream = subscribe(&access, &start).await;
                discard(stream, |tail| tail.ends_with(end.as_bytes())).await;
            });
            rates.push(rows as f64 / began.elapsed().as_secs_f64());
        }
    });
    in_lab(|lab| {
        let cluster = postgresql::Cluster::start(lab, false).with_logical_decoding();
        for ((workload, rows), rate) in WORKLOADS.into_iter().zip(&rates) {
            let label = workload.label();
            row(&format!("{label}: catching up, Quorate"), [*rate], "rows/s", "");
            let (operations, times) = cluster
                .decode(|| cluster.measure(Variant::Postgres, workload, BACKLOG).acknowledged);
            for (plugin, time) in times {
                let other = (rows * operations) as f64 / time.as_secs_f64();
                row(&format!("{label}: pg_recvlogical, {plugin}"), [other], "rows/s", "");
                row(&format!("{label}: ratio to {plugin}"), [rate / other], "x", "at least 1");
            }
        }
    });
}

/// Inserts `PACED_SECONDS * per_second` rows at a fixed rate. Returns when each was sent and
/// acknowledged, by its id.
async fn write_paced(writers: Vec<Http>, per_second: u32) -> HashMap<u64, [Instant; 2]> {
    let began = tokio::time::Instant::now();
    let write = async |(mut http, first): (Http, u32)| {
        let mut times = Vec::new();
        for number in (first..PACED_SECONDS * per_second).step_by(WRITERS as usize) {
            tokio::time::sleep_until(began + Duration::from_secs(number.into()) / per_second).await;
            let (id, sent) = (next_id(), Instant::now());
            http.call("/db/bench/execute", &json!({ "sql": INSERT, "args": [id, "text"] })).await;
            times.push((id, [sent, Instant::now()]));
        }
        times
    };
    join_all(writers.into_iter().zip(0..).map(write)).await.into_iter().flatten().collect()
}

/// Returns the ids of the next `count` rows of a stream, and when each arrived.
async fn receive(stream: TcpStream, count: u32) -> Vec<(u64, Instant)> {
    let (mut lines, mut arrivals) = (BufReader::new(stream).lines(), Vec::new());
    while arrivals.len() < count as usize {
        let line = lines.next_line().await.expect("read").expect("the stream continues");
        let event = line.strip_prefix("data: ").map(serde_json::from_str::<Value>);
        let id = event.and_then(|event| event.expect("JSON")["after"]["id"].as_u64());
        arrivals.extend(id.map(|id| (id, Instant::now())));
    }
    arrivals
}

/// Prints the latency of `writes`, and returns its median in milliseconds.
fn report_writes(label: &str, writes: &HashMap<u64, [Instant; 2]>) -> f64 {
    let latency = Samples::from_iter(writes.values().map(|[sent, done]| ms(*done - *sent)));
    row(&format!("{label}: write, median"), [latency.median()], "ms", "");
    row(&format!("{label}: write, p99"), [latency.percentile(99)], "ms", "");
    latency.median()
}

fn metric(node: &Node, name: &str) -> f64 {
    let (_, text) = node.get("/metrics").expect("a response");
    let mut lines = text.as_str().expect("text").lines();
    lines.find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect("the metric exists")
}

fn live(lab: &Lab, consumers: usize) {
    let cluster = Quorate::start(lab);
    let (owner, follower) =
        (&cluster.nodes[cluster.leader()], &cluster.nodes[(cluster.leader() + 1) % 3]);
    let writers = || Vec::from_iter((0..WRITERS).map(|_| Http::to_node(owner).expect("connect")));
    report::header();
    report_writes("feed off, 1000/s", &block_on(write_paced(writers(), 1000)));
    turn_on(owner);
    let measure = |label: &str, per_second, target| {
        let counters = || {
            (metric(follower, "quorate_feed_events_total"), ResourceUsage::now(&[follower.id()]))
        };
        let (before, count) = (counters(), PACED_SECONDS * per_second);
        let stream = block_on(subscribe(&access(follower), &end_of_feed(follower)));
        let (writes, arrivals) =
            block_on(join(write_paced(writers(), per_second), receive(stream, count)));
        let (after, label) = (counters(), format!("{label}, {per_second}/s"));
        let median = report_writes(&label, &writes);
        // The acknowledgement stands for the commit, which precedes it by a loopback hop.
        let [since_sent, since_commit] = [0, 1].map(|start| {
            let delay =
                |(id, at): &(u64, Instant)| ms(at.saturating_duration_since(writes[id][start]));
            Samples::from_iter(arrivals.iter().map(delay)).percentile(99)
        });
        let cpu = after.1.since(&before.1).cpu_us[0] as f64 / 1e4 / f64::from(PACED_SECONDS);
        for (name, value, unit, target) in [
            ("request to event, p99", since_sent, "ms", ""),
            ("commit to event, p99", since_commit, "ms", ""),
            ("that, to the median write", since_commit / median, "x", target),
            ("encodings per event", (after.0 - before.0) / f64::from(count), "", "1"),
            ("CPU of the follower", cpu, "%", ""),
        ] {
            row(&format!("{label}: {name}"), [value], unit, target);
        }
    };
    measure("1 consumer", 100, "");
    measure("1 consumer", 1000, "under 10");

    let saturate = || {
        let writers = writers().into_iter().map(Writer::Http).collect();
        run_for(writers, Duration::from_secs(2)).rate()
    };
    let rate_alone = saturate();
    let (access, before_kb) = (access(follower), resident_kb(follower.id()));
    std::thread::scope(|scope| {
        // The consumers have a thread of their own, so that they do not delay the writers' clock.
        scope.spawn(|| {
            let follow = async |_| {
                let is_last_row = |tail: &[u8]| tail.windows(6).any(|it| it == br#""done""#);
                discard(subscribe(&access, "now").await, is_last_row).await;
            };
            block_on(join_all((0..consumers).map(follow)));
        });
        quorate_tests::eventually("all consumers are connected", super::TIMEOUT, || {
            let connected = metric(follower, "quorate_feed_consumers");
            if connected >= consumers as f64 { Ok(()) } else { Err(connected.to_string()) }
        });
        for per_second in [100, 1000] {
            measure(&format!("{consumers} consumers"), per_second, "");
        }
        let grown_kb = resident_kb(follower.id()).saturating_sub(before_kb);
        row("memory per consumer", [grown_kb as f64 / consumers as f64], "kB", "");
        let share = 100.0 * saturate() / rate_alone;
        row(&format!("{consumers} consumers: throughput of the writers"), [share], "%", "");
        owner.execute("bench", "CREATE TABLE done (x)").expect("the last event");
    });
}
