//! Advice for an operator whose cluster has lost its quorum.

use std::cmp::Reverse;

use crate::configuration::Absorption;
use crate::ids::NodeId;
use crate::lifecycle::{JoinState, Standing};
use crate::{RecoveryAdvice, State, View};

/// Advice from a member that cannot reach the voters in `missing`.
pub(crate) fn recovery_advice(
    cx: &View,
    standing: &Standing,
    missing: &[NodeId],
) -> Option<RecoveryAdvice> {
    let config = cx.latest_config()?;
    let peers = cx.links.peers();
    let mut members = peers.values().filter(|(_, info)| info.cluster == Some(config.cluster));
    if missing.is_empty() || members.any(|(_, info)| info.coordinator.is_some()) {
        // An election is under way, or only this node is cut off. A recovery would create a second
        // cluster.
        return None;
    }
    let is_survivor = |node: &NodeId| match peers.get(node) {
        Some((_, info)) => {
            info.cluster == Some(config.cluster) && (info.damaged || !missing.contains(node))
        }
        None => *node == cx.id() && !matches!(standing, Standing::Removed { .. }),
    };
    let mut survivors: Vec<NodeId> = config.servers.keys().copied().filter(is_survivor).collect();
    let damaged: Vec<NodeId> =
        survivors.iter().copied().filter(|n| cx.peer(*n).is_damaged).collect();
    // A damaged server is the last resort, because it may not know the users.
    if damaged.len() < survivors.len() {
        survivors.retain(|node| !damaged.contains(node));
    }
    let empty_peers = || {
        let empty = peers
            .iter()
            .filter(|(_, (_, info))| info.cluster != Some(config.cluster) && info.databases == 0);
        empty.filter_map(|(node, _)| cx.links.hello(*node))
    };
    let wiped = missing.iter().filter_map(|node| config.servers.get(node)).filter(|server| {
        empty_peers()
            .any(|peer| peer.name == server.name || peer.addresses.node == server.addresses.node)
    });
    let successor =
        peers.values().find(|(_, info)| info.your_cluster == Some(Absorption::Abandoned));
    Some(RecoveryAdvice {
        survivors: survivors.into_iter().map(|node| config.name_of(node)).collect(),
        wiped: wiped.map(|server| server.name.clone()).collect(),
        damaged: damaged.into_iter().map(|node| config.name_of(node)).collect(),
        recovered_as: successor.and_then(|(_, info)| info.cluster).map(|id| id.to_string()),
        adviser: cx.name(),
    })
}

/// Advice from a new node that cannot join because the cluster it found has no coordinator.
pub(crate) fn join_advice(cx: &View, joining: &JoinState) -> Option<RecoveryAdvice> {
    let peers = cx.links.peers();
    let leaderless = peers.values().all(|(_, info)| info.coordinator.is_none());
    if cx.state != State::Joining || cx.raft.is_some() || !leaderless || !joining.is_stalled() {
        return None;
    }
    let members = peers.iter().filter_map(|(node, (_, info))| {
        let hello = cx.links.hello(*node)?;
        Some((Reverse((info.version, hello.last_index)), *node, info.cluster?, &hello.name))
    });
    let mut members: Vec<_> = members.collect();
    members.sort();
    let (_, _, cluster, _) = *members.first()?;
    members.retain(|(_, _, id, _)| *id == cluster);
    let survivors = members.into_iter().map(|(.., name)| name.clone()).collect();
    Some(RecoveryAdvice { survivors, ..RecoveryAdvice::default() })
}
