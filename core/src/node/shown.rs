//! The highest log position this node has returned, per shard.
//!
//! A write is acknowledged when it commits, before other copies have applied it. A client that
//! writes through a node and then reads there, on another connection and without a token, could
//! briefly miss its write. Default reads therefore wait for the local copy to reach the watermark.
//! They wait at most 1 s, so that a partitioned node keeps serving what it has. This gives
//! best-effort read-your-writes.

use std::collections::BTreeMap;

use crate::configuration::ShardRef;
use crate::engine::Position;
use crate::ids::{ClusterId, LogId};
use crate::shard::{Reply, ShardId};

/// The highest position returned to a client, per shard.
#[derive(Default, Debug)]
pub(super) struct Shown(BTreeMap<ShardId, Position>);

impl Shown {
    /// Raises the watermark to the position in a reply to a local client.
    pub(super) fn answered(&mut self, of: ShardId, reply: &Reply) {
        let Some(at) = reply.done_at() else { return };
        let shown = self.0.entry(of).or_default();
        if at.index > shown.index {
            *shown = at;
        }
    }

    /// The position that a default read should observe, if any.
    pub(super) fn of(&self, of: ShardId) -> Option<Position> {
        self.0.get(&of).copied().filter(|at| *at != Position::default())
    }

    /// Drops a watermark that a read failed to reach, so that later reads do not wait for it.
    pub(super) fn gave_up(&mut self, of: ShardId, at: Position) {
        if self.of(of) == Some(at) {
            self.0.remove(&of);
        }
    }

    /// Drops the watermarks of shards that are not in `listed`.
    pub(super) fn keep(&mut self, cluster: ClusterId, listed: &BTreeMap<LogId, ShardRef<'_>>) {
        self.0.retain(|of, _| {
            let shard = listed.get(&of.log).filter(|_| cluster == of.cluster);
            shard.is_some_and(|shard| shard.database.id == of.database)
        });
    }
}
