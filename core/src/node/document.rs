//! The state machine of the configuration log: the document.

use std::sync::Arc;

use bytes::Bytes;

use super::context::view;
use super::{Event, Node, Output, State, StopReason};
use crate::configuration::{self, Applied, ConfigCommand, Configuration, Rejection};
use crate::ids::LogId;
use crate::raft::{Entry, Payload};

pub(super) fn encode_command(command: &ConfigCommand) -> Bytes {
    let bytes = postcard::to_allocvec(command);
    bytes.unwrap_or_else(|e| unreachable!("a command always encodes: {e}")).into()
}

/// Reads the command in an entry of the configuration log; `None` if it is none that this version
/// knows.
#[must_use]
pub fn decode_command(data: &[u8]) -> Option<ConfigCommand> {
    decode_whole(data)
}

/// `None` also if something is left: a later release may have put more at the end.
fn decode_whole<T: serde::de::DeserializeOwned>(data: &[u8]) -> Option<T> {
    postcard::take_from_bytes(data).ok().filter(|(_, rest)| rest.is_empty()).map(|(value, _)| value)
}

impl Node {
    /// Applies what has been committed, and keeps the log short.
    pub(super) fn apply_committed(&mut self) {
        let before = self.document.as_ref().map(|document| document.version);
        let Some(raft) = &mut self.raft else { return };
        if let Some(index) = raft.contradicted() {
            return self.stop(StopReason::ForgottenByOthers { log: LogId::CONFIGURATION, index });
        }
        if let Some(snapshot) = raft.take_restored() {
            match decode_whole::<Option<Configuration>>(&snapshot.data) {
                Some(document) => self.replace_document(document),
                None => return self.stop(StopReason::NewerRelease),
            }
        }
        while let Some(entry) = self.raft.as_mut().and_then(|raft| raft.take_committed()) {
            self.apply_entry(&entry);
            if self.stopped {
                return;
            }
        }
        // Not before all that is known to be committed is applied: after a start the document goes
        // through versions in which shards are to be begun that were dropped since.
        if let Some(document) = self.document.clone()
            && Some(document.version) != before
        {
            // Once for all that was committed together: a cluster may have thousands of shards.
            let listed = document.shards_by_log();
            self.sql.shown.keep(document.cluster, &listed);
            self.adopt_shards(&document, &listed);
            self.apply_join_options();
        }
        let Some(raft) = &mut self.raft else { return };
        if raft.applied().0 >= raft.snapshot().index.0 + self.config.limits.entries_before_snapshot
        {
            let data = postcard::to_allocvec(&self.document);
            raft.compact(data.unwrap_or_else(|e| unreachable!("a document encodes: {e}")).into());
        }
    }

    fn replace_document(&mut self, document: Option<Configuration>) {
        self.document = document.map(Arc::new);
        if let Some(document) = &self.document {
            let event = Event::Configuration(Arc::clone(document));
            self.out.push_back(Output::Event(event));
        }
        self.after_document_changed();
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
        self.settle_waiters(entry.index, entry.term, outcome);
        if changed {
            self.after_document_changed();
        }
    }

    /// Applies a command to the document and tells of the new version.
    pub(super) fn apply_command(&mut self, command: &ConfigCommand) -> Result<Applied, Rejection> {
        let mut document = self.document.as_deref().cloned();
        let result = configuration::apply(&mut document, command);
        if result == Ok(Applied::Changed) {
            self.document = document.map(Arc::new);
            if let Some(document) = &self.document {
                let event = Event::Configuration(Arc::clone(document));
                self.out.push_back(Output::Event(event));
            }
        }
        result
    }

    fn after_document_changed(&mut self) {
        let Some(document) = self.document.clone() else { return };
        let me = self.id();
        self.told.take_if(|told| told.version <= document.version);
        self.schedule.dial_at(self.now);
        self.doubt_links();
        #[cfg(quorate_faults)]
        self.suggest_tie_breaker(&document);
        if document.dissolved_into.is_some() {
            self.on_dissolved();
            return;
        }
        if document.servers.contains_key(&me)
            && self.state == State::Joining
            && document.version > self.joining.out_at
            && self.identity.cluster == Some(document.cluster)
        {
            self.set_state(State::Member);
        }
    }

    /// For the deliberate fault that takes the tie-breaker from the document.
    #[cfg(quorate_faults)]
    fn suggest_tie_breaker(&mut self, document: &Configuration) {
        let online = document
            .masters()
            .filter(|(_, s)| s.status == crate::configuration::ServerStatus::Online);
        let oldest = online.map(|(id, s)| (s.joined, id)).min().map(|(_, id)| id);
        if let Some(raft) = &mut self.raft {
            raft.set_document_tie_breaker(oldest);
        }
    }

    /// The document no longer has this node in it. Taken out by an operator while it ran, it stops;
    /// taken out for its silence, it asks to be let in again.
    pub(super) fn notice_removal(&mut self) {
        if self.was_expelled() {
            // Its votes are needed until the memberships have followed. Shards that it leads go to who is in the
            // configuration, where there is anybody.
            self.hand_over_shards();
            if self.is_released() {
                self.stop(StopReason::Removed);
            }
            return;
        }
        let Some((document, raft)) = self.document.as_ref().zip(self.raft.as_ref()) else { return };
        let me = self.identity.node;
        let known = document.version >= self.joining.since;
        let running = matches!(self.state, State::Member | State::Returning);
        if !running || !known || document.servers.contains_key(&me) {
            return;
        }
        if raft.is_leader() && (self.state == State::Member || !self.is_coordinator()) {
            // A leader that is out sees its own removal through, and resigns. One that was taken out
            // before it was started, and leads because nobody else can, stays.
            return;
        }
        let version = document.version;
        self.knock_again(version);
    }

    /// Whether an operator has taken this node out while it ran, by what it knows itself or by what a
    /// peer says that knows no less. The log may have let go of it before it was told.
    pub(super) fn was_expelled(&self) -> bool {
        if self.state != State::Member {
            return false;
        }
        let me = self.id();
        // One that was let in and taken out again at once has received no document yet.
        let known = self.document.as_ref().is_some_and(|document| {
            document.version >= self.joining.since
                && !document.servers.contains_key(&me)
                && document.expelled.contains_key(&me)
        });
        let infos = self.links.all.values().filter(|link| link.usable());
        let mut infos = infos.filter_map(|link| link.info.as_ref());
        known || infos.any(|info| info.you_were_removed && self.joining.says_out(view!(self), info))
    }
}
