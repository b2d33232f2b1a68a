//! Applies the configuration log to its state machine, the cluster configuration.

use std::sync::Arc;

use bytes::Bytes;

use crate::configuration;
use crate::configuration::{Applied, ConfigCommand, Configuration, Rejection};
use crate::ids::{Index, LogId};
use crate::node::context::view;
use crate::node::{Event, Node, Output, State, StopReason};
use crate::raft::{Entry, Payload};

pub(crate) fn encode_command(command: &ConfigCommand) -> Bytes {
    let bytes = postcard::to_allocvec(command);
    bytes.unwrap_or_else(|e| unreachable!("encoding a command cannot fail: {e}")).into()
}

/// Decodes the command in a configuration log entry. Returns `None` if this release does not know
/// it.
#[must_use]
pub fn decode_command(data: &[u8]) -> Option<ConfigCommand> {
    decode_exact(data)
}

/// Also fails on trailing bytes, which a newer release may have appended.
fn decode_exact<T: serde::de::DeserializeOwned>(data: &[u8]) -> Option<T> {
    postcard::take_from_bytes(data).ok().filter(|(_, rest)| rest.is_empty()).map(|(value, _)| value)
}

impl Node {
    /// Applies committed entries and compacts the log.
    pub(crate) fn apply_committed(&mut self) {
        let before = self.cluster_config.clone();
        let was_relayed = self.relayed_config.is_some();
        let Some(raft) = &mut self.raft else { return };
        if let Some(index) = raft.committed_conflict() {
            return self.stop(StopReason::CommittedEntryLost { log: LogId::CONFIGURATION, index });
        }
        if let Some(snapshot) = raft.take_restored() {
            match decode_exact::<Option<Configuration>>(&snapshot.data) {
                Some(config) => {
                    self.set_config(config);
                    self.on_config_changed();
                }
                None => return self.stop(StopReason::NewerRelease),
            }
        }
        while let Some(entry) = self.raft.as_mut().and_then(|raft| raft.take_committed()) {
            self.apply_entry(&entry);
            if self.stopped {
                return;
            }
        }
        // Update shards only after all committed entries are applied. Replay after a restart passes
        // through versions that would initialize shards which were dropped later.
        if let Some(config) = self.cluster_config.clone()
            && Some(config.version) != before.as_ref().map(|before| before.version)
        {
            // The shards follow a relayed configuration if there is one, and not `before`.
            self.reconcile_shards(before.as_deref().filter(|_| !was_relayed), &config);
            self.apply_join_options();
        }
        let Some(raft) = &mut self.raft else { return };
        if raft.applied().0 >= raft.snapshot().index.0 + self.config.limits.entries_before_snapshot
        {
            let data = postcard::to_allocvec(&self.cluster_config);
            let data = data.unwrap_or_else(|e| unreachable!("encoding cannot fail: {e}"));
            raft.compact(data.into());
        }
    }

    fn set_config(&mut self, config: Option<Configuration>) {
        self.shard_index.update(self.cluster_config.as_deref(), config.as_ref());
        self.cluster_config = config.map(Arc::new);
        self.out.extend(self.cluster_config.clone().map(Event::Configuration).map(Output::Event));
    }

    /// Applies `command` to a copy of the configuration, and returns the outcome and that copy.
    pub(crate) fn dry_run(
        &self,
        command: &ConfigCommand,
    ) -> Result<(Applied, Option<Configuration>), Rejection> {
        let mut config = self.cluster_config.as_deref().cloned();
        Ok((configuration::apply(&mut config, command)?, config))
    }

    /// The commands in entries that are not applied yet; `None` for one of a newer release.
    pub(crate) fn unapplied_commands(&self) -> impl Iterator<Item = Option<ConfigCommand>> {
        let entries = self.raft.iter().flat_map(|raft| {
            (raft.applied().0 + 1..=raft.last_index().0)
                .filter_map(|index| raft.entry(Index(index)))
        });
        entries.filter_map(|entry| match &entry.payload {
            Payload::Data(data) => Some(decode_command(data)),
            Payload::Empty | Payload::Membership(_) => None,
        })
    }

    fn apply_entry(&mut self, entry: &Entry) {
        let outcome = match &entry.payload {
            Payload::Data(data) => match decode_command(data) {
                Some(command) => Some(self.apply_command(&command)),
                None => return self.stop(StopReason::NewerRelease),
            },
            Payload::Empty | Payload::Membership(_) => None,
        };
        let changed = outcome == Some(Ok(Applied::Changed));
        self.resolve_waiters(entry.index, entry.term, outcome);
        if changed {
            self.on_config_changed();
        }
    }

    /// Applies a command to the configuration, and emits an event if it changed.
    fn apply_command(&mut self, command: &ConfigCommand) -> Result<Applied, Rejection> {
        let (applied, config) = self.dry_run(command)?;
        if applied == Applied::Changed {
            self.set_config(config);
        }
        Ok(applied)
    }

    fn on_config_changed(&mut self) {
        let Some(config) = self.cluster_config.clone() else { return };
        let me = self.id();
        self.relayed_config.take_if(|relayed| relayed.version <= config.version);
        self.schedule.dial_at(self.now);
        self.recheck_incarnations();
        if config.dissolved_into.is_some() {
            self.on_dissolved();
            return;
        }
        if config.servers.contains_key(&me)
            && self.state == State::Joining
            && config.version > self.joining.removed_version
            && self.identity.cluster == Some(config.cluster)
        {
            self.set_state(State::Member);
        }
    }

    /// Reacts to this node's removal from the configuration. It stops if an operator removed it
    /// while it was running, and otherwise requests to join again.
    pub(crate) fn check_removal(&mut self) {
        if self.was_expelled() {
            // This node's votes are needed until the logs' memberships exclude it. Meanwhile it
            // hands its shards over to remaining servers, if there are any.
            self.hand_over_shards();
            if self.is_released() {
                self.stop(StopReason::Removed);
            }
            return;
        }
        let Some((config, raft)) = self.cluster_config.as_ref().zip(self.raft.as_ref()) else {
            return;
        };
        let me = self.identity.node;
        let is_current = config.version >= self.joining.joined_version;
        let running = matches!(self.state, State::Member | State::Returning);
        if !running || !is_current || config.servers.contains_key(&me) {
            return;
        }
        if raft.is_leader() && (self.state == State::Member || !self.is_coordinator()) {
            // A removed leader completes its own removal and then steps down. A node that was
            // removed before this start, and leads because no other node can, rejoins.
            return;
        }
        self.rejoin(config.version);
    }

    /// Whether an operator removed this node while it was running, according to its own
    /// configuration or to a peer that is at least as current. Replication may stop before the node
    /// receives the removal.
    pub(crate) fn was_expelled(&self) -> bool {
        if self.state != State::Member {
            return false;
        }
        let me = self.id();
        // A node that was removed right after joining may have no configuration yet.
        let expelled_here = self.cluster_config.as_ref().is_some_and(|config| {
            config.version >= self.joining.joined_version
                && !config.servers.contains_key(&me)
                && config.expelled.contains_key(&me)
        });
        let infos = self.links.all.values().filter(|link| link.usable());
        let mut infos = infos.filter_map(|link| link.info.as_ref());
        expelled_here
            || infos.any(|info| {
                info.you_were_removed && self.joining.peer_reports_removal(view!(self), info)
            })
    }
}
