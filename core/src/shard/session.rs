//! Sessions: what makes sure that a request which is sent more than once is done once.
//!
//! A session is opened by an entry of the log and named by its place there, so that no other ever has
//! its name. A request in it bears a *sequence*; with the effects of the batch in which it ran, the
//! entry carries what it was answered. What must hold:
//!
//! * A sequence that has run is not run again, by whatever owner, for as long as the session is known:
//!   it gets the answer that it had.
//! * In a session that is not known nothing is run. One that was not used for its time to live is
//!   forgotten, by the *log's time*: it comes with the entries and goes on at the pace of the leader's
//!   clock, so that nobody's wall clock is asked.
//! * The table is a function of the log, so it is the same on all copies at one position. It belongs
//!   to the content of the copy, as its *notes*: written with the entry that changes it, read when the
//!   copy is opened, and part of every full copy. A file that is restored brings none.
//! * It is bounded: sessions, sequences and bytes of a session, bytes in all. Of an answer that finds no
//!   room only whether it was done is kept.
//!
//! Logs are numbered, and so are entries: a session goes by its cluster too. Where a recovery by hand has
//! made another of it, none of before is known, for what they remember may have been given up.
//!
//! A client says up to which sequence it has all its answers; those are dropped. Requests may overtake
//! each other. Errors are kept like other answers: else one that was told could be followed by the
//! late arrival of the same request, which then works.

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

/// Sequences of one session whose answers are kept.
const KEPT_MAX: usize = 1024;
/// Bytes of the kept answers of all sessions of a shard.
const ALL_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Bytes of answers in one entry, which has room for the effects of its batch beside them.
const ENTRY_BYTES_MAX: usize = 512 * 1024;
/// With which byte the answer begins of a request that failed.
const FAILED: u8 = 1;
/// The form of a session's note.
const FORMAT: u8 = 1;

/// A request that has run, as a session remembers it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Kept {
    /// As which entry.
    pub at: Position,
    /// [`Ran::answer`].
    pub answer: Bytes,
}

/// A session, as a copy notes it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Session {
    /// Of the entry that opened it.
    pub term: Term,
    /// How long it lives without being used, in milliseconds.
    pub time_to_live: u64,
    /// When it was last used, by the log's time in milliseconds.
    pub used: u64,
    /// All requests up to this sequence have been answered.
    pub acknowledged: u64,
    /// What has run of those above, by sequence.
    pub kept: BTreeMap<u64, Kept>,
}

impl Session {
    /// When it is forgotten, by the log's time in milliseconds.
    #[must_use]
    pub fn ends(&self) -> u64 {
        self.used.saturating_add(self.time_to_live)
    }

    fn bytes(&self) -> usize {
        self.bytes_after(self.acknowledged)
    }

    /// Of the answers that are kept when all up to there are acknowledged.
    fn bytes_after(&self, acknowledged: u64) -> usize {
        let kept = self.kept.range(acknowledged.saturating_add(1)..);
        kept.map(|(_, kept)| kept.answer.len()).sum()
    }

    /// As it is noted.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let mut bytes = vec![FORMAT];
        bytes.extend(
            postcard::to_allocvec(self).unwrap_or_else(|e| unreachable!("it encodes: {e}")),
        );
        bytes.into()
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let (format, rest) = bytes.split_first()?;
        let (session, rest) = postcard::take_from_bytes(rest).ok()?;
        (*format == FORMAT && rest.is_empty()).then_some(session)
    }
}

/// What a request in a session is.
#[derive(Debug)]
pub(super) enum Judgement {
    /// It has not run.
    New,
    /// It has run, as this entry, and was answered so.
    Known(Position, Told),
    /// It is not to be run.
    Refused(ShardError),
    /// The session is not known: whoever does not lead any more may not have heard of it.
    Expired,
}

/// The sessions of a shard, as far as the engine was told of entries.
#[derive(Clone, Default, Debug)]
pub(super) struct Sessions {
    /// The log's time, as the last entry had it.
    time: u64,
    all: BTreeMap<u64, Session>,
    /// When each would end.
    ends: BTreeSet<(u64, u64)>,
    /// Of all kept answers.
    bytes: usize,
}

impl Sessions {
    /// As the copy has them; `None` if a later version wrote them.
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

    /// Whether another session can be opened at this time of the log, beside `opening` that are about to
    /// be. Those that have ended by then do not count: the entry that opens it takes them out first.
    pub(super) fn has_room(&self, time: u64, opening: usize, sessions_max: usize) -> bool {
        let ended = self.ends.range(..=(time, u64::MAX));
        // No more of them are looked at than have to go.
        match (self.all.len() + opening + 1).checked_sub(sessions_max) {
            None | Some(0) => true,
            Some(excess) => ended.take(excess).count() == excess,
        }
    }

    /// What a request is, at this time of the log.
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

    /// What the entry of a batch says of these requests, which have run at this time of the log.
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
                // It was not run, and may be, by the owner.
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
        // An entry without any says nothing of the time either.
        if records.is_empty() { Records::default() } else { records }
    }

    /// An entry is given to the copy: what becomes of the notes is added to those.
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
    bytes.unwrap_or_else(|e| unreachable!("answers always encode: {e}")).into()
}

/// What is kept of an answer for which there is no room: nothing of one that was done, and that it
/// failed of one that was not, which must never be taken for done.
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
            let message = "it failed, and why was not kept".to_owned();
            Told::Sql(SqlError { message, ..error })
        }
        Some(Err(error)) => Told::Sql(error),
        None if kept.answer.first() == Some(&FAILED) => Told::Sql(SqlError {
            kind: SqlErrorKind::Engine,
            code: 0,
            message: "it failed, and only a later release of Quorate can say why".to_owned(),
            statement: 0,
        }),
        // That it was done is known all the same.
        None => Told::Refused(ShardError::AlreadyDone { at: kept.at }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_that_only_a_later_release_can_read_is_no_success() {
        let error = SqlError {
            kind: SqlErrorKind::Constraint,
            code: 19,
            message: "UNIQUE constraint failed: t.k".to_owned(),
            statement: 0,
        };
        let mut answer = encode(&Err(error.clone())).to_vec();
        let kept = |answer: &[u8]| Kept { at: Position::default(), answer: answer.to_vec().into() };
        assert!(matches!(told(&kept(&answer)), Told::Sql(known) if known == error));
        // Its kind, behind the byte that says that it failed, is one that is not known here.
        answer[1] = 99;
        let Told::Sql(error) = told(&kept(&answer)) else { panic!("{:?}", told(&kept(&answer))) };
        assert_eq!(error.kind, SqlErrorKind::Engine);
        answer[0] = 0;
        assert!(matches!(told(&kept(&answer)), Told::Refused(ShardError::AlreadyDone { .. })));
    }
}
