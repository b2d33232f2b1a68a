//! The exported functions that prepare, run and inspect statements.

use std::ffi::{c_int, c_uint};
use std::ptr::{null, null_mut};

use super::Opaque;
use super::callbacks::drive;
use super::columns::sqlite3_column_text;
use super::process::{is_remote, unregister, with_db, with_stmt};
use super::system::{DbPtr, StmtPtr, allocate};
use crate::error::{Error, code};
use crate::shape::Label;
use crate::text::{Text, first_statement};

type Utf8 = *const u8;
type Utf16 = *const u16;
type RowCallback =
    Option<unsafe extern "C-unwind" fn(Opaque, c_int, *mut usize, *mut usize) -> c_int>;

/// Decodes `text` up to its NUL, or up to `bytes` unless that is negative. `None` if it is null or
/// invalid.
///
/// # Safety
/// So much of it must be readable.
pub(super) unsafe fn utf16(text: Utf16, bytes: c_int) -> Option<String> {
    let limit = (!text.is_null()).then(|| usize::try_from(bytes).unwrap_or(usize::MAX) / 2)?;
    // SAFETY: guaranteed by the caller.
    let units = (0..limit).map(|at| unsafe { text.add(at).read_unaligned() });
    char::decode_utf16(units.take_while(|unit| *unit != 0)).map(Result::ok).collect()
}

/// Completes the preparation of a statement on a remote connection, whose first part has ended with `code`.
///
/// # Safety
/// `out` must be null, or point to null or to a new statement of `db`.
unsafe fn authorize(db: DbPtr, code: Option<c_int>, out: *mut StmtPtr) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe {
        let stmt = out.as_mut().map(std::mem::take).unwrap_or_default();
        let code = match code {
            Some(code::OK) if stmt != StmtPtr::default() => {
                drive(db, |it, reply| it.authorize(stmt, reply))
            }
            code => code,
        };
        if code == Some(code::OK) {
            *out = stmt;
        }
        code.unwrap_or(code::MISUSE)
    }
}

/// Stops a statement, and traces its end.
///
/// # Safety
/// `stmt` must be null or not finalized.
unsafe fn stop(stmt: StmtPtr) {
    // SAFETY: guaranteed by the caller.
    unsafe {
        if let Some(callback) = with_stmt(stmt, |it| it.stop(stmt)) {
            callback.invoke();
        }
    }
}

/// # Safety
/// As for `sqlite3_prepare_v2`.
unsafe fn prepare(
    db: DbPtr,
    sql: Utf8,
    bytes: c_int,
    out: *mut StmtPtr,
    tail: *mut Utf8,
) -> Option<c_int> {
    let bytes = (!sql.is_null()).then(|| usize::try_from(bytes).unwrap_or(usize::MAX))?;
    // SAFETY: guaranteed by the caller. No byte after the end or the first NUL is read.
    unsafe {
        let prefix =
            |max| std::slice::from_raw_parts(sql, libc::strnlen(sql.cast(), bytes.min(max)));
        let out = out.as_mut()?;
        with_db(db, |it| {
            let text = first_statement(prefix);
            if let Some(tail) = tail.as_mut() {
                *tail = sql.add(text.as_ref().map_or(0, |text| text.len()));
            }
            let prepared = text.and_then(|text| it.prepare(text));
            *out = prepared.clone().ok().flatten().unwrap_or_default();
            prepared.map_or_else(|error| it.db.report(Err(error)), |_| code::OK)
        })
    }
}

/// # Safety
/// As for `sqlite3_prepare16_v2`.
unsafe fn prepare16(
    db: DbPtr,
    sql: Utf16,
    bytes: c_int,
    out: *mut StmtPtr,
    tail: *mut Utf16,
) -> Option<c_int> {
    // SAFETY: guaranteed by the caller. `prepare` leaves `end` at a character of `text`.
    unsafe {
        *out.as_mut()? = StmtPtr::default();
        let Some(text) = utf16(sql, bytes).as_deref().map(Text::new) else {
            let error = Error::new(code::MISUSE, "the SQL is not valid UTF-16");
            return with_db(db, |it| it.db.report(Err(error)));
        };
        let mut end = text.utf8();
        let code = prepare(db, text.utf8(), -1, out, &raw mut end);
        let used = text.as_str()[..end.offset_from_unsigned(text.utf8())].encode_utf16().count();
        tail.as_mut().into_iter().for_each(|tail| *tail = sql.add(used));
        code
    }
}

/// # Safety
/// As for `sqlite3_exec` on a remote connection.
unsafe fn exec(db: DbPtr, mut sql: Utf8, call: RowCallback, data: Opaque) -> Option<c_int> {
    // SAFETY: guaranteed by the caller. Each statement is used only until it is finalized.
    unsafe {
        let mut code = with_db(db, |it| it.db.report(Ok(())))?;
        while code == code::OK && sql.as_ref().is_some_and(|first| *first != 0) {
            let mut stmt = StmtPtr::default();
            code = sqlite3_prepare_v2(db, sql, -1, &raw mut stmt, &raw mut sql);
            if stmt == StmtPtr::default() {
                continue;
            }
            let mut is_empty = true;
            loop {
                let has_row = match sqlite3_step(stmt) {
                    code::ROW => true,
                    code::DONE
                        if is_empty
                            && with_db(db, |it| it.remote.settings.reports_empty_results)? =>
                    {
                        false
                    }
                    _ => break,
                };
                is_empty = false;
                let Some(call) = call else { if has_row { continue } else { break } };
                let width = sqlite3_column_count(stmt);
                let texts =
                    [sqlite3_column_text, sqlite3_column_name].into_iter().flat_map(|read| {
                        (0..width).map(move |at| read(stmt, at).expose_provenance()).chain([0])
                    });
                // The statement owns the list, because the callback may never return.
                let texts = texts.collect();
                let values = with_db(db, |it| it.keep_exec_row(stmt, texts))??;
                let names = values.offset(width as isize + 1);
                if call(data, width, if has_row { values } else { null_mut() }, names) != 0 {
                    sqlite3_finalize(stmt);
                    let error = Error::new(code::ABORT, "query aborted");
                    return with_db(db, |it| it.db.report(Err(error)));
                } else if !has_row {
                    break;
                }
            }
            code = sqlite3_finalize(stmt);
        }
        Some(code)
    }
}

/// Exports the variants of `sqlite3_prepare`. Their flags do not apply to a remote statement.
macro_rules! prepare_variants {
    ($prepare:ident, $text:ty: $($name:ident($($flags:ident)?)),*) => {$(replace! {
        fn $name(
            db: DbPtr, sql: $text, bytes: c_int, $($flags: c_uint,)? out: *mut StmtPtr, tail: *mut $text
        ) -> c_int {
            is_remote(db).then(|| authorize(db, $prepare(db, sql, bytes, out, tail), out))
        }
    })*};
}
prepare_variants!(prepare, Utf8: sqlite3_prepare(), sqlite3_prepare_v2(), sqlite3_prepare_v3(flags));
prepare_variants!(prepare16, Utf16: sqlite3_prepare16(), sqlite3_prepare16_v2(), sqlite3_prepare16_v3(flags));

/// Exports the functions that return a text about a result column, in UTF-8 and UTF-16.
macro_rules! labels {
    ($($label:ident: $utf8:ident $utf16:ident,)*) => {$(replace! {
        fn $utf8(stmt: StmtPtr, at: c_int) -> Utf8 {
            label(stmt, at, Label::$label, Text::utf8)
        }
        fn $utf16(stmt: StmtPtr, at: c_int) -> Utf16 {
            label(stmt, at, Label::$label, Text::utf16)
        }
    })*};
}
labels! {
    Name: sqlite3_column_name sqlite3_column_name16,
    DeclaredType: sqlite3_column_decltype sqlite3_column_decltype16,
    Database: sqlite3_column_database_name sqlite3_column_database_name16,
    Table: sqlite3_column_table_name sqlite3_column_table_name16,
    Column: sqlite3_column_origin_name sqlite3_column_origin_name16,
}

/// # Safety
/// `stmt` must be null or not finalized.
unsafe fn label<T>(
    stmt: StmtPtr,
    at: c_int,
    label: Label,
    read: fn(&Text) -> *const T,
) -> Option<*const T> {
    let at = usize::try_from(at).unwrap_or(usize::MAX);
    // SAFETY: guaranteed by the caller.
    unsafe {
        with_stmt(stmt, |it| {
            let labels = it.shape(stmt, label)?.labels.get(at);
            Some(labels.and_then(|it| it[label as usize].as_ref()).map_or(null(), read))
        })
    }
}

replace! {
    fn sqlite3_exec(db: DbPtr, sql: Utf8, call: RowCallback, data: Opaque, error: *mut *mut u8) -> c_int {
        let code = is_remote(db).then(|| exec(db, sql, call, data).unwrap_or(code::MISUSE))?;
        if let Some(error) = error.as_mut() {
            let message = with_db(db, |it| it.db.error().message);
            *error = match message.as_deref() {
                Some(message) if code != code::OK => allocate(message),
                _ => null_mut(),
            };
        }
        Some(code)
    }
    fn sqlite3_step(stmt: StmtPtr) -> c_int {
        let db = stmt.db();
        let stepped = drive(db, |it, reply| it.step(stmt, reply));
        let (code, event) = stepped.or_else(|| is_remote(db).then_some((code::MISUSE, None)))?;
        if let Some(callback) = event {
            callback.invoke();
        }
        Some(code)
    }
    fn sqlite3_reset(stmt: StmtPtr) -> c_int {
        stop(stmt);
        None
    }
    fn sqlite3_finalize(stmt: StmtPtr) -> c_int {
        let db = stmt.db();
        stop(stmt);
        let is_last = with_db(db, |it| it.release(stmt).map(|()| it.is_closing && !it.has_statements()))??;
        let code = system!(sqlite3_finalize(stmt => StmtPtr) -> c_int);
        if is_last {
            unregister(db);
            system!(sqlite3_close_v2(db => DbPtr) -> c_int);
        }
        Some(code)
    }
    fn sqlite3_next_stmt(db: DbPtr, after: StmtPtr) -> StmtPtr {
        let next = |at: &StmtPtr| Some(system!(sqlite3_next_stmt(db => DbPtr, *at => StmtPtr) -> StmtPtr));
        with_db(db, |it| {
            let mut all = std::iter::successors(next(&after), next);
            all.find(|stmt| *stmt == StmtPtr::default() || it.prepared(*stmt).is_some())
        })?
    }

    fn sqlite3_sql(stmt: StmtPtr) -> Utf8 {
        with_stmt(stmt, |it| Some(it.prepared(stmt)?.sql.utf8()))
    }
    fn sqlite3_expanded_sql(stmt: StmtPtr) -> *mut u8 {
        with_stmt(stmt, |it| Some(it.expanded_sql(stmt).as_deref().map_or(null_mut(), allocate)))
    }
    fn sqlite3_stmt_readonly(stmt: StmtPtr) -> c_int {
        with_stmt(stmt, |it| Some(it.reports_read_only(stmt)?.into()))
    }
    fn sqlite3_stmt_isexplain(stmt: StmtPtr) -> c_int {
        with_stmt(stmt, |it| Some(it.prepared(stmt)?.explain_mode()))
    }
    fn sqlite3_stmt_status(stmt: StmtPtr, counter: c_int, reset: c_int) -> c_int {
        // Drivers keep the names of the columns while this is unchanged. The other counters measure a server's work.
        const REPREPARE: c_int = 5;
        with_stmt(stmt, |it| Some(if counter == REPREPARE { it.recompilations(stmt, reset != 0)? } else { 0 }))
    }
    fn sqlite3_column_count(stmt: StmtPtr) -> c_int {
        with_stmt(stmt, |it| it.shape(stmt, Label::Name)?.columns.len().try_into().ok())
    }
}
