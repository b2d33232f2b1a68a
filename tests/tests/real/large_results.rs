//! Results of more than 4 MiB are spooled and streamed on every interface. Requires npm and pip.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use quorate_client::{Error, ReadConsistency};
use quorate_node::sql::SqlErrorKind;
use quorate_tests::drivers::{Language, script};
use quorate_tests::{
    CheckOutput as _, Lab, Node, SETTLE_TIMEOUT, await_rows, connect, eventually, url,
    with_database, with_database_on,
};
use serde_json::{Value, json};

use super::streams::Cluster;

/// A query of `count` rows with an id and `bytes` characters.
fn generate(count: usize, bytes: usize) -> String {
    format!(
        "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < {count}) \
         SELECT i, printf('%0{bytes}d', i) AS body FROM n"
    )
}

/// The number of unnamed files that the node has open in its data directory.
fn spool_count(node: &Node) -> usize {
    let files =
        fs::read_dir(format!("/proc/{}/fd", node.id())).expect("the node is running").flatten();
    let paths = files.filter_map(|file| fs::read_link(file.path()).ok());
    let is_deleted = |path: &std::path::Path| path.to_string_lossy().ends_with(" (deleted)");
    paths.filter(|path| is_deleted(path) && path.parent() == Some(node.data_dir().as_ref())).count()
}

#[track_caller]
fn await_no_spools(nodes: &[Node]) {
    eventually("all spools are deleted", 2 * SETTLE_TIMEOUT, || {
        let count: usize = nodes.iter().map(spool_count).sum();
        if count == 0 { Ok(()) } else { Err(format!("{count} remain")) }
    });
}

/// Sends a request and waits for the response to begin, but does not read its body.
fn start_response(node: &Node, path: &str, body: &Value) -> TcpStream {
    let (token, body) = (node.admin_token(), body.to_string());
    let request = format!(
        "POST /db/demo/{path} HTTP/1.1\r\nhost: localhost\r\nauthorization: Bearer {token}\r\n\
         connection: close\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    );
    let mut stream = node.connections(1, b"").expect("a connection").remove(0);
    stream.set_read_timeout(Some(2 * SETTLE_TIMEOUT)).expect("a timeout");
    stream.write_all(request.as_bytes()).expect("the request is sent");
    let mut status = [0; 12];
    stream.read_exact(&mut status).expect("a status line");
    assert_eq!(&status, b"HTTP/1.1 200");
    stream
}

#[test]
fn drivers_read_large_results_at_every_node_and_through_the_proxy() {
    let (node, javascript) = script(Language::JavaScript, "results.mjs");
    let (python, python_script) = script(Language::Python, "results.py");
    let cluster = Cluster::start();
    let nodes = &cluster.nodes;
    nodes[0].execute("demo", "CREATE TABLE notes (id INTEGER PRIMARY KEY, body TEXT)").unwrap();
    for last in (10_000..=50_000).step_by(10_000) {
        let insert = format!("INSERT OR IGNORE INTO notes {}", generate(last, 100));
        eventually("the rows are inserted", SETTLE_TIMEOUT, || nodes[0].execute("demo", &insert));
    }
    await_rows(nodes, "demo", "SELECT count(*) FROM notes", &json!([[50_000]]), SETTLE_TIMEOUT);
    let addresses = cluster.addresses();
    let mut args = vec![javascript.to_str().unwrap(), &cluster.writer];
    args.extend(addresses.iter().map(String::as_str));
    cluster.lab.run_program(1, &node, &args).assert(0, &["all done"]);
    let url = format!("http://{}/db/demo/", addresses[2]);
    let args = [python_script.to_str().unwrap(), &url, &cluster.writer];
    cluster.lab.run_program(1, &python, &args).assert(0, &["all done"]);
    await_no_spools(nodes);
}

#[test]
fn rust_client_collects_or_streams_large_results() {
    let lab = Lab::loopback();
    let nodes = with_database_on(&lab, lab.nodes_with(1, ["--max-result-size", "110"]));
    let url = url(&nodes, &format!("token={}&timeout-ms=60000", nodes[0].admin_token()));
    let (sql, expected) = (generate(100, 50_000), |id: i64| (id, format!("{id:050000}")));
    lab.run_async(1, async || {
        let client = connect(&url).await.read_consistency(ReadConsistency::Linearizable);
        let all: Vec<_> = (1..=100).map(expected).collect();
        assert!(client.fetch::<(i64, String)>(&sql, ()).await.unwrap() == all);
        let insert = "INSERT INTO t (id) VALUES (1), (2) RETURNING zeroblob(3000000)";
        assert_eq!(client.execute(insert, ()).await.unwrap().rows.len(), 2);

        let mut transaction = client.begin().await.unwrap();
        let mut rows = transaction.query_stream(&sql, ()).await.unwrap();
        drop(transaction);
        client.execute("DELETE FROM t", ()).await.expect("unread rows block no write");
        for row in all {
            let next = rows.next().await.unwrap().unwrap();
            assert!((next.get("i").unwrap(), next.get("body").unwrap()) == row);
        }
        assert_eq!(rows.next().await, Ok(None));

        let zeros = |bytes: i64| client.fetch_one::<(Vec<u8>,)>("SELECT zeroblob(?)", (bytes,));
        assert!(zeros(105_000_000).await.unwrap().0 == vec![0; 105_000_000]);
        let error = client.query(&generate(12, 10_000_000), ()).await.unwrap_err();
        assert!(matches!(&error, Error::Sql(e) if e.kind == SqlErrorKind::TooLarge), "{error}");
    });
    await_no_spools(&nodes);
}

#[test]
fn commands_print_large_results() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let sql = generate(110, 100_000);
    let output = nodes[0].run_ok(&["sql", "demo", &sql, "--json"]);
    let output: Value = serde_json::from_str(&output).unwrap();
    assert!(output["results"][0]["rows"][109] == json!([110, "0".repeat(99_997) + "110"]));
    let output = nodes[0].run_ok(&["sql", "demo", &generate(10_001, 1), "--query"]);
    assert!(output.ends_with("10001 rows\n") && output.lines().count() == 10_004);
    let (code, output, _) =
        nodes[0].run_with(&["shell", "--mode", "csv"], &[], &generate(50, 100_000));
    assert_eq!((code, output.lines().count()), (0, 51));
}

#[test]
fn unread_result_blocks_no_write_and_is_deleted_when_its_client_vanishes() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let session = nodes[0].post_ok("/db/demo/session", &json!({})).unwrap()["session"].take();
    let insert = "INSERT INTO t (number) VALUES (1) RETURNING zeroblob(60000000)";
    let body = json!({ "sql": insert, "once": { "session": session, "sequence": 1 } });
    let unread = start_response(&nodes[0], "execute", &body);
    nodes[0].execute("demo", "INSERT INTO t (number) VALUES (2)").unwrap();
    assert_eq!(spool_count(&nodes[0]), 1);
    drop(unread);
    await_no_spools(&nodes);
    let (code, retried) = nodes[0].post("/db/demo/execute", &body).unwrap();
    assert_eq!((code, &retried["kind"]), (409, &json!("already-done")));
    assert_eq!(nodes[0].query("demo", "SELECT number FROM t").unwrap(), [json!([1]), json!([2])]);
}

#[test]
fn result_whose_holder_is_killed_never_looks_complete() {
    let mut cluster = Cluster::start();
    let sql = generate(6000, 10_000);
    // The third node has no copy, so another one holds the results.
    let batch = json!({ "batch": { "steps": [{ "stmt": { "sql": sql } }] } });
    let responses = [("query", json!({ "sql": sql })), ("v3/cursor", batch)]
        .map(|(path, body)| start_response(&cluster.nodes[2], path, &body));
    for holder in cluster.nodes.iter_mut().filter(|node| spool_count(node) > 0) {
        holder.kill();
        holder.start();
    }
    let [json, cursor] = responses.map(|mut stream| {
        let mut rest = Vec::new();
        let _ = stream.read_to_end(&mut rest);
        String::from_utf8_lossy(&rest[rest.len().saturating_sub(500)..]).into_owned()
    });
    assert!(!json.ends_with("\r\n0\r\n\r\n") && !json.contains("affected"), "{json}");
    assert!(cursor.contains("RESULT_INCOMPLETE") && !cursor.contains("step_end"), "{cursor}");
}
