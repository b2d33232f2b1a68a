//! The flags for continuous backup.

use std::time::Duration;

use clap::Args;
use quorate_backup_store::{BackupStore, recipient_keys};
use quorate_node::backup::BackupSettings;
use quorate_node::configuration::RecipientKeys;

use crate::Error;

/// The longest time between segments. Reports and watermarks are sent at multiples of it.
const INTERVAL_MAX: Duration = Duration::from_secs(3600);
const AUDIT_INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);
const REREAD_INTERVAL_MAX: Duration = Duration::from_secs(365 * 24 * 3600);
const DURATION_MIN: Duration = Duration::from_millis(50);

/// Flags for continuous backup.
#[derive(Args, Clone, Default, Debug)]
#[command(next_help_heading = "Continuous backup")]
#[non_exhaustive]
pub struct BackupArgs {
    /// Back up all databases continuously to s3://BUCKET/PREFIX or to a directory that all nodes
    /// share. Pass the same location to every node. S3 is configured by the AWS_* variables
    // Parsed later, because clap's errors would repeat credentials in the value.
    #[arg(long, env = "QUORATE_BACKUP_TO", value_name = "URL", hide_env_values = true)]
    pub backup_to: Option<String>,
    /// Encrypt the backup to this age public key (age1...). May be repeated. Nodes need no private
    /// key. A cluster keeps the keys that it has first taken from this flag; change them with
    /// `quorate backups recipients`
    #[arg(
        long,
        env = "QUORATE_BACKUP_RECIPIENT",
        value_name = "KEY",
        value_delimiter = ',',
        hide_env_values = true
    )]
    pub backup_recipient: Vec<String>,
    /// How often new writes are uploaded [default: 1s]
    #[arg(long, env = "QUORATE_BACKUP_INTERVAL", value_name = "DURATION", value_parser = duration)]
    pub backup_interval: Option<Duration>,
    /// How often a full snapshot of each changed database is uploaded [default: 6h]
    #[arg(long, env = "QUORATE_BACKUP_SNAPSHOT_INTERVAL", value_name = "DURATION",
        value_parser = duration)]
    pub backup_snapshot_interval: Option<Duration>,
    /// How far back every point in time stays restorable [default: 7d]
    #[arg(long, env = "QUORATE_BACKUP_RETENTION", value_name = "DURATION", value_parser = duration)]
    pub backup_retention: Option<Duration>,
    /// How often another server checks that each database's backup can be read. Databases that are
    /// not written take turns [default: 30s]
    #[arg(long, env = "QUORATE_BACKUP_AUDIT_INTERVAL", value_name = "DURATION",
        value_parser = duration)]
    pub backup_audit_interval: Option<Duration>,
    /// How often audits download an object again that they have found intact [default: 14d]
    #[arg(long, env = "QUORATE_BACKUP_REREAD_INTERVAL", value_name = "DURATION",
        value_parser = duration)]
    pub backup_reread_interval: Option<Duration>,
}

fn duration(text: &str) -> Result<Duration, &'static str> {
    let duration = humantime::parse_duration(text).ok().filter(|value| *value >= DURATION_MIN);
    duration.ok_or("expected a duration of at least 50ms, such as 500ms, 10s, 30m, 6h or 7d")
}

impl BackupArgs {
    /// The settings and the store, if backup is enabled.
    ///
    /// # Errors
    /// [`Error::Settings`] if the flags are invalid.
    pub(super) fn prepare(&self) -> Result<Option<(BackupSettings, BackupStore)>, Error> {
        let durations = [
            self.backup_interval,
            self.backup_snapshot_interval,
            self.backup_retention,
            self.backup_audit_interval,
            self.backup_reread_interval,
        ];
        let shortest = durations.into_iter().flatten().min();
        if shortest.is_some_and(|shortest| shortest < DURATION_MIN) {
            return Err(Error::settings(
                "the durations of the --backup flags must be at least 50ms",
            ));
        }
        let Some(location) = &self.backup_to else {
            return match shortest.is_some() || !self.backup_recipient.is_empty() {
                true => Err(Error::settings("the other --backup flags require --backup-to")),
                false => Ok(None),
            };
        };
        let defaults = BackupSettings::default();
        let settings = BackupSettings {
            interval: self.backup_interval.unwrap_or(defaults.interval),
            snapshot_interval: self.backup_snapshot_interval.unwrap_or(defaults.snapshot_interval),
            retention: self.backup_retention.unwrap_or(defaults.retention),
            audit_interval: self.backup_audit_interval.unwrap_or(defaults.audit_interval),
            reread_interval: self.backup_reread_interval.unwrap_or(defaults.reread_interval),
            ..defaults
        };
        if settings.interval > INTERVAL_MAX {
            return Err(Error::settings("--backup-interval must be at most 1h"));
        }
        if settings.audit_interval > AUDIT_INTERVAL_MAX {
            return Err(Error::settings("--backup-audit-interval must be at most 1d"));
        }
        if settings.reread_interval > REREAD_INTERVAL_MAX {
            return Err(Error::settings("--backup-reread-interval must be at most 365d"));
        }
        let store = BackupStore::open(location);
        let store = store.map_err(|error| Error::Settings(format!("--backup-to: {error}")))?;
        // The library that writes to a directory has no option for the mode of its files.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
        Ok(Some((settings, store)))
    }

    /// The keys to which this node expects the backup to be encrypted.
    ///
    /// # Errors
    /// [`Error::Settings`] if one is invalid.
    pub(super) fn recipients(&self) -> Result<RecipientKeys, Error> {
        let keys = recipient_keys(&self.backup_recipient);
        keys.map_err(|error| Error::Settings(format!("--backup-recipient: {error}")))
    }
}
