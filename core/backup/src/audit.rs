//! Audits: what a server checks in the store to confirm that a shard's latest state is restorable.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::{Catalog, SegmentName, SnapshotName};
use quorate_raft::ids::Index;

/// How much of the store an audit reads. Each depth includes the previous ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub enum AuditDepth {
    /// The first bytes of the snapshot, requested as a restore would.
    Probe,
    /// The names of the segments.
    Names,
    /// All bytes of the snapshot and the segments.
    Content,
}

/// The owner's claim that `snapshot` and the segments after it restore everything up to `end`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Audit {
    /// The newest snapshot of the timeline, from which a restore would start.
    pub snapshot: SnapshotName,
    /// The last index in the store.
    pub end: Index,
    /// How thoroughly the claim is checked.
    pub depth: AuditDepth,
    /// Earlier audits have read the snapshot and the segments up to this index, so this one checks only that
    /// they exist. A peer gets it only from [`SAFE_DEFAULTS`](quorate_raft::version::ClusterVersion::SAFE_DEFAULTS) on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_until: Option<Index>,
}

/// The first thing that a restore would miss.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize, Error)]
pub enum Loss {
    /// The snapshot does not exist.
    #[error("the snapshot at LSN {} is missing", .0.at.index)]
    MissingSnapshot(SnapshotName),
    /// The snapshot fails its checksum.
    #[error("the snapshot at LSN {} is damaged", .0.at.index)]
    DamagedSnapshot(SnapshotName),
    /// No segment has this entry.
    #[error("the log segment with LSN {0} is missing")]
    MissingEntry(Index),
    /// The segment fails its checksum, and no other replaces it.
    #[error("the log segment with LSN {} is damaged", .0.first)]
    DamagedSegment(SegmentName),
    /// The snapshot, or a segment after it, has been moved to a storage class from which it cannot be read.
    /// Before [`SAFE_DEFAULTS`](quorate_raft::version::ClusterVersion::SAFE_DEFAULTS), it is reported as damaged.
    #[error(
        "the store has moved the objects from LSN {} on to an archive storage class, such as Glacier",
        .0.at.index
    )]
    Archived(SnapshotName),
}

/// The result of an audit for which the store answered every request.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Verdict {
    /// The claim holds, as far as the audit has checked it.
    Intact {
        /// The number of objects that were read.
        objects: u64,
        /// The total size of those objects, in bytes.
        bytes: u64,
    },
    /// The claim does not hold.
    Lost(Loss),
}

impl Audit {
    /// How thoroughly the snapshot is checked.
    #[must_use]
    pub fn snapshot_depth(&self) -> AuditDepth {
        if self.read_until.is_some() { AuditDepth::Probe } else { self.depth }
    }

    /// Follows the segments in `catalog` from the snapshot to the end, and like a restore bypasses
    /// damaged ones that others cover. At [`AuditDepth::Content`] it calls `is_intact` for each new one.
    ///
    /// # Errors
    /// The first error of `is_intact`.
    pub fn check_segments<E>(
        &self,
        mut catalog: Catalog,
        mut is_intact: impl FnMut(SegmentName) -> Result<bool, E>,
    ) -> Result<Option<Loss>, E> {
        let (mut reached, mut damaged) = (self.snapshot.at.index, None);
        let mut chain = catalog.chain(reached).into_iter();
        while reached < self.end {
            let Some(segment) = chain.next() else {
                let missing = Loss::MissingEntry(reached.next());
                return Ok(Some(damaged.map_or(missing, Loss::DamagedSegment)));
            };
            let is_new = Some(segment.last.index) > self.read_until;
            if self.depth < AuditDepth::Content || !is_new || is_intact(segment)? {
                reached = segment.last.index;
                // A damaged segment that is only partly bypassed still hides a gap from the owner.
                damaged = damaged.filter(|name: &SegmentName| name.last.index > reached);
            } else {
                catalog.segments.remove(&segment);
                (chain, damaged) = (catalog.chain(reached).into_iter(), Some(segment));
            }
        }
        Ok(None)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::catalog;

    #[test]
    fn damaged_segment_is_reported_although_another_covers_part_of_it() {
        let catalog = catalog(&[4], &[(3, 8), (4, 6)], &[]);
        let (snapshot, damaged) = (catalog.snapshots.first(), *catalog.segments.first().unwrap());
        let audit = Audit {
            snapshot: *snapshot.unwrap(),
            end: Index(8),
            depth: AuditDepth::Content,
            read_until: None,
        };
        let loss = audit.check_segments(catalog, |segment| Ok::<_, ()>(segment != damaged));
        assert_eq!(loss, Ok(Some(Loss::DamagedSegment(damaged))));
    }
}
