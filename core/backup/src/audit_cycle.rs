//! Schedules the audits of one shard, chooses the auditor and draws the conclusions.
//!
//! A peer audits first. If it finds fault, the owner repeats the audit on its own view of the
//! store, and uploads again only what it misses too. A store that is not shared, or that one
//! server cannot read, is therefore reported but causes no uploads.
//!
//! Stores charge for listings and for bytes. So the segments are listed when they have changed and otherwise
//! daily, and an object is read once and then after each [`BackupSettings::reread_interval`].

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{Audit, AuditDepth, BackupSettings, Loss, SnapshotName, Verdict, shortened};
use quorate_raft::ids::{Index, NodeId};
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;
use quorate_raft::version::ClusterVersion;

/// A request costs as much as this many bytes of [`BackupSettings::audit_bytes`].
const REQUEST_BYTES: u64 = 64 << 10;
/// A shard that is not written is audited at least this often, if its budget allows.
const UNCHANGED_PERIOD_MAX: Duration = Duration::from_secs(24 * 3600);
/// New segments are read after this many audit intervals, because finding them takes a listing.
const INTERVALS_PER_READ: u32 = 10;
/// A shard's audits list about this many segments per interval. A listing has some 400 bytes for each.
const LISTED_PER_INTERVAL: u32 = 600;
/// The delay after a failure doubles this many times.
const DOUBLINGS_MAX: u32 = 6;
/// The owner audits by itself once its peers have declined this many times each.
const DECLINES_PER_PEER: usize = 3;

/// Why the latest audit of a shard has failed.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum AuditFailure {
    /// The store has lost an object. The owner uploads a replacement.
    Lost(Loss),
    /// A server cannot see or read objects that the owner has not found to be lost.
    Unreadable {
        /// The auditor, which can be the owner.
        server: NodeId,
        /// The problem; at most [`super::BackupReport::ERROR_BYTES_MAX`] long.
        reason: String,
    },
}

/// The two kinds of audits. They run side by side, because reading a large shard takes hours.
#[derive(Clone, Copy, Default, PartialEq, Eq, Debug)]
pub enum Lane {
    /// Checks that the objects exist, with [`AuditDepth::Probe`] or [`AuditDepth::Names`].
    #[default]
    Presence,
    /// Reads the objects and checks their content, with [`AuditDepth::Content`].
    Content,
}

/// The verdict or the store's error. `None` if the audit did not take place or is out of date.
pub type AuditOutcome = Option<Result<Verdict, String>>;

/// The inputs that schedule a shard's audits.
#[derive(Clone, Copy, Debug)]
pub struct AuditBudget {
    /// The cluster's backup settings.
    pub settings: BackupSettings,
    /// The number of shards that share the node's budget.
    pub shards: u64,
}

impl AuditBudget {
    /// The time in which one shard may spend `cost`, of which the node has `per_interval`.
    fn period(&self, cost: u64, per_interval: u64) -> Duration {
        let intervals = cost.saturating_mul(self.shards).div_ceil(per_interval.max(1)).max(1);
        self.settings.audit_interval.saturating_mul(u32::try_from(intervals).unwrap_or(u32::MAX))
    }

    /// The least time between two listings of the segments of `audit`, by an upper bound on their number.
    fn listing_pause(&self, audit: Audit) -> Duration {
        let BackupSettings { interval, snapshot_interval, audit_interval, .. } = self.settings;
        let per_snapshot = snapshot_interval.as_millis() / interval.as_millis().max(1);
        let segments = per_snapshot.min((audit.end.0 - audit.snapshot.at.index.0).into());
        audit_interval
            .saturating_mul(u32::try_from(segments).unwrap_or(u32::MAX) / LISTED_PER_INTERVAL)
    }
}

/// The newest snapshot, and the last index in the store.
type Claim = (SnapshotName, Index);

/// One lane of a shard's audits. At most one is in flight.
#[derive(Default, Debug)]
pub struct AuditCycle {
    lane: Lane,
    due: Time,
    /// When new segments are next listed or read.
    next_listing: Time,
    /// The claim that the last audit has confirmed, and when it is probed again if it stays the same.
    confirmed: Option<(Claim, Time)>,
    /// The last claim whose segments were listed or read, and when all of that is repeated.
    listed: Option<(Claim, Time)>,
    /// The audit in flight, and the peer that runs it.
    running: Option<(Audit, Option<NodeId>)>,
    /// An audit that a peer has failed and that the owner has yet to repeat.
    complaint: Option<(Audit, NodeId, String)>,
    failure: Option<AuditFailure>,
    failures: u32,
    /// The consecutive audits that did not take place, for example because no peer knows the shard.
    declines: usize,
    /// Selects the next auditor.
    turn: usize,
}

impl AuditCycle {
    pub(super) fn new(lane: Lane, due: Time, turn: usize) -> Self {
        Self { lane, due, next_listing: due, turn, ..Self::default() }
    }

    pub(super) fn failure(&self) -> Option<&AuditFailure> {
        self.failure.as_ref()
    }

    /// When the next audit of `claim` is due. `None` while one is in flight.
    pub(super) fn due(&self, claim: Claim) -> Option<Time> {
        let probe = self.confirmed.filter(|(confirmed, _)| *confirmed == claim);
        let due = match self.lane {
            Lane::Presence => self.listing_due(claim).min(probe.map_or(Time::ZERO, |it| it.1)),
            Lane::Content => self.listing_due(claim),
        };
        self.running.is_none().then(|| due.max(self.due))
    }

    fn listing_due(&self, claim: Claim) -> Time {
        match self.listed {
            Some((listed, again)) if listed == claim => again,
            Some((listed, _)) if self.lane == Lane::Content && listed.0 != claim.0 => Time::ZERO,
            Some((_, again)) if self.lane == Lane::Content => self.next_listing.min(again),
            None if self.lane == Lane::Content || self.failure.is_some() => Time::ZERO,
            _ => self.next_listing,
        }
    }

    /// The audit in flight.
    pub(super) fn running(&self) -> Option<Audit> {
        self.running.map(|(audit, _)| audit)
    }

    /// Brings the next audit forward, unless that would hasten uploads to a store that loses them.
    pub(super) fn expedite(&mut self, at: Time) {
        if !matches!(self.failure, Some(AuditFailure::Lost(_))) {
            (self.due, self.listed) = (self.due.min(at), None);
        }
    }

    /// Starts an audit. Returns it with the one of `peers` that runs it, or `None` for the owner.
    pub(super) fn begin(
        &mut self,
        now: Time,
        claim @ (snapshot, end): Claim,
        (peers, version): (&[NodeId], ClusterVersion),
    ) -> (Audit, Option<NodeId>) {
        assert!(self.running.is_none(), "one audit per lane");
        if let Some((audit, ..)) = self.complaint {
            return *self.running.insert((audit, None));
        }
        let (depth, read) = match self.lane {
            Lane::Content => (AuditDepth::Content, self.listed),
            Lane::Presence if now < self.listing_due(claim) => (AuditDepth::Probe, None),
            Lane::Presence => (AuditDepth::Names, None),
        };
        let read = read.filter(|(read, again)| read.0 == snapshot && now < *again);
        let read_until = read.map(|(read, _)| read.1);
        self.turn = self.turn.wrapping_add(1);
        let auditor = match self.failure {
            _ if self.declines >= peers.len() * DECLINES_PER_PEER => None,
            _ if read_until.is_some() && version < ClusterVersion::SAFE_DEFAULTS => None,
            // Only the server that has complained can withdraw its complaint.
            Some(AuditFailure::Unreadable { server, .. }) if peers.contains(&server) => {
                Some(server)
            }
            _ => self.turn.checked_rem(peers.len()).map(|turn| peers[turn]),
        };
        *self.running.insert((Audit { snapshot, end, depth, read_until }, auditor))
    }

    /// Ends the audit in flight at the owner `me`. Returns a loss that must be repaired.
    pub(super) fn end(
        &mut self,
        now: Time,
        me: NodeId,
        outcome: AuditOutcome,
        budget: AuditBudget,
    ) -> Option<Loss> {
        let ((audit, peer), complaint) = (self.running.take()?, self.complaint.take());
        self.confirmed = None;
        let Some(outcome) = outcome else {
            self.declines = self.declines.saturating_add(1);
            self.due = now + budget.settings.interval;
            return None;
        };
        self.declines = 0;
        let failure = match (outcome, peer, complaint) {
            (Ok(Verdict::Intact { objects, bytes }), _, None) => {
                let cost = bytes.saturating_add(objects.saturating_mul(REQUEST_BYTES));
                self.pass(now, audit, cost, budget);
                return None;
            }
            (Ok(Verdict::Intact { .. }), _, Some((_, server, reason))) => {
                sometimes!(BackupUnreadableByPeer);
                AuditFailure::Unreadable { server, reason }
            }
            (Ok(Verdict::Lost(loss)), Some(peer), _) => {
                self.complaint = Some((audit, peer, loss.to_string()));
                return None;
            }
            (Err(error), Some(peer), _) => {
                self.complaint = Some((audit, peer, shortened(error)));
                return None;
            }
            (Ok(Verdict::Lost(loss)), None, _) => AuditFailure::Lost(loss),
            (Err(error), None, _) => {
                AuditFailure::Unreadable { server: me, reason: shortened(error) }
            }
        };
        self.fail(now, failure, &budget.settings)
    }

    fn pass(&mut self, now: Time, audit: Audit, cost: u64, budget: AuditBudget) {
        let (settings, depth) = (&budget.settings, audit.depth);
        // Unchanged shards take turns, so that their cost does not depend on their number.
        let in_turn = budget.period(1, 1).min(UNCHANGED_PERIOD_MAX);
        let claim = (audit.snapshot, audit.end);
        self.confirmed = Some((claim, now + in_turn));
        (self.failure, self.failures) = (None, 0);
        self.due = now + settings.audit_interval;
        let pause = |least: Duration| {
            budget.listing_pause(audit).max(least).min(settings.reread_interval / 2)
        };
        match depth {
            AuditDepth::Probe => {}
            AuditDepth::Names => {
                let again = settings.reread_interval.min(UNCHANGED_PERIOD_MAX).max(in_turn);
                self.listed = Some((claim, now + again));
                self.next_listing =
                    now + budget.period(1, settings.audit_listings).max(pause(Duration::ZERO));
            }
            AuditDepth::Content => {
                let again = match audit.read_until {
                    Some(_) => self.listed.map_or(now, |(_, again)| again),
                    None => now + settings.reread_interval.max(in_turn),
                };
                self.listed = Some((claim, again));
                self.next_listing = now + pause(settings.audit_interval * INTERVALS_PER_READ);
                self.due = now + budget.period(cost, settings.audit_bytes);
            }
        }
    }

    fn fail(
        &mut self,
        now: Time,
        failure: AuditFailure,
        settings: &BackupSettings,
    ) -> Option<Loss> {
        let loss = match failure {
            AuditFailure::Lost(loss) => Some(loss),
            AuditFailure::Unreadable { .. } => None,
        };
        if matches!(self.failure, Some(AuditFailure::Lost(_))) != loss.is_some() {
            self.failures = 0;
        }
        let doubled = |delay: Duration, times: u32| delay * (1 << times.min(DOUBLINGS_MAX));
        // Repeating an upload or a complete read is expensive, and repeating a listing is not.
        let is_expensive = loss.is_some() || self.lane == Lane::Content;
        self.due = now
            + match self.failures.checked_sub(1) {
                Some(repeats) if is_expensive => doubled(settings.audit_interval, repeats),
                _ => doubled(settings.interval, self.failures).min(settings.audit_interval),
            };
        self.failures = self.failures.saturating_add(1);
        (self.failure, self.listed) = (Some(failure), None);
        loss
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::tests::catalog;

    /// Runs the next audit when it is due. Returns its auditor and the delay until the one after.
    fn audit(
        cycle: &mut AuditCycle,
        peers: &[NodeId],
        outcome: AuditOutcome,
    ) -> (Option<NodeId>, Duration) {
        let snapshot = *catalog(&[2], &[], &[]).snapshots.first().unwrap();
        let claim = (snapshot, Index(5));
        let now = cycle.due(claim).unwrap();
        let (_, auditor) = cycle.begin(now, claim, (peers, ClusterVersion::NEWEST));
        let budget = AuditBudget { settings: BackupSettings::default(), shards: 1 };
        cycle.end(now, NodeId(1), outcome, budget);
        (auditor, cycle.due(claim).unwrap().since(now))
    }

    #[test]
    fn audit_that_finds_a_loss_does_not_inherit_the_backoff_of_unreadable_audits() {
        let cycle = &mut AuditCycle::new(Lane::Presence, Time::ZERO, 0);
        for _ in 0..5 {
            audit(cycle, &[], Some(Err("unreachable".to_owned())));
        }
        let (_, delay) = audit(cycle, &[], Some(Ok(Verdict::Lost(Loss::MissingEntry(Index(3))))));
        assert_eq!(delay, BackupSettings::default().interval);
    }

    /// The audits of a month, in which the store gains `entries` between any two.
    fn month(lane: Lane, entries: u64) -> Vec<Audit> {
        let mut cycle = AuditCycle::new(lane, Time::ZERO, 0);
        let mut claim = (*catalog(&[2], &[], &[]).snapshots.first().unwrap(), Index(5));
        let budget = AuditBudget { settings: BackupSettings::default(), shards: 1 };
        let next = || {
            let now = cycle.due(claim).filter(|it| it.since(Time::ZERO).as_secs() < 30 * 86_400)?;
            let (audit, _) = cycle.begin(now, claim, (&[], ClusterVersion::NEWEST));
            cycle.end(now, NodeId(1), Some(Ok(Verdict::Intact { objects: 1, bytes: 0 })), budget);
            claim.1.0 += entries;
            Some(audit)
        };
        std::iter::from_fn(next).collect()
    }

    #[test]
    fn object_is_read_three_times_a_month_and_an_idle_shard_is_listed_daily() {
        for entries in [0, 1] {
            let reads = month(Lane::Content, entries);
            assert_eq!(reads.iter().filter(|it| it.read_until.is_none()).count(), 3);
            let continues = |it: &[Audit]| it[1].read_until.is_none_or(|until| until == it[0].end);
            assert!(reads.windows(2).all(continues));
        }
        let listings =
            month(Lane::Presence, 0).into_iter().filter(|it| it.depth > AuditDepth::Probe);
        assert_eq!(listings.count(), 30);
    }

    #[test]
    fn many_segments_are_listed_less_often() {
        let audits = month(Lane::Presence, 1_000);
        let listings = audits.iter().filter(|it| it.depth > AuditDepth::Probe).count();
        assert!((2_000..3_000).contains(&listings) && audits.len() > 80_000, "{listings}");
    }

    #[test]
    fn owner_audits_its_backup_if_no_peer_will() {
        let cycle = &mut AuditCycle::new(Lane::Presence, Time::ZERO, 0);
        let peers = [NodeId(2), NodeId(3)];
        let first_own = (0..100).position(|_| audit(cycle, &peers, None).0.is_none());
        assert_eq!(first_own, Some(peers.len() * DECLINES_PER_PEER));
    }
}
