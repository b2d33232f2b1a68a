//! The identity record that ties a copy's file to its shard.
//!
//! The record is part of the content and travels with the file. If an operator or a tool puts the
//! wrong file in place, this is detected on opening, even if the file's log position would fit.

use bytes::Bytes;

use quorate_engine::MetadataRecord;
use quorate_raft::ids::{ClusterId, LogId};

/// Identifies the shard that a copy belongs to. Unique across all clusters.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CopyIdentity(Bytes);

impl CopyIdentity {
    /// The metadata key. It cannot collide with a session key, which starts with a nonzero log
    /// index.
    pub const KEY: u64 = 0;

    /// Builds the identity from the cluster in which the shard's log was created
    /// ([`quorate_configuration::Configuration::origin`]) and the log's id there.
    #[must_use]
    pub fn new(origin: ClusterId, log: LogId) -> Self {
        Self([&origin.0.to_be_bytes()[..], &log.0.to_be_bytes()].concat().into())
    }

    /// The metadata record that stores this identity.
    #[must_use]
    pub fn to_record(&self) -> MetadataRecord {
        MetadataRecord { key: Self::KEY, value: self.0.clone() }
    }

    /// Finds the identity among a copy's metadata records.
    #[must_use]
    pub fn from_records(metadata: &[MetadataRecord]) -> Option<Self> {
        metadata
            .iter()
            .find(|record| record.key == Self::KEY)
            .map(|record| Self(record.value.clone()))
    }
}

impl core::fmt::Display for CopyIdentity {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self.0.split_first_chunk() {
            Some((cluster, log)) if let Ok(log) = log.try_into() => {
                let cluster = ClusterId(u128::from_be_bytes(*cluster));
                write!(f, "log {} of cluster {cluster}", u64::from_be_bytes(log))
            }
            _ => write!(f, "a shard with an identity in a newer format"),
        }
    }
}
