//! A library with SQLite's C interface, which a program loads in place of `libsqlite3.so.0`. Opening a
//! pointer file connects to a cluster. Everything else is left to the system's SQLite.
//!
//! The rule is that every call gives the result that SQLite would give on a file, or an error.
//!
//! A call passes through these layers:
//!
//! | Module | Responsibility |
//! |---|---|
//! | `ffi` | The exported functions, and calls of the system's SQLite. The only unsafe code. |
//! | `handles` | The real SQLite handles that stand in for a remote connection and its statements |
//! | `execution` | Takes one statement through the program's authorizer, handlers and functions |
//! | `connection` | Describes and runs statements, through `quorate_sql`'s `Connection` |
//! | `transaction`, `open_queries` | Keep the lock and the snapshot for as long as a file would |
//! | `transport` | Sends one request and blocks until it is answered or interrupted |
//! | `cluster` | The failover clients that the connections of a process share |
#![deny(unsafe_code)]

mod authorization;
mod batch;
mod blob;
mod cluster;
mod connection;
mod cursor;
mod download;
mod error;
mod execution;
mod ffi;
mod footprint;
mod functions;
mod handles;
mod hooks;
mod metadata;
mod nesting;
mod open_queries;
mod prepared;
mod row;
mod schema_edit;
mod settings;
mod shape;
mod snapshot;
mod special;
mod text;
mod transaction;
mod transport;

/// Locks a mutex, ignoring poisoning.
fn lock<T>(mutex: &std::sync::Mutex<T>) -> std::sync::MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(std::sync::PoisonError::into_inner)
}
