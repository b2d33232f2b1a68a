//! Client sessions, which make retried requests execute exactly once.
//!
//! A session is opened by a log entry and identified by that entry's position, so ids are unique.
//! Each request carries a sequence number. The log entry for a batch contains the responses to its
//! session requests along with its effects. Invariants:
//!
//! * While a session exists, no owner runs a sequence number twice. A retry gets the cached
//!   response.
//! * No request runs in an unknown session. A session expires after its time to live, measured in
//!   *log time*. Log time is carried by entries and advances with the leader's monotonic clock, so
//!   wall clocks are never used.
//! * The session table is a function of the log, and thus identical on all copies at a given
//!   position. It is stored in the copy as metadata records: written with the entry that changes
//!   it, loaded on opening, and included in a full sync. A restored file has no sessions.
//! * The table is bounded in sessions, in responses and bytes per session, and in total bytes. For
//!   a response that does not fit, only success or failure is cached.
//! * Opening a session in a full table evicts the least recently used one, which is then unknown
//!   like an expired one. The entry names it, so copies need not agree on the table's size.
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
use super::types::{ExecutedRequest, SessionRecords, WriteKind, decode, key};
use super::{CopyIdentity, ShardLimits, Write};
use crate::engine::MetadataRecord;
use crate::faults::{self, Fault};
use crate::ids::Term;
use crate::marks::sometimes;
use crate::sql::{IdempotencyKey, Outcome, Position, RequestError, SqlError, SqlErrorKind};

/// The first byte of an encoded error response.
const ERROR_TAG: u8 = 1;
/// The format version of a session's metadata record.
const FORMAT: u8 = 1;

/// The cached response to an executed request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CachedResponse {
    /// The entry that contains the request.
    pub at: Position,
    /// [`ExecutedRequest::response`].
    pub response: Bytes,
}

/// A session's state, as stored in the copy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// The term of the entry that opened it.
    pub term: Term,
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
        let bytes = postcard::to_extend(self, vec![FORMAT]);
        bytes.unwrap_or_else(|e| unreachable!("sessions always encode: {e}")).into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (format, rest) = bytes.split_first()?;
        let (session, rest) = postcard::take_from_bytes(rest).ok()?;
        (*format == FORMAT && rest.is_empty()).then_some(session)
    }
}

/// The result of looking up a request in the session table.
#[derive(Debug)]
pub(super) enum DedupResult {
    /// Not executed yet.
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
    /// The total bytes of cached responses.
    bytes: usize,
}

impl SessionTable {
    /// Loads the table from a copy's metadata records. Returns `None` for an unknown format.
    pub(super) fn load(metadata: &[MetadataRecord]) -> Option<Self> {
        let mut sessions = Self::default();
        for MetadataRecord { key, value } in metadata.iter().filter(|r| r.key != CopyIdentity::KEY)
        {
            let session = Session::decode(value)?;
            sessions.time = sessions.time.max(session.last_used);
            sessions.bytes += session.bytes();
            sessions.expiries.insert((session.expires_at(), *key));
            sessions.by_key.insert(*key, session);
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
        let oldest = self.expiries.iter().filter(|(_, key)| !used.contains(key)).take(excess);
        // The entry removes expired sessions anyway.
        oldest.filter(|(end, _)| *end > records.time).map(|(_, key)| *key).collect()
    }

    /// Looks up a request at log time `time`.
    pub(super) fn deduplicate(
        &self,
        key: &IdempotencyKey,
        time: u64,
        limits: &ShardLimits,
    ) -> DedupResult {
        let session = self.by_key.get(&key.session.key());
        let session = session.filter(|s| s.term == key.session.at.term && time < s.expires_at());
        let Some(session) = session else {
            return match faults::active(Fault::ExpiredSessionExecuted) {
                true => DedupResult::New,
                false => DedupResult::Expired,
            };
        };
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
        if !is_oldest && unacknowledged.count() >= limits.session_responses_max {
            return DedupResult::Refused(RequestError::Busy);
        }
        DedupResult::New
    }

    /// Builds the session records for a batch that ran at log time `time`.
    pub(super) fn records(
        &self,
        time: u64,
        limits: &ShardLimits,
        executed: &[(&Write, &Outcome)],
    ) -> SessionRecords {
        let time_to_live = limits.session_time_to_live.as_millis();
        let time_to_live = u64::try_from(time_to_live).unwrap_or(u64::MAX);
        let mut records = SessionRecords { time, ..SessionRecords::default() };
        let (mut per_session, mut entry_bytes) = (BTreeMap::<u64, usize>::new(), 0);
        for (write, outcome) in executed {
            match write.kind {
                WriteKind::Plain
                | WriteKind::Begin
                | WriteKind::Resume(_)
                | WriteKind::Finish(_, None) => {}
                WriteKind::OpenSession if outcome.is_ok() => records.opened.push(time_to_live),
                WriteKind::OpenSession => {}
                // A caretaker rejected it. Do not cache that, because the owner may still run it.
                WriteKind::Idempotent(_) if is_owner_only_error(outcome) => {}
                WriteKind::Idempotent(request) | WriteKind::Finish(_, Some(request)) => {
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
            }
        }
        // An entry without session updates does not carry the log time either.
        if records.is_empty() { SessionRecords::default() } else { records }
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
        for (number, time_to_live) in (0..=u8::MAX).zip(&records.opened) {
            let key = key(at.index, number);
            let session = Session {
                term: at.term,
                time_to_live: *time_to_live,
                last_used: records.time,
                acknowledged: 0,
                responses: BTreeMap::new(),
            };
            self.expiries.insert((session.expires_at(), key));
            self.by_key.insert(key, session);
            touched.insert(key);
        }
        for executed in &records.executed {
            if self.record_execution(at, records.time, executed) {
                touched.insert(executed.key);
            }
        }
        for key in touched {
            if let Some(session) = self.by_key.get(&key) {
                metadata.insert(key, session.encode());
            }
        }
    }

    fn record_execution(&mut self, at: Position, time: u64, executed: &ExecutedRequest) -> bool {
        let Some(session) = self.by_key.get_mut(&executed.key) else { return false };
        self.expiries.remove(&(session.expires_at(), executed.key));
        let before = session.bytes();
        session.last_used = session.last_used.max(time);
        session.acknowledged = session.acknowledged.max(executed.acknowledged);
        let cached = CachedResponse { at, response: executed.response.clone() };
        session.responses.insert(executed.sequence, cached);
        session.responses = session.responses.split_off(&session.acknowledged.saturating_add(1));
        self.bytes = self.bytes + session.bytes() - before;
        self.expiries.insert((session.expires_at(), executed.key));
        true
    }

    fn remove(&mut self, key: u64) {
        if let Some(session) = self.by_key.remove(&key) {
            self.expiries.remove(&(session.expires_at(), key));
            self.bytes -= session.bytes();
        }
    }
}

fn is_owner_only_error(outcome: &Outcome) -> bool {
    matches!(outcome, Err(error) if error.kind == SqlErrorKind::OwnerOnly)
}

fn encode(outcome: &Outcome) -> Bytes {
    let bytes = postcard::to_allocvec(outcome);
    bytes.unwrap_or_else(|e| unreachable!("responses always encode: {e}")).into()
}

/// The short form of a response that is too large to cache: empty for a success, and the error
/// without its message for a failure, which must never be mistaken for a success.
fn encode_truncated(outcome: &Outcome) -> Bytes {
    match outcome {
        Ok(_) => Bytes::new(),
        Err(error) => encode(&Err(SqlError { message: String::new(), ..error.clone() })),
    }
}

fn cached_outcome(cached: &CachedResponse) -> WriteOutcome {
    match decode(&cached.response) {
        Some(Ok(rows)) => WriteOutcome::Rows(rows),
        Some(Err(error)) if error.message.is_empty() => {
            let message =
                "the request failed earlier, and its error message was not retained".to_owned();
            WriteOutcome::Sql(SqlError { message, ..error })
        }
        Some(Err(error)) => WriteOutcome::Sql(error),
        None if cached.response.first() == Some(&ERROR_TAG) => WriteOutcome::Sql(SqlError {
            kind: SqlErrorKind::Engine,
            code: 0,
            message:
                "the request failed earlier with an error that only a newer Quorate release can \
                 decode"
                    .to_owned(),
            statement: 0,
        }),
        // The response is unavailable, but the request is known to have succeeded.
        None => WriteOutcome::Refused(RequestError::AlreadyDone { at: cached.at }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undecodable_cached_error_is_not_reported_as_success() {
        let (kind, message) = (SqlErrorKind::Constraint, "UNIQUE constraint failed: t.k".into());
        let error = SqlError { kind, code: 19, message, statement: 0 };
        let mut response = encode(&Err(error.clone())).to_vec();
        let outcome = |response: &[u8]| {
            let response = response.to_vec().into();
            cached_outcome(&CachedResponse { at: Position::default(), response })
        };
        assert!(matches!(outcome(&response), WriteOutcome::Sql(known) if known == error));
        // Replace the error kind, which follows the failure tag, with an unknown one.
        response[1] = 99;
        let WriteOutcome::Sql(error) = outcome(&response) else { panic!("not a SQL error") };
        assert_eq!(error.kind, SqlErrorKind::Engine);
        response[0] = 0;
        let outcome = outcome(&response);
        assert!(matches!(outcome, WriteOutcome::Refused(RequestError::AlreadyDone { .. })));
    }
}
