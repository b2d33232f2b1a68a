//! Node-to-node packets and their codec. Those of the lifecycle are in [`quorate_cluster::wire`].
//!
//! Decoding is safe on untrusted input. A packet is limited to [`PACKET_BYTES_MAX`], and the decoder
//! never reserves more elements than the input could contain. Input with trailing bytes is rejected.

pub(crate) mod fragments;
mod kind;
mod owner;
mod shard_report;
mod sleep;

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::activity::ActivityId;
use crate::backup::BackupMessage;
use crate::configuration::Caller;
use crate::engine::SqliteVersion;
use crate::ids::{ClusterId, ConfigVersion, Index, LogId, NodeId};
use crate::shard::{Ballot, VerifyMark, VerifyStep};
use crate::space::{DiskSpace, SpaceLevel};
use crate::sql::{Op, Statements};
use crate::stats::{NodeStats, StatsDetail};
use crate::transfer::{CopyMessage, CopyReport};
use crate::{Condition, LocalPeers};

pub use crate::packet_kind::PacketKind;
pub use fragments::MESSAGE_BYTES_MAX;
pub use owner::{OwnerOutcome, OwnerTask};
pub use quorate_cluster::wire::{
    Announce, ClusterSummary, Committed, Content, CoordinatorRequest, CoordinatorResponse,
    DATAGRAM_BYTES_MAX, Hello, LOGS_MAX, LastHeard, MergeMessage, Outline, PACKET_BYTES_MAX,
    Packet as ClusterPacket, PeerInfo, StaleReason, Voucher, WireError, WitnessReport,
    decode_announce,
};
pub use shard_report::ShardReport;
pub use sleep::SleepMessage;

/// The initial size of the buffer for an encoded packet, which is enough for most.
const PACKET_BYTES_TYPICAL: usize = 256;

/// Maximum number of reports in a [`Packet::Copies`] or [`Packet::Shards`].
pub const COPIES_MAX: usize = 256;

/// Maximum number of reports in a [`Packet::SqliteVersions`].
pub const VERSIONS_MAX: usize = 256;

/// Maximum encoded size of the conditions in a [`Packet::Conditions`]: enough for one per shard.
pub const CONDITIONS_BYTES_MAX: usize = 1024 * 1024;

/// A message on an authenticated link. The sender's [`NodeId`] is known from the handshake.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Packet {
    /// A packet of the lifecycle, or Raft messages. As the first variant, it is encoded exactly as
    /// [`quorate_cluster::wire`] encodes it.
    Cluster(ClusterPacket),
    /// A transaction for the receiver's copy of a shard. Gets one response, unless the link is
    /// lost.
    Sql {
        /// Echoed in the response.
        id: u64,
        /// The log of the shard that the request is for.
        log: LogId,
        /// The operation for the shard, such as a read, a write or a commit.
        op: Op,
        /// The statements to run.
        transaction: Statements,
        /// The request's remaining time, in milliseconds.
        timeout_ms: u32,
        /// Who sent the request, unless it has a node's admin token. See
        /// [`Work::caller`](crate::engine::Work::caller).
        caller: Option<Arc<Caller>>,
        /// The address from which a node received the request. See
        /// [`Work::client`](crate::engine::Work::client).
        client: Option<std::net::IpAddr>,
        /// Whether the receiver is to pass the request on, once, because the sender cannot reach the
        /// server that has to run it.
        may_relay: bool,
        /// See [`Work::connection`](crate::engine::Work::connection). Never before
        /// [`SAFE_DEFAULTS`](crate::ClusterVersion::SAFE_DEFAULTS).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        connection: Option<crate::sql::ClientConnection>,
    },
    /// A message of a snapshot transfer.
    Copy {
        /// The sender's cluster. The packet is dropped if the receiver's differs.
        cluster: ClusterId,
        /// The log of the shard whose copy is transferred.
        log: LogId,
        /// The message of the transfer protocol.
        message: CopyMessage,
    },
    /// Status updates for the sender's copies.
    Copies {
        /// The sender's cluster. The packet is dropped if the receiver's differs.
        cluster: ClusterId,
        /// By log; at most [`COPIES_MAX`].
        copies: Vec<(LogId, CopyReport)>,
    },
    /// The response to a [`Packet::Sql`].
    SqlReply {
        /// The ID of the request that this answers.
        id: u64,
        /// The result of the request, or its error.
        response: crate::sql::Response,
    },
    /// Begins or ends a comparison of the copies at a mark in the shard's log.
    Verify {
        /// The log of the shard whose copies are compared.
        log: LogId,
        /// The mark in that log at which the copies are compared.
        mark: VerifyMark,
        /// Whether the leader begins or ends the comparison.
        step: VerifyStep,
    },
    /// The response to a [`VerifyStep::Begin`].
    Verified {
        /// The log of the shard whose copies are compared.
        log: LogId,
        /// The mark in that log at which the copies are compared.
        mark: VerifyMark,
        /// The answer of the sender's copy.
        ballot: Ballot,
    },
    /// Requests the receiver's statistics. Gets at most one response.
    StatsRequest {
        /// Echoed in the response.
        id: u64,
        /// The data requested besides the basic statistics.
        detail: StatsDetail,
    },
    /// The response to a [`Packet::StatsRequest`].
    StatsResponse {
        /// The ID of the request that this answers.
        id: u64,
        /// The statistics of the responding node.
        stats: Box<NodeStats>,
    },
    /// The SQLite versions of the sender and the servers it knows. Precedes [`ClusterPacket::Welcome`].
    SqliteVersions(Vec<VersionReport>),
    /// Asks whether a change has taken effect on the receiver. Answered only if it has.
    Barrier {
        /// Repeated in the answer.
        id: u64,
        /// The configuration version that must be applied.
        version: ConfigVersion,
        /// The condition that must hold once the configuration version is applied.
        scope: BarrierScope,
    },
    /// The condition of a [`Packet::Barrier`] holds on the sender.
    BarrierReached {
        /// The id of the barrier.
        id: u64,
    },
    /// Part of an encoded [`Packet::Sql`] or [`Packet::SqlReply`] that exceeds
    /// [`PACKET_BYTES_MAX`].
    Fragment {
        /// Whether this part completes the message.
        last: bool,
        /// The next bytes of the message.
        bytes: bytes::Bytes,
    },
    /// A [`Packet::Sql`] request is making progress, so its reply may come after its timeout.
    SqlProgress {
        /// The ID of the request that is making progress.
        id: u64,
    },
    /// No client awaits this [`Packet::Sql`] request any more.
    SqlCancel {
        /// The ID of the request to cancel.
        id: u64,
    },
    /// The sender's disk space. Sent on a new link and after a significant change.
    DiskSpace {
        /// The sender's latest measurement of its disk.
        space: DiskSpace,
        /// How short of space the sender is.
        level: SpaceLevel,
        /// The number of the [`Packet::ReclaimSpace`] that this answers, or zero.
        answered: u64,
    },
    /// A message about continuous backup.
    Backups {
        /// The sender's cluster. The packet is dropped if the receiver's differs.
        cluster: ClusterId,
        /// The message for the receiver's backup component.
        message: BackupMessage,
    },
    /// The conditions that the sender has found, most urgent first; at most
    /// [`CONDITIONS_BYTES_MAX`]. Replaces the previous list on this link.
    Conditions(Vec<Condition>),
    /// Asks the receiver to reclaim disk space for a write, and to answer with
    /// [`Packet::DiskSpace`].
    ReclaimSpace {
        /// Increases with each request of the sender.
        number: u64,
    },
    /// An operator command for the owner of a shard. It is never forwarded again, and gets one
    /// response unless the link is lost.
    OwnerTask {
        /// Echoed in the response.
        id: u64,
        /// The log of the shard that the command concerns.
        log: LogId,
        /// The task that the owner is to carry out.
        task: OwnerTask,
        /// The command's remaining time, in milliseconds.
        timeout_ms: u32,
    },
    /// The response to a [`Packet::OwnerTask`].
    OwnerOutcome {
        /// The ID of the request that this answers.
        id: u64,
        /// The result of the owner's task.
        outcome: OwnerOutcome,
    },
    /// Asks a shard's owner how far it has acknowledged writes. Any other server does not answer.
    OwnerQuery {
        /// The log of the shard that the query is about.
        log: LogId,
        /// Echoed in the answer.
        number: u64,
    },
    /// The answer to a [`Packet::OwnerQuery`].
    OwnerAnswer {
        /// The log of the shard that the query is about.
        log: LogId,
        /// The number of the query.
        number: u64,
        /// No write beyond this index had been acknowledged.
        index: Index,
    },
    /// An operator's command to end a request or a transaction of the receiver. It has no response.
    Cancel(ActivityId),
    /// A heartbeat for sleeping shards, or its answer. It keeps its order with Raft messages.
    Sleep {
        /// The sender's cluster. The packet is dropped if the receiver's differs.
        cluster: ClusterId,
        /// The shared heartbeat, or the answer to one.
        message: SleepMessage,
    },
    /// Asks a shard's owner to announce commits at once for the lifetime of a local permit, because
    /// applications read the sender's copy. It has no response.
    LocalReaders(LogId),
    /// A message of a recovery.
    Recovery(crate::recovery::RecoveryMessage),
    /// The reports that have changed since the last such packet on this link, or with `None` have ended;
    /// at most [`COPIES_MAX`].
    Shards(Vec<(LogId, Option<ShardReport>)>),
    /// The members that run on the same machine as both sender and receiver.
    LocalPeers(LocalPeers),
}

/// The condition that a barrier waits for in addition to a configuration version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum BarrierScope {
    /// The configuration version alone suffices.
    Configuration,
    /// Every log has made the voter and leader changes that are currently possible.
    Membership,
    /// Every shard of the named database has its owner and serves requests.
    Database(String),
    /// A shard serves requests, and reads observe an entry.
    Entry {
        /// The log of the shard that must serve requests.
        log: LogId,
        /// The index of the entry.
        index: Index,
    },
}

/// The SQLite version of one incarnation of a server.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct VersionReport {
    /// The ID of the server that the report describes.
    pub node: NodeId,
    /// The [`number`](crate::Incarnation::number) of the process, which orders reports about one server.
    pub incarnation: u64,
    /// The version of SQLite that this incarnation runs.
    pub version: SqliteVersion,
}

/// Encodes a packet for sending on a link.
#[must_use]
pub fn encode_packet(packet: &Packet) -> Vec<u8> {
    if let Packet::Cluster(packet) = packet {
        return quorate_cluster::wire::encode_packet(packet);
    }
    quorate_codec::append(packet, Vec::with_capacity(PACKET_BYTES_TYPICAL))
}

/// Decodes a packet that occupies all of `bytes`.
///
/// # Errors
/// A [`WireError`] if the input is invalid. The caller should count it and close the link.
pub fn decode_packet(bytes: &[u8]) -> Result<Packet, WireError> {
    // This also limits the size of the other packets.
    match quorate_cluster::wire::decode_packet(bytes) {
        Err(WireError::Foreign) => {}
        lifecycle => return lifecycle.map(Packet::Cluster),
    }
    let packet: Packet = quorate_codec::decode(bytes).map_err(|_| WireError::Malformed)?;
    let within_bounds = match &packet {
        // Only an overlong encoding of the first byte leads here.
        Packet::Cluster(_) => return Err(WireError::Malformed),
        Packet::Copies { copies, .. } => copies.len() <= COPIES_MAX,
        Packet::Shards(reports) => reports.len() <= COPIES_MAX,
        Packet::SqliteVersions(reports) => reports.len() <= VERSIONS_MAX,
        Packet::OwnerOutcome { outcome, .. } => outcome.is_within_bounds(),
        Packet::Backups { message, .. } => message.is_within_bounds(),
        Packet::Sleep { message, .. } => message.is_within_bounds(),
        // The variant and the length of the list take a few more bytes.
        Packet::Conditions(_) => bytes.len() <= CONDITIONS_BYTES_MAX + 8,
        Packet::StatsResponse { stats, .. } => stats.is_within_bounds(),
        _ => true,
    };
    if within_bounds { Ok(packet) } else { Err(WireError::ListTooLong) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn encodings_match_the_recorded_schemas() {
        quorate_codec::schema::Roots::default()
            .with::<Packet>("packet")
            .with::<([u8; 4], Announce)>("datagram")
            .with::<crate::StorageOp>("write")
            .with::<crate::configuration::ConfigCommand>("command")
            .with::<Option<crate::configuration::Configuration>>("configuration")
            .with::<crate::configuration::HostState>(".host_state")
            .with::<crate::configuration::HostCommand>(".host_command")
            .with::<crate::configuration::HostRejection>(".host_rejection")
            .with::<crate::configuration::SqlSettings>(".host_settings")
            .with::<crate::configuration::DatabaseRecord>(".host_record")
            .with::<crate::configuration::SignedTokens>(".restrictions")
            .with::<crate::backup::Segment>("backup segment")
            .with::<crate::backup::Manifest>("backup manifest")
            .assert_recorded("node", crate::ClusterVersion::READABLE);
    }
}
