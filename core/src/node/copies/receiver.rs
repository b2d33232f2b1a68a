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

/// How often copies are looked at, and the others told of them.
const LOOK: Duration = Duration::from_millis(200);
/// So long is waited for more peers when one has come, before copies are looked at.
const ARRIVALS: Duration = Duration::from_millis(50);
/// For so long a copy that holds nothing waits to hear what others hold; then the log will do.
const HEARSAY: Duration = Duration::from_secs(1);
/// In so long a server that is back has heard whether the others' logs bring it up.
const HEARD: Duration = Duration::from_secs(10);
/// Transfers to this node at one time.
const INCOMING_MAX: usize = 4;
/// Servers that find their copies damaged at the same time give them up so long one after the other.
const GIVEN_UP_APART: Duration = Duration::from_secs(2);
/// A donor that failed is not asked again for so long.
const DONOR_REST: Duration = Duration::from_secs(5);
/// One that is only not ready yet is asked again after this.
const DONOR_REFUSED: Duration = Duration::from_millis(500);
/// After this node's own files failed, nothing is received for so long.
const FILES_REST: Duration = Duration::from_secs(5);

/// A transfer to this node.
#[derive(Debug)]
struct Receiving {
    machine: Incoming,
    began: Time,
    held: Option<Time>,
}

/// A copy that holds nothing.
#[derive(Debug)]
struct Blank {
    since: Time,
    /// Who could not give it a whole one. An entry need not have content: a log may be long, and the
    /// copies that follow it hold nothing. So nobody is asked for ever.
    asked: BTreeSet<NodeId>,
}

/// The snapshot transfers to this node, and the cleanup of their files.
#[derive(Default, Debug)]
pub(in crate::node) struct Receiver {
    incoming: BTreeMap<LogId, Receiving>,
    /// Donors that failed since the copy is needed, and until when they are left alone.
    rests: BTreeMap<(LogId, NodeId), Time>,
    /// Logs whose files failed here, and until when they are left alone.
    waits: BTreeMap<LogId, (Time, String)>,
    /// Copies that hold nothing and wait to be fetched whole.
    blank: BTreeMap<LogId, Blank>,
    /// Copies in order that an operator wants replaced by another's.
    orders: Orders,
    /// Copies that have just come whole, and what they still have to apply, once they are open: the
    /// others are waiting to hear of both.
    arrived: BTreeMap<LogId, Option<Index>>,
    /// The live generation when the files of a copy were last put in order; where that has failed, or has
    /// left what was received of another copy, also when it is done again.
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
        // Others may follow at once: of several donors the first to be reached need not be the best.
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

    /// Whether anything has come of the copy that is being fetched, if one is.
    fn comes(&self, log: LogId) -> Option<bool> {
        self.incoming.get(&log).map(|receiving| receiving.machine.progress().done > 0)
    }

    /// Whether no copy of this shard can be taken for now, whoever gives it.
    fn has_to_wait(&self, log: LogId) -> bool {
        self.incoming.len() >= INCOMING_MAX || self.waits.contains_key(&log)
    }

    /// What lies beside the live copy is put away once more.
    fn put_in_order_again(&mut self, log: LogId) {
        self.tidy.remove(&log);
    }

    /// What this node says of a copy of its own.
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

    /// What this node says of its own copies to those who ask it.
    pub(in crate::node) fn own_copies(&self, shards: &Shards) -> BTreeMap<LogId, OwnCopy> {
        let own = shards.all.iter().map(|(log, held)| {
            let order = self.orders.of(*log);
            (*log, OwnCopy { generation: held.generation(), order })
        });
        own.collect()
    }

    /// A copy that this node has just been given, and that holds nothing.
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

    /// What has become of a copy that has just come is told at once.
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
            // Whoever has lost its place votes until its successor can, and what it votes on it must be
            // able to hold.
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

    /// A copy that was found damaged is of use for as long as nobody else has a whole one. Others may find the
    /// same of theirs at the same time, as after a power failure: so one gives up its copy after the other, and
    /// hears before of whoever has done so.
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

    /// Whether a copy that holds nothing goes on waiting for a whole one, or takes the log.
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

    /// An order for a copy that nobody serves lapses. The time in which this node can take none is not
    /// counted, nor that in which one comes.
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

    /// What came of the copy is of no use any more.
    fn order_failed(&mut self, log: LogId, reason: &str) {
        if self.orders.fail(log, reason) {
            self.put_in_order_again(log);
        }
    }

    /// Whether this node is to have a full copy of a shard, with what in it at least.
    fn needed(&self, cx: &View<'_>, shards: &Shards, shard: ShardRef<'_>) -> Option<Index> {
        let held = shards.all.get(&shard.shard.log)?;
        // One that is part of the log is mended, also where an operator has put it out of use, or has
        // taken its place: others may count on its vote, and the shard could not even move without.
        let wanted = held.log().membership().contains(cx.id())
            || match *shard.shard.copies.get(&cx.id())? {
                CopyStatus::Offline => false,
                CopyStatus::Synchronizing => true,
                CopyStatus::NotAvailable | CopyStatus::Online | CopyStatus::Backup => {
                    shard.database.settings.auto_deploy
                }
            };
        // One that cannot be opened is not waited for.
        let there = held.is_open() || held.is_failing();
        let forced = self.orders.stands(shard.shard.log) && there;
        // One that is in order gives way to none that holds less than its disk: of the entries between
        // them this log may be the last, and none of them may have been read for long.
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
            true => "it holds nothing yet, and others hold much".to_owned(),
            false => "an operator asked for it".to_owned(),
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
        // While a shard moves, those that have lost their place are the ones that hold it, even where they are
        // no servers any more.
        let leaving = reports.reports_for(log).map(|(node, _)| (node, None));
        let leaving = leaving.filter(|(node, _)| !shard.shard.copies.contains_key(node));
        let others = listed.chain(leaving).filter(|(node, _)| *node != me);
        let donors = others.map(|(node, status)| {
            let report = reports.report(log, node);
            let whole = report.map(|report| report.state == CopyState::Whole);
            let from = |r: &&Receiving| r.machine.donor() == node;
            let rests = self.rests.get(&(log, node)).copied();
            // What is in a copy is committed, whatever the document says of it: it may have no leader
            // who could say more before somebody has this copy.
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

    /// Everybody is to keep what the new copy will lack, for whoever owns the shard by then brings it up,
    /// and this node may have to: its log must not begin behind the copy. The donor keeps its file: this
    /// node may have to read for long what lies here already, and asks for nothing meanwhile.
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
                    // Another may serve at once.
                    self.next = now;
                }
                IncomingStep::Failed(fault) => {
                    let reason = fault.to_string();
                    if matches!(fault, Fault::Corrupt(_)) {
                        // Another may have it sound.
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
            // The log has moved on meanwhile: what was received is the start of the next attempt.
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

    /// No link to `peer` is left: what came from it stays, the rest comes from another.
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
            tell_copy_failed(cx, shards, log, Some(peer), "the link to it is lost".to_owned());
            self.next = now;
        }
    }

    /// What lies beside the live copy could not be put away.
    pub(in crate::node) fn tidy_again(&mut self, log: LogId, live: Generation, at: Time) {
        if let Some((of, again)) = self.tidy.get_mut(&log)
            && *of == live
        {
            *again = Some(at);
        }
    }

    /// Puts away what is not needed beside the live copy: after a start, a swap, a transfer.
    pub(super) fn put_in_order(&mut self, cx: &mut Context<'_>, shards: &Shards) {
        let now = cx.now;
        let open = shards.all.iter().filter(|(_, held)| held.is_open());
        // What is on its way may be the live one by the time that the files come to it.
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
            // After a start it takes a while to hear what the others' logs still give.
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

/// Whether a copy that is in order may yet have to be fetched whole, and to go on with what has come of it.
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
