//! The I/O layer of a node: networking, discovery, the log store, the SQLite engine, configuration
//! files and the Rust client.
//!
//! The cluster logic is in the pure state machines of `quorate-core`. This crate feeds them inputs
//! and executes their outputs.

#![deny(unsafe_code)]

#[cfg(feature = "client")]
pub mod client;
pub mod config;
#[cfg(feature = "node")]
pub mod copies;
#[cfg(feature = "node")]
pub mod discovery;
#[cfg(feature = "node")]
pub mod engine;
mod lull;
pub mod net;
#[cfg(feature = "node")]
pub mod runtime;
pub mod store;

#[cfg(feature = "node")]
use quorate_sqlite as _;
