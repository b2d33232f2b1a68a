//! The heartbeat that a node sends to a peer on behalf of all their sleeping shards.

use serde::{Deserialize, Serialize};

use crate::configuration::Configuration;
use crate::ids::LogId;
use crate::raft::SleepPoint;

/// A shared heartbeat, or its reply.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SleepMessage {
    /// Stands for a Raft heartbeat of every log that this and the earlier rounds list as asleep.
    Heartbeat {
        /// One more than in the previous heartbeat on the link, unless `is_complete`.
        round: u64,
        /// Whether the earlier rounds are void.
        is_complete: bool,
        /// The logs that have fallen asleep, and with `None` those that have woken.
        changes: Vec<(LogId, Option<SleepPoint>)>,
    },
    /// Stands for a reply from every such log that this and the earlier replies have not refused.
    Reply {
        /// The round of the heartbeat that this answers.
        round: u64,
        /// The logs in which the sender does not follow the receiver, or no longer does.
        refused: Vec<LogId>,
    },
    /// The heartbeat was ignored, because an earlier one is missing.
    OutOfSequence {
        /// The round of the heartbeat that was ignored.
        round: u64,
    },
}

impl SleepMessage {
    pub(super) fn is_within_bounds(&self) -> bool {
        // The lists may also name shards that have just been dropped, at most as many again as a
        // cluster can have.
        let max = 2 * Configuration::LOGS_MAX;
        match self {
            Self::Heartbeat { changes, .. } => changes.len() <= max,
            Self::Reply { refused, .. } => refused.len() <= max,
            Self::OutOfSequence { .. } => true,
        }
    }
}
