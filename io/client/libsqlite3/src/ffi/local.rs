//! Loads and calls `libquorate_local.so`, which reads a node's copy in this process.

use std::ffi::{CStr, CString};
use std::mem::transmute;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;

use quorate_sql::{Consistency, Observation, Response, Statements};

use super::Opaque;

const LIBRARY: &str = "libquorate_local.so";

type Open = unsafe extern "C" fn(*const u8, usize) -> Opaque;
type Close = unsafe extern "C" fn(Opaque);
/// Takes a reader or a context, and bytes.
type Sink = unsafe extern "C" fn(Opaque, *const u8, usize);
type Read = unsafe extern "C" fn(Opaque, *const u8, usize, Sink, Opaque);

struct Library {
    open: Open,
    close: Close,
    observe: Sink,
    read: Read,
}

impl Library {
    /// Loads the library from the directory of this one. It is never unloaded.
    fn get() -> Option<&'static Self> {
        static LOADED: OnceLock<Library> = OnceLock::new();
        if let Some(library) = LOADED.get() {
            return Some(library);
        }
        let path = CString::new(own_path()?.with_file_name(LIBRARY).as_os_str().as_bytes()).ok()?;
        // SAFETY: the strings are terminated, and the functions have these types in this release. Only
        // `open` is called before that has checked the release.
        let library = unsafe {
            let found = |address: Opaque| (!address.is_null()).then_some(address);
            let handle = found(libc::dlopen(path.as_ptr(), libc::RTLD_NOW | libc::RTLD_LOCAL))?;
            let symbol = |name: &CStr| found(libc::dlsym(handle, name.as_ptr()));
            Self {
                open: transmute::<Opaque, Open>(symbol(c"quorate_local_open")?),
                close: transmute::<Opaque, Close>(symbol(c"quorate_local_close")?),
                observe: transmute::<Opaque, Sink>(symbol(c"quorate_local_observe")?),
                read: transmute::<Opaque, Read>(symbol(c"quorate_local_read")?),
            }
        };
        Some(LOADED.get_or_init(|| library))
    }
}

/// The path of this library. Under `quorate run`, the loader knows it by that of the program's SQLite.
fn own_path() -> Option<PathBuf> {
    let maps = std::fs::read("/proc/self/maps").ok()?;
    String::from_utf8_lossy(&maps).lines().find_map(|line| {
        let mut bounds = line.split(['-', ' ']).map_while(|it| usize::from_str_radix(it, 16).ok());
        let is_own = (bounds.next()?..bounds.next()?).contains(&LIBRARY.as_ptr().addr());
        if is_own { line.find('/').map(|start| line[start..].into()) } else { None }
    })
}

/// A `LocalReader` of `io/sqlite`.
pub(crate) struct LocalReader {
    library: &'static Library,
    reader: Opaque,
}

// SAFETY: the type behind the pointer is `Send`.
unsafe impl Send for LocalReader {}
// SAFETY: it is also `Sync`.
unsafe impl Sync for LocalReader {}

impl LocalReader {
    pub(crate) fn open(directory: &Path) -> Result<Self, String> {
        let release = env!("CARGO_PKG_VERSION");
        let reader = Library::get().and_then(|library| {
            let input = quorate_codec::encode(&(release, directory.as_os_str().as_bytes()));
            // SAFETY: the bytes outlive the call.
            let reader = unsafe { (library.open)(input.as_ptr(), input.len()) };
            (!reader.is_null()).then(|| Self { library, reader })
        });
        reader.ok_or_else(|| {
            format!("local-reads needs {LIBRARY} {release} in the directory of the client library")
        })
    }

    pub(crate) fn observe(&self, seen: Observation) {
        let input = quorate_codec::encode(&seen);
        // SAFETY: the reader is open, and the bytes outlive the call.
        unsafe { (self.library.observe)(self.reader, input.as_ptr(), input.len()) }
    }

    /// Returns `None` if the read has to go to the network.
    pub(crate) fn read(&self, level: Consistency, statements: &Statements) -> Option<Response> {
        unsafe extern "C" fn respond(context: Opaque, bytes: *const u8, length: usize) {
            // SAFETY: the context is `response` below, and the bytes last for this call.
            unsafe {
                let bytes = std::slice::from_raw_parts(bytes, length);
                *context.cast::<Option<Response>>() = quorate_codec::decode(bytes).ok();
            }
        }
        let input = quorate_codec::append(
            &(level, statements),
            Vec::with_capacity(statements.bytes() + 128),
        );
        let mut response: Option<Response> = None;
        let context = (&raw mut response).cast();
        // SAFETY: the reader is open, and the bytes and the context outlive the call.
        unsafe { (self.library.read)(self.reader, input.as_ptr(), input.len(), respond, context) };
        response
    }
}

impl Drop for LocalReader {
    fn drop(&mut self) {
        // SAFETY: the reader is open, and is not used again.
        unsafe { (self.library.close)(self.reader) }
    }
}
