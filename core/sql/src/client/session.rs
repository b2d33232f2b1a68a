//! The client side of a session, which numbers writes so that servers can deduplicate retries.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use quorate_raft::time::Time;

use super::api::TicketId;
use super::limits::ClientLimits;
use crate::limits::SESSION_TIME_TO_LIVE;
use crate::{IdempotencyKey, SessionId, ShardId};

/// A session that has been unused for this long may have been evicted from a full table.
const EVICTABLE_AFTER: Duration = Duration::from_secs(10);

/// Identifies a session. Includes the shard, because session IDs are unique only within one.
pub type SessionKey = (ShardId, SessionId);

/// A sender's session with one shard: that of a client, or of a node that forwards writes.
#[derive(Debug, Default)]
pub struct Session {
    open: Option<SessionKey>,
    /// When a request last ran in the session. Servers expire idle sessions.
    last_used: Time,
    /// Whether a request to open the session is in flight.
    pub opening: bool,
    /// Earliest time of the next attempt to open the session.
    pub(super) not_before: Time,
    /// Consecutive failed attempts to open the session.
    pub(super) failures: u32,
    last_sequence: u64,
    /// All sequence numbers up to this one have completed.
    acknowledged: u64,
    /// Completed sequence numbers above `acknowledged`.
    completed: BTreeSet<u64>,
    /// Requests that wait for the session to open or for a free sequence number.
    pub waiting: VecDeque<TicketId>,
}

impl Session {
    /// The session's key, if it is open.
    pub fn key(&self) -> Option<SessionKey> {
        self.open
    }

    /// Whether the session is neither open nor wanted.
    pub(super) fn is_idle(&self) -> bool {
        self.open.is_none() && !self.opening && self.waiting.is_empty()
    }

    /// Whether all requests in the session have completed and none is waiting.
    pub fn is_drained(&self) -> bool {
        self.last_sequence == self.acknowledged && self.waiting.is_empty()
    }

    /// Whether the session is open and unlikely to have been evicted or to expire soon. Outstanding
    /// requests keep it alive. While it `has_transaction`, it is kept for longer, because that
    /// transaction cannot be replayed in another session.
    pub fn will_last(&self, now: Time, has_transaction: impl Fn(SessionKey) -> bool) -> bool {
        let unused = now.since(self.last_used);
        self.open.is_some_and(|key| {
            self.last_sequence != self.acknowledged
                || unused < EVICTABLE_AFTER
                // The other half of the time to live is left for the requests that follow.
                || unused < SESSION_TIME_TO_LIVE / 2 && has_transaction(key)
        })
    }

    /// Records that a request ran in `session`.
    pub fn touch(&mut self, session: SessionKey, now: Time) {
        if self.open == Some(session) {
            self.last_used = now;
        }
    }

    /// Starts using a newly opened session.
    pub fn opened(&mut self, shard: ShardId, session: SessionId, now: Time) {
        (self.open, self.last_used) = (Some((shard, session)), now);
        (self.last_sequence, self.acknowledged) = (0, 0);
        self.completed.clear();
        self.opening = false;
    }

    /// Closes `session` if it is the current session. Returns true if a session was closed in which
    /// no request had completed.
    pub fn expired(&mut self, session: SessionKey) -> bool {
        let was_open = self.open.take_if(|known| *known == session).is_some();
        was_open && self.acknowledged == 0 && self.completed.is_empty()
    }

    /// Allocates a sequence number. Returns `None` if the session is not open or too many are
    /// unacknowledged.
    ///
    /// A commit (`is_commit`) ignores the limit, because the outstanding writes wait for its
    /// transaction and would deadlock. Servers cache four times the limit, which leaves enough
    /// headroom.
    pub fn next_sequence(
        &mut self,
        is_commit: bool,
        limits: &ClientLimits,
    ) -> Option<(SessionKey, u64)> {
        let session = self.open?;
        if self.free_slots(limits) == 0 && !is_commit {
            return None;
        }
        self.last_sequence += 1;
        Some((session, self.last_sequence))
    }

    /// How many more sequence numbers can be allocated.
    fn free_slots(&self, limits: &ClientLimits) -> usize {
        let unanswered =
            usize::try_from(self.last_sequence - self.acknowledged).unwrap_or(usize::MAX);
        limits.unacknowledged_max.saturating_sub(unanswered)
    }

    /// Dequeues the waiters that can proceed: one per free sequence number, or all if the session
    /// is closed and may be reopened now. Waking more would only requeue them; waking fewer could
    /// strand some.
    pub fn take_runnable(&mut self, now: Time, limits: &ClientLimits) -> Vec<TicketId> {
        let count = match self.open {
            Some(_) => self.free_slots(limits),
            None if self.opening || now < self.not_before => 0,
            None => self.waiting.len(),
        };
        self.waiting.drain(..count.min(self.waiting.len())).collect()
    }

    /// Builds the idempotency key for a write. Returns `None` if `session` has been closed or
    /// replaced.
    pub fn idempotency_key(&self, session: SessionKey, sequence: u64) -> Option<IdempotencyKey> {
        let (ShardId { cluster, log, .. }, session) =
            self.open.filter(|known| *known == session)?;
        let acknowledged = self.acknowledged;
        Some(IdempotencyKey { cluster, log, session, sequence, acknowledged })
    }

    /// Marks a sequence number as completed or abandoned. It will not be sent again.
    pub fn completed(&mut self, session: SessionKey, sequence: u64) {
        if self.open.is_none_or(|known| known != session) || sequence <= self.acknowledged {
            return;
        }
        self.failures = 0;
        self.completed.insert(sequence);
        while self.completed.remove(&(self.acknowledged + 1)) {
            self.acknowledged += 1;
        }
    }
}

/// The highest log position of a shard that the client has observed.
#[derive(Clone, Copy, Debug)]
pub(super) struct SeenPosition {
    pub(super) shard: ShardId,
    pub(super) at: crate::Position,
}
