//! The exported functions that open, close, configure and inspect a connection.

use std::ffi::{CStr, c_char, c_int};
use std::sync::atomic::{AtomicPtr, Ordering};

use quorate_client::pointer_file::PointerFile;
use quorate_sql::ConnectionState;
use quorate_sql::limits::SQLITE_LIMITS;

use super::callbacks::event;
use super::definitions::name8;
use super::process::{interrupt_flag, is_remote, register, unregister, with_db};
use super::statements::utf16;
use super::system::{
    Db, DbPtr, LIMIT_LENGTH, LIMIT_SQL_LENGTH, LIMIT_VARIABLE_NUMBER, OPEN_READONLY, resolve,
};
use super::{Opaque, extensions, local_files};
use crate::connection::RemoteConnection;
use crate::error::{Error, Result, code};
use crate::handles::Handles;
use crate::metadata::{self, Metadata};
use crate::nesting::Inner;
use crate::text::Text;

/// The VFSs that keep a database in a plain file, which any number of connections can use.
const PLAIN_VFS: [&[u8]; 3] = [b"unix", b"unix-dotfile", b"unix-none"];
/// The option of `sqlite3_db_config` that renames the main database.
const MAIN_NAME_OPTION: c_int = 1000;
/// The option of `sqlite3_db_config` that takes a buffer and two sizes.
const LOOKASIDE_OPTION: c_int = 1001;
/// The first option of `sqlite3_db_config` that takes a flag and a pointer to its new value.
const FIRST_FLAG_OPTION: c_int = 1002;

/// # Safety
/// `text` must be null or end with NUL.
unsafe fn bytes<'a>(text: *const c_char) -> Option<&'a [u8]> {
    // SAFETY: guaranteed by the caller.
    (!text.is_null()).then(|| unsafe { CStr::from_ptr(text) }.to_bytes())
}

fn is_main(schema: Option<&[u8]>) -> Option<()> {
    schema.is_none_or(|name| name.eq_ignore_ascii_case(b"main")).then_some(())
}

fn connect(file: PointerFile, vfs: Option<&[u8]>) -> Result<RemoteConnection> {
    match file.vfs.as_deref().map(str::as_bytes).or(vfs).filter(|it| !PLAIN_VFS.contains(it)) {
        Some(vfs) => Err(Error::unsupported(&format!("the VFS {}", vfs.escape_ascii()))),
        None => RemoteConnection::open(file),
    }
}

fn open(name: &[u8], out: &mut DbPtr, flags: c_int, vfs: Option<&[u8]>) -> Option<c_int> {
    local_files::guard();
    let mut file = PointerFile::named(name)?;
    file.is_read_only |= flags & OPEN_READONLY != 0;
    let code = match (extensions::deferred(|| Db::open(out, flags)), connect(file, vfs)) {
        (Err(code), _) => code,
        (Ok(db), Err(error)) => db.report(Err(error)),
        (Ok(db), Ok(remote)) => {
            register(*out, Handles::new(db, remote));
            code::OK
        }
    };
    // SAFETY: the connection has just been opened.
    Some(if code == code::OK { unsafe { extensions::run(*out) } } else { code })
}

/// Returns `None` for an ordinary connection.
///
/// # Safety
/// `db` must be null or open.
unsafe fn trace_close(db: DbPtr) -> Option<()> {
    // SAFETY: guaranteed by the caller.
    unsafe {
        if let Some(callback) = with_db(db, |it| it.hooks.trace(event::CLOSE, db.address()))? {
            callback.invoke();
        }
    }
    Some(())
}

/// The counters do not advance during a statement. One whose function asks for them too early therefore fails.
fn counters(handles: &mut Handles) -> &ConnectionState {
    let _ = handles.check_nesting(None, Inner::Counter);
    handles.remote.sql.state()
}

/// The same, including those that only a server knows for a deferred insert.
fn all_counters(handles: &mut Handles) -> &ConnectionState {
    handles.update_counters();
    counters(handles)
}

#[expect(clippy::cast_possible_truncation, reason = "SQLite truncates its counters too")]
fn truncate(count: i64) -> c_int {
    count as c_int
}

replace! {
    fn sqlite3_open(name: *const c_char, out: *mut DbPtr) -> c_int {
        open(bytes(name)?, out.as_mut()?, 0, None)
    }
    fn sqlite3_open_v2(name: *const c_char, out: *mut DbPtr, flags: c_int, vfs: *const c_char) -> c_int {
        open(bytes(name)?, out.as_mut()?, flags, bytes(vfs))
    }
    fn sqlite3_open16(name: *const u16, out: *mut DbPtr) -> c_int {
        open(utf16(name, -1)?.as_bytes(), out.as_mut()?, 0, None)
    }
    fn sqlite3_close(db: DbPtr) -> c_int {
        trace_close(db)?;
        if !with_db(db, |it| it.has_statements())? {
            unregister(db);
        }
        None
    }
    fn sqlite3_close_v2(db: DbPtr) -> c_int {
        trace_close(db)?;
        let must_wait = with_db(db, |it| {
            it.is_closing = true;
            it.has_statements()
        })?;
        if !must_wait {
            unregister(db);
        }
        must_wait.then_some(code::OK)
    }

    fn sqlite3_last_insert_rowid(db: DbPtr) -> i64 {
        with_db(db, |it| _ = all_counters(it));
        None
    }
    fn sqlite3_set_last_insert_rowid(db: DbPtr, rowid: i64) -> () {
        with_db(db, Handles::update_counters);
        None
    }
    fn sqlite3_changes(db: DbPtr) -> c_int {
        with_db(db, |it| truncate(counters(it).changes))
    }
    fn sqlite3_changes64(db: DbPtr) -> i64 {
        with_db(db, |it| counters(it).changes)
    }
    fn sqlite3_total_changes(db: DbPtr) -> c_int {
        with_db(db, |it| truncate(all_counters(it).total_changes))
    }
    fn sqlite3_total_changes64(db: DbPtr) -> i64 {
        with_db(db, |it| all_counters(it).total_changes)
    }
    fn sqlite3_get_autocommit(db: DbPtr) -> c_int {
        with_db(db, |it| it.remote.is_autocommit().into())
    }
    fn sqlite3_txn_state(db: DbPtr, schema: *const c_char) -> c_int {
        is_main(bytes(schema))?;
        with_db(db, |it| it.remote.transaction_state())
    }
    fn sqlite3_db_filename(db: DbPtr, schema: *const c_char) -> usize {
        is_main(bytes(schema))?;
        with_db(db, |it| it.file_name.0)
    }
    fn sqlite3_db_readonly(db: DbPtr, schema: *const c_char) -> c_int {
        is_main(bytes(schema))?;
        with_db(db, |it| it.remote.file.is_read_only.into())
    }
    fn sqlite3_table_column_metadata(
        db: DbPtr, schema: *const c_char, table: *const c_char, column: *const c_char, declared: *mut *const u8,
        collation: *mut *const u8, not_null: *mut c_int, key: *mut c_int, autoincrement: *mut c_int
    ) -> c_int {
        with_db(db, |it| {
            let [schema, table, column] = [schema, table, column].map(|name| name8(name));
            let found = metadata::of_column(&mut it.remote, schema.as_deref(), &table.unwrap_or_default(), column.as_deref());
            it.remote.release_snapshot_if_unused();
            let code = it.db.report(found.as_ref().map(drop).map_err(Error::clone));
            it.column_texts = found.as_ref().map_or([None, None], |found| [
                Some(&found.column.declared_type).filter(|it| !it.is_empty()).map(|it| Text::new(it)),
                Some(Text::new(found.collation.as_deref().unwrap_or("BINARY"))),
            ]);
            for (out, text) in [declared, collation].into_iter().zip(&it.column_texts) {
                out.as_mut().into_iter().for_each(|out| *out = text.as_ref().map_or(std::ptr::null(), Text::utf8));
            }
            let Metadata { column, is_autoincrement, .. } = found.unwrap_or_default();
            for (out, flag) in [(not_null, column.is_not_null), (key, column.is_key), (autoincrement, is_autoincrement)] {
                out.as_mut().into_iter().for_each(|out| *out = flag.into());
            }
            code
        })
    }

    fn sqlite3_interrupt(db: DbPtr) -> () {
        interrupt_flag(db).map(|flag| flag.store(true, Ordering::Relaxed))
    }
    fn sqlite3_is_interrupted(db: DbPtr) -> c_int {
        interrupt_flag(db).map(|flag| flag.load(Ordering::Relaxed).into())
    }
    fn sqlite3_limit(db: DbPtr, limit: c_int, value: c_int) -> c_int {
        with_db(db, |it| {
            let Some(at) = usize::try_from(limit).ok().filter(|at| *at < it.limits.len()) else { return -1 };
            let (current, value) = (it.limits[at], value.min(SQLITE_LIMITS[at]));
            match at {
                _ if value < 0 => {}
                LIMIT_SQL_LENGTH | LIMIT_VARIABLE_NUMBER => it.limits[at] = value,
                _ => {
                    // All parameters pass through the stand-in.
                    it.limits[at] = if at == LIMIT_LENGTH { it.db.set_limit(at, value) } else { value };
                    it.remote.additions_mut().set_limit(limit, it.limits[at]);
                }
            }
            current
        })
    }
}

#[unsafe(no_mangle)]
unsafe extern "C" fn sqlite3_db_config(db: DbPtr, option: c_int, mut arguments: ...) -> c_int {
    type Original = unsafe extern "C" fn(DbPtr, c_int, ...) -> c_int;
    static ADDRESS: AtomicPtr<std::ffi::c_void> = AtomicPtr::new(std::ptr::null_mut());
    // SAFETY: see the documentation of the parent module. SQLite documents each option's arguments.
    unsafe {
        let original =
            std::mem::transmute::<Opaque, Original>(resolve(&ADDRESS, "sqlite3_db_config\0"));
        match option {
            MAIN_NAME_OPTION if is_remote(db) => code::ERROR,
            MAIN_NAME_OPTION => original(db, option, arguments.next_arg::<*const c_char>()),
            LOOKASIDE_OPTION => {
                let buffer: Opaque = arguments.next_arg();
                original(
                    db,
                    option,
                    buffer,
                    arguments.next_arg::<c_int>(),
                    arguments.next_arg::<c_int>(),
                )
            }
            FIRST_FLAG_OPTION.. => {
                let (flag, out): (c_int, *mut c_int) = (arguments.next_arg(), arguments.next_arg());
                let configure = |it: &mut Handles| {
                    let wanted = (flag >= 0).then_some(flag > 0);
                    it.remote.configure(option, wanted).map_err(|error| it.db.report(Err(error)))
                };
                match with_db(db, configure) {
                    Some(Ok(value)) => {
                        out.as_mut().into_iter().for_each(|out| *out = value.into());
                        code::OK
                    }
                    Some(Err(code)) => code,
                    None => original(db, option, flag, out),
                }
            }
            _ => original(db, option),
        }
    }
}
