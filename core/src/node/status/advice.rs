//! Advice for an operator whose cluster has lost its quorum.

use std::cmp::Reverse;

use serde::{Deserialize, Serialize};

use crate::configuration::Absorption;
use crate::ids::NodeId;
use crate::node::State;
use crate::node::context::View;
use crate::node::lifecycle::JoinState;
use core::fmt;

/// How to restore service if the missing voters cannot return.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecoveryAdvice {
    /// The short id of the cluster, which `quorate recover` takes as confirmation.
    pub cluster: String,
    /// The reachable servers that hold the cluster's data, the best one to recover first.
    pub survivors: Vec<String>,
    /// Missing voters whose name or address now belongs to a node without data.
    pub wiped: Vec<String>,
    /// Reachable servers that cannot vote because their log is damaged.
    pub damaged: Vec<String>,
    /// The id of the cluster that this one has already been recovered as.
    pub recovered_as: Option<String>,
    /// The server that gives the advice.
    pub adviser: String,
}

impl RecoveryAdvice {
    /// The server on which to run the command.
    pub(super) fn run_on(&self) -> Option<&str> {
        match self.recovered_as {
            Some(_) => Some(&self.adviser),
            None => self.survivors.first().map(String::as_str),
        }
    }
}

impl fmt::Display for RecoveryAdvice {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, survivors, wiped, damaged, recovered_as, .. } = self;
        if let Some(into) = recovered_as {
            return write!(
                f,
                "This cluster has already been recovered as cluster {into:.8}; do not recover it again. \
                 To move this node's data to backup/clusters and rejoin, run on this node: \
                 `quorate merge --into {into:.8} --data DIR`"
            );
        }
        let condition = if !damaged.is_empty() {
            format!(
                "The log is damaged on {}. Start any servers that are down. If that does not \
                 restore the quorum",
                damaged.join(", ")
            )
        } else if wiped.is_empty() {
            "Restart the missing servers. If their data is permanently lost".to_owned()
        } else {
            format!(
                "{} restarted with an empty data directory and cannot vote. Unless enough voters \
                 return with their original data",
                wiped.join(", ")
            )
        };
        let node = survivors.first().map_or("the server with the newest data", String::as_str);
        let comparison = match survivors.len() {
            0 | 1 => String::new(),
            _ => format!(
                ". First stop {} and run it on each without --confirm: if another's logs end later, \
                 recover that server instead",
                survivors.join(", ")
            ),
        };
        write!(
            f,
            "{condition}, stop {node}, run `quorate recover --unsafe --data DIR --confirm \
             {cluster}` on {node} only, and start it again; writes that only the missing servers \
             held are lost{comparison}"
        )
    }
}

/// Whether `node` is this node or a connected peer, and abstains because its log is damaged.
pub(crate) fn is_damaged(cx: &View, node: NodeId) -> bool {
    match node == cx.id() {
        true => cx.raft.is_some_and(|raft| raft.abstains()),
        false => cx.links.info(node).is_some_and(|info| info.damaged),
    }
}

/// Advice from a member that cannot reach the voters in `missing`.
pub(crate) fn recovery_advice(
    cx: &View,
    joining: &JoinState,
    missing: &[NodeId],
) -> Option<RecoveryAdvice> {
    let config = cx.latest_config().filter(|_| !missing.is_empty())?;
    let (membership, peers) = (cx.raft?.membership(), cx.links.peers());
    let mut members = peers.values().filter(|(_, info)| info.cluster == Some(config.cluster));
    if members.any(|(_, info)| info.coordinator.is_some()) {
        return None; // Only this node is cut off; recovering would create a second cluster.
    }
    let is_survivor = |node: &NodeId| match peers.get(node) {
        Some((_, info)) => {
            info.cluster == Some(config.cluster) && (info.damaged || !missing.contains(node))
        }
        None => *node == cx.id() && !joining.is_known_removed(cx),
    };
    let mut survivors: Vec<NodeId> = config.servers.keys().copied().filter(is_survivor).collect();
    let damaged: Vec<NodeId> = survivors.iter().copied().filter(|n| is_damaged(cx, *n)).collect();
    // A damaged server is the last resort, because it may have lost what it acknowledged.
    if damaged.len() < survivors.len() {
        survivors.retain(|node| !damaged.contains(node));
    }
    // Only replicated facts are used, so that all survivors name the same server.
    survivors.sort_by_cached_key(|node| {
        let copies = config.shards().filter_map(|shard| shard.shard.copies.get(node));
        Reverse((copies.filter(|copy| copy.is_complete()).count(), membership.is_voter(*node)))
    });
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
        cluster: config.cluster.short(),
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
    Some(RecoveryAdvice { cluster: cluster.short(), survivors, ..RecoveryAdvice::default() })
}
