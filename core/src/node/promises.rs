//! Whoever comes back is told what it has promised to hold.
//!
//! Its starts show that a directory is an old copy (see `links`), unless that was made during the last of them. So
//! a node tells each peer, before it welcomes it, what the peer has acknowledged in the logs that this node leads or
//! has led: by then it takes nothing more from an earlier start of the peer. And the peer sends it nothing of a log
//! before it is welcome, so that an old copy is found out before its leader counts it or hands over to it.
//!
//! Where no such leader is in reach nobody can tell. Then the old copy may vote, as if a disk had failed unseen.

use super::Node;
use super::context::{View, view};
use super::shards::Shards;
use crate::ids::{ClusterId, Index, LinkId, LogId, NodeId, Term};
use crate::protocol::Protocol;
use crate::raft::{Promise, Raft};
use crate::wire::{LOGS_MAX, Packet, StaleReason};

impl Node {
    /// `peer` runs anew, on what its disk holds by now.
    pub(super) fn peer_restarted(&mut self, peer: NodeId) {
        self.raft.iter_mut().for_each(|raft| raft.restarted(peer));
        self.shards.all.values_mut().for_each(|shard| shard.restarted(peer));
    }

    /// Tells a peer what it has promised.
    pub(super) fn send_promises(&mut self, link: LinkId, peer: NodeId) {
        let understands = self.links.all.get(&link).is_some_and(|l| l.speaks(Protocol::PROMISED));
        let Some(cluster) = self.identity.known_cluster().filter(|_| understands) else { return };
        let made = self.logs().filter_map(|(log, raft)| Some((log, raft.promise_of(peer)?)));
        let made: Vec<(LogId, Promise)> = made.collect();
        for logs in made.chunks(LOGS_MAX) {
            self.send_packet(link, &Packet::Promised { cluster, logs: logs.to_vec() });
        }
    }

    pub(super) fn on_promised(
        &mut self,
        link: LinkId,
        cluster: ClusterId,
        logs: &[(LogId, Promise)],
    ) {
        let lost = logs
            .iter()
            .find_map(|(log, promise)| lost(view!(self), &self.shards, cluster, *log, *promise));
        if let Some(reason) = lost {
            self.stop_as_stale(link, reason);
        }
    }
}

/// The term that a log of `cluster` is in here, and where it ends. `None`: whatever was acknowledged in it, there
/// is nothing to hold that against.
pub(super) fn end_of(
    cx: &View<'_>,
    shards: &Shards,
    cluster: ClusterId,
    log: LogId,
) -> Option<(Term, Index)> {
    let nothing = (Term::ZERO, Index::ZERO);
    let Some(own) = cx.identity.known_cluster() else {
        // Nothing is acknowledged before the cluster is durable, and no directory loses that.
        return Some(nothing);
    };
    let end = |raft: &Raft| (!raft.abstains()).then(|| (raft.term(), raft.last_index()));
    // What it can read of a damaged configuration may be too old to tell which logs are gone.
    let configuration = cx.raft.filter(|_| own == cluster).and_then(end)?;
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
    // The log of a dropped database goes once a restart is sure to know of that.
    let is_dropped = cx.document.is_some_and(|own| own.is_dropped(log));
    (!is_dropped).then_some(nothing)
}

fn lost(
    cx: &View<'_>,
    shards: &Shards,
    cluster: ClusterId,
    log: LogId,
    promise: Promise,
) -> Option<StaleReason> {
    let (term, held) = end_of(cx, shards, cluster, log)?;
    let reason = StaleReason::LogShrank { acknowledged: promise.index, held };
    promise.is_broken_by(term, held).then_some(reason)
}
