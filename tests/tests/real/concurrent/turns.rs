//! Common workloads take turns instead of conflicting.

use quorate_tests::Lab;

use super::{patient_node, side_by_side};
use crate::streams::Stream;

#[test]
fn workers_of_a_mostly_empty_queue_do_not_collide() {
    let lab = Lab::loopback();
    let nodes = patient_node(&lab);
    let token = nodes[0].admin_token();
    let stream = Stream::at(&lab, &nodes[0], &token);
    for begin in ["BEGIN", "BEGIN CONCURRENT"] {
        let poll = |stream: &mut Stream<'_>| {
            stream.run(begin).unwrap();
            let id = stream.run("SELECT id FROM t WHERE number = 0 ORDER BY id LIMIT 1").unwrap();
            if !id.is_empty() {
                stream.run(&format!("UPDATE t SET number = number + 1 WHERE id = {id}")).unwrap();
            }
            stream.run("COMMIT").unwrap();
        };
        for _ in 0..5 {
            (0..8).for_each(|_| poll(&mut stream.clone()));
            stream.clone().run("INSERT INTO t VALUES (NULL, 0, 0)").unwrap();
            side_by_side(&stream, |_, stream| poll(stream));
        }
    }
    assert_eq!(stream.clone().run("SELECT count(*) FROM t WHERE number = 1").as_deref(), Ok("10"));
}

#[test]
fn upserts_of_a_new_key_do_not_collide() {
    let lab = Lab::loopback();
    let nodes = patient_node(&lab);
    let token = nodes[0].admin_token();
    let stream = Stream::at(&lab, &nodes[0], &token);
    for (table, definition) in [
        ("by_text", "(bucket TEXT PRIMARY KEY, n)"),
        ("by_rowid", "(bucket INTEGER PRIMARY KEY, n)"),
        ("clustered", "(bucket TEXT PRIMARY KEY, n) WITHOUT ROWID"),
    ] {
        stream.clone().run(&format!("CREATE TABLE {table} {definition}")).unwrap();
        side_by_side(&stream, |_, stream| {
            for bucket in 0..10 {
                let upsert = format!(
                    "INSERT INTO {table} VALUES ({bucket}, 1)
                     ON CONFLICT (bucket) DO UPDATE SET n = n + 1"
                );
                for sql in ["BEGIN CONCURRENT", &upsert, "COMMIT"] {
                    stream.run(sql).unwrap();
                }
            }
        });
        let full = stream.clone().run(&format!("SELECT count(*) FROM {table} WHERE n = 4"));
        assert_eq!(full.as_deref(), Ok("10"));
    }
}

#[test]
fn transfers_whose_queries_overlap_do_not_collide() {
    let lab = Lab::loopback();
    let nodes = patient_node(&lab);
    let token = nodes[0].admin_token();
    let stream = Stream::at(&lab, &nodes[0], &token);
    for (table, options) in [("by_rowid", ""), ("clustered", "WITHOUT ROWID")] {
        for sql in [
            format!("CREATE TABLE {table} (id INTEGER PRIMARY KEY, code UNIQUE, n) {options}"),
            format!("INSERT INTO {table} SELECT value, -value, 0 FROM json_each('[1,2,3,4,5]')"),
        ] {
            stream.clone().run(&sql).unwrap();
        }
        side_by_side(&stream, |client, stream| {
            for round in 0..12 {
                let from = 1 + (client * 3 + round) % 4;
                let to = from + 1;
                let source = [
                    format!("{table} WHERE id IN ({from}, {to})"),
                    format!("{table} WHERE id BETWEEN {from} AND {to}"),
                    format!("{table} WHERE code = -{from} OR code = -{to}"),
                    format!("json_each('[{from},{to}]') JOIN {table} ON code = -value"),
                ];
                stream.run("BEGIN CONCURRENT").unwrap();
                let query = format!("SELECT n FROM {} ORDER BY code DESC", source[client]);
                let balances = stream.run(&query).unwrap();
                for (balance, (id, amount)) in balances.split(' ').zip([(from, -1), (to, 1)]) {
                    let update =
                        format!("UPDATE {table} SET n = {balance} + {amount} WHERE id = {id}");
                    stream.run(&update).unwrap();
                }
                stream.run("COMMIT").unwrap();
            }
        });
        let balances = stream.clone().run(&format!("SELECT n FROM {table} ORDER BY id"));
        assert_eq!(balances.as_deref(), Ok("-12 0 0 0 12"));
    }
}
