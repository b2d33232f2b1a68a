//! The I/O layer of a node: networking, discovery, the log store, the SQLite engine and
//! configuration files.
//!
//! The cluster logic is in the pure state machines of `quorate-core`. This crate feeds them inputs
//! and executes their outputs.

#![deny(unsafe_code)]

#[cfg(feature = "node")]
mod allocator;
#[cfg(feature = "node")]
mod aws;
#[cfg(feature = "node")]
pub mod backup;
pub mod config;
#[cfg(feature = "node")]
pub mod discovery;
pub mod log_store;
pub mod memory;
pub mod metrics;
mod name_service;
pub mod net;
#[cfg(feature = "node")]
mod open_files;
#[cfg(feature = "node")]
pub mod runtime;
#[cfg(feature = "node")]
pub mod snapshot;
mod spin_wait;
#[cfg(feature = "node")]
mod spool;
#[cfg(feature = "node")]
pub mod sqlite;
#[cfg_attr(not(feature = "node"), expect(dead_code, reason = "only a node takes samples"))]
mod storage_meter;
#[cfg(feature = "node")]
pub mod task;
#[cfg(feature = "node")]
pub mod tenant;
#[cfg(test)]
mod test_util;

#[cfg(feature = "node")]
use quorate_sqlite as _;

/// Locks a mutex, ignoring poisoning.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

#[cfg(feature = "node")]
pub use allocator::Allocator;
pub use name_service::use_builtin_name_services;

/// The number of cores that this process may use.
#[must_use]
pub fn cores() -> usize {
    static CORES: std::sync::OnceLock<usize> = std::sync::OnceLock::new();
    *CORES.get_or_init(|| std::thread::available_parallelism().map_or(1, usize::from))
}

#[doc(hidden)]
pub use quorate_core::IS_DEV_BUILD;

/// The `debug_assert!` of this crate and of the server.
///
/// The `dev` profile does not optimize these two, and the checks that `debug-assertions` adds to the
/// standard library's inline functions would take a fifth of their run time. It therefore turns that
/// option off for them. This macro keeps their own assertions in force in such a build.
#[macro_export]
macro_rules! dev_assert {
    ($($argument:tt)+) => {
        if $crate::IS_DEV_BUILD {
            assert!($($argument)+);
        }
    };
}

/// The message of the innermost source of `error`.
fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
