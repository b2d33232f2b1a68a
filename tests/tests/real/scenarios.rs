//! Failure scenarios known from comparable databases: servers crash, stop or freeze under load.

use std::collections::BTreeSet;
use std::io::{BufReader, Write as _};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use quorate_tests::{Lab, Node, Over, eventually};
use serde_json::{Value, json};

use super::clients::{connect, on, settled, url, with_user};
use super::databases::{
    SETTLE, create_big_table, data, equal, ids, is_there, post, sql, verified, with_database,
};
use super::shell::answered;

/// Inserts a row through `node`. Returns the status code and the response body.
fn insert(node: &Node, id: i64) -> Result<(u16, Value), String> {
    post(
        node,
        "/db/demo/execute",
        &json!({ "sql": "INSERT INTO t VALUES (?, 0, 0)", "args": [id] }),
    )
}

/// Inserts rows and asserts that each is acknowledged.
fn fill(node: &Node, numbers: std::ops::Range<i64>) {
    for id in numbers {
        let answer = insert(node, id);
        assert_eq!(answer.as_ref().map(|a| a.0), Ok(200), "{id}: {answer:?}");
    }
}

fn configure(lab: &Lab, node: &Node, config: &str) {
    let file = lab.file("config.json", config);
    let args = ["db", "config", "demo", "--file", &file, "--yes", "--data", &data(node)];
    let (code, said) = lab.run(1, &args);
    assert_eq!(code, 0, "{said}");
}

fn command(lab: &Lab, node: &Node, args: &[&str]) -> (i32, String) {
    lab.run(1, &[args, &["--data", &data(node)]].concat())
}

/// Waits until `node` has every acknowledged row, because a local read may lag. Returns all of its
/// ids.
fn none_lost(node: &Node, acknowledged: &BTreeSet<i64>) -> BTreeSet<i64> {
    eventually("no acknowledged write is lost", SETTLE, || {
        let held = ids(node)?;
        let lost: Vec<_> = acknowledged.difference(&held).take(5).collect();
        if lost.is_empty() { Ok(held) } else { Err(format!("missing {lost:?}")) }
    })
}

#[test]
fn write_quorum_3_rejects_writes_while_one_node_is_down() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    configure(&lab, &nodes[0], r#"{ "writeQuorum": 3 }"#);
    fill(&nodes[0], 0..5);
    nodes[2].kill();
    let said = eventually("the write is rejected", SETTLE, || match insert(&nodes[0], 100)? {
        (503, said) if said["kind"] == "no-quorum" => Ok(said),
        // The write was forwarded to the server that was just killed.
        (503 | 504, said) => Err(said.to_string()),
        (200, _) => panic!("a write was acknowledged by two of three required copies"),
        other => panic!("{other:?}"),
    });
    assert!(said["error"].as_str().is_some_and(|error| error.contains("n3")), "{said}");
    let (code, said) = sql(&lab, &nodes[1], "demo", "INSERT INTO t VALUES (101, 0, 0)");
    assert!(code == 4 && said.contains("n3"), "{code} {said}");
    nodes[2].start();
    eventually("writes succeed again", SETTLE, || match insert(&nodes[1], 5)? {
        (200, _) => Ok(()),
        (400, said) if is_there(&said) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    // The last row was acknowledged by another node, so a local read here may lag.
    let held = eventually("n1 has all rows", SETTLE, || {
        let held = ids(&nodes[0])?;
        if held.is_superset(&(0..6).collect()) { Ok(held) } else { Err(format!("{held:?}")) }
    });
    assert!(!held.contains(&101), "{held:?}");
    equal(&nodes, &held);
}

#[test]
fn commit_below_write_quorum_exits_with_code_5() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 3);
    configure(&lab, &nodes[0], r#"{ "writeQuorum": "all" }"#);
    let mut id = 0;
    let said = eventually(
        "both writes start before the follower's failure is detected",
        4 * SETTLE,
        || {
            settled(&nodes);
            id += 2;
            let (_, view) = nodes[0].get("/db/demo")?;
            let owns = |node: &&Node| view["shards"]["main"]["owner"] == node.name.as_str();
            let owner = nodes.iter().find(owns).ok_or("no owner")?;
            let follower = nodes.iter().find(|node| !owns(node)).ok_or("no follower")?;
            let url = url([owner], &format!("token={token}"));
            let mut shell = lab.command(1, &["shell", "--url", &url, "--mode", "csv"]);
            shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
            let mut shell = shell.spawn().expect("the shell starts");
            let mut input = shell.stdin.take().expect("a pipe");
            let mut output = BufReader::new(shell.stdout.take().expect("a pipe"));
            // The first write opens the client's session, which is itself a write. Do that before the
            // fault.
            writeln!(input, "INSERT INTO t VALUES (-{id}, 0, 0);")
                .expect("the shell reads its input");
            answered((&mut input, &mut output), "SELECT 7 AS a;", |line| line.trim() == "7");
            follower.freeze();
            writeln!(input, "INSERT INTO t VALUES ({id}, 0, 0);")
                .expect("the shell reads its input");
            drop(input);
            let insert = format!("INSERT INTO t VALUES ({}, 0, 0)", id + 1);
            let (code, said) = sql(&lab, owner, "demo", &insert);
            let ended = shell.wait_with_output().expect("the shell exits");
            follower.thaw();
            let errors = String::from_utf8_lossy(&ended.stderr).into_owned();
            let both = [(Some(code), said), (ended.status.code(), errors)];
            // A write that starts after the failure is detected is rejected (no quorum), so try again.
            if both.iter().any(|(code, _)| *code == Some(4)) {
                Err(format!("{both:?}"))
            } else {
                Ok(both)
            }
        },
    );
    // Exit code 5 tells a script that a blind retry could apply the write twice.
    assert!(said.iter().all(|(code, _)| *code == Some(5)), "{said:?}");
    assert!(
        said[0].1.contains("The write was applied") && said[1].1.contains("line 3: "),
        "{said:?}"
    );
    none_lost(&nodes[0], &[id, id + 1].into());
}

#[test]
fn node_rejoins_by_delta_sync_at_write_quorums_2_and_1() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let mut next = 0;
    for quorum in [2, 1] {
        configure(&lab, &nodes[0], &format!(r#"{{ "writeQuorum": {quorum} }}"#));
        fill(&nodes[0], next..next + 20);
        nodes[2].kill();
        eventually("the remaining nodes accept writes", SETTLE, || {
            match insert(&nodes[0], next + 20)? {
                (200, _) => Ok(()),
                (400, said) if is_there(&said) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
        fill(&nodes[0], next + 21..next + 60);
        nodes[2].start();
        next += 60;
        equal(&nodes, &(0..next).collect());
    }
    // The node caught up from the log, so no copy was archived.
    assert!(!nodes[2].data.join("backup/databases").exists());
    verified(&lab, &nodes[1], "demo");
}

#[test]
fn replica_never_becomes_owner_and_cannot_write_without_masters() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let (code, said) = command(&lab, &nodes[0], &["server", "set-role", "n3", "replica"]);
    assert_eq!(code, 0, "{said}");
    let (code, said) = command(&lab, &nodes[0], &["server", "set-owner", "demo", "n3"]);
    assert!(code == 1 && said.contains("it is a replica"), "{code} {said}");
    // The replica forwards writes to the owner.
    eventually("the write is forwarded", SETTLE, || match insert(&nodes[2], 1)? {
        (200, _) => Ok(()),
        (400, said) if is_there(&said) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    equal(&nodes, &[1].into());
    eventually("a master is the owner", SETTLE, || {
        let (_, view) = nodes[2].get("/db/demo")?;
        let owner = view["shards"]["main"]["owner"].as_str().unwrap_or_default().to_owned();
        if ["n1", "n2"].contains(&owner.as_str()) { Ok(()) } else { Err(view.to_string()) }
    });
    nodes[0].kill();
    nodes[1].kill();
    let said = eventually("the write is rejected", SETTLE, || match insert(&nodes[2], 2)? {
        (503, said) if said["kind"] == "no-quorum" => Ok(said),
        (503 | 504, said) => Err(said.to_string()),
        other => panic!("{other:?}"),
    });
    let error = said["error"].as_str().unwrap_or_default();
    assert!(error.contains("n1") && error.contains("n2") && !error.contains("n3"), "{said}");
    assert_eq!(ids(&nodes[2]), Ok([1].into()), "reads must still work");
    nodes[0].start();
    nodes[1].start();
    eventually("writes succeed again", SETTLE, || match insert(&nodes[2], 3)? {
        (200, _) => Ok(()),
        (400, said) if is_there(&said) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    verified(&lab, &nodes[2], "demo");
}

#[test]
fn staged_shutdown_and_restart_leave_all_copies_equal() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    fill(&nodes[0], 0..10);
    // Stop and restart one node, with writes in between.
    let (code, said) = command(&lab, &nodes[1], &["stop"]);
    assert_eq!(code, 0, "{said}");
    assert_eq!(nodes[1].exit_code(), 0);
    fill(&nodes[0], 10..20);
    nodes[1].start();
    equal(&nodes, &(0..20).collect());
    // Stop all nodes one by one, so that the last has more data than the first.
    let (code, said) = command(&lab, &nodes[2], &["stop"]);
    assert_eq!(code, 0, "{said}");
    nodes[2].exit_code();
    fill(&nodes[1], 20..30);
    for at in [1, 0] {
        let (code, said) = command(&lab, &nodes[at], &["stop"]);
        assert!([0, 8].contains(&code), "{code} {said}");
        nodes[at].exit_code();
    }
    for node in nodes.iter_mut().rev() {
        node.start();
    }
    equal(&nodes, &(0..30).collect());
    eventually("writes succeed again", SETTLE, || match insert(&nodes[2], 30)? {
        (200, _) => Ok(()),
        (400, said) if is_there(&said) => Ok(()),
        other => Err(format!("{other:?}")),
    });
    equal(&nodes, &(0..31).collect());
    verified(&lab, &nodes[0], "demo");
}

#[test]
fn database_recreated_while_a_node_is_down_has_no_old_data() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    fill(&nodes[0], 0..10);
    equal(&nodes, &(0..10).collect());
    nodes[2].kill();
    let (code, said) = command(&lab, &nodes[0], &["db", "drop", "demo"]);
    assert_eq!(code, 0, "{said}");
    let (code, said) = sql(&lab, &nodes[1], "demo", "SELECT 1");
    assert!(code == 1 && said.contains("does not exist"), "{code} {said}");
    let (code, said) = command(&lab, &nodes[1], &["db", "create", "demo"]);
    assert_eq!(code, 0, "{said}");
    let table = "CREATE TABLE t (id INTEGER PRIMARY KEY, writer INTEGER, number INTEGER)";
    let (code, said) = sql(&lab, &nodes[0], "demo", table);
    assert_eq!(code, 0, "{said}");
    fill(&nodes[0], 100..110);
    nodes[2].start();
    equal(&nodes, &(100..110).collect());
    verified(&lab, &nodes[2], "demo");
    let (code, said) = command(&lab, &nodes[2], &["db", "drop", "demo"]);
    assert_eq!(code, 0, "{said}");
    for node in &nodes {
        eventually("the database is dropped", SETTLE, || match node.get("/db")? {
            (200, list) if list == json!([]) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
}

#[test]
fn delete_without_quorum_is_not_visible_and_succeeds_later() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    fill(&nodes[0], 0..10);
    equal(&nodes, &(0..10).collect());
    nodes[1].kill();
    nodes[2].kill();
    let body = json!({ "sql": "DELETE FROM t WHERE id < 5", "timeout_ms": 3000 });
    eventually("the delete is rejected", SETTLE, || {
        match post(&nodes[0], "/db/demo/execute", &body)? {
            (503, said) if said["kind"] == "no-quorum" => Ok(()),
            // If the delete started before the failures were noticed, its outcome is unknown.
            (503 | 504, said) => Err(said.to_string()),
            other => panic!("{other:?}"),
        }
    });
    assert_eq!(
        ids(&nodes[0]).map(|ids| ids.len()),
        Ok(10),
        "the uncommitted delete must not be visible"
    );
    let file = lab.path("demo.sqlite").display().to_string();
    let (code, said) = command(&lab, &nodes[0], &["backup", "demo", &file]);
    assert!(code == 0 && said.contains("may lack the newest writes"), "{code} {said}");
    nodes[1].start();
    nodes[2].start();
    eventually("the delete succeeds", SETTLE, || {
        match post(&nodes[0], "/db/demo/execute", &body)? {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    equal(&nodes, &(5..10).collect());
    verified(&lab, &nodes[1], "demo");
}

#[test]
fn crash_under_load_loses_no_acknowledged_write() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let over = AtomicBool::new(false);
    let (mut acknowledged, mut unknown) = (BTreeSet::new(), BTreeSet::new());
    let (left, right) = nodes.split_at_mut(2);
    let (stay, victim) = (&left[..], &mut right[0]);
    std::thread::scope(|scope| {
        let over = &over;
        let writers: Vec<_> = (0..4_i64)
            .map(|writer| {
                scope.spawn(move || {
                    let (mut done, mut open) = (BTreeSet::new(), BTreeSet::new());
                    let mut id = writer * 100_000;
                    while !over.load(Ordering::Relaxed) {
                        id += 1;
                        // Alternate between the two surviving nodes.
                        match insert(&stay[usize::from(id % 2 == 0)], id) {
                            Ok((200, _)) => done.insert(id),
                            Ok((503, _)) => false,
                            _ => open.insert(id),
                        };
                    }
                    (done, open)
                })
            })
            .collect();
        let ended = Over(over);
        for _ in 0..2 {
            std::thread::sleep(Duration::from_millis(700));
            victim.kill();
            std::thread::sleep(Duration::from_millis(700));
            victim.start();
        }
        std::thread::sleep(Duration::from_millis(500));
        drop(ended);
        for writer in writers {
            let (done, open) = writer.join().expect("a writer");
            acknowledged.extend(done);
            unknown.extend(open);
        }
    });
    assert!(acknowledged.len() > 100, "{}", acknowledged.len());
    let held = none_lost(&nodes[0], &acknowledged);
    assert!(held.difference(&acknowledged).all(|id| unknown.contains(id)));
    verified(&lab, &nodes[0], "demo");
    let held = ids(&nodes[0]).expect("a response");
    equal(&nodes, &held);
}

#[test]
fn queries_survive_a_graceful_shutdown_of_their_server() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    fill(&nodes[0], 0..50);
    equal(&nodes, &(0..50).collect());
    let url = url([&nodes[0]], &format!("token={token}&timeout-ms=60000"));
    let path = data(&nodes[0]);
    let over = AtomicBool::new(false);
    let answered = std::thread::scope(|scope| {
        let (over, lab, url) = (&over, &lab, &url);
        // One client runs short queries in a loop, the other a single slow query.
        let quick = scope.spawn(move || {
            on(lab, async || {
                let client = connect(url).await;
                let mut answered = 0;
                while !over.load(Ordering::Relaxed) {
                    let count = client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await;
                    assert_eq!(
                        count.expect("the query succeeds"),
                        (50,),
                        "the result must not depend on the server"
                    );
                    answered += 1;
                }
                answered
            })
        });
        let slow = scope.spawn(move || {
            on(lab, async || {
                let count = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n \
                             WHERE i < 3000000) SELECT count(*) FROM n";
                connect(url).await.fetch_one::<(i64,)>(count, ()).await
            })
        });
        let ended = Over(over);
        std::thread::sleep(Duration::from_millis(200));
        let (code, said) = lab.run(1, &["stop", "--data", &path]);
        assert_eq!(code, 0, "{said}");
        assert_eq!(slow.join().expect("no panic").expect("the query succeeds"), (3_000_000,));
        std::thread::sleep(Duration::from_millis(300));
        drop(ended);
        quick.join().expect("the client")
    });
    assert!(answered > 10, "{answered}");
    nodes[0].exit_code();
    fill(&nodes[1], 50..60);
    nodes[0].start();
    equal(&nodes, &(0..60).collect());
}

/// In OrientDB, this scenario caused full syncs that took hours.
#[test]
fn schema_changes_while_a_node_is_down_need_no_full_sync() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    fill(&nodes[0], 0..20);
    equal(&nodes, &(0..20).collect());
    nodes[2].kill();
    for change in [
        "ALTER TABLE t ADD COLUMN note TEXT DEFAULT 'none'",
        "CREATE INDEX by_note ON t (note, number)",
        "CREATE TABLE u AS SELECT id, note FROM t",
        "ALTER TABLE u RENAME COLUMN note TO remark",
        "DROP INDEX by_note",
        "CREATE VIEW v AS SELECT remark FROM u",
        "ALTER TABLE t DROP COLUMN note",
    ] {
        eventually(change, SETTLE, || match sql(&lab, &nodes[0], "demo", change) {
            (0, _) => Ok(()),
            // An earlier attempt was applied, but its response was lost with the killed node.
            (_, said) if said.contains("duplicate column") || said.contains("already exists") => {
                Ok(())
            }
            (code, said) => Err(format!("{code} {said}")),
        });
    }
    fill(&nodes[1], 20..30);
    nodes[2].start();
    equal(&nodes, &(0..30).collect());
    verified(&lab, &nodes[2], "demo");
    let (code, said) = sql(&lab, &nodes[2], "demo", "SELECT count(*) || ' none' FROM v");
    assert!(code == 0 && said.contains("20 none"), "{code} {said}");
    assert!(!nodes[2].data.join("backup/databases").exists(), "a full sync replaced the copy");
}

#[test]
fn node_serves_and_replicates_during_a_backup() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    create_big_table(&nodes[0], 31);
    let file = lab.path("backup.sqlite").display().to_string();
    let over = AtomicBool::new(false);
    let written = std::thread::scope(|scope| {
        let (over, nodes, lab, file) = (&over, &nodes, &lab, &file);
        let writer = scope.spawn(move || {
            let mut id = 0;
            while !over.load(Ordering::Relaxed) {
                // Write through the node that is making the backup.
                assert_eq!(insert(&nodes[2], id).map(|answer| answer.0), Ok(200));
                id += 1;
            }
            id
        });
        let ended = Over(over);
        for _ in 0..3 {
            let _ = std::fs::remove_file(file);
            let (code, said) = command(lab, &nodes[2], &["backup", "demo", file]);
            assert_eq!(code, 0, "{said}");
        }
        drop(ended);
        writer.join().expect("the writer")
    });
    let copy = rusqlite::Connection::open(&file).expect("the backup opens");
    let check: String =
        copy.query_row("PRAGMA integrity_check", [], |row| row.get(0)).expect("the check runs");
    // The backup must contain a gap-free prefix of the writes.
    let [count, last]: [i64; 2] = copy
        .query_row("SELECT count(*), max(id) FROM t", [], |row| Ok([row.get(0)?, row.get(1)?]))
        .expect("rows");
    assert!(
        check == "ok" && count == last + 1 && last < written,
        "{check} {count} {last} {written}"
    );
    equal(&nodes, &(0..written).collect());
    verified(&lab, &nodes[2], "demo");
}

#[test]
fn removed_server_rejoins_and_one_shard_is_resynced_by_command() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    configure(&lab, &nodes[0], r#"{ "clusters": { "orders": { "servers": ["<NEW_NODE>"] } } }"#);
    assert_eq!(sql(&lab, &nodes[0], "demo/orders", "CREATE TABLE o (id INTEGER PRIMARY KEY)").0, 0);
    assert_eq!(sql(&lab, &nodes[0], "demo/orders", "INSERT INTO o VALUES (1), (2)").0, 0);
    fill(&nodes[0], 0..10);
    equal(&nodes, &(0..10).collect());
    let (code, said) = command(&lab, &nodes[0], &["server", "remove", "n3"]);
    assert_eq!(code, 0, "{said}");
    nodes[2].exit_code();
    fill(&nodes[0], 10..20);
    nodes[2].start();
    lab.one_cluster(&nodes);
    equal(&nodes, &(0..20).collect());
    settled(&nodes);
    let put_away = |node: &Node| {
        let copies = std::fs::read_dir(node.data.join("backup/databases"));
        copies.map_or(0, Iterator::count)
    };
    let before = put_away(&nodes[2]);
    let sync = ["sync", "demo", "--shard", "orders", "--full", "--force"];
    let (code, said) = command(&lab, &nodes[2], &sync);
    assert_eq!(code, 0, "{said}");
    eventually("the old copy is archived", SETTLE, || match put_away(&nodes[2]) {
        now if now == before + 1 => Ok(()),
        now => Err(format!("{now} archived, {before} before")),
    });
    eventually("the shard has all rows", SETTLE, || {
        match sql(&lab, &nodes[2], "demo/orders", "SELECT 'rows ' || count(*) FROM o") {
            (0, said) if said.contains("rows 2") => Ok(()),
            (code, said) => Err(format!("{code} {said}")),
        }
    });
    verified(&lab, &nodes[2], "demo");
}

#[test]
fn auto_removed_dynamic_server_can_rejoin() {
    let lab = Lab::loopback();
    let file = lab
        .file("auto.json", r#"{ "newNodeStrategy": "dynamic", "autoRemoveOfflineServers": 100 }"#);
    let mut nodes: Vec<Node> = (1..=3).map(|n| lab.node(n).with(["--db-config", &file])).collect();
    nodes.iter_mut().for_each(Node::start);
    lab.one_cluster(&nodes);
    let (code, said) = command(&lab, &nodes[0], &["db", "create", "demo"]);
    assert_eq!(code, 0, "{said}");
    let table = "CREATE TABLE t (id INTEGER PRIMARY KEY, writer INTEGER, number INTEGER)";
    let (code, said) = sql(&lab, &nodes[0], "demo", table);
    assert_eq!(code, 0, "{said}");
    fill(&nodes[0], 0..10);
    nodes[2].kill();
    lab.until(&nodes[0], "n3 is removed", |view| view.server("n3").is_none());
    eventually("the copy on n3 is no longer listed", SETTLE, || {
        match nodes[1].get("/db/demo")? {
            (200, view) if view["shards"]["main"]["copies"].get("n3").is_none() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    fill(&nodes[0], 10..20);
    nodes[2].start();
    lab.one_cluster(&nodes);
    equal(&nodes, &(0..20).collect());
    verified(&lab, &nodes[0], "demo");
}

#[test]
fn frozen_node_catches_up() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    fill(&nodes[0], 0..10);
    nodes[2].freeze();
    let begin = Instant::now();
    let mut next = 10_i64;
    let (mut acknowledged, mut open): (BTreeSet<i64>, BTreeSet<i64>) =
        ((0..10).collect(), BTreeSet::new());
    // Stay frozen for longer than the failure detector's timeout.
    while begin.elapsed() < Duration::from_secs(7) {
        match insert(&nodes[usize::from(next % 2 == 0)], next) {
            Ok((200, _)) => acknowledged.insert(next),
            _ => open.insert(next),
        };
        next += 1;
        std::thread::sleep(Duration::from_millis(20));
    }
    assert!(acknowledged.len() > 50, "{}", acknowledged.len());
    nodes[2].thaw();
    let held = none_lost(&nodes[0], &acknowledged);
    assert!(held.difference(&acknowledged).all(|id| open.contains(id)));
    equal(&nodes, &held);
    verified(&lab, &nodes[2], "demo");
}

#[test]
fn consistency_token_gives_read_your_writes_and_read_quorum_is_enforced() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let count = json!({ "sql": "SELECT count(*) FROM t" });
    for id in 0..40 {
        let body = json!({ "sql": "INSERT INTO t VALUES (?, 0, 0)", "args": [id] });
        let (code, said) = post(&nodes[0], "/db/demo/execute", &body).expect("a response");
        assert_eq!(code, 200, "{said}");
        let mut query = count.clone();
        query["token"] = said["token"].clone();
        let other = &nodes[usize::from(id % 2 == 0) + 1];
        let (code, said) = post(other, "/db/demo/query", &query).expect("a response");
        assert_eq!((code, &said["results"][0]["rows"]), (200, &json!([[id + 1]])), "{said}");
    }
    let (_, said) = post(&nodes[0], "/db/demo/query", &count).expect("a response");
    let token = said["token"].as_str().expect("a token").to_owned();
    let query = ["sql", "demo", "SELECT count(*) FROM t", "--query", "--since", &token];
    let (code, said) = command(&lab, &nodes[1], &query);
    assert!(code == 0 && said.contains("40"), "{code} {said}");
    for args in [["db", "drop", "demo"], ["db", "create", "demo"]] {
        let (code, said) = command(&lab, &nodes[0], &args);
        assert_eq!(code, 0, "{said}");
    }
    let (code, said) = command(&lab, &nodes[0], &query);
    assert!(code == 1 && said.contains("StaleToken"), "{code} {said}");

    // With a read quorum of 2, a lone node serves only reads with local consistency.
    configure(&lab, &nodes[0], r#"{ "readQuorum": 2 }"#);
    let select = json!({ "sql": "SELECT 1" });
    let (code, said) = post(&nodes[0], "/db/demo/query", &select).expect("a response");
    assert_eq!(code, 200, "{said}");
    nodes[1].kill();
    nodes[2].kill();
    let begin = Instant::now();
    eventually("the read is rejected", SETTLE, || {
        match post(&nodes[0], "/db/demo/query", &select)? {
            (503, said) if said["kind"] == "no-quorum" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    assert!(
        begin.elapsed() < Duration::from_secs(9),
        "the read must fail before its deadline, but took {:?}",
        begin.elapsed()
    );
    let local = json!({ "sql": "SELECT 1", "consistency": "local" });
    let (code, said) = post(&nodes[0], "/db/demo/query", &local).expect("a response");
    assert_eq!(code, 200, "{said}");
}
