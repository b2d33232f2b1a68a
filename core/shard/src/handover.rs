//! Decides when the owner gives up its shard, and pauses writes for a copy that is catching up.

use std::time::Duration;

use super::copy::LocalCopy;
use super::environment::Environment;
use quorate_raft::Raft;
use quorate_raft::ids::{NodeId, Term};
use quorate_raft::time::Time;
use quorate_sql::RequestError;

/// Minimum time between leadership transfer attempts, and between write pauses.
const TRANSFER_RETRY_INTERVAL: Duration = Duration::from_secs(5);

/// How long one call of [`Handover::defer_handover`] lasts.
const HANDOVER_DELAY: Duration = Duration::from_secs(1);
/// A leader whose copy has been unwritable for this many grace periods hands the shard to any
/// transferee, or else fails the waiting requests. The copy is reported as faulty after the first,
/// which leaves the second for a move to the preferred owner.
const UNWRITABLE_GRACE_PERIODS: u32 = 2;
/// A caretaker waits for this many grace periods between attempts to hand its shard over.
const CARETAKER_RETRY_GRACE_PERIODS: u32 = 2;

/// This replica's tenure as the leader, and its attempts to end it.
#[derive(Debug)]
pub(super) struct Handover {
    /// The term in which this replica leads, as of the last check.
    leader_term: Option<Term>,
    /// Since when this replica has been leading without a writable copy.
    unwritable_since: Option<Time>,
    /// A leader with a broken copy keeps its leadership until this time.
    lead_until: Time,
    /// The earliest time for the next leadership transfer.
    next_transfer: Time,
    /// Since when a transfer has waited for the open transactions.
    pending_since: Option<Time>,
    /// Writes are paused until this time, so that another copy can catch up.
    writes_paused_until: Time,
    /// The earliest time for the next write pause.
    next_write_pause: Time,
}

impl Handover {
    pub(super) fn new(now: Time) -> Self {
        Self {
            leader_term: None,
            unwritable_since: None,
            lead_until: Time::ZERO,
            next_transfer: now,
            pending_since: None,
            writes_paused_until: now,
            next_write_pause: now,
        }
    }

    /// Returns true if this replica has gained or lost leadership, or leads in a new term.
    pub(super) fn observe_role(&mut self, raft: &Raft) -> bool {
        let term = raft.is_leader().then(|| raft.term());
        let has_changed = std::mem::replace(&mut self.leader_term, term) != term;
        if has_changed {
            self.unwritable_since = None;
        }
        has_changed
    }

    /// Whether a leadership transfer is waiting, so that no new interactive transaction may begin.
    pub(super) fn is_transfer_pending(&self) -> bool {
        self.pending_since.is_some()
    }

    /// Since when it has been waiting.
    pub(super) fn pending_since(&self) -> Option<Time> {
        self.pending_since
    }

    /// Allows another transfer at once, because an operator has chosen another owner.
    pub(super) fn end_backoff(&mut self, now: Time) {
        self.next_transfer = now;
    }

    /// The node to which leadership is to be transferred now. `is_busy` says whether the owner has work to finish first, if it has
    /// waited since the given time.
    pub(super) fn due_transfer(
        &mut self,
        raft: &Raft,
        env: &Environment,
        copy: &LocalCopy,
        is_busy: impl Fn(Time) -> bool,
    ) -> Option<NodeId> {
        let (now, membership) = (env.now, raft.membership());
        let since = self.pending_since.unwrap_or(now);
        // An owner that is about to lose its vote lets its transactions end first.
        let next = membership.announced.as_ref().unwrap_or(&membership.incoming);
        let is_leaving = !next.voters.contains(&raft.node());
        // A transaction could not insert here, and the static owner is about to take over.
        // Test: `changes_of_the_static_owner_fail_no_transaction`.
        let static_owner = env.policy.static_owner.as_ref().and_then(|owner| owner.node);
        let is_interim = static_owner.is_some_and(|node| {
            env.policy.preferred == Some(node)
                && next.voters.contains(&node)
                && raft.is_caught_up(now, node)
        });
        let transferee = self.choose_transferee(raft, env, copy);
        // An owner that cannot write would never finish its work.
        let waits = transferee.is_some()
            && !self.is_unwritable_for(now, env.limits.grace_period)
            && is_busy(since);
        self.pending_since =
            (raft.is_leader() && (is_leaving || is_interim || waits)).then_some(since);
        let (Some(transferee), false) = (transferee, waits) else { return None };
        // A transferee with an outdated configuration hands the shard back. A caretaker soon tries
        // again, because it refuses inserts.
        self.next_transfer = now
            + match env.policy.static_owner {
                Some(_) => env.limits.grace_period * CARETAKER_RETRY_GRACE_PERIODS,
                None => TRANSFER_RETRY_INTERVAL,
            };
        Some(transferee)
    }

    /// Whether the last leadership transfer is too recent for another.
    pub(super) fn is_backing_off(&self, now: Time) -> bool {
        now < self.next_transfer
    }

    /// Whether this replica leads without a writable copy.
    pub(super) fn is_unwritable(&self) -> bool {
        self.unwritable_since.is_some()
    }

    fn is_unwritable_for(&self, now: Time, duration: Duration) -> bool {
        self.unwritable_since.is_some_and(|since| now.since(since) >= duration)
    }

    /// The node that should lead now: the preferred owner, or any peer if this copy cannot be
    /// written.
    ///
    /// An impaired owner tries again as soon as a transfer has failed, and starts no write in between.
    ///
    /// The second case waits an extra grace period so that the fault is reported first. Until the
    /// configuration prefers another owner, the transferee would transfer leadership straight back.
    fn choose_transferee(
        &mut self,
        raft: &Raft,
        env: &Environment,
        copy: &LocalCopy,
    ) -> Option<NodeId> {
        let (now, membership) = (env.now, raft.membership());
        // A broken copy may be the reason why no entry of this term commits: a follower may need
        // entries that only another leader can read.
        let may_transfer =
            raft.is_established_leader() || raft.is_leader() && copy.broken().is_some();
        if !may_transfer || raft.is_transferring() {
            return None;
        }
        if copy.is_writable() {
            self.unwritable_since = None;
        } else if self.unwritable_since.is_none() {
            self.unwritable_since = Some(now);
        }
        if self.is_backing_off(now) && !env.policy.is_impaired {
            return None;
        }
        let me = raft.node();
        let grace_period = env.limits.grace_period;
        // A learner cannot take over yet, and trying would delay the next attempt.
        let is_voter = |node: &NodeId| membership.incoming.voters.contains(node);
        match env.policy.preferred.filter(is_voter) {
            Some(node) if node != me && raft.is_caught_up(now, node) => Some(node),
            _ if now < self.lead_until => None,
            _ if self.is_unwritable_for(now, grace_period * UNWRITABLE_GRACE_PERIODS) => {
                raft.best_transferee(now, |_| true)
            }
            _ => None,
        }
    }

    /// The error for waiting requests if this leader's copy is unusable and no peer could take
    /// over.
    pub(super) fn unusable_error(
        &self,
        raft: &Raft,
        env: &Environment,
        copy: &LocalCopy,
    ) -> Option<RequestError> {
        let fault = copy.broken().or(copy.write_fault(env))?;
        let given_up = self
            .is_unwritable_for(env.now, env.limits.grace_period * UNWRITABLE_GRACE_PERIODS)
            && !raft.is_transferring();
        given_up.then(|| match copy.broken() {
            Some(_) => RequestError::CopyUnusable(fault.to_string()),
            None => RequestError::Unavailable(fault.to_string()),
        })
    }

    /// Keeps a leader with a broken copy in office while it runs a restore. Broken copies otherwise
    /// pass leadership around, and each new term restarts the file transfer.
    pub(super) fn defer_handover(&mut self, copy: &LocalCopy, now: Time) {
        if copy.broken().is_some() {
            self.lead_until = now + HANDOVER_DELAY;
        }
    }

    /// Pauses writes until `until`, unless the last pause began recently.
    pub(super) fn pause_writes(&mut self, now: Time, until: Time) {
        if now >= self.next_write_pause {
            (self.writes_paused_until, self.next_write_pause) =
                (until, now + TRANSFER_RETRY_INTERVAL);
        }
    }

    /// Whether writes are paused so that another copy can catch up.
    pub(super) fn are_writes_paused(&self, now: Time) -> bool {
        now < self.writes_paused_until
    }

    pub(super) fn resume_writes(&mut self, now: Time) {
        self.writes_paused_until = now;
    }
}
