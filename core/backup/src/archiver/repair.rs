//! The archiver's part in audits: what it claims to have stored, and how it replaces a loss.

use std::collections::BTreeSet;

use super::{Archiver, Chain};
use crate::{
    Audit, AuditBudget, AuditCycle, AuditFailure, AuditOutcome, Catalog, Lane, Loss, SegmentName,
    SnapshotName, Verdict,
};
use quorate_raft::ids::{Index, NodeId};
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_raft::version::ClusterVersion;

/// The objects that the store has lost, and the progress of their replacement.
///
/// Damaged objects are never deleted early: the damage may lie in the path that reads them.
#[derive(Default, Debug)]
pub(super) struct Losses {
    snapshots: BTreeSet<SnapshotName>,
    segments: BTreeSet<SegmentName>,
    /// A damaged segment that has been reported again, although the owner has bypassed it.
    repeated: Option<SegmentName>,
    /// Whether the store must be listed again.
    needs_listing: bool,
    /// The index that the store had reached before the latest loss.
    end: Index,
}

impl Losses {
    pub(super) fn has(&self, snapshot: &SnapshotName) -> bool {
        self.snapshots.contains(snapshot)
    }

    pub(super) fn needs_listing(&self) -> bool {
        self.needs_listing
    }

    pub(super) fn take_needs_listing(&mut self) -> bool {
        std::mem::take(&mut self.needs_listing)
    }

    /// Removes the damaged segments from a new listing, and forgets the objects that are gone.
    pub(super) fn apply_to(&mut self, catalog: &mut Catalog) {
        // An audit names only one of the damaged segments around a gap, so suspect them all.
        if let Some(known) = self.repeated.take() {
            let overlaps =
                |it: &&SegmentName| it.first <= known.last.index && known.first <= it.last.index;
            self.segments.extend(catalog.segments.iter().filter(overlaps));
        }
        self.segments.retain(|segment| catalog.segments.remove(segment));
        self.snapshots.retain(|snapshot| catalog.snapshots.contains(snapshot));
    }

    /// Records a loss. The next listing shows where the intact chain ends. Segments continue from
    /// there if the log still has the entries, and otherwise from a new snapshot.
    pub(super) fn record(&mut self, loss: Loss) {
        sometimes!(BackupLossFound);
        self.needs_listing = true;
        match loss {
            Loss::MissingSnapshot(name) | Loss::DamagedSnapshot(name) | Loss::Archived(name) => {
                self.snapshots.insert(name);
            }
            Loss::DamagedSegment(name) => self.repeated = self.segments.replace(name),
            Loss::MissingEntry(_) => {}
        }
    }
}

impl Archiver {
    fn cycle(&self, lane: Lane) -> &AuditCycle {
        &self.audits[lane as usize]
    }

    pub(super) fn cycle_mut(&mut self, lane: Lane) -> &mut AuditCycle {
        &mut self.audits[lane as usize]
    }

    pub(super) fn audit_failure(&self) -> Option<&AuditFailure> {
        self.audits.iter().find_map(AuditCycle::failure)
    }

    /// The newest snapshot and the end of the chain, unless the backup is known to be incomplete.
    fn claim(&self) -> Option<(SnapshotName, Index)> {
        let (Chain::Open(end), Some(newest)) = (self.chain, self.snapshots.last()) else {
            return None;
        };
        let end = end.index.max(newest.at.index);
        let losses = &self.losses;
        let is_repaired = !losses.needs_listing && !losses.has(newest) && end >= losses.end;
        (is_repaired && self.upload.error().is_none()).then_some((*newest, end))
    }

    /// Since when an audit has been due, if one can start now.
    pub fn audit_due(&self, now: Time, lane: Lane) -> Option<Time> {
        let due = self.cycle(lane).due(self.claim()?).filter(|due| *due <= now)?;
        let is_pointless = lane == Lane::Content && self.cycle(Lane::Presence).failure().is_some();
        (!is_pointless).then_some(due)
    }

    /// Starts an audit. Returns it with the one of `peers` that runs it, or `None` for this node.
    pub fn begin_audit(
        &mut self,
        now: Time,
        lane: Lane,
        peers: (&[NodeId], ClusterVersion),
    ) -> Option<(Audit, Option<NodeId>)> {
        let claim = self.claim()?;
        Some(self.cycle_mut(lane).begin(now, claim, peers))
    }

    /// Handles the outcome of an audit at the owner `me`. Returns a loss that it has revealed.
    pub fn end_audit(
        &mut self,
        now: Time,
        (me, lane): (NodeId, Lane),
        outcome: AuditOutcome,
        budget: AuditBudget,
    ) -> Option<Loss> {
        let audit = self.cycle(lane).running()?;
        // Pruning, or a loss that the other lane has found, has overtaken the audit.
        let is_outdated = Some(audit.snapshot) < self.pruning
            || self.losses.has(&audit.snapshot)
            || self.claim().is_none();
        let is_intact = matches!(outcome, Some(Ok(Verdict::Intact { .. })));
        let outcome = if is_intact || !is_outdated { outcome } else { None };
        let was_failing = self.cycle(lane).failure().is_some();
        let loss = self.cycle_mut(lane).end(now, me, outcome, budget);
        if let Some(loss) = loss {
            self.losses.record(loss);
            self.losses.end = audit.end;
        } else if lane == Lane::Presence && was_failing && self.cycle(lane).failure().is_none() {
            self.cycle_mut(Lane::Content).expedite(now);
        }
        loss
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::catalog;

    #[test]
    fn segment_that_is_reported_again_makes_those_that_overlap_it_suspect() {
        let stored = catalog(&[2], &[(3, 8), (3, 9), (10, 12)], &[]);
        let mut losses = Losses::default();
        for trusted in [&[(3, 9), (10, 12)][..], &[(10, 12)]] {
            losses.record(Loss::DamagedSegment(*stored.segments.first().unwrap()));
            let mut listing = stored.clone();
            losses.apply_to(&mut listing);
            assert_eq!(listing, catalog(&[2], trusted, &[]));
        }
    }
}
