//! The inputs, outputs, configuration and status of a [`crate::Node`].

mod config;
mod event;
mod input;
mod limits;
mod output;
mod status;

pub use self::config::{JoinOptions, NodeConfig, Timings};
pub use self::event::Event;
pub use self::input::{Command, DialError, Input};
pub use self::limits::NodeLimits;
pub use self::output::{ArchivedShard, CommandError, Output, Reply, StopReason, SyncMethod};
pub use self::status::{Counters, NoQuorum, Status};
