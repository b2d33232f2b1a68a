//! Tests of the per-peer traffic counters.

use std::time::Duration;

use bytes::Bytes;
use quorate_node::stats::{PacketCount, Traffic};
use quorate_node::wire::ClusterPacket;
use quorate_node::wire::{CoordinatorRequest, LastHeard, Packet, PacketKind, encode_packet};
use quorate_raft::ids::NodeId;
use tokio::time::timeout;

use super::{Peer, link_to_stalled_peer, linked_pair};
use crate::NetEvent;

fn traffic_to(peer: &Peer, other: u128) -> Traffic {
    let counters = peer.net.traffic().into_iter().find(|(node, _)| *node == NodeId(other));
    counters.expect("counters exist for the peer").1
}

fn alive() -> Bytes {
    encode_packet(&Packet::Cluster(ClusterPacket::Alive {
        missed: Default::default(),
        heard: vec![LastHeard { node: NodeId(3), age_ms: 12 }],
    }))
    .into()
}

#[tokio::test]
async fn both_sides_count_by_kind_across_reconnects() {
    let (mut a, link_a, mut b, link_b) = linked_pair().await;
    let request: Bytes = encode_packet(&Packet::Cluster(ClusterPacket::Request {
        id: 1,
        request: CoordinatorRequest::Leave,
    }))
    .into();
    for _ in 0..10 {
        a.net.send(link_a, alive());
        b.packet().await;
    }
    b.net.send(link_b, request.clone());
    a.packet().await;
    a.net.close(link_a);
    assert!(matches!(b.non_notice_event().await, NetEvent::LinkDown { .. }));
    b.net.dial(a.addr());
    let (new_link, ..) = a.link_up().await;
    b.link_up().await;
    a.net.send(new_link, alive());
    b.packet().await;
    let eleven = PacketCount { messages: 11, bytes: 11 * alive().len() as u64 };
    let sent = traffic_to(&a, 2).sent[PacketKind::Alive as usize];
    let received = traffic_to(&b, 1).received[PacketKind::Alive as usize];
    assert_eq!((sent, received), (eleven, eleven));
    let one = PacketCount { messages: 1, bytes: request.len() as u64 };
    assert_eq!(traffic_to(&b, 1).sent[PacketKind::Requests as usize], one);
    assert_eq!(traffic_to(&a, 2).received[PacketKind::Requests as usize], one);
    for traffic in [traffic_to(&a, 2), traffic_to(&b, 1)] {
        let none = PacketCount::default();
        assert_eq!((traffic.links, traffic.queued, traffic.dropped), (2, none, none));
    }
}

#[tokio::test]
async fn packets_for_a_stalled_peer_count_as_queued_then_dropped() {
    let (mut a, link, _unread) = link_to_stalled_peer().await;
    let packet = Bytes::from(vec![5; 1024 * 1024]);
    let (mut submitted, mut max_queued) = (0, 0);
    while timeout(Duration::from_millis(1), a.event()).await.is_err() {
        a.net.send(link, packet.clone());
        submitted += 1;
        max_queued = max_queued.max(traffic_to(&a, 2).queued.messages);
        assert!(submitted < 1024, "the queue grows without bound");
    }
    assert!(max_queued > 1, "{max_queued}");
    assert!(matches!(a.non_notice_event().await, NetEvent::LinkDown { .. }));
    a.net.send(link, packet.clone());
    let counters = traffic_to(&a, 2);
    assert_eq!(counters.queued, PacketCount::default());
    let sent = counters.sent[PacketKind::Comparisons as usize];
    assert!(sent.messages > 0 && counters.dropped.messages > 0, "{counters:?}");
    assert_eq!(sent.messages + counters.dropped.messages, submitted, "{counters:?}");
    assert_eq!(counters.dropped.bytes, counters.dropped.messages * packet.len() as u64);
}
