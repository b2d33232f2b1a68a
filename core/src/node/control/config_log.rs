//! Applies the configuration log to its state machine, the cluster configuration.

use std::sync::Arc;

use bytes::Bytes;

use crate::configuration;
use crate::configuration::{Applied, ConfigCommand, Configuration, Rejection};
use crate::ids::{Index, LogId, Term};
use crate::node::context::{View, context, view};
use crate::node::schedule::Schedule;
use crate::node::{Event, Node, Output, StopReason};
use crate::raft::{Entry, Payload, Raft};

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

/// Appends an encoded command to the configuration log if this node leads it.
pub(crate) fn propose(
    raft: Option<&mut Raft>,
    schedule: &mut Schedule,
    command: Bytes,
) -> Option<(Index, Term)> {
    let entry = raft?.propose(command).ok()?;
    schedule.mark_dirty();
    Some(entry)
}

/// Applies `command` to a copy of the configuration, and returns the outcome and that copy.
pub(crate) fn dry_run(
    cx: &View,
    command: &ConfigCommand,
) -> Result<(Applied, Option<Configuration>), Rejection> {
    let mut config = cx.cluster_config.map(Arc::as_ref).cloned();
    Ok((configuration::apply(&mut config, command)?, config))
}

/// The commands in entries that are not applied yet; `None` for one of a newer release.
pub(crate) fn unapplied_commands(cx: &View) -> impl Iterator<Item = Option<ConfigCommand>> {
    let entries = cx.raft.into_iter().flat_map(|raft| {
        (raft.applied().0 + 1..=raft.last_index().0).filter_map(|index| raft.entry(Index(index)))
    });
    entries.filter_map(|entry| match &entry.payload {
        Payload::Data(data) => Some(decode_command(data)),
        Payload::Empty | Payload::Membership(_) => None,
    })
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
            if let Some(before) = &before {
                self.sql.end_revoked(context!(self), before);
            }
            let actions = self.lifecycle.apply_join_options(view!(self));
            self.carry_out(actions);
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

    fn apply_entry(&mut self, entry: &Entry) {
        let outcome = match &entry.payload {
            Payload::Data(data) => match decode_command(data) {
                Some(command) => Some(self.apply_command(&command)),
                None => return self.stop(StopReason::NewerRelease),
            },
            Payload::Empty | Payload::Membership(_) => None,
        };
        let changed = outcome == Some(Ok(Applied::Changed));
        self.requests.resolve_waiters(context!(self), entry.index, entry.term, outcome);
        if changed {
            self.on_config_changed();
        }
    }

    /// Applies a command to the configuration, and emits an event if it changed.
    fn apply_command(&mut self, command: &ConfigCommand) -> Result<Applied, Rejection> {
        let (applied, config) = dry_run(view!(self), command)?;
        if applied == Applied::Changed {
            self.set_config(config);
        }
        Ok(applied)
    }

    fn on_config_changed(&mut self) {
        let Some(config) = self.cluster_config.clone() else { return };
        self.relayed_config.take_if(|relayed| relayed.version <= config.version);
        self.schedule.dial_at(self.now);
        self.review_links();
        let action = self.lifecycle.on_config_changed(view!(self));
        self.carry_out(action);
    }
}
