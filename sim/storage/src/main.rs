//! The simulator with real storage: the `Node`, plans and checks of `quorate-sim`, on the SQLite
//! engine, the transfer files and the log store that a server uses.
//!
//! Each data directory is a directory in a temporary file system. The binary replaces functions of
//! the C library, so it sees every write and sync, injects faults into them, and supplies the time
//! and random bytes. SQLite has one random generator per process, so a process runs one seed.

#![deny(unsafe_code)]

use std::process::ExitCode;

#[cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]
mod linux;

#[cfg(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64"))]
fn main() -> ExitCode {
    linux::main()
}

#[cfg(not(all(target_os = "linux", target_env = "gnu", target_pointer_width = "64")))]
fn main() -> ExitCode {
    eprintln!("quorate-sim-storage requires 64-bit Linux with glibc; use quorate-sim instead");
    ExitCode::from(2)
}
