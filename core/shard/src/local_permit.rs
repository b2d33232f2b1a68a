//! When another process may read a copy, and what it must not read after what it has seen.

use std::time::Duration;

use crate::DirectRead;
use quorate_raft::ids::{Generation, Index};
use quorate_raft::time::Time;
use quorate_sql::{Consistency, Observation, Position, ShardId};

/// Says that other processes may read the copy of a database's main shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LocalPermit {
    /// The main shard whose copy may be read.
    pub shard: ShardId,
    /// The file of the copy.
    pub generation: Generation,
    /// The epoch in which the copy was opened.
    pub epoch: u64,
    /// An index that the copy has reached.
    pub at_least: Index,
    /// That index includes every change that was committed before this time.
    pub confirmed: Time,
}

impl LocalPermit {
    /// How long after [`Self::confirmed`] a read may begin, and thus how stale it can be.
    pub const LIFETIME: Duration = Duration::from_secs(1);

    /// Admits a read that begins at `now`. Its position must then pass [`Watermark::allows`].
    #[must_use]
    pub fn admit(&self, now: Time, mark: Watermark, level: Consistency) -> Option<DirectRead> {
        let is_valid = (self.confirmed..self.confirmed + Self::LIFETIME).contains(&now);
        let is_for_this_copy = match level {
            Consistency::AsConfigured | Consistency::Local => true,
            Consistency::Since(token) => {
                (token.database, token.log) == (self.shard.database, self.shard.log)
            }
            _ => false,
        };
        let at_least = level.at_least().map_or(self.at_least, |at| at.index.max(self.at_least));
        (is_valid && is_for_this_copy && self.confirmed > mark.fence).then_some(DirectRead {
            shard: self.shard,
            epoch: self.epoch,
            at_least,
        })
    }
}

/// A bound on what the applications of one machine have seen of a database. Each field is one word,
/// so that processes share it without a lock: they write `fence` first, and read it last.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Watermark {
    /// The newest position: the low half of its index, under a hash of the rest and of its shard.
    /// Only positions with the same hash are compared, so it does not matter how a drop, a merge or a
    /// recovery has changed the history.
    pub newest: u64,
    /// Whatever `newest` does not cover was seen before this time, so a later permit covers it.
    pub fence: Time,
}

impl Watermark {
    /// The watermark after an observation. `now` must have been read after `self`.
    #[must_use]
    pub fn after(self, seen: Observation, now: Time) -> Self {
        let fence = self.fence.max(now);
        match seen {
            Observation::At(shard, at) => match pack(shard, at) {
                seen if self.is_comparable(seen) => Self { newest: self.newest.max(seen), ..self },
                newest => Self { newest, fence },
            },
            Observation::Unknown => Self { fence, ..self },
        }
    }

    /// Whether a local read may return the state at this position.
    #[must_use]
    pub fn allows(self, shard: ShardId, at: Position) -> bool {
        let read = pack(shard, at);
        self.is_comparable(read) && read >= self.newest
    }

    fn is_comparable(self, position: u64) -> bool {
        position >> 32 == self.newest >> 32
    }
}

/// The value of [`Watermark::newest`] for a position. Each local read computes two, so the hash must be cheap.
fn pack(shard: ShardId, at: Position) -> u64 {
    let ShardId { cluster, database, log } = shard;
    let words = [cluster.0, database.0, log.0.into(), at.term.0.into(), (at.index.0 >> 32).into()];
    let hash = crc32c::crc32c(words.map(u128::to_le_bytes).as_flattened());
    u64::from(hash) << 32 | at.index.0 & u64::from(u32::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use quorate_raft::ids::{ClusterId, DatabaseId, LogId, Term};

    #[test]
    fn late_response_of_a_dropped_database_does_not_hide_a_write_to_its_successor() {
        let [old, new] = [1, 2].map(|id| ShardId {
            cluster: ClusterId(1),
            database: DatabaseId(1),
            log: LogId(id),
        });
        let at = |index| Position { index: Index(index), term: Term(1) };
        let mark = Watermark::default().after(Observation::At(new, at(9)), Time(1));
        assert!(mark.allows(new, at(9)) && !mark.allows(new, at(8)) && !mark.allows(old, at(99)));

        let mark = mark.after(Observation::At(old, at(99)), Time(5));
        let mark = mark.after(Observation::At(new, at(8)), Time(6));
        let admits = |confirmed| {
            let (generation, at_least) = (Generation::ZERO, Index(8));
            let permit = LocalPermit { shard: new, generation, epoch: 1, at_least, confirmed };
            permit.admit(Time(9), mark, Consistency::AsConfigured).is_some()
        };
        assert!(!admits(Time(4)) && admits(Time(7)));
    }
}
