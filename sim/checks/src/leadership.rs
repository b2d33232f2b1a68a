//! Invariants that tie a leader to its contact with a quorum.
//!
//! Clients observe a stale read only if a leader is deposed at just the wrong moment. These checks
//! instead report every reply that *could* have been stale, which needs no such coincidence.

use std::collections::BTreeMap;

use quorate_node::configuration::QuorumRule;
use quorate_node::raft::{Body, Membership, Message, Raft};
use quorate_node::sql::Op;
use quorate_node::{Index, NodeId, Term};

use super::quorum::{copies_needed, is_quorum};
use crate::outcome::{CheckResult, ensure};

/// A period in which a node leads one log, in one term and under one membership. Times are
/// simulated nanoseconds.
#[derive(Debug)]
pub struct Leadership {
    node: NodeId,
    term: Term,
    membership: Membership,
    since: u64,
    /// When each member last sent the leader a message of this term.
    last_sent: BTreeMap<NodeId, u64>,
    /// The highest index that each member has acknowledged in this term.
    acknowledged: BTreeMap<NodeId, Index>,
    /// An unconfirmed heartbeat round, and a time at which it had not begun.
    round: Option<(u64, u64)>,
}

/// Whether a request succeeds only after a quorum has confirmed the owner. Requests in a session do
/// not qualify, because a retry is answered from the session table.
pub fn needs_confirmation(op: &Op) -> bool {
    matches!(op, Op::Write | Op::Commit(_, _, None, _))
        || op.consistency().is_some_and(|level| !level.can_use_any_copy())
}

impl Leadership {
    /// A leadership that began at the time `since`.
    pub fn new(node: NodeId, term: Term, membership: Membership, since: u64) -> Self {
        Self {
            node,
            term,
            membership,
            since,
            last_sent: BTreeMap::new(),
            acknowledged: BTreeMap::new(),
            round: None,
        }
    }

    /// Starts a new period if the leader's term or membership has changed.
    pub fn update(&mut self, term: Term, membership: &Membership, now: u64) {
        if self.term != term {
            *self = Self::new(self.node, term, membership.clone(), now);
        } else if self.membership != *membership {
            (self.membership, self.since) = (membership.clone(), now);
        }
    }

    /// Follows one heartbeat round at a time. Reports `round-confirmed-without-quorum` if the leader
    /// takes it for confirmed, although no quorum has sent it a packet since the round began.
    pub fn check_round(
        &mut self,
        raft: &Raft,
        now: u64,
        last_received: &BTreeMap<NodeId, u64>,
    ) -> CheckResult {
        let confirmed = self.round.take_if(|(round, _)| raft.is_round_confirmed(*round));
        let next = raft.next_round().map(|next| (next, now));
        self.round = self.round.filter(|(round, _)| Some(*round) < raft.next_round()).or(next);
        let Some((round, since)) = confirmed else { return Ok(()) };
        let is_valid = is_quorum(&self.membership, &|node| self.hears(node, since, last_received));
        ensure(is_valid, "round-confirmed-without-quorum", || {
            format!("round {round} began after {since} ns, but {last_received:?}: {self:?}")
        })
    }

    /// Whether the period began before `time`.
    pub fn covers(&self, time: u64) -> bool {
        self.since < time
    }

    /// Records a message that `from` sends to the leader.
    pub fn record_message(&mut self, from: NodeId, message: &Message, now: u64) {
        if message.term != self.term {
            return;
        }
        self.last_sent.insert(from, now);
        if let Body::Appended { matched } = message.body {
            let known = self.acknowledged.entry(from).or_default();
            *known = matched.max(*known);
        }
    }

    /// Checks a message that the leader sends to `to`. Reports:
    /// - `leader-grants-pre-vote`: it helps a candidate to depose it.
    /// - `heartbeat-commits-unmatched`: it tells a member to commit entries that may differ from its
    ///   own.
    pub fn check_own_message(&self, to: NodeId, message: &Message) -> CheckResult {
        let invariant = match message.body {
            _ if message.term != self.term => return Ok(()),
            Body::PreVoteReply { granted: true, .. } => "leader-grants-pre-vote",
            Body::Heartbeat { commit, .. }
                if commit > self.acknowledged.get(&to).copied().unwrap_or_default() =>
            {
                "heartbeat-commits-unmatched"
            }
            _ => return Ok(()),
        };
        ensure(false, invariant, || format!("the leader sends {message:?} to {to:?}: {self:?}"))
    }

    /// Checks a successful reply to a request that was issued at `issued_at`. A quorum must have
    /// been in the leader's term since then, or a newer leader might have committed a write before
    /// the request began.
    /// Reports `leadership-not-confirmed` if no message shows that.
    pub fn check_confirmed(&self, issued_at: u64) -> CheckResult {
        let confirms = |node| {
            node == self.node || self.last_sent.get(&node).is_some_and(|at| *at >= issued_at)
        };
        let is_valid = !self.covers(issued_at) || is_quorum(&self.membership, &confirms);
        ensure(is_valid, "leadership-not-confirmed", || {
            format!(
                "a request issued at {issued_at} ns succeeds, but no quorum has sent the leader a \
                 message since: {self:?}"
            )
        })
    }

    /// Checks that the leader has received packets from a quorum since `cutoff`. `last_received`
    /// has the time of the last packet from each node.
    /// Reports `isolated-leader` if it has not, because it should have stepped down.
    pub fn check_contact(&self, cutoff: u64, last_received: &BTreeMap<NodeId, u64>) -> CheckResult {
        let is_valid = !self.covers(cutoff)
            || is_quorum(&self.membership, &|node| self.hears(node, cutoff, last_received));
        ensure(is_valid, "isolated-leader", || {
            format!("the leader has not heard from a quorum since {cutoff} ns: {self:?}")
        })
    }

    /// Like [`Leadership::check_contact`], for an owner that starts a transaction.
    /// Reports `executed-without-write-quorum` if the write could not be acknowledged.
    pub fn check_write_quorum(
        &self,
        rule: QuorumRule,
        cutoff: u64,
        last_received: &BTreeMap<NodeId, u64>,
    ) -> CheckResult {
        let mut sets = std::iter::once(&self.membership.incoming).chain(&self.membership.outgoing);
        let is_valid = sets.all(|set| {
            let heard = set.voters.iter().filter(|node| self.hears(**node, cutoff, last_received));
            heard.count() >= copies_needed(rule, set.voters.len())
        });
        ensure(is_valid || !self.covers(cutoff), "executed-without-write-quorum", || {
            format!("the owner has not heard from {rule:?} voters since {cutoff} ns: {self:?}")
        })
    }

    fn hears(&self, node: NodeId, cutoff: u64, last_received: &BTreeMap<NodeId, u64>) -> bool {
        node == self.node || last_received.get(&node).is_some_and(|at| *at >= cutoff)
    }
}

#[cfg(test)]
mod tests {
    use quorate_node::raft::VoterSet;

    use super::*;
    use crate::outcome::assert_violates;

    /// Node 1 leads nodes 1 to 3 in term 2, from time 100.
    fn leadership() -> Leadership {
        let incoming = VoterSet { voters: [1, 2, 3].map(NodeId).into(), tie_breaker: None };
        Leadership::new(NodeId(1), Term(2), Membership { incoming, ..Membership::default() }, 100)
    }

    #[test]
    fn only_later_messages_from_voters_in_the_term_confirm_a_request() {
        let mut leadership = leadership();
        let reply = |term| Message { term: Term(term), body: Body::HeartbeatReply { round: 1 } };
        leadership.check_confirmed(100).expect("the request precedes the period");
        for (from, term, at) in [(2, 2, 199), (3, 3, 201), (9, 2, 201)] {
            leadership.record_message(NodeId(from), &reply(term), at);
            assert_violates(leadership.check_confirmed(200), "leadership-not-confirmed");
        }
        leadership.record_message(NodeId(2), &reply(2), 201);
        leadership.check_confirmed(200).expect("two of three");
    }

    #[test]
    fn detects_leader_that_hears_no_quorum() {
        let received = BTreeMap::from([(NodeId(2), 150), (NodeId(9), 300)]);
        leadership().check_contact(150, &received).expect("two of three");
        assert_violates(leadership().check_contact(151, &received), "isolated-leader");
        let write = |rule| leadership().check_write_quorum(rule, 150, &received);
        write(QuorumRule::Majority).expect("two of three");
        assert_violates(write(QuorumRule::All), "executed-without-write-quorum");
    }

    #[test]
    fn heartbeat_commits_only_acknowledged_entries() {
        let mut leadership = leadership();
        let message = |body| Message { term: Term(2), body };
        leadership.record_message(NodeId(2), &message(Body::Appended { matched: Index(5) }), 150);
        let heartbeat = message(Body::Heartbeat { commit: Index(5), round: 1, has_locks: false });
        leadership.check_own_message(NodeId(2), &heartbeat).expect("it has the entry");
        let result = leadership.check_own_message(NodeId(3), &heartbeat);
        assert_violates(result, "heartbeat-commits-unmatched");
    }

    #[test]
    fn detects_leader_that_grants_a_pre_vote() {
        let reply = |granted| Message {
            term: Term(2),
            body: Body::PreVoteReply { next: Term(3), granted },
        };
        leadership().check_own_message(NodeId(2), &reply(false)).expect("a refusal");
        assert_violates(
            leadership().check_own_message(NodeId(2), &reply(true)),
            "leader-grants-pre-vote",
        );
    }
}
