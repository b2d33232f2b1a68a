//! The content of the simulated backup store, and the invariants of continuous backup.

use std::collections::{BTreeMap, BTreeSet};

use quorate_node::backup::{
    Audit, AuditDepth, Catalog, Loss, Replay, ReplayEnd, RestoreTarget, Segment, SegmentName,
    SnapshotName, Verdict, Watermark,
};
use quorate_node::engine::{ContentHash, Engine};
use quorate_node::raft::Payload;
use quorate_node::shard::commit_time;
use quorate_node::sql::Position;
use quorate_node::{Index, Term, WallTime};

use super::Ledger;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::random::SimRng;
use crate::storage::Tier;

/// The number of writes per timeline around which a restore to a time is checked.
const RESTORE_SAMPLES: usize = 6;

/// One of the stores.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Location {
    /// The store that all hosts should use.
    Shared,
    /// The store of a host that has not mounted the shared one.
    Separate,
}

/// The objects of one timeline in one store. A damaged object has no content.
#[derive(Debug, Default)]
pub struct Objects {
    /// The files, each with the true time at which it was taken.
    snapshots: BTreeMap<SnapshotName, Option<(WallTime, Vec<u8>)>>,
    segments: BTreeMap<SegmentName, Option<Segment>>,
}

impl Objects {
    /// The names that a listing shows.
    pub fn listed(&self) -> Catalog {
        let snapshots = self.snapshots.keys().copied().collect();
        Catalog { snapshots, segments: self.segments.keys().copied().collect() }
    }

    /// The objects that can be read.
    pub fn intact(&self) -> Catalog {
        let mut catalog = self.listed();
        catalog.snapshots.retain(|name| self.snapshots[name].is_some());
        catalog.segments.retain(|name| self.segments[name].is_some());
        catalog
    }

    /// Whether the newest intact snapshot restores everything up to `index`.
    pub fn restores(&self, index: Index) -> bool {
        let catalog = self.intact();
        let range = catalog.snapshots.last().map(|newest| catalog.range_from(*newest));
        range.is_some_and(|range| range.end.index >= index && !range.ends_with_restore)
    }

    /// Deletes or damages one of the newest objects, or deletes all.
    pub fn lose(&mut self, rng: &mut SimRng) {
        let snapshot = self.snapshots.keys().nth_back(rng.pick(&[0, 0, 1])).copied();
        let segment = self.segments.keys().nth_back(rng.index(4)).copied();
        match (rng.index(5), snapshot, segment) {
            (0, Some(name), _) => _ = self.snapshots.remove(&name),
            (1, Some(name), _) => _ = self.snapshots.insert(name, None),
            (2, _, Some(name)) => _ = self.segments.remove(&name),
            (3, _, Some(name)) => _ = self.segments.insert(name, None),
            _ => *self = Self::default(),
        }
    }

    fn snapshot_loss(&self, name: SnapshotName, depth: AuditDepth) -> Option<Loss> {
        match self.snapshots.get(&name) {
            None => Some(Loss::MissingSnapshot(name)),
            Some(None) if depth == AuditDepth::Content => Some(Loss::DamagedSnapshot(name)),
            Some(_) => None,
        }
    }

    pub fn audit(&self, audit: Audit) -> Verdict {
        let mut objects = 1;
        let loss = self.snapshot_loss(audit.snapshot, audit.snapshot_depth()).or_else(|| {
            let read = |name| {
                objects += 1;
                Ok::<_, std::convert::Infallible>(self.segments[&name].is_some())
            };
            let Ok(loss) = audit.check_segments(self.listed(), read);
            if audit.depth > AuditDepth::Probe { loss } else { None }
        });
        loss.map_or(Verdict::Intact { objects, bytes: 0 }, Verdict::Lost)
    }

    /// Deletes the objects before `keep`, unless it is lost. Reports `backup-pruned-too-far` if a
    /// point at the true time `cutoff` or later is no longer restorable.
    pub fn prune(
        &mut self,
        keep: SnapshotName,
        cutoff: WallTime,
    ) -> Result<Option<Loss>, Violation> {
        if let Some(loss) = self.snapshot_loss(keep, AuditDepth::Content) {
            return Ok(Some(loss));
        }
        let is_old = |name: &&SnapshotName| {
            self.snapshots[*name].as_ref().is_some_and(|(taken, _)| *taken <= cutoff)
        };
        let (before, obsolete) = (self.intact(), self.listed().before(keep));
        let oldest = before.snapshots.iter().rfind(is_old).copied();
        self.snapshots.retain(|name, _| !obsolete.snapshots.contains(name));
        self.segments.retain(|name, _| !obsolete.segments.contains(name));
        let after = self.intact();
        for needed in before.snapshots.iter().filter(|name| Some(**name) >= oldest) {
            let intact = after.snapshots.contains(needed)
                && after.range_from(*needed).end == before.range_from(*needed).end;
            ensure(intact, "backup-pruned-too-far", || {
                format!("pruning before {keep:?} breaks {needed:?}, which {cutoff:?} needs")
            })?;
        }
        Ok(None)
    }

    /// The file that a restore up to `index` builds, if the intact objects still reach that far.
    pub fn restore(&self, tier: &dyn Tier, index: Index) -> Result<Option<Vec<u8>>, Violation> {
        let target = RestoreTarget::Index(index);
        let Some(start) = target.snapshot_in(&self.intact()) else { return Ok(None) };
        let (replay, file) = self.replay(tier, start, target)?;
        Ok((replay.end() == Some(ReplayEnd::Reached)).then_some(file))
    }

    /// Replays the intact segments on the intact snapshot `start`, and returns the resulting file.
    fn replay(
        &self,
        tier: &dyn Tier,
        start: SnapshotName,
        target: RestoreTarget,
    ) -> Result<(Replay, Vec<u8>), Violation> {
        let failure = |reason: String| {
            Violation::new("backup-not-restorable", format!("{start:?} to {target:?}: {reason}"))
        };
        let snapshot = self.snapshots[&start].as_ref();
        let (_, file) = snapshot.ok_or_else(|| failure("it is damaged".to_owned()))?;
        let mut replay = Replay::new(start, target);
        let mut feed = |engine: &mut dyn Engine| {
            for name in self.intact().chain(start.at.index) {
                if let (Some(segment), None) = (&self.segments[&name], replay.end()) {
                    replay.feed(segment, engine)?;
                }
            }
            Ok(())
        };
        let file =
            tier.edit_file(Some(file), &mut feed).map_err(|fault| failure(fault.to_string()))?;
        Ok((replay, file))
    }
}

/// Hashes a file of the backup. Reports `backup-not-restorable` if it cannot be read.
fn hash_file(tier: &dyn Tier, file: &[u8]) -> Result<ContentHash, Violation> {
    let unreadable = || Violation::new("backup-not-restorable", "a file is not a copy");
    tier.read_file(file).map(|content| content.hash()).ok_or_else(unreadable)
}

/// The objects of one timeline, and the truth about its shard.
#[derive(Debug, Default)]
pub struct StoredTimeline {
    /// The objects at each location of the store, indexed by [`Location`].
    objects: [Objects; 2],
    /// The positions at which any object has ended, even if it was pruned or lost.
    ends: BTreeSet<Position>,
    /// Each advance of the shard's commit index, with its time.
    commits: Vec<(WallTime, Index)>,
    /// When each leader's log first reached an index.
    proposals: BTreeMap<(Term, Index), WallTime>,
}

impl StoredTimeline {
    /// The objects in one location.
    pub fn at(&self, location: Location) -> &Objects {
        &self.objects[location as usize]
    }

    /// Like [`Self::at`], in order to change them.
    pub fn at_mut(&mut self, location: Location) -> &mut Objects {
        &mut self.objects[location as usize]
    }

    /// Notes when an owner first proposed the entries up to `last`.
    pub fn record_proposal(&mut self, time: WallTime, term: Term, last: Index) {
        self.proposals.entry((term, last)).or_insert(time);
    }

    /// Notes when the log was committed up to `index`.
    pub fn record_commit(&mut self, time: WallTime, index: Index) {
        self.commits.push((time, index));
    }

    /// Stores a snapshot. Reports `copy-ahead` or `copies-differ` unless it is committed content.
    pub fn put_snapshot(
        &mut self,
        (ledger, location): (&Ledger, Location),
        name: SnapshotName,
        (taken, file): (WallTime, Vec<u8>),
    ) -> CheckResult {
        let damaged = ledger.content.tier.read_file(&file).filter(super::damage::affects);
        let file = damaged.map_or(file, |content| super::damage::without(&content).to_file());
        ledger.content.check_copy("a backup snapshot", &hash_file(ledger.content.tier, &file)?)?;
        self.ends.insert(name.at);
        self.at_mut(location).snapshots.insert(name, Some((taken, file)));
        Ok(())
    }

    /// Stores a segment. Reports:
    /// - `uncommitted-entry-archived`: it has an entry that is not committed.
    /// - `backup-gap`: it continues no snapshot and no other segment.
    pub fn put_segment(
        &mut self,
        (ledger, location): (&Ledger, Location),
        segment: Segment,
    ) -> CheckResult {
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
        self.at_mut(location).segments.insert(name, Some(segment));
        Ok(())
    }

    /// Reports `backup-not-current` if the store lacks the watermark's entries, or if a later entry
    /// was committed before its time.
    pub fn check_watermark(&self, mark: Watermark) -> CheckResult {
        let earlier = self.commits.partition_point(|(time, _)| *time < mark.time);
        let committed = self.commits[..earlier].last().map_or(Index::ZERO, |(_, index)| *index);
        let stored = self.ends.last().map_or(Index::ZERO, |end| end.index);
        ensure((committed..=stored).contains(&mark.index), "backup-not-current", || {
            format!("{mark:?} is wrong: {committed} was committed, and the store ends at {stored}")
        })
    }

    /// Replays every restorable range and compares the result with the committed content. Reports
    /// `backup-not-restorable` or `copies-differ`.
    pub fn check_restorable(&self, ledger: &Ledger) -> CheckResult {
        let (objects, tier) = (self.at(Location::Shared), ledger.content.tier);
        for range in objects.intact().ranges() {
            let (replay, file) =
                objects.replay(tier, range.start, RestoreTarget::Index(range.end.index))?;
            let expected =
                if range.ends_with_restore { ReplayEnd::RestoreEntry } else { ReplayEnd::Reached };
            ensure(replay.end() == Some(expected), "backup-not-restorable", || {
                format!("{range:?}: replay ends with {:?}", replay.end())
            })?;
            let restored = hash_file(tier, &file)?;
            // Content from before an unsafe recovery may be missing from the ledger.
            if restored.at.index > ledger.base() {
                ledger.content.check_copy("a restored backup", &restored)?;
            }
        }
        Ok(())
    }

    /// Restores to several true times. Reports `restore-at-wrong-point` if one gives no warning but
    /// has a write from more than `slack` microseconds later, or lacks one from that much earlier.
    /// Returns the number of restores without a warning and with one.
    pub fn check_restores_to_times(
        &self,
        tier: &dyn Tier,
        slack: u64,
    ) -> Result<[u64; 2], Violation> {
        let (objects, mut counts) = (self.at(Location::Shared), [0; 2]);
        let entries = objects.segments.values().flatten().flat_map(|segment| &segment.entries);
        let writes: BTreeMap<Index, u64> = entries
            .filter(|entry| matches!(&entry.payload, Payload::Data(data) if commit_time(data).is_some()))
            .filter_map(|entry| {
                let ((term, _), time) = self.proposals.range((entry.term, entry.index)..).next()?;
                (*term == entry.term).then_some((entry.index, time.0))
            })
            .collect();
        let samples = writes.values().step_by(writes.len() / RESTORE_SAMPLES + 1);
        for time in samples.flat_map(|time| [time - 1, *time]) {
            let target = RestoreTarget::Time(WallTime(time));
            let Some(start) = target.snapshot_in(&objects.intact()) else { continue };
            let (replay, _) = objects.replay(tier, start, target)?;
            let is_doubted = replay.doubt(&objects.listed()).is_some();
            counts[usize::from(is_doubted)] += 1;
            let end = replay.position().index;
            let misplaced = writes.iter().find(|(index, proposed)| match **index <= end {
                true => **proposed > time + slack,
                false => **proposed + slack <= time && replay.end() == Some(ReplayEnd::Reached),
            });
            ensure(is_doubted || misplaced.is_none(), "restore-at-wrong-point", || {
                format!("a restore to {time} ends at {end}, despite the write {misplaced:?}")
            })?;
        }
        Ok(counts)
    }
}
