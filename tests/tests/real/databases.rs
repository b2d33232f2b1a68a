//! Creating, writing and replicating databases.

use std::collections::BTreeSet;

use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, await_exact_ids, await_listed_online, eventually,
    ids, insert, list_dir, with_database,
};
use serde_json::json;

#[test]
fn concurrent_writers_on_three_servers_replicate_all_rows() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    std::thread::scope(|scope| {
        for (server, node) in nodes.iter().enumerate() {
            for writer in 0..5 {
                scope.spawn(move || {
                    for number in 0..100 {
                        let id = (server * 5 + writer) * 100 + number;
                        let body = json!({
                            "sql": "INSERT INTO t VALUES (?, ?, ?)",
                            "args": [id, writer, number],
                        });
                        node.post_ok("/db/demo/execute", &body).unwrap();
                    }
                });
            }
        }
    });
    await_exact_ids(&nodes, &(0..1500).collect());
}

#[test]
fn database_replicates_to_all_nodes_including_a_late_joiner() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 2);
    nodes[1].run_ok(&["sql", "demo", "INSERT INTO t VALUES (1, 1, 1)"]);
    nodes.push(lab.node(3));
    nodes[2].start();
    lab.await_cluster(&nodes);
    await_exact_ids(&nodes, &[1].into());
    await_listed_online(&nodes[2], 3, SETTLE_TIMEOUT);
    nodes[2].run_ok(&["db", "drop", "demo", "--yes"]);
    eventually("the database is dropped", SETTLE_TIMEOUT, || {
        nodes[0].sql("demo", "SELECT 1").check(1, &["database 'demo' does not exist"])
    });
}

pub(super) fn restart_killed(nodes: &mut [Node]) {
    for node in nodes {
        if !node.is_running() {
            node.start();
        }
    }
}

#[test]
fn acknowledged_writes_survive_killing_the_writers_server() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let (mut acknowledged, mut unknown) = (BTreeSet::new(), BTreeSet::new());
    // The writer fails over to the next node, and retries writes that were not applied.
    let mut current = 0;
    for id in 0..500_i64 {
        match id {
            150 => nodes[current].kill(),
            300 => {
                restart_killed(&mut nodes);
                lab.await_cluster(&nodes);
                nodes[current].kill();
            }
            _ => {}
        }
        eventually("the write is applied or has an unknown outcome", SETTLE_TIMEOUT, || {
            match insert(&nodes[current], id) {
                Ok((200, _)) => _ = acknowledged.insert(id),
                Ok((504, _)) => _ = unknown.insert(id),
                Ok((503, output)) => return Err(output.to_string()),
                Err(error) => {
                    current = (current + 1) % 3;
                    return Err(error);
                }
                Ok(other) => panic!("{id}: {other:?}"),
            }
            Ok(())
        });
    }
    assert!(unknown.len() <= 2, "{unknown:?}");
    assert_eq!(acknowledged.len() + unknown.len(), 500);
    restart_killed(&mut nodes);
    let reference =
        eventually("the writer's node responds", SETTLE_TIMEOUT, || ids(&nodes[current]));
    let lost: Vec<_> = acknowledged.difference(&reference).collect();
    assert!(lost.is_empty(), "acknowledged writes were lost: {lost:?}");
    await_exact_ids(&nodes, &reference);
}

#[test]
fn quorum_loss_names_the_missing_servers_and_a_staged_restart_recovers() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    nodes[0].run_ok(&["sql", "demo", "INSERT INTO t VALUES (1, 1, 1)"]);
    nodes[1].kill();
    nodes[2].kill();
    // Until the node notices the failures, it accepts writes and reports an unknown outcome.
    let body = json!({ "sql": "INSERT OR REPLACE INTO t VALUES (2, 2, 2)", "timeout_ms": 2000 });
    let output = eventually("the write is rejected", SETTLE_TIMEOUT, || {
        match nodes[0].post("/db/demo/execute", &body)? {
            (503, output) => Ok(output),
            (504, output) if output["outcome"] == "unknown" => Err(output.to_string()),
            other => panic!("{other:?}"),
        }
    });
    let error = output["error"].as_str().unwrap_or_default();
    assert!(error.contains("n2") && error.contains("n3"), "{output}");
    assert_eq!(output["outcome"], "nothing-done");
    nodes[2].start();
    eventually("writes succeed with two of three nodes", SETTLE_TIMEOUT, || {
        nodes[2].sql("demo", "INSERT OR REPLACE INTO t VALUES (3, 3, 3)").check(0, &[])
    });
    nodes[1].start();
    let present = eventually("the writer's node responds", SETTLE_TIMEOUT, || ids(&nodes[2]));
    assert!(present.is_superset(&[1, 3].into()), "{present:?}");
    await_exact_ids(&nodes, &present);
}

#[test]
fn shards_are_stored_only_on_their_servers_and_fail_independently() {
    let lab = Lab::loopback();
    let mut nodes: Vec<Node> = ["usa", "europe", "china"].map(|name| lab.named(name, 1)).into();
    lab.start(&mut nodes);
    let config = lab.file(
        "sharded.json",
        r#"{ "servers": { "*": "master" }, "clusters": {
            "client_usa": { "servers": ["usa", "europe"] },
            "client_europe": { "servers": ["europe"] },
            "client_china": { "servers": ["china", "usa", "europe"] },
            "*": { "servers": ["<NEW_NODE>"] } } }"#,
    );
    nodes[2].run_ok(&["db", "create", "world", "--db-config", &config]);
    for shard in ["client_usa", "client_europe", "client_china"] {
        let target = format!("world/{shard}");
        nodes[2].run_ok(&["sql", &target, "CREATE TABLE c (id INTEGER PRIMARY KEY)"]);
        nodes[2].run_ok(&["sql", &target, "INSERT INTO c VALUES (0)"]);
    }
    // In addition, every server has `main`.
    let expected = [3, 4, 2];
    for (node, expected) in nodes.iter().zip(expected) {
        eventually(&format!("{} has {expected} files", node.name), SETTLE_TIMEOUT, || {
            let shards = list_dir(node.data.join("shards"));
            if shards.len() == expected { Ok(()) } else { Err(format!("{shards:?}")) }
        });
    }
    nodes[1].kill();
    let body = json!({ "sql": "INSERT INTO c VALUES (1)", "timeout_ms": 3000 });
    let path = |shard: &str| format!("/db/world/execute?shard={shard}");
    // A write forwarded before the disconnect is noticed has an unknown outcome.
    let try_write = || match nodes[0].post(&path("client_europe"), &body)? {
        (504, output) => Err(output.to_string()),
        reported => Ok(reported),
    };
    let (code, output) = eventually("the lost connection is noticed", SETTLE_TIMEOUT, try_write);
    assert_eq!(code, 503, "{output}");
    assert!(output["error"].as_str().is_some_and(|e| e.contains("europe")), "{output}");
    eventually("the status reports the unavailable shard", SETTLE_TIMEOUT, || {
        let (_, output) = nodes[0].run(&["status"]);
        let reported = output.lines().filter(|line| line.contains("UNSERVED")).collect::<Vec<_>>();
        match reported[..] {
            [line] if line.contains("world/client_europe") => Ok(()),
            _ => Err(output),
        }
    });
    let body = json!({ "sql": "INSERT INTO c VALUES (1)" });
    let (code, output) = nodes[0].post(&path("client_china"), &body).expect("a response");
    assert_eq!(code, 200, "other shards must keep working: {output}");
    nodes[1].start();
    // A duplicate key is expected only after an attempt with an unknown outcome.
    let mut maybe_applied = false;
    eventually("the shard accepts writes again", SETTLE_TIMEOUT, || {
        let response = nodes[0].post(&path("client_europe"), &body);
        let (code, output) = response.inspect_err(|_| maybe_applied = true)?;
        let is_duplicate = output["error"].as_str().is_some_and(|e| e.contains("UNIQUE"));
        assert!(maybe_applied || !is_duplicate, "a rejected write was applied: {output}");
        maybe_applied |= code == 504;
        if code == 200 || is_duplicate { Ok(()) } else { Err(output.to_string()) }
    });
    let count = "SELECT 'rows ' || count(*) FROM c";
    nodes[2].run(&["sql", "world/client_europe", count, "--linearizable"]).assert(0, &["rows 2"]);
}

#[test]
fn new_database_defaults_to_the_nodes_db_config() {
    let lab = Lab::loopback();
    let file = lab.file("default.json", r#"{ "writeQuorum": "all", "readQuorum": 1 }"#);
    let mut node = lab.node(1).with(["--db-config", &file]);
    node.start();
    lab.await_cluster([&node]);
    assert_eq!(node.run(&["db", "create", "demo"]).0, 0);
    node.run(&["db", "config", "demo"]).assert(0, &[r#""writeQuorum": "all""#]);
}

#[test]
fn failed_sql_reports_the_error_and_changes_nothing() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    let cases: [(&[&str], i32, &str); 8] = [
        (&["sql", "demo", "SELEC 1"], 1, "syntax error"),
        (
            &["sql", "demo", "INSERT INTO t VALUES (1,1,1)", "INSERT INTO t VALUES (1,1,1)"],
            1,
            "UNIQUE",
        ),
        (&["sql", "demo", "SELECT * FROM nowhere"], 1, "no such table: nowhere"),
        (&["sql", "demo", "VACUUM INTO 'x'"], 1, "VACUUM INTO"),
        (&["sql", "demo", "INSERT INTO t VALUES (9,9,9)", "--query"], 1, "read"),
        (&["sql", "nothing", "SELECT 1"], 1, "database 'nothing' does not exist"),
        (&["sql", "demo/nothing", "SELECT 1"], 1, "has no shard 'nothing'"),
        (&["sql", "../demo", "SELECT 1"], 2, "invalid database name"),
    ];
    for (args, expected, part) in cases {
        node.run(args).assert(expected, &[part]);
    }
    assert_eq!(ids(&nodes[0]), Ok(BTreeSet::new()));
    node.run(&["db", "create", "a.b"]).assert(1, &["is not a database name"]);
    node.run(&["db", "create", "demo"]).assert(1, &["already exists"]);
    node.run(&["sql", "demo", "INSERT INTO t VALUES (?, 1, 1)", "--arg", "5", "--json"])
        .assert(0, &["\"affected\": 1"]);
}

#[test]
fn databases_may_be_named_like_hrana_versions() {
    let lab = Lab::loopback();
    let node = &lab.cluster(1)[0];
    for name in ["v1", "v2", "v3"] {
        node.run_ok(&["db", "create", name]);
        node.run_ok(&["sql", name, "CREATE TABLE t(a)"]);
        let file = lab.path_string(name);
        node.run_ok(&["backup", name, &file]);
        node.run_ok(&["restore", name, &file, "--yes"]);
        node.run_ok(&["verify", name]);
    }
}

#[test]
fn idle_databases_hold_no_threads_or_files_and_reopen_on_use() {
    const DATABASES: usize = 80;
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let node = &nodes[0];
    let run = |number: usize, sql: &str| {
        node.post_ok(&format!("/db/d{number}/execute"), &json!({ "sql": sql })).unwrap()
    };
    for number in 0..DATABASES {
        node.run_ok(&["db", "create", &format!("d{number}")]);
        run(number, &format!("CREATE TABLE t AS SELECT {number} AS n"));
    }
    let count =
        |kind: &str| std::fs::read_dir(format!("/proc/{}/{kind}", node.id())).unwrap().count();
    eventually("idle databases are closed", SETTLE_TIMEOUT, || {
        let (threads, files) = (count("task"), count("fd"));
        (threads <= 64 && files <= 400)
            .then_some(())
            .ok_or(format!("{threads} threads, {files} files"))
    });
    for number in 0..DATABASES {
        let updated = run(number, "UPDATE t SET n = n + 1 RETURNING n");
        assert_eq!(updated["results"][0]["rows"], json!([[number + 1]]), "{updated}");
    }
}
