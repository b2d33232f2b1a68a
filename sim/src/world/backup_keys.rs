//! The keys of the continuous backup: hosts whose flags differ, an operator who changes the keys,
//! and the checks that uploads follow the cluster's setting.

use quorate_node::Cause;
use quorate_node::backup::{BackupCall, BackupOp};
use quorate_node::configuration::{
    ConfigCommand, HostCommand, HostState, RecipientKeys, RecipientSource,
};

use super::World;
use super::console::Console;
use crate::outcome::{CheckResult, ensure};

impl World {
    /// The keys that a host is started with.
    pub(super) fn backup_keys_of(&self, host: usize) -> RecipientKeys {
        let plan = self.plan.backup.and_then(|plan| plan.keys);
        plan.map(|plan| plan.of_host(host)).unwrap_or_default()
    }

    /// The command with which an operator changes the keys after their request number `turn`.
    pub(super) fn key_rotation(&self, turn: usize) -> Option<ConfigCommand> {
        self.plan.backup?.keys.filter(|plan| plan.rotates)?;
        let keys = RecipientKeys::new([format!("key{}", turn / 8)].into());
        Some(HostCommand::SetBackupRecipients(keys, RecipientSource::Operator).into())
    }

    /// Reports `backup-with-wrong-keys` if a host that has keys uploads plain text, or if any host
    /// uploads to keys that its cluster has not committed or that it knows to be replaced.
    pub(super) fn check_upload_keys(&self, host: usize, call: &BackupCall) -> CheckResult {
        let cluster = match &call.op {
            BackupOp::PutSnapshot(timeline, ..) | BackupOp::PutSegment(timeline, _) => {
                timeline.cluster
            }
            BackupOp::PutManifest(_, manifest) => manifest.cluster,
            _ => return Ok(()),
        };
        let used = &call.recipients;
        let applied = self.config_at(host).map(|it| HostState::of(it).backup_recipients.since);
        let ledger = self.checks.config_ledger(cluster);
        let committed = used.since.and_then(|version| ledger?.version(version));
        let is_right = used.since >= applied.flatten()
            && committed.is_none_or(|config| HostState::of(config).backup_recipients == *used)
            && (used.since.is_some() || used.keys.is_empty())
            && (!used.keys.is_empty() || self.backup_keys_of(host).is_empty());
        ensure(is_right, "backup-with-wrong-keys", || {
            format!("host {host} uploads to {used:?}, having applied the keys of {applied:?}")
        })
    }

    /// Describes the nodes that do not say that their keys differ from the cluster's, or the reverse.
    pub(super) fn misreported_keys(&self) -> Vec<String> {
        let has_keys = self.plan.backup.is_some_and(|plan| plan.keys.is_some());
        if !has_keys {
            return Vec::new();
        }
        let misreports = |server: &Console<'_>| {
            let cluster = server.directory.written_log.cluster;
            let Some(config) = cluster.and_then(|it| self.checks.config(it)) else { return false };
            let (set, name) =
                (&HostState::of(config).backup_recipients, config.name_of(server.directory.node));
            let is_named = server.conditions().iter().any(|condition| {
                matches!(condition.cause, Cause::BackupRecipientsDiffer { .. })
                    && condition.subject.server() == Some(&name)
            });
            let differs = set.since.is_some() && set.keys != self.backup_keys_of(server.host);
            config.servers.contains_key(&server.directory.node) && is_named != differs
        };
        let wrong = self.consoles().filter(misreports);
        wrong.map(|it| format!("host {} misreports the keys of its backup", it.host)).collect()
    }
}
