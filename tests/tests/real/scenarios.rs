//! Failure scenarios known from comparable databases: servers crash, stop or freeze under load.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use quorate_tests::{
    CREATE_T, CheckOutput as _, Lab, Node, Piped, Progress, Running, SETTLE_TIMEOUT,
    await_copies_online, await_exact_ids, await_insert, await_verified, connect, create_big_table,
    eventually, ids, insert, insert_all, list_dir, under_load, url, with_database, with_user,
};
use serde_json::json;

fn configure(lab: &Lab, node: &Node, config: &str) {
    let file = lab.file("config.json", config);
    node.run_ok(&["db", "config", "demo", "--file", &file, "--yes"]);
}

/// Waits until `node` has every acknowledged row, because a local read may lag. Returns all of its
/// ids.
fn await_no_lost_writes(node: &Node, acknowledged: &BTreeSet<i64>) -> BTreeSet<i64> {
    eventually("no acknowledged write is lost", SETTLE_TIMEOUT, || {
        let present = ids(node)?;
        let lost: Vec<_> = acknowledged.difference(&present).take(5).collect();
        if lost.is_empty() { Ok(present) } else { Err(format!("missing {lost:?}")) }
    })
}

#[test]
fn write_quorum_3_rejects_writes_while_one_node_is_down() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    configure(&lab, &nodes[0], r#"{ "writeQuorum": 3 }"#);
    insert_all(&nodes[0], 0..5);
    nodes[2].kill();
    let output =
        eventually("the write is rejected", SETTLE_TIMEOUT, || match insert(&nodes[0], 100)? {
            (503, output) if output["kind"] == "no-quorum" => Ok(output),
            // The write was forwarded to the server that was just killed.
            (503 | 504, output) => Err(output.to_string()),
            (200, _) => panic!("a write was acknowledged by two of three required copies"),
            other => panic!("{other:?}"),
        });
    assert!(output["error"].as_str().is_some_and(|error| error.contains("n3")), "{output}");
    nodes[1].sql("demo", "INSERT INTO t VALUES (101, 0, 0)").assert(4, &["n3"]);
    nodes[2].start();
    await_insert(&nodes[1], 5, SETTLE_TIMEOUT);
    // The last row was acknowledged by another node, so a local read here may lag.
    let present = await_no_lost_writes(&nodes[0], &(0..6).collect());
    assert!(!present.contains(&101), "{present:?}");
    await_exact_ids(&nodes, &present);
}

#[test]
fn commit_below_write_quorum_exits_with_code_5() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 3);
    configure(&lab, &nodes[0], r#"{ "writeQuorum": "all" }"#);
    let mut id = 0;
    let description = "both writes start before the follower's failure is detected";
    let [command, shell] = eventually(description, 4 * SETTLE_TIMEOUT, || {
        await_copies_online(&nodes);
        id += 2;
        let (_, view) = nodes[0].get("/db/demo")?;
        let owns = |node: &&Node| view["shards"]["main"]["owner"] == node.name.as_str();
        let owner = nodes.iter().find(owns).ok_or("no owner")?;
        let follower = nodes.iter().find(|node| !owns(node)).ok_or("no follower")?;
        let url = url([owner], &format!("token={token}"));
        let mut shell = Piped::start(lab.command(1, &["shell", "--url", &url, "--mode", "csv"]));
        // The first write opens the client's session, which is itself a write. Do that before
        // the fault.
        shell.send(&format!("INSERT INTO t VALUES (-{id}, 0, 0);"));
        shell.send_and_await("SELECT 7 AS a;", |line| line.trim() == "7");
        follower.freeze();
        shell.send(&format!("INSERT INTO t VALUES ({id}, 0, 0);"));
        let insert = format!("INSERT INTO t VALUES ({}, 0, 0)", id + 1);
        let both = [owner.sql("demo", &insert), shell.finish()];
        follower.thaw();
        // A write that starts after the failure is detected is rejected (no quorum), so retry.
        if both.iter().any(|(code, _)| *code == 4) { Err(format!("{both:?}")) } else { Ok(both) }
    });
    // Exit code 5 tells a script that a blind retry could apply the write twice.
    command.assert(5, &["The write was applied"]);
    shell.assert(5, &["line 3: "]);
    await_no_lost_writes(&nodes[0], &[id, id + 1].into());
}

#[test]
fn node_rejoins_by_delta_sync_at_write_quorums_2_and_1() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let mut next = 0;
    for quorum in [2, 1] {
        configure(&lab, &nodes[0], &format!(r#"{{ "writeQuorum": {quorum} }}"#));
        insert_all(&nodes[0], next..next + 20);
        nodes[2].kill();
        await_insert(&nodes[0], next + 20, SETTLE_TIMEOUT);
        insert_all(&nodes[0], next + 21..next + 60);
        nodes[2].start();
        next += 60;
        await_exact_ids(&nodes, &(0..next).collect());
    }
    // The node caught up from the log, so no copy was archived.
    assert!(!nodes[2].data.join("backup/databases").exists());
    await_verified(&nodes[1], "demo");
}

#[test]
fn replica_never_becomes_owner_and_cannot_write_without_masters() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    nodes[0].run_ok(&["server", "set-role", "n3", "replica"]);
    nodes[0].run(&["server", "set-owner", "demo", "n3"]).assert(1, &["it is a replica"]);
    // The replica forwards writes to the owner.
    await_insert(&nodes[2], 1, SETTLE_TIMEOUT);
    await_exact_ids(&nodes, &[1].into());
    eventually("a master is the owner", SETTLE_TIMEOUT, || {
        let (_, view) = nodes[2].get("/db/demo")?;
        let owner = view["shards"]["main"]["owner"].as_str().unwrap_or_default().to_owned();
        if ["n1", "n2"].contains(&owner.as_str()) { Ok(()) } else { Err(view.to_string()) }
    });
    nodes[0].kill();
    nodes[1].kill();
    let output =
        eventually("the write is rejected", SETTLE_TIMEOUT, || match insert(&nodes[2], 2)? {
            (503, output) if output["kind"] == "no-quorum" => Ok(output),
            (503 | 504, output) => Err(output.to_string()),
            other => panic!("{other:?}"),
        });
    let error = output["error"].as_str().unwrap_or_default();
    assert!(error.contains("n1") && error.contains("n2") && !error.contains("n3"), "{output}");
    assert_eq!(nodes[2].local_query("demo", "SELECT id FROM t"), Ok(vec![json!([1])]));
    nodes[0].start();
    nodes[1].start();
    await_insert(&nodes[2], 3, SETTLE_TIMEOUT);
    await_verified(&nodes[2], "demo");
}

#[test]
fn staged_shutdown_and_restart_leave_all_copies_equal() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    insert_all(&nodes[0], 0..10);
    // Stop and restart one node, with writes in between.
    nodes[1].run_ok(&["stop"]);
    assert_eq!(nodes[1].exit_code(), 0);
    insert_all(&nodes[0], 10..20);
    nodes[1].start();
    await_exact_ids(&nodes, &(0..20).collect());
    // Stop all nodes one by one, so that the last has more data than the first.
    nodes[2].run_ok(&["stop"]);
    nodes[2].exit_code();
    insert_all(&nodes[1], 20..30);
    for index in [1, 0] {
        let (code, output) = nodes[index].run(&["stop", "--force"]);
        assert!([0, 8].contains(&code), "{code} {output}");
        nodes[index].exit_code();
    }
    for node in nodes.iter_mut().rev() {
        node.start();
    }
    await_exact_ids(&nodes, &(0..30).collect());
    await_insert(&nodes[2], 30, SETTLE_TIMEOUT);
    await_exact_ids(&nodes, &(0..31).collect());
    await_verified(&nodes[0], "demo");
}

#[test]
fn database_recreated_while_a_node_is_down_has_no_old_data() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    insert_all(&nodes[0], 0..10);
    await_exact_ids(&nodes, &(0..10).collect());
    nodes[2].kill();
    nodes[0].run_ok(&["db", "drop", "demo", "--yes"]);
    nodes[1].sql("demo", "SELECT 1").assert(1, &["does not exist"]);
    nodes[1].run_ok(&["db", "create", "demo"]);
    nodes[0].run_ok(&["sql", "demo", CREATE_T]);
    insert_all(&nodes[0], 100..110);
    nodes[2].start();
    await_exact_ids(&nodes, &(100..110).collect());
    await_verified(&nodes[2], "demo");
    nodes[2].run_ok(&["db", "drop", "demo", "--yes"]);
    for node in &nodes {
        eventually("the database is dropped", SETTLE_TIMEOUT, || match node.get("/db")? {
            (200, list) if list == json!([]) => Ok(()),
            other => Err(format!("{other:?}")),
        });
    }
}

#[test]
fn delete_without_quorum_is_not_visible_and_succeeds_later() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    insert_all(&nodes[0], 0..10);
    await_exact_ids(&nodes, &(0..10).collect());
    nodes[1].kill();
    nodes[2].kill();
    let body = json!({ "sql": "DELETE FROM t WHERE id < 5", "timeout_ms": 3000 });
    eventually("the delete is rejected", SETTLE_TIMEOUT, || {
        match nodes[0].post("/db/demo/execute", &body)? {
            (503, output) if output["kind"] == "no-quorum" => Ok(()),
            // If the delete started before the failures were noticed, its outcome is unknown.
            (503 | 504, output) => Err(output.to_string()),
            other => panic!("{other:?}"),
        }
    });
    assert_eq!(
        nodes[0].local_query("demo", "SELECT count(*) FROM t"),
        Ok(vec![json!([10])]),
        "the uncommitted delete must not be visible"
    );
    let file = lab.path_string("demo.sqlite");
    nodes[0]
        .run(&["backup", "demo", &file, "--allow-stale"])
        .assert(0, &["may lack the newest writes"]);
    nodes[1].start();
    nodes[2].start();
    eventually("the delete succeeds", SETTLE_TIMEOUT, || {
        nodes[0].post_ok("/db/demo/execute", &body)
    });
    await_exact_ids(&nodes, &(5..10).collect());
    await_verified(&nodes[1], "demo");
}

#[test]
fn crash_under_load_loses_no_acknowledged_write() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let (left, right) = nodes.split_at_mut(2);
    let (survivors, victim) = (&left[..], &mut right[0]);
    let writes = Progress::default();
    let write_one = |id: i64| {
        // Alternate between the two surviving nodes.
        let status = insert(&survivors[usize::from(id % 2 == 0)], id).map(|response| response.0);
        if status == Ok(200) {
            writes.record();
        }
        (id, status)
    };
    let write = |writer: usize, running: Running<'_>| -> Vec<_> {
        (writer as i64 * 100_000 + 1..).take_while(|_| running()).map(write_one).collect()
    };
    let results = under_load(4, write, || {
        for _ in 0..2 {
            writes.await_more(50);
            victim.kill();
            writes.await_more(50);
            victim.start();
        }
        writes.await_more(50);
    });
    let (mut acknowledged, mut unknown) = (BTreeSet::new(), BTreeSet::new());
    for (id, status) in results.concat() {
        match status {
            Ok(200) => _ = acknowledged.insert(id),
            Ok(503) => {}
            _ => _ = unknown.insert(id),
        }
    }
    let present = await_no_lost_writes(&nodes[0], &acknowledged);
    assert!(present.difference(&acknowledged).all(|id| unknown.contains(id)));
    await_verified(&nodes[0], "demo");
    let present = ids(&nodes[0]).expect("a response");
    await_exact_ids(&nodes, &present);
}

#[test]
fn queries_survive_a_graceful_shutdown_of_their_server() {
    let lab = Lab::loopback();
    let (mut nodes, token) = with_user(&lab, 3);
    insert_all(&nodes[0], 0..50);
    await_exact_ids(&nodes, &(0..50).collect());
    let url = url([&nodes[0]], &format!("token={token}&timeout-ms=60000&strategy=sticky"));
    // One client runs short queries in a loop, the other a single slow query.
    let queries = Progress::default();
    let quick = async |running: Running<'_>| {
        let client = connect(&url).await;
        while running() {
            let count = client.fetch_one::<(i64,)>("SELECT count(*) FROM t", ()).await;
            assert_eq!(count.unwrap(), (50,), "the result must not depend on the server");
            queries.record();
        }
    };
    let count = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n \
                 WHERE i < 3000000) SELECT count(*) FROM n";
    let slow = async || connect(&url).await.fetch_one::<(i64,)>(count, ()).await;
    let shut_down = || {
        queries.await_more(10);
        std::thread::scope(|scope| {
            let slow = scope.spawn(|| lab.run_async(1, slow));
            std::thread::sleep(Duration::from_millis(200));
            nodes[0].run_ok(&["stop"]);
            assert_eq!(slow.join().expect("no panic").expect("the query succeeds"), (3_000_000,));
        });
        queries.await_more(10);
    };
    under_load(1, |_, running| lab.run_async(1, async || quick(running).await), shut_down);
    nodes[0].exit_code();
    insert_all(&nodes[1], 50..60);
    nodes[0].start();
    await_exact_ids(&nodes, &(0..60).collect());
}

/// In OrientDB, this scenario caused full syncs that took hours.
#[test]
fn schema_changes_while_a_node_is_down_need_no_full_sync() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    insert_all(&nodes[0], 0..20);
    await_exact_ids(&nodes, &(0..20).collect());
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
        eventually(change, SETTLE_TIMEOUT, || match nodes[0].sql("demo", change) {
            (0, _) => Ok(()),
            // An earlier attempt was applied, but its response was lost with the killed node.
            (_, output) if output.contains("duplicate column") => Ok(()),
            (_, output) if output.contains("already exists") => Ok(()),
            (code, output) => Err(format!("{code} {output}")),
        });
    }
    insert_all(&nodes[1], 20..30);
    nodes[2].start();
    await_exact_ids(&nodes, &(0..30).collect());
    await_verified(&nodes[2], "demo");
    nodes[2].sql("demo", "SELECT count(*) || ' none' FROM v").assert(0, &["20 none"]);
    assert!(!nodes[2].data.join("backup/databases").exists(), "a full sync replaced the copy");
}

#[test]
fn node_serves_and_replicates_during_a_backup() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    create_big_table(&nodes[0], 31);
    let file = lab.path_string("backup.sqlite");
    // Write through the node that is making the backup.
    let write = |_, running: Running<'_>| {
        let ids = (0..).take_while(|_| running());
        ids.inspect(|&id| insert_all(&nodes[2], id..id + 1)).count() as i64
    };
    let written = under_load(1, write, || {
        for _ in 0..3 {
            let _ = std::fs::remove_file(&file);
            nodes[2].run_ok(&["backup", "demo", &file]);
        }
    })[0];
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
    await_exact_ids(&nodes, &(0..written).collect());
    await_verified(&nodes[2], "demo");
}

#[test]
fn removed_server_rejoins_and_one_shard_is_resynced_by_command() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    configure(&lab, &nodes[0], r#"{ "clusters": { "orders": { "servers": ["<NEW_NODE>"] } } }"#);
    assert_eq!(nodes[0].sql("demo/orders", "CREATE TABLE o (id INTEGER PRIMARY KEY)").0, 0);
    assert_eq!(nodes[0].sql("demo/orders", "INSERT INTO o VALUES (1), (2)").0, 0);
    insert_all(&nodes[0], 0..10);
    await_exact_ids(&nodes, &(0..10).collect());
    nodes[0].run_ok(&["server", "remove", "n3"]);
    nodes[2].exit_code();
    insert_all(&nodes[0], 10..20);
    nodes[2].start();
    lab.await_cluster(&nodes);
    await_exact_ids(&nodes, &(0..20).collect());
    await_copies_online(&nodes);
    let archived_count = |node: &Node| list_dir(node.data.join("backup/databases")).len();
    let before = archived_count(&nodes[2]);
    let sync = ["sync", "demo", "--shard", "orders", "--full", "--force"];
    nodes[2].run_ok(&sync);
    eventually("the old copy is archived", SETTLE_TIMEOUT, || match archived_count(&nodes[2]) {
        archived if archived == before + 1 => Ok(()),
        archived => Err(format!("{archived} archived, {before} before")),
    });
    eventually("the shard has all rows", SETTLE_TIMEOUT, || {
        nodes[2].sql("demo/orders", "SELECT 'rows ' || count(*) FROM o").check(0, &["rows 2"])
    });
    await_verified(&nodes[2], "demo");
}

#[test]
fn auto_removed_dynamic_server_can_rejoin() {
    let lab = Lab::loopback();
    let file = lab
        .file("auto.json", r#"{ "newNodeStrategy": "dynamic", "autoRemoveOfflineServers": 100 }"#);
    let mut nodes = lab.nodes_with(3, ["--db-config", &file]);
    lab.start(&mut nodes);
    nodes[0].run_ok(&["db", "create", "demo"]);
    nodes[0].run_ok(&["sql", "demo", CREATE_T]);
    insert_all(&nodes[0], 0..10);
    nodes[2].kill();
    lab.wait_until(&nodes[0], "n3 is removed", |view| view.server("n3").is_none());
    eventually("the copy on n3 is no longer listed", SETTLE_TIMEOUT, || {
        match nodes[1].get("/db/demo")? {
            (200, view) if view["shards"]["main"]["copies"].get("n3").is_none() => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    insert_all(&nodes[0], 10..20);
    nodes[2].start();
    lab.await_cluster(&nodes);
    await_exact_ids(&nodes, &(0..20).collect());
    await_verified(&nodes[0], "demo");
}

#[test]
fn frozen_node_catches_up() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    insert_all(&nodes[0], 0..10);
    nodes[2].freeze();
    let begin = Instant::now();
    let mut next = 10_i64;
    let (mut acknowledged, mut uncertain): (BTreeSet<i64>, BTreeSet<i64>) =
        ((0..10).collect(), BTreeSet::new());
    // Stay frozen for longer than the failure detector's timeout.
    while begin.elapsed() < Duration::from_secs(7) || acknowledged.len() <= 50 {
        assert!(begin.elapsed() < 2 * SETTLE_TIMEOUT, "only {} rows", acknowledged.len());
        match insert(&nodes[usize::from(next % 2 == 0)], next) {
            Ok((200, _)) => acknowledged.insert(next),
            _ => uncertain.insert(next),
        };
        next += 1;
        std::thread::sleep(Duration::from_millis(20));
    }
    nodes[2].thaw();
    let present = await_no_lost_writes(&nodes[0], &acknowledged);
    assert!(present.difference(&acknowledged).all(|id| uncertain.contains(id)));
    await_exact_ids(&nodes, &present);
    await_verified(&nodes[2], "demo");
}

#[test]
fn consistency_token_gives_read_your_writes_and_read_quorum_is_enforced() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let count = json!({ "sql": "SELECT count(*) FROM t" });
    for id in 0..40 {
        let (code, output) = insert(&nodes[0], id).expect("a response");
        assert_eq!(code, 200, "{output}");
        let mut query = count.clone();
        query["token"] = output["token"].clone();
        let other = &nodes[usize::from(id % 2 == 0) + 1];
        let (code, output) = other.post("/db/demo/query", &query).expect("a response");
        assert_eq!((code, &output["results"][0]["rows"]), (200, &json!([[id + 1]])), "{output}");
    }
    let (_, output) = nodes[0].post("/db/demo/query", &count).expect("a response");
    let token = output["token"].as_str().expect("a token").to_owned();
    let query = ["sql", "demo", "SELECT count(*) FROM t", "--query", "--since", &token];
    nodes[1].run(&query).assert(0, &["40"]);
    for args in [&["db", "drop", "demo", "--yes"][..], &["db", "create", "demo"]] {
        nodes[0].run_ok(args);
    }
    nodes[0].run(&query).assert(1, &["StaleToken"]);

    // With a read quorum of 2, a lone node serves only reads with local consistency.
    configure(&lab, &nodes[0], r#"{ "readQuorum": 2 }"#);
    // The read must fail long before its deadline.
    let select = json!({ "sql": "SELECT 1", "timeout_ms": 300_000 });
    nodes[0].post_ok("/db/demo/query", &select).unwrap();
    nodes[1].kill();
    nodes[2].kill();
    eventually("the read is rejected", SETTLE_TIMEOUT, || {
        match nodes[0].post("/db/demo/query", &select)? {
            (503, output) if output["kind"] == "no-quorum" => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    let local = json!({ "sql": "SELECT 1", "consistency": "local" });
    nodes[0].post_ok("/db/demo/query", &local).unwrap();
}
