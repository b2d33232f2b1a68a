//! The content of the simulated backup store, and the invariants of continuous backup.

use std::collections::{BTreeMap, BTreeSet};

use quorate_core::backup::{
    Catalog, Replay, ReplayEnd, RestoreTarget, Segment, SegmentName, SnapshotName, Watermark,
};
use quorate_core::engine::memory::MemoryEngine;
use quorate_core::engine::{Engine as _, Position};
use quorate_core::{Index, WallTime};

use super::Ledger;
use crate::outcome::{CheckResult, Violation, ensure};

/// The objects of one timeline.
#[derive(Debug, Default)]
pub(crate) struct StoredTimeline {
    snapshots: BTreeMap<SnapshotName, MemoryEngine>,
    segments: BTreeMap<SegmentName, Segment>,
    /// The positions at which any object has ended, even if it was pruned.
    ends: BTreeSet<Position>,
    /// Each advance of the shard's commit index, with its time.
    commits: Vec<(WallTime, Index)>,
}

impl StoredTimeline {
    pub(crate) fn catalog(&self) -> Catalog {
        let snapshots = self.snapshots.keys().copied().collect();
        Catalog { snapshots, segments: self.segments.keys().copied().collect() }
    }

    pub(crate) fn record_commit(&mut self, time: WallTime, index: Index) {
        self.commits.push((time, index));
    }

    /// Stores a snapshot. Reports `copy-ahead` or `copies-differ` unless it is committed content.
    pub(crate) fn put_snapshot(
        &mut self,
        ledger: &Ledger,
        name: SnapshotName,
        content: MemoryEngine,
    ) -> CheckResult {
        ledger.content.check_copy("a backup snapshot", &content.hash())?;
        self.ends.insert(name.at);
        self.snapshots.insert(name, content);
        Ok(())
    }

    /// Stores a segment. Reports:
    /// - `uncommitted-entry-archived`: it has an entry that is not committed.
    /// - `backup-gap`: it continues no snapshot and no other segment.
    pub(crate) fn put_segment(&mut self, ledger: &Ledger, segment: Segment) -> CheckResult {
        let (log, name) = (ledger.log, segment.name());
        for entry in segment.entries.iter().filter(|entry| entry.index > ledger.base()) {
            let written = ledger.entries.get(&(entry.index, entry.term));
            let committed = ledger.committed_term(entry.index) == Some(entry.term)
                && written.is_some_and(|written| written.entry == *entry);
            ensure(committed, "uncommitted-entry-archived", || {
                format!("{name:?} of {log:?} has the uncommitted entry {}", entry.index)
            })?;
        }
        ensure(self.ends.contains(&segment.after), "backup-gap", || {
            format!("{name:?} of {log:?} continues nothing in the store")
        })?;
        self.ends.insert(name.last);
        self.segments.insert(name, segment);
        Ok(())
    }

    /// Deletes the objects before `index`. Reports `backup-pruned-too-far` if a point at `cutoff` or
    /// later is no longer restorable.
    pub(crate) fn prune(&mut self, index: Index, cutoff: WallTime) -> CheckResult {
        let before = self.catalog();
        let obsolete = before.before(index);
        self.snapshots.retain(|name, _| !obsolete.snapshots.contains(name));
        self.segments.retain(|name, _| !obsolete.segments.contains(name));
        let (after, oldest) = (self.catalog(), RestoreTarget::Time(cutoff).snapshot_in(&before));
        for needed in before.snapshots.iter().filter(|name| Some(**name) >= oldest) {
            let intact = after.snapshots.contains(needed)
                && after.range_from(*needed).end == before.range_from(*needed).end;
            ensure(intact, "backup-pruned-too-far", || {
                format!("pruning before {index} breaks {needed:?}, which {cutoff:?} needs")
            })?;
        }
        Ok(())
    }

    /// Reports `backup-not-current` if the store lacks the watermark's entries, or if a later entry
    /// was committed before its time.
    pub(crate) fn check_watermark(&self, mark: Watermark) -> CheckResult {
        let earlier = self.commits.partition_point(|(time, _)| *time < mark.time);
        let committed = self.commits[..earlier].last().map_or(Index::ZERO, |(_, index)| *index);
        let stored = self.ends.last().map_or(Index::ZERO, |end| end.index);
        ensure((committed..=stored).contains(&mark.index), "backup-not-current", || {
            format!("{mark:?} is wrong: {committed} was committed, and the store ends at {stored}")
        })
    }

    /// Replays every restorable range and compares the result with the committed content. Reports
    /// `backup-not-restorable` or `copies-differ`.
    pub(crate) fn check_restorable(&self, ledger: &Ledger) -> CheckResult {
        let catalog = self.catalog();
        for range in catalog.ranges() {
            let failure = |reason: String| {
                Violation::new("backup-not-restorable", format!("{range:?}: {reason}"))
            };
            let mut engine = self.snapshots[&range.start].clone();
            let mut replay = Replay::new(range.start, RestoreTarget::Index(range.end.index));
            for name in catalog.chain(range.start.at.index) {
                let fed = replay.feed(&self.segments[&name], &mut engine);
                fed.map_err(|fault| failure(fault.to_string()))?;
            }
            let expected =
                if range.ends_with_restore { ReplayEnd::RestoreEntry } else { ReplayEnd::Reached };
            if replay.end() != Some(expected) {
                return Err(failure(format!("replay ends with {:?}", replay.end())));
            }
            // Content from before an unsafe recovery may be missing from the ledger.
            if engine.position().index > ledger.base() {
                ledger.content.check_copy("a restored backup", &engine.hash())?;
            }
        }
        Ok(())
    }
}
