//! The receiving side of snapshot transfers: decides which copies need one, and fetches it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_core::Rng as _;

use super::HOLD_INTERVAL;
use super::donor::Exports;
use super::reports::Reports;
use crate::configuration::{CopyStatus, ShardRef};
use crate::context::{Context, View};
use crate::engine::Fault;
use crate::ids::{Generation, Index, LogId, NodeId};
use crate::marks::sometimes;
use crate::raft::Snapshot;
use crate::shard::{Shard, TrustReport};
use crate::shards::registry::ShardRegistry;
use crate::sync::resync::{ResyncRequests, can_be_compared};
use crate::time::Time;
use crate::transfer::{
    CopyCall, CopyMessage, CopyReport, CopyResult, CopyState, DonorCandidate, ReceiverAction,
    SnapshotReceiver, TransferGoal, choose_donor,
};
use crate::{Event, LocalCopyStatus, Output, SyncMethod};

/// The interval for checking copies and reporting changes to peers.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// After a peer connects, how long to wait for more peers before choosing a donor.
const PEER_ARRIVAL_DELAY: Duration = Duration::from_millis(50);
/// How long an empty copy waits for peers' reports before it falls back to replaying the log.
const REPORT_WAIT: Duration = Duration::from_secs(1);
/// How long a partly received snapshot is kept while it is unknown whether a delta sync suffices.
const PARTIAL_FILE_GRACE: Duration = Duration::from_secs(10);
/// The delay between servers discarding copies that they found corrupt at the same time.
const DISCARD_STAGGER: Duration = Duration::from_secs(1);
/// How long an operator's full sync waits for its comparison to begin.
const COMPARISON_WAIT: Duration = Duration::from_secs(30);
const DONOR_BACKOFF: Duration = Duration::from_secs(5);
/// The backoff for a donor that refused because it is not ready, or whose connection was lost.
const DONOR_BUSY_BACKOFF: Duration = Duration::from_millis(500);
const LOCAL_FAILURE_BACKOFF: Duration = Duration::from_secs(5);
/// The backoff for a donor whose file was corrupt. It outlasts [`DONOR_BACKOFF`], so that other
/// donors get their turn first.
const CORRUPT_DONOR_BACKOFF: Duration = DONOR_BACKOFF.saturating_mul(2);
/// The interval for checking copies while shards wait to wake: a quarter of [`CHECK_INTERVAL`].
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// The most characters of the reason for a full sync that a report carries to the peers.
const REASON_CHARS_MAX: usize = 400;

#[derive(Debug)]
struct InboundTransfer {
    machine: SnapshotReceiver,
    /// The trust of the old copy, once that has been found equal to the donor's. The new copy then
    /// takes over its vote.
    equal_to: Option<TrustReport>,
    /// The call that completes the file, and since when it has waited for a comparison.
    withheld: Option<(CopyCall, Time)>,
    began: Time,
    last_hold: Option<Time>,
}

/// A transfer that has failed because of this node's files.
#[derive(Debug)]
struct LocalFailure {
    /// When the next transfer may begin.
    until: Time,
    fault: Fault,
    /// The size of the file that was to be received.
    bytes: u64,
}

/// A new, empty copy that is waiting for a snapshot.
#[derive(Debug)]
struct EmptyCopy {
    /// When it was first checked.
    since: Option<Time>,
    /// Donors that could not provide a snapshot. They are not tried again: a long log may consist
    /// only of entries without data, in which case no donor ever has one.
    failed_donors: BTreeSet<NodeId>,
}

/// The snapshot transfers to this node, and the cleanup of their files.
#[derive(Default, Debug)]
pub(crate) struct Receiver {
    incoming: BTreeMap<LogId, InboundTransfer>,
    /// Donors that failed since the snapshot became necessary, and when each backoff ends.
    donor_backoffs: BTreeMap<(LogId, NodeId), Time>,
    local_backoffs: BTreeMap<LogId, LocalFailure>,
    empty_copies: BTreeMap<LogId, EmptyCopy>,
    /// Operator requests to replace healthy copies.
    resyncs: ResyncRequests,
    /// Copies just created or installed from a snapshot, with the commit index to reach once they
    /// are open. Opening and reaching that index are both reported without delay.
    newly_installed: BTreeMap<LogId, Option<Index>>,
    /// The live generation at each copy's last file cleanup, and when to repeat the cleanup if it
    /// failed or kept a partly received snapshot.
    cleanups: BTreeMap<LogId, (Generation, Option<Time>)>,
    /// The times of those repetitions, each with its shard.
    cleanup_retries: BTreeSet<(Time, LogId)>,
    next: Time,
    /// The next check is not brought forward beyond this time.
    earliest: Time,
}

impl Receiver {
    pub(super) fn next(&self) -> Option<Time> {
        let transfers = self.incoming.values().map(|receiving| receiving.machine.next_timeout());
        transfers.chain([self.next_check()]).min()
    }

    pub(super) fn next_check(&self) -> Time {
        self.next.max(self.earliest)
    }

    pub(super) fn check_at(&mut self, at: Time) {
        self.next = at;
    }

    pub(crate) fn on_peer_connected(&mut self, now: Time) {
        // More peers may connect in a moment, and the first is not necessarily the best donor.
        self.next = self.next.min(now + PEER_ARRIVAL_DELAY);
    }

    /// Whether the local copy is empty and waits for a donor.
    pub(super) fn awaits_donor(&self, log: LogId) -> bool {
        self.empty_copies.contains_key(&log)
    }

    pub(super) fn is_receiving_from(&self, log: LogId, donor: NodeId) -> bool {
        self.incoming.get(&log).is_some_and(|receiving| receiving.machine.donor() == donor)
    }

    pub(super) fn on_message(
        &mut self,
        now: Time,
        from: NodeId,
        log: LogId,
        message: &CopyMessage,
    ) {
        if let Some(receiving) = self.incoming.get_mut(&log)
            && receiving.machine.donor() == from
        {
            receiving.machine.on_message(now, message.clone());
        }
    }

    pub(super) fn on_answer(&mut self, now: Time, log: LogId, answer: &CopyResult) {
        if let Some(receiving) = self.incoming.get_mut(&log) {
            receiving.machine.on_answer(now, answer.clone());
        }
    }

    /// Drops the state of a removed shard. Its transfer must have been stopped.
    pub(super) fn forget(&mut self, log: LogId) {
        self.resyncs.clear(log);
        self.newly_installed.remove(&log);
        self.cleanups.remove(&log);
        self.local_backoffs.remove(&log);
    }

    /// Whether a local limit or backoff prevents starting a transfer from any donor.
    fn is_transfer_blocked(&self, cx: &View, log: LogId) -> bool {
        self.incoming.len() >= cx.node_config.node_limits.incoming_transfers_max
            || self.local_backoffs.contains_key(&log)
    }

    /// Whether the periodic checks have nothing to do for a healthy copy.
    pub(super) fn is_settled(&self, now: Time, shards: &ShardRegistry, log: LogId) -> bool {
        let live = shards.shard(log).and_then(|local| local.generation());
        live.is_some_and(|live| self.is_cleaned_up(now, log, live))
            && !self.incoming.contains_key(&log)
            && !self.empty_copies.contains_key(&log)
            && !self.newly_installed.contains_key(&log)
            && !self.resyncs.is_pending(log)
    }

    fn is_cleaned_up(&self, now: Time, log: LogId, live: Generation) -> bool {
        self.cleanups.get(&log).is_some_and(|(cleaned, retry)| {
            *cleaned == live && retry.is_none_or(|retry| now < retry)
        })
    }

    pub(crate) fn own_report(
        &self,
        now: Time,
        shards: &ShardRegistry,
        log: LogId,
    ) -> Option<CopyReport> {
        let local = shards.shard(log)?;
        let state = match (self.incoming.get(&log), local.blocked_reason()) {
            (Some(receiving), _) => CopyState::Receiving(receiving.machine.progress()),
            (None, Some(reason)) => {
                let files = self.local_backoffs.get(&log).map(|it| format!("; {}", it.fault));
                let reason = reason + files.as_deref().unwrap_or_default();
                CopyState::NeedsSnapshot(reason.chars().take(REASON_CHARS_MAX).collect())
            }
            (None, None) if local.is_open() && !local.copy().is_apply_slow(now) => {
                CopyState::Healthy
            }
            (None, None) => CopyState::Opening,
        };
        let (applied, bytes) = (local.applied(), local.copy().bytes());
        Some(CopyReport { applied, bytes, state, trust: local.trust_report(now) })
    }

    pub(crate) fn local_copy_statuses(
        &self,
        shards: &ShardRegistry,
    ) -> BTreeMap<LogId, LocalCopyStatus> {
        let statuses = shards.iter().map(|(log, local)| {
            let order = self.resyncs.status(log);
            (log, LocalCopyStatus { generation: local.generation(), order })
        });
        statuses.collect()
    }

    /// Marks a newly placed, empty copy as waiting for a snapshot.
    pub(crate) fn await_copy(&mut self, cx: &mut Context, log: LogId) {
        let now = cx.now;
        if let Some(local) = cx.shards.bookkeeping(log) {
            local.set_awaits_full_sync(true);
            self.empty_copies
                .insert(log, EmptyCopy { since: None, failed_donors: BTreeSet::new() });
            self.next = now;
        }
    }

    pub(super) fn sync_copy(
        &mut self,
        cx: &mut Context,
        reports: &Reports,
        shard: ShardRef<'_>,
        full: bool,
        force: bool,
    ) -> SyncMethod {
        let (log, me) = (shard.shard.log, cx.id());
        let (Some(status), Some(local)) =
            (shard.shard.copies.get(&me).copied(), cx.shards.shard(log))
        else {
            return SyncMethod::NotHere;
        };
        let (applied, commit) = (local.applied(), local.log().commit());
        let healthy = local.is_open() && applied >= commit && status == CopyStatus::Online;
        let is_member = local.log().membership().contains(me);
        if status == CopyStatus::Offline {
            return SyncMethod::Offline;
        }
        if status == CopyStatus::NotAvailable && !shard.database.settings.auto_deploy && !is_member
        {
            return SyncMethod::Asked;
        }
        if local.needs_full_sync().is_some() {
            return SyncMethod::Full { replaces: None };
        }
        if full && (force || !healthy) {
            if healthy && !self.donors(cx, reports, shard).iter().any(|donor| donor.usable) {
                return SyncMethod::NobodyElse;
            }
            let replaces = local.generation();
            self.resyncs.request(log, cx.now);
            cx.shards.touch(log);
            return SyncMethod::Full { replaces };
        }
        match applied >= commit {
            true => SyncMethod::UpToDate,
            false => SyncMethod::Delta { from: applied.0, to: commit.0 },
        }
    }

    /// Reports the copy of a new shard as soon as it is open. Until then, peers consider it busy.
    pub(crate) fn on_log_initialized(&mut self, log: LogId) {
        self.newly_installed.insert(log, None);
    }

    /// Triggers an immediate report when a newly installed copy opens or catches up.
    pub(super) fn watch_installed_copies(&mut self, now: Time, shards: &ShardRegistry) {
        let Self { newly_installed, next, .. } = self;
        newly_installed.retain(|log, goal| {
            let Some(local) = shards.shard(*log).filter(|local| local.blocked_reason().is_none())
            else {
                return false;
            };
            if !local.is_open() {
                return true;
            }
            let just_opened = goal.is_none();
            let ready = local.applied() >= *goal.get_or_insert(local.log().commit());
            if just_opened || ready {
                *next = now;
            }
            !ready
        });
    }

    pub(super) fn begin_transfers(&mut self, cx: &mut Context, reports: &Reports) {
        // The check also finds the shards that can make way for waiting ones.
        let interval = if cx.shards.has_waiting() { BUSY_CHECK_INTERVAL } else { CHECK_INTERVAL };
        (self.next, self.earliest) = (cx.now + interval, cx.now + cx.shards.pass_interval());
        self.local_backoffs.retain(|_, failure| failure.until > cx.now);
        let (member, me) = (cx.accepts_requests(), cx.id());
        let mut needing = BTreeSet::new();
        for log in cx.shards.awake_logs() {
            let Some(shard) = cx.listed_shard(log) else { continue };
            // A removed server votes until its successor can, so it must keep a usable copy until
            // then.
            if !member && !cx.shards.votes_in(log, me) {
                continue;
            }
            self.check_corrupt_copy(cx, reports, shard);
            self.check_empty_copy(cx, reports, shard);
            self.check_comparison(cx, log);
            self.check_resync_timeout(cx, log);
            let index = self.required_snapshot_index(cx, shard);
            needing.extend(index.map(|_| log));
            match index {
                Some(min_index) if !self.incoming.contains_key(&log) => {
                    self.begin_transfer(cx, reports, shard, min_index);
                }
                None => self.stop_transfer(cx, log),
                Some(_) => {}
            }
        }
        self.donor_backoffs.retain(|(log, _), _| needing.contains(log));
    }

    /// The copies that must be deleted before they can be replaced, and that the shard can do without.
    ///
    /// A copy is normally kept until its replacement is complete. On a disk that is more than half
    /// full, that would never happen.
    pub(super) fn obstructing_copies(&self, cx: &Context, reports: &Reports) -> Vec<LogId> {
        let Some(disk) = cx.shards.disks().get(&cx.id()) else { return Vec::new() };
        let obstructs = |log: LogId, failure: &LocalFailure, local: &Shard| {
            let (raft, space) = (local.log(), disk.space);
            let needed_bytes = failure.bytes + space.reserve();
            let is_useless = match local.broken() {
                // There is nothing left to delete. Other missing files do not tell: a copy that
                // lacks the file of a restore still has its own. Test:
                // `copy_without_room_for_a_restored_file_makes_room_for_its_replacement`.
                Some(_) if local.copy().is_released() => false,
                Some(_) => local.needs_full_sync().is_some(),
                None => raft.snapshot_needed().is_some(),
            };
            // The size of a copy that has never opened is unknown.
            let own_bytes = Some(local.copy().bytes()).filter(|bytes| *bytes > 0);
            let makes_room = matches!(failure.fault, Fault::Full(_))
                && space.free_bytes < needed_bytes
                && own_bytes.is_none_or(|own| space.free_bytes + own >= needed_bytes);
            // The committed entries are given up too, so a majority must have them elsewhere.
            let needed = raft.commit().max(local.applied());
            let has_all = |node: &&NodeId| {
                let report = reports.report(log, **node).filter(|it| it.applied >= needed);
                **node != cx.id()
                    && cx.links.usable(**node).is_some()
                    && report.is_some_and(|it| {
                        it.state == CopyState::Healthy && it.trust.obstacle.is_none()
                    })
            };
            let voters = raft.membership().voters();
            is_useless && makes_room && voters.iter().filter(has_all).count() * 2 > voters.len()
        };
        let failed = self.local_backoffs.iter().filter(|(log, failure)| {
            // A copy that has lost its place would not return, although it may still vote.
            // Test: `outdated_copy_that_has_lost_its_place_stays_while_it_votes`.
            cx.listed_shard(**log).is_some_and(|it| it.shard.copies.contains_key(&cx.id()))
                && cx.shards.shard(**log).is_some_and(|local| obstructs(**log, failure, local))
        });
        failed.map(|(log, _)| *log).collect()
    }

    /// Discards a corrupt copy once another server has a healthy one; until then it stays in use.
    ///
    /// Several servers may detect corruption at once, for example after a power failure. They
    /// discard in order of node id with a delay, so that each sees the earlier ones' reports and
    /// the last copy survives.
    fn check_corrupt_copy(&mut self, cx: &mut Context, reports: &Reports, shard: ShardRef<'_>) {
        let (log, me) = (shard.shard.log, cx.id());
        let local = cx.shards.shard(log);
        let Some((since, fault)) = local.and_then(|local| local.copy().corruption()).cloned()
        else {
            return;
        };
        let donors = self.donors(cx, reports, shard);
        let healthy: Vec<NodeId> = donors.iter().filter(|d| d.usable).map(|d| d.node).collect();
        let rank = healthy.iter().filter(|node| **node < me).count();
        let delay = DISCARD_STAGGER * u32::try_from(rank).unwrap_or(u32::MAX);
        if !healthy.is_empty()
            && cx.now.since(since) >= delay
            && let Some(local) = cx.shards.touch(log)
        {
            local.mark_untrusted(fault);
        }
    }

    /// Decides whether an empty copy keeps waiting for a snapshot or replays the log.
    fn check_empty_copy(&mut self, cx: &mut Context, reports: &Reports, shard: ShardRef<'_>) {
        /// A few large transactions take as long to replay as many small ones.
        const BYTES_PER_ENTRY: u64 = 16 * 1024;
        let log = shard.shard.log;
        let Some(empty) = self.empty_copies.get_mut(&log) else { return };
        let since = *empty.since.get_or_insert(cx.now);
        let failed_donors = &self.empty_copies[&log].failed_donors;
        let Some(local) = cx.shards.shard(log) else { return };
        let donors = self.donors(cx, reports, shard);
        let viable =
            donors.iter().filter(|d| d.usable && !d.in_backoff && !failed_donors.contains(&d.node));
        let amount = |report: &quorate_sql::copy_report::CopyReport| {
            report.applied.0.max(report.bytes / BYTES_PER_ENTRY)
        };
        let max_amount =
            viable.filter_map(|donor| reports.report(log, donor.node).map(amount)).max();
        let fetching = self.incoming.contains_key(&log);
        let keep_waiting = match max_amount {
            Some(amount) => {
                cx.node_config.shards.is_some_and(|limits| amount >= limits.full_sync_threshold)
            }
            None => cx.now.since(since) < REPORT_WAIT,
        };
        if !(fetching || keep_waiting) || !local.copy().awaits_full_sync() {
            sometimes!(!fetching, EmptyCopyReplaysLog);
            self.empty_copies.remove(&log);
            if let Some(local) = cx.shards.touch(log) {
                local.set_awaits_full_sync(false);
            }
        }
    }

    /// Expires a resync request that finds no donor. Time spent receiving, or blocked locally, does
    /// not count.
    fn check_resync_timeout(&mut self, cx: &mut Context, log: LogId) {
        let now = cx.now;
        if !self.resyncs.is_pending(log) {
            return;
        }
        match self.incoming.get(&log).map(|receiving| receiving.machine.progress().done > 0) {
            Some(true) => self.resyncs.renew(log, now),
            Some(false) => {}
            None if self.is_transfer_blocked(cx, log) => self.resyncs.renew(log, now),
            None => {
                if let Some(reason) = self.resyncs.expiry_reason(log, now) {
                    self.fail_resync(log, &reason);
                    emit_transfer_failed(cx, log, None, reason);
                }
            }
        }
    }

    /// Completes or ends a transfer that waits for the old copy to be compared; see [`super::resync`].
    fn check_comparison(&mut self, cx: &mut Context, log: LogId) {
        let (Some(receiving), Some(local)) = (self.incoming.get_mut(&log), cx.shards.shard(log))
        else {
            return;
        };
        let Some((_, since)) = receiving.withheld else { return };
        if !can_be_compared(local) {
            // An outvoted copy may need a later snapshot. The next transfer reuses the data.
            return self.stop_transfer(cx, log);
        }
        let (donor, trust) = (receiving.machine.donor(), local.trust_report(cx.now));
        // A wrong donor may have been repaired since it sent the file, so the generation must match.
        let source = receiving.machine.source();
        let is_equal = source
            .map_or(Some(false), |it| local.copy().equalled_since(since, (donor, it.generation)));
        let (reason, gives_up) = match is_equal {
            Some(_) if trust.obstacle.is_some() => ("the copies differ without a majority", true),
            Some(true) => {
                receiving.equal_to = Some(trust);
                let call = receiving.withheld.take().map(|(call, _)| Output::Copy { log, call });
                return cx.out.extend(call);
            }
            Some(false) => (
                "a comparison did not show that the donor's copy equals this one",
                self.resyncs.record_mismatch(log),
            ),
            None if local.copy().is_being_compared() || cx.now.since(since) < COMPARISON_WAIT => {
                return;
            }
            None => ("this copy must be compared first, for which the shard needs an owner", true),
        };
        self.stop_transfer(cx, log);
        self.donor_backoffs.insert((log, donor), cx.now + DONOR_BACKOFF);
        self.resyncs.record_donor_error(log, reason);
        if gives_up {
            self.fail_resync(log, reason);
        }
        emit_transfer_failed(cx, log, Some(donor), reason.to_owned());
    }

    /// Fails a pending resync and schedules the deletion of its partly received data.
    fn fail_resync(&mut self, log: LogId, reason: &str) {
        if self.resyncs.fail(log, reason) {
            self.cleanups.remove(&log);
        }
    }

    /// If this node needs a snapshot of the shard, the minimum index that the snapshot must cover.
    fn required_snapshot_index(&self, cx: &Context, shard: ShardRef<'_>) -> Option<Index> {
        let local = cx.shards.shard(shard.shard.log)?;
        // A member of the log is repaired even if it is offline or no longer placed here: the
        // quorum may depend on its vote, and the shard could not move without it.
        let wanted = local.log().membership().contains(cx.id())
            || match *shard.shard.copies.get(&cx.id())? {
                CopyStatus::Offline => false,
                CopyStatus::Synchronizing => true,
                CopyStatus::NotAvailable | CopyStatus::Online | CopyStatus::Backup => {
                    shard.database.settings.auto_deploy
                }
            };
        // A resync does not wait for a copy that fails to open.
        let ready = (local.is_open() || local.copy().is_failing())
            && local.trust_report(cx.now).obstacle.is_none();
        let log = shard.shard.log;
        let forced = self.resyncs.is_pending(log) && ready;
        // A healthy copy is never replaced by one that is behind its durable state: this log may be
        // the last to hold the entries in between, and they may have become unreadable unnoticed.
        let forced = forced.then(|| local.min_replacement_index());
        let empty = (local.copy().awaits_full_sync() && local.is_open()).then_some(Index(1));
        let at_least = local.needs_full_sync().or(forced).or(empty)?;
        (wanted && !local.log().abstains()).then_some(at_least)
    }

    fn begin_transfer(
        &mut self,
        cx: &mut Context,
        reports: &Reports,
        shard: ShardRef<'_>,
        at_least: Index,
    ) {
        let (now, log) = (cx.now, shard.shard.log);
        if self.is_transfer_blocked(cx, log) {
            return;
        }
        let Some(local) = cx.shards.shard(log) else { return };
        let generation = local.copy().next_generation();
        let reason =
            local.blocked_reason().unwrap_or_else(|| match local.copy().awaits_full_sync() {
                true => "the local copy is empty and a snapshot is faster than replaying the log"
                    .to_owned(),
                false => "an operator requested a full sync".to_owned(),
            });
        let Some(donor) = choose_donor(&self.donors(cx, reports, shard)) else { return };
        let transfer = cx.rng.next_u64();
        let limits = cx.node_config.shards.unwrap_or_default();
        let goal = TransferGoal::Copy { generation, at_least };
        let machine = SnapshotReceiver::new((transfer, donor), goal, &limits, now);
        self.incoming.insert(
            log,
            InboundTransfer {
                machine,
                equal_to: None,
                withheld: None,
                began: now,
                last_hold: None,
            },
        );
        let (database, shard) = (shard.database_name.to_owned(), shard.name.to_owned());
        cx.emit(Event::TransferStarted { database, shard, donor, reason });
    }

    fn donors(&self, cx: &Context, reports: &Reports, shard: ShardRef<'_>) -> Vec<DonorCandidate> {
        let (log, me) = (shard.shard.log, cx.id());
        let owner = cx.shards.leader(log);
        let listed = shard.shard.copies.iter().map(|(node, status)| (*node, Some(*status)));
        // While a shard moves, its data is on servers that are no longer placed there and may even
        // have left the cluster.
        let leaving = reports.reports_for(log).map(|(node, _)| (node, None));
        let leaving = leaving.filter(|(node, _)| !shard.shard.copies.contains_key(node));
        let others = listed.chain(leaving).filter(|(node, _)| *node != me);
        let donors = others.map(|(node, status)| {
            let report = reports.report(log, node);
            let healthy = report.map(|report| report.state == CopyState::Healthy);
            let from_node = |r: &&InboundTransfer| r.machine.donor() == node;
            let backoff_until = self.donor_backoffs.get(&(log, node)).copied();
            // A copy contains only committed data, so it can be a donor whatever its recorded
            // status. The shard may have no leader to update that status until this transfer
            // completes.
            let online = status == Some(CopyStatus::Online);
            let serves = healthy.unwrap_or(online);
            DonorCandidate {
                node,
                applied: report.map(|report| report.applied),
                usable: serves && cx.links.usable(node).is_some(),
                online,
                offline: status == Some(CopyStatus::Offline),
                is_owner: owner == Some(node),
                in_backoff: backoff_until.is_some_and(|until| until > cx.now),
                backoff_until,
                active_transfers: self.incoming.values().filter(from_node).count(),
            }
        });
        donors.collect()
    }

    pub(super) fn run_transfers(&mut self, cx: &mut Context, exports: &mut Exports) {
        for log in Vec::from_iter(self.incoming.keys().copied()) {
            if let Some(receiving) = self.incoming.get_mut(&log)
                && receiving.machine.next_timeout() <= cx.now
            {
                receiving.machine.tick(cx.now);
            }
            self.hold_log(cx, exports, log);
            self.drain_incoming(cx, log);
        }
    }

    pub(crate) fn stop_transfer(&mut self, cx: &mut Context, log: LogId) {
        if let Some(receiving) = self.incoming.get_mut(&log) {
            receiving.machine.end();
            self.drain_incoming(cx, log);
            self.incoming.remove(&log);
            self.cleanups.remove(&log);
        }
    }

    /// Asks the leader, the voters and the donor to retain the log after the snapshot being
    /// received.
    ///
    /// Whichever of them leads later must send those entries. This node retains them too, because
    /// its log must not start after its copy. The message also makes the donor keep its file while
    /// this node rereads partial data and requests no chunks.
    fn hold_log(&mut self, cx: &mut Context, exports: &mut Exports, log: LogId) {
        let Some(receiving) = self.incoming.get_mut(&log) else { return };
        let Some(after) = receiving.machine.base().map(|base| base.index) else { return };
        if receiving.last_hold.is_some_and(|at| cx.now.since(at) < HOLD_INTERVAL) {
            return;
        }
        receiving.last_hold = Some(cx.now);
        let mut keepers = BTreeSet::from([receiving.machine.donor()]);
        if let Some(local) = cx.shards.shard(log) {
            keepers.extend(local.log().leader());
            keepers.extend(local.log().membership().voters());
        }
        keepers.remove(&cx.id());
        for node in keepers {
            cx.send_copy_message(log, node, CopyMessage::RetainLog { after });
        }
        exports.on_hold(cx, cx.id(), log, after);
    }

    fn drain_incoming(&mut self, cx: &mut Context, log: LogId) {
        let now = cx.now;
        while let Some(receiving) = self.incoming.get_mut(&log) {
            let donor = receiving.machine.donor();
            let Some(step) = receiving.machine.next_action() else { return };
            match step {
                ReceiverAction::Send(message) => cx.send_copy_message(log, donor, message),
                ReceiverAction::Call(call @ CopyCall::Finish { .. })
                    if self.resyncs.is_pending(log)
                        && cx.shards.shard(log).is_some_and(can_be_compared) =>
                {
                    receiving.withheld = Some((call, now));
                    cx.shards
                        .touch(log)
                        .into_iter()
                        .for_each(|local| local.request_comparison(now));
                    self.next = now;
                }
                ReceiverAction::Call(call) => cx.out.push_back(Output::Copy { log, call }),
                ReceiverAction::DonorFailed { reason, refused } => {
                    let backoff = if refused { DONOR_BUSY_BACKOFF } else { DONOR_BACKOFF };
                    self.donor_backoffs.insert((log, donor), now + backoff);
                    self.resyncs.record_donor_error(log, &reason);
                    if receiving.machine.progress().done > 0 {
                        self.resyncs.renew(log, now);
                    }
                    if let Some(empty) = self.empty_copies.get_mut(&log) {
                        empty.failed_donors.insert(donor);
                    }
                    self.incoming.remove(&log);
                    emit_transfer_failed(cx, log, Some(donor), reason);
                    // Try another donor immediately.
                    self.next = now;
                }
                ReceiverAction::Failed(fault) => {
                    let reason = fault.to_string();
                    if matches!(fault, Fault::Corrupt(_)) {
                        // Another donor may have an intact copy.
                        self.donor_backoffs.insert((log, donor), now + CORRUPT_DONOR_BACKOFF);
                    }
                    let (until, bytes) =
                        (now + LOCAL_FAILURE_BACKOFF, receiving.machine.progress().total);
                    self.local_backoffs.insert(log, LocalFailure { until, fault, bytes });
                    self.incoming.remove(&log);
                    self.fail_resync(log, &reason);
                    emit_transfer_failed(cx, log, None, reason);
                }
                ReceiverAction::Ready { base, generation } => {
                    self.install_snapshot(cx, log, generation, *base)
                }
                ReceiverAction::Staged(_) => {}
            }
        }
    }

    fn install_snapshot(
        &mut self,
        cx: &mut Context,
        log: LogId,
        generation: Generation,
        base: Snapshot,
    ) {
        let now = cx.now;
        let Some(receiving) = self.incoming.remove(&log) else { return };
        let Some(local) = cx.shards.touch(log) else { return };
        let machine = &receiving.machine;
        let lineage = machine.source().and_then(|it| it.donor).unwrap_or(machine.donor());
        let origin = receiving.equal_to.map_or(Some(lineage), |trust| trust.donor);
        if !local.install(now, generation, base, origin) {
            // The log advanced past the snapshot. The next attempt reuses the received data.
            self.next = now;
            return;
        }
        self.resyncs.clear(log);
        self.newly_installed.insert(log, None);
        let progress = receiving.machine.progress();
        let (database, shard) = cx.shards.name_of(log);
        let (donor, bytes, resumed_bytes) = (progress.donor, progress.total, progress.reused);
        let ms = u64::try_from(now.since(receiving.began).as_millis()).unwrap_or(u64::MAX);
        cx.emit(Event::TransferCompleted { database, shard, donor, bytes, resumed_bytes, ms });
    }

    /// Aborts the transfers from `peer` after its last link closed. They resume from another donor.
    pub(crate) fn link_lost(&mut self, cx: &mut Context, peer: NodeId) {
        let lost = self.incoming.extract_if(.., |_, transfer| {
            transfer.machine.donor() == peer && transfer.machine.needs_donor()
        });
        for (log, _) in lost {
            // The peer may be back at once, and be the only donor of a copy that the quorum needs.
            self.donor_backoffs.insert((log, peer), cx.now + DONOR_BUSY_BACKOFF);
            let reason = "the connection to the donor was lost".to_owned();
            emit_transfer_failed(cx, log, Some(peer), reason);
            self.next = cx.now;
        }
    }

    pub(crate) fn retry_cleanup(&mut self, log: LogId, live: Generation, at: Time) {
        if let Some((cleaned, retry_at)) = self.cleanups.get_mut(&log)
            && *cleaned == live
        {
            *retry_at = Some(at);
            self.cleanup_retries.insert((at, log));
        }
    }

    /// Archives or deletes obsolete files next to each live copy, after a restart, a swap or a
    /// transfer.
    pub(super) fn clean_up_copy_files(&mut self, cx: &mut Context) {
        for (_, log) in self.cleanup_retries.extract_if(..=(cx.now, LogId(u64::MAX)), |_| true) {
            cx.shards.wake_soon(log);
        }
        let open = cx.shards.awake_shards().filter(|(_, local)| local.is_open());
        // A damaged log may have lost the record of a newer generation.
        let open = open.filter(|(_, local)| !local.log().abstains());
        // Skip shards with a transfer: the received file may be live by the time the cleanup runs.
        let open = open.filter(|(log, _)| !self.incoming.contains_key(log));
        // A load that fails must not have archived its empty copy, and so pruned older archives.
        let open = open.filter(|(log, _)| !cx.is_loading(*log));
        let due = open.filter_map(|(log, local)| {
            let live = local.generation()?;
            (!self.is_cleaned_up(cx.now, log, live)).then_some((log, live))
        });
        let due: Vec<(LogId, Generation)> = due.collect();
        for (log, live) in due {
            let is_repeat = self.cleanups.get(&log).is_some_and(|(cleaned, _)| *cleaned == live);
            // After a restart, it takes a while to learn whether the peers' logs allow a delta
            // sync.
            let receiving = !is_repeat || may_need_snapshot(cx, log);
            let retry = receiving.then_some(cx.now + PARTIAL_FILE_GRACE);
            self.cleanups.insert(log, (live, retry));
            self.cleanup_retries.extend(retry.map(|at| (at, log)));
            let name = cx.shards.name_of(log);
            let call = CopyCall::Cleanup { live: Some(live), receiving, name };
            cx.out.push_back(Output::Copy { log, call });
        }
    }
}

fn emit_transfer_failed(cx: &mut Context, log: LogId, donor: Option<NodeId>, reason: String) {
    let (database, shard) = cx.shards.name_of(log);
    cx.emit(Event::TransferFailed { database, shard, donor, reason });
}

/// Whether a healthy copy may still need a snapshot, so that partly received data is worth keeping.
fn may_need_snapshot(cx: &Context, log: LogId) -> bool {
    let shard = cx.listed_shard(log);
    let status = shard.and_then(|shard| shard.shard.copies.get(&cx.id()).copied());
    let behind = matches!(status, Some(CopyStatus::NotAvailable | CopyStatus::Synchronizing));
    let local = cx.shards.shard(log);
    behind || local.is_some_and(|s| s.needs_full_sync().is_some() || s.log().leader().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::Fixture;

    #[test]
    fn a_resync_request_without_a_donor_expires() {
        let (mut node, mut receiver, log) = (Fixture::new(), Receiver::default(), LogId(1));
        receiver.resyncs.request(log, node.now);
        receiver.check_resync_timeout(&mut node.context(), log);
        assert!(receiver.resyncs.is_pending(log));
        node.now = node.now + Duration::from_secs(60);
        receiver.check_resync_timeout(&mut node.context(), log);
        assert!(!receiver.resyncs.is_pending(log));
        assert!(matches!(node.outputs()[..], [Output::Event(Event::TransferFailed { .. })]));
    }
}
