//! The version of the protocol between nodes.
//!
//! There is one protocol. The handshake refuses a peer of any other version, so nothing else in a
//! node depends on it. Each incarnation records its version, from which a later release can tell
//! when all servers understand a new packet or entry.
//!
//! A server that meets an unknown log entry stops: skipping the entry would make its state diverge
//! from the others'.

use core::fmt;

use serde::{Deserialize, Serialize};

/// A version of the node-to-node protocol.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Protocol(pub u16);

impl Protocol {
    /// The version of this build.
    pub const CURRENT: Self = Self(19);
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}
