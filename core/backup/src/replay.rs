//! Applies archived segments to the content of a snapshot, up to a restore target.

use std::time::Duration;

use super::{Catalog, LogPlace, Segment, SnapshotName, Stamp};
use quorate_engine::{Effect, Engine, Fault};
use quorate_raft::Payload;
use quorate_raft::ids::Index;
use quorate_raft::time::WallTime;
use quorate_shard::{DecodedEntry, LogAction, LogDecoder, authors, commit_time};
use quorate_sql::Position;

/// Commit times may go back this much when the owner changes, without any clock being wrong.
const OWNER_SKEW_MAX: Duration = Duration::from_secs(1);

/// The point to which a shard is restored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreTarget {
    /// The entries up to and including this index.
    Index(Index),
    /// The entries before the first write with a later commit time.
    Time(WallTime),
    /// The transactions before this one, including those in its entry.
    Before(LogPlace),
}

impl RestoreTarget {
    /// The newest snapshot that contains nothing after the target. Whatever time it carries, a
    /// snapshot is no earlier than the objects that precede it in the log.
    #[must_use]
    pub fn snapshot_in(self, catalog: &Catalog) -> Option<SnapshotName> {
        let mut snapshots = catalog.snapshots.iter().copied();
        let time = match self {
            Self::Index(index) => return snapshots.rfind(|snapshot| snapshot.at.index <= index),
            Self::Before(place) => return snapshots.rfind(|it| it.at.index < place.index),
            Self::Time(time) => time,
        };
        let segments = catalog.segments.iter().filter(|segment| segment.committed > time);
        let later = snapshots.clone().filter(|snapshot| snapshot.taken.time > time);
        let ends =
            segments.map(|name| name.last.index).chain(later.map(|name| name.at.index.next()));
        let too_late = ends.min().unwrap_or(Index(u64::MAX));
        snapshots.rfind(|snapshot| snapshot.taken.time <= time && snapshot.at.index < too_late)
    }
}

/// Evidence that a wrong clock may have moved the end of a replay to a time.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClockDoubt {
    /// Clocks disagreed about whether the entry at this index was committed by the target time.
    Disputed(Index),
    /// The last write that was taken carries an earlier time than one before it.
    WentBack,
    /// Writes that were not taken carry times before the target. The last of them is at or shortly
    /// before this index.
    Omitted(Index),
}

/// Why a replay takes no further entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplayEnd {
    /// The target is reached.
    Reached,
    /// The next entry replaces the content with a file that is not in the log.
    RestoreEntry,
    /// The next entry cannot be decoded.
    Unreadable,
    /// The segment does not continue the entries before it.
    Mismatch,
    /// The next entry does not have the transaction before which the replay is to end.
    NoSuchTransaction,
}

/// The progress of a replay.
#[derive(Debug)]
pub struct Replay {
    target: RestoreTarget,
    position: Position,
    time: WallTime,
    decoder: LogDecoder,
    end: Option<ReplayEnd>,
    /// The times of the last write that was taken, or else of the snapshot.
    last_taken: Stamp,
    /// The first write after a target time.
    first_omitted: Option<(Index, Stamp)>,
    /// The last write after that one which was certainly committed by the target time.
    last_misplaced: Option<Index>,
}

impl Replay {
    /// Starts a replay on the content of `snapshot`.
    #[must_use]
    pub fn new(snapshot: SnapshotName, target: RestoreTarget) -> Self {
        let end = (target == RestoreTarget::Index(snapshot.at.index)).then_some(ReplayEnd::Reached);
        Self {
            target,
            position: snapshot.at,
            time: snapshot.taken.time,
            decoder: LogDecoder::default(),
            end,
            last_taken: snapshot.taken,
            first_omitted: None,
            last_misplaced: None,
        }
    }

    /// The last entry that was taken in full.
    #[must_use]
    pub fn position(&self) -> Position {
        self.position
    }

    /// The commit time of the last write that was taken, or the snapshot's time if that is later.
    #[must_use]
    pub fn time(&self) -> WallTime {
        self.time
    }

    /// Why the replay has ended; `None` while it needs another segment.
    #[must_use]
    pub fn end(&self) -> Option<ReplayEnd> {
        self.end
    }

    /// Why the content may not be that of the target time, given all objects of the timeline.
    #[must_use]
    pub fn doubt(&self, catalog: &Catalog) -> Option<ClockDoubt> {
        let RestoreTarget::Time(target) = self.target else { return None };
        let index = self.position.index;
        let segments = catalog.segments.iter().filter(|segment| {
            segment.first > index && segment.first_committed.is_some_and(|time| time <= target)
        });
        let snapshots = catalog.snapshots.iter().filter(|name| name.taken.latest <= target);
        let snapshots = snapshots.map(|name| name.at.index).filter(|at| *at > index);
        let omitted = segments.map(|name| name.last.index).chain(snapshots);
        let taken = catalog.segments.iter().filter(|segment| segment.last.index <= index);
        let latest = taken.map(|segment| segment.committed).max().unwrap_or_default();
        if let Some(last) = omitted.chain(self.last_misplaced).max() {
            Some(ClockDoubt::Omitted(last))
        } else if self.last_taken.latest > target {
            Some(ClockDoubt::Disputed(index))
        } else if let Some((next, _)) = self.first_omitted.filter(|(_, at)| at.earliest <= target) {
            Some(ClockDoubt::Disputed(next))
        } else {
            (latest.since(self.last_taken.latest) > OWNER_SKEW_MAX).then_some(ClockDoubt::WentBack)
        }
    }

    /// Applies the new entries of the next segment to `engine`.
    ///
    /// # Errors
    /// The engine's [`Fault`]. The replay cannot continue.
    pub fn feed(
        &mut self,
        segment: &Segment,
        engine: &mut (impl Engine + ?Sized),
    ) -> Result<(), Fault> {
        let (mut previous, mut batch) = (segment.after, Vec::new());
        for entry in &segment.entries {
            let at = Position { index: entry.index, term: entry.term };
            let follows = std::mem::replace(&mut previous, at) == self.position;
            if let (Some(_), RestoreTarget::Time(target), Payload::Data(data)) =
                (self.first_omitted, self.target, &entry.payload)
                && at.index > self.position.index
                && commit_time(data).is_some_and(|stamp| stamp.latest <= target)
            {
                self.last_misplaced = self.last_misplaced.max(Some(at.index));
            }
            if self.end.is_some() || at.index <= self.position.index {
                continue;
            }
            self.end = match follows && at.index == self.position.index.next() {
                true => self.take(at, &entry.payload, segment.closed, (engine, &mut batch))?,
                false => Some(ReplayEnd::Mismatch),
            };
        }
        apply_batch(engine, &mut batch)?;
        // The target can lie between the chunks of a transaction, which then has no effect.
        self.end.map_or(Ok(()), |_| engine.rollback())
    }

    /// Applies one entry or adds it to `batch`, unless the replay ends before it.
    fn take(
        &mut self,
        at: Position,
        payload: &Payload,
        closed: WallTime,
        (engine, batch): (&mut (impl Engine + ?Sized), &mut Vec<Effect>),
    ) -> Result<Option<ReplayEnd>, Fault> {
        let Ok(DecodedEntry { abandons_run, action }) = self.decoder.decode(at, payload) else {
            return Ok(Some(ReplayEnd::Unreadable));
        };
        if abandons_run {
            engine.rollback()?;
        }
        // An entry without a time was committed no later than its segment was closed.
        let stamp = match (payload, &action) {
            (_, LogAction::Skip | LogAction::Mark(_) | LogAction::ApplyChunk(_)) => None,
            (Payload::Data(data), _) => commit_time(data).or(Some(Stamp::certain(closed))),
            _ => None,
        };
        if let (RestoreTarget::Time(target), Some(stamp)) = (self.target, stamp)
            && stamp.time > target
        {
            self.first_omitted = Some((at.index, stamp));
            return Ok(Some(ReplayEnd::Reached));
        }
        if let RestoreTarget::Before(place) = self.target
            && place.index == at.index
        {
            return Ok(Some(self.take_part((at, place), (payload, action), stamp, batch)));
        }
        match action {
            LogAction::Skip | LogAction::Mark(_) => {}
            LogAction::Restore(_) => return Ok(Some(ReplayEnd::RestoreEntry)),
            LogAction::Apply(_, effects) => batch.push(Effect { at, effects }),
            LogAction::ApplyChunk(effects) => {
                apply_batch(engine, batch)?;
                engine.apply_chunk(&Effect { at, effects })?;
            }
            LogAction::CommitRun(_) => engine.commit(at, &[])?,
        }
        self.last_taken = stamp.unwrap_or(self.last_taken);
        (self.position, self.time) = (at, self.time.max(self.last_taken.time));
        Ok((self.target == RestoreTarget::Index(at.index)).then_some(ReplayEnd::Reached))
    }

    /// Adds the transactions that precede `place` in its own entry to `batch`.
    fn take_part(
        &mut self,
        (at, place): (Position, LogPlace),
        (payload, action): (&Payload, LogAction),
        stamp: Option<Stamp>,
        batch: &mut Vec<Effect>,
    ) -> ReplayEnd {
        match (payload, action) {
            (Payload::Data(data), LogAction::Apply(_, effects)) if !effects.is_empty() => {
                let Some(part) = place.part_of(&authors(data), effects.len()) else {
                    return ReplayEnd::NoSuchTransaction;
                };
                if part.start > 0 {
                    batch.push(Effect { at, effects: effects.slice(..part.start) });
                    self.time = self.time.max(stamp.unwrap_or_default().time);
                }
                ReplayEnd::Reached
            }
            // Each of these has its entry to itself.
            (_, LogAction::CommitRun(_) | LogAction::Restore(_))
                if matches!(place.number, None | Some(1)) =>
            {
                ReplayEnd::Reached
            }
            _ => ReplayEnd::NoSuchTransaction,
        }
    }
}

fn apply_batch(engine: &mut (impl Engine + ?Sized), batch: &mut Vec<Effect>) -> Result<(), Fault> {
    if batch.is_empty() { Ok(()) } else { engine.apply(&std::mem::take(batch), &[]) }
}
