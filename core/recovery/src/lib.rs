//! Plans the recovery from the permanent loss of a quorum, without knowing how the survivors are
//! surveyed. It serves `db recover` and `recover --unsafe`.
//!
//! A log without a quorum can commit nothing, not even a change of its voters, so Raft offers no
//! way out. A recovery closes that log, and starts a new one from the best content that the running
//! nodes, the *survivors*, still have. If the configuration log itself is lost, the survivors
//! become a new cluster, the *successor*.
//!
//! The rule: a log in which the survivors can elect a leader is left alone. Every other one
//! continues from whichever of its sound copies and its backup ends last, by term and then by
//! index. Entries count whether or not they are known to be committed, because the lost leader may
//! have acknowledged them. Test: `write_that_is_only_in_one_survivors_log_is_kept`.
//!
//! A node collects a [`Survivor`] report from every running node of its cluster, and `plan` turns
//! them into a [`RecoveryPlan`] for the operator and the one `Decision` that carries it out. This
//! module has the types and the pure functions; `node::recovery` exchanges the messages.
//!
//! Recovery is unsafe because writes that only the missing servers held are lost, and because only
//! the operator can know that those servers have stopped.
#![forbid(unsafe_code)]

mod api;
mod directory;
mod planner;
mod report;

pub use api::{
    BackupEnd, ClusterPlan, CopyPlan, RecoveryError, RecoveryPlan, RecoveryRequest, ShardPlan,
    Source,
};
pub use directory::enter_successor;
pub use planner::{Decision, plan};
pub use report::{Freeze, RecoveryMessage, ReplicaReport, SurvivingCopy, Survivor};
