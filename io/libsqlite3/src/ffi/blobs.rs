//! The exported functions for blob handles.

use std::ffi::{c_char, c_int};
use std::ptr::null_mut;

use super::Opaque;
use super::definitions::name8;
use super::process::with_db;
use super::system::DbPtr;
use crate::blob::Blob;
use crate::error::code;

type Handle = super::child::Child<Blob>;
type Name = *const c_char;

replace! {
    fn sqlite3_blob_open(
        db: DbPtr, schema: Name, table: Name, column: Name, row: i64, flags: c_int, out: *mut Opaque
    ) -> c_int {
        let out = out.as_mut()?;
        with_db(db, |it| {
            let [table, column] = [table, column].map(|name| name8(name).unwrap_or_default());
            let mut blob = Blob::new(name8(schema).as_deref(), &table, &column, flags != 0);
            let handle = blob.seek(&mut it.remote, row).and_then(|()| Handle::create(it, blob));
            *out = handle.clone().unwrap_or(null_mut());
            it.db.report(handle.map(drop))
        })
    }
    fn sqlite3_blob_reopen(handle: Opaque, row: i64) -> c_int {
        Some(Handle::of(handle)?.run(|blob, it| blob.seek(&mut it.remote, row)))
    }
    fn sqlite3_blob_bytes(handle: Opaque) -> c_int {
        Some(Handle::of(handle)?.value.bytes().len().try_into().unwrap_or(c_int::MAX))
    }
    fn sqlite3_blob_read(handle: Opaque, out: *mut u8, length: c_int, offset: c_int) -> c_int {
        Some(Handle::of(handle)?.run(|blob, it| {
            let range = blob.range(&mut it.remote, offset, length)?;
            out.copy_from(blob.bytes()[range.clone()].as_ptr(), range.len());
            Ok(())
        }))
    }
    fn sqlite3_blob_write(handle: Opaque, data: *const u8, length: c_int, offset: c_int) -> c_int {
        Some(Handle::of(handle)?.run(|blob, it| {
            it.hooks.check_write()?;
            let range = blob.range(&mut it.remote, offset, length)?;
            let data = if range.is_empty() { &[] } else { std::slice::from_raw_parts(data, range.len()) };
            blob.write(&mut it.remote, range, data)
        }))
    }
    fn sqlite3_blob_close(handle: Opaque) -> c_int {
        Handle::close(handle).map(|_| code::OK)
    }
}
