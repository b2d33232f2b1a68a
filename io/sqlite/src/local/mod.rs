//! Reads of a copy by another process, which takes no lock and so cannot hold up the node.
//!
//! The node [offers](offer) read-only descriptors of the copy's files on a Unix socket, with a
//! `board` in shared memory that has its permit and the committed frames of the WAL. A
//! [`LocalReader`] presents these to SQLite as one plain database.

pub(super) mod board;
pub mod offer;
mod reader;
pub mod system;
pub(super) mod view;
pub mod watermark;

pub use reader::LocalReader;

/// The node's socket, in the directory of a granted database.
pub const SOCKET: &str = "socket";
