//! Snapshot transfers that are interrupted by a crash of the receiver, a crash of the donor, or a
//! full disk. The data already received is kept, even if another donor resumes the transfer.
//!
//! The database is 64 MB by default. For 1 GB, run `INTERRUPTED_MB=1024 tests/system.sh interrupted
//! --nocapture`, or the ignored benchmark.

use std::fs;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use quorate_tests::{HttpClient, Lab, Node, eventually};
use serde_json::{Value, json};

use crate::databases::{data_dir, is_duplicate_row, post, with_database};

/// The timeout for every wait, sized for transferring 1 GB on a busy machine.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// Inserts `megabytes` of 2 kB rows. SQLite generates the data, so the requests are small.
fn fill(node: &Node, megabytes: u64) {
    let client = HttpClient::for_node(node);
    let run = |sql: &str| {
        let response = client.post("/db/demo/execute", &json!({ "sql": sql }));
        assert_eq!(response.as_ref().map(|a| a.0), Ok(200), "{response:?}");
    };
    run("CREATE TABLE big (id INTEGER PRIMARY KEY, v BLOB)");
    for _ in 0..megabytes.div_ceil(2) {
        run("WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000)
             INSERT INTO big (v) SELECT randomblob(2000) FROM n");
    }
}

/// A fingerprint of the table, computed from a sample of its rows.
fn content(node: &Node) -> Result<Value, String> {
    let sql = "SELECT count(*), sum(id), hex(group_concat(substr(v, 1, 1), '')) FROM big \
               WHERE id % 97 = 0";
    let (code, body) = post(node, "/db/demo/query", &json!({ "sql": sql }))?;
    if code == 200 { Ok(body["results"][0]["rows"][0].clone()) } else { Err(body.to_string()) }
}

/// Waits until all copies are online and have the same content.
fn await_copies_equal(nodes: &[Node]) {
    eventually("all copies are online", WAIT_TIMEOUT, || {
        let (_, copies) = nodes[0].get("/db/demo/copies")?;
        let online = |copy: &&Value| copy["status"] == "ONLINE" && copy["state"] == "whole";
        let count = copies.as_array().map_or(0, |all| all.iter().filter(online).count());
        if count == nodes.len() { Ok(()) } else { Err(copies.to_string()) }
    });
    for node in nodes {
        eventually(&format!("{} has the same content as n1", node.name), WAIT_TIMEOUT, || {
            // Either local read may lag, so repeat both.
            let (actual, expected) = (content(node)?, content(&nodes[0])?);
            if actual == expected { Ok(()) } else { Err("the content differs".to_owned()) }
        });
    }
}

fn shard_dir(node: &Node) -> PathBuf {
    let shards = fs::read_dir(node.data.join("shards")).expect("the shards directory exists");
    shards.flatten().next().expect("a shard directory").path()
}

/// Deletes the copy of a stopped node.
fn delete_copy(node: &Node) {
    for copy in fs::read_dir(shard_dir(node)).expect("a directory").flatten() {
        fs::remove_dir_all(copy.path()).expect("removed");
    }
}

/// The number of snapshot bytes that the node has received so far.
fn received_bytes(node: &Node) -> u64 {
    shard_dir(node).join("incoming/copy.sqlite").metadata().map_or(0, |file| file.len())
}

/// Waits until the node has received `bytes`, polling fast to overshoot as little as possible.
fn await_received(node: &Node, bytes: u64) {
    let started = Instant::now();
    while received_bytes(node) < bytes {
        assert!(
            started.elapsed() < WAIT_TIMEOUT,
            "{} of {bytes}: {}",
            received_bytes(node),
            node.log()
        );
        std::thread::sleep(Duration::from_micros(300));
    }
}

/// The values of the field `name` in the node's log lines that contain `message`.
fn log_fields(node: &Node, message: &str, name: &str) -> Vec<String> {
    let log = node.log();
    let lines = log.lines().filter(|line| line.contains(message));
    let value = |line: &str| {
        let rest = line.split_once(&format!(" {name}="))?.1;
        Some(rest.split_whitespace().next()?.trim_matches('"').to_owned())
    };
    lines.filter_map(value).collect()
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
    let first = received_bytes(&nodes[2]);
    assert!(first < size, "the receiver must be killed during the transfer");
    // Resume, then kill the donor. Another donor must take over.
    nodes[2].start_with(&rate);
    await_received(&nodes[2], first.max(size / 2) + 2_000_000);
    let donor =
        log_fields(&nodes[2], TRANSFER_STARTED, "donor").pop().expect("the donor is logged");
    let at =
        nodes.iter().position(|node| node.name == donor).expect("the donor is one of the nodes");
    nodes[at].kill();
    let second = received_bytes(&nodes[2]);
    assert!(second < size, "the donor must be killed during the transfer");
    eventually("the transfer completes", WAIT_TIMEOUT, || {
        let done = log_fields(&nodes[2], TRANSFER_COMPLETED, "donor");
        if done.is_empty() { Err(nodes[2].log()) } else { Ok(()) }
    });
    let (took, traffic) = (started.elapsed(), loopback_bytes(&client) - before);
    let last =
        log_fields(&nodes[2], TRANSFER_COMPLETED, "donor").pop().expect("the completion is logged");
    assert_ne!(last, donor, "another donor must finish the transfer: {}", nodes[2].log());
    let number = |name: &str| -> u64 {
        log_fields(&nodes[2], TRANSFER_COMPLETED, name)
            .pop()
            .and_then(|n| n.parse().ok())
            .expect("a number")
    };
    let (bytes, kept) = (number("bytes"), number("reused_bytes"));
    // Some chunks, at least the first, differ between the two donors' files and are fetched again.
    assert!(
        kept >= second / 10 * 9,
        "reused {kept} of {second} received bytes; the snapshot has {bytes}"
    );
    println!(
        "{:.0} MB snapshot, receiver killed at {:.0} MB, donor killed at {:.0} MB: {:.0} MB \
         reused, {:.0} MB of network traffic, {:.1} s including both restarts",
        bytes as f64 / 1e6,
        first as f64 / 1e6,
        second as f64 / 1e6,
        kept as f64 / 1e6,
        traffic as f64 / 1e6,
        took.as_secs_f64(),
    );
    assert!(
        traffic < bytes + bytes / 4,
        "{traffic} bytes of traffic for a snapshot of {bytes} bytes"
    );
    nodes[at].start();
    await_copies_equal(&nodes);
    check_delta_catch_up(&mut nodes, megabytes);
}

/// Checks that a node that missed 1,000 rows gets a delta sync, not a full sync.
fn check_delta_catch_up(nodes: &mut [Node], megabytes: u64) {
    let copies = log_fields(&nodes[2], TRANSFER_COMPLETED, "bytes").len();
    nodes[2].kill();
    for id in 0..1000 {
        let body = json!({ "sql": "INSERT INTO t VALUES (?, 1, 1)", "args": [id] });
        eventually("the row is inserted", WAIT_TIMEOUT, || {
            match post(&nodes[id % 2], "/db/demo/execute", &body)? {
                (200, _) => Ok(()),
                (400, output) if is_duplicate_row(&output) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
    let client = HttpClient::for_node(&nodes[0]);
    let (before, started) = (loopback_bytes(&client), Instant::now());
    nodes[2].start();
    eventually("n3 has all rows", WAIT_TIMEOUT, || {
        let (code, body) =
            post(&nodes[2], "/db/demo/query", &json!({ "sql": "SELECT count(*) FROM t" }))?;
        let actual = &body["results"][0]["rows"][0][0];
        if code == 200 && *actual == 1000 { Ok(()) } else { Err(body.to_string()) }
    });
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
        copies,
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

/// A tmpfs, unmounted when dropped.
struct Disk(PathBuf);

impl Disk {
    /// Prints a notice and returns `NotNeeded` if mounting is not permitted.
    fn mount(path: &Path, megabytes: u32) -> Option<Self> {
        fs::create_dir_all(path).expect("a directory");
        let options = format!("size={megabytes}m,mode=700");
        let mut command = Command::new("mount");
        command.args(["-t", "tmpfs", "-o", &options, "quorate-test"]).arg(path);
        if command.status().is_ok_and(|status| status.success()) {
            return Some(Self(path.to_owned()));
        }
        eprintln!("SKIPPED: a tmpfs cannot be mounted here; run this test as root");
        None
    }

    fn resize(&self, megabytes: u32) {
        let options = format!("remount,size={megabytes}m");
        let resized = Command::new("mount").args(["-o", &options]).arg(&self.0).status();
        assert!(resized.is_ok_and(|status| status.success()), "failed to resize the tmpfs");
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

/// The free and total bytes of the file system that contains `path`.
fn disk_space(path: &Path) -> (u64, u64) {
    let disk = rustix::fs::statvfs(path).expect("a file system");
    (disk.f_bavail * disk.f_frsize, disk.f_blocks * disk.f_frsize)
}

const NO_SPACE: &str = "cannot write the received snapshot";

#[test]
fn transfer_reports_insufficient_disk_space_and_resumes_when_space_is_freed() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(3);
    let Some(disk) = Disk::mount(&nodes[2].data, 400) else { return };
    nodes.iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes);
    let (code, output) = lab.run(1, &["db", "create", "demo", "--data", &data_dir(&nodes[0])]);
    assert_eq!(code, 0, "{output}");
    fill(&nodes[0], 48);
    await_copies_equal(&nodes);
    assert_eq!(nodes[2].stop(), 0);
    delete_copy(&nodes[2]);
    // The snapshot does not fit to begin with.
    let (free, all) = disk_space(&nodes[2].data);
    let used = (all - free) >> 20;
    let megabytes = |bytes: u64| u32::try_from(bytes).expect("the size fits in u32");
    disk.resize(megabytes(used + 24));
    nodes[2].start_with(&["--copy-rate", "8"]);
    eventually("the status reports the lack of disk space", WAIT_TIMEOUT, || {
        let (_, copies) = nodes[0].get("/db/demo/copies")?;
        let own = copies.as_array().into_iter().flatten().find(|copy| copy["server"] == "n3");
        let text = own.map(ToString::to_string).unwrap_or_default();
        if text.contains("No space left") { Ok(()) } else { Err(text) }
    });
    let log = nodes[2].log();
    assert!(log.contains(NO_SPACE) && log.contains("are free"), "{log}");
    assert!(nodes[2].is_running(), "the node must keep running");
    assert_eq!(received_bytes(&nodes[2]), 0, "a transfer that cannot fit must not start");
    let more = json!({ "sql": "INSERT INTO big (v) VALUES (x'00')" });
    assert_eq!(post(&nodes[1], "/db/demo/execute", &more).map(|a| a.0), Ok(200));
    // The snapshot fits, but another file takes the space during the transfer.
    let before = log_fields(&nodes[2], NO_SPACE, "shard").len();
    disk.resize(megabytes(used + 90));
    await_received(&nodes[2], 4_000_000);
    let filler_path = nodes[2].data.join("somebody-elses");
    let mut filler = fs::File::create(&filler_path).expect("a file");
    while log_fields(&nodes[2], TRANSFER_COMPLETED, "bytes").is_empty() {
        let (free, all) = disk_space(&nodes[2].data);
        if free <= all / 20 {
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
    let kept = log_fields(&nodes[2], TRANSFER_COMPLETED, "reused_bytes")
        .pop()
        .and_then(|kept| kept.parse::<u64>().ok());
    println!("disk full after {received} bytes, of which {kept:?} were reused");
    let kept = kept.expect("a number");
    assert!(!was_interrupted || kept >= received / 10 * 9, "{kept} of {received}");
    let (code, output) = lab.run(1, &["verify", "demo", "--data", &data_dir(&nodes[2])]);
    assert_eq!(code, 0, "{output}");
}

#[test]
fn restore_that_does_not_fit_is_rejected_and_writes_continue() {
    let lab = Lab::loopback();
    let mut nodes = lab.nodes(1);
    let Some(_disk) = Disk::mount(&nodes[0].data, 64) else { return };
    nodes.iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes);
    let dir = data_dir(&nodes[0]);
    let node = &mut nodes[0];
    let (code, output) = lab.run(1, &["db", "create", "demo", "--data", &dir]);
    assert_eq!(code, 0, "{output}");
    let write = || {
        let insert = json!({ "sql": "INSERT INTO kept (v) VALUES (randomblob(1000000))" });
        assert_eq!(post(node, "/db/demo/execute", &insert).map(|a| a.0), Ok(200), "{}", node.log());
    };
    let table = json!({ "sql": "CREATE TABLE kept (id INTEGER PRIMARY KEY, v BLOB)" });
    assert_eq!(post(node, "/db/demo/execute", &table).map(|a| a.0), Ok(200));
    write();
    let (free, _) = disk_space(&node.data);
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
        let (code, output) = lab.run(1, &["restore", "demo", &file, "--yes", "--data", &dir]);
        assert!(code != 0 && output.contains("No space left"), "{code}: {output}");
        write();
        // The space of a large file may be freed after the response is sent.
        eventually("the disk space is freed", WAIT_TIMEOUT, || match disk_space(&node.data).0 {
            now if now + (8 << 20) > free => Ok(()),
            now => Err(format!("{megabytes} MB: {now} bytes are free, {free} before")),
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
    let Some(disk) = Disk::mount(&nodes[0].data, 16) else { return };
    nodes.iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes);
    let (code, output) = lab.run(1, &["db", "create", "demo", "--data", &data_dir(&nodes[0])]);
    assert_eq!(code, 0, "{output}");
    let run = |node: &Node, sql: &str| post(node, "/db/demo/execute", &json!({ "sql": sql }));
    let created = run(&nodes[0], "CREATE TABLE big (id INTEGER PRIMARY KEY, v BLOB)");
    assert_eq!(created.map(|response| response.0), Ok(200));
    // Write through the node with the small disk until it rejects writes.
    let insert = "INSERT INTO big (v) VALUES (randomblob(300000))";
    let mut acknowledged = 0;
    eventually("the node logs that its disk is full", WAIT_TIMEOUT, || {
        while matches!(run(&nodes[0], insert), Ok((200, _))) && acknowledged < 200 {
            acknowledged += 1;
        }
        let log = nodes[0].log();
        let messages = ["No space left", "disk is full", "nearly full"];
        if messages.iter().any(|message| log.contains(message)) { Ok(()) } else { Err(log) }
    });
    assert!(acknowledged > 3, "{acknowledged}: {}", nodes[0].log());
    let last = "INSERT INTO big (v) VALUES (x'00')";
    if others_write {
        eventually("the other nodes accept writes", WAIT_TIMEOUT, || match run(&nodes[1], last)? {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
    let count = |node: &Node| -> Result<u64, String> {
        let sql = json!({ "sql": "SELECT count(*) FROM big WHERE length(v) = 300000" });
        let (code, body) = post(node, "/db/demo/query", &sql)?;
        let actual = body["results"][0]["rows"][0][0].as_u64();
        actual.filter(|_| code == 200).ok_or_else(|| body.to_string())
    };
    disk.resize(400);
    // The node exits with code 7 if its log ran out of space, and keeps running if only its copy
    // did.
    eventually("n1 accepts writes", WAIT_TIMEOUT, || {
        if !nodes[0].is_running() {
            assert_eq!(nodes[0].exit_code(), 7, "{}", nodes[0].log());
            nodes[0].start();
        }
        match run(&nodes[0], last)? {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    lab.await_cluster(&nodes);
    await_copies_equal(&nodes);
    let actual = count(&nodes[0]).expect("a response");
    assert!(
        actual >= acknowledged,
        "{acknowledged} rows were acknowledged, but only {actual} exist"
    );
    assert_eq!(count(&nodes[0]), count(&nodes[1]));
    let (code, output) = lab.run(1, &["verify", "demo", "--data", &data_dir(&nodes[0])]);
    assert_eq!(code, 0, "{output}");
}
