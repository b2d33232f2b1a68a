//! Codec tests: decoding any input terminates without a panic or excessive allocation.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use proptest::prelude::*;
use quorate_node::configuration::{Addresses, ConfigCommand, Configuration};
use quorate_node::raft::{Body, Entry, Latency, Message, Payload, Snapshot};
use quorate_node::shard::{Ballot, HashUnavailable, Verdict, VerifyMark, VerifyStep};
use quorate_node::sql::{Op, RequestError, Statements};
use quorate_node::stats::{NodeStats, OwnedShard, PacketCount, StatsDetail, Traffic};
use quorate_node::transfer::CopyMessage;
use quorate_node::wire::ClusterPacket;
use quorate_node::wire::*;
use quorate_node::{
    ClusterId, ConfigVersion, Incarnation, Index, LogId, NodeId, Term, configuration,
};

fn address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 2434))
}

fn samples() -> Vec<Packet> {
    let addresses = Addresses { client: Some(address()), ..Addresses::of_node(address()) };
    let hello = Hello {
        zone: Some("rome".to_owned()),
        name: "n1".to_owned(),
        incarnation: Incarnation::new(3, 99),
        recent: vec![Incarnation::new(1, 8), Incarnation::new(3, 9)],
        writes: 40,
        is_active: true,
        last_index: Index(7),
        term: Term(2),
        committed: None,
        addresses: addresses.clone(),
        your_impairment: (ConfigVersion(3), None),
    };
    let payload = Payload::Data(vec![7; 300].into());
    let entry = |index| Entry { index: Index(index), term: Term(2), payload: payload.clone() };
    let (prev_index, prev_term, entries) = (Index(4), Term(1), (5..9).map(entry).collect());
    let body = Body::Append { prev_index, prev_term, entries, commit: Index(5) };
    let message = Message { term: Term(2), body };
    let name = "n2".to_owned();
    let request =
        CoordinatorRequest::Join { name, addresses, dissolved_from: Vec::new(), import: None };
    vec![
        Packet::Cluster(ClusterPacket::Hello(hello)),
        Packet::Cluster(ClusterPacket::Welcome { incarnation: Incarnation::new(1, 2) }),
        Packet::Cluster(ClusterPacket::Raft {
            cluster: ClusterId(5),
            log: LogId(0),
            message,
            writes: 41,
        }),
        Packet::Cluster(ClusterPacket::Alive {
            missed: Default::default(),
            heard: vec![LastHeard { node: NodeId(3), age_ms: 12 }],
        }),
        Packet::Cluster(ClusterPacket::Request { id: 4, request }),
        Packet::StatsRequest { id: 300, detail: StatsDetail::Statements("demo".into()) },
        Packet::StatsResponse { id: 300, stats: Box::new(stats()) },
    ]
}

fn stats() -> NodeStats {
    let (total_us, worst_us) = (1 << 40, 70_000);
    let latency = Latency { acknowledged: 900, total_us, worst_us, waiting_us: 3, behind: 5 };
    let tally = PacketCount { messages: 1 << 33, bytes: 1 << 50 };
    let traffic = Traffic {
        sent: [tally; PacketKind::COUNT],
        queued: PacketCount { messages: 1, bytes: 100 },
        links: 2,
        ..Traffic::default()
    };
    NodeStats {
        owned: vec![
            OwnedShard { log: LogId(1), term: Term(9), voters: 3, scrubbed_seconds: None },
            OwnedShard { log: LogId(2), term: Term(9), voters: 3, scrubbed_seconds: Some(5) },
        ],
        followers: vec![(NodeId(7), latency)],
        traffic: vec![(NodeId(7), traffic)],
        ..NodeStats::default()
    }
}

/// One Raft message of each type.
fn bodies() -> Vec<Body> {
    let (index, term, last_index, last_term) = (Index(200), Term(3), Index(1 << 40), Term(300));
    let snapshot = Snapshot { index, term, ..Snapshot::default() };
    vec![
        Body::PreVote { next: term, last_index, last_term },
        Body::PreVoteReply { next: term, granted: true },
        Body::Vote { last_index, last_term, transfer: false },
        Body::VoteReply { granted: false, silence_ms: None, has_locks: false },
        Body::Append { prev_index: index, prev_term: term, entries: vec![], commit: index },
        Body::Appended { matched: index },
        Body::AppendRefused { prev_index: index, hint_index: index, hint_term: term },
        Body::Install { snapshot: Box::new(snapshot) },
        Body::Heartbeat { commit: index, round: 7, has_locks: false },
        Body::HeartbeatReply { round: 7 },
        Body::TimeoutNow,
        Body::AskStored { index: Index(3), term: Some(Term(2)) },
        Body::Stored { index: Index(3) },
    ]
}

fn config() -> Configuration {
    let bootstrap = ConfigCommand::Bootstrap {
        secret: quorate_node::ClusterSecret::default(),
        cluster: ClusterId(5),
        group: "default".to_owned(),
        node: NodeId(1),
        name: "n1".to_owned(),
        addresses: Addresses::of_node(address()),
        incarnation: Incarnation::new(1, 2),
        defaults: Box::default(),
        dissolved_from: Vec::new(),
    };
    let mut config = None;
    configuration::apply(&mut config, &bootstrap).expect("the bootstrap command is valid");
    config.expect("the cluster is bootstrapped")
}

/// One packet of each type that `samples` does not cover.
fn other_samples() -> Vec<Packet> {
    let (cluster, log, id) = (ClusterId(u128::MAX), LogId(u64::MAX), 1 << 50);
    let mark = VerifyMark { term: Term(1), number: 1 };
    let (error, transaction) = (RequestError::Busy, Statements::default());
    let message = |body| Message { term: Term(1 << 20), body };
    let raft = |body| {
        Packet::Cluster(ClusterPacket::Raft {
            cluster,
            log,
            message: message(body),
            writes: 1 << 40,
        })
    };
    let mut all: Vec<Packet> = bodies().into_iter().map(raft).collect();
    all.extend([
        Packet::Cluster(ClusterPacket::Stale(StaleReason::UnknownIncarnation(Incarnation::new(
            1, 2,
        )))),
        Packet::Cluster(ClusterPacket::Response { id, response: CoordinatorResponse::Unknown }),
        Packet::Cluster(ClusterPacket::Logs {
            cluster,
            messages: vec![(log, message(Body::TimeoutNow))],
            writes: 1,
        }),
        Packet::Sql {
            id,
            log,
            transaction,
            op: Op::Write,
            timeout_ms: 5,
            caller: None,
            client: Some([10, 0, 0, 7].into()),
            connection: None,
            may_relay: true,
        },
        Packet::Cancel(quorate_node::activity::ActivityId::Transaction(log, id)),
        Packet::Copy { cluster, log, message: CopyMessage::Preparing { transfer: 1 } },
        Packet::Copies { cluster, copies: vec![] },
        Packet::SqlReply { id, response: error.into() },
        Packet::Verify { log, mark, step: VerifyStep::End(Verdict::Majority, Vec::new()) },
        Packet::Verified {
            log,
            mark,
            ballot: Ballot { hashed: Err(HashUnavailable::Busy), donor: None, generation: None },
        },
        Packet::Cluster(ClusterPacket::RelayedConfig(Box::new(config()))),
        Packet::Cluster(ClusterPacket::Witnessed { writes: 1, reports: Vec::new() }),
        Packet::LocalPeers(Default::default()),
        Packet::SqliteVersions(Vec::new()),
        Packet::Barrier { id: 1, version: ConfigVersion(2), scope: BarrierScope::Membership },
        Packet::BarrierReached { id: 1 },
        Packet::Cluster(ClusterPacket::Merge(MergeMessage::RequestLeadership)),
        Packet::Fragment { last: true, bytes: vec![1, 2].into() },
        Packet::SqlProgress { id },
        Packet::SqlCancel { id },
        Packet::OwnerQuery { log, number: 1 },
        Packet::Sleep {
            cluster,
            message: quorate_node::wire::SleepMessage::Reply { round: 1, refused: vec![log] },
        },
        Packet::OwnerAnswer { log, number: 1, index: Index(2) },
        Packet::OwnerTask { id, log, task: quorate_node::wire::OwnerTask::Compare, timeout_ms: 5 },
        Packet::OwnerOutcome { id, outcome: quorate_node::wire::OwnerOutcome::Restoring },
        Packet::Backups {
            cluster,
            message: quorate_node::backup::BackupMessage::Reports(vec![(log, Default::default())]),
        },
        Packet::Conditions(Vec::new()),
        Packet::Shards(vec![(LogId(3), None)]),
        Packet::DiskSpace { space: Default::default(), level: Default::default(), answered: 1 },
        Packet::ReclaimSpace { number: 1 },
        Packet::Cluster(ClusterPacket::Challenge),
        Packet::Cluster(ClusterPacket::Conflict { log, index: Index(2) }),
    ]);
    all
}

#[test]
fn packet_kind_is_derived_from_the_first_bytes() {
    let mut kinds = BTreeSet::new();
    for packet in samples().into_iter().chain(other_samples()) {
        let bytes = encode_packet(&packet);
        assert_eq!(PacketKind::of(&bytes), packet.kind(), "{packet:?}");
        kinds.insert(packet.kind());
    }
    for (number, kind) in PacketKind::ALL.into_iter().enumerate() {
        assert_eq!(kind as usize, number, "{kind:?}");
        assert!(kinds.contains(&kind) || kind == PacketKind::Unknown, "no packet is {kind:?}");
    }
    // Empty input, an unknown packet type, truncated and endless varints, and an unknown Raft
    // message type.
    let endless = [&[0, 4][..], &[0xff; 40]].concat();
    for bytes in [&[][..], &[99], &[0], &[0, 4], &endless, &[0, 4, 1, 1, 1, 99]] {
        assert_eq!(PacketKind::of(bytes), PacketKind::Unknown, "{bytes:?}");
    }
}

#[test]
fn oversized_statistics_are_rejected() {
    let refused = |stats: NodeStats| {
        let bytes = encode_packet(&Packet::StatsResponse { id: 1, stats: Box::new(stats) });
        decode_packet(&bytes) == Err(WireError::ListTooLong)
    };
    let NodeStats { owned, followers, traffic, .. } = stats();
    let at_limit = || NodeStats {
        activity: Vec::new(),
        load: Vec::new(),
        samples: Vec::new(),
        disk: None,
        process: Default::default(),
        owned: owned
            .iter()
            .cycle()
            .take(quorate_node::configuration::Configuration::LOGS_MAX)
            .cloned()
            .collect(),
        followers: followers.iter().cycle().take(64).copied().collect(),
        traffic: traffic.iter().cycle().take(64).cloned().collect(),
    };
    assert!(!refused(at_limit()));
    assert!(refused(NodeStats {
        owned: vec![owned[0].clone(); quorate_node::configuration::Configuration::LOGS_MAX + 1],
        ..at_limit()
    }));
    assert!(refused(NodeStats { followers: vec![followers[0]; 65], ..at_limit() }));
    assert!(refused(NodeStats { traffic: vec![traffic[0].clone(); 65], ..at_limit() }));
}

#[test]
fn packets_round_trip() {
    for packet in samples() {
        assert_eq!(decode_packet(&encode_packet(&packet)), Ok(packet));
    }
}

#[test]
fn truncated_packet_is_rejected_at_every_length() {
    for packet in samples() {
        let bytes = encode_packet(&packet);
        for length in 0..bytes.len() {
            assert!(decode_packet(&bytes[..length]).is_err(), "{packet:?} cut at {length}");
        }
    }
}

#[test]
fn trailing_bytes_are_rejected() {
    let mut bytes = encode_packet(&samples()[0]);
    bytes.push(0);
    assert_eq!(decode_packet(&bytes), Err(WireError::Malformed));
}

#[test]
fn oversized_input_is_rejected() {
    assert_eq!(decode_packet(&vec![0; PACKET_BYTES_MAX + 1]), Err(WireError::TooLong));
    assert_eq!(decode_announce(&[0; DATAGRAM_BYTES_MAX + 1]), Err(WireError::TooLong));
}

#[test]
fn oversized_lists_are_rejected() {
    let heard = vec![LastHeard { node: NodeId(3), age_ms: 12 }; 257];
    let decoded = decode_packet(&encode_packet(&Packet::Cluster(ClusterPacket::Alive {
        heard,
        missed: Default::default(),
    })));
    assert_eq!(decoded, Err(WireError::ListTooLong));
}

#[test]
fn false_length_prefix_allocates_nothing() {
    // Seven bytes that claim a list of about 2^32 nodes.
    let mut bytes = vec![0, 5];
    bytes.extend([0xff, 0xff, 0xff, 0xff, 0x0f]);
    assert_eq!(decode_packet(&bytes), Err(WireError::Malformed));
}

#[test]
fn foreign_datagrams_are_distinguished_from_malformed_ones() {
    assert_eq!(decode_announce(b"hello world"), Err(WireError::Foreign));
    assert_eq!(decode_announce(b"QRT\x02rest"), Err(WireError::Foreign));
    assert_eq!(decode_announce(b"QRT\x01"), Err(WireError::Malformed));
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..2000)) {
        let _ = decode_packet(&bytes);
        let _ = decode_announce(&bytes);
        let mut datagram = b"QRT\x01".to_vec();
        datagram.extend(&bytes);
        let _ = decode_announce(&datagram);
    }

    #[test]
    fn bit_flips_never_panic(
        which in 0_usize..7,
        flips in proptest::collection::vec((any::<prop::sample::Index>(), 0_u8..8), 1..6),
    ) {
        let mut bytes = encode_packet(&samples()[which]);
        for (at, bit) in flips {
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
        }
        if let Ok(packet) = decode_packet(&bytes) {
            prop_assert!(encode_packet(&packet).len() <= bytes.len());
        }
    }
}
