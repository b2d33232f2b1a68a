//! The history of a data directory, and what its peers remember of it.
//!
//! A directory counts the batches in which it has stored votes or log entries. Together with the
//! incarnation that wrote it, that *write count* names one state of all its logs. A copy of the
//! directory has the same history up to the moment at which it was taken, and no later state of the
//! original is part of it.

use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, Incarnation, Index, LogId};

/// The most incarnations that a node shows to its peers. Only the node itself can check older ones.
pub const RECENT_INCARNATIONS_MAX: usize = 32;

/// The amount added to the write count of a directory that is known to have lost records. The count
/// then exceeds any that it has reported, so the loss is not mistaken for a rollback.
pub const LOST_WRITES_GAP: u64 = 1 << 40;

/// A state of a data directory that was durable when its node reported it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct WriteMark {
    /// The incarnation that reported it.
    pub incarnation: Incarnation,
    /// The directory's write count.
    pub writes: u64,
}

impl WriteMark {
    /// The state in which `incarnation` began.
    #[must_use]
    pub fn start_of(incarnation: Incarnation) -> Self {
        Self { incarnation, writes: incarnation.writes_before }
    }

    /// Whether this state can be `other` or a later state of the same directory.
    pub fn may_follow(self, other: Self) -> bool {
        match self.incarnation == other.incarnation {
            true => self.writes >= other.writes,
            false => {
                self.incarnation.number > other.incarnation.number
                    && self.incarnation.writes_before >= other.writes
            }
        }
    }
}

/// The latest incarnations of a directory, oldest first, and its current write count.
#[derive(Clone, Copy, Debug)]
pub struct History<'a> {
    /// The directory's latest incarnations, oldest first.
    pub incarnations: &'a [Incarnation],
    /// The number of synced log writes of the directory.
    pub writes: u64,
}

impl History<'_> {
    /// Each incarnation with the write count at its end.
    fn runs(&self) -> impl Iterator<Item = (Incarnation, u64)> {
        let ends = self.incarnations.iter().skip(1).map(|next| next.writes_before);
        self.incarnations.iter().copied().zip(ends.chain([self.writes]))
    }

    /// Whether the directory has been in the state `mark`. Before the listed incarnations, only the
    /// count can be compared.
    pub fn contains(&self, mark: WriteMark) -> bool {
        let precedes = |oldest: &Incarnation| WriteMark::start_of(*oldest).may_follow(mark);
        self.incarnations.first().is_some_and(precedes)
            || self.runs().any(|(run, end)| run == mark.incarnation && mark.writes <= end)
    }

    /// Whether `other` was started on a copy that was taken before this directory's later writes.
    pub fn has_outlived(&self, other: Incarnation) -> bool {
        !self.incarnations.contains(&other)
            && self.runs().any(|(run, end)| {
                run.number < other.number && (run.writes_before..end).contains(&other.writes_before)
            })
    }
}

/// A node's record of the data directory of a peer.
#[derive(Clone, Default, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct PeerRecord {
    /// The incarnation that this node accepted last.
    pub incarnation: Option<Incarnation>,
    /// The latest write that the peer has reported to any node. There is a second if two copies of
    /// its directory have both written, and never more than [`PeerRecord::MARKS_MAX`].
    pub marks: Vec<WriteMark>,
    /// Set if the peer has committed other entries than this node.
    pub conflict: Option<LogConflict>,
}

impl PeerRecord {
    /// Two states of which neither follows the other already rule out every directory.
    pub const MARKS_MAX: usize = 2;

    /// Adds a reported state, unless its incarnation has not written. Returns whether it was new.
    pub fn add(&mut self, mark: WriteMark) -> bool {
        if mark.writes <= mark.incarnation.writes_before
            || self.marks.iter().any(|known| known.may_follow(mark))
        {
            return false;
        }
        self.marks.retain(|known| !mark.may_follow(*known));
        let has_room = self.marks.len() < Self::MARKS_MAX;
        self.marks.extend(has_room.then_some(mark));
        has_room
    }
}

/// A log in which a node and its peer have committed different entries.
#[derive(Clone, PartialEq, Eq, Debug, Hash, Serialize, Deserialize)]
pub struct LogConflict {
    /// The cluster that both belonged to.
    pub cluster: ClusterId,
    /// The peer's server name.
    pub server: String,
    /// The log whose committed entries differ.
    pub log: LogId,
    /// An index at which the entries differ.
    pub index: Index,
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(number: u64, nonce: u64, writes_before: u64) -> Incarnation {
        Incarnation { writes_before, ..Incarnation::new(number, nonce) }
    }

    fn mark(incarnation: Incarnation, writes: u64) -> WriteMark {
        WriteMark { incarnation, writes }
    }

    #[test]
    fn copy_lacks_the_later_writes_of_its_original_however_much_it_writes_itself() {
        let (original, copy) = (run(4, 1, 10), run(5, 2, 20));
        let history = History { incarnations: &[original, copy], writes: 90 };
        assert!(history.contains(mark(original, 20)) && history.contains(mark(copy, 90)));
        assert!(!history.contains(mark(original, 21)));
        assert!(!history.contains(mark(run(5, 3, 20), 20)));
        assert!(history.contains(mark(run(3, 9, 0), 10)), "too old to be listed");
        assert!(!history.contains(mark(run(3, 9, 0), 11)));
        assert!(!history.has_outlived(original));
        assert!(History { incarnations: &[original], writes: 21 }.has_outlived(copy));
        assert!(!History { incarnations: &[original], writes: 20 }.has_outlived(copy));
    }

    #[test]
    fn record_keeps_the_latest_write_of_each_branch() {
        let (original, restarted, copy) = (run(1, 1, 0), run(2, 2, 30), run(2, 3, 20));
        let mut record = PeerRecord::default();
        assert!(record.add(mark(original, 30)) && !record.add(mark(original, 25)));
        assert!(!record.add(WriteMark::start_of(copy)), "it has promised nothing");
        assert!(record.add(mark(restarted, 31)) && record.add(mark(copy, 50)));
        assert_eq!(record.marks, [mark(restarted, 31), mark(copy, 50)]);
    }
}
