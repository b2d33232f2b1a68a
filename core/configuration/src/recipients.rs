//! The public keys to which the cluster's continuous backup is encrypted.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::HostRejection;
use quorate_raft::ids::ConfigVersion;

/// Public keys in the text form of age. The core only compares them.
pub type RecipientKeys = Arc<BTreeSet<String>>;

/// The recipients of every object that the cluster uploads.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct BackupRecipients {
    /// The keys. Without any, the backup is not encrypted.
    pub keys: RecipientKeys,
    /// The configuration version that set them; `None` if nothing has yet.
    pub since: Option<ConfigVersion>,
}

impl BackupRecipients {
    /// The maximum number of keys.
    pub const KEYS_MAX: usize = 16;
    /// The maximum length of a key, in bytes. A post-quantum key has about 2,000.
    pub const KEY_BYTES_MAX: usize = 4096;

    /// Whether `keys` respect the limits on their number and length.
    #[must_use]
    pub fn admits(keys: &BTreeSet<String>) -> bool {
        keys.len() <= Self::KEYS_MAX && keys.iter().all(|key| key.len() <= Self::KEY_BYTES_MAX)
    }

    /// Identifies the keys within their cluster; `None` if there are none.
    #[must_use]
    pub fn id(&self) -> Option<ConfigVersion> {
        if self.keys.is_empty() { None } else { self.since }
    }
}

/// Who changes the [`BackupRecipients`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RecipientSource {
    /// The flags of the servers, which make only the first setting.
    Flags,
    /// An operator, who may replace any earlier setting.
    Operator,
}

/// Applies [`HostCommand::SetBackupRecipients`](super::HostCommand), which leads to `version`.
pub(super) fn set(
    current: &mut BackupRecipients,
    keys: &RecipientKeys,
    source: RecipientSource,
    version: ConfigVersion,
) -> Result<(), HostRejection> {
    if !BackupRecipients::admits(keys) {
        return Err(HostRejection::TooManyRecipients { max: BackupRecipients::KEYS_MAX });
    }
    if current.since.is_none() || source == RecipientSource::Operator && current.keys != *keys {
        *current = BackupRecipients { keys: Arc::clone(keys), since: Some(version) };
    }
    Ok(())
}
