//! The cluster configuration, the commands that change it, and the planning of Raft membership
//! changes that follow from it.
//!
//! The files here concern the cluster and its servers. Databases and their placement are part of the
//! same [`Configuration`]. The module `catalog` defines them, and its types are re-exported here.

mod cluster;
mod command;
mod dispatch;
mod host;
mod host_value;
mod membership;
pub(crate) mod merge;
mod namesakes;
mod problems;
pub(crate) mod rejection;
pub(crate) mod rotation;
mod server;
pub(crate) mod servers;
#[cfg(test)]
pub(crate) mod tests;
mod upgrade;

pub use crate::catalog::database::{
    CopyStatus, Database, IGNORED_SHARD_NAMES, ImportOrigin, MAIN, PlacementEntry, PlacementRule,
    QuorumRule, RecoveredContent, Settings, Shard, ShardBootstrap, WILDCARD,
};
pub use crate::catalog::database_map::{DatabaseChange, DatabaseMap};
pub use crate::catalog::loading::Loads;
pub use crate::catalog::placement::by_count::PlacementStep;
pub(crate) use crate::catalog::placement::by_count::{Prospects, plan_placement};
pub(crate) use crate::catalog::reservation::ReservationOrder;
pub use crate::catalog::reservation::{ImportReservation, ImportedDatabase};
pub use crate::catalog::rules::{DatabaseRules, ShardRules};
pub use crate::catalog::shard_recovery::ShardRecovery;
pub use crate::catalog::shard_ref::ShardRef;
pub use crate::catalog::votes::Resilience;
pub use cluster::{Absorption, AutoRemove, Configuration, Defaults, Dissolved, Predecessor};
pub use command::{Applied, ConfigCommand, CopyUpdate, OperatorChange, RemoveReason};
pub use dispatch::apply;
pub use host::HostRules;
pub use host_value::HostValue;
pub(crate) use membership::{PeerHealth, announce_first, plan, plan_shard};
pub use merge::take_over;
pub use namesakes::Namesake;
pub use problems::problems;
pub(crate) use rejection::check_zone_name;
pub use rejection::{Rejection, check_server_name};
pub use server::{Addresses, Ailment, Impairment, Registration, Role, Server, ServerStatus};
