//! Page checksums, damaged WALs, scrubbing and the conversion of external files.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::*;
use crate::ffi::cached_reads::only_cached;
use crate::files::integrity::check_integrity;
use crate::{
    HashTask, PinnedFile, adopt, check_copy_pages, check_file_pages, checkpoint_all, checksum,
    snapshot_to, verify_file,
};

const PAGE: usize = 4096;
const FRAME: usize = PAGE + 24;
const MONEY: [&str; 2] = [
    "CREATE TABLE money(id INTEGER PRIMARY KEY, amount UNIQUE)",
    "INSERT INTO money VALUES(1, 'pay-0000100')",
];
const FILL: &str = "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < 3000)
                    INSERT INTO t SELECT hex(randomblob(500)) FROM n";

/// A closed copy without a WAL, on which `transactions` have run.
pub(super) fn closed(transactions: &[&[&str]]) -> (TempDir, PathBuf) {
    let mut copies = Copies::new();
    transactions.iter().for_each(|statements| drop(copies.run(statements)));
    let (dir, path) = close(copies);
    assert!(checkpoint_all(&path).unwrap());
    (dir, path)
}

pub(super) fn close(copies: Copies) -> (TempDir, PathBuf) {
    (copies.dir, copies.owner.path().to_owned())
}

pub(super) fn edit(path: &Path, change: impl FnOnce(&mut Vec<u8>)) {
    let mut bytes = fs::read(path).unwrap();
    change(&mut bytes);
    fs::write(path, bytes).unwrap();
}

/// Flips a bit in each occurrence of `text`.
fn flip(path: &Path, text: &str) {
    edit(path, |bytes| {
        let offsets: Vec<usize> = memchr::memmem::find_iter(bytes, text).collect();
        assert!(!offsets.is_empty(), "{text}");
        offsets.into_iter().for_each(|at| bytes[at + text.len() - 1] ^= 1);
    });
}

pub(super) fn scrub(path: &Path) -> Result<(), Fault> {
    SqliteEngine::open(path)?.view()?.scrub().map(drop)
}

#[track_caller]
pub(super) fn assert_corrupt<T: std::fmt::Debug>(result: Result<T, Fault>, expected: &str) {
    let is_expected = matches!(&result, Err(Fault::Corrupt(text)) if text.contains(expected));
    assert!(is_expected, "{result:?} is not corruption with {expected:?}");
}

#[test]
fn damaged_page_is_a_fault_whatever_sqlite_makes_of_it() {
    let (_dir, path) = closed(&[
        &MONEY,
        &[
            "CREATE TABLE other(a)",
            "CREATE TABLE big(a)",
            "INSERT INTO big VALUES(format('%.*cpay-0000100%.*c', 20000, 'x', 20000, 'x'))",
            "CREATE VIRTUAL TABLE four USING fts4(a)",
            "CREATE VIRTUAL TABLE five USING fts5(a)",
            "INSERT INTO four VALUES('0000100')",
            "INSERT INTO five VALUES('0000100')",
        ],
    ]);
    flip(&path, "0000100");
    let (limits, expected) = (SqlLimits::default(), "owner.db fails its checksum");
    let open = || SqliteEngine::open(&path).unwrap();
    let first = transaction(&["INSERT INTO other VALUES(1)"]);
    for sql in [
        "SELECT amount FROM money",
        "SELECT a FROM big",
        "SELECT * FROM four WHERE four MATCH '0000100'",
        "SELECT * FROM five('0000100')",
        "PRAGMA quick_check",
        "PRAGMA integrity_check(four)",
        "SELECT count(*) FROM pragma_integrity_check",
        "SELECT count(*) FROM dbstat",
        "INSERT INTO other SELECT amount FROM money",
        "INSERT INTO four(four) VALUES('integrity-check')",
        "INSERT INTO five(five) VALUES('integrity-check')",
        "ANALYZE",
    ] {
        let request = transaction(&[sql]);
        if sql.starts_with(['S', 'P']) {
            assert_corrupt(open().reader().unwrap().query(&request, &limits), expected);
        }
        assert_corrupt(open().execute(&[first.clone(), request.clone()], &limits), expected);
        let mut engine = open();
        engine.begin(&limits).unwrap();
        assert_corrupt(engine.step(&request), expected);
    }
    assert_corrupt(open().execute(&[transaction(&["VACUUM"])], &limits), expected);
    assert_corrupt(check_copy_pages(&path, || true), expected);
    assert_eq!(query(&open(), "SELECT count(*) FROM other"), [[int(0)]]);
}

#[test]
fn failed_read_of_the_statistics_does_not_end_a_transaction_silently() {
    let (_dir, path) = closed(&[&MONEY, &["ANALYZE"]]);
    let connect = || {
        let access = rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE;
        crate::files::open::connect_with_checksums(&path, access).unwrap()
    };
    let root = "SELECT rootpage FROM sqlite_schema WHERE name = 'sqlite_stat1'";
    let page: u32 = connect().query_row(root, [], |row| row.get(0)).unwrap();
    edit(&path, |bytes| bytes[page as usize * PAGE - PAGE / 2] ^= 1);

    let conn = connect();
    conn.execute_batch("BEGIN").unwrap();
    let error = conn.execute_batch("DELETE FROM money").unwrap_err();
    assert_eq!(error.sqlite_error_code(), Some(rusqlite::ErrorCode::SystemIoFailure), "{error}");
    let count = connect().query_row("SELECT count(*) FROM money", [], |row| row.get(0));
    assert_eq!(count, Ok(1));
}

#[test]
fn damaged_page_is_a_fault_and_not_a_conflict_when_applying() {
    let mut copies = Copies::with(&MONEY);
    copies.follower.release_idle_resources().unwrap();
    flip(copies.follower.path(), "pay-0000100");
    reopen(&mut copies.follower);
    let effects = copies.execute(&["DELETE FROM money"]).effects;
    assert_corrupt(copies.follower.apply(&[Effect { at: at(2), effects }], &[]), "checksum");
}

#[test]
fn damage_to_any_byte_of_the_header_is_corruption() {
    let (_dir, path) = closed(&[&MONEY]);
    let intact = fs::read(&path).unwrap();
    for (offset, bit) in (0..100).map(|offset| (offset, 4)).chain([(16, 0x30), (18, 3), (19, 3)]) {
        edit(&path, |bytes| bytes[offset] ^= bit);
        assert_corrupt(SqliteEngine::open(&path).map(drop), "page 1 in");
        assert_corrupt(verify_file(&path), "owner.db");
        fs::write(&path, &intact).unwrap();
    }
    scrub(&path).unwrap();
}

#[test]
fn zeroed_swapped_and_missing_pages_are_corruption() {
    let (_dir, path) = closed(&[&["CREATE TABLE t(a)", FILL]]);
    let intact = fs::read(&path).unwrap();
    let damages: [fn(&mut Vec<u8>); 3] = [
        |bytes| bytes[100 * PAGE..101 * PAGE].fill(0),
        |bytes| bytes[100 * PAGE..102 * PAGE].rotate_left(PAGE),
        |bytes| bytes.truncate(bytes.len() - 100),
    ];
    for damage in damages {
        edit(&path, damage);
        let mut reader = SqliteEngine::open(&path).unwrap().reader().unwrap();
        let all = transaction(&["SELECT max(a) FROM t"]);
        assert_corrupt(reader.query(&all, &SqlLimits::default()), "fails its checksum");
        assert_corrupt(check_file_pages(&path), "owner.db");
        fs::write(&path, &intact).unwrap();
    }
}

#[test]
fn damaged_free_page_is_found_by_a_scrub_and_never_copied() {
    let mark = "UPDATE t SET a = 'freed-page' || a WHERE rowid = 1500";
    let (dir, path) = closed(&[&["CREATE TABLE t(a)", FILL, mark], &["DELETE FROM t"]]);
    scrub(&path).unwrap();
    flip(&path, "freed-page");
    assert_eq!(check_copy_pages(&path, || true), Ok(()), "no statement reads the page");
    assert_corrupt(scrub(&path), "fails its checksum");
    assert_corrupt(snapshot_to(&path, &dir.path().join("to.db"), |_| true), "fails its checksum");
    let pinned = PinnedFile::open(&path).unwrap().unwrap();
    let read = |offset| pinned.read(offset, &mut [0; 1000]);
    assert_eq!(read(4000), Ok(()));
    assert_corrupt((0..pinned.bytes()).step_by(1000).try_for_each(read), "fails its checksum");
}

#[test]
fn damaged_frame_is_neither_read_nor_checkpointed() {
    let mut copies = Copies::with(&MONEY);
    let path = copies.owner.path().to_owned();
    flip(&with_suffix(&path, "-wal"), "pay-0000100");
    let expected = "owner.db-wal fails its checksum";
    let select = transaction(&["SELECT amount FROM money"]);
    assert_corrupt(copies.owner.reader().unwrap().query(&select, &copies.limits), expected);
    assert_corrupt(copies.owner.view().unwrap().scrub(), expected);
    assert_corrupt(copies.owner.release_idle_resources(), expected);
    assert!(memchr::memmem::find(&fs::read(&path).unwrap(), b"pay-").is_none());
    let (_dir, path) = close(copies);
    assert_corrupt(SqliteEngine::open(&path).map(drop), "the database file depends on it");
}

#[test]
fn damage_that_a_background_checkpoint_meets_fails_the_engine() {
    let mut copies = Copies::with(&[MONEY[0], MONEY[1], "CREATE TABLE t(a)"]);
    (0..3).for_each(|_| drop(copies.batch(&[transaction(&[FILL])])));
    flip(&with_suffix(copies.owner.path(), "-wal"), "pay-0000100");
    let deadline = Instant::now() + Duration::from_secs(60);
    let result = loop {
        match copies.owner.checkpoint_in_background() {
            Ok(()) if Instant::now() < deadline => std::thread::sleep(Duration::from_millis(5)),
            result => break result,
        }
    };
    assert_corrupt(result, "owner.db-wal fails its checksum");
}

/// A closed copy at position 6 whose WAL is checkpointed up to position 3, and the offset of the
/// first frame after that.
fn partly_checkpointed() -> (TempDir, PathBuf, usize) {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", "CREATE TABLE u(a)"]);
    copies.run(&["INSERT INTO u VALUES(1)"]);
    copies.run(&["INSERT INTO u VALUES(2)"]);
    let reader = copies.owner.view().unwrap();
    let durable = fs::read(with_suffix(copies.owner.path(), "-wal")).unwrap().len();
    (0..3).for_each(|_| drop(copies.run(&["INSERT INTO t VALUES(1)"])));
    open_checksumming(copies.owner.path()).execute_batch("PRAGMA wal_checkpoint(PASSIVE)").unwrap();
    drop(reader);
    let (dir, path) = close(copies);
    (dir, path, durable)
}

#[test]
fn wal_that_is_damaged_before_the_checkpointed_frame_is_not_recovered() {
    let (_dir, path, durable) = partly_checkpointed();
    let wal = with_suffix(&path, "-wal");
    let intact = fs::read(&wal).unwrap();
    let refused = |damage: &dyn Fn(&mut Vec<u8>)| {
        edit(&wal, damage);
        for _ in 0..2 {
            assert_corrupt(SqliteEngine::open(&path).map(drop), "depends on it");
            assert_corrupt(checkpoint_all(&path), "depends on it");
        }
        fs::write(&wal, &intact).unwrap();
    };
    let last_frame = durable - FRAME;
    for offset in (0..32 + 24).chain(last_frame..last_frame + 24).chain([1000, durable - 1]) {
        refused(&|bytes| bytes[offset] ^= 1);
    }
    refused(&|bytes| bytes[..PAGE].fill(0));
    refused(&|bytes| bytes.truncate(last_frame));
    assert_eq!(SqliteEngine::open(&path).unwrap().position(), at(6));
}

/// After a power loss, unsynced frames may be missing although later ones have reached the disk.
#[test]
fn wal_with_a_hole_after_the_checkpointed_frame_is_recovered() {
    let (_dir, path, durable) = partly_checkpointed();
    edit(&with_suffix(&path, "-wal"), |bytes| bytes[durable + 100..durable + PAGE].fill(0x55));
    let copy = SqliteEngine::open(&path).unwrap();
    assert_eq!(copy.view().unwrap().scrub().unwrap().at, at(3));
    assert_eq!(query(&copy, "SELECT count(*) FROM u"), [[int(2)]]);
}

#[test]
fn spilled_and_rolled_back_pages_are_checksummed_and_survive_recovery() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)"]);
    copies.owner.executor.conn.execute_batch("PRAGMA cache_size = 20").unwrap();
    copies.run(&[FILL]);
    let outcomes = copies.batch(&[
        transaction(&[
            "UPDATE t SET a = upper(a) || 'x' WHERE rowid % 9 = 0",
            "UPDATE t SET a = lower(a) WHERE rowid % 9 = 0",
            "DELETE FROM t WHERE rowid > 2000",
        ]),
        transaction(&[FILL, "SELECT missing"]),
    ]);
    assert!(outcomes[0].is_ok(), "{outcomes:?}");
    let hash = copies.follower.content_hash();
    let (_dir, path) = close(copies);
    assert_eq!(SqliteEngine::open(&path).unwrap().view().unwrap().scrub(), hash);
}

/// Auto-vacuum moves and frees pages that have never been written.
#[test]
fn every_page_is_checksummed_after_random_changes_of_the_layout() {
    for (mode, cache) in [(0, 10), (1, 10), (1, 2000), (2, 10), (2, 2000)] {
        let copies = Copies::restored(&format!(
            "PRAGMA page_size = 1024; PRAGMA auto_vacuum = {mode}; CREATE TABLE t0(a)"
        ));
        let conn = open_checksumming(copies.owner.path());
        conn.execute_batch(&format!("PRAGMA cache_size = {cache}; PRAGMA synchronous = OFF"))
            .unwrap();
        let mut state = 0_u32;
        let mut random = |bound| {
            state = crc32c::crc32c_append(state, b"next");
            state % bound
        };
        for round in 0..60 {
            conn.execute_batch("BEGIN; SAVEPOINT s").unwrap();
            for _ in 0..12 {
                let table = format!("t{}", random(8 + round));
                let create = format!("CREATE TABLE IF NOT EXISTS {table}(a UNIQUE)");
                let sql = match random(10) {
                    0..3 => format!(
                        "{create}; INSERT INTO {table} VALUES(randomblob({}))",
                        20 + random(9000)
                    ),
                    3 => format!("{create}; DELETE FROM {table}"),
                    4 | 5 => format!("{create}; DROP TABLE {table}"),
                    6 => format!("DROP TABLE IF EXISTS {table}"),
                    7 => "SAVEPOINT s".to_owned(),
                    8 => "ROLLBACK TO s".to_owned(),
                    _ => "PRAGMA incremental_vacuum".to_owned(),
                };
                conn.execute_batch(&sql).unwrap();
            }
            conn.execute_batch("COMMIT").unwrap();
            copies.owner.view().unwrap().scrub().unwrap();
        }
        assert!(checkpoint_all(copies.owner.path()).unwrap());
        verify_file(copies.owner.path()).unwrap();
    }
}

#[test]
fn plain_sqlite_reads_checkpoints_and_edits_a_copy() {
    let (_dir, path) = close(Copies::with(&MONEY));
    let plain = open_plain(&path);
    assert_eq!(plain_rows(&plain, "PRAGMA integrity_check").rows, [[text("ok")]]);
    drop(plain);
    assert!(!with_suffix(&path, "-wal").exists());
    scrub(&path).unwrap();
    open_plain(&path).execute_batch("INSERT INTO money VALUES(2, 'edited')").unwrap();
    assert_corrupt(verify_file(&path), "fails its checksum");
    adopt(&path, true).unwrap();
    scrub(&path).unwrap();
    assert_eq!(query(&SqliteEngine::open(&path).unwrap(), "SELECT max(id) FROM money"), [[int(2)]]);
}

#[test]
fn external_file_is_converted_with_its_rowids_and_settings() {
    for (page_bytes, auto_vacuum) in [(512, 2), (4096, 0), (65_536, 1)] {
        let mut copies = Copies::restored(&format!(
            "PRAGMA page_size = {page_bytes}; PRAGMA auto_vacuum = {auto_vacuum};
             CREATE VIEW first AS SELECT 1; CREATE TABLE t(a); {FILL};
             DELETE FROM t WHERE rowid < 100; ANALYZE; PRAGMA user_version = 7"
        ));
        let sql = "SELECT (SELECT min(rowid) FROM t), * FROM pragma_page_size, pragma_auto_vacuum,
                   pragma_user_version";
        let expected = [100, page_bytes, auto_vacuum, 7].map(int);
        assert_eq!(query(&copies.owner, sql), [expected]);
        copies.run(&["DELETE FROM t WHERE rowid % 2", FILL, "DELETE FROM t WHERE rowid > 4000"]);
        copies.run(&["VACUUM"]);
        let snapshot = copies.dir.path().join("snapshot.db");
        snapshot_to(copies.owner.path(), &snapshot, |_| true).unwrap();
        check_file_pages(&snapshot).unwrap();
        copies.follower.view().unwrap().scrub().unwrap();
    }
}

#[test]
fn names_of_another_application_are_kept_unless_an_index_needs_them() {
    let copies = Copies::restored(
        "CREATE TABLE t(a TEXT COLLATE RTRIM, b VARCHAR(5) CHECK (abs(b))); INSERT INTO t VALUES('x', 1);
         PRAGMA writable_schema = ON;
         UPDATE sqlite_schema SET sql = replace(replace(sql, 'RTRIM', 'LOCALIZED'), 'abs', 'own')",
    );
    assert_eq!(query(&copies.owner, "SELECT a FROM t"), [[text("x")]]);
    copies.owner.view().unwrap().scrub().unwrap();
}

#[test]
fn file_without_reserved_space_is_never_checksummed() {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("plain.db");
    open_plain(&path).execute_batch(&format!("CREATE TABLE t(a); {FILL}")).unwrap();
    let before = fs::read(&path).unwrap();
    assert_corrupt(checksum::checksum_file(&path), "not a Quorate copy");
    assert!(open_checksumming(&path).execute_batch("DELETE FROM t").is_err());
    assert_eq!(fs::read(&path).unwrap(), before);
}

/// A sparse file whose next new page is the last one before the lock page at 1 GiB.
#[test]
fn lock_page_is_skipped() {
    let (_dir, path) = closed(&[&["CREATE TABLE t(a)"]]);
    let pages = (1_u32 << 30) / 4096 - 1;
    edit(&path, |bytes| {
        bytes[28..32].copy_from_slice(&pages.to_be_bytes());
        assert!(checksum::write_checksum(1, &mut bytes[..PAGE]));
    });
    fs::remove_file(with_suffix(&path, "-checksums")).unwrap();
    let file = File::options().read(true).write(true).open(&path).unwrap();
    file.set_len(u64::from(pages) * 4096).unwrap();
    let mut copy = SqliteEngine::open(&path).unwrap();
    let insert = transaction(&["INSERT INTO t VALUES(randomblob(20000))"]);
    copy.execute(&[insert], &SqlLimits::default()).unwrap();
    copy.commit(at(2), &[]).unwrap();
    let pinned = PinnedFile::open(&path).unwrap().unwrap();
    let mut around = [0; 3 * PAGE];
    pinned.read((1 << 30) - 4096, &mut around).unwrap();
    assert_eq!(around[PAGE..2 * PAGE], [0; PAGE]);
    assert_eq!(query(&copy, "SELECT length(hex(a)) FROM t"), [[int(40_000)]]);
    file.write_all_at(&[!around[2 * PAGE]], (1 << 30) + 4096).unwrap();
    assert_corrupt(pinned.read((1 << 30) - 4096, &mut around), "page 262146 in");
}

#[test]
fn index_that_contradicts_its_table_fails_a_scrub_and_a_donation() {
    let (_dir, path) = closed(&[&MONEY]);
    edit(&path, |bytes| {
        let at = memchr::memmem::rfind(bytes, b"pay-0000100").unwrap();
        bytes[at + 8] = b'9';
    });
    checksum::checksum_file(&path).unwrap();
    assert_corrupt(scrub(&path), "row ? missing from index");
    assert_corrupt(check_copy_pages(&path, || true), "missing from index");
}

#[test]
fn content_that_every_copy_has_does_not_fail_a_scrub() {
    let mut copies = Copies::with(&[
        "CREATE TABLE t(a CHECK (a > 0), b)",
        "CREATE VIRTUAL TABLE four USING fts4(a, content=t)",
        "CREATE VIRTUAL TABLE five USING fts5(a, content=t)",
        "INSERT INTO five(rowid, a) VALUES(9, 'not in the content')",
        "INSERT INTO four(docid, a) VALUES(9, 'not in the content')",
    ]);
    copies.run(&["INSERT INTO t VALUES(1, NULL)", "ALTER TABLE t ADD c TEXT AS (json(a || '['))"]);
    let path = copies.owner.path();
    let stricter = "PRAGMA writable_schema = ON; PRAGMA schema_version = 99;
        UPDATE sqlite_schema SET sql = replace(sql, '> 0), b', '> 5), b NOT NULL')";
    open_checksumming(path).execute_batch(stricter).unwrap();
    let report = open_plain(path).query_row("PRAGMA integrity_check", [], |row| row.get(0));
    assert_ne!(report, Ok("ok".to_owned()));
    copies.owner.view().unwrap().scrub().unwrap();
    check_copy_pages(path, || true).unwrap();
}

#[test]
fn background_scrub_mostly_sleeps_and_gives_the_same_hash() {
    let mut copies = Copies::with(&["CREATE TABLE t(a UNIQUE)", FILL]);
    let (sender, results) = std::sync::mpsc::channel();
    let started = Instant::now();
    let done = move |hash| {
        let on_cpu = rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime);
        sender.send((hash, Duration::try_from(on_cpu).unwrap())).unwrap();
    };
    let view = copies.owner.view().unwrap();
    let _task = HashTask::start(view, Pace::Background, "scrub".into(), done).unwrap();
    let (hash, on_cpu) = results.recv().unwrap();
    assert!(on_cpu * 8 < started.elapsed(), "{on_cpu:?} of {:?}", started.elapsed());
    assert_eq!(hash, copies.owner.content_hash());
}

#[test]
fn failed_read_does_not_make_an_intact_copy_corrupt() {
    let (_dir, path) = closed(&[&[
        "CREATE TABLE t(a)",
        "INSERT INTO t VALUES(zeroblob(20000)), (zeroblob(20000))",
        "DELETE FROM t WHERE rowid = 1",
    ]]);
    let mut reports = String::new();
    // From some read on, all of them fail.
    for reads in 0..20 {
        let conn = open_checksumming(&path);
        conn.execute_batch("PRAGMA table_list").unwrap();
        match only_cached(reads, || check_integrity(&conn)).0 {
            Err(Fault::Io(text)) => reports += &text,
            other => other.unwrap(),
        }
    }
    assert!(reports.contains("failed to get page"), "{reports}");
}

#[test]
fn failed_integrity_check_does_not_name_the_data_directory() {
    let (dir, closed) = closed(&[&MONEY]);
    let path = dir.path().join("shards/copy.sqlite");
    fs::create_dir(dir.path().join("shards")).unwrap();
    fs::rename(closed, &path).unwrap();
    let orphan = "CREATE TABLE t(a); PRAGMA writable_schema = ON;
        DELETE FROM sqlite_schema WHERE name = 't'";
    open_checksumming(&path).execute_batch(orphan).unwrap();
    let Err(Fault::Corrupt(text)) = scrub(&path) else { panic!("a page is never used") };
    assert!(text.starts_with("shards/copy.sqlite fails its integrity check"), "{text}");
}

#[test]
fn page_check_reports_progress_and_can_be_stopped_within_a_large_value() {
    let (_dir, path) = closed(&[&["CREATE TABLE t(a)", "INSERT INTO t VALUES(zeroblob(2000000))"]]);
    let (report, reports) = std::sync::mpsc::channel();
    check_copy_pages(&path, move || report.send(()).is_ok()).unwrap();
    assert!(reports.try_iter().count() >= 4);
    let stopped = check_copy_pages(&path, || false);
    assert!(!matches!(stopped, Ok(()) | Err(Fault::Corrupt(_))), "{stopped:?}");
}
