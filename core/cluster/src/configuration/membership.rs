//! Plans Raft membership changes, one step at a time, so that a log's membership follows the
//! configuration. The configuration log and shard logs share these rules and differ only in their
//! desired members.
//!
//! The leader of a log calls [`plan`] or [`plan_shard`], and passes the result through
//! [`announce_first`]. Raft makes any change safe. These rules keep the log *available*, because a
//! membership takes effect when it is appended, and one without a working quorum can be neither
//! committed nor taken back. The functions keep no state, so a new leader continues from the log.

use std::collections::{BTreeMap, BTreeSet};

use super::{Configuration, CopyStatus, Resilience, Role, ShardRef};
use crate::ids::NodeId;
use crate::raft::{Membership, MembershipChange, Quorum, VoterSet};

/// The leader's view of the other members during planning.
pub(crate) struct PeerHealth<'a> {
    /// Whether the leader has heard from a node recently. True for the leader itself.
    pub reachable: &'a dyn Fn(NodeId) -> bool,
    /// Whether a member holds all committed entries. True for the leader itself.
    pub caught_up: &'a dyn Fn(NodeId) -> bool,
    /// Whether the voters that have lost their placement are still needed, because their copies may
    /// decide a dispute.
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
    /// The masters, and whether the copy of each is complete.
    masters: BTreeMap<NodeId, bool>,
    /// The nodes that should receive the log, as learners unless they vote.
    admitted: BTreeSet<NodeId>,
    /// The number of voters that the settings ask for.
    wanted_voters: usize,
    /// Voters that are no longer masters, but keep their vote until another takes it over. Any
    /// other former master has been removed or demoted, and loses its vote at once.
    outgoing: BTreeSet<NodeId>,
    zone_of: &'a dyn Fn(NodeId) -> Option<&'a str>,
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
pub(crate) fn plan(
    config: &Configuration,
    membership: &Membership,
    health: &PeerHealth<'_>,
) -> Option<MembershipChange> {
    let voters = membership.incoming.voters.iter().copied();
    let desired = DesiredMembership {
        config,
        masters: config.masters().map(|(id, _)| (id, true)).collect(),
        admitted: config.servers.keys().copied().collect(),
        wanted_voters: config.masters().count(),
        outgoing: voters.filter(|id| is_replaced(config, *id)).collect(),
        zone_of: &|id| config.servers.get(&id)?.zone.as_deref(),
    };
    desired.next_step(membership, health)
}

/// The next membership change for a shard's log, by the same rules as [`plan`].
///
/// A master's copy becomes a voter when it is caught up and `ONLINE`. It **stays a voter whatever
/// its status** until its server is removed, demoted or unplaced, so quorums do not shrink when a
/// server is down. All other copies are learners.
///
/// When a shard moves, a former voter keeps its vote until a new master takes it over in the same
/// change, however long that takes: see [`Resilience`] and [`PeerHealth::keeps_former_voters`].
///
/// With `autoDeploy` off, a copy becomes a member only when it is requested (`SYNCHRONIZING`),
/// because receiving the log would deploy it. An `OFFLINE` copy does not become a member either.
/// Existing members stay in both cases.
///
/// Nothing is planned until the configuration records that the log has had a leader
/// ([`ConfigCommand::LogInitialized`](super::ConfigCommand)), so no voter that may still have to
/// initialize the log is removed from it.
pub(crate) fn plan_shard(
    shard: ShardRef<'_>,
    membership: &Membership,
    health: &PeerHealth<'_>,
) -> Option<MembershipChange> {
    if shard.shard.bootstrap.as_ref().is_some_and(|bootstrap| !bootstrap.led) {
        return None;
    }
    let admitted = |id: &NodeId| {
        membership.contains(*id)
            || match shard.shard.copies.get(id) {
                Some(CopyStatus::NotAvailable) => shard.database.settings.auto_deploy,
                Some(CopyStatus::Offline) | None => false,
                Some(CopyStatus::Synchronizing | CopyStatus::Online | CopyStatus::Backup) => true,
            }
    };
    let masters: BTreeMap<NodeId, bool> =
        shard.masters().map(|(id, _)| (id, shard.is_complete_on(id))).collect();
    let admitted: BTreeSet<NodeId> = shard.servers().map(|(id, _)| id).filter(admitted).collect();
    let is_master = |id: &NodeId| {
        let server = shard.config.servers.get(id);
        server.is_some_and(|server| shard.database.configured_role(server) == Role::Master)
    };
    let former = membership.incoming.voters.iter().filter(|id| !masters.contains_key(id));
    let (config, wanted_voters) = (shard.config, shard.wanted_voters());
    let outgoing = former.copied().filter(|id| is_master(id) || is_replaced(config, *id)).collect();
    let zone_of = &|id| shard.zone_of(id);
    DesiredMembership { config, masters, admitted, wanted_voters, outgoing, zone_of }
        .next_step(membership, health)
}

/// Whether `node` is gone, and a master with an empty disk has taken over its name. The vote then
/// passes to that master in one change, so that the quorum does not shrink in between. Test:
/// `a_wiped_server_takes_its_predecessors_vote_in_one_change`.
fn is_replaced(config: &Configuration, node: NodeId) -> bool {
    !config.servers.contains_key(&node)
        && config.masters().any(|(_, server)| server.replaces.contains(&node))
}

/// The entry to append for the `planned` change: its announcement, and once the voters on which it
/// relies have acknowledged that, the change itself. `has_stored` says whether a member holds the
/// entry of `membership`.
///
/// A server looks healthy for an election timeout after it has failed, and a membership takes
/// effect as soon as it is appended. A leader that made such a server the tie-breaker of two
/// voters, or the only voter, could neither commit that entry nor take it back. An announcement can
/// be taken back.
pub(crate) fn announce_first(
    planned: Option<MembershipChange>,
    membership: &Membership,
    health: &PeerHealth<'_>,
    has_stored: impl Fn(NodeId) -> bool,
) -> Option<MembershipChange> {
    let current = &membership.incoming;
    let Some(change) = planned else {
        // Withdraw an announcement whose change is no longer planned.
        return membership.announced.as_ref().map(|_| MembershipChange {
            voter_set: current.clone(),
            announced: None,
            learners: membership.learners.clone(),
            version: membership.version,
        });
    };
    let next = &change.voter_set;
    // The tie-breaker of an odd number of voters decides nothing.
    if next == current || next.voters == current.voters && next.voters.len() % 2 == 1 {
        return Some(change);
    }
    // Wait until the healthy voters have stored the current announcement, which proves that they
    // were up after the change was planned. A different announcement waits too. A leader that
    // commits alone could otherwise append announcements faster than the learners store them, and
    // the set of learners that have caught up would never stop changing. Test:
    // `announcement_is_replaced_only_once_its_healthy_voters_have_stored_it`.
    let mut awaited = membership.announced.iter().flat_map(|announced| &announced.voters);
    if awaited.any(|id| health.is_healthy(*id) && !has_stored(*id)) {
        return None;
    }
    if membership.announced.as_ref() == Some(next) {
        return Some(change);
    }
    // The future voters must receive the announcement, so they are learners meanwhile.
    let learners = &(&change.learners | &next.voters) - &current.voters;
    let (announced, version) = (Some(change.voter_set), change.version);
    Some(MembershipChange { voter_set: current.clone(), announced, learners, version })
}

impl DesiredMembership<'_> {
    fn next_step(&self, membership: &Membership, health: &PeerHealth) -> Option<MembershipChange> {
        if membership.is_joint() || self.config.version < membership.version {
            // Raft leaves joint consensus by itself and allows no other change until then. A leader
            // with an older configuration must not undo a newer membership.
            return None;
        }
        let voters = self.voters(membership, health);
        let tie_breaker = self.tie_breaker(membership, &voters, health);
        debug_assert!(tie_breaker.is_none_or(|id| voters.contains(&id)), "a tie-breaker must vote");
        let mut voter_set = VoterSet { voters, tie_breaker };
        if voter_set != membership.incoming && !health.has_healthy_quorum(&voter_set) {
            // The voters cannot change yet, but add learners so that future voters can catch up.
            // Test: `learners_are_added_while_the_voters_cannot_change`.
            voter_set = membership.incoming.clone();
        }
        let learners = self.admitted.difference(&voter_set.voters).copied().collect();
        if voter_set == membership.incoming && learners == membership.learners {
            return None;
        }
        let version = self.config.version;
        Some(MembershipChange { voter_set, announced: None, learners, version })
    }

    /// The next voters on the way to the masters.
    fn voters(&self, membership: &Membership, health: &PeerHealth<'_>) -> BTreeSet<NodeId> {
        // A node works if it is healthy and, in case it is a master, its copy is complete.
        let works = |id: NodeId| health.is_healthy(id) && self.masters.get(&id) != Some(&false);
        let masters = BTreeSet::from_iter(self.masters.keys().copied());
        let staying = &masters & &membership.incoming.voters;
        let mut ready = &masters & &membership.learners;
        ready.retain(|id| works(*id));
        let goal = &staying | &ready;
        if self.outgoing.is_empty() {
            return goal;
        }

        // If the whole move is not possible yet, a part of it may be. After the goal, try to fill a
        // vacant vote with one ready master, and then to exchange one outgoing voter for one, those
        // that do not work first. Take the first set that loses no resilience.
        let current = &staying | &self.outgoing;
        let vacancy = (current.len() < self.wanted_voters).then_some(None);
        let mut leaving = Vec::from_iter(self.outgoing.iter().copied());
        leaving.sort_by_key(|id| works(*id));
        let exchange = |old: Option<NodeId>, new: NodeId| {
            current.iter().copied().filter(|id| Some(*id) != old).chain([new]).collect()
        };
        let partial = (vacancy.into_iter().chain(leaving.into_iter().map(Some)))
            .flat_map(|old| ready.iter().map(move |new| exchange(old, *new)));

        let resilience = |voters: &BTreeSet<NodeId>| {
            Resilience::of(voters.iter().map(|id| ((self.zone_of)(*id), works(*id))))
        };
        // An operator may ask for less than the log has, for example for fewer copies.
        let intended = Resilience::of(masters.iter().map(|id| ((self.zone_of)(*id), true)));
        let required =
            resilience(&current).limited_to(Resilience { voters: self.wanted_voters, ..intended });
        // Test: `a_shard_that_moves_keeps_the_copies_that_can_decide_its_dispute`.
        let is_needed = |id| health.keeps_former_voters && self.config.servers.contains_key(&id);
        let next = std::iter::once(goal).chain(partial).find(|next| {
            !next.is_empty()
                && resilience(next).may_replace(required)
                && !current.difference(next).copied().any(is_needed)
        });
        next.unwrap_or(current)
    }

    /// The tie-breaker for `voters`, by the rule in [`plan`]. It is one of them unless there are
    /// none. Tests: `tie_breaker_moves_to_the_oldest_reachable_voter`,
    /// `tie_breaker_follows_the_operators_order_of_healthy_voters`.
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
