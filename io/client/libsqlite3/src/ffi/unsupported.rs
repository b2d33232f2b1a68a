//! The exported functions that cannot be forwarded, and would otherwise act on the empty database that
//! stands in for a remote one. They fail.

use std::ffi::{c_int, c_uint};
use std::ptr::null_mut;

use super::Opaque;
use super::process::with_db;
use super::system::{DbPtr, StmtPtr, allocate};
use crate::error::{Error, code};

/// Sets the error of a remote connection, and returns its code.
///
/// # Safety
/// `db` must be null or open.
pub(super) unsafe fn refuse(db: DbPtr, feature: &str) -> Option<c_int> {
    // SAFETY: guaranteed by the caller.
    unsafe { with_db(db, |it| it.db.report(Err(Error::unsupported(feature)))) }
}

replace! {
    fn sqlite3session_create(db: DbPtr, schema: Opaque, out: *mut Opaque) -> c_int {
        *out.as_mut()? = null_mut();
        refuse(db, "the session extension")
    }
    fn sqlite3_deserialize(
        db: DbPtr, schema: Opaque, data: Opaque, size: i64, capacity: i64, flags: c_uint
    ) -> c_int {
        const FREE_ON_CLOSE: c_uint = 1;
        let code = refuse(db, "sqlite3_deserialize")?;
        if flags & FREE_ON_CLOSE != 0 {
            system!(sqlite3_free(data => Opaque));
        }
        Some(code)
    }
    fn sqlite3_load_extension(db: DbPtr, file: Opaque, entry: Opaque, error: *mut *mut u8) -> c_int {
        let code = refuse(db, "loading an extension")?;
        if let Some(error) = error.as_mut() {
            *error = with_db(db, |it| allocate(it.db.error().message))?;
        }
        Some(code)
    }
    fn sqlite3_bind_pointer(
        stmt: StmtPtr, at: c_int, pointer: Opaque, kind: Opaque, destroy: Option<unsafe extern "C-unwind" fn(Opaque)>
    ) -> c_int {
        let code = refuse(stmt.db(), "sqlite3_bind_pointer")?;
        if let Some(destroy) = destroy {
            destroy(pointer);
        }
        Some(code)
    }
    fn sqlite3_stmt_explain(stmt: StmtPtr, mode: c_int) -> c_int {
        refuse(stmt.db(), "sqlite3_stmt_explain")
    }
    fn sqlite3_file_control(db: DbPtr, schema: Opaque, operation: c_int, data: Opaque) -> c_int {
        with_db(db, |_| code::NOTFOUND)
    }
    fn sqlite3_db_status(db: DbPtr, counter: c_int, current: Opaque, highest: Opaque, reset: c_int) -> c_int {
        with_db(db, |_| code::ERROR)
    }
}
