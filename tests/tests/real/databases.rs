//! Creating, writing and replicating databases, and helpers shared by the other system tests.

use std::collections::BTreeSet;
use std::time::Duration;

use quorate_tests::{Lab, Node, eventually};
use serde_json::{Value, json};

pub(super) const SETTLE: Duration = Duration::from_secs(30);

/// Starts a cluster of `count` nodes with the database `demo` and its table `t`.
pub(super) fn with_database(lab: &Lab, count: usize) -> Vec<Node> {
    with_database_on(lab, lab.nodes(count))
}

/// Like [`with_database`], using the given nodes.
pub(super) fn with_database_on(lab: &Lab, mut nodes: Vec<Node>) -> Vec<Node> {
    let count = nodes.len();
    nodes.iter_mut().for_each(Node::start);
    lab.one_cluster(&nodes);
    // If the coordinator stalls briefly, the outcome can be unknown (exit code 5), so retry.
    eventually("the database is created", SETTLE, || {
        let create = ["db", "create", "demo", "--data", &data(&nodes[count - 1])];
        match lab.run(count, &create) {
            (0, _) => Ok(()),
            (_, said) if said.contains("already exists") => Ok(()),
            (5, said) => Err(said),
            (code, said) => panic!("{code}: {said}"),
        }
    });
    let table = "CREATE TABLE t (id INTEGER PRIMARY KEY, writer INTEGER, number INTEGER)";
    let (code, said) = sql(lab, &nodes[0], "demo", table);
    assert_eq!(code, 0, "{said}");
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
        eventually("the rows are inserted", 2 * SETTLE, || {
            match post(node, "/db/demo/execute", &body)? {
                (200, _) => Ok(()),
                other => Err(format!("{other:?}")),
            }
        });
    }
}

/// Waits until `quorate verify` reports that all copies have equal content.
#[track_caller]
pub(super) fn verified(lab: &Lab, node: &Node, database: &str) {
    eventually(&format!("all copies of {database} are equal"), SETTLE, || {
        let (code, said) =
            lab.run(1, &["verify", database, "--timeout", "5", "--data", &data(node)]);
        assert!(!said.contains("DIFFERENT"), "{said}");
        if code == 0 { Ok(()) } else { Err(format!("{code} {said}")) }
    });
}

/// Whether an insert failed as a duplicate, meaning that an earlier attempt with an unknown outcome
/// was applied.
pub(super) fn is_there(said: &Value) -> bool {
    said["error"].as_str().is_some_and(|error| error.contains("UNIQUE"))
}

pub(super) fn data(node: &Node) -> String {
    node.data.display().to_string()
}

pub(super) fn sql(lab: &Lab, node: &Node, database: &str, statement: &str) -> (i32, String) {
    lab.run(1, &["sql", database, statement, "--data", &data(node)])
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
    let answer = node.exchange(request.as_bytes(), Duration::from_secs(20))?;
    let (head, body) = answer.split_once("\r\n\r\n").ok_or("no answer")?;
    let code = head
        .split(' ')
        .nth(1)
        .and_then(|code| code.parse().ok())
        .ok_or("invalid HTTP status line")?;
    Ok((code, serde_json::from_str(body).unwrap_or(Value::Null)))
}

/// The page size used by [`ids`].
const IDS_AT_ONCE: usize = 50_000;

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
        let sql = format!("SELECT id FROM t WHERE id > {last} ORDER BY id LIMIT {IDS_AT_ONCE}");
        let part: Vec<i64> = rows(node, &sql)?.iter().filter_map(|row| row[0].as_i64()).collect();
        for id in &part {
            assert!(all.insert(*id), "{}: duplicate row {id}", node.name);
        }
        match part.last() {
            Some(id) if part.len() == IDS_AT_ONCE => last = *id,
            _ => return Ok(all),
        }
    }
}

pub(super) fn equal(nodes: &[Node], expected: &BTreeSet<i64>) {
    for node in nodes {
        eventually(&format!("{} has exactly the expected rows", node.name), SETTLE, || {
            let held = ids(node)?;
            if held == *expected {
                return Ok(());
            }
            let missing: Vec<_> = expected.difference(&held).take(5).collect();
            Err(format!("{} of {} rows, missing {missing:?}", held.len(), expected.len()))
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
                        let answer = post(node, "/db/demo/execute", &body);
                        assert_eq!(answer.as_ref().map(|a| a.0), Ok(200), "{answer:?}");
                    }
                });
            }
        }
    });
    equal(&nodes, &(0..1500).collect());
}

#[test]
fn database_replicates_to_all_nodes_including_a_late_joiner() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 2);
    let (code, said) = sql(&lab, &nodes[1], "demo", "INSERT INTO t VALUES (1, 1, 1)");
    assert_eq!(code, 0, "{said}");
    nodes.push(lab.node(3));
    nodes[2].start();
    lab.one_cluster(&nodes);
    equal(&nodes, &[1].into());
    eventually("all copies are online", SETTLE, || {
        let (_, list) = lab.run(1, &["db", "list", "--data", &data(&nodes[2])]);
        if list.matches("ONLINE").count() == 3 { Ok(()) } else { Err(list) }
    });
    let (code, said) = lab.run(1, &["db", "drop", "demo", "--data", &data(&nodes[2])]);
    assert_eq!(code, 0, "{said}");
    eventually("the database is dropped", SETTLE, || {
        let (code, said) = sql(&lab, &nodes[0], "demo", "SELECT 1");
        if code == 1 && said.contains("database 'demo' does not exist") {
            Ok(())
        } else {
            Err(said)
        }
    });
}

fn start_the_dead(nodes: &mut [Node]) {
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
                start_the_dead(&mut nodes);
                lab.one_cluster(&nodes);
                nodes[at].kill();
            }
            _ => {}
        }
        let body = json!({ "sql": "INSERT INTO t VALUES (?, 0, 0)", "args": [id] });
        eventually("the write is applied or has an unknown outcome", SETTLE, || {
            match post(&nodes[at], "/db/demo/execute", &body) {
                Ok((200, _)) => _ = acknowledged.insert(id),
                Ok((504, _)) => _ = unknown.insert(id),
                Ok((503, said)) => return Err(said.to_string()),
                Err(gone) => {
                    at = (at + 1) % 3;
                    return Err(gone);
                }
                Ok(other) => panic!("{id}: {other:?}"),
            }
            Ok(())
        });
    }
    assert!(unknown.len() <= 2, "{unknown:?}");
    assert_eq!(acknowledged.len() + unknown.len(), 500);
    start_the_dead(&mut nodes);
    let reference = eventually("the writer's node responds", SETTLE, || ids(&nodes[at]));
    let lost: Vec<_> = acknowledged.difference(&reference).collect();
    assert!(lost.is_empty(), "acknowledged writes were lost: {lost:?}");
    equal(&nodes, &reference);
}

#[test]
fn quorum_loss_names_the_missing_servers_and_a_staged_restart_recovers() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 3);
    let (code, said) = sql(&lab, &nodes[0], "demo", "INSERT INTO t VALUES (1, 1, 1)");
    assert_eq!(code, 0, "{said}");
    nodes[1].kill();
    nodes[2].kill();
    // Until the node notices the failures, it accepts writes and reports an unknown outcome.
    let body = json!({ "sql": "INSERT OR REPLACE INTO t VALUES (2, 2, 2)", "timeout_ms": 2000 });
    let said = eventually("the write is rejected", SETTLE, || {
        match post(&nodes[0], "/db/demo/execute", &body)? {
            (503, said) => Ok(said),
            (504, said) if said["outcome"] == "unknown" => Err(said.to_string()),
            other => panic!("{other:?}"),
        }
    });
    let error = said["error"].as_str().unwrap_or_default();
    assert!(error.contains("n2") && error.contains("n3"), "{said}");
    assert_eq!(said["outcome"], "nothing-done");
    nodes[2].start();
    eventually("writes succeed with two of three nodes", SETTLE, || {
        let (code, said) =
            sql(&lab, &nodes[2], "demo", "INSERT OR REPLACE INTO t VALUES (3, 3, 3)");
        if code == 0 { Ok(()) } else { Err(said) }
    });
    nodes[1].start();
    let held = eventually("the writer's node responds", SETTLE, || ids(&nodes[2]));
    assert!(held.is_superset(&[1, 3].into()), "{held:?}");
    equal(&nodes, &held);
}

#[test]
fn shards_are_stored_only_on_their_servers_and_fail_independently() {
    let lab = Lab::loopback();
    let mut nodes: Vec<Node> = ["usa", "europe", "china"].map(|name| lab.named(name, 1)).into();
    nodes.iter_mut().for_each(Node::start);
    lab.one_cluster(&nodes);
    let config = lab.file(
        "sharded.json",
        r#"{ "servers": { "*": "master" }, "clusters": {
            "client_usa": { "servers": ["usa", "europe"] },
            "client_europe": { "servers": ["europe"] },
            "client_china": { "servers": ["china", "usa", "europe"] },
            "*": { "servers": ["<NEW_NODE>"] } } }"#,
    );
    let create = ["db", "create", "world", "--db-config", &config, "--data", &data(&nodes[2])];
    let (code, said) = lab.run(1, &create);
    assert_eq!(code, 0, "{said}");
    for shard in ["client_usa", "client_europe", "client_china"] {
        let at = format!("world/{shard}");
        let (code, said) = sql(&lab, &nodes[2], &at, "CREATE TABLE c (id INTEGER PRIMARY KEY)");
        assert_eq!(code, 0, "{shard}: {said}");
        let (code, said) = sql(&lab, &nodes[2], &at, "INSERT INTO c VALUES (0)");
        assert_eq!(code, 0, "{shard}: {said}");
    }
    let files =
        |node: &Node| std::fs::read_dir(node.data.join("shards")).map_or(0, Iterator::count);
    // In addition, every server has `main`.
    let expected = [3, 4, 2];
    for (node, expected) in nodes.iter().zip(expected) {
        eventually(&format!("{} has {expected} files", node.name), SETTLE, || match files(node) {
            count if count == expected => Ok(()),
            count => Err(format!("{count} files")),
        });
    }
    nodes[1].kill();
    let body = json!({ "sql": "INSERT INTO c VALUES (1)", "timeout_ms": 3000 });
    let path = |shard: &str| format!("/db/world/execute?shard={shard}");
    // A write forwarded before the disconnect is noticed has an unknown outcome.
    let ask = || match post(&nodes[0], &path("client_europe"), &body)? {
        (504, said) => Err(said.to_string()),
        told => Ok(told),
    };
    let (code, said) = eventually("the lost connection is noticed", SETTLE, ask);
    assert_eq!(code, 503, "{said}");
    assert!(said["error"].as_str().is_some_and(|e| e.contains("europe")), "{said}");
    eventually("the status reports the unavailable shard", SETTLE, || {
        let (_, said) = lab.run(1, &["status", "--data", &data(&nodes[0])]);
        let told = said.lines().filter(|line| line.contains("UNSERVED")).collect::<Vec<_>>();
        match told[..] {
            [line] if line.contains("world/client_europe") => Ok(()),
            _ => Err(said),
        }
    });
    let body = json!({ "sql": "INSERT INTO c VALUES (1)" });
    let (code, said) = post(&nodes[0], &path("client_china"), &body).expect("a response");
    assert_eq!(code, 200, "other shards must keep working: {said}");
    nodes[1].start();
    eventually("the shard accepts writes again", SETTLE, || {
        let (code, said) = post(&nodes[0], &path("client_europe"), &body)?;
        if code == 200 { Ok(()) } else { Err(said.to_string()) }
    });
    let (code, said) =
        sql(&lab, &nodes[2], "world/client_europe", "SELECT 'rows ' || count(*) FROM c");
    assert!(code == 0 && said.contains("rows 2"), "{code} {said}");
}

#[test]
fn new_database_defaults_to_the_nodes_db_config() {
    let lab = Lab::loopback();
    let file = lab.file("default.json", r#"{ "writeQuorum": "all", "readQuorum": 1 }"#);
    let mut node = lab.node(1).with(["--db-config", &file]);
    node.start();
    lab.one_cluster([&node]);
    let at = data(&node);
    let run = |args: &[&str]| lab.run(1, &[args, &["--data", &at]].concat());
    assert_eq!(run(&["db", "create", "demo"]).0, 0);
    let (code, said) = run(&["db", "config", "demo"]);
    assert!(code == 0 && said.contains(r#""writeQuorum": "all""#), "{code} {said}");
}

#[test]
fn failed_sql_reports_the_error_and_changes_nothing() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let at = data(&nodes[0]);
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
        let (code, said) = run(args);
        assert_eq!(code, expected, "{args:?}: {said}");
        assert!(said.contains(part), "{args:?}: {said}");
    }
    assert_eq!(ids(&nodes[0]), Ok(BTreeSet::new()));
    let (code, said) = run(&["db", "create", "a.b"]);
    assert!(code == 1 && said.contains("is not a database name"), "{code} {said}");
    let (code, said) = run(&["db", "create", "demo"]);
    assert!(code == 1 && said.contains("already exists"), "{code} {said}");
    let (code, said) =
        run(&["sql", "demo", "INSERT INTO t VALUES (?, 1, 1)", "--arg", "5", "--json"]);
    assert!(code == 0 && said.contains("\"affected\": 1"), "{code} {said}");
}
