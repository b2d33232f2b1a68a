//! Collects the rows that this thread's statements read on a private connection.
//!
//! A patch (`io/sqlite-sys/patches/quorate_reads.h`) reports each row that satisfies a `WHERE` clause, by its rowid or
//! primary key, whichever index the statement has used.

use std::cell::RefCell;
use std::ffi::{CStr, c_char, c_int};

use quorate_engine::Fingerprint;
use rusqlite::ffi;

use super::value_ref;
use crate::execute::authorizer::is_reserved;
use crate::replicate::capture::row_fingerprint;

thread_local! {
    static ROWS: RefCell<Option<Vec<Fingerprint>>> = const { RefCell::new(None) };
}

/// The argument of the patch's file control.
#[repr(C)]
pub(super) struct RowRead {
    table: *const c_char,
    key: *const *mut ffi::sqlite3_value,
    key_length: c_int,
}

/// Runs `work`, and also returns the first [`Fingerprint::ROWS_MAX`] rows that it has read.
pub(crate) fn with_rows_read<T>(work: impl FnOnce() -> T) -> (T, Vec<Fingerprint>) {
    ROWS.set(Some(Vec::new()));
    let result = work();
    (result, ROWS.take().unwrap_or_default())
}

/// Runs `work` within [`with_rows_read`], and also returns its row if it has read exactly one.
pub(crate) fn with_only_row<T>(work: impl FnOnce() -> T) -> (T, Option<Fingerprint>) {
    let before = ROWS.with_borrow(|rows| rows.as_ref().map_or(0, Vec::len));
    let result = work();
    let only = |rows: &[Fingerprint]| if let [row] = rows[before..] { Some(row) } else { None };
    (result, ROWS.with_borrow(|rows| only(rows.as_ref()?)))
}

/// Whether another row would be recorded.
pub(super) fn wants_row() -> bool {
    ROWS.with_borrow(|rows| rows.as_ref().is_some_and(|rows| rows.len() < Fingerprint::ROWS_MAX))
}

/// Records a row, after [`wants_row`] has asked for it.
///
/// # Safety
/// `row` must have a C string and `key_length` protected values, which are valid during the call.
pub(super) unsafe fn note_row(row: &RowRead) {
    // SAFETY: guaranteed by the caller.
    let table = unsafe { CStr::from_ptr(row.table) }.to_str().unwrap_or_default();
    // The engine reads its own tables and SQLite's for every client, and no client can change their rows
    // in a workspace.
    if is_reserved(table) || table.starts_with("sqlite_") {
        return;
    }
    let length = usize::try_from(row.key_length).unwrap_or_default();
    // SAFETY: guaranteed by the caller.
    let key = unsafe { std::slice::from_raw_parts(row.key, length) };
    // SAFETY: guaranteed by the caller.
    let fingerprint = row_fingerprint(table, key.iter().map(|value| unsafe { value_ref(*value) }));
    ROWS.with_borrow_mut(|rows| rows.iter_mut().for_each(|rows| rows.extend(fingerprint)));
}
