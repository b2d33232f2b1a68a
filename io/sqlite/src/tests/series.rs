//! Inserts that share a savepoint give the results of separate statements.

use super::large::spooling;
use super::*;

const SCHEMA: [&str; 3] = [
    "CREATE VIRTUAL TABLE ft USING fts5(body)",
    "CREATE VIRTUAL TABLE old USING fts4(body)",
    "CREATE TABLE t(id INTEGER PRIMARY KEY, n UNIQUE)",
];

#[test]
fn inserts_into_a_full_text_index_are_written_as_one_segment() {
    let mut copies = spooling(&SCHEMA);
    copies.run(&["INSERT INTO ft(ft, rank) VALUES('automerge', 0)"]);
    copies.begin();
    for id in 0..10 {
        copies.step(&[&format!("INSERT INTO ft VALUES('word{id}')")]);
        copies.step(&[&format!("INSERT INTO t VALUES(NULL, {id})")]);
    }
    copies.end().unwrap();
    assert_eq!(query(&copies.follower, "SELECT count(DISTINCT segid) FROM ft_idx"), [[int(1)]]);
    assert_eq!(query(&copies.follower, "SELECT count(*) FROM ft('word*')"), [[int(10)]]);
    copies.finish();
}

#[test]
fn statements_in_and_after_a_series_give_the_results_of_sqlite() {
    let interruptions = [
        "SELECT group_concat(rowid) FROM ft('common')",
        "INSERT INTO ft(rowid, body) VALUES(900, 'undone'), (1, 'duplicate')",
        "INSERT OR FAIL INTO t VALUES(70, 70), (71, 1)",
        "INSERT INTO t VALUES(72, 72), (73, 1)",
        "INSERT INTO t SELECT NULL, 500 + count(*) FROM ft('common')",
        "INSERT INTO t VALUES(NULL, 600 + last_insert_rowid()) RETURNING n",
        "INSERT INTO ft VALUES('common ' || abs(random() % 1))",
        "INSERT INTO old VALUES('common')",
        "INSERT INTO missing VALUES(1)",
        "REPLACE INTO ft(rowid, body) VALUES(1, 'replaced')",
        "INSERT INTO ft(ft) VALUES('optimize')",
        "DELETE FROM ft WHERE rowid = 1",
        "SAVEPOINT s",
        "ROLLBACK TO outer",
    ];
    let summary = "SELECT (SELECT group_concat(rowid || body) FROM ft('common OR replaced OR undone')),
        (SELECT group_concat(id || ':' || n) FROM t), (SELECT count(*) FROM old WHERE old MATCH 'common'),
        last_insert_rowid()";
    for first in interruptions {
        for second in interruptions {
            let (mut copies, plain) = (spooling(&SCHEMA), open_plain(":memory:"));
            plain.execute_batch(&format!("{}; BEGIN", SCHEMA.join(";"))).unwrap();
            copies.begin();
            let insert = "INSERT INTO ft VALUES('common text')";
            let fill = "INSERT INTO t VALUES(1, 1)";
            for sql in ["SAVEPOINT outer", insert, fill, first, insert, second, insert] {
                let result = copies.try_step(&[sql]);
                let expected = plain.execute_batch(sql);
                assert!(!result.lost);
                assert_eq!(result.outcome.result.is_ok(), expected.is_ok(), "{first}; {second}");
            }
            let rows = copies.step(&[summary]).remove(0).rows;
            assert_eq!(rows, plain_rows(&plain, summary).rows, "{first}; {second}");
            copies.step(&[insert]);
            copies.end().unwrap();
            copies.swap();
            copies.run(&["INSERT INTO ft(ft) VALUES('integrity-check')"]);
        }
    }
}
