//! Creating, writing and replicating databases, and helpers shared by the other system tests.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_tests::{Lab, Node, eventually};
use serde_json::{Value, json};

pub(super) const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Starts a cluster of `count` nodes with the database `demo` and its table `t`.
pub(super) fn with_database(lab: &Lab, count: usize) -> Vec<Node> {
    with_database_on(lab, lab.nodes(count))
}

/// Like [`with_database`], using the given nodes.
pub(super) fn with_database_on(lab: &Lab, mut nodes: Vec<Node>) -> Vec<Node> {
    let count = nodes.len();
    nodes.iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes);
    // If the coordinator stalls briefly, the outcome can be unknown (exit code 5), so retry.
    eventually("the database is created", SETTLE_TIMEOUT, || {
        let create = ["db", "create", "demo", "--data", &data_dir(&nodes[count - 1])];
        match lab.run(count, &create) {
            (0, _) => Ok(()),
            (_, output) if output.contains("already exists") => Ok(()),
            (5, output) => Err(output),
            (code, output) => panic!("{code}: {output}"),
        }
    });
    let table = "CREATE TABLE t (id INTEGER PRIMARY KEY, writer INTEGER, number INTEGER)";
    let (code, output) = sql(lab, &nodes[0], "demo", table);
    assert_eq!(code, 0, "{output}");
    nodes
}

/// Fills the table `big` with rows of 2 kB. The statements are idempotent and retried, because
/// large writes can cause an election on a busy machine.
pub(super) fn create_big_table(node: &Node, thousands: usize) {
    let create = "CREATE TABLE IF NOT EXISTS big (i INTEGER PRIMARY KEY, v)";
    let insert = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
                  INSERT OR IGNORE INTO big SELECT ? + i, randomblob(2000) FROM n";
    for chunk in 0..thousands {
        let body =
            json!({ "statements": [{ "sql": create }, { "sql": insert, "args": [chunk * 1000] }] });
        eventually("the rows are inserted", 2 * SETTLE_TIMEOUT, || {
            match post(node, "/db/demo/execute", &body)? {
                (200, _) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
}

/// Waits until `quorate verify` reports that all copies have equal content.
#[track_caller]
pub(super) fn await_verified(lab: &Lab, node: &Node, database: &str) {
    eventually(&format!("all copies of {database} are equal"), SETTLE_TIMEOUT, || {
        let (code, output) =
            lab.run(1, &["verify", database, "--timeout", "5", "--data", &data_dir(node)]);
        assert!(!output.contains("DIFFERENT"), "{output}");
        if code == 0 { Ok(()) } else { Err(format!("{code} {output}")) }
    });
}

/// Whether an insert failed as a duplicate, meaning that an earlier attempt with an unknown outcome
/// was applied.
pub(super) fn is_duplicate_row(output: &Value) -> bool {
    output["error"].as_str().is_some_and(|error| error.contains("UNIQUE"))
}

pub(super) fn data_dir(node: &Node) -> String {
    node.data.display().to_string()
}

pub(super) fn sql(lab: &Lab, node: &Node, database: &str, statement: &str) -> (i32, String) {
    lab.run(1, &["sql", database, statement, "--data", &data_dir(node)])
}

/// Posts JSON with the admin token on a new connection. Returns the status code and the body.
pub(super) fn post(node: &Node, path: &str, body: &Value) -> Result<(u16, Value), String> {
    let token =
        std::fs::read_to_string(node.data.join("admin.token")).map_err(|e| e.to_string())?;
    let (token, body) = (token.trim(), body.to_string());
    let length = body.len();
    let request = format!(
        "POST {path} HTTP/1.1\r\nhost: node\r\nconnection: close\r\nauthorization: Bearer {token}\r\n\
         content-type: application/json\r\ncontent-length: {length}\r\n\r\n{body}"
    );
    let response = node.exchange(request.as_bytes(), Duration::from_secs(20))?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or("no answer")?;
    let code = head
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .ok_or("invalid HTTP status line")?;
    Ok((code, serde_json::from_str(body).unwrap_or(Value::Null)))
}

/// The page size used by [`ids`].
const ID_PAGE_SIZE: usize = 50_000;

/// Runs a query on `demo` at `node` and returns the rows.
pub(super) fn rows(node: &Node, statement: &str) -> Result<Vec<Value>, String> {
    let (code, body) = post(node, "/db/demo/query", &json!({ "sql": statement }))?;
    if code != 200 {
        return Err(format!("{code}: {body}"));
    }
    Ok(body["results"][0]["rows"].as_array().cloned().unwrap_or_default())
}

/// All ids in table `t` at `node`, fetched in pages because response size is limited.
pub(super) fn ids(node: &Node) -> Result<BTreeSet<i64>, String> {
    let mut all = BTreeSet::new();
    let mut last = i64::MIN;
    loop {
        let sql = format!("SELECT id FROM t WHERE id > {last} ORDER BY id LIMIT {ID_PAGE_SIZE}");
        let part: Vec<i64> = rows(node, &sql)?.iter().filter_map(|row| row[0].as_i64()).collect();
        for id in &part {
            assert!(all.insert(*id), "{}: duplicate row {id}", node.name);
        }
        match part.last() {
            Some(id) if part.len() == ID_PAGE_SIZE => last = *id,
            _ => return Ok(all),
        }
    }
}

pub(super) fn await_exact_ids(nodes: &[Node], expected: &BTreeSet<i64>) {
    for node in nodes {
        eventually(&format!("{} has exactly the expected rows", node.name), SETTLE_TIMEOUT, || {
            let present = ids(node)?;
            if present == *expected {
                return Ok(());
            }
            let missing: Vec<_> = expected.difference(&present).take(5).collect();
            Err(format!("{} of {} rows, missing {missing:?}", present.len(), expected.len()))
        });
    }
}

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
                        let response = post(node, "/db/demo/execute", &body);
                        assert_eq!(response.as_ref().map(|a| a.0), Ok(200), "{response:?}");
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
    let (code, output) = sql(&lab, &nodes[1], "demo", "INSERT INTO t VALUES (1, 1, 1)");
    assert_eq!(code, 0, "{output}");
    nodes.push(lab.node(3));
    nodes[2].start();
    lab.await_cluster(&nodes);
    await_exact_ids(&nodes, &[1].into());
    eventually("all copies are online", SETTLE_TIMEOUT, || {
        let (_, list) = lab.run(1, &["db", "list", "--data", &data_dir(&nodes[2])]);
        if list.matches("ONLINE").count() == 3 { Ok(()) } else { Err(list) }
    });
    let (code, output) = lab.run(1, &["db", "drop", "demo", "--data", &data_dir(&nodes[2])]);
    assert_eq!(code, 0, "{output}");
    eventually("the database is dropped", SETTLE_TIMEOUT, || {
        let (code, output) = sql(&lab, &nodes[0], "demo", "SELECT 1");
        if code == 1 && output.contains("database 'demo' does not exist") {
            Ok(())
        } else {
            Err(output)
        }
    });
}

fn restart_killed(nodes: &mut [Node]) {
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
    let mut at = 0;
    for id in 0..500_i64 {
        match id {
            150 => nodes[at].kill(),
            300 => {
                restart_killed(&mut nodes);
                lab.await_cluster(&nodes);
                nodes[at].kill();
            }
            _ => {}
        }
        let body = json!({ "sql": "INSERT INTO t VALUES (?, 0, 0)", "args": [id] });
        eventually("the write is applied or has an unknown outcome", SETTLE_TIMEOUT, || {
            match post(&nodes[at], "/db/demo/execute", &body) {
                Ok((200, _)) => _ = acknowledged.insert(id),
                Ok((504, _)) => _ = unknown.insert(id),
                Ok((503, output)) => return Err(output.to_string()),
                Err(error) => {
                    at = (at + 1) % 3;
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
    let reference = eventually("the writer's node responds", SETTLE_TIMEOUT, || ids(&nodes[at]));
    let lost: Vec<_> = acknowledged.difference(&reference).collect();
    assert!(lost.is_empty(), "acknowledged writes were lost: {lost:?}");
    await_exact_ids(&nodes, &reference);
}

#[test]
fn quorum_loss_names_the_missing_servers_and_a_staged_restart_recovers() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let (code, output) = sql(&lab, &nodes[0], "demo", "INSERT INTO t VALUES (1, 1, 1)");
    assert_eq!(code, 0, "{output}");
    nodes[1].kill();
    nodes[2].kill();
    // Until the node notices the failures, it accepts writes and reports an unknown outcome.
    let body = json!({ "sql": "INSERT OR REPLACE INTO t VALUES (2, 2, 2)", "timeout_ms": 2000 });
    let output = eventually("the write is rejected", SETTLE_TIMEOUT, || {
        match post(&nodes[0], "/db/demo/execute", &body)? {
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
        let (code, output) =
            sql(&lab, &nodes[2], "demo", "INSERT OR REPLACE INTO t VALUES (3, 3, 3)");
        if code == 0 { Ok(()) } else { Err(output) }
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
    nodes.iter_mut().for_each(Node::start);
    lab.await_cluster(&nodes);
    let config = lab.file(
        "sharded.json",
        r#"{ "servers": { "*": "master" }, "clusters": {
            "client_usa": { "servers": ["usa", "europe"] },
            "client_europe": { "servers": ["europe"] },
            "client_china": { "servers": ["china", "usa", "europe"] },
            "*": { "servers": ["<NEW_NODE>"] } } }"#,
    );
    let create = ["db", "create", "world", "--db-config", &config, "--data", &data_dir(&nodes[2])];
    let (code, output) = lab.run(1, &create);
    assert_eq!(code, 0, "{output}");
    for shard in ["client_usa", "client_europe", "client_china"] {
        let at = format!("world/{shard}");
        let (code, output) = sql(&lab, &nodes[2], &at, "CREATE TABLE c (id INTEGER PRIMARY KEY)");
        assert_eq!(code, 0, "{shard}: {output}");
        let (code, output) = sql(&lab, &nodes[2], &at, "INSERT INTO c VALUES (0)");
        assert_eq!(code, 0, "{shard}: {output}");
    }
    let files =
        |node: &Node| std::fs::read_dir(node.data.join("shards")).map_or(0, Iterator::count);
    // In addition, every server has `main`.
    let expected = [3, 4, 2];
    for (node, expected) in nodes.iter().zip(expected) {
        eventually(&format!("{} has {expected} files", node.name), SETTLE_TIMEOUT, || match files(
            node,
        ) {
            count if count == expected => Ok(()),
            count => Err(format!("{count} files")),
        });
    }
    nodes[1].kill();
    let body = json!({ "sql": "INSERT INTO c VALUES (1)", "timeout_ms": 3000 });
    let path = |shard: &str| format!("/db/world/execute?shard={shard}");
    // A write forwarded before the disconnect is noticed has an unknown outcome.
    let try_write = || match post(&nodes[0], &path("client_europe"), &body)? {
        (504, output) => Err(output.to_string()),
        reported => Ok(reported),
    };
    let (code, output) = eventually("the lost connection is noticed", SETTLE_TIMEOUT, try_write);
    assert_eq!(code, 503, "{output}");
    assert!(output["error"].as_str().is_some_and(|e| e.contains("europe")), "{output}");
    eventually("the status reports the unavailable shard", SETTLE_TIMEOUT, || {
        let (_, output) = lab.run(1, &["status", "--data", &data_dir(&nodes[0])]);
        let reported = output.lines().filter(|line| line.contains("UNSERVED")).collect::<Vec<_>>();
        match reported[..] {
            [line] if line.contains("world/client_europe") => Ok(()),
            _ => Err(output),
        }
    });
    let body = json!({ "sql": "INSERT INTO c VALUES (1)" });
    let (code, output) = post(&nodes[0], &path("client_china"), &body).expect("a response");
    assert_eq!(code, 200, "other shards must keep working: {output}");
    nodes[1].start();
    eventually("the shard accepts writes again", SETTLE_TIMEOUT, || {
        let (code, output) = post(&nodes[0], &path("client_europe"), &body)?;
        if code == 200 { Ok(()) } else { Err(output.to_string()) }
    });
    let (code, output) =
        sql(&lab, &nodes[2], "world/client_europe", "SELECT 'rows ' || count(*) FROM c");
    assert!(code == 0 && output.contains("rows 2"), "{code} {output}");
}

#[test]
fn new_database_defaults_to_the_nodes_db_config() {
    let lab = Lab::loopback();
    let file = lab.file("default.json", r#"{ "writeQuorum": "all", "readQuorum": 1 }"#);
    let mut node = lab.node(1).with(["--db-config", &file]);
    node.start();
    lab.await_cluster([&node]);
    let at = data_dir(&node);
    let run = |args: &[&str]| lab.run(1, &[args, &["--data", &at]].concat());
    assert_eq!(run(&["db", "create", "demo"]).0, 0);
    let (code, output) = run(&["db", "config", "demo"]);
    assert!(code == 0 && output.contains(r#""writeQuorum": "all""#), "{code} {output}");
}

#[test]
fn failed_sql_reports_the_error_and_changes_nothing() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let at = data_dir(&nodes[0]);
    let run = |args: &[&str]| lab.run(1, &[args, &["--data", &at]].concat());
    let wrong: [(&[&str], i32, &str); 8] = [
        (&["sql", "demo", "SELEC 1"], 1, "syntax error"),
        (
            &["sql", "demo", "INSERT INTO t VALUES (1,1,1)", "INSERT INTO t VALUES (1,1,1)"],
            1,
            "UNIQUE",
        ),
        (&["sql", "demo", "SELECT * FROM nowhere"], 1, "no such table: nowhere"),
        (&["sql", "demo", "VACUUM"], 1, "VACUUM"),
        (&["sql", "demo", "INSERT INTO t VALUES (9,9,9)", "--query"], 1, "read"),
        (&["sql", "nothing", "SELECT 1"], 1, "database 'nothing' does not exist"),
        (&["sql", "demo/nothing", "SELECT 1"], 1, "has no shard 'nothing'"),
        (&["sql", "../demo", "SELECT 1"], 2, "invalid database name"),
    ];
    for (args, expected, part) in wrong {
        let (code, output) = run(args);
        assert_eq!(code, expected, "{args:?}: {output}");
        assert!(output.contains(part), "{args:?}: {output}");
    }
    assert_eq!(ids(&nodes[0]), Ok(BTreeSet::new()));
    let (code, output) = run(&["db", "create", "a.b"]);
    assert!(code == 1 && output.contains("is not a database name"), "{code} {output}");
    let (code, output) = run(&["db", "create", "demo"]);
    assert!(code == 1 && output.contains("already exists"), "{code} {output}");
    let (code, output) =
        run(&["sql", "demo", "INSERT INTO t VALUES (?, 1, 1)", "--arg", "5", "--json"]);
    assert!(code == 0 && output.contains("\"affected\": 1"), "{code} {output}");
}
