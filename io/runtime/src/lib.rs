//! Drives a [`quorate_node::Node`] with real sockets, disks and time, and knows no client protocol.
//!
//! The runtime follows the core's contract: deliver one input, execute all outputs, then deliver
//! the next input. It makes no cluster decisions itself. No thread calls the file system while it
//! holds the node, and the event loop never does, so that a hung disk delays no decision.
//!
//! The node is behind a lock. On the paths that SQL requests take, the thread that has an input
//! delivers it, because waking another thread would cost more than the node's work. All other
//! events reach the event loop through channels. Most short reads do not reach the node at all: see
//! `direct_reads`. The short statements of a transaction do, but run on their client's thread too: see
//! `engines::job`.
//!
//! ```text
//! Handle::sql (client threads) ───────┐            ┌── Engine ──> worker pool
//! engine responses (worker pool) ─────┤            ├── Persist ──> log store
//! completions (log store thread) ─────┼─> Driver ──┼── Packet, Dial, Close ──> transport
//! Runtime::run: packets, timers, ─────┘  (locked)  ├── Reply ──> Handle
//!   commands, transfers, discovery                 └── Event ──> subscribers and the log
//! ```
#![forbid(unsafe_code)]

mod activity;
mod clock;
mod direct_reads;
mod disk;
mod driver;
mod engines;
mod event_logger;
mod event_loop;
mod file_budget;
mod handle;
mod local_reads;
mod log_reader;
mod log_throttle;
mod pool;
mod readers;
mod snapshot;
mod stepped;
#[cfg(test)]
mod tests;
mod transfers;
mod usage;
mod workspaces;
mod writer;

pub use event_loop::{RunOutcome, Runtime, RuntimeConfig, RuntimeError};
pub use handle::{Handle, Inbox, Layout, SnapshotError, Stopped, channel};
pub use local_reads::LocalGrant;
pub use log_reader::read_entries;
pub use quorate_sqlite::spool::RESULT_BYTES_DEFAULT;
pub use snapshot::Snapshot;
pub use stepped::SteppedCopies;
pub use usage::{CopyUsage, Usage};
