//! The public keys to which the cluster's continuous backup is encrypted.

use std::collections::BTreeSet;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{Applied, Configuration, Rejection};
use crate::ids::ConfigVersion;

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
        self.since.filter(|_| !self.keys.is_empty())
    }
}

/// Who changes the [`BackupRecipients`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum RecipientSource {
    /// The flags of the servers, which make only the first setting.
    Flags,
    /// An operator.
    Operator,
}

pub(super) fn set(
    config: &mut Configuration,
    keys: &RecipientKeys,
    source: RecipientSource,
) -> Result<Applied, Rejection> {
    if !BackupRecipients::admits(keys) {
        return Err(Rejection::TooManyRecipients { max: BackupRecipients::KEYS_MAX });
    }
    let current = &config.backup_recipients;
    if current.since.is_some() && (source == RecipientSource::Flags || current.keys == *keys) {
        return Ok(Applied::Unchanged);
    }
    let (keys, since) = (Arc::clone(keys), Some(config.version.next()));
    config.backup_recipients = BackupRecipients { keys, since };
    Ok(Applied::Changed)
}
