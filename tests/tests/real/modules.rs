//! SQLite's optional modules and libSQL's extensions on real nodes.

use quorate_tests::{
    CheckOutput as _, Lab, RESPONSE_TIMEOUT, SETTLE_TIMEOUT, await_rows, await_verified,
    with_database,
};
use serde_json::json;

#[test]
fn a_restored_fts4_table_works_with_the_additional_functions() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 2);
    let file = lab.path_string("old.sqlite");
    let script = "CREATE VIRTUAL TABLE old USING fts4(body); INSERT INTO old VALUES ('red fox');
                  INSERT INTO old(old) VALUES ('automerge=2')";
    rusqlite::Connection::open(&file).and_then(|conn| conn.execute_batch(script)).expect("a file");
    nodes[0].run_ok(&["restore", "demo/main", &file, "--yes"]);
    nodes[1].sql("demo", "INSERT INTO old VALUES ('blue fox'), ('old dog')").assert(0, &[]);
    let sql = "SELECT count(*), sum(body REGEXP '^r'), median(docid),
                      vector_distance_cos(vector32('[1,0]'), vector32('[0,1]'))
               FROM old WHERE old MATCH 'fox'";
    await_rows(&nodes, "demo", sql, &json!([[2, 1, 1.5, 1.0]]), SETTLE_TIMEOUT);
    await_verified(&nodes[0], "demo");
}

#[test]
fn embedded_replicas_are_refused_by_name() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let grpc = "content-type: application/grpc-web+proto\r\n";
    for (request, header, status) in [
        ("GET /info", "", "501"),
        ("GET /db/demo//info", "", "501"),
        ("POST /wal_log.ReplicationLog/Hello", grpc, "grpc-status: 12"),
    ] {
        let request = format!(
            "{request} HTTP/1.1\r\nhost: localhost\r\n{header}content-length: 0\r\n\
             connection: close\r\n\r\n"
        );
        let response = nodes[0].exchange(request.as_bytes(), RESPONSE_TIMEOUT).expect("a response");
        assert!(response.contains(status) && response.contains("embedded replicas"), "{response}");
    }
}
