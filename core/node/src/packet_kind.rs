//! The categories of peer traffic, shared by `wire` and `stats`. Re-exported from `wire`.

use serde::{Deserialize, Serialize};

/// The category of a packet.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PacketKind {
    /// Handshakes and peer status.
    Links,
    /// Keepalives, which show that a peer is still running.
    Alive,
    /// Raft appends, including those that carry only a commit index.
    Entries,
    /// Responses to Raft appends.
    Acknowledgements,
    /// Heartbeats of the configuration log and of sleeping shards, and their responses.
    Heartbeats,
    /// Votes, pre-votes and leadership transfers.
    Elections,
    /// Coalesced messages of several logs, mostly shard heartbeats and their responses.
    Batches,
    /// Requests to the coordinator, and their responses.
    Requests,
    /// Forwarded transactions and their results.
    Sql,
    /// Snapshots, snapshot transfers, relayed configurations and copy status reports.
    Copies,
    /// Comparisons of the copies of a shard.
    Comparisons,
    /// Requests for statistics, their responses, and reports of conditions.
    Measures,
    /// Malformed, or from another protocol version.
    Unknown,
}

impl PacketKind {
    /// The number of kinds.
    pub const COUNT: usize = 13;

    /// All kinds, indexed by their discriminant.
    pub const ALL: [Self; Self::COUNT] = [
        Self::Links,
        Self::Alive,
        Self::Entries,
        Self::Acknowledgements,
        Self::Heartbeats,
        Self::Elections,
        Self::Batches,
        Self::Requests,
        Self::Sql,
        Self::Copies,
        Self::Comparisons,
        Self::Measures,
        Self::Unknown,
    ];

    /// The kind's lowercase name.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Links => "links",
            Self::Alive => "alive",
            Self::Entries => "entries",
            Self::Acknowledgements => "acknowledgements",
            Self::Heartbeats => "heartbeats",
            Self::Elections => "elections",
            Self::Batches => "batches",
            Self::Requests => "requests",
            Self::Sql => "sql",
            Self::Copies => "copies",
            Self::Comparisons => "comparisons",
            Self::Measures => "measures",
            Self::Unknown => "unknown",
        }
    }

    /// Whether other packets may overtake this kind on a link. Transactions and results can be
    /// large, and a peer that received no heartbeats in the meantime would consider the sender
    /// dead.
    #[must_use]
    pub fn is_low_priority(self) -> bool {
        self == Self::Sql
    }
}
