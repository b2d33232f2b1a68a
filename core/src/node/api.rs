//! The inputs, outputs, configuration and status of a [`crate::Node`].

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{
    BootstrapBlocker, LocalAccess, LocalCopyStatus, LocalPeers, MergeError, RecoveryAdvice,
    SeedSource, StuckShard,
};
use crate::configuration::{
    Addresses, ConfigCommand, Configuration, Defaults, Registration, Rejection, Role,
};
use crate::engine::Transaction;
use crate::ids::{
    ClusterId, CommandId, ConfigVersion, Generation, Incarnation, Index, LinkId, LogId, NodeId,
    PersistId, Term,
};
use crate::protocol::{Protocol, SqliteVersion};
use crate::raft::{Entry, Limits, LogRead, ReadId, UnreadableEntry};
use crate::shard::{
    EngineCall, EngineResponse, Reply as SqlReply, ShardId, ShardLimits, SqlKind, TransactionId,
};
use crate::stats::{NodeStats, StatsUnavailable, Traffic};
use crate::storage::StorageOp;
use crate::transfer::{CopyCall, CopyReport, CopyResult};
use crate::wire::{BarrierScope, StaleReason};

/// The node's timer intervals and timeouts.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Timings {
    /// The interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// The minimum election timeout.
    pub election_min: Duration,
    /// The maximum election timeout. Each timeout is drawn at random between the minimum and this.
    pub election_max: Duration,
    /// A server that no voter has heard from for this long is considered unreachable.
    pub max_no_heartbeat: Duration,
    /// How long a new node searches for a cluster before it may bootstrap one.
    pub bootstrap_wait: Duration,
    /// How long a new node waits for a peer with a smaller id to bootstrap first.
    pub defer_wait: Duration,
    /// The multicast announcement interval while searching for a cluster.
    pub announce_seeking: Duration,
    /// The multicast announcement interval of a member.
    pub announce_member: Duration,
    /// The initial redial backoff. It doubles up to eight times this value.
    pub redial: Duration,
    /// The retry interval for joins and other coordinator requests. Request timeouts are multiples
    /// of it.
    pub retry: Duration,
    /// The timeout for a graceful shutdown, after which the node stops anyway.
    pub leave: Duration,
    /// If a timer fires later than this, the node assumes that its process was paused and does not
    /// count the delay against its peers.
    pub pause: Duration,
}

impl Default for Timings {
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(100),
            election_min: Duration::from_millis(300),
            election_max: Duration::from_millis(600),
            max_no_heartbeat: Duration::from_secs(5),
            bootstrap_wait: Duration::from_millis(500),
            defer_wait: Duration::from_millis(1_500),
            announce_seeking: Duration::from_millis(100),
            announce_member: Duration::from_millis(1_000),
            redial: Duration::from_millis(100),
            retry: Duration::from_millis(500),
            leave: Duration::from_secs(10),
            pause: Duration::from_millis(300),
        }
    }
}

/// The settings that a node is started with.
#[derive(Clone, Debug)]
pub struct NodeConfig {
    /// The server name. `NotNeeded` keeps the previous name, or uses `node-` and the short node id.
    pub name: Option<String>,
    /// The group name.
    pub group: String,
    /// Whether the cluster password is the public default, which authenticates no peer.
    pub default_password: bool,
    /// Shared with members on the same host, so that local clients can fail over to them.
    pub local_access: Option<LocalAccess>,
    /// The advertised addresses; [`Input::AddressesChanged`] replaces them.
    pub addresses: Addresses,
    /// Whether peers should dial the source IP of this node's announcements instead of the
    /// advertised IP. The source IP is known to work between the two hosts, unlike one picked from
    /// several interfaces. `false` if an operator chose the address.
    pub use_announce_source_ip: bool,
    /// Addresses of possible peers (the TCP/IP member list); [`Input::Seeds`] replaces them.
    pub seeds: Vec<SocketAddr>,
    /// The sources of `seeds` and their state; [`Input::Seeds`] replaces them.
    pub seed_sources: Vec<SeedSource>,
    /// Whether to send and process multicast announcements.
    pub multicast: bool,
    /// Cluster-wide defaults, used if this node bootstraps the cluster.
    pub defaults: Defaults,
    /// Timer intervals and timeouts.
    pub timings: Timings,
    /// Raft limits on replication and log retention.
    pub limits: Limits,
    /// Resource limits for local shard copies. `NotNeeded` if the adapter has no SQL engine, so the node
    /// holds no copies.
    pub shards: Option<ShardLimits>,
    /// The protocol version: [`Protocol::NEWEST`], unless the node emulates an older release.
    pub protocol: Protocol,
    /// The SQLite version that its engines use.
    pub sqlite_version: SqliteVersion,
    /// The cluster into which this node imports its databases after its former cluster dissolved
    /// ([`StopReason::Dissolved`]). Another cluster may hold an outdated reservation for fewer
    /// databases and must not be joined. `NotNeeded` allows any cluster.
    pub import_target: Option<ClusterId>,
    /// Options for joining a cluster.
    pub join: JoinOptions,
}

/// An operator's choices about how a node joins a cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct JoinOptions {
    /// Whether conflicting databases may be archived without an operator's request.
    pub auto_archive: bool,
    /// The addresses given with `--join`; [`Input::Seeds`] replaces them. They identify the
    /// cluster whose data the operator wants, and are dialled only if they are also seeds.
    pub targets: Vec<SocketAddr>,
    /// The role to request once after each start. A replica never bootstraps a cluster.
    pub role: Option<Role>,
    /// The registration to request after joining, unless the cluster lists this server by name.
    pub registration: Option<Registration>,
}

impl Default for JoinOptions {
    fn default() -> Self {
        Self { auto_archive: true, targets: Vec::new(), role: None, registration: None }
    }
}

/// A sealed copy that the adapter must archive permanently: another cluster's database replaces it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ArchivedShard {
    /// The name of the database.
    pub database: String,
    /// The name of the shard.
    pub shard: String,
    /// The shard's log.
    pub log: LogId,
    /// The live copy.
    pub generation: Generation,
}

/// A SQL request for one shard of a database.
#[derive(Clone, PartialEq, Debug)]
pub struct SqlRequest {
    /// The name of the database.
    pub database: String,
    /// The shard name; `NotNeeded` means `main`.
    pub shard: Option<String>,
    /// The statements to run.
    pub transaction: Transaction,
    /// The kind of request, including the consistency level of a read.
    pub kind: SqlKind,
    /// How long to wait for the reply. A transaction that is already executing then continues, up
    /// to the transaction time limit.
    pub timeout: Duration,
}

impl SqlRequest {
    /// A request that rolls back an interactive transaction, even if it has pending steps.
    #[must_use]
    pub fn abandon(
        transaction: TransactionId,
        database: String,
        shard: Option<String>,
        timeout: Duration,
    ) -> Self {
        let kind = SqlKind::Rollback(transaction);
        Self { database, shard, transaction: Transaction::default(), kind, timeout }
    }
}

/// An event that the adapter passes to [`crate::Node::handle`].
#[derive(Clone, Debug)]
pub enum Input {
    /// [`crate::Node::next_timeout`] has passed.
    Timer,
    /// A multicast datagram arrived.
    Datagram {
        /// The sender's address.
        from: SocketAddr,
        /// The payload.
        bytes: Bytes,
    },
    /// A link is open, and the handshake proved that group, password and encryption settings match.
    LinkUp {
        /// The new link.
        link: LinkId,
        /// The peer's id, authenticated by the handshake.
        peer: NodeId,
        /// The address that was dialled; `NotNeeded` if the peer dialled.
        dialed: Option<SocketAddr>,
        /// Whether the peer runs on this host, judging by the connection's two addresses.
        same_host: bool,
    },
    /// A link closed. Packets in flight on it are lost.
    LinkDown {
        /// The closed link.
        link: LinkId,
    },
    /// An [`Output::Dial`] failed.
    DialFailed {
        /// The dialled address.
        addr: SocketAddr,
        /// The cause.
        error: DialError,
    },
    /// An inbound connection failed the handshake: group, password or encryption settings differ.
    PeerRefused {
        /// The peer's address.
        from: SocketAddr,
    },
    /// A complete, decrypted packet arrived.
    Packet {
        /// The link that it arrived on.
        link: LinkId,
        /// The encoded packet.
        bytes: Bytes,
    },
    /// An [`Output::Persist`] batch is durable. Batches complete in order.
    Persisted {
        /// The batch id.
        id: PersistId,
    },
    /// Storage failed permanently, for example because the disk is full or an fsync failed. No
    /// further batch will complete.
    StorageFailed {
        /// The operating system's error message.
        reason: String,
    },
    /// The node's advertised addresses changed, for example because an interface got a new IP.
    AddressesChanged {
        /// The new addresses.
        addresses: Addresses,
    },
    /// The result of a discovery source has changed.
    Seeds {
        /// The addresses from all sources.
        addrs: Vec<SocketAddr>,
        /// The state of every source.
        sources: Vec<SeedSource>,
        /// The addresses from `--join` alone: the new [`JoinOptions::targets`].
        join_targets: Vec<SocketAddr>,
    },
    /// A client's SQL request. It gets exactly one [`Output::SqlReply`].
    Sql {
        /// Echoed in the reply. Must be unique within the process lifetime.
        id: CommandId,
        /// The request.
        request: SqlRequest,
    },
    /// The result of an [`Output::Engine`] call.
    Engine {
        /// The shard's log.
        log: LogId,
        /// The epoch of the call.
        epoch: u64,
        /// The result.
        answer: EngineResponse,
    },
    /// The result of an [`Output::ReadLog`].
    LogRead {
        /// The log that was read.
        log: LogId,
        /// The id of the read.
        id: ReadId,
        /// The available entries, starting at the first requested index, or the entry that is
        /// unreadable.
        result: Result<Vec<Entry>, UnreadableEntry>,
    },
    /// The result of an [`Output::Copy`] file operation.
    Copy {
        /// The shard's log.
        log: LogId,
        /// The result.
        answer: CopyResult,
    },
    /// The result of [`Output::CountTraffic`].
    Traffic {
        /// Traffic counters per peer.
        traffic: Vec<(NodeId, Traffic)>,
    },
    /// An operator command. It gets exactly one [`Output::Reply`].
    Command {
        /// Echoed in the reply.
        id: CommandId,
        /// The command.
        command: Command,
    },
}

/// Why a dial failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DialError {
    /// The connection failed or timed out.
    Unreachable,
    /// The handshake failed: group, password or encryption settings differ.
    Refused,
    /// The address leads to this node itself.
    Myself,
}

/// An operator command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Command {
    /// Shut down gracefully.
    Stop,
    /// Remove a server from the cluster.
    RemoveServer {
        /// The server's name or id.
        server: String,
    },
    /// Make a server a master or a replica.
    SetRole {
        /// The server's name or id.
        server: String,
        /// The new role.
        role: Role,
    },
    /// Register a server as static or dynamic.
    SetRegistration {
        /// The server's name or id.
        server: String,
        /// The new registration.
        registration: Registration,
    },
    /// Bring this node's copies of a database up to date, and report the method used for each.
    Sync {
        /// The database.
        database: String,
        /// A single shard, or `NotNeeded` for all shards of the database.
        shard: Option<String>,
        /// Use a full sync even if replaying the log would suffice.
        full: bool,
        /// With `full`: resync even a copy that is online and up to date.
        force: bool,
    },
    /// Collect statistics from every server. Read-only.
    CollectStats {
        /// How long to wait for the servers to respond.
        timeout: Duration,
    },
    /// Wait until a committed change is usable on every reachable server. Changes nothing.
    Barrier {
        /// The configuration version that must be applied.
        version: ConfigVersion,
        /// The additional condition.
        scope: BarrierScope,
        /// The longest time to wait.
        timeout: Duration,
    },
    /// Dissolve this cluster into another, archiving conflicting databases and importing the rest.
    /// [`Reply::Done`] means that the merge is in progress. The caller repeats the command until the
    /// node has joined; otherwise the merge is cancelled after 15 seconds.
    Merge {
        /// The cluster that remains.
        into: ClusterId,
    },
    /// Propose a change to the cluster configuration.
    Change(ConfigCommand),
}

/// How a copy is being brought up to date, in reply to [`Command::Sync`].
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

/// The reply to a [`Command`].
#[derive(Clone, PartialEq, Debug)]
pub enum Reply {
    /// The command succeeded.
    Done {
        /// A configuration version that includes the change.
        version: ConfigVersion,
    },
    /// The result of [`Command::Sync`].
    Syncing {
        /// The sync method for each shard name.
        shards: Vec<(String, SyncMethod)>,
    },
    /// The result of [`Command::CollectStats`].
    Stats {
        /// The statistics of each server, including this node. At most
        /// [`Configuration::SERVERS_MAX`] + 1 entries.
        servers: Vec<(NodeId, Result<NodeStats, StatsUnavailable>)>,
    },
    /// The result of [`Command::Barrier`].
    Barrier {
        /// The reachable servers that were not ready at the timeout; empty on success.
        pending: Vec<NodeId>,
    },
    /// The command failed.
    Failed(CommandError),
}

/// Why a command failed.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum CommandError {
    /// The cluster rejected the command.
    #[error(transparent)]
    Refused(#[from] Rejection),
    /// A merge could not start or was cancelled.
    #[error("clusters were not merged and no database was archived: {0}")]
    Merge(#[from] MergeError),
    /// The configuration log has no leader. Nothing was changed.
    #[error("no quorum: {0}")]
    NoQuorum(NoQuorum),
    /// The node is not a cluster member.
    #[error("this node is not a cluster member yet (state: {state})")]
    NotMember {
        /// The node's current state.
        state: State,
    },
    /// The command timed out and may or may not have been applied.
    #[error(
        "the command timed out and may have been applied; check `quorate status` before retrying"
    )]
    OutcomeUnknown,
    /// Too many commands are pending.
    #[error("too many commands are pending; try again later")]
    Busy,
    /// The node is shutting down.
    #[error("this node is shutting down")]
    Stopping,
}

/// Describes the voters that the configuration log lacks for a quorum.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NoQuorum {
    /// The names of the unreachable voters.
    pub missing: Vec<String>,
    /// The tie-breaker, if it is unreachable and its return alone would restore the quorum.
    pub tie_breaker: Option<String>,
    /// The total number of voters.
    pub voters: u32,
    /// How to recover if the voters cannot return; `NotNeeded` during an ordinary election.
    #[serde(default)]
    pub advice: Option<Box<RecoveryAdvice>>,
}

impl core::fmt::Display for NoQuorum {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        if self.missing.is_empty() {
            return write!(f, "an election among {} voters is in progress", self.voters);
        }
        let missing = self.missing.join(", ");
        write!(f, "{} of {} voters are missing: {missing}", self.missing.len(), self.voters)?;
        if let Some(tie) = &self.tie_breaker {
            write!(f, "; the tie-breaker {tie} alone would be enough")?;
        }
        if let Some(advice) = &self.advice {
            write!(f, ". {advice}")?;
        }
        Ok(())
    }
}

/// A node's lifecycle state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum State {
    /// Searching for a cluster.
    Discovering,
    /// Bootstrapping: persisting the first log entries of a new cluster.
    Founding,
    /// Found a cluster and is requesting to join it.
    Joining,
    /// Restarted as a member; the coordinator has not confirmed the membership yet.
    Returning,
    /// An active member of the cluster.
    Member,
    /// Shutting down gracefully.
    Leaving,
    /// Stopped.
    Left,
}

impl core::fmt::Display for State {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Self::Discovering => "discovering",
            Self::Founding => "founding",
            Self::Joining => "joining",
            Self::Returning => "returning",
            Self::Member => "member",
            Self::Leaving => "leaving",
            Self::Left => "left",
        })
    }
}

/// An action for the adapter. The outputs of one input must be executed in order.
#[derive(Clone, Debug)]
pub enum Output {
    /// Write a batch durably, then send [`Input::Persisted`].
    Persist {
        /// Echoed in [`Input::Persisted`].
        id: PersistId,
        /// The operations, to be applied in order.
        ops: Vec<StorageOp>,
    },
    /// Send a datagram to the multicast group.
    Datagram {
        /// The payload.
        bytes: Bytes,
    },
    /// Connect to a peer, then send [`Input::LinkUp`] or [`Input::DialFailed`].
    Dial {
        /// The address to dial.
        addr: SocketAddr,
    },
    /// Close a link. No [`Input::LinkDown`] follows.
    Close {
        /// The link to close.
        link: LinkId,
    },
    /// Send a packet. Packets must arrive in order or the link must close.
    /// [Low-priority](crate::wire::PacketKind::is_low_priority) packets stay ordered among themselves, but
    /// other packets may overtake them.
    Packet {
        /// The link to send on.
        link: LinkId,
        /// The encoded packet.
        bytes: Bytes,
    },
    /// Reply to an [`Input::Command`].
    Reply {
        /// The command's id.
        id: CommandId,
        /// The reply.
        reply: Reply,
    },
    /// Reply to an [`Input::Sql`].
    SqlReply {
        /// The request's id.
        id: CommandId,
        /// The reply.
        reply: SqlReply,
        /// The shard that the request was for. `NotNeeded` if the request was rejected before routing,
        /// or the node now belongs to another cluster.
        shard: Option<ShardId>,
    },
    /// Call a copy's SQL engine. [`EngineCallKind`] says which calls are followed by an
    /// [`Input::Engine`].
    ///
    /// [`EngineCallKind`]: crate::shard::CallKind
    Engine {
        /// The shard's log.
        log: LogId,
        /// The call.
        call: EngineCall,
    },
    /// Read log entries from storage, then always send [`Input::LogRead`].
    ReadLog {
        /// The log to read.
        log: LogId,
        /// The range of entries.
        read: LogRead,
    },
    /// Close the engine of a copy whose shard was dropped.
    CloseEngine {
        /// The shard's log.
        log: LogId,
    },
    /// Run a file operation on a copy. [`CopyCall`] says which are followed by an [`Input::Copy`].
    Copy {
        /// The shard's log.
        log: LogId,
        /// The operation.
        call: CopyCall,
    },
    /// Read the traffic counters of all links, then always send [`Input::Traffic`].
    CountTraffic,
    /// An event for logs and clients.
    Event(Event),
    /// The node has stopped and emits nothing more. The reason says whether its data directory can
    /// be reused.
    Stop(StopReason),
}

/// Why a node stopped.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum StopReason {
    /// Graceful shutdown completed.
    #[error("shut down gracefully")]
    Left,
    /// Graceful shutdown could not hand over in time, usually for lack of a quorum.
    #[error(
        "stopped without a graceful handover because there was no quorum; the other servers will \
         detect that this one is down"
    )]
    LeftUnacknowledged,
    /// The data directory is an outdated backup or a clone. The node can rejoin only with a new id.
    #[error("StaleDisk: {0}")]
    StaleDisk(StaleReason),
    /// The other servers have lost an entry that is committed here, because their data directories
    /// were rolled back. This directory may hold the only copy of the entry and must be kept.
    #[error(
        "entry {} of log {} is committed on this server, but the other servers have a different \
         entry at that index; their data directories were probably restored from a backup. Keep \
         this data directory: it may hold the only copy of committed data",
        .index.0, .log.0
    )]
    CommittedEntryLost {
        /// The log.
        log: LogId,
        /// The index of the first conflicting entry.
        index: Index,
    },
    /// The cluster dissolved into another. The adapter must archive the data directory, deleting
    /// nothing, and start a node with a new id that joins the other cluster.
    #[error("cluster {from} has dissolved into cluster {into}")]
    Dissolved {
        /// The dissolved cluster.
        from: ClusterId,
        /// The cluster to join.
        into: ClusterId,
        /// The addresses of the servers to join.
        addresses: Vec<SocketAddr>,
        /// Whether the dissolution was committed, which the new node reports when it joins
        /// ([`crate::Recovered::after_dissolve`]). `false` if the cluster was abandoned by `recover
        /// --unsafe`.
        committed: bool,
        /// This node's id, if the new node must import its databases
        /// ([`crate::Recovered::importing_from`]).
        importer_id: Option<NodeId>,
        /// The copies to archive before the directory is moved.
        archived: Vec<ArchivedShard>,
    },
    /// An operator removed the server. If restarted, it requests to join again.
    #[error("an operator removed this server from the cluster")]
    Removed,
    /// Writing to the data directory failed.
    #[error("the data directory can no longer be written: {0}")]
    StorageFailed(String),
    /// The configuration log contains data that only a newer release can decode. Skipping it would
    /// make this node diverge.
    #[error("the cluster configuration was written by a newer release; upgrade this node")]
    NewerRelease,
}

/// A notable event, for logs and clients.
#[derive(Clone, PartialEq, Debug)]
pub enum Event {
    /// A new configuration version was committed and applied on this node.
    Configuration(Arc<Configuration>),
    /// The node's lifecycle state changed.
    State(State),
    /// The coordinator changed or was lost.
    Coordinator {
        /// The new coordinator, if known.
        node: Option<NodeId>,
        /// The term of the configuration log.
        term: Term,
    },
    /// A shard with a local copy has a new leader or term.
    Owner {
        /// The shard's log.
        log: LogId,
        /// The leader.
        node: NodeId,
        /// The leader's term.
        term: Term,
    },
    /// The copies known to be unusable or receiving a snapshot, by log and server. Emitted when the
    /// set changes, and every second while a transfer makes progress.
    Copies(Vec<(LogId, NodeId, CopyReport)>),
    /// A snapshot transfer to this node started.
    TransferStarted {
        /// The database name.
        database: String,
        /// The shard name.
        shard: String,
        /// The server that sends the snapshot.
        donor: NodeId,
        /// Why a delta sync is not sufficient.
        reason: String,
    },
    /// A snapshot transfer completed and the copy is being installed.
    TransferCompleted {
        /// The database name.
        database: String,
        /// The shard name.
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
        /// The database name.
        database: String,
        /// The shard name.
        shard: String,
        /// The donor that failed; `NotNeeded` for a local failure.
        donor: Option<NodeId>,
        /// The cause.
        reason: String,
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
    /// The table of members on this host has changed.
    LocalPeers(LocalPeers),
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
        /// the other as dissolved. `NotNeeded` if the only obstacle is that both have several servers.
        conflict: Option<Rejection>,
    },
    /// This single-server cluster is dissolving in order to import its databases into another.
    ImportStarted {
        /// The target cluster.
        into: ClusterId,
    },
    /// A shard from this node's former cluster was imported.
    ShardImported {
        /// The database name.
        database: String,
        /// The shard name.
        shard: String,
    },
    /// Importing a shard failed and will be retried.
    ImportFailed {
        /// The database name.
        database: String,
        /// The shard name.
        shard: String,
        /// The cause.
        reason: String,
    },
    /// A peer was disconnected because its data directory is an outdated backup or a clone.
    StalePeer {
        /// The peer.
        peer: NodeId,
        /// How this was detected.
        reason: StaleReason,
    },
    /// A log is corrupt. The node permanently stops voting in it and must rejoin with a new id.
    Damaged {
        /// The corrupt log.
        log: LogId,
    },
    /// A durable entry of a shard's log cannot be read from disk. Followers that need it get a
    /// snapshot instead, so no data is lost while the copies are intact.
    LogUnreadable {
        /// The shard's log.
        log: LogId,
        /// The unreadable entry.
        index: Index,
    },
    /// The node detected that its process was paused.
    Paused {
        /// The length of the pause in milliseconds.
        ms: u64,
    },
}

/// A node's view of itself and its cluster, for operators.
#[derive(Clone, PartialEq, Debug, Serialize)]
pub struct Status {
    /// The node id.
    pub node: NodeId,
    /// The server name.
    pub name: String,
    /// The lifecycle state.
    pub state: State,
    /// The group name.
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
    /// Event counters.
    pub counters: Counters,
}

/// Event counters since the node started.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Counters {
    /// Datagrams that were malformed or from another program.
    pub datagrams_bad: u64,
    /// Datagrams of other groups.
    pub datagrams_other_group: u64,
    /// Packets that could not be decoded.
    pub packets_bad: u64,
    /// Messages dropped because they were for another cluster or an unknown log, or the sender was
    /// not accepted.
    pub messages_dropped: u64,
    /// Failed handshakes.
    pub refused: u64,
    /// Elections this node has started.
    pub campaigns: u64,
}

impl NodeConfig {
    /// A configuration for a node on `127.0.0.1:port` with every default: for tests and examples.
    #[must_use]
    pub fn loopback(group: &str, port: u16) -> Self {
        Self {
            name: None,
            group: group.to_owned(),
            default_password: false,
            local_access: None,
            addresses: Addresses {
                node: SocketAddr::from(([127, 0, 0, 1], port)),
                client: None,
                http: None,
            },
            use_announce_source_ip: false,
            seeds: Vec::new(),
            seed_sources: Vec::new(),
            multicast: true,
            defaults: Defaults::default(),
            timings: Timings::default(),
            limits: Limits::default(),
            shards: None,
            protocol: Protocol::NEWEST,
            sqlite_version: SqliteVersion::UNREPORTED,
            import_target: None,
            join: JoinOptions::default(),
        }
    }
}
