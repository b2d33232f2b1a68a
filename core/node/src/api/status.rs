//! A node's lifecycle state and the status that it reports to operators.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use serde::Serialize;

use crate::backup::BackupStatus;
use crate::configuration::{Configuration, Rejection};
use crate::ids::{ClusterId, Incarnation, LogId, NodeId, Term};
use crate::sql::ServerProcess;
use crate::transfer::CopyReport;
use crate::{
    BootstrapBlocker, Condition, Counters, LocalCopyStatus, NoQuorum, RecoveryAdvice, SeedSource,
    State, StuckShard,
};

/// A node's view of itself and its cluster, for operators.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Status {
    /// The id of the node that reports this status.
    pub node: NodeId,
    /// This run of the node.
    pub process: ServerProcess,
    /// The name of this node as a server.
    pub name: String,
    /// The node's current state in the cluster lifecycle.
    pub state: State,
    /// The name of the group that the node belongs to.
    pub group: String,
    /// The cluster id, once it is durable.
    pub cluster: Option<ClusterId>,
    /// The term of the configuration log.
    pub term: Term,
    /// The coordinator, if known.
    pub coordinator: Option<NodeId>,
    /// The applied cluster configuration.
    pub configuration: Option<Arc<Configuration>>,
    /// Voters of the configuration log.
    pub voters: Vec<NodeId>,
    /// The tie-breaker of the configuration log.
    pub tie_breaker: Option<NodeId>,
    /// Whether the configuration log is in joint consensus.
    pub joint: bool,
    /// Everything that is wrong, most urgent first: see [`Node::conditions`](crate::Node::conditions).
    pub conditions: Vec<Condition>,
    /// Set while the configuration log has no quorum.
    pub no_quorum: Option<NoQuorum>,
    /// After an operator has removed this node: the logs that still need its vote. The node stops
    /// when none does.
    pub needed_by: Vec<LogId>,
    /// Milliseconds since each peer was last heard from.
    pub heard_ms: BTreeMap<NodeId, u64>,
    /// Servers that are recorded as online but cannot be reached from here. Empty while there is a
    /// coordinator, which records failed servers as away.
    pub unreachable: Vec<NodeId>,
    /// Addresses with which a handshake failed recently.
    pub refused: Vec<SocketAddr>,
    /// The state of the discovery sources.
    pub seed_sources: Vec<SeedSource>,
    /// Why discovery keeps this node from bootstrapping a cluster, if it does.
    pub bootstrap_blocker: Option<BootstrapBlocker>,
    /// The reason for the last rejection of this node's join request.
    pub join_refused: Option<Rejection>,
    /// Set while this node cannot join because the cluster it found has no quorum.
    pub join_advice: Option<RecoveryAdvice>,
    /// Other clusters in this group that hold databases and cannot be merged automatically.
    pub split_with: Vec<ClusterId>,
    /// The specific obstacle, if any, for clusters in `split_with`: why a single-server side cannot
    /// import its databases, or that one side has recorded the other as dissolved.
    pub clashes: Vec<(ClusterId, String)>,
    /// Servers still missing for `--expect`, and the number expected.
    pub expect: Option<(u32, u32)>,
    /// Whether the configuration log or a shard's log is corrupt.
    pub damaged: bool,
    /// The node's current incarnation, once it is durable.
    pub start: Option<Incarnation>,
    /// Last index of the configuration log.
    pub last_index: u64,
    /// Commit index of the configuration log.
    pub commit: u64,
    /// The last known state of every copy, including local ones, by log and server.
    pub copies: Vec<(LogId, NodeId, CopyReport)>,
    /// The generation and resync status of each local copy.
    pub own_copies: BTreeMap<LogId, LocalCopyStatus>,
    /// Shards that need an operator because no reachable copy can apply the log.
    pub stuck: Vec<StuckShard>,
    /// The reported leader of each shard that has one within reach.
    pub owners: BTreeMap<LogId, NodeId>,
    /// The state of continuous backup.
    pub backup: BackupStatus,
    /// How often certain events have occurred on this node.
    pub counters: Counters,
}
