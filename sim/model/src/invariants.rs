//! The invariants checked on every state and transition, and the coverage marks that a search must
//! reach.

use std::sync::atomic::{AtomicU32, Ordering};

use quorate_raft::storage::{HardState, RecoveredLog, StorageOp};
use quorate_raft::{Body, Entry, Index, Message, NodeId, Payload, Term};

use crate::quorums::{intersect, is_quorum};
use crate::state::{Host, State, entry_in};

/// Defines an enum whose variants have display names.
macro_rules! named_enum {
    (#[$doc:meta] $enum:ident { $($(#[$docs:meta])* $variant:ident = $name:literal,)* }) => {
        #[$doc]
        #[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
        pub enum $enum {
            $($(#[$docs])* $variant,)*
        }

        impl $enum {
            /// Every variant with its name, in order.
            pub const ALL: &[(Self, &str)] = &[$((Self::$variant, $name),)*];

            /// The name under which reports show this variant.
            pub fn name(self) -> &'static str {
                Self::ALL[self as usize].1
            }
        }
    };
}

named_enum! {
    /// A safety property that must hold in every reachable state.
    Invariant {
        /// Each term has at most one leader.
        OneLeader = "at most one leader per term",
        /// Two logs with the same term at an index are identical up to it.
        LogMatching = "log matching",
        /// A leader has every entry committed in earlier terms.
        LeaderCompleteness = "leader completeness",
        /// All nodes commit the same entry at an index.
        CommittedOnce = "one entry is committed at an index",
        /// A leader commits only up to an entry of its own term that is durable on a quorum of
        /// voters. Learners and removed members never count.
        CommittedByQuorum = "committed by a quorum of disks",
        /// A committed entry stays durable on a quorum of the membership that committed it.
        CommittedStays = "committed entries stay on a quorum",
        /// A leader has durable votes from a quorum.
        ElectedByQuorum = "elected by a quorum of disks",
        /// On disk, term, vote and commit index never regress, and no entry precedes its term.
        DiskNeverRegresses = "disks never regress",
        /// The state that a message reports is durable on its sender.
        SentIsDurable = "sent state is durable",
        /// The quorums of consecutive memberships intersect.
        MembershipsIntersect = "adjacent memberships intersect",
        /// The membership in effect is the last one in the log.
        MembershipOfLog = "the membership in effect matches the log",
        /// No assertion in the core crate fails.
        Assertions = "core assertions",
    }
}

impl Invariant {
    /// Builds a violation of this invariant.
    pub(crate) fn violated(self, detail: impl Into<String>) -> Violation {
        Violation { invariant: self, detail: detail.into() }
    }
}

/// A violation of an invariant.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Violation {
    /// The invariant that does not hold.
    pub invariant: Invariant,
    /// A description of the violation.
    pub detail: String,
}

named_enum! {
    /// A coverage mark: an event that a search is expected to reach.
    Mark {
        /// A leader was elected.
        Elected = "a leader elected",
        /// A client's entry was committed.
        Committed = "an entry committed",
        /// A client's entry was committed after a change of leader.
        CommittedAfterChange = "an entry committed after a change of leader",
        /// The final membership of a change was committed.
        ChangeDone = "a change of membership done",
        /// A leader was elected under joint consensus.
        JointLeader = "a leader elected under a joint membership",
        /// A node has removed entries from the end of its log.
        Truncated = "a log truncated",
        /// A joint membership was truncated.
        ChangeTruncated = "a joint membership truncated",
        /// A crash lost operations that were not durable.
        CrashBeforeSync = "a crash between write and sync",
        /// A leader stepped down because it lost its quorum.
        SteppedDown = "a leader stepped down",
        /// A leader was elected through a leadership transfer.
        LeadershipTransferred = "a leadership transfer",
    }
}

/// The marks that a search has reached. Kept outside the states, so that marks do not multiply
/// otherwise equal states.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    reached: AtomicU32,
    reported: AtomicU32,
}

impl Marks {
    pub(crate) fn set(&self, mark: Mark) {
        // Usually the bit is already set. Skipping the write avoids cache contention between
        // threads.
        if !self.has(mark) {
            self.reached.fetch_or(1 << mark as u8, Ordering::Relaxed);
        }
    }

    pub(crate) fn has(&self, mark: Mark) -> bool {
        self.reached.load(Ordering::Relaxed) >> mark as u8 & 1 == 1
    }

    /// Returns true once, on the first call after the mark is reached.
    pub(crate) fn report_once(&self, mark: Mark) -> bool {
        let bit = 1 << mark as u8;
        let reported = self.reported.load(Ordering::Relaxed) & bit != 0;
        !reported && self.has(mark) && self.reported.fetch_or(bit, Ordering::Relaxed) & bit == 0
    }
}

/// Checks the state invariants after a transition on node `changed`. Transition invariants are
/// checked in [`crate::steps`].
pub(crate) fn check_state(state: &State, changed: NodeId) -> Option<Violation> {
    let violation = leader_completeness(state).or_else(|| committed_stays(state));
    let violation = violation.or_else(|| log_matching(state, changed));
    violation.or_else(|| membership_of_log(state.host(changed)))
}

fn membership_of_log(host: &Host) -> Option<Violation> {
    let last = entries(host).filter(|entry| matches!(entry.payload, Payload::Membership(_))).last();
    let Some(Entry { payload: Payload::Membership(membership), .. }) = last else { return None };
    let wrong = host.raft.membership() != membership;
    let detail =
        || format!("{:?} is in effect, but the log has {membership:?}", host.raft.membership());
    wrong.then(|| Invariant::MembershipOfLog.violated(detail()))
}

/// All entries of a node's log.
fn entries(host: &Host) -> impl Iterator<Item = &Entry> {
    (1..=host.raft.last_index().0).filter_map(|index| host.raft.entry(Index(index)))
}

/// Checks log matching between the changed node and every other node. No other pair has changed.
fn log_matching(state: &State, node: NodeId) -> Option<Violation> {
    let host = state.host(node);
    let mut others = state.hosts.iter().filter(|(other, _)| *other != node);
    others.find_map(|(other, peer)| {
        let in_memory = find_mismatch(entries(host), entries(peer));
        let on_disk = find_mismatch(host.durable().entries.iter(), peer.durable().entries.iter());
        let index = in_memory.or(on_disk)?;
        let detail = format!("{node:?} and {other:?} differ at or before {index}");
        Some(Invariant::LogMatching.violated(detail))
    })
}

/// The first index at which two logs have the same term although they differ at or before it.
fn find_mismatch<'a>(
    one: impl Iterator<Item = &'a Entry>,
    other: impl Iterator<Item = &'a Entry>,
) -> Option<Index> {
    let mut differ = false;
    one.zip(other).find_map(|(one, other)| {
        differ |= one != other;
        (differ && one.term == other.term).then_some(one.index)
    })
}

fn leader_completeness(state: &State) -> Option<Violation> {
    let leaders = state.hosts.iter().filter(|(_, host)| host.raft.is_leader());
    for (leader, host) in leaders {
        let term = host.raft.term();
        let required =
            state.history.committed.values().filter(|committed| committed.leader_term <= term);
        for committed in required {
            let index = committed.entry.index;
            if host.raft.entry(index) != Some(&committed.entry) {
                let detail = format!("{leader:?} leads term {term} without {:?}", committed.entry);
                return Some(Invariant::LeaderCompleteness.violated(detail));
            }
        }
    }
    None
}

fn committed_stays(state: &State) -> Option<Violation> {
    state.history.committed.values().find_map(|committed| {
        let (index, term) = (committed.entry.index, committed.entry.term);
        let holds = |node: NodeId| {
            state.hosts.iter().any(|(id, host)| *id == node && host.holds(index, term))
        };
        let on_quorum = committed.memberships.iter().any(|membership| is_quorum(membership, holds));
        let detail = || format!("entry {index} of term {term} is not on the disks of a quorum");
        (!on_quorum).then(|| Invariant::CommittedStays.violated(detail()))
    })
}

/// Checks an operation that is about to become durable.
pub(crate) fn check_disk_write(log: &RecoveredLog, op: &StorageOp) -> Option<Violation> {
    let violation = |detail: String| Some(Invariant::DiskNeverRegresses.violated(detail));
    match op {
        StorageOp::HardState { state, .. } => {
            let HardState { term, vote, commit } = log.hard_state;
            if state.term < term {
                return violation(format!("the term decreases from {term} to {}", state.term));
            }
            if state.term == term && vote.is_some() && state.vote != vote {
                let to = state.vote;
                return violation(format!(
                    "the vote in term {term} changes from {vote:?} to {to:?}"
                ));
            }
            let to = state.commit;
            if to < commit {
                return violation(format!("the commit index decreases from {commit} to {to}"));
            }
            if to > log.entries.last().map_or(Index::ZERO, |entry| entry.index) {
                return violation(format!("commit index {to} is durable before its entries"));
            }
        }
        StorageOp::Append { entries, .. } => {
            if entries.iter().any(|entry| entry.term > log.hard_state.term) {
                return violation(format!("{entries:?} are durable before their term"));
            }
            let first = entries.first().map_or(Index::ZERO, |entry| entry.index);
            if entry_in(&log.entries, first.previous()).is_none() && first > Index(1) {
                return violation(format!("entry {first} follows a gap"));
            }
            let kept = log.entries.iter().take_while(|entry| entry.index < first);
            if kept.last().is_some_and(|last| entries.iter().any(|entry| entry.term < last.term)) {
                return violation(format!("terms decrease with {entries:?}"));
            }
        }
        _ => {}
    }
    None
}

/// Checks a message that `host`, whose ID is `from`, is about to send.
pub(crate) fn check_send(
    host: &Host,
    from: NodeId,
    to: NodeId,
    message: &Message,
) -> Option<Violation> {
    let HardState { term, vote, .. } = host.durable().hard_state;
    let body = &message.body;
    let voted = |candidate: NodeId| (term, vote) == (message.term, Some(candidate));
    let durable = term >= message.term
        && match body {
            Body::Vote { .. } => voted(from),
            Body::VoteReply { granted: true, .. } => voted(to),
            Body::Appended { matched } => {
                *matched == Index::ZERO
                    || host.raft.term_at(*matched).is_some_and(|term| host.holds(*matched, term))
            }
            _ => true,
        };
    let detail = || format!("{from:?} sends {body:?} with term {term} and vote {vote:?} on disk");
    (!durable).then(|| Invariant::SentIsDurable.violated(detail()))
}

/// Checks the memberships among entries that `host` is about to write.
pub(crate) fn check_memberships(host: &Host, entries: &[Entry]) -> Option<Violation> {
    entries.iter().find_map(|entry| {
        let Payload::Membership(membership) = &entry.payload else {
            return None;
        };
        let before = host.raft.membership_at(entry.index.previous());
        let detail = || format!("{before:?} and {membership:?} have disjoint quorums");
        let disjoint = entry.index > Index(1) && !intersect(before, membership);
        disjoint.then(|| Invariant::MembershipsIntersect.violated(detail()))
    })
}

/// Checks that a new leader is the only one in its term and has a quorum of durable votes.
pub(crate) fn check_election(state: &State, host: &Host, leader: NodeId) -> Option<Violation> {
    let term: Term = host.raft.term();
    if let Some(previous) = state.history.leaders.get(&term).filter(|previous| **previous != leader)
    {
        let detail = format!("{previous:?} and {leader:?} both lead in term {term}");
        return Some(Invariant::OneLeader.violated(detail));
    }
    let votes = &state.history.votes;
    let voted_for_leader = |voter: NodeId| votes.get(&(term, voter)) == Some(&leader);
    let detail = || format!("{leader:?} leads term {term} without a quorum of votes: {votes:?}");
    let enough = is_quorum(host.raft.membership(), voted_for_leader);
    (!enough).then(|| Invariant::ElectedByQuorum.violated(detail()))
}
