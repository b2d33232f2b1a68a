//! `VACUUM` and the vacuum pragmas shrink every copy and change no content.

use quorate_engine::MetadataRecord;

use super::*;
use crate::{PinnedFile, snapshot_to};

const TABLE: &str = "CREATE TABLE t(a TEXT)";
/// Inserts 1,000 rows of 1,000 bytes, about 1 MB in all.
const FILL: &str = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n LIMIT 1000)
    INSERT INTO t(a) SELECT hex(randomblob(500)) FROM n";
/// Leaves gaps in the rowids, and most pages partly used.
const THIN_OUT: &str = "DELETE FROM t WHERE rowid % 100 <> 0";
const SMALL: u64 = 64 * 1024;

/// The size of the copy's file and its WAL.
fn disk_bytes(copy: &SqliteEngine) -> u64 {
    let size = |suffix| with_suffix(copy.path(), suffix).metadata().unwrap().len();
    size("") + size("-wal")
}

fn files(copies: &Copies) -> Vec<String> {
    let names = std::fs::read_dir(copies.dir.path()).unwrap();
    names.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect()
}

fn thinned_out() -> Copies {
    let mut copies = Copies::with(&[TABLE, FILL]);
    copies.run(&[THIN_OUT]);
    for copy in [&mut copies.owner, &mut copies.follower] {
        copy.release_idle_resources().unwrap();
        assert!(disk_bytes(copy) > 1_000_000);
    }
    copies
}

/// Runs `VACUUM` and checks that the content is unchanged.
#[track_caller]
fn vacuum(copies: &mut Copies) {
    let before = copies.owner.content_hash().unwrap().hash;
    copies.run(&["VACUUM"]);
    assert_eq!(copies.owner.content_hash().unwrap().hash, before);
    for copy in [&copies.owner, &copies.follower] {
        assert_eq!(query(copy, "PRAGMA freelist_count"), [[int(0)]]);
        assert_eq!(query(copy, "PRAGMA integrity_check"), [[text("ok")]]);
    }
    assert!(files(copies).iter().all(|name| !name.contains("vacuum")), "{:?}", files(copies));
}

#[test]
fn every_copy_shrinks_and_keeps_rowids_and_sessions() {
    let mut copies = thinned_out();
    let records = vec![MetadataRecord { key: 7, value: Bytes::from_static(b"session") }];
    let entry = Effect { at: at(copies.log.len() as u64 + 1), effects: Bytes::new() };
    for copy in [&mut copies.owner, &mut copies.follower] {
        copy.apply(std::slice::from_ref(&entry), &records).unwrap();
    }
    copies.log.push(entry);
    vacuum(&mut copies);
    let backup = copies.dir.path().join("backup.db");
    snapshot_to(copies.follower.path(), &backup, |_| true).unwrap();
    assert!(backup.metadata().unwrap().len() < SMALL);
    for copy in [&mut copies.owner, &mut copies.follower] {
        assert!(disk_bytes(copy) < SMALL, "{}", disk_bytes(copy));
        assert_eq!(query(copy, "SELECT min(rowid), count(*) FROM t"), [[int(100), int(10)]]);
        assert_eq!(copy.metadata().unwrap(), records);
    }
    for sql in ["UPDATE t SET a = rowid", "CREATE INDEX i ON t(a)", "/* x */ vacuum \"main\";"] {
        copies.run(&[sql]);
        copies.swap();
    }
    assert_eq!(dump(&copies.owner), dump(&copies.follower));
}

#[test]
fn every_kind_of_schema_survives() {
    let mut copies = Copies::with(&[
        "CREATE TABLE dropped(id INTEGER PRIMARY KEY AUTOINCREMENT)",
        "CREATE VIEW v AS SELECT 1",
        "CREATE TABLE t(a TEXT UNIQUE, s AS (json_array(a)) STORED, g AS (a REGEXP '^A'))",
        "CREATE VIRTUAL TABLE f5 USING fts5(a)",
        "CREATE INDEX partial ON t(lower(a) COLLATE NOCASE DESC) WHERE g",
        "CREATE TRIGGER t AFTER INSERT ON t BEGIN INSERT INTO f5 VALUES(new.a); END",
        "CREATE TABLE \"k'k\"(a, b REFERENCES t(a), PRIMARY KEY(a DESC)) WITHOUT ROWID",
        "CREATE VIRTUAL TABLE f4 USING fts4(a)",
        "CREATE VIRTUAL TABLE boxes USING rtree(id, low, high)",
        "INSERT INTO \"k'k\" VALUES(1, NULL)",
        "INSERT INTO f4 VALUES('fox')",
        "INSERT INTO boxes VALUES(1, 2, 3)",
        "PRAGMA user_version = 3",
        "PRAGMA application_id = 4",
        "DROP TABLE dropped",
    ]);
    copies.run(&[&FILL.replace("1000", "200")]);
    copies.run(&[THIN_OUT, "ALTER TABLE t ADD COLUMN late DEFAULT 5", "ANALYZE"]);
    vacuum(&mut copies);
    copies.swap();
    copies.run(&[
        "CREATE TABLE counted(id INTEGER PRIMARY KEY AUTOINCREMENT)",
        "INSERT INTO counted VALUES(9)",
        "DELETE FROM counted",
        "INSERT INTO t(a) VALUES('A fox')",
        "INSERT INTO f4 VALUES('fox')",
        "INSERT INTO boxes VALUES(2, 3, 4)",
    ]);
    vacuum(&mut copies);
    assert_eq!(copies.run(&["INSERT INTO counted DEFAULT VALUES"])[0].last_insert_rowid, Some(10));
    copies.finish();
}

/// Recomputing the STORED value would change these rows.
#[test]
fn a_restored_file_keeps_its_stored_values_and_page_size() {
    let mut copies = Copies::restored(&format!(
        "PRAGMA page_size = 1024; CREATE TABLE t(a TEXT, n, s AS (n + 1) STORED);
         {FILL}; {THIN_OUT}; UPDATE t SET n = 1; PRAGMA writable_schema = ON;
         UPDATE sqlite_schema SET sql = 'CREATE TABLE t(a TEXT, n, s AS (n + 2) STORED)'"
    ));
    vacuum(&mut copies);
    assert!(disk_bytes(&copies.follower) < SMALL);
    assert_eq!(query(&copies.follower, "SELECT DISTINCT s FROM t"), [[int(2)]]);
    assert_eq!(query(&copies.follower, "PRAGMA page_size"), [[int(1024)]]);
}

#[test]
fn vacuum_fails_in_a_transaction_on_a_reader_and_during_an_upgrade() {
    let mut copies = thinned_out();
    let message = "cannot VACUUM from within a transaction";
    copies.rejects(&["DELETE FROM t", "VACUUM"], SqlErrorKind::Statement, message);
    copies.begin();
    let step = copies.try_step(&["VACUUM"]);
    assert_eq!((step.outcome.result.unwrap_err().message.as_str(), step.lost), (message, false));
    copies.owner.rollback().unwrap();
    copies.rejects(&["VACUUM other"], SqlErrorKind::Statement, "unknown database");
    assert_eq!(read(&copies.follower, &["VACUUM"]).unwrap_err().kind, SqlErrorKind::ReadOnly);
    copies.limits = SqlLimits { time_ms: 0, ..SqlLimits::default() };
    copies.rejects(&["VACUUM"], Timeout, "VACUUM timed out");
    assert!(disk_bytes(&copies.owner) > 1_000_000);
    copies.limits = SqlLimits::default();
    let batch = [transaction(&["DELETE FROM t"]), transaction(&["VACUUM"]), transaction(&[FILL])];
    for start in 0..3 {
        assert!(matches!(copies.batch(&batch[start..])[..], [Ok(_)]));
    }
    copies.finish();
}

#[test]
fn snapshots_and_pinned_files_are_unaffected_and_delay_the_shrinking() {
    let mut copies = thinned_out();
    let pinned = PinnedFile::open(copies.follower.path()).unwrap().unwrap();
    let pinned_bytes = || {
        let mut bytes = vec![0; usize::try_from(pinned.bytes()).unwrap()];
        pinned.read(0, &mut bytes).unwrap();
        bytes
    };
    let mut snapshot = copies.owner.reader().unwrap();
    snapshot.hold_snapshot();
    let select = transaction(&["SELECT rowid, a FROM t"]);
    let before = (pinned_bytes(), snapshot.query(&select, &copies.limits).unwrap());
    vacuum(&mut copies);
    copies.run(&["DELETE FROM t"]);
    copies.follower.sync().unwrap();
    assert!(before == (pinned_bytes(), snapshot.query(&select, &copies.limits).unwrap()));
    drop((pinned, snapshot));
    for copy in [&mut copies.owner, &mut copies.follower] {
        assert!(disk_bytes(copy) > 1_000_000);
        copy.sync().unwrap();
        assert!(disk_bytes(copy) < SMALL);
    }
    copies.finish();
}

#[test]
fn an_interrupted_follower_finishes_after_a_restart() {
    let mut copies = thinned_out();
    let scratch = with_suffix(copies.follower.path(), "-vacuum");
    // A directory in its place keeps the scratch file from being written.
    std::fs::create_dir(&scratch).unwrap();
    copies.run(&["VACUUM"]);
    copies.run(&["UPDATE t SET a = 'later'"]);
    assert!(disk_bytes(&copies.follower) > 1_000_000);
    std::fs::remove_dir(&scratch).unwrap();
    std::fs::write(&scratch, "left by a crash").unwrap();
    reopen(&mut copies.follower);
    assert!(!scratch.exists());
    copies.follower.sync().unwrap();
    assert!(disk_bytes(&copies.follower) < SMALL);
    copies.finish();
}

#[test]
fn auto_vacuum_takes_effect_as_in_sqlite() {
    let pragma = |copies: &Copies, name: &str, expected: i64| {
        for copy in [&copies.owner, &copies.follower] {
            assert_eq!(query(copy, &format!("PRAGMA {name}")), [[int(expected)]], "{name}");
        }
    };
    let mut copies = thinned_out();
    let set = "PRAGMA auto_vacuum = INCREMENTAL";
    assert_eq!(read(&copies.follower, &[set]).unwrap_err().kind, SqlErrorKind::ReadOnly);
    copies.run(&[set]);
    pragma(&copies, "auto_vacuum", 0);
    vacuum(&mut copies);
    pragma(&copies, "auto_vacuum", 2);
    copies.swap();
    copies.run(&[FILL]);
    copies.run(&["DELETE FROM t"]);
    let [Value::Integer(free)] = query(&copies.owner, "PRAGMA freelist_count")[0][..] else {
        panic!("the count is an integer");
    };
    copies.run(&["PRAGMA incremental_vacuum(10)"]);
    pragma(&copies, "freelist_count", free - 10);
    copies.run(&["INSERT INTO t VALUES('x')", "PRAGMA main.incremental_vacuum"]);
    pragma(&copies, "freelist_count", 0);
    copies.finish();

    let mut copies = Copies::with(&["PRAGMA auto_vacuum = 1"]);
    copies.run(&[TABLE, FILL]);
    copies.follower.release_idle_resources().unwrap();
    copies.run(&["DELETE FROM t"]);
    copies.follower.sync().unwrap();
    assert!(disk_bytes(&copies.follower) < SMALL);
    copies.finish();
}
