//! Recovery from the permanent loss of a quorum, for `db recover` and `recover --unsafe`.
//!
//! The rule: a log in which the survivors can elect a leader is left alone. Every other one continues
//! from whichever of its sound copies and its backup ends last, by term and then by index.
//!
//! A node collects a [`Survivor`] report from every running node of its cluster, and `plan` turns them
//! into a [`RecoveryPlan`] for the operator and the one `Decision` that carries it out. Recovery is
//! unsafe because writes that only the missing servers held are lost, and because only the operator can
//! know that those servers have stopped.

mod api;
mod directory;
mod planner;
mod report;

pub use api::{
    BackupEnd, ClusterPlan, CopyPlan, RecoveryError, RecoveryPlan, RecoveryRequest, ShardPlan,
    Source,
};
pub use directory::enter_successor;
pub(crate) use planner::{Decision, plan};
pub use report::{Freeze, RecoveryMessage, ReplicaReport, SurvivingCopy, Survivor};
