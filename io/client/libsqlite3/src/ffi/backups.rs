//! The exported functions that copy a database. The system's SQLite copies from a [download].

use std::ffi::{c_char, c_int, c_uint};
use std::ptr::null_mut;

use quorate_sql::Position;

use super::Opaque;
use super::definitions::name8;
use super::process::{is_remote, with_db};
use super::system::{Db, DbPtr, Scratch};
use super::unsupported::refuse;
use crate::download;
use crate::error::{Error, Result, code};
use crate::handles::Handles;
use crate::nesting::Inner;
use crate::text::Text;
use crate::transaction::Access;

type Handle = super::child::Child<Backup>;
type Name = *const c_char;

/// A backup from a remote connection into an ordinary one.
struct Backup {
    to: DbPtr,
    to_schema: Text,
    /// The system's backup, or null. It keeps its source open.
    inner: Opaque,
    /// The remote connection's number of writes at the time of the download, and the position of that.
    downloaded: Option<(u64, Option<Position>)>,
    error: Option<Error>,
}

impl Backup {
    /// Starts again from `source`. Whatever has been copied so far is rolled back.
    fn restart(&mut self, source: &Scratch) -> Result<()> {
        self.finish();
        // SAFETY: the program keeps the destination open, and the names end with NUL.
        unsafe {
            self.inner = system!(sqlite3_backup_init(
                self.to => DbPtr, self.to_schema.utf8() => *const u8, source.as_ptr() => DbPtr,
                c"main".as_ptr() => Name
            ) -> Opaque);
            if self.inner.is_null() { Err(self.to.error()) } else { Ok(()) }
        }
    }

    /// Gets ready for a step of so many `pages`, and returns the number to copy.
    ///
    /// SQLite restarts a backup when another connection writes, so that it has the state of its last step. Each restart
    /// would cost a download, so that is done only once, in what would have been the last step, which then copies all.
    fn refresh(&mut self, handles: &mut Handles, pages: c_int) -> Result<c_int> {
        handles.check_nesting(None, Inner::Read)?;
        let remote = &mut handles.remote;
        if remote.transaction.access >= Access::Write {
            return Err(quorate_sql::RequestError::Busy.into());
        }
        self.error.clone().map_or(Ok(()), Err)?;
        let mut pages = pages;
        if let Some((_, at)) = self.downloaded.filter(|(writes, _)| *writes == remote.writes) {
            // SAFETY: the backup is open, because it has a download.
            let remaining =
                unsafe { system!(sqlite3_backup_remaining(self.inner => Opaque) -> c_int) };
            if (0..remaining).contains(&pages)
                || remaining == 0
                || download::position(remote)? == at
            {
                return Ok(pages);
            }
            pages = -1;
        }
        let restarted = download::rebuild(remote).and_then(|(source, at)| {
            self.downloaded = Some((remote.writes, at));
            self.restart(&source)
        });
        restarted.inspect_err(|error| self.error = Some(error.clone())).and(Ok(pages))
    }

    fn finish(&mut self) -> c_int {
        // SAFETY: the handle is null or open, and is not used again.
        unsafe {
            system!(sqlite3_backup_finish(std::mem::take(&mut self.inner) => Opaque) -> c_int)
        }
    }
}

impl Drop for Backup {
    fn drop(&mut self) {
        self.finish();
    }
}

/// # Safety
/// `schema` must be null or end with NUL.
unsafe fn check_main(schema: Name) -> Result<()> {
    // SAFETY: guaranteed by the caller.
    match unsafe { name8(schema) }.map(|name| name.to_ascii_lowercase()).as_deref() {
        None | Some("main") => Ok(()),
        Some("temp") => Err(Error::unsupported("copying the temporary objects")),
        Some(name) => Err(Error::new(code::ERROR, format!("unknown database {name}"))),
    }
}

/// The program looks for the error of a backup at its destination.
///
/// # Safety
/// `to` must be open.
unsafe fn report(to: DbPtr, error: Error) -> c_int {
    // SAFETY: guaranteed by the caller.
    unsafe { Db::adopt(to) }.map_or_else(|code| code, |to| to.report(Err(error)))
}

macro_rules! page_counts {
    ($($name:ident)*) => {$(replace! {
        fn $name(handle: Opaque) -> c_int {
            let inner = Handle::of(handle)?.value.inner;
            Some(if inner.is_null() { 0 } else { system!($name(inner => Opaque) -> c_int) })
        }
    })*};
}
page_counts!(sqlite3_backup_remaining sqlite3_backup_pagecount);

replace! {
    fn sqlite3_backup_init(to: DbPtr, to_schema: Name, from: DbPtr, from_schema: Name) -> Opaque {
        if is_remote(to) {
            refuse(to, "restoring through the backup API (use `quorate restore`)");
            return Some(null_mut());
        }
        is_remote(from).then_some(())?;
        let to_schema = Text::new(&name8(to_schema).unwrap_or_default());
        let mut backup = Backup { to, to_schema, inner: null_mut(), downloaded: None, error: None };
        // The download waits for the first step. An empty source lets SQLite check the destination now.
        let checked = check_main(from_schema).and_then(|()| backup.restart(&Scratch::open(":memory:")?));
        let create = |()| with_db(from, |it| Handle::create(it, backup)).unwrap_or_else(|| Err(Error::in_doubt()));
        Some(checked.and_then(create).map_err(|error| report(to, error)).unwrap_or_default())
    }
    fn sqlite3_backup_step(handle: Opaque, pages: c_int) -> c_int {
        let backup = Handle::of(handle)?;
        let mut pages = pages;
        Some(match backup.run(|backup, it| backup.refresh(it, pages).map(|count| pages = count)) {
            code::OK => system!(sqlite3_backup_step(backup.value.inner => Opaque, pages => c_int) -> c_int),
            code => code,
        })
    }
    fn sqlite3_backup_finish(handle: Opaque) -> c_int {
        let mut backup = Handle::close(handle)?;
        let code = backup.finish();
        Some(backup.error.take().map_or(code, |error| report(backup.to, error)))
    }
    fn sqlite3_serialize(db: DbPtr, schema: Name, size: *mut i64, flags: c_uint) -> Opaque {
        is_remote(db).then_some(())?;
        size.as_mut().into_iter().for_each(|size| *size = -1);
        let copy = with_db(db, |it| {
            let copy = check_main(schema).and_then(|()| it.check_nesting(None, Inner::Read));
            let copy = copy.and_then(|()| Ok(download::rebuild(&mut it.remote)?.0));
            copy.map_err(|error| it.db.report(Err(error))).ok()
        });
        Some(copy.flatten().map_or(null_mut(), |copy| {
            system!(sqlite3_serialize(
                copy.as_ptr() => DbPtr, schema => Name, size => *mut i64, flags => c_uint
            ) -> Opaque)
        }))
    }
}
