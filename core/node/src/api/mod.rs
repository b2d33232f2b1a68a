//! The inputs, outputs, configuration and status of a [`crate::Node`].

mod config;
mod event;
mod input;
mod limits;
mod local_peers;
mod output;
mod permit;
mod status;
mod stuck;

pub use self::config::NodeConfig;
pub use self::event::{Event, TakeoverReason};
pub use self::input::{Command, Input};
pub use self::limits::NodeLimits;
pub use self::local_peers::{LocalAccess, LocalPeers};
pub use self::output::{CommandError, CommandReply, Output, SyncMethod};
pub use self::status::Status;
pub use permit::PermitUpdate;
pub use stuck::{StuckCopy, StuckShard};
