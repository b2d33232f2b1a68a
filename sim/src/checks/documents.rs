//! Invariants of the cluster configuration: each cluster has a single sequence of versions, and no
//! acknowledged change is lost.

use std::sync::Arc;

use quorate_core::configuration::{ConfigCommand, Configuration};
use quorate_core::{ClusterId, Command, ConfigVersion, NodeId};

use super::Checks;
use crate::disk::Directory;
use crate::outcome::{Verdict, Violation};

/// The configuration that one incarnation of a node has reported so far.
#[derive(Clone, Default, Debug)]
pub struct RunView {
    /// The cluster and version that it last reported as current.
    pub shown: Option<(ClusterId, ConfigVersion)>,
}

/// An operator command that was acknowledged as successful.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Acknowledged {
    /// The cluster that executed it.
    pub cluster: ClusterId,
    /// The configuration version in the reply.
    pub version: ConfigVersion,
}

impl Checks {
    /// Checks a configuration that a node reports as current.
    ///
    /// # Errors
    /// - `configuration-not-committed`: the version was never committed by a quorum. This ensures
    ///   that a minority cannot remove servers or change anything else.
    /// - `configuration-diverged`: it differs from the committed configuration of that version.
    /// - `configuration-regressed`: this incarnation has already reported a newer version or
    ///   another cluster.
    pub fn shows(
        &mut self,
        node: NodeId,
        run: &mut RunView,
        document: &Arc<Configuration>,
    ) -> Verdict {
        let (cluster, version) = (document.cluster, document.version);
        if let Some((before, shown)) = run.shown
            && (before != cluster || version < shown)
        {
            let detail = format!(
                "{node:?} reports version {version} of {cluster:?} after version {shown} of \
                 {before:?}"
            );
            return Err(Violation::new("configuration-regressed", detail));
        }
        run.shown = Some((cluster, version));
        let Some(committed) = self.ledger(cluster).version(version) else {
            let detail = format!(
                "{node:?} reports uncommitted version {version} of {cluster:?}: {document:?}"
            );
            return Err(Violation::new("configuration-not-committed", detail));
        };
        if **committed == **document {
            return Ok(());
        }
        let detail = format!(
            "{node:?} reports version {version} of {cluster:?} as {document:?}, but the committed \
             one is {committed:?}"
        );
        Err(Violation::new("configuration-diverged", detail))
    }

    /// Checks the configuration version in a coordinator's response to another node.
    ///
    /// # Errors
    /// `acknowledged-before-commit` if the version is not committed.
    pub fn answers(&mut self, node: NodeId, cluster: ClusterId, version: ConfigVersion) -> Verdict {
        if self.ledger(cluster).version(version).is_some() {
            return Ok(());
        }
        let detail = format!("{node:?} responds with uncommitted version {version} of {cluster:?}");
        Err(Violation::new("acknowledged-before-commit", detail))
    }

    /// Checks a node that stops because its cluster `from` has dissolved. The cluster that it joins
    /// next is not checked, because any cluster that knows of the dissolution may admit it.
    ///
    /// # Errors
    /// `dissolved-uncommitted` if the dissolution is not committed.
    pub fn dissolves(&self, directory: &Directory, from: ClusterId) -> Verdict {
        let document = self.known(from).and_then(|ledger| ledger.document());
        // After an unsafe recovery, members of the abandoned cluster that hold no data follow the
        // survivor.
        let ended = document.is_some_and(|held| held.dissolved_into.is_some());
        if ended || self.is_given_up(from) {
            return Ok(());
        }
        let detail = format!(
            "{:?} reports that {from:?} has dissolved, but that is not committed",
            directory.node
        );
        Err(Violation::new("dissolved-uncommitted", detail))
    }

    /// Checks an operator command that was acknowledged with configuration `version`. `since` is
    /// the version that the node knew when it received the command.
    ///
    /// # Errors
    /// `acknowledged-before-commit` if the version is not committed, `acknowledged-without-effect`
    /// if that version does not reflect the command.
    pub fn acknowledges(
        &mut self,
        node: NodeId,
        cluster: ClusterId,
        version: ConfigVersion,
        command: &Command,
        since: ConfigVersion,
    ) -> Verdict {
        let ledger = self.ledger(cluster);
        let Some(document) = ledger.version(version) else {
            let detail =
                format!("{node:?} acknowledges {command:?} with uncommitted version {version}");
            return Err(Violation::new("acknowledged-before-commit", detail));
        };
        if !holds(document, command, since) {
            let detail = format!(
                "{node:?} acknowledges {command:?} with version {version}, which does not \
                     reflect it: {document:?}"
            );
            return Err(Violation::new("acknowledged-without-effect", detail));
        }
        self.acknowledged.push(Acknowledged { cluster, version });
        Ok(())
    }

    /// Checks that every acknowledged version is still in its cluster's history.
    ///
    /// # Errors
    /// `acknowledged-lost` if one is missing.
    pub fn all_acknowledged_held(&self) -> Verdict {
        for held in &self.acknowledged {
            let known = self.known(held.cluster).and_then(|l| l.version(held.version));
            if known.is_none() {
                let detail = format!(
                    "acknowledged version {} of {:?} is missing from the committed history",
                    held.version, held.cluster
                );
                return Err(Violation::new("acknowledged-lost", detail));
            }
        }
        Ok(())
    }
}

/// Whether the configuration reflects a command that was issued at version `since`.
fn holds(document: &Configuration, command: &Command, since: ConfigVersion) -> bool {
    let server = |text: &str| {
        let by_id = NodeId::parse(text).and_then(|id| document.servers.get(&id));
        by_id.or_else(|| document.by_name(text).map(|(_, server)| server))
    };
    match command {
        // Another server may have joined under the same name since.
        Command::RemoveServer { server: text } => server(text).is_none_or(|s| s.joined > since),
        Command::SetRole { server: text, role } => server(text).is_some_and(|s| s.role == *role),
        Command::SetRegistration { server: text, registration } => {
            server(text).is_some_and(|s| s.registration == *registration)
        }
        // These commands do not change the configuration.
        Command::Sync { .. }
        | Command::Measure { .. }
        | Command::Barrier { .. }
        | Command::Merge { .. } => true,
        Command::Change(ConfigCommand::CreateDatabase { name, .. }) => {
            document.databases.contains_key(name)
        }
        Command::Change(ConfigCommand::DropDatabase { name }) => {
            !document.databases.contains_key(name)
        }
        Command::Change(_) | Command::Stop => true,
    }
}
