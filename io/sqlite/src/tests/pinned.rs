//! Freezing a copy's database file while its writer continues.

use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use super::*;
use crate::{PinnedFile, Syncer};

const ACCOUNTS: u64 = 500;

/// Transfers between two accounts, records `index`, and commits as that entry.
fn transfer(engine: &mut SqliteEngine, index: u64) {
    let (from, to) = (index * 7919 % ACCOUNTS, index * 104_729 % ACCOUNTS);
    let sql = [
        format!("UPDATE a SET v = v - 1 WHERE k = {from}"),
        format!("UPDATE a SET v = v + 1 WHERE k = {to}"),
        format!("UPDATE n SET i = {index}"),
        // Allocate and free pages.
        format!("INSERT INTO more VALUES({index}, randomblob(9000))"),
        format!("DELETE FROM more WHERE k < {index} - 20"),
    ];
    let batch = [Work::new(sql.into_iter().map(Statement::new).collect())];
    let result = engine.execute(&batch, &SqlLimits::default()).unwrap();
    assert!(result.outcomes[0].result.is_ok(), "{:?}", result.outcomes);
    engine.commit(at(index), &[]).unwrap();
}

fn accounts(path: &Path) -> SqliteEngine {
    let mut engine = SqliteEngine::create(path).unwrap();
    let setup = [
        "CREATE TABLE a(k INTEGER PRIMARY KEY, v INTEGER, fill BLOB)",
        "CREATE TABLE n(i INTEGER)",
        "CREATE TABLE more(k INTEGER PRIMARY KEY, v BLOB)",
        "INSERT INTO n VALUES(1)",
        "WITH RECURSIVE n(i) AS (SELECT 0 UNION ALL SELECT i + 1 FROM n WHERE i < 499)
         INSERT INTO a SELECT i, 100, randomblob(1500) FROM n",
    ];
    engine.execute(&[transaction(&setup)], &SqlLimits::default()).unwrap();
    engine.commit(at(1), &[]).unwrap();
    engine
}

fn read_all(pinned: &PinnedFile) -> Vec<u8> {
    let mut bytes = vec![0; usize::try_from(pinned.bytes()).unwrap()];
    for (part, bytes) in bytes.chunks_mut(10_000).enumerate() {
        pinned.read(part as u64 * 10_000, bytes).unwrap();
    }
    bytes
}

#[test]
fn pinned_file_stays_at_one_position_during_writes() {
    let dir = tempfile::TempDir::new().unwrap();
    let path = dir.path().join("copy.db");
    let mut engine = accounts(&path);
    let (stop, target) = (AtomicBool::new(false), dir.path().join("given.db"));
    std::thread::scope(|scope| {
        let (stop, engine) = (&stop, &mut engine);
        let writer = scope.spawn(move || {
            let mut index = 1;
            while !stop.load(Ordering::Relaxed) {
                index += 1;
                transfer(engine, index);
                // Include checkpoints.
                if index.is_multiple_of(10) {
                    engine.sync().unwrap();
                }
            }
            index
        });
        let mut pins = 0;
        for _ in 0..15 {
            let Some(pinned) = PinnedFile::open(&path).unwrap() else { continue };
            pins += 1;
            let first = read_all(&pinned);
            std::thread::sleep(std::time::Duration::from_millis(20));
            assert!(first == read_all(&pinned), "the file changed while it was pinned");
            std::fs::write(&target, first).unwrap();
            let received = SqliteEngine::open(&target).unwrap();
            assert_eq!(received.position(), pinned.position());
            drop(received);
            let conn = open_plain(&target);
            let scalar = |sql: &str| conn.query_row(sql, [], |row| row.get::<_, i64>(0)).unwrap();
            assert_eq!(scalar("SELECT i FROM n").cast_unsigned(), pinned.position().index.0);
            assert_eq!(scalar("SELECT sum(v) FROM a"), 50_000);
            let integrity: String =
                conn.query_row("PRAGMA integrity_check", [], |row| row.get(0)).unwrap();
            assert_eq!(integrity, "ok");
            drop(conn);
            for suffix in ["", "-wal", "-shm"] {
                let _ = std::fs::remove_file(dir.path().join(format!("given.db{suffix}")));
            }
        }
        stop.store(true, Ordering::Relaxed);
        let last = writer.join().unwrap();
        assert!(pins >= 5, "too few pins succeeded: {pins} of 15");
        assert!(last > 20, "too few concurrent writes: {last}");
    });
    // The engine is not blocked afterwards.
    engine.sync().unwrap();
}

#[test]
fn file_cannot_be_pinned_while_an_older_reader_is_open() {
    let mut copies = Copies::new();
    copies.outcome(&["CREATE TABLE t(a)"]).unwrap();
    let path = copies.owner.path().to_owned();
    Syncer::open(&path).unwrap().sync().unwrap();
    let view = copies.owner.view().unwrap();
    copies.outcome(&["INSERT INTO t VALUES(1)"]).unwrap();
    let blocked = PinnedFile::open(&path).unwrap();
    assert!(blocked.is_none(), "the view reads an older state");
    drop(view);
    let pinned = PinnedFile::open(&path).unwrap().expect("no other reader is open");
    assert_eq!(pinned.position(), at(2));
    let before = pinned.wal_bytes().unwrap();
    copies.outcome(&["INSERT INTO t VALUES(2)"]).unwrap();
    copies.outcome(&["INSERT INTO t VALUES(randomblob(100000))"]).unwrap();
    assert_eq!(pinned.position(), at(2));
    let grown = pinned.wal_bytes().unwrap();
    assert!(grown > before.min(50_000), "{before} {grown}");
}

#[test]
fn wal_size_is_available_while_a_commit_is_being_published() {
    /// The change counter in the second copy of the wal-index header, which a commit writes first.
    const COUNTER_OFFSET: u64 = 56;

    let dir = tempfile::TempDir::new().unwrap();
    let path = dir.path().join("copy.db");
    let mut engine = accounts(&path);
    let pinned = PinnedFile::open(&path).unwrap().unwrap();
    transfer(&mut engine, 2);
    let before = pinned.wal_bytes().unwrap();
    // Takes the write lock.
    engine.execute(&[transaction(&["UPDATE n SET i = 3"])], &SqlLimits::default()).unwrap();
    let index = std::fs::File::options().write(true).open(dir.path().join("copy.db-shm")).unwrap();
    index.write_all_at(&[0xff; 4], COUNTER_OFFSET).unwrap();
    assert_eq!(pinned.wal_bytes(), Ok(before));
    engine.commit(at(3), &[]).unwrap();
    assert!(pinned.wal_bytes().unwrap() > before);
}
