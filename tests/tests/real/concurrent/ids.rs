//! Generated ids are those of a serial execution.

use std::thread;
use std::time::Duration;

use quorate_tests::{Lab, Node, with_database_on};

use crate::streams::Stream;

/// Starts a node on which an idle transaction soon loses its turn.
fn impatient_node(lab: &Lab) -> Vec<Node> {
    with_database_on(lab, lab.nodes_with(1, ["--idle-lock-timeout=1"]))
}

#[test]
fn transactions_that_commit_in_the_opposite_order_equal_a_serial_execution() {
    let lab = Lab::loopback();
    let nodes = impatient_node(&lab);
    let token = nodes[0].admin_token();
    let stream = || Stream::at(&lab, &nodes[0], &token);
    let run = |sql: &str| stream().run(sql).unwrap();
    for sql in [
        "CREATE TABLE ledger (id INTEGER PRIMARY KEY, amount, balance)",
        "INSERT INTO ledger VALUES (1, 100, 100)",
        "CREATE TABLE parent (id INTEGER PRIMARY KEY AUTOINCREMENT, who)",
        "CREATE TABLE child (parent REFERENCES parent, who)",
        "CREATE TABLE history (id INTEGER PRIMARY KEY, n)",
        "CREATE TABLE state AS SELECT 0 AS n, 0 AS audited",
        "CREATE TRIGGER audit AFTER UPDATE OF audited ON state BEGIN
           INSERT INTO history (n) VALUES (new.audited);
         END",
    ] {
        run(sql);
    }
    let latest = |column| format!("SELECT n = (SELECT {column} FROM state) FROM history");
    let cases: [(&[&str], String, usize); 4] = [
        (
            &[
                "INSERT INTO ledger SELECT NULL, ?, balance + ? FROM ledger ORDER BY id DESC LIMIT 1",
            ],
            "SELECT balance = (SELECT sum(amount) FROM ledger) FROM ledger".to_owned(),
            1,
        ),
        (
            &[
                "INSERT INTO parent (who) VALUES (?)",
                "INSERT INTO child SELECT max(id), ? FROM parent",
            ],
            "SELECT min(parent.who = child.who) FROM child JOIN parent ON id = parent".to_owned(),
            1,
        ),
        (&["UPDATE state SET n = ?", "INSERT INTO history (n) VALUES (?)"], latest("n"), 1),
        // No client sees the ids of a trigger, so they cause no conflict.
        (&["UPDATE state SET audited = ?"], latest("audited"), 2),
    ];
    for (statements, invariant, commits) in cases {
        let open = ["1", "2"].map(|argument| {
            let mut stream = stream();
            stream.run("BEGIN CONCURRENT").unwrap();
            for sql in statements {
                stream.run(&sql.replace('?', argument)).unwrap();
            }
            stream
        });
        let results = Vec::from_iter(open.into_iter().rev().map(|mut it| it.run("COMMIT")));
        assert_eq!(run(&format!("{invariant} ORDER BY id DESC LIMIT 1")), "1", "{statements:?}");
        assert_eq!(results.iter().flatten().count(), commits, "{statements:?}: {results:?}");
    }
}

#[test]
fn id_that_was_rolled_back_does_not_move_later_ones() {
    let lab = Lab::loopback();
    let nodes = impatient_node(&lab);
    let token = nodes[0].admin_token();
    let [mut open, mut other] = [(); 2].map(|()| Stream::at(&lab, &nodes[0], &token));
    let insert = "INSERT INTO t VALUES (NULL, 0, 0) RETURNING id";
    for sql in ["BEGIN CONCURRENT", insert] {
        open.run(sql).unwrap();
    }
    for sql in ["BEGIN CONCURRENT", "INSERT INTO t VALUES (1 << 60, 0, 0)", insert, "ROLLBACK"] {
        other.run(sql).unwrap();
    }
    assert_eq!(other.run(insert).as_deref(), Ok("1"));
}

#[test]
fn inserts_of_all_kinds_take_turns_and_each_statement_gets_consecutive_ids() {
    let lab = Lab::loopback();
    let nodes = super::patient_node(&lab);
    let token = nodes[0].admin_token();
    let stream = || Stream::at(&lab, &nodes[0], &token);
    let begins = ["CONCURRENT", "CONCURRENT", "CONCURRENT", "CONCURRENT", "IMMEDIATE", ""];
    thread::scope(|scope| {
        for (writer, mode) in begins.into_iter().enumerate() {
            let mut stream = stream();
            scope.spawn(move || {
                for number in 0..5 {
                    let insert = format!(
                        "WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT 1500)
                         INSERT INTO t SELECT NULL, {writer}, {number} FROM n"
                    );
                    let all = [&format!("BEGIN {mode}"), &insert, "COMMIT"];
                    for sql in if mode.is_empty() { &all[1..2] } else { &all } {
                        stream.run(sql).unwrap();
                    }
                }
            });
        }
    });
    let spans = "SELECT max(id) - min(id) + 1 AS span FROM t GROUP BY writer, number";
    let consecutive = stream().run(&format!("SELECT count(*) FROM ({spans}) WHERE span = 1500"));
    assert_eq!(consecutive.as_deref(), Ok("30"));
}

#[test]
fn insert_with_its_own_key_commits_after_a_pause_while_others_wait() {
    let lab = Lab::loopback();
    let flags = ["--idle-lock-timeout=30", "--request-timeout=120"];
    let nodes = with_database_on(&lab, lab.nodes_with(1, flags));
    let token = nodes[0].admin_token();
    let stream = || Stream::at(&lab, &nodes[0], &token);
    stream().run("CREATE TABLE u (id TEXT PRIMARY KEY, x)").unwrap();
    let mut holder = stream();
    for sql in ["BEGIN CONCURRENT", "INSERT INTO u VALUES ('a', 0)"] {
        holder.run(sql).unwrap();
    }
    let others: [&[&str]; 2] = [
        &["INSERT INTO u VALUES ('b', 0)"],
        &["BEGIN CONCURRENT", "INSERT INTO u VALUES ('c', 0)", "COMMIT"],
    ];
    thread::scope(|scope| {
        for statements in others {
            let mut stream = stream();
            scope.spawn(move || statements.iter().for_each(|sql| _ = stream.run(sql).unwrap()));
        }
        super::await_total(&nodes, "quorate_transaction_waits_total", 1);
        // The application's pause. The claims of a reader would lapse after a tenth of the idle limit.
        thread::sleep(Duration::from_secs(4));
        holder.run("COMMIT").unwrap();
    });
    let rows =
        stream().run("SELECT count(*), max(rowid), (SELECT id FROM u WHERE rowid = 1) FROM u");
    assert_eq!(rows.as_deref(), Ok("3 3 a"));
}
