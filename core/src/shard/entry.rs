//! Encoding of shard log entries. The first byte gives the kind of entry.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::types::{SessionRecords, StageId, VerifyMark};
use crate::backup::Stamp;
use crate::ids::{Index, Term};
use crate::time::WallTime;

/// The effects of a batch of transactions.
const EFFECTS: u8 = 1;
/// A verification mark: its term and number, each a little-endian `u64`. Changes no content.
const MARK: u8 = 2;
/// A restore from a staged file: the stage's term and number, encoded like a mark.
const RESTORE: u8 = 3;
/// Like [`EFFECTS`], but the effects are preceded by session records and their length, a
/// little-endian `u32`.
const SESSIONS: u8 = 4;
/// A part of a large transaction's effects, preceded by its number in the run, a little-endian
/// `u64`. Changes no content by itself.
const CHUNK: u8 = 5;
/// Commits a run of chunks: its [`RunSummary`] and the session records.
const COMMIT: u8 = 6;
/// A prefix for an entry that changes the content: its commit time, a little-endian `u64`.
const TIMED: u8 = 16;
/// Like [`TIMED`], if clocks disagree: the most plausible, the earliest and the latest time.
const TIMED_IN_DOUBT: u8 = 17;

/// Identifies a run of chunk entries and their content.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(super) struct RunSummary {
    /// The index of the first chunk.
    pub first: Index,
    /// The number of chunks.
    pub count: u64,
    /// The CRC-32C of their effects.
    checksum: u32,
}

impl RunSummary {
    pub(super) fn starting_at(first: Index) -> Self {
        Self { first, count: 0, checksum: 0 }
    }

    /// Accounts for the next chunk.
    pub(super) fn add(&mut self, effects: &[u8]) {
        self.count += 1;
        self.checksum = crc32c::crc32c_append(self.checksum, effects);
    }
}

/// A decoded log entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum EntryContent {
    /// The session records and effects of a batch of transactions.
    Effects(SessionRecords, Bytes),
    /// A position at which copies are compared.
    Mark(VerifyMark),
    /// Replaces the content with a staged file.
    Restore(StageId),
    /// A chunk's number in its run, and its part of the effects.
    Chunk(u64, Bytes),
    /// Commits a run of chunks, together with session records.
    Commit(RunSummary, SessionRecords),
}

/// Encodes a batch's session records and effects.
pub(super) fn encode(records: &SessionRecords, effects: &Bytes) -> Bytes {
    if records.is_empty() {
        return [&[EFFECTS], &effects[..]].concat().into();
    }
    let records = encode_records(records);
    let length = u32::try_from(records.len());
    let length =
        length.unwrap_or_else(|_| unreachable!("the responses in an entry are bounded in size"));
    [&[SESSIONS], &length.to_le_bytes()[..], &records, effects].concat().into()
}

/// Encodes session records. Earlier releases reject evictions as trailing bytes.
fn encode_records(records: &SessionRecords) -> Vec<u8> {
    let encoded = match records.evicted.is_empty() {
        true => postcard::to_allocvec(records),
        false => postcard::to_allocvec(&(records, &records.evicted)),
    };
    encoded.unwrap_or_else(|e| unreachable!("records always encode: {e}"))
}

/// Decodes session records that fill all of `data`.
fn decode_records(data: &[u8]) -> Option<SessionRecords> {
    let (mut records, mut rest): (SessionRecords, _) = postcard::take_from_bytes(data).ok()?;
    if !rest.is_empty() {
        (records.evicted, rest) = postcard::take_from_bytes(rest).ok()?;
    }
    rest.is_empty().then_some(records)
}

/// Decodes the body of a [`SESSIONS`] entry.
fn decode_with_sessions(data: &Bytes) -> Option<EntryContent> {
    let (length, rest) = data.split_first_chunk::<4>()?;
    let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
    let records = decode_records(rest.get(..length)?)?;
    Some(EntryContent::Effects(records, data.slice(4 + length..)))
}

/// Encodes a chunk entry.
pub(super) fn chunk(number: u64, effects: &[u8]) -> Bytes {
    [&[CHUNK][..], &number.to_le_bytes(), effects].concat().into()
}

/// Encodes the commit entry of a run.
pub(super) fn commit(run: RunSummary, records: &SessionRecords) -> Bytes {
    let summary = postcard::to_extend(&run, vec![COMMIT]);
    let summary = summary.unwrap_or_else(|e| unreachable!("summaries always encode: {e}"));
    [summary, encode_records(records)].concat().into()
}

/// Encodes a verification mark.
pub(super) fn mark(mark: VerifyMark) -> Bytes {
    encode_id(MARK, mark.term, mark.number)
}

/// Encodes a restore entry.
pub(super) fn restore(stage: StageId) -> Bytes {
    encode_id(RESTORE, stage.term, stage.number)
}

fn encode_id(kind: u8, term: Term, number: u64) -> Bytes {
    [&[kind][..], &term.0.to_le_bytes(), &number.to_le_bytes()].concat().into()
}

fn decode_id(rest: &[u8]) -> Option<(Term, u64)> {
    let (term, number) = rest.split_first_chunk()?;
    Some((Term(u64::from_le_bytes(*term)), u64::from_le_bytes(number.try_into().ok()?)))
}

/// Prefixes an encoded entry with its commit time.
pub(super) fn timed(stamp: Stamp, data: &Bytes) -> Bytes {
    let times = [stamp.time, stamp.earliest, stamp.latest].map(|time| time.0.to_le_bytes());
    match stamp.is_certain() {
        true => [&[TIMED], &times[0][..], data].concat().into(),
        false => [&[TIMED_IN_DOUBT], times.as_flattened(), data].concat().into(),
    }
}

/// The time at which the owner finished the entry's transactions and appended it. Present only if
/// the shard was being backed up.
#[must_use]
pub fn commit_time(data: &Bytes) -> Option<Stamp> {
    time_prefix(data).map(|(stamp, _)| stamp)
}

/// The commit time, and the length of the prefix that holds it.
fn time_prefix(data: &[u8]) -> Option<(Stamp, usize)> {
    let (kind, rest) = data.split_first()?;
    let time = |bytes: &[u8; 8]| WallTime(u64::from_le_bytes(*bytes));
    match (*kind, rest.as_chunks().0) {
        (TIMED, [only, ..]) => Some((Stamp::certain(time(only)), 1 + 8)),
        (TIMED_IN_DOUBT, [best, min, max, ..]) => {
            Some((Stamp { time: time(best), earliest: time(min), latest: time(max) }, 1 + 3 * 8))
        }
        _ => None,
    }
}

/// The entry without its commit time.
fn untimed(data: &Bytes) -> Bytes {
    data.slice(time_prefix(data).map_or(0, |(_, len)| len)..)
}

/// Decodes an entry. Returns `None` for an unknown format, such as that of a newer version.
pub(super) fn decode(data: &Bytes) -> Option<EntryContent> {
    let data = untimed(data);
    match data.first() {
        Some(&EFFECTS) => Some(EntryContent::Effects(SessionRecords::default(), data.slice(1..))),
        Some(&SESSIONS) => decode_with_sessions(&data.slice(1..)),
        Some(&MARK) => {
            let (term, number) = decode_id(data.get(1..)?)?;
            Some(EntryContent::Mark(VerifyMark { term, number }))
        }
        Some(&RESTORE) => {
            let (term, number) = decode_id(data.get(1..)?)?;
            Some(EntryContent::Restore(StageId { term, number }))
        }
        Some(&CHUNK) => {
            let number = u64::from_le_bytes(*data.get(1..)?.first_chunk()?);
            Some(EntryContent::Chunk(number, data.slice(9..)))
        }
        Some(&COMMIT) => {
            let (run, records) = postcard::take_from_bytes(data.get(1..)?).ok()?;
            Some(EntryContent::Commit(run, decode_records(records)?))
        }
        _ => None,
    }
}

/// Whether an entry is a chunk of a large transaction. Chunks never become a copy's position.
#[must_use]
pub fn is_chunk(data: &Bytes) -> bool {
    data.first() == Some(&CHUNK)
}

/// Whether an entry is a verification mark. Marks never become a copy's position.
#[must_use]
pub fn is_mark(data: &Bytes) -> bool {
    matches!(decode(data), Some(EntryContent::Mark(_)))
}

/// The effects in an ordinary batch entry. To replay a log, use [`super::LogDecoder`].
#[must_use]
pub fn effects(data: &Bytes) -> Option<Bytes> {
    match decode(data)? {
        EntryContent::Effects(_, effects) => Some(effects),
        _ => None,
    }
}

/// The session records in an entry, if it has any.
#[must_use]
pub fn records(data: &Bytes) -> Option<SessionRecords> {
    let has_records = matches!(untimed(data).first(), Some(&(SESSIONS | COMMIT)));
    match has_records.then(|| decode(data)).flatten()? {
        EntryContent::Effects(records, _) | EntryContent::Commit(_, records) => {
            Some(records).filter(|records| !records.is_empty())
        }
        _ => None,
    }
}

/// The staged file that an entry restores, if it is a restore entry.
#[must_use]
pub fn restored_stage(data: &Bytes) -> Option<StageId> {
    match decode(data)? {
        EntryContent::Restore(stage) => Some(stage),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_round_trip_and_unknown_formats_decode_to_none() {
        let bytes = Bytes::from_static(b"changes");
        let none = SessionRecords::default();
        let some = SessionRecords { time: 5, opened: vec![7, 8], ..none.clone() };
        let evicting = SessionRecords { evicted: vec![256, 513], ..some.clone() };
        for (records, effects) in
            [(&none, &bytes), (&some, &bytes), (&some, &Bytes::new()), (&evicting, &bytes)]
        {
            let expected = EntryContent::Effects(records.clone(), effects.clone());
            assert_eq!(decode(&encode(records, effects)), Some(expected));
            let run = RunSummary::starting_at(Index(3));
            let expected = EntryContent::Commit(run, records.clone());
            assert_eq!(decode(&commit(run, records)), Some(expected));
        }
        assert_eq!(encode_records(&some), [5, 2, 7, 8, 0], "the released encoding");
        let encoded = encode(&some, &bytes);
        assert_eq!(records(&encoded), Some(some.clone()));
        assert_eq!(records(&encode(&none, &bytes)), None);
        assert_eq!(decode(&encoded.slice(..6)), None, "a truncated entry must not decode");
        let certain = Stamp::certain(WallTime(9));
        for stamp in [certain, Stamp { earliest: WallTime(1), latest: WallTime(12), ..certain }] {
            let with_time = timed(stamp, &encoded);
            assert_eq!((commit_time(&with_time), commit_time(&encoded)), (Some(stamp), None));
            assert_eq!(decode(&with_time), decode(&encoded));
            assert_eq!(records(&with_time), Some(some.clone()));
        }
        let verify_mark = VerifyMark { term: Term(7), number: 1 << 40 };
        assert_eq!(decode(&mark(verify_mark)), Some(EntryContent::Mark(verify_mark)));
        assert!(is_mark(&mark(verify_mark)) && !is_mark(&encoded));
        assert_eq!(effects(&mark(verify_mark)), None);
        let stage = StageId { term: Term(7), number: 3 };
        assert_eq!(decode(&restore(stage)), Some(EntryContent::Restore(stage)));
        assert_eq!(effects(&restore(stage)), None);
        assert_eq!(restored_stage(&restore(stage)), Some(stage));
        assert_eq!(restored_stage(&mark(verify_mark)), None);
        let longer = [&mark(verify_mark)[..], &[0]].concat();
        for invalid in [vec![], vec![5, 1], vec![MARK, 1], vec![RESTORE, 1], longer] {
            assert_eq!(decode(&Bytes::from(invalid)), None);
        }
    }
}
