//! The backup history of one timeline, and the selection among a shard's timelines.

use quorate_backup::{Catalog, RestorableRange, RestoreTarget, SnapshotName, Timeline, Watermark};
use quorate_raft::ids::Index;
use quorate_raft::time::WallTime;

use super::format_time;

/// The listing of one timeline.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct History {
    /// The timeline that was listed: the continuous backup of one shard in one cluster.
    pub timeline: Timeline,
    /// The snapshots and segments that the store holds for the timeline.
    pub catalog: Catalog,
    /// Its watermarks, at most one per node.
    pub watermarks: Vec<Watermark>,
}

impl History {
    /// The last index that is known to have been archived, even if its segment is missing now.
    #[must_use]
    pub fn last_index(&self) -> Index {
        let snapshots = self.catalog.snapshots.iter().map(|snapshot| snapshot.at.index);
        let segments = self.catalog.segments.iter().map(|segment| segment.last.index);
        let marks = self.watermarks.iter().map(|mark| mark.index);
        snapshots.chain(segments).chain(marks).max().unwrap_or_default()
    }

    /// The latest time at which nothing after `index` was committed, according to the watermarks.
    #[must_use]
    pub fn unchanged_until(&self, index: Index) -> Option<WallTime> {
        self.watermarks.iter().filter(|mark| mark.index <= index).map(|mark| mark.time).max()
    }

    /// The latest time that `range` covers.
    #[must_use]
    pub fn end_time(&self, range: &RestorableRange) -> WallTime {
        let RestorableRange { end, ends_with_restore, .. } = *range;
        let last = if ends_with_restore { end.index.previous() } else { end.index };
        self.unchanged_until(last).unwrap_or_default().max(range.end_time)
    }

    /// The snapshot from which `target` is restored, judging by the names of the objects.
    ///
    /// # Errors
    /// Why a restore would not reach the target.
    pub fn snapshot_for(&self, target: RestoreTarget) -> Result<SnapshotName, String> {
        let first = self.catalog.snapshots.first().ok_or("its backup has no snapshot")?;
        let too_early = || format!("its backup begins at {}", format_time(first.taken.time));
        let snapshot = target.snapshot_in(&self.catalog).ok_or_else(too_early)?;
        let range = self.catalog.range_from(snapshot);
        let (end, end_time) = (range.end.index, self.end_time(&range));
        let place = match target {
            RestoreTarget::Index(index) => index.cmp(&end),
            RestoreTarget::Before(place) => place.index.previous().cmp(&end),
            RestoreTarget::Time(time) => time.cmp(&end_time),
        };
        let end_time = format_time(end_time);
        if place.is_lt() || place.is_eq() && !range.ends_with_restore {
            Ok(snapshot)
        } else if range.ends_with_restore {
            Err(format!(
                "a restore replaced the content at LSN {end} ({end_time}), and the backup has no \
                 snapshot of the new content by the requested point"
            ))
        } else if end < self.last_index() {
            Err(format!("the log segment with LSN {}, after {end_time}, is missing", end.next()))
        } else {
            Err(format!("its backup ends at {end_time}"))
        }
    }

    /// The times of the first snapshot and of the last sign of activity.
    fn lifetime(&self) -> Option<(WallTime, WallTime)> {
        let snapshots = self.catalog.snapshots.iter().map(|snapshot| snapshot.taken.time);
        let segments = self.catalog.segments.iter().map(|segment| segment.closed);
        let marks = self.watermarks.iter().map(|mark| mark.time);
        snapshots.clone().next().zip(snapshots.chain(segments).chain(marks).max())
    }

    /// Whether `self` replaced `other`: it is a later database of the same cluster, or it began
    /// after `other` had ended.
    #[must_use]
    pub fn supersedes(&self, other: &Self) -> bool {
        if self.timeline.cluster == other.timeline.cluster {
            return self.timeline.log > other.timeline.log;
        }
        self.lifetime().zip(other.lifetime()).is_some_and(|((start, _), (_, end))| start > end)
    }
}

/// The one history that a restore must mean, given its target time if it has one. `None` if there
/// is none, or if the operator has to choose.
#[must_use]
pub fn select_history(histories: &[History], time: Option<WallTime>) -> Option<&History> {
    if let [only] = histories {
        return Some(only);
    }
    let time = time?;
    let has_begun = |history: &&History| history.lifetime().is_some_and(|(start, _)| start <= time);
    let begun = || histories.iter().filter(has_begun);
    let mut current = begun().filter(|history| !begun().any(|other| other.supersedes(history)));
    let first = current.next()?;
    current.next().is_none().then_some(first)
}
