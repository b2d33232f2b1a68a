//! Liveness conditions for a cluster that has a quorum.

use std::collections::BTreeSet;

use quorate_core::configuration::{
    AutoRemove, Configuration, Registration, Role, Server, ServerStatus,
};
use quorate_core::raft::{Membership, VoterSet};
use quorate_core::{ClusterId, NodeId};

use super::{Assessment, RunningNode, has_duplicate_name};
use crate::world::World;

/// Checks that a cluster with a quorum is healthy.
pub(super) fn check(
    world: &World,
    cluster: ClusterId,
    members: &[&RunningNode<'_>],
    group: &[RunningNode<'_>],
    assessment: &mut Assessment,
) {
    let (damaged, members): (Vec<&RunningNode<'_>>, Vec<_>) =
        members.iter().partition(|member| member.directory.abstains());
    let members = &members[..];
    let leaders: Vec<&&RunningNode<'_>> = members.iter().filter(|m| m.is_leader).collect();
    let [leader] = leaders.as_slice() else {
        let hosts: Vec<usize> = leaders.iter().map(|l| l.host).collect();
        assessment.fail(format!(
            "{cluster:?} should have one leader, but has leaders on hosts {hosts:?}"
        ));
        return;
    };
    let Some(config) = world.checks.config(cluster) else {
        assessment.fail(format!("{cluster:?} has no committed configuration"));
        return;
    };
    let before = assessment.problems.len();
    let all_served = super::shards::check(world, cluster, config, members, assessment);
    if let Some(member) = damaged.first() {
        // A damaged node that must stay is neither a working server nor a missing one, so the
        // conditions for the membership do not apply.
        assessment.problems.truncate(before);
        match all_served {
            true => assessment.fail(format!("host {} is damaged but does not rejoin", member.host)),
            false => assessment.excuse("damaged-node-needed"),
        }
        return;
    }
    let live: BTreeSet<NodeId> = members.iter().map(|m| m.id).collect();
    let in_force = leader.directory.written_log.membership();
    let change_blocked = in_force.is_some_and(|m| is_change_blocked(config, m, &live));
    if change_blocked {
        assessment.excuse("masters-away");
    }
    for member in members {
        // A removed server keeps voting until the new voters can form a quorum without it.
        let needed = in_force.is_some_and(|m| m.is_voter(member.id));
        if change_blocked && needed && !config.servers.contains_key(&member.id) {
            continue;
        }
        // A server whose name was taken while it was away is refused as long as the new holder
        // runs.
        if !config.servers.contains_key(&member.id) && has_duplicate_name(member, group) {
            assessment.excuse("duplicate-name");
            continue;
        }
        if !config.servers.contains_key(&member.id) && assessment.needed.contains(&member.id) {
            if member.status.needed_by.is_empty() {
                let host = member.host;
                assessment.fail(format!(
                    "host {host} is removed and still needed by a shard, but its status does not \
                     report that"
                ));
            }
            assessment.excuse("removed-and-needed");
            continue;
        }
        check_member(member, leader.id, config, assessment);
    }
    for (id, server) in &config.servers {
        check_server_status(config, *id, server, live.contains(id), assessment);
    }
    match in_force {
        Some(_) if change_blocked => {}
        Some(membership) => check_membership(config, membership, &live, assessment),
        None => assessment.fail(format!("{cluster:?} has no membership")),
    }
}

/// Whether a pending membership change is blocked because more than half of the configured masters
/// are down.
fn is_change_blocked(
    config: &Configuration,
    membership: &Membership,
    live: &BTreeSet<NodeId>,
) -> bool {
    let masters: BTreeSet<NodeId> = config.masters().map(|(id, _)| id).collect();
    let running = masters.intersection(live).count();
    let is_current = membership.incoming.voters == masters && !membership.is_joint();
    !is_current && running * 2 < masters.len()
}

/// Checks that a member knows the coordinator and the latest configuration, and is listed in it.
fn check_member(
    member: &RunningNode<'_>,
    leader: NodeId,
    config: &Configuration,
    assessment: &mut Assessment,
) {
    let host = member.host;
    if member.status.coordinator != Some(leader) {
        let other = member.status.coordinator;
        assessment.fail(format!("host {host} reports coordinator {other:?}, expected {leader:?}"));
    }
    let version = member.status.configuration.as_ref().map(|current| current.version);
    if version != Some(config.version) {
        let committed_version = config.version;
        assessment.fail(format!(
            "host {host} has configuration version {version:?}, expected {committed_version}"
        ));
    }
    if !config.servers.contains_key(&member.id) {
        assessment.fail(format!("host {host} {:?} is not in the configuration", member.id));
    }
    if member.status.joint {
        assessment.fail(format!("host {host} still reports a joint membership"));
    }
    if member.status.no_quorum.is_some() {
        assessment.fail(format!("host {host} reports no quorum although there is one"));
    }
}

/// Checks that a running server is `ONLINE`, and that one that is down is `AWAY` or, if it is
/// subject to automatic removal, removed.
fn check_server_status(
    config: &Configuration,
    id: NodeId,
    server: &Server,
    is_running: bool,
    assessment: &mut Assessment,
) {
    // The last master is never removed, because no voter would be left.
    let last_master = server.role == Role::Master && config.masters().count() == 1;
    let is_permanent = server.registration == Registration::Static
        || config.defaults.auto_remove == AutoRemove::Never
        || last_master;
    if !is_running
        && !is_permanent
        && server.status == ServerStatus::Away
        && !config.is_auto_removable(id)
    {
        // The server may hold the only copy of some data. The other copies are checked separately.
        assessment.excuse("last-copy-away");
        return;
    }
    let problem = match (is_running, server.status) {
        (true, ServerStatus::Away) => "is running but AWAY",
        (false, ServerStatus::Online) => "is down but ONLINE",
        (false, ServerStatus::Away) if !is_permanent => "is down and dynamic but was not removed",
        _ => return,
    };
    assessment.fail(format!("server {id:?} '{}' {problem}", server.name));
}

/// Checks that the Raft membership matches the configuration: masters are voters and replicas are
/// learners.
fn check_membership(
    config: &Configuration,
    membership: &Membership,
    live: &BTreeSet<NodeId>,
    assessment: &mut Assessment,
) {
    if membership.is_joint() {
        assessment.fail("a membership change is still in progress".to_owned());
    }
    let voters = &membership.incoming.voters;
    for (id, server) in &config.servers {
        let votes = voters.contains(id);
        // A master that crashed before catching up cannot be promoted.
        let problem = match server.role {
            Role::Master if !votes && live.contains(id) => "is a master but not a voter",
            Role::Replica if votes => "is a replica but is a voter",
            _ if !membership.contains(*id) => "is not in the Raft membership",
            _ => continue,
        };
        assessment.fail(format!("server {id:?} '{}' {problem}", server.name));
    }
    // A replaced server stays a member until its successor is promoted, which requires the
    // successor to be running.
    let replaced = |id: &NodeId| {
        let successor = config.servers.iter().find(|(_, server)| server.replaces == Some(*id));
        successor.is_some_and(|(successor, _)| !live.contains(successor))
    };
    let unlisted = membership.members();
    let unlisted = unlisted.iter().filter(|id| !config.servers.contains_key(id));
    for id in unlisted.filter(|id| !replaced(id)) {
        assessment.fail(format!("{id:?} is in the Raft membership but not in the configuration"));
    }
    if membership.incoming.tie_breaker.is_none_or(|id| !live.contains(&id)) {
        let holder = membership.incoming.tie_breaker;
        assessment.fail(format!("the tie-breaker {holder:?} is not running"));
    }
    check_chosen_tie_breaker(config, membership, |id| live.contains(&id), assessment);
}

/// Checks that the first of the operator's choices that votes and `is_healthy` is the tie-breaker.
pub(super) fn check_chosen_tie_breaker(
    config: &Configuration,
    membership: &Membership,
    is_healthy: impl Fn(NodeId) -> bool,
    assessment: &mut Assessment,
) {
    let VoterSet { voters, tie_breaker } = &membership.incoming;
    let chosen = config.tie_breakers.iter().filter_map(|name| Some(config.by_name(name)?.0));
    let mut better = chosen.take_while(|id| Some(*id) != *tie_breaker);
    if let Some(id) = better.find(|id| voters.contains(id) && is_healthy(*id)) {
        assessment.fail(format!("{id:?} is the chosen tie-breaker, but {tie_breaker:?} holds it"));
    }
}
