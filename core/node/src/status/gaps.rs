//! Finds the gaps between what the settings ask for and what the cluster has.
//!
//! Moves never weaken a shard, but failures, removals and joins can. They are judged by the same
//! [`Resilience`] as moves. A shard's gaps are reported by its owner, because only the members of a log
//! know its voters.

use std::collections::{BTreeMap, BTreeSet};

use super::cause::Cause;
use super::condition::{Condition, ShardName, Subject};
use super::inspector::Inspector;
use crate::configuration::{Configuration, CopyStatus, Resilience, Role, ServerStatus, ShardRef};
use crate::ids::NodeId;

/// The gaps of a shard that has these `voters`. One that follows from another is left out.
pub(super) fn shard_gaps(shard: ShardRef<'_>, voters: &BTreeSet<NodeId>) -> Vec<Cause> {
    let copies = missing_copies(shard);
    let has_own_voter_count = shard.database.settings.commits_in_zone || copies.is_none();
    let votes = if has_own_voter_count { missing_voters(shard, voters) } else { None };
    let mut gaps = Vec::from_iter(copies.into_iter().chain(votes));
    if gaps.is_empty() {
        gaps.extend(missing_zones(shard, voters));
    }
    gaps.extend(blocked_move(shard, voters));
    gaps
}

/// The names of those of `nodes` whose copies are not complete.
fn incomplete(shard: ShardRef<'_>, nodes: impl Iterator<Item = NodeId>) -> Vec<String> {
    nodes.filter(|it| !shard.is_complete_on(*it)).map(|it| shard.config.name_of(it)).collect()
}

fn missing_copies(shard: ShardRef<'_>) -> Option<Cause> {
    let wanted = shard.wanted_copies()?;
    let counted =
        shard.servers().filter(|(_, it)| shard.database.configured_role(it) == Role::Master);
    let counted = counted.map(|(node, _)| node);
    let complete = counted.clone().filter(|node| shard.is_complete_on(*node)).count();
    (complete < wanted).then(|| Cause::TooFewCopies {
        complete,
        wanted,
        awaited: incomplete(shard, counted),
    })
}

fn missing_voters(shard: ShardRef<'_>, voters: &BTreeSet<NodeId>) -> Option<Cause> {
    let settings = &shard.database.settings;
    let masters = || shard.masters().map(|(node, _)| node);
    let is_undeployed = |node: &NodeId| {
        !settings.auto_deploy
            && !voters.contains(node)
            && shard.shard.copies.get(node) == Some(&CopyStatus::NotAvailable)
    };
    let wanted = shard.wanted_voters() - masters().filter(is_undeployed).count();
    // A server that is down has a condition of its own, which need not be repeated for each database.
    // But copies in other zones would hide that a database which commits in one has lost a voter.
    let zone = if settings.commits_in_zone { settings.zone.as_deref() } else { None };
    let counts = |node: &&NodeId| match zone {
        Some(_) => shard.zone_of(**node) == zone && shard.is_complete_on(**node),
        None => shard.config.servers.contains_key(node),
    };
    let voting = voters.iter().filter(counts).count();
    (voting < wanted).then(|| Cause::TooFewVoters {
        voting,
        wanted,
        zone: zone.map(str::to_owned),
        awaited: incomplete(shard, masters()),
    })
}

fn missing_zones(shard: ShardRef<'_>, voters: &BTreeSet<NodeId>) -> Option<Cause> {
    let settings = &shard.database.settings;
    let masters = shard.config.servers.values();
    let masters = masters.filter(|it| shard.database.configured_role(it) == Role::Master);
    let available = BTreeSet::from_iter(masters.map(|it| settings.zone_of(it))).len();
    // Copies cannot be spread unless there are at least two zones.
    if available < 2 {
        return None;
    }
    if let Some(copies) = shard.wanted_copies() {
        let sharing = if settings.commits_in_zone { shard.wanted_voters() - 1 } else { 0 };
        let wanted = copies.saturating_sub(sharing).min(available);
        let zones = BTreeSet::from_iter(shard.holders().map(|node| shard.zone_of(node))).len();
        if zones < wanted {
            return Some(Cause::TooFewZones { zones, wanted });
        }
    }
    let is_news = !settings.commits_in_zone && cluster_zone_gap(shard.config).is_none();
    if !is_news {
        return None;
    }
    decisive_zone(&Vec::from_iter(voters.iter().map(|node| shard.zone_of(*node))))
}

/// The condition for voters in these `zones`, if they survive the loss of any server but not of any zone.
/// Voters that are all in one zone are not meant to.
fn decisive_zone(zones: &[Option<&str>]) -> Option<Cause> {
    let mut votes = BTreeMap::new();
    zones.iter().for_each(|zone| *votes.entry(*zone).or_insert(0) += 1);
    let resilience = Resilience::of(zones.iter().map(|zone| (*zone, true)));
    let is_weak = votes.len() > 1 && resilience.servers > 0 && resilience.zones == 0;
    if !is_weak {
        return None;
    }
    let (zone, votes) = votes.into_iter().max_by_key(|(_, votes)| *votes)?;
    Some(Cause::ZoneHoldsQuorum { zone: zone.map(str::to_owned), votes, voters: zones.len() })
}

fn cluster_zone_gap(config: &Configuration) -> Option<Cause> {
    decisive_zone(&Vec::from_iter(config.masters().map(|(_, server)| server.zone.as_deref())))
}

/// Whether former voters have to keep their votes until an operator acts.
fn blocked_move(shard: ShardRef<'_>, voters: &BTreeSet<NodeId>) -> Option<Cause> {
    let former = voters.iter().filter(|node| shard.masters().all(|(id, _)| id != **node));
    let former = former.filter_map(|node| Some(shard.config.servers.get(node)?.name.clone()));
    let from = Some(Vec::from_iter(former)).filter(|names| !names.is_empty())?;
    let blocking = shard.masters().filter(|(node, server)| match shard.shard.copies.get(node) {
        Some(CopyStatus::NotAvailable) if !shard.database.settings.auto_deploy => true,
        status => server.status == ServerStatus::Away || status == Some(&CopyStatus::Offline),
    });
    let to = Vec::from_iter(blocking.map(|(_, server)| server.name.clone()));
    (!to.is_empty()).then_some(Cause::MoveBlocked { from, to })
}

impl Inspector<'_> {
    /// Adds the cluster's own gap, and on the coordinator the moves and drains that cannot finish.
    pub(super) fn check_placement(&self, config: &Configuration, found: &mut Vec<Condition>) {
        let mut add = |subject, cause| found.push(Condition { subject, cause });
        if let Some(cause) = cluster_zone_gap(config) {
            add(Subject::Cluster, cause);
        }
        for &(log, node) in &self.lifecycle.stalled_copies {
            if let Some(shard) = config.shard_of(log).filter(|it| !it.is_complete_on(node))
                && let Some(server) = config.servers.get(&node)
            {
                add(Subject::Copy(shard.into(), server.name.clone()), Cause::CopyStalled);
            }
        }
        if !self.lifecycle.is_placement_at_rest {
            return;
        }
        for (node, server) in config.servers.iter().filter(|(_, server)| server.is_draining) {
            if let Some(first) = config.shards_to_move(*node).next().map(ShardName::from) {
                let shards = config.shards_to_move(*node).count();
                add(Subject::Server(server.name.clone()), Cause::DrainBlocked { shards, first });
            }
        }
    }
}
