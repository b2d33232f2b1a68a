//! Detects a data directory that was rolled back and has lost acknowledged log entries.
//!
//! Incarnations reveal a restored directory, unless the backup was taken during the last
//! incarnation. So before it welcomes a peer, a node tells it what the peer acknowledged in the
//! logs that this node leads or has led. By then the node accepts nothing from the peer's earlier
//! incarnations. The peer sends no Raft message before it is welcomed, so a rollback is detected
//! before the leader counts the peer or transfers leadership to it.
//!
//! If no such leader is reachable, the rollback goes undetected and the stale node may vote, as
//! after silent disk corruption.

use crate::ids::{ClusterId, Index, LinkId, LogId, NodeId, Term};
use crate::node::Node;
use crate::node::context::{View, view};
use crate::node::shards::registry::ShardRegistry;
use crate::raft::{AckWatermark, Raft};
use crate::wire::{Packet, StaleReason};

impl Node {
    /// Tells every log that `peer` has restarted from its durable state.
    pub(crate) fn peer_restarted(&mut self, peer: NodeId) {
        self.raft.iter_mut().for_each(|raft| raft.restarted(peer));
        self.shards.each_shard(self.now, |shard, _| shard.restarted(peer));
        self.shards.early.forget_peer(peer);
    }

    pub(crate) fn send_acknowledged_positions(&mut self, link: LinkId, peer: NodeId) {
        let Some(cluster) = self.identity.known_cluster() else { return };
        let positions = self
            .shards
            .logs(self.raft.as_ref())
            .filter_map(|(log, raft)| Some((log, raft.ack_watermark(peer)?)));
        let positions: Vec<(LogId, AckWatermark)> = positions.collect();
        for logs in positions.chunks(self.config.node_limits.packet_logs_max) {
            self.send_packet(link, &Packet::AckWatermarks { cluster, logs: logs.to_vec() });
        }
    }

    pub(crate) fn on_acknowledged_positions(
        &mut self,
        link: LinkId,
        cluster: ClusterId,
        logs: &[(LogId, AckWatermark)],
    ) {
        let lost = logs.iter().find_map(|(log, watermark)| {
            let (term, last_index) = log_end(view!(self), &self.shards, cluster, *log)?;
            let reason = StaleReason::LogShrank { acknowledged: watermark.index, last_index };
            watermark.is_violated_by(term, last_index).then_some(reason)
        });
        if let Some(reason) = lost {
            self.stop_as_stale(link, reason);
        }
    }
}

/// The local term and last index of a log of `cluster`. `None` if the local log cannot be compared
/// with past acknowledgements.
pub(crate) fn log_end(
    cx: &View,
    shards: &ShardRegistry,
    cluster: ClusterId,
    log: LogId,
) -> Option<(Term, Index)> {
    let empty = (Term::ZERO, Index::ZERO);
    let Some(local) = cx.identity.known_cluster() else {
        // A node acknowledges nothing before its cluster id is durable, and never loses that id
        // legitimately.
        return Some(empty);
    };
    let end = |raft: &Raft| (!raft.abstains()).then(|| (raft.term(), raft.last_index()));
    // A corrupt configuration log may be too outdated to show which shards were dropped.
    let configuration = cx.raft.filter(|_| local == cluster).and_then(end)?;
    if log == LogId::CONFIGURATION {
        return Some(configuration);
    }
    if let Some(shard) = shards.all.get(&log) {
        return end(shard.log());
    }
    if let Some(recovered) = shards.recovered.get(&log) {
        let (last, term) = recovered.end();
        return (!recovered.damaged).then(|| (term.max(recovered.hard_state.term), last));
    }
    // The log of a dropped shard is deleted only after the drop is durable.
    let is_dropped = cx.cluster_config.is_some_and(|local| local.is_dropped(log));
    (!is_dropped).then_some(empty)
}
