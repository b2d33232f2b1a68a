//! The outputs of a node: actions for the adapter, replies and the reasons to stop.

use std::net::SocketAddr;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::permit::PermitUpdate;
use crate::Event;
use crate::backup::{BackupCall, SnapshotFailure, SnapshotName};
use crate::configuration::Rejection;
use crate::ids::{CommandId, ConfigVersion, Generation, LinkId, LogId, NodeId, PersistId};
use crate::raft::LogRead;
use crate::recovery::{RecoveryError, RecoveryPlan};
use crate::shard::{CopyHash, EngineCall, RequestId};
use crate::sql::{Position, RequestError, Response, SpoolRequest, UserId};
use crate::stats::{NodeStats, StatsUnavailable};
use crate::storage::StorageOp;
use crate::transfer::CopyCall;
use crate::{ClusterError, StopReason};

/// How a copy is being brought up to date, in reply to [`Command::Sync`](super::Command::Sync).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(tag = "how", rename_all = "kebab-case")]
pub enum SyncMethod {
    /// The copy has applied every entry known to be committed.
    UpToDate,
    /// Delta sync: the copy catches up from the log.
    Delta {
        /// The last applied index.
        from: u64,
        /// The last index known to be committed.
        to: u64,
    },
    /// Full sync: a snapshot is transferred as soon as a donor is available.
    Full {
        /// The generation of the healthy copy being replaced, if any. It stays live until the
        /// transfer completes.
        replaces: Option<Generation>,
    },
    /// The copy was never deployed because `autoDeploy` is off. Deployment has now been requested.
    Asked,
    /// A full sync of a healthy copy was requested, but no donor is reachable.
    NobodyElse,
    /// An operator has taken the copy offline.
    Offline,
    /// The shard is not placed on this node.
    NotHere,
}

/// The reply to a [`Command`](super::Command).
#[derive(Clone, PartialEq, Debug)]
pub enum CommandReply {
    /// The command succeeded, and has no other result.
    Done {
        /// A configuration version that includes the change.
        version: ConfigVersion,
    },
    /// The result of [`Command::Sync`](super::Command::Sync).
    Syncing {
        /// The sync method for each shard name.
        shards: Vec<(String, SyncMethod)>,
    },
    /// The result of [`Command::Compare`](super::Command::Compare).
    Compared {
        /// The hash of each configured copy at the same log position.
        copies: Vec<CopyHash>,
    },
    /// A write quorum has applied [`Command::Restore`](super::Command::Restore).
    Restored {
        /// The log of the shard that was restored.
        log: LogId,
        /// The position of the restore entry in that log.
        at: Position,
    },
    /// The snapshot that [`Command::BackupSnapshot`](super::Command::BackupSnapshot) has stored.
    BackupSnapshot(SnapshotName),
    /// The answer to [`Command::AskDonor`](super::Command::AskDonor).
    Donor(crate::transfer::CopyMessage),
    /// The result of [`Command::CollectStats`](super::Command::CollectStats).
    Stats {
        /// The statistics of each server, including this node. At most
        /// `Configuration::SERVERS_MAX` + 1 entries.
        servers: Vec<(NodeId, Result<NodeStats, StatsUnavailable>)>,
    },
    /// The result of [`Command::Barrier`](super::Command::Barrier).
    Barrier {
        /// The reachable servers that were not ready at the timeout; empty on success.
        pending: Vec<NodeId>,
    },
    /// The result of a [`Command::Recover`](super::Command::Recover) without an approval.
    RecoveryPlan(Box<RecoveryPlan>),
    /// [`Command::Recover`](super::Command::Recover) has sent a new cluster to the survivors. It exists
    /// once one of them has stored it.
    Replacing {
        /// The first version of its configuration.
        version: ConfigVersion,
    },
    /// The command failed with this error.
    Failed(CommandError),
}

/// Why a command failed.
#[derive(Clone, PartialEq, Debug, Error)]
pub enum CommandError {
    /// A failure that any command can meet.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// A comparison or restore failed in a way that any request to a shard can.
    #[error(transparent)]
    Shard(#[from] RequestError),
    /// Nothing changed: another restore of the shard is in progress.
    #[error("a restore of this shard is already in progress; wait for it to finish")]
    Restoring,
    /// Nothing changed: the restore file did not reach enough copies.
    #[error("restore file could not be staged on enough servers; no changes were made: {0}")]
    NotStaged(String),
    /// Nothing changed: a recovery was refused.
    #[error(transparent)]
    Recovery(#[from] RecoveryError),
    /// A requested snapshot is not in the backup.
    #[error(transparent)]
    BackupSnapshot(#[from] SnapshotFailure),
}

impl From<Rejection> for CommandError {
    fn from(rejection: Rejection) -> Self {
        Self::Cluster(rejection.into())
    }
}

/// An action for the adapter. The outputs of one input must be executed in order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Write a batch durably, then send [`Persisted`](crate::ClusterInput::Persisted).
    Persist {
        /// Identifies the batch, and is echoed in [`Persisted`](crate::ClusterInput::Persisted).
        id: PersistId,
        /// The operations, to be applied in order.
        ops: Vec<StorageOp>,
    },
    /// Send a datagram to the multicast group.
    Datagram {
        /// The complete payload of the datagram.
        bytes: Bytes,
    },
    /// Connect to a peer, then send [`LinkUp`](crate::ClusterInput::LinkUp) or
    /// [`DialFailed`](crate::ClusterInput::DialFailed).
    Dial {
        /// The address to dial.
        addr: SocketAddr,
    },
    /// Close a link. No [`LinkDown`](crate::ClusterInput::LinkDown) follows.
    Close {
        /// The link to close.
        link: LinkId,
    },
    /// Send a packet. Packets must arrive in order or the link must close.
    /// [Low-priority](crate::wire::PacketKind::is_low_priority) packets stay ordered among
    /// themselves, but other packets may overtake them.
    Packet {
        /// The link to send on.
        link: LinkId,
        /// The packet, already encoded for the link.
        bytes: Bytes,
    },
    /// Reply to an [`Input::Command`](super::Input::Command).
    Reply {
        /// The id with which the command was submitted.
        id: CommandId,
        /// The result of the command.
        reply: CommandReply,
    },
    /// An [`Input::Sql`](super::Input::Sql) is making progress, so its reply may come after its
    /// timeout. If its client is gone, answer with [`Input::CancelSql`](super::Input::CancelSql).
    SqlProgress {
        /// The id with which the request was submitted.
        id: CommandId,
    },
    /// Reply to an [`Input::Sql`](super::Input::Sql).
    SqlReply {
        /// The id with which the request was submitted.
        id: CommandId,
        /// The response to pass on to the client.
        response: Response,
    },
    /// Change which reads the adapter may run by itself: see
    /// [`ReadPermits`](crate::ReadPermits).
    Permit(PermitUpdate),
    /// Call a copy's SQL engine. [`EngineCallKind`] says which calls are followed by an
    /// [`Input::Engine`](super::Input::Engine).
    ///
    /// [`EngineCallKind`]: crate::shard::EngineCallKind
    Engine {
        /// The log of the shard whose engine is called.
        log: LogId,
        /// The operation for the engine, with its epoch.
        call: EngineCall,
    },
    /// Read log entries from storage, then always send [`Input::LogRead`](super::Input::LogRead).
    ReadLog {
        /// The log to read.
        log: LogId,
        /// The range of entries.
        read: LogRead,
    },
    /// Close the engine of a copy whose shard was dropped.
    CloseEngine {
        /// The log of the shard that was dropped.
        log: LogId,
    },
    /// Run a file operation on a copy. [`CopyCall`] says which are followed by an
    /// [`Input::Copy`](super::Input::Copy).
    Copy {
        /// The log of the shard whose files the operation concerns.
        log: LogId,
        /// The file operation to run.
        call: CopyCall,
    },
    /// Serve a request for a result that this node's engines have spooled, then always send
    /// [`Input::Spool`](super::Input::Spool).
    Spool {
        /// Echoed in the input.
        id: RequestId,
        /// Names the spool, and says what to do with it.
        request: SpoolRequest,
        /// The shard that the request names. A result of any other must count as missing.
        log: LogId,
        /// The request's user. A result of any other must count as missing too.
        user: UserId,
    },
    /// Run an operation on the backup store, then always send
    /// [`Input::Backup`](super::Input::Backup). Calls may complete in any order.
    Backup(BackupCall),
    /// Return the disk space of compacted log entries. If the disk then has fewer than
    /// `spare_bytes` beyond the log reserve, evict archived copies. Then always send
    /// [`Input::SpaceReclaimed`](super::Input::SpaceReclaimed).
    ReclaimSpace {
        /// The space that matters more than archived copies.
        spare_bytes: u64,
    },
    /// Write and sync a few pages beside the copies, then send
    /// [`ClusterInput::StorageProbed`](crate::ClusterInput::StorageProbed). Only the time matters.
    ProbeStorage,
    /// Read the traffic counters of all links, then always send
    /// [`Input::Traffic`](super::Input::Traffic).
    CountTraffic,
    /// An event for logs and clients.
    Event(Event),
    /// The node has stopped and emits nothing more. The reason says whether its data directory can
    /// be reused.
    Stop(StopReason),
}
