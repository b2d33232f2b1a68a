//! Helpers for the tests of this crate and of those above it.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use quorate_engine::Work;
use quorate_raft::ids::{Index, Term};
use quorate_sql::{Position, Statement};
use rusqlite::Connection;

/// The position with the given index in term 1.
#[must_use]
pub fn at(index: u64) -> Position {
    Position { term: Term(1), index: Index(index) }
}

/// A transaction of these statements.
#[must_use]
pub fn transaction(statements: &[&str]) -> Work {
    Work::new(statements.iter().map(|sql| Statement::new(*sql)).collect())
}

static PANICS: AtomicBool = AtomicBool::new(false);
const PANIC_SQL: &str = "SELECT 'a panic'";

/// Returns a statement that from now on makes this process's engines panic. No real statement is known to.
pub fn panicking_statement() -> &'static str {
    PANICS.store(true, Ordering::Relaxed);
    PANIC_SQL
}

pub(crate) fn panic_if_requested(sql: &str) {
    assert!(sql != PANIC_SQL || !PANICS.load(Ordering::Relaxed), "panic requested by a test");
}

/// Opens a connection that bypasses the engine. The allocator is installed first, because that is
/// impossible once SQLite is in use, and later tests in the process would fail.
pub fn open_plain(path: impl AsRef<Path>) -> Connection {
    crate::ffi::memory::install().unwrap();
    Connection::open(path).unwrap()
}

/// Like [`open_plain`], but the pages that it changes get valid checksums.
pub fn open_checksumming(path: &Path) -> Connection {
    crate::files::open::connect_with_checksums(path, rusqlite::OpenFlags::SQLITE_OPEN_READ_WRITE)
        .unwrap()
}
