//! A client's connection state and its deleted data are not visible to other clients.

use super::*;
use crate::adopt_clone;

const ORPHAN: &str = "INSERT INTO c VALUES(1)";
const OFF: &str = "PRAGMA foreign_keys = OFF";

fn parent_and_child() -> Copies {
    Copies::with(&["CREATE TABLE p(k INTEGER PRIMARY KEY)", "CREATE TABLE c(p REFERENCES p)"])
}

/// The results of transactions that are offered to the owner as one batch.
fn run_together(copies: &mut Copies, batch: &[Work]) -> Vec<SqlResult> {
    let mut results = Vec::new();
    while results.len() < batch.len() {
        results.extend(copies.batch(&batch[results.len()..]));
    }
    results
}

#[test]
fn foreign_keys_pragma_lasts_for_its_transaction() {
    let mut copies = parent_and_child();
    copies.rejects(&[OFF], Unsupported, "default_foreign_keys");
    copies.run(&["PRAGMA foreign_keys = ON"]);
    for pragma in [OFF, "PRAGMA main.\"foreign_keys\"(0)"] {
        let batch = [transaction(&[pragma, ORPHAN]), transaction(&[ORPHAN])];
        let results = run_together(&mut copies, &batch);
        assert!(results[0].is_ok() && results[1].is_err(), "{results:?}");
    }
    copies.owner.begin(&copies.limits).unwrap();
    for sql in [OFF, ORPHAN] {
        assert_eq!(copies.owner.step(&transaction(&[sql])).unwrap().outcome.error(), None);
    }
    let effects = copies.owner.finish().unwrap().effects;
    copies.replicate(effects);
    for _ in 0..2 {
        copies.rejects(&[ORPHAN], Constraint, "FOREIGN KEY");
        copies.swap();
    }
    copies.finish();
}

#[test]
fn compiled_pragma_does_not_reach_the_next_transaction() {
    let mut copies = parent_and_child();
    let defer = "PRAGMA defer_foreign_keys = ON";
    for compiled in [Statement::new(format!("EXPLAIN {defer}")), Statement::described(defer)] {
        let first = Work::new(vec![Statement::new("INSERT INTO p VALUES(NULL)"), compiled]);
        let results =
            run_together(&mut copies, &[first, transaction(&["PRAGMA defer_foreign_keys"])]);
        assert_eq!(results[1].as_ref().unwrap()[0].rows, [[int(0)]]);
    }
}

#[test]
fn adopted_file_holds_nothing_that_was_deleted() {
    const SECRET: &str = "zq4111x";
    // Exact as a coordinate, and unlikely to occur by chance.
    const PLACE: f32 = 1_234_567.0;
    let numbers = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 2000)";
    let mut copies = Copies::with(&[
        "CREATE TABLE cards(number TEXT UNIQUE)",
        "CREATE VIRTUAL TABLE f5 USING fts5(number)",
        "CREATE VIRTUAL TABLE f4 USING fts4(number)",
        "CREATE VIRTUAL TABLE outside USING fts5(number, content = cards)",
        "CREATE VIRTUAL TABLE bare USING fts5(number, content = '')",
        "CREATE VIRTUAL TABLE places USING rtree(id, low, high, +label)",
        "CREATE VIRTUAL TABLE shapes USING geopoly(label)",
        "INSERT INTO shapes(rowid, _shape, label) VALUES(7, geopoly_regular(0, 0, 1, 3), 'kept')",
        &format!("INSERT INTO places VALUES(1, 0, 1, 'kept'), (2, {PLACE}, {PLACE}, '{SECRET}')"),
        &format!("{numbers} INSERT INTO cards SELECT iif(i % 500, '{SECRET}', 'kept') || i FROM n"),
        "INSERT INTO f5 SELECT * FROM cards",
        "INSERT INTO f4 SELECT * FROM cards",
        "INSERT INTO outside(outside) VALUES('rebuild')",
        "ANALYZE",
    ]);
    copies.run(&[
        "DELETE FROM outside WHERE number NOT LIKE 'kept%'",
        "DELETE FROM cards WHERE number NOT LIKE 'kept%'",
        "DELETE FROM f5 WHERE number NOT LIKE 'kept%'",
        "DELETE FROM f4 WHERE number NOT LIKE 'kept%'",
        "DELETE FROM places WHERE id = 2",
        // One transaction inserts and deletes the only row.
        &format!("INSERT INTO bare(rowid, number) VALUES(1, '{SECRET}')"),
        &format!("INSERT INTO bare(bare, rowid, number) VALUES('delete', 1, '{SECRET}')"),
    ]);
    let path = copies.dir.path().join("clone.db");
    assert!(crate::checkpoint_all(copies.follower.path()).unwrap());
    std::fs::copy(copies.follower.path(), &path).unwrap();
    let remnants = || {
        let bytes = std::fs::read(&path).unwrap();
        [SECRET.as_bytes(), &PLACE.to_be_bytes()]
            .map(|it| memchr::memmem::find(&bytes, it).is_some())
    };
    assert_eq!(remnants(), [true, true]);
    adopt_clone(&path).unwrap();
    assert_eq!(remnants(), [false, false]);
    let clone = SqliteEngine::open(&path).unwrap();
    for sql in [
        "SELECT rowid, * FROM f5('kept*')",
        "SELECT rowid, * FROM f4 WHERE number MATCH 'kept*'",
        "SELECT rowid, * FROM outside('kept*')",
        "SELECT * FROM places WHERE low < 1",
        "SELECT rowid, * FROM shapes",
    ] {
        let rows = query(&clone, sql);
        assert!(!rows.is_empty() && rows == query(&copies.owner, sql), "{sql}");
    }
}
