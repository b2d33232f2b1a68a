//! The states of a shard that responses reveal. A local read must not return an older one.

use serde::{Deserialize, Serialize};

use crate::{Op, Position, Reply, Response, ShardId, SqlErrorKind};

/// The state that a response has shown to an application.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Observation {
    /// The state at this position.
    At(ShardId, Position),
    /// A state whose position is not known, such as the row behind a constraint violation.
    Unknown,
}

impl Observation {
    /// `None` if the response shows nothing new, or belongs to a transaction whose end will.
    #[must_use]
    pub fn of(op: &Op, response: &Response) -> Option<Self> {
        match (&response.reply, response.shard.zip(response.reply.applied_at())) {
            (_, Some((shard, at))) => Some(Self::At(shard, at)),
            // A spool or a snapshot has reported its position already.
            _ if op.holder().is_some() => None,
            (Reply::Failed(error), _) if error.sql_kind() == Some(SqlErrorKind::ReadOnly) => None,
            (Reply::Done { .. } | Reply::Failed(_), _) => Some(Self::Unknown),
            _ => None,
        }
    }
}
