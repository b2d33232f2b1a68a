//! What a packet is for, told from its first bytes: for whoever counts packets without reading them.

use super::{Packet, Request};
use crate::packet_kind::PacketKind;
use crate::protocol::Protocol;
use crate::raft::Body;

impl PacketKind {
    /// What an encoded packet is for. It looks at some 30 bytes at most, and does not say that the rest
    /// is well formed.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        // An enum is encoded as its variant's number, below 128 in one byte.
        let Some((variant, rest)) = bytes.split_first() else { return Self::Unknown };
        match variant {
            0..=3 | 18..=20 => Self::Links,
            4 => Self::of_log(rest),
            5 => Self::Alive,
            6 | 7 | 21..=23 => Self::Requests,
            8 => Self::Batches,
            9 | 12 => Self::Sql,
            10 | 11 | 17 => Self::Copies,
            13 | 14 => Self::Comparisons,
            15 | 16 => Self::Measures,
            _ => Self::Unknown,
        }
    }

    /// Of a message of a log: behind cluster, log and term stands what it is.
    fn of_log(bytes: &[u8]) -> Self {
        let body = after_number(bytes).and_then(after_number).and_then(after_number);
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

/// What follows an integer of variable length, of at most 128 bits.
fn after_number(bytes: &[u8]) -> Option<&[u8]> {
    const BYTES_MAX: usize = 19;
    let last = bytes.iter().take(BYTES_MAX).position(|byte| byte & 0x80 == 0)?;
    bytes.get(last + 1..)
}

impl Packet {
    /// What a peer must speak to understand it.
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        match self {
            Self::Document(_) => Protocol::DOCUMENT,
            Self::Promised { .. } => Protocol::PROMISED,
            Self::LocalPeers(_) => Protocol::SAFE_DEFAULTS,
            Self::SqliteVersions(_) => Protocol::SQLITE_VERSIONS,
            Self::Barrier { .. } | Self::BarrierReached { .. } => Protocol::BARRIER,
            Self::Merge(_) | Self::Request { request: Request::GiveWay { .. }, .. } => {
                Protocol::MERGE
            }
            _ => Protocol::FIRST,
        }
    }

    /// What it is for.
    #[must_use]
    pub fn kind(&self) -> PacketKind {
        match self {
            Self::Hello(_)
            | Self::Welcome { .. }
            | Self::Stale(_)
            | Self::Info(_)
            | Self::LocalPeers(_)
            | Self::SqliteVersions(_)
            | Self::Promised { .. } => PacketKind::Links,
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
            | Self::Merge(_) => PacketKind::Requests,
            Self::Logs { .. } => PacketKind::Batches,
            Self::Sql { .. } | Self::SqlReply { .. } => PacketKind::Sql,
            Self::Copy { .. } | Self::Copies { .. } | Self::Document(_) => PacketKind::Copies,
            Self::Verify { .. } | Self::Verified { .. } => PacketKind::Comparisons,
            Self::Measure { .. } | Self::Measured { .. } => PacketKind::Measures,
        }
    }
}
