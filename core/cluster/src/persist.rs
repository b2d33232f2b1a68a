//! The actions that wait for one of the node's own writes.

use crate::ids::{LogId, NodeId};

/// An action to run when one of the node's own writes is durable. Raft holds back its own messages
/// separately. A host attaches only [`Self::ShardLogInitialized`] to its writes.
#[derive(Clone, Debug)]
pub enum AfterPersist {
    /// This node's incarnation is durable, so it may contact peers.
    IncarnationDurable,
    /// A peer's incarnation is durable, so its link may be accepted.
    PeerIncarnationDurable(NodeId),
    /// The latest marks of the peers are durable.
    MarksSaved,
    /// A write that a peer has asked for is durable.
    ChallengeAnswered,
    /// The first entries of a new cluster are durable.
    Bootstrapped,
    /// The id of the joined cluster is durable.
    Joined,
    /// The first entry of a shard's log is durable. The host then gets a
    /// [`Notice::LogInitialized`](crate::Notice::LogInitialized).
    ShardLogInitialized(LogId),
}
