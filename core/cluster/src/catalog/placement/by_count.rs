//! Chooses the servers for the shards of databases that ask for a number of copies.
//!
//! A copy moves in two steps: one is added, and once all are complete, the least wanted one is
//! dropped, if the [rule for votes](crate::configuration::Resilience) allows it. Each step follows from the
//! configuration, so a new coordinator continues where the last one stopped.
//! [`plan_shard`](crate::configuration::plan_shard) changes the voters, and the shard's leader reports when that
//! has ended the move.
//!
//! Only a shard's leader makes a copy complete. A shard without a quorum therefore loses no copy.
//!
//! Planning may use what only the coordinator knows ([`Prospects`]). [`apply_steps`] and
//! [`initial_servers`] run within `configuration::apply` on every node, and so must depend on the
//! configuration alone. Planning must also come to rest: every move strictly improves the number of
//! copies, their spread over zones or the balance, and no later pass may undo it. Test:
//! `placer_comes_to_rest_whichever_moves_are_under_way`.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::catalog::placement::lists;
use crate::configuration::{
    Applied, Configuration, CopyStatus, PlacementEntry, Role, Server, ServerStatus, Settings,
    ShardRef,
};
use crate::ids::{ConfigVersion, LogId, NodeId};
use crate::raft::Membership;

/// A copy of this size is expected to arrive within a heartbeat interval.
const SMALL_COPY_BYTES: u64 = 1_000_000;

/// One step of a move.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlacementStep {
    /// The log that identifies the shard.
    pub log: LogId,
    /// The server whose copy is added or dropped.
    pub node: NodeId,
    /// Whether the copy is added or dropped.
    pub(crate) kind: StepKind,
    /// The configuration version that the step is based on. It is skipped if the shard's copies
    /// have changed since.
    pub observed_version: ConfigVersion,
}

/// The action of a [`PlacementStep`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum StepKind {
    /// The server gets a copy.
    Add,
    /// The server loses its copy.
    Drop,
}

/// The state of the servers that only the coordinator knows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Prospects {
    /// The servers that have been away for so long that their copies are replaced.
    pub lost: BTreeSet<NodeId>,
    /// The servers that can take further copies, each with the bytes that it has room for.
    pub receptive: BTreeMap<NodeId, u64>,
    /// The copies that have made no progress towards being complete. They do not count, and their
    /// servers do not get the same shards again.
    pub stalled: BTreeSet<(LogId, NodeId)>,
    /// The shards that lack a complete copy on some master, and have one on an online server
    /// outside their placement.
    pub with_former_copy: BTreeSet<LogId>,
    /// How many passes are left out after this one, because there are many shards. Small copies
    /// arrive long before the next pass, so this one may also assign those of the passes that are
    /// left out.
    pub skipped_passes: usize,
}

/// The next steps, at most one per shard. No server is given more than `arrivals_max` incomplete
/// copies of shards that are known to have a quorum, or more bytes than it has room for. `size_of`
/// gives the bytes of one copy of a shard. In order of priority, the steps:
///
/// 1. restore the number of copies of a shard, and empty the servers that are draining;
/// 2. spread a shard over zones;
/// 3. move a copy to a server that has at least two fewer.
pub(crate) fn plan_placement(
    config: &Configuration,
    prospects: &Prospects,
    size_of: &dyn Fn(LogId) -> u64,
    arrivals_max: usize,
) -> Vec<PlacementStep> {
    let mut placer = Placer::new(config, prospects, arrivals_max);
    let (mut steps, mut candidates) = (Vec::new(), Vec::new());
    let observed_version = config.version;
    let step = |log, node, kind| PlacementStep { log, node, kind, observed_version };
    // First account for the moves that are under way, and end those that can be ended.
    for shard in config.shards().filter(|shard| shard.may_move()) {
        let log = shard.shard.log;
        let arrivals = shard.expected_arrivals();
        for node in arrivals.filter(|node| !prospects.stalled.contains(&(log, *node))) {
            placer.reserve(node, size_of(log));
        }
        // The copies that are about to be dropped must not count as load.
        let surplus = placer.surplus_copy(shard);
        surplus.into_iter().for_each(|node| placer.expect_drop(node));
        match surplus.filter(|node| placer.can_spare(shard, *node)) {
            Some(node) => steps.push(step(log, node, StepKind::Drop)),
            None => candidates.push(shard),
        }
    }
    // Then give out the remaining capacity, most urgent first. Each addition changes the loads, so
    // it is chosen again when its turn comes.
    let urgency = |it: ShardRef<'_>| Some(placer.addition(it, size_of(it.shard.log))?.urgency);
    let mut wanted = Vec::from_iter(candidates.iter().filter_map(|it| Some((urgency(*it)?, *it))));
    wanted.sort_by_key(|(urgency, _)| Reverse(*urgency));
    for (_, shard) in wanted {
        let bytes = size_of(shard.shard.log);
        let Some(Addition { to, from, .. }) = placer.addition(shard, bytes) else { continue };
        placer.expect_arrival(to);
        placer.reserve(to, bytes);
        from.into_iter().for_each(|node| placer.expect_drop(node));
        steps.push(step(shard.shard.log, to, StepKind::Add));
    }
    steps
}

/// The servers to add to a new shard, so that it has its number of copies. It takes servers that
/// are away only if too few are online, or if the database commits in their zone. A zone that is
/// merely preferred does not justify that: the shard could not start, and it moves there once a
/// server is available. Test:
/// `new_shard_starts_outside_its_preferred_zone_if_the_only_server_there_has_just_failed`.
pub(crate) fn initial_servers(shard: ShardRef<'_>) -> Vec<NodeId> {
    let prospects = Prospects::default();
    let placer = Placer::new(shard.config, &prospects, 0);
    let mut holders = placer.counted(shard);
    let named = holders.len();
    let all = Vec::from_iter(shard.config.servers.keys().copied());
    let mut online = all.clone();
    online.retain(|node| lists::is_online(shard.config, *node));
    while Some(holders.len()) < shard.wanted_copies() {
        let [online, any] = [&online, &all].map(|it| placer.best_target(shard, &holders, it));
        let lacks_voters = |node| match shard.database.settings.commits_in_zone {
            true => placer.penalty_with(shard, &holders, node).0,
            false => 0,
        };
        let best = online.into_iter().chain(any).min_by_key(|it| lacks_voters(*it));
        let Some(next) = best else { break };
        holders.push(next);
    }
    holders.split_off(named)
}

/// Applies the steps that are still valid. Other entries may have been committed since they were
/// planned, so each is checked again.
pub(crate) fn apply_steps(config: &mut Configuration, steps: &[PlacementStep]) -> Applied {
    let mut applied = Applied::Unchanged;
    for PlacementStep { log, node, kind, observed_version } in steps.iter().copied() {
        let shard = config.shard_of(log).filter(|shard| shard.may_move());
        let Some(shard) = shard.filter(|it| it.shard.revised <= observed_version) else { continue };
        let mut changed = crate::configuration::Shard { is_moving: true, ..shard.shard.clone() };
        let is_new = config.servers.contains_key(&node) && !shard.shard.copies.contains_key(&node);
        match kind {
            StepKind::Add if is_new => lists::insert(&mut changed.placements, node),
            StepKind::Drop if shard.is_dispensable(node) => {
                changed.placements.retain(|place| *place != PlacementEntry::Joined(node));
            }
            StepKind::Add | StepKind::Drop => continue,
        }
        let ((name, shard_name), mut database) = (shard.names(), shard.database.clone());
        database.shards.insert(shard_name, changed.into());
        config.databases.insert(&name, lists::reconcile_database(config, database));
        applied = Applied::Changed;
    }
    applied
}

impl Configuration {
    /// The shards whose copy or vote the cluster has to move in order to drain `node`.
    pub fn shards_to_move(&self, node: NodeId) -> impl Iterator<Item = ShardRef<'_>> {
        self.shards().filter(move |shard| {
            // The copy of a server that the list names is never dropped, but its vote moves.
            let may_vote = || shard.shard.is_moving || shard.masters().any(|(id, _)| id == node);
            shard.shard.outgoing.contains(&node)
                || shard.wanted_copies().is_some()
                    && shard.shard.copies.contains_key(&node)
                    && (movable(*shard).any(|id| id == node) || may_vote())
        })
    }
}

impl ShardRef<'_> {
    /// The number of copies that the cluster maintains, unless the shard is placed by its list
    /// alone.
    ///
    /// A database that commits in a zone needs its voters there, however many servers its list
    /// names elsewhere.
    #[must_use]
    pub fn wanted_copies(self) -> Option<usize> {
        let settings = &self.database.settings;
        let mut copies = usize::from(settings.copies?);
        if settings.commits_in_zone {
            let elsewhere = self.servers().filter(|(node, server)| {
                self.accepts(server)
                    && !settings.is_at_home(server)
                    && movable(self).all(|it| it != *node)
            });
            copies = copies.max(Settings::ZONE_VOTERS_MIN + elsewhere.count());
        }
        self.shard.placements.contains(&PlacementEntry::NewNode).then_some(copies)
    }

    /// The online servers on which one of the [`Self::wanted_copies`] is not complete yet.
    pub fn arrivals(self) -> impl Iterator<Item = NodeId> {
        let is_arriving = move |(node, status): &(&NodeId, &CopyStatus)| {
            matches!(status, CopyStatus::NotAvailable | CopyStatus::Synchronizing)
                && self.wanted_copies().is_some()
                && lists::is_online(self.config, **node)
        };
        self.shard.copies.iter().filter(is_arriving).map(|(node, _)| *node)
    }

    /// Those [`Self::arrivals`] that can become complete, because the shard has a quorum. Exactly
    /// half of the voters may be one, which shows once the copy receives data. The others must not
    /// use up their servers' capacity. Test:
    /// `shards_without_a_quorum_do_not_hold_up_the_repair_of_others`.
    pub(crate) fn expected_arrivals(self) -> impl Iterator<Item = NodeId> {
        let receives = move |node| self.shard.copies[&node] == CopyStatus::Synchronizing;
        self.arrivals().filter(move |it| self.vote_margin() + isize::from(receives(*it)) > 0)
    }

    /// Whether a move has ended once the log has committed `membership`: the masters are the
    /// voters, and a copy has been dropped or none has to be. Where the operator places the copies,
    /// it is enough that no other server votes.
    #[must_use]
    pub fn ends_move(self, membership: &Membership) -> bool {
        let masters = self.masters().map(|(node, _)| node).collect();
        let voters = &membership.incoming.voters;
        self.shard.is_moving
            && !(self.shard.outgoing.is_empty() && self.has_surplus())
            && !membership.is_joint()
            && (*voters == masters || self.wanted_copies().is_none() && voters.is_subset(&masters))
    }

    /// Whether a copy is left to drop.
    pub(crate) fn has_surplus(self) -> bool {
        let is_movable = |node| movable(self).any(|id| id == node);
        let copies = self.servers().filter(|(node, it)| self.accepts(it) || is_movable(*node));
        self.wanted_copies().is_some_and(|wanted| copies.count() > wanted)
            && movable(self).next().is_some()
    }

    /// Whether `server` may hold one of the [`Self::wanted_copies`].
    pub(crate) fn accepts(self, server: &Server) -> bool {
        !server.is_draining && self.database.configured_role(server) == Role::Master
    }

    /// A log must have started on its initial voters before its servers change.
    fn may_move(self) -> bool {
        self.wanted_copies().is_some() && self.shard.bootstrap.as_ref().is_none_or(|it| it.led)
    }

    /// The number of masters with a complete copy, less that of those that are away.
    fn vote_margin(self) -> isize {
        let complete = self.masters().filter(|(node, _)| self.is_complete_on(*node));
        let away = self.masters().filter(|(_, server)| server.status == ServerStatus::Away);
        complete.count().cast_signed() - away.count().cast_signed()
    }

    /// Whether the shard has its number of copies without that on `node`, and loses no resilience.
    /// A complete copy gives way only to complete ones.
    fn is_dispensable(self, node: NodeId) -> bool {
        let others = self.servers().filter(|(id, _)| *id != node);
        let others = others.filter(|(_, it)| self.database.configured_role(it) == Role::Master);
        let others =
            others.filter(|(id, _)| self.is_complete_on(*id) || !self.is_complete_on(node));
        let (before, after) = (self.resilience_without(None), self.resilience_without(Some(node)));
        self.shard.placements.contains(&PlacementEntry::Joined(node))
            && Some(others.count()) >= self.wanted_copies()
            && after.may_replace(before)
            && after.servers >= 0
    }
}

/// How badly a set of servers suits a shard; lower is better. The first number counts the copies
/// that its home zone lacks, and the second the pairs of copies that share a zone.
type ZonePenalty = (usize, usize);

/// Why a copy is added; greater is more urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Urgency {
    /// It replaces one on a server that has this many more.
    Balance(isize),
    /// It lowers the [`ZonePenalty`].
    Spread,
    /// The shard lacks this many copies.
    Repair(usize),
}

/// A copy to add, and the one that it will replace.
struct Addition {
    to: NodeId,
    from: Option<NodeId>,
    urgency: Urgency,
}

/// The capacity that a server has left in this pass.
struct Capacity {
    bytes: u64,
    /// The number of further copies that may arrive at the same time, summed over the passes.
    arrivals: usize,
}

/// The state of one pass: the loads and capacities as the steps so far will leave them.
struct Placer<'a> {
    prospects: &'a Prospects,
    /// The remaining capacity of each server that can take copies.
    capacities: BTreeMap<NodeId, Capacity>,
    /// The number of copies on each server, once the moves so far have ended.
    loads: BTreeMap<NodeId, isize>,
    /// The same, if none of those moves gets as far as dropping a copy.
    peak_loads: BTreeMap<NodeId, isize>,
    /// The servers on which a copy has stalled.
    stalling: BTreeSet<NodeId>,
}

impl<'a> Placer<'a> {
    fn new(config: &Configuration, prospects: &'a Prospects, arrivals_max: usize) -> Self {
        let load = |node: &NodeId| (*node, config.databases.copies_on(*node).cast_signed());
        let stalling = prospects.stalled.iter().map(|(_, node)| *node).collect();
        let loads = BTreeMap::from_iter(config.servers.keys().map(load));
        let arrivals = arrivals_max.saturating_mul(1 + prospects.skipped_passes);
        let capacity = |(&node, &bytes)| (node, Capacity { bytes, arrivals });
        let capacities = prospects.receptive.iter().map(capacity).collect();
        Self { prospects, capacities, peak_loads: loads.clone(), loads, stalling }
    }

    /// Deducts an arriving copy from the capacity of `node`. A large one may still be arriving
    /// during the skipped passes, and so takes a place in each of them.
    /// Test: `only_small_copies_make_up_for_skipped_passes`.
    fn reserve(&mut self, node: NodeId, bytes: u64) {
        if let Some(left) = self.capacities.get_mut(&node) {
            let skipped = if bytes <= SMALL_COPY_BYTES { 0 } else { self.prospects.skipped_passes };
            left.bytes = left.bytes.saturating_sub(bytes);
            left.arrivals = left.arrivals.saturating_sub(1 + skipped);
        }
    }

    /// The servers whose remaining capacity `suffices`.
    fn targets(&self, suffices: impl Fn(&Capacity) -> bool) -> Vec<NodeId> {
        self.capacities.iter().filter(|(_, left)| suffices(left)).map(|(node, _)| *node).collect()
    }

    fn expect_arrival(&mut self, node: NodeId) {
        *self.loads.entry(node).or_default() += 1;
        *self.peak_loads.entry(node).or_default() += 1;
    }

    fn expect_drop(&mut self, node: NodeId) {
        *self.loads.entry(node).or_default() -= 1;
    }

    /// How many more copies `from` has than `to`, in whichever order the other moves end.
    ///
    /// The next pass chooses each shard's surplus copy before it knows those of the later shards.
    /// If a move relied on one of them to make room at `to`, that pass would drop the new copy, and
    /// the one after it would add it again. Test:
    /// `server_gets_no_copy_in_place_of_one_that_it_has_yet_to_drop`.
    fn imbalance(&self, from: NodeId, to: NodeId) -> isize {
        self.loads[&from] - self.peak_loads[&to]
    }

    /// The servers whose copies count towards the shard's number.
    fn counted(&self, shard: ShardRef<'_>) -> Vec<NodeId> {
        let servers = shard.servers().filter(|(_, server)| shard.accepts(server));
        let is_given_up =
            |node| self.prospects.lost.contains(&node) || self.is_stalled(shard, node);
        servers.map(|(node, _)| node).filter(|node| !is_given_up(*node)).collect()
    }

    fn is_stalled(&self, shard: ShardRef<'_>, node: NodeId) -> bool {
        self.prospects.stalled.contains(&(shard.shard.log, node)) && !shard.is_complete_on(node)
    }

    fn penalty(&self, shard: ShardRef<'_>, holders: impl Iterator<Item = NodeId>) -> ZonePenalty {
        let settings = &shard.database.settings;
        let zones = Vec::from_iter(holders.map(|it| settings.zone_of(&shard.config.servers[&it])));
        let home = settings.zone.as_deref();
        let wanted_at_home = match (home, settings.commits_in_zone) {
            (None, _) => 0,
            (Some(_), false) => 1,
            (Some(_), true) => Settings::ZONE_VOTERS_MIN,
        };
        let at_home = zones.iter().filter(|zone| **zone == home).count();
        let earlier_in_zone = |at: usize| zones[..at].iter().filter(|it| **it == zones[at]).count();
        (wanted_at_home.saturating_sub(at_home), (0..zones.len()).map(earlier_in_zone).sum())
    }

    /// The [`ZonePenalty`] of `holders` once `node` has joined them.
    fn penalty_with(&self, shard: ShardRef<'_>, holders: &[NodeId], node: NodeId) -> ZonePenalty {
        self.penalty(shard, holders.iter().copied().chain([node]))
    }

    /// The best of `targets` to join `holders`.
    fn best_target(
        &self,
        shard: ShardRef<'_>,
        holders: &[NodeId],
        targets: &[NodeId],
    ) -> Option<NodeId> {
        let candidates = self.lightest_per_zone(shard, holders, targets).into_iter();
        candidates.min_by_key(|it| (self.penalty_with(shard, holders, *it), self.rank(shard, *it)))
    }

    /// For each zone, the server of `targets` that should get the shard's next copy.
    fn lightest_per_zone(
        &self,
        shard: ShardRef<'_>,
        holders: &[NodeId],
        targets: &[NodeId],
    ) -> Vec<NodeId> {
        let mut lightest = BTreeMap::new();
        for node in targets {
            let Some(server) = shard.config.servers.get(node) else { continue };
            if shard.accepts(server)
                && !holders.contains(node)
                && !shard.shard.copies.contains_key(node)
                && !self.is_stalled(shard, *node)
            {
                let candidate = (self.rank(shard, *node), *node);
                let zone = shard.database.settings.zone_of(server);
                let best = lightest.entry(zone).or_insert(candidate);
                *best = candidate.min(*best);
            }
        }
        lightest.into_values().map(|(_, node)| node).collect()
    }

    /// Orders servers by load, lowest first. One that is short of space or on which copies stall
    /// tends to have the fewest, and would attract every copy, so it is put last. Equal ones are
    /// ordered by a hash that differs for each shard, so that the copies of a lost server have many
    /// different donors.
    fn rank(&self, shard: ShardRef<'_>, node: NodeId) -> (bool, isize, u64) {
        const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
        let mix = |bits: u64| bits.wrapping_mul(GOLDEN_RATIO).rotate_left(32);
        let server = &shard.config.servers[&node];
        let is_avoided = server.is_short_of_space || self.stalling.contains(&node);
        (is_avoided, self.loads[&node], mix(mix(mix(shard.shard.log.0) ^ server.joined.0)))
    }

    /// The least wanted copy of a shard that has too many, or has one that does not count.
    fn surplus_copy(&self, shard: ShardRef<'_>) -> Option<NodeId> {
        if Some(shard.shard.copies.len()) <= shard.wanted_copies() {
            return None;
        }
        let counted = self.counted(shard);
        let has_too_many = Some(counted.len()) > shard.wanted_copies();
        // A stalled copy goes before a lost one, which would be of use if its server returned.
        let uncounted =
            movable(shard).filter(|it| !counted.contains(it) && shard.is_dispensable(*it));
        if let Some(node) = uncounted.min_by_key(|node| !self.is_stalled(shard, *node)) {
            return Some(node);
        }
        // Drop the copy that leaves the best spread over zones. Among equals, prefer one whose
        // server is away, then the most loaded server, then an incomplete copy.
        movable(shard).filter(|node| has_too_many && counted.contains(node)).min_by_key(|node| {
            let rest = self.penalty(shard, counted.iter().copied().filter(|it| it != node));
            let is_online = lists::is_online(shard.config, *node);
            let load = Reverse(self.loads[node]);
            (rest, is_online, load, shard.is_complete_on(*node))
        })
    }

    /// Whether every other copy is complete, or will never be.
    fn can_spare(&self, shard: ShardRef<'_>, node: NodeId) -> bool {
        let mut others = self.counted(shard).into_iter().filter(|it| *it != node);
        others.all(|it| shard.is_complete_on(it)) && shard.is_dispensable(node)
    }

    /// The copy that the shard should get next, if any server can take its `bytes`.
    fn addition(&self, shard: ShardRef<'_>, bytes: u64) -> Option<Addition> {
        let (counted, wanted) = (self.counted(shard), shard.wanted_copies()?);
        let ready = self.targets(|left| left.bytes >= bytes && left.arrivals > 0);
        if counted.len() < wanted {
            // A shard without a quorum could not complete a new copy, and so gets none. But until a
            // move has ended, the former voters may have a quorum without the masters, whether they
            // have lost their placement or only lie outside the new zone. Tests:
            // `only_copy_moves_elsewhere_if_its_successor_is_lost_at_the_last_moment`,
            // `shard_gets_copies_in_its_new_zone_although_its_only_one_there_is_away`.
            let is_outside = |it| shard.database.role_of(it) != shard.database.configured_role(it);
            let mut complete = shard.servers().filter(|(node, _)| shard.is_complete_on(*node));
            let may_have_quorum = self.prospects.with_former_copy.contains(&shard.shard.log)
                || complete.any(|(_, server)| shard.vote_margin() >= 0 || is_outside(server));
            // If copy after copy stalls, the shard is at fault, and would spread to every server.
            let stalled = shard.servers().filter(|(node, _)| self.is_stalled(shard, *node));
            if !may_have_quorum || stalled.count() > wanted {
                return None;
            }
            // If the servers in the best zone are busy with other arrivals, wait for them. A copy
            // in any other zone would have to move again.
            let best = self.best_target(shard, &counted, &self.targets(|it| it.bytes >= bytes))?;
            let to = self.best_target(shard, &counted, &ready)?;
            let penalty = |node| self.penalty_with(shard, &counted, node);
            let urgency = Urgency::Repair(wanted - counted.len());
            return (penalty(to) == penalty(best)).then_some(Addition { to, from: None, urgency });
        }
        // A shard makes one move at a time, and only while all its copies are complete.
        if counted.len() > wanted || !counted.iter().all(|node| shard.is_complete_on(*node)) {
            return None;
        }
        let current = self.penalty(shard, counted.iter().copied());
        let moves = self.lightest_per_zone(shard, &counted, &ready).into_iter().flat_map(|to| {
            movable(shard).filter(|it| counted.contains(it)).map(move |from| (from, to))
        });
        let outcomes = moves.map(|(from, to)| {
            let holders = counted.iter().map(|node| if *node == from { to } else { *node });
            (self.penalty(shard, holders), Reverse(self.imbalance(from, to)), from, to)
        });
        let (penalty, Reverse(difference), from, to) = outcomes.min()?;
        let urgency =
            if penalty < current { Urgency::Spread } else { Urgency::Balance(difference) };
        // A move lowers the difference by two. With a difference of one it would only swap the
        // loads of the two servers, and the copy would move back and forth.
        let improves = penalty < current || penalty == current && difference >= 2;
        improves.then_some(Addition { to, from: Some(from), urgency })
    }
}

/// The servers of a shard that its list does not name.
fn movable(shard: ShardRef<'_>) -> impl Iterator<Item = NodeId> {
    shard.shard.placements.iter().filter_map(|place| match place {
        PlacementEntry::Joined(node) => Some(*node),
        PlacementEntry::Named(_) | PlacementEntry::NewNode => None,
    })
}
