//! An auditing library for glibc's dynamic loader (see rtld-audit(7)), which `quorate run` names in `LD_AUDIT`.
//!
//! When the loader is about to open a shared SQLite, it is given the client library instead. When that asks
//! for its own dependency, it is given the file that the program would have got.
//!
//! `LD_LIBRARY_PATH` cannot do this, because a program's `RPATH` comes first. `LD_PRELOAD` would also replace
//! the functions of a SQLite that a module bundles, and mix the handles of two versions.
#![allow(unsafe_code)]

use std::ffi::{CStr, CString, OsStr, c_char, c_uint, c_void};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::OnceLock;

/// The name of the client library, which is in the directory of this one.
const SONAME: &str = "libsqlite3.so.0";
/// How the client library spells the end of its dependency's path; see its `build.rs`.
const DEPENDENCY: &[u8] = b"/././libsqlite3.so.0";

/// Quorate's client library, which the program gets when it asks for SQLite.
static LIBRARY: OnceLock<File> = OnceLock::new();
/// The first SQLite that the program has asked for. The client library can stand in front of only one.
static SQLITE: OnceLock<File> = OnceLock::new();

struct File {
    path: CString,
    /// The device and the inode.
    id: (u64, u64),
}

impl File {
    fn at(path: &Path) -> Option<Self> {
        let path = std::path::absolute(path).ok()?;
        let id = path.metadata().map(|it| (it.dev(), it.ino())).ok()?;
        Some(Self { path: CString::new(path.as_os_str().as_bytes()).ok()?, id })
    }
}

fn as_path(name: &CStr) -> &Path {
    Path::new(OsStr::from_bytes(name.to_bytes()))
}

/// The file to open instead of `name`.
fn redirect(name: &CStr) -> Option<&'static File> {
    if name.to_bytes().ends_with(DEPENDENCY) {
        return SQLITE.get();
    }
    // A bare name has yet to be searched for. Each place in which the loader looks then comes through here.
    if !name.to_bytes().contains(&b'/') {
        return None;
    }
    let path = as_path(name);
    path.file_name()?.as_bytes().strip_prefix(b"libsqlite3.so")?;
    let library = LIBRARY.get()?;
    let found = File::at(path).filter(|it| it.id != library.id)?;
    let id = found.id;
    (SQLITE.get_or_init(|| found).id == id).then_some(library)
}

/// Called once, before the program is loaded. Returns the version of the interface to use.
#[unsafe(no_mangle)]
extern "C" fn la_version(newest: c_uint) -> c_uint {
    // SAFETY: the structure has only pointers. On success, it has the name of this library.
    let own = unsafe {
        let mut info: libc::Dl_info = std::mem::zeroed();
        (libc::dladdr(SONAME.as_ptr().cast(), &raw mut info) != 0)
            .then(|| CStr::from_ptr(info.dli_fname))
    };
    if let Some(library) = own.and_then(|own| File::at(&as_path(own).with_file_name(SONAME))) {
        LIBRARY.get_or_init(|| library);
    }
    newest
}

/// Called for each name and path that the loader tries. Returns the one to try instead.
#[unsafe(no_mangle)]
unsafe extern "C" fn la_objsearch(name: *const c_char, _: *mut c_void, _: c_uint) -> *const c_char {
    // SAFETY: the loader passes a terminated string.
    redirect(unsafe { CStr::from_ptr(name) }).map_or(name, |file| file.path.as_ptr())
}
