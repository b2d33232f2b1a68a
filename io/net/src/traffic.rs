//! Per-peer traffic counters. They persist across reconnects.

use quorate_system::lock;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

use quorate_node::stats::{PacketCount, Traffic};
use quorate_node::wire::PacketKind;
use quorate_raft::ids::NodeId;

/// Maximum number of peers tracked. Beyond it, a peer without an open link is evicted.
const PEERS_MAX: usize = 256;

/// Counters of all peers.
#[derive(Debug, Default)]
pub(crate) struct TrafficTable(Mutex<BTreeMap<NodeId, Arc<PeerTraffic>>>);

impl TrafficTable {
    /// Records a new link and returns the peer's counters. If the table is full and nothing can be
    /// evicted, returns detached counters that are never reported.
    pub(crate) fn link_opened(&self, peer: NodeId) -> Arc<PeerTraffic> {
        let mut peers = lock(&self.0);
        if peers.len() >= PEERS_MAX && !peers.contains_key(&peer) {
            let linked = |traffic: &Arc<PeerTraffic>| Arc::strong_count(traffic) > 1;
            let evicted = peers.iter().find(|(_, traffic)| !linked(traffic)).map(|(id, _)| *id);
            match evicted {
                Some(evicted) => drop(peers.remove(&evicted)),
                None => return Arc::default(),
            }
        }
        let traffic = peers.entry(peer).or_default().clone();
        traffic.links.fetch_add(1, Ordering::Relaxed);
        traffic
    }

    /// Returns the current values of all counters.
    pub(crate) fn snapshot(&self) -> Vec<(NodeId, Traffic)> {
        let peers = lock(&self.0);
        peers.iter().map(|(peer, traffic)| (*peer, traffic.snapshot())).collect()
    }
}

/// The counters of one peer. Each is atomic, but a snapshot of all of them may be inconsistent by a
/// packet.
#[derive(Debug, Default)]
pub(crate) struct PeerTraffic {
    submitted: AtomicTally,
    sent: [AtomicTally; PacketKind::COUNT],
    received: [AtomicTally; PacketKind::COUNT],
    dropped: AtomicTally,
    links: AtomicU64,
}

impl PeerTraffic {
    /// Records that a packet was submitted for sending.
    pub(crate) fn submitted(&self, bytes: usize) {
        self.submitted.add(single_packet(bytes));
    }

    /// Records that submitted packets were discarded.
    pub(crate) fn dropped(&self, packets: PacketCount) {
        self.dropped.add(packets);
    }

    /// Records that packets were written to the socket.
    pub(crate) fn sent(&self, batch: &BatchTally) {
        for (count, packets) in self.sent.iter().zip(&batch.0) {
            if packets.messages > 0 {
                count.add(*packets);
            }
        }
    }

    /// Records that a packet was read from the socket.
    pub(crate) fn received(&self, packet: &[u8]) {
        self.received[PacketKind::of(packet) as usize].add(single_packet(packet.len()));
    }

    fn snapshot(&self) -> Traffic {
        // Read the sent and dropped counts before the submitted count, so that they never exceed
        // it.
        let sent = self.sent.each_ref().map(AtomicTally::get);
        let dropped = self.dropped.get();
        let completed = sent.iter().copied().sum::<PacketCount>() + dropped;
        let submitted = self.submitted.get();
        Traffic {
            sent,
            received: self.received.each_ref().map(AtomicTally::get),
            queued: PacketCount {
                messages: submitted.messages.saturating_sub(completed.messages),
                bytes: submitted.bytes.saturating_sub(completed.bytes),
            },
            dropped,
            links: self.links.load(Ordering::Relaxed),
        }
    }
}

/// Counts by kind of the packets in one socket write.
#[derive(Debug, Default)]
pub(crate) struct BatchTally([PacketCount; PacketKind::COUNT]);

impl BatchTally {
    pub(crate) fn add(&mut self, packet: &[u8]) {
        let count = &mut self.0[PacketKind::of(packet) as usize];
        *count = *count + single_packet(packet.len());
    }
}

#[derive(Debug, Default)]
struct AtomicTally {
    messages: AtomicU64,
    bytes: AtomicU64,
}

impl AtomicTally {
    fn add(&self, packets: PacketCount) {
        self.messages.fetch_add(packets.messages, Ordering::Relaxed);
        self.bytes.fetch_add(packets.bytes, Ordering::Relaxed);
    }

    fn get(&self) -> PacketCount {
        let messages = self.messages.load(Ordering::Relaxed);
        PacketCount { messages, bytes: self.bytes.load(Ordering::Relaxed) }
    }
}

/// The tally of one packet of `bytes` bytes.
pub(crate) fn single_packet(bytes: usize) -> PacketCount {
    PacketCount { messages: 1, bytes: bytes as u64 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queued_is_submitted_minus_sent_and_dropped() {
        let table = TrafficTable::default();
        let peer = table.link_opened(NodeId(1));
        (0..5).for_each(|_| peer.submitted(10));
        let mut batch = BatchTally::default();
        batch.add(&[0, 5, 0, 0, 0, 0, 0, 0, 0, 0]);
        batch.add(&[10; 10]);
        peer.sent(&batch);
        peer.dropped(single_packet(10));
        peer.received(&[0, 5, 0, 0, 0, 0, 0]);
        let snapshot = table.snapshot();
        let (node, traffic) = &snapshot[0];
        assert_eq!((*node, snapshot.len(), traffic.links), (NodeId(1), 1, 1));
        assert_eq!(traffic.queued, PacketCount { messages: 2, bytes: 20 });
        assert_eq!(traffic.sent[PacketKind::Alive as usize], single_packet(10));
        assert_eq!(traffic.sent[PacketKind::Requests as usize], single_packet(10));
        assert_eq!(traffic.received[PacketKind::Alive as usize], single_packet(7));
        assert_eq!(traffic.dropped, single_packet(10));
    }

    #[test]
    fn counters_outlive_links_and_only_unlinked_peers_are_evicted() {
        let table = TrafficTable::default();
        let kept = table.link_opened(NodeId(0));
        kept.submitted(1);
        table.link_opened(NodeId(1)).submitted(1);
        let again = table.link_opened(NodeId(1));
        assert_eq!(again.snapshot().links, 2);
        assert_eq!(again.snapshot().queued, single_packet(1));
        drop(again);
        (2..1_000).for_each(|id| drop(table.link_opened(NodeId(id))));
        let snapshot = table.snapshot();
        assert_eq!(snapshot.len(), PEERS_MAX);
        assert_eq!(snapshot[0].1.queued, single_packet(1), "a peer with a link is not evicted");
        let open: Vec<_> = (2_000..2_400).map(|id| table.link_opened(NodeId(id))).collect();
        assert_eq!((table.snapshot().len(), open.len()), (PEERS_MAX, 400));
    }
}
