//! The exported functions that read the [current row](crate::row).

use std::ffi::c_int;
use std::ptr::null;

use super::Opaque;
use super::process::with_stmt;
use super::system::StmtPtr;
use crate::row::Column::{Blob, Integer, Null, Real, Text};
use crate::row::{Cells, read_latest};

/// Exports each function, with its results for the values that need no conversion.
macro_rules! column_readers {
    ($($name:ident -> $result:ty { $($value:pat => $answer:expr),* })*) => {$(replace! {
        fn $name(stmt: StmtPtr, at: c_int) -> $result {
            #[allow(unreachable_patterns)]
            let read = |cells: &Cells| match cells.get(usize::try_from(at).ok()?)? {
                $($value => Some($answer),)*
                _ => None,
            };
            let convert = |hidden| system!($name(hidden => StmtPtr, at => c_int) -> $result);
            read_latest(stmt, read).or_else(|| with_stmt(stmt, |it| it.read_row(stmt, read, convert)))
        }
    })*};
}

column_readers! {
    sqlite3_column_type -> c_int { Integer(_) => 1, Real(_) => 2, Text(_) => 3, Blob(_) => 4, Null => 5 }
    sqlite3_column_int64 -> i64 { Integer(it) => it, Null => 0 }
    sqlite3_column_int -> c_int { Integer(it) => it.try_into().ok()?, Null => 0 }
    sqlite3_column_double -> f64 { Real(it) => it, Integer(it) => it as f64, Null => 0.0 }
    sqlite3_column_text -> *const u8 { Text(it) => it.as_ptr(), Null => null() }
    sqlite3_column_blob -> *const u8 { Null | Blob([]) | Text([]) => null(), Blob(it) | Text(it) => it.as_ptr() }
    sqlite3_column_bytes -> c_int { Blob(it) | Text(it) => it.len().try_into().ok()?, Null => 0 }
    sqlite3_column_bytes16 -> c_int {}
    sqlite3_column_text16 -> *const u16 {}
    sqlite3_column_value -> Opaque {}
}

replace! {
    fn sqlite3_data_count(stmt: StmtPtr) -> c_int {
        let read = |cells: &Cells| cells.width().try_into().ok();
        let convert = |hidden| system!(sqlite3_data_count(hidden => StmtPtr) -> c_int);
        read_latest(stmt, read).or_else(|| with_stmt(stmt, |it| it.read_row(stmt, read, convert)))
    }
}
