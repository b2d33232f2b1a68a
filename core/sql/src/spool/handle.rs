//! Handles to results that do not fit in a response. See [`crate::spool`].

use quorate_raft::ids::NodeId;
use serde::{Deserialize, Serialize};

/// Identifies a spool, the file with the spooled rows of one request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SpoolId {
    /// The server that holds it.
    pub holder: NodeId,
    /// A random secret that only the requester learns. It is valid only for that user and shard.
    pub key: u128,
}

/// The handle to all rows of one statement in a spool.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SpooledRows {
    /// The spool that holds the rows.
    pub id: SpoolId,
    /// The offset of the first cell.
    pub start: u64,
    /// The offset after the last cell.
    pub end: u64,
    /// The number of values in each row.
    pub width: usize,
    /// A hash of the cells, by which two executions can be compared without reading them.
    pub digest: [u8; 32],
}

/// A request to the holder of a spool. Each is safe to repeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SpoolRequest {
    /// The spool that the request refers to.
    pub id: SpoolId,
    /// The operation that the holder is to perform on the spool.
    pub operation: SpoolOperation,
}

/// An operation on a spool.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SpoolOperation {
    /// Returns the first page of a byte range, and resets the idle time.
    Read {
        /// The offset of the first byte.
        start: u64,
        /// The offset after the last byte.
        end: u64,
    },
    /// Resets the idle time.
    Renew,
    /// Deletes the spool. Succeeds even if it no longer exists.
    Release,
}
