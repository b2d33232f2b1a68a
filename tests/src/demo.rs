//! The fixture of most tests: a cluster with the database `demo`, whose table `t` has the columns
//! `id`, `writer` and `number`.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use quorate_client::Client;
use serde_json::{Value, json};

use crate::{CheckOutput as _, Lab, Node, eventually};

/// The time that a cluster may take to replicate or recover, sized for a busy machine.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The statement that creates the table `t`.
pub const CREATE_T: &str =
    "CREATE TABLE t (id INTEGER PRIMARY KEY, writer INTEGER, number INTEGER)";

/// Starts a cluster of `count` nodes with the database `demo` and its table `t`.
pub fn with_database(lab: &Lab, count: usize) -> Vec<Node> {
    with_database_on(lab, lab.nodes(count))
}

/// Like [`with_database`], using the given nodes.
pub fn with_database_on(lab: &Lab, mut nodes: Vec<Node>) -> Vec<Node> {
    lab.start(&mut nodes);
    // If the coordinator stalls briefly, the outcome can be unknown (exit code 5), so retry.
    eventually("the database is created", SETTLE_TIMEOUT, || {
        match nodes[nodes.len() - 1].run(&["db", "create", "demo"]) {
            (0, _) => Ok(()),
            (_, output) if output.contains("already exists") => Ok(()),
            (5, output) => Err(output),
            (code, output) => panic!("{code}: {output}"),
        }
    });
    nodes[0].sql("demo", CREATE_T).assert(0, &[]);
    nodes
}

/// Fills the table `big` with rows of 2 kB. The statements are idempotent and retried, because
/// large writes can cause an election on a busy machine.
pub fn create_big_table(node: &Node, thousands: usize) {
    let create = "CREATE TABLE IF NOT EXISTS big (i INTEGER PRIMARY KEY, v)";
    let insert = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 1000) \
                  INSERT OR IGNORE INTO big SELECT ? + i, randomblob(2000) FROM n";
    for chunk in 0..thousands {
        let body =
            json!({ "statements": [{ "sql": create }, { "sql": insert, "args": [chunk * 1000] }] });
        eventually("the rows are inserted", 2 * SETTLE_TIMEOUT, || {
            node.post_ok("/db/demo/execute", &body)
        });
    }
}

/// Waits until `quorate verify` reports that all copies have equal content.
#[track_caller]
pub fn await_verified(node: &Node, database: &str) {
    // A copy that is not back yet uses up the whole timeout, and a busy machine needs a long one.
    let mut seconds = 2;
    eventually(&format!("all copies of {database} are equal"), 4 * SETTLE_TIMEOUT, || {
        seconds = (seconds * 2).min(60);
        let (code, output) = node.run(&["verify", database, "--timeout", &seconds.to_string()]);
        assert!(!output.contains("DIFFERENT"), "{output}");
        if code == 0 { Ok(()) } else { Err(format!("{code} {output}")) }
    });
}

/// Whether an insert failed as a duplicate, meaning that an earlier attempt with an unknown outcome
/// was applied.
pub fn is_duplicate_row(output: &Value) -> bool {
    output["error"].as_str().is_some_and(|error| error.contains("UNIQUE"))
}

/// The page size used by [`ids`].
const ID_PAGE_SIZE: usize = 50_000;

/// All ids in table `t` at `node`, fetched in pages because response size is limited.
pub fn ids(node: &Node) -> Result<BTreeSet<i64>, String> {
    let mut all = BTreeSet::new();
    let mut last = i64::MIN;
    loop {
        let sql = format!("SELECT id FROM t WHERE id > {last} ORDER BY id LIMIT {ID_PAGE_SIZE}");
        let page: Vec<i64> =
            node.query("demo", &sql)?.iter().filter_map(|row| row[0].as_i64()).collect();
        for id in &page {
            assert!(all.insert(*id), "{}: duplicate row {id}", node.name);
        }
        match page.last() {
            Some(id) if page.len() == ID_PAGE_SIZE => last = *id,
            _ => return Ok(all),
        }
    }
}

/// Waits until the table `t` has exactly the `expected` ids on each of `nodes`.
#[track_caller]
pub fn await_exact_ids(nodes: &[Node], expected: &BTreeSet<i64>) {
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

/// Starts a cluster with the database `demo`. Also returns a writer's token that every node
/// accepts.
pub fn with_user(lab: &Lab, count: usize) -> (Vec<Node>, String) {
    let nodes = with_database(lab, count);
    let token = add_writer(&nodes);
    (nodes, token)
}

/// Adds a writer, waits until every node knows it, and returns its token.
pub fn add_writer(nodes: &[Node]) -> String {
    nodes[0].run_ok(&["user", "add", "root", "--role", "admin"]);
    let token = add_user_with_token(&nodes[0], "app", "writer");
    for node in nodes {
        eventually("every node knows the user", SETTLE_TIMEOUT, || {
            node.run(&["user", "list"]).check(0, &["app"])
        });
    }
    token
}

/// Adds a user and returns a new token for it.
pub fn add_user_with_token(node: &Node, name: &str, role: &str) -> String {
    node.run_ok(&["user", "add", name, "--role", role]);
    add_token(node, name, "test")
}

/// Creates a token called `name` for `user` and returns it.
#[track_caller]
pub fn add_token(node: &Node, user: &str, name: &str) -> String {
    let output = node.run_ok(&["user", "token", "add", user, "--name", name]);
    let token = output.trim().to_owned();
    let is_token = token.starts_with("quorate_") && token.len() == 51;
    assert!(is_token, "the output must be only the token: {output}");
    token
}

/// A connection URL with `nodes` as seeds and `query` as the query string.
pub fn url<'a>(nodes: impl IntoIterator<Item = &'a Node>, query: &str) -> String {
    let addresses = nodes.into_iter().map(|node| node.client().expect("a client address"));
    let hosts: Vec<String> = addresses.collect();
    format!("quorate://{}/demo?{query}", hosts.join(","))
}

/// Connects a native client.
pub async fn connect(url: &str) -> Client {
    Client::connect(url).await.unwrap_or_else(|error| panic!("{url}: {error}"))
}

/// Waits until all copies are `ONLINE`.
pub fn await_copies_online(nodes: &[Node]) {
    let all = |list: &Value, test: &dyn Fn(&Value) -> bool| {
        list.as_array().is_some_and(|list| !list.is_empty() && list.iter().all(test))
    };
    eventually("all copies are online", SETTLE_TIMEOUT, || {
        let (_, layout) = nodes[0].get("/layout")?;
        let is_online = |shard: &Value| all(&shard["copies"], &|copy| copy["status"] == "ONLINE");
        if all(&layout["shards"], &is_online) { Ok(()) } else { Err(layout.to_string()) }
    });
}

/// Waits until `quorate db list` at `node` shows exactly `count` copies as `ONLINE`.
#[track_caller]
pub fn await_listed_online(node: &Node, count: usize, timeout: Duration) {
    eventually(&format!("{count} copies are listed as online"), timeout, || {
        let (_, list) = node.run(&["db", "list"]);
        if list.matches("ONLINE").count() == count { Ok(()) } else { Err(list) }
    });
}

/// Checks that `node` reports exactly `count` complete, online copies of `database`.
pub fn check_complete_copies(node: &Node, database: &str, count: usize) -> Result<(), String> {
    let (_, copies) = node.get(&format!("/db/{database}/copies"))?;
    let is_complete = |copy: &&Value| copy["status"] == "ONLINE" && copy["state"] == "whole";
    let complete = copies.as_array().into_iter().flatten().filter(is_complete).count();
    if complete == count { Ok(()) } else { Err(copies.to_string()) }
}

/// Inserts the row `id` into `t`. Returns the status code and the response body.
pub fn insert(node: &Node, id: i64) -> Result<(u16, Value), String> {
    let body = json!({ "sql": "INSERT INTO t VALUES (?, 0, 0)", "args": [id] });
    node.post("/db/demo/execute", &body)
}

/// Inserts one row per transaction, and asserts that each is acknowledged.
#[track_caller]
pub fn insert_all(node: &Node, ids: Range<i64>) {
    for id in ids {
        let response = insert(node, id);
        assert!(matches!(response, Ok((200, _))), "{id}: {response:?}");
    }
}

/// Retries inserting the row `id` until it is acknowledged or found to exist.
#[track_caller]
pub fn await_insert(node: &Node, id: i64, timeout: Duration) {
    eventually(&format!("{} inserts row {id}", node.name), timeout, || match insert(node, id)? {
        (200, _) => Ok(()),
        (400, response) if is_duplicate_row(&response) => Ok(()),
        other => Err(format!("{other:?}")),
    });
}

/// Starts three nodes whose database also has the table `big`, with `rows` rows of 2 kB of text.
pub fn with_big_rows(lab: &Lab, rows: i64) -> Vec<Node> {
    let nodes = with_database(lab, 3);
    let table = "CREATE TABLE big (id INTEGER PRIMARY KEY, v TEXT)";
    nodes[0].execute("demo", table).expect("the table is created");
    insert_big_rows(&nodes[0], 0, rows);
    nodes
}

/// Adds `count` rows to the table of [`with_big_rows`], with ids starting at `from`.
pub fn insert_big_rows(node: &Node, from: i64, count: i64) {
    let sql = "INSERT INTO big VALUES (?, hex(randomblob(1000)))";
    let rows: Vec<_> = (from..from + count).map(|id| json!({ "sql": sql, "args": [id] })).collect();
    for chunk in rows.chunks(200) {
        node.post_ok("/db/demo/execute", &json!({ "statements": chunk })).expect("acknowledged");
    }
}

/// Waits until the table of [`with_big_rows`] has exactly `rows` complete rows on all `nodes`.
#[track_caller]
pub fn await_big_rows(nodes: &[Node], rows: i64, timeout: Duration) {
    let sql = "SELECT count(*), sum(length(v)) FROM big";
    await_rows(nodes, "demo", sql, &json!([[rows, rows * 2000]]), timeout);
}

/// Waits until the query `sql` returns exactly `rows`, an array of arrays, at each of `nodes`.
#[track_caller]
pub fn await_rows(nodes: &[Node], database: &str, sql: &str, rows: &Value, timeout: Duration) {
    for node in nodes {
        eventually(&format!("{}: {sql} returns {rows}", node.name), timeout, || {
            let actual = Value::from(node.query(database, sql)?);
            if actual == *rows { Ok(()) } else { Err(actual.to_string()) }
        });
    }
}
