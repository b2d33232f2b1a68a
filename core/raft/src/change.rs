//! Membership changes. Any change of the voters or the tie-breaker uses joint consensus.

use std::collections::BTreeSet;

use thiserror::Error;

use super::progress::Progress;
use super::{ConfigVersion, Index, Membership, NodeId, Payload, Raft, RoleState, VoterSet};
use crate::marks::sometimes;
use crate::time::Time;

/// A requested membership change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MembershipChange {
    /// The new voters and tie-breaker.
    pub voter_set: VoterSet,
    /// The voters of a later change, which count in no quorum yet. See [`Membership::announced`].
    pub announced: Option<VoterSet>,
    /// The members that are to receive the log without voting.
    pub learners: BTreeSet<NodeId>,
    /// The cluster configuration version that the change implements.
    pub version: ConfigVersion,
}

/// Why a membership change was rejected. Nothing was appended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Error)]
pub enum ChangeError {
    /// This node is not the leader.
    #[error("not the leader")]
    NotLeader,
    /// The leader has not committed an entry in its term, so it cannot tell whether a predecessor's
    /// change was committed.
    #[error("the leader has not committed an entry of its own term yet")]
    NoOwnEntry,
    /// Another change is in progress.
    #[error("a membership change is in progress")]
    InProgress,
    /// The current membership implements a later configuration version.
    #[error(
        "the change is for configuration version {requested}, but the membership is already at \
         version {current}"
    )]
    OldVersion {
        /// The version of the change.
        requested: ConfigVersion,
        /// The version of the current membership.
        current: ConfigVersion,
    },
    /// A new voter is not a learner, is unresponsive or has not caught up.
    #[error("node {0} is not a learner that has caught up")]
    NotCaughtUp(NodeId),
    /// There are no voters, the tie-breaker is not a voter, or a node is both voter and learner.
    #[error(
        "invalid membership: it needs at least one voter, the tie-breaker must be a voter, and no \
         voter may be a learner"
    )]
    Malformed,
    /// A leadership transfer is in progress.
    #[error("a leadership transfer is in progress")]
    Transferring,
}

impl Raft {
    /// Whether the membership is committed, and no change is announced or under way.
    #[must_use]
    pub fn is_membership_committed(&self) -> bool {
        let membership = self.membership();
        !membership.is_joint()
            && membership.announced.is_none()
            && self.membership_index() <= self.commit()
    }

    /// Starts a membership change and returns the index of its entry. If the voters or the
    /// tie-breaker change, that entry is a joint membership, and the node that leads when it
    /// commits appends the final one.
    ///
    /// # Errors
    /// A [`ChangeError`] if the change is rejected. Nothing is appended.
    pub fn change(&mut self, now: Time, change: MembershipChange) -> Result<Index, ChangeError> {
        self.check_change(now, &change)?;
        let MembershipChange { voter_set, announced, learners, version } = change;
        let current = self.log.membership();
        let outgoing = (voter_set != current.incoming).then(|| current.incoming.clone());
        let membership = Membership { incoming: voter_set, outgoing, announced, learners, version };
        Ok(self.append_membership(now, membership))
    }

    fn check_change(&self, now: Time, change: &MembershipChange) -> Result<(), ChangeError> {
        if !self.is_leader() {
            return Err(ChangeError::NotLeader);
        }
        if self.is_transferring() {
            return Err(ChangeError::Transferring);
        }
        if !self.is_established_leader() {
            return Err(ChangeError::NoOwnEntry);
        }
        let membership = self.log.membership();
        if membership.is_joint() || self.log.membership_index() > self.commit {
            return Err(ChangeError::InProgress);
        }
        if change.version < membership.version {
            let (requested, current) = (change.version, membership.version);
            return Err(ChangeError::OldVersion { requested, current });
        }
        let voters = &change.voter_set.voters;
        let tie_is_voter = change.voter_set.tie_breaker.is_none_or(|tie| voters.contains(&tie));
        if voters.is_empty() || !tie_is_voter || !voters.is_disjoint(&change.learners) {
            return Err(ChangeError::Malformed);
        }
        let mut new = voters.difference(&membership.incoming.voters);
        let lagging =
            new.find(|v| !membership.learners.contains(v) || !self.is_caught_up(now, **v));
        lagging.map_or(Ok(()), |voter| Err(ChangeError::NotCaughtUp(*voter)))
    }

    /// Appends a membership entry, which takes effect immediately, and starts replicating to new
    /// members.
    fn append_membership(&mut self, now: Time, membership: Membership) -> Index {
        assert!(self.log.membership_index() <= self.commit, "one membership change at a time");
        let last = self.log.last_index();
        let mut members = membership.members();
        members.remove(&self.settings.node);
        let index = self.append_own(Payload::Membership(membership));
        self.remember_progress();
        if let RoleState::Leader(leading) = &mut self.role_state {
            // Removed members get no further entries; they learn of their removal from the cluster
            // configuration.
            let progress = &mut leading.progress;
            progress.retain(|member, _| members.contains(member));
            for member in members {
                progress.entry(member).or_insert_with(|| Progress::new(last, now));
            }
        }
        self.update_lease();
        // With fewer voters, the existing acknowledgements may already form a quorum.
        self.advance_commit(now);
        index
    }

    /// Continues once the latest membership is committed: leaves joint consensus, or transfers
    /// leadership if this node is no longer a voter.
    pub(super) fn continue_change(&mut self, now: Time) {
        if !self.is_established_leader() || self.log.membership_index() > self.commit {
            return;
        }
        let current = self.log.membership();
        if current.is_joint() {
            // A leader that inherited the joint entry also gets here, once its first entry commits.
            let final_membership = Membership { outgoing: None, ..current.clone() };
            self.append_membership(now, final_membership);
        } else if !current.is_voter(self.settings.node) && !self.is_transferring() {
            sometimes!(LeaderNoLongerVoter);
            self.transfer_or_step_down(now);
        }
    }
}
