//! Lookups of hosts, users and groups in a statically linked program.

#![allow(unsafe_code)]

/// Restricts lookups to the sources that are built into glibc: the files in `/etc`, and DNS.
///
/// For any other source in `nsswitch.conf`, glibc loads a module of the host, which may have been
/// built for another version of glibc than a static program contains. Call this before any lookup.
pub fn use_builtin_name_services() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    for (database, sources) in
        [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files")]
    {
        use std::ffi::{c_char, c_int};
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const c_char, sources: *const c_char) -> c_int;
        }
        // SAFETY: this is the declaration in <nss.h>, and both strings are terminated.
        unsafe { __nss_configure_lookup(database.as_ptr(), sources.as_ptr()) };
    }
}
