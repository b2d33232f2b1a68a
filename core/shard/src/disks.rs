//! The cluster's disks as a shard last saw them. See [`quorate_capacity::space`].
//!
//! A follower without room declines entries, and lags until it has room again.

use std::sync::Arc;

use super::api::ShardPolicy;
use quorate_capacity::space::{Disk, Disks, SpaceLevel};
use quorate_raft::ids::{Index, NodeId};
use quorate_raft::marks::sometimes;
use quorate_raft::{Body, Entry, Message, Payload, Raft, size_of_entry};

/// A transaction can hold nearly this much in the engine's cache without its footprint being
/// measured, so measuring is required once a disk has less to spare.
const UNMEASURED_BYTES_MAX: u64 = 128 << 20;

/// The space on each server's disk, and what this follower lacks.
#[derive(Default, Debug)]
pub(super) struct DiskSpace {
    disks: Arc<Disks>,
    /// The spare bytes that this follower needs for the entry that it last declined.
    declined_bytes: u64,
    /// The size of the entries that the node is writing, for all shards.
    unwritten_bytes: u64,
}

impl DiskSpace {
    pub(super) fn set(&mut self, disks: &Arc<Disks>) {
        if !Arc::ptr_eq(&self.disks, disks) {
            self.disks = Arc::clone(disks);
        }
    }

    pub(super) fn set_unwritten_bytes(&mut self, bytes: u64) {
        self.unwritten_bytes = bytes;
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (&NodeId, &Disk)> {
        self.disks.iter()
    }

    pub(super) fn disk(&self, node: NodeId) -> Option<&Disk> {
        self.disks.get(&node)
    }

    pub(super) fn level(&self, node: NodeId) -> SpaceLevel {
        self.disk(node).map_or(SpaceLevel::Ample, |disk| disk.level)
    }

    /// Whether some disk is so short of space that every transaction must be measured.
    pub(super) fn needs_footprints(&self) -> bool {
        let is_short = |disk: &Disk| {
            disk.space.level(disk.level) > SpaceLevel::Ample
                || disk.space.spare() < UNMEASURED_BYTES_MAX
        };
        self.disks.values().any(is_short)
    }

    /// Removes the entries from `message` that this follower has no room for. Returns false if
    /// none is left. The leader sends them again.
    pub(super) fn keep_fitting_entries(
        &mut self,
        raft: &Raft,
        policy: &ShardPolicy,
        (applied, unapplied_bytes): (Index, impl FnOnce() -> u64),
        message: &mut Message,
    ) -> bool {
        let me = raft.node();
        let (Body::Append { entries, .. }, Some(disk)) = (&mut message.body, self.disk(me)) else {
            return true;
        };
        if entries.is_empty() {
            return true;
        }
        // An entry takes space in the log, and then in the WAL.
        let cost = |entry: &Entry| match &entry.payload {
            Payload::Data(data) => (size_of_entry(entry) + data.len()) as u64,
            Payload::Empty | Payload::Membership(_) => 0,
        };
        // Other shards take entries on the strength of the same measurement.
        let backlog = 2 * unapplied_bytes().max(self.unwritten_bytes);
        let (total, space) = (entries.iter().map(cost).sum::<u64>(), disk.space);
        // Entries that were admitted before the disks filled up must still commit, and so must
        // the records of refused writes. Those may take half of the log reserve.
        let has_room =
            |node: NodeId| node != me && self.disk(node).is_some_and(|disk| disk.space.spare() > 0);
        let room = match backlog + total <= space.spare()
            || policy.can_acknowledge(raft.membership(), has_room)
        {
            true => space.spare(),
            false => space.free_bytes.saturating_sub(space.reserve() / 2),
        };
        let (mut needed, last) = (backlog, raft.last_index());
        // The WAL can take everything but half of the log reserve before these entries are written.
        // Even an ample disk may be close to that. The unwritten entries may therefore take a
        // quarter of a reserve, which fits into that half, or more if the disk has more than three
        // reserves to spare.
        let unwritten_max =
            space.spare().saturating_sub(2 * space.reserve()).max(space.reserve()) / 4;
        let mut unwritten = self.unwritten_bytes;
        let fitting = entries.iter().take_while(|entry| {
            let is_stored = entry.index <= last && raft.term_at(entry.index) == Some(entry.term);
            let cost = if is_stored { 0 } else { cost(entry) };
            if cost == 0 {
                return true;
            }
            let is_first = unwritten == 0;
            needed += cost;
            unwritten += size_of_entry(entry) as u64;
            needed <= room && (is_first || unwritten <= unwritten_max)
        });
        let fitting = fitting.count();
        sometimes!(fitting < entries.len(), EntriesDeclined);
        entries.truncate(fitting);
        let is_stalled = fitting == 0 && applied >= raft.commit();
        self.declined_bytes = if is_stalled { needed } else { 0 };
        fitting > 0
    }

    /// Whether this follower lags because it has no room for the next entry.
    pub(super) fn is_declining_entries(&self, raft: &Raft) -> bool {
        let disk = self.disk(raft.node());
        !raft.is_leader() && disk.is_some_and(|disk| disk.space.spare() < self.declined_bytes)
    }
}
