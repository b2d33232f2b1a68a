//! Decides whether default reads wait for the next owner, or use the copy as it is.
//!
//! Followers learn of a commit after the client does, so when an owner fails, their copies usually
//! lack its last writes. An election takes several syncs, which on a busy disk can be seconds.

use std::time::Duration;

use crate::ids::{Index, NodeId};
use crate::raft::{Quorum, Raft};
use crate::time::Time;

/// A reachable quorum may still be unable to elect an owner, for example if its logs are damaged.
const ELECTION_WAIT_MAX: Duration = Duration::from_secs(10);
/// The part of its timeout that a read keeps for running without an owner.
const READ_RESERVE: Duration = Duration::from_secs(2);

/// Tracks the period in which a copy has no working owner.
#[derive(Debug, Default)]
pub(super) struct ElectionWait {
    /// When it began. `None` while there is an owner.
    since: Option<Time>,
    is_quorum_unreachable: bool,
}

impl ElectionWait {
    /// Follows the log. This replica counts as an owner from its first commit until it hands over.
    pub(super) fn observe(&mut self, now: Time, raft: &Raft) {
        let has_owner = match raft.is_leader() {
            true => raft.is_established_leader() && !raft.is_transferring(),
            false => raft.leader().is_some(),
        };
        if has_owner {
            *self = Self::default();
        } else {
            self.since.get_or_insert(now);
        }
    }

    /// Records whether this node and the peers that answer it form a quorum.
    pub(super) fn observe_peers(&mut self, raft: &Raft, is_answering: impl Fn(NodeId) -> bool) {
        if self.since.is_some() && raft.last_index() > Index::ZERO {
            let is_reachable = |node| node == raft.node() || is_answering(node);
            self.is_quorum_unreachable = !Quorum::of(raft.membership()).is_met(is_reachable);
        }
    }

    /// Whether the copy has lacked a working owner for less than `wait`.
    pub(super) fn is_shorter_than(&self, now: Time, wait: Duration) -> bool {
        self.since.is_some_and(|since| now.since(since) < wait)
    }

    /// Whether an owner may still be elected in time for a read with this `deadline`.
    pub(super) fn expects_owner(&self, now: Time, deadline: Time) -> bool {
        self.since.is_some_and(|since| now.since(since) < ELECTION_WAIT_MAX)
            && !self.is_quorum_unreachable
            && now + READ_RESERVE < deadline
    }
}
