//! Compiles and links SQLite with Quorate's options and patches (`build.rs`, `patches/`), without
//! knowing its callers.
//!
//! `libsqlite3-sys` accepts options only through an environment variable, which a package cannot
//! set for `cargo install --git`. This crate therefore compiles the same source file itself. Its
//! archive is linked whole and precedes that of `libsqlite3-sys`, so the linker takes no symbol
//! from the latter. The wrong build cannot be linked unnoticed: it lacks the preupdate hook.

mod math;

// Orders this crate before `libsqlite3-sys` on the linker's command line.
use libsqlite3_sys as _;
