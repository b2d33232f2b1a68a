//! The measurements that servers exchange. All delays are in milliseconds.
//!
//! These types are part of the wire format, so a new field needs a cluster version: see the
//! constraints in the [parent module](super). A report carries measurements rather than
//! conclusions, because only a comparison of all servers shows which one is at fault.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::ids::NodeId;

/// A server's measurements of its last keepalive interval.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct HealthReport {
    /// How long the sender has waited for its own processor and storage.
    pub(crate) own: OwnDelays,
    /// The sender's measurements of the other servers, in order of node id; at most
    /// [`HEARD_MAX`](crate::wire::HEARD_MAX). A server about which it has nothing to say is left
    /// out.
    pub(crate) peers: Vec<PeerDelays>,
}

/// How long a server has waited for its own machine, beyond what its own work explains.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct OwnDelays {
    /// The total lateness of its timers.
    pub process_ms: u32,
    /// The time that a read or a small write has taken, or has been waiting.
    pub storage_ms: u32,
    /// The longest of either in the last three intervals, whatever explains it. Other servers are
    /// compared with this, so it must cover every kind of delay above.
    pub worst_ms: u32,
    /// Whether its processor or its links have so much work that its answers may be late.
    pub is_busy: bool,
}

/// A server's measurements of one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct PeerDelays {
    /// The server that was measured.
    pub node: NodeId,
    /// By how much the round trip exceeds its usual time. `None` without a link, or if the peer is
    /// silent.
    pub round_trip: Option<Delay>,
    /// The peer's own delays if they are high, for the servers that cannot reach it.
    pub own: Option<OwnDelays>,
    /// The peer's own measurement of this link if it is high, likewise. The sender's may be too
    /// low: if it has restarted since the link became slow, it takes that for the usual time.
    pub return_trip: Option<Delay>,
    /// Whether the peer's silence made this server take a shard over in the last interval.
    pub was_replaced: bool,
}

/// The delay of a link, beyond its shortest round trip.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) struct Delay {
    /// In the last interval, beyond what work explains.
    pub ms: u32,
    /// The longest in the last three intervals, whatever explains it.
    pub worst_ms: u32,
}

impl HealthReport {
    pub(super) fn peer(&self, node: NodeId) -> Option<&PeerDelays> {
        self.peers.get(self.peers.binary_search_by_key(&node, |peer| peer.node).ok()?)
    }
}

impl Delay {
    pub(super) fn max(self, other: Self) -> Self {
        Self { ms: self.ms.max(other.ms), worst_ms: self.worst_ms.max(other.worst_ms) }
    }
}

/// The samples of the last three intervals. Servers do not sample in step, so a delay that all of
/// them share has to be remembered until each has reported it.
#[derive(Default, Debug)]
pub(super) struct RecentMax([u32; 3]);

impl RecentMax {
    /// Adds a sample, and returns the highest one.
    pub(super) fn add(&mut self, sample: Duration) -> u32 {
        self.0 = [self.0[1], self.0[2], millis(sample)];
        self.0.into_iter().max().unwrap_or(0)
    }
}

pub(super) fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}
