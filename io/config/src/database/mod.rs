//! The settings of a database as JSON. Also accepts OrientDB's `default-distributed-db-config.json`,
//! with the keys of all its versions.

mod parse;
mod rules;
mod types;

use std::path::Path;

use quorate_configuration::{AutoRemove, Defaults};

use super::error::ConfigError;
use super::file;
use super::note::{Note, Notes};

pub use types::{DataCenter, DatabaseConfig, QuorumRule, ShardRules};

impl DatabaseConfig {
    /// Reads and parses the file at `path`.
    ///
    /// # Errors
    /// [`ConfigError`] if the file is unreadable, exceeds a limit or is invalid.
    pub fn load(path: &Path) -> Result<(Self, Vec<Note>), ConfigError> {
        Self::parse(&path.display().to_string(), &file::read(path)?)
    }

    /// Parses `bytes`. `name` is the file name used in messages. Does not panic on any input.
    ///
    /// # Errors
    /// [`ConfigError`] if the input exceeds a limit or is invalid.
    pub fn parse(name: &str, bytes: &[u8]) -> Result<(Self, Vec<Note>), ConfigError> {
        let text = file::text(name, bytes)?;
        let mut notes = Notes::default();
        let json = super::json::read(name, &text)?;
        let config = parse::database(name, &json, &mut notes)?;
        Ok((config, notes.finish()))
    }

    /// Returns the cluster-wide defaults that apply if this node bootstraps the cluster.
    /// `auto_remove` is used if the file has no such setting. `expect` is the expected number of
    /// servers, or 0 for none.
    #[must_use]
    pub fn defaults(&self, auto_remove: Option<AutoRemove>, expect: u32) -> Defaults {
        let from_file = self.auto_remove.as_ref().map(|setting| setting.value);
        Defaults {
            new_node_strategy: self.new_node_strategy,
            roles: self.servers.clone(),
            auto_remove: from_file.or(auto_remove).unwrap_or_default(),
            expect,
        }
    }
}
