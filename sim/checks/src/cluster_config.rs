//! Invariants of the cluster configuration: each cluster has a single sequence of versions, and no
//! acknowledged change is lost.

use std::sync::Arc;

use quorate_node::configuration::{ConfigCommand, Configuration};
use quorate_node::{ClusterId, Command, ConfigVersion, NodeId};

use super::Checks;
use crate::disk::Directory;
use crate::outcome::{CheckResult, Violation, ensure};

/// The configuration that one incarnation of a node has reported so far.
#[derive(Clone, Default, Debug)]
pub struct ReportedConfig {
    /// The cluster and version that it last reported as current.
    pub last: Option<(ClusterId, ConfigVersion)>,
}

impl Checks {
    /// Checks a configuration that a node reports as current. Reports:
    /// - `configuration-not-committed`: the version was never committed by a quorum. This ensures
    ///   that a minority cannot remove servers or change anything else.
    /// - `configuration-diverged`: it differs from the committed configuration of that version.
    /// - `configuration-regressed`: this incarnation has already reported a newer version or
    ///   another cluster.
    pub fn check_configuration(
        &mut self,
        node: NodeId,
        reported: &mut ReportedConfig,
        config: &Arc<Configuration>,
    ) -> CheckResult {
        let (cluster, version) = (config.cluster, config.version);
        if let Some((last_cluster, last_version)) = reported.last
            && (last_cluster != cluster || version < last_version)
        {
            let detail = format!(
                "{node:?} reports version {version} of {cluster:?} after version {last_version} of \
                 {last_cluster:?}"
            );
            return Err(Violation::new("configuration-regressed", detail));
        }
        reported.last = Some((cluster, version));
        let Some(committed) = self.config_ledger_mut(cluster).version(version) else {
            let detail = format!(
                "{node:?} reports uncommitted version {version} of {cluster:?}: {config:?}"
            );
            return Err(Violation::new("configuration-not-committed", detail));
        };
        ensure(**committed == **config, "configuration-diverged", || {
            format!(
                "{node:?} reports version {version} of {cluster:?} as {config:?}, but the \
                 committed one is {committed:?}"
            )
        })
    }

    /// Checks the configuration version in a coordinator's response to another node.
    /// Reports `acknowledged-before-commit` if the version is not committed.
    pub fn check_response_version(
        &mut self,
        node: NodeId,
        cluster: ClusterId,
        version: ConfigVersion,
    ) -> CheckResult {
        if self.config_ledger_mut(cluster).version(version).is_some() {
            return Ok(());
        }
        let detail = format!("{node:?} responds with uncommitted version {version} of {cluster:?}");
        Err(Violation::new("acknowledged-before-commit", detail))
    }

    /// Checks a node that stops because its cluster `from` has dissolved. The cluster that it joins
    /// next is not checked, because any cluster that knows of the dissolution may admit it.
    /// Reports `dissolved-uncommitted` if the dissolution is not committed.
    pub fn check_dissolve(&self, directory: &Directory, from: ClusterId) -> CheckResult {
        let config = self.config(from);
        // After an unsafe recovery, members of the abandoned cluster that hold no data follow the
        // survivor.
        let dissolved = config.is_some_and(|current| current.dissolved_into.is_some());
        ensure(dissolved || self.is_abandoned(from), "dissolved-uncommitted", || {
            format!(
                "{:?} reports that {from:?} has dissolved, but that is not committed",
                directory.node
            )
        })
    }

    /// Checks an operator command that was acknowledged with configuration `version`. `since` is
    /// the version that the node knew when it received the command.
    /// Reports `acknowledged-before-commit` if the version is not committed,
    /// `acknowledged-without-effect` if that version does not reflect the command.
    pub fn check_command_ack(
        &mut self,
        node: NodeId,
        cluster: ClusterId,
        version: ConfigVersion,
        command: &Command,
        since: ConfigVersion,
    ) -> CheckResult {
        let ledger = self.config_ledger_mut(cluster);
        let Some(config) = ledger.version(version) else {
            let detail =
                format!("{node:?} acknowledges {command:?} with uncommitted version {version}");
            return Err(Violation::new("acknowledged-before-commit", detail));
        };
        ensure(command_took_effect(config, command, since), "acknowledged-without-effect", || {
            format!(
                "{node:?} acknowledges {command:?} with version {version}, which does not reflect \
                 it: {config:?}"
            )
        })?;
        self.acknowledged.push((cluster, version));
        Ok(())
    }

    /// Checks that every acknowledged version is still in its cluster's history.
    /// Reports `acknowledged-lost` if one is missing.
    pub(crate) fn check_acknowledged_commands(&self) -> CheckResult {
        for &(cluster, version) in &self.acknowledged {
            let known = self.config_ledger(cluster).and_then(|l| l.version(version));
            ensure(known.is_some(), "acknowledged-lost", || {
                format!(
                    "acknowledged version {version} of {cluster:?} is missing from the committed \
                     history"
                )
            })?;
        }
        Ok(())
    }
}

/// Whether the configuration reflects a command that was issued at version `since`.
fn command_took_effect(config: &Configuration, command: &Command, since: ConfigVersion) -> bool {
    let server = |text: &str| {
        let by_id = NodeId::parse(text).and_then(|id| config.servers.get(&id));
        by_id.or_else(|| config.by_name(text).map(|(_, server)| server))
    };
    match command {
        // Another server may have joined under the same name since.
        Command::RemoveServer { server: text } => server(text).is_none_or(|s| s.joined > since),
        Command::SetRole { server: text, role } => server(text).is_some_and(|s| s.role == *role),
        Command::SetRegistration { server: text, registration } => {
            server(text).is_some_and(|s| s.registration == *registration)
        }
        Command::Drain { server: text, is_draining } => {
            server(text).is_some_and(|s| s.is_draining == *is_draining)
        }
        // These commands do not change the configuration.
        Command::Sync { .. }
        | Command::AskDonor { .. }
        | Command::Compare { .. }
        | Command::Restore { .. }
        | Command::BackupSnapshot { .. }
        | Command::CollectStats { .. }
        | Command::Cancel { .. }
        | Command::EndLoad { .. }
        | Command::Barrier { .. }
        | Command::AnnounceStop { .. }
        | Command::Merge { .. } => true,
        Command::Change(ConfigCommand::CreateDatabase { name, .. }) => {
            config.databases.contains_key(name)
        }
        Command::BeginLoad { name, .. } => config.loads.contains(name),
        Command::Change(ConfigCommand::FinishLoad { name, .. }) => {
            config.databases.contains_key(name) && !config.loads.contains(name)
        }
        Command::Change(ConfigCommand::DropDatabase { name }) => {
            !config.databases.contains_key(name)
        }
        Command::Change(_) | Command::Recover(_) | Command::Stop => true,
    }
}
