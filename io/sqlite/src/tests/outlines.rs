//! Which copy of a database is the older one, for a server that joins with its own.

use std::path::PathBuf;

use super::*;
use crate::files::open;
use crate::replicate::outline;
use crate::{adopt, checkpoint_all};

fn shop() -> Copies {
    Copies::with(&["CREATE TABLE orders(item)", "INSERT INTO orders VALUES('a'), ('b'), ('c')"])
}

/// A copy that was loaded from a backup of `source`, and has then run `sql`.
fn loaded_from(source: &Copies, sql: &str) -> PathBuf {
    let path = source.dir.path().join("loaded.db");
    assert!(checkpoint_all(source.follower.path()).unwrap());
    std::fs::copy(source.follower.path(), &path).unwrap();
    adopt(&path, true).unwrap();
    let conn = open::connect(&path, open::ConnectionRole::Applier).unwrap();
    conn.execute_batch(sql).unwrap();
    path
}

fn is_older(joiner: &Copies, other: &std::path::Path) -> bool {
    outline::is_included(other, &outline::of(joiner.follower.path()).unwrap().digest).unwrap()
}

#[test]
fn source_of_a_backup_is_older_than_whatever_was_made_of_it() {
    let joiner = shop();
    let changes = "UPDATE orders SET item = 'z'; DELETE FROM orders WHERE rowid = 1; \
                   ALTER TABLE orders ADD COLUMN price";
    assert!(is_older(&joiner, &loaded_from(&joiner, changes)));
}

#[test]
fn copy_that_has_changed_since_its_backup_is_not_older() {
    for change in ["DELETE FROM orders WHERE item = 'c'", "DROP TABLE orders"] {
        let mut joiner = shop();
        let other = loaded_from(&joiner, "INSERT INTO orders VALUES('d')");
        joiner.run(&[change]);
        assert!(!is_older(&joiner, &other), "{change}");
    }
}

#[test]
fn without_an_origin_only_a_beginning_of_the_same_rows_is_older() {
    let (joiner, mut other) = (shop(), shop());
    other.run(&["INSERT INTO orders VALUES('d')"]);
    assert!(is_older(&joiner, other.follower.path()));
    assert!(!is_older(&other, joiner.follower.path()));
    other.run(&["UPDATE orders SET item = 'z' WHERE item = 'a'"]);
    assert!(!is_older(&joiner, other.follower.path()));
}
