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
