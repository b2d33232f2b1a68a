//! The packets and discovery datagrams of the lifecycle, and their codec.
//!
//! The first byte of an encoded [`Packet`] is zero. A packet that begins with any other byte belongs
//! to the host, so both can share a link.
//!
//! Decoding is safe on untrusted input. A packet is limited to [`PACKET_BYTES_MAX`] and a datagram
//! to [`DATAGRAM_BYTES_MAX`], and the decoder never reserves more elements than the input could
//! contain. Input with trailing bytes is rejected.

mod merge;

use std::collections::BTreeSet;
use std::net::SocketAddr;

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::configuration::{
    Absorption, Addresses, ConfigCommand, Configuration, Impairment, ImportReservation, Rejection,
    ReservationOrder,
};
use crate::history::{History, PeerRecord, RECENT_INCARNATIONS_MAX, WriteMark};
use crate::ids::{ClusterId, ConfigVersion, Incarnation, Index, LogId, NodeId, Term};
use crate::raft::{Body, Message, size_of_entry};
use crate::version::ClusterVersion;

pub use crate::health::HealthReport;
pub use merge::{ClusterSummary, Content, MergeMessage, Outline, ShardOutline};
pub(crate) use merge::{Comparison, DatabaseSummary, MergeMode};

/// Maximum packet size, in bytes.
pub const PACKET_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Maximum datagram size, in bytes. Fits in one Ethernet frame.
pub const DATAGRAM_BYTES_MAX: usize = 1200;
/// The prefix of every datagram. The last byte is the format version.
const DATAGRAM_MAGIC: [u8; 4] = *b"QRT\x01";
/// Maximum number of [`LastHeard`] records in one packet.
pub(crate) const HEARD_MAX: usize = 256;
/// Maximum number of messages in a [`Packet::Logs`].
pub const LOGS_MAX: usize = 256;
/// Maximum number of reports in a [`Packet::Witnessed`].
pub(crate) const WITNESSED_MAX: usize = 256;
/// Initial encoding buffer size. Enough for nearly all packets, not counting log entries.
pub(crate) const PACKET_BYTES_TYPICAL: usize = 256;
/// The first byte of every encoded [`Packet`].
const PACKET_TAG: u8 = 0;

/// A message on an authenticated link. The sender's [`NodeId`] is known from the handshake.
#[allow(missing_docs)]
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Packet {
    /// The first packet in each direction.
    Hello(Hello),
    /// The sender has durably recorded this `incarnation` of the receiver, and now accepts its
    /// packets.
    Welcome { incarnation: Incarnation },
    /// The sender has found, from the receiver's records, that its own data directory was restored
    /// or cloned. It stops after this packet.
    Stale(StaleReason),
    /// The sender's status. Sent after the hello and on every change.
    PeerInfo(PeerInfo),
    /// A Raft `message` for one `log`, and the sender's durable count of `writes`. It is dropped if
    /// the receiver is not in the sender's `cluster`.
    Raft { cluster: ClusterId, log: LogId, message: Message, writes: u64 },
    /// A keepalive. Its lists are empty unless the receiver is the coordinator.
    Alive {
        /// The nodes that the sender has heard from; at most `HEARD_MAX`.
        heard: Vec<LastHeard>,
        /// The unreachable dynamic servers without which one of the sender's shards has no quorum; at
        /// most `HEARD_MAX`.
        missed: BTreeSet<NodeId>,
    },
    /// A request to the coordinator. It gets one response with the same `id`, unless the link is
    /// lost.
    Request { id: u64, request: CoordinatorRequest },
    /// The response to the [`Packet::Request`] with this `id`.
    Response { id: u64, response: CoordinatorResponse },
    /// Up to [`LOGS_MAX`] small Raft messages of several logs, coalesced in order. The other fields
    /// are as in [`Packet::Raft`].
    Logs { cluster: ClusterId, messages: Vec<(LogId, Message)>, writes: u64 },
    /// The sender's cluster configuration, relayed to a removed server that shards may still need.
    RelayedConfig(Box<Configuration>),
    /// Up to 256 `reports` on data directories, and the sender's durable count of `writes`.
    /// Precedes [`Packet::Welcome`], or takes its place if the receiver is refused, and is then
    /// sent for every change. A receiver whose directory lacks a state that is reported for it
    /// stops.
    Witnessed { writes: u64, reports: Vec<WitnessReport> },
    /// A step in merging two clusters that both hold databases.
    Merge(MergeMessage),
    /// The sender has met a later incarnation of the receiver. The receiver increases its write
    /// count and repeats its hello, which shows that the other runs on a copy of its directory.
    Challenge,
    /// The sender has committed another entry than the receiver at `index` of `log`, and refuses
    /// the link or stops.
    Conflict { log: LogId, index: Index },
    /// The sender's measurements, once per keepalive interval. `padding` makes the packet a
    /// full-sized one; unless it is empty, a [`Packet::Echo`] is due.
    Probe { report: HealthReport, padding: Bytes },
    /// The answer to a [`Packet::Probe`].
    Echo,
}

impl Packet {
    /// Whether its lists respect their limits.
    pub(crate) fn is_within_bounds(&self) -> bool {
        match self {
            Self::Alive { heard, missed } => heard.len().max(missed.len()) <= HEARD_MAX,
            Self::Probe { report, .. } => report.peers.len() <= HEARD_MAX,
            Self::Logs { messages, .. } => messages.len() <= LOGS_MAX,
            Self::Witnessed { reports, .. } => {
                reports.len() <= WITNESSED_MAX
                    && reports.iter().all(|report| report.marks.len() <= PeerRecord::MARKS_MAX)
            }
            Self::Merge(message) => message.is_within_bounds(),
            Self::Hello(hello) => {
                hello.name.len() <= 64
                    && hello.zone.as_ref().is_none_or(|zone| zone.len() <= 64)
                    && hello.recent.len() <= RECENT_INCARNATIONS_MAX
            }
            Self::Request { request: CoordinatorRequest::Dissolve { addresses, .. }, .. } => {
                addresses.len() <= 16
            }
            Self::Request {
                request:
                    CoordinatorRequest::ReserveImport { reservation, .. }
                    | CoordinatorRequest::Yield { reservation, .. },
                ..
            } => reservation.databases.len() <= Configuration::DATABASES_MAX,
            _ => true,
        }
    }
}

/// When the sender last heard from a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct LastHeard {
    /// The node that the record is about.
    pub node: NodeId,
    /// Time since the last contact, in milliseconds.
    pub age_ms: u32,
}

/// The first packet in each direction of a link.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Hello {
    /// The name under which the sender wants to be listed.
    pub name: String,
    /// The zone that the sender was started with.
    pub zone: Option<String>,
    /// The sender's current incarnation, which is already durable.
    pub incarnation: Incarnation,
    /// The sender's latest incarnations, oldest first and including the current one; at most
    /// [`RECENT_INCARNATIONS_MAX`]. If the receiver remembers a conflicting one, the sender's data
    /// directory was restored or cloned.
    pub recent: Vec<Incarnation>,
    /// The sender's durable write count.
    pub writes: u64,
    /// Whether the sender is a member and knows a coordinator.
    pub is_active: bool,
    /// The last index of the sender's configuration log.
    pub last_index: Index,
    /// The sender's term in the configuration log.
    pub term: Term,
    /// The sender's last committed entry in the configuration log, unless that log is damaged.
    pub committed: Option<Committed>,
    /// The addresses at which other nodes and clients reach the sender.
    pub addresses: Addresses,
    /// As [`PeerInfo::your_impairment`], for a link that carries nothing but this packet.
    pub your_impairment: (ConfigVersion, Option<Impairment>),
}

impl Hello {
    /// Whether the sender's history rules out `mark`. Its current incarnation may have written more
    /// since.
    pub(crate) fn contradicts(&self, mark: WriteMark) -> bool {
        !History { incarnations: &self.recent, writes: u64::MAX }.contains(mark)
    }
}

/// A committed entry of a configuration log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Committed {
    /// The cluster whose configuration log it is.
    pub cluster: ClusterId,
    /// The term in which the entry was appended.
    pub term: Term,
    /// The position of the entry in that log.
    pub index: Index,
}

/// The sender's report on one node's data directory.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WitnessReport {
    /// The node that the record is about.
    pub node: NodeId,
    /// States that the directory has been in; at most [`PeerRecord::MARKS_MAX`].
    pub marks: Vec<WriteMark>,
    /// The [`Incarnation::number`] of the process to which the sender has a link, if any.
    pub linked: Option<u64>,
}

impl WitnessReport {
    pub(crate) fn of(node: NodeId, mark: WriteMark) -> Self {
        Self { node, marks: vec![mark], linked: None }
    }
}

/// The evidence that a data directory was restored from a backup or cloned.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, Error)]
pub enum StaleReason {
    /// A peer remembers an incarnation that the directory does not.
    #[error("a peer remembers incarnation {} of this node, but the data directory has no record of it", .0.number)]
    UnknownIncarnation(Incarnation),
    /// The directory dates from before a write that the node has reported as durable.
    #[error(
        "incarnation {} of this node reported write {} as durable, but the data directory dates \
         from before that",
        .0.incarnation.number, .0.writes
    )]
    WritesMissing(WriteMark),
    /// Two copies of the directory have each stored votes or entries that the other lacks.
    #[error(
        "two copies of this data directory have been in use, and each has writes that the other \
         lacks"
    )]
    Diverged,
}

/// A node's status, as sent to one peer.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PeerInfo {
    /// The sender's cluster, once that is durable.
    pub cluster: Option<ClusterId>,
    /// Whether the sender is looking for a cluster to join or bootstrap.
    pub seeking: bool,
    /// The sender's applied configuration version.
    pub version: ConfigVersion,
    /// The checksum of that configuration.
    pub checksum: u32,
    /// The highest cluster version that the sender has applied.
    pub cluster_version: ClusterVersion,
    /// The number of servers in that configuration.
    pub servers: u32,
    /// The number of databases in that configuration, including reserved names.
    pub databases: u32,
    /// The coordinator and its address, as known to the sender.
    pub coordinator: Option<(NodeId, SocketAddr)>,
    /// Whether the *receiver* is a server in that configuration.
    pub you_are_member: bool,
    /// The receiver's impairment in that configuration, which may not reach it.
    pub your_impairment: Option<Impairment>,
    /// Whether an operator removed the receiver from that configuration.
    pub you_were_removed: bool,
    /// If the receiver is no longer in the configuration: the logs that the sender leads whose
    /// committed membership no longer includes it.
    pub released: BTreeSet<LogId>,
    /// Whether the sender is shutting down gracefully, and so must not be added back.
    pub leaving: bool,
    /// Whether the sender has been asked to stop. It still serves, and may yet refuse.
    pub intends_to_stop: bool,
    /// The merge status of the receiver's cluster in the sender's configuration, if the clusters
    /// differ.
    pub your_cluster: Option<Absorption>,
    /// Whether the sender abstains because its log is corrupt.
    pub damaged: bool,
    /// Why the receiver's cluster refuses to import the sender's databases.
    pub import_conflict: Option<Rejection>,
    /// If the receiver is damaged: the logs that can do without it.
    pub voucher: Voucher,
    /// Whether the sender is a single server that has not looked for the receiver's cluster, and so
    /// will not import its databases there. Needs [`ClusterVersion::SAFE_DEFAULTS`] on both sides.
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    pub ignores_you: bool,
}

/// A leader's statement that its logs have a quorum without the receiver.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Voucher {
    /// The shards that the sender leads with such a quorum, and of which it has a current copy.
    pub held: BTreeSet<LogId>,
    /// All shards of the cluster, if the sender leads the configuration log with such a quorum.
    pub required: Option<BTreeSet<LogId>>,
}

/// A request to the coordinator.
#[allow(missing_docs)]
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CoordinatorRequest {
    /// Asks to join the cluster.
    Join {
        /// The name under which the sender wants to be listed.
        name: String,
        /// The addresses at which other nodes and clients reach the sender.
        addresses: Addresses,
        /// The clusters that the sender has left through a committed `Dissolve`, oldest first.
        dissolved_from: Vec<ClusterId>,
        /// The import of the last one's databases, if it had any.
        import: Option<crate::storage::PendingImport>,
    },
    /// Asks to reserve database names for an import from the sender's single-server `cluster`.
    ReserveImport { cluster: ClusterId, reservation: Box<ImportReservation> },
    /// Cancels the reservation of the sender's `cluster`, unless that is newer than `attempt`.
    CancelImport { cluster: ClusterId, attempt: ReservationOrder },
    /// The sender is shutting down.
    Leave,
    /// A configuration change that an operator submitted on the sender.
    Change(ConfigCommand),
    /// Asks the receiver's cluster to dissolve `into` the sender's, which has committed `Absorb`
    /// for it. `addresses` are those of at most 16 of its servers.
    Dissolve { into: ClusterId, addresses: Vec<SocketAddr> },
    /// Like `ReserveImport`, but from a server that gives way regardless of the sizes and ids of
    /// the clusters. The reservation may have no databases; the sender archives the rest.
    Yield { cluster: ClusterId, reservation: Box<ImportReservation> },
}

/// The response to a [`CoordinatorRequest`].
#[allow(missing_docs)]
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CoordinatorResponse {
    /// The request was committed in the coordinator's `cluster`, and has led to this `version` of
    /// its configuration.
    Done { cluster: ClusterId, version: ConfigVersion },
    /// The receiver is not the coordinator. Retry with `coordinator` at its address, or later if
    /// there is none.
    NotCoordinator { coordinator: Option<(NodeId, SocketAddr)> },
    /// The request was rejected.
    Refused(Rejection),
    /// The coordinator lost leadership before the outcome was known. Retry the request.
    Unknown,
}

/// A multicast discovery datagram. It is unauthenticated, and only a hint.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Announce {
    /// A hash of the group name (never of the password).
    pub group: u64,
    /// The id that the sender claims to have.
    pub node: NodeId,
    /// The sender's cluster, once that is durable.
    pub cluster: Option<ClusterId>,
    /// The sender's node address. An unspecified IP stands for the datagram's source address.
    pub address: SocketAddr,
    /// Whether the sender asks cluster members to announce themselves now.
    pub seeking: bool,
}

/// Why a packet or datagram was rejected.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum WireError {
    /// The input exceeds the size limit.
    #[error("message exceeds the size limit")]
    TooLong,
    /// The input belongs to another protocol or version.
    #[error("unknown protocol or version")]
    Foreign,
    /// The input cannot be decoded.
    #[error("malformed")]
    Malformed,
    /// A list in the message exceeds its limit.
    #[error("a list in the message exceeds its length limit")]
    ListTooLong,
}

/// Encodes a packet, with the first byte that tells it from those of the host.
#[must_use]
pub fn encode_packet(packet: &Packet) -> Vec<u8> {
    // Preallocate for the entries, to avoid copying them as the buffer grows.
    let entries = match packet {
        Packet::Raft { message: Message { body: Body::Append { entries, .. }, .. }, .. } => {
            entries.iter().map(size_of_entry).sum()
        }
        _ => 0,
    };
    quorate_codec::append(&(PACKET_TAG, packet), Vec::with_capacity(PACKET_BYTES_TYPICAL + entries))
}

/// Decodes a packet that occupies all of `bytes`.
///
/// # Errors
/// [`WireError::Foreign`] for a packet of the host, and another error if the input is invalid.
pub fn decode_packet(bytes: &[u8]) -> Result<Packet, WireError> {
    if bytes.len() > PACKET_BYTES_MAX {
        return Err(WireError::TooLong);
    }
    let packet: Packet =
        decode_exactly(bytes.strip_prefix(&[PACKET_TAG]).ok_or(WireError::Foreign)?)?;
    if packet.is_within_bounds() { Ok(packet) } else { Err(WireError::ListTooLong) }
}

/// Encodes an announcement, with the prefix that identifies the protocol.
pub(crate) fn encode_announce(announce: &Announce) -> Vec<u8> {
    let bytes = quorate_codec::append(announce, DATAGRAM_MAGIC.to_vec());
    debug_assert!(bytes.len() <= DATAGRAM_BYTES_MAX);
    bytes
}

/// Decodes an announcement.
///
/// # Errors
/// A [`WireError`] if the input is invalid. The caller should count and drop the datagram.
pub fn decode_announce(bytes: &[u8]) -> Result<Announce, WireError> {
    if bytes.len() > DATAGRAM_BYTES_MAX {
        return Err(WireError::TooLong);
    }
    decode_exactly(bytes.strip_prefix(&DATAGRAM_MAGIC).ok_or(WireError::Foreign)?)
}

/// Decodes a value that occupies all of `bytes`.
///
/// # Errors
/// [`WireError::Malformed`] if the input is invalid or has trailing bytes.
pub(crate) fn decode_exactly<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, WireError> {
    quorate_codec::decode(bytes).map_err(|_| WireError::Malformed)
}

/// The 64-bit FNV-1a hash of a group name, used in announcements. It only separates groups on one
/// network; authentication is done by the handshake.
pub(crate) fn group_hash(group: &str) -> u64 {
    group.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn announcement_fits_a_datagram_and_round_trips() {
        let announce = Announce {
            group: group_hash("a group name"),
            node: NodeId(u128::MAX),
            cluster: Some(ClusterId(u128::MAX)),
            address: SocketAddr::from(([0xffff; 8], u16::MAX)),
            seeking: true,
        };
        let bytes = encode_announce(&announce);
        assert!(bytes.len() <= DATAGRAM_BYTES_MAX);
        assert_eq!(decode_announce(&bytes), Ok(announce));
    }
}
