//! The names of the objects in a backup, and what can be restored from them.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use super::{Segment, Stamp, Uptime};
use quorate_raft::ids::{ClusterId, ConfigVersion, Index, LogId};
use quorate_raft::time::WallTime;
use quorate_raft::{Entry, Payload};
use quorate_shard::{commit_time, restored_stage};
use quorate_sql::Position;

/// The history of one shard in one cluster.
///
/// A recreated database has a new log, and a forced recovery or an import has a new cluster id, so
/// histories that may differ never share a timeline.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct Timeline {
    /// The name of the database that the shard belongs to.
    pub database: String,
    /// The name of the shard within its database.
    pub shard: String,
    /// The ID of the cluster that has written this history.
    pub cluster: ClusterId,
    /// The shard's log in that cluster.
    pub log: LogId,
}

/// Identifies a snapshot within a timeline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SnapshotName {
    /// The position of its content.
    pub at: Position,
    /// When it was taken, in the timeline's uptime.
    pub uptime: Uptime,
    /// When it was taken, which is after all of its writes were committed.
    pub taken: Stamp,
    /// Whether a comparison of the copies confirmed the owner's just before. Nothing is pruned on
    /// account of an unconfirmed snapshot.
    pub is_confirmed: bool,
    /// The [`id`](quorate_configuration::BackupRecipients::id) of the keys to which it is encrypted.
    pub keys: Option<ConfigVersion>,
}

/// Identifies a segment within a timeline.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SegmentName {
    /// The index of the first entry.
    pub first: Index,
    /// The position of the last entry.
    pub last: Position,
    /// The earliest time by which one of its writes was certainly committed, if it has one.
    pub first_committed: Option<WallTime>,
    /// The latest commit time of its entries; zero if none has one.
    pub committed: WallTime,
    /// When it was assembled.
    #[serde(rename = "sealed")] // Its name in the recorded schemas.
    pub closed: WallTime,
    /// The same moment in the timeline's uptime.
    pub uptime: Uptime,
    /// The last entry is a restore entry. Its file is not in the log, so replay cannot pass it.
    pub ends_with_restore: bool,
}

pub(super) fn is_restore(entry: &Entry) -> bool {
    matches!(&entry.payload, Payload::Data(data) if restored_stage(data).is_some())
}

impl Segment {
    /// The name under which the segment is stored.
    #[must_use]
    pub fn name(&self) -> SegmentName {
        let last = self.entries.last();
        let stamps = self.entries.iter().filter_map(|entry| match &entry.payload {
            Payload::Data(data) => commit_time(data),
            _ => None,
        });
        SegmentName {
            first: self.after.index.next(),
            last: last
                .map_or(self.after, |entry| Position { index: entry.index, term: entry.term }),
            first_committed: stamps.clone().map(|stamp| stamp.latest).min(),
            committed: stamps.map(|stamp| stamp.time).max().unwrap_or_default(),
            closed: self.closed,
            uptime: self.uptime,
            ends_with_restore: last.is_some_and(is_restore),
        }
    }
}

/// A snapshot and the segments that follow it without a gap.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RestorableRange {
    /// The first restorable point.
    pub start: SnapshotName,
    /// The position of the last entry.
    pub end: Position,
    /// The commit time of the last write, or the time of the snapshot if that is later.
    pub end_time: WallTime,
    /// The last entry is a restore entry, so the range covers only the points before it.
    pub ends_with_restore: bool,
}

/// The objects of one timeline.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Catalog {
    /// The snapshots, by position.
    pub snapshots: BTreeSet<SnapshotName>,
    /// The segments, by first index.
    pub segments: BTreeSet<SegmentName>,
}

impl Catalog {
    /// The segments that continue the log after `index`, up to the first gap or restore entry.
    /// Consecutive ones may overlap.
    #[must_use]
    pub fn chain(&self, mut index: Index) -> Vec<SegmentName> {
        let mut chain = Vec::new();
        for segment in &self.segments {
            if segment.first > index.next() {
                break;
            }
            if segment.last.index > index {
                chain.push(*segment);
                index = segment.last.index;
                if segment.ends_with_restore {
                    break;
                }
            }
        }
        chain
    }

    /// Everything that can be restored from the snapshot `start`.
    #[must_use]
    pub fn range_from(&self, start: SnapshotName) -> RestorableRange {
        let chain = self.chain(start.at.index);
        RestorableRange {
            start,
            end: chain.last().map_or(start.at, |segment| segment.last),
            end_time: chain.iter().map(|name| name.committed).fold(start.taken.time, Ord::max),
            ends_with_restore: chain.last().is_some_and(|segment| segment.ends_with_restore),
        }
    }

    /// The disjoint restorable ranges, oldest first.
    #[must_use]
    pub fn ranges(&self) -> Vec<RestorableRange> {
        let mut ranges: Vec<RestorableRange> = Vec::new();
        for snapshot in &self.snapshots {
            let covered = ranges.last().is_some_and(|range| {
                snapshot.at.index < range.end.index
                    || (snapshot.at.index == range.end.index && !range.ends_with_restore)
            });
            if !covered {
                ranges.push(self.range_from(*snapshot));
            }
        }
        ranges
    }

    /// The last entry that can be restored.
    #[must_use]
    pub fn end(&self) -> Option<Position> {
        let RestorableRange { mut end, ends_with_restore, .. } = self.ranges().pop()?;
        // The file of a restore entry is not in the log.
        end.index.0 -= u64::from(ends_with_restore);
        Some(end)
    }

    /// The objects that no restore to the snapshot `keep` or a later point needs. They include
    /// older snapshots of the same position, which may be readable without the current keys.
    #[must_use]
    pub fn before(&self, keep: SnapshotName) -> Self {
        let snapshots = self.snapshots.range(..keep);
        let segments = self.segments.iter().filter(|segment| segment.last.index <= keep.at.index);
        Self { snapshots: snapshots.copied().collect(), segments: segments.copied().collect() }
    }

    /// The position after which a new owner continues, and whether it is a restore entry. `None`
    /// without a snapshot.
    ///
    /// This can precede the newest snapshot, if the previous owner stopped after storing the
    /// snapshot but before the segments had reached it.
    pub(super) fn resume_point(&self) -> Option<(Position, bool)> {
        let newest = self.range_from(*self.snapshots.last()?);
        if newest.end != newest.start.at {
            return Some((newest.end, newest.ends_with_restore));
        }
        let segments = self.segments.iter().filter(|segment| segment.last <= newest.end);
        let ends = segments.map(|segment| (segment.last, segment.ends_with_restore));
        let previous = self.snapshots.iter().nth_back(1).map(|snapshot| (snapshot.at, false));
        ends.chain(previous).max().or(Some((newest.end, false)))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use quorate_raft::ids::Term;

    fn at(index: u64) -> Position {
        Position { index: Index(index), term: Term(1) }
    }

    /// A catalog in which the segments that end at `restores` end with a restore entry.
    pub(crate) fn catalog(snapshots: &[u64], segments: &[(u64, u64)], restores: &[u64]) -> Catalog {
        let snapshot = |index: &u64| SnapshotName {
            is_confirmed: true,
            keys: None,
            at: at(*index),
            uptime: Uptime(*index),
            taken: Stamp::certain(WallTime(*index)),
        };
        let segment = |(first, last): &(u64, u64)| SegmentName {
            first: Index(*first),
            last: at(*last),
            first_committed: Some(WallTime(*first)),
            committed: WallTime(*last),
            uptime: Uptime(*last),
            closed: WallTime(*last),
            ends_with_restore: restores.contains(last),
        };
        Catalog {
            snapshots: snapshots.iter().map(snapshot).collect(),
            segments: segments.iter().map(segment).collect(),
        }
    }

    fn ranges(catalog: &Catalog) -> Vec<(u64, u64)> {
        catalog.ranges().iter().map(|range| (range.start.at.index.0, range.end.index.0)).collect()
    }

    #[test]
    fn ranges_span_overlaps_and_end_at_gaps_and_restores() {
        let overlapping = [(3, 5), (3, 8), (6, 7), (6, 10), (11, 12)];
        assert_eq!(ranges(&catalog(&[2, 7], &overlapping, &[])), [(2, 12)]);
        assert_eq!(ranges(&catalog(&[2, 9], &[(3, 5), (7, 12)], &[])), [(2, 5), (9, 12)]);
        assert_eq!(ranges(&catalog(&[2, 5], &[(3, 5), (6, 8)], &[5])), [(2, 5), (5, 8)]);
        assert_eq!(ranges(&catalog(&[], &[(1, 5)], &[])), []);
    }

    #[test]
    fn new_owner_resumes_where_the_segments_end() {
        let resume = |catalog: Catalog| catalog.resume_point();
        assert_eq!(resume(catalog(&[], &[], &[])), None);
        assert_eq!(resume(catalog(&[4], &[], &[])), Some((at(4), false)));
        assert_eq!(resume(catalog(&[4], &[(5, 6), (8, 9)], &[])), Some((at(6), false)));
        assert_eq!(resume(catalog(&[4], &[(5, 6)], &[6])), Some((at(6), true)));
        assert_eq!(resume(catalog(&[2, 9], &[(3, 6)], &[])), Some((at(6), false)));
        assert_eq!(resume(catalog(&[2, 9], &[], &[])), Some((at(2), false)));
    }

    #[test]
    fn segment_that_spans_the_kept_snapshot_is_not_pruned() {
        let all = catalog(&[2, 7], &[(3, 5), (6, 8)], &[]);
        assert_eq!(all.before(*all.snapshots.last().unwrap()), catalog(&[2], &[(3, 5)], &[]));
    }
}
