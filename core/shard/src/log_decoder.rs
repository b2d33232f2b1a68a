//! Interprets a shard's committed log, including transactions that span several entries.
//!
//! The effects of a large transaction are split into a *run* of chunk entries, numbered from zero,
//! followed by a commit entry that names the run's first index, chunk count and checksum. Log order
//! alone decides whether a run takes effect:
//!
//! * Between its entries there may be only entries without content: membership changes and marks.
//! * Any other entry, or an entry of another term, *abandons* the run, which is then a no-op.
//! * A chunk that continues no run is a no-op.
//!
//! Only the commit entry becomes a copy's position. A position is therefore never inside a run, and
//! a copy that replays the log from its position sees every later run from its first chunk.

use bytes::Bytes;
use thiserror::Error;

use super::entry::{self, EntryContent, RunSummary};
use super::types::{SessionRecords, StageId, VerifyMark};
use quorate_raft::Payload;
use quorate_raft::ids::{Index, Term};
use quorate_sql::Position;

/// Decodes committed entries. Pass it every entry in order, starting after a copy's position.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LogDecoder {
    /// The term and the chunks so far of the unfinished run.
    run: Option<(Term, RunSummary)>,
}

/// The meaning of one entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct DecodedEntry {
    /// The entry abandons a run. Roll back its chunks before carrying out `action`.
    pub abandons_run: bool,
    /// The entry's effect on a copy.
    pub action: LogAction,
}

/// The effect of a log entry on a copy.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LogAction {
    /// The entry leaves the copy unchanged.
    Skip,
    /// Session updates, and effects for [`quorate_engine::Engine::apply`].
    Apply(SessionRecords, Bytes),
    /// The next part of a run, for [`quorate_engine::Engine::apply_chunk`].
    ApplyChunk(Bytes),
    /// The run is complete: [`quorate_engine::Engine::commit`] it, with these session updates.
    CommitRun(SessionRecords),
    /// Nothing changes, but copies may be compared here.
    Mark(VerifyMark),
    /// A staged file replaces the content.
    Restore(StageId),
}

/// Why an entry cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum UndecodableEntry {
    /// The entry has an unknown format.
    #[error("the entry was written by a newer version")]
    UnknownFormat,
    /// A commit entry names other chunks than those that precede it.
    #[error("the commit entry does not match the chunks before it")]
    RunMismatch,
}

impl LogDecoder {
    /// The index of the first chunk of the unfinished run, if there is one.
    #[must_use]
    pub fn run_start(&self) -> Option<Index> {
        self.run.map(|(_, run)| run.first)
    }

    /// Decodes the next entry.
    ///
    /// # Errors
    /// [`UndecodableEntry`]. The log cannot be applied any further.
    pub fn decode(
        &mut self,
        at: Position,
        payload: &Payload,
    ) -> Result<DecodedEntry, UndecodableEntry> {
        let content = match payload {
            Payload::Data(data) => {
                Some(entry::decode(data).ok_or(UndecodableEntry::UnknownFormat)?)
            }
            Payload::Empty | Payload::Membership(_) => None,
        };
        let mut abandons_run = self.run.take_if(|(term, _)| *term != at.term).is_some();
        let action = match content {
            None => LogAction::Skip,
            Some(EntryContent::Mark(mark)) => LogAction::Mark(mark),
            Some(EntryContent::Effects(records, effects)) => {
                abandons_run |= self.run.take().is_some();
                LogAction::Apply(records, effects)
            }
            Some(EntryContent::Restore(stage)) => {
                abandons_run |= self.run.take().is_some();
                LogAction::Restore(stage)
            }
            Some(EntryContent::Chunk(number, bytes)) => {
                abandons_run |= self.run.take_if(|(_, run)| run.count != number).is_some();
                if number == 0 {
                    self.run = Some((at.term, RunSummary::starting_at(at.index)));
                }
                match &mut self.run {
                    Some((_, run)) => {
                        run.add(&bytes);
                        LogAction::ApplyChunk(bytes)
                    }
                    None => LogAction::Skip,
                }
            }
            Some(EntryContent::Commit(named, records)) => match self.run.take() {
                Some((_, run)) if run == named => LogAction::CommitRun(records),
                _ => return Err(UndecodableEntry::RunMismatch),
            },
        };
        Ok(DecodedEntry { abandons_run, action })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn chunk(number: u64) -> Payload {
        Payload::Data(entry::chunk(number, b"part"))
    }

    fn commit(first: u64, chunks: &[&[u8]]) -> Payload {
        let mut run = RunSummary::starting_at(Index(first));
        chunks.iter().for_each(|bytes| run.add(bytes));
        Payload::Data(entry::commit(None, run, &SessionRecords::default()))
    }

    /// Decodes entries, given with their terms, from index 1 and returns the last result.
    fn last(entries: &[(u64, Payload)]) -> Result<DecodedEntry, UndecodableEntry> {
        let mut decoder = LogDecoder::default();
        let decode = |((term, payload), index): (&(u64, Payload), u64)| {
            decoder.decode(Position { index: Index(index), term: Term(*term) }, payload)
        };
        entries.iter().zip(1..).map(decode).collect::<Vec<_>>().pop().unwrap()
    }

    #[test]
    fn run_may_contain_entries_without_content() {
        let mark = Payload::Data(entry::mark(VerifyMark::default()));
        let log = [(1, chunk(0)), (1, mark), (1, chunk(1)), (1, commit(1, &[b"part", b"part"]))];
        let action = LogAction::CommitRun(SessionRecords::default());
        assert_eq!(last(&log), Ok(DecodedEntry { abandons_run: false, action }));
    }

    #[test]
    fn other_content_or_another_term_abandons_a_run() {
        let batch = Payload::Data(entry::effects_entry(&[]));
        let restore = Payload::Data(entry::restore_entry(None, StageId::default()));
        for next in [(2, Payload::Empty), (1, batch), (1, restore), (1, chunk(0)), (1, chunk(2))] {
            assert!(last(&[(1, chunk(0)), next.clone()]).unwrap().abandons_run, "{next:?}");
        }
        assert_eq!(last(&[(1, chunk(1))]).unwrap().action, LogAction::Skip);
    }

    #[test]
    fn commit_entry_must_match_its_run() {
        for wrong in [commit(2, &[b"part"]), commit(1, &[b"pa", b"rt"]), commit(1, &[b"trap"])] {
            assert_eq!(last(&[(1, chunk(0)), (1, wrong)]), Err(UndecodableEntry::RunMismatch));
        }
        let later_term = [(1, chunk(0)), (2, commit(1, &[b"part"]))];
        assert_eq!(last(&later_term), Err(UndecodableEntry::RunMismatch));
    }
}
