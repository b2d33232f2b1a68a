//! The host's own part of the configuration.
//!
//! The program that runs on a cluster usually has settings that all servers must agree on, such as
//! its users. It keeps them in the configuration, and so gets their replication, their order among
//! the other changes, and their durability for free. The cluster stores these values without
//! understanding them, and asks the host's [`HostRules`] whenever one may change:
//!
//! | Value | Belongs to | Changes through |
//! |---|---|---|
//! | [`Configuration::host_state`] | The cluster | [`HostRules::apply`] |
//! | [`Settings::host_settings`](super::Settings::host_settings) | The rules of a database | The commands that set those rules |
//! | [`Database::host_record`] | A database | [`HostRules::database_record`] |
//!
//! When a cluster merges into another, its databases keep their rules. Of its `host_state`, only
//! the [`HostRules::restrictions`] reach the other cluster.
//!
//! `examples/lifecycle.rs` keeps a small value in this way.

use super::{ConfigCommand, Configuration, Database, HostValue, Rejection};
use crate::ids::ConfigVersion;

/// The rules for the host's part of the configuration. Only [`Self::apply`] is required.
///
/// Every server runs them for every committed command, so they are bound by the same law as
/// [`apply`](super::apply): the result may depend on nothing but the arguments, and must be the
/// same in every release.
pub trait HostRules: std::fmt::Debug + Sync {
    /// The [`Configuration::host_state`] after `command`. `config` already shows what the command
    /// does to the cluster's own part, but still has its old version.
    ///
    /// Besides [`ConfigCommand::Host`], this sees `DropDatabase` and every command that can make the
    /// configuration grow, and so all that carry a database's rules. It never sees `Bootstrap`. For a command
    /// that does not concern the host, it must return the state as it is, because `None` deletes
    /// it.
    ///
    /// # Errors
    /// [`Rejection::Host`] to refuse the command, which then has no effect at all, or
    /// [`Rejection::Unreadable`] if a value in it cannot be decoded.
    fn apply(
        &self,
        config: &Configuration,
        command: &ConfigCommand,
    ) -> Result<Option<HostValue>, Rejection>;

    /// The [`Database::host_record`] of `after`, which has been created or has got other settings
    /// in the configuration with this `version`.
    fn database_record(
        &self,
        _before: Option<&Database>,
        _after: &Database,
        _version: ConfigVersion,
    ) -> Option<HostValue> {
        None
    }

    /// The part of the [`Configuration::host_state`] that denies access to databases, and so must
    /// not be lost when another cluster imports them. [`Self::apply`] receives it there in
    /// [`ConfigCommand::Reserve`]. An import starts again if this value changes.
    fn restrictions(&self, _config: &Configuration) -> Option<HostValue> {
        None
    }

    /// Whether this release can decode all of its values in a configuration that a peer has sent.
    fn can_read(&self, _config: &Configuration) -> bool {
        true
    }
}

/// A host that keeps nothing in the configuration.
impl HostRules for () {
    fn apply(&self, _: &Configuration, _: &ConfigCommand) -> Result<Option<HostValue>, Rejection> {
        Ok(None)
    }
}
