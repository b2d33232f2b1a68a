//! The receiving side of snapshot transfers: decides which copies need one, and fetches it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use rand_core::Rng as _;

use super::HOLD;
use super::donor::Exports;
use super::reports::Reports;
use crate::configuration::{CopyStatus, ShardRef};
use crate::copies::{
    CopyAnswer, CopyCall, CopyMessage, CopyReport, CopyState, Donor, Goal, Incoming, IncomingStep,
    Need, SyncPlan, plan_sync,
};
use crate::engine::Fault;
use crate::ids::{Generation, Index, LogId, NodeId};
use crate::marks::sometimes;
use crate::node::context::{Context, View};
use crate::node::orders::Orders;
use crate::node::shards::Shards;
use crate::node::{Event, Output, OwnCopy, SyncStart};
use crate::raft::Snapshot;
use crate::time::Time;

/// The interval for checking copies and reporting changes to peers.
const LOOK: Duration = Duration::from_millis(200);
/// After a peer connects, how long to wait for more peers before choosing a donor.
const ARRIVALS: Duration = Duration::from_millis(50);
/// How long an empty copy waits for peers' reports before it falls back to replaying the log.
const HEARSAY: Duration = Duration::from_secs(1);
/// How long a partly received snapshot is kept while it is unknown whether a delta sync suffices.
const HEARD: Duration = Duration::from_secs(10);
/// The maximum number of concurrent inbound transfers.
const INCOMING_MAX: usize = 4;
/// The delay between servers discarding copies that they found corrupt at the same time.
const GIVEN_UP_APART: Duration = Duration::from_secs(2);
/// The backoff for a donor that failed.
const DONOR_REST: Duration = Duration::from_secs(5);
/// The backoff for a donor that refused because it is not ready.
const DONOR_REFUSED: Duration = Duration::from_millis(500);
/// The backoff after a local file error.
const FILES_REST: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Receiving {
    machine: Incoming,
    began: Time,
    held: Option<Time>,
}

/// A new, empty copy that is waiting for a snapshot.
#[derive(Debug)]
struct Blank {
    since: Time,
    /// Donors that could not provide a snapshot. They are not tried again: a long log may consist
    /// only of entries without data, in which case no donor ever has one.
    asked: BTreeSet<NodeId>,
}

/// The snapshot transfers to this node, and the cleanup of their files.
#[derive(Default, Debug)]
pub(in crate::node) struct Receiver {
    incoming: BTreeMap<LogId, Receiving>,
    /// Donors that failed since the snapshot became necessary, and when each backoff ends.
    rests: BTreeMap<(LogId, NodeId), Time>,
    /// Shards with a local file error: when the backoff ends, and the error.
    waits: BTreeMap<LogId, (Time, String)>,
    blank: BTreeMap<LogId, Blank>,
    /// Operator requests to replace healthy copies.
    orders: Orders,
    /// Copies just installed from a snapshot, with the commit index to reach once they are open.
    /// Opening and reaching that index are both reported without delay.
    arrived: BTreeMap<LogId, Option<Index>>,
    /// The live generation at each copy's last file cleanup, and when to repeat the cleanup if it
    /// failed or kept a partly received snapshot.
    tidy: BTreeMap<LogId, (Generation, Option<Time>)>,
    next: Time,
}

impl Receiver {
    pub(super) fn next(&self) -> Option<Time> {
        let transfers = self.incoming.values().map(|receiving| receiving.machine.next());
        transfers.chain([self.next]).min()
    }

    /// When the periodic check of all copies is due.
    pub(super) fn next_check(&self) -> Time {
        self.next
    }

    pub(super) fn check_at(&mut self, at: Time) {
        self.next = at;
    }

    pub(super) fn on_peer_connected(&mut self, now: Time) {
        // More peers may connect in a moment, and the first is not necessarily the best donor.
        self.next = self.next.min(now + ARRIVALS);
    }

    /// Whether the local copy is empty and waits for a donor.
    pub(super) fn is_blank(&self, log: LogId) -> bool {
        self.blank.contains_key(&log)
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

    pub(super) fn on_answer(&mut self, now: Time, log: LogId, answer: &CopyAnswer) {
        if let Some(receiving) = self.incoming.get_mut(&log) {
            receiving.machine.on_answer(now, answer.clone());
        }
    }

    /// Drops the state of a removed shard. Its transfer must have been stopped.
    pub(super) fn forget(&mut self, log: LogId) {
        self.orders.end(log);
        self.arrived.remove(&log);
        self.tidy.remove(&log);
    }

    /// Whether the inbound transfer has received any data; `None` if there is no transfer.
    fn comes(&self, log: LogId) -> Option<bool> {
        self.incoming.get(&log).map(|receiving| receiving.machine.progress().done > 0)
    }

    /// Whether a local limit or backoff prevents starting a transfer from any donor.
    fn has_to_wait(&self, log: LogId) -> bool {
        self.incoming.len() >= INCOMING_MAX || self.waits.contains_key(&log)
    }

    /// Schedules another cleanup of the shard's obsolete files.
    fn put_in_order_again(&mut self, log: LogId) {
        self.tidy.remove(&log);
    }

    /// Builds the report about a local copy.
    pub(super) fn own_report(&self, now: Time, shards: &Shards, log: LogId) -> Option<CopyReport> {
        let held = shards.all.get(&log)?;
        let state = match (self.incoming.get(&log), held.lack()) {
            (Some(receiving), _) => CopyState::Receiving(receiving.machine.progress()),
            (None, Some(why)) => {
                let files = self.waits.get(&log).map(|(_, reason)| format!("; {reason}"));
                let why = why + files.as_deref().unwrap_or_default();
                CopyState::Lacking(why.chars().take(200).collect())
            }
            (None, None) if held.is_open() && !held.applies_long(now) => CopyState::Whole,
            (None, None) => CopyState::Opening,
        };
        Some(CopyReport { applied: held.applied(), state })
    }

    /// The generation and resync status of each local copy.
    pub(in crate::node) fn own_copies(&self, shards: &Shards) -> BTreeMap<LogId, OwnCopy> {
        let own = shards.all.iter().map(|(log, held)| {
            let order = self.orders.of(*log);
            (*log, OwnCopy { generation: held.generation(), order })
        });
        own.collect()
    }

    /// Marks a newly placed, empty copy as waiting for a snapshot.
    pub(in crate::node) fn await_copy(&mut self, now: Time, shards: &mut Shards, log: LogId) {
        if let Some(held) = shards.touch(log) {
            held.await_copy(true);
            self.blank.insert(log, Blank { since: now, asked: BTreeSet::new() });
            self.next = now;
        }
    }

    pub(super) fn sync_copy(
        &mut self,
        cx: &View<'_>,
        shards: &Shards,
        reports: &Reports,
        shard: ShardRef<'_>,
        full: bool,
        force: bool,
    ) -> SyncStart {
        let (log, me) = (shard.shard.log, cx.id());
        let (Some(status), Some(held)) =
            (shard.shard.copies.get(&me).copied(), shards.all.get(&log))
        else {
            return SyncStart::NotHere;
        };
        let (applied, commit) = (held.applied(), held.log().commit());
        let whole = held.is_open() && applied >= commit && status == CopyStatus::Online;
        let is_member = held.log().membership().contains(me);
        if status == CopyStatus::Offline {
            return SyncStart::Offline;
        }
        if status == CopyStatus::NotAvailable && !shard.database.settings.auto_deploy && !is_member
        {
            return SyncStart::Asked;
        }
        if held.needs_copy().is_some() {
            return SyncStart::Full { replaces: None };
        }
        if full && (force || !whole) {
            if whole && !self.donors(cx, shards, reports, shard).iter().any(|donor| donor.serves) {
                return SyncStart::NobodyElse;
            }
            let replaces = held.generation();
            self.orders.give(log, cx.now);
            return SyncStart::Full { replaces };
        }
        match applied >= commit {
            true => SyncStart::UpToDate,
            false => SyncStart::Delta { from: applied.0, to: commit.0 },
        }
    }

    /// Triggers an immediate report when a newly installed copy opens or catches up.
    pub(super) fn watch_arrived(&mut self, now: Time, shards: &Shards) {
        if self.arrived.is_empty() {
            return;
        }
        let Self { arrived, next, .. } = self;
        arrived.retain(|log, goal| {
            let Some(held) = shards.all.get(log).filter(|held| held.lack().is_none()) else {
                return false;
            };
            if !held.is_open() {
                return true;
            }
            let news = goal.is_none();
            let there = held.applied() >= *goal.get_or_insert(held.log().commit());
            if news || there {
                *next = now;
            }
            !there
        });
    }

    pub(super) fn begin_transfers(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        reports: &Reports,
    ) {
        let now = cx.now;
        self.next = now + LOOK;
        self.waits.retain(|_, (until, _)| *until > now);
        let Some(document) = cx.document else { return };
        let (member, me) = (cx.takes_requests(), cx.id());
        let mut needing = BTreeSet::new();
        for shard in document.shards() {
            let log = shard.shard.log;
            // A removed server votes until its successor can, so it must keep a usable copy until
            // then.
            if !member && !shards.votes_in(log, me) {
                continue;
            }
            self.look_at_damage(cx, shards, reports, shard);
            self.look_at_blank(cx, shards, reports, shard);
            self.look_at_order(cx, shards, log);
            let needed = self.needed(cx, shards, shard);
            needing.extend(needed.map(|_| log));
            match needed {
                Some(full) if !self.incoming.contains_key(&log) => {
                    self.begin_transfer(cx, shards, reports, shard, full);
                }
                None => self.stop_transfer(cx, shards, log),
                Some(_) => {}
            }
        }
        self.rests.retain(|(log, _), _| needing.contains(log));
    }

    /// Discards a corrupt copy once another server has a healthy one; until then it stays in use.
    ///
    /// Several servers may detect corruption at once, for example after a power failure. They
    /// discard in order of node id with a delay, so that each sees the earlier ones' reports and
    /// the last copy survives.
    fn look_at_damage(
        &mut self,
        cx: &View<'_>,
        shards: &mut Shards,
        reports: &Reports,
        shard: ShardRef<'_>,
    ) {
        let (log, me) = (shard.shard.log, cx.id());
        let held = shards.all.get(&log);
        let Some((since, fault)) = held.and_then(|held| held.damage()).cloned() else { return };
        let donors = self.donors(cx, shards, reports, shard);
        let whole: Vec<NodeId> = donors.iter().filter(|d| d.serves).map(|d| d.node).collect();
        let before = whole.iter().filter(|node| **node < me).count();
        let turn = GIVEN_UP_APART * u32::try_from(before).unwrap_or(u32::MAX);
        if !whole.is_empty()
            && cx.now.since(since) >= turn
            && let Some(held) = shards.touch(log)
        {
            held.distrust(fault);
        }
    }

    /// Decides whether an empty copy keeps waiting for a snapshot or replays the log.
    fn look_at_blank(
        &mut self,
        cx: &View<'_>,
        shards: &mut Shards,
        reports: &Reports,
        shard: ShardRef<'_>,
    ) {
        let log = shard.shard.log;
        let Some(Blank { since, asked }) = self.blank.get(&log) else { return };
        let Some(held) = shards.all.get(&log) else { return };
        let donors = self.donors(cx, shards, reports, shard);
        let known = donors.iter().filter(|d| d.serves && !d.failed && !asked.contains(&d.node));
        let most = known.filter_map(|donor| donor.applied).max();
        let fetched = self.incoming.contains_key(&log);
        let worth = match most {
            Some(index) => cx.config.shards.is_some_and(|limits| index.0 >= limits.blank_worth),
            None => cx.now.since(*since) < HEARSAY,
        };
        if !(fetched || worth) || !held.awaits_copy() {
            sometimes!(!fetched, BlankTakesLog);
            self.blank.remove(&log);
            if let Some(held) = shards.touch(log) {
                held.await_copy(false);
            }
        }
    }

    /// Expires a resync request that finds no donor. Time spent receiving, or blocked locally, does
    /// not count.
    fn look_at_order(&mut self, cx: &mut Context<'_>, shards: &Shards, log: LogId) {
        let now = cx.now;
        if !self.orders.stands(log) {
            return;
        }
        match self.comes(log) {
            Some(true) => self.orders.renew(log, now),
            Some(false) => {}
            None if self.has_to_wait(log) => self.orders.renew(log, now),
            None => {
                if let Some(reason) = self.orders.lapses(log, now) {
                    self.order_failed(log, &reason);
                    tell_copy_failed(cx, shards, log, None, reason);
                }
            }
        }
    }

    /// Fails a pending resync and schedules the deletion of its partly received data.
    fn order_failed(&mut self, log: LogId, reason: &str) {
        if self.orders.fail(log, reason) {
            self.put_in_order_again(log);
        }
    }

    /// If this node needs a snapshot of the shard, the minimum index that the snapshot must cover.
    fn needed(&self, cx: &View<'_>, shards: &Shards, shard: ShardRef<'_>) -> Option<Index> {
        let held = shards.all.get(&shard.shard.log)?;
        // A member of the log is repaired even if it is offline or no longer placed here: the
        // quorum may depend on its vote, and the shard could not move without it.
        let wanted = held.log().membership().contains(cx.id())
            || match *shard.shard.copies.get(&cx.id())? {
                CopyStatus::Offline => false,
                CopyStatus::Synchronizing => true,
                CopyStatus::NotAvailable | CopyStatus::Online | CopyStatus::Backup => {
                    shard.database.settings.auto_deploy
                }
            };
        // A resync does not wait for a copy that fails to open.
        let there = held.is_open() || held.is_failing();
        let forced = self.orders.stands(shard.shard.log) && there;
        // A healthy copy is never replaced by one that is behind its durable state: this log may be
        // the last to hold the entries in between, and they may have become unreadable unnoticed.
        let forced = forced.then(|| held.least_successor());
        let blank = (held.awaits_copy() && held.is_open()).then_some(Index(1));
        held.needs_copy().or(forced).or(blank).filter(|_| wanted && !held.log().abstains())
    }

    fn begin_transfer(
        &mut self,
        cx: &mut Context<'_>,
        shards: &Shards,
        reports: &Reports,
        shard: ShardRef<'_>,
        full: Index,
    ) {
        let (now, log) = (cx.now, shard.shard.log);
        if self.has_to_wait(log) {
            return;
        }
        let Some(held) = shards.all.get(&log) else { return };
        let commit = held.log().commit();
        let need = Need { applied: held.applied(), commit, full: Some(full) };
        let generation = held.next_generation();
        let why = held.lack().unwrap_or_else(|| match held.awaits_copy() {
            true => {
                "the local copy is empty and a snapshot is faster than replaying the log".to_owned()
            }
            false => "an operator requested a full sync".to_owned(),
        });
        let SyncPlan::Full { donor, at_least } =
            plan_sync(need, &self.donors(cx, shards, reports, shard))
        else {
            return;
        };
        let transfer = cx.rng.next_u64();
        let rate_max = cx.config.shards.and_then(|limits| limits.copy_rate_max);
        let goal = Goal::Copy { generation, at_least };
        let machine = Incoming::new((transfer, donor), goal, rate_max, now);
        self.incoming.insert(log, Receiving { machine, began: now, held: None });
        let (database, shard) = (shard.database_name.to_owned(), shard.name.to_owned());
        cx.out.push_back(Output::Event(Event::CopyBegan { database, shard, donor, why }));
    }

    fn donors(
        &self,
        cx: &View<'_>,
        shards: &Shards,
        reports: &Reports,
        shard: ShardRef<'_>,
    ) -> Vec<Donor> {
        let (log, me) = (shard.shard.log, cx.id());
        let owner = shards.all.get(&log).and_then(|held| held.log().leader());
        let listed = shard.shard.copies.iter().map(|(node, status)| (*node, Some(*status)));
        // While a shard moves, its data is on servers that are no longer placed there and may even
        // have left the cluster.
        let leaving = reports.reports_for(log).map(|(node, _)| (node, None));
        let leaving = leaving.filter(|(node, _)| !shard.shard.copies.contains_key(node));
        let others = listed.chain(leaving).filter(|(node, _)| *node != me);
        let donors = others.map(|(node, status)| {
            let report = reports.report(log, node);
            let whole = report.map(|report| report.state == CopyState::Whole);
            let from = |r: &&Receiving| r.machine.donor() == node;
            let rests = self.rests.get(&(log, node)).copied();
            // A copy contains only committed data, so it can be a donor whatever its recorded
            // status. The shard may have no leader to update that status until this transfer
            // completes.
            let online = status == Some(CopyStatus::Online);
            let serves = whole.unwrap_or(online);
            Donor {
                node,
                applied: report.map(|report| report.applied),
                serves: serves && cx.links.usable(node).is_some(),
                online,
                offline: status == Some(CopyStatus::Offline),
                owns: owner == Some(node),
                failed: rests.is_some_and(|until| until > cx.now),
                rested: rests,
                busy: self.incoming.values().filter(from).count(),
            }
        });
        donors.collect()
    }

    pub(super) fn run_transfers(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        exports: &mut Exports,
    ) {
        let now = cx.now;
        let logs: Vec<LogId> = self.incoming.keys().copied().collect();
        for log in logs {
            if let Some(receiving) = self.incoming.get_mut(&log)
                && receiving.machine.next() <= now
            {
                receiving.machine.tick(now);
            }
            self.hold_log(cx, shards, exports, log);
            self.drain_incoming(cx, shards, log);
        }
    }

    pub(in crate::node) fn stop_transfer(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        log: LogId,
    ) {
        if let Some(receiving) = self.incoming.get_mut(&log) {
            receiving.machine.end();
            self.drain_incoming(cx, shards, log);
            self.incoming.remove(&log);
            self.tidy.remove(&log);
        }
    }

    /// Asks the leader, the voters and the donor to retain the log after the snapshot being
    /// received.
    ///
    /// Whichever of them leads later must send those entries. This node retains them too, because
    /// its log must not start after its copy. The message also makes the donor keep its file while
    /// this node rereads partial data and requests no chunks.
    fn hold_log(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        exports: &mut Exports,
        log: LogId,
    ) {
        let now = cx.now;
        let Some(receiving) = self.incoming.get_mut(&log) else { return };
        let Some(after) = receiving.machine.base().map(|base| base.index) else { return };
        if receiving.held.is_some_and(|at| now.since(at) < HOLD) {
            return;
        }
        receiving.held = Some(now);
        let mut keepers = BTreeSet::from([receiving.machine.donor()]);
        if let Some(held) = shards.all.get(&log) {
            keepers.extend(held.log().leader());
            keepers.extend(held.log().membership().voters());
        }
        keepers.remove(&cx.id());
        for node in keepers {
            cx.send_copy_message(log, node, CopyMessage::Hold { after });
        }
        exports.on_hold(cx.now, shards, cx.id(), log, after);
    }

    fn drain_incoming(&mut self, cx: &mut Context<'_>, shards: &mut Shards, log: LogId) {
        let now = cx.now;
        while let Some(receiving) = self.incoming.get_mut(&log) {
            let donor = receiving.machine.donor();
            let Some(step) = receiving.machine.next_step() else { return };
            match step {
                IncomingStep::Send(message) => cx.send_copy_message(log, donor, message),
                IncomingStep::Call(call) => cx.out.push_back(Output::Copy { log, call }),
                IncomingStep::DonorFailed { reason, refused } => {
                    let rest = if refused { DONOR_REFUSED } else { DONOR_REST };
                    self.rests.insert((log, donor), now + rest);
                    self.orders.refused(log, &reason);
                    if receiving.machine.progress().done > 0 {
                        self.orders.renew(log, now);
                    }
                    if let Some(blank) = self.blank.get_mut(&log) {
                        blank.asked.insert(donor);
                    }
                    self.incoming.remove(&log);
                    tell_copy_failed(cx, shards, log, Some(donor), reason);
                    // Try another donor immediately.
                    self.next = now;
                }
                IncomingStep::Failed(fault) => {
                    let reason = fault.to_string();
                    if matches!(fault, Fault::Corrupt(_)) {
                        // Another donor may have an intact copy.
                        self.rests.insert((log, donor), now + DONOR_REST * 2);
                    }
                    self.waits.insert(log, (now + FILES_REST, reason.clone()));
                    self.incoming.remove(&log);
                    self.order_failed(log, &reason);
                    tell_copy_failed(cx, shards, log, None, reason);
                }
                IncomingStep::Ready { base, generation } => {
                    self.put_in_place(cx, shards, log, generation, *base)
                }
                IncomingStep::Staged(_) => {}
            }
        }
    }

    fn put_in_place(
        &mut self,
        cx: &mut Context<'_>,
        shards: &mut Shards,
        log: LogId,
        generation: Generation,
        base: Snapshot,
    ) {
        let now = cx.now;
        let Some(receiving) = self.incoming.remove(&log) else { return };
        let Some(held) = shards.touch(log) else { return };
        if !held.install(now, generation, base) {
            // The log advanced past the snapshot. The next attempt reuses the received data.
            self.next = now;
            return;
        }
        self.orders.end(log);
        self.arrived.insert(log, None);
        let progress = receiving.machine.progress();
        let (database, shard) = shards.name_of(log);
        cx.out.push_back(Output::Event(Event::CopyDone {
            database,
            shard,
            donor: progress.donor,
            bytes: progress.total,
            kept: progress.kept,
            ms: u64::try_from(now.since(receiving.began).as_millis()).unwrap_or(u64::MAX),
        }));
    }

    /// Aborts the transfers from `peer` after its last link closed. They resume from another donor.
    pub(in crate::node) fn copies_lost_link(
        &mut self,
        cx: &mut Context<'_>,
        shards: &Shards,
        peer: NodeId,
    ) {
        let now = cx.now;
        let from = |(_, receiving): &(&LogId, &Receiving)| {
            receiving.machine.donor() == peer && receiving.machine.needs_donor()
        };
        let cut: Vec<LogId> = self.incoming.iter().filter(from).map(|(log, _)| *log).collect();
        for log in cut {
            self.incoming.remove(&log);
            self.rests.insert((log, peer), now + DONOR_REST);
            tell_copy_failed(
                cx,
                shards,
                log,
                Some(peer),
                "the connection to the donor was lost".to_owned(),
            );
            self.next = now;
        }
    }

    /// Schedules a retry after a file cleanup failed.
    pub(in crate::node) fn tidy_again(&mut self, log: LogId, live: Generation, at: Time) {
        if let Some((of, again)) = self.tidy.get_mut(&log)
            && *of == live
        {
            *again = Some(at);
        }
    }

    /// Archives or deletes obsolete files next to each live copy, after a restart, a swap or a
    /// transfer.
    pub(super) fn put_in_order(&mut self, cx: &mut Context<'_>, shards: &Shards) {
        let now = cx.now;
        let open = shards.all.iter().filter(|(_, held)| held.is_open());
        // Skip shards with a transfer: the received file may be live by the time the cleanup runs.
        let open = open.filter(|(log, _)| !self.incoming.contains_key(*log));
        let due = open.filter_map(|(log, held)| {
            let live = held.generation()?;
            let done = |(of, again): &(Generation, Option<Time>)| {
                *of == live && again.is_none_or(|again| now < again)
            };
            (!self.tidy.get(log).is_some_and(done)).then_some((*log, live))
        });
        let due: Vec<(LogId, Generation)> = due.collect();
        for (log, live) in due {
            let before = self.tidy.get(&log).is_some_and(|(of, _)| *of == live);
            // After a restart, it takes a while to learn whether the peers' logs allow a delta
            // sync.
            let receiving = !before || may_be_fetched(cx, shards, log);
            self.tidy.insert(log, (live, receiving.then_some(now + HEARD)));
            let name = shards.name_of(log);
            let call = CopyCall::Tidy { live: Some(live), receiving, name };
            cx.out.push_back(Output::Copy { log, call });
        }
    }
}

fn tell_copy_failed(
    cx: &mut Context<'_>,
    shards: &Shards,
    log: LogId,
    donor: Option<NodeId>,
    reason: String,
) {
    let (database, shard) = shards.name_of(log);
    let failed = Event::CopyFailed { database, shard, donor, reason };
    cx.out.push_back(Output::Event(failed));
}

/// Whether a healthy copy may still need a snapshot, so that partly received data is worth keeping.
fn may_be_fetched(cx: &View<'_>, shards: &Shards, log: LogId) -> bool {
    let shard = cx.document.and_then(|document| document.shard_of(log));
    let status = shard.and_then(|shard| shard.shard.copies.get(&cx.id()).copied());
    let behind = matches!(status, Some(CopyStatus::NotAvailable | CopyStatus::Synchronizing));
    let held = shards.all.get(&log);
    behind || held.is_some_and(|h| h.needs_copy().is_some() || h.log().leader().is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::tests::fixture::Fixture;

    #[test]
    fn a_resync_request_without_a_donor_expires() {
        let (mut node, mut receiver, log) = (Fixture::new(), Receiver::default(), LogId(1));
        receiver.orders.give(log, node.now);
        receiver.look_at_order(&mut node.context(), &Shards::default(), log);
        assert!(receiver.orders.stands(log));
        node.now = node.now + Duration::from_secs(60);
        receiver.look_at_order(&mut node.context(), &Shards::default(), log);
        assert!(!receiver.orders.stands(log));
        assert!(matches!(node.outputs()[..], [Output::Event(Event::CopyFailed { .. })]));
    }
}
