//! Shortcuts for a replica that has nothing to do but exchange heartbeats. It sends the same
//! messages as any other replica, and detects failures at the same time.

use std::time::Duration;

use super::progress::ProgressState;
use super::{Body, Index, Message, NodeId, Raft, RoleState, Term};
use crate::time::Time;

/// Answers heartbeats on behalf of a quiescent follower. It is small, so that a node can answer for
/// thousands of logs without loading each replica into the CPU's cache.
///
/// The replica must get no input until the responder is returned with [`Raft::resume`].
#[derive(Debug)]
pub struct HeartbeatResponder {
    leader: NodeId,
    /// The follower's term, which is durable.
    term: Term,
    commit: Index,
    /// When the last heartbeat was answered.
    heard: Option<Time>,
    /// The follower's election deadline, which applies until a heartbeat is answered.
    election_deadline: Time,
}

impl HeartbeatResponder {
    /// The reply to a heartbeat from the known leader without a new commit index. `None` for any
    /// other message, which the replica must handle.
    pub fn answer(&mut self, now: Time, from: NodeId, message: &Message) -> Option<Message> {
        let Body::Heartbeat { commit, round } = message.body else { return None };
        if (from, message.term) != (self.leader, self.term) || commit > self.commit {
            return None;
        }
        self.heard = Some(now);
        Some(Message { term: self.term, body: Body::HeartbeatReply { round } })
    }

    /// The earliest time at which the follower's election timeout may expire.
    pub fn earliest_election(&self, election_min: Duration) -> Time {
        self.heard.map_or(self.election_deadline, |heard| heard + election_min)
    }
}

impl Raft {
    /// Whether the whole log is durable and committed, and nothing is in flight. On the leader,
    /// a quorum must also be active, and every active member must have the whole log.
    pub fn is_quiescent(&self, now: Time) -> bool {
        let last = self.log.last_index();
        let is_settled = self.commit == last
            && self.outbox.is_empty()
            && !self.abstains
            && self.snapshot_needed().is_none();
        is_settled
            && match &self.role_state {
                RoleState::Follower => self.leader.is_some(),
                RoleState::PreCandidate { .. } | RoleState::Candidate { .. } => false,
                RoleState::Leader(leading) => {
                    let membership = self.log.membership();
                    !membership.is_joint()
                        && membership.is_voter(self.settings.node)
                        && self.quorum_met(|node| self.is_active(now, node))
                        && leading.transfer.is_none()
                        && !leading.unsent
                        && leading.notify_commit_at.is_none()
                        && leading.progress.iter().all(|(member, progress)| {
                            !self.counts_as_active(now, *member)
                                || progress.matched == last
                                    && progress.state == ProgressState::Replicate
                                    && progress.in_flight == 0
                        })
                }
            }
    }

    /// On a quiescent follower, creates its responder. `None` on the leader.
    pub fn heartbeat_responder(&self) -> Option<HeartbeatResponder> {
        let leader = self.leader.filter(|_| !self.is_leader())?;
        let Self { term, commit, election_deadline, .. } = *self;
        Some(HeartbeatResponder { leader, term, commit, heard: None, election_deadline })
    }

    /// Takes over from the responder, as if this replica had answered its heartbeats.
    pub fn resume(&mut self, responder: &HeartbeatResponder) {
        assert_eq!(responder.term, self.term, "the replica changed while it had a responder");
        if let Some(heard) = responder.heard {
            self.follow_leader(heard, responder.leader);
        }
    }

    /// Whether `message` would leave a quiescent leader quiescent: a heartbeat reply from a member
    /// that is still active.
    pub fn is_routine_reply(&self, now: Time, from: NodeId, message: &Message) -> bool {
        matches!(message.body, Body::HeartbeatReply { .. })
            && message.term == self.term
            && self.is_active(now, from)
    }

    /// Replaces [`Raft::tick`] on a quiescent leader whose active members are unchanged, and so are
    /// still a quorum. `next` is the time of the following heartbeat.
    pub fn tick_quiescent_leader(&mut self, next: Time) {
        if let RoleState::Leader(leading) = &mut self.role_state {
            (leading.heartbeat, leading.check_quorum) = (next, next);
            self.send_heartbeats();
        }
    }

    /// On the leader, the number of other members that have responded within an election timeout.
    pub fn active_members(&self, now: Time) -> usize {
        let members = self.leader_state().into_iter().flat_map(|leading| leading.progress.keys());
        members.filter(|member| self.is_active(now, **member)).count()
    }
}
