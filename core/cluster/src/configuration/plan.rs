//! Plans Raft membership changes, one step at a time, so that a log's membership follows the
//! configuration. The configuration log and shard logs share these rules and differ only in their
//! desired members.

use std::collections::{BTreeMap, BTreeSet};

use super::cluster::Configuration;
use super::database::CopyStatus;
use super::ownership::ShardRef;
use super::server::{Role, ServerStatus};
use crate::ids::NodeId;
use crate::raft::{Membership, MembershipChange, Quorum, VoterSet};

/// The leader's view of the other members during planning.
pub struct PeerHealth<'a> {
    /// Whether the leader has heard from a node recently. True for the leader itself.
    pub reachable: &'a dyn Fn(NodeId) -> bool,
    /// Whether a member holds all committed entries. True for the leader itself.
    pub caught_up: &'a dyn Fn(NodeId) -> bool,
    /// Whether the voters that have lost their placement are still needed: their copies may decide a
    /// dispute, or the leader is one of them and is about to hand the shard over.
    pub keeps_former_voters: bool,
}

impl PeerHealth<'_> {
    /// Whether the log can rely on this node. Being reachable is not enough: a node that is far
    /// behind or has a hung disk acknowledges nothing.
    fn is_healthy(&self, id: NodeId) -> bool {
        (self.reachable)(id) && (self.caught_up)(id)
    }

    /// Whether the healthy nodes form a quorum of the voter set.
    fn has_healthy_quorum(&self, voter_set: &VoterSet) -> bool {
        Quorum::of_voter_set(voter_set).is_met(|id| self.is_healthy(id))
    }
}

/// The members that a log should have.
struct DesiredMembership<'a> {
    config: &'a Configuration,
    /// The masters, and whether each may be promoted to voter.
    masters: BTreeMap<NodeId, bool>,
    /// The nodes that should receive the log, as learners unless they vote.
    admitted: BTreeSet<NodeId>,
    /// Voters that lost their placement, or are outside the new zone, but keep voting until their
    /// replacements have caught up.
    lingering: BTreeSet<NodeId>,
    /// The masters that lingering voters wait for: those that will catch up without an operator.
    awaited: BTreeSet<NodeId>,
}

/// The next membership change for the configuration log, or `None` if none is needed or possible.
///
/// Masters become voters once they have caught up; all other servers are learners. The tie-breaker
/// stays with a reachable voter, unless that voter lags and the others are no quorum without it.
/// Otherwise it moves to the longest-serving reachable voter, preferring one that has caught up.
/// A voter that ranks higher in [`Configuration::tie_breakers`] takes it once it has caught up.
///
/// Voters never change to a set without a reachable, caught-up quorum, because the log would stall
/// in joint consensus; learners are still added. Nothing is planned from a configuration version
/// older than the one that the membership reflects.
#[must_use]
pub fn plan(
    config: &Configuration,
    membership: &Membership,
    health: &PeerHealth<'_>,
) -> Option<MembershipChange> {
    let masters = config.masters().map(|(id, _)| (id, true)).collect();
    let admitted = config.servers.keys().copied().collect();
    let (lingering, awaited) = (BTreeSet::new(), BTreeSet::new());
    let desired = DesiredMembership { config, masters, admitted, lingering, awaited };
    desired.next_change(membership, health)
}

/// The next membership change for a shard's log, by the same rules as [`plan`].
///
/// A master's copy becomes a voter when it is caught up and `ONLINE`. It **stays a voter whatever
/// its status** until its server is removed, demoted or unplaced, so quorums do not shrink when a
/// server is down. All other copies are learners.
///
/// When a shard moves, unplaced voters keep voting until the newly placed online masters have
/// caught up, so a move never reduces durability. They do not wait for an `OFFLINE` copy, which
/// needs an operator. See also [`PeerHealth::keeps_former_voters`].
///
/// With `autoDeploy` off, a copy becomes a member only when it is requested (`SYNCHRONIZING`),
/// because receiving the log would deploy it. An `OFFLINE` copy does not become a member either.
/// Existing members stay in both cases.
///
/// Nothing is planned until the configuration records that the log has had a leader
/// ([`ConfigCommand::LogInitialized`](super::ConfigCommand)), so no voter that may still have to
/// initialize the log is removed from it.
#[must_use]
pub fn plan_shard(
    shard: ShardRef<'_>,
    membership: &Membership,
    health: &PeerHealth<'_>,
) -> Option<MembershipChange> {
    if shard.shard.bootstrap.as_ref().is_some_and(|bootstrap| !bootstrap.led) {
        return None;
    }
    let status = |id: NodeId| shard.shard.copies.get(&id).copied();
    let complete = |id: NodeId| status(id).is_some_and(CopyStatus::is_complete);
    let admitted = |id: &NodeId| {
        membership.contains(*id)
            || match status(*id) {
                Some(CopyStatus::NotAvailable) => shard.database.settings.auto_deploy,
                Some(CopyStatus::Offline) | None => false,
                Some(CopyStatus::Synchronizing | CopyStatus::Online | CopyStatus::Backup) => true,
            }
    };
    let masters: BTreeMap<NodeId, bool> =
        shard.masters().map(|(id, _)| (id, complete(id))).collect();
    let admitted: BTreeSet<NodeId> = shard.servers().map(|(id, _)| id).filter(admitted).collect();
    let is_master = |id: &NodeId| {
        let server = shard.config.servers.get(id);
        server.is_some_and(|server| shard.database.configured_role(server) == Role::Master)
    };
    let former = membership.incoming.voters.iter().filter(|id| !masters.contains_key(id));
    let lingering = former.copied().filter(is_master).collect();
    let is_expected =
        |id: &&NodeId| admitted.contains(id) && status(**id) != Some(CopyStatus::Offline);
    let awaited = masters.keys().filter(is_expected).copied().collect();
    let config = shard.config;
    DesiredMembership { config, masters, admitted, lingering, awaited }
        .next_change(membership, health)
}

impl DesiredMembership<'_> {
    fn next_change(
        &self,
        membership: &Membership,
        health: &PeerHealth<'_>,
    ) -> Option<MembershipChange> {
        if membership.is_joint() || self.config.version < membership.version {
            // Raft leaves joint consensus by itself and allows no other change until then. A leader
            // with an older configuration must not undo a newer membership.
            return None;
        }
        let voters = self.voters(membership, health);
        let tie_breaker = self.tie_breaker(membership, &voters, health);
        let mut voter_set = VoterSet { voters, tie_breaker };
        if voter_set != membership.incoming && !health.has_healthy_quorum(&voter_set) {
            // The voters cannot change yet, but add learners so that future voters can catch up.
            voter_set = membership.incoming.clone();
        }
        let learners = self.admitted.difference(&voter_set.voters).copied().collect();
        if voter_set == membership.incoming && learners == membership.learners {
            return None;
        }
        Some(MembershipChange { voter_set, learners, version: self.config.version })
    }

    fn voters(&self, membership: &Membership, health: &PeerHealth<'_>) -> BTreeSet<NodeId> {
        let current_voters = &membership.incoming.voters;
        let mut voters = BTreeSet::new();
        for (id, may_vote) in &self.masters {
            let follows = membership.learners.contains(id) && health.is_healthy(*id);
            let replaces = self.config.servers.get(id).and_then(|server| server.replaces);
            if current_voters.contains(id) || (follows && *may_vote) {
                voters.insert(*id);
            } else if let Some(old) = replaces.filter(|old| current_voters.contains(old)) {
                // A replaced server keeps its vote until its successor can take it, in one joint
                // change.
                voters.insert(old);
            }
        }
        let servers = &self.config.servers;
        let is_catching_up = |id: &NodeId| {
            !(voters.contains(id) && health.is_healthy(*id))
                && servers.get(id).is_some_and(|s| s.status == ServerStatus::Online)
        };
        if health.keeps_former_voters || self.awaited.iter().any(is_catching_up) {
            voters.extend(&self.lingering);
        }
        voters
    }

    fn tie_breaker(
        &self,
        membership: &Membership,
        voters: &BTreeSet<NodeId>,
        health: &PeerHealth<'_>,
    ) -> Option<NodeId> {
        let current = membership.incoming.tie_breaker.filter(|id| voters.contains(id));
        let voter_set = VoterSet { voters: voters.clone(), tie_breaker: current };
        let kept =
            current.filter(|id| (health.reachable)(*id) && health.has_healthy_quorum(&voter_set));
        let chosen = self.config.tie_breakers.iter().filter_map(|name| self.config.by_name(name));
        let is_ready =
            |id: &NodeId| Some(*id) == kept || voters.contains(id) && health.is_healthy(*id);
        if let Some(id) = chosen.map(|(id, _)| id).find(is_ready).or(kept) {
            return Some(id);
        }
        let servers = &self.config.servers;
        let eligible = voters.iter().filter(|id| (health.reachable)(**id));
        let eligible = eligible
            .filter_map(|id| servers.get(id).map(|s| (!health.is_healthy(*id), s.joined, *id)));
        eligible.min().map(|(.., id)| id).or(current).or_else(|| voters.first().copied())
    }
}
