//! Applies the configuration log to its state machine, the cluster configuration.

use std::sync::Arc;

use super::config_log::{decode_command, dry_run};
use crate::configuration::{Applied, ConfigCommand, Configuration, Rejection};
use crate::ids::LogId;
use crate::raft::{Entry, Payload};
use crate::{Cluster, Event, Notice, Output, Replicas, StopReason};

impl Cluster {
    /// Applies committed entries and compacts the log.
    pub(crate) fn apply_committed(&mut self, host: &dyn Replicas) {
        let before = self.node.cluster_config.clone();
        let was_relayed = self.node.relayed_config.is_some();
        let Some(raft) = &mut self.node.raft else { return };
        if let Some(index) = raft.committed_conflict() {
            return self.stop(StopReason::CommittedEntryLost { log: LogId::CONFIGURATION, index });
        }
        if let Some(snapshot) = raft.take_restored() {
            match quorate_codec::decode::<Option<Configuration>>(&snapshot.data) {
                Ok(config) if config.iter().all(|it| self.node.host_rules.can_read(it)) => {
                    self.set_config(config);
                    self.on_config_changed(host);
                    if self.is_stopped() {
                        return;
                    }
                }
                _ => return self.stop(StopReason::NewerRelease),
            }
        }
        while let Some(entry) = self.node.raft.as_mut().and_then(|raft| raft.take_committed()) {
            self.apply_entry(host, &entry);
            if self.is_stopped() {
                return;
            }
        }
        // Notify the host only after all committed entries are applied. Replay after a restart passes
        // through versions that would initialize shards which were dropped later.
        if let Some(config) = &self.node.cluster_config
            && Some(config.version) != before.as_ref().map(|before| before.version)
        {
            self.node.notify(Notice::ConfigChanged { before, was_relayed });
            let actions = self.lifecycle.joining.apply_options(&self.node.view());
            self.carry_out(host, actions);
        }
        let Some(raft) = &mut self.node.raft else { return };
        // A snapshot encodes every shard, so this keeps its cost at about eight shards per entry.
        let shards = self.node.cluster_config.as_ref().map_or(0, |it| it.databases.shard_count());
        let interval = self.node.options.limits.entries_before_snapshot.max(shards as u64 / 8);
        if raft.applied().0 >= raft.snapshot().index.0 + interval {
            let data = quorate_codec::encode(&self.node.cluster_config);
            raft.compact(data.into());
        }
    }

    fn set_config(&mut self, config: Option<Configuration>) {
        self.node.cluster_config = config.map(Arc::new);
        let event = self.node.cluster_config.clone().map(Event::Configuration);
        self.node.out.extend(event.map(Output::Event));
    }

    fn apply_entry(&mut self, host: &dyn Replicas, entry: &Entry) {
        let outcome = match &entry.payload {
            Payload::Data(data) => match decode_command(data).map(|it| self.apply_command(&it)) {
                // The coordinator could read this entry. A node that skipped it would diverge.
                None | Some(Err(Rejection::Unreadable)) => {
                    return self.stop(StopReason::NewerRelease);
                }
                outcome => outcome,
            },
            Payload::Empty | Payload::Membership(_) => None,
        };
        let changed = outcome == Some(Ok(Applied::Changed));
        self.requests.resolve_waiters(&mut self.node.context(), entry.index, entry.term, outcome);
        if changed {
            self.on_config_changed(host);
        }
    }

    /// Applies a command to the configuration, and emits an event if it changed.
    fn apply_command(&mut self, command: &ConfigCommand) -> Result<Applied, Rejection> {
        let (applied, config) = dry_run(&self.node.view(), command)?;
        if applied == Applied::Changed {
            self.set_config(config);
        }
        Ok(applied)
    }

    fn on_config_changed(&mut self, host: &dyn Replicas) {
        let Some(config) = self.node.cluster_config.clone() else { return };
        if config.cluster_version > self.node.options.release.versions.newest {
            return self.stop(StopReason::NewerRelease);
        }
        if let Some(write) = self.node.identity.raise_version(config.cluster_version) {
            self.persist.push(write, None);
        }
        self.node.relayed_config.take_if(|relayed| relayed.version <= config.version);
        self.node.schedule.dial_at(self.node.now);
        self.review_links(host);
        let action = self.lifecycle.on_config_changed(&self.node.view());
        self.carry_out(host, action);
    }
}
