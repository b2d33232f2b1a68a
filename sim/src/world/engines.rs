//! Simulated SQL engines. Calls take time and may fail, and a crash keeps only what a real disk
//! would keep.

use std::collections::VecDeque;

use quorate_core::engine::memory::Memory;
use quorate_core::engine::{Engine as _, Fault, Reader as _, SqlLimits};
use quorate_core::shard::{Answer, Call, CallKind, Name};
use quorate_core::{Generation, Index, Input, LogId, Term};

use super::{RunRef, What, World};
use crate::counts::{Count, Counts};
use crate::disk::{DirId, Files};
use crate::network::MS;
use crate::outcome::{Verdict, Violation};
use crate::plan::Step;
use crate::random::Dice;
use crate::trace::tell;
use crate::view::{Kind, Told};

/// The maximum number of pending calls per engine.
const CALLS_MAX: usize = 16;

/// The engine of one copy in one process.
#[derive(Debug, Default)]
pub struct Pump {
    /// The pending calls, oldest first, each with the term in which it was made.
    pub calls: VecDeque<(Call, Term)>,
    /// The generation that is open.
    pub open: Option<Generation>,
    /// The epoch in which a call failed. Further calls of that epoch are dropped.
    failed: u64,
    /// The term in which the open transaction was executed, if one is open.
    pub transaction: Option<Term>,
}

impl World {
    /// Queues a node's call to the engine of a copy.
    pub(super) fn call_engine(&mut self, host: usize, log: LogId, call: Call) -> Verdict {
        tell!(
            self,
            Told::Log(host, Kind::Copies, log),
            "host {host} calls the engine of {log:?}: {:?}",
            call.what
        );
        let by = self.run_of(host);
        let wait = self.engine_wait(host);
        if call.what.is_for_readers() {
            self.queue.push(self.now + wait, What::Query { by, log, call: Box::new(call) });
            return Ok(());
        }
        let opens = matches!(call.what, CallKind::Open { create: false, .. });
        if opens {
            self.comes_to(host, Step::Opening);
        }
        let held = &mut self.hosts[host];
        let shard = held.node.as_ref().and_then(|node| node.shard(log));
        let term = shard.map(|shard| shard.log().term()).unwrap_or_default();
        let pump = held.engines.entry(log).or_default();
        match call.what {
            CallKind::Execute(..) => {
                self.counts.add(Count::Batches);
                self.late.push(super::outputs::Late::Executes(log));
            }
            CallKind::Begin(..) => {
                self.late.push(super::outputs::Late::Executes(log));
            }
            // The reply to `Finish` determines whether a transaction is open afterwards, as for a
            // batch.
            CallKind::Commit(..)
            | CallKind::Rollback
            | CallKind::Finish
            | CallKind::Open { .. } => {
                pump.transaction = None;
            }
            _ => {}
        }
        pump.calls.push_back((call, term));
        let waiting = pump.calls.len();
        if waiting == 1 {
            self.queue.push(self.now + wait, What::Engine { by, log });
        }
        match &held.node {
            Some(node) => {
                crate::checks::bounded(node.id(), "pending engine calls", waiting, CALLS_MAX)
            }
            None => Ok(()),
        }
    }

    pub(super) fn engine_wait(&mut self, host: usize) -> u64 {
        let Some(plan) = &self.plan.databases else { return 0 };
        let wait = self.engine_dice.between(plan.call_min_us, plan.call_max_us) * 1_000;
        let hiccup = self.peace.is_none() && self.engine_dice.chance(plan.hiccup_ppm);
        let more = if hiccup { self.engine_dice.below(1_000 * MS) } else { 0 };
        let hangs = self.hosts[host].engines_hang_until.saturating_sub(self.now);
        hangs + wait + more + self.hosts[host].engines_slow
    }

    /// Closes the engine of a copy, discarding any open transaction.
    pub(super) fn close_engine(&mut self, host: usize, log: LogId) {
        tell!(self, Told::Log(host, Kind::Copies, log), "host {host} closes the engine of {log:?}");
        let pump = self.hosts[host].engines.remove(&log);
        let (Some(pump), Some(dir)) = (pump, self.hosts[host].dir) else { return };
        if let Some(generation) = pump.open
            && let Some(copy) = self.disks.get_mut(dir).files(log).copy(generation)
        {
            copy.kill();
        }
    }

    /// Executes an engine's oldest pending call and delivers the reply.
    pub(super) fn engine(&mut self, by: RunRef, log: LogId) -> Verdict {
        if !self.is_now(by) {
            return Ok(());
        }
        let host = by.host;
        let Some(pump) = self.hosts[host].engines.get_mut(&log) else { return Ok(()) };
        let Some((call, asked)) = pump.calls.pop_front() else { return Ok(()) };
        if !pump.calls.is_empty() {
            let wait = self.engine_wait(host);
            self.queue.push(self.now + wait, What::Engine { by, log });
        }
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        let failed = self.hosts[host].engines.get(&log).map_or(0, |pump| pump.failed);
        if failed == call.epoch {
            return Ok(());
        }
        let answer = match self.carry_out_call((host, dir), log, &call.what, asked)? {
            Ok(answer) => answer,
            Err(fault) => {
                if matches!(call.what, CallKind::Sync) {
                    self.lose_unsynced(host, dir, log);
                }
                self.give_up(host, dir, log, call.epoch);
                Answer::Failed(fault)
            }
        };
        self.print.word(0x300 + host as u64);
        tell!(
            self,
            Told::Log(host, Kind::Copies, log),
            "host {host} {log:?} engine returns {answer:?}"
        );
        self.deliver(host, Input::Engine { log, epoch: call.epoch, answer }, false)
    }

    /// Drops a random suffix of the unsynced commits, as an OS may do after a failed fsync.
    fn lose_unsynced(&mut self, host: usize, dir: DirId, log: LogId) {
        let open = self.hosts[host].engines.get(&log).and_then(|pump| pump.open);
        let copy = open.and_then(|g| self.disks.get_mut(dir).files(log).copy(g));
        let Some(copy) = copy.filter(|copy| copy.unsynced() > 0) else { return };
        copy.lose_after(draw_kept(&mut self.engine_dice, &mut self.counts, copy.unsynced()));
    }

    /// Fails an engine for the rest of `epoch` and rolls back its open transaction.
    fn give_up(&mut self, host: usize, dir: DirId, log: LogId, epoch: u64) {
        let Some(pump) = self.hosts[host].engines.get_mut(&log) else { return };
        (pump.failed, pump.transaction) = (epoch, None);
        let open = pump.open.take();
        if let Some(copy) = open.and_then(|g| self.disks.get_mut(dir).files(log).copy(g)) {
            copy.kill();
        }
    }

    /// Draws a fault for a call, together with whether the call takes effect despite the error.
    fn draw_fault(&mut self, host: usize, what: &CallKind) -> Option<(Fault, bool)> {
        let writes = !matches!(what, CallKind::Rollback | CallKind::Query(..));
        if self.hosts[host].full && writes {
            self.counts.add(Count::EngineFaults);
            return Some((Fault::Full("no space left on device".to_owned()), false));
        }
        let ppm = self.plan.databases.as_ref().map_or(0, |plan| plan.fail_ppm);
        if self.peace.is_some() || !self.engine_dice.chance(ppm) {
            return None;
        }
        self.counts.add(Count::EngineFaults);
        if matches!(what, CallKind::Commit(..)) {
            self.counts.add(Count::CommitsFailed);
        }
        // A write that fails in its last step may still have taken effect.
        let done = matches!(what, CallKind::Commit(..) | CallKind::Apply(..) | CallKind::Sync)
            && self.engine_dice.one_in(2);
        let text = "input/output error".to_owned();
        Some(if self.engine_dice.one_in(3) {
            (Fault::Full(text), done)
        } else {
            (Fault::Io(text), done)
        })
    }

    fn carry_out_call(
        &mut self,
        (host, dir): (usize, DirId),
        log: LogId,
        what: &CallKind,
        asked: Term,
    ) -> Result<Result<Answer, Fault>, Violation> {
        if let Some(fault) = self.poison.as_mut().and_then(|poison| poison.fault(log, what)) {
            return Ok(Err(fault));
        }
        let fault = self.draw_fault(host, what);
        if let Some((fault, false)) = fault {
            return Ok(Err(fault));
        }
        if let CallKind::Open { generation, create } = what {
            return self.open_copy(host, dir, log, (*generation, *create));
        }
        let open = self.hosts[host].engines.get(&log).and_then(|pump| pump.open);
        let files = self.disks.get_mut(dir).files(log);
        let rotten = open.is_some_and(|g| files.rotten.contains(&g));
        let Some(at) = open.and_then(|g| files.copy(g)).map(|copy| copy.position()) else {
            let detail = format!("host {host} calls {what:?} on {log:?} before opening the copy");
            return Err(Violation::new("engine-not-open", detail));
        };
        if rotten && !matches!(what, CallKind::Rollback) {
            return Ok(Err(Fault::Corrupt("database disk image is malformed".to_owned())));
        }
        if let CallKind::Execute(..) | CallKind::Begin(..) = what {
            self.executes_on_all((host, dir), log, at, asked)?;
        }
        // Occasionally the first transaction uses up the batch's time limit, leaving the rest for
        // the next call.
        let slow = matches!(what, CallKind::Execute(batch, _) if batch.len() > 1)
            && self.engine_dice.one_in(8);
        let copy = open.and_then(|g| self.disks.get_mut(dir).files(log).copy(g));
        let Some(copy) = copy else { return Ok(Ok(Answer::RolledBack)) };
        let answer = match what {
            CallKind::Execute(batch, limits) if slow => {
                copy.execute(batch, &SqlLimits { batch_ms: 0, ..*limits }).map(Answer::Executed)
            }
            _ => perform(copy, what),
        };
        if let Err(
            fault @ (Fault::Conflict { .. } | Fault::Misuse { .. } | Fault::Unreadable { .. }),
        ) = &answer
        {
            let detail = format!("host {host} {log:?} {what:?}: {fault}");
            return Err(Violation::new("copy-rejects-entry", detail));
        }
        self.note_open(host, log, &answer);
        if matches!(what, CallKind::Commit(..) | CallKind::Apply(..)) {
            self.compare_copy(host, dir, log)?;
        }
        Ok(match fault {
            Some((fault, _)) => Err(fault),
            None => answer,
        })
    }

    /// Updates from a call's reply whether the engine has an open transaction.
    fn note_open(&mut self, host: usize, log: LogId, answer: &Result<Answer, Fault>) {
        let open = match answer {
            Ok(Answer::Begun) => true,
            Ok(Answer::Executed(executed)) => !executed.effects.is_empty(),
            Ok(Answer::Stepped(stepped)) if stepped.lost => false,
            _ => return,
        };
        let shard = self.hosts[host].node.as_ref().and_then(|node| node.shard(log));
        let term = shard.map(|shard| shard.log().term());
        if let Some(pump) = self.hosts[host].engines.get_mut(&log) {
            let ends =
                |call: &Call| matches!(call.what, CallKind::Rollback | CallKind::Open { .. });
            let over = pump.calls.iter().any(|(call, _)| ends(call));
            pump.transaction = term.filter(|_| open && !over);
        }
    }

    fn open_copy(
        &mut self,
        host: usize,
        dir: DirId,
        log: LogId,
        (generation, create): (Generation, bool),
    ) -> Result<Result<Answer, Fault>, Violation> {
        let files = self.disks.get_mut(dir).files(log);
        if files.rotten.contains(&generation) && !create {
            return Ok(Err(Fault::Corrupt("file is not a database".to_owned())));
        }
        if create {
            files.renewed(generation);
        }
        let misplaced = files.misplaced.contains(&generation);
        let opened = files.held.open(generation, create);
        let opened = opened.and_then(|copy| Ok((copy.position(), copy.notes()?)));
        let (at, notes) = match opened {
            Ok(opened) => opened,
            // The database was dropped, but this node no longer knows that.
            Err(fault) if self.was_dropped(dir, log) => return Ok(Err(fault)),
            Err(fault) => {
                let detail = format!("host {host} {log:?}: {fault}");
                return Err(Violation::new("live-copy-missing", detail));
            }
        };
        if let Some(pump) = self.hosts[host].engines.get_mut(&log) {
            pump.open = Some(generation);
        }
        // The node must detect a misplaced copy itself. Any later use of it is still checked.
        if !misplaced {
            self.compare_copy(host, dir, log)?;
        }
        Ok(Ok(Answer::Opened(at, notes)))
    }

    /// Whether the committed configuration no longer contains the shard with this log.
    pub(super) fn was_dropped(&self, dir: DirId, log: LogId) -> bool {
        let cluster = self.disks.get(dir).written_log.cluster;
        let ledger = cluster.and_then(|cluster| self.checks.known(cluster));
        let document = ledger.and_then(|ledger| ledger.document());
        document.is_some_and(|document| document.shard_of(log).is_none())
    }

    /// Checks the open copy's content, sessions and shard name against the reference model.
    fn compare_copy(&mut self, host: usize, dir: DirId, log: LogId) -> Verdict {
        let open = self.hosts[host].engines.get(&log).and_then(|pump| pump.open);
        let directory = self.disks.get_mut(dir);
        let cluster = directory.written_log.cluster;
        let copy = open.and_then(|g| directory.files(log).copy(g));
        let ledger = cluster.and_then(|cluster| self.checks.shard(cluster, log));
        let (Some(copy), Some(ledger)) = (copy, ledger) else { return Ok(()) };
        let Ok(held) = copy.content_hash() else { return Ok(()) };
        ledger.content.agrees(&format!("host {host} {log:?}"), &held)?;
        let noted = copy.noted();
        ledger.content.sessions.agrees(&format!("host {host} {log:?}"), held.at, noted)?;
        // A copy stores the name of its shard from its first entry on.
        let document = cluster.and_then(|cluster| self.checks.known(cluster)?.document());
        let right = document.map(|document| Name::new(document.origin, log).note().value);
        let named = noted.get(&Name::KEY);
        if held.at.index > Index::ZERO && right.is_some_and(|right| named != Some(&right)) {
            let detail =
                format!("host {host} {log:?}: the copy stores the wrong shard name {named:?}");
            return Err(Violation::new("copy-misnamed", detail));
        }
        Ok(())
    }

    /// Executes a read-only call and delivers the reply.
    pub(super) fn query(&mut self, by: RunRef, log: LogId, call: Call) -> Verdict {
        let Some(dir) = self.hosts[by.host].dir.filter(|_| self.is_now(by)) else { return Ok(()) };
        let open = self.hosts[by.host].engines.get(&log).and_then(|pump| pump.open);
        let (id, snapshot, transaction) = match call.what {
            CallKind::Query(id, transaction) => (id, None, transaction),
            CallKind::QuerySnapshot(id, key, transaction) => (id, Some(key), transaction),
            CallKind::CloseSnapshot(key) => {
                if let Some(copy) = open.and_then(|g| self.disks.get_mut(dir).files(log).copy(g)) {
                    copy.close_snapshot(key);
                }
                return Ok(());
            }
            _ => return Ok(()),
        };
        let ppm = self.plan.databases.as_ref().map_or(0, |plan| plan.fail_ppm);
        let fails = self.peace.is_none() && self.engine_dice.chance(ppm);
        let files = self.disks.get_mut(dir).files(log);
        let rotten = open.is_some_and(|g| files.rotten.contains(&g));
        let result = match open.and_then(|g| files.copy(g)) {
            None => Err(Fault::Io("the database is closed".to_owned())),
            Some(_) if rotten => Err(Fault::Corrupt("malformed".to_owned())),
            Some(_) if fails => Err(Fault::Io("disk I/O error".to_owned())),
            Some(mut copy) => {
                if let Some(key) = snapshot {
                    // The real engine releases snapshots when the WAL grows too large.
                    if self.engine_dice.one_in(8) {
                        copy.close_snapshot(key);
                    }
                    copy = copy.snapshot(key);
                }
                copy.query(&transaction, &SqlLimits::default())
            }
        };
        self.print.word(0x400 + by.host as u64);
        let answer = Answer::Queried(id, result);
        self.deliver(by.host, Input::Engine { log, epoch: call.epoch, answer }, false)
    }

    /// Checks that an owner executes transactions only on a copy that has applied all content from
    /// earlier terms.
    fn executes_on_all(
        &self,
        (host, dir): (usize, DirId),
        log: LogId,
        at: quorate_core::engine::Position,
        asked: Term,
    ) -> Verdict {
        let shard = self.hosts[host].node.as_ref().and_then(|node| node.shard(log));
        // A call from an earlier term is harmless, because it is rolled back right after it runs.
        let leads = shard.filter(|s| s.log().is_leader() && s.log().term() == asked);
        let (Some(shard), Some(held)) = (leads, self.disks.get(dir).written(log)) else {
            return Ok(());
        };
        let ledger = held.cluster.and_then(|cluster| self.checks.shard(cluster, log));
        let gone = ledger.map(|ledger| ledger.content.position_at(held.base));
        let least = held.last_content_before(shard.log().term()).max(gone);
        if least.is_none_or(|least| at.index >= least) {
            return Ok(());
        }
        let detail = format!(
            "host {host} executes transactions of {log:?} on a copy at index {}, but its log has \
             entry {least:?} from an earlier term",
            at.index
        );
        Err(Violation::new("executed-on-stale-copy", detail))
    }

    /// Simulates a crash of a host's engines. The call in progress may or may not take effect, and
    /// open transactions are rolled back. A power loss also drops a random suffix of the unsynced
    /// commits.
    pub(super) fn crash_engines(&mut self, host: usize, power: bool) {
        let Some(dir) = self.hosts[host].dir else { return };
        let pumps = std::mem::take(&mut self.hosts[host].engines);
        for (log, mut pump) in pumps {
            let Some((call, _)) = pump.calls.pop_front() else { continue };
            let under_way = call.epoch != pump.failed && self.engine_dice.one_in(2);
            let files = self.disks.get_mut(dir).files(log);
            match (call.what, pump.open) {
                (CallKind::Open { generation, create: true }, _) if under_way => {
                    files.renewed(generation);
                    let _made = files.held.open(generation, true);
                }
                (what @ (CallKind::Commit(..) | CallKind::Apply(..) | CallKind::Sync), Some(g))
                    if under_way && files.is_sound(g) =>
                {
                    let _whatever = files.copy(g).map(|copy| perform(copy, &what));
                }
                _ => {}
            }
        }
        self.crash_files(host, dir);
        let logs: Vec<LogId> = self.disks.get(dir).engines.keys().copied().collect();
        for log in logs {
            self.disks.get_mut(dir).files(log).held.kill();
            if !power {
                continue;
            }
            self.lose_names(dir, log);
            let Files { held, .. } = self.disks.get_mut(dir).files(log);
            // A partially received file has never been synced.
            if let Some(incoming) = &mut held.incoming {
                incoming.truncate(self.engine_dice.index(incoming.len() + 1));
            }
            for copy in held.generations.values_mut() {
                let kept = draw_kept(&mut self.engine_dice, &mut self.counts, copy.unsynced());
                copy.lose_power_after(kept);
            }
        }
    }
}

/// Draws how many of a copy's unsynced commits survive.
fn draw_kept(dice: &mut Dice, counts: &mut Counts, unsynced: usize) -> usize {
    let kept = dice.index(unsynced + 1);
    if kept < unsynced {
        counts.add(Count::CommitsLost);
    }
    kept
}

fn perform(memory: &mut Memory, what: &CallKind) -> Result<Answer, Fault> {
    Ok(match what {
        CallKind::Execute(batch, limits) => Answer::Executed(memory.execute(batch, limits)?),
        CallKind::Begin(rights, _) => {
            memory.begin(&SqlLimits { rights: *rights, ..SqlLimits::default() })?;
            Answer::Begun
        }
        CallKind::Step(statements) => Answer::Stepped(memory.step(statements)?),
        CallKind::Finish => Answer::Executed(memory.finish()?),
        CallKind::Hash(mark, _) => Answer::Hashed(*mark, Ok(memory.hash())),
        CallKind::Commit(at, notes) => {
            memory.commit(*at, notes)?;
            Answer::Committed
        }
        CallKind::Rollback => {
            memory.rollback()?;
            Answer::RolledBack
        }
        CallKind::Apply(entries, notes) => {
            memory.apply(entries, notes)?;
            Answer::Applied
        }
        CallKind::Sync => Answer::Synced(memory.sync()?),
        CallKind::Open { .. } => Answer::Opened(memory.position(), memory.notes()?),
        CallKind::QuerySnapshot(..) | CallKind::CloseSnapshot(_) => {
            unreachable!("snapshot calls go to the readers")
        }
        CallKind::Query(id, transaction) => {
            Answer::Queried(*id, memory.query(transaction, &SqlLimits::default()))
        }
    })
}
