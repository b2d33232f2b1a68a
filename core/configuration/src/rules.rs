//! The rules by which commands change Quorate's own part of the configuration.

use std::borrow::Cow;
use std::sync::Arc;

use quorate_cluster::configuration as cluster;

use super::{
    Applied, ConfigCommand, Configuration, Database, DatabaseRecord, HostCommand, HostRules,
    HostState, HostValue, Rejection, Settings, SqlSettings, recipients, restoration, users,
};
use quorate_raft::ids::ConfigVersion;
use quorate_raft::version::ClusterVersion;

/// Applies `command` to the configuration, including Quorate's own part, exactly as a node does.
///
/// # Errors
/// A [`Rejection`], which is the same on every node. The configuration is then unchanged.
pub fn apply(
    state: &mut Option<Configuration>,
    command: &ConfigCommand,
) -> Result<Applied, Rejection> {
    cluster::apply(state, command, &QuorateRules)
}

/// Every reason why `command` would be rejected. [`apply`] stops at the first.
#[must_use]
pub fn problems(config: &Configuration, command: &ConfigCommand) -> Vec<Rejection> {
    cluster::problems(config, command, &QuorateRules)
}

/// The [`HostRules`] of every node.
#[derive(Debug)]
pub struct QuorateRules;

impl HostRules for QuorateRules {
    fn apply(
        &self,
        config: &Configuration,
        command: &ConfigCommand,
    ) -> Result<Option<HostValue>, Rejection> {
        if !can_read_settings_in(command) {
            return Err(Rejection::Unreadable);
        }
        let before = HostState::of(config);
        let mut state = Cow::Borrowed(before);
        match command {
            ConfigCommand::Host { host_command, .. } => {
                let change = host_command.get().ok_or(Rejection::Unreadable)?;
                transition(state.to_mut(), config, change)?;
            }
            ConfigCommand::CreateDatabase { name, .. } | ConfigCommand::BeginLoad { name, .. }
                if before.signed_tokens.has_evicted() =>
            {
                Arc::make_mut(&mut state.to_mut().signed_tokens).admit([name], None, config);
            }
            // The next database of this name may be another tenant's.
            // Test: `grant_for_a_database_ends_when_that_is_dropped`.
            ConfigCommand::DropDatabase { name }
                if config.cluster_version >= ClusterVersion::SAFE_DEFAULTS
                    && before.users.values().any(|user| user.names(name)) =>
            {
                users::revoke_all(state.to_mut(), name);
            }
            // The revocations take effect with the reservation, which can still be rejected if they
            // do not fit. They remain if the import is cancelled.
            // Test: `revoked_token_does_not_open_an_imported_database`.
            ConfigCommand::Reserve { reservation, .. } => {
                let names = reservation.databases.iter().map(|database| &database.name);
                let inherited = reservation.restrictions.as_ref();
                let inherited = inherited.map(|it| it.get().ok_or(Rejection::Unreadable));
                let signed_tokens = Arc::make_mut(&mut state.to_mut().signed_tokens);
                signed_tokens.admit(names, inherited.transpose()?, config);
            }
            _ => return Ok(config.host_state.clone()),
        }
        Ok(state.encoded())
    }

    fn database_record(
        &self,
        before: Option<&Database>,
        after: &Database,
        version: ConfigVersion,
    ) -> Option<HostValue> {
        let old_feed = before.and_then(|it| SqlSettings::of(&it.settings).change_feed.as_ref());
        if old_feed == SqlSettings::of(&after.settings).change_feed.as_ref() {
            return after.host_record.clone();
        }
        Some(HostValue::new(&DatabaseRecord { feed_version: version }))
    }

    fn restrictions(&self, config: &Configuration) -> Option<HostValue> {
        HostState::of(config).signed_tokens.revocations().map(|it| HostValue::new(&it))
    }

    fn can_read(&self, config: &Configuration) -> bool {
        let mut reserved = config.reservations.values().flat_map(|it| &it.databases);
        let can_read_database = |it: &Database| {
            can_read_settings(&it.settings)
                && (it.host_record.is_none() || DatabaseRecord::of(it).is_some())
        };
        config.host_state.as_ref().is_none_or(|state| state.get::<HostState>().is_some())
            && config.databases.values().all(|database| can_read_database(database))
            && reserved.all(|database| can_read_settings(&database.rules.settings))
    }
}

fn transition(
    state: &mut HostState,
    config: &Configuration,
    command: &HostCommand,
) -> Result<(), Rejection> {
    match command {
        HostCommand::User { name, change } => users::transition(state, config, name, change)?,
        HostCommand::Signing(change) => users::change_signing(state, config, change)?,
        HostCommand::Restoration(point, step) => {
            restoration::transition(state, config, *point, step)?
        }
        HostCommand::SetBackupRecipients(keys, source) => {
            recipients::set(&mut state.backup_recipients, keys, *source, config.version.next())?
        }
        HostCommand::SetAllowedOrigins(origins) => {
            origins.check()?;
            state.allowed_origins = origins.clone();
        }
    }
    Ok(())
}

fn can_read_settings_in(command: &ConfigCommand) -> bool {
    match command {
        ConfigCommand::CreateDatabase { rules, .. }
        | ConfigCommand::BeginLoad { rules, .. }
        | ConfigCommand::Configure { rules, .. } => can_read_settings(&rules.settings),
        ConfigCommand::Reserve { reservation, .. } => {
            reservation.databases.iter().all(|it| can_read_settings(&it.rules.settings))
        }
        _ => true,
    }
}

fn can_read_settings(settings: &Settings) -> bool {
    settings.host_settings.as_ref().is_none_or(|value| value.get::<SqlSettings>().is_some())
}
