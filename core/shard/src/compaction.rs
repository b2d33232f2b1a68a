//! Log retention and compaction.
//!
//! An entry can be compacted only after it is durable in this node's copy; otherwise the copy could
//! not be recovered after a crash. Beyond that, entries are retained for peers: by size and age for
//! servers that may return, for members that are catching up, and through *holds* for snapshot
//! transfers in flight. A peer that needs compacted entries gets a full sync, so retention for
//! peers affects only cost, and it gives way when the disk is short of space.

use std::collections::{BTreeMap, VecDeque};

use super::copy::LocalCopy;
use super::environment::Environment;
use quorate_capacity::space::{SpaceLevel, Urgency};
use quorate_raft::Raft;
use quorate_raft::ids::{Index, NodeId};
use quorate_raft::marks::sometimes;
use quorate_raft::time::Time;

/// The log is compacted in steps of this fraction of the retained size or age.
const COMPACTION_STEPS: u32 = 16;
/// Total bytes that all logs on a node retain for lagging peers. Without this limit, thousands of
/// small databases would fill every server's disk at about the same time.
const NODE_RETAIN_BYTES: u64 = 4 << 30;
/// The logs of a node that is short of space still retain this fraction (1/n) of its log reserve,
/// so that a server that restarts or is a few entries behind needs no full sync.
const TAIL_DIVISOR: u64 = 8;
/// When space is needed urgently, a log retains at most this fraction (1/n) of a reserve for lagging
/// peers. A full disk may have only half a reserve to spare, and deletes need a part of that.
const PEER_DIVISOR: u64 = 4;
/// The entries that a log has at startup get this many evenly spaced compaction points for each of
/// the [`COMPACTION_STEPS`].
const INITIAL_POINTS_PER_STEP: u64 = 4;

/// How many bytes that the continuous backup has not stored one log may retain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BacklogLimits {
    /// The limit that keeps the node's logs within their common budget.
    pub bytes_max: u64,
    /// The limit when disk space is urgently needed.
    pub(crate) urgent_bytes_max: u64,
}

impl Default for BacklogLimits {
    fn default() -> Self {
        Self { bytes_max: u64::MAX, urgent_bytes_max: u64::MAX }
    }
}

impl BacklogLimits {
    /// Divides `budget` bytes, and half of the disk's `reserve`, among logs with these backlogs.
    pub fn new(mut backlogs: Vec<u64>, budget: u64, reserve: Option<u64>) -> Self {
        backlogs.sort_unstable();
        let urgent_bytes_max = reserve.map_or(u64::MAX, |it| max_min_share(&backlogs, it / 2));
        Self { bytes_max: max_min_share(&backlogs, budget), urgent_bytes_max }
    }
}

/// The highest limit with which the ascending `demands` fit in `budget`. What a small demand leaves
/// of its share goes to the larger ones.
fn max_min_share(demands: &[u64], mut budget: u64) -> u64 {
    for (remaining, demand) in (2..=demands.len() as u64).rev().zip(demands) {
        if *demand > budget / remaining {
            return budget / remaining;
        }
        budget -= demand;
    }
    budget
}

/// An index up to which the log could be compacted.
#[derive(Clone, Copy, Debug)]
struct CompactionPoint {
    index: Index,
    /// [`Raft::appended_bytes`] at that index.
    bytes: u64,
    /// When the log ended at that index, or the startup time for older entries.
    at: Time,
}

#[derive(Clone, Copy, Debug)]
struct RetentionHold {
    index: Index,
    until: Time,
}

/// A request to reclaim disk space, for which the log has yet to be compacted.
#[derive(Clone, Copy, Debug)]
struct Reclaim {
    urgency: Urgency,
    /// The entries up to this index are first to be replicated and applied.
    awaited: Option<Index>,
}

/// Candidate compaction points, and the holds that prevent compaction.
#[derive(Debug)]
pub(super) struct LogRetention {
    points: VecDeque<CompactionPoint>,
    /// [`Raft::appended_bytes`] at the last point that was compacted.
    compacted_bytes: u64,
    holds: BTreeMap<NodeId, RetentionHold>,
    /// The last index that is known to be in the backup store.
    archived: Index,
    reclaim: Option<Reclaim>,
}

impl LogRetention {
    pub(super) fn new(raft: &Raft, now: Time) -> Self {
        // The sizes of existing entries are unknown, so assume that they are equal.
        let (base, last) = (raft.snapshot().index.0, raft.last_index().0);
        let bytes = raft.appended_bytes();
        let steps = u64::from(COMPACTION_STEPS) * INITIAL_POINTS_PER_STEP;
        let point = |step: u64| CompactionPoint {
            index: Index(base + fraction(last - base, step, steps)),
            bytes: fraction(bytes, step, steps),
            at: now,
        };
        // A short log has fewer entries than steps, and needs only the last point for each.
        let is_last = |step: &u64| *step == steps || point(*step).index < point(step + 1).index;
        let points = (1..=steps).filter(is_last).map(point).collect();
        Self {
            points,
            compacted_bytes: 0,
            holds: BTreeMap::new(),
            archived: Index::ZERO,
            reclaim: None,
        }
    }

    /// The latest point that is at least `bytes` before `end` and satisfies `old`.
    fn latest_point_before(&self, end: u64, bytes: u64, old: impl Fn(Time) -> bool) -> Index {
        let qualifies = |point: &&CompactionPoint| end - point.bytes >= bytes && old(point.at);
        // The first point is the farthest and oldest, so if it does not qualify, none does.
        if self.points.front().filter(qualifies).is_none() {
            return Index::ZERO;
        }
        self.points.iter().rev().find(qualifies).map_or(Index::ZERO, |point| point.index)
    }

    /// Retains the entries after `index` until `until` for a snapshot transfer to `peer`, replacing
    /// its previous hold. Returns false if they are already compacted or there are too many holds.
    pub(super) fn hold_log(
        &mut self,
        raft: &Raft,
        env: &Environment,
        now: Time,
        peer: NodeId,
        index: Index,
        until: Time,
    ) -> bool {
        let holds = &mut self.holds;
        holds.retain(|_, hold| hold.until > now);
        let has_capacity = holds.len() < env.limits.holds_max || holds.contains_key(&peer);
        if !has_capacity || index < raft.snapshot().index {
            sometimes!(RetentionRefused);
            return false;
        }
        holds.insert(peer, RetentionHold { index, until });
        true
    }

    /// Releases the hold for `peer`.
    pub(super) fn release_log_hold(&mut self, peer: NodeId) {
        self.holds.remove(&peer);
    }

    /// Retains the entries after `archived`, up to a size limit. Followers do so too, because any
    /// of them may have to continue the backup. Returns whether the index has changed.
    pub(super) fn set_archived(&mut self, archived: Index) -> bool {
        std::mem::replace(&mut self.archived, archived) != archived
    }

    /// The index after which the continuous backup still needs the log.
    pub(super) fn backup_hold(&self, env: &Environment) -> Option<Index> {
        env.wall.map(|_| self.archived)
    }

    /// Compacts entries that are no longer needed, in large steps.
    pub(super) fn compact_log(&mut self, raft: &mut Raft, env: &Environment, copy: &LocalCopy) {
        self.record_compaction_point(raft, env);
        let base = raft.snapshot().index;
        let first = self.points.front().map(|point| point.index);
        if !self.has_compactable_entries(raft, copy) || env.is_new_leader(raft) {
            return;
        }
        let cut =
            self.local_compaction_limit(raft, copy).min(self.peer_compaction_limit(raft, env));
        let cut = self.backup_compaction_limit(raft, env).map_or(cut, |limit| cut.min(limit));
        if first.is_none_or(|first| first > cut) {
            return;
        }
        let Some(point) = self.points.iter().rev().find(|point| point.index <= cut) else {
            return;
        };
        let index = point.index;
        self.drop_points(index);
        if index > base {
            raft.compact_to(index);
        }
    }

    /// Forgets the points up to `index`, to which the log is being compacted.
    fn drop_points(&mut self, index: Index) {
        while let Some(point) = self.points.pop_front_if(|point| point.index <= index) {
            self.compacted_bytes = point.bytes;
        }
    }

    /// Asks for the log to be compacted without the usual retention, to free disk space.
    pub(super) fn request_reclaim(
        &mut self,
        raft: &Raft,
        env: &Environment,
        copy: &LocalCopy,
        urgency: Urgency,
    ) {
        let urgency = self.reclaim.map_or(urgency, |earlier| earlier.urgency.max(urgency));
        let awaited = self.awaited_index(raft, env, copy, env.now, urgency);
        self.reclaim = Some(Reclaim { urgency, awaited });
    }

    /// The index up to which a request with this `urgency` waits for entries in flight, if any.
    ///
    /// An entry takes its space until the followers have stored it and the copy has applied it. The
    /// outcome of an urgent request decides whether writes are refused, so it must not depend on a
    /// lag that is about to end. The node limits the time that it waits.
    pub(super) fn awaited_index(
        &self,
        raft: &Raft,
        env: &Environment,
        copy: &LocalCopy,
        now: Time,
        urgency: Urgency,
    ) -> Option<Index> {
        let index = self.tail_start(raft, env);
        (urgency == Urgency::Urgent && is_in_flight(raft, env, copy, now, index)).then_some(index)
    }

    /// Ends the wait for the [awaited](Self::awaited_index) entries if they have arrived, and returns
    /// whether it did.
    pub(super) fn end_wait(&mut self, raft: &Raft, env: &Environment, copy: &LocalCopy) -> bool {
        let has_arrived = |index: &mut Index| !is_in_flight(raft, env, copy, env.now, *index);
        self.reclaim.as_mut().and_then(|reclaim| reclaim.awaited.take_if(has_arrived)).is_some()
    }

    /// Whether the log has yet to be compacted to reclaim space.
    pub(super) fn is_reclaiming_space(&self) -> bool {
        self.reclaim.is_some()
    }

    /// Reclaims space once the awaited entries have arrived, and the copy is synced or cannot be
    /// synced soon.
    pub(super) fn drive_reclaim(
        &mut self,
        raft: &mut Raft,
        env: &Environment,
        copy: &LocalCopy,
        has_long_transaction: bool,
    ) {
        if self.reclaim.is_some_and(|reclaim| reclaim.awaited.is_none())
            && !copy.is_syncing_soon(has_long_transaction)
            && !env.is_new_leader(raft)
        {
            self.finish_reclaiming_space(raft, env, copy);
        }
    }

    /// Compacts the log as far as is possible now.
    pub(super) fn finish_reclaiming_space(
        &mut self,
        raft: &mut Raft,
        env: &Environment,
        copy: &LocalCopy,
    ) {
        if let Some(Reclaim { urgency, .. }) = self.reclaim.take() {
            self.shorten_log(raft, env, copy, urgency);
        }
    }

    /// Compacts the log further than [`Self::compact_log`] would, to free disk space.
    fn shorten_log(
        &mut self,
        raft: &mut Raft,
        env: &Environment,
        copy: &LocalCopy,
        urgency: Urgency,
    ) {
        let Some(index) = self.shortened_log_start(raft, env, copy, env.now, urgency) else {
            return;
        };
        sometimes!(RetentionGaveWay);
        self.drop_points(index);
        self.holds.retain(|_, hold| hold.index >= index);
        raft.compact_to(index);
    }

    /// The index up to which [`Self::shorten_log`] compacts, if it compacts anything.
    pub(super) fn shortened_log_start(
        &self,
        raft: &Raft,
        env: &Environment,
        copy: &LocalCopy,
        now: Time,
        urgency: Urgency,
    ) -> Option<Index> {
        let (base, end) = (raft.snapshot().index, raft.appended_bytes());
        let (reserve, points) = (self.disk_reserve(raft, env).unwrap_or_default(), &self.points);
        // Entries that are being waited for are kept, but an urgent pass limits their size.
        let needed_after = |index: Index, bytes_max: u64| match urgency {
            Urgency::Urgent
                if points.iter().any(|p| p.index >= index && end - p.bytes > bytes_max) =>
            {
                None
            }
            _ => (index >= base).then_some(index),
        };
        let holds = self.holds.values().filter(|hold| hold.until > now);
        let peers = follower_indexes(raft, env, now).chain(holds.map(|hold| hold.index));
        let backlog_max = env.backlog.urgent_bytes_max;
        let backup = self.backup_hold(env).and_then(|index| needed_after(index, backlog_max));
        let needed =
            peers.filter_map(|index| needed_after(index, reserve / PEER_DIVISOR)).chain(backup);
        let cut = needed.fold(self.tail_start(raft, env), Index::min);
        // The copy's own limit is exact, and so need not be a compaction point.
        Some(cut.min(self.local_compaction_limit(raft, copy))).filter(|cut| *cut > base)
    }

    /// The index after which entries are retained even if the disk is short of space.
    fn tail_start(&self, raft: &Raft, env: &Environment) -> Index {
        let reserve = self.disk_reserve(raft, env).unwrap_or_default();
        let bytes = reserve / env.policy.local_shard_count.max(1) as u64 / TAIL_DIVISOR;
        let start = raft.appended_bytes().saturating_sub(bytes);
        if self.compacted_bytes >= start {
            return raft.snapshot().index;
        }
        let first = self.points.iter().find(|point| point.bytes >= start);
        first.map_or(raft.last_index(), |point| point.index)
    }

    /// Approximately the size of the entries that have not been applied.
    pub(super) fn unapplied_bytes(&self, raft: &Raft, copy: &LocalCopy) -> u64 {
        self.bytes_after(raft, copy.applied())
    }

    /// Approximately the size of the entries that the continuous backup has not stored.
    pub(super) fn backlog_bytes(&self, raft: &Raft) -> u64 {
        self.bytes_after(raft, self.archived)
    }

    fn bytes_after(&self, raft: &Raft, index: Index) -> u64 {
        if index >= raft.last_index() {
            return 0;
        }
        let after = self.points.partition_point(|point| point.index <= index);
        let point = self.points.get(after.saturating_sub(1));
        point.map_or(0, |point| raft.appended_bytes() - point.bytes)
    }

    fn disk_reserve(&self, raft: &Raft, env: &Environment) -> Option<u64> {
        env.disks.disk(raft.node()).map(|disk| disk.space.reserve())
    }

    /// Whether the local copy no longer needs the entries up to the first compaction point.
    fn has_compactable_entries(&self, raft: &Raft, copy: &LocalCopy) -> bool {
        let first = self.points.front();
        first.is_some_and(|first| first.index <= self.local_compaction_limit(raft, copy))
    }

    /// Whether the log has more than is always retained, so that it may be compacted as it ages.
    pub(super) fn is_long(&self, raft: &Raft, env: &Environment) -> bool {
        self.bytes_after(raft, Index::ZERO) >= self.retain_bytes(env)
    }

    /// Whether compaction may be waiting for a short period to end.
    pub(super) fn is_compaction_deferred(
        &self,
        raft: &Raft,
        env: &Environment,
        copy: &LocalCopy,
    ) -> bool {
        self.has_compactable_entries(raft, copy)
            && (env.is_new_leader(raft) || !self.holds.is_empty())
    }

    fn record_compaction_point(&mut self, raft: &Raft, env: &Environment) {
        let (now, limits) = (env.now, env.limits);
        let span = self.retain_bytes(env).min(self.disk_reserve(raft, env).unwrap_or(u64::MAX));
        let step = (span / u64::from(COMPACTION_STEPS)).max(1);
        let (index, bytes) = (raft.last_index(), raft.appended_bytes());
        let points = &mut self.points;
        // Drop the points whose entries were truncated.
        while points.back().is_some_and(|point| point.index > index) {
            points.pop_back();
        }
        let due = points.back().is_none_or(|last| {
            let step_reached = bytes - last.bytes >= step;
            index > last.index
                && (step_reached || now.since(last.at) >= limits.retain_age / COMPACTION_STEPS)
        });
        if due && index > raft.snapshot().index {
            points.push_back(CompactionPoint { index, bytes, at: now });
        }
    }

    /// The minimum number of bytes to retain, reduced when many shards share the disk.
    fn retain_bytes(&self, env: &Environment) -> u64 {
        env.limits.retain_bytes.min(NODE_RETAIN_BYTES / env.policy.local_shard_count.max(1) as u64)
    }

    /// The index up to which no entry is retained for the continuous backup. The size limit keeps
    /// an unreachable store from filling the disk; the backup then continues from a new snapshot.
    fn backup_compaction_limit(&self, raft: &Raft, env: &Environment) -> Option<Index> {
        let hold = self.backup_hold(env)?;
        let bytes_max = env.limits.retain_bytes_max.min(env.backlog.bytes_max);
        let end = raft.appended_bytes();
        Some(hold.max(self.latest_point_before(end, bytes_max, |_| true)))
    }

    /// The index up to which this node's own copy no longer needs the log.
    fn local_compaction_limit(&self, raft: &Raft, copy: &LocalCopy) -> Index {
        copy.synced().index.min(copy.applied()).min(raft.commit())
    }

    /// The index up to which no entry is retained for a peer.
    fn peer_compaction_limit(&mut self, raft: &Raft, env: &Environment) -> Index {
        let (now, limits, retain_bytes) = (env.now, env.limits, self.retain_bytes(env));
        let end = raft.appended_bytes();
        let base = raft.snapshot().index;
        self.holds.retain(|_, hold| hold.until > now);
        let excess = self.latest_point_before(end, limits.retain_bytes_max, |_| true);
        let old = |at: Time| now.since(at) >= limits.retain_age;
        let retained = self.latest_point_before(end, retain_bytes, old);
        // A peer that is behind the compacted prefix or the size limit gets a full sync instead.
        let catching_up = raft.active_match_indexes(now).filter(|index| *index >= base.max(excess));
        let cut = catching_up.fold(retained.max(excess), Index::min);
        self.holds.values().fold(cut.max(excess), |cut, hold| cut.min(hold.index))
    }
}

/// On the leader, the last stored index of each connected member whose disk can still take entries.
fn follower_indexes<'a>(
    raft: &'a Raft,
    env: &'a Environment,
    now: Time,
) -> impl Iterator<Item = Index> + 'a {
    let follows = move |node: &NodeId| {
        *node != raft.node()
            && raft.is_active(now, *node)
            && env.disks.level(*node) < SpaceLevel::Exhausted
    };
    let membership = raft.membership();
    let members = membership.voters().into_iter().chain(membership.learners.iter().copied());
    members.filter(follows).filter_map(|node| raft.matched(node))
}

/// Whether the local copy or a follower has yet to get the entries up to `index` from this log.
fn is_in_flight(raft: &Raft, env: &Environment, copy: &LocalCopy, now: Time, index: Index) -> bool {
    // A conflicting leader may have truncated the log.
    let pending = raft.snapshot().index..index.min(raft.last_index());
    copy.is_open() && pending.contains(&copy.applied())
        || follower_indexes(raft, env, now).any(|matched| pending.contains(&matched))
}

fn fraction(total: u64, step: u64, steps: u64) -> u64 {
    u64::try_from(u128::from(total) * u128::from(step) / u128::from(steps)).unwrap_or(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backlogs_share_what_the_smaller_ones_leave() {
        let limit = |backlogs: &[u64]| BacklogLimits::new(backlogs.to_vec(), 100, Some(40));
        assert_eq!(limit(&[0, 70, 0, 0]), BacklogLimits { bytes_max: 100, urgent_bytes_max: 20 });
        assert_eq!(limit(&[90, 10, 0]), BacklogLimits { bytes_max: 90, urgent_bytes_max: 10 });
        assert_eq!(limit(&[90, 10, 60]), BacklogLimits { bytes_max: 45, urgent_bytes_max: 6 });
    }
}
