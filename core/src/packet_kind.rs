//! The categories of peer traffic, shared by `wire` and `measures`. Re-exported from `wire`.

use serde::{Deserialize, Serialize};

/// What a packet is for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PacketKind {
    /// Greetings, and what the sender is.
    Links,
    /// The sender is alive, and whom it has heard.
    Alive,
    /// Entries of a log, and commit indices.
    Entries,
    /// Answers to entries.
    Acknowledgements,
    /// Heartbeats of the configuration log, and their answers.
    Heartbeats,
    /// Votes, and what asks for them.
    Elections,
    /// Small messages of several logs together: mostly heartbeats of shards, and answers.
    Batches,
    /// Questions to the coordinator, and answers.
    Requests,
    /// Transactions on their way to an owner, and what came of them.
    Sql,
    /// Whole copies, snapshots and documents, and how far copies are.
    Copies,
    /// Comparisons of copies.
    Comparisons,
    /// What nodes have measured.
    Measures,
    /// Not to be told: malformed, or of another version.
    Unknown,
}

impl PacketKind {
    /// How many there are.
    pub const COUNT: usize = 13;

    /// All of them, each at the place of its number.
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

    /// Its name, one word.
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

    /// Whether others may overtake it on its link: transactions and their answers can be large, and whoever hears
    /// nothing else meanwhile takes the sender for dead.
    #[must_use]
    pub fn may_wait(self) -> bool {
        self == Self::Sql
    }
}
