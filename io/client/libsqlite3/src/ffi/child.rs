//! The handles of blobs and backups on a remote connection.

use super::Opaque;
use super::process::with_db;
use super::statements::sqlite3_finalize;
use super::system::StmtPtr;
use crate::error::{Result, code};
use crate::handles::Handles;

/// The program gets this structure's address plus one. SQLite's own handles are aligned, so the two are told
/// apart without a lock.
pub(super) struct Child<T> {
    /// A statement that is never run. It keeps the connection open, as SQLite's handle would.
    anchor: StmtPtr,
    pub(super) value: T,
}

impl<T> Child<T> {
    pub(super) fn create(handles: &mut Handles, value: T) -> Result<Opaque> {
        let anchor = handles.prepare("SELECT changes()")?.unwrap_or_default();
        Ok(Box::into_raw(Box::new(Self { anchor, value })).wrapping_byte_add(1).cast())
    }

    /// Returns `None` for a handle of the system's SQLite.
    ///
    /// # Safety
    /// `handle` must be null, or an open handle of this kind that nothing else is using.
    pub(super) unsafe fn of<'a>(handle: Opaque) -> Option<&'a mut Self> {
        // SAFETY: guaranteed by the caller.
        (handle.addr() % 2 == 1).then(|| unsafe { &mut *handle.wrapping_byte_sub(1).cast() })
    }

    /// Calls `work` under the connection's mutex, makes its outcome the connection's, and returns the code.
    pub(super) fn run(&mut self, work: impl FnOnce(&mut T, &mut Handles) -> Result<()>) -> i32 {
        let report = |handles: &mut Handles| {
            let outcome = work(&mut self.value, handles);
            handles.db.report(outcome)
        };
        // SAFETY: the anchor keeps its connection open.
        unsafe { with_db(self.anchor.db(), report) }.unwrap_or(code::MISUSE)
    }

    /// Calls `work` under the connection's mutex, and leaves the connection's error as it is.
    pub(super) fn inspect<R>(&self, work: impl FnOnce(&T, &mut Handles) -> R) -> Option<R> {
        // SAFETY: the anchor keeps its connection open.
        unsafe { with_db(self.anchor.db(), |handles| work(&self.value, handles)) }
    }

    /// # Safety
    /// As for [`Self::of`]. The handle must not be used again.
    pub(super) unsafe fn close(handle: Opaque) -> Option<T> {
        // SAFETY: guaranteed by the caller.
        unsafe {
            let child = Box::from_raw(Self::of(handle)?);
            sqlite3_finalize(child.anchor);
            Some(child.value)
        }
    }
}
