//! Snapshot transfers that are interrupted by a crash of the receiver, a crash of the donor, or a
//! full disk. The data already received is kept, even if another donor resumes the transfer.
//!
//! The database is 64 MB by default. For 1 GB, run `INTERRUPTED_MB=1024 tests/system.sh interrupted
//! --nocapture`, or the ignored benchmark.

use std::fs;
use std::io::Write as _;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use quorate_tests::{
    HttpClient, Lab, Node, SmallDisk, await_insert, await_rows, check_complete_copies, eventually,
    list_dir, log_field, with_database,
};
use serde_json::{Value, json};

/// The timeout for every wait, sized for transferring 1 GB on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Inserts `megabytes` of 2 kB rows. SQLite generates the data, so the requests are small.
fn fill(node: &Node, megabytes: u64) {
    // An election may interrupt any statement, so each can be repeated.
    let run = |sql: &str| eventually(sql, WAIT_TIMEOUT, || node.execute("demo", sql));
    run("CREATE TABLE IF NOT EXISTS big (id INTEGER PRIMARY KEY, v BLOB)");
    for before in (0..megabytes.div_ceil(2)).map(|batch| batch * 1000) {
        run(&format!(
            "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
             INSERT OR IGNORE INTO big SELECT {before} + i, randomblob(2000) FROM n"
        ));
    }
}

/// A fingerprint of the table, computed from a sample of its rows.
fn content(node: &Node) -> Result<Vec<Value>, String> {
    let sql = "SELECT count(*), sum(id), hex(group_concat(substr(v, 1, 1), '')) FROM big \
               WHERE id % 97 = 0";
    node.query("demo", sql)
}

/// Waits until all copies are online and have the same content.
fn await_copies_equal(nodes: &[Node]) {
    let check = || check_complete_copies(&nodes[0], "demo", nodes.len());
    eventually("all copies are online", WAIT_TIMEOUT, check);
    for node in nodes {
        eventually(&format!("{} has the same content as n1", node.name), WAIT_TIMEOUT, || {
            // Either local read may lag, so repeat both.
            let (actual, expected) = (content(node)?, content(&nodes[0])?);
            if actual == expected { Ok(()) } else { Err("the content differs".to_owned()) }
        });
    }
}

fn shard_dir(node: &Node) -> PathBuf {
    list_dir(node.data.join("shards")).remove(0)
}

/// Deletes the copy of a stopped node.
fn delete_copy(node: &Node) {
    node.copy_dirs().iter().try_for_each(fs::remove_dir_all).expect("removed");
}

/// The number of snapshot bytes that the node has received so far.
fn received_bytes(node: &Node) -> u64 {
    shard_dir(node).join("incoming/copy.sqlite").metadata().map_or(0, |file| file.len())
}

/// Waits until the node has received `bytes`, polling fast to overshoot as little as possible.
fn await_received(node: &Node, bytes: u64) {
    let started = Instant::now();
    while received_bytes(node) < bytes {
        let timed_out = started.elapsed() >= WAIT_TIMEOUT;
        assert!(!timed_out, "{} of {bytes}: {}", received_bytes(node), node.log());
        std::thread::sleep(Duration::from_micros(300));
    }
}

/// The values of the field `name` in the node's log lines that contain `message`.
fn log_fields(node: &Node, message: &str, name: &str) -> Vec<String> {
    let log = node.log();
    let lines = log.lines().filter(|line| line.contains(message));
    lines.filter_map(|line| log_field(line, name)).collect()
}

/// The numeric field `name` of the last completed transfer in the node's log.
fn completed_number(node: &Node, name: &str) -> u64 {
    log_fields(node, TRANSFER_COMPLETED, name).pop().and_then(|n| n.parse().ok()).expect("a number")
}

const TRANSFER_STARTED: &str = "snapshot transfer started";
const TRANSFER_COMPLETED: &str = "snapshot transfer completed";

/// The number of bytes sent over the loopback interface of the client's namespace.
fn loopback_bytes(client: &HttpClient) -> u64 {
    client.inside(|| {
        let text = fs::read_to_string("/proc/thread-self/net/dev").unwrap_or_default();
        let line = text.lines().find(|line| line.trim_start().starts_with("lo:"));
        line.and_then(|line| line.split_whitespace().nth(1)?.parse().ok()).unwrap_or(0)
    })
}

fn check_resume_after_kills(megabytes: u64) {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    fill(&nodes[0], megabytes);
    await_copies_equal(&nodes);
    let size = shard_dir(&nodes[0]).join("1/copy.sqlite").metadata().map_or(0, |file| file.len());
    assert_eq!(nodes[2].stop(), 0);
    delete_copy(&nodes[2]);
    let client = HttpClient::for_node(&nodes[0]);
    let before = loopback_bytes(&client);
    let started = Instant::now();
    // Limit the rate so that the transfer takes about six seconds and can be interrupted.
    let rate = ["--copy-rate", &(megabytes / 6).to_string()];
    nodes[2].start_with(&rate);
    await_received(&nodes[2], size / 4);
    nodes[2].kill();
    let first_kill = received_bytes(&nodes[2]);
    assert!(first_kill < size, "the receiver must be killed during the transfer");
    // Resume, then kill the donor. Another donor must take over.
    nodes[2].start_with(&rate);
    await_received(&nodes[2], first_kill.max(size / 2) + 2_000_000);
    let donor =
        log_fields(&nodes[2], TRANSFER_STARTED, "donor").pop().expect("the donor is logged");
    let donor_index =
        nodes.iter().position(|node| node.name == donor).expect("the donor is one of the nodes");
    nodes[donor_index].kill();
    let second_kill = received_bytes(&nodes[2]);
    assert!(second_kill < size, "the donor must be killed during the transfer");
    nodes[2].await_log(TRANSFER_COMPLETED, WAIT_TIMEOUT);
    let (took, traffic) = (started.elapsed(), loopback_bytes(&client) - before);
    let last_donor =
        log_fields(&nodes[2], TRANSFER_COMPLETED, "donor").pop().expect("the completion is logged");
    assert_ne!(last_donor, donor, "another donor must finish the transfer: {}", nodes[2].log());
    let (bytes, reused) =
        (completed_number(&nodes[2], "bytes"), completed_number(&nodes[2], "reused_bytes"));
    // Some chunks, at least the first, differ between the two donors' files and are fetched again.
    assert!(
        reused >= second_kill / 10 * 9,
        "reused {reused} of {second_kill} received bytes; the snapshot has {bytes}"
    );
    println!(
        "{:.0} MB snapshot, receiver killed at {:.0} MB, donor killed at {:.0} MB: {:.0} MB \
         reused, {:.0} MB of network traffic, {:.1} s including both restarts",
        bytes as f64 / 1e6,
        first_kill as f64 / 1e6,
        second_kill as f64 / 1e6,
        reused as f64 / 1e6,
        traffic as f64 / 1e6,
        took.as_secs_f64(),
    );
    assert!(
        traffic < bytes + bytes / 4,
        "{traffic} bytes of traffic for a snapshot of {bytes} bytes"
    );
    nodes[donor_index].start();
    await_copies_equal(&nodes);
    check_delta_catch_up(&mut nodes, megabytes);
}

/// Checks that a node that missed 1,000 rows gets a delta sync, not a full sync.
fn check_delta_catch_up(nodes: &mut [Node], megabytes: u64) {
    let transfers = log_fields(&nodes[2], TRANSFER_COMPLETED, "bytes").len();
    nodes[2].kill();
    for (id, node) in (0..1000).zip(nodes[..2].iter().cycle()) {
        await_insert(node, id, WAIT_TIMEOUT);
    }
    let client = HttpClient::for_node(&nodes[0]);
    let (before, started) = (loopback_bytes(&client), Instant::now());
    nodes[2].start();
    await_rows(&nodes[2..], "demo", "SELECT count(*) FROM t", &json!([[1000]]), WAIT_TIMEOUT);
    let (took, traffic) = (started.elapsed(), loopback_bytes(&client) - before);
    println!(
        "catching up on 1,000 rows of a {megabytes} MB database: {:.0} kB of traffic, including \
         heartbeats and polling, in {} ms",
        traffic as f64 / 1e3,
        took.as_millis()
    );
    assert!(traffic < 3_000_000, "{traffic} bytes");
    assert_eq!(
        log_fields(&nodes[2], TRANSFER_COMPLETED, "bytes").len(),
        transfers,
        "no full sync may occur"
    );
    await_copies_equal(nodes);
}

#[test]
fn transfer_resumes_after_receiver_and_donor_are_killed() {
    let megabytes = std::env::var("INTERRUPTED_MB").ok().and_then(|mb| mb.parse().ok());
    check_resume_after_kills(megabytes.unwrap_or(64));
}

#[test]
#[ignore = "benchmark: takes minutes and 5 GB of disk"]
fn bench_interrupted_transfer_of_a_gigabyte() {
    check_resume_after_kills(1024);
}

const NO_SPACE: &str = "cannot write the received snapshot";

#[test]
fn transfer_reports_insufficient_disk_space_and_resumes_when_space_is_freed() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    let disk = SmallDisk::mount(&nodes[2].data, 400);
    lab.start(&mut nodes);
    nodes[0].run_ok(&["db", "create", "demo"]);
    fill(&nodes[0], 48);
    await_copies_equal(&nodes);
    assert_eq!(nodes[2].stop(), 0);
    delete_copy(&nodes[2]);
    // The snapshot does not fit to begin with.
    let (free, total) = disk.space();
    let used = (total - free) >> 20;
    disk.resize(used + 24);
    nodes[2].start_with(&["--copy-rate", "8"]);
    eventually("the status reports the lack of disk space", WAIT_TIMEOUT, || {
        let (_, copies) = nodes[0].get("/db/demo/copies")?;
        let on_n3 = copies.as_array().into_iter().flatten().find(|copy| copy["server"] == "n3");
        let text = on_n3.map(ToString::to_string).unwrap_or_default();
        if text.contains("No space left") { Ok(()) } else { Err(text) }
    });
    let log = nodes[2].log();
    assert!(log.contains(NO_SPACE) && log.contains("are free"), "{log}");
    assert!(nodes[2].is_running(), "the node must keep running");
    assert_eq!(received_bytes(&nodes[2]), 0, "a transfer that cannot fit must not start");
    let insert = json!({ "sql": "INSERT INTO big (v) VALUES (x'00')" });
    nodes[1].post_ok("/db/demo/execute", &insert).unwrap();
    // The snapshot fits, but another file takes the space during the transfer.
    let before = log_fields(&nodes[2], NO_SPACE, "shard").len();
    disk.resize(used + 90);
    await_received(&nodes[2], 4_000_000);
    let filler_path = nodes[2].data.join("filler");
    let mut filler = fs::File::create(&filler_path).expect("a file");
    while log_fields(&nodes[2], TRANSFER_COMPLETED, "bytes").is_empty() {
        let (free, total) = disk.space();
        if free <= total / 20 {
            break;
        }
        filler.write_all(&vec![1; 1 << 20]).expect("the filler is written");
    }
    let was_interrupted =
        eventually("the transfer runs out of disk space or completes", WAIT_TIMEOUT, || {
            let failed = log_fields(&nodes[2], NO_SPACE, "shard").len() > before;
            let done = !log_fields(&nodes[2], TRANSFER_COMPLETED, "bytes").is_empty();
            if failed || done { Ok(failed) } else { Err(nodes[2].log()) }
        });
    assert!(
        nodes[2].is_running(),
        "the transfer must not use the space reserved for the logs: {}",
        nodes[2].log()
    );
    let received = received_bytes(&nodes[2]);
    // A deleted file occupies disk space until it is closed.
    drop(filler);
    fs::remove_file(&filler_path).expect("removed");
    await_copies_equal(&nodes);
    let reused = completed_number(&nodes[2], "reused_bytes");
    println!("disk full after {received} bytes, of which {reused} were reused");
    assert!(!was_interrupted || reused >= received / 10 * 9, "{reused} of {received}");
    nodes[2].run_ok(&["verify", "demo"]);
}

#[test]
fn restore_that_does_not_fit_is_rejected_and_writes_continue() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(1);
    let disk = SmallDisk::mount(&nodes[0].data, 64);
    lab.start(&mut nodes);
    let node = &mut nodes[0];
    node.run_ok(&["db", "create", "demo"]);
    let write = || {
        let insert = json!({ "sql": "INSERT INTO kept (v) VALUES (randomblob(1000000))" });
        assert_eq!(node.post("/db/demo/execute", &insert).map(|a| a.0), Ok(200), "{}", node.log());
    };
    let table = json!({ "sql": "CREATE TABLE kept (id INTEGER PRIMARY KEY, v BLOB)" });
    node.post_ok("/db/demo/execute", &table).unwrap();
    write();
    let (free, _) = disk.space();
    // The first file exceeds the free space. The second fits once, but a restore also stages a
    // second copy.
    for megabytes in [200, (free >> 20) * 2 / 3] {
        let file = lab.path(&format!("{megabytes}.sqlite"));
        let conn = rusqlite::Connection::open(&file).expect("a database");
        let rows = format!(
            "CREATE TABLE big (v BLOB);
             WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {megabytes})
             INSERT INTO big SELECT zeroblob(1000000) FROM n"
        );
        conn.execute_batch(&rows).expect("rows");
        drop(conn);
        let file = file.display().to_string();
        let (code, output) = node.run(&["restore", "demo", &file, "--yes"]);
        assert!(code != 0 && output.contains("No space left"), "{code}: {output}");
        write();
        // The space of a large file may be freed after the response is sent.
        eventually("the disk space is freed", WAIT_TIMEOUT, || match disk.space().0 {
            free_now if free_now + (8 << 20) > free => Ok(()),
            free_now => Err(format!("{megabytes} MB: {free_now} bytes are free, {free} before")),
        });
    }
    assert!(node.is_running(), "{}", node.log());
}

#[test]
fn full_disk_during_writes_loses_nothing_and_recovers_when_space_is_freed() {
    check_disk_fills_during_writes(false);
}

#[test]
fn other_nodes_accept_writes_while_the_owners_disk_is_full() {
    check_disk_fills_during_writes(true);
}

fn check_disk_fills_during_writes(others_write: bool) {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    let disk = SmallDisk::mount(&nodes[0].data, 16);
    lab.start(&mut nodes);
    nodes[0].run_ok(&["db", "create", "demo"]);
    let run = |node: &Node, sql: &str| node.execute("demo", sql);
    run(&nodes[0], "CREATE TABLE big (id INTEGER PRIMARY KEY, v BLOB)").expect("acknowledged");
    // Write through the node with the small disk until it rejects writes, or far more than fits.
    let insert = "INSERT INTO big (v) VALUES (randomblob(300000))";
    let mut acknowledged = 0;
    eventually("the node logs that it lacks disk space", WAIT_TIMEOUT, || {
        while run(&nodes[0], insert).is_ok() && acknowledged < 200 {
            acknowledged += 1;
        }
        let log = nodes[0].log();
        let messages = ["No space left", "disk is full", "nearly full", "short of space"];
        if messages.iter().any(|message| log.contains(message)) { Ok(()) } else { Err(log) }
    });
    assert!(acknowledged > 3, "{acknowledged}: {}", nodes[0].log());
    let small_insert = "INSERT INTO big (v) VALUES (x'00')";
    if others_write {
        eventually("the other nodes accept writes", WAIT_TIMEOUT, || run(&nodes[1], small_insert));
    }
    let sql = "SELECT count(*) FROM big WHERE length(v) = 300000";
    let count =
        |node: &Node| node.query("demo", sql).expect("rows")[0][0].as_u64().expect("a count");
    disk.resize(400);
    // The node exits with code 7 if its log ran out of space, and keeps running if only its copy
    // did.
    eventually("n1 accepts writes", WAIT_TIMEOUT, || {
        if !nodes[0].is_running() {
            assert_eq!(nodes[0].exit_code(), 7, "{}", nodes[0].log());
            nodes[0].start();
        }
        run(&nodes[0], small_insert)
    });
    lab.await_cluster(&nodes);
    await_copies_equal(&nodes);
    let actual = count(&nodes[0]);
    assert!(
        actual >= acknowledged,
        "{acknowledged} rows were acknowledged, but only {actual} exist"
    );
    assert_eq!(count(&nodes[0]), count(&nodes[1]));
    nodes[0].run_ok(&["verify", "demo"]);
}
