//! The C interface of [`LocalReader`](quorate_sqlite::LocalReader).
//!
//! `libquorate_sqlite3.so` exports SQLite's names, so it cannot contain the engine, which is another
//! SQLite. It loads this library instead. The interface is private to the two, and values cross it in
//! the encoding of `quorate_codec`.

#![deny(unsafe_code)]

pub mod ffi;
