//! No request stops a node, or changes what other clients get.

use quorate_client::{Error, Value};
use quorate_tests::{
    CheckOutput as _, Lab, SETTLE_TIMEOUT, connect, peak_resident_kb, url, with_database,
    with_database_on, with_user,
};
use serde_json::json;

#[test]
fn deep_query_gets_its_result_or_an_error_on_every_node() {
    let lab = Lab::loopback();
    let mut nodes = with_database(&lab, 2);
    nodes[0].run_ok(&["db", "config", "demo", "--statement-timeout", "600", "--yes"]);
    nodes[0].run_ok(&["sql", "demo", "CREATE TABLE one AS SELECT 0 AS a"]);
    let query = |count: usize| {
        let link = |n| format!(", c{n}(a) AS (SELECT a{} FROM c{})", "+1".repeat(500), n - 1);
        let links: String = (1..=count).map(link).collect();
        format!("WITH c0(a) AS (SELECT a FROM one){links} SELECT a FROM c{count}")
    };
    for node in &mut nodes {
        assert_eq!(node.query("demo", &query(8)), Ok(vec![json!([4000])]));
        // Compiling takes quadratic time, so this is only just too deep, and not in an optimized build.
        let deeper = query(20);
        for error in [node.query("demo", &deeper).err(), node.execute("demo", &deeper).err()] {
            assert!(error.as_ref().is_none_or(|it| it.contains("nested too deeply")), "{error:?}");
        }
        assert!(node.is_running());
    }
}

#[test]
fn request_of_many_small_values_is_refused_before_it_takes_their_memory() {
    const LIMIT_KB: u64 = 8_000;
    let lab = Lab::loopback();
    let nodes = with_database_on(&lab, lab.nodes_with(1, ["--max-request-size", "8"]));
    let (node, token) = (&nodes[0], nodes[0].admin_token());
    let before = peak_resident_kb(node.id());
    // Parsed whole, each of these would take over 100 MB.
    let list = |element: &str, count: usize| format!("[{}]", vec![element; count].join(","));
    let statement = format!(r#"{{"sql": "SELECT ?", "args": {}}}"#, list("1", 30_000));
    let steps = format!(
        r#"{{"type": "batch", "batch": {{"steps": {}}}}}"#,
        list(r#"{"stmt":{}}"#, 100_000)
    );
    for (path, body) in [
        ("execute", format!(r#"{{"sql": "SELECT ?", "args": {}}}"#, list("1", 3_500_000))),
        ("query", format!(r#"{{"statements": {}}}"#, list(&statement, 120))),
        ("query", format!(r#"{{"sql": "SELECT ?", "args": {}}}"#, list(r#"{"a":1}"#, 200_000))),
        ("", format!(r#"{{"statements": [{{"q": "?", "params": {}}}]}}"#, list("1", 3_500_000))),
        ("v2/pipeline", format!(r#"{{"requests": {}}}"#, list(&steps, 6))),
    ] {
        let headers = format!(
            "host: localhost\r\nauthorization: Bearer {token}\r\ncontent-type: application/json\r\n"
        );
        let (status, response) = node
            .request("POST", &format!("/db/demo/{path}"), &headers, &body, SETTLE_TIMEOUT)
            .expect("a response");
        assert!(status == 413 && response.contains("too many values"), "{path}: {response}");
    }
    let url = url(&nodes, &format!("token={token}"));
    lab.run_async(1, async || {
        let client = connect(&url).await;
        let refused = client.execute("SELECT ?", vec![Value::Null; 4_000_000]).await;
        assert!(matches!(refused, Err(Error::TooLarge { .. })), "{refused:?}");
        assert_eq!(client.fetch_one::<(i64,)>("SELECT 1", ()).await.unwrap(), (1,));
    });
    let growth = peak_resident_kb(node.id()) - before;
    assert!(growth < 8 * LIMIT_KB, "{growth} kB");
}

#[test]
fn request_has_a_limited_number_of_statements() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let body = json!({ "statements": vec![json!({ "sql": "SELECT 1" }); 131_073] });
    let error = nodes[0].post_ok("/db/demo/execute", &body).expect_err("a refusal");
    assert!(error.contains(" 400 ") && error.contains("at most 131072 statements"), "{error}");
}

#[test]
fn writer_cannot_turn_foreign_keys_off_for_others() {
    let lab = Lab::loopback();
    let (nodes, token) = with_user(&lab, 1);
    let node = &nodes[0];
    node.run_ok(&["sql", "demo", "CREATE TABLE child(parent REFERENCES t)"]);
    let address = node.http().expect("an address");
    let as_writer = |statements: &[&str]| {
        lab.run(
            1,
            &[&["sql", "--url", &address, "--token", &token, "demo"][..], statements].concat(),
        )
    };
    let orphan = "INSERT INTO child VALUES (99)";
    as_writer(&["PRAGMA foreign_keys = OFF"]).assert(1, &["lasts only for its request"]);
    as_writer(&["PRAGMA foreign_keys = OFF", orphan]).assert(0, &[]);
    let (code, output) = as_writer(&["PRAGMA [Default_Foreign_Keys] = OFF"]);
    assert!(code != 0 && output.contains("requires the admin role"), "{output}");
    node.sql("demo", orphan).assert(1, &["FOREIGN KEY"]);
    node.run_ok(&["sql", "demo", "PRAGMA default_foreign_keys = OFF"]);
    as_writer(&[orphan]).assert(0, &[]);
    node.run_ok(&["db", "create", "strict", "--from-db", "demo", "--foreign-keys", "on"]);
    node.sql("strict", orphan).assert(1, &["FOREIGN KEY"]);
}

#[test]
fn slow_query_log_has_no_value_in_double_quotes() {
    let lab = Lab::loopback();
    let nodes = with_database_on(&lab, lab.nodes_with(1, ["--slow-query-ms", "1"]));
    let slow = r#"WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 100000)
                  INSERT INTO "t"(number) VALUES ("secret" || (SELECT count(*) FROM n))"#;
    nodes[0].run_ok(&["sql", "demo", slow]);
    nodes[0].await_log("WITH RECURSIVE", SETTLE_TIMEOUT);
    let usage = nodes[0].run_ok(&["db", "usage", "demo"]);
    assert!(!nodes[0].log().contains("\"secret") && !usage.contains("secret"), "{usage}");
}

#[test]
fn clone_holds_no_deleted_rows() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    nodes[0].run_ok(&[
        "sql",
        "demo",
        "CREATE TABLE cards AS
         WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 2000)
         SELECT 'card4111x' || i AS number FROM n",
        "CREATE VIRTUAL TABLE search USING fts5(number)",
        "INSERT INTO search SELECT * FROM cards",
    ]);
    nodes[0].run_ok(&["sql", "demo", "DELETE FROM cards", "DELETE FROM search"]);
    nodes[0].run_ok(&["db", "create", "copy", "--from-db", "demo"]);
    let holds_a_card = |database: &str| {
        let file = lab.path_string(&format!("{database}.sqlite"));
        nodes[0].run_ok(&["backup", database, &file]);
        std::fs::read(file).expect("a backup").windows(9).any(|it| it == b"card4111x")
    };
    assert!(holds_a_card("demo") && !holds_a_card("copy"));
}
