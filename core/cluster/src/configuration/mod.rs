//! The cluster configuration, the commands that change it, and the planning of Raft membership
//! changes that follow from it.
//!
//! The files form layers, and each imports only from its own layer or an earlier one: types,
//! validation, transitions, dispatch.

mod access;
mod archiving;
mod bootstrap;
mod cluster;
mod command;
mod database;
mod database_map;
mod databases;
mod dispatch;
mod grants;
mod import;
mod merge;
mod moves;
mod origins;
mod ownership;
mod placement;
mod placer;
mod plan;
mod problems;
mod recipients;
mod rejection;
mod reservation;
mod restoration;
mod rotation;
mod rules;
mod server;
mod servers;
mod shard_recovery;
mod signing;
#[cfg(test)]
mod tests;
mod upgrade;
mod user;
mod users;
mod validation;
mod votes;

pub use access::{Caller, Rights};
pub use cluster::{Absorption, AutoRemove, Configuration, Defaults, Dissolved, Predecessor};
pub use command::{Applied, ConfigCommand, CopyUpdate, OperatorChange, RemoveReason};
pub use database::{
    CopyStatus, Database, ExecutionMode, FeedSettings, IGNORED_SHARD_NAMES, ImportOrigin, MAIN,
    PlacementEntry, PlacementRule, QuorumRule, RecoveredContent, Settings, Shard, ShardBootstrap,
    WILDCARD,
};
pub use database_map::{DatabaseChange, DatabaseMap};
pub use dispatch::apply;
pub use grants::Grants;
pub use merge::take_over;
pub use moves::{ShardChange, ShardPresence, placement_changes, preview};
pub use origins::AllowedOrigins;
pub use ownership::ShardRef;
pub use placer::{PlacementStep, Prospects, StepKind, plan_placement};
pub use plan::{PeerHealth, announce_first, plan, plan_shard};
pub use problems::problems;
pub use recipients::{BackupRecipients, RecipientKeys, RecipientSource};
pub use rejection::{Rejection, check_server_name, check_zone_name};
pub use reservation::{ImportAttempt, ImportReservation, ImportedDatabase};
pub use restoration::{Credentials, Restoration, RestorationStep};
pub use rules::{DatabaseRules, ShardRules};
pub use server::{Addresses, Ailment, Impairment, Registration, Role, Server, ServerStatus};
pub use shard_recovery::ShardRecovery;
pub use signing::{PublicKey, SignedTokens, SigningChange};
pub use user::{AccessToken, PasswordHash, TokenHash, User, UserChange, UserRole};
pub use users::check_user_name;
pub use votes::Resilience;
