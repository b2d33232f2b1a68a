//! Entries, memberships, snapshots and messages of one log.

use serde::{Deserialize, Serialize};

pub use crate::ids::{ConfigVersion, Index, NodeId, Term};
pub use crate::log_types::{
    Entry, Half, LogRead, Membership, Payload, ReadId, Snapshot, size_of_entry,
};

/// A message between two nodes about one log. The sender is known from the authenticated link.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Message {
    /// The sender's current term.
    pub term: Term,
    /// What it says.
    pub body: Body,
}

/// What a message says.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Body {
    /// Would you vote for me in `next`? Changes nobody's term or vote.
    PreVote {
        /// The term the sender would campaign in.
        next: Term,
        /// The index of the last entry in its log.
        last_index: Index,
        /// The term of that entry.
        last_term: Term,
    },
    /// The answer to a pre-vote. Never counted as a vote.
    PreVoteReply {
        /// The term that was asked about.
        next: Term,
        /// Whether the sender would vote for it.
        granted: bool,
    },
    /// Vote for me in this message's term.
    Vote {
        /// The index of the last entry in its log.
        last_index: Index,
        /// The term of that entry.
        last_term: Term,
        /// The present leader asked for this election: its lease does not stand against it.
        transfer: bool,
    },
    /// The answer to a vote request, of this message's term.
    VoteReply {
        /// Whether the vote was given.
        granted: bool,
    },
    /// Entries that follow (`prev_index`, `prev_term`); may be none.
    Append {
        /// The entry before the first one sent.
        prev_index: Index,
        /// Its term.
        prev_term: Term,
        /// Consecutive entries.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
    },
    /// The sender's log agrees with the leader's up to `matched`, durably.
    Appended {
        /// The last index that agrees.
        matched: Index,
    },
    /// The sender has no entry (`prev_index`, its term): try lower.
    AppendRefused {
        /// The `prev_index` that was refused, so that a stale refusal is recognised.
        prev_index: Index,
        /// The highest index at which the logs may agree.
        hint_index: Index,
        /// The term of the sender's entry there.
        hint_term: Term,
    },
    /// The state up to an index, instead of entries that are no longer kept.
    Install {
        /// The state.
        snapshot: Snapshot,
    },
    /// The leader is alive.
    Heartbeat {
        /// What the receiver may commit: never above what it is known to hold.
        commit: Index,
        /// Rises with every round; the reply repeats it (check-quorum and read index count replies).
        round: u64,
    },
    /// The answer to a heartbeat.
    HeartbeatReply {
        /// The round answered.
        round: u64,
    },
    /// The leader wants the receiver to campaign now.
    TimeoutNow,
}
