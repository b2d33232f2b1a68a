//! Drives a [`quorate_core::Node`] with real sockets, disks and time.
//!
//! One task owns the node and follows the core's contract: deliver one input, execute all outputs,
//! then deliver the next input. The runtime makes no cluster decisions itself. Events reach it
//! through channels:
//!
//! ```text
//! net::Transport ── events ───┐
//! log store ─── completions ──┤                  ┌── Persist ──> log store
//! discovery ──────── seeds ───┼─> Runtime::run ──┼── Packet, Dial, Close, Datagram ──> transport
//! Handle (HTTP, signals) ─────┤   owns the Node  ├── Reply ──> Handle
//! timer ──────────────────────┘                  └── Event ──> Handle's subscribers, and the log
//! ```

mod activity;
mod driver;
mod engines;
mod event_logger;
mod handle;
mod log_reader;
mod log_throttle;
mod mailbox;
mod readers;
mod snapshot;
#[cfg(test)]
mod tests;
mod transfers;
mod usage;

pub use crate::spool::RESULT_BYTES_DEFAULT;
pub use driver::{RunOutcome, Runtime, RuntimeConfig, RuntimeError};
pub use handle::{Handle, Inbox, Layout, SnapshotError, SqlResponse, Stopped, channel};
pub use snapshot::Snapshot;
pub use usage::{CopyUsage, Usage};
