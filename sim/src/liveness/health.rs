//! Liveness conditions for a cluster that has a quorum.

use std::collections::BTreeSet;

use quorate_core::configuration::{
    AutoRemove, Configuration, Registration, Role, Server, ServerStatus,
};
use quorate_core::raft::Membership;
use quorate_core::{ClusterId, NodeId};

use super::{Assessment, Living, is_namesake};
use crate::world::World;

/// Checks that a cluster with a quorum is healthy.
pub(super) fn check(
    world: &World,
    cluster: ClusterId,
    members: &[&Living<'_>],
    class: &[Living<'_>],
    all: &mut Assessment,
) {
    let leaders: Vec<&&Living<'_>> = members.iter().filter(|m| m.leads).collect();
    let [leader] = leaders.as_slice() else {
        let hosts: Vec<usize> = leaders.iter().map(|l| l.host).collect();
        all.unnamed.push(format!(
            "{cluster:?} should have one leader, but has leaders on hosts {hosts:?}"
        ));
        return;
    };
    let Some(document) = world.checks.known(cluster).and_then(|l| l.document()) else {
        all.unnamed.push(format!("{cluster:?} has no committed configuration"));
        return;
    };
    super::shards::check(world, cluster, document, members, all);
    let living: BTreeSet<NodeId> = members.iter().map(|m| m.id).collect();
    let in_force = leader.directory.written_log.membership();
    let held_up = in_force.is_some_and(|m| is_held_up(document, m, &living));
    if held_up {
        all.tally.add("masters-away");
    }
    for member in members {
        // A removed server keeps voting until the new voters can form a quorum without it.
        let needed = in_force.is_some_and(|m| m.is_voter(member.id));
        if held_up && needed && !document.servers.contains_key(&member.id) {
            continue;
        }
        // A server whose name was taken while it was away is refused as long as the new holder
        // runs.
        if !document.servers.contains_key(&member.id) && is_namesake(member, class) {
            all.tally.add("duplicate-name");
            continue;
        }
        if !document.servers.contains_key(&member.id) && all.needed.contains(&member.id) {
            if member.status.needed_by.is_empty() {
                let host = member.host;
                all.unnamed.push(format!(
                    "host {host} is removed and still needed by a shard, but its status does not \
                     report that"
                ));
            }
            all.tally.add("removed-and-needed");
            continue;
        }
        agrees(member, leader.id, document, all);
    }
    for (id, server) in &document.servers {
        listed(document, *id, server, living.contains(id), all);
    }
    match in_force {
        Some(_) if held_up => {}
        Some(membership) => follows(document, membership, &living, all),
        None => all.unnamed.push(format!("{cluster:?} has no membership")),
    }
}

/// Whether a pending membership change is blocked because more than half of the configured masters
/// are down.
fn is_held_up(
    document: &Configuration,
    membership: &Membership,
    living: &BTreeSet<NodeId>,
) -> bool {
    let masters: BTreeSet<NodeId> = document.masters().map(|(id, _)| id).collect();
    let there = masters.intersection(living).count();
    let follows = membership.incoming.voters == masters && !membership.is_joint();
    !follows && there * 2 < masters.len()
}

/// Checks that a member knows the coordinator and the latest configuration, and is listed in it.
fn agrees(member: &Living<'_>, leader: NodeId, document: &Configuration, all: &mut Assessment) {
    let host = member.host;
    if member.status.coordinator != Some(leader) {
        let other = member.status.coordinator;
        all.unnamed.push(format!("host {host} reports coordinator {other:?}, expected {leader:?}"));
    }
    let version = member.status.configuration.as_ref().map(|held| held.version);
    if version != Some(document.version) {
        let due = document.version;
        all.unnamed
            .push(format!("host {host} has configuration version {version:?}, expected {due}"));
    }
    if !document.servers.contains_key(&member.id) {
        all.unnamed.push(format!("host {host} {:?} is not in the configuration", member.id));
    }
    if member.status.joint {
        all.unnamed.push(format!("host {host} still reports a joint membership"));
    }
    if member.status.no_quorum.is_some() {
        all.unnamed.push(format!("host {host} reports no quorum although there is one"));
    }
}

/// Checks that a running server is `ONLINE`, and that one that is down is `AWAY` or, if it is
/// subject to automatic removal, removed.
fn listed(
    document: &Configuration,
    id: NodeId,
    server: &Server,
    lives: bool,
    all: &mut Assessment,
) {
    // The last master is never removed, because no voter would be left.
    let last = server.role == Role::Master && document.masters().count() == 1;
    let awaited = server.registration == Registration::Static
        || document.defaults.auto_remove == AutoRemove::Never
        || last;
    if !lives && !awaited && server.status == ServerStatus::Away && !document.may_go(id) {
        // The server may hold the only copy of some data. The other copies are checked separately.
        all.tally.add("last-copy-away");
        return;
    }
    let problem = match (lives, server.status) {
        (true, ServerStatus::Away) => "is running but AWAY",
        (false, ServerStatus::Online) => "is down but ONLINE",
        (false, ServerStatus::Away) if !awaited => "is down and dynamic but was not removed",
        _ => return,
    };
    all.unnamed.push(format!("server {id:?} '{}' {problem}", server.name));
}

/// Checks that the Raft membership matches the configuration: masters are voters and replicas are
/// learners.
fn follows(
    document: &Configuration,
    membership: &Membership,
    living: &BTreeSet<NodeId>,
    all: &mut Assessment,
) {
    if membership.is_joint() {
        all.unnamed.push("a membership change is still in progress".to_owned());
    }
    let voters = &membership.incoming.voters;
    for (id, server) in &document.servers {
        let votes = voters.contains(id);
        // A master that crashed before catching up cannot be promoted.
        let problem = match server.role {
            Role::Master if !votes && living.contains(id) => "is a master but not a voter",
            Role::Replica if votes => "is a replica but is a voter",
            _ if !membership.contains(*id) => "is not in the Raft membership",
            _ => continue,
        };
        all.unnamed.push(format!("server {id:?} '{}' {problem}", server.name));
    }
    // A replaced server stays a member until its successor is promoted, which requires the
    // successor to be running.
    let replaced = |id: &NodeId| {
        let successor = document.servers.iter().find(|(_, server)| server.replaces == Some(*id));
        successor.is_some_and(|(successor, _)| !living.contains(successor))
    };
    let strangers = membership.members();
    let strangers = strangers.iter().filter(|id| !document.servers.contains_key(id));
    for id in strangers.filter(|id| !replaced(id)) {
        all.unnamed.push(format!("{id:?} is in the Raft membership but not in the configuration"));
    }
    if membership.incoming.tie_breaker.is_none_or(|id| !living.contains(&id)) {
        let holder = membership.incoming.tie_breaker;
        all.unnamed.push(format!("the tie-breaker {holder:?} is not running"));
    }
}
