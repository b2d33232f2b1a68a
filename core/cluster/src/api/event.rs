//! The events that the lifecycle reports.

use std::net::SocketAddr;
use std::sync::Arc;

use super::status::NoQuorum;
use crate::State;
use crate::configuration::{Configuration, Rejection};
use crate::ids::{ClusterId, NodeId, Term};
use crate::wire::StaleReason;

/// A notable event, for logs and clients.
#[allow(missing_docs)]
#[derive(Clone, PartialEq, Debug)]
pub enum Event {
    /// A new configuration version was committed and applied on this node.
    Configuration(Arc<Configuration>),
    /// Whether the applied configuration keeps up with the cluster's. It does not after a start or
    /// the loss of the coordinator, until the node has caught up. Meanwhile, a user that it lacks may
    /// exist.
    ConfigurationCurrent(bool),
    /// Whether clients should now [avoid](crate::Cluster::should_be_avoided) this node.
    Impaired(bool),
    /// The node's lifecycle state changed.
    State(State),
    /// The coordinator has changed to `node`, or with `None` was lost, in this `term` of the
    /// configuration log.
    Coordinator { node: Option<NodeId>, term: Term },
    /// A handshake with the address `peer` failed: group, password or encryption settings differ.
    Refused { peer: SocketAddr },
    /// The cluster rejected this node's join request. The node keeps retrying.
    JoinRefused(Rejection),
    /// The quorum was lost. Emitted again when the set of missing voters changes.
    NoQuorum(NoQuorum),
    /// The quorum was restored.
    QuorumRestored,
    /// This cluster and another in the same group both hold databases and cannot merge
    /// automatically. An operator must intervene.
    Split {
        /// The id of the cluster with which this one cannot merge.
        other: ClusterId,
        /// Why the single-server side cannot import its databases, or that one side has recorded
        /// the other as dissolved. `None` if neither is a single server that has looked for the other.
        conflict: Option<Rejection>,
    },
    /// This single-server cluster is dissolving in order to import its databases `into` another.
    ImportStarted { into: ClusterId },
    /// A `peer` was disconnected because its data directory is an outdated backup or a clone.
    StalePeer { peer: NodeId, reason: StaleReason },
    /// Records of the log store are lost. The node abstains in every log until it rejoins with a
    /// new id.
    Damaged,
    /// The node has detected that its process was paused for `ms` milliseconds.
    Paused { ms: u64 },
}
