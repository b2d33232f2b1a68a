//! A transaction that begins and ends in one request never conflicts.

use quorate_tests::Lab;
use serde_json::{Value, json};

use super::{COMMITS, patient_node, side_by_side, total};
use crate::streams::Stream;

fn execute(sql: &str) -> Value {
    json!({ "type": "execute", "stmt": { "sql": sql } })
}

fn sequence(statements: &[&str]) -> Value {
    json!({ "type": "sequence", "sql": statements.join(";") })
}

/// A batch. If it `is_chained`, each step requires the previous one to succeed.
fn batch(statements: &[&str], is_chained: bool) -> Value {
    let step = |(index, sql): (usize, &&str)| {
        let ok = index.checked_sub(1).map(|step| json!({ "type": "ok", "step": step }));
        json!({ "stmt": { "sql": sql }, "condition": if is_chained { ok } else { None } })
    };
    let steps = Vec::from_iter(statements.iter().enumerate().map(step));
    json!({ "type": "batch", "batch": { "steps": steps } })
}

/// The pipelines in which a client can send `statements`.
fn pipelines(statements: &[&str]) -> [Vec<Value>; 5] {
    let (start, end) = statements.split_at(2);
    [
        vec![sequence(statements)],
        vec![batch(statements, false)],
        vec![batch(statements, true)],
        statements.iter().copied().map(execute).collect(),
        vec![batch(start, true), json!({ "type": "get_autocommit" }), sequence(end)],
    ]
}

#[test]
fn transactions_that_insert_in_opposite_orders_commit_in_every_form_of_request() {
    let lab = Lab::loopback();
    let nodes = patient_node(&lab);
    let token = nodes[0].admin_token();
    let stream = Stream::at(&lab, &nodes[0], &token);
    for table in ["a", "b"] {
        stream.clone().run(&format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY, x)")).unwrap();
    }
    let inserts = ["a", "b"].map(|table| format!("INSERT INTO {table} (x) VALUES (1)"));
    side_by_side(&stream, |client, stream| {
        let (one, two) = (&*inserts[client % 2], &*inserts[1 - client % 2]);
        let begin = "BEGIN CONCURRENT";
        let scripts: [&[&str]; 4] = [
            &[begin, one, two, "COMMIT"],
            &[one, begin, two, one, "END", begin, one, two, "COMMIT", two],
            &[begin, "SAVEPOINT s", one, "RELEASE s", two, "COMMIT"],
            &[begin, one, "SAVEPOINT s", one, "ROLLBACK TO s", two, "COMMIT"],
        ];
        for requests in scripts.into_iter().flat_map(pipelines) {
            let results = stream.pipeline(&requests).unwrap().to_string();
            assert!(!results.contains("message"), "{requests:?}: {results}");
        }
    });
    let counts = "SELECT count(*), max(id) FROM a UNION ALL SELECT count(*), max(id) FROM b";
    assert_eq!(stream.clone().run(counts).as_deref(), Ok("120 120 120 120"));
    assert_eq!(total(&nodes, COMMITS), 0);
}

#[test]
fn failed_statement_leaves_the_transaction_open_with_its_earlier_changes() {
    let lab = Lab::loopback();
    let nodes = patient_node(&lab);
    let token = nodes[0].admin_token();
    let mut stream = Stream::at(&lab, &nodes[0], &token);
    let insert = "INSERT INTO t VALUES (1, 0, 0)";
    let statements = ["BEGIN CONCURRENT", insert, insert, "COMMIT"];
    for (requests, stops) in
        pipelines(&statements).into_iter().zip([true, false, true, false, true])
    {
        let results = stream.pipeline(&requests).unwrap().to_string();
        assert_eq!(results.matches("UNIQUE constraint failed").count(), 1, "{results}");
        assert_eq!(stream.run("COMMIT").is_ok(), stops, "{requests:?}");
        assert_eq!(stream.run("DELETE FROM t RETURNING id").as_deref(), Ok("1"));
    }
    assert_eq!(total(&nodes, COMMITS), 0);
}
