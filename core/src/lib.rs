//! The logic of a Quorate node as a pure, deterministic state machine.
//!
//! This crate uses no sockets, files, clocks, threads or OS randomness. The same [`Node`] runs in
//! production, driven by `quorate-io`, and in the simulator, driven by `quorate-sim`. It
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
//! * [`Output::Stop`] is the last output. Its reason determines whether the data directory may be
//!   reused.
//!
//! A minimal driver loop:
//!
//! ```
//! use quorate_core::{ClusterInput, Node, NodeConfig, NodeId, Output, Recovered, Time};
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

pub mod activity;
pub mod backup;
pub mod budget;
pub mod configuration;
pub mod engine;
pub mod feed;
pub mod layout;
pub mod load;
pub mod node;
mod packet_kind;
pub mod recovery;
pub mod shard;
pub mod space;
pub mod stats;
pub mod transfer;
mod versions;
pub mod wire;
pub mod wording;

pub use quorate_cluster::{
    CommandError as ClusterError, Counters, DialError, Event as ClusterEvent,
    Input as ClusterInput, NoQuorum, State, StopReason, Timings, Transition, Usage,
};
pub use quorate_raft::{self as raft, marks};
use quorate_raft::{history, ids, storage, time, version};
pub use quorate_sql::{self as sql, client, connection, spool};

pub use history::{History, LogConflict, PeerRecord, WriteMark};
pub use ids::{
    ClusterId, ClusterSecret, CommandId, ConfigVersion, DatabaseId, Generation, Incarnation, Index,
    LinkId, LogId, NodeId, PersistId, Term,
};
pub use node::{
    Command, CommandError, CommandReply, Event, Input, Node, NodeConfig, Output, Status, SyncMethod,
};
pub use raft::Limits;
pub use storage::{
    CopyTrust, HardState, Identity, PendingImport, Recovered, RecoveredLog, Standing, StorageOp,
    UnloadedEntries, Window,
};
pub use time::{Time, WallTime};
pub use version::{ClusterVersion, Release, VersionMismatch, Versions};
pub use versions::SqliteVersion;

/// Whether this crate was built with the `dev` profile, as by `cargo run` and `cargo test`.
pub const IS_DEV_BUILD: bool = cfg!(debug_assertions);
