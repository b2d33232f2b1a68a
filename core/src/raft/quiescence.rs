//! Recognizes a replica that has nothing to do but exchange heartbeats. These are only queries:
//! such a replica follows the same protocol as any other.

use super::progress::ProgressState;
use super::{Body, Message, NodeId, Raft, RoleState};
use crate::time::Time;

impl Raft {
    /// Whether the whole log is durable and committed, and nothing is in flight. On the leader,
    /// every member must also either have the whole log or be inactive.
    pub(crate) fn is_quiescent(&self, now: Time) -> bool {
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

    /// Whether `message` would leave a quiescent replica quiescent: a heartbeat without a new
    /// commit index, or a reply from a member that is still active.
    pub(crate) fn is_routine(&self, now: Time, from: NodeId, message: &Message) -> bool {
        message.term == self.term
            && match message.body {
                Body::Heartbeat { commit, .. } => {
                    self.leader == Some(from) && commit <= self.commit
                }
                Body::HeartbeatReply { .. } => self.is_active(now, from),
                _ => false,
            }
    }

    /// On the leader, the number of other members that have responded within an election timeout.
    pub(crate) fn active_members(&self, now: Time) -> usize {
        let members = self.leader_state().into_iter().flat_map(|leading| leading.progress.keys());
        members.filter(|member| self.is_active(now, **member)).count()
    }
}
