//! Applies archived segments to the content of a snapshot, up to a restore target.

use super::{Catalog, Segment, SnapshotName};
use crate::engine::{Effect, Engine, Fault, Position};
use crate::ids::Index;
use crate::raft::Payload;
use crate::shard::{DecodedEntry, LogAction, LogDecoder, commit_time};
use crate::time::WallTime;

/// The point to which a shard is restored.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RestoreTarget {
    /// The entries up to and including this index.
    Index(Index),
    /// The entries before the first write with a later commit time.
    Time(WallTime),
}

impl RestoreTarget {
    /// The newest snapshot that contains nothing after the target.
    #[must_use]
    pub fn snapshot_in(self, catalog: &Catalog) -> Option<SnapshotName> {
        let precedes = |snapshot: &&SnapshotName| match self {
            Self::Index(index) => snapshot.at.index <= index,
            Self::Time(time) => snapshot.time <= time,
        };
        catalog.snapshots.iter().rfind(precedes).copied()
    }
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
}

/// The progress of a replay.
#[derive(Debug)]
pub struct Replay {
    target: RestoreTarget,
    position: Position,
    time: WallTime,
    decoder: LogDecoder,
    end: Option<ReplayEnd>,
}

impl Replay {
    /// Starts a replay on the content of `snapshot`.
    #[must_use]
    pub fn new(snapshot: SnapshotName, target: RestoreTarget) -> Self {
        let end = (target == RestoreTarget::Index(snapshot.at.index)).then_some(ReplayEnd::Reached);
        Self {
            target,
            position: snapshot.at,
            time: snapshot.time,
            decoder: LogDecoder::default(),
            end,
        }
    }

    /// The last entry that was taken.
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

    /// Applies the new entries of the next segment to `engine`.
    ///
    /// # Errors
    /// The engine's [`Fault`]. The replay cannot continue.
    pub fn feed(&mut self, segment: &Segment, engine: &mut impl Engine) -> Result<(), Fault> {
        let (mut previous, mut batch) = (segment.after, Vec::new());
        for entry in &segment.entries {
            let at = Position { index: entry.index, term: entry.term };
            let follows = std::mem::replace(&mut previous, at) == self.position;
            if self.end.is_some() || at.index <= self.position.index {
                continue;
            }
            self.end = match follows && at.index == self.position.index.next() {
                true => self.take(at, &entry.payload, segment.sealed, (engine, &mut batch))?,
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
        sealed: WallTime,
        (engine, batch): (&mut impl Engine, &mut Vec<Effect>),
    ) -> Result<Option<ReplayEnd>, Fault> {
        let Ok(DecodedEntry { abandons_run, action }) = self.decoder.decode(at, payload) else {
            return Ok(Some(ReplayEnd::Unreadable));
        };
        if abandons_run {
            engine.rollback()?;
        }
        // An entry without a time was committed no later than its segment was sealed.
        let time = match (payload, &action) {
            (_, LogAction::Skip | LogAction::Mark(_) | LogAction::ApplyChunk(_)) => None,
            (Payload::Data(data), _) => commit_time(data).or(Some(sealed)),
            _ => None,
        };
        if matches!(self.target, RestoreTarget::Time(target) if time > Some(target)) {
            return Ok(Some(ReplayEnd::Reached));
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
        (self.position, self.time) = (at, self.time.max(time.unwrap_or_default()));
        Ok((self.target == RestoreTarget::Index(at.index)).then_some(ReplayEnd::Reached))
    }
}

fn apply_batch(engine: &mut impl Engine, batch: &mut Vec<Effect>) -> Result<(), Fault> {
    if batch.is_empty() { Ok(()) } else { engine.apply(&std::mem::take(batch), &[]) }
}
