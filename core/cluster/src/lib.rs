//! The lifecycle of a self-forming cluster, as a pure state machine that knows no SQL.
//!
//! Nodes discover each other, bootstrap or join a cluster, and keep its [`configuration`] in a Raft
//! log. The leader of that log, the *coordinator*, removes a dynamic server that leaves or becomes
//! unreachable, and records a static one as away. Clusters that meet merge. [`State::TABLE`] is the
//! table of a node's transitions, and `examples/lifecycle.rs` runs a whole cluster in memory.
//!
//! Start reading at `lifecycle/mod.rs`, which has a map of the decisions. Databases and their placement are
//! in `catalog`, and merges in `merging`. `control/coordinator.rs` says who may decide what,
//! `health/mod.rs` how a slow server is found, and `peers/status.rs` what
//! it means that a peer is up.
//!
//! The comment on a rule names its test. Those that need databases are in `quorate-node`, under
//! `src/tests`, or are scripted runs of the simulator; the others are in this crate.
//!
//! This crate uses no sockets, files, clocks, threads or OS randomness, and executes no SQL.
//!
//! # Contract
//!
//! The driver runs one *turn* for each input, and drains the outputs before the next:
//!
//! ```text
//! cluster.handle(now, input, &mut ())   process the input
//! cluster.complete_turn()               do the work that is due
//! cluster.poll_output() -> Option       drain until None
//! cluster.next_timeout() -> Option      when to send Input::Timer, if no other input comes first
//! ```
//!
//! Between turns, [`Cluster::view`] shows the node's state and the configuration.
//!
//! The *host* is the program that runs on the cluster. It can keep values of its own in the
//! configuration, under its own [`HostRules`](configuration::HostRules). One that keeps further
//! logs on the servers passes its [`Replicas`] instead of `()`, and completes the turn in steps.
//! After each call it drains the outputs, and reacts to the [`Notice`]s among them:
//!
//! ```text
//! cluster.advance(replicas)             repeat until it returns false; then do the host's own work
//! cluster.flush(batches)                emit the writes of all logs; then send the host's messages
//! cluster.end_turn(host_due)            set the timer
//! ```
//!
//! * `now` is monotonic, not wall-clock time.
//! * Storage is asynchronous. Each [`Output::Persist`] is confirmed by an [`Input::Persisted`], in
//!   order, and outputs that depend on a write are held back until then. A crash may preserve any
//!   prefix of the outstanding writes.
//! * The driver authenticates and encrypts links. All received bytes are decoded by [`wire`], which
//!   enforces its size limits on any input.
//! * [`Output::Stop`] is the last output. Its reason determines whether the data directory may be
//!   reused.
#![forbid(unsafe_code)]

mod actions;
mod advance;
mod advice;
mod api;
mod catalog;
mod cluster;
pub mod configuration;
mod context;
mod control;
#[cfg(test)]
mod fixture;
mod health;
mod host;
mod identity;
mod lifecycle;
mod merging;
mod peers;
mod persist;
mod replicas;
mod reported;
mod schedule;
mod status;
pub mod wire;

pub use quorate_raft as raft;
use quorate_raft::{history, ids, marks, storage, time, version};

pub use api::*;
pub use cluster::Cluster;
pub(crate) use context::Context;
pub use context::View;
pub(crate) use control::config_log::encode_command;
pub use control::config_log::unapplied_commands;
pub use health::{Fitness, Stall, Usage};
pub use host::{HostInput, Shared};
pub use identity::LocalIdentity;
pub use lifecycle::state::{State, Transition};
pub use peers::links::{Link, Links};
pub use peers::seeds::{BootstrapBlocker, SeedSource, SeedSourceKind, SeedSourceState};
pub use peers::status::PeerStatus;
pub use persist::AfterPersist;
pub(crate) type PersistQueue = raft::WriteQueue<AfterPersist>;
pub use replicas::{ArrivalProgress, Replica, Replicas};
pub use status::{Diagnostics, ServerHealth};
