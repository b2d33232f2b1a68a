//! Deployment of copies to servers: `autoDeploy`, parallel transfers from several donors, and
//! archiving of replaced copies.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_tests::{
    CREATE_T, CheckOutput as _, HttpClient, Lab, Node, SETTLE_TIMEOUT, await_exact_ids,
    await_insert, check_complete_copies, eventually, holds_for, insert_all, list_dir, log_field,
    with_database,
};
use serde_json::{Value, json};

fn await_online(node: &Node, count: usize) {
    let check = || check_complete_copies(node, "demo", count);
    eventually("all copies are online", SETTLE_TIMEOUT, check);
}

#[test]
fn without_auto_deploy_a_new_server_gets_no_copy_until_sync() {
    let lab = Lab::loopback();
    let config = lab.file("manual.json", r#"{ "autoDeploy": false }"#);
    let mut nodes = lab.nodes(3);
    lab.start(&mut nodes[..2]);
    nodes[0].run_ok(&["db", "create", "demo", "--db-config", &config]);
    nodes[0].run_ok(&["sql", "demo", CREATE_T]);
    insert_all(&nodes[1], 0..20);
    nodes[2].start();
    lab.await_cluster(&nodes);
    // Wait long enough for an automatic transfer of this size to have finished.
    holds_for("n3 gets no copy", Duration::from_secs(3), || {
        let (_, copies) = nodes[0].get("/db/demo/copies")?;
        let mut on_n3 =
            copies.as_array().ok_or("no copies")?.iter().filter(|c| c["server"] == "n3");
        let has_data = |copy: &Value| copy["applied"].as_u64().unwrap_or(0) > 0;
        let is_empty = on_n3.all(|copy| copy["status"] == "NOT_AVAILABLE" && !has_data(copy));
        if is_empty { Ok(()) } else { Err(copies.to_string()) }
    });
    // The server still forwards requests to those that have a copy.
    insert_all(&nodes[2], 20..21);
    nodes[2].run(&["sync", "demo"]).assert(0, &["autoSync is off"]);
    await_online(&nodes[0], 3);
    await_exact_ids(&nodes, &(0..21).collect());
    // Once deployed, the copy replicates like any other, including across restarts.
    nodes[2].kill();
    await_insert(&nodes[0], 21, SETTLE_TIMEOUT);
    nodes[2].start();
    await_exact_ids(&nodes, &(0..22).collect());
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
        insert_all(&nodes[0], next..next + 10);
        next += 10;
        await_exact_ids(&nodes, &(0..next).collect());
        await_online(&nodes[0], 3);
        nodes[1].run_ok(&["sync", "demo", "--full", "--force"]);
        eventually("the old copy is archived", SETTLE_TIMEOUT, || {
            let archived = nodes[1].archived_copies();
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
        nodes[1].archived_copies().iter().map(|backup| count_archived_rows(backup)).collect();
    assert_eq!(counts, [30, 40, 50]);
    assert!(nodes[0].archived_copies().is_empty(), "no copy was replaced on n1");
    await_exact_ids(&nodes, &(0..next).collect());
    nodes[2].run_ok(&["db", "drop", "demo", "--yes"]);
    for (index, node) in nodes.iter().enumerate() {
        let archived = eventually("the dropped database is archived", SETTLE_TIMEOUT, || {
            let archived = node.archived_copies();
            let is_gone = list_dir(node.data.join("shards")).is_empty();
            let done = is_gone && archived.len() == if index == 1 { 3 } else { 1 };
            if done { Ok(archived) } else { Err(format!("{archived:?}")) }
        });
        let newest = archived.last().expect("an archived copy");
        assert_eq!(count_archived_rows(newest), next, "{}", node.name);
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
    lab.start(&mut nodes[..3]);
    nodes[0].run_ok(&["db", "create", "demo", "--db-config", &config]);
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
    await_online(&nodes[0], 9);
    nodes[3].start();
    await_online(&nodes[0], 12);
    let log = nodes[3].log();
    let lines = |message: &str| -> Vec<(usize, String, String)> {
        let found = log.lines().enumerate().filter(|(_, line)| line.contains(message));
        found
            .filter_map(|(index, line)| {
                Some((index, log_field(line, "shard")?, log_field(line, "donor")?))
            })
            .collect()
    };
    let (started, done) =
        (lines("snapshot transfer started"), lines("snapshot transfer completed"));
    let fetched: BTreeSet<&str> = started.iter().map(|(_, shard, _)| shard.as_str()).collect();
    assert_eq!(fetched, shards.into(), "{log}");
    let donors: BTreeSet<&str> = done.iter().map(|(_, _, donor)| donor.as_str()).collect();
    assert!(donors.len() >= 2, "all shards came from {donors:?}\n{log}");
    let first_done = done.iter().map(|(index, ..)| *index).min().expect("a completed transfer");
    let concurrent = started.iter().filter(|(index, ..)| *index < first_done).count();
    assert!(concurrent >= 2, "the transfers did not overlap\n{log}");
    for shard in shards {
        let path = format!("/db/demo/query?shard={shard}");
        let count = json!({ "sql": "SELECT count(*) FROM t", "consistency": "local" });
        let (code, body) = nodes[3].post(&path, &count).expect("a response");
        assert_eq!((code, &body["results"][0]["rows"][0][0]), (200, &json!(1050)), "{body}");
    }
}
