//! The inputs of a node: packets, I/O results, SQL requests and operator commands.

use std::time::Duration;

use crate::ClusterInput;
use crate::activity::ActivityId;
use crate::backup::BackupResult;
use crate::configuration::{ConfigCommand, Registration, Role};
use crate::engine::Work;
use crate::ids::{ClusterId, CommandId, ConfigVersion, LogId, NodeId};
use crate::load::LoadTable;
use crate::raft::{Entry, ReadId, UnreadableEntry};
use crate::shard::{DirectStep, EngineResponse, RequestId};
use crate::space::DiskSpace;
use crate::sql::{Reply, Request};
use crate::stats::{ProcessInfo, StatsDetail, Traffic};
use crate::time::WallTime;
use crate::transfer::CopyResult;
use crate::wire::BarrierScope;

/// An event that the adapter passes to [`crate::Node::handle`].
#[derive(Clone, Debug)]
#[expect(clippy::large_enum_variant, reason = "a box would cost each request an allocation")]
pub enum Input {
    /// The timer, the network or storage.
    Cluster(ClusterInput),
    /// A client's SQL request. It gets exactly one [`Output::SqlReply`](super::Output::SqlReply).
    Sql {
        /// Echoed in the reply. Must be unique within the process lifetime.
        id: CommandId,
        /// The request, from [`Work::request`].
        request: Request<Work>,
    },
    /// A [direct step](crate::ReadPermits::start_step) that has not been answered. It gets exactly one
    /// [`Output::SqlReply`](super::Output::SqlReply).
    DirectStep {
        /// As for [`Input::Sql`].
        id: CommandId,
        /// The step, as far as it has come.
        step: Box<DirectStep>,
    },
    /// No client awaits this request any more. It is interrupted if that is possible, and still
    /// gets its reply.
    CancelSql {
        /// The id with which the request was submitted.
        id: CommandId,
    },
    /// The result of an [`Output::Engine`](super::Output::Engine) call.
    Engine {
        /// The log of the shard whose engine was called.
        log: LogId,
        /// The epoch of the call.
        epoch: u64,
        /// The engine's response to the call.
        answer: EngineResponse,
    },
    /// The result of an [`Output::ReadLog`](super::Output::ReadLog).
    LogRead {
        /// The log that was read.
        log: LogId,
        /// The id of the read.
        id: ReadId,
        /// The available entries, starting at the first requested index, or the entry that is
        /// unreadable.
        result: Result<Vec<Entry>, UnreadableEntry>,
    },
    /// The result of an [`Output::Copy`](super::Output::Copy) file operation.
    Copy {
        /// The log of the shard whose files the operation concerned.
        log: LogId,
        /// The result of the file operation.
        answer: CopyResult,
    },
    /// The result of an [`Output::Spool`](super::Output::Spool).
    Spool {
        /// The id of the request.
        id: RequestId,
        /// The reply for the client.
        reply: Reply,
    },
    /// A measurement of the disk that holds the logs and copies. Send one whenever it changes,
    /// and before an engine response that has a [`Footprint`](crate::engine::Footprint).
    DiskSpace(DiskSpace),
    /// The measurement that answers [`Output::ReclaimSpace`](super::Output::ReclaimSpace).
    SpaceReclaimed(DiskSpace),
    /// The result of an [`Output::Backup`](super::Output::Backup) call.
    Backup(BackupResult),
    /// The result of [`Output::CountTraffic`](super::Output::CountTraffic).
    Traffic {
        /// Traffic counters per peer.
        traffic: Vec<(NodeId, Traffic)>,
        /// The requests of this node's clients. The adapter counts them, because it serves some reads.
        load: LoadTable,
    },
    /// The current facts about the node's process. Send them every few seconds, because expiry
    /// dates are compared with the last `wall`.
    Process {
        /// Passed on to operators.
        info: Box<ProcessInfo>,
        /// The server's wall clock, which also decides whether it accepts a token.
        wall: WallTime,
    },
    /// An operator command. It gets exactly one [`Output::Reply`](super::Output::Reply).
    Command {
        /// Echoed in the reply.
        id: CommandId,
        /// The command that the node is to carry out.
        command: Command,
    },
}

impl From<ClusterInput> for Input {
    fn from(input: ClusterInput) -> Self {
        Self::Cluster(input)
    }
}

/// Something that an operator asks a node to do.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// Shut this node down gracefully.
    Stop,
    /// Tell the other servers that this one is about to stop, for their
    /// [`Node::quorum_loss`](crate::Node::quorum_loss). It has no other effect.
    AnnounceStop {
        /// False withdraws the announcement.
        is_intended: bool,
    },
    /// Remove a server from the cluster.
    RemoveServer {
        /// The server's name or id.
        server: String,
    },
    /// Move the copies that the cluster has placed on a server elsewhere, and place none there.
    Drain {
        /// The server's name or id.
        server: String,
        /// False to end the drain, so that the server takes copies again.
        is_draining: bool,
    },
    /// Send a message of the transfer protocol, in order to read another server's copy. A request or a
    /// fetch gets [`CommandReply::Donor`](super::CommandReply::Donor); one per transfer may be pending.
    AskDonor {
        /// The server with the copy.
        donor: NodeId,
        /// The log of the shard whose copy is read.
        log: LogId,
        /// The message to send to the donor.
        message: crate::transfer::CopyMessage,
    },
    /// Make a server a master or a replica.
    SetRole {
        /// The server's name or id.
        server: String,
        /// The role that the server is to have.
        role: Role,
    },
    /// Register a server as static or dynamic.
    SetRegistration {
        /// The server's name or id.
        server: String,
        /// Whether the server is to be static or dynamic.
        registration: Registration,
    },
    /// Bring this node's copies of a database up to date, and report the method used for each.
    Sync {
        /// The name of the database whose copies are synced.
        database: String,
        /// A single shard, or `None` for all shards of the database.
        shard: Option<String>,
        /// Use a full sync even if replaying the log would suffice.
        full: bool,
        /// With `full`: resync even a copy that is online and up to date.
        force: bool,
    },
    /// Compare a shard's copies at one log position.
    Compare {
        /// The name of the database that the shard belongs to.
        database: String,
        /// The shard name; `None` means `main`.
        shard: Option<String>,
        /// The longest time to wait.
        timeout: Duration,
    },
    /// Replace a shard's content with a file that was uploaded to this node.
    Restore {
        /// The name of the database that the shard belongs to.
        database: String,
        /// The shard name; `None` means `main`.
        shard: Option<String>,
        /// The number of the upload.
        upload: u64,
        /// The longest time to wait.
        timeout: Duration,
    },
    /// Store a snapshot of a shard in the continuous backup now, and wait until it is there.
    BackupSnapshot {
        /// The name of the database that the shard belongs to.
        database: String,
        /// The shard name; `None` means `main`.
        shard: Option<String>,
        /// The longest time to wait.
        timeout: Duration,
    },
    /// Collect statistics from every server. Read-only.
    CollectStats {
        /// How long to wait for the servers to respond.
        timeout: Duration,
        /// The data that they add to their basic statistics.
        detail: StatsDetail,
    },
    /// Ask a server to end a request or a transaction. The reply does not say whether it has.
    Cancel {
        /// The server that runs it.
        server: NodeId,
        /// The id under which that server lists the request or transaction.
        id: ActivityId,
    },
    /// Wait until a committed change is usable on every reachable server. Changes nothing.
    Barrier {
        /// The configuration version that must be applied.
        version: ConfigVersion,
        /// The condition that must hold once that version is applied.
        scope: BarrierScope,
        /// The longest time to wait.
        timeout: Duration,
    },
    /// Dissolve this cluster into another, archiving conflicting databases and importing the rest.
    /// [`CommandReply::Done`](super::CommandReply::Done) means that the merge is in progress. The caller repeats
    /// the command until the node has joined; otherwise the merge is cancelled after 15 seconds.
    Merge {
        /// The cluster that remains.
        into: ClusterId,
    },
    /// Plan a recovery, or begin to carry an approved plan out.
    Recover(crate::recovery::RecoveryRequest),
    /// Creates a database that accepts no request but a [`Command::Restore`] through this node,
    /// until [`ConfigCommand::FinishLoad`]. Whatever the reply, [`Command::EndLoad`] must follow.
    BeginLoad {
        /// The name of the new database.
        name: String,
        /// A random id for it.
        id: crate::ids::DatabaseId,
        /// Its settings and shards.
        rules: Box<crate::configuration::DatabaseRules>,
    },
    /// Ends the work on a load. The node then drops the database unless it has been finished, as it
    /// does after a restart.
    EndLoad {
        /// The id that [`Command::BeginLoad`] gave.
        id: crate::ids::DatabaseId,
    },
    /// Propose a change to the cluster configuration.
    Change(ConfigCommand),
}
