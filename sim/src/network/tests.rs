//! Tests of the simulated network's ordering and failure behaviour.

use bytes::Bytes;
use quorate_node::NodeId;
use quorate_node::wire::PacketKind;

use super::{CloseNotice, LinkRef, MS, Network, StreamPacket, address};
use crate::plan::Plan;
use crate::plan::partitions::Partition;
use crate::queue::Queue;
use crate::world::{ProcessId, SimEvent};

/// A network of two hosts with an open link, and its event queue.
fn linked() -> (Network, Queue<SimEvent>, LinkRef) {
    let mut plan = Plan::fault_free(1, 2, 1).network;
    plan.jitter_percent = 300;
    let mut network = Network::new(1, plan);
    let mut queue = Queue::default();
    let ends = [ProcessId { host: 0, boot: 1 }, ProcessId { host: 1, boot: 1 }];
    network.open(&mut queue, 0, ends, [NodeId(1), NodeId(2)], address(1));
    let mut opened = None;
    while let Some((_, event)) = queue.pop() {
        if let SimEvent::LinkUp { link, side } = event {
            assert_eq!(network.complete_handshake(link, side), Some(ends[side]));
            opened = Some(link);
        }
    }
    (network, queue, opened.expect("the link comes up"))
}

/// The tag of an ordinary packet. The next constant is the tag of a low-priority one, which may be
/// overtaken.
const IN_ORDER: u8 = 5;
const LOW_PRIORITY: u8 = 1;

fn send(network: &mut Network, queue: &mut Queue<SimEvent>, now: u64, link: LinkRef, number: u8) {
    send_as(network, queue, now, link, [IN_ORDER, number]);
}

fn send_as(
    network: &mut Network,
    queue: &mut Queue<SimEvent>,
    now: u64,
    link: LinkRef,
    bytes: [u8; 2],
) {
    assert_eq!(PacketKind::of(&bytes).is_low_priority(), bytes[0] == LOW_PRIORITY);
    let packet = StreamPacket {
        pre_vote: false,
        appends: 0,
        trace_id: None,
        bytes: Bytes::copy_from_slice(&bytes),
    };
    network.send(queue, now, link.id(0), packet);
}

/// Drains the queue and returns the numbers of the packets that reach the accepting end, in order.
fn received(network: &mut Network, queue: &mut Queue<SimEvent>) -> Vec<u8> {
    let mut got = Vec::new();
    while let Some((now, event)) = queue.pop() {
        match event {
            SimEvent::Packet { link, side: 1, packet } => {
                got.extend(network.arrival(link, 1).map(|_| packet.bytes[1]));
            }
            SimEvent::Retransmit { link, side } => network.retransmit(queue, now, link, side),
            SimEvent::LinkDown { link, side } => {
                network.mark_down(link, side);
            }
            _ => {}
        }
    }
    got
}

#[test]
fn stream_stays_ordered_under_jitter() {
    let (mut network, mut queue, link) = linked();
    for number in 0..100 {
        send(&mut network, &mut queue, 10 * MS + u64::from(number), link, number);
    }
    assert_eq!(received(&mut network, &mut queue), (0..100).collect::<Vec<u8>>());
}

#[test]
fn low_priority_packets_are_overtaken_but_stay_ordered() {
    let (mut network, mut queue, link) = linked();
    for number in 0..100 {
        let kind = if number % 2 == 0 { IN_ORDER } else { LOW_PRIORITY };
        send_as(&mut network, &mut queue, 10 * MS + u64::from(number), link, [kind, number]);
    }
    let got = received(&mut network, &mut queue);
    assert!(!got.is_sorted(), "nothing was overtaken");
    let (even, odd): (Vec<u8>, Vec<u8>) = got.into_iter().partition(|number| number % 2 == 0);
    assert_eq!(even, (0..100).step_by(2).collect::<Vec<u8>>());
    assert_eq!(odd, (1..100).step_by(2).collect::<Vec<u8>>());
}

#[test]
fn blocked_packets_arrive_in_order_after_healing() {
    let (mut network, mut queue, link) = linked();
    network.partitions.begin(Partition::one_way(1, 0b01, 0b10, true, true));
    for number in 0..5 {
        send(&mut network, &mut queue, 10 * MS, link, number);
    }
    network.partitions.heal(1);
    send(&mut network, &mut queue, 11 * MS, link, 5);
    assert_eq!(received(&mut network, &mut queue), [0, 1, 2, 3, 4, 5]);
}

#[test]
fn blocked_stream_is_reset_at_both_ends() {
    let (mut network, mut queue, link) = linked();
    network.partitions.begin(Partition::one_way(1, 0b01, 0b10, true, true));
    send(&mut network, &mut queue, 10 * MS, link, 0);
    assert_eq!(received(&mut network, &mut queue), [0_u8; 0]);
    assert!(network.links.get(link).is_none(), "both ends have closed");
}

#[test]
fn reset_loses_packets_in_flight_and_notifies_both_ends() {
    let (mut network, mut queue, link) = linked();
    send(&mut network, &mut queue, 10 * MS, link, 7);
    network.reset(&mut queue, 10 * MS, link);
    let mut notifications = [0; 2];
    while let Some((_, event)) = queue.pop() {
        match event {
            SimEvent::Packet { link, side, .. } => {
                assert_eq!(network.arrival(link, side), None);
            }
            SimEvent::LinkDown { link, side } => {
                assert!(matches!(network.mark_down(link, side), CloseNotice::Down(_)));
                notifications[side] += 1;
            }
            _ => {}
        }
    }
    assert_eq!(notifications, [1, 1]);
}

#[test]
fn reused_link_slot_gets_a_new_id() {
    let (mut network, mut queue, old) = linked();
    network.reset(&mut queue, 0, old);
    received(&mut network, &mut queue);
    let ends = [ProcessId { host: 0, boot: 2 }, ProcessId { host: 1, boot: 2 }];
    network.open(&mut queue, 0, ends, [NodeId(1), NodeId(2)], address(1));
    let new = std::iter::from_fn(|| queue.pop()).find_map(|(_, event)| match event {
        SimEvent::LinkUp { link, .. } => Some(link),
        _ => None,
    });
    let new = new.expect("opened");
    assert_ne!(new.id(0), old.id(0));
    assert_eq!(LinkRef::from_id(new.id(1)), (new, 1));
    assert!(network.links.get(old).is_none());
}

#[test]
fn multicast_reaches_all_hosts_except_partitioned_ones() {
    let (mut network, mut queue, _) = linked();
    network.partitions.begin(Partition::one_way(1, 0b001, 0b100, true, false));
    network.multicast(&mut queue, 0, 0, 4, (None, &Bytes::from_static(b"hello")));
    let mut reached: Vec<usize> = Vec::new();
    while let Some((_, event)) = queue.pop() {
        if let SimEvent::Datagram { to, .. } = event {
            reached.push(to);
        }
    }
    reached.sort_unstable();
    assert_eq!(reached, [0, 1, 3]);
}
