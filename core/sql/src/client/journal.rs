//! The journals of a client's open transactions.
//!
//! A journal has exactly the steps whose results the application received, in order. If that cannot
//! be guaranteed, or they take too much memory, the steps are discarded and the transaction
//! continues without the option of a replay.

use std::collections::BTreeMap;

use quorate_raft::ids::Term;
use quorate_raft::time::Time;

use super::api::{ClientConfig, TicketId};
use super::pending::ShardKey;
use crate::{
    Grant, Journal, JournalStep, Origin, Resume, TransactionId, TransactionKey, TransactionMode,
};

/// What a client knows about an open transaction.
#[derive(Debug)]
pub(super) struct Tracked {
    /// The transaction on the servers. After a replay it differs from the application's id.
    pub(super) current: TransactionId,
    pub(super) shard: ShardKey,
    pub(super) mode: TransactionMode,
    pub(super) origin: Origin,
    /// The steps so far, or the reason why they were discarded.
    journal: Result<Journal, &'static str>,
    /// The application's request that is pending in this transaction.
    pub(super) pending: Option<TicketId>,
    pub(super) last_used: Time,
    /// The grant in its last response.
    pub(super) grant: Option<Grant>,
    /// The last term in which the client has tried to replay it of its own accord.
    pub(super) reclaimed_in: Option<Term>,
    /// Whether the application has requested a commit, or also uses another client for it.
    pub(super) may_have_committed: bool,
}

impl Tracked {
    /// The steps so far, or the reason why the transaction cannot be replayed.
    pub(super) fn journal(&self) -> Result<&Journal, &'static str> {
        self.journal.as_ref().map_err(|reason| *reason)
    }

    /// The request that replays it, or the reason why there is none.
    pub(super) fn resume(
        &self,
        key: impl FnOnce() -> TransactionKey,
    ) -> Result<Resume, &'static str> {
        let &Self { current: replaces, mode, origin, grant, .. } = self;
        Ok(Resume { journal: self.journal()?.clone(), key: key(), replaces, mode, origin, grant })
    }

    fn bytes(&self) -> usize {
        self.journal.as_ref().map_or(0, Journal::bytes)
    }
}

/// A client's open transactions, by the id that the application knows.
///
/// One that is never ended is evicted when room is needed. The application's id then refers to the
/// original transaction again, which has been rolled back if it was ever replayed.
#[derive(Debug, Default)]
pub(super) struct Journals {
    open: BTreeMap<TransactionId, Tracked>,
    /// The total size of all journals.
    bytes: usize,
}

impl Journals {
    pub(super) fn get(&self, id: TransactionId) -> Option<&Tracked> {
        self.open.get(&id)
    }

    pub(super) fn get_mut(&mut self, id: TransactionId) -> Option<&mut Tracked> {
        self.open.get_mut(&id)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Tracked> {
        self.open.values()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = (TransactionId, &mut Tracked)> {
        self.open.iter_mut().map(|(id, tracked)| (*id, tracked))
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Starts an empty journal.
    pub(super) fn open(
        &mut self,
        (now, config): (Time, &ClientConfig),
        id: TransactionId,
        shard: ShardKey,
        (mode, origin): (TransactionMode, Origin),
    ) {
        self.remove(id);
        if self.open.len() >= config.limits.journals_max
            && let Some(oldest) = self.least_recently_used(|_| true)
        {
            self.remove(oldest);
        }
        assert!(self.open.len() < config.limits.journals_max.max(1), "too many journals");
        let tracked = Tracked {
            current: id,
            shard,
            mode,
            origin,
            journal: Ok(Journal::default()),
            pending: None,
            last_used: now,
            grant: None,
            reclaimed_in: None,
            may_have_committed: false,
        };
        self.open.insert(id, tracked);
    }

    /// Appends a step, unless that makes the journal too large.
    pub(super) fn append(&mut self, id: TransactionId, step: JournalStep, config: &ClientConfig) {
        let (bytes, bytes_max) = (step.bytes(), config.replay_bytes_max);
        let Some(Tracked { journal: Ok(journal), .. }) = self.open.get_mut(&id) else { return };
        if !journal.append(step, bytes_max) {
            return self.discard_steps(id, "its statements are too large");
        }
        self.bytes += bytes;
        while self.bytes > bytes_max.saturating_mul(config.limits.journal_bytes_factor)
            && let Some(oldest) = self.least_recently_used(|tracked| tracked.bytes() > 0)
        {
            self.discard_steps(oldest, "the statements of all open transactions are too large");
        }
    }

    /// Makes a transaction impossible to replay.
    pub(super) fn discard_steps(&mut self, id: TransactionId, reason: &'static str) {
        if let Some(tracked) = self.open.get_mut(&id) {
            self.bytes -= tracked.bytes();
            tracked.journal = Err(reason);
        }
    }

    pub(super) fn remove(&mut self, id: TransactionId) -> Option<Tracked> {
        let tracked = self.open.remove(&id)?;
        self.bytes -= tracked.bytes();
        assert!(!self.open.is_empty() || self.bytes == 0, "the size of the journals has drifted");
        Some(tracked)
    }

    fn least_recently_used(&self, filter: impl Fn(&Tracked) -> bool) -> Option<TransactionId> {
        let candidates = self.open.iter().filter(|(_, tracked)| filter(tracked));
        candidates.min_by_key(|(_, tracked)| tracked.last_used).map(|(id, _)| *id)
    }
}
