//! A *world* defines a small cluster's initial state and bounds the events that may occur.

use std::collections::BTreeSet;

use quorate_raft::{ConfigVersion, Membership, MembershipChange, NodeId, VoterSet};

use crate::invariants::Mark;
use crate::worlds::WORLDS;

/// How often each event may still occur. Deliveries and write completions are unlimited.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub struct Budget {
    /// Election timeouts, over all nodes.
    pub timeouts: u8,
    /// Rounds of heartbeats that leaders send.
    pub heartbeats: u8,
    /// Timeouts at which a leader fails its quorum check.
    pub quorum_timeouts: u8,
    /// Entries that clients propose.
    pub proposals: u8,
    /// Membership changes that leaders propose.
    pub changes: u8,
    /// Leadership transfers that leaders begin.
    pub transfers: u8,
    /// Crashes, each with a restart.
    pub crashes: u8,
}

/// The initial content of a voter's disk.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Disk {
    /// The term in the voter's hard state.
    pub term: u64,
    /// The node voted for in that term.
    pub vote: u128,
    /// The terms of the entries, starting at index 2.
    pub entries: &'static [u64],
}

/// A small cluster and its bounds.
#[derive(Clone, Debug)]
pub struct World {
    /// The name on the command line.
    pub name: &'static str,
    /// A short description of what the world explores.
    pub about: &'static str,
    /// The initial voters. The first is the tie-breaker.
    pub voters: &'static [u128],
    /// The initial learners, which start with empty disks.
    pub learners: &'static [u128],
    /// Whether the first voter starts as leader, with its first entry committed everywhere.
    pub starts_with_leader: bool,
    /// Each voter's initial disk, if it holds uncommitted entries beyond the first.
    pub disks: &'static [Disk],
    /// Whether each append carries at most one entry.
    pub single_entry_appends: bool,
    /// The highest term in which a node may campaign.
    pub terms_max: u64,
    /// Whether writes complete in separate transitions.
    pub slow_disks: bool,
    /// The voters after the membership change, or empty for none. The first is the tie-breaker.
    pub change_to: &'static [u128],
    /// How often each kind of event may occur on one path.
    pub budget: Budget,
    /// The coverage marks that a search must reach to be meaningful.
    pub expected: &'static [Mark],
}

fn voter_set(voters: &[u128]) -> VoterSet {
    VoterSet {
        voters: voters.iter().copied().map(NodeId).collect(),
        tie_breaker: voters.first().copied().map(NodeId),
    }
}

impl World {
    /// All worlds, smallest first.
    pub fn all() -> &'static [Self] {
        &WORLDS
    }

    /// Looks up a world by name.
    pub fn named(name: &str) -> Option<&'static Self> {
        WORLDS.iter().find(|world| world.name == name)
    }

    /// Whether a complete search takes only seconds.
    pub fn is_small(&self) -> bool {
        let small = ["contention", "two-removal", "two-crash", "vote", "learner", "diverged"];
        small.contains(&self.name) || self.name == "replication-1"
    }

    /// All nodes that ever take part.
    pub fn nodes(&self) -> BTreeSet<NodeId> {
        let all = self.voters.iter().chain(self.learners).chain(self.change_to);
        all.copied().map(NodeId).collect()
    }

    /// The membership with which every node starts.
    pub fn membership(&self) -> Membership {
        Membership {
            incoming: voter_set(self.voters),
            outgoing: None,
            announced: None,
            learners: self.learners.iter().copied().map(NodeId).collect(),
            version: ConfigVersion(1),
        }
    }

    /// The world's membership change, if any. It removes every node that is not a new voter.
    pub fn change(&self) -> Option<MembershipChange> {
        let (voter_set, learners) = (voter_set(self.change_to), BTreeSet::new());
        let version = ConfigVersion(2);
        (!self.change_to.is_empty()).then_some(MembershipChange {
            voter_set,
            announced: None,
            learners,
            version,
        })
    }
}
