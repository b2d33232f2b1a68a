//! The contents of a replicated log, shared by `raft` and `storage`. Re-exported from `raft`.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::{ConfigVersion, Index, NodeId, Term};

/// The estimated size of an entry's index, term and framing.
const ENTRY_OVERHEAD_BYTES: usize = 24;
/// The estimated size of a membership apart from its members.
const MEMBERSHIP_OVERHEAD_BYTES: usize = 32;
/// The estimated size of each member, whose 16-byte ID can occur in more than one set.
const MEMBER_BYTES: usize = 40;

/// A set of voters and its tie-breaker.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct VoterSet {
    /// The nodes that vote in elections and count towards commits.
    pub voters: BTreeSet<NodeId>,
    /// The voter whose agreement makes exactly half of an even-sized set a quorum. Always recorded
    /// in the log, never derived from the cluster configuration.
    pub tie_breaker: Option<NodeId>,
}

/// The members of a log. Has two voter sets during joint consensus, and otherwise one.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct Membership {
    /// The voters; during joint consensus, the new ones.
    pub incoming: VoterSet,
    /// The old voters during joint consensus. Decisions then need a quorum of both sets.
    pub outgoing: Option<VoterSet>,
    /// The voters that the leader means to change to, once they have stored this entry. They have no
    /// effect on any quorum.
    pub announced: Option<VoterSet>,
    /// Members that receive the log but do not vote.
    pub learners: BTreeSet<NodeId>,
    /// The cluster configuration version that this membership implements.
    pub version: ConfigVersion,
}

impl Membership {
    /// A membership with `node` as its only voter and tie-breaker.
    #[must_use]
    pub fn single_voter(node: NodeId, version: ConfigVersion) -> Self {
        let incoming = VoterSet { voters: BTreeSet::from([node]), tie_breaker: Some(node) };
        Self { incoming, version, ..Self::default() }
    }

    /// Whether this is a joint membership.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.outgoing.is_some()
    }

    /// Whether `node` is in either voter set.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.incoming.voters.contains(&node)
            || self.outgoing.as_ref().is_some_and(|set| set.voters.contains(&node))
    }

    /// Whether `node` is a voter or a learner.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.learners.contains(&node)
    }

    /// The union of both voter sets.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<NodeId> {
        let mut all = self.incoming.voters.clone();
        if let Some(set) = &self.outgoing {
            all.extend(set.voters.iter().copied());
        }
        all
    }

    /// All voters and learners.
    #[must_use]
    pub fn members(&self) -> BTreeSet<NodeId> {
        let mut all = self.voters();
        all.extend(self.learners.iter().copied());
        all
    }
}

/// The content of an entry.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Payload {
    /// The no-op with which a leader opens its term.
    Empty,
    /// A membership. It takes effect when appended, and is reverted if truncated.
    Membership(Membership),
    /// A state machine command, applied once it is committed.
    Data(Bytes),
}

/// One entry of a log.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// The entry's index, starting at 1.
    pub index: Index,
    /// The term of the leader that created the entry.
    pub term: Term,
    /// The content of the entry: data, a membership or nothing.
    pub payload: Payload,
}

/// The state at the start of a compacted log.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// The last included index; 0 if nothing is compacted.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// The membership in effect at that entry.
    pub membership: Membership,
    /// The encoded state machine; empty if it is stored externally.
    pub data: Bytes,
}

/// Approximate encoded size of an entry, in bytes.
#[must_use]
pub fn size_of_entry(entry: &Entry) -> usize {
    ENTRY_OVERHEAD_BYTES
        + match &entry.payload {
            Payload::Empty => 0,
            Payload::Membership(m) => MEMBERSHIP_OVERHEAD_BYTES + m.members().len() * MEMBER_BYTES,
            Payload::Data(data) => data.len(),
        }
}

/// Identifies a read. Unique per log within one process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReadId(pub u64);

/// A request to read the entries `from..to` from disk. The result has as many as fit in
/// `bytes_max`, but at least one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogRead {
    /// To be passed back with the result.
    pub id: ReadId,
    /// The first index, which is durable.
    pub from: Index,
    /// The end index, exclusive.
    pub to: Index,
    /// Size limit of all entries together.
    pub bytes_max: usize,
}
