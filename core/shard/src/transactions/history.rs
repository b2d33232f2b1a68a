//! What became of the transactions that are no longer open.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use quorate_raft::Raft;
use quorate_raft::time::Time;
use quorate_sql::{Failover, Home, Loss, Position, RequestError, TransactionId, TransactionKey};

/// A used key is kept for this long, unless there are too many. A link that delays a `Begin` for longer
/// is closed.
const KEY_LIFETIME: Duration = Duration::from_secs(10);
const KEYS_MAX: usize = 1 << 16;

/// The state of a transaction that accepts no more steps.
#[derive(Clone, Debug)]
pub(super) enum End {
    /// Appended at this position but possibly uncommitted, or committed without an entry.
    Appended(Position),
    /// Ended at this position by a commit that has nothing to write. That succeeds, however often it
    /// is sent, once a quorum confirms that the transaction's term is still current.
    Unchanged(Position),
    /// Rolled back at its client's request, or after a request that was refused.
    RolledBack,
    /// Rolled back for a reason that its client has yet to learn.
    Lost(Loss),
}

/// The most recently ended transactions, and the keys that may not begin another.
#[derive(Debug, Default)]
pub(super) struct History {
    ends: VecDeque<(TransactionId, End)>,
    used_keys: BTreeSet<TransactionKey>,
    uses: VecDeque<(Time, TransactionKey)>,
}

impl History {
    /// Keeps up to `max` ends that clients have asked for, and as many losses, so that a stream of
    /// commits does not displace the reason that an idle client will ask for.
    pub(super) fn record(&mut self, id: TransactionId, end: End, max: usize) {
        let is_loss = |end: &End| matches!(end, End::Lost(_));
        let is_alike = |(_, other): &(TransactionId, End)| is_loss(other) == is_loss(&end);
        self.ends.retain(|(known, _)| *known != id);
        if self.ends.iter().filter(|known| is_alike(known)).count() >= max
            && let Some(oldest) = self.ends.iter().position(is_alike)
        {
            self.ends.remove(oldest);
        }
        self.ends.push_back((id, end));
    }

    /// Records that a client has received the id for `key`, or has given up on it. A `Begin` with
    /// that key is then a late duplicate, which would hold the lock for no one.
    pub(super) fn use_key(&mut self, now: Time, key: TransactionKey) {
        self.uses.extend(self.used_keys.insert(key).then_some((now, key)));
        while let Some((used, key)) = self.uses.front()
            && (now.since(*used) > KEY_LIFETIME || self.uses.len() > KEYS_MAX)
        {
            self.used_keys.remove(key);
            self.uses.pop_front();
        }
    }

    pub(super) fn is_used(&self, key: TransactionKey) -> bool {
        self.used_keys.contains(&key)
    }

    fn end_of(&self, id: TransactionId) -> Option<&End> {
        self.ends.iter().find(|(known, _)| *known == id).map(|(_, end)| end)
    }

    /// Forgets why a transaction has failed, because its client did not learn that and is replaying
    /// it. The reason would tell a repeated request that nothing was committed.
    pub(super) fn supersede(&mut self, id: TransactionId) {
        let ends = self.ends.iter_mut().filter(|(known, _)| *known == id);
        for (_, end) in ends.filter(|(_, end)| matches!(end, End::Lost(it) if it.is_witnessed())) {
            *end = End::Lost(Loss::aborted("its client has replayed it"));
        }
    }

    /// Whether the transaction is known to have ended without a commit.
    pub(super) fn has_failed(&self, id: TransactionId) -> bool {
        matches!(self.end_of(id), Some(End::RolledBack | End::Lost(_)))
    }

    /// The position of a transaction of the current term that is [`End::Unchanged`].
    pub(super) fn unchanged_at(&self, raft: &Raft, id: TransactionId) -> Option<Position> {
        match self.end_of(id)? {
            End::Unchanged(at) if id.term() == Some(raft.term()) => Some(*at),
            _ => None,
        }
    }

    /// The error for a request to a transaction that is not open. `may_be_repeated` marks a commit
    /// without an idempotency key, of which an earlier attempt may have succeeded.
    pub(super) fn error(
        &self,
        raft: &Raft,
        id: TransactionId,
        may_be_repeated: bool,
    ) -> RequestError {
        if let Some(at) = self.unchanged_at(raft, id) {
            return RequestError::AlreadyDone { at };
        }
        let committed_term =
            |index| if index <= raft.commit() { raft.term_at(index) } else { None };
        RequestError::lost(match (self.end_of(id), id.home) {
            (Some(End::Appended(at)), _) => match committed_term(at.index) {
                Some(term) if term == at.term => return RequestError::AlreadyDone { at: *at },
                Some(_) => Failover::OwnerChangedAtCommit.into(),
                None => return RequestError::OutcomeUnknown,
            },
            (Some(End::Unchanged(_)), _) => Failover::OwnerChangedAtCommit.into(),
            (Some(End::RolledBack), _) => Loss::aborted("an earlier request rolled it back"),
            // A later owner may have replayed it.
            (Some(End::Lost(loss)), Home::Owner(last))
                if loss.is_witnessed() && last.term < raft.term() =>
            {
                Failover::OwnerChanged.into()
            }
            (Some(End::Lost(loss)), _) => loss.clone(),
            (None, Home::Holder(_)) => Failover::SnapshotUnknown.into(),
            (None, Home::Owner(last)) => {
                // Its entry would follow `last` in the same term.
                let next = committed_term(raft.commit().min(last.index.next()));
                if may_be_repeated && next.is_none_or(|term| term <= last.term) {
                    return RequestError::OutcomeUnknown;
                }
                match last.term < raft.term() {
                    true => Failover::OwnerChanged.into(),
                    false => Loss::aborted("the shard's owner does not know this transaction"),
                }
            }
        })
    }
}
