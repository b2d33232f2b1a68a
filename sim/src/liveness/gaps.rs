//! The gaps between the settings and the facts that a settled cluster must report, and no others.

use std::collections::BTreeSet;

use quorate_node::NodeId;
use quorate_node::Subject;
use quorate_node::configuration::{Configuration, Role, ServerStatus, ShardRef};

use crate::checks::votes::fatal_failures;

/// The code and subject of a condition.
pub(super) type Gap = (&'static str, Subject);

/// Whether voters in these zones survive the loss of a server, but not that of one of their several zones.
fn depends_on_one_zone(zones: &[Option<&str>]) -> bool {
    zones.len() >= 3
        && zones.iter().any(|it| *it != zones[0])
        && fatal_failures(zones.len(), zones) == 1
}

fn cluster_depends_on_one_zone(config: &Configuration) -> bool {
    depends_on_one_zone(&Vec::from_iter(config.masters().map(|(_, it)| it.zone.as_deref())))
}

pub(super) fn of_cluster(config: &Configuration) -> Vec<Gap> {
    let away = config.servers.values().filter(|server| server.status == ServerStatus::Away);
    let away = away.map(|server| ("server_away", Subject::Server(server.name.clone())));
    away.chain(
        cluster_depends_on_one_zone(config).then_some(("zone_holds_quorum", Subject::Cluster)),
    )
    .collect()
}

/// The gaps of a shard whose copies are complete on all servers that are online.
pub(super) fn of_shard(shard: ShardRef<'_>, voters: &BTreeSet<NodeId>) -> Vec<Gap> {
    let (servers, settings) = (&shard.config.servers, &shard.database.settings);
    let is_up = |node: &&NodeId| servers[*node].status == ServerStatus::Online;
    let is_master =
        |node: &&NodeId| shard.database.configured_role(&servers[*node]) == Role::Master;
    let zone = |node: &NodeId| settings.zone_of(&servers[node]);
    let holders = || shard.shard.copies.keys().filter(is_up);
    let copies = shard.wanted_copies().unwrap_or(0);
    let mut codes = Vec::new();
    if holders().filter(is_master).count() < copies {
        codes.push("too_few_copies");
    }
    if settings.commits_in_zone && voters.iter().filter(is_up).count() < voters.len().max(3) {
        codes.push("too_few_voters");
    }
    if codes.is_empty() {
        let all_zones = BTreeSet::from_iter(servers.keys().filter(is_master).map(zone));
        let free = if settings.commits_in_zone {
            (copies + 1).saturating_sub(voters.len())
        } else {
            copies
        };
        if BTreeSet::from_iter(holders().map(zone)).len() < free.min(all_zones.len()) {
            codes.push("too_few_zones");
        } else if depends_on_one_zone(&Vec::from_iter(voters.iter().map(zone)))
            && !cluster_depends_on_one_zone(shard.config)
        {
            codes.push("zone_holds_quorum");
        }
    }
    codes.into_iter().map(|code| (code, Subject::Shard(shard.into()))).collect()
}

/// The gap of a shard whose former `voters` keep their votes, because a master that is to succeed them is away.
pub(super) fn of_move(shard: ShardRef<'_>, voters: &BTreeSet<NodeId>) -> Option<Gap> {
    let has_former_voter = voters.iter().any(|node| shard.masters().all(|(id, _)| id != *node));
    let lacks_successor = shard.masters().any(|(_, server)| server.status == ServerStatus::Away);
    (has_former_voter && lacks_successor).then(|| ("move_blocked", Subject::Shard(shard.into())))
}
