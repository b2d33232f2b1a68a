//! Requests for read snapshots, which back read-only transactions.
//!
//! A snapshot is one committed state of a shard that one server, its holder, keeps readable. Any
//! read can open one on the copy that serves it, and any node routes later reads to the holder.
//!
//! A snapshot request is an ordinary read with a final marker statement, so it shares the routing,
//! retries and permissions of reads. The marker is deliberately invalid SQL: a server of an earlier
//! release fails that one request, whereas an unknown message would close a client's connection.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::ids::NodeId;
use crate::sql::{Rows, Statement, Value};

const MARKER: &str = "QUORATE_SNAPSHOT";

/// Identifies a snapshot on its holder. Random, so that it is not reused after a restart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SnapshotKey(pub u64);

/// Identifies a snapshot in the cluster.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SnapshotId {
    /// The server that holds it.
    pub holder: NodeId,
    /// Its key on that server.
    pub key: SnapshotKey,
}

impl SnapshotId {
    /// Removes the id from the results of a [`SnapshotRequest::Open`].
    pub fn take_from(results: &mut Vec<Rows>) -> Option<Self> {
        decode(results.pop()?.rows.first()?)
    }

    pub(crate) fn append_to(self, results: &mut Vec<Rows>) {
        results.push(Rows { rows: vec![encode(&self)], ..Rows::default() });
    }
}

/// The snapshot operation that accompanies a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SnapshotRequest {
    /// If the read succeeds, keep the state that it saw and append a [`SnapshotId`] to its results.
    Open,
    /// Read from this snapshot, or fail with `TransactionLost` if it no longer exists.
    Read(SnapshotId),
    /// Release this snapshot. No statements are run.
    Close(SnapshotId),
}

impl SnapshotRequest {
    /// The statement to append to the read.
    #[must_use]
    pub fn marker(self) -> Statement {
        Statement::with(MARKER, encode(&self))
    }

    /// The request that `statements` end with, if any.
    #[must_use]
    pub fn of(statements: &[Statement]) -> Option<Self> {
        decode(&statements.last().filter(|last| last.sql == MARKER)?.args)
    }

    /// The only server that can serve the request; `None` if any copy can.
    pub(crate) fn holder(self) -> Option<NodeId> {
        match self {
            Self::Open => None,
            Self::Read(id) | Self::Close(id) => Some(id.holder),
        }
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Vec<Value> {
    let bytes = postcard::to_allocvec(value);
    vec![Value::Blob(bytes.unwrap_or_else(|error| unreachable!("ids always encode: {error}")))]
}

pub(crate) fn decode<T: DeserializeOwned>(values: &[Value]) -> Option<T> {
    let [Value::Blob(bytes)] = values else { return None };
    postcard::from_bytes(bytes).ok()
}
