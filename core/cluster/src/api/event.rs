//! The events that the lifecycle reports.

use std::net::SocketAddr;
use std::sync::Arc;

use super::status::NoQuorum;
use crate::State;
use crate::configuration::{Configuration, Rejection};
use crate::ids::{ClusterId, NodeId, Term};
use crate::wire::StaleReason;

/// A notable event, for logs and clients.
#[derive(Clone, PartialEq, Debug)]
pub enum Event {
    /// A new configuration version was committed and applied on this node.
    Configuration(Arc<Configuration>),
    /// Whether the applied configuration keeps up with the cluster's. It does not after a start or
    /// the loss of the coordinator, until the node has caught up. Meanwhile, a user that it lacks may
    /// exist.
    ConfigurationCurrent(bool),
    /// [`Cluster::should_be_avoided`](crate::Cluster::should_be_avoided) has changed.
    Impaired(bool),
    /// The node's lifecycle state changed.
    State(State),
    /// The coordinator changed or was lost.
    Coordinator {
        /// The new coordinator, if known.
        node: Option<NodeId>,
        /// The term of the configuration log.
        term: Term,
    },
    /// A handshake failed: group, password or encryption settings differ.
    Refused {
        /// The peer's address.
        peer: SocketAddr,
    },
    /// The cluster rejected this node's join request. The node keeps retrying.
    JoinRefused(Rejection),
    /// A node on another host is not admitted: see [`Rejection::DefaultPassword`].
    PeerNotAdmitted {
        /// The address that the node advertises.
        peer: SocketAddr,
    },
    /// The quorum was lost. Emitted again when the set of missing voters changes.
    NoQuorum(NoQuorum),
    /// The quorum was restored.
    QuorumRestored,
    /// This cluster and another in the same group both hold databases and cannot merge
    /// automatically. An operator must intervene.
    Split {
        /// The other cluster.
        other: ClusterId,
        /// Why the single-server side cannot import its databases, or that one side has recorded
        /// the other as dissolved. `None` if the only obstacle is that both have several servers.
        conflict: Option<Rejection>,
    },
    /// This single-server cluster is dissolving in order to import its databases into another.
    ImportStarted {
        /// The target cluster.
        into: ClusterId,
    },
    /// A peer was disconnected because its data directory is an outdated backup or a clone.
    StalePeer {
        /// The peer.
        peer: NodeId,
        /// How this was detected.
        reason: StaleReason,
    },
    /// Records of the log store are lost. The node abstains in every log until it rejoins with a
    /// new id.
    Damaged,
    /// The node detected that its process was paused.
    Paused {
        /// The length of the pause in milliseconds.
        ms: u64,
    },
}
