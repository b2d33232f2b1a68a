//! The journals of open transactions: the statements that ran, and hashes of their results.
//!
//! A journal has exactly the steps whose results the application received, in order. If that cannot
//! be guaranteed, or they take too much memory, the steps are discarded and the transaction
//! continues without the option of a replay.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher as _};

use super::api::{ClientConfig, ClientError, ClientResult, Request, RequestKind, TicketId};
use super::limits::ClientLimits;
use super::requests::ShardKey;
use super::session::SessionKey;
use crate::snapshot_read::{SnapshotId, SnapshotRequest};
use crate::spool::comparable;
use crate::sql::{ConsistencyToken, RequestError, Rows, SqlError, Transaction, TransactionId};
use crate::time::Time;

/// Identifies an open transaction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Handle {
    /// An interactive transaction at the owner.
    Transaction(TransactionId),
    /// A read-only transaction.
    Snapshot(SnapshotId),
}

/// The role of a request in an open transaction.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Action {
    Step,
    Commit,
    /// Rolls it back, or closes its snapshot.
    Release,
}

impl Request {
    /// The snapshot operation of a read, if it has one.
    pub(super) fn snapshot_request(&self) -> Option<SnapshotRequest> {
        let RequestKind::Read(_) = self.kind else { return None };
        SnapshotRequest::of(self.transaction.statements())
    }

    /// The open transaction that this request refers to, if any.
    pub(super) fn target(&self) -> Option<(Handle, Action)> {
        Some(match (self.kind, self.snapshot_request()) {
            (RequestKind::Step(id), _) => (Handle::Transaction(id), Action::Step),
            (RequestKind::Finish(id), _) => (Handle::Transaction(id), Action::Commit),
            (RequestKind::Abandon(id), _) => (Handle::Transaction(id), Action::Release),
            (_, Some(SnapshotRequest::Read(id))) => (Handle::Snapshot(id), Action::Step),
            (_, Some(SnapshotRequest::Close(id))) => (Handle::Snapshot(id), Action::Release),
            _ => return None,
        })
    }

    /// Makes this request perform `action` in the transaction `handle` instead.
    pub(super) fn retarget(&mut self, handle: Handle, action: Action) {
        match (handle, action) {
            (Handle::Transaction(id), Action::Step) => self.kind = RequestKind::Step(id),
            (Handle::Transaction(id), Action::Commit) => self.kind = RequestKind::Finish(id),
            (Handle::Transaction(id), Action::Release) => self.kind = RequestKind::Abandon(id),
            (Handle::Snapshot(id), _) => {
                let operation = match action {
                    Action::Step => SnapshotRequest::Read(id),
                    Action::Commit | Action::Release => SnapshotRequest::Close(id),
                };
                self.transaction.statements_mut().pop();
                self.transaction.statements_mut().push(operation.marker());
            }
        }
    }
}

/// A hash of a step's result as the application received it: columns, rows, counts, rowids and
/// errors. It never leaves the process, so the algorithm need not be stable between releases.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ResultHash(u64);

impl ResultHash {
    /// Returns `None` if `result` does not come from running the statements.
    pub(super) fn of(result: &ClientResult) -> Option<Self> {
        match result {
            Ok(response) => Self::of_outcome(Ok(&response.rows)),
            Err(ClientError::Shard(RequestError::Sql(error))) => Self::of_outcome(Err(error)),
            Err(_) => None,
        }
    }

    /// Splits the result of opening a snapshot into its id and the hash of the rest.
    pub(super) fn of_snapshot_opening(results: &[Rows]) -> Option<(SnapshotId, Self)> {
        let (id, rest) = results.split_last()?;
        Some((SnapshotId::take_from(&mut vec![id.clone()])?, Self::of_outcome(Ok(rest))?))
    }

    fn of_outcome(outcome: Result<&[Rows], &SqlError>) -> Option<Self> {
        let mut hasher = DefaultHasher::new();
        hasher.write(&postcard::to_allocvec(&outcome.map(comparable)).ok()?);
        Some(Self(hasher.finish()))
    }
}

/// Ties a transaction to the content on which it began.
#[derive(Clone, Copy, Debug)]
pub(super) enum Origin {
    /// A session that was opened before the transaction began. It does not survive a restore.
    Session(SessionKey),
    /// The position of a snapshot.
    Position(ConsistencyToken),
}

/// The journal of one transaction.
#[derive(Debug)]
pub(super) struct Journal {
    /// The transaction on the servers. After a replay it differs from the application's handle.
    pub(super) current: Handle,
    pub(super) shard: ShardKey,
    pub(super) origin: Origin,
    /// The steps so far, or the reason why they were discarded.
    steps: Result<Vec<(Transaction, ResultHash)>, &'static str>,
    bytes: usize,
    /// The application's request that is pending in this transaction.
    pub(super) pending: Option<TicketId>,
    pub(super) last_used: Time,
}

impl Journal {
    /// The steps so far, or the reason why the transaction cannot be replayed.
    pub(super) fn steps(&self) -> Result<&[(Transaction, ResultHash)], &'static str> {
        self.steps.as_deref().map_err(|reason| *reason)
    }
}

/// A client's journals, by the handle that the application knows.
///
/// A journal that is never ended is evicted when room is needed. The application's handle then
/// refers to the original transaction again, which has been rolled back if it was ever replayed.
#[derive(Debug, Default)]
pub(super) struct Journals {
    open: BTreeMap<Handle, Journal>,
    /// The total size of all steps.
    bytes: usize,
}

impl Journals {
    pub(super) fn get(&self, handle: Handle) -> Option<&Journal> {
        self.open.get(&handle)
    }

    pub(super) fn get_mut(&mut self, handle: Handle) -> Option<&mut Journal> {
        self.open.get_mut(&handle)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Journal> {
        self.open.values()
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Starts an empty journal.
    pub(super) fn open(
        &mut self,
        now: Time,
        handle: Handle,
        shard: ShardKey,
        origin: Origin,
        limits: &ClientLimits,
    ) {
        self.remove(handle);
        if self.open.len() >= limits.journals_max
            && let Some(oldest) = self.least_recently_used(|_| true)
        {
            self.remove(oldest);
        }
        let journal = Journal {
            current: handle,
            shard,
            origin,
            steps: Ok(Vec::new()),
            bytes: 0,
            pending: None,
            last_used: now,
        };
        self.open.insert(handle, journal);
    }

    /// Appends a step, unless that makes the journal too large.
    pub(super) fn append(
        &mut self,
        handle: Handle,
        step: (Transaction, ResultHash),
        config: &ClientConfig,
    ) {
        let bytes_max = config.replay_bytes_max;
        let bytes = step.0.bytes() + size_of_val(&step);
        let Some(journal) = self.open.get_mut(&handle) else { return };
        let Ok(steps) = &mut journal.steps else { return };
        if journal.bytes + bytes > bytes_max {
            return self.discard_steps(handle, "its statements are too large");
        }
        steps.push(step);
        journal.bytes += bytes;
        self.bytes += bytes;
        while self.bytes > bytes_max.saturating_mul(config.limits.journal_bytes_factor)
            && let Some(oldest) = self.least_recently_used(|journal| journal.bytes > 0)
        {
            self.discard_steps(oldest, "the statements of all open transactions are too large");
        }
    }

    /// Makes a transaction impossible to replay.
    pub(super) fn discard_steps(&mut self, handle: Handle, reason: &'static str) {
        if let Some(journal) = self.open.get_mut(&handle) {
            journal.steps = Err(reason);
            self.bytes -= std::mem::take(&mut journal.bytes);
        }
    }

    pub(super) fn remove(&mut self, handle: Handle) -> Option<Journal> {
        self.open.remove(&handle).inspect(|journal| self.bytes -= journal.bytes)
    }

    fn least_recently_used(&self, filter: impl Fn(&Journal) -> bool) -> Option<Handle> {
        let candidates = self.open.iter().filter(|(_, journal)| filter(journal));
        candidates.min_by_key(|(_, journal)| journal.last_used).map(|(handle, _)| *handle)
    }
}
