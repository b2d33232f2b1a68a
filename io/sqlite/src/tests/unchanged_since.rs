//! A write that depends on an earlier read fails if another transaction has changed the data since.

use super::*;

const INCREMENT: &str = "UPDATE t SET n = n + 1";

fn counter() -> Copies {
    Copies::with(&["CREATE TABLE t(n)", "INSERT INTO t VALUES(0)"])
}

/// An increment by a client that has read at the entry with this index.
fn increment_since(index: u64) -> Work {
    let mut write = transaction(&[INCREMENT]);
    write.unchanged_since = Some(at(index).index);
    write
}

fn conflicts(result: &SqlResult) -> bool {
    result.as_ref().is_err_and(SqlError::is_conflict)
}

#[test]
fn only_an_entry_that_changes_data_causes_a_conflict() {
    let mut copies = counter();
    // Like the entry that opens a session.
    let empty = Effect { at: at(2), effects: Bytes::new() };
    for copy in [&mut copies.owner, &mut copies.follower] {
        copy.apply(std::slice::from_ref(&empty), &[]).unwrap();
    }
    copies.log.push(empty);
    assert!(copies.batch(&[increment_since(1)])[0].is_ok());
    assert!(conflicts(&copies.batch(&[increment_since(2)])[0]));

    // A new owner knows the last change from the entries that it has applied.
    copies.swap();
    assert!(conflicts(&copies.batch(&[increment_since(2)])[0]));
    assert!(copies.batch(&[increment_since(3)])[0].is_ok());
    assert_eq!(query(&copies.follower, "SELECT n FROM t"), [[int(2)]]);
    copies.finish();
}

#[test]
fn reopened_copy_assumes_that_its_last_entry_has_changed_data() {
    let mut copies = counter();
    copies.run(&[INCREMENT]);
    copies.owner = SqliteEngine::open(copies.owner.path()).unwrap();
    assert!(conflicts(&copies.batch(&[increment_since(1)])[0]));
    assert!(copies.batch(&[increment_since(2)])[0].is_ok());
}

#[test]
fn no_other_transaction_shares_the_entry() {
    let mut copies = counter();
    assert_eq!(copies.batch(&[increment_since(1), transaction(&[INCREMENT])]).len(), 1);
    assert_eq!(copies.batch(&[transaction(&[INCREMENT]), increment_since(2)]).len(), 1);
    assert!(conflicts(&copies.batch(&[increment_since(2)])[0]));
}

#[test]
fn conflict_ends_an_interactive_transaction() {
    let mut copies = counter();
    copies.run(&[INCREMENT]);
    copies.begin();
    let stepped = copies.owner.step(&increment_since(1)).unwrap();
    assert!(stepped.lost && conflicts(&stepped.outcome.result));
    copies.begin();
    for _ in 0..2 {
        assert!(copies.owner.step(&increment_since(2)).unwrap().outcome.result.is_ok());
    }
    copies.end().unwrap();
    assert_eq!(query(&copies.follower, "SELECT n FROM t"), [[int(3)]]);
}
