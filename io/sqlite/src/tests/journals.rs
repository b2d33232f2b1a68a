//! The writer repeats the journal of a workspace with the same time and random bytes.

use quorate_engine::PrivateResult;
use quorate_sql::ConnectionState;

use super::workspaces::Concurrent;
use super::*;
use quorate_system::test_rng::TestRng;

#[track_caller]
fn assert_conflict(result: Result<(), SqlError>, statement: &str) {
    let error = result.expect_err("the transaction should conflict");
    assert!(error.is_conflict() && error.message.contains(statement), "{error:?}");
}

#[test]
fn increments_commute_and_a_changed_result_conflicts_alone() {
    let mut copies = Copies::with(&["CREATE TABLE t(n)", "INSERT INTO t VALUES(0)"]);
    let mut txns = [(); 4].map(|()| Concurrent::new(&copies));
    for txn in &mut txns {
        txn.run("SAVEPOINT open");
        txn.run("UPDATE t SET n = n + 1");
    }
    txns[1].run("SELECT n FROM t");
    txns[3].run("SELECT n FROM t");
    let mut results = copies.batch(&[0, 1, 2].map(|index| txns[index].finish()));
    assert_conflict(results.remove(1).map(drop), "statement 3 (SELECT n FROM t)");
    assert_eq!(results, [Ok(vec![]), Ok(vec![])]);

    // The same happens on a new snapshot, and when the transaction takes the lock.
    txns[3].workspace.close().unwrap();
    let PrivateResult::Diverged(error) = txns[3].try_step(&["SELECT 1"]) else { panic!() };
    assert_conflict(Err(error), "SELECT n");
    copies.begin();
    let stepped = copies.owner.step(&txns[3].continued(&["DELETE FROM t"])).unwrap();
    assert!(stepped.lost);
    assert_conflict(stepped.outcome.result.map(drop), "SELECT n");
    assert_eq!(query(&copies.follower, "SELECT n FROM t"), [[int(2)]]);
    copies.finish();
}

#[test]
fn id_that_a_client_has_seen_commits_only_if_sqlite_chooses_it_again() {
    for (key, insert) in [
        ("k INTEGER PRIMARY KEY", "INSERT INTO t(a) VALUES('mine'), ('mine')"),
        ("k INTEGER PRIMARY KEY", "REPLACE INTO t VALUES(NULL, 'mine')"),
        ("k INTEGER PRIMARY KEY AUTOINCREMENT", "INSERT OR IGNORE INTO t(a) VALUES('mine')"),
        ("k", "INSERT INTO t(a) VALUES('mine')"),
    ] {
        // The other row has the same id, or a higher one.
        for theirs in [1, 5] {
            let mut copies = Copies::with(&[&format!("CREATE TABLE t({key}, a)")]);
            let mut txn = Concurrent::new(&copies);
            txn.run(insert);
            copies.run(&[&format!("INSERT INTO t(rowid, a) VALUES({theirs}, 'theirs')")]);
            assert_conflict(txn.commit(&mut copies), insert);
            let rows = query(&copies.owner, "SELECT rowid, a FROM t");
            assert_eq!(rows, [[int(theirs), text("theirs")]]);
            copies.finish();
        }
    }
}

#[test]
fn ids_that_no_client_has_seen_follow_the_order_of_commits() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(n)",
        "INSERT INTO t VALUES(0)",
        "CREATE TABLE h(k INTEGER PRIMARY KEY, n)",
        "CREATE TRIGGER g AFTER UPDATE ON t BEGIN INSERT INTO h(n) VALUES(new.n); END",
    ]);
    let mut txns = [(); 3].map(|()| Concurrent::new(&copies));
    for (n, txn) in txns.iter_mut().enumerate() {
        txn.run(&format!("UPDATE t SET n = {n}"));
    }
    txns[0].run("SELECT k FROM h WHERE n = 0");
    txns[2].commit(&mut copies).unwrap();
    txns[1].commit(&mut copies).unwrap();
    assert_conflict(txns[0].commit(&mut copies), "SELECT k");
    assert_eq!(query(&copies.follower, "SELECT * FROM h"), [[int(1), int(2)], [int(2), int(1)]]);
    copies.finish();
}

#[test]
fn random_rowids_are_repeated() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(k INTEGER PRIMARY KEY, a)",
        "INSERT INTO t VALUES(9223372036854775807, 'last')",
    ]);
    let [mut first, mut second] = [(); 2].map(|()| Concurrent::new(&copies));
    let insert = "INSERT INTO t(a) VALUES('new'), ('new') RETURNING k";
    let given = [first.run(insert), second.run(insert)].concat();
    second.commit(&mut copies).unwrap();
    first.commit(&mut copies).unwrap();
    let stored = query(&copies.follower, "SELECT k FROM t WHERE a = 'new'");
    assert!(stored.len() == 4 && given.iter().all(|id| stored.contains(id)), "{stored:?}");
    copies.finish();
}

#[test]
fn sequence_never_goes_back_and_no_id_is_reused() {
    let mut copies = Copies::with(&["CREATE TABLE t(k INTEGER PRIMARY KEY AUTOINCREMENT)"]);
    let insert = "INSERT INTO t DEFAULT VALUES RETURNING k";
    let mut txn = Concurrent::new(&copies);
    assert_eq!(txn.run(insert), [[int(1)]]);
    txn.commit(&mut copies).unwrap();
    copies.run(&["DELETE FROM t"]);
    assert_eq!([txn.run(insert), txn.run(insert)], [[[int(2)]], [[int(3)]]]);
    assert_eq!(copies.run(&[insert, insert, "DELETE FROM t"])[0].rows, [[int(2)]]);
    assert_conflict(txn.commit(&mut copies), insert);
    assert_eq!(copies.run(&[insert])[0].rows, [[int(4)]]);
    copies.finish();
}

#[test]
fn time_and_random_values_repeat_in_defaults_and_triggers() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a, b DEFAULT CURRENT_TIMESTAMP, c DEFAULT (random()),
                        d DEFAULT (randomblob(16)))",
        "CREATE TRIGGER g AFTER INSERT ON t WHEN new.a NOT NULL BEGIN
           INSERT INTO t VALUES(NULL, unixepoch('subsec'), random() % 1000 + rand(), randomblob(100));
         END",
    ]);
    let (mut txn, all) = (Concurrent::new(&copies), "SELECT rowid, * FROM t");
    let insert = "INSERT INTO t(a) VALUES(datetime('now', 'subsec'))";
    txn.outcome(&[insert, insert]).unwrap();
    txn.run(insert);
    let seen = txn.run(all);
    let now = || query(&copies.owner, "SELECT CURRENT_TIMESTAMP").remove(0).remove(0);
    while seen.iter().any(|row| row[2] == now()) {
        std::thread::sleep(std::time::Duration::from_millis(20));
    }
    txn.workspace.close().unwrap();
    assert_eq!(txn.run(all), seen);
    txn.commit(&mut copies).unwrap();
    assert_eq!(query(&copies.follower, all), seen);

    txn.run(insert);
    let distinct = "SELECT count(DISTINCT c), count(DISTINCT d), max(a) > min(a) FROM t";
    assert_eq!(txn.run(distinct), [[int(8), int(8), int(1)]]);
}

#[test]
fn replaced_random_functions_treat_arguments_like_sqlite() {
    let mut copies = Copies::new();
    let sql = "SELECT typeof(random()), typeof(randomblob(3)), length(randomblob(3)),
               length(randomblob(0)), length(randomblob(-1)), length(randomblob(NULL)),
               length(randomblob('5x')), random() = random()";
    assert_eq!(copies.run(&[sql])[0].rows, plain_rows(&open_plain(":memory:"), sql).rows);
    copies.rejects(&["SELECT randomblob(1 << 40)"], TooLarge, "");
}

#[test]
fn failed_statements_and_savepoints_repeat() {
    let mut copies = Copies::with(&["CREATE TABLE t(a UNIQUE)", "INSERT INTO t VALUES(0)"]);
    let (mut txn, all) = (Concurrent::new(&copies), "SELECT rowid, a FROM t WHERE a < 100");
    txn.state = Some(ConnectionState::default());
    txn.outcome(&["INSERT INTO t VALUES(1)", "INSERT INTO t VALUES(2), (0)"]).unwrap_err();
    txn.outcome(&["INSERT OR FAIL INTO t VALUES(3), (0)"]).unwrap_err();
    txn.outcome(&["SELECT nothing FROM nowhere"]).unwrap_err();
    txn.outcome(&["SAVEPOINT a", "INSERT INTO t VALUES(4)", "SAVEPOINT b"]).unwrap();
    txn.outcome(&["DELETE FROM t WHERE a < 2", "ROLLBACK TO a", "INSERT INTO t VALUES(5)"])
        .unwrap();
    txn.outcome(&["RELEASE b"]).unwrap_err();
    let seen = txn.run(all);
    assert_eq!(Vec::from_iter(seen.iter().map(|row| row[1].clone())), [0, 1, 3, 5].map(int));
    let others = [100, 101].map(|a| format!("INSERT INTO t(rowid, a) VALUES(-{a}, {a})"));
    let others = others.map(|sql| transaction(&[&sql]));
    let results = copies.batch(&[others[0].clone(), txn.finish(), others[1].clone()]);
    assert!(results.len() == 3 && results.iter().all(Result::is_ok), "{results:?}");
    assert_eq!(query(&copies.follower, all), seen);

    // A statement that failed must fail again.
    txn.outcome(&["INSERT INTO t VALUES(0)"]).unwrap_err();
    copies.run(&["DELETE FROM t"]);
    assert_conflict(txn.commit(&mut copies), "VALUES(0)");
    copies.finish();
}

#[test]
fn conflict_that_rolls_back_the_batch_spares_the_other_transactions() {
    let mut copies = Copies::with(&["CREATE TABLE t(a UNIQUE)"]);
    let mut txns = [(); 2].map(|()| Concurrent::new(&copies));
    for (a, txn) in (1..).zip(&mut txns) {
        txn.run("INSERT OR ROLLBACK INTO t VALUES(0)");
        txn.run(&format!("INSERT INTO t VALUES({a})"));
    }
    let mut results = copies.batch(&txns.each_mut().map(Concurrent::finish));
    assert_conflict(results.remove(1).map(drop), "OR ROLLBACK");
    assert_eq!(query(&copies.follower, "SELECT a FROM t"), [[int(0)], [int(1)]]);
    copies.finish();
}

#[test]
fn deferred_constraint_is_checked_at_commit() {
    let mut copies = Copies::with(&[
        "CREATE TABLE p(k PRIMARY KEY)",
        "CREATE TABLE c(k REFERENCES p DEFERRABLE INITIALLY DEFERRED)",
        "INSERT INTO p VALUES(1)",
    ]);
    let mut txn = Concurrent::new(&copies);
    txn.run("INSERT INTO c VALUES(1)");
    copies.run(&["DELETE FROM p"]);
    assert_kind(&txn.commit(&mut copies).unwrap_err(), Constraint, "FOREIGN KEY");
    assert_eq!(query(&copies.owner, "SELECT count(*) FROM c"), [[int(0)]]);
}

const INDEXED: [&str; 7] = [
    "CREATE TABLE p(k INTEGER PRIMARY KEY AUTOINCREMENT, name UNIQUE, n DEFAULT 0)",
    "CREATE TABLE c(p REFERENCES p ON DELETE CASCADE, a DEFAULT (random()))",
    "CREATE VIRTUAL TABLE ft USING fts5(name)",
    "CREATE VIRTUAL TABLE old USING fts4(name)",
    "CREATE VIRTUAL TABLE box USING rtree(k, low, high)",
    "CREATE TRIGGER added AFTER INSERT ON p BEGIN
       INSERT INTO c(p) VALUES(new.k);
       INSERT INTO ft VALUES(new.name);
       INSERT INTO old VALUES(new.name);
       INSERT INTO box VALUES(NULL, new.k, new.k + 1);
     END",
    "CREATE TRIGGER removed AFTER DELETE ON p BEGIN DELETE FROM ft WHERE name = old.name; END",
];

#[test]
fn triggers_and_virtual_tables_repeat_after_other_commits() {
    let mut copies = Copies::with(&INDEXED);
    let mut txn = Concurrent::new(&copies);
    let seen_by = |name| {
        format!(
            "SELECT p.k, c.rowid, c.a, ft.rowid, old.rowid, box.k FROM p, c, ft, old, box
             WHERE p.name LIKE '{name} %' AND c.p = p.k AND ft MATCH p.name AND old MATCH p.name
               AND box.low = p.k ORDER BY p.k"
        )
    };
    for round in 0..9 {
        // These rows split nodes of the R-tree.
        let name = format!("r{round}");
        txn.run(&format!(
            "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 60)
             INSERT INTO p(name) SELECT '{name} {name}w' || i FROM n"
        ));
        let sql = seen_by(name);
        let rows = txn.run(&sql);
        // This changes the indexes, but not their largest ids.
        if round > 0 {
            copies.run(&[
                &format!("INSERT INTO ft(rowid, name) VALUES(-9 + {round}, 'other')"),
                &format!("INSERT INTO old(rowid, name) VALUES(-9 + {round}, 'other')"),
                &format!("INSERT INTO box VALUES(-9 + {round}, -2, -1)"),
            ]);
        }
        txn.commit(&mut copies).unwrap();
        assert_eq!((rows.len(), query(&copies.follower, &sql)), (60, rows));
    }
    copies.finish();
}

fn random_statement(rng: &mut TestRng) -> String {
    let sql = rng.pick(&[
        "INSERT INTO p(name) VALUES(?) RETURNING k",
        "INSERT INTO p(name) VALUES(?) ON CONFLICT DO UPDATE SET n = n + 1",
        "INSERT INTO p(name) VALUES(hex(randomblob(8))), (?)",
        "INSERT INTO c(p) SELECT k FROM p WHERE name = ?",
        "UPDATE p SET n = n + 1 WHERE name = ?",
        "DELETE FROM p WHERE name = ?",
        "SELECT k, n, c.rowid, a FROM p JOIN c ON c.p = k WHERE name = ? ORDER BY 3",
        "SELECT rowid FROM ft(?)",
        "SAVEPOINT s",
        "ROLLBACK TO s",
    ]);
    sql.replace('?', &format!("'n{}'", rng.below(12)))
}

#[test]
fn random_transactions_conflict_only_if_they_overlap_and_replicate() {
    let (mut copies, mut rng) = (Copies::with(&INDEXED), TestRng(1));
    // With each transaction, the length of the log at its first step.
    let mut txns = [(); 4].map(|()| (Concurrent::new(&copies), None));
    let (mut overlapping_commits, mut conflicts) = (0, 0);
    for _ in 0..2600 {
        let (txn, began) = &mut txns[rng.below(4)];
        let overlaps = *began.get_or_insert(copies.log.len()) < copies.log.len();
        if rng.one_in(8) {
            txn.workspace.close().unwrap();
        }
        let result = match rng.one_in(4) {
            true => copies.batch(&[txn.finish()]).remove(0).map(drop),
            false => match txn.try_step(&[&random_statement(&mut rng)]) {
                PrivateResult::Ran(_) => continue,
                PrivateResult::Diverged(error) => Err(error),
                other => panic!("no statement needs the lock: {other:?}"),
            },
        };
        match result {
            Ok(()) => overlapping_commits += u32::from(overlaps),
            Err(error) => {
                assert!(overlaps && error.is_conflict(), "{error:?}");
                conflicts += 1;
            }
        }
        txn.finish();
        *began = None;
    }
    assert!(overlapping_commits > 100 && conflicts > 10, "{overlapping_commits}, {conflicts}");
    assert!(query(&copies.follower, "PRAGMA foreign_key_check").is_empty());
    let unindexed = "SELECT name FROM p WHERE (SELECT count(*) FROM ft(p.name)) <> 1";
    assert!(query(&copies.follower, unindexed).is_empty());
    copies.finish();
}
