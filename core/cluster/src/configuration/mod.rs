//! The cluster configuration, the commands that change it, and the planning of Raft membership
//! changes that follow from it.
//!
//! The files form layers, and each imports only from its own layer or an earlier one: types,
//! validation, transitions, dispatch.

mod archiving;
mod bootstrap;
mod cluster;
mod command;
mod database;
mod database_map;
mod databases;
mod dispatch;
mod host;
mod host_value;
mod import;
mod loading;
mod merge;
mod namesakes;
mod ownership;
mod placement;
mod placer;
mod plan;
mod problems;
mod rejection;
mod reservation;
mod rotation;
mod rules;
mod server;
mod servers;
mod shard_recovery;
#[cfg(test)]
mod tests;
mod upgrade;
mod validation;
mod votes;

pub use cluster::{Absorption, AutoRemove, Configuration, Defaults, Dissolved, Predecessor};
pub use command::{Applied, ConfigCommand, CopyUpdate, OperatorChange, RemoveReason};
pub use database::{
    CopyStatus, Database, IGNORED_SHARD_NAMES, ImportOrigin, MAIN, PlacementEntry, PlacementRule,
    QuorumRule, RecoveredContent, Settings, Shard, ShardBootstrap, WILDCARD,
};
pub use database_map::{DatabaseChange, DatabaseMap};
pub use dispatch::apply;
pub use host::HostRules;
pub use host_value::HostValue;
pub use loading::Loads;
pub use merge::take_over;
pub use namesakes::Namesake;
pub use ownership::ShardRef;
pub use placer::PlacementStep;
pub(crate) use placer::{Prospects, plan_placement};
pub(crate) use plan::{PeerHealth, announce_first, plan, plan_shard};
pub use problems::problems;
use rejection::check_zone_name;
pub use rejection::{Rejection, check_server_name};
pub(crate) use reservation::ImportAttempt;
pub use reservation::{ImportReservation, ImportedDatabase};
pub use rules::{DatabaseRules, ShardRules};
pub use server::{Addresses, Ailment, Impairment, Registration, Role, Server, ServerStatus};
pub use shard_recovery::ShardRecovery;
pub use votes::Resilience;
