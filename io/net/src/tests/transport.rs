//! Tests of the transport on 127.0.0.1.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use quorate_cluster::DialError;
use quorate_cluster::wire::PACKET_BYTES_MAX;
use quorate_node::wire;
use quorate_node::wire::ClusterPacket;
use quorate_node::wire::Packet;
use quorate_raft::ids::NodeId;
use quorate_sql::RequestError;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use super::{
    Peer, TEST_TIMEOUT, config, credentials, link_to_stalled_peer, linked_pair, listen,
    wrong_credentials,
};
use crate::handshake::messages::{HELLO_BYTES, Initiator, header};
use crate::handshake::{Established, initiate};
use crate::{Credentials, NetConfig, NetEvent, NetLimits, NetNotice, StartError, Transport};

#[tokio::test]
async fn packets_of_all_lengths_arrive_in_order_in_both_directions() {
    let (mut a, link_a, mut b, link_b) = linked_pair().await;
    // No packet begins with one of these bytes, so none has a low priority.
    let lengths = [0, 1, 1200, 65_515, 65_519, 65_520, 300_000, PACKET_BYTES_MAX, 5];
    for (n, length) in (100_u8..).zip(lengths) {
        a.net.send(link_a, vec![n; length].into());
        b.net.send(link_b, vec![n; length].into());
    }
    for (n, length) in (100_u8..).zip(lengths) {
        assert!(b.packet().await == vec![n; length]);
        assert!(a.packet().await == vec![n; length]);
    }
}

#[tokio::test]
async fn close_flushes_the_queue_and_notifies_only_the_peer() {
    let (mut a, link_a, mut b, link_b) = linked_pair().await;
    // Unread data at the closing side must not make the peer lose the last packets.
    b.net.send(link_b, vec![1; 3_000_000].into());
    for n in 100..200_u8 {
        a.net.send(link_a, vec![n; 10_000].into());
    }
    a.net.close(link_a);
    a.net.send(link_a, Bytes::from_static(b"too late"));
    for n in 100..200_u8 {
        assert_eq!(b.packet().await, vec![n; 10_000]);
    }
    assert!(matches!(b.non_notice_event().await, NetEvent::LinkDown { link } if link == link_b));
    assert!(a.is_quiet().await);
}

#[tokio::test]
async fn queued_events_of_a_closed_link_are_stale() {
    let (mut a, link_a, b, link_b) = linked_pair().await;
    b.net.send(link_b, Bytes::from_static(b"one"));
    b.net.close(link_b);
    let first = timeout(TEST_TIMEOUT, a.events.recv()).await.unwrap().unwrap();
    let second = timeout(TEST_TIMEOUT, a.events.recv()).await.unwrap().unwrap();
    assert!(matches!(first, NetEvent::Packet { .. }) && a.net.is_current(&first));
    assert!(matches!(second, NetEvent::LinkDown { .. }));
    a.net.close(link_a);
    assert!(!a.net.is_current(&first) && !a.net.is_current(&second));
}

#[tokio::test]
async fn wrong_credentials_are_rejected_and_later_dials_succeed() {
    let mut b = Peer::start(config(), 2);
    for (difference, other) in wrong_credentials() {
        let mut a = Peer::start(NetConfig { credentials: other.clone(), ..config() }, 1);
        a.net.dial(b.addr());
        assert_eq!(a.dial_failed().await, (b.addr(), DialError::Refused), "{difference}");
        assert!(matches!(b.non_notice_event().await, NetEvent::PeerRefused { .. }), "{difference}");
        assert!(a.is_quiet().await && b.is_quiet().await, "{difference}: further events");
    }
    let mut a = Peer::start(config(), 1);
    a.net.dial(b.addr());
    assert_eq!(a.link_up().await.1, NodeId(2));
    assert_eq!(b.link_up().await.1, NodeId(1));
}

/// Proxies one connection and counts the bytes in each direction.
async fn tap(listener: TcpListener, to: SocketAddr) -> (u64, u64) {
    let (mut near, _) = listener.accept().await.unwrap();
    let mut far = TcpStream::connect(to).await.unwrap();
    tokio::io::copy_bidirectional(&mut near, &mut far).await.unwrap_or_default()
}

#[tokio::test]
async fn rejection_and_success_have_the_same_length_on_the_wire() {
    let mut byte_counts = Vec::new();
    let variants =
        std::iter::once(credentials()).chain(wrong_credentials().iter().map(|(_, c)| c.clone()));
    for credentials in variants {
        let mut b = Peer::start(config(), 2);
        let listener = listen().await;
        let tap_addr = listener.local_addr().unwrap();
        let tap = tokio::spawn(tap(listener, b.addr()));
        let mut a = Peer::start(NetConfig { credentials, ..config() }, 1);
        a.net.dial(tap_addr);
        if let NetEvent::LinkUp { link, .. } = a.non_notice_event().await {
            b.link_up().await;
            a.net.close(link);
        }
        byte_counts.push(timeout(TEST_TIMEOUT, tap).await.unwrap().unwrap());
    }
    assert!(
        byte_counts[0].0 > 0 && byte_counts.iter().all(|s| *s == byte_counts[0]),
        "{byte_counts:?}"
    );
}

#[tokio::test]
async fn version_mismatch_is_reported_on_both_sides() {
    let mut b = Peer::start(config(), 2);
    let mut stream = TcpStream::connect(b.addr()).await.unwrap();
    let mut hello = Initiator::new(&credentials(), NodeId(1)).1;
    hello[4..6].copy_from_slice(&[200, 201]);
    stream.write_all(&hello).await.unwrap();
    let event = b.event().await;
    let NetEvent::Notice(NetNotice::VersionMismatch { mismatch, .. }) = event else {
        panic!("expected VersionMismatch, got {event:?}");
    };
    assert_eq!(mismatch.found.to_string(), "200 to 201");
    let mut answer = Vec::new();
    timeout(TEST_TIMEOUT, stream.read_to_end(&mut answer)).await.unwrap().unwrap();
    assert_eq!(answer, header());

    let newer = listen().await;
    b.net.dial(newer.local_addr().unwrap());
    let (mut stream, _) = newer.accept().await.unwrap();
    stream.write_all(&hello[..6]).await.unwrap();
    // The notice is rate-limited per address and not repeated, but the dial still fails.
    assert_eq!(b.dial_failed().await.1, DialError::Unreachable);
}

#[tokio::test]
async fn closed_port_fails_immediately_and_can_be_redialed() {
    let closed = listen().await.local_addr().unwrap();
    let mut patient = config();
    patient.limits.connect_timeout = TEST_TIMEOUT * 10;
    let mut a = Peer::start(patient, 1);
    for _ in 0..3 {
        a.net.dial(closed);
        assert_eq!(a.dial_failed().await, (closed, DialError::Unreachable));
    }
}

#[tokio::test]
async fn silent_peer_is_unreachable_after_the_handshake_timeout() {
    let silent = listen().await;
    let limits = NetLimits { handshake_timeout: Duration::from_millis(100), ..Default::default() };
    let mut a = Peer::with_limits(limits, 1);
    a.net.dial(silent.local_addr().unwrap());
    assert_eq!(a.dial_failed().await.1, DialError::Unreachable);
}

#[tokio::test]
async fn self_dial_is_detected() {
    let mut a = Peer::start(config(), 1);
    let me = a.addr();
    a.net.dial(me);
    assert_eq!(a.dial_failed().await, (me, DialError::Myself));
    assert!(a.is_quiet().await, "the accepting side reports nothing");
}

#[tokio::test]
async fn duplicate_node_id_is_reported_on_both_sides() {
    let (mut a, mut b) = (Peer::start(config(), 1), Peer::start(config(), 1));
    b.net.dial(a.addr());
    let same_process = b.event().await;
    assert!(matches!(same_process, NetEvent::DialFailed { error: DialError::Myself, .. }));
    // Deriving the credentials again gives a new process id, as in another process.
    let credentials = Credentials::derive("group", "password", None);
    let mut copy = Peer::start(NetConfig { credentials, ..config() }, 1);
    copy.net.dial(a.addr());
    for peer in [&mut a, &mut copy] {
        let event = peer.event().await;
        assert!(matches!(event, NetEvent::Notice(NetNotice::DuplicateNodeId { .. })), "{event:?}");
        assert_eq!(peer.link_up().await.1, NodeId(1), "the core decides which node is outdated");
    }
}

#[tokio::test]
async fn concurrent_dials_to_one_address_are_merged() {
    let mut b = Peer::start(config(), 2);
    let mut a = Peer::start(config(), 1);
    for _ in 0..10 {
        a.net.dial(b.addr());
    }
    a.link_up().await;
    b.link_up().await;
    assert!(a.is_quiet().await && b.is_quiet().await);
    a.net.dial(b.addr());
    assert_eq!(a.link_up().await.0.0, 2, "a dial can be repeated, and link ids are not reused");
}

#[test]
fn preferred_port_is_tried_first_if_in_range() {
    let order = |port_preferred, port_auto_increment| {
        let range = NetConfig { port: 2434, port_count: 3, ..config() };
        let config = NetConfig { port_preferred, port_auto_increment, ..range };
        config.ports_in_order().collect::<Vec<u16>>()
    };
    assert_eq!(order(None, true), [2434, 2435, 2436]);
    assert_eq!(order(Some(2436), true), [2436, 2434, 2435]);
    assert_eq!(order(Some(2437), true), [2434, 2435, 2436], "outside the range");
    assert_eq!(order(Some(2436), false), [2434], "without auto-increment");
}

#[tokio::test]
async fn port_auto_increments_and_the_error_names_the_range() {
    // This needs three consecutive free ports. Another test may take one, so retry.
    for _ in 0..50 {
        let first = Peer::start(config(), 1);
        let port = first.addr().port();
        let Some(last) = port.checked_add(2) else { continue };
        let with_count =
            |count| NetConfig { port, port_count: count, port_auto_increment: true, ..config() };
        let (sender, _events) = tokio::sync::mpsc::channel(16);
        let start = |config| Transport::start(config, NodeId(9), sender.clone());
        let (Ok(second), Ok(third)) = (start(with_count(3)), start(with_count(3))) else {
            continue;
        };
        if (second.local_addr().port(), third.local_addr().port()) != (port + 1, last) {
            continue;
        }
        let full = start(with_count(3)).err().unwrap();
        assert!(
            matches!(full, StartError::NoFreePort { first, last: l, .. } if first == port && l == last),
            "{full}"
        );
        assert!(full.to_string().contains(&format!("{port} to {last}")));
        let fixed = NetConfig { port_auto_increment: false, ..with_count(3) };
        let taken = start(fixed).err().unwrap();
        assert!(matches!(taken, StartError::PortInUse { port: p, .. } if p == port), "{taken}");
        return;
    }
    panic!("no three free ports in a row in fifty attempts");
}

#[tokio::test]
async fn port_can_be_rebound_immediately_after_shutdown() {
    let (a, _, b, _) = linked_pair().await;
    let addr = b.addr();
    b.net.shutdown().await;
    let restarted = NetConfig { port: addr.port(), port_auto_increment: false, ..config() };
    let mut restarted = Peer::start(restarted, 2);
    assert_eq!(restarted.addr(), addr);
    a.net.dial(addr);
    restarted.link_up().await;
}

#[tokio::test]
async fn outgoing_connections_use_the_allowed_ports() {
    let free = Peer::start(config(), 9).addr().port();
    let ports = free..=free.saturating_add(20);
    let mut a = Peer::start(NetConfig { outbound_ports: vec![ports.clone()], ..config() }, 1);
    let listener = listen().await;
    a.net.dial(listener.local_addr().unwrap());
    let (stream, from) = timeout(TEST_TIMEOUT, listener.accept()).await.unwrap().unwrap();
    assert!(ports.contains(&from.port()), "{from} not in {ports:?}");
    drop(stream);
    assert!(matches!(a.non_notice_event().await, NetEvent::DialFailed { .. }));
}

#[tokio::test]
async fn binding_a_foreign_address_fails() {
    let (sender, _events) = tokio::sync::mpsc::channel(16);
    let config = NetConfig { bind: "192.0.2.1".parse().unwrap(), ..config() };
    let error = Transport::start(config, NodeId(1), sender).err().unwrap();
    assert!(matches!(error, StartError::NoSuchAddress { .. }), "{error}");
}

#[tokio::test]
async fn public_address_defaults_to_the_bound_port() {
    let public = |port| crate::PublicAddress { ip: "198.51.100.7".parse().unwrap(), port };
    let a = Peer::start(NetConfig { public_address: Some(public(None)), ..config() }, 1);
    assert_eq!(a.net.advertised_addr().to_string(), format!("198.51.100.7:{}", a.addr().port()));
    let b = Peer::start(NetConfig { public_address: Some(public(Some(7))), ..config() }, 1);
    assert_eq!(b.net.advertised_addr().to_string(), "198.51.100.7:7");
    let c = Peer::start(config(), 1);
    assert_eq!(c.net.advertised_addr(), c.addr());
}

#[tokio::test]
async fn stalled_peer_is_disconnected_with_bounded_memory() {
    let (mut a, link, _unread) = link_to_stalled_peer().await;
    let packet = Bytes::from(vec![7; 1024 * 1024]);
    let mut sent = 0;
    let notice = loop {
        a.net.send(link, packet.clone());
        sent += packet.len();
        assert!(sent < 1 << 30, "the queue grows without bound");
        if let Ok(event) = timeout(Duration::from_millis(1), a.event()).await {
            break event;
        }
    };
    let NetEvent::Notice(NetNotice::SlowPeer { queued_bytes, .. }) = notice else {
        panic!("expected SlowPeer, got {notice:?}");
    };
    assert!(queued_bytes <= 2 * PACKET_BYTES_MAX + 2 * packet.len(), "{queued_bytes}");
    assert!(matches!(a.non_notice_event().await, NetEvent::LinkDown { link: l } if l == link));
    assert_eq!(a.net.counters().links_slow, 1);
}

/// Both peers are healthy; the queue is just temporarily large.
#[tokio::test]
async fn burst_of_large_responses_neither_closes_nor_blocks_the_link() {
    let (a, link_a, mut b, _) = linked_pair().await;
    let answer = wire::encode_packet(&Packet::SqlReply {
        id: 7,
        response: RequestError::Unavailable("x".repeat(4 * 1024 * 1024)).into(),
    });
    let answer = Bytes::from(answer);
    for _ in 0..40 {
        a.net.send(link_a, answer.clone());
    }
    let alive = Bytes::from(wire::encode_packet(&Packet::Cluster(ClusterPacket::Alive {
        heard: vec![],
        missed: [].into(),
    })));
    a.net.send(link_a, alive.clone());
    let mut received = Vec::new();
    while received.len() < 41 {
        received.push(b.packet().await);
    }
    let position =
        received.iter().position(|bytes| *bytes == alive).expect("the heartbeat arrived");
    assert!(position < 5, "{position} responses arrived before the heartbeat");
    assert!(received.iter().enumerate().all(|(n, bytes)| n == position || *bytes == answer));
}

/// A snapshot transfer can saturate the link for a long time.
#[tokio::test]
async fn responses_are_not_starved_by_priority_traffic() {
    let (a, link_a, mut b, _) = linked_pair().await;
    // These packets have the same priority as snapshot chunks.
    let chunk = Bytes::from(vec![200; 256 * 1024]);
    for _ in 0..400 {
        a.net.send(link_a, chunk.clone());
    }
    let response = RequestError::Busy.into();
    let answer = Bytes::from(wire::encode_packet(&Packet::SqlReply { id: 7, response }));
    a.net.send(link_a, answer.clone());
    let mut before = 0;
    while b.packet().await != answer {
        before += 1;
    }
    assert!(before < 100, "{before} chunks arrived before the response");
}

#[tokio::test]
async fn oversized_packet_closes_the_link() {
    let (mut a, link_a, mut b, _) = linked_pair().await;
    a.net.send(link_a, vec![0; PACKET_BYTES_MAX + 1].into());
    assert!(matches!(a.non_notice_event().await, NetEvent::LinkDown { .. }));
    assert!(matches!(b.non_notice_event().await, NetEvent::LinkDown { .. }));
}

/// Opens a raw connection to `peer` and completes the handshake.
async fn raw_link(peer: &mut Peer) -> (TcpStream, Established) {
    let mut stream = TcpStream::connect(peer.addr()).await.unwrap();
    let established = initiate(&mut stream, &credentials(), NodeId(7)).await.unwrap();
    peer.link_up().await;
    (stream, established)
}

/// Asserts that the other side closes `stream` without sending anything.
async fn assert_closed(stream: &mut TcpStream) {
    let read = timeout(TEST_TIMEOUT, stream.read(&mut [0])).await.expect("closed in time");
    assert!(matches!(read, Ok(0) | Err(_)));
}

#[tokio::test]
async fn invalid_records_close_only_their_own_link() {
    let mut b = Peer::start(config(), 2);
    let (mut good_stream, mut good) = raw_link(&mut b).await;
    for attack in 0..4 {
        let (mut stream, mut established) = raw_link(&mut b).await;
        let mut record = vec![0, 4 + 1 + 16];
        established.session.encryptor.encrypt(&[0, 0, 0, 1, 9], &mut record).unwrap();
        let mut bytes = record.clone();
        match attack {
            0 => bytes = vec![0xee; 70_000],
            1 => bytes[7] ^= 1,
            2 => bytes.extend_from_slice(&record),
            _ => bytes.truncate(9),
        }
        stream.write_all(&bytes).await.unwrap();
        if attack == 3 {
            stream.shutdown().await.unwrap();
        }
        if attack == 2 {
            assert_eq!(b.packet().await, [9][..], "the first of the two is genuine");
        }
        assert!(matches!(b.non_notice_event().await, NetEvent::LinkDown { .. }), "attack {attack}");
    }
    assert_eq!(b.net.counters().links_bad, 3, "a truncated record is only a lost connection");
    let mut record = vec![0, 4 + 1 + 16];
    good.session.encryptor.encrypt(&[0, 0, 0, 1, 5], &mut record).unwrap();
    good_stream.write_all(&record).await.unwrap();
    assert_eq!(b.packet().await, [5][..], "other links are unaffected");
}

#[tokio::test]
async fn half_open_connections_are_limited_and_time_out() {
    let limits = NetLimits {
        half_open_max: 8,
        half_open_per_source_max: 8,
        handshake_timeout: Duration::from_millis(500),
        ..Default::default()
    };
    let mut b = Peer::with_limits(limits, 2);
    let mut idle = Vec::new();
    for _ in 0..50 {
        idle.push(TcpStream::connect(b.addr()).await.unwrap());
    }
    let mut rejected = 0;
    let mut max_half_open = 0;
    while rejected < 42 {
        rejected = b.net.counters().handshakes_rejected;
        max_half_open = max_half_open.max(b.net.connection_counts().1);
        sleep(Duration::from_millis(5)).await;
    }
    assert!(max_half_open <= 8);
    // The admitted connections eventually time out, which frees their slots.
    for stream in &mut idle {
        assert_closed(stream).await;
    }
    let mut a = Peer::start(config(), 1);
    a.net.dial(b.addr());
    a.link_up().await;
    b.link_up().await;
}

#[tokio::test]
async fn password_guessing_is_throttled_without_delaying_valid_peers() {
    let limits = NetLimits {
        penalty_initial: Duration::from_secs(30),
        penalty_max: Duration::from_secs(30),
        half_open_per_source_max: 3,
        ..Default::default()
    };
    let mut b = Peer::with_limits(limits, 2);
    let guess = async |b: &mut Peer| {
        let mut stream = TcpStream::connect(b.addr()).await.unwrap();
        let (initiator, hello) = Initiator::new(&wrong_credentials()[1].1, NodeId(1));
        stream.write_all(&hello).await.unwrap();
        let mut challenges = [[0; HELLO_BYTES + 32]; 2];
        stream.read_exact(challenges.as_flattened_mut()).await.unwrap();
        let proof = initiator.prove(&challenges[0]).unwrap().1;
        stream.write_all([proof; 2].as_flattened()).await.unwrap();
        assert!(matches!(b.non_notice_event().await, NetEvent::PeerRefused { .. }));
        // Disconnect without waiting for the answer. This must not free the slot.
    };
    guess(&mut b).await;
    guess(&mut b).await;
    let mut a = Peer::start(config(), 1);
    a.net.dial(b.addr());
    a.link_up().await;
    b.link_up().await;
    guess(&mut b).await;
    assert_eq!(b.net.connection_counts().1, 3);
    // The fourth guess is rejected before the handshake.
    assert_closed(&mut TcpStream::connect(b.addr()).await.unwrap()).await;
}

#[tokio::test]
async fn foreign_protocol_is_reported_once_and_not_as_an_auth_failure() {
    let mut b = Peer::start(config(), 2);
    for _ in 0..3 {
        let mut stream = TcpStream::connect(b.addr()).await.unwrap();
        stream.write_all(b"GET /status HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        let _ = timeout(TEST_TIMEOUT, stream.read(&mut [0])).await.expect("closed in time");
    }
    let event = b.event().await;
    assert!(matches!(event, NetEvent::Notice(NetNotice::NotQuorate { .. })), "{event:?}");
    let again = timeout(Duration::from_millis(100), b.event()).await;
    assert!(again.is_err(), "the notice is sent only once");
    assert_eq!(b.net.counters().handshakes_failed, 3);
    assert_eq!(b.net.counters().peers_refused, 0);
}

#[tokio::test]
async fn links_beyond_the_limit_are_rejected() {
    let limits = NetLimits { links_max: 2, ..Default::default() };
    let mut b = Peer::with_limits(limits, 2);
    let _one = raw_link(&mut b).await;
    let _two = raw_link(&mut b).await;
    let mut stream = TcpStream::connect(b.addr()).await.unwrap();
    let _three = initiate(&mut stream, &credentials(), NodeId(7)).await.unwrap();
    assert_closed(&mut stream).await;
    assert_eq!(b.net.connection_counts().0, 2);
}

#[tokio::test]
async fn stalled_peer_does_not_block_close_or_shutdown() {
    let limits = NetLimits { flush_timeout: Duration::from_millis(100), ..Default::default() };
    let mut b = Peer::with_limits(limits, 2);
    let (mut closed, _one) = raw_link(&mut b).await;
    let (mut stopped, _two) = raw_link(&mut b).await;
    for link in [1, 2] {
        for _ in 0..8 {
            b.net.send(quorate_raft::ids::LinkId(link), vec![0; 4 * 1024 * 1024].into());
        }
    }
    b.net.close(quorate_raft::ids::LinkId(1));
    timeout(TEST_TIMEOUT, b.net.shutdown()).await.expect("shutdown completes");
    for stream in [&mut closed, &mut stopped] {
        // Nothing was read so far. Expect the data in the kernel's buffers, then the end of the
        // stream.
        let rest = timeout(TEST_TIMEOUT, tokio::io::copy(stream, &mut tokio::io::sink())).await;
        let rest = rest.expect("the connection has ended");
        assert!(rest.is_err() || rest.is_ok_and(|bytes| bytes < 32 * 1024 * 1024));
    }
}

#[tokio::test]
async fn progress_of_a_slow_packet_is_reported() {
    let (mut a, link, mut stream) = link_to_stalled_peer().await;
    // The longest record is announced, and then arrives one byte at a time.
    stream.write_all(&u16::MAX.to_be_bytes()).await.unwrap();
    let trickle = tokio::spawn(async move {
        while stream.write_all(&[0]).await.is_ok() {
            sleep(Duration::from_millis(10)).await;
        }
    });
    for _ in 0..2 {
        let event = a.event().await;
        assert!(matches!(event, NetEvent::Receiving { link: on } if on == link), "{event:?}");
    }
    trickle.abort();
}
