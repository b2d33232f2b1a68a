//! The checksum table: it exposes old pages, and never takes a crash or a race for damage.

use std::fs::{self, File};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use super::checksums::{assert_corrupt, close, edit, scrub};
use super::*;
use crate::{PinnedFile, ReadView, checkpoint_all, snapshot_to, verify_file};

const PAGE: usize = 4096;
const SECTOR: usize = 512;
const OLD: &str = "it is not the version that was written last";
const BALANCE: &str = "SELECT balance FROM account";
const ACCOUNT: [&str; 3] = [
    "CREATE TABLE account(balance, note)",
    "CREATE TABLE report(balance)",
    "INSERT INTO account VALUES('has-100', '')",
];
const DEPOSIT: &str = "UPDATE account SET balance = 'has-200'";

fn table(path: &Path) -> PathBuf {
    with_suffix(path, "-checksums")
}

fn checkpoint(path: &Path) {
    open_checksumming(path).execute_batch("PRAGMA wal_checkpoint(PASSIVE)").unwrap();
}

/// Writes in place, as a disk would. Closing the file would release SQLite's locks on it.
fn overwrite(path: &Path, offset: usize, bytes: &[u8]) {
    let file = File::options().write(true).open(path).unwrap();
    file.write_all_at(bytes, offset as u64).unwrap();
    std::mem::forget(file);
}

/// The offset and content of the page of a database file that holds `text`.
fn page_with(path: &Path, text: &str) -> (usize, Vec<u8>) {
    let bytes = fs::read(path).unwrap();
    let offset = memchr::memmem::find(&bytes, text.as_bytes()).unwrap() / PAGE * PAGE;
    (offset, bytes[offset..offset + PAGE].to_vec())
}

/// Copies whose owner has checkpointed [`DEPOSIT`], and the page as it was before.
fn after_deposit() -> (Copies, (usize, Vec<u8>)) {
    let mut copies = Copies::with(&ACCOUNT);
    copies.owner.release_idle_resources().unwrap();
    let old = page_with(copies.owner.path(), "has-100");
    copies.run(&[DEPOSIT]);
    copies.owner.release_idle_resources().unwrap();
    (copies, old)
}

#[test]
fn old_page_is_a_fault_for_every_reader() {
    let (copies, (offset, old)) = after_deposit();
    let (path, limits) = (copies.owner.path().to_owned(), default_limits());
    overwrite(&path, offset, &old);
    let target = copies.dir.path().join("snapshot.db");
    let check = || {
        let open = || SqliteEngine::open(&path).unwrap();
        let mut reader = SqliteReader::open(&path).unwrap();
        assert_corrupt(reader.query(&transaction(&[BALANCE]), &limits), OLD);
        for sql in ["INSERT INTO report SELECT balance FROM account", DEPOSIT, "VACUUM"] {
            assert_corrupt(open().execute(&[transaction(&[sql])], &limits), OLD);
        }
        assert_corrupt(scrub(&path), OLD);
        assert_corrupt(snapshot_to(&path, &target, |_| true), OLD);
        let pinned = PinnedFile::open(&path).unwrap().unwrap();
        assert_corrupt(pinned.read(offset as u64 + 10, &mut [0; 10]), OLD);
    };
    check();
    let _dir = close(copies);
    check();
    assert_corrupt(verify_file(&path), OLD);
}

#[test]
fn old_page_is_a_fault_and_not_a_conflict_when_applying() {
    let (mut copies, (offset, old)) = after_deposit();
    overwrite(copies.owner.path(), offset, &old);
    reopen(&mut copies.owner);
    copies.swap();
    let effects = copies.execute(&["UPDATE account SET note = 'seen'"]).effects;
    assert_corrupt(copies.follower.apply(&[Effect { at: at(3), effects }], &[]), OLD);
}

/// The first page and the one with the position are read on opening. The last ones return after a
/// lost truncation and a lost extension.
#[test]
fn old_version_of_any_page_is_found_after_a_kill() {
    let fill = "INSERT INTO report VALUES(randomblob(20000))";
    let mut copies = Copies::with(&[ACCOUNT[0], ACCOUNT[1], ACCOUNT[2], fill]);
    copies.owner.release_idle_resources().unwrap();
    let old = fs::read(copies.owner.path()).unwrap();
    for sql in ["DELETE FROM report", "VACUUM", fill, DEPOSIT] {
        copies.run(&[sql]);
    }
    copies.owner.release_idle_resources().unwrap();
    let (_dir, path) = close(copies);
    let new = fs::read(&path).unwrap();
    let pages = old.chunks(PAGE).zip(new.chunks(PAGE)).enumerate();
    let changed: Vec<_> = pages.filter(|(_, (old, new))| old != new).collect();
    assert!(changed.len() >= 8, "{}", changed.len());
    for (index, (old, _)) in changed {
        edit(&path, |bytes| bytes[index * PAGE..][..PAGE].copy_from_slice(old));
        assert_corrupt(scrub(&path), &format!("page {} in", index + 1));
        fs::write(&path, &new).unwrap();
    }
    scrub(&path).unwrap();
}

#[test]
fn old_page_is_found_after_a_checkpoint_that_a_reader_has_cut_short() {
    let mut copies = Copies::with(&ACCOUNT);
    copies.owner.release_idle_resources().unwrap();
    let (offset, old) = page_with(copies.owner.path(), "has-100");
    copies.run(&[DEPOSIT]);
    let _reader = copies.owner.view().unwrap();
    copies.run(&["INSERT INTO report VALUES(1)"]);
    checkpoint(copies.owner.path());
    overwrite(copies.owner.path(), offset, &old);
    assert_corrupt(copies.owner.view().unwrap().scrub(), OLD);
}

/// A received or restored file has no table. The page could come from a write to another copy.
#[test]
fn page_that_was_only_read_is_protected_too() {
    let (copies, (offset, old)) = after_deposit();
    let path = copies.dir.path().join("received.db");
    snapshot_to(copies.owner.path(), &path, |_| true).unwrap();
    let mut copy = SqliteEngine::open(&path).unwrap();
    copy.view().unwrap().scrub().unwrap();
    copy.execute(&[transaction(&["INSERT INTO report VALUES(1)"])], &copies.limits).unwrap();
    copy.commit(at(3), &[]).unwrap();
    copy.release_idle_resources().unwrap();
    drop(copy);
    overwrite(&path, offset, &old);
    assert_corrupt(scrub(&path), OLD);
}

/// A restarted WAL is overwritten from its start, often with the same pages in the same frames.
#[test]
fn old_frame_is_neither_read_nor_checkpointed() {
    let (mut copies, _) = after_deposit();
    let (path, wal) = (copies.owner.path().to_owned(), with_suffix(copies.owner.path(), "-wal"));
    copies.run(&["UPDATE account SET balance = 'has-300'"]);
    let old = fs::read(&wal).unwrap();
    checkpoint(&path);
    copies.run(&["UPDATE account SET balance = 'has-400'"]);
    assert_eq!(fs::read(&wal).unwrap().len(), old.len(), "the WAL has restarted");
    overwrite(&wal, old.len() - PAGE, &old[old.len() - PAGE..]);
    let select = transaction(&[BALANCE]);
    assert_corrupt(copies.owner.reader().unwrap().query(&select, &copies.limits), OLD);
    assert_corrupt(copies.owner.release_idle_resources(), OLD);
}

fn fill(rows: u32) -> String {
    format!(
        "WITH RECURSIVE n(i) AS (VALUES(1) UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
         INSERT INTO t SELECT randomblob(900) FROM n"
    )
}

#[test]
fn lost_overwrite_of_a_spilled_frame_fails_the_commit() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", &fill(800)]);
    copies.owner.release_idle_resources().unwrap();
    let (conn, wal) =
        (open_checksumming(copies.owner.path()), with_suffix(copies.owner.path(), "-wal"));
    let update = "UPDATE t SET a = randomblob(900)";
    conn.execute_batch(&format!("PRAGMA cache_size = 20; BEGIN; {update}")).unwrap();
    let old = fs::read(&wal).unwrap();
    conn.execute_batch(update).unwrap();
    overwrite(&wal, 0, &old[..32 + 50 * (PAGE + 24)]);
    let error = conn.execute_batch("COMMIT").unwrap_err();
    assert_eq!(error.sqlite_error().unwrap().extended_code.get(), rusqlite::ffi::SQLITE_IOERR_DATA);
    copies.finish();
}

#[test]
fn damaged_or_missing_table_is_not_damage_and_is_rebuilt() {
    let damages: [fn(&Path); 4] = [
        |table| edit(table, |bytes| bytes[PAGE + 17] ^= 1),
        |table| edit(table, |bytes| bytes[PAGE..].fill(0)),
        |table| edit(table, |bytes| bytes.truncate(PAGE + 20)),
        |table| fs::remove_file(table).unwrap(),
    ];
    for damage in damages {
        let (copies, (offset, old)) = after_deposit();
        let (_dir, path) = close(copies);
        damage(&table(&path));
        let mut copy = SqliteEngine::open(&path).unwrap();
        copy.view().unwrap().scrub().unwrap();
        copy.execute(&[transaction(&["INSERT INTO report VALUES(1)"])], &default_limits()).unwrap();
        copy.commit(at(3), &[]).unwrap();
        copy.release_idle_resources().unwrap();
        drop(copy);
        overwrite(&path, offset, &old);
        assert_corrupt(scrub(&path), OLD);
    }
}

/// Nothing tells which of the two is old.
#[test]
fn lost_write_of_the_table_is_damage() {
    let (mut copies, _) = after_deposit();
    let old = fs::read(table(copies.owner.path())).unwrap();
    copies.run(&["UPDATE account SET balance = 'has-300'"]);
    copies.owner.release_idle_resources().unwrap();
    let (_dir, path) = close(copies);
    fs::write(table(&path), old).unwrap();
    assert_corrupt(scrub(&path), OLD);
}

#[test]
fn table_that_cannot_be_saved_stops_no_checkpoint_and_is_saved_by_the_next() {
    let mut copies = Copies::with(&ACCOUNT);
    let path = copies.owner.path().to_owned();
    fs::create_dir(table(&path)).unwrap();
    copies.owner.release_idle_resources().unwrap();
    fs::remove_dir(table(&path)).unwrap();
    copies.run(&["INSERT INTO report VALUES(1)"]);
    copies.owner.release_idle_resources().unwrap();
    let (_dir, path) = close(copies);
    let (offset, mut page) = page_with(&path, "has-100");
    page[1000] = 1;
    assert!(crate::checksum::write_checksum(u32::try_from(offset / PAGE + 1).unwrap(), &mut page));
    overwrite(&path, offset, &page);
    assert_corrupt(scrub(&path), OLD);
}

#[test]
fn checkpoint_by_another_program_is_not_damage() {
    let run = |path: &Path, sql: &str| open_plain(path).execute_batch(sql).unwrap();
    for mode in ["PASSIVE", "TRUNCATE"] {
        let checkpoint = format!("PRAGMA wal_checkpoint({mode})");
        // While the copy is open. The table then continues to protect it.
        let (mut copies, (offset, old)) = after_deposit();
        copies.run(&["UPDATE account SET balance = 'has-300'"]);
        run(copies.owner.path(), &checkpoint);
        copies.owner.view().unwrap().scrub().unwrap();
        copies.run(&["INSERT INTO report VALUES(1)"]);
        let (_dir, path) = close(copies);
        scrub(&path).unwrap();
        overwrite(&path, offset, &old);
        assert_corrupt(scrub(&path), OLD);

        // Just before it is closed.
        let (mut copies, _) = after_deposit();
        copies.run(&["UPDATE account SET balance = 'has-300'"]);
        run(copies.owner.path(), &checkpoint);
        let (_dir, path) = close(copies);
        scrub(&path).unwrap();
    }
    // While it is closed. The last connection deletes the WAL, and a read-only one leaves a new one.
    for leaves_wal in [false, true] {
        let (mut copies, _) = after_deposit();
        copies.run(&["UPDATE account SET balance = 'has-300'"]);
        let (_dir, path) = close(copies);
        run(&path, BALANCE);
        if leaves_wal {
            File::create_new(with_suffix(&path, "-wal")).unwrap();
        }
        scrub(&path).unwrap();
    }
}

#[test]
fn readers_of_any_age_race_checkpoints_without_finding_damage() {
    let mut copies = Copies::with(&["CREATE TABLE t(a)", &fill(200)]);
    let (path, is_done) = (copies.owner.path().to_owned(), AtomicBool::new(false));
    let repeat = |work: &dyn Fn()| {
        while !is_done.load(Ordering::Relaxed) {
            work();
            std::thread::sleep(std::time::Duration::from_millis(1));
        }
    };
    std::thread::scope(|scope| {
        scope.spawn(|| repeat(&|| _ = ReadView::open(&path).unwrap().scrub().unwrap()));
        scope.spawn(|| repeat(&|| checkpoint(&path)));
        let writer = scope.spawn(|| {
            let mut older = None;
            for round in 0..100 {
                let sql =
                    format!("UPDATE t SET a = randomblob(900) WHERE rowid % 17 = {round} % 17");
                copies.batch(&[transaction(&[&sql])]);
                match round % 10 {
                    0 => older = Some(copies.owner.view().unwrap()),
                    4 => _ = older.take().unwrap().scrub().unwrap(),
                    7 => _ = copies.owner.release_idle_resources().unwrap(),
                    _ => {}
                }
            }
        });
        let result = writer.join();
        is_done.store(true, Ordering::Relaxed);
        result.unwrap();
    });
    copies.finish();
}

/// The part of the unsynced writes to a file that survives a power loss.
#[derive(Clone, Copy, Debug)]
enum Survivors {
    Nothing,
    All,
    /// The first sectors, which is also what a kill leaves.
    Prefix,
    /// Every other sector reaches the disk.
    Scattered,
    /// Like `Scattered`, and the other changed sectors are written halfway.
    Torn,
}

impl Survivors {
    const ALL: [Self; 5] = [Self::Nothing, Self::All, Self::Prefix, Self::Scattered, Self::Torn];

    fn mix(self, old: &[u8], new: &[u8]) -> Vec<u8> {
        let mut mixed = old.to_vec();
        if matches!(self, Self::All) {
            mixed.truncate(new.len());
        }
        for (index, sector) in new.chunks(SECTOR).enumerate() {
            let length = match self {
                Self::All => sector.len(),
                Self::Prefix if index * SECTOR < new.len() * 3 / 5 => sector.len(),
                Self::Scattered | Self::Torn if index % 2 == 1 => sector.len(),
                Self::Torn => sector.len() / 2,
                _ => continue,
            };
            mixed.resize(mixed.len().max(index * SECTOR + sector.len()), 0);
            mixed[index * SECTOR..][..length].copy_from_slice(&sector[..length]);
        }
        mixed
    }
}

const SUFFIXES: [&str; 4] = ["", "-checksums", "-wal", "-wal-mark"];

/// The content of a copy's files, in the order of [`SUFFIXES`].
fn image(path: &Path) -> [Vec<u8>; 4] {
    SUFFIXES.map(|suffix| fs::read(with_suffix(path, suffix)).unwrap_or_default())
}

/// Checks that a copy with these files is intact, also once its WAL is gone. Returns its position.
fn recover(files: [&[u8]; 4], case: &str) -> Position {
    let dir = TempDir::new().unwrap();
    let path = dir.path().join("copy.db");
    for (suffix, bytes) in SUFFIXES.iter().zip(files) {
        fs::write(with_suffix(&path, suffix), bytes).unwrap();
    }
    let at = SqliteEngine::open(&path).and_then(|copy| copy.view()?.scrub()).expect(case).at;
    assert_eq!(checkpoint_all(&path), Ok(true), "{case}");
    assert_eq!(verify_file(&path), Ok(()), "{case}");
    at
}

/// A checkpoint syncs the WAL, and then writes and syncs the other files. The system tests check
/// that order. This loses every combination of the writes between two of those syncs.
#[test]
fn power_loss_at_any_point_is_not_damage() {
    let mut copies = Copies::restored(&format!(
        "PRAGMA page_size = 512; PRAGMA auto_vacuum = 1; CREATE TABLE t(a); {}",
        fill(450)
    ));
    let path = copies.owner.path().to_owned();
    let update = "UPDATE t SET a = randomblob(900) WHERE rowid % 7 = 0";
    let steps = [
        ("first checkpoint", update, false),
        ("growth", &fill(150), false),
        ("partial checkpoint", update, true),
        ("shrinking", "DELETE FROM t WHERE rowid % 3 = 0", false),
    ];
    for (step, sql, has_reader) in steps {
        let (start, previous) = (image(&path), copies.owner.position());
        copies.batch(&[transaction(&[sql])]);
        let reader = has_reader.then(|| copies.owner.view().unwrap());
        copies.batch(&[transaction(&["UPDATE t SET a = randomblob(900) WHERE rowid % 50 = 0"])]);
        let before = image(&path);
        // The WAL has been appended to or restarted. Its header is synced before any frame.
        let mut synced = start[2].clone();
        synced.splice(..synced.len().min(32), before[2][..32].iter().copied());
        let mixes = Survivors::ALL.map(|survivors| survivors.mix(&synced, &before[2]));
        for (index, wal) in mixes.iter().chain([&start[2]]).enumerate() {
            let (case, table) = (format!("before {step}: {index}"), [&before, &start][index % 2]);
            assert!(recover([&before[0], &table[1], wal, &before[3]], &case) >= previous, "{case}");
        }
        checkpoint(&path);
        drop(reader);
        let after = image(&path);
        assert_ne!(after[1], before[1]);
        for of_file in [Survivors::Nothing, Survivors::All, Survivors::Torn] {
            for of_table in Survivors::ALL {
                let file = of_file.mix(&before[0], &after[0]);
                let table = of_table.mix(&before[1], &after[1]);
                let case = format!("{step}: {of_file:?} of the file, {of_table:?} of the table");
                let at = recover([&file, &table, &after[2], &after[3]], &case);
                assert_eq!(at, copies.owner.position(), "{case}");
            }
        }
    }
}
