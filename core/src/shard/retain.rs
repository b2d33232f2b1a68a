//! Log retention and compaction.
//!
//! An entry can be compacted only after it is durable in this node's copy; otherwise the copy could
//! not be recovered after a crash. Beyond that, entries are retained for peers: by size and age for
//! servers that may return, for members that are catching up, and through *holds* for snapshot
//! transfers in flight. A peer that needs compacted entries gets a full sync, so retention for
//! peers affects only cost.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;

use super::types::Records;
use super::{Shard, entry};
use crate::faults::{self, Fault};
use crate::ids::{Index, NodeId};
use crate::marks::sometimes;
use crate::raft::Raft;
use crate::time::Time;

/// The log is compacted in steps of this fraction of the retained size or age.
const STEPS: u32 = 16;
/// Total bytes that all logs on a node retain for lagging peers. Without this limit, thousands of
/// small databases would fill every server's disk at about the same time.
const RETAINED_HERE: u64 = 4 << 30;

/// An index up to which the log could be compacted.
#[derive(Clone, Copy, Debug)]
struct Mark {
    index: Index,
    /// [`Raft::appended_bytes`] at that index.
    bytes: u64,
    /// When the log ended at that index, or the startup time for older entries.
    at: Time,
}

#[derive(Clone, Copy, Debug)]
struct Hold {
    index: Index,
    until: Time,
}

/// Candidate compaction points, and the holds that prevent compaction.
#[derive(Debug)]
pub(super) struct Retain {
    marks: VecDeque<Mark>,
    holds: BTreeMap<NodeId, Hold>,
}

impl Retain {
    pub(super) fn new(raft: &Raft, now: Time) -> Self {
        // The sizes of existing entries are unknown, so assume that they are equal.
        let (base, last) = (raft.snapshot().index.0, raft.last_index().0);
        let bytes = raft.appended_bytes();
        let steps = u64::from(STEPS) * 4;
        let mark = |step: u64| Mark {
            index: Index(base + part(last - base, step, steps)),
            bytes: part(bytes, step, steps),
            at: now,
        };
        Self { marks: (1..=steps).map(mark).collect(), holds: BTreeMap::new() }
    }

    /// The latest point that is at least `bytes` before `end` and satisfies `old`.
    fn behind(&self, end: u64, bytes: u64, old: impl Fn(Time) -> bool) -> Index {
        let far = |mark: &&Mark| end - mark.bytes >= bytes && old(mark.at);
        // The first point is the farthest and oldest, so if it does not qualify, none does.
        if self.marks.front().filter(far).is_none() {
            return Index::ZERO;
        }
        self.marks.iter().rev().find(far).map_or(Index::ZERO, |mark| mark.index)
    }
}

fn part(whole: u64, step: u64, steps: u64) -> u64 {
    u64::try_from(u128::from(whole) * u128::from(step) / u128::from(steps)).unwrap_or(whole)
}

impl Shard {
    /// Retains the entries after `index` until `until` for a snapshot transfer to `peer`, replacing
    /// its previous hold. Returns false if they are already compacted or there are too many holds.
    pub fn hold(&mut self, now: Time, peer: NodeId, index: Index, until: Time) -> bool {
        let holds = &mut self.retain.holds;
        holds.retain(|_, hold| hold.until > now);
        let room = holds.len() < self.limits.holds_max || holds.contains_key(&peer);
        if !room || index < self.raft.snapshot().index {
            sometimes!(HoldRefused);
            return false;
        }
        holds.insert(peer, Hold { index, until });
        true
    }

    /// Releases the hold for `peer`.
    pub fn release(&mut self, peer: NodeId) {
        self.retain.holds.remove(&peer);
    }

    /// Advances the copy's position to at least `index` by proposing an empty batch, if necessary.
    ///
    /// A peer that cannot get the entries up to `index` from any log needs a copy at that position.
    /// If the last of those entries have no content (membership changes, for example), no copy
    /// reaches the position until something else is written.
    pub fn bring_copies_to(&mut self, now: Time, index: Index) {
        self.now = now;
        let (applied, stands) = (self.follow.applied, self.follow.position.index);
        let idle = self.writer.open.is_none() && self.writer.interactive.is_none();
        let all = applied == self.raft.last_index() && self.is_open() && idle;
        if all && stands < index && index <= applied && self.raft.is_settled_leader() {
            sometimes!(UnreadableSteppedOver);
            let nothing = entry::encode(&Records::default(), &Bytes::new());
            // If the proposal fails, the peer will ask again.
            let _put = self.raft.propose(nothing);
        }
        self.drive();
    }

    /// Compacts entries that are no longer needed, in large steps.
    pub(super) fn compact_log(&mut self) {
        self.mark_end();
        let base = self.raft.snapshot().index;
        let first = self.retain.marks.front().map(|mark| mark.index);
        if first.is_none_or(|first| first > self.may_go()) {
            return;
        }
        // A new leader does not know its followers' progress yet.
        if self.raft.is_leader() && self.now.since(self.office_since) < self.limits.patience {
            return;
        }
        let cut = self.may_go().min(self.nobody_needs());
        if first.is_none_or(|first| first > cut) {
            return;
        }
        let Some(mark) = self.retain.marks.iter().rev().find(|mark| mark.index <= cut) else {
            return;
        };
        let index = mark.index;
        self.retain.marks.retain(|mark| mark.index > index);
        if index > base {
            self.raft.compact_to(index);
        }
    }

    fn mark_end(&mut self) {
        let (now, limits) = (self.now, self.limits);
        let step = (self.retain_bytes() / u64::from(STEPS)).max(1);
        let (index, bytes) = (self.raft.last_index(), self.raft.appended_bytes());
        let marks = &mut self.retain.marks;
        // Drop the points whose entries were truncated.
        while marks.back().is_some_and(|mark| mark.index > index) {
            marks.pop_back();
        }
        let due = marks.back().is_none_or(|last| {
            let many = bytes - last.bytes >= step;
            index > last.index && (many || now.since(last.at) >= limits.retain_age / STEPS)
        });
        if due && index > self.raft.snapshot().index {
            marks.push_back(Mark { index, bytes, at: now });
        }
    }

    /// The minimum number of bytes to retain, reduced when many shards share the disk.
    fn retain_bytes(&self) -> u64 {
        let share = RETAINED_HERE / self.terms.shards_here.max(1) as u64;
        self.limits.retain_bytes.min(share)
    }

    /// The index up to which this node's own copy no longer needs the log.
    fn may_go(&self) -> Index {
        let synced = match faults::active(Fault::CompactedPastSynced) {
            true => self.follow.applied,
            false => self.follow.synced.index,
        };
        synced.min(self.follow.applied).min(self.raft.commit())
    }

    /// The index up to which no entry is retained for a peer.
    fn nobody_needs(&mut self) -> Index {
        let (now, limits, retain_bytes) = (self.now, self.limits, self.retain_bytes());
        let end = self.raft.appended_bytes();
        let base = self.raft.snapshot().index;
        let retain = &mut self.retain;
        retain.holds.retain(|_, hold| hold.until > now);
        let excess = retain.behind(end, limits.retain_bytes_max, |_| true);
        let old = |at: Time| now.since(at) >= limits.retain_age;
        let retained = retain.behind(end, retain_bytes, old);
        // A peer that is behind the compacted prefix or the size limit gets a full sync instead.
        let catching_up = self.raft.reached(now).filter(|index| *index >= base.max(excess));
        let cut = catching_up.fold(retained.max(excess), Index::min);
        retain.holds.values().fold(cut.max(excess), |cut, hold| cut.min(hold.index))
    }
}
