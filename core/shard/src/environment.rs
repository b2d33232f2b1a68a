//! Read-only state of a shard's components: the node's inputs, and facts about the log.

use std::sync::Arc;

use super::api::{ShardLimits, ShardPolicy};
use super::compaction::BacklogLimits;
use super::disks::DiskSpace;
use crate::Stamp;
use quorate_capacity::space::SpaceLevel;
use quorate_configuration::QuorumRule;
use quorate_raft::Raft;
use quorate_raft::ids::{Index, NodeId, Term};
use quorate_raft::time::Time;
use quorate_sql::RequestError;

/// The conditions under which a shard runs. Components borrow it and cannot change it.
#[derive(Debug)]
pub(super) struct Environment {
    /// The time of the current input.
    pub now: Time,
    /// Its wall-clock time, which is the commit time of the entries that it proposes. `None` if
    /// this node does not back up.
    pub wall: Option<Stamp>,
    pub backlog: BacklogLimits,
    /// The number of this node's shards that are not idle.
    pub busy_shards: u32,
    pub limits: ShardLimits,
    pub policy: Arc<ShardPolicy>,
    pub disks: DiskSpace,
    /// No further writes are run. See [`super::Shard::seal`].
    pub sealed: bool,
    /// When this replica last gained or lost leadership.
    pub role_since: Time,
}

impl Environment {
    pub(super) fn new(limits: ShardLimits, now: Time) -> Self {
        let (policy, disks) = (Arc::default(), DiskSpace::default());
        let backlog = BacklogLimits::default();
        Self {
            now,
            wall: None,
            backlog,
            busy_shards: 1,
            limits,
            policy,
            disks,
            sealed: false,
            role_since: now,
        }
    }

    /// A new leader does not know its followers' progress yet.
    pub(super) fn is_new_leader(&self, raft: &Raft) -> bool {
        raft.is_leader() && self.now.since(self.role_since) < self.limits.grace_period
    }

    /// The name of the static owner, if this replica is a caretaker because that has no room.
    pub(super) fn static_owner_without_room(&self) -> Option<&str> {
        let owner = self.policy.static_owner.as_ref()?;
        (self.disks.level(owner.node?) == SpaceLevel::Exhausted).then_some(&owner.name)
    }
}

/// The error that sends a request to the owner.
pub(super) fn not_owner(raft: &Raft) -> RequestError {
    RequestError::NotOwner { owner: raft.leader().filter(|leader| *leader != raft.node()) }
}

/// Returns an error if too few voters are reachable for the write quorum. Writes that could not
/// be acknowledged are not run.
pub(super) fn write_quorum_error(
    raft: &Raft,
    policy: &ShardPolicy,
    now: Time,
) -> Option<RequestError> {
    let membership = raft.membership();
    let voter_sets = std::iter::once(&membership.incoming).chain(&membership.outgoing);
    let active = |node: &NodeId| raft.is_active(now, *node);
    let rule = policy.write_quorum;
    for voter_set in voter_sets {
        // A majority is one of the voters. The other rules refer to the masters.
        let counts_masters = rule != QuorumRule::Majority;
        let away = policy.away_masters.iter();
        let absent = away.filter(|node| counts_masters && !membership.is_voter(**node));
        let voters = voter_set.voters.len() + absent.clone().count();
        let voters = voters.max(policy.surviving_masters.len());
        let needed = rule.copies(voters);
        if voter_set.voters.iter().filter(|v| active(v)).count() < needed {
            let inactive = voter_set.voters.iter().filter(|v| !active(v));
            let survivors = policy.surviving_masters.iter().filter(|node| {
                !voter_set.voters.contains(node) && !absent.clone().any(|it| it == *node)
            });
            let missing = inactive.chain(absent.clone()).chain(survivors).copied().collect();
            return Some(RequestError::NoQuorum { missing, needed, voters });
        }
    }
    None
}

/// The term of a *committed* entry, or of the log's snapshot index.
pub(super) fn committed_term(raft: &Raft, index: Index) -> Option<Term> {
    if index <= raft.commit() { raft.term_at(index) } else { None }
}
