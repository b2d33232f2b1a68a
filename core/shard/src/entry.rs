//! Encoding of shard log entries: a [`Header`], followed by the effects if the kind has any.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use super::types::{SessionRecords, StageId, VerifyMark};
use crate::Stamp;
use quorate_raft::ids::Index;

/// The start of every entry. The kind and the time can be read without the session records.
#[derive(Serialize, Deserialize)]
struct Header<Records> {
    kind: Kind,
    /// When the owner appended the entry, if the shard was being backed up. See [`commit_time`].
    time: Option<Stamp>,
    /// `None` if the entry changes no session.
    sessions: Option<Records>,
    /// The transactions that have written, in order. Only an entry with a time has them, and only from
    /// [`SAFE_DEFAULTS`](quorate_raft::version::ClusterVersion::SAFE_DEFAULTS) on.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    authors: Vec<Author>,
}

/// Marks one transaction in the effects of an entry, so that it can be found in a backup.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Author {
    /// The length of the effects up to the end of the transaction.
    pub end: u64,
    /// The name of its user; `None` for an admin token.
    pub user: Option<String>,
}

/// The labels by which a backup is searched.
#[derive(Default, Debug)]
pub(super) struct Labels {
    pub time: Option<Stamp>,
    pub authors: Vec<Author>,
}

impl From<Option<Stamp>> for Labels {
    fn from(time: Option<Stamp>) -> Self {
        Self { time, authors: Vec::new() }
    }
}

/// What an entry does. See [`EntryContent`].
#[derive(Clone, Copy, Serialize, Deserialize)]
enum Kind {
    Effects,
    Mark(VerifyMark),
    Restore(StageId),
    Chunk(u64),
    Commit(RunSummary),
}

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

fn assemble(
    kind: Kind,
    labels: impl Into<Labels>,
    records: Option<&SessionRecords>,
    effects: &[u8],
) -> Bytes {
    let Labels { time, authors } = labels.into();
    let sessions = records.filter(|records| !records.is_empty());
    let header = quorate_codec::encode(&Header { kind, time, sessions, authors });
    [&header[..], effects].concat().into()
}

/// Encodes a batch's session records and effects.
pub(super) fn encode(labels: impl Into<Labels>, records: &SessionRecords, effects: &[u8]) -> Bytes {
    assemble(Kind::Effects, labels, Some(records), effects)
}

/// Encodes a batch that has only effects.
#[must_use]
pub fn effects_entry(effects: &[u8]) -> Bytes {
    labeled_entry(None, Vec::new(), effects)
}

/// The same, with the labels of a shard that is backed up.
#[must_use]
pub fn labeled_entry(time: Option<Stamp>, authors: Vec<Author>, effects: &[u8]) -> Bytes {
    assemble(Kind::Effects, Labels { time, authors }, None, effects)
}

/// Encodes a chunk entry.
pub(super) fn chunk(number: u64, effects: &[u8]) -> Bytes {
    assemble(Kind::Chunk(number), None, None, effects)
}

/// Encodes the commit entry of a run.
pub(super) fn commit(
    labels: impl Into<Labels>,
    run: RunSummary,
    records: &SessionRecords,
) -> Bytes {
    assemble(Kind::Commit(run), labels, Some(records), &[])
}

/// Encodes a verification mark.
pub(super) fn mark(mark: VerifyMark) -> Bytes {
    assemble(Kind::Mark(mark), None, None, &[])
}

/// Encodes a restore entry.
#[must_use]
pub fn restore_entry(time: Option<Stamp>, stage: StageId) -> Bytes {
    assemble(Kind::Restore(stage), time, None, &[])
}

/// The first two fields of the header.
fn kind_and_time(data: &[u8]) -> Option<(Kind, Option<Stamp>)> {
    let ((_mask, kind, time), _): ((u64, _, _), _) = quorate_codec::take(data).ok()?;
    Some((kind, time))
}

/// The time at which the owner finished the entry's transactions and appended it. Present only if
/// the shard was being backed up.
#[must_use]
pub fn commit_time(data: &Bytes) -> Option<Stamp> {
    kind_and_time(data)?.1
}

/// The transactions that have written in an entry, or in the run that it commits. Empty if they are not known.
#[must_use]
pub fn authors(data: &Bytes) -> Vec<Author> {
    quorate_codec::take::<Header<SessionRecords>>(data).map(|it| it.0.authors).unwrap_or_default()
}

/// Decodes an entry. Returns `None` for an unknown format, such as that of a newer version.
pub(super) fn decode(data: &Bytes) -> Option<EntryContent> {
    let (header, rest): (Header<SessionRecords>, _) = quorate_codec::take(data).ok()?;
    let effects = data.slice(data.len() - rest.len()..);
    Some(match (header.kind, header.sessions, effects.is_empty()) {
        (Kind::Effects, records, _) => EntryContent::Effects(records.unwrap_or_default(), effects),
        (Kind::Chunk(number), None, _) => EntryContent::Chunk(number, effects),
        (Kind::Commit(run), records, true) => {
            EntryContent::Commit(run, records.unwrap_or_default())
        }
        (Kind::Mark(mark), None, true) => EntryContent::Mark(mark),
        (Kind::Restore(stage), None, true) => EntryContent::Restore(stage),
        _ => return None,
    })
}

/// Whether an entry is a chunk of a large transaction. Chunks never become a copy's position.
#[must_use]
pub fn is_chunk(data: &Bytes) -> bool {
    matches!(kind_and_time(data), Some((Kind::Chunk(_), _)))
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
    quorate_codec::take::<Header<SessionRecords>>(data).ok()?.0.sessions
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
    use quorate_raft::ids::Term;
    use quorate_raft::time::WallTime;
    use quorate_sql::UserId;

    #[test]
    fn entries_round_trip_and_unknown_formats_decode_to_none() {
        let bytes = Bytes::from_static(b"changes");
        let none = SessionRecords::default();
        let opened = vec![(UserId::ADMIN_TOKEN, 7), (UserId::named(Some("ada")), 8)];
        let some = SessionRecords { time: 5, opened, ..none.clone() };
        let evicting = SessionRecords { evicted: vec![256, 513], ..some.clone() };
        for (records, effects) in
            [(&none, &bytes), (&some, &bytes), (&some, &Bytes::new()), (&evicting, &bytes)]
        {
            let expected = EntryContent::Effects(records.clone(), effects.clone());
            assert_eq!(decode(&encode(None, records, effects)), Some(expected));
            let run = RunSummary::starting_at(Index(3));
            let expected = EntryContent::Commit(run, records.clone());
            assert_eq!(decode(&commit(None, run, records)), Some(expected));
        }
        let encoded = encode(None, &some, &bytes);
        assert_eq!(records(&encoded), Some(some.clone()));
        assert_eq!(records(&encode(None, &none, &bytes)), None);
        assert_eq!(decode(&encoded.slice(..6)), None, "a truncated entry must not decode");
        let certain = Stamp::certain(WallTime(9));
        for stamp in [certain, Stamp { earliest: WallTime(1), latest: WallTime(12), ..certain }] {
            let with_time = encode(Some(stamp), &some, &bytes);
            assert_eq!((commit_time(&with_time), commit_time(&encoded)), (Some(stamp), None));
            assert_eq!(decode(&with_time), decode(&encoded));
            assert_eq!(records(&with_time), Some(some.clone()));
        }
        let verify_mark = VerifyMark { term: Term(7), number: 1 << 40 };
        assert_eq!(decode(&mark(verify_mark)), Some(EntryContent::Mark(verify_mark)));
        assert!(is_mark(&mark(verify_mark)) && !is_mark(&encoded));
        assert_eq!(effects(&mark(verify_mark)), None);
        let stage = StageId { term: Term(7), number: 3 };
        assert_eq!(decode(&restore_entry(None, stage)), Some(EntryContent::Restore(stage)));
        assert_eq!(effects(&restore_entry(None, stage)), None);
        assert_eq!(restored_stage(&restore_entry(None, stage)), Some(stage));
        assert_eq!(restored_stage(&mark(verify_mark)), None);
        let longer = [&mark(verify_mark)[..], &[0]].concat();
        for invalid in [vec![], vec![5, 1], vec![1, 1], vec![2, 1], longer] {
            assert_eq!(decode(&Bytes::from(invalid)), None);
        }
    }

    #[test]
    fn encodings_match_the_recorded_schemas() {
        quorate_codec::schema::Roots::default()
            .with::<Header<SessionRecords>>("entry")
            .with::<crate::session::Session>("session")
            .with::<quorate_sql::Outcome>("response")
            .with::<quorate_sql::spool::Cell>("spool")
            .assert_recorded("shard", quorate_raft::version::ClusterVersion::READABLE);
    }
}
