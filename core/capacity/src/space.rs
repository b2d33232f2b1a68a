//! Disk space: the thresholds of a disk, and what the servers know about each other's disks.
//!
//! A node stops if it cannot write its log, so the last part of a disk is the *log reserve*. Above
//! it lies the *delete reserve*, of the same size, which only transactions that do not enlarge the
//! database may use. They return it when their log entries and WAL frames are reclaimed.
//!
//! | Free space, in log reserves | [`SpaceLevel`] | Consequence |
//! |---|---|---|
//! | 4 or more | `Ample` | None |
//! | Less than 4 | `Low` | Logs and WALs are reclaimed; shards move to servers with room |
//! | Less than 2 | `Full` | No database grows |
//! | About 1 or less | `Exhausted` | No writes; followers lag |

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use quorate_raft::ids::NodeId;

/// The log reserve is this fraction (1/n) of the disk, up to [`RESERVE_BYTES_MAX`].
const RESERVE_DIVISOR: u64 = 16;
const RESERVE_BYTES_MAX: u64 = 256 * 1024 * 1024;
/// A disk is [`SpaceLevel::Low`] with fewer than this many reserves to spare.
const LOW_RESERVES: u64 = 3;
/// The margin for leaving a level is this fraction of a reserve, an eighth.
const MARGIN_DIVISOR: u64 = 8;
/// A disk is [`SpaceLevel::Exhausted`] with less than this fraction of a reserve to spare, a
/// sixteenth.
const EXHAUSTED_DIVISOR: u64 = 16;

/// A measurement of the disk that holds a node's logs and copies.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct DiskSpace {
    /// The bytes that the node could still write.
    pub free_bytes: u64,
    /// The size of the disk.
    pub total_bytes: u64,
}

impl DiskSpace {
    /// The size of the log reserve, and also of the delete reserve.
    #[must_use]
    pub fn reserve(self) -> u64 {
        (self.total_bytes / RESERVE_DIVISOR).min(RESERVE_BYTES_MAX)
    }

    /// The free bytes beyond the log reserve.
    #[must_use]
    pub fn spare(self) -> u64 {
        self.free_bytes.saturating_sub(self.reserve())
    }

    /// The spare bytes with which a disk stops being [`SpaceLevel::Full`].
    #[must_use]
    pub fn spare_to_recover(self) -> u64 {
        self.reserve() + self.margin()
    }

    /// The bytes to add to a full disk so that databases can grow again.
    pub fn missing_bytes(self) -> u64 {
        // Enlarging a disk may also enlarge its reserves, so add a quarter.
        let missing = (self.reserve() + self.spare_to_recover()).saturating_sub(self.free_bytes);
        missing + missing / 4
    }

    /// Leaving a level takes this much more space than entering it, so that shards do not move back
    /// and forth.
    fn margin(self) -> u64 {
        self.reserve() / MARGIN_DIVISOR
    }

    /// The level that this measurement indicates for a disk that is at `current`.
    pub fn level(self, current: SpaceLevel) -> SpaceLevel {
        let reserve = self.reserve();
        let thresholds = [
            (SpaceLevel::Exhausted, reserve / EXHAUSTED_DIVISOR, self.margin()),
            (SpaceLevel::Full, reserve, self.margin()),
            // Writes continue at this level, so the free space varies more.
            (SpaceLevel::Low, LOW_RESERVES * reserve, reserve),
        ];
        let is_reached = |(level, spare, margin): &(SpaceLevel, u64, u64)| {
            self.spare() < spare + if current >= *level { *margin } else { 0 }
        };
        thresholds.into_iter().find(is_reached).map_or(SpaceLevel::Ample, |(level, ..)| level)
    }
}

/// How short of space a server is. It enters a level only if reclaiming space has not helped.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, Serialize, Deserialize)]
pub enum SpaceLevel {
    /// Logs are retained as configured.
    #[default]
    Ample,
    /// Retention has given way. Writes are accepted unless they are large.
    Low,
    /// Only the delete reserve is left.
    Full,
    /// Only the log reserve is left.
    Exhausted,
}

/// How much of the logs' retention gives way.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Urgency {
    /// Entries that are kept in case a server returns.
    Routine,
    /// Also what lagging servers, snapshot transfers and the backup are waiting for, because a
    /// write would otherwise be refused.
    Urgent,
}

/// The last known state of one server's disk.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Disk {
    /// The name of the server that the disk belongs to.
    pub server: String,
    /// The free and the total bytes.
    pub space: DiskSpace,
    /// How close the disk is to being full.
    pub level: SpaceLevel,
    /// The last of this node's requests to reclaim space that needs no further wait.
    pub answered: u64,
}

impl Disk {
    /// The bytes that new copies may take before the disk is [`SpaceLevel::Low`], unless it is already.
    pub fn room_for_copies(&self) -> Option<u64> {
        let room = self.space.spare().saturating_sub(LOW_RESERVES * self.space.reserve());
        (self.level == SpaceLevel::Ample).then_some(room)
    }

    /// The bytes that a transaction may use, depending on whether it enlarges the database.
    pub fn room(&self, enlarges: bool) -> u64 {
        match (self.level, enlarges) {
            (SpaceLevel::Exhausted, _) | (SpaceLevel::Full, true) => 0,
            // The last write before the disk counts as full may take half of the delete reserve.
            (_, true) => self.space.spare().saturating_sub(self.space.reserve() / 2),
            (_, false) => self.space.spare(),
        }
    }
}

/// The disks of a node and of its connected peers. One that is not listed is assumed to have room.
pub type Disks = BTreeMap<NodeId, Disk>;

/// Formats a size for a message.
pub fn megabytes(bytes: u64) -> String {
    format!("{}.{} MB", bytes / 1_000_000, bytes / 100_000 % 10)
}

#[cfg(test)]
mod tests {
    use super::SpaceLevel::{Ample, Exhausted, Full, Low};
    use super::*;

    #[test]
    fn leaving_a_level_takes_more_space_than_entering_it() {
        let mut level = Ample;
        let steps = [
            (3200, Ample),
            (3199, Low),
            (1600, Low),
            (1599, Full),
            (1699, Full),
            (849, Exhausted),
            (949, Exhausted),
            (950, Full),
            (1700, Low),
            (3999, Low),
            (4000, Ample),
        ];
        for (free_bytes, expected) in steps {
            level = DiskSpace { free_bytes, total_bytes: 16 * 800 }.level(level);
            assert_eq!(level, expected, "{free_bytes} bytes are free");
        }
    }
}
