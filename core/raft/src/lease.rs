//! Leases, which let the leader of a shard's log answer reads without asking a quorum.
//!
//! A leader has a *lease* for [`LEASE`] from the start of each heartbeat round that a quorum answers.
//! Its successor commits nothing until every such lease has ended. Each voter says for how long it has
//! answered no heartbeat, and the successor waits until that time has reached [`LEASE_WAIT`] for all
//! that elected it. One of them is in the quorum of the last lease. The wait ends early once the nodes
//! that may have a lease have entered the successor's term.
//!
//! This is the only use of clocks for safety. It holds while every monotonic clock runs within 20% of
//! the true rate. The durations are constants, because nodes with different settings must agree on them.

use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;

use super::{NodeId, Raft, RoleState, SnapshotData, Term};
use crate::marks::sometimes;
use crate::time::Time;

/// The length of a lease. It spans two default heartbeat intervals, so that the next round renews it.
pub const LEASE: Duration = Duration::from_millis(200);
/// How long a lease can last by another clock: the leader's may be 20% slow, and the other 20% fast.
const LEASE_WAIT: Duration = Duration::from_millis(300);
/// Rounds that begin within this time count from the start of the first, which bounds their list.
const ROUND_RESOLUTION: Duration = Duration::from_millis(10);

/// A node's record of the leases that it may have granted.
///
/// Its times are *steady*: they leave out what the clock has [skipped](Raft::set_skipped_time).
#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Debug)]
pub(super) struct Grants {
    is_enabled: bool,
    skipped: Duration,
    /// When this node last answered a heartbeat, or started.
    answered: Time,
    /// During a campaign: when the leases that its voters may have granted end.
    last_end: Time,
    /// A leader that has asked this node to take over, and its term. No earlier leader has a lease.
    predecessor: Option<(Term, NodeId)>,
}

impl Grants {
    pub(super) fn new(now: Time) -> Self {
        let skipped = Duration::ZERO;
        Self { is_enabled: false, skipped, answered: now, last_end: now, predecessor: None }
    }

    fn steady(&self, now: Time) -> Time {
        Time::ZERO + now.since(Time::ZERO + self.skipped)
    }

    /// Records that this node answers a heartbeat, which may extend its leader's lease.
    pub(super) fn record_answer(&mut self, now: Time) {
        self.answered = self.steady(now);
    }
}

/// A leader's own lease, and its wait for those of earlier leaders.
#[cfg_attr(feature = "model", derive(Clone))]
#[derive(Default, Debug)]
pub(super) struct Lease {
    /// The first of each group of recent heartbeat rounds, with its start.
    rounds: VecDeque<(u64, Time)>,
    /// The end of the lease under the current membership.
    until: Time,
    /// The nodes that may still have a lease of an earlier term.
    rivals: BTreeSet<NodeId>,
}

impl Lease {
    pub(super) fn begin_round(&mut self, round: u64, now: Time) {
        if self.rounds.back().is_none_or(|(_, began)| now.since(*began) >= ROUND_RESOLUTION) {
            self.rounds.retain(|(_, began)| now.since(*began) < LEASE);
            self.rounds.push_back((round, now));
        }
    }

    /// A time at which `round` had not begun, if it is recent.
    pub(super) fn start_of(&self, round: u64) -> Option<Time> {
        self.rounds.iter().rev().find(|(first, _)| *first <= round).map(|(_, began)| *began)
    }

    /// Whether an earlier leader may still serve reads, so that nothing may be committed.
    pub(super) fn has_rivals(&self) -> bool {
        !self.rivals.is_empty()
    }
}

impl Raft {
    /// Lets this node take leases, and tell candidates of those that it has granted. Every other node
    /// must be of a release that waits for them.
    pub fn enable_leases(&mut self, is_enabled: bool) {
        self.grants.is_enabled = is_enabled;
    }

    /// Sets the total time by which the node's clock may have jumped ahead. That time does not count
    /// towards the end of another node's lease.
    pub fn set_skipped_time(&mut self, skipped: Duration) {
        self.grants.skipped = skipped;
    }

    /// The time before which no other node can commit an entry that this leader lacks. It is in the
    /// past unless this node is an established leader with a lease.
    #[must_use]
    pub fn lease_end(&self) -> Time {
        match &self.role_state {
            RoleState::Leader(leading) if self.is_established_leader() => leading.lease.until,
            _ => Time::ZERO,
        }
    }

    /// Whether answers to heartbeats give this node a lease. A leader that has lost its vote takes
    /// none, so a successor has to wait only for voters.
    #[must_use]
    pub fn takes_leases(&self) -> bool {
        self.grants.is_enabled && self.log.membership().is_voter(self.settings.node)
    }

    /// On the leader: records that `member` has answered, in this term, a heartbeat that was not sent
    /// before `began`.
    pub fn extend_lease(&mut self, member: NodeId, began: Time) {
        if let RoleState::Leader(leading) = &mut self.role_state
            && let Some(progress) = leading.progress.get_mut(&member)
            && progress.lease_end < began + LEASE
        {
            progress.lease_end = began + LEASE;
            self.update_lease();
        }
    }

    /// Computes the lease again, after an answer or a change of the membership.
    pub(super) fn update_lease(&mut self) {
        const NEVER: Time = Time(u64::MAX);
        let (me, takes_leases) = (self.settings.node, self.takes_leases());
        let RoleState::Leader(leading) = &self.role_state else { return };
        let end = |node| match leading.progress.get(&node) {
            Some(progress) if takes_leases => progress.lease_end,
            // A leader that is a quorum by itself cannot be replaced without its own vote.
            _ if node == me => NEVER,
            _ => Time::ZERO,
        };
        let ends = leading.progress.keys().copied().chain([me]).map(end);
        let until = ends.filter(|until| self.quorum_met(|node| end(node) >= *until)).max();
        if let RoleState::Leader(leading) = &mut self.role_state {
            leading.lease.until = until.unwrap_or(Time::ZERO);
        }
    }

    /// For how long this node has answered no heartbeat, up to the time that matters to a candidate.
    fn silence(&self, now: Time) -> Duration {
        // The shared heartbeats of a sleeping log are answered without its knowledge.
        if self.is_leader_asleep {
            return Duration::ZERO;
        }
        self.grants.steady(now).since(self.grants.answered).min(LEASE_WAIT)
    }

    /// The same in milliseconds, for a vote, if the candidate can read it.
    pub(super) fn silence_ms(&self, now: Time) -> Option<u16> {
        if self.grants.is_enabled {
            u16::try_from(self.silence(now).as_millis()).ok()
        } else {
            None
        }
    }

    /// Notes that this node's leader has asked it to take over.
    pub(super) fn record_predecessor(&mut self, leader: NodeId) {
        // A leader that has committed nothing may itself be waiting for a lease to end.
        let is_established = self.log.term_at(self.commit) == Some(self.term);
        self.grants.predecessor = is_established.then_some((self.term, leader));
    }

    /// Begins a campaign with the lease that this node itself may have granted.
    pub(super) fn begin_lease_wait(&mut self, now: Time) {
        self.grants.last_end = self.grants.steady(now) + (LEASE_WAIT - self.silence(now));
    }

    /// Adds the lease that a voter may have granted. One that does not say may have just done so.
    pub(super) fn extend_lease_wait(&mut self, now: Time, silence_ms: Option<u16>) {
        let silence = Duration::from_millis(silence_ms.unwrap_or(0).into());
        let end = self.grants.steady(now) + LEASE_WAIT.saturating_sub(silence);
        self.grants.last_end = self.grants.last_end.max(end);
    }

    /// The state of a leader that has just been elected.
    pub(super) fn new_lease(&self) -> Lease {
        let mut rivals = self.other_voters();
        match self.grants.predecessor {
            // No one takes a lease on the configuration log.
            _ if self.settings.snapshot_data == SnapshotData::Inline => rivals.clear(),
            Some((term, leader)) if term.next() == self.term => rivals.retain(|it| *it == leader),
            _ => {}
        }
        Lease { rivals, ..Lease::default() }
    }

    /// When the leader's wait for earlier leases ends, if it is waiting.
    pub(super) fn lease_wait_end(&self) -> Option<Time> {
        let is_waiting = self.leader_state().is_some_and(|it| it.lease.has_rivals());
        is_waiting.then(|| self.grants.last_end + self.grants.skipped)
    }

    /// On the leader: stops waiting for `member`, which has entered this term, or for all once their
    /// leases have ended.
    pub(super) fn shorten_lease_wait(&mut self, now: Time, member: Option<NodeId>) {
        let Some(end) = self.lease_wait_end() else { return };
        let RoleState::Leader(leading) = &mut self.role_state else { return };
        leading.lease.rivals.retain(|rival| now < end && Some(*rival) != member);
        if leading.lease.has_rivals() {
            sometimes!(SuccessorAwaitsLease);
        } else {
            self.advance_commit(now);
        }
    }
}
