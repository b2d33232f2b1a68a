//! Identifiers and counters. Each is a newtype, so that a term cannot be confused with an index.

use core::fmt;

use serde::{Deserialize, Serialize};

use crate::version::Release;

macro_rules! id128 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
        pub struct $name(pub u128);

        impl $name {
            /// The first eight hexadecimal digits, for use in messages.
            #[must_use]
            pub fn short(&self) -> String {
                format!("{:08x}", self.0 >> 96)
            }

            /// Parses the 32 hexadecimal digits that `Display` produces.
            #[must_use]
            pub fn parse(text: &str) -> Option<Self> {
                if text.len() != 32 {
                    return None;
                }
                u128::from_str_radix(text, 16).ok().map(Self)
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{:032x}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.short())
            }
        }
    };
}

id128! {
    /// Identifies a node: 128 random bits, generated with its data directory and never reused.
    NodeId
}
id128! {
    /// Identifies a cluster: 128 random bits, generated at bootstrap.
    ClusterId
}
id128! {
    /// Identifies a database: 128 random bits, generated when its creation is proposed. A database
    /// that is dropped and recreated under the same name gets a new ID.
    DatabaseId
}

macro_rules! counter {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(
            Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize,
        )]
        pub struct $name(pub u64);

        impl $name {
            /// The value that precedes the first valid one.
            pub const ZERO: Self = Self(0);

            /// The next value. Saturates, although a 64-bit counter cannot run out in practice.
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.saturating_add(1))
            }

            /// The previous value, saturating at zero.
            #[must_use]
            pub const fn previous(self) -> Self {
                Self(self.0.saturating_sub(1))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }
    };
}

counter! {
    /// A Raft term, which has at most one leader (Raft paper, section 5.1).
    Term
}
counter! {
    /// The position of an entry in a log; the first entry has index 1.
    Index
}
counter! {
    /// The version of the cluster configuration. Incremented by every change.
    ConfigVersion
}

counter! {
    /// Numbers the directories that hold a shard's copy on one node, starting at 1. Each snapshot
    /// that replaces the copy gets the next generation. Never reused for the same shard on the same
    /// disk.
    Generation
}

/// Identifies a Raft log: the configuration log or the log of a shard.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default, Serialize, Deserialize,
)]
pub struct LogId(pub u64);

impl LogId {
    /// The log that replicates the cluster configuration.
    pub const CONFIGURATION: Self = Self(0);

    /// The next ID in allocation order. IDs are never reused within a cluster.
    #[must_use]
    pub const fn next(self) -> Self {
        Self(self.0.saturating_add(1))
    }

    /// The previous ID in allocation order, saturating at the configuration log.
    #[must_use]
    pub const fn previous(self) -> Self {
        Self(self.0.saturating_sub(1))
    }
}

/// One run of a node's process. It is persisted before the node contacts any peer. If a peer
/// remembers an incarnation that the data directory does not, the directory was restored from a
/// backup or cloned.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Incarnation {
    /// Counts the incarnations of this data directory, from 1.
    pub number: u64,
    /// A random value that distinguishes clones of a directory, whose counters would otherwise
    /// match.
    pub nonce: u64,
    /// The release that runs.
    pub release: Release,
    /// The directory's write count when the incarnation began; see [`WriteMark`](crate::history::WriteMark).
    pub writes_before: u64,
}

impl Incarnation {
    /// An incarnation of the current release, on a directory without writes.
    #[must_use]
    pub const fn new(number: u64, nonce: u64) -> Self {
        Self { number, nonce, release: Release::CURRENT, writes_before: 0 }
    }
}

/// Identifies a connection to a peer. Assigned by the I/O layer and never reused within a process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct LinkId(pub u64);

/// Identifies a batch of storage operations in a write to the log store.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct PersistId(pub u64);

/// Identifies an operator or client command. Assigned by the I/O layer; each gets exactly one
/// reply.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct CommandId(pub u64);

/// A random number that all servers of a cluster know, and no client does.
#[derive(Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterSecret(pub u128);

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterSecret(..)")
    }
}

/// One run of a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ServerProcess {
    /// The ID of the server that the process runs as.
    pub node: NodeId,
    /// The number of its [`Incarnation`].
    pub incarnation: u64,
}
