//! The exported functions that prepare, run and inspect statements.

use std::ffi::{c_int, c_uint};
use std::ptr::{null, null_mut};

use super::Opaque;
use super::process::{unregister, with_db, with_stmt};
use super::system::{DbPtr, StmtPtr, allocate};
use crate::error::{Error, code};
use crate::text::{Text, first_statement};

type Utf8 = *const u8;
type Utf16 = *const u16;
type RowCallback = Option<unsafe extern "C" fn(Opaque, c_int, *mut Utf8, *mut Utf8) -> c_int>;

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
        with_db(db, |_| ())?;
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
            code = prepare(db, sql, -1, &raw mut stmt, &raw mut sql)?;
            if stmt == StmtPtr::default() {
                continue;
            }
            while sqlite3_step(stmt) == code::ROW {
                let Some(call) = call else { continue };
                let width = sqlite3_column_count(stmt);
                let [mut values, mut names] =
                    [sqlite3_column_text, sqlite3_column_name].map(|read| {
                        Vec::from_iter((0..width).map(|at| read(stmt, at)).chain([null()]))
                    });
                if call(data, width, values.as_mut_ptr(), names.as_mut_ptr()) != 0 {
                    sqlite3_finalize(stmt);
                    let error = Error::new(code::ABORT, "query aborted");
                    return with_db(db, |it| it.db.report(Err(error)));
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
            $prepare(db, sql, bytes, out, tail)
        }
    })*};
}
prepare_variants!(prepare, Utf8: sqlite3_prepare(), sqlite3_prepare_v2(), sqlite3_prepare_v3(flags));
prepare_variants!(prepare16, Utf16: sqlite3_prepare16(), sqlite3_prepare16_v2(), sqlite3_prepare16_v3(flags));

/// Exports functions that read the current row.
macro_rules! row_readers {
    ($($name:ident($($at:ident)?) -> $result:ty,)*) => {$(replace! {
        fn $name(stmt: StmtPtr $(, $at: c_int)?) -> $result {
            with_stmt(stmt, |it| {
                Some(system!($name(it.row(stmt)? => StmtPtr $(, $at => c_int)?) -> $result))
            })
        }
    })*};
}
row_readers! {
    sqlite3_data_count() -> c_int,
    sqlite3_column_blob(at) -> Opaque,
    sqlite3_column_bytes(at) -> c_int,
    sqlite3_column_bytes16(at) -> c_int,
    sqlite3_column_double(at) -> f64,
    sqlite3_column_int(at) -> c_int,
    sqlite3_column_int64(at) -> i64,
    sqlite3_column_text(at) -> Utf8,
    sqlite3_column_text16(at) -> Utf16,
    sqlite3_column_type(at) -> c_int,
    sqlite3_column_value(at) -> Opaque,
}

/// # Safety
/// `stmt` must be null or not finalized.
unsafe fn label<T>(
    stmt: StmtPtr,
    at: c_int,
    read: fn(&(Text, Option<Text>)) -> Option<*const T>,
) -> Option<*const T> {
    let at = usize::try_from(at).unwrap_or(usize::MAX);
    // SAFETY: guaranteed by the caller.
    unsafe {
        with_stmt(stmt, |it| Some(it.shape(stmt)?.labels.get(at).and_then(read).unwrap_or(null())))
    }
}

replace! {
    fn sqlite3_exec(db: DbPtr, sql: Utf8, call: RowCallback, data: Opaque, error: *mut *mut u8) -> c_int {
        let code = exec(db, sql, call, data)?;
        if let Some(error) = error.as_mut() {
            let message = with_db(db, |it| it.db.error().message).filter(|_| code != code::OK);
            *error = message.as_deref().map_or(null_mut(), allocate);
        }
        Some(code)
    }
    fn sqlite3_step(stmt: StmtPtr) -> c_int {
        with_stmt(stmt, |it| it.step(stmt))
    }
    fn sqlite3_reset(stmt: StmtPtr) -> c_int {
        with_stmt(stmt, |it| it.reset(stmt))
    }
    fn sqlite3_finalize(stmt: StmtPtr) -> c_int {
        let db = stmt.db();
        let (code, is_last) = with_stmt(stmt, |it| {
            Some((it.remove(stmt)?.finalize(), it.is_closing && !it.has_statements()))
        })?;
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
        with_stmt(stmt, |it| Some(it.prepared(stmt)?.is_read_only().into()))
    }
    fn sqlite3_stmt_isexplain(stmt: StmtPtr) -> c_int {
        with_stmt(stmt, |it| Some(it.prepared(stmt)?.explain_mode()))
    }
    fn sqlite3_column_count(stmt: StmtPtr) -> c_int {
        with_stmt(stmt, |it| it.shape(stmt)?.columns.len().try_into().ok())
    }
    fn sqlite3_column_name(stmt: StmtPtr, at: c_int) -> Utf8 {
        label(stmt, at, |(name, _)| Some(name.utf8()))
    }
    fn sqlite3_column_name16(stmt: StmtPtr, at: c_int) -> Utf16 {
        label(stmt, at, |(name, _)| Some(name.utf16()))
    }
    fn sqlite3_column_decltype(stmt: StmtPtr, at: c_int) -> Utf8 {
        label(stmt, at, |(_, declared)| declared.as_ref().map(Text::utf8))
    }
    fn sqlite3_column_decltype16(stmt: StmtPtr, at: c_int) -> Utf16 {
        label(stmt, at, |(_, declared)| declared.as_ref().map(Text::utf16))
    }
}
