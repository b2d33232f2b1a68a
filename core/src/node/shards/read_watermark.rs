//! The highest log position this node has returned, per shard.
//!
//! A write is acknowledged when it commits, before other copies have applied it. A client that
//! writes through a node and then reads there, on another connection and without a token, could
//! briefly miss its write. Default reads therefore wait for the local copy to reach the watermark.
//! They wait at most 1 s, so that a partitioned node keeps serving what it has. This gives
//! best-effort read-your-writes.

use std::collections::BTreeMap;

use crate::configuration::ShardRef;
use crate::ids::{ClusterId, LogId};
use crate::sql::{Position, Reply, ShardId};

/// The highest position returned to a client, per shard.
#[derive(Default, Debug)]
pub(crate) struct ReadWatermarks(BTreeMap<ShardId, Position>);

impl ReadWatermarks {
    /// Raises the watermark to the position in a reply to a local client.
    pub(crate) fn record(&mut self, shard_id: ShardId, reply: &Reply) {
        if let Some(at) = reply.applied_at() {
            self.advance(shard_id, at);
        }
    }

    /// Raises a shard's watermark to `at`.
    pub(crate) fn advance(&mut self, shard_id: ShardId, at: Position) {
        let watermark = self.0.entry(shard_id).or_default();
        if at.index > watermark.index {
            *watermark = at;
        }
    }

    /// The position that a default read should observe, if any.
    pub(crate) fn get(&self, shard_id: ShardId) -> Option<Position> {
        self.0.get(&shard_id).copied().filter(|at| *at != Position::default())
    }

    /// Drops a watermark that a read failed to reach, so that later reads do not wait for it.
    pub(crate) fn discard(&mut self, shard_id: ShardId, at: Position) {
        if self.get(shard_id) == Some(at) {
            self.0.remove(&shard_id);
        }
    }

    /// Drops the watermarks of shards that are not in `listed`.
    pub(crate) fn retain_listed(
        &mut self,
        cluster: ClusterId,
        listed: &BTreeMap<LogId, ShardRef<'_>>,
    ) {
        self.0.retain(|shard_id, _| {
            let shard = listed.get(&shard_id.log).filter(|_| cluster == shard_id.cluster);
            shard.is_some_and(|shard| shard.database.id == shard_id.database)
        });
    }
}
