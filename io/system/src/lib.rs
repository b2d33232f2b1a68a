//! Measures and limits the process's memory, cores, open files and disk, without knowing nodes or
//! databases.
#![deny(unsafe_code)]

pub mod allocator;
pub mod memory;
pub mod metrics;
mod name_service;
pub mod open_files;
pub mod spin_wait;
pub mod storage_meter;
#[cfg(feature = "testing")]
pub mod test_rng;

pub use allocator::Allocator;
pub use name_service::use_builtin_name_services;

/// Locks a mutex, ignoring poisoning.
pub fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}

/// The number of cores that this process may use.
#[must_use]
pub fn cores() -> usize {
    static CORES: std::sync::OnceLock<usize> = std::sync::OnceLock::new();
    *CORES.get_or_init(|| std::thread::available_parallelism().map_or(1, usize::from))
}

/// Whether this crate was built with the `dev` profile, as by `cargo run` and `cargo test`.
pub const IS_DEV_BUILD: bool = cfg!(debug_assertions);

/// The `debug_assert!` of the crates in `io` and `server`.
///
/// The `dev` profile does not optimize those crates, and the checks that `debug-assertions` adds to the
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
pub fn root_cause(error: &dyn std::error::Error) -> String {
    error.source().map_or_else(|| error.to_string(), root_cause)
}
