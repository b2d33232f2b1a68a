//! The rule for votes, checked by trying every failure instead of by core's arithmetic.

use std::collections::BTreeSet;

use quorate_node::configuration::{Configuration, PlacementEntry, Role, ShardRef};
use quorate_node::raft::{Membership, Payload};
use quorate_node::{NodeId, Term};

use super::Ledger;
use super::copies::masters;
use crate::disk::Disks;
use crate::outcome::{CheckResult, ensure};

/// The number of voters that a shard's settings ask for.
pub fn wanted_voters(shard: ShardRef<'_>) -> usize {
    let placed = masters(shard.config, shard.shard.log).unwrap_or_default();
    let is_fixed = |node: &&NodeId| {
        shard.wanted_copies().is_none()
            || !shard.shard.placements.contains(&PlacementEntry::Joined(**node))
                && !shard.config.servers[*node].is_draining
    };
    let asked =
        if shard.database.settings.commits_in_zone { Some(3) } else { shard.wanted_copies() };
    placed.iter().filter(is_fixed).count().max(asked.unwrap_or(0))
}

fn subsets<T: Copy>(items: &[T]) -> impl Iterator<Item = Vec<T>> {
    let pick =
        |bits: u32| (0..items.len()).filter(|at| bits >> at & 1 == 1).map(|at| items[at]).collect();
    (0..1_u32 << items.len()).map(pick)
}

/// The fewest failures that leave no majority of `voters` voters. `working` has the failure domain of each
/// one with a complete copy: its server, or its zone.
pub fn fatal_failures<T: Copy + Ord>(voters: usize, working: &[T]) -> usize {
    let domains = Vec::from_iter(BTreeSet::from_iter(working.iter().copied()));
    let is_fatal =
        |failed: &Vec<T>| working.iter().filter(|it| !failed.contains(it)).count() * 2 <= voters;
    subsets(&domains).filter(is_fatal).map(|failed| failed.len()).min().unwrap_or(0)
}

/// The number of the shard's masters, and the failures of servers and of zones that would be fatal.
fn strength(shard: ShardRef<'_>) -> [usize; 3] {
    let voters = shard.masters().count();
    let working = shard.masters().filter(|(node, _)| shard.shard.copies[node].is_complete());
    let (servers, zones): (Vec<_>, Vec<_>) =
        working.map(|(node, server)| (node, shard.database.settings.zone_of(server))).unzip();
    [voters, fatal_failures(voters, &servers), fatal_failures(voters, &zones)]
}

/// Checks the steps of the placer. Reports `move-weakens-shard` if dropping a copy has left a shard with
/// fewer voters, or has made fewer failures fatal.
pub(super) fn check_drops(before: &Configuration, after: &Configuration) -> CheckResult {
    let pairs = after.shards().filter_map(|new| Some((before.shard_of(new.shard.log)?, new)));
    for (old, new) in pairs.filter(|(old, new)| new.shard.copies.len() < old.shard.copies.len()) {
        let (had, has) = (strength(old), strength(new));
        ensure(had.iter().zip(&has).all(|(had, has)| has >= had), "move-weakens-shard", || {
            format!("voters, fatal servers and fatal zones of {:?}: {had:?} -> {has:?}", new.shard)
        })?;
    }
    Ok(())
}

/// Checks a change of a shard's voters, given the configuration on which it is based. Reports:
/// - `voter-without-successor`: fewer are left than it should have, and no removal or demotion of a server
///   explains that.
/// - `surplus-voter`: it gains more than it should have, so one zone may hold half of them.
pub(super) fn check_voter_count(
    shard: ShardRef<'_>,
    old: &BTreeSet<NodeId>,
    new: &BTreeSet<NodeId>,
) -> CheckResult {
    let config = shard.config;
    let keeps_claim = |node: &&NodeId| match config.servers.get(node) {
        Some(server) => shard.database.configured_role(server) == Role::Master,
        None => config.masters().any(|(_, server)| server.replaces.contains(node)),
    };
    let (kept, wanted) = (old.iter().filter(keeps_claim).count(), wanted_voters(shard));
    let detail =
        || format!("{:?} should have {wanted} voters: {old:?} -> {new:?}", shard.shard.log);
    ensure(new.len() >= kept.min(wanted), "voter-without-successor", detail)?;
    ensure(new.len() <= old.len().max(wanted), "surplus-voter", detail)
}

/// Checks a `membership` that `leader` proposes. Reports `vote-not-acknowledged` unless each new voter, and
/// a new tie-breaker that matters, has stored the announcement of this change.
pub fn check_acknowledged(
    disks: &Disks,
    ledger: &Ledger,
    (leader, leader_term): (NodeId, Term),
    membership: &Membership,
) -> CheckResult {
    let (Some(old), new) = (&membership.outgoing, &membership.incoming) else { return Ok(()) };
    let announcement = ledger.entries.iter().rev().find(|((index, term), written)| {
        matches!(&written.entry.payload, Payload::Membership(it) if it.announced.as_ref() == Some(new))
            && ledger.committed_term(*index) == Some(*term)
            // The successor of a deposed leader may have announced the same change again.
            && *term <= leader_term
    });
    let tie_breaker =
        new.tie_breaker.filter(|it| old.tie_breaker != Some(*it) && new.voters.len() % 2 == 0);
    for node in new.voters.difference(&old.voters).copied().chain(tie_breaker) {
        let has_stored = announcement
            .is_some_and(|((index, term), _)| disks.holds(node, ledger.log, *index, *term));
        ensure(has_stored || node == leader, "vote-not-acknowledged", || {
            format!("{leader:?} relies on {node:?} in {:?}: {membership:?}", ledger.log)
        })?;
    }
    Ok(())
}
