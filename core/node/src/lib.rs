//! Joins the lifecycle, the shards, sync and backup into one pure state machine, which does not know
//! what drives it.
//!
//! This crate uses no sockets, files, clocks, threads or OS randomness. The same [`Node`] runs in
//! production, driven by `quorate-runtime`, and in the simulator, driven by `quorate-sim`. It
//! hosts replicated databases on the lifecycle in [`quorate_cluster`].
//!
//! # Contract
//!
//! The driver passes in one input at a time, and drains all resulting outputs before the next:
//!
//! ```text
//! node.handle(now, input)          process one input
//! node.poll_output() -> Option     drain until None before the next call to handle
//! node.next_timeout() -> Option    when to send ClusterInput::Timer, if no other input comes first
//! ```
//!
//! * `now` is monotonic, not wall-clock time. A driver that enables continuous backup also calls
//!   [`Node::set_wall_clock`] before each input.
//! * Storage is asynchronous. Each [`Output::Persist`] is confirmed by an [`ClusterInput::Persisted`], in
//!   order, and outputs that depend on a write are held back until then. A crash may preserve any
//!   prefix of the outstanding writes.
//! * The driver authenticates and encrypts links. The core trusts only a link's [`NodeId`]. All
//!   received bytes are decoded by [`wire`], which enforces its size limits on any input.
//! * The driver may share the node's [`budget::MemoryBudget`], whose use is then an input too.
//! * The driver may run reads and steps of transactions by itself, as far as the [`ReadPermits`] allow.
//! * [`Output::Stop`] is the last output. Its reason determines whether the data directory may be
//!   reused.
//!
//! A minimal driver loop:
//!
//! ```
//! use quorate_node::{ClusterInput, Node, NodeConfig, NodeId, Output, Recovered, Time};
//!
//! let config = NodeConfig::loopback("demo", 2434);
//! let mut node = Node::new(config, Recovered::fresh(NodeId(7)), [0; 32], Time::ZERO);
//! let mut now = Time::ZERO;
//! for _ in 0..100 {
//!     // Drain the outputs. A real driver writes, sends and dials here.
//!     let mut durable = Vec::new();
//!     while let Some(output) = node.poll_output() {
//!         if let Output::Persist { id, .. } = output {
//!             durable.push(id);
//!         }
//!     }
//!     // Feed the next input: a completed write, or else the next timer.
//!     if let Some(id) = durable.pop() {
//!         node.handle(now, ClusterInput::Persisted { id }.into());
//!     } else if let Some(due) = node.next_timeout() {
//!         now = now.max(due);
//!         node.handle(now, ClusterInput::Timer.into());
//!     }
//! }
//! // The node found no peers, so it bootstrapped its own cluster.
//! assert!(node.status(now).cluster.is_some());
//! ```
#![forbid(unsafe_code)]

mod api;
mod barrier;
mod commands;
mod context;
#[cfg(test)]
mod fixture;
mod host;
pub mod layout;
pub mod load;
mod local_peers;
mod machine;
mod packet_kind;
#[doc(hidden)]
pub mod probe;
mod routing;
mod shards;
mod space_manager;
pub mod stats;
mod status;
mod survivors;
mod sync;
pub mod wire;
pub mod wording;

pub use quorate_backup as backup;
pub use quorate_capacity::{budget, space};
pub use quorate_cluster::{
    ArchivedShard, BootstrapBlocker, ClusterLimits, ClusterOptions, CommandError as ClusterError,
    Counters, DialError, Event as ClusterEvent, Input as ClusterInput, JoinOptions, MergeError,
    NoQuorum, RecoveryAdvice, SeedSource, SeedSourceKind, SeedSourceState, State, StopReason,
    Timings, Transition, Usage,
};
pub use quorate_configuration as configuration;
pub use quorate_engine::{self as engine, SqliteVersion, feed};
pub use quorate_raft::{self as raft, marks};
use quorate_raft::{history, ids, storage, time, version};
pub use quorate_recovery as recovery;
pub use quorate_shard::{self as shard, LocalPermit, Watermark, activity};
pub use quorate_sql::{self as sql, client, connection, spool};
pub use quorate_transfer as transfer;

pub use history::{History, LogConflict, PeerRecord, WriteMark};
pub use ids::{
    ClusterId, ClusterSecret, CommandId, ConfigVersion, DatabaseId, Generation, Incarnation, Index,
    LinkId, LogId, NodeId, PersistId, Term,
};
pub use raft::Limits;
pub use storage::{
    CopyTrust, HardState, Identity, PendingImport, Recovered, RecoveredLog, Soundness, StorageOp,
    UnloadedEntries, Window,
};
pub use time::{Time, WallTime};
pub use version::{ClusterVersion, Release, VersionMismatch, Versions};

pub use self::api::*;
pub use self::machine::Node;
pub use self::shards::direct_reads::ReadPermits;
pub use self::status::cause::{Cause, ExpiringToken, MissingVoters};
pub use self::status::condition::{
    Blocked, Condition, ConditionKind, ConditionReport, Severity, ShardName, Subject,
};
pub use self::status::departure::{Departure, QuorumLoss};
pub use self::status::readiness::{NotReady, ReadyFor};
pub use self::sync::resync::{LocalCopyStatus, ResyncStatus};
pub use quorate_shard::{DirectRead, DirectStep};
