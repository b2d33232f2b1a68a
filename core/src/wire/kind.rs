//! Classifies packets from their first bytes, so that traffic can be counted and prioritized
//! without decoding it.

use super::Packet;
use crate::packet_kind::PacketKind;
use crate::raft::Body;

impl PacketKind {
    /// Classifies an encoded packet from about its first 30 bytes, without validating the rest.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        // An enum is encoded as its variant index, which takes one byte below 128.
        let Some((variant, rest)) = bytes.split_first() else { return Self::Unknown };
        match variant {
            0..=3 | 18..=20 | 27 | 30 | 36 | 37 => Self::Links,
            4 => Self::of_raft_message(rest),
            5 => Self::Alive,
            6 | 7 | 21..=23 | 31 | 32 => Self::Requests,
            8 => Self::Batches,
            9 | 12 | 24..=26 | 33..=35 => Self::Sql,
            10 | 11 | 17 | 28 => Self::Copies,
            13 | 14 => Self::Comparisons,
            15 | 16 | 29 => Self::Measures,
            _ => Self::Unknown,
        }
    }

    /// Classifies a Raft message by the variant index that follows its cluster, log and term.
    fn of_raft_message(bytes: &[u8]) -> Self {
        let body = skip_varint(bytes).and_then(skip_varint).and_then(skip_varint);
        match body.and_then(<[u8]>::first) {
            Some(0..=3 | 10) => Self::Elections,
            Some(4) => Self::Entries,
            Some(5 | 6) => Self::Acknowledgements,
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
    /// The packet's category.
    #[must_use]
    pub fn kind(&self) -> PacketKind {
        match self {
            Self::Hello(_)
            | Self::Welcome { .. }
            | Self::Stale(_)
            | Self::PeerInfo(_)
            | Self::DiskSpace { .. }
            | Self::ReclaimSpace { .. }
            | Self::LocalPeers(_)
            | Self::SqliteVersions(_)
            | Self::Witnessed { .. }
            | Self::Challenge
            | Self::Conflict { .. } => PacketKind::Links,
            Self::Raft { message, .. } => match &message.body {
                Body::PreVote { .. }
                | Body::PreVoteReply { .. }
                | Body::Vote { .. }
                | Body::VoteReply { .. }
                | Body::TimeoutNow => PacketKind::Elections,
                Body::Append { .. } => PacketKind::Entries,
                Body::Appended { .. } | Body::AppendRefused { .. } => PacketKind::Acknowledgements,
                Body::Install { .. } => PacketKind::Copies,
                Body::Heartbeat { .. } | Body::HeartbeatReply { .. } => PacketKind::Heartbeats,
            },
            Self::Alive { .. } => PacketKind::Alive,
            Self::Request { .. }
            | Self::Response { .. }
            | Self::Barrier { .. }
            | Self::BarrierReached { .. }
            | Self::OwnerTask { .. }
            | Self::OwnerOutcome { .. }
            | Self::Merge(_) => PacketKind::Requests,
            Self::Logs { .. } => PacketKind::Batches,
            Self::Sql { .. }
            | Self::SqlReply { .. }
            | Self::Fragment { .. }
            | Self::SqlProgress { .. }
            | Self::SqlCancel { .. }
            | Self::Cancel(_)
            | Self::OwnerQuery { .. }
            | Self::OwnerAnswer { .. } => PacketKind::Sql,
            Self::Copy { .. }
            | Self::Copies { .. }
            | Self::Backups { .. }
            | Self::RelayedConfig(_) => PacketKind::Copies,
            Self::Verify { .. } | Self::Verified { .. } => PacketKind::Comparisons,
            Self::StatsRequest { .. } | Self::StatsResponse { .. } | Self::Conditions(_) => {
                PacketKind::Measures
            }
        }
    }
}
