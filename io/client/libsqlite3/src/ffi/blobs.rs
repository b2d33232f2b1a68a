//! The exported functions for blob handles.

use std::ffi::{c_char, c_int};
use std::ptr::null_mut;

use super::Opaque;
use super::definitions::name8;
use super::process::with_db;
use super::system::DbPtr;
use crate::blob::BlobId;
use crate::error::{Result, code};
use crate::handles::Handles;
use crate::nesting::Inner;

type Handle = super::child::Child<BlobId>;
type Name = *const c_char;

fn check_write(handles: &mut Handles) -> Result<()> {
    handles.hooks.check_write().and_then(|()| handles.check_nesting(None, Inner::Write))
}

replace! {
    fn sqlite3_blob_open(
        db: DbPtr, schema: Name, table: Name, column: Name, row: i64, flags: c_int, out: *mut Opaque
    ) -> c_int {
        let out = out.as_mut()?;
        with_db(db, |it| {
            let [table, column] = [table, column].map(|name| name8(name).unwrap_or_default());
            let checked = if flags == 0 { it.check_nesting(None, Inner::Read) } else { check_write(it) };
            let opened = checked.and_then(|()| {
                it.remote.open_blob((name8(schema).as_deref(), &table, &column), row, flags != 0)
            });
            let handle = opened.and_then(|id| Handle::create(it, id).inspect_err(|_| _ = it.remote.close_blob(id)));
            *out = handle.clone().unwrap_or(null_mut());
            it.db.report(handle.map(drop))
        })
    }
    fn sqlite3_blob_reopen(handle: Opaque, row: i64) -> c_int {
        Some(Handle::of(handle)?.run(|id, it| {
            it.check_nesting(None, Inner::Read)?;
            it.remote.move_blob(*id, row)
        }))
    }
    fn sqlite3_blob_bytes(handle: Opaque) -> c_int {
        let size = Handle::of(handle)?.inspect(|id, it| it.remote.blobs.size(*id));
        Some(size.unwrap_or(0).try_into().unwrap_or(c_int::MAX))
    }
    fn sqlite3_blob_read(handle: Opaque, out: *mut u8, length: c_int, offset: c_int) -> c_int {
        Some(Handle::of(handle)?.run(|id, it| {
            it.check_nesting(None, Inner::Read)?;
            let bytes = it.remote.read_blob(*id, offset, length)?;
            out.copy_from(bytes.as_ptr(), bytes.len());
            Ok(())
        }))
    }
    fn sqlite3_blob_write(handle: Opaque, data: *const u8, length: c_int, offset: c_int) -> c_int {
        Some(Handle::of(handle)?.run(|id, it| {
            check_write(it)?;
            let data = |length| if length == 0 { &[][..] } else { std::slice::from_raw_parts(data, length) };
            it.remote.write_blob(*id, (offset, length), data)
        }))
    }
    fn sqlite3_blob_close(handle: Opaque) -> c_int {
        let code = Handle::of(handle)?.inspect(|id, it| {
            let Err(error) = it.remote.close_blob(*id) else { return code::OK };
            it.db.report(Err(error))
        });
        Handle::close(handle);
        Some(code.unwrap_or(code::MISUSE))
    }
}
