//! Where the copies of a healthy cluster must have ended up.

use quorate_node::NodeId;
use quorate_node::configuration::{PlacementEntry, Role, Server, ServerStatus, ShardRef};

/// Whether the shard's move into the zone in which it commits has to wait for a further server there.
///
/// A voter gives way only to another voter. If the zone loses a server during the move, and has fewer than
/// three left, a former voter must stay. The cluster then has to report `too_few_voters`.
pub(super) fn awaits_server_in_zone(shard: ShardRef<'_>) -> bool {
    let settings = &shard.database.settings;
    let servers = shard.config.servers.values();
    let at_home = servers.filter(|it| is_eligible(shard, it) && settings.is_at_home(it));
    settings.commits_in_zone && at_home.count() < 3
}

fn is_eligible(shard: ShardRef<'_>, server: &Server) -> bool {
    server.status == ServerStatus::Online
        && !server.is_draining
        && shard.database.configured_role(server) == Role::Master
}

/// Describes what the cluster should still change about a shard that has a number of copies.
pub(super) fn misplacement(shard: ShardRef<'_>) -> Option<String> {
    let (config, settings, log) = (shard.config, &shard.database.settings, shard.shard.log);
    let wanted = shard.wanted_copies()?;
    let eligible = config.servers.iter().filter(|(_, server)| is_eligible(shard, server));
    let (holders, others): (Vec<_>, Vec<_>) =
        eligible.partition(|(node, _)| shard.shard.copies.contains_key(node));
    let is_movable = |node: NodeId| shard.shard.placements.contains(&PlacementEntry::Joined(node));
    let movable = || holders.iter().filter(|(node, _)| is_movable(**node));
    if holders.len() < wanted && !others.is_empty()
        || holders.len() > wanted && movable().count() > 0
    {
        return Some(format!("{log:?} has {} copies instead of {wanted}", holders.len()));
    }
    if holders.len() != wanted {
        return None;
    }
    // Only a voter may take over from a voter.
    let at_home = holders.iter().chain(&others).filter(|(_, it)| settings.is_at_home(it)).count();
    let mut lost = shard.servers().filter(|(_, server)| server.status == ServerStatus::Away);
    let has_named = movable().count() < wanted;
    if let Some((_, server)) = lost.find(|(node, _)| is_movable(*node))
        && (!settings.commits_in_zone || at_home >= 3 && !has_named)
    {
        return Some(format!("{log:?} keeps its copy on the lost server {}", server.name));
    }
    if shard.shard.is_moving
        && !awaits_server_in_zone(shard)
        && shard.shard.copies.values().all(|status| status.is_complete())
    {
        return Some(format!("the move of {log:?} has not been reported as ended"));
    }
    let load =
        |node: &NodeId| config.shards().filter(|it| it.shard.copies.contains_key(node)).count();
    let in_zone =
        |server| holders.iter().filter(|it| it.1.zone == Server::clone(server).zone).count();
    let mut moves = movable().flat_map(|from| others.iter().map(move |to| (from, to)));
    let (from, to) = moves.find(|((from, source), (to, target))| {
        let is_spread = settings.zone.is_none() && in_zone(source) >= in_zone(target) + 2;
        let is_even = source.zone == target.zone && load(from) >= load(to) + 2;
        settings.data_centers.is_empty() && (is_spread || is_even)
    })?;
    Some(format!("the copy of {log:?} on {} belongs on {}", from.1.name, to.1.name))
}
