//! Adds users, keys and SQL settings to the lifecycle's cluster configuration, without knowing how that
//! is replicated.
//!
//! Servers, databases and shards are defined by [`quorate_cluster::configuration`], and are
//! re-exported here. Quorate is the *host* of that crate. Its users, keys, origins and backup
//! settings are the [`HostState`], which [`HostCommand`]s change, and each database has
//! [`SqlSettings`].
#![forbid(unsafe_code)]

mod access;
mod grants;
mod host;
mod origins;
mod preview;
mod queries;
mod recipients;
mod rejection;
mod restoration;
mod rules;
mod signing;
mod sql_settings;
#[cfg(test)]
mod tests;
mod user;
mod users;

pub use quorate_cluster::configuration::*;

pub use access::{Caller, Rights};
pub use grants::Grants;
pub use host::{HostCommand, HostState};
pub use origins::AllowedOrigins;
pub use preview::{ShardChange, ShardPresence, placement_changes, preview};
pub use queries::{ConfigurationQueries, ShardQueries, create_default_database};
pub use recipients::{BackupRecipients, RecipientKeys, RecipientSource};
pub use rejection::HostRejection;
pub use restoration::{Credentials, Restoration, RestorationStep};
pub use rules::QuorateRules;
pub use rules::{apply, problems};
pub use signing::{PublicKey, Revocation, SignedTokens, SigningChange};
pub use sql_settings::DatabaseRecord;
pub use sql_settings::{ExecutionMode, FeedSettings, SqlSettings};
pub use user::{AccessToken, PasswordHash, TokenHash, User, UserChange, UserRole};
pub use users::check_user_name;
