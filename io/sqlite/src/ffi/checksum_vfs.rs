//! The VFS through which every copy is opened. It writes and verifies checksums, and supplies
//! [inputs].
//!
//! SQLite is patched (`io/sqlite-sys/patches`) to announce each page that it has read or is about to
//! write, in the database file or the WAL, through a file control on the database file. Other VFSs
//! ignore these controls. Unlike `xRead` and `xWrite`, they know which page SQLite expects, and
//! they precede the WAL's frame checksums. A checkpoint verifies a page and never checksums it again.
//! Further controls keep the copy's [`ChecksumTable`] in step with the WAL.

use std::cell::RefCell;
use std::ffi::{CStr, OsStr, c_char, c_int, c_void};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use rusqlite::{Connection, ffi};

use super::{brief, cached_reads, check, inputs, memory, programs, reads};
use crate::checksum::table::ChecksumTable;
use crate::checksum::wal_mark::WalMark;
use crate::checksum::{self, damage};
use crate::files::read_ahead::ReadAhead;

/// The name of the VFS.
const NAME: &CStr = c"quorate-checksums";

// The file controls that the patches add.
const WRITE_CHECKSUM: c_int = 0x5155_0001;
const VERIFY: c_int = 0x5155_0002;
const CHECKPOINT: c_int = 0x5155_0003;
const READ_PAGE: c_int = 0x5155_0004;
const NEW_ROWID: c_int = 0x5155_0005;
const MAKE_PRIVATE: c_int = 0x5155_0006;
const RANDOM_ROWID: c_int = 0x5155_0007;
const ROW_READ: c_int = 0x5155_0008;
const PROGRAM: c_int = 0x5155_0009;
const CUT_SHORT: c_int = 0x5155_0201;

// Those for the checksum table.
const VERIFY_VERSION: c_int = 0x5155_0101;
const FRAME: c_int = 0x5155_0102;
const COMMIT: c_int = 0x5155_0103;
const BACKFILLED: c_int = 0x5155_0104;
const RESTART: c_int = 0x5155_0105;

/// The argument of the controls that concern checksums. Unused fields are zero.
#[derive(Clone, Copy)]
#[repr(C)]
struct Event {
    /// The file that holds the page, or the WAL that is being checkpointed.
    file: *const c_char,
    /// The page, or the 8 bytes of the WAL's salt.
    data: *mut u8,
    page_bytes: u32,
    /// The number of the page.
    number: u32,
    /// The frame that holds the page, or the last one of a commit or checkpoint.
    frame: u32,
}

/// The method table that the default VFS gives a database file, and its replacement.
struct Methods {
    inner: &'static ffi::sqlite3_io_methods,
    outer: ffi::sqlite3_io_methods,
}

/// The state that this VFS adds to an open database file.
struct FileState {
    table: Arc<ChecksumTable>,
    is_read_only: bool,
    /// Present while a read-only connection holds a snapshot.
    read_ahead: Option<ReadAhead>,
}

/// The size of the default VFS's file structure. A pointer to the file's state follows it.
static STATE_OFFSET: AtomicUsize = AtomicUsize::new(0);

static METHODS: OnceLock<Methods> = OnceLock::new();

thread_local! {
    static PAGE_OBSERVER: RefCell<Option<Box<dyn FnMut()>>> = const { RefCell::new(None) };
}

/// Runs `work`, and calls `on_page` for each page that SQLite loads on this thread meanwhile. That must
/// neither panic nor run SQL.
pub(crate) fn observe_pages<T>(on_page: impl FnMut() + 'static, work: impl FnOnce() -> T) -> T {
    struct Restore(Option<Box<dyn FnMut()>>);
    impl Drop for Restore {
        fn drop(&mut self) {
            PAGE_OBSERVER.set(self.0.take());
        }
    }
    let _restore = Restore(PAGE_OBSERVER.replace(Some(Box::new(on_page))));
    work()
}

/// Registers the VFS if necessary, and returns its name.
///
/// # Errors
/// SQLite cannot be initialized.
pub(crate) fn name() -> Result<&'static CStr, &'static str> {
    static REGISTERED: OnceLock<bool> = OnceLock::new();
    memory::install()?;
    REGISTERED.get_or_init(register).then_some(NAME).ok_or("cannot install the checksum VFS")
}

fn register() -> bool {
    cached_reads::install();
    // SAFETY: the default VFS lives for the whole process, and only its `pNext` is ever modified.
    let Some(default) = (unsafe { ffi::sqlite3_vfs_find(std::ptr::null()).as_ref() }) else {
        return false;
    };
    STATE_OFFSET.store(default.szOsFile.unsigned_abs() as usize, Ordering::Relaxed);
    let vfs = ffi::sqlite3_vfs {
        // Room for a pointer.
        szOsFile: default.szOsFile + 8,
        pNext: std::ptr::null_mut(),
        zName: NAME.as_ptr(),
        xOpen: Some(open),
        xCurrentTimeInt64: Some(inputs::current_time),
        ..*default
    };
    // SAFETY: the structure is leaked. Its functions are SQLite's own, which rely only on the
    // copied fields, plus two that forward to the default VFS.
    unsafe { ffi::sqlite3_vfs_register(Box::into_raw(Box::new(vfs)), 0) == ffi::SQLITE_OK }
}

/// Makes a database that is still empty reserve the space for checksums.
pub(crate) fn reserve_space(conn: &Connection) -> rusqlite::Result<()> {
    let mut bytes = c_int::from(checksum::RESERVED_BYTES);
    let (op, argument) = (ffi::SQLITE_FCNTL_RESERVE_BYTES, (&raw mut bytes).cast());
    // SAFETY: the handle is open while `conn` is borrowed, and this opcode takes an integer.
    check(unsafe { ffi::sqlite3_file_control(conn.handle(), c"main".as_ptr(), op, argument) })
}

/// Loads page `number` of the connection's open read transaction, which verifies it unless it is
/// cached. Unlike any statement, this also reaches free pages.
pub(crate) fn read_page(conn: &Connection, mut number: u32) -> rusqlite::Result<()> {
    let argument = (&raw mut number).cast();
    // SAFETY: the handle is open while `conn` is borrowed, and this opcode takes a page number.
    check(unsafe {
        ffi::sqlite3_file_control(conn.handle(), c"main".as_ptr(), READ_PAGE, argument)
    })
}

/// Makes the connection's write transactions private: they take no lock and can never be committed.
/// Fails unless the connection has read the database in WAL mode.
pub(crate) fn make_private(conn: &Connection) -> rusqlite::Result<()> {
    let (main, argument) = (c"main".as_ptr(), std::ptr::null_mut());
    // SAFETY: the handle is open while `conn` is borrowed, and this opcode takes no argument.
    check(unsafe { ffi::sqlite3_file_control(conn.handle(), main, MAKE_PRIVATE, argument) })
}

/// Limits the connection's integrity checks to what a copy stores for itself. They then skip
/// constraints, virtual tables, and the entries of indexes that depend on an expression.
pub(crate) fn check_only_structure(conn: &Connection) -> rusqlite::Result<()> {
    let (key, set) = (c"quorate.structure".as_ptr(), std::ptr::dangling_mut());
    // SAFETY: the handle is open while `conn` is borrowed. The value is only compared with null.
    check(unsafe { ffi::sqlite3_set_clientdata(conn.handle(), key, set, None) })
}

unsafe extern "C" fn open(
    _: *mut ffi::sqlite3_vfs,
    name: ffi::sqlite3_filename,
    file: *mut ffi::sqlite3_file,
    flags: c_int,
    out_flags: *mut c_int,
) -> c_int {
    // SAFETY: SQLite provides the file structure. The default VFS, which `temp` may have replaced
    // since the registration, lives for the whole process and leaves the state's pointer alone.
    // The method table of an open file lives for the whole process too. A main database has a name.
    unsafe {
        (*file).pMethods = std::ptr::null();
        if brief::cut_short() {
            return ffi::SQLITE_IOERR;
        }
        let default = ffi::sqlite3_vfs_find(std::ptr::null());
        let Some(open) = default.as_ref().and_then(|vfs| vfs.xOpen) else {
            return ffi::SQLITE_CANTOPEN;
        };
        let rc = open(default, name, file, flags, out_flags);
        if rc != ffi::SQLITE_OK || flags & ffi::SQLITE_OPEN_MAIN_DB == 0 {
            return rc;
        }
        let Some(inner) = (*file).pMethods.as_ref() else { return ffi::SQLITE_CANTOPEN };
        let methods = METHODS.get_or_init(|| Methods {
            inner,
            outer: ffi::sqlite3_io_methods {
                // Version 3 adds memory mapping, which would bypass verification.
                iVersion: inner.iVersion.min(2),
                xClose: Some(close),
                xRead: Some(read),
                xShmLock: Some(shm_lock),
                xFileControl: Some(file_control),
                xDeviceCharacteristics: Some(device_characteristics),
                ..*inner
            },
        });
        if !std::ptr::eq(methods.inner, inner) {
            // SQLite closes the file.
            return ffi::SQLITE_CANTOPEN;
        }
        let path = Path::new(OsStr::from_bytes(CStr::from_ptr(name).to_bytes()));
        let Ok(table) = ChecksumTable::of(path) else { return ffi::SQLITE_CANTOPEN };
        let is_read_only = flags & ffi::SQLITE_OPEN_READONLY != 0;
        let state = FileState { table, is_read_only, read_ahead: None };
        state_field(file).write_unaligned(Box::into_raw(Box::new(state)));
        (*file).pMethods = &raw const methods.outer;
        rc
    }
}

fn state_field(file: *mut ffi::sqlite3_file) -> *mut *mut FileState {
    file.wrapping_byte_add(STATE_OFFSET.load(Ordering::Relaxed)).cast()
}

/// # Safety
/// `file` must be an open file with the replaced methods.
unsafe fn state_of(file: *mut ffi::sqlite3_file) -> *mut FileState {
    // SAFETY: `open` has written the field before it replaced the methods.
    unsafe { state_field(file).read_unaligned() }
}

unsafe extern "C" fn close(file: *mut ffi::sqlite3_file) -> c_int {
    let inner = METHODS.get().and_then(|methods| methods.inner.xClose);
    // SAFETY: SQLite closes a file once, so this frees the state that `open` has stored. The
    // argument is then forwarded to the file's original method.
    unsafe {
        drop(Box::from_raw(state_of(file)));
        inner.map_or(ffi::SQLITE_OK, |inner| inner(file))
    }
}

/// A file's methods without this VFS's replacements.
pub(super) fn original(methods: &ffi::sqlite3_io_methods) -> &ffi::sqlite3_io_methods {
    let replaced = METHODS.get().filter(|known| std::ptr::eq(&known.outer, methods));
    replaced.map_or(methods, |known| known.inner)
}

unsafe extern "C" fn read(
    file: *mut ffi::sqlite3_file,
    into: *mut c_void,
    bytes: c_int,
    offset: i64,
) -> c_int {
    let Some(inner) = METHODS.get().and_then(|methods| methods.inner.xRead) else {
        return ffi::SQLITE_IOERR_READ;
    };
    // SAFETY: the file is open, and one thread uses it at a time. SQLite passes a buffer of `bytes`
    // bytes, which is only written. The original method gets buffers with their lengths.
    unsafe {
        // A restricted thread is limited by the number of its reads.
        if let Some(ahead) = &mut (*state_of(file)).read_ahead
            && !cached_reads::is_restricted()
        {
            let page = std::slice::from_raw_parts_mut(into.cast(), bytes.unsigned_abs() as usize);
            let read_block = |block: &mut [u8]| {
                c_int::try_from(block.len()).is_ok_and(|bytes| {
                    inner(file, block.as_mut_ptr().cast(), bytes, offset) == ffi::SQLITE_OK
                })
            };
            if ahead.fill(offset, page, read_block) {
                return ffi::SQLITE_OK;
            }
        }
        inner(file, into, bytes, offset)
    }
}

/// A snapshot begins with a shared lock in the WAL's index, and ends with its release.
unsafe extern "C" fn shm_lock(
    file: *mut ffi::sqlite3_file,
    first: c_int,
    count: c_int,
    flags: c_int,
) -> c_int {
    let inner = METHODS.get().and_then(|methods| methods.inner.xShmLock);
    // SAFETY: forwards SQLite's arguments to the file's original method. The file is open, and one
    // thread uses it at a time.
    unsafe {
        let rc = inner.map_or(ffi::SQLITE_IOERR_SHMLOCK, |inner| inner(file, first, count, flags));
        let begins = rc == ffi::SQLITE_OK && flags == ffi::SQLITE_SHM_LOCK | ffi::SQLITE_SHM_SHARED;
        let state = &mut *state_of(file);
        state.read_ahead = (begins && state.is_read_only).then(ReadAhead::default);
        rc
    }
}

/// Keeps SQLite from reading overflow pages directly, which would bypass verification.
unsafe extern "C" fn device_characteristics(file: *mut ffi::sqlite3_file) -> c_int {
    let inner = METHODS.get().and_then(|methods| methods.inner.xDeviceCharacteristics);
    // SAFETY: forwards SQLite's argument to the file's original method.
    inner.map_or(0, |inner| unsafe { inner(file) } & !ffi::SQLITE_IOCAP_SUBPAGE_READ)
}

unsafe extern "C" fn file_control(
    file: *mut ffi::sqlite3_file,
    op: c_int,
    argument: *mut c_void,
) -> c_int {
    if op == CUT_SHORT {
        return if brief::cut_short() { ffi::SQLITE_INTERRUPT } else { ffi::SQLITE_OK };
    }
    if op == NEW_ROWID {
        // SAFETY: the patch passes a rowid and its table with this opcode.
        inputs::on_new_rowid(unsafe { &mut *argument.cast() });
        return ffi::SQLITE_OK;
    }
    if op == RANDOM_ROWID {
        // SAFETY: the patch passes an initialized 64-bit integer with this opcode.
        inputs::fill_random(unsafe { &mut *argument.cast::<[u8; 8]>() });
        return ffi::SQLITE_OK;
    }
    if op == PROGRAM {
        // SAFETY: the patch passes a program, or else null to ask whether one is wanted.
        if let Some(program) = unsafe { argument.cast::<programs::Program>().as_ref() } {
            programs::note_program(program);
        }
        return if programs::wants_program() { ffi::SQLITE_OK } else { ffi::SQLITE_DONE };
    }
    if op == ROW_READ {
        if !reads::wants_row() {
            return ffi::SQLITE_DONE;
        }
        if !argument.is_null() {
            // SAFETY: the patch passes a row with its table and key, or else null.
            unsafe { reads::note_row(&*argument.cast()) };
        }
        return ffi::SQLITE_OK;
    }
    if !matches!(op, WRITE_CHECKSUM | VERIFY | CHECKPOINT | VERIFY_VERSION..=RESTART) {
        let inner = METHODS.get().and_then(|methods| methods.inner.xFileControl);
        // SAFETY: forwards SQLite's arguments to the file's original method.
        return inner.map_or(ffi::SQLITE_NOTFOUND, |inner| unsafe { inner(file, op, argument) });
    }
    // SAFETY: the patches pass an `Event` with these opcodes, and a file with this method has a
    // state until it is closed.
    unsafe { handle_event(&(*state_of(file)).table, op, argument.cast::<Event>().read()) }
}

/// # Safety
/// `event` must have the fields that `op` uses, and SQLite must not use its page during the call.
unsafe fn handle_event(table: &ChecksumTable, op: c_int, event: Event) -> c_int {
    let Event { file, data, page_bytes, number, frame } = event;
    // SAFETY: the name belongs to the pager, which outlives this call.
    let path = || Path::new(OsStr::from_bytes(unsafe { CStr::from_ptr(file) }.to_bytes()));
    // SAFETY: guaranteed by the caller.
    let page = || unsafe { std::slice::from_raw_parts_mut(data, page_bytes as usize) };
    let to_code =
        |saved: io::Result<()>| saved.map_or(ffi::SQLITE_IOERR_FSYNC, |()| ffi::SQLITE_OK);
    if matches!(op, VERIFY | VERIFY_VERSION) {
        _ = PAGE_OBSERVER.try_with(|it| it.borrow_mut().as_mut().map(|on_page| on_page()));
    }
    let mut is_valid = true;
    match op {
        WRITE_CHECKSUM => is_valid = checksum::write_checksum(number, page()),
        VERIFY => is_valid = checksum::is_intact(number, page()),
        VERIFY_VERSION if frame > 0 => is_valid = table.matches_frame(frame, number, page()),
        VERIFY_VERSION if !table.is_in_memory(number) && cached_reads::refuse() => {
            return ffi::SQLITE_IOERR_READ;
        }
        VERIFY_VERSION => is_valid = table.matches_page(number, page()),
        FRAME => table.record_frame(frame, number, page()),
        COMMIT => table.record_commit(frame),
        CHECKPOINT => {
            // SAFETY: with this opcode, `data` points to the salt.
            let salt = unsafe { data.cast::<[u8; 8]>().read() };
            WalMark { salt, page_bytes, frames: frame }.write(path());
        }
        BACKFILLED => return to_code(table.record_checkpoint(frame)),
        RESTART => return to_code(table.record_restart()),
        _ => return ffi::SQLITE_NOTFOUND,
    }
    if is_valid {
        return ffi::SQLITE_OK;
    }
    damage::record(checksum::describe_damage(path(), number, page()));
    ffi::SQLITE_IOERR_DATA
}
