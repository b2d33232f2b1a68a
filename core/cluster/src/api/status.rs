//! The lifecycle's reports to operators.

use serde::{Deserialize, Serialize};

/// Describes the voters that the configuration log lacks for a quorum.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct NoQuorum {
    /// The names of the unreachable voters.
    pub missing: Vec<String>,
    /// The tie-breaker, if it is the only voter whose return alone would restore the quorum.
    pub tie_breaker: Option<String>,
    /// The total number of voters.
    pub voters: u32,
    /// How to recover if the voters cannot return; `None` during an ordinary election.
    pub advice: Option<Box<RecoveryAdvice>>,
}

impl core::fmt::Display for NoQuorum {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        if self.missing.is_empty() {
            return write!(f, "an election among {} voters is in progress", self.voters);
        }
        let missing = self.missing.join(", ");
        write!(f, "{} of {} voters are missing: {missing}", self.missing.len(), self.voters)?;
        if let Some(tie) = &self.tie_breaker {
            write!(f, "; the tie-breaker {tie} alone would be enough")?;
        }
        Ok(())
    }
}

/// Event counters since the node started.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Counters {
    /// Datagrams that were malformed or from another program.
    pub datagrams_bad: u64,
    /// Datagrams of other groups.
    pub datagrams_other_group: u64,
    /// Packets that could not be decoded.
    pub packets_bad: u64,
    /// Messages dropped because they were for another cluster or an unknown log, or the sender was
    /// not accepted.
    pub messages_dropped: u64,
    /// Handshakes that failed because group, password or encryption settings differ.
    pub refused: u64,
    /// Elections this node has started.
    pub campaigns: u64,
}

/// The facts from which the host can advise how to restore service if the missing voters cannot
/// return.
#[derive(Clone, Default, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct RecoveryAdvice {
    /// The reachable servers that hold the cluster's data, on any of which to recover it.
    pub survivors: Vec<String>,
    /// Missing voters whose name or address now belongs to a node without data.
    pub wiped: Vec<String>,
    /// Reachable servers that cannot vote because their log is damaged.
    pub damaged: Vec<String>,
    /// The id of the cluster that this one has already been recovered as.
    pub recovered_as: Option<String>,
    /// The server that gives the advice.
    pub adviser: String,
}
