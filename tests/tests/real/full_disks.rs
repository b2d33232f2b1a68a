//! Disks that fill up: what gives way, who owns the shard, and the way out.

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, SmallDisk, await_copies_online, await_rows,
    await_verified, eventually, list_dir, with_database, with_database_on,
};
use serde_json::{Value, json};

/// Of a disk of this size, 4 MiB are reserved for the logs and 4 MiB for deletes.
const DISK_MIB: u64 = 64;
const REWRITE: &str = "UPDATE t SET number = randomblob(4000)";
const SQLITE_FULL: i64 = 13;

fn small_disks(lab: &Lab, count: usize) -> Vec<SmallDisk> {
    (1..=count).map(|number| SmallDisk::mount(&lab.node(number).data, DISK_MIB)).collect()
}

/// Inserts rows of 4,000 bytes.
fn insert(rows: u32) -> String {
    format!(
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows}) \
         INSERT INTO t (number) SELECT randomblob(4000) FROM n"
    )
}

/// Runs a write, and returns the message if it is refused for lack of space.
#[track_caller]
fn refusal(node: &Node, sql: &str) -> Option<String> {
    let body = json!({ "sql": sql, "timeout_ms": 60_000 });
    let (status, reply) = node.post("/db/demo/execute", &body).expect("a response");
    assert!(status == 200 || reply["code"] == SQLITE_FULL, "{sql}: {status} {reply}");
    let message = reply["error"].as_str()?;
    assert!(!message.contains("/log"), "{message}");
    Some(message.to_owned())
}

#[track_caller]
fn write(node: &Node, sql: &str) {
    assert_eq!(refusal(node, sql), None, "{sql}");
}

/// Runs a statement as ORMs do, with `BEGIN` and `COMMIT` in requests of their own.
/// Only a change of owner, which a busy machine can cause, is a reason to try again.
#[track_caller]
fn write_in_transaction(node: &Node, sql: &str) {
    eventually("the transaction commits", SETTLE_TIMEOUT, || {
        let mut baton = Value::Null;
        for sql in ["BEGIN", sql, "COMMIT"] {
            let requests = [json!({ "type": "execute", "stmt": { "sql": sql } })];
            let body = json!({ "baton": baton, "requests": requests });
            let reply = node.post_ok("/db/demo/v2/pipeline", &body).expect("a response");
            if reply["results"][0]["error"]["code"] == "TRANSACTION_LOST" {
                return Err(reply.to_string());
            }
            assert_eq!(reply["results"][0]["type"], "ok", "{sql}: {reply}");
            baton = reply["baton"].clone();
        }
        Ok(())
    });
}

fn owner(asked: &Node, nodes: &[Node]) -> Result<usize, String> {
    let (_, database) = asked.get("/db/demo")?;
    let name = &database["shards"]["main"]["owner"];
    nodes.iter().position(|node| *name == *node.name).ok_or_else(|| database.to_string())
}

/// Waits until `quorate status` shows `text`, or until it no longer does.
#[track_caller]
fn await_status(node: &Node, text: &str, is_shown: bool) {
    eventually(&format!("status shows {text}: {is_shown}"), SETTLE_TIMEOUT, || {
        let (_, output) = node.run(&["status"]);
        if output.contains(text) == is_shown { Ok(()) } else { Err(output) }
    });
}

#[track_caller]
fn await_readiness(nodes: &[Node], expected: u16) {
    for node in nodes {
        eventually(&format!("/readyz is {expected}"), SETTLE_TIMEOUT, || {
            let (status, body) = node.get("/readyz")?;
            if status == expected { Ok(()) } else { Err(body.to_string()) }
        });
    }
}

#[test]
fn log_retention_gives_way_to_writes() {
    for count in [1, 3] {
        let lab = Lab::loopback();
        let _disks = small_disks(&lab, count);
        let nodes = with_database(&lab, count);
        await_copies_online(&nodes);
        write(&nodes[0], &insert(250));
        for _ in 0..DISK_MIB {
            write(&nodes[0], REWRITE);
            write_in_transaction(&nodes[0], REWRITE);
        }
        // This needs most of the space that the log has taken again.
        write(&nodes[0], &insert(2_500));
        await_verified(&nodes[0], "demo");
    }
}

#[test]
fn idle_node_frees_its_log_when_another_program_takes_the_space() {
    let lab = Lab::loopback();
    let disks = small_disks(&lab, 1);
    let nodes = with_database(&lab, 1);
    write(&nodes[0], &insert(250));
    (0..20).for_each(|_| write(&nodes[0], REWRITE));
    // A segment can be freed only while there is room for its live entries.
    let segments = list_dir(nodes[0].data.join("log"));
    assert!(segments.iter().all(|it| it.metadata().is_ok_and(|it| it.len() <= 4 << 20)));
    disks[0].fill_except(3 << 20);
    eventually("the log is reclaimed", SETTLE_TIMEOUT, || match disks[0].space() {
        (free, _) if free > 18 << 20 => Ok(()),
        space => Err(format!("{space:?}")),
    });
}

#[test]
fn server_without_room_hands_over_its_shard_and_catches_up_later() {
    let lab = Lab::loopback();
    let disks = small_disks(&lab, 3);
    let mut nodes = with_database(&lab, 3);
    await_copies_online(&nodes);
    let short = eventually("the shard has an owner", SETTLE_TIMEOUT, || owner(&nodes[0], &nodes));
    let other = (short + 1) % 3;
    disks[short].fill_except(5 << 19);
    write(&nodes[other], &insert(1));
    eventually("the new owner is reported", SETTLE_TIMEOUT, || {
        let owner = owner(&nodes[other], &nodes)?;
        let status = |node: &Node| node.run(&["status", "--db", "demo"]).1;
        if owner == short { Err(nodes.iter().map(status).collect()) } else { Ok(()) }
    });
    // Write for longer than the interval at which a shard returns to its preferred owner.
    let (start, mut rows) = (std::time::Instant::now(), 1);
    while rows < 2_000 || start.elapsed().as_secs() < 12 {
        let count = if rows < 2_000 { 100 } else { 1 };
        write(&nodes[other], &insert(count));
        rows += count;
        assert_ne!(owner(&nodes[other], &nodes), Ok(short));
        std::thread::sleep(std::time::Duration::from_millis(100));
    }
    assert!(nodes.iter_mut().all(Node::is_running));
    await_status(&nodes[other], &format!("the disk of {} is nearly full", nodes[short].name), true);
    let count = json!([[rows]]);
    await_rows(&nodes, "demo", "SELECT count(*) FROM t", &count, SETTLE_TIMEOUT);
    disks[short].free();
    await_copies_online(&nodes);
    await_verified(&nodes[other], "demo");
}

/// The entry takes a few bytes for each row, and its commit a page.
#[test]
fn follower_keeps_its_log_reserve_when_a_small_entry_changes_many_pages() {
    let lab = Lab::loopback();
    let disks = small_disks(&lab, 3);
    let mut nodes = with_database(&lab, 3);
    write(&nodes[0], "CREATE TABLE wide (id INTEGER PRIMARY KEY, flag INTEGER, padding BLOB)");
    let rows = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 2000)";
    write(&nodes[0], &format!("{rows} INSERT INTO wide SELECT i, 2, zeroblob(3000) FROM n"));
    await_copies_online(&nodes);
    await_verified(&nodes[0], "demo");
    let owner = eventually("the shard has an owner", SETTLE_TIMEOUT, || owner(&nodes[0], &nodes));
    let short = (owner + 1) % 3;
    // Leaves the follower nothing to reclaim, and less room than the pages need.
    disks[short].fill_except(2 << 20);
    eventually("the log and the WAL are reclaimed", SETTLE_TIMEOUT, || {
        // The copy has 8 MiB. A deleted segment takes space until it is closed.
        let filler = nodes[short].data.join("lost+found").metadata().expect("a file").len();
        match disks[short].space() {
            (free, total) if total - free - filler <= 23 << 19 => Ok(()),
            space => Err(format!("{space:?}, with {filler} bytes of filler")),
        }
    });
    disks[short].fill_except(11 << 19);
    let least_free = std::thread::scope(|scope| {
        let update = scope.spawn(|| {
            write(&nodes[owner], "UPDATE wide SET flag = 3");
            nodes[short].await_log("no disk space left for the database", SETTLE_TIMEOUT);
        });
        // The WAL is truncated as soon as the commit has failed.
        let samples =
            std::iter::from_fn(|| (!update.is_finished()).then(|| disks[short].space().0));
        samples.min()
    });
    assert!(least_free > Some(512 << 10), "{least_free:?} bytes were left");
    assert!(nodes.iter_mut().all(Node::is_running));
    disks[short].free();
    await_copies_online(&nodes);
    await_verified(&nodes[owner], "demo");
}

#[test]
fn follower_without_room_for_a_second_copy_replaces_its_outdated_one() {
    let lab = Lab::loopback();
    let _disks = small_disks(&lab, 3);
    let mut nodes = with_database(&lab, 3);
    await_copies_online(&nodes);
    (0..40).for_each(|_| write(&nodes[0], &insert(250)));
    await_verified(&nodes[0], "demo");
    nodes[2].kill();
    (0..40).for_each(|_| write(&nodes[0], &format!("{REWRITE} WHERE id <= 250")));
    nodes[2].start();
    nodes[2].await_log("no room for a second copy", SETTLE_TIMEOUT);
    await_copies_online(&nodes);
    await_verified(&nodes[0], "demo");
}

#[test]
fn full_disks_admit_deletes_with_the_change_feed_on() {
    let lab = Lab::loopback();
    let _disks = small_disks(&lab, 3);
    let nodes = with_database(&lab, 3);
    let node = &nodes[0];
    node.run_ok(&["db", "config", "demo", "--change-feed", "on", "--yes"]);
    await_copies_online(&nodes);
    (0..1_000).find_map(|_| refusal(node, &insert(100))).expect("a refusal");
    for last in (250..=3_000).step_by(250) {
        write(node, &format!("DELETE FROM t WHERE id <= {last}"));
    }
    (0..20).for_each(|_| write(node, &insert(100)));
    await_readiness(&nodes, 200);
    await_verified(node, "demo");
    // The feed is emptied when a transaction does not fit with its events, which may be the last one.
    eventually("the feed delivers a new change", SETTLE_TIMEOUT, || {
        write(node, &insert(1));
        let (_, output) = node.run(&["changes", "demo"]);
        if output.contains("INSERT t") { Ok(()) } else { Err(output) }
    });
}

#[test]
fn full_disks_admit_deletes_and_return_the_space() {
    let lab = Lab::loopback();
    let disks = small_disks(&lab, 3);
    let mut nodes = with_database(&lab, 3);
    await_copies_online(&nodes);
    let node = &nodes[0];
    let message = (0..1_000).find_map(|_| refusal(node, &insert(100))).expect("a refusal");
    assert!(message.contains("nearly full") && message.contains("DELETE"), "{message}");
    await_status(node, "WRITES: demo/main is not writable: the disk is nearly full", true);
    await_readiness(&nodes, 503);
    let metrics = node.exchange(b"GET /metrics HTTP/1.0\r\n\r\n", SETTLE_TIMEOUT).expect("metrics");
    assert!(metrics.contains("quorate_shards_refusing_writes 1"), "{metrics}");
    let rows = node.query("demo", "SELECT count(*) FROM t").expect("rows")[0][0].as_u64();
    assert!(rows > Some(12_000), "three quarters of the disk hold rows: {rows:?}");

    // Like a delete, this does not enlarge the database, but it changes every page.
    let message = refusal(node, REWRITE).expect("a refusal");
    assert!(message.contains("would fit"), "{message}");
    write(node, "DELETE FROM t WHERE id <= 250");
    for last in (500..=3_000).step_by(250) {
        write_in_transaction(node, &format!("DELETE FROM t WHERE id <= {last}"));
    }
    (0..20).for_each(|_| write(node, &insert(100)));
    await_readiness(&nodes, 200);
    await_verified(node, "demo");

    write(node, "DROP TABLE t");
    node.sql("demo", "VACUUM").assert(0, &[]);
    for disk in &disks {
        eventually("the space is returned", SETTLE_TIMEOUT, || match disk.space() {
            (free, total) if free > total / 4 * 3 => Ok(()),
            space => Err(format!("{space:?}")),
        });
    }
    assert!(nodes.iter_mut().all(Node::is_running));
}

#[test]
fn database_is_imported_just_after_a_drop_has_freed_a_full_disk() {
    let lab = Lab::loopback();
    let _disks = small_disks(&lab, 1);
    let nodes = with_database(&lab, 1);
    let (node, file) = (&nodes[0], lab.path_string("demo.sqlite"));
    (0..25).for_each(|_| write(node, &insert(100)));
    node.run_ok(&["backup", "demo", &file]);
    (0..1_000).find_map(|_| refusal(node, &insert(100))).expect("a refusal");
    node.run_ok(&["db", "drop", "demo", "--yes"]);
    node.run_ok(&["db", "create", "demo", "--from", &file]);
    assert_eq!(node.query("demo", "SELECT count(*) FROM t"), Ok(vec![json!([2_500])]));
}

#[test]
fn backup_that_loses_its_retention_reports_it_and_takes_a_snapshot() {
    let lab = Lab::loopback();
    let _disks = small_disks(&lab, 1);
    let store = SmallDisk::mount(&lab.path("store"), 32);
    let url = lab.path_string("store");
    let nodes = lab.nodes_with(1, ["--backup-to", &url, "--backup-interval", "200ms"]);
    let nodes = with_database_on(&lab, nodes);
    write(&nodes[0], &insert(250));
    await_status(&nodes[0], "backup: 1 of 1 shards", true);
    store.fill_except(0);
    (0..DISK_MIB + 16).for_each(|_| write(&nodes[0], REWRITE));
    write(&nodes[0], "UPDATE t SET writer = 7");
    await_status(&nodes[0], "BACKUP GAP", true);
    store.free();
    await_status(&nodes[0], "BACKUP", false);
    nodes[0].run_ok(&["restore", "demo", "--from", &url, "--yes"]);
    let sql = "SELECT count(*) FROM t WHERE writer = 7";
    await_rows(&nodes, "demo", sql, &json!([[250]]), SETTLE_TIMEOUT);
}
