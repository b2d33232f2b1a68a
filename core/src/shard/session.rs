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

use super::api::Told;
use super::types::{Delivery, Once, Ran, Records, decode, key};
use super::{Name, ShardError, ShardLimits, Write};
use crate::engine::{Note, Outcome, Position, SqlError, SqlErrorKind};
use crate::faults::{self, Fault};
use crate::ids::Term;
use crate::marks::sometimes;

/// Maximum number of cached responses per session.
const KEPT_MAX: usize = 1024;
/// Limit on the bytes of cached responses across all sessions of a shard.
const ALL_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Limit on the bytes of responses in one entry, which must also fit the batch's effects.
const ENTRY_BYTES_MAX: usize = 512 * 1024;
/// The first byte of an encoded error response.
const FAILED: u8 = 1;
/// The format version of a session's metadata record.
const FORMAT: u8 = 1;

/// The cached response to an executed request.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Kept {
    /// The entry that contains the request.
    pub at: Position,
    /// [`Ran::answer`].
    pub answer: Bytes,
}

/// A session's state, as stored in the copy.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// The term of the entry that opened it.
    pub term: Term,
    /// How long it lives without being used, in milliseconds.
    pub time_to_live: u64,
    /// When it was last used, in milliseconds of log time.
    pub used: u64,
    /// The client has acknowledged all responses up to this sequence number.
    pub acknowledged: u64,
    /// Unacknowledged responses by sequence number.
    pub kept: BTreeMap<u64, Kept>,
}

impl Session {
    /// When the session expires, in milliseconds of log time.
    #[must_use]
    pub fn ends(&self) -> u64 {
        self.used.saturating_add(self.time_to_live)
    }

    fn bytes(&self) -> usize {
        self.bytes_after(self.acknowledged)
    }

    /// The bytes of cached responses with a sequence number above `acknowledged`.
    fn bytes_after(&self, acknowledged: u64) -> usize {
        let kept = self.kept.range(acknowledged.saturating_add(1)..);
        kept.map(|(_, kept)| kept.answer.len()).sum()
    }

    /// Encodes the session for its metadata record.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = vec![FORMAT];
        bytes.extend(
            postcard::to_allocvec(self)
                .unwrap_or_else(|e| unreachable!("sessions always encode: {e}")),
        );
        bytes.into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (format, rest) = bytes.split_first()?;
        let (session, rest) = postcard::take_from_bytes(rest).ok()?;
        (*format == FORMAT && rest.is_empty()).then_some(session)
    }
}

/// The result of looking up a request in the session table.
#[derive(Debug)]
pub(super) enum Judgement {
    /// Not executed yet.
    New,
    /// Already executed in this entry, with this outcome.
    Known(Position, Told),
    /// Must be rejected with this error.
    Refused(ShardError),
    /// The session is unknown. A deposed leader may simply have missed it, so leadership must be
    /// confirmed before replying.
    Expired,
}

/// A shard's session table, as of the last entry submitted to the engine.
#[derive(Clone, Default, Debug)]
pub(super) struct Sessions {
    /// The log time of the last entry.
    time: u64,
    all: BTreeMap<u64, Session>,
    /// Pairs of expiry time and session key.
    ends: BTreeSet<(u64, u64)>,
    /// The total bytes of cached responses.
    bytes: usize,
}

impl Sessions {
    /// Loads the table from a copy's metadata records. Returns `None` for an unknown format.
    pub(super) fn load(notes: &[Note]) -> Option<Self> {
        let mut sessions = Self::default();
        for Note { key, value } in notes.iter().filter(|note| !Name::is(note)) {
            let session = Session::decode(value)?;
            sessions.time = sessions.time.max(session.used);
            sessions.bytes += session.bytes();
            sessions.ends.insert((session.ends(), *key));
            sessions.all.insert(*key, session);
        }
        Some(sessions)
    }

    pub(super) fn time(&self) -> u64 {
        self.time
    }

    /// Whether another session can be opened at log time `time`, in addition to `opening` pending
    /// ones. Expired sessions do not count, because the opening entry removes them first.
    pub(super) fn has_room(&self, time: u64, opening: usize, sessions_max: usize) -> bool {
        let ended = self.ends.range(..=(time, u64::MAX));
        // Visit only as many expired sessions as are needed.
        match (self.all.len() + opening + 1).checked_sub(sessions_max) {
            None | Some(0) => true,
            Some(excess) => ended.take(excess).count() == excess,
        }
    }

    /// Looks up a request at log time `time`.
    pub(super) fn judge(&self, once: &Once, time: u64) -> Judgement {
        let session = self.all.get(&once.session.key());
        let session = session.filter(|s| s.term == once.session.at.term && time < s.ends());
        let Some(session) = session else {
            return match faults::active(Fault::ExpiredSessionExecuted) {
                true => Judgement::New,
                false => Judgement::Expired,
            };
        };
        if let Some(kept) = session.kept.get(&once.sequence) {
            return Judgement::Known(kept.at, told(kept));
        }
        if once.sequence <= session.acknowledged.max(once.acknowledged) {
            sometimes!(Superseded);
            return Judgement::Refused(ShardError::Superseded);
        }
        if session.kept.range(once.acknowledged.saturating_add(1)..).count() >= KEPT_MAX {
            return Judgement::Refused(ShardError::Busy);
        }
        Judgement::New
    }

    /// Builds the session records for a batch that ran at log time `time`.
    pub(super) fn records(
        &self,
        time: u64,
        limits: &ShardLimits,
        ran: &[(&Write, &Outcome)],
    ) -> Records {
        let time_to_live = limits.session_time_to_live.as_millis();
        let time_to_live = u64::try_from(time_to_live).unwrap_or(u64::MAX);
        let mut records = Records { time, ..Records::default() };
        let (mut of_session, mut in_all) = (BTreeMap::<u64, usize>::new(), 0);
        for (write, outcome) in ran {
            match write.delivery {
                Delivery::Plain | Delivery::Begins | Delivery::Finishes(_, None) => {}
                Delivery::Opens if outcome.is_ok() => records.opened.push(time_to_live),
                Delivery::Opens => {}
                // A caretaker rejected it. Do not cache that, because the owner may still run it.
                Delivery::Once(_) if is_for_the_owner(outcome) => {}
                Delivery::Once(once) | Delivery::Finishes(_, Some(once)) => {
                    let key = once.session.key();
                    let mut answer = encode(outcome);
                    let known =
                        || self.all.get(&key).map_or(0, |held| held.bytes_after(once.acknowledged));
                    let held = of_session.entry(key).or_insert_with(known);
                    let size = answer.len();
                    let fits = *held + size <= limits.session_bytes_max
                        && in_all + size <= ENTRY_BYTES_MAX
                        && self.bytes + in_all + size <= ALL_BYTES_MAX;
                    if fits {
                        (*held, in_all) = (*held + size, in_all + size);
                    } else {
                        sometimes!(AnswerNotKept);
                        answer = in_short(outcome);
                    }
                    let Once { sequence, acknowledged, .. } = once;
                    records.ran.push(Ran { key, sequence, acknowledged, answer });
                }
            }
        }
        // An entry without session updates does not carry the log time either.
        if records.is_empty() { Records::default() } else { records }
    }

    /// Applies an entry's session records, and adds the changed metadata records to `notes`.
    pub(super) fn apply(
        &mut self,
        at: Position,
        records: &Records,
        notes: &mut BTreeMap<u64, Bytes>,
    ) {
        self.time = self.time.max(records.time);
        let mut touched = BTreeSet::new();
        while let Some((_, key)) = self.ends.first().filter(|(end, _)| *end <= records.time) {
            let key = *key;
            self.forget(key);
            notes.insert(key, Bytes::new());
        }
        for (number, time_to_live) in (0..=u8::MAX).zip(&records.opened) {
            let key = key(at.index, number);
            let session = Session {
                term: at.term,
                time_to_live: *time_to_live,
                used: records.time,
                acknowledged: 0,
                kept: BTreeMap::new(),
            };
            self.ends.insert((session.ends(), key));
            self.all.insert(key, session);
            touched.insert(key);
        }
        for ran in &records.ran {
            if self.note_run(at, records.time, ran) {
                touched.insert(ran.key);
            }
        }
        for key in touched {
            if let Some(session) = self.all.get(&key) {
                notes.insert(key, session.encode());
            }
        }
    }

    fn note_run(&mut self, at: Position, time: u64, ran: &Ran) -> bool {
        let Some(session) = self.all.get_mut(&ran.key) else { return false };
        self.ends.remove(&(session.ends(), ran.key));
        let before = session.bytes();
        session.used = session.used.max(time);
        session.acknowledged = session.acknowledged.max(ran.acknowledged);
        session.kept.insert(ran.sequence, Kept { at, answer: ran.answer.clone() });
        session.kept = session.kept.split_off(&session.acknowledged.saturating_add(1));
        self.bytes = self.bytes + session.bytes() - before;
        self.ends.insert((session.ends(), ran.key));
        true
    }

    fn forget(&mut self, key: u64) {
        if let Some(session) = self.all.remove(&key) {
            self.ends.remove(&(session.ends(), key));
            self.bytes -= session.bytes();
        }
    }
}

fn is_for_the_owner(outcome: &Outcome) -> bool {
    matches!(outcome, Err(error) if error.kind == SqlErrorKind::OwnerOnly)
}

fn encode(outcome: &Outcome) -> Bytes {
    let bytes = postcard::to_allocvec(outcome);
    bytes.unwrap_or_else(|e| unreachable!("responses always encode: {e}")).into()
}

/// The short form of a response that is too large to cache: empty for a success, and the error
/// without its message for a failure, which must never be mistaken for a success.
fn in_short(outcome: &Outcome) -> Bytes {
    match outcome {
        Ok(_) => Bytes::new(),
        Err(error) => encode(&Err(SqlError { message: String::new(), ..error.clone() })),
    }
}

fn told(kept: &Kept) -> Told {
    match decode(&kept.answer) {
        Some(Ok(rows)) => Told::Rows(rows),
        Some(Err(error)) if error.message.is_empty() => {
            let message =
                "the request failed earlier, and its error message was not retained".to_owned();
            Told::Sql(SqlError { message, ..error })
        }
        Some(Err(error)) => Told::Sql(error),
        None if kept.answer.first() == Some(&FAILED) => Told::Sql(SqlError {
            kind: SqlErrorKind::Engine,
            code: 0,
            message:
                "the request failed earlier with an error that only a newer Quorate release can \
                 decode"
                    .to_owned(),
            statement: 0,
        }),
        // The response is unavailable, but the request is known to have succeeded.
        None => Told::Refused(ShardError::AlreadyDone { at: kept.at }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn undecodable_cached_error_is_not_reported_as_success() {
        let error = SqlError {
            kind: SqlErrorKind::Constraint,
            code: 19,
            message: "UNIQUE constraint failed: t.k".to_owned(),
            statement: 0,
        };
        let mut answer = encode(&Err(error.clone())).to_vec();
        let kept = |answer: &[u8]| Kept { at: Position::default(), answer: answer.to_vec().into() };
        assert!(matches!(told(&kept(&answer)), Told::Sql(known) if known == error));
        // Replace the error kind, which follows the failure tag, with an unknown one.
        answer[1] = 99;
        let Told::Sql(error) = told(&kept(&answer)) else { panic!("{:?}", told(&kept(&answer))) };
        assert_eq!(error.kind, SqlErrorKind::Engine);
        answer[0] = 0;
        assert!(matches!(told(&kept(&answer)), Told::Refused(ShardError::AlreadyDone { .. })));
    }
}
