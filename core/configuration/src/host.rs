//! Quorate's own part of the cluster configuration, and the commands that change it.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use serde::{Deserialize, Serialize};

use super::{
    AllowedOrigins, BackupRecipients, ConfigCommand, Configuration, HostValue, RecipientKeys,
    RecipientSource, Restoration, RestorationStep, SignedTokens, SigningChange, User, UserChange,
};
use quorate_raft::ids::ClusterId;
use quorate_raft::version::ClusterVersion;

/// The value that Quorate keeps in [`Configuration::host_state`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct HostState {
    /// The HTTP users by name, at most [`Self::USERS_MAX`]. If there are any, one is an admin.
    /// Without users, only clients on a server's own machine have access.
    pub users: BTreeMap<String, Arc<User>>,
    /// The keys and revocations of signed tokens.
    pub signed_tokens: Arc<SignedTokens>,
    /// Set while the cluster is being rebuilt from a backup. Clients cannot write until then.
    pub restoration: Option<Restoration>,
    /// The cluster from whose backup this one was last rebuilt.
    pub restored_from: Option<ClusterId>,
    /// The keys to which the continuous backup is encrypted.
    pub backup_recipients: BackupRecipients,
    /// The web pages that may use the HTTP API.
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    pub allowed_origins: AllowedOrigins,
}

impl HostState {
    /// The maximum number of users.
    pub const USERS_MAX: usize = 2000;

    /// Quorate's part of `config`. A node never applies a configuration in which it cannot decode
    /// that.
    #[must_use]
    pub fn of(config: &Configuration) -> &Self {
        static EMPTY: LazyLock<HostState> = LazyLock::new(HostState::default);
        config.host_state.as_ref().and_then(HostValue::get).unwrap_or(&EMPTY)
    }

    /// The value for [`Configuration::host_state`]. The empty state is `None`, so that a command
    /// without an effect on a new cluster does not count as a change.
    #[must_use]
    pub fn encoded(&self) -> Option<HostValue> {
        (*self != Self::default()).then(|| HostValue::new(self))
    }
}

/// A change to the [`HostState`]. It converts into the [`ConfigCommand`] that carries it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum HostCommand {
    /// Adds, changes or drops a user.
    User {
        /// The name of the user, who need not exist if the change adds one.
        name: String,
        /// The change to make to that user.
        change: UserChange,
    },
    /// Changes which signed tokens are accepted.
    Signing(SigningChange),
    /// Begins or finishes rebuilding the cluster from a backup.
    Restoration(Restoration, RestorationStep),
    /// Sets the keys to which the backup is encrypted from now on.
    SetBackupRecipients(RecipientKeys, RecipientSource),
    /// Replaces the list of web pages that may use the HTTP API.
    SetAllowedOrigins(AllowedOrigins),
}

impl HostCommand {
    /// The change that `command` carries, if it is one of these.
    #[must_use]
    pub fn of(command: &ConfigCommand) -> Option<&Self> {
        let ConfigCommand::Host { host_command, .. } = command else { return None };
        host_command.get()
    }
}

impl From<HostCommand> for ConfigCommand {
    fn from(command: HostCommand) -> Self {
        let needs = match command {
            HostCommand::Signing(SigningChange::Inherit { .. }) => ClusterVersion::SAFE_DEFAULTS,
            HostCommand::User { .. }
            | HostCommand::Signing(_)
            | HostCommand::Restoration(..)
            | HostCommand::SetBackupRecipients(..)
            | HostCommand::SetAllowedOrigins(_) => ClusterVersion::FIRST,
        };
        // Applied a second time, these would be rejected, or would affect something created in
        // between.
        let is_repeatable = !matches!(
            command,
            HostCommand::User { .. }
                | HostCommand::Restoration(_, RestorationStep::Finish(_))
                | HostCommand::Signing(
                    SigningChange::AddKey { .. } | SigningChange::DropKey { .. }
                )
        );
        Self::Host { host_command: HostValue::new(&command), needs, is_repeatable }
    }
}
