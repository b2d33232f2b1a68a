//! Classifies packets from their first bytes, so that traffic can be counted and prioritized
//! without decoding it.

use super::{ClusterPacket, Packet};
use crate::packet_kind::PacketKind;
use crate::raft::Body;

impl PacketKind {
    /// Classifies an encoded packet from about its first 30 bytes, without validating the rest.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        // An enum is encoded as its variant index, which takes one byte below 128.
        let Some((variant, rest)) = bytes.split_first() else { return Self::Unknown };
        match variant {
            0 => Self::of_cluster_packet(rest),
            1 | 4 | 12..=14 | 21..=23 => Self::Sql,
            2 | 3 | 16 | 27 => Self::Copies,
            5 | 6 => Self::Comparisons,
            7 | 8 | 17 => Self::Measures,
            9 | 15 | 18 | 28 => Self::Links,
            10 | 11 | 19 | 20 | 26 => Self::Requests,
            24 => Self::Heartbeats,
            _ => Self::Unknown,
        }
    }

    fn of_cluster_packet(bytes: &[u8]) -> Self {
        match bytes.split_first() {
            Some((0..=3 | 10 | 12..=15, _)) => Self::Links,
            Some((4, rest)) => Self::of_raft_message(rest),
            Some((5, _)) => Self::Alive,
            Some((6 | 7 | 11, _)) => Self::Requests,
            Some((8, _)) => Self::Batches,
            Some((9, _)) => Self::Copies,
            _ => Self::Unknown,
        }
    }

    /// Classifies a Raft message by the variant index that follows its cluster, log and term, and the
    /// field masks of the packet and the message.
    fn of_raft_message(bytes: &[u8]) -> Self {
        let body = (0..5).try_fold(bytes, |rest, _| skip_varint(rest));
        match body.and_then(<[u8]>::first) {
            Some(0..=3 | 10) => Self::Elections,
            Some(4) => Self::Entries,
            Some(5 | 6 | 11 | 12) => Self::Acknowledgements,
            Some(7) => Self::Copies,
            Some(8 | 9) => Self::Heartbeats,
            _ => Self::Unknown,
        }
    }
}

/// Skips a varint of up to 128 bits.
fn skip_varint(bytes: &[u8]) -> Option<&[u8]> {
    const BYTES_MAX: usize = 19;
    let last = bytes.iter().take(BYTES_MAX).position(|byte| byte & 0x80 == 0)?;
    bytes.get(last + 1..)
}

impl Packet {
    /// The category under which the packet counts in the traffic statistics.
    #[must_use]
    pub fn kind(&self) -> PacketKind {
        match self {
            Self::Cluster(packet) => cluster_packet_kind(packet),
            Self::Sleep { .. } => PacketKind::Heartbeats,
            Self::DiskSpace { .. }
            | Self::ReclaimSpace { .. }
            | Self::SqliteVersions(_)
            | Self::LocalPeers(_) => PacketKind::Links,
            Self::Barrier { .. }
            | Self::BarrierReached { .. }
            | Self::Recovery(_)
            | Self::OwnerTask { .. }
            | Self::OwnerOutcome { .. } => PacketKind::Requests,
            Self::Sql { .. }
            | Self::SqlReply { .. }
            | Self::Fragment { .. }
            | Self::SqlProgress { .. }
            | Self::SqlCancel { .. }
            | Self::Cancel(_)
            | Self::LocalReaders(_)
            | Self::OwnerQuery { .. }
            | Self::OwnerAnswer { .. } => PacketKind::Sql,
            Self::Copy { .. } | Self::Copies { .. } | Self::Backups { .. } | Self::Shards(_) => {
                PacketKind::Copies
            }
            Self::Verify { .. } | Self::Verified { .. } => PacketKind::Comparisons,
            Self::StatsRequest { .. } | Self::StatsResponse { .. } | Self::Conditions(_) => {
                PacketKind::Measures
            }
        }
    }
}

fn cluster_packet_kind(packet: &ClusterPacket) -> PacketKind {
    use ClusterPacket::*;
    match packet {
        Hello(_)
        | Welcome { .. }
        | Stale(_)
        | PeerInfo(_)
        | Witnessed { .. }
        | Probe { .. }
        | Echo
        | Challenge
        | Conflict { .. } => PacketKind::Links,
        Raft { message, .. } => match &message.body {
            Body::PreVote { .. }
            | Body::PreVoteReply { .. }
            | Body::Vote { .. }
            | Body::VoteReply { .. }
            | Body::TimeoutNow => PacketKind::Elections,
            Body::Append { .. } => PacketKind::Entries,
            Body::Appended { .. }
            | Body::AppendRefused { .. }
            | Body::AskStored { .. }
            | Body::Stored { .. } => PacketKind::Acknowledgements,
            Body::Install { .. } => PacketKind::Copies,
            Body::Heartbeat { .. } | Body::HeartbeatReply { .. } => PacketKind::Heartbeats,
        },
        Alive { .. } => PacketKind::Alive,
        Request { .. } | Response { .. } | Merge(_) => PacketKind::Requests,
        Logs { .. } => PacketKind::Batches,
        RelayedConfig(_) => PacketKind::Copies,
    }
}
