//! Leader election: terms, pre-votes, votes and leadership transfer.

use std::collections::BTreeSet;

use rand_core::Rng as _;

use super::progress::Progress;
use super::{
    Body, DurabilityBarrier, Index, LeaderState, Message, NodeId, Payload, Raft, Reads, RoleState,
    SnapshotData, Term, Transfer, TransferError, VoterSet,
};
use crate::marks::sometimes;
use crate::time::Time;

impl Raft {
    /// Handles a message with a higher term. Returns whether it needs further processing.
    pub(super) fn on_higher_term(&mut self, now: Time, from: NodeId, message: &Message) -> bool {
        match &message.body {
            // A pre-vote changes no state on either side.
            Body::PreVote { next, last_index, last_term } => {
                self.on_pre_vote(now, from, *next, *last_index, *last_term);
                return false;
            }
            // A node that returns with a higher term must not disrupt a live leader.
            Body::Vote { transfer: false, .. } if self.has_live_leader(now) => {
                sometimes!(DisruptionIgnored);
                return false;
            }
            _ => {}
        }
        self.become_follower(now, message.term);
        true
    }

    /// Responds to a request from an earlier term, so that its sender learns the current one.
    pub(super) fn on_lower_term(&mut self, from: NodeId, message: &Message) {
        let body = match &message.body {
            Body::Append { prev_index, .. } => Body::AppendRefused {
                prev_index: *prev_index,
                hint_index: self.log.snapshot().index,
                hint_term: self.log.snapshot().term,
            },
            // Do not echo the round. The sender may lead again in the current term, where rounds
            // start over, and would take the reply as confirming its reads.
            Body::Heartbeat { .. } | Body::Install { .. } => Body::HeartbeatReply { round: 0 },
            Body::PreVote { next, .. } => Body::PreVoteReply { next: *next, granted: false },
            Body::Vote { .. } => {
                Body::VoteReply { granted: false, silence_ms: None, has_locks: false }
            }
            _ => return,
        };
        self.send(from, body, DurabilityBarrier::HardState);
    }

    /// Whether this node leads, or has heard from a leader within the minimum election timeout. It
    /// then rejects candidates.
    fn has_live_leader(&self, now: Time) -> bool {
        let is_recent = |heard| now.since(heard) < self.settings.election_min;
        self.is_leader()
            || self.follows_sleeper()
            || (self.leader.is_some() && self.leader_heard.is_some_and(is_recent))
    }

    /// Becomes a follower in `term`, with no known leader.
    pub(super) fn become_follower(&mut self, now: Time, term: Term) {
        self.enter_term(term);
        self.reset_election(now);
    }

    /// Advances to `term`, clears the vote and the leader, and drops messages held back from the
    /// old term.
    pub(super) fn enter_term(&mut self, term: Term) {
        assert!(term > self.term, "the term must increase");
        self.reset_role();
        self.term = term;
        self.vote = None;
        self.leader = None;
        self.leader_heard = None;
        self.outbox.drop_held();
        self.write_state();
    }

    /// Steps down without changing the term.
    pub(super) fn step_down(&mut self, now: Time) {
        self.reset_role();
        self.leader = None;
        self.leader_heard = None;
        self.reset_election(now);
    }

    pub(super) fn reset_role(&mut self) {
        self.role_state = RoleState::Follower;
    }

    /// Recognizes `leader` as the leader of the current term.
    pub(super) fn follow_leader(&mut self, now: Time, leader: NodeId) {
        let me = self.settings.node;
        assert!(!self.is_leader(), "two leaders in one term: {leader:?} and {me:?}");
        assert!(self.leader.is_none_or(|known| known == leader), "two leaders in one term");
        self.role_state = RoleState::Follower;
        self.leader = Some(leader);
        self.leader_heard = Some(now);
        if std::mem::take(&mut self.is_leader_asleep) {
            self.grants.record_answer(now);
        }
        self.reset_election(now);
    }

    pub(super) fn campaign_if_voter(&mut self, now: Time) {
        // A learner does not campaign, but it does vote, because it may have been promoted without
        // knowing. A voter removed by an uncommitted entry still campaigns: the others may lack
        // that entry and need its vote, which it would never grant because its log is longer
        // (Ongaro's thesis, section 4.2.2).
        if self.abstains || self.is_frozen || self.first_lost().is_some() || !self.may_vote() {
            sometimes!(self.abstains, VoterAbstains);
            // Forget a leader that has been silent for too long, since it may have been deposed.
            let silent = |heard| now.since(heard) >= self.settings.election_min;
            if self.leader_heard.is_none_or(silent) {
                self.leader = None;
                self.leader_heard = None;
            }
            return;
        }
        let me = self.settings.node;
        if matches!(&self.role_state, RoleState::Candidate { granted, .. } if !granted.contains(&me))
        {
            // The node's own vote is still being persisted. A new term would need a new write, so a
            // disk slower than the election timeout would never complete an election.
            sometimes!(OwnVoteSlow);
            return;
        }
        self.pre_campaign(now);
    }

    /// Campaigns now if the log is in its first term, in which it has no leader, and this node is
    /// the tie-breaker. The other voters wait for their election timeout, so the vote is not split.
    pub fn campaign_if_first(&mut self, now: Time) {
        let tie_breaker = self.log.membership().incoming.tie_breaker;
        if self.term == Term(1) && tie_breaker == Some(self.settings.node) {
            self.reset_election(now);
            self.campaign_if_voter(now);
        }
    }

    fn pre_campaign(&mut self, now: Time) {
        self.campaigns += 1;
        self.leader = None;
        // Keep the votes of the current term: with slow disks, the missing ones may still arrive.
        let votes = match &mut self.role_state {
            RoleState::Candidate { granted: votes, .. } | RoleState::PreCandidate { votes, .. } => {
                std::mem::take(votes)
            }
            RoleState::Follower | RoleState::Leader(_) => BTreeSet::new(),
        };
        let granted = BTreeSet::from([self.settings.node]);
        self.role_state = RoleState::PreCandidate { granted, refused: BTreeSet::new(), votes };
        if self.quorum_met(|node| node == self.settings.node) {
            self.campaign(now, false);
            return;
        }
        let body = Body::PreVote {
            next: self.term.next(),
            last_index: self.log.last_index(),
            last_term: self.log.last_term(),
        };
        for voter in self.other_voters() {
            self.send(voter, body.clone(), DurabilityBarrier::HardState);
        }
    }

    fn campaign(&mut self, now: Time, transfer: bool) {
        assert!(!self.abstains, "a node with a damaged log must not campaign");
        let skipped = self.terms_to_skip();
        self.become_follower(now, Term(self.term.next().0 + skipped));
        self.vote = Some(self.settings.node);
        self.write_state();
        self.begin_lease_wait(now);
        self.role_state =
            RoleState::Candidate { granted: BTreeSet::new(), refused: BTreeSet::new() };
        let (last_index, last_term) = (self.log.last_index(), self.log.last_term());
        let body = Body::Vote { last_index, last_term, transfer };
        for voter in self.other_voters() {
            self.send(voter, body.clone(), DurabilityBarrier::HardState);
        }
    }

    /// The number of terms to skip, at random, in a sole voter's first election after a restart.
    ///
    /// No peer can notice that such a node was restored from a backup. If it reused a term, new
    /// entries would get the index and term of lost ones, and so would the session IDs derived from
    /// them.
    fn terms_to_skip(&mut self) -> u64 {
        let alone =
            self.settings.snapshot_data == SnapshotData::External && self.other_voters().is_empty();
        let had_leader = self.log.last_index() > Index(1);
        if alone && had_leader && self.campaigns <= 1 {
            // Sixteen random bits: up to 65,535 terms.
            u64::from(self.rng.next_u32() >> 16)
        } else {
            0
        }
    }

    pub(super) fn other_voters(&self) -> BTreeSet<NodeId> {
        let mut voters = self.log.membership().voters();
        voters.remove(&self.settings.node);
        voters
    }

    pub(super) fn on_pre_vote(
        &mut self,
        now: Time,
        from: NodeId,
        next: Term,
        last_index: Index,
        last_term: Term,
    ) {
        let can_vote = next > self.term
            || (next == self.term
                && self.leader.is_none()
                && self.vote.is_none_or(|vote| vote == from));
        let granted =
            can_vote && !self.has_live_leader(now) && self.log.is_up_to_date(last_index, last_term);
        // On slow links, campaigns overlap and would split the vote. Only once, since the other node
        // may be unable to win.
        let is_rival =
            matches!(&self.role_state, RoleState::PreCandidate { votes, .. } if votes.is_empty());
        let has_priority = (last_term, last_index, self.settings.node)
            > (self.log.last_term(), self.log.last_index(), from);
        if granted && is_rival && has_priority && self.pace() > 1 && self.yielded_in < self.term {
            self.yielded_in = self.term;
            // Its request for a vote is due within a round trip, which is half of a paced timeout.
            // Three quarters of that timeout allow for one and a half round trips.
            let patience = self.settings.election_min * self.pace() * 3 / 4;
            self.election_deadline = self.election_deadline.min(now + patience);
            self.reset_role();
        }
        self.send(from, Body::PreVoteReply { next, granted }, DurabilityBarrier::HardState);
    }

    pub(super) fn on_pre_vote_reply(&mut self, now: Time, from: NodeId, next: Term, granted: bool) {
        if next != self.term.next() {
            return;
        }
        let RoleState::PreCandidate { granted: yes, refused: no, .. } = &mut self.role_state else {
            return;
        };
        if granted {
            yes.insert(from)
        } else {
            no.insert(from)
        };
        let (yes, no) = (yes.clone(), no.clone());
        if self.quorum_met(|node| yes.contains(&node)) {
            self.campaign(now, false);
        } else if self.quorum_refused(&no) {
            self.role_state = RoleState::Follower;
        }
    }

    fn quorum_refused(&self, no: &BTreeSet<NodeId>) -> bool {
        self.quorum().is_lost(|node| no.contains(&node))
    }

    pub(super) fn on_vote(
        &mut self,
        now: Time,
        from: NodeId,
        last_index: Index,
        last_term: Term,
        transfer: bool,
    ) {
        let can_vote = self.vote.is_none_or(|vote| vote == from) && self.leader.is_none();
        let is_loyal = self.has_live_leader(now) && !transfer;
        let granted = can_vote && !is_loyal && self.log.is_up_to_date(last_index, last_term);
        if granted {
            if self.vote.is_none() {
                self.vote = Some(from);
                self.write_state();
            }
            self.role_state = RoleState::Follower;
            self.reset_election(now);
        }
        let (silence_ms, has_locks) = (self.silence_ms(now), self.has_locks());
        self.send(
            from,
            Body::VoteReply { granted, silence_ms, has_locks },
            DurabilityBarrier::HardState,
        );
    }

    pub(super) fn count_vote(&mut self, now: Time, from: NodeId, granted: bool) {
        let me = self.settings.node;
        let (yes, no) = match &mut self.role_state {
            RoleState::Candidate { granted: yes, refused: no } => {
                if granted {
                    yes.insert(from)
                } else {
                    no.insert(from)
                };
                (yes.clone(), no.clone())
            }
            // A late vote counts only if this process ran the campaign. Before a restart, the node
            // may already have led in this term.
            RoleState::PreCandidate { votes, .. } if granted && votes.contains(&me) => {
                votes.insert(from);
                (votes.clone(), BTreeSet::new())
            }
            _ => return,
        };
        if self.quorum_met(|node| yes.contains(&node)) {
            let membership = self.log.membership();
            sometimes!(membership.is_joint(), ElectedUnderJoint);
            let is_half =
                |set: &VoterSet| 2 * set.voters.intersection(&yes).count() == set.voters.len();
            sometimes!(is_half(&membership.incoming), ElectedByTieBreaker);
            self.become_leader(now);
        } else if self.quorum_refused(&no) {
            self.role_state = RoleState::Follower;
        }
    }

    fn become_leader(&mut self, now: Time) {
        assert_eq!(self.vote, Some(self.settings.node));
        assert!(self.first_lost().is_none(), "a leader must have all of its uncommitted entries");
        let last = self.log.last_index();
        let mut members = self.log.membership().members();
        members.remove(&self.settings.node);
        let progress = members.into_iter().map(|m| (m, Progress::new(last, now))).collect();
        self.leader = Some(self.settings.node);
        self.leader_heard = Some(now);
        self.role_state = RoleState::Leader(Box::new(LeaderState {
            progress,
            durable: Index::ZERO,
            term_start: last.next(),
            round: 0,
            reads: Reads::default(),
            lease: self.new_lease(),
            transfer: None,
            unsent: true,
            notify_commit_at: None,
            notice_round: 1,
            check_quorum: now + self.settings.election_max,
            heartbeat: now,
        }));
        self.append_own(Payload::Empty);
        self.update_lease();
        self.tick_leader(now);
    }

    /// Transfers leadership to `to` once it has the whole log. Proposals are rejected meanwhile. If
    /// the transfer does not complete within an election timeout, this node remains leader.
    ///
    /// # Errors
    /// A [`TransferError`] if the transfer cannot start. Nothing changes.
    pub fn transfer(&mut self, now: Time, to: NodeId) -> Result<(), TransferError> {
        let is_voter = self.log.membership().incoming.voters.contains(&to);
        let deadline = now + self.settings.election_max * self.pace();
        let RoleState::Leader(leading) = &mut self.role_state else {
            return Err(TransferError::NotLeader);
        };
        if to == self.settings.node || !is_voter || !leading.progress.contains_key(&to) {
            return Err(TransferError::NotVoter);
        }
        leading.transfer = Some(Transfer { to, deadline, sent: false });
        self.send_entries(now, to, true);
        self.continue_transfer();
        Ok(())
    }

    /// Transfers leadership to the best transferee, or steps down if there is none.
    pub(super) fn transfer_or_step_down(&mut self, now: Time) {
        let best = self.best_transferee(now, |_| true);
        let started = best.is_some_and(|to| self.transfer(now, to).is_ok());
        if !started {
            self.step_down(now);
        }
    }

    /// The best target for a leadership transfer: the active voter with the highest match index
    /// among those that `is_eligible` accepts.
    #[must_use]
    pub fn best_transferee(
        &self,
        now: Time,
        is_eligible: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let me = self.settings.node;
        let voters = &self.log.membership().incoming.voters;
        let others = voters.iter().filter(|v| **v != me && is_eligible(**v));
        let candidates = others.filter(|v| self.is_active(now, **v));
        candidates.max_by_key(|v| (self.matched(**v), std::cmp::Reverse(**v))).copied()
    }

    pub(super) fn continue_transfer(&mut self) {
        let last = self.log.last_index();
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        let Some(transfer) = &mut leading.transfer else { return };
        let is_up_to_date = leading.progress.get(&transfer.to).is_some_and(|p| p.matched == last);
        if is_up_to_date && !transfer.sent {
            transfer.sent = true;
            let to = transfer.to;
            self.send(to, Body::TimeoutNow, DurabilityBarrier::NoWait);
        }
    }

    pub(super) fn on_timeout_now(&mut self, now: Time, from: NodeId) {
        let me = self.settings.node;
        let may_lead = self.log.membership().is_voter(me) && self.first_lost().is_none();
        if self.leader == Some(from) && may_lead {
            self.record_predecessor(from);
            self.lock_notice.on_transfer();
            self.campaign(now, true);
        }
    }
}
