//! `bench scale`: what servers, distance, idle backups and past load cost.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::mpsc;
use std::time::{Duration, Instant};
use std::{fs, thread};

use clap::{Args, ValueEnum};
use quorate_tests::{Lab, Node, ResourceUsage, eventually, under_load};
use serde_json::json;

use crate::cluster::Quorate;
use crate::{idle, in_lab, report, writers};

const TIMEOUT: Duration = Duration::from_secs(120);
const ROUND_TRIP: Duration = Duration::from_millis(40);

#[derive(Args)]
pub(crate) struct Options {
    /// The measurements to run
    #[arg(value_enum, required = true)]
    parts: Vec<Part>,
    /// The duration of the load before `memory`, and of the counts of `cpu` and `join`
    #[arg(long, default_value_t = 120)]
    seconds: u64,
    /// The number of databases in `cpu` [default: 1000] and `join` [default: 10000]
    #[arg(long)]
    databases: Option<usize>,
}

#[derive(Clone, Copy, ValueEnum)]
enum Part {
    /// The bytes that a write of three copies sends, among 3 and among 25 servers
    Servers,
    /// The write rate with 40 ms between the servers
    Sites,
    /// The memory of nodes that are idle again
    Memory,
    /// The CPU time of a node with idle databases and a backup to a directory
    Cpu,
    /// The empty copies that a fourth server receives per second
    Join,
}

pub(crate) fn run(options: &Options) {
    let duration = Duration::from_secs(options.seconds);
    report::header();
    for part in &options.parts {
        match part {
            Part::Servers => {
                let [few, many] = [3, 25].map(bytes_per_write);
                report::row("sent per write of 4 kB, 3 servers", [few / 1000.0], "kB", "");
                report::row("with 25 servers", [100.0 * many / few], "%", "at most 120");
            }
            Part::Sites => in_lab(sites),
            Part::Memory => in_lab(|lab| memory(lab, duration)),
            Part::Cpu => in_lab(|lab| cpu(lab, options.databases.unwrap_or(1000), duration)),
            Part::Join => in_lab(|lab| join(lab, options.databases.unwrap_or(10_000), duration)),
        }
    }
}

/// The bytes that the owner sends per write, without the traffic of an idle cluster.
fn bytes_per_write(servers: usize) -> f64 {
    const WRITES: u32 = 2000;
    let lab = Lab::loopback();
    let nodes = lab.cluster(servers);
    nodes[0].run_ok(&["db", "create", "bench", "--copies", "3"]);
    nodes[0].execute("bench", "CREATE TABLE t (data)").expect("a table");
    let cluster = Quorate { nodes };
    let owner = &cluster.nodes[cluster.leader()];
    let sent = || {
        let token = owner.admin_token();
        let request = format!("GET /metrics HTTP/1.0\r\nAuthorization: Bearer {token}\r\n\r\n");
        let text = owner.exchange(request.as_bytes(), TIMEOUT).expect("metrics");
        let lines = text.lines().filter(|line| line.starts_with("quorate_peer_sent_bytes_total"));
        lines.filter_map(|line| line.rsplit_once(' ')?.1.parse::<f64>().ok()).sum::<f64>()
    };
    let (before, started) = (sent(), Instant::now());
    for _ in 0..WRITES {
        owner.execute("bench", "INSERT INTO t VALUES (randomblob(4000))").expect("a write");
    }
    let (after, took) = (sent(), started.elapsed());
    thread::sleep(took);
    (after - before - (sent() - after)) / f64::from(WRITES)
}

fn sites(lab: &Lab) {
    let nodes = (1..=3).map(|number| {
        let (port, public) = (3000 + number, 4000 + number);
        relay(public, port, ROUND_TRIP / 2);
        let (port, public) = (port.to_string(), format!("127.0.0.1:{public}"));
        lab.node(number.into()).with(["--port", &port, "--advertise", &public])
    });
    let cluster = Quorate::start_with(lab, nodes.collect());
    let owner = cluster.leader();
    for (count, target) in [(1_u32, ""), (16, ""), (256, "at least 75"), (1024, "")] {
        let connect = || (0..count).map(|_| cluster.writer(owner).expect("a connection")).collect();
        let rates = (0..3).map(|_| writers::run_for(connect(), Duration::from_secs(3)).rate());
        let shares = rates.map(|rate| 100.0 * rate * ROUND_TRIP.as_secs_f64() / f64::from(count));
        report::row(
            &format!("{count} writers, against one write per round trip"),
            shares,
            "%",
            target,
        );
    }
}

fn cpu(lab: &Lab, databases: usize, duration: Duration) {
    let cluster =
        Quorate::start_with(lab, lab.nodes_with(3, ["--backup-to", &lab.path_string("b")]));
    idle::fill(&cluster, databases);
    thread::sleep(idle::SETTLE);
    report::row(
        "CPU of an idle node with a backup",
        idle::cpu_percent(&cluster.pids(), duration).iter().map(|percent| percent * 10.0),
        "ms/s",
        "",
    );
}

fn join(lab: &Lab, databases: usize, duration: Duration) {
    const CREATORS: usize = 4;
    let mut cluster = Quorate { nodes: lab.cluster(3) };
    let first = &cluster.nodes[0];
    let create = |number| _ = idle::create(first, number, &json!({ "copies": 3 }));
    under_load(CREATORS, |from, _| (from..databases).step_by(CREATORS).for_each(create), || ());
    let complete_on = |observer: &Node, name: &str| {
        thread::sleep(Duration::from_secs(2));
        let servers =
            eventually("a status", TIMEOUT, || observer.get("/status")).1["servers"].take();
        let server = servers.as_array().expect("a list").iter().find(|it| it["name"] == name);
        let count = |key| server.map_or(0.0, |it| it[key].as_f64().expect("a number"));
        count("copies") - count("arriving")
    };
    while cluster.nodes.iter().any(|node| complete_on(first, &node.name) < databases as f64) {}
    thread::sleep(idle::SETTLE / 3);

    cluster.nodes.push(lab.node(4));
    cluster.nodes[3].start();
    let (before, started, mut copies) = (ResourceUsage::now(&cluster.pids()), Instant::now(), 0.0);
    // Its share is three quarters, but the last few copies would not show the rate.
    while started.elapsed() < duration && copies < databases as f64 * 0.7 {
        copies = complete_on(&cluster.nodes[0], &cluster.nodes[3].name);
    }
    let rate = copies / started.elapsed().as_secs_f64();
    let cpu_us: u64 = ResourceUsage::now(&cluster.pids()).since(&before).cpu_us.iter().sum();
    report::row("copies that a fourth server receives", [rate], "/s", "");
    report::row("CPU of all nodes per copy", [cpu_us as f64 / 1000.0 / copies], "ms", "");
}

fn memory(lab: &Lab, duration: Duration) {
    let cluster =
        Quorate::start_with(lab, lab.nodes_with(3, ["--backup-to", &lab.path_string("b")]));
    let report = |label, target| {
        report::row(label, cluster.nodes.iter().map(anonymous_megabytes), "MB", target);
    };
    report("anonymous memory at first", "");
    let started = Instant::now();
    for node in (0..3).cycle().take_while(|_| started.elapsed() < duration) {
        let connections = (0..16).map(|_| cluster.writer(node).expect("a connection")).collect();
        writers::run_for(connections, Duration::from_secs(1));
        let node = &cluster.nodes[node];
        node.execute("bench", "REPLACE INTO t VALUES (0, hex(randomblob(500000)))").expect("a row");
        node.query("bench", "SELECT * FROM t ORDER BY text").expect("rows");
        node.execute("bench", "DELETE FROM t").expect("a deletion");
    }
    report("after the load", "");
    thread::sleep(idle::SETTLE);
    report("idle again", "at most 40");
    eventually("the database is dropped", TIMEOUT, || {
        match cluster.nodes[0].send_confirmed("DELETE", "/db/bench", &json!({}), "drops-data")? {
            (200 | 404, _) => Ok(()),
            (_, error) => Err(error.to_string()),
        }
    });
    thread::sleep(idle::SETTLE / 3);
    report("without the database", "at most 40");
}

fn anonymous_megabytes(node: &Node) -> f64 {
    let status = fs::read_to_string(format!("/proc/{}/status", node.id())).expect("a process");
    let line = status.lines().find_map(|line| line.strip_prefix("RssAnon:")).expect("a line");
    line.trim_end_matches("kB").trim().parse::<f64>().expect("a number") * 1.024 / 1000.0
}

/// Forwards connections from one loopback port to another, with `delay` in each direction.
/// The threads end with the process.
fn relay(from: u16, to: u16, delay: Duration) {
    let listener = TcpListener::bind(("127.0.0.1", from)).expect("a port");
    thread::spawn(move || {
        for client in listener.incoming().flatten() {
            if let Ok(server) = TcpStream::connect(("127.0.0.1", to)) {
                forward(&client, &server, delay);
                forward(&server, &client, delay);
            }
        }
    });
}

fn forward(from: &TcpStream, to: &TcpStream, delay: Duration) {
    let [mut from, mut to] = [from, to].map(|stream| stream.try_clone().expect("a socket"));
    _ = to.set_nodelay(true);
    let (queue, queued) = mpsc::channel();
    thread::spawn(move || {
        let mut buffer = vec![0; 1 << 18];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            _ = queue.send((Instant::now() + delay, buffer[..length].to_vec()));
        }
    });
    thread::spawn(move || {
        _ = queued.into_iter().try_for_each(|(due, bytes)| {
            thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&bytes)
        });
        _ = to.shutdown(Shutdown::Both);
    });
}
