//! The contents of a replicated log, shared by `raft` and `storage`. Re-exported from `raft`.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::ids::{ConfigVersion, Index, NodeId, Term};

/// Voters that decide together, and who breaks a tie among them.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Half {
    /// Who votes.
    pub voters: BTreeSet<NodeId>,
    /// The voter that makes exactly half of an even number a quorum. Explicit, in the log, never
    /// computed from the configuration document.
    pub tie_breaker: Option<NodeId>,
}

/// Who takes part in a log: one half, or two while a change of voters is under way.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Membership {
    /// The voters; while joint, the new ones.
    pub incoming: Half,
    /// While joint, the old voters: both halves must agree.
    pub outgoing: Option<Half>,
    /// Who receives the log without a vote.
    pub learners: BTreeSet<NodeId>,
    /// The configuration version that this membership implements.
    pub version: ConfigVersion,
}

impl Membership {
    /// A membership of one voter, who is also the tie-breaker.
    #[must_use]
    pub fn founder(node: NodeId, version: ConfigVersion) -> Self {
        Self {
            incoming: Half { voters: BTreeSet::from([node]), tie_breaker: Some(node) },
            outgoing: None,
            learners: BTreeSet::new(),
            version,
        }
    }

    /// Whether a change of voters is under way.
    #[must_use]
    pub fn is_joint(&self) -> bool {
        self.outgoing.is_some()
    }

    /// Whether `node` votes, in either half.
    #[must_use]
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.incoming.voters.contains(&node)
            || self.outgoing.as_ref().is_some_and(|half| half.voters.contains(&node))
    }

    /// Whether `node` takes part at all.
    #[must_use]
    pub fn contains(&self, node: NodeId) -> bool {
        self.is_voter(node) || self.learners.contains(&node)
    }

    /// Everyone who votes in either half.
    #[must_use]
    pub fn voters(&self) -> BTreeSet<NodeId> {
        let mut all = self.incoming.voters.clone();
        if let Some(half) = &self.outgoing {
            all.extend(half.voters.iter().copied());
        }
        all
    }

    /// Everyone who receives the log.
    #[must_use]
    pub fn members(&self) -> BTreeSet<NodeId> {
        let mut all = self.voters();
        all.extend(self.learners.iter().copied());
        all
    }
}

/// What an entry carries.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub enum Payload {
    /// Nothing: a leader's first entry of its term.
    Empty,
    /// In force from the moment it is appended, and again without force when truncated.
    Membership(Membership),
    /// For the state machine; takes effect when committed.
    Data(Bytes),
}

/// One entry of a log.
#[derive(Clone, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Entry {
    /// Its position; 1 is the first.
    pub index: Index,
    /// The term of the leader that made it.
    pub term: Term,
    /// What it carries.
    pub payload: Payload,
}

/// The state that a log builds on.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug, Serialize, Deserialize)]
pub struct Snapshot {
    /// The last entry it contains; 0: none.
    pub index: Index,
    /// The term of that entry.
    pub term: Term,
    /// The membership in force at that entry.
    pub membership: Membership,
    /// The state machine, encoded by its owner.
    pub data: Bytes,
}

/// What an entry takes on the wire, roughly, in bytes.
#[must_use]
pub fn size_of_entry(entry: &Entry) -> usize {
    24 + match &entry.payload {
        Payload::Empty => 0,
        Payload::Membership(m) => 32 + m.members().len() * 40,
        Payload::Data(data) => data.len(),
    }
}

/// Names a read of one log in one run.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ReadId(pub u64);

/// Entries of a log that are wanted from the disk: those from `from` on and before `to`, as many as
/// fit, but the first in any case.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogRead {
    /// To be repeated in the answer.
    pub id: ReadId,
    /// The first. It is durable.
    pub from: Index,
    /// The one after the last.
    pub to: Index,
    /// The most bytes of all together.
    pub bytes_max: usize,
}
