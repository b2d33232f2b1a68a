//! Reference model of a shard's client sessions, computed from the committed entries. Checks that
//! every copy stores the same session records and that each operation is applied exactly once.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_node::Index;
use quorate_node::shard::{CachedResponse, CopyIdentity, ExecutedRequest, Session, SessionRecords};
use quorate_node::sql::{Position, Reply, RequestError, SessionId, SqlError, Value};

use super::sum_integers;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::hash::mix_bytes;

/// Identifies a request in a session: [`SessionId::key`] and the sequence number.
pub type RequestKey = (u64, u64);

/// The application-level operation behind a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OperationIntent {
    /// A unique operation id that stays the same across sessions and sequence numbers.
    pub operation: u64,
    /// The counter that the operation increments, if any.
    pub counter: Option<i64>,
}

/// The expected session state of one shard.
#[derive(Clone, Debug, Default)]
pub struct SessionModel {
    /// The sessions that every copy must store at the last position.
    live: BTreeMap<u64, Session>,
    /// The checksum of the record that names the last shared commit, or 0 if there is none.
    shared_commit: u64,
    /// The positions of all shared commits.
    shared_commits: BTreeSet<Position>,
    /// A checksum of all session records, from each index on.
    checksums: Vec<(Index, u64)>,
    /// The operation behind each request that was sent.
    intents: BTreeMap<RequestKey, OperationIntent>,
    /// Per session, the highest sequence number whose reply the client has acknowledged.
    acknowledged: BTreeMap<u64, u64>,
    /// Every executed request, with its position and stored reply.
    executed: BTreeMap<RequestKey, (Position, ExecutedRequest)>,
    /// The request that applied each operation.
    applied_operations: BTreeMap<u64, RequestKey>,
    /// Session ids that were returned to clients.
    issued_ids: BTreeSet<SessionId>,
    /// The minimum expected value of each counter.
    counted: BTreeMap<i64, i64>,
    /// Possible further increments per counter, from requests whose replies were too large to
    /// store.
    uncertain: BTreeMap<i64, i64>,
}

impl SessionModel {
    /// Records a request that a client sends, and the sequence number that it acknowledges.
    pub(crate) fn record_send(
        &mut self,
        request: RequestKey,
        intent: OperationIntent,
        acknowledged: u64,
    ) {
        self.intents.insert(request, intent);
        let known = self.acknowledged.entry(request.0).or_default();
        *known = (*known).max(acknowledged);
    }

    pub(super) fn is_sent(&self, request: RequestKey) -> bool {
        self.intents.contains_key(&request)
    }

    /// Copies the record of sent requests from `other`, so that a log can be replayed from its
    /// base.
    pub(super) fn with_requests_of(mut self, other: &Self) -> Self {
        self.intents.clone_from(&other.intents);
        self.issued_ids.clone_from(&other.issued_ids);
        self.acknowledged.clone_from(&other.acknowledged);
        self
    }

    /// Whether the session exists at the last position.
    pub(crate) fn is_live(&self, id: SessionId) -> bool {
        self.live.get(&id.key()).is_some_and(|session| session.term == id.at.term)
    }

    /// The position at which a request was executed, if it was.
    pub(crate) fn executed_at(&self, request: RequestKey) -> Option<Position> {
        self.executed.get(&request).map(|(at, _)| *at)
    }

    /// Applies the session records of a committed entry. Reports:
    /// - `executed-without-session`: a request was executed in an expired or evicted session.
    /// - `request-executed-twice`: a request was executed before.
    /// - `unsent-request-executed`: no client sent the request, although a client has its session.
    /// - `operation-applied-twice`: the operation was already applied by a different request.
    pub(super) fn apply_records(&mut self, at: Position, records: &SessionRecords) -> CheckResult {
        let mut sum = self.checksum_at(at.index);
        let expired = self.live.iter().filter(|(_, session)| session.expires_at() <= records.time);
        let removed: Vec<u64> =
            expired.map(|(key, _)| key).chain(&records.evicted).copied().collect();
        for key in removed {
            sum = sum.wrapping_sub(self.session_checksum(key));
            self.live.remove(&key);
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
            self.live.insert(key, session);
            sum = sum.wrapping_add(self.session_checksum(key));
        }
        for executed in &records.executed {
            let before = self.session_checksum(executed.key);
            self.apply_request(at, records.time, executed)?;
            sum = sum.wrapping_sub(before).wrapping_add(self.session_checksum(executed.key));
        }
        if records.has_shared_commit {
            let record = mix_bytes(SessionRecords::SHARED_COMMIT_KEY, &at.index.0.to_be_bytes());
            sum = sum.wrapping_sub(self.shared_commit).wrapping_add(record);
            self.shared_commit = record;
            self.shared_commits.insert(at);
        }
        self.checksums.push((at.index, sum));
        Ok(())
    }

    fn session_checksum(&self, key: u64) -> u64 {
        self.live.get(&key).map_or(0, |session| mix_bytes(key, &session.encode()))
    }

    fn apply_request(
        &mut self,
        at: Position,
        time: u64,
        executed: &ExecutedRequest,
    ) -> CheckResult {
        let request = (executed.key, executed.sequence);
        let index = at.index;
        let Some(session) = self.live.get_mut(&executed.key) else {
            let detail = format!("entry {index} executes {executed:?} in an expired session");
            return Err(Violation::new("executed-without-session", detail));
        };
        session.last_used = session.last_used.max(time);
        session.acknowledged = session.acknowledged.max(executed.acknowledged);
        session
            .responses
            .insert(executed.sequence, CachedResponse { at, response: executed.response.clone() });
        let acknowledged = session.acknowledged;
        session.responses.retain(|sequence, _| *sequence > acknowledged);
        if let Some((before, _)) = self.executed.insert(request, (at, executed.clone())) {
            let detail = format!(
                "request {request:?} was executed at both index {} and index {index}",
                before.index
            );
            return Err(Violation::new("request-executed-twice", detail));
        }
        let Some(intent) = self.intents.get(&request) else {
            // A node that has become the owner uses its own session without any packet.
            if self.issued_ids.iter().all(|id| id.key() != executed.key) {
                return Ok(());
            }
            let detail =
                format!("request {request:?} was executed at index {index}, but no client sent it");
            return Err(Violation::new("unsent-request-executed", detail));
        };
        if let Some(before) = self.applied_operations.insert(intent.operation, request) {
            let detail = format!(
                "{intent:?} was applied by request {before:?} and again by {request:?} at index \
                 {index}"
            );
            return Err(Violation::new("operation-applied-twice", detail));
        }
        match (intent.counter, changed_a_row(executed)) {
            (Some(row), Some(true)) => *self.counted.entry(row).or_default() += 1,
            (Some(row), None) => {
                *self.uncertain.entry(row).or_default() += 1;
            }
            (_, Some(false)) | (None, _) => {}
        }
        Ok(())
    }

    /// Resets the model after a restore or import, which drops all sessions and sets the counters.
    pub(super) fn reset(&mut self, at: Position, counters: Option<&BTreeMap<i64, Value>>) {
        self.live.clear();
        self.shared_commit = 0;
        self.checksums.push((at.index, 0));
        let rows = counters.into_iter().flatten();
        self.counted = rows.map(|(row, value)| (*row, sum_integers([value].into_iter()))).collect();
        self.uncertain.clear();
    }

    /// Checks that each counter equals the number of increments applied to it.
    /// Reports `counter-mismatch` if one does not.
    pub(super) fn check_counters(
        &self,
        at: Position,
        rows: Option<&BTreeMap<i64, Value>>,
    ) -> CheckResult {
        for (row, value) in rows.into_iter().flatten() {
            let counted = self.counted.get(row).copied().unwrap_or(0);
            let max = counted + self.uncertain.get(row).copied().unwrap_or(0);
            if !matches!(value, Value::Integer(actual) if (counted..=max).contains(actual)) {
                let index = at.index;
                let detail = format!(
                    "counter {row} is {value:?} at index {index}, but {counted} increments were \
                     applied"
                );
                return Err(Violation::new("counter-mismatch", detail));
            }
        }
        Ok(())
    }

    fn checksum_at(&self, index: Index) -> u64 {
        let count = self.checksums.partition_point(|(from, _)| *from <= index);
        self.checksums[..count].last().map_or(0, |(_, sum)| *sum)
    }

    /// Checks the session records of a copy at position `at`.
    /// Reports `sessions-differ` if they are not the expected ones.
    pub fn check_copy(
        &self,
        subject: &str,
        at: Position,
        records: &BTreeMap<u64, Bytes>,
    ) -> CheckResult {
        let sessions = records.iter().filter(|(key, _)| **key != CopyIdentity::KEY);
        let sum =
            sessions.fold(0, |sum: u64, (key, record)| sum.wrapping_add(mix_bytes(*key, record)));
        if sum == self.checksum_at(at.index) {
            return Ok(());
        }
        let (index, records) = (at.index, records.len());
        let detail = format!(
            "{subject} is at entry {index}, but its {records} session records differ from the \
             expected ones"
        );
        Err(Violation::new("sessions-differ", detail))
    }

    /// Checks that a session id returned to a client is unique.
    /// Reports `duplicate-session-id` if it was returned before.
    pub(super) fn check_new_session(&mut self, id: SessionId) -> CheckResult {
        if self.issued_ids.insert(id) {
            return Ok(());
        }
        Err(Violation::new("duplicate-session-id", format!("{id:?}")))
    }

    /// Checks that the final reply to a request matches the result committed with it.
    /// Reports `retry-reply-mismatch` if it does not, `superseded-before-acknowledged` if the reply
    /// was discarded before the client acknowledged it.
    pub(super) fn check_final_reply(&self, request: RequestKey, reply: &Reply) -> CheckResult {
        let executed = self.executed.get(&request);
        let outcome = executed.and_then(|(_, executed)| Some(executed.outcome()?.result));
        let is_same_position = |at: &Position| executed.is_some_and(|(known, _)| known == at);
        let agrees = match reply {
            Reply::Done { at, rows } => {
                let same = |known| match known {
                    Some(Ok(known)) => known == *rows,
                    // The reply was too large to store.
                    None => executed.is_some_and(|(_, executed)| executed.response.is_empty()),
                    Some(Err(_)) => false,
                };
                is_same_position(at) && same(outcome)
            }
            // Ignore the message and its location, which are dropped if the reply is too large to store.
            Reply::Failed(RequestError::Sql(error)) => {
                let same = |known: SqlError| SqlError {
                    message: error.message.clone(),
                    near: error.near.clone(),
                    ..known
                };
                outcome.and_then(Result::err).is_some_and(|known| same(known) == *error)
            }
            Reply::Failed(RequestError::CommittedBelowQuorum { at }) => {
                is_same_position(at) && outcome.is_none_or(|outcome| outcome.is_ok())
            }
            // An earlier attempt of a shared commit may have had no key, or another one.
            Reply::Failed(RequestError::AlreadyDone { at }) => {
                is_same_position(at) || executed.is_none() && self.shared_commits.contains(at)
            }
            // This error is final, so the transaction must not have been committed.
            Reply::Failed(RequestError::TransactionLost { .. }) => executed.is_none(),
            Reply::Failed(RequestError::Superseded) => {
                if self.acknowledged.get(&request.0).copied().unwrap_or(0) >= request.1 {
                    return Ok(());
                }
                let detail = format!(
                    "request {request:?} is reported as superseded, but the client has not \
                     acknowledged its reply"
                );
                return Err(Violation::new("superseded-before-acknowledged", detail));
            }
            _ => true,
        };
        ensure(agrees, "retry-reply-mismatch", || {
            format!("request {request:?} was executed as {executed:?}, but the reply is {reply:?}")
        })
    }
}

/// Whether a request changed a row, or `None` if its reply was too large to store.
fn changed_a_row(executed: &ExecutedRequest) -> Option<bool> {
    let rows = executed.outcome()?.result.unwrap_or_default();
    Some(rows.iter().any(|rows| rows.affected > 0))
}
