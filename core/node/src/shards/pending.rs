//! The logs of shards that are not open yet, and the Raft messages that have arrived for them.
//!
//! The preferred owner of a new shard campaigns as soon as its own log exists, which may be
//! earlier than on its peers. Dropping its requests would delay the shard by an election timeout.
//! Raft tolerates any delay, so holding a message is always safe.

use std::collections::BTreeMap;

use crate::ids::{LogId, NodeId};
use crate::raft::{Body, Message, Payload};
use crate::storage::RecoveredLog;

/// The most entries in a held message.
const ENTRIES_MAX: usize = 1;

#[derive(Default, Debug)]
pub(crate) struct PendingLogs {
    /// Logs recovered from storage that the applied configuration does not mention yet.
    recovered: BTreeMap<LogId, RecoveredLog>,
    /// Logs whose first entry is being written to disk.
    initializing: BTreeMap<LogId, RecoveredLog>,
    /// Small messages for logs that do not exist here yet, in order of arrival.
    early: Vec<(LogId, NodeId, Message)>,
}

impl PendingLogs {
    pub(crate) fn set_recovered(&mut self, logs: BTreeMap<LogId, RecoveredLog>) {
        self.recovered = logs;
    }

    pub(super) fn recovered(&self) -> &BTreeMap<LogId, RecoveredLog> {
        &self.recovered
    }

    pub(super) fn take_recovered(&mut self, log: LogId) -> Option<RecoveredLog> {
        self.recovered.remove(&log)
    }

    /// Records what `log` will hold once the writes that initialize it are durable.
    pub(super) fn begin_initializing(&mut self, log: LogId, contents: RecoveredLog) {
        let previous = self.initializing.insert(log, contents);
        assert!(previous.is_none(), "the log is already being initialized");
    }

    /// Returns the contents of a log that is now initialized, and the messages that were held for it.
    pub(super) fn finish_initializing(
        &mut self,
        log: LogId,
    ) -> Option<(RecoveredLog, Vec<(NodeId, Message)>)> {
        let contents = self.initializing.remove(&log)?;
        let held = self.early.extract_if(.., |(held, ..)| *held == log);
        Some((contents, held.map(|(_, from, message)| (from, message)).collect()))
    }

    pub(crate) fn is_initializing(&self, log: LogId) -> bool {
        self.initializing.contains_key(&log)
    }

    pub(crate) fn is_any_initializing(&self) -> bool {
        !self.initializing.is_empty()
    }

    /// Returns whether the message was kept.
    pub(crate) fn hold(
        &mut self,
        log: LogId,
        from: NodeId,
        message: Message,
        held_max: usize,
    ) -> bool {
        let starts_term = match &message.body {
            Body::PreVote { .. } | Body::Vote { .. } => true,
            Body::Append { entries, .. } => {
                entries.len() <= ENTRIES_MAX
                    && entries.iter().all(|entry| matches!(entry.payload, Payload::Empty))
            }
            _ => false,
        };
        let is_kept = starts_term && self.early.len() < held_max;
        if is_kept {
            self.early.push((log, from, message));
        }
        is_kept
    }

    /// Drops the messages for logs up to `last_log`, except those that are being initialized.
    pub(super) fn drop_unexpected_messages(&mut self, last_log: LogId) {
        self.early.retain(|(log, ..)| *log > last_log || self.initializing.contains_key(log));
    }

    /// Drops the messages of a peer that has disconnected or restarted.
    pub(crate) fn forget_peer(&mut self, peer: NodeId) {
        self.early.retain(|(_, from, _)| *from != peer);
    }
}
