//! One node: a [`Cluster`](quorate_cluster::Cluster), which runs the lifecycle, and the host of the
//! databases on it.

mod api;
mod barrier;
mod commands;
mod context;
mod host;
mod local_peers;
mod machine;
mod recovery;
mod routing;
mod shards;
mod space;
mod status;
mod sync;
#[cfg(test)]
mod tests;

pub use quorate_cluster::{
    ArchivedShard, BootstrapBlocker, ClusterLimits, ClusterOptions, Counters, DialError,
    JoinOptions, MergeError, NoQuorum, RecoveryAdvice, SeedSource, SeedSourceKind, SeedSourceState,
    State, StopReason, Timings, Transition,
};

pub use self::api::*;
pub use self::machine::Node;
pub use self::shards::direct_reads::{DirectRead, ReadPermits};
pub use self::shards::local_reads::Watermark;
pub use self::status::cause::{Cause, ExpiringToken, MissingVoters};
pub use self::status::condition::{
    Blocked, Condition, ConditionKind, ConditionReport, Severity, ShardName, Subject,
};
pub use self::status::departure::{Departure, QuorumLoss};
pub use self::status::readiness::{NotReady, ReadyFor};
pub use self::sync::resync::{LocalCopyStatus, ResyncStatus};
