//! Stretches the timeouts for each peer to fit its round trip.
//!
//! A fixed timeout takes a slow link or an overloaded server for a failure. The elections that follow add
//! to the load, and cannot finish in time either.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::ids::NodeId;
use crate::quorum::Quorum;

/// The factor by which the timeouts for each connected peer are stretched. Cheap to clone.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Paces(Option<Arc<BTreeMap<NodeId, u32>>>);

impl Paces {
    /// The largest factor by which a timeout is stretched, however slow the peer is.
    const MAX: u32 = 8;

    /// The factors by which `timeout` must grow to span two round trips, as an election does.
    #[must_use]
    pub fn new(timeout: Duration, round_trips: impl Iterator<Item = (NodeId, Duration)>) -> Self {
        let pace = |trip| (1..Self::MAX).find(|n| timeout * *n >= trip * 2).unwrap_or(Self::MAX);
        let all = BTreeMap::from_iter(round_trips.map(|(peer, trip)| (peer, pace(trip))));
        Self(all.values().any(|pace| *pace > 1).then(|| Arc::new(all)))
    }

    /// The longest silence for which a leader counts on a member, whatever its factor. A leader
    /// that has been replaced holds up requests until it notices, so that must take at most three
    /// timeouts.
    #[must_use]
    pub fn silence_max(election_max: Duration, heartbeat: Duration) -> Duration {
        // Two heartbeat intervals of those three timeouts are left as a margin for noticing it.
        (election_max * 3).saturating_sub(heartbeat * 2)
    }

    /// The factor for `peer`, from 1 to 8.
    #[must_use]
    pub fn of(&self, peer: NodeId) -> u32 {
        self.0.as_ref().and_then(|all| all.get(&peer).copied()).unwrap_or(1)
    }

    /// The factor for the slowest peer.
    #[must_use]
    pub fn slowest(&self) -> u32 {
        self.0.iter().flat_map(|all| all.values().copied()).max().unwrap_or(1)
    }

    /// The factor for the fastest quorum that `me` can reach, so that a slow minority delays no election.
    pub(crate) fn of_quorum(&self, me: NodeId, quorum: Quorum<'_>) -> u32 {
        let Some(all) = &self.0 else { return 1 };
        let answers = |node, pace| node == me || all.get(&node).is_some_and(|it| *it <= pace);
        (1..=Self::MAX).find(|pace| quorum.is_met(|node| answers(node, *pace))).unwrap_or(1)
    }
}
