//! A read that its driver runs without the node.

use quorate_raft::ids::{Index, LogId};
use quorate_sql::{Outcome, Position, Reply, Response, ShardId};

/// A read that a permit has admitted.
#[derive(Clone, Copy, Debug)]
pub struct DirectRead {
    /// The shard to read.
    pub shard: ShardId,
    /// The [epoch](crate::EngineCall::epoch) in which the copy was opened.
    pub epoch: u64,
    /// The index that the copy has reached, and that the read must see.
    pub at_least: Index,
}

impl DirectRead {
    /// The log of the copy to read.
    #[must_use]
    pub fn log(&self) -> LogId {
        self.shard.log
    }

    /// Turns the result of the query into the response. Returns `None` if the request must be
    /// delivered to the node instead, because it failed or the copy has been replaced meanwhile.
    #[must_use]
    pub fn finish(self, at: Position, outcome: Outcome) -> Option<Response> {
        if at.index < self.at_least {
            return None;
        }
        let rows = outcome.result.ok()?;
        let (reply, shard) = (Reply::Done { at, rows }, Some(self.shard));
        Some(Response { state: outcome.state, shard, ..reply.into() })
    }
}
