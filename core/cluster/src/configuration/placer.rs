//! Chooses the servers for the shards of databases that ask for a number of copies.
//!
//! A copy moves in two steps: one is added, and once all are complete, the least wanted one is
//! dropped. Each step follows from the configuration, so a new coordinator continues where the last one
//! stopped. [`plan_shard`](super::plan_shard) changes the voters, and the shard's leader reports when that
//! has ended the move.
//!
//! Only a shard's leader makes a copy complete. A shard without a quorum therefore loses no copy.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::cluster::Configuration;
use super::command::Applied;
use super::database::{CopyStatus, PlacementEntry, Settings};
use super::ownership::ShardRef;
use super::placement;
use super::server::{Role, Server, ServerStatus};
use crate::ids::{ConfigVersion, LogId, NodeId};
use crate::raft::Membership;

/// One step of a move.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlacementStep {
    /// The shard's log.
    pub log: LogId,
    /// The server whose copy is added or dropped.
    pub node: NodeId,
    /// Whether the copy is added or dropped.
    pub kind: StepKind,
    /// The configuration version that the step is based on. It is skipped if the shard's copies have
    /// changed since.
    pub observed_version: ConfigVersion,
}

/// The action of a [`PlacementStep`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum StepKind {
    /// The server gets a copy.
    Add,
    /// The server loses its copy.
    Drop,
}

/// The state of the servers that only the coordinator knows.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Prospects {
    /// The servers that have been away for so long that their copies are replaced.
    pub lost: BTreeSet<NodeId>,
    /// The servers that can take further copies.
    pub receptive: BTreeSet<NodeId>,
}

/// The next steps, at most one per shard. No server is given more than `arrivals_max` incomplete
/// copies of shards that are known to have a quorum. In order of priority, they:
///
/// 1. restore the number of copies of a shard, and empty the servers that are leaving;
/// 2. spread a shard over zones;
/// 3. move a copy to a server that has at least two fewer.
#[must_use]
pub fn plan_placement(
    config: &Configuration,
    prospects: &Prospects,
    arrivals_max: usize,
) -> Vec<PlacementStep> {
    let mut placer = Placer::new(config, prospects);
    let mut arrivals: BTreeMap<NodeId, usize> = BTreeMap::new();
    let (mut steps, mut candidates) = (Vec::new(), Vec::new());
    let step = |shard: ShardRef<'_>, node, kind| PlacementStep {
        log: shard.shard.log,
        node,
        kind,
        observed_version: config.version,
    };
    for shard in config.shards().filter(|shard| shard.may_move()) {
        // Without a quorum, a copy would occupy its place for good. Exactly half of the voters may
        // be one, which shows once the copy receives data.
        let receives = |node| shard.shard.copies[&node] == CopyStatus::Synchronizing;
        for node in
            shard.arrivals().filter(|it| shard.vote_margin() + isize::from(receives(*it)) > 0)
        {
            *arrivals.entry(node).or_default() += 1;
        }
        // The copies that are about to be dropped must not count as load.
        let surplus = placer.surplus_copy(shard);
        surplus.into_iter().for_each(|node| placer.add_load(node, -1));
        match surplus.filter(|node| placer.can_spare(shard, *node)) {
            Some(node) => steps.push(step(shard, node, StepKind::Drop)),
            None => candidates.push(shard),
        }
    }
    let mut targets = prospects.receptive.clone();
    targets.retain(|node| arrivals.get(node).is_none_or(|count| *count < arrivals_max));
    let urgency = |shard: ShardRef<'_>| Some(placer.addition(shard, &targets)?.urgency);
    let mut wanted =
        Vec::from_iter(candidates.into_iter().filter_map(|it| Some((urgency(it)?, it))));
    wanted.sort_by_key(|(urgency, _)| Reverse(*urgency));
    for (_, shard) in wanted {
        let Some(Addition { to, from, .. }) = placer.addition(shard, &targets) else { continue };
        placer.add_load(to, 1);
        from.into_iter().for_each(|node| placer.add_load(node, -1));
        steps.push(step(shard, to, StepKind::Add));
        let count = arrivals.entry(to).or_default();
        *count += 1;
        if *count >= arrivals_max {
            targets.remove(&to);
        }
    }
    steps
}

/// The servers to add to a new shard, so that it has its number of copies. It takes servers that are
/// away only if too few are online.
pub(super) fn initial_servers(shard: ShardRef<'_>) -> Vec<NodeId> {
    let prospects = Prospects::default();
    let placer = Placer::new(shard.config, &prospects);
    let mut holders = placer.counted(shard);
    let named = holders.len();
    let all = BTreeSet::from_iter(shard.config.servers.keys().copied());
    let mut online = all.clone();
    online.retain(|node| placement::is_online(shard.config, *node));
    while Some(holders.len()) < shard.wanted_copies() {
        let [online, any] = [&online, &all].map(|it| placer.best_target(shard, &holders, it));
        let lacks_home = |node| placer.layout(shard, holders.iter().copied().chain([node])).0;
        let Some(next) = online.into_iter().chain(any).min_by_key(|it| lacks_home(*it)) else {
            break;
        };
        holders.push(next);
    }
    holders.split_off(named)
}

/// Applies the steps that are still valid.
pub(super) fn apply_steps(config: &mut Configuration, steps: &[PlacementStep]) -> Applied {
    let mut applied = Applied::Unchanged;
    for PlacementStep { log, node, kind, observed_version } in steps.iter().copied() {
        let shard = config.shard_of(log).filter(|shard| shard.may_move());
        let Some(shard) = shard.filter(|it| it.shard.revised <= observed_version) else { continue };
        let mut placements = shard.shard.placements.clone();
        match kind {
            StepKind::Add
                if config.servers.contains_key(&node)
                    && !shard.shard.copies.contains_key(&node) =>
            {
                placement::insert(&mut placements, node);
            }
            StepKind::Drop if shard.is_dispensable(node) => {
                placements.retain(|place| *place != PlacementEntry::Joined(node));
            }
            StepKind::Add | StepKind::Drop => continue,
        }
        let ((name, shard_name), mut database) = (shard.names(), shard.database.clone());
        let changed = super::Shard { placements, is_moving: true, ..shard.shard.clone() };
        database.shards.insert(shard_name, changed.into());
        let database = placement::reconcile_database(config, database);
        config.databases.insert(&name, database);
        applied = Applied::Changed;
    }
    applied
}

impl Configuration {
    /// The number of copies on `node` that the cluster has placed, and would move if it left.
    #[must_use]
    pub fn movable_copies(&self, node: NodeId) -> usize {
        let is_movable = |shard: &ShardRef<'_>| {
            shard.wanted_copies().is_some()
                && shard.shard.placements.contains(&PlacementEntry::Joined(node))
        };
        self.shards().filter(is_movable).count()
    }
}

impl ShardRef<'_> {
    /// The number of copies that the cluster maintains, unless the shard is placed by its list alone.
    #[must_use]
    pub fn wanted_copies(self) -> Option<usize> {
        let copies = self.database.settings.copies?;
        self.shard.placements.contains(&PlacementEntry::NewNode).then_some(usize::from(copies))
    }

    /// The online servers on which one of the [`Self::wanted_copies`] is not complete yet.
    pub fn arrivals(self) -> impl Iterator<Item = NodeId> {
        let is_arriving = move |(node, status): &(&NodeId, &CopyStatus)| {
            matches!(status, CopyStatus::NotAvailable | CopyStatus::Synchronizing)
                && self.wanted_copies().is_some()
                && placement::is_online(self.config, **node)
        };
        self.shard.copies.iter().filter(is_arriving).map(|(node, _)| *node)
    }

    /// Whether a move has ended once the log has committed `membership`: no copy is left to drop, and
    /// the masters are the voters.
    #[must_use]
    pub fn ends_move(self, membership: &Membership) -> bool {
        let masters =
            self.servers().filter(|(_, it)| self.database.configured_role(it) == Role::Master);
        let has_surplus = self.wanted_copies().is_some_and(|wanted| masters.count() > wanted)
            && movable(self).next().is_some();
        self.shard.is_moving
            && !has_surplus
            && !membership.is_joint()
            && membership.incoming.voters == self.masters().map(|(node, _)| node).collect()
    }

    /// Whether `server` may hold one of the [`Self::wanted_copies`].
    pub(super) fn accepts(self, server: &Server) -> bool {
        !server.is_leaving && self.database.configured_role(server) == Role::Master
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

    fn is_complete_on(self, node: NodeId) -> bool {
        self.shard.copies.get(&node).is_some_and(|status| status.is_complete())
    }

    /// Whether the shard has its number of copies without that on `node`, and a majority of its voters
    /// is complete. A complete copy gives way only to complete ones.
    fn is_dispensable(self, node: NodeId) -> bool {
        let others = self.servers().filter(|(id, _)| *id != node);
        let others = others.filter(|(_, it)| self.database.configured_role(it) == Role::Master);
        let others =
            others.filter(|(id, _)| self.is_complete_on(*id) || !self.is_complete_on(node));
        let voters = || self.masters().filter(|(id, _)| *id != node);
        self.shard.placements.contains(&PlacementEntry::Joined(node))
            && Some(others.count()) >= self.wanted_copies()
            && voters().filter(|(id, _)| self.is_complete_on(*id)).count() * 2 > voters().count()
    }
}

/// How badly a set of servers suits a shard; lower is better. The first number counts the copies that
/// its home zone lacks, and the second the pairs of copies that share a zone.
type Layout = (usize, usize);

/// Why a copy is added; greater is more urgent.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Urgency {
    /// It replaces one on a server that has this many more.
    Balance(isize),
    /// It improves the [`Layout`].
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

struct Placer<'a> {
    config: &'a Configuration,
    prospects: &'a Prospects,
    /// The number of copies on each server, once the moves so far have ended.
    loads: BTreeMap<NodeId, isize>,
}

impl<'a> Placer<'a> {
    fn new(config: &'a Configuration, prospects: &'a Prospects) -> Self {
        let load = |node: &NodeId| (*node, config.databases.copies_on(*node).cast_signed());
        Self { config, prospects, loads: config.servers.keys().map(load).collect() }
    }

    fn add_load(&mut self, node: NodeId, copies: isize) {
        *self.loads.entry(node).or_default() += copies;
    }

    /// The servers whose copies count towards the shard's number.
    fn counted(&self, shard: ShardRef<'_>) -> Vec<NodeId> {
        let servers = shard.servers().filter(|(_, server)| shard.accepts(server));
        servers.map(|(node, _)| node).filter(|node| !self.prospects.lost.contains(node)).collect()
    }

    fn layout(&self, shard: ShardRef<'_>, holders: impl Iterator<Item = NodeId>) -> Layout {
        let settings = &shard.database.settings;
        let zones = Vec::from_iter(holders.map(|it| settings.zone_of(&self.config.servers[&it])));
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

    /// The best of `targets` to join `holders`.
    fn best_target(
        &self,
        shard: ShardRef<'_>,
        holders: &[NodeId],
        targets: &BTreeSet<NodeId>,
    ) -> Option<NodeId> {
        self.lightest_per_zone(shard, holders, targets).into_iter().min_by_key(|node| {
            (self.layout(shard, holders.iter().copied().chain([*node])), self.rank(shard, *node))
        })
    }

    /// For each zone, the server of `targets` that should get the shard's next copy.
    fn lightest_per_zone(
        &self,
        shard: ShardRef<'_>,
        holders: &[NodeId],
        targets: &BTreeSet<NodeId>,
    ) -> Vec<NodeId> {
        let mut lightest = BTreeMap::new();
        for node in targets {
            let Some(server) = self.config.servers.get(node) else { continue };
            if shard.accepts(server)
                && !holders.contains(node)
                && !shard.shard.copies.contains_key(node)
            {
                let candidate = (self.rank(shard, *node), *node);
                let zone = shard.database.settings.zone_of(server);
                let best = lightest.entry(zone).or_insert(candidate);
                *best = candidate.min(*best);
            }
        }
        lightest.into_values().map(|(_, node)| node).collect()
    }

    /// Orders servers by load. Equal ones are ordered differently for each shard, so that the copies of
    /// a lost server have many different donors.
    fn rank(&self, shard: ShardRef<'_>, node: NodeId) -> (isize, u64) {
        const GOLDEN_RATIO: u64 = 0x9e37_79b9_7f4a_7c15;
        let mix = |bits: u64| bits.wrapping_mul(GOLDEN_RATIO).rotate_left(32);
        let joined = self.config.servers[&node].joined;
        (self.loads[&node], mix(mix(mix(shard.shard.log.0) ^ joined.0)))
    }

    /// The least wanted copy of a shard that has too many, or has one that does not count.
    fn surplus_copy(&self, shard: ShardRef<'_>) -> Option<NodeId> {
        if Some(shard.shard.copies.len()) <= shard.wanted_copies() {
            return None;
        }
        let counted = self.counted(shard);
        let has_too_many = Some(counted.len()) > shard.wanted_copies();
        let movable = movable(shard).filter(|node| has_too_many || !counted.contains(node));
        movable.min_by_key(|node| {
            let rest = self.layout(shard, counted.iter().copied().filter(|it| it != node));
            let is_online = placement::is_online(self.config, *node);
            let load = Reverse(self.loads[node]);
            (counted.contains(node), rest.0, is_online, rest.1, load, shard.is_complete_on(*node))
        })
    }

    /// Whether every other copy is complete, or will never be.
    fn can_spare(&self, shard: ShardRef<'_>, node: NodeId) -> bool {
        let mut others = self.counted(shard).into_iter().filter(|it| *it != node);
        others.all(|it| shard.is_complete_on(it)) && shard.is_dispensable(node)
    }

    /// The copy that the shard should get next, if any of `targets` can take it.
    fn addition(&self, shard: ShardRef<'_>, targets: &BTreeSet<NodeId>) -> Option<Addition> {
        let (counted, wanted) = (self.counted(shard), shard.wanted_copies()?);
        if counted.len() < wanted {
            // The former voters stay until a new zone has a complete copy.
            let may_have_quorum = shard.vote_margin() >= 0
                && shard.servers().any(|(node, _)| shard.is_complete_on(node));
            let to = self.best_target(shard, &counted, targets).filter(|_| may_have_quorum)?;
            let urgency = Urgency::Repair(wanted - counted.len());
            return Some(Addition { to, from: None, urgency });
        }
        if counted.len() > wanted || !counted.iter().all(|node| shard.is_complete_on(*node)) {
            return None;
        }
        let current = self.layout(shard, counted.iter().copied());
        let moves = self.lightest_per_zone(shard, &counted, targets).into_iter().flat_map(|to| {
            movable(shard).filter(|it| counted.contains(it)).map(move |from| (from, to))
        });
        let outcomes = moves.map(|(from, to)| {
            let holders = counted.iter().map(|node| if *node == from { to } else { *node });
            (self.layout(shard, holders), Reverse(self.loads[&from] - self.loads[&to]), from, to)
        });
        let (layout, Reverse(difference), from, to) = outcomes.min()?;
        let urgency = if layout < current { Urgency::Spread } else { Urgency::Balance(difference) };
        let improves = layout < current || layout == current && difference >= 2;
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
