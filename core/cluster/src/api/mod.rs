//! The inputs, outputs and options of a [`crate::Cluster`].

mod event;
mod input;
mod notice;
mod options;
mod output;
mod status;

pub use self::event::Event;
pub use self::input::{Command, DialError, Input};
pub use self::notice::Notice;
pub use self::options::{ClusterLimits, ClusterOptions, JoinOptions, Timings};
pub(crate) use self::output::CommandReply;
pub use self::output::{ArchivedShard, CommandError, MergeError, Output, StopReason};
pub use self::status::{Counters, NoQuorum, RecoveryAdvice};
