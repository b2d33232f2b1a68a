//! Makes the cluster's first [`BackupRecipients`] from the flags of its servers, and decides whether
//! this node may upload.
//!
//! The first setting is made as late as possible, when there is something to back up. By then the
//! servers that start together have joined, so one with a wrong or missing flag is outvoted even if
//! it has bootstrapped the cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::Backups;
use crate::State;
use crate::configuration::{
    BackupRecipients, ConfigCommand, Configuration, HostCommand, HostState, RecipientKeys,
    RecipientSource,
};
use crate::context::View;
use crate::ids::{ConfigVersion, NodeId};
use quorate_cluster::unapplied_commands;

/// The keys that the servers were started with, as far as this node knows.
#[derive(Default, Debug)]
pub(super) struct RecipientChoice {
    /// The keys of the peers that have any, until the cluster has a setting.
    offers: BTreeMap<NodeId, RecipientKeys>,
    /// The configuration version at the last call of [`Self::has_news`].
    seen: ConfigVersion,
    /// Whether this node's keys differed from the cluster's when that was last checked.
    differed: bool,
}

/// The newest setting that this node knows.
pub(super) fn current(view: &View) -> BackupRecipients {
    view.latest_config()
        .map(|config| HostState::of(config).backup_recipients.clone())
        .unwrap_or_default()
}

/// Whether the cluster has yet to make its first setting, as far as this node knows.
pub(super) fn is_undecided(view: &View) -> bool {
    view.latest_config()
        .is_none_or(|config| HostState::of(config).backup_recipients.since.is_none())
}

impl RecipientChoice {
    pub(super) fn on_offer(&mut self, view: &View, peer: NodeId, keys: RecipientKeys) {
        self.offers.retain(|node, _| view.is_server(*node) || view.peer(*node).is_connected);
        if keys.is_empty() || !is_undecided(view) {
            self.offers.remove(&peer);
        } else {
            self.offers.insert(peer, keys);
        }
    }

    /// The keys of the cluster, or else those that it is about to set: the most common ones, and of
    /// equally common ones those of the oldest server.
    pub(super) fn expected(&self, view: &View) -> RecipientKeys {
        let config = match view.latest_config() {
            Some(config) if is_undecided(view) => config,
            _ => return current(view).keys,
        };
        let mut votes = BTreeMap::new();
        for (node, server) in &config.servers {
            let own = (*node == view.id()).then_some(&view.node_config.backup_recipients);
            if let Some(keys) = own.or(self.offers.get(node)).filter(|keys| !keys.is_empty()) {
                let (count, joined) = votes.entry(keys).or_insert((0, server.joined));
                (*count, *joined) = (*count + 1, server.joined.min(*joined));
            }
        }
        let winner =
            votes.into_iter().max_by_key(|(_, (count, joined))| (*count, Reverse(*joined)));
        winner.map(|(keys, _)| keys.clone()).unwrap_or_default()
    }

    /// Whether the configuration has changed while the first setting is outstanding. A server may
    /// have joined, or the setting may have become due.
    pub(super) fn has_news(&mut self, view: &View) -> bool {
        let version = view.config_version();
        std::mem::replace(&mut self.seen, version) != version
            && is_undecided(view)
            && !self.expected(view).is_empty()
    }

    /// Whether this node's keys have begun to differ from the cluster's since the last call.
    pub(super) fn begins_to_differ(&mut self, view: &View) -> bool {
        let differed = std::mem::replace(&mut self.differed, Backups::has_other_recipients(view));
        self.differed && !differed
    }

    /// The command that makes the first setting, if that is due and can be committed.
    pub(super) fn first_setting(&self, view: &View) -> Option<ConfigCommand> {
        let is_used = |config: &Configuration| {
            !config.databases.is_empty() || !HostState::of(config).users.is_empty()
        };
        let is_due = is_undecided(view)
            && view.state == State::Member
            && view.known_coordinator().is_some()
            && is_used(view.latest_config()?);
        let keys = is_due.then(|| self.expected(view)).filter(|keys| !keys.is_empty())?;
        Some(HostCommand::SetBackupRecipients(keys, RecipientSource::Flags).into())
    }

    /// Why this node must not upload any content with the [`current`] setting.
    pub(super) fn obstacle(&self, view: &View) -> Option<&'static str> {
        // A restarted node may have forgotten that the last change was committed.
        let is_changing = unapplied_commands(view)
            .flatten()
            .any(|it| matches!(HostCommand::of(&it), Some(HostCommand::SetBackupRecipients(..))));
        let has_own_keys = !view.node_config.backup_recipients.is_empty();
        let is_awaited = is_undecided(view) && (has_own_keys || !self.expected(view).is_empty());
        if is_changing || is_awaited || view.latest_config().is_none() {
            Some("the cluster has not committed the keys of its backup yet")
        } else {
            let refusal =
                "its owner was started with --backup-recipient, but the cluster has no keys";
            (has_own_keys && current(view).keys.is_empty()).then_some(refusal)
        }
    }
}
