//! The settings of a database that concern SQL, and so mean nothing to the cluster's lifecycle.

use std::sync::LazyLock;

use serde::{Deserialize, Serialize};

use super::{Database, HostValue, Settings};
use quorate_raft::ids::ConfigVersion;

/// Quorate's part of a database's [`Settings`].
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct SqlSettings {
    /// Whether `BEGIN` and `BEGIN IMMEDIATE` act as `BEGIN CONCURRENT`.
    pub concurrent_transactions: bool,
    /// The size quota of each shard, in megabytes of used pages.
    pub max_megabytes: Option<u32>,
    /// How long the statements of one request may run, in milliseconds, instead of the limit of the
    /// node that runs them.
    pub statement_timeout_ms: Option<u32>,
    /// The change feed of each shard, if it is on.
    pub change_feed: Option<FeedSettings>,
    /// When a write is acknowledged.
    pub execution_mode: ExecutionMode,
}

impl SqlSettings {
    /// The SQL settings within `settings`.
    #[must_use]
    pub fn of(settings: &Settings) -> &Self {
        static DEFAULT: LazyLock<SqlSettings> = LazyLock::new(SqlSettings::default);
        settings.host_settings.as_ref().and_then(HostValue::get).unwrap_or(&DEFAULT)
    }

    /// The value for [`Settings::host_settings`]. The defaults are `None`, so that equal settings
    /// always compare as equal.
    #[must_use]
    pub fn encoded(&self) -> Option<HostValue> {
        (*self != Self::default()).then(|| HostValue::new(self))
    }

    /// The size quota of each shard, in bytes of used pages.
    #[must_use]
    pub fn quota_bytes(&self) -> Option<u64> {
        self.max_megabytes.map(|size| u64::from(size) * 1_000_000)
    }

    /// Changes the SQL settings within `settings`.
    pub fn edit(settings: &mut Settings, change: impl FnOnce(&mut Self)) {
        let mut own = Self::of(settings).clone();
        change(&mut own);
        settings.host_settings = own.encoded();
    }
}

/// The value in [`Database::host_record`], once the database's feed has been turned on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DatabaseRecord {
    /// The configuration version that last changed [`SqlSettings::change_feed`].
    pub feed_version: ConfigVersion,
}

impl DatabaseRecord {
    /// The record of `database`, if it has one.
    pub fn of(database: &Database) -> Option<&Self> {
        database.host_record.as_ref()?.get()
    }
}

/// `executionMode`: when a write is acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum ExecutionMode {
    /// Like [`ExecutionMode::Synchronous`], unless the client requests otherwise.
    #[default]
    Undefined,
    /// Once the write is durable on `writeQuorum` copies.
    Synchronous,
    /// Once Raft commits the write, without waiting for a larger write quorum.
    Asynchronous,
}

/// `changeFeed`: what a database's feeds capture and keep.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct FeedSettings {
    /// The captured tables, or all if this is empty. Changing the list begins a new feed.
    pub tables: Vec<String>,
    /// How long events are kept, in seconds.
    pub max_age_seconds: u32,
    /// The most that each shard keeps, in bytes.
    pub max_bytes: u64,
}

impl FeedSettings {
    /// The most names in [`Self::tables`].
    pub const TABLES_MAX: usize = 256;

    /// Whether changes to `table` are captured. The case of ASCII letters is ignored.
    #[must_use]
    pub fn captures(&self, table: &str) -> bool {
        self.tables.is_empty() || self.tables.iter().any(|name| name.eq_ignore_ascii_case(table))
    }
}

impl Default for FeedSettings {
    fn default() -> Self {
        Self { tables: Vec::new(), max_age_seconds: 24 * 3600, max_bytes: 1_000_000_000 }
    }
}
