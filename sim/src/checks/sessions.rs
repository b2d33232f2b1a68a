//! Reference model of a shard's client sessions, computed from the committed entries. Checks that
//! every copy stores the same session records and that each operation is applied exactly once.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use quorate_core::Index;
use quorate_core::engine::{Position, SqlError, Value};
use quorate_core::shard::{
    CachedResponse, CopyIdentity, ExecutedRequest, Reply, Session, SessionId, SessionRecords,
    ShardError,
};

use crate::hash::mix_bytes;
use crate::outcome::{CheckResult, Violation};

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
    /// A checksum of all session records, from each index on.
    sums: Vec<(Index, u64)>,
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

fn record_checksum(key: u64, note: &Bytes) -> u64 {
    mix_bytes(key, note)
}

fn violation(invariant: &str, detail: String) -> Violation {
    Violation::new(invariant, detail)
}

impl SessionModel {
    /// Records a request that a client sends, and the sequence number that it acknowledges.
    pub fn record_send(&mut self, request: RequestKey, intent: OperationIntent, acknowledged: u64) {
        self.intents.insert(request, intent);
        let known = self.acknowledged.entry(request.0).or_default();
        *known = (*known).max(acknowledged);
    }

    /// Copies the record of sent requests from `other`, so that a log can be replayed from its
    /// base.
    pub(super) fn with_requests_of(mut self, other: &Self) -> Self {
        self.intents.clone_from(&other.intents);
        self.acknowledged.clone_from(&other.acknowledged);
        self
    }

    /// Whether the session exists at the last position.
    #[must_use]
    pub fn is_live(&self, id: SessionId) -> bool {
        self.live.get(&id.key()).is_some_and(|session| session.term == id.at.term)
    }

    /// The position at which a request was executed, if it was.
    #[must_use]
    pub fn executed_at(&self, request: RequestKey) -> Option<Position> {
        self.executed.get(&request).map(|(at, _)| *at)
    }

    /// Applies the session records of a committed entry.
    ///
    /// # Errors
    /// - `executed-without-session`: a request was executed in an expired session.
    /// - `request-executed-twice`: a request was executed before.
    /// - `unsent-request-executed`: no client sent the request.
    /// - `operation-applied-twice`: the operation was already applied by a different request.
    pub(super) fn apply_records(&mut self, at: Position, records: &SessionRecords) -> CheckResult {
        let mut sum = self.sum_at(at.index);
        let expired = self.live.iter().filter(|(_, session)| session.expires_at() <= records.time);
        for key in expired.map(|(key, _)| *key).collect::<Vec<_>>() {
            sum = sum.wrapping_sub(self.session_checksum(key));
            self.live.remove(&key);
        }
        for (number, time_to_live) in (0..=u8::MAX).zip(&records.opened) {
            let key = SessionId { at, number }.key();
            let session = Session {
                term: at.term,
                time_to_live: *time_to_live,
                last_used: records.time,
                acknowledged: 0,
                responses: BTreeMap::new(),
            };
            self.live.insert(key, session);
            sum = sum.wrapping_add(self.session_checksum(key));
        }
        for ran in &records.executed {
            let before = self.session_checksum(ran.key);
            self.apply_request(at, records.time, ran)?;
            sum = sum.wrapping_sub(before).wrapping_add(self.session_checksum(ran.key));
        }
        self.sums.push((at.index, sum));
        Ok(())
    }

    fn session_checksum(&self, key: u64) -> u64 {
        self.live.get(&key).map_or(0, |session| record_checksum(key, &session.encode()))
    }

    fn apply_request(&mut self, at: Position, time: u64, ran: &ExecutedRequest) -> CheckResult {
        let request = (ran.key, ran.sequence);
        let index = at.index;
        let Some(session) = self.live.get_mut(&ran.key) else {
            let detail = format!("entry {index} executes {ran:?} in an expired session");
            return Err(violation("executed-without-session", detail));
        };
        session.last_used = session.last_used.max(time);
        session.acknowledged = session.acknowledged.max(ran.acknowledged);
        session
            .responses
            .insert(ran.sequence, CachedResponse { at, response: ran.response.clone() });
        let acknowledged = session.acknowledged;
        session.responses.retain(|sequence, _| *sequence > acknowledged);
        if let Some((before, _)) = self.executed.insert(request, (at, ran.clone())) {
            let detail = format!(
                "request {request:?} was executed at both index {} and index {index}",
                before.index
            );
            return Err(violation("request-executed-twice", detail));
        }
        let Some(intent) = self.intents.get(&request) else {
            let detail =
                format!("request {request:?} was executed at index {index}, but no client sent it");
            return Err(violation("unsent-request-executed", detail));
        };
        if let Some(before) = self.applied_operations.insert(intent.operation, request) {
            let detail = format!(
                "{intent:?} was applied by request {before:?} and again by {request:?} at index \
                 {index}"
            );
            return Err(violation("operation-applied-twice", detail));
        }
        match (intent.counter, changed_a_row(ran)) {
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
        self.sums.push((at.index, 0));
        let number = |value: &Value| match value {
            Value::Integer(number) => *number,
            _ => 0,
        };
        let rows = counters.into_iter().flatten();
        self.counted = rows.map(|(row, value)| (*row, number(value))).collect();
        self.uncertain.clear();
    }

    /// Checks that each counter equals the number of increments applied to it.
    ///
    /// # Errors
    /// `counter-mismatch` if one does not.
    pub(super) fn check_counters(
        &self,
        at: Position,
        rows: Option<&BTreeMap<i64, Value>>,
    ) -> CheckResult {
        for (row, value) in rows.into_iter().flatten() {
            let counted = self.counted.get(row).copied().unwrap_or(0);
            let most = counted + self.uncertain.get(row).copied().unwrap_or(0);
            if !matches!(value, Value::Integer(actual) if (counted..=most).contains(actual)) {
                let index = at.index;
                let detail = format!(
                    "counter {row} is {value:?} at index {index}, but {counted} increments were \
                     applied"
                );
                return Err(violation("counter-mismatch", detail));
            }
        }
        Ok(())
    }

    fn sum_at(&self, index: Index) -> u64 {
        let count = self.sums.partition_point(|(from, _)| *from <= index);
        self.sums[..count].last().map_or(0, |(_, sum)| *sum)
    }

    /// Checks the session records of a copy at position `at`.
    ///
    /// # Errors
    /// `sessions-differ` if they are not the expected ones.
    pub fn check_copy(
        &self,
        subject: &str,
        at: Position,
        notes: &BTreeMap<u64, Bytes>,
    ) -> CheckResult {
        let sessions = notes.iter().filter(|(key, _)| **key != CopyIdentity::KEY);
        let sum =
            sessions.fold(0, |sum: u64, (key, note)| sum.wrapping_add(record_checksum(*key, note)));
        if sum == self.sum_at(at.index) {
            return Ok(());
        }
        let (index, notes) = (at.index, notes.len());
        let detail = format!(
            "{subject} is at entry {index}, but its {notes} session records differ from the expected \
             ones"
        );
        Err(violation("sessions-differ", detail))
    }

    /// Checks that a session id returned to a client is unique.
    ///
    /// # Errors
    /// `duplicate-session-id` if it was returned before.
    pub(super) fn check_new_session(&mut self, id: SessionId) -> CheckResult {
        if self.issued_ids.insert(id) {
            return Ok(());
        }
        Err(violation("duplicate-session-id", format!("{id:?}")))
    }

    /// Checks that the final reply to a request matches the result committed with it.
    ///
    /// # Errors
    /// `retry-reply-mismatch` if it does not, `superseded-before-acknowledged` if the reply was
    /// discarded before the client acknowledged it.
    pub(super) fn check_final_reply(&self, request: RequestKey, reply: &Reply) -> CheckResult {
        let ran = self.executed.get(&request);
        let outcome = ran.and_then(|(_, ran)| ran.outcome());
        let is_same_position = |at: &Position| ran.is_some_and(|(known, _)| known == at);
        let agrees = match reply {
            Reply::Done { at, rows } => {
                let same = |known| match known {
                    Some(Ok(known)) => known == *rows,
                    // The reply was too large to store.
                    None => ran.is_some_and(|(_, ran)| ran.response.is_empty()),
                    Some(Err(_)) => false,
                };
                is_same_position(at) && same(outcome)
            }
            // Ignore the message, which is dropped if the reply is too large to store.
            Reply::Failed(ShardError::Sql(error)) => {
                let same = |known: SqlError| SqlError { message: error.message.clone(), ..known };
                outcome.and_then(Result::err).is_some_and(|known| same(known) == *error)
            }
            Reply::Failed(ShardError::CommittedBelowQuorum { at }) => {
                is_same_position(at) && outcome.is_none_or(|outcome| outcome.is_ok())
            }
            Reply::Failed(ShardError::AlreadyDone { at }) => is_same_position(at),
            // This error is final, so the transaction must not have been committed.
            Reply::Failed(ShardError::TransactionLost { .. }) => ran.is_none(),
            Reply::Failed(ShardError::Superseded) => {
                if self.acknowledged.get(&request.0).is_some_and(|known| *known >= request.1) {
                    return Ok(());
                }
                let detail = format!(
                    "request {request:?} is reported as superseded, but the client has not \
                     acknowledged its reply"
                );
                return Err(violation("superseded-before-acknowledged", detail));
            }
            _ => true,
        };
        if agrees {
            return Ok(());
        }
        let detail =
            format!("request {request:?} was executed as {ran:?}, but the reply is {reply:?}");
        Err(violation("retry-reply-mismatch", detail))
    }
}

/// Whether a request changed a row, or `NotNeeded` if its reply was too large to store.
fn changed_a_row(ran: &ExecutedRequest) -> Option<bool> {
    let rows = ran.outcome()?.unwrap_or_default();
    Some(rows.iter().any(|rows| rows.affected > 0))
}
