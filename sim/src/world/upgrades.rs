//! Hosts that run the previous release.
//!
//! Both releases run this build's code, and differ in the cluster versions that they announce. The
//! recorded schemas stand for what the previous one can read.

use quorate_node::configuration::{
    ConfigCommand, Configuration, HostCommand, Revocation, SigningChange,
};
use quorate_node::{ClusterVersion, Command, Output, Release, Versions};

use super::World;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::clock::MS;

const OLD: ClusterVersion = Versions::SUPPORTED.oldest;
const NEW: ClusterVersion = Versions::SUPPORTED.newest;

/// A command that needs the newest cluster version.
pub(super) fn new_feature(turn: usize) -> ConfigCommand {
    let revocation = Revocation { issued_by: Some(turn as u64), ..Revocation::default() };
    HostCommand::Signing(SigningChange::Inherit { database: "elsewhere".to_owned(), revocation })
        .into()
}

impl World {
    /// The release with which a host starts. The old one would refuse a directory of the new version.
    pub(super) fn release_of(&self, host: usize) -> Release {
        let host = &self.hosts[host];
        let needs_new =
            host.dir.is_some_and(|dir| self.disks.get(dir).durable.identity.cluster_version > OLD);
        let is_new = self.plan.upgrade.is_none() || host.has_new_release || needs_new;
        Release { number: [0; 3], versions: Versions::up_to(if is_new { NEW } else { OLD }) }
    }

    /// The committed configuration of a host's cluster.
    fn committed_config_of(&self, host: usize) -> Option<&Configuration> {
        self.checks.config(self.disks.get(self.hosts[host].dir?).written_log.cluster?)
    }

    /// Whether a host's cluster has the new version. Its node may know that before the ledger does.
    fn is_finalized(&self, host: usize) -> bool {
        self.config_at(host)
            .into_iter()
            .chain(self.committed_config_of(host))
            .any(|it| it.cluster_version == NEW)
    }

    pub(super) fn is_any_finalized(&self) -> bool {
        (0..self.hosts.len()).any(|host| self.is_finalized(host))
    }

    /// Reports `ungated-format` if the previous release could not read an output, although a server
    /// may still go back to it.
    pub(super) fn check_format(&self, host: usize, output: &Output) -> CheckResult {
        let Some(formats) = &self.previous_formats else { return Ok(()) };
        if self.is_finalized(host) {
            return Ok(());
        }
        formats.check(output).map_err(|path| {
            Violation::new(
                "ungated-format",
                format!("host {host} exceeds cluster version {OLD} in {path}"),
            )
        })
    }

    /// Upgrades a host that has asked for it. Reports `rollback-refused` if it had no reason to.
    pub(super) fn on_release_refused(&mut self, host: usize) -> CheckResult {
        ensure(self.plan.upgrade.is_some() && self.is_finalized(host), "rollback-refused", || {
            format!("host {host} asks for a newer release, but no upgrade was finalized")
        })?;
        self.hosts[host].has_new_release = true;
        self.schedule_start(host, 50 * MS);
        Ok(())
    }

    /// After the faults, mixed releases stay as they are. Only if some cluster has the new version does
    /// the operator upgrade everything, because other hosts and clusters could not join it.
    pub(super) fn complete_upgrade(&mut self) -> CheckResult {
        if self.plan.upgrade.is_none() || !self.is_any_finalized() {
            return Ok(());
        }
        for host in 0..self.hosts.len() {
            self.hosts[host].has_new_release = true;
            if !self.hosts[host].is_up() {
                continue;
            }
            let Some(dir) = self.hosts[host].dir else { continue };
            let running = self.disks.get(dir).durable.identity.incarnations.last();
            let leads = self.hosts[host].seen.is_leader;
            if running.is_some_and(|it| it.release.versions.newest == OLD) {
                self.kill(host, false, Some(MS))?;
            } else if leads
                && let Some(command) =
                    self.committed_config_of(host).and_then(|it| self.next_upgrade_step(it))
            {
                self.issue_command(host, command)?;
            }
        }
        Ok(())
    }

    /// Finalizes, or else does what the refusal would advise: removes a server that will not return.
    fn next_upgrade_step(&self, config: &Configuration) -> Option<Command> {
        let lacking = (config.cluster_version == OLD).then(|| config.servers_without(NEW))?;
        if lacking.is_empty() {
            return Some(Command::Change(ConfigCommand::Finalize(NEW)));
        }
        let may_return = |node| {
            let hosts = self.hosts.iter().filter(|host| !host.is_gone);
            let mut directories = hosts.filter_map(|host| Some(self.disks.get(host.dir?)));
            directories.any(|it| {
                it.node == node && it.written_log.cluster.is_none_or(|it| it == config.cluster)
            })
        };
        let (gone, _) = lacking
            .iter()
            .filter_map(|name| config.by_name(name))
            .find(|(node, _)| !may_return(*node))?;
        Some(Command::RemoveServer { server: gone.to_string() })
    }
}
