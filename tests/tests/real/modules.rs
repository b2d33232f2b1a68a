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

#[test]
fn the_remedy_for_an_unknown_collation_works() {
    let lab = Lab::loopback();
    let nodes = with_database(&lab, 1);
    let file = lab.path_string("app.sqlite");
    let script = "CREATE TABLE u(a TEXT COLLATE NOCASE UNIQUE);
        CREATE TABLE tags(tag TEXT PRIMARY KEY collate  \"RTRIM\") WITHOUT ROWID;
        INSERT INTO u VALUES ('a'), ('B'); INSERT INTO tags VALUES ('x'), ('y');
        PRAGMA writable_schema = ON;
        UPDATE sqlite_schema SET sql = replace(replace(sql, 'NOCASE', 'LOCALIZED'), 'RTRIM', 'unicase')";
    rusqlite::Connection::open(&file).and_then(|conn| conn.execute_batch(script)).expect("a file");
    let (code, refusal) = nodes[0].run(&["db", "create", "app", "--from", &file]);
    assert!(
        code == 1 && refusal.contains("table u is ordered by the collation LOCALIZED"),
        "{refusal}"
    );

    let lines = refusal.lines().skip_while(|line| !line.starts_with(".dbconfig"));
    let remedy = lab.file("remedy", &lines.collect::<Vec<_>>().join("\n"));
    let shell = std::process::Command::new("sqlite3")
        .args(["-bail", &file])
        .current_dir(lab.path(""))
        .stdin(std::fs::File::open(remedy).expect("a file"))
        .output()
        .expect("the sqlite3 shell is installed");
    assert!(shell.status.success(), "{refusal}: {shell:?}");
    nodes[0].run_ok(&["db", "create", "app", "--from", &lab.path_string("dump.sql")]);
    let sql = "SELECT a FROM u WHERE a = 'B' UNION ALL SELECT tag FROM tags";
    await_rows(&nodes, "app", sql, &json!([["B"], ["x"], ["y"]]), SETTLE_TIMEOUT);
}
