//! Lets a log without work do without heartbeats of its own.
//!
//! A quiescent leader *falls asleep*. The caller then exchanges one heartbeat per peer for all sleeping
//! logs. Until it reports otherwise, the leader counts its members as active, and they reject
//! candidates and have no election timeout.

use serde::{Deserialize, Serialize};

use super::progress::ProgressState;
use super::{Body, Index, Message, NodeId, Raft, RoleState, Term};
use crate::time::Time;

/// The last entry of a sleeping log. It is committed, and is from its leader's term.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SleepPoint {
    /// The term of the last entry, in which the leader was elected.
    pub term: Term,
    /// The index of the last entry, which is also the commit index.
    pub index: Index,
}

impl Raft {
    /// Whether the whole log is durable and committed, and nothing is in flight. On the leader,
    /// a quorum must also be active, and every active member must have the whole log. A follower's
    /// leader must be asleep.
    pub fn is_quiescent(&self, now: Time) -> bool {
        let last = self.log.last_index();
        let is_settled = self.commit == last
            && self.outbox.is_empty()
            && !self.abstains
            && self.snapshot_needed().is_none();
        is_settled
            && match &self.role_state {
                RoleState::Follower => self.follows_sleeper(),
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

    /// Puts a quiescent leader to sleep. Returns each other member, with the time of its last response
    /// if it is active. Only the active ones may be told the [`SleepPoint`]. A heartbeat round begins.
    ///
    /// [`Raft::wake`] must precede any input that can cause work.
    pub fn fall_asleep(&mut self, now: Time) -> (SleepPoint, Vec<(NodeId, Option<Time>)>) {
        assert!(self.is_established_leader() && self.is_quiescent(now), "the log has work to do");
        let last_active = |(member, progress): (&NodeId, &super::Progress)| {
            (*member, self.is_active(now, *member).then_some(progress.last_active))
        };
        let all = self.leader_state().into_iter().flat_map(|leading| &leading.progress);
        let members: Vec<_> = all.map(last_active).collect();
        for (member, _) in members.iter().filter(|(_, last_active)| last_active.is_some()) {
            self.set_member_silent(*member, None);
        }
        if let RoleState::Leader(leading) = &mut self.role_state {
            leading.round += 1;
        }
        (SleepPoint { term: self.term, index: self.commit }, members)
    }

    /// On a sleeping leader: reports since when a member that sleeps with it has been silent, or with
    /// `None` that it answers again.
    pub fn set_member_silent(&mut self, member: NodeId, since: Option<Time>) {
        if let RoleState::Leader(leading) = &mut self.role_state
            && let Some(progress) = leading.progress.get_mut(&member)
        {
            progress.is_asleep = since.is_none();
            progress.last_active = progress.last_active.max(since.unwrap_or(Time::ZERO));
        }
    }

    /// On a sleeping leader: records which members `have_answered`, in this term, a shared heartbeat that
    /// was sent after the current round began. If that confirms the round, begins the next one and
    /// returns true.
    pub fn advance_shared_round(&mut self, have_answered: impl Fn(NodeId) -> bool) -> bool {
        let RoleState::Leader(leading) = &mut self.role_state else { return false };
        let round = leading.round;
        for (_, progress) in leading.progress.iter_mut().filter(|(it, _)| have_answered(**it)) {
            progress.round = round;
        }
        let is_confirmed = self.is_round_confirmed(round);
        if let RoleState::Leader(leading) = &mut self.role_state {
            leading.round += u64::from(is_confirmed);
        }
        is_confirmed
    }

    /// Resumes the timers of a replica whose caller has not run them. `heard` gives the last answer of
    /// each member to a shared heartbeat.
    pub fn wake(&mut self, now: Time, heard: impl Fn(NodeId) -> Time) {
        if let RoleState::Leader(leading) = &mut self.role_state {
            for (member, progress) in leading.progress.iter_mut().filter(|(_, it)| it.is_asleep) {
                progress.is_asleep = false;
                progress.last_active = progress.last_active.max(heard(*member));
            }
        } else if self.election_deadline < now {
            // The other voters may wake at the same time.
            self.election_deadline = now + self.random(self.settings.heartbeat / 2);
        }
    }

    /// Whether `message` leaves a sleeping leader without work: a late reply to its last heartbeats.
    pub fn is_routine_reply(&self, from: NodeId, message: &Message) -> bool {
        matches!(message.body, Body::HeartbeatReply { .. })
            && message.term == self.term
            && self.progress_of(from).is_some_and(|progress| progress.is_asleep)
    }

    /// Follows a `leader` that sleeps at `point`, until a message or [`Raft::leader_fell_silent`] ends
    /// that. Returns false and changes nothing unless this replica is in that term and has that entry.
    pub fn follow_sleeper(&mut self, now: Time, leader: NodeId, point: SleepPoint) -> bool {
        let is_current = !self.abstains
            && !self.is_frozen
            && self.term == point.term
            && self.log.term_at(point.index) == Some(point.term);
        if is_current {
            self.follow_leader(now, leader);
            self.commit_to(point.index);
            self.is_leader_asleep = true;
        }
        is_current
    }

    /// Whether this replica follows a sleeping leader.
    pub fn follows_sleeper(&self) -> bool {
        self.is_leader_asleep && self.leader.is_some() && !self.is_leader()
    }

    /// Restarts the election timeout of a sleeping leader's follower, from the time at which the leader
    /// was last `heard`.
    pub fn leader_fell_silent(&mut self, now: Time, heard: Time) {
        if self.follows_sleeper()
            && let Some(leader) = self.leader
        {
            self.follow_leader(heard, leader);
            // The clock may have jumped since `heard`.
            self.grants.record_answer(now);
        }
    }
}
