//! The disk space that a transaction takes.

use quorate_engine::Footprint;

use super::*;

const INSERT: &str = "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 100) \
                      INSERT INTO t SELECT randomblob(3000) FROM n";
const HUNDRED_PAGES: std::ops::Range<u64> = 390_000..480_000;

fn measure(copies: &mut Copies, sql: &str) -> Footprint {
    copies.limits.measures_footprint = true;
    let ExecuteResult { effects, footprint, .. } = copies.execute(&[sql]);
    copies.replicate(effects);
    footprint.unwrap()
}

#[test]
fn only_data_that_does_not_fit_in_free_pages_enlarges_a_copy() {
    let mut copies = Copies::with(&["CREATE TABLE t (v)"]);
    let inserted = measure(&mut copies, INSERT);
    assert!(inserted.enlarges && HUNDRED_PAGES.contains(&inserted.growth_bytes), "{inserted:?}");
    let updated = measure(&mut copies, "UPDATE t SET v = randomblob(3000)");
    assert!(!updated.enlarges && HUNDRED_PAGES.contains(&updated.wal_bytes), "{updated:?}");
    // The effects of an index are only its definition.
    let indexed = measure(&mut copies, "CREATE INDEX i ON t (v)");
    assert!(indexed.enlarges && indexed.growth_bytes > 300_000, "{indexed:?}");
    for sql in ["DROP INDEX i", "DELETE FROM t WHERE rowid > 0", INSERT, "DROP TABLE t"] {
        let footprint = measure(&mut copies, sql);
        assert!(!footprint.enlarges && footprint.free_page_bytes > 300_000, "{sql}: {footprint:?}");
    }
    assert_eq!(copies.owner.content_hash(), copies.follower.content_hash());
}

#[test]
fn size_of_a_copy_includes_the_pages_in_its_wal() {
    let copies = Copies::with(&["CREATE TABLE t (v)", INSERT]);
    let on_disk = copies.dir.path().join("follower.db").metadata().unwrap().len();
    assert!(on_disk < HUNDRED_PAGES.start, "no checkpoint has run: {on_disk}");
    for bytes in [copies.owner.file_bytes(), copies.follower.file_bytes()] {
        assert!(HUNDRED_PAGES.contains(&bytes), "{bytes}");
    }
}

#[test]
fn trimming_empties_the_wal_and_reports_the_free_pages() {
    let mut copies = Copies::with(&["CREATE TABLE t (v)", INSERT]);
    copies.run(&["DROP TABLE t"]);
    let trimmed = copies.follower.trim().unwrap();
    assert!(trimmed.is_complete && HUNDRED_PAGES.contains(&trimmed.free_page_bytes), "{trimmed:?}");
    assert_eq!(copies.dir.path().join("follower.db-wal").metadata().unwrap().len(), 0);
}
