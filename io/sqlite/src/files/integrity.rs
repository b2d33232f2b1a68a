//! Checks the structure of a copy, which finds damage that has valid checksums.
//!
//! A failed check gets the copy replaced, so it must not depend on what clients have stored. An
//! intact copy can hold rows that violate constraints, full-text indexes that disagree with their
//! content, and index entries that an expression no longer produces. All of these are skipped.

use std::path::Path;

use quorate_engine::Fault;
use rusqlite::Connection;
use rusqlite::config::DbConfig;

use super::open::{self, ConnectionRole};
use super::pins::WalPin;
use crate::checksum;
use crate::checksum::damage::DamageWatch;
use crate::errors::{fault, fault_path};
use crate::ffi::checksum_vfs;

/// Checks the b-trees and the free list, and compares indexes with their tables. `conn` must not
/// serve clients afterwards.
/// Fails with [`Fault::Corrupt`] if the check fails, or another fault if the file cannot be read.
pub(crate) fn check_integrity(conn: &Connection) -> Result<(), Fault> {
    run_check(conn, "PRAGMA main.integrity_check(1)")
}

/// Lets a connection keep the indexes in memory, in which a check looks up every row.
pub(super) fn enlarge_cache(conn: &Connection) -> rusqlite::Result<()> {
    conn.execute_batch(&open::cache_size_sql(open::share()))
}

fn run_check(conn: &Connection, pragma: &str) -> Result<(), Fault> {
    let damage = DamageWatch::start();
    let report = checksum_vfs::check_only_structure(conn)
        .and_then(|()| enlarge_cache(conn))
        .and_then(|()| conn.execute_batch("PRAGMA ignore_check_constraints = ON"))
        .and_then(|()| conn.query_row(pragma, [], |row| Ok(row.get_ref(0)?.as_bytes()?.to_vec())));
    let report = damage.check(report.map_err(fault))?;
    if report == b"ok" {
        return Ok(());
    }
    let report = without_rowids(&String::from_utf8_lossy(&report));
    let path = fault_path(Path::new(conn.path().unwrap_or_default()));
    Err(match is_failed_read(&report) {
        true => Fault::Io(format!("{path} cannot be read for its integrity check: {report}")),
        false => Fault::Corrupt(format!("{path} fails its integrity check: {report}")),
    })
}

/// A report on one line, without the rowids that it names. They may be the values of an `INTEGER PRIMARY
/// KEY`, and the log and the status show faults to users who may read no data.
fn without_rowids(report: &str) -> String {
    let mut follows_row = false;
    let words = report.split([' ', '\n']).map(|word| {
        let is_rowid = follows_row && word.parse::<i64>().is_ok();
        follows_row = ["row", "rowid"].iter().any(|it| word.eq_ignore_ascii_case(it));
        if is_rowid { "?" } else { word }
    });
    Vec::from_iter(words).join(" ")
}

/// Whether the first finding of an integrity check is only that a page could not be read.
///
/// SQLite does not fail the statement for an I/O error in a b-tree or the free list. It returns a
/// row with one of these texts (`checkTreePage`, `checkList` and `checkPtrmap` in btree.c). An intact
/// copy would then be given up for one failed read. A wrong checksum gives the same rows, and must be
/// ruled out first. Test: `failed_read_does_not_make_an_intact_copy_corrupt`.
/// See `tests/upstream/sqlite-integrity-check-reports-failed-read-as-damage.sh`.
fn is_failed_read(report: &str) -> bool {
    const TEXTS: [&str; 3] =
        ["unable to get the page", "failed to get page", "Failed to read ptrmap"];
    // Only the findings about pages have this heading. The others contain names that clients chose.
    report.starts_with("*** in database main ***") && TEXTS.iter().any(|text| report.contains(text))
}

/// Runs `check_integrity` on a live copy. Calls `should_continue` as it progresses, and fails if
/// that returns false.
pub fn check_copy_pages(
    path: &Path,
    mut should_continue: impl FnMut() -> bool + Clone + Send + 'static,
) -> Result<(), Fault> {
    const STEPS_PER_CALL: i32 = 1000;
    const PAGES_PER_CALL: u32 = 64;
    let mut conn = open::connect(path, ConnectionRole::Reader)?;
    // SQLite counts no steps while it follows the overflow pages of a large value.
    let (interrupt, mut pages) = (conn.get_interrupt_handle(), 0_u32);
    let mut continues = should_continue.clone();
    let on_page = move || {
        pages = (pages + 1) % PAGES_PER_CALL;
        if pages == 0 && !continues() {
            interrupt.interrupt();
        }
    };
    conn.progress_handler(STEPS_PER_CALL, Some(move || !should_continue())).map_err(fault)?;
    let pin = WalPin::for_task(path, &conn, "page check");
    let checked = checksum_vfs::observe_pages(on_page, || check_integrity(&conn));
    pin.check().and(checked)
}

/// Checks the checksums and the structure of all pages of a copy that is not in use, such as a
/// backup, in time proportional to its size.
///
/// # Errors
/// [`Fault::Corrupt`] if a page is damaged, or another fault if the file cannot be read.
pub fn check_file_pages(path: &Path) -> Result<(), Fault> {
    checksum::verify_file(path)?;
    // A read-only connection would leave its `-wal` and `-shm` files behind.
    let conn = open::connect_unconfigured(path, ConnectionRole::Applier)?;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, false).map_err(fault)?;
    open::configure(&conn, ConnectionRole::Reader).map_err(fault)?;
    run_check(&conn, "PRAGMA main.quick_check(1)")
}
