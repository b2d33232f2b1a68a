//! Client sessions, which make retried requests execute exactly once.
//!
//! A session is opened by a log entry and identified by that entry's position, so ids are unique.
//! Each request carries a sequence number. The log entry for a batch contains the responses to its
//! session requests along with its effects. Invariants:
//!
//! * While a session exists, no owner runs a sequence number twice. A retry gets the cached
//!   response.
//! * A session belongs to the user who opened it. No other can run a request in it, read its
//!   responses or acknowledge them.
//! * No request runs in an unknown session. A session expires after its time to live, measured in
//!   *log time*. Log time is carried by entries and advances with the leader's monotonic clock, so
//!   wall clocks are never used.
//! * The session table is a function of the log, and thus identical on all copies at a given
//!   position. It is stored in the copy as metadata records: written with the entry that changes
//!   it, loaded on opening, and included in a full sync. A restored file has no sessions.
//! * The table is bounded in sessions, in responses and bytes per session, and in total bytes. For
//!   a response that does not fit, only success or failure is cached.
//! * Opening a session in a full table evicts the least recently used one, which is then unknown
//!   like an expired one. A user that holds more than half of the table loses its own first. The
//!   entry names the session, so copies need not agree on the table's size.
//! * The table has the index of the last entry with a [shared](quorate_sql::IsShared) commit. Any
//!   transaction from before that entry may be the one that it committed.
//!
//! Log ids and positions are unique only within a cluster, so a session is also tied to its cluster
//! id. A manual recovery changes that id and so invalidates all sessions, whose responses might
//! refer to discarded writes.
//!
//! A client acknowledges the sequence number up to which it has all responses, and those are
//! dropped. Requests may be reordered. Errors are cached too; otherwise a delayed duplicate could
//! succeed after the client was told that the request failed.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::api::WriteOutcome;
use super::types::{ExecutedRequest, SessionRecords, decode};
use super::{CopyIdentity, ShardLimits, ShardRequest};
use quorate_engine::MetadataRecord;
use quorate_raft::ids::{Index, Term};
use quorate_raft::marks::sometimes;
use quorate_sql::Op;
use quorate_sql::{
    Home, IdempotencyKey, Outcome, Position, RequestError, SessionId, SqlError, SqlErrorKind,
    TransactionId, UserId,
};

/// The cached response to an executed request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CachedResponse {
    /// The entry that contains the request.
    pub at: Position,
    /// The encoded outcome of the request, as in [`ExecutedRequest::response`].
    pub response: Bytes,
}

/// A session's state, as stored in the copy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// The term of the entry that opened it.
    pub term: Term,
    /// The user who opened it.
    pub user: UserId,
    /// How long it lives without being used, in milliseconds.
    pub time_to_live: u64,
    /// When it was last used, in milliseconds of log time.
    pub last_used: u64,
    /// The client has acknowledged all responses up to this sequence number.
    pub acknowledged: u64,
    /// Unacknowledged responses by sequence number.
    pub responses: BTreeMap<u64, CachedResponse>,
}

impl Session {
    /// When the session expires, in milliseconds of log time.
    #[must_use]
    pub fn expires_at(&self) -> u64 {
        self.last_used.saturating_add(self.time_to_live)
    }

    fn bytes(&self) -> usize {
        self.bytes_after(self.acknowledged)
    }

    /// The bytes of cached responses with a sequence number above `acknowledged`.
    fn bytes_after(&self, acknowledged: u64) -> usize {
        let cached = self.responses.range(acknowledged.saturating_add(1)..);
        cached.map(|(_, cached)| cached.response.len()).sum()
    }

    /// Encodes the session for its metadata record.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        quorate_codec::encode(self).into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        quorate_codec::decode(bytes).ok()
    }
}

/// The result of looking up a request in the session table.
#[derive(Debug)]
pub(super) enum DedupResult {
    /// The request has not been executed yet.
    New,
    /// Already executed in this entry, with this outcome.
    Duplicate(Position, WriteOutcome),
    /// Must be rejected with this error.
    Refused(RequestError),
    /// The session is unknown. A deposed leader may simply have missed it, so leadership must be
    /// confirmed before replying.
    Expired,
}

/// A shard's session table, as of the last entry submitted to the engine.
#[derive(Clone, Default, Debug)]
pub(super) struct SessionTable {
    /// The log time of the last entry.
    time: u64,
    by_key: BTreeMap<u64, Session>,
    /// Pairs of expiry time and session key.
    expiries: BTreeSet<(u64, u64)>,
    /// The number of sessions of each user that has any.
    per_user: BTreeMap<UserId, usize>,
    /// The total bytes of cached responses.
    bytes: usize,
    /// The last entry with [`SessionRecords::has_shared_commit`].
    shared_commit: Index,
}

impl SessionTable {
    /// Loads the table from a copy's metadata records. Returns `None` for an unknown format.
    pub(super) fn load(metadata: &[MetadataRecord]) -> Option<Self> {
        let mut sessions = Self::default();
        for MetadataRecord { key, value } in metadata {
            match *key {
                CopyIdentity::KEY => {}
                SessionRecords::SHARED_COMMIT_KEY => {
                    sessions.shared_commit = Index(u64::from_be_bytes(value[..].try_into().ok()?));
                }
                key => {
                    let session = Session::decode(value)?;
                    sessions.time = sessions.time.max(session.last_used);
                    sessions.insert(key, session);
                }
            }
        }
        Some(sessions)
    }

    pub(super) fn time(&self) -> u64 {
        self.time
    }

    /// The sessions to evict so that at most `sessions_max` remain after `records`. Sessions that
    /// `records` use are kept, even if the table then exceeds its limit by up to one batch.
    pub(super) fn evictions(&self, records: &SessionRecords, sessions_max: usize) -> Vec<u64> {
        let excess = (self.by_key.len() + records.opened.len()).saturating_sub(sessions_max);
        if records.opened.is_empty() || excess == 0 {
            return Vec::new();
        }
        let used: BTreeSet<u64> = records.executed.iter().map(|request| request.key).collect();
        let unused = self.expiries.iter().filter(|(_, key)| !used.contains(key));
        // The entry removes expired sessions anyway.
        let expired = unused.clone().take_while(|(end, _)| *end <= records.time).count();
        let live = unused.skip(expired).map(|(_, key)| *key);
        // A user who holds more than half of the table loses sessions first. At most one can.
        let largest = self.per_user.iter().find(|(_, held)| **held > sessions_max / 2);
        let goes_first = |key: &u64| largest.is_none_or(|(user, _)| self.by_key[key].user == *user);
        let in_order = live.clone().filter(goes_first).chain(live.filter(|key| !goes_first(key)));
        in_order.take(excess.saturating_sub(expired)).collect()
    }

    fn get(&self, id: SessionId, time: u64) -> Option<&Session> {
        self.by_key.get(&id.key()).filter(|s| s.term == id.at.term && time < s.expires_at())
    }

    /// Whether `user` has the session at log time `time`.
    pub(super) fn contains(&self, (id, user): (SessionId, UserId), time: u64) -> bool {
        self.get(id, time).is_some_and(|session| session.user == user)
    }

    /// Whether there may have been a shared commit since `id` began. A restore erases the record of
    /// one, so only a live `session` that is older than the transaction rules that out.
    pub(super) fn may_have_shared_commit(&self, id: TransactionId, session: SessionId) -> bool {
        let unknown_until = self.shared_commit.max(session.at.index);
        matches!(id.home, Home::Owner(last) if last.index < unknown_until)
    }

    /// Looks up a request of `user` at log time `time`.
    pub(super) fn deduplicate(
        &self,
        (key, user): (&IdempotencyKey, UserId),
        time: u64,
        limits: &ShardLimits,
    ) -> DedupResult {
        let Some(session) = self.get(key.session, time) else {
            return DedupResult::Expired;
        };
        if session.user != user {
            sometimes!(ForeignSessionRefused);
            return DedupResult::Refused(RequestError::of_another_user("session"));
        }
        if let Some(cached) = session.responses.get(&key.sequence) {
            return DedupResult::Duplicate(cached.at, cached_outcome(cached));
        }
        let acknowledged = session.acknowledged.max(key.acknowledged);
        if key.sequence <= acknowledged {
            sometimes!(Superseded);
            return DedupResult::Refused(RequestError::Superseded);
        }
        let unacknowledged = session.responses.range(key.acknowledged.saturating_add(1)..);
        // The client can acknowledge nothing more until the oldest request has been answered.
        let is_oldest = key.sequence - 1 == acknowledged;
        let max = limits.session_responses_max;
        if !is_oldest && session.responses.len() >= max && unacknowledged.count() >= max {
            return DedupResult::Refused(RequestError::Busy);
        }
        DedupResult::New
    }

    /// Builds the session records for a batch that ran at log time `time`.
    pub(super) fn records(
        &self,
        time: u64,
        limits: &ShardLimits,
        executed: &[(&ShardRequest, &Outcome)],
    ) -> SessionRecords {
        let time_to_live = limits.session_time_to_live.as_millis();
        let time_to_live = u64::try_from(time_to_live).unwrap_or(u64::MAX);
        let mut records = SessionRecords { time, ..SessionRecords::default() };
        let (mut per_session, mut entry_bytes) = (BTreeMap::<u64, usize>::new(), 0);
        for (write, outcome) in executed {
            match write.op {
                Op::OpenSession if outcome.result.is_ok() => {
                    records.opened.push((write.transaction.user(), time_to_live));
                }
                // A caretaker rejected it. Do not cache that, because the owner may still run it.
                Op::IdempotentWrite(_) if is_owner_only_error(outcome) => {}
                Op::IdempotentWrite(request) | Op::Commit(_, _, Some(request), _) => {
                    let IdempotencyKey { session, sequence, acknowledged, .. } = request;
                    let key = session.key();
                    let mut response = encode(outcome);
                    let cached_bytes =
                        || self.by_key.get(&key).map_or(0, |s| s.bytes_after(acknowledged));
                    let session_bytes = per_session.entry(key).or_insert_with(cached_bytes);
                    let size = response.len();
                    let fits = *session_bytes + size <= limits.session_bytes_max
                        && entry_bytes + size <= limits.entry_response_bytes_max
                        && self.bytes + entry_bytes + size <= limits.all_sessions_bytes_max;
                    if fits {
                        (*session_bytes, entry_bytes) = (*session_bytes + size, entry_bytes + size);
                    } else {
                        sometimes!(ResultNotCached);
                        response = encode_truncated(outcome);
                    }
                    let executed = ExecutedRequest { key, sequence, acknowledged, response };
                    records.executed.push(executed);
                }
                _ => {}
            }
        }
        // An entry without session updates does not carry the log time either.
        let records = if records.is_empty() { SessionRecords::default() } else { records };
        let has_shared_commit = executed.iter().any(|(write, outcome)| {
            matches!(write.op, Op::Commit(.., true)) && outcome.result.is_ok()
        });
        SessionRecords { has_shared_commit, ..records }
    }

    /// Applies an entry's session records, and adds the changed metadata records to `metadata`.
    pub(super) fn apply(
        &mut self,
        at: Position,
        records: &SessionRecords,
        metadata: &mut BTreeMap<u64, Bytes>,
    ) {
        self.time = self.time.max(records.time);
        let mut touched = BTreeSet::new();
        while let Some((_, key)) = self.expiries.first().filter(|(end, _)| *end <= records.time) {
            let key = *key;
            self.remove(key);
            metadata.insert(key, Bytes::new());
        }
        for key in &records.evicted {
            self.remove(*key);
            metadata.insert(*key, Bytes::new());
        }
        for (number, (user, time_to_live)) in (0..=u8::MAX).zip(&records.opened) {
            let key = SessionId { at, number }.key();
            let session = Session {
                term: at.term,
                user: *user,
                time_to_live: *time_to_live,
                last_used: records.time,
                acknowledged: 0,
                responses: BTreeMap::new(),
            };
            self.insert(key, session);
            touched.insert(key);
        }
        // A node forwards the writes of all its clients in one session.
        for requests in records.executed.chunk_by(|a, b| a.key == b.key) {
            let key = requests[0].key;
            if self.record_executions((at, records.time), key, requests) {
                touched.insert(key);
            }
        }
        if records.has_shared_commit {
            self.shared_commit = at.index;
            let index = Bytes::copy_from_slice(&at.index.0.to_be_bytes());
            metadata.insert(SessionRecords::SHARED_COMMIT_KEY, index);
        }
        for key in touched {
            if let Some(session) = self.by_key.get(&key) {
                metadata.insert(key, session.encode());
            }
        }
    }

    /// Records requests of the session `key`. Returns whether that exists.
    fn record_executions(
        &mut self,
        (at, time): (Position, u64),
        key: u64,
        requests: &[ExecutedRequest],
    ) -> bool {
        let Some(session) = self.by_key.get_mut(&key) else { return false };
        self.expiries.remove(&(session.expires_at(), key));
        let before = session.bytes();
        session.last_used = session.last_used.max(time);
        for executed in requests {
            session.acknowledged = session.acknowledged.max(executed.acknowledged);
            let cached = CachedResponse { at, response: executed.response.clone() };
            session.responses.insert(executed.sequence, cached);
        }
        session.responses = session.responses.split_off(&session.acknowledged.saturating_add(1));
        self.bytes = self.bytes + session.bytes() - before;
        self.expiries.insert((session.expires_at(), key));
        true
    }

    fn insert(&mut self, key: u64, session: Session) {
        self.bytes += session.bytes();
        *self.per_user.entry(session.user).or_default() += 1;
        self.expiries.insert((session.expires_at(), key));
        self.by_key.insert(key, session);
    }

    fn remove(&mut self, key: u64) {
        if let Some(session) = self.by_key.remove(&key) {
            self.expiries.remove(&(session.expires_at(), key));
            self.bytes -= session.bytes();
            if let Some(held @ 2..) = self.per_user.remove(&session.user) {
                self.per_user.insert(session.user, held - 1);
            }
        }
    }
}

fn is_owner_only_error(outcome: &Outcome) -> bool {
    matches!(outcome.error(), Some(error) if error.kind == SqlErrorKind::OwnerOnly)
}

fn encode(outcome: &Outcome) -> Bytes {
    quorate_codec::encode(outcome).into()
}

/// The short form of a response that is too large to cache: empty for a success, and the error
/// without its message for a failure, which must never be mistaken for a success.
fn encode_truncated(outcome: &Outcome) -> Bytes {
    match outcome.error() {
        None => Bytes::new(),
        Some(error) => {
            // Without its calls, a pass that lacks answers is simply sent again.
            let missing = error.missing.as_ref().map(|_| Box::default());
            encode(&Err(SqlError { message: String::new(), near: None, missing, ..*error }).into())
        }
    }
}

fn cached_outcome(cached: &CachedResponse) -> WriteOutcome {
    if cached.response.is_empty() {
        return WriteOutcome::Refused(RequestError::AlreadyDone { at: cached.at });
    }
    let Some(mut outcome) = decode(&cached.response) else {
        return WriteOutcome::Refused(RequestError::OutcomeUnknown);
    };
    if let Err(error) = &mut outcome.result
        && error.message.is_empty()
    {
        error.message =
            "the request failed earlier, and its error message was not retained".to_owned();
    }
    WriteOutcome::Executed(outcome)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn user_that_fills_the_table_evicts_only_its_own_sessions() {
        let [ada, bob] = ["ada", "bob"].map(|name| UserId::named(Some(name)));
        let (mut table, mut ids) = (SessionTable::default(), Vec::new());
        for (time, user) in (1..).zip([ada, bob, bob, bob, bob, bob, ada]) {
            let opened = vec![(user, 1_000)];
            let mut records = SessionRecords { time, opened, ..SessionRecords::default() };
            records.evicted = table.evictions(&records, 4);
            let at = Position { index: quorate_raft::ids::Index(time), term: Term(1) };
            table.apply(at, &records, &mut BTreeMap::new());
            ids.push((SessionId { at, number: 0 }, user));
        }
        let kept = Vec::from_iter(ids.iter().map(|id| table.contains(*id, 10)));
        assert_eq!(kept, [true, false, false, false, true, true, true]);
    }

    #[test]
    fn only_a_truncated_success_is_reported_as_already_done() {
        let cached =
            |response: Bytes| cached_outcome(&CachedResponse { at: Position::ZERO, response });
        let failure = Outcome::from(Err(SqlError::disk_full("full".to_owned())));
        assert!(
            matches!(cached(encode(&failure)), WriteOutcome::Executed(known) if known == failure)
        );
        let truncated = cached(encode_truncated(&failure));
        assert!(matches!(truncated, WriteOutcome::Executed(known) if known.error().is_some()));
        let undecodable = cached(encode(&failure).slice(..2));
        assert!(matches!(undecodable, WriteOutcome::Refused(RequestError::OutcomeUnknown)));
        let success = cached(encode_truncated(&Ok(Vec::new()).into()));
        assert!(matches!(success, WriteOutcome::Refused(RequestError::AlreadyDone { .. })));
    }
}
