//! The exported functions that cannot be forwarded, and would otherwise act on the empty database that
//! stands in for a remote one. They fail if they can. Those that cannot, or whose result programs
//! usually ignore, print a warning once.

use std::ffi::{c_int, c_uint};
use std::ptr::null_mut;

use super::Opaque;
use super::process::with_db;
use super::system::{Db, DbPtr, LIMIT_VARIABLE_NUMBER, StmtPtr, allocate};
use crate::error::{Error, code};

macro_rules! warn_once {
    ($error:expr) => {{
        use std::io::Write as _;
        use std::sync::atomic::{AtomicBool, Ordering};
        static HAS_WARNED: AtomicBool = AtomicBool::new(false);
        if !HAS_WARNED.swap(true, Ordering::Relaxed) {
            let _ = writeln!(std::io::stderr(), "quorate: warning: {}", $error.message);
        }
    }};
}
pub(super) use warn_once;

/// Sets the error of a remote connection, and returns its code.
///
/// # Safety
/// `db` must be null or open.
unsafe fn refuse(db: DbPtr, feature: &str) -> Option<c_int> {
    // SAFETY: guaranteed by the caller.
    unsafe { with_db(db, |it| it.db.report(Err(Error::unsupported(feature)))) }
}

/// Exports functions that install a callback. Removing one succeeds.
macro_rules! hooks {
    ($($name:ident($($mask:ident)?) -> $result:ty = $value:expr;)*) => {$(replace! {
        fn $name(db: DbPtr, $($mask: c_uint,)? call: Opaque, data: Opaque) -> $result {
            (!call.is_null()).then(|| refuse(db, stringify!($name)))??;
            warn_once!(Error::unsupported(stringify!($name)));
            Some($value)
        }
    })*};
}
hooks! {
    sqlite3_set_authorizer() -> c_int = code::ERROR;
    sqlite3_trace_v2(mask) -> c_int = code::ERROR;
    sqlite3_trace() -> Opaque = null_mut();
    sqlite3_profile() -> Opaque = null_mut();
    sqlite3_commit_hook() -> Opaque = null_mut();
    sqlite3_rollback_hook() -> Opaque = null_mut();
    sqlite3_update_hook() -> Opaque = null_mut();
    sqlite3_preupdate_hook() -> Opaque = null_mut();
    sqlite3_wal_hook() -> Opaque = null_mut();
}

/// Exports the functions that tell where a result column comes from.
macro_rules! column_origins {
    ($($name:ident)*) => {$(replace! {
        fn $name(stmt: StmtPtr, at: c_int) -> Opaque {
            with_db(stmt.db(), |_| warn_once!(Error::unsupported(stringify!($name))))?;
            Some(null_mut())
        }
    })*};
}
column_origins! {
    sqlite3_column_database_name sqlite3_column_table_name sqlite3_column_origin_name
    sqlite3_column_database_name16 sqlite3_column_table_name16 sqlite3_column_origin_name16
}

replace! {
    fn sqlite3_backup_init(to: DbPtr, to_schema: Opaque, from: DbPtr, from_schema: Opaque) -> Opaque {
        const FEATURE: &str = "the backup API (use `quorate backup` or `quorate restore`)";
        if refuse(to, FEATURE).is_none() {
            with_db(from, |_| ())?;
            // The application looks for the error at the destination.
            let _ = Db::adopt(to).map(|to| to.report(Err(Error::unsupported(FEATURE))));
        }
        Some(null_mut())
    }
    fn sqlite3_blob_open(
        db: DbPtr, schema: Opaque, table: Opaque, column: Opaque, row: i64, flags: c_int,
        out: *mut Opaque
    ) -> c_int {
        *out.as_mut()? = null_mut();
        refuse(db, "sqlite3_blob_open")
    }
    fn sqlite3session_create(db: DbPtr, schema: Opaque, out: *mut Opaque) -> c_int {
        *out.as_mut()? = null_mut();
        refuse(db, "the session extension")
    }
    fn sqlite3_serialize(db: DbPtr, schema: Opaque, size: *mut i64, flags: c_uint) -> Opaque {
        refuse(db, "sqlite3_serialize")?;
        size.as_mut().into_iter().for_each(|size| *size = -1);
        Some(null_mut())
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
    fn sqlite3_table_column_metadata(
        db: DbPtr, schema: Opaque, table: Opaque, column: Opaque, declared: *mut Opaque,
        collation: *mut Opaque, not_null: *mut c_int, key: *mut c_int, autoincrement: *mut c_int
    ) -> c_int {
        let code = refuse(db, "sqlite3_table_column_metadata (use PRAGMA table_xinfo)")?;
        [declared, collation].iter().filter_map(|it| it.as_mut()).for_each(|it| *it = null_mut());
        [not_null, key, autoincrement].iter().filter_map(|it| it.as_mut()).for_each(|it| *it = 0);
        Some(code)
    }
    fn sqlite3_stmt_explain(stmt: StmtPtr, mode: c_int) -> c_int {
        refuse(stmt.db(), "sqlite3_stmt_explain")
    }
    fn sqlite3_file_control(db: DbPtr, schema: Opaque, operation: c_int, data: Opaque) -> c_int {
        with_db(db, |_| code::NOTFOUND)
    }
    fn sqlite3_limit(db: DbPtr, limit: c_int, value: c_int) -> c_int {
        // A stand-in has the parameters of its statement, so it enforces that limit.
        (value >= 0 && limit != LIMIT_VARIABLE_NUMBER).then(|| with_db(db, |_| ()))??;
        let current = system!(sqlite3_limit(db => DbPtr, limit => c_int, -1 => c_int) -> c_int);
        if value < current {
            warn_once!(Error::unsupported("lowering a limit with sqlite3_limit"));
        }
        Some(current)
    }
}
