//! The events that a node reports to logs and clients.

use crate::ClusterEvent;
use crate::ConditionReport;
use crate::backup::Loss;
use crate::configuration::Ailment;
use crate::ids::{Index, LogId, NodeId, Term};
use crate::shard::CopyHash;
use crate::space::{DiskSpace, SpaceLevel};
use crate::transfer::CopyReport;

/// A notable event, for logs and clients.
#[derive(Clone, PartialEq, Debug)]
pub enum Event {
    /// An event of the lifecycle.
    Cluster(ClusterEvent),
    /// The table of members on this machine has changed.
    LocalPeers(super::LocalPeers),
    /// A condition that needs an operator has begun, or has another next step.
    Condition {
        /// The condition, as status shows it.
        report: Box<ConditionReport>,
        /// How many conditions have its code and server, for example in other shards.
        count: usize,
    },
    /// The conditions of an earlier [`Event::Condition`] have ended.
    ConditionEnded {
        /// The code that the conditions had in common.
        code: &'static str,
        /// Their server, if they had one.
        server: Option<String>,
    },
    /// This node's disk has changed its level.
    DiskLevel {
        /// The level that the disk is at now.
        level: SpaceLevel,
        /// The measurement that has caused the change.
        space: DiskSpace,
    },
    /// A shard with a local copy has a new leader or term.
    Owner {
        /// The log that identifies the shard.
        log: LogId,
        /// The node that leads the shard now.
        node: NodeId,
        /// The term in which that node leads.
        term: Term,
        /// If this node has taken the shard over: from which server, and why.
        takeover: Option<(NodeId, TakeoverReason)>,
    },
    /// The layout names a new owner or term for a shard, of which this node need not have a copy.
    KnownOwner {
        /// The log that identifies the shard.
        log: LogId,
        /// The node that was elected.
        node: NodeId,
        /// The term in which it leads.
        term: Term,
    },
    /// The copies known to be unusable or receiving a snapshot, by log and server. Emitted when the
    /// set changes, and every second while a transfer makes progress.
    Copies(Vec<(LogId, NodeId, CopyReport)>),
    /// A snapshot transfer to this node started.
    TransferStarted {
        /// The name of the database that the shard belongs to.
        database: String,
        /// The name of the shard within its database.
        shard: String,
        /// The server that sends the snapshot.
        donor: NodeId,
        /// Why a delta sync is not sufficient.
        reason: String,
    },
    /// A snapshot transfer completed and the copy is being installed.
    TransferCompleted {
        /// The name of the database that the shard belongs to.
        database: String,
        /// The name of the shard within its database.
        shard: String,
        /// The donor of the final attempt.
        donor: NodeId,
        /// The file size in bytes.
        bytes: u64,
        /// The bytes reused from an earlier attempt.
        resumed_bytes: u64,
        /// The duration of the final attempt, in milliseconds.
        ms: u64,
    },
    /// A snapshot transfer failed. A retry resumes from the data received so far.
    TransferFailed {
        /// The name of the database that the shard belongs to.
        database: String,
        /// The name of the shard within its database.
        shard: String,
        /// The donor that failed; `None` for a local failure.
        donor: Option<NodeId>,
        /// Why the transfer failed, in words for an operator.
        reason: String,
    },
    /// A comparison that this node led has ended.
    CopiesCompared {
        /// The name of the database that the shard belongs to.
        database: String,
        /// The name of the shard within its database.
        shard: String,
        /// The result for each copy.
        copies: Vec<CopyHash>,
    },
    /// This node has deleted its copy of a shard.
    CopyReleased {
        /// Whether it makes room for a newer copy. Otherwise the shard has moved to other servers.
        is_replaced: bool,
        /// The name of the database that the shard belongs to.
        database: String,
        /// The name of the shard within its database.
        shard: String,
    },
    /// A shard from this node's former cluster was imported, or one was recovered from its copy.
    ShardImported {
        /// The name of the database that the shard belongs to.
        database: String,
        /// The name of the shard within its database.
        shard: String,
    },
    /// Importing a shard failed and will be retried.
    ImportFailed {
        /// The name of the database that the shard belongs to.
        database: String,
        /// The name of the shard within its database.
        shard: String,
        /// Why the import failed, in words for an operator.
        reason: String,
    },
    /// A durable entry of a shard's log cannot be read from disk. Followers that need it get a
    /// snapshot instead, so no data is lost while the copies are intact.
    LogUnreadable {
        /// The log that contains the entry.
        log: LogId,
        /// The index of the entry that cannot be read.
        index: Index,
    },
    /// The backup store has lost an object of a shard that this node owns. The node replaces it.
    BackupLost {
        /// The name of the database that the shard belongs to.
        database: String,
        /// The name of the shard within its database.
        shard: String,
        /// The first object that a restore would miss.
        loss: Loss,
    },
    /// The backup store has stopped answering this node's requests.
    BackupStoreHangs {
        /// How long the oldest request has waited at least.
        seconds: u64,
    },
    /// This node was started with other keys for the backup than the cluster has set.
    BackupRecipientsDiffer,
}

/// Why a shard has left its previous owner, as the new one sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum TakeoverReason {
    #[error("the previous owner is shutting down")]
    Shutdown,
    #[error("the previous owner is unhealthy: {0}")]
    Impaired(Ailment),
    #[error("the previous owner stopped responding")]
    Silent,
    #[error("the previous owner is short of disk space")]
    DiskSpace,
    #[error("this server is the preferred owner")]
    Preferred,
    #[error("the previous owner handed it over, or lost its quorum")]
    Resigned,
}
