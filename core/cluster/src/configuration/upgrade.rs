//! Raises the cluster version, and keeps out the releases that do not support it.

use std::cmp::Ordering;

use super::command::change;
use super::{Applied, ConfigCommand, Configuration, Rejection, Server};
use crate::version::{ClusterVersion, Release};

impl Server {
    /// The release that the server was last known to run.
    #[must_use]
    pub fn release(&self) -> Option<Release> {
        self.incarnation.map(|incarnation| incarnation.release)
    }
}

impl Configuration {
    /// The version to which an upgrade has begun: some server supports it, but the cluster lacks it.
    #[must_use]
    pub fn pending_version(&self) -> Option<ClusterVersion> {
        let newest = self.servers.values().filter_map(Server::release).map(|it| it.versions.newest);
        newest.max().filter(|newest| *newest > self.cluster_version)
    }

    /// The names of the servers that are not known to support `version`, sorted.
    #[must_use]
    pub fn servers_without(&self, version: ClusterVersion) -> Vec<String> {
        let lacks =
            |server: &&Server| !server.release().is_some_and(|it| it.versions.contains(version));
        let mut names =
            Vec::from_iter(self.servers.values().filter(lacks).map(|it| it.name.clone()));
        names.sort();
        names
    }

    /// Rejects a command that some server may be unable to decode.
    pub(crate) fn check_gate(&self, command: &ConfigCommand) -> Result<(), Rejection> {
        match *command {
            ConfigCommand::Host { needs, .. } if needs > self.cluster_version => {
                Err(Rejection::NotFinalized { needed: needs })
            }
            _ => Ok(()),
        }
    }

    pub(super) fn check_release(&self, release: Release) -> Result<(), Rejection> {
        match release.versions.contains(self.cluster_version) {
            true => Ok(()),
            false => Err(Rejection::ReleaseUnsupported { release, version: self.cluster_version }),
        }
    }
}

/// Applies [`ConfigCommand::Finalize`].
pub(super) fn finalize(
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
