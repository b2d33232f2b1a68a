//! Opening and closing, API misuse, corrupt files and full disks.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::*;
use crate::files::sync::WAL_BYTES_MAX;
use crate::{Syncer, io_fault, snapshot_to};

#[test]
fn out_of_order_calls_are_rejected_and_change_nothing() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let write = [transaction(&["INSERT INTO t VALUES(1)"])];
    let owner = &mut copies.owner;
    let misuse = |result: Result<(), Fault>| assert!(matches!(result, Err(Fault::Misuse { .. })));
    misuse(owner.commit(at(5), &[]));
    owner.rollback().unwrap();
    owner.execute(&write, &copies.limits).unwrap();
    misuse(owner.execute(&write, &copies.limits).map(|_| ()));
    misuse(owner.apply(&[], &[]));
    misuse(owner.commit(at(1), &[]));
    owner.commit(at(2), &[]).unwrap();
    misuse(owner.commit(at(3), &[]));
    assert_eq!(query(owner, "SELECT count(*) FROM t"), [[int(1)]]);
}

#[test]
fn reopening_drops_the_open_batch_and_keeps_commits() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(1)"]);
    let before = copies.owner.content_hash().unwrap();
    copies.execute(&["INSERT INTO t VALUES(2)"]);
    let path = copies.owner.path().to_owned();
    copies.owner = SqliteEngine::create(&copies.dir.path().join("another.db")).unwrap();
    copies.owner = SqliteEngine::open(&path).unwrap();
    assert_eq!(copies.owner.content_hash().unwrap(), before);
    assert_eq!(copies.owner.position(), at(1));
    copies.run(&["INSERT INTO t VALUES(3)"]);
    copies.finish();
}

#[test]
fn files_of_a_killed_process_open_at_the_last_commit() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    for n in 0..50 {
        copies.run(&[&format!("INSERT INTO t VALUES({n})")]);
    }
    let hash = copies.owner.content_hash().unwrap();
    copies.execute(&["INSERT INTO t VALUES(99)"]);
    // Copy the files as they are on disk, without the writer's shared memory.
    let killed = copies.dir.path().join("killed.db");
    for suffix in ["", "-wal"] {
        let from = with_suffix(copies.owner.path(), suffix);
        std::fs::copy(from, with_suffix(&killed, suffix)).unwrap();
    }
    let mut copy = SqliteEngine::open(&killed).unwrap();
    assert_eq!(copy.content_hash().unwrap(), hash);
    assert_eq!(copy.position(), at(51));
}

#[test]
fn create_never_overwrites_existing_files() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("db");
    for name in ["db", "db-wal", "db-shm"] {
        std::fs::write(dir.path().join(name), b"something").unwrap();
        let fault = SqliteEngine::create(&path).err().expect(name);
        assert!(fault.to_string().contains(&format!("{name} already exists")), "{fault}");
        std::fs::remove_file(dir.path().join(name)).unwrap();
    }
    SqliteEngine::create(&path).unwrap();
}

#[test]
fn invalid_file_is_neither_opened_nor_modified() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("db");
    let fault = SqliteEngine::open(&path).err().unwrap();
    assert!(matches!(fault, Fault::Io(_)), "{fault}");
    assert!(!path.exists());
    std::fs::write(&path, vec![7; 10_000]).unwrap();
    let fault = SqliteEngine::open(&path).err().unwrap();
    assert!(matches!(fault, Fault::Corrupt(_)), "{fault}");
    assert_eq!(std::fs::read(&path).unwrap(), vec![7; 10_000]);
    let foreign = dir.path().join("foreign.db");
    open_plain(&foreign).execute_batch("CREATE TABLE t(a)").unwrap();
    let fault = SqliteEngine::open(&foreign).err().unwrap();
    assert!(fault.to_string().contains("not a Quorate copy"), "{fault}");
}

#[test]
fn corrupt_file_is_a_fault_not_a_sql_error() {
    let copies = Copies::with(&[
        "CREATE TABLE t(a)",
        "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n
        WHERE i < 2000) INSERT INTO t SELECT hex(randomblob(100)) FROM n",
    ]);
    let path = copies.dir.path().join("damaged.db");
    snapshot_to(copies.owner.path(), &path, |_| true).unwrap();
    let mut bytes = std::fs::read(&path).unwrap();
    let middle = bytes.len() / 2;
    bytes[middle..middle + 20_000].fill(0x5a);
    std::fs::write(&path, bytes).unwrap();
    let mut copy = SqliteEngine::open(&path).unwrap();
    let read = copy.execute(&[transaction(&["SELECT sum(length(a)) FROM t"])], &copies.limits);
    assert!(matches!(read, Err(Fault::Corrupt(_))), "{read:?}");
    assert!(matches!(copy.execute(&[], &copies.limits), Err(Fault::Misuse { .. })));
    assert!(matches!(SqliteEngine::open(&path).unwrap().content_hash(), Err(Fault::Corrupt(_))));
}

#[test]
fn sync_returns_the_last_commit_and_bounds_the_wal() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let wal = with_suffix(copies.owner.path(), "-wal");
    let mut largest = 0;
    for n in 0..60 {
        copies.batch(&[transaction(&["INSERT INTO t VALUES(randomblob(200000))"])]);
        assert_eq!(copies.owner.sync().unwrap(), at(n + 2));
        largest = largest.max(std::fs::metadata(&wal).unwrap().len());
    }
    assert!(largest < 6 * 1024 * 1024, "the WAL grew to {largest} bytes");
    assert!(std::fs::metadata(copies.owner.path()).unwrap().len() > 6 * 1024 * 1024);
    copies.execute(&["INSERT INTO t VALUES(1)"]);
    assert_eq!(copies.owner.sync().unwrap(), at(61));
    copies.owner.rollback().unwrap();
    copies.finish();
}

#[test]
fn wal_is_rewritten_on_open() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(1)"]);
    let path = copies.owner.path().to_owned();
    let wal = with_suffix(&path, "-wal");
    let (before, long_ago) = (std::fs::read(&wal).unwrap(), std::time::UNIX_EPOCH);
    std::fs::File::options().write(true).open(&wal).unwrap().set_modified(long_ago).unwrap();
    copies.owner = SqliteEngine::open(&path).unwrap();
    assert_ne!(std::fs::metadata(&wal).unwrap().modified().unwrap(), long_ago);
    assert_eq!(std::fs::read(&wal).unwrap(), before);
    copies.run(&["INSERT INTO t VALUES(2)"]);
    copies.finish();
}

/// Simulates a failed sync after which the kernel dropped the unwritten pages.
#[test]
fn partly_lost_wal_recovers_once_readers_are_closed() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(1)"]);
    let path = copies.owner.path().to_owned();
    let wal = with_suffix(&path, "-wal");
    let durable = std::fs::read(&wal).unwrap().len();
    copies.run(&["INSERT INTO t VALUES(2)", "INSERT INTO t VALUES(3)"]);
    let reader = copies.owner.reader().unwrap();
    copies.owner = SqliteEngine::create(&copies.dir.path().join("another.db")).unwrap();
    let mut bytes = std::fs::read(&wal).unwrap();
    bytes[durable..].fill(0);
    std::fs::write(&wal, bytes).unwrap();
    let fault = SqliteEngine::open(&path).err().unwrap();
    assert!(matches!(&fault, Fault::Io(text) if text.contains("lost on disk (frame")), "{fault}");
    drop(reader);
    let mut copy = SqliteEngine::open(&path).unwrap();
    assert_eq!(copy.position(), at(1));
    copy.apply(&copies.log, &[]).unwrap();
    assert_eq!(query(&copy, "SELECT a FROM t"), [[int(1)], [int(2)], [int(3)]]);
    assert_eq!(copy.content_hash().unwrap(), copies.follower.content_hash().unwrap());
}

#[test]
fn oversized_wal_is_truncated_when_no_transaction_is_open() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let wal = with_suffix(copies.owner.path(), "-wal");
    let length = || std::fs::metadata(&wal).unwrap().len();
    let reader = open_plain(copies.owner.path());
    reader.execute_batch("BEGIN; SELECT count(*) FROM t").unwrap();
    while length() <= WAL_BYTES_MAX {
        copies.batch(&[transaction(&["INSERT INTO t VALUES(zeroblob(2900000))"])]);
    }
    // The first attempt also writes the WAL to disk, and any may be delayed by other load.
    let is_quick = |_| {
        let started = Instant::now();
        copies.owner.sync().unwrap();
        started.elapsed() < Duration::from_secs(4)
    };
    assert!((0..5).any(is_quick), "sync must not wait long for readers");
    assert!(length() > WAL_BYTES_MAX);
    copies.execute(&["INSERT INTO t VALUES(1)"]);
    reader.execute_batch("COMMIT").unwrap();
    copies.owner.sync().unwrap();
    assert!(length() > WAL_BYTES_MAX, "a batch is open");
    copies.owner.rollback().unwrap();
    copies.owner.sync().unwrap();
    assert_eq!(length(), 0);
    copies.finish();
}

#[test]
fn sync_runs_concurrently_with_writes() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let mut syncer = Syncer::open(copies.owner.path()).unwrap();
    let done = Arc::new(AtomicBool::new(false));
    let stop = Arc::clone(&done);
    let thread = std::thread::spawn(move || {
        let mut last = at(0);
        while !stop.load(Ordering::Relaxed) {
            let now = syncer.sync().unwrap();
            assert!(now >= last);
            last = now;
        }
    });
    for _ in 0..60 {
        copies.batch(&[transaction(&["INSERT INTO t VALUES(randomblob(200000))"])]);
    }
    done.store(true, Ordering::Relaxed);
    thread.join().unwrap();
    copies.finish();
}

#[test]
fn snapshot_is_consistent_during_writes() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(k TEXT PRIMARY KEY, v)",
        "CREATE VIRTUAL TABLE ft USING fts5(x)",
    ]);
    for n in 0..20 {
        copies.run(&[
            &format!("INSERT INTO t VALUES('{n}', randomblob(100000))"),
            &format!("INSERT INTO ft VALUES('w{n}')"),
        ]);
    }
    copies.run(&["DELETE FROM t WHERE k = '3'"]);
    let hash = copies.owner.content_hash().unwrap();
    let to = copies.dir.path().join("snapshot.db");
    let mut steps = 0;
    let from = copies.owner.path().to_owned();
    let position = snapshot_to(&from, &to, |progress| {
        steps += 1;
        assert!(progress.done <= progress.total);
        copies.batch(&[transaction(&["INSERT INTO t VALUES(randomblob(8), 1)"])]);
        true
    })
    .unwrap();
    assert!(steps > 1);
    assert_eq!(position, hash.at);
    assert!(!with_suffix(&to, "-wal").exists());
    let mut snapshot = SqliteEngine::open(&to).unwrap();
    assert_eq!(snapshot.content_hash().unwrap(), hash);
    snapshot.apply(&copies.log, &[]).unwrap();
    assert_eq!(snapshot.content_hash().unwrap(), copies.owner.content_hash().unwrap());
    assert!(snapshot_to(&from, &to, |_| true).is_err(), "an existing file was overwritten");
    let stopped = copies.dir.path().join("stopped.db");
    assert!(snapshot_to(&from, &stopped, |_| false).is_err());
    assert!(!stopped.exists());
    copies.finish();
}

#[test]
fn uncaptured_change_fails_the_commit() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    copies.execute(&["INSERT INTO t VALUES(1)"]);
    copies.owner.executor.conn.execute("INSERT INTO t VALUES(2)", []).unwrap();
    let fault = copies.owner.commit(at(2), &[]).unwrap_err();
    assert!(fault.to_string().contains("table t was changed"), "{fault}");
    reopen(&mut copies.owner);
    assert_eq!(copies.owner.position(), at(1));
    copies.finish();
}

#[test]
fn full_disk_fails_only_the_transaction_that_needs_space() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    copies.owner.executor.conn.execute_batch("PRAGMA max_page_count = 40").unwrap();
    let large = "INSERT INTO t VALUES(zeroblob(400000))";
    let outcomes = copies.batch(&[
        transaction(&["INSERT INTO t VALUES(1)"]),
        transaction(&["INSERT INTO t VALUES(2)", large]),
        transaction(&["INSERT INTO t VALUES(3)"]),
    ]);
    assert!(outcomes[0].is_ok());
    assert_kind(outcomes[1].as_ref().unwrap_err(), SqlErrorKind::Engine, "full");
    copies.assert_same();
    copies.run(&["INSERT INTO t VALUES(4)"]);
    copies.finish();
}

#[test]
fn full_disk_stops_applying_until_space_is_available() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    let before = copies.follower.content_hash().unwrap();
    let executed = copies.execute(&["INSERT INTO t VALUES(zeroblob(400000))"]);
    copies.owner.commit(at(2), &[]).unwrap();
    let effect = Effect { at: at(2), effects: executed.effects };
    copies.follower.applier.limit_pages(40);
    let fault = copies.follower.apply(std::slice::from_ref(&effect), &[]).unwrap_err();
    assert!(matches!(fault, Fault::Full(_)), "{fault}");
    assert!(matches!(copies.follower.sync(), Err(Fault::Misuse { .. })));
    reopen(&mut copies.follower);
    assert_eq!(copies.follower.content_hash().unwrap(), before);
    copies.follower.apply(std::slice::from_ref(&effect), &[]).unwrap();
    copies.log.push(effect);
    copies.finish();
}

#[test]
fn engine_reader_and_syncer_are_send() {
    fn assert_send<T: Send>() {}
    assert_send::<SqliteEngine>();
    assert_send::<crate::SqliteReader>();
    assert_send::<Syncer>();
}

#[test]
fn unsynced_partial_checkpoint_blocks_reopening_after_a_fault() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "INSERT INTO t VALUES(1)"]);
    let path = copies.owner.path().to_owned();
    let reader = open_plain(&path);
    reader.execute_batch("BEGIN; SELECT * FROM t").unwrap();
    for _ in 0..3 {
        copies.run(&["INSERT INTO t VALUES(randomblob(2000000))"]);
    }
    copies.owner.sync().unwrap();
    copies.owner = SqliteEngine::create(&copies.dir.path().join("another.db")).unwrap();
    let fault = SqliteEngine::open_after_fault(&path).err().unwrap();
    assert!(fault.to_string().contains("once all readers have closed it"), "{fault}");
    drop(SqliteEngine::open(&path).unwrap());
    drop(reader);
    copies.owner = SqliteEngine::open_after_fault(&path).unwrap();
    copies.run(&["INSERT INTO t VALUES(3)"]);
    copies.finish();
}

#[test]
fn descriptor_exhaustion_is_a_transient_fault() {
    use rustix::io::Errno;
    let fault = |errno: Errno| io_fault(std::path::Path::new("copy.sqlite"), &errno.into());
    for errno in [Errno::MFILE, Errno::NFILE] {
        let fault = fault(errno);
        assert!(matches!(fault, Fault::FileLimit(_)), "{fault}");
    }
    assert!(matches!(fault(Errno::NOSPC), Fault::Full(_)));
    assert!(matches!(fault(Errno::IO), Fault::Io(_)));
}
