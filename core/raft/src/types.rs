//! The entries, memberships, snapshots and messages of a Raft log.

use serde::{Deserialize, Serialize};

pub use crate::ids::{ConfigVersion, Index, NodeId, Term};
pub use crate::log_types::{
    Entry, LogRead, Membership, Payload, ReadId, Snapshot, VoterSet, size_of_entry,
};

/// A Raft message. The sender is identified by the authenticated link.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Message {
    /// The sender's current term.
    pub term: Term,
    /// The message's type and content.
    pub body: Body,
}

/// The type and content of a Raft message.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Body {
    /// Asks whether the receiver would vote for the sender in term `next`. Changes no term or vote.
    PreVote {
        /// The term the sender would campaign in.
        next: Term,
        /// The index of the sender's last entry.
        last_index: Index,
        /// The term of that entry.
        last_term: Term,
    },
    /// The response to a pre-vote. Never counted as a vote.
    PreVoteReply {
        /// The term from the request.
        next: Term,
        /// Whether the sender would grant its vote.
        granted: bool,
    },
    /// Requests a vote in the message's term (RequestVote).
    Vote {
        /// The index of the sender's last entry.
        last_index: Index,
        /// The term of that entry.
        last_term: Term,
        /// Whether the leader requested this election, so that its followers do not reject it.
        transfer: bool,
    },
    /// The response to a vote request in the message's term.
    VoteReply {
        /// Whether the vote was granted.
        granted: bool,
        /// For how long the sender has answered no heartbeat, and so has extended no lease. Absent before
        /// [`ClusterVersion::SAFE_DEFAULTS`](crate::version::ClusterVersion::SAFE_DEFAULTS).
        #[serde(default, skip_serializing_if = "Option::is_none")]
        silence_ms: Option<u16>,
        /// Whether the last leader that the sender has heard had [locks](crate::Raft::announce_locks).
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_locks: bool,
    },
    /// Replicates zero or more entries (AppendEntries).
    Append {
        /// The index that precedes the first entry.
        prev_index: Index,
        /// The term of the entry at `prev_index`.
        prev_term: Term,
        /// The consecutive entries that follow `prev_index`.
        entries: Vec<Entry>,
        /// The leader's commit index.
        commit: Index,
    },
    /// Acknowledges that the sender's log durably matches the leader's up to `matched`.
    Appended {
        /// The highest matching index.
        matched: Index,
    },
    /// Rejects an append whose preceding entry does not match the sender's log.
    AppendRefused {
        /// The rejected `prev_index`, by which the leader recognizes stale rejections.
        prev_index: Index,
        /// The highest index at which the logs may match.
        hint_index: Index,
        /// The term of the sender's entry at that index.
        hint_term: Term,
    },
    /// Sends a snapshot in place of compacted entries (InstallSnapshot).
    Install {
        /// The snapshot. Boxed because it would triple the size of every message.
        snapshot: Box<Snapshot>,
    },
    /// Asserts the sender's leadership and announces its commit index.
    Heartbeat {
        /// The commit index, capped at the receiver's match index.
        commit: Index,
        /// A counter that the reply echoes, for check-quorum and read index.
        round: u64,
        /// Whether the sender has [locks](crate::Raft::announce_locks). Never before
        /// [`ClusterVersion::SAFE_DEFAULTS`](crate::version::ClusterVersion::SAFE_DEFAULTS).
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        has_locks: bool,
    },
    /// The response to a heartbeat.
    HeartbeatReply {
        /// The round from the heartbeat.
        round: u64,
    },
    /// Instructs the target of a leadership transfer to campaign immediately.
    TimeoutNow,
    /// Asks any node whether it has stored a committed entry. The message's term is ignored.
    AskStored {
        /// The index of the committed entry in question.
        index: Index,
        /// Its term, unless the sender has compacted it.
        term: Option<Term>,
    },
    /// Confirms an [`AskStored`](Body::AskStored). The message's term is ignored.
    Stored {
        /// The index from the question.
        index: Index,
    },
}
