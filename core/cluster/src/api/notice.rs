//! The notices from a cluster to the program that keeps further logs on its servers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use crate::configuration::Configuration;
use crate::ids::{LinkId, LogId, NodeId, ServerProcess};
use crate::raft::{Message, Paces, Ticket};
use crate::storage::RecoveredLog;

/// Something that has happened in the lifecycle, and that may concern the replicas.
///
/// By the time the host sees it, the cluster may be further: a link that it names may have closed,
/// for which another notice follows.
#[derive(Clone, Debug)]
pub enum Notice {
    /// The node has restarted as a member, with these logs besides the configuration log.
    Recovered(BTreeMap<LogId, RecoveredLog>),
    /// The lifecycle state has changed.
    StateChanged,
    /// The process was paused, so the silence of peers means nothing.
    Paused,
    /// Keepalives have been sent: a time for periodic checks. The timeouts for each peer are now
    /// stretched by these factors.
    Keepalive(Paces),
    /// The [`Fitness`](crate::Fitness) of a server has changed.
    FitnessChanged,
    /// A new configuration has been applied.
    ConfigChanged {
        /// The one that was applied before.
        before: Option<Arc<Configuration>>,
        /// Whether a relayed configuration had superseded `before`.
        was_relayed: bool,
    },
    /// This node has been removed, and a peer has relayed this newer configuration.
    ConfigRelayed(Arc<Configuration>),
    /// This node or a peer is shutting down.
    ServerLeaving,
    /// This node accepts packets on the link. What the host sends now precedes the welcome.
    LinkAccepted(LinkId),
    /// Both ends accept packets on the link to this peer.
    LinkUsable(LinkId, NodeId),
    /// The peer on the link has reported its status.
    PeerInfo(LinkId),
    /// The peer on this usable link has been sent this node's current status, now or earlier.
    InfoSent(LinkId),
    /// The `link` to `peer` has closed. `suspect` is its process, unless that stopped on purpose.
    #[allow(missing_docs)]
    LinkClosed { link: LinkId, peer: NodeId, suspect: Option<ServerProcess> },
    /// The peer has no usable link any more.
    PeerLost(NodeId),
    /// The peer has restarted from its durable state.
    PeerRestarted(NodeId),
    /// A batch is durable, with these tickets from [`Cluster::flush`](crate::Cluster::flush).
    Persisted(Vec<(LogId, Ticket)>),
    /// The write with [`AfterPersist::ShardLogInitialized`](crate::AfterPersist) is durable.
    LogInitialized(LogId),
    /// A `peer` of this cluster has sent a Raft `message` for one of the host's logs.
    #[allow(missing_docs)]
    Message { log: LogId, peer: NodeId, message: Message },
    /// One of the host's own packets has arrived: see [`crate::wire`]. The host must report it with
    /// [`Cluster::record_packet`](crate::Cluster::record_packet) or
    /// [`HostInput::InvalidPacket`](crate::HostInput::InvalidPacket).
    Packet(LinkId, Bytes),
}
