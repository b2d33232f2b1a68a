//! Finds transactions in the log segments of a backup.

use std::collections::VecDeque;
use std::ops::{ControlFlow, RangeInclusive};
use std::path::Path;

use quorate_backup::{LogPlace, RestoreTarget, SegmentName};
use quorate_engine::Effect;
use quorate_raft::Payload;
use quorate_raft::ids::Index;
use quorate_raft::time::WallTime;
use quorate_shard::{Author, DecodedEntry, LogAction, LogDecoder, authors, commit_time};
use quorate_sql::Position;

use super::{BackupError, BackupReader, History, format_time};
use quorate_sqlite::{Removal, Summarizer, Summary, Undo, UndoError};

/// A transaction in a backup.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Committed {
    /// Without a number if its entry has no labels, and so may hold several transactions.
    pub place: LogPlace,
    /// The commit time, as a restore to a time takes it.
    pub time: WallTime,
    /// The name of its user. `None` for an admin token, and without a label.
    pub user: Option<String>,
    /// The changes that it has made.
    pub summary: Summary,
}

/// The transactions of a period.
#[derive(Default, Debug)]
pub struct Transactions {
    /// In the order of the log.
    pub found: VecDeque<Committed>,
    /// The number of earlier ones that exceed the limit of the search.
    pub omitted: usize,
    /// The parts of the period that the backup lacks, worded for the operator.
    pub gaps: Vec<String>,
}

/// A decoded entry of a segment.
struct Step {
    at: Position,
    time: WallTime,
    authors: Vec<Author>,
    entry: DecodedEntry,
}

impl Step {
    /// The transactions that it commits, each without a summary and with the end of its effects.
    fn transactions(&self) -> Vec<(Committed, usize)> {
        let new = |number, user| {
            let place = LogPlace { index: self.at.index, number };
            Committed { place, time: self.time, user, summary: Summary::default() }
        };
        let labeled = |(number, author): (usize, &Author)| {
            (
                new(Some(number), author.user.clone()),
                usize::try_from(author.end).unwrap_or(usize::MAX),
            )
        };
        match self.authors.is_empty() {
            true => vec![(new(None, None), usize::MAX)],
            false => (1..).zip(&self.authors).map(labeled).collect(),
        }
    }
}

pub(super) fn not_found(index: Index) -> BackupError {
    BackupError::Transaction(format!(
        "the backup has no such transaction at LSN {index}; `quorate backups transactions` lists them"
    ))
}

fn refused(error: UndoError) -> BackupError {
    BackupError::Transaction(error.to_string())
}

impl BackupReader {
    /// The last `limit` transactions that were committed in `period`, have changed a user's table and are `wanted`.
    ///
    /// # Errors
    /// A segment cannot be read.
    pub fn transactions(
        &self,
        history: &History,
        (period, limit): (&RangeInclusive<WallTime>, usize),
        wanted: impl Fn(&Summary) -> bool,
    ) -> Result<Transactions, BackupError> {
        let (mut all, ranges) = (Transactions::default(), history.catalog.ranges());
        for pair in ranges.windows(2).filter(|it| it[0].end.index < it[1].start.at.index) {
            let (from, to) = (pair[0].end_time, pair[1].start.taken.time);
            if from <= *period.end() && *period.start() <= to {
                all.gaps.push(format!(
                    "the backup has no log between {} and {}",
                    format_time(from),
                    format_time(to)
                ));
            }
        }
        for range in ranges {
            let mut chain = history.catalog.chain(range.start.at.index);
            let is_needed =
                |it: &SegmentName| it.first_committed.unwrap_or(it.closed) <= *period.end();
            // The segment after those may begin with a commit whose clocks have disagreed.
            chain.truncate(chain.iter().rposition(is_needed).map_or(1, |last| last + 2));
            let is_before = |it: &SegmentName| it.closed.max(it.committed) < *period.start();
            let mut summarizer = Summarizer::default();
            self.scan(history, (range.start.at.index, chain), is_before, |step| {
                let is_listed = period.contains(&step.time);
                for committed in summarize(&step, &mut summarizer)? {
                    if is_listed && !committed.summary.is_empty() && wanted(&committed.summary) {
                        all.found.push_back(committed);
                    }
                    if all.found.len() > limit {
                        all.found.pop_front();
                        all.omitted += 1;
                    }
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(all)
    }

    /// Prepares to undo the transaction at `place` in `tables`, or in all if that is empty. Its inserted rows stay
    /// unless it `removes_inserted`. Works in the private directory `dir`, which needs room for two copies of the database.
    ///
    /// # Errors
    /// There is no such transaction, the state before it cannot be restored, it cannot be undone exactly, or its rows
    /// have been put back before.
    pub fn undo(
        &self,
        history: &History,
        place: LogPlace,
        (tables, removes_inserted): (&[String], bool),
        dir: &Path,
    ) -> Result<(Committed, Undo), BackupError> {
        let (step, effects) = self.effects_of(history, place.index)?;
        let mut transactions = step.transactions();
        if place.number.is_none() && transactions.len() > 1 {
            let (index, count) = (place.index, transactions.len());
            return Err(BackupError::Transaction(format!(
                "LSN {index} has {count} transactions; choose one of {index}.1 to {index}.{count}"
            )));
        }
        let part = place.part_of(&step.authors, effects.len()).filter(|part| !part.is_empty());
        let part = part.ok_or_else(|| not_found(place.index))?;
        let (committed, _) = transactions.swap_remove(place.number.map_or(0, |it| it - 1));
        let removal = match (committed.place.number, removes_inserted) {
            (Some(_), true) => Removal::All,
            (Some(_), false) => Removal::Displacing,
            (None, false) => Removal::Nothing,
            (None, true) => {
                return Err(BackupError::Transaction(
                    "its log entry has no labels, so the inserted rows may be those of other transactions".to_owned(),
                ));
            }
        };
        let entry = LogPlace { number: None, ..place };
        let (file, _) = self.restore_for_upload(history, RestoreTarget::Before(entry), dir)?;
        let effect = Effect { at: step.at, effects: bytes::Bytes::from(effects).slice(..part.end) };
        let undo = Undo::plan(&file, (&effect, part.start), tables, removal).map_err(refused)?;
        if let Some(earlier) = self.earlier_undo(history, committed.place, &undo)? {
            return Err(BackupError::Transaction(format!(
                "transaction {} has already put back the rows that it deleted from {}. If they have been deleted \
                 again, undo that deletion",
                earlier.place,
                earlier.summary.put_back.join(", ")
            )));
        }
        Ok((committed, undo))
    }

    /// The last transaction after `place` that has inserted all rows that `undo` would insert into some table.
    fn earlier_undo(
        &self,
        history: &History,
        place: LogPlace,
        undo: &Undo,
    ) -> Result<Option<Committed>, BackupError> {
        if !undo.reinserts() {
            return Ok(None);
        }
        let (mut summarizer, mut found) = (Summarizer::watching(undo).map_err(refused)?, None);
        let is_later =
            |it: &Committed| (it.place.index, it.place.number) > (place.index, place.number);
        for range in history.catalog.ranges().iter().filter(|it| it.end.index >= place.index) {
            let start = range.start.at.index;
            summarizer.reset();
            let is_before = |it: &SegmentName| it.last.index < place.index;
            self.scan(history, (start, history.catalog.chain(start)), is_before, |step| {
                for committed in summarize(&step, &mut summarizer)?.into_iter().filter(is_later) {
                    if committed.summary.is_restore {
                        // It may have returned to a state without the rows.
                        found = None;
                    } else if !committed.summary.put_back.is_empty() {
                        found = Some(committed);
                    }
                }
                Ok(ControlFlow::Continue(()))
            })?;
        }
        Ok(found)
    }

    /// The entry at `index`, and all effects that it commits.
    fn effects_of(&self, history: &History, index: Index) -> Result<(Step, Vec<u8>), BackupError> {
        let start =
            RestoreTarget::Before(LogPlace { index, number: None }).snapshot_in(&history.catalog);
        let start = start.ok_or_else(|| not_found(index))?.at.index;
        let (mut run, mut found) = (Vec::new(), None);
        let chain = (start, history.catalog.chain(start));
        self.scan(history, chain, |it| it.last.index < index, |step| {
            if step.entry.abandons_run {
                run.clear();
            }
            match &step.entry.action {
                LogAction::ApplyChunk(chunk) if step.at.index < index => run.extend_from_slice(chunk),
                LogAction::Apply(_, effects) if step.at.index == index => found = Some((effects.to_vec(), step)),
                LogAction::CommitRun(_) if step.at.index == index => found = Some((std::mem::take(&mut run), step)),
                LogAction::CommitRun(_) => run.clear(),
                LogAction::Restore(_) if step.at.index == index => {
                    return Err(BackupError::Transaction(format!(
                        "LSN {index} is a restore; undo it with `quorate restore --before {index}`"
                    )));
                }
                _ if step.at.index >= index => return Err(not_found(index)),
                _ => {}
            }
            Ok(if found.is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) })
        })?;
        found.map(|(effects, step)| (step, effects)).ok_or_else(|| not_found(index))
    }

    /// Visits the entries of a `chain` of segments that follow the index `after`. It leaves out most of the segments
    /// at its start that are `skipped`.
    fn scan(
        &self,
        history: &History,
        (mut after, mut chain): (Index, Vec<SegmentName>),
        skipped: impl Fn(&SegmentName) -> bool,
        mut visit: impl FnMut(Step) -> Result<ControlFlow<()>, BackupError>,
    ) -> Result<(), BackupError> {
        // A large transaction begins after the commit before it, which may be several segments earlier.
        let count = chain.iter().take_while(|it| skipped(it)).count();
        let first = chain[..count].iter().rposition(|it| it.first_committed.is_some());
        let cut_until = first.map(|first| chain[first].last.index);
        chain.drain(..first.unwrap_or(0));
        let mut decoder = LogDecoder::default();
        for (_, segment) in self.segments(&history.timeline, chain) {
            let segment = segment?;
            for entry in &segment.entries {
                if entry.index <= after {
                    continue;
                }
                after = entry.index;
                let at = Position { index: entry.index, term: entry.term };
                let decoded = match decoder.decode(at, &entry.payload) {
                    Ok(decoded) => decoded,
                    // The commit of a large transaction whose beginning was left out.
                    Err(_) if Some(at.index) <= cut_until => continue,
                    Err(error) => {
                        return Err(BackupError::Transaction(format!("LSN {after}: {error}")));
                    }
                };
                let (time, authors) = match &entry.payload {
                    Payload::Data(data) => (commit_time(data), authors(data)),
                    _ => (None, Vec::new()),
                };
                let time = time.map_or(segment.closed, |stamp| stamp.time);
                if visit(Step { at, time, authors, entry: decoded })?.is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }
}

/// The transactions that `step` commits. The `summarizer` holds the chunks before it.
fn summarize(step: &Step, summarizer: &mut Summarizer) -> Result<Vec<Committed>, BackupError> {
    if step.entry.abandons_run {
        summarizer.reset();
    }
    let effects: &[u8] = match &step.entry.action {
        LogAction::Skip | LogAction::Mark(_) => return Ok(Vec::new()),
        LogAction::ApplyChunk(chunk) => {
            return Ok(summarizer.feed(step.at, chunk).map(|()| Vec::new())?);
        }
        LogAction::Apply(_, effects) => effects,
        LogAction::CommitRun(_) | LogAction::Restore(_) => &[],
    };
    let (mut start, mut all) = (0, Vec::new());
    for (mut committed, end) in step.transactions() {
        let end = end.clamp(start, effects.len());
        summarizer.feed(step.at, &effects[std::mem::replace(&mut start, end)..end])?;
        committed.summary = summarizer.take();
        committed.summary.is_restore = matches!(step.entry.action, LogAction::Restore(_));
        all.push(committed);
    }
    summarizer.reset();
    Ok(all)
}
