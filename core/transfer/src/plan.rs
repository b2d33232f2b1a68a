//! Chooses the donor of a full sync.

use quorate_raft::ids::{Index, NodeId};
use quorate_raft::time::Time;

/// Another copy of the shard, considered as a donor.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct DonorCandidate {
    /// The node that holds the copy.
    pub node: NodeId,
    /// The applied index that the node last reported, if any.
    pub applied: Option<Index>,
    /// Whether the node is reachable and its copy is believed to be healthy.
    pub usable: bool,
    /// Whether the cluster configuration marks the copy `ONLINE`.
    pub online: bool,
    /// Whether an operator has set the copy `OFFLINE`.
    pub offline: bool,
    /// Whether the node owns the shard, and is therefore already busy.
    pub is_owner: bool,
    /// Whether the node failed recently as a donor and is still in backoff.
    pub in_backoff: bool,
    /// The end of the node's latest backoff; `None` if it has not failed during this sync.
    pub backoff_until: Option<Time>,
    /// The number of transfers in progress from that node to this one.
    pub active_transfers: usize,
}

/// The best donor that is available now. `donors` must not include this node.
///
/// Among the usable donors that are not in backoff, the preference is, in order:
///
/// 1. never failed, or failed longest ago, so that every donor is tried even if many refuse;
/// 2. not `OFFLINE`;
/// 3. `ONLINE`;
/// 4. not the owner;
/// 5. fewest transfers in progress;
/// 6. highest applied index.
#[must_use]
pub fn choose_donor(donors: &[DonorCandidate]) -> Option<NodeId> {
    // A donor that last reported too low an index may have caught up. If not, it refuses the
    // request.
    let rank = |d: &DonorCandidate| {
        let order = (d.backoff_until, d.offline, !d.online, d.is_owner, d.active_transfers);
        (order, std::cmp::Reverse(d.applied), d.node)
    };
    donors.iter().filter(|d| d.usable && !d.in_backoff).min_by_key(|d| rank(d)).map(|d| d.node)
}

#[cfg(test)]
mod tests;
