//! Deployment of copies to servers: `autoDeploy`, parallel transfers from several donors, and
//! archiving of replaced copies.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use quorate_tests::{HttpClient, Lab, Node, eventually};
use serde_json::{Value, json};

use crate::databases::{SETTLE_TIMEOUT, await_exact_ids, data_dir, post, sql, with_database};

/// The status of the copies on `server`, as reported by the node `node`.
fn copies_of(node: &Node, server: &str) -> Result<Vec<Value>, String> {
    let (_, copies) = node.get("/db/demo/copies")?;
    let all = copies.as_array().ok_or_else(|| copies.to_string())?;
    Ok(all.iter().filter(|copy| copy["server"] == server).cloned().collect())
}

fn await_copies_online(node: &Node, count: usize) {
    eventually("all copies are online", SETTLE_TIMEOUT, || {
        let (_, copies) = node.get("/db/demo/copies")?;
        let online = |copy: &&Value| copy["status"] == "ONLINE" && copy["state"] == "whole";
        let found = copies.as_array().map_or(0, |all| all.iter().filter(online).count());
        if found == count { Ok(()) } else { Err(copies.to_string()) }
    });
}

#[test]
fn without_auto_deploy_a_new_server_gets_no_copy_until_sync() {
    let lab = Lab::loopback();
    let config = lab.file("manual.json", r#"{ "autoDeploy": false }"#);
    let mut nodes = lab.nodes(3);
    nodes[..2].iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes[..2]);
    let create = ["db", "create", "demo", "--db-config", &config, "--data", &data_dir(&nodes[0])];
    let (code, output) = lab.run(1, &create);
    assert_eq!(code, 0, "{output}");
    let table = "CREATE TABLE t (id INTEGER PRIMARY KEY, writer INTEGER, number INTEGER)";
    let (code, output) = sql(&lab, &nodes[0], "demo", table);
    assert_eq!(code, 0, "{output}");
    for id in 0..20 {
        let body = json!({ "sql": "INSERT INTO t VALUES (?, 0, 0)", "args": [id] });
        assert_eq!(post(&nodes[1], "/db/demo/execute", &body).map(|a| a.0), Ok(200));
    }
    nodes[2].start();
    lab.await_cluster(&nodes);
    // Wait long enough for an automatic transfer of this size to have finished.
    for _ in 0..15 {
        std::thread::sleep(Duration::from_millis(200));
        let own = copies_of(&nodes[0], "n3").expect("a response");
        let has_data = |copy: &Value| copy["applied"].as_u64().unwrap_or(0) > 0;
        assert!(
            own.iter().all(|copy| copy["status"] == "NOT_AVAILABLE" && !has_data(copy)),
            "{own:?}"
        );
    }
    // The server still forwards requests to those that have a copy.
    let forwarded =
        post(&nodes[2], "/db/demo/execute", &json!({ "sql": "INSERT INTO t VALUES (20, 0, 0)" }));
    assert_eq!(forwarded.as_ref().map(|a| a.0), Ok(200), "{forwarded:?}");
    let (code, output) = lab.run(1, &["sync", "demo", "--data", &data_dir(&nodes[2])]);
    assert_eq!(code, 0, "{output}");
    assert!(output.contains("autoDeploy is off"), "{output}");
    await_copies_online(&nodes[0], 3);
    await_exact_ids(&nodes, &(0..21).collect());
    // Once deployed, the copy replicates like any other, including across restarts.
    nodes[2].kill();
    let body = json!({ "sql": "INSERT INTO t VALUES (21, 0, 0)" });
    eventually("the remaining nodes accept writes", SETTLE_TIMEOUT, || {
        match post(&nodes[0], "/db/demo/execute", &body)? {
            (200, _) => Ok(()),
            other => Err(format!("{other:?}")),
        }
    });
    nodes[2].start();
    await_exact_ids(&nodes, &(0..22).collect());
}

/// The archived copies of `demo`, oldest first.
fn archived_copies(node: &Node) -> Vec<PathBuf> {
    let Ok(listed) = std::fs::read_dir(node.data.join("backup/databases/demo")) else {
        return Vec::new();
    };
    let mut found: Vec<PathBuf> = listed.flatten().map(|entry| entry.path()).collect();
    found.sort();
    found
}

/// Opens an archived copy with plain SQLite, checks its integrity and returns its row count.
fn count_archived_rows(backup: &std::path::Path) -> i64 {
    let file = backup.join("copy.sqlite");
    let connection = rusqlite::Connection::open(file).expect("the archived copy opens");
    let integrity: String =
        connection.query_row("PRAGMA integrity_check", [], |row| row.get(0)).expect("checked");
    assert_eq!(integrity, "ok", "{}", backup.display());
    connection.query_row("SELECT count(*) FROM t", [], |row| row.get(0)).expect("counted")
}

#[test]
fn replaced_and_dropped_copies_are_archived_intact_and_three_are_kept() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    let mut next = 0;
    for round in 1..=5 {
        for _ in 0..10 {
            let body = json!({ "sql": "INSERT INTO t VALUES (?, 0, 0)", "args": [next] });
            assert_eq!(post(&nodes[0], "/db/demo/execute", &body).map(|a| a.0), Ok(200));
            next += 1;
        }
        await_exact_ids(&nodes, &(0..next).collect());
        await_copies_online(&nodes[0], 3);
        let args = ["sync", "demo", "--full", "--force", "--data", &data_dir(&nodes[1])];
        let (code, output) = lab.run(1, &args);
        assert_eq!(code, 0, "{output}");
        eventually("the old copy is archived", SETTLE_TIMEOUT, || {
            let archived = archived_copies(&nodes[1]);
            let last = archived.last().map(|path| path.display().to_string()).unwrap_or_default();
            let wanted = format!("-main-{round}");
            if archived.len() == round.min(3) && last.ends_with(&wanted) {
                return Ok(());
            }
            Err(format!("{archived:?}"))
        });
    }
    // Each archived copy has exactly the rows that it had when it was replaced.
    let counts: Vec<i64> =
        archived_copies(&nodes[1]).iter().map(|backup| count_archived_rows(backup)).collect();
    assert_eq!(counts, [30, 40, 50]);
    assert!(archived_copies(&nodes[0]).is_empty(), "no copy was replaced on n1");
    await_exact_ids(&nodes, &(0..next).collect());
    let (code, output) = lab.run(1, &["db", "drop", "demo", "--data", &data_dir(&nodes[2])]);
    assert_eq!(code, 0, "{output}");
    for (at, node) in nodes.iter().enumerate() {
        let archived = eventually("the dropped database is archived", SETTLE_TIMEOUT, || {
            let archived = archived_copies(node);
            let shards = std::fs::read_dir(node.data.join("shards")).map_or(0, Iterator::count);
            let count = if at == 1 { 3 } else { 1 };
            if archived.len() == count && shards == 0 {
                Ok(archived)
            } else {
                Err(format!("{archived:?}"))
            }
        });
        assert_eq!(
            count_archived_rows(archived.last().expect("an archived copy")),
            next,
            "{}",
            node.name
        );
    }
}

#[test]
fn new_server_fetches_shards_from_several_donors_in_parallel() {
    let lab = Lab::loopback();
    let config = lab.file(
        "sharded.json",
        r#"{ "clusters": { "*": { "servers": ["<NEW_NODE>"] },
        "one": { "servers": ["<NEW_NODE>"] }, "two": { "servers": ["<NEW_NODE>"] } } }"#,
    );
    let mut nodes = lab.nodes(4);
    nodes[..3].iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes[..3]);
    let create = ["db", "create", "demo", "--db-config", &config, "--data", &data_dir(&nodes[0])];
    let (code, output) = lab.run(1, &create);
    assert_eq!(code, 0, "{output}");
    let shards = ["main", "one", "two"];
    let write = |shard: &str| {
        let client = HttpClient::for_node(&nodes[0]);
        let path = format!("/db/demo/execute?shard={shard}");
        let run = |sql: &str| {
            let response = client.post(&path, &json!({ "sql": sql }));
            assert_eq!(response.as_ref().map(|a| a.0), Ok(200), "{response:?}");
        };
        run("CREATE TABLE t (id INTEGER PRIMARY KEY, v BLOB)");
        // Enough entries to force a full sync, and enough data for the transfers to overlap.
        for _ in 0..1050 {
            run("INSERT INTO t (v) VALUES (randomblob(15000))");
        }
    };
    let write = &write;
    std::thread::scope(|scope| {
        for shard in shards {
            scope.spawn(move || write(shard));
        }
    });
    await_copies_online(&nodes[0], 9);
    nodes[3].start();
    await_copies_online(&nodes[0], 12);
    let log = nodes[3].log();
    let lines = |message: &str| -> Vec<(usize, String, String)> {
        let field = |line: &str, name: &str| {
            let rest = line.split_once(&format!(" {name}="))?.1;
            Some(rest.split_whitespace().next()?.trim_matches('"').to_owned())
        };
        let found = log.lines().enumerate().filter(|(_, line)| line.contains(message));
        found
            .filter_map(|(at, line)| Some((at, field(line, "shard")?, field(line, "donor")?)))
            .collect()
    };
    let (started, done) =
        (lines("snapshot transfer started"), lines("snapshot transfer completed"));
    let fetched: BTreeSet<&str> = started.iter().map(|(_, shard, _)| shard.as_str()).collect();
    assert_eq!(fetched, shards.into(), "{log}");
    let donors: BTreeSet<&str> = done.iter().map(|(_, _, donor)| donor.as_str()).collect();
    assert!(donors.len() >= 2, "all shards came from {donors:?}\n{log}");
    let first_done = done.iter().map(|(at, ..)| *at).min().expect("a completed transfer");
    let before = started.iter().filter(|(at, ..)| *at < first_done).count();
    assert!(before >= 2, "the transfers did not overlap\n{log}");
    for shard in shards {
        let path = format!("/db/demo/query?shard={shard}");
        let count = json!({ "sql": "SELECT count(*) FROM t", "consistency": "local" });
        let (code, body) = post(&nodes[3], &path, &count).expect("a response");
        assert_eq!((code, &body["results"][0]["rows"][0][0]), (200, &json!(1050)), "{body}");
    }
}
