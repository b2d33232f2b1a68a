//! The C interface, in both directions. This is the only unsafe code in the crate.
//!
//! # Safety
//!
//! Each exported function has the contract of the [SQLite function](https://www.sqlite.org/c3ref/funclist.html)
//! of its name, and relies on nothing else. One that gets a handle of an ordinary database passes its
//! arguments to the system's function unchanged.
#![allow(unsafe_code)]

use std::ffi::c_void;

/// A pointer that this library only passes on.
type Opaque = *mut c_void;

/// Calls a function of the system's SQLite, given the types of its arguments and result.
macro_rules! system {
    ($name:ident($($value:expr => $type:ty),*) $(-> $result:ty)?) => {{
        static ADDRESS: std::sync::atomic::AtomicPtr<std::ffi::c_void> =
            std::sync::atomic::AtomicPtr::new(std::ptr::null_mut());
        let address = $crate::ffi::system::resolve(&ADDRESS, concat!(stringify!($name), "\0"));
        std::mem::transmute::<$crate::ffi::Opaque, unsafe extern "C-unwind" fn($($type),*) $(-> $result)?>(
            address,
        )($($value),*)
    }};
}

/// Exports functions. A body returns `None` to leave the call to the system's function.
macro_rules! replace {
    ($(fn $name:ident($($argument:ident: $type:ty),*) -> $result:ty $body:block)*) => {$(
        #[unsafe(no_mangle)]
        #[allow(clippy::unused_unit)]
        pub(super) unsafe extern "C-unwind" fn $name($($argument: $type),*) -> $result {
            // SAFETY: see the module's documentation.
            unsafe {
                let remote = || -> Option<$result> { $body };
                remote().unwrap_or_else(|| system!($name($($argument => $type),*) -> $result))
            }
        }
    )*};
}

mod backups;
mod blobs;
pub(crate) mod callbacks;
mod child;
mod columns;
mod connections;
pub(crate) mod definitions;
mod extensions;
mod hooks;
pub(crate) mod local;
mod local_files;
pub(crate) mod process;
mod statements;
pub(crate) mod system;
mod unsupported;
#[cfg(target_env = "gnu")]
mod version;
