//! Raises the cluster version, and keeps out the releases that do not support it.

use std::cmp::Ordering;

use super::command::change;
use super::{Applied, ConfigCommand, Configuration, Rejection, Server};
use crate::version::{ClusterVersion, Release};

impl Configuration {
    /// The names of the servers that are not known to support `version`, sorted.
    #[must_use]
    pub fn servers_without(&self, version: ClusterVersion) -> Vec<String> {
        let lacks = |server: &&Server| {
            !server.incarnation.is_some_and(|it| it.release.versions.contains(version))
        };
        let mut names =
            Vec::from_iter(self.servers.values().filter(lacks).map(|it| it.name.clone()));
        names.sort();
        names
    }

    /// Rejects a command whose gate the cluster version has not reached, because some server may be
    /// unable to decode it. A new command needs an arm here.
    pub(crate) fn check_gate(&self, command: &ConfigCommand) -> Result<(), Rejection> {
        let needed = match *command {
            ConfigCommand::Host { needs, .. } => needs,
            ConfigCommand::RecordNamesake { .. }
            | ConfigCommand::BeginLoad { .. }
            | ConfigCommand::FinishLoad { .. }
            | ConfigCommand::AbandonLoad { .. } => ClusterVersion::SAFE_DEFAULTS,
            _ => return Ok(()),
        };
        if needed > self.cluster_version { Err(Rejection::NotFinalized { needed }) } else { Ok(()) }
    }

    pub(crate) fn check_release(&self, release: Release) -> Result<(), Rejection> {
        match release.versions.contains(self.cluster_version) {
            true => Ok(()),
            false => Err(Rejection::ReleaseUnsupported { release, version: self.cluster_version }),
        }
    }
}

/// Raises the cluster version to `version`, if every server is known to support it.
pub(crate) fn finalize(
    config: &mut Configuration,
    version: ClusterVersion,
) -> Result<Applied, Rejection> {
    match version.cmp(&config.cluster_version) {
        Ordering::Less => return Err(Rejection::Downgrade { version: config.cluster_version }),
        Ordering::Equal => return Ok(Applied::Unchanged),
        Ordering::Greater => {}
    }
    let servers = config.servers_without(version);
    if !servers.is_empty() {
        return Err(Rejection::UpgradeIncomplete { version, servers });
    }
    Ok(change(&mut config.cluster_version, version))
}
