//! Decides whether a copy needs a delta sync or a full sync, and chooses the donor.

use crate::ids::{Index, NodeId};
use crate::time::Time;

/// How far the local copy is behind.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SyncNeed {
    /// The last applied index.
    pub applied: Index,
    /// The known commit index.
    pub commit: Index,
    /// If the copy cannot catch up from the log, the lowest acceptable snapshot index.
    pub full: Option<Index>,
}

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

/// How a copy catches up with the commit index.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncPlan {
    /// The copy has applied all committed entries.
    UpToDate,
    /// The copy catches up from the log.
    Delta {
        /// The last applied index.
        from: Index,
    },
    /// The copy needs a snapshot, and a donor is available.
    Full {
        /// The chosen donor.
        donor: NodeId,
        /// The lowest acceptable snapshot index.
        at_least: Index,
    },
    /// The copy needs a snapshot, but no donor is available now.
    NoDonor {
        /// The lowest acceptable snapshot index.
        at_least: Index,
    },
}

/// Plans the sync of a copy. `donors` must not include this node.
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
pub fn plan_sync(need: SyncNeed, donors: &[DonorCandidate]) -> SyncPlan {
    let Some(at_least) = need.full else {
        return match need.applied >= need.commit {
            true => SyncPlan::UpToDate,
            false => SyncPlan::Delta { from: need.applied },
        };
    };
    // A donor that last reported too low an index may have caught up. If not, it refuses the
    // request.
    let rank = |d: &DonorCandidate| {
        let order =
            (d.in_backoff, d.backoff_until, d.offline, !d.online, d.is_owner, d.active_transfers);
        (order, std::cmp::Reverse(d.applied), d.node)
    };
    match donors.iter().filter(|donor| donor.usable).min_by_key(|donor| rank(donor)) {
        Some(donor) if !donor.in_backoff => SyncPlan::Full { donor: donor.node, at_least },
        _ => SyncPlan::NoDonor { at_least },
    }
}

#[cfg(test)]
mod tests;
