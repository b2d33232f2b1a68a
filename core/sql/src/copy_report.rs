//! A node's report on one of its copies, for its peers and its clients.

use quorate_raft::ids::{Index, NodeId};
use serde::{Deserialize, Serialize};

/// A node's report to its peers about one of its copies.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyReport {
    /// The last applied log index.
    pub applied: Index,
    /// The approximate size of its file, in bytes.
    pub bytes: u64,
    /// Whether the copy is usable, or what it is waiting for.
    pub state: CopyState,
    /// The copy's integrity state.
    pub trust: TrustReport,
}

impl CopyReport {
    /// The last report about a copy that has been deleted.
    #[must_use]
    pub fn absent() -> Self {
        let state = CopyState::NeedsSnapshot(String::new());
        Self { applied: Index::ZERO, bytes: 0, state, trust: TrustReport::default() }
    }
}

/// The state of a copy, as reported by the node that holds it.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum CopyState {
    /// The copy is open and applies the log.
    Healthy,
    /// The copy is being opened, possibly after a failure.
    Opening,
    /// The copy cannot catch up from the log, for the given reason, and no transfer is in progress.
    NeedsSnapshot(String),
    /// A snapshot transfer is in progress.
    Receiving(CopyProgress),
}

impl CopyState {
    /// Whether the copy needs a full sync or is receiving one.
    #[must_use]
    pub fn awaits_sync(&self) -> bool {
        matches!(self, Self::NeedsSnapshot(_) | Self::Receiving(_))
    }
}

/// Progress of a snapshot transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct CopyProgress {
    /// The node that sends the snapshot.
    pub donor: NodeId,
    /// Bytes that the receiver has so far.
    pub done: u64,
    /// File size; 0 while the donor prepares the snapshot.
    pub total: u64,
    /// Recent throughput in bytes per second.
    pub rate: u64,
    /// Bytes reused from an earlier attempt.
    pub reused: u64,
}

impl CopyProgress {
    /// A transfer from `donor` that has not started.
    #[must_use]
    pub fn from(donor: NodeId) -> Self {
        Self { donor, done: 0, total: 0, rate: 0, reused: 0 }
    }

    /// Estimated seconds remaining; `None` until the size and the rate are known.
    #[must_use]
    pub fn seconds_left(&self) -> Option<u64> {
        (self.total > 0 && self.rate > 0).then(|| (self.total - self.done).div_ceil(self.rate))
    }
}

/// A copy's integrity state, as reported to its peers.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct TrustReport {
    /// The server from whose file the copy descends, until a comparison has confirmed it. See
    /// [`CopyTrust::donor`](quorate_raft::storage::CopyTrust::donor).
    pub donor: Option<NodeId>,
    /// Why the copy is out of use although its file can be read.
    pub obstacle: Option<Obstacle>,
    /// Why the copy asks the leader for a comparison, if it does.
    pub wants: Option<ComparisonCause>,
}

/// Why a copy is out of use although its file can be read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Obstacle {
    /// The entry at this index conflicts with the copy, which waits for a comparison.
    Rejected(Index),
    /// The log does not continue from the copy's position.
    Log,
    /// Copies differ and none has a majority, or the majority has rejected a committed entry.
    Disputed,
    /// It differs from the majority, or has failed its own checks while another copy passed.
    Outvoted,
}

/// Why a copy asks for a comparison.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum ComparisonCause {
    /// A backup snapshot or an operator's full sync waits for one.
    Requested,
    /// The copy has rejected an entry, has failed its own checks or is disputed.
    Suspect,
    /// The scrub interval has passed.
    ScrubDue,
    /// The copy was fetched and has not been confirmed.
    Unconfirmed,
}
