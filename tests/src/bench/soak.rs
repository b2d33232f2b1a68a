//! Hours of writes and random kills, with a continuous backup and a change feed.
//!
//! Each writer counts up in a row of its own, and an update fails unless it finds the previous
//! number. So a lost write shows at once, and the data keeps its size: whatever grows is a leak. The
//! first node is never killed, because a restart would hide a leak of memory or descriptors.

use std::io::{BufRead as _, BufReader};
use std::path::Path;
use std::process::Stdio;
use std::sync::atomic::{AtomicI64, Ordering};
use std::thread::{scope, sleep};
use std::time::{Duration, Instant};

use clap::Args;
use quorate_tests::{
    HttpClient, Lab, Node, Process, Running, SETTLE_TIMEOUT, await_verified, eventually,
    files_under, list_dir, resident_kb, under_load,
};
use serde_json::{Value, json};

use crate::cluster::Quorate;
use crate::report::Samples;

const WRITERS: usize = 8;
/// A repeated request finds its own number.
const UPDATE: &str =
    "UPDATE t SET text = ?1 WHERE id = ?2 AND text + 0 IN (?1 - 1, ?1) RETURNING id";
/// The limits are short enough for the backup and the feed to reach their full size early in a run.
const BACKUP_FLAGS: [&str; 4] = ["--backup-retention", "3m", "--backup-snapshot-interval", "1m"];
const FEED_MEGABYTES: &str = "4";
const FIGURES: [&str; 5] = ["memory, MB", "descriptors", "threads", "data, MB", "backup, MB"];

#[derive(Args)]
pub(crate) struct Options {
    /// Duration of the run
    #[arg(long = "seconds", value_name = "SECONDS", default_value = "7200", value_parser = crate::seconds)]
    duration: Duration,
    /// Each writer's pause between two writes, in milliseconds
    #[arg(long, value_name = "MS", default_value_t = 10)]
    pause_ms: u64,
}

pub(crate) fn run(lab: &Lab, options: &Options) {
    let store = lab.path_string("store");
    let nodes = lab.nodes_with(3, ["--backup-to", &store]).into_iter();
    let mut cluster = Quorate::start_with(lab, nodes.map(|it| it.with(BACKUP_FLAGS)).collect());
    let first = &cluster.nodes[0];
    for writer in 0..WRITERS {
        first.run_ok(&["sql", "bench", &format!("INSERT INTO t VALUES ({writer}, 0)")]);
    }
    let feed = ["--change-feed", "on", "--change-feed-max-size", FEED_MEGABYTES];
    first.run_ok(&[&["db", "config", "bench", "--yes"], &feed[..]].concat());
    let mut follow = first.command(&["changes", "bench", "--follow", "--json", "--snapshot"]);
    let mut consumer = Process::spawn(follow.stdout(Stdio::piped()));
    let events = BufReader::new(consumer.child.stdout.take().expect("a pipe"));
    let clients = Vec::from_iter(cluster.nodes.iter().map(HttpClient::for_node));
    let consumed = [const { AtomicI64::new(-1) }; WRITERS];

    scope(|scope| {
        // Owned by this closure, so that a panic ends the consumer, and with it the thread.
        let _consumer = consumer;
        scope.spawn(|| events.lines().map_while(Result::ok).for_each(|it| consume(&it, &consumed)));
        let pause = Duration::from_millis(options.pause_ms);
        let write = |writer, is_running: Running<'_>| count_up(&clients, writer, pause, is_running);
        let disturb = || kill_and_measure(&mut cluster, store.as_ref(), options.duration);
        let written = under_load(WRITERS, write, disturb);

        await_verified(&cluster.nodes[0], "bench");
        eventually("the feed has every write", SETTLE_TIMEOUT, || {
            let seen = consumed.each_ref().map(|it| it.load(Ordering::Relaxed));
            if seen[..] == written { Ok(()) } else { Err(format!("{seen:?} of {written:?}")) }
        });
        eventually("the backup has every write", SETTLE_TIMEOUT, || {
            let restored = restore(lab, &store)?;
            if restored == written { Ok(()) } else { Err(format!("{restored:?} of {written:?}")) }
        });
        let total: i64 = written.iter().sum();
        println!("All {total} acknowledged writes are in every copy, the feed and the backup.");
    });
}

/// Writes one number after another through random nodes, and returns the last.
fn count_up(
    clients: &[HttpClient],
    writer: usize,
    pause: Duration,
    is_running: Running<'_>,
) -> i64 {
    let mut number = 0;
    while is_running() {
        number += 1;
        let rows = eventually("a write succeeds", 4 * SETTLE_TIMEOUT, || {
            update(&clients[fastrand::usize(..clients.len())], writer, number)
        });
        assert_eq!(rows, 1, "writer {writer} has lost its write {}", number - 1);
        sleep(pause);
    }
    number
}

/// Returns the number of updated rows. Every other writer uses an interactive transaction.
fn update(client: &HttpClient, writer: usize, number: i64) -> Result<usize, String> {
    let statements = match writer % 2 {
        0 => &[UPDATE][..],
        _ => &["BEGIN IMMEDIATE", UPDATE, "COMMIT"],
    };
    let integer = |value: String| json!({ "type": "integer", "value": value });
    let (mut baton, mut rows) = (Value::Null, 0);
    for sql in statements {
        let args = [integer(number.to_string()), integer(writer.to_string())];
        let args = if *sql == UPDATE { &args[..] } else { &[] };
        let mut requests = vec![json!({ "type": "execute", "stmt": { "sql": sql, "args": args } })];
        requests.extend((Some(sql) == statements.last()).then(|| json!({ "type": "close" })));
        let body = json!({ "baton": baton, "requests": requests });
        let (_, mut response) = client.post("/db/bench/v2/pipeline", &body)?;
        let result = response["results"][0]["response"]["result"]["rows"].as_array();
        rows += result.ok_or_else(|| response.to_string())?.len();
        baton = response["baton"].take();
    }
    Ok(rows)
}

/// Checks that an event has its writer's next number.
fn consume(line: &str, consumed: &[AtomicI64]) {
    let event: Value = serde_json::from_str(line).expect("an event");
    let Some(writer) = event["after"]["id"].as_u64() else { return };
    let number = event["after"]["text"].as_str().and_then(|it| it.parse().ok()).expect("a number");
    let last = consumed[usize::try_from(writer).expect("a writer")].swap(number, Ordering::Relaxed);
    assert!(last == -1 || (event["op"] == "u" && number == last + 1), "{line} follows {last}");
}

/// The numbers in the backup.
fn restore(lab: &Lab, store: &str) -> Result<Vec<i64>, String> {
    let file = lab.path_string("restored.sqlite");
    let _ = std::fs::remove_file(&file);
    let (_, output) = lab.run(1, &["restore", "bench", "--from", store, "--output", &file]);
    let read = || -> rusqlite::Result<Vec<i64>> {
        let conn = rusqlite::Connection::open(&file)?;
        conn.prepare("SELECT text + 0 FROM t ORDER BY id")?
            .query_map([], |row| row.get(0))?
            .collect()
    };
    read().map_err(|error| format!("{error}: {output}"))
}

/// Kills a node about three times a minute, and prints the medians of each eighth of the run.
fn kill_and_measure(cluster: &mut Quorate, store: &Path, duration: Duration) {
    let print = |first: &str, kills: &str, cells: [String; FIGURES.len()]| {
        println!("{first:>8}{kills:>7}{}", cells.map(|cell| format!("{cell:>13}")).concat());
    };
    println!("The figures are those of the node that is never killed, and should stay level.");
    print("minutes", "kills", FIGURES.map(str::to_owned));
    let started = Instant::now();
    for part in 1..=8 {
        let mut samples = Vec::new();
        while started.elapsed() < duration * part / 8 {
            sleep(Duration::from_millis(fastrand::u64(..30_000)));
            samples.push(measure(&cluster.nodes[0], store));
            let victim = fastrand::usize(1..cluster.nodes.len());
            // A node that keeps crashing is not given the shard, so an owner would never be killed.
            // Unlike inserts, updates do not wait for a static owner that is down.
            let owner = &cluster.nodes[fastrand::usize(..cluster.nodes.len())].name;
            cluster.nodes[0].run_ok(&["server", "set-owner", "bench", owner]);
            eventually("the shard has moved", SETTLE_TIMEOUT, || {
                let current = &cluster.nodes[cluster.leader()].name;
                if current == owner { Ok(()) } else { Err(current.clone()) }
            });
            cluster.nodes[victim].kill();
            sleep(Duration::from_millis(fastrand::u64(..10_000)));
            cluster.nodes[victim].start();
            cluster.wait_online(0);
        }
        let median = |at: usize| Samples::from_iter(samples.iter().map(|it| it[at])).median();
        let medians = std::array::from_fn(|at| format!("{:.1}", median(at)));
        print(&(started.elapsed().as_secs() / 60).to_string(), &samples.len().to_string(), medians);
    }
}

fn measure(node: &Node, store: &Path) -> [f64; FIGURES.len()] {
    let count = |name| list_dir(format!("/proc/{}/{name}", node.id())).len() as f64;
    let megabytes = |dir: &Path| {
        let sizes = files_under(dir).into_iter().filter_map(|file| file.metadata().ok());
        sizes.map(|it| it.len()).sum::<u64>() as f64 / 1e6
    };
    let memory = resident_kb(node.id()) as f64 / 1e3;
    [memory, count("fd"), count("task"), megabytes(&node.data), megabytes(store)]
}
