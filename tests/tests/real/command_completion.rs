//! A command returns only when its result is usable at every node. These tests never retry.

use quorate_tests::{Lab, Node, with_database};
use serde_json::{Value, json};

#[track_caller]
pub(super) fn succeed(node: &Node, args: &[&str]) -> String {
    let (code, output) = node.run(args);
    assert!(code == 0 && !output.contains("not yet usable"), "{args:?}: {code}: {output}");
    output
}

/// The first value of a query's result.
#[track_caller]
pub(super) fn query(node: &Node, database: &str, sql: &str) -> Value {
    node.query(database, sql).expect("the query succeeds")[0][0].clone()
}

/// Creates a SQLite file that holds one blob of the given size.
fn database_file(lab: &Lab, bytes: usize) -> String {
    let path = lab.path("input.sqlite");
    let sql = format!("CREATE TABLE b AS SELECT zeroblob({bytes}) AS v");
    rusqlite::Connection::open(&path).and_then(|db| db.execute_batch(&sql)).expect("created");
    path.display().to_string()
}

#[test]
fn create_restore_and_drop_can_be_chained_across_nodes() {
    let lab = Lab::loopback();
    let nodes = lab.cluster(3);
    let file = database_file(&lab, 300_000);
    let partial = lab.file("partial.json", r#"{"clusters": {"*": {"servers": ["n1", "n2"]}}}"#);
    // The last round restores at a node that has no copy.
    for (create, restore, flags) in
        [(0, 0, &[][..]), (2, 1, &[]), (1, 2, &["--db-config", &partial])]
    {
        succeed(&nodes[create], &[&["db", "create", "x"], flags].concat());
        succeed(&nodes[restore], &["restore", "x", &file, "--yes"]);
        for node in &nodes {
            assert_eq!(query(node, "x", "SELECT length(v) FROM b"), 300_000);
        }
        succeed(&nodes[create], &["db", "drop", "x", "--yes"]);
        for node in &nodes {
            assert_eq!(node.get("/db/x").expect("a response").0, 404);
        }
    }
}

#[test]
fn server_and_user_changes_are_in_effect_on_return() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 3);
    for (command, status) in [("set-offline", "OFFLINE"), ("set-online", "ONLINE")] {
        succeed(&nodes[0], &["server", command, "demo", "n3"]);
        for node in &nodes {
            let (_, view) = node.get("/db/demo").expect("a response");
            assert_eq!(view["shards"]["main"]["copies"]["n3"], status, "{view}");
        }
    }
    let config = lab.file(
        "shards.json",
        r#"{"clusters": {"extra": {"servers": ["n2", "n3"]}, "*": {"servers": ["<NEW_NODE>"]}}}"#,
    );
    succeed(&nodes[0], &["db", "config", "demo", "--file", &config, "--yes"]);
    let backup = lab.path_string("extra.sqlite");
    succeed(&nodes[2], &["backup", "demo/extra", &backup]);
    succeed(&nodes[0], &["server", "set-owner", "demo", "n2"]);
    succeed(&nodes[0], &["server", "set-role", "n3", "replica"]);
    succeed(&nodes[2], &["sql", "demo", "INSERT INTO t (id) VALUES (1)"]);

    succeed(&nodes[0], &["user", "add", "ada", "--role", "admin"]);
    let (_, added) = nodes[1].post("/admin/users/ada/tokens", &json!({})).expect("a response");
    let token = added["token"].as_str().expect("a token");
    for node in &nodes {
        succeed(node, &["db", "list", "--token", token]);
    }
}

#[test]
fn the_refusal_of_a_large_restore_reaches_the_command() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    succeed(&nodes[0], &["user", "add", "ada", "--role", "admin"]);
    succeed(&nodes[0], &["user", "add", "bob", "--role", "reader"]);
    let (_, added) = nodes[0].post("/admin/users/bob/tokens", &json!({})).expect("a response");
    let token = added["token"].as_str().expect("a token");
    let file = database_file(&lab, 20_000_000);
    let (code, output) = nodes[0].run(&["restore", "demo", &file, "--yes", "--token", token]);
    assert!(code != 0 && code != 5 && output.contains("admin"), "{code}: {output}");
}
