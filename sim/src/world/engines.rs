//! Simulated SQL engines. Calls take time and may fail, and a crash keeps only what a real disk
//! would keep.

use std::collections::VecDeque;

use quorate_core::configuration::Configuration;
use quorate_core::engine::memory::MemoryEngine;
use quorate_core::engine::{Engine as _, Fault, Reader as _, SnapshotKey, SqlLimits};
use quorate_core::shard::{CopyIdentity, EngineCall, EngineCallKind, EngineResponse, Supervision};
use quorate_core::sql::{Outcome, Position, SqlError};
use quorate_core::{Generation, Index, Input, LogId, Term};

use super::damage::is_rejection;
use super::fatal_requests::executed_by;
use super::outputs::DeferredCheck;
use super::workspaces::Workspaces;
use super::{ProcessId, SimEvent, World};
use crate::checks::{Ledger, damage};
use crate::counts::{Count, Counts};
use crate::disk::{DirId, ShardFiles};
use crate::network::MS;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::SwapStep;
use crate::random::SimRng;
use crate::trace::trace_host;

/// The maximum number of pending calls per engine.
const CALLS_MAX: usize = 16;

/// The engine of one copy in one process.
#[derive(Debug, Default)]
pub(crate) struct SimEngine {
    /// The pending calls, oldest first, each with the term in which it was made.
    pub calls: VecDeque<(EngineCall, Term)>,
    /// The generation that is open.
    pub open: Option<Generation>,
    /// The epoch in which a call failed. Further calls of that epoch are dropped.
    failed_epoch: u64,
    /// The term in which the open transaction was executed, if one is open.
    pub transaction: Option<Term>,
    pub workspaces: Workspaces,
}

impl World {
    /// Queues a node's call to the engine of a copy.
    pub(super) fn call_engine(&mut self, host: usize, log: LogId, call: EngineCall) -> CheckResult {
        trace_host!(
            self,
            host,
            Copies(log),
            "host {host} calls the engine of {log:?}: {:?}",
            call.kind
        );
        let process = self.process_of(host);
        if let EngineCallKind::Supervise(supervision) = call.kind {
            // Interrupts have no effect, which is the worst case: the call runs to its end.
            if supervision == Supervision::Probe {
                let call = Box::new(call);
                self.queue.push(self.now, SimEvent::Query { process, log, call });
            }
            return Ok(());
        }
        if !executed_by(&call.kind).is_empty() {
            self.check_copy_trusted(host, log)?;
        }
        let wait = self.draw_engine_latency(host);
        if call.kind.is_for_readers() {
            self.track_workspace(host, log, &call.kind);
            let wait = wait + self.draw_wait_for_reader(&call.kind);
            self.queue
                .push(self.now + wait, SimEvent::Query { process, log, call: Box::new(call) });
            return Ok(());
        }
        let wait = wait + self.draw_commit_delay(&call.kind);
        let opens = matches!(call.kind, EngineCallKind::Open { create: false, .. });
        if opens {
            self.reach_swap_step(host, SwapStep::Opening);
        }
        let host_state = &mut self.hosts[host];
        let shard = host_state.node.as_ref().and_then(|node| node.shard(log));
        let term = shard.map(|shard| shard.log().term()).unwrap_or_default();
        let engine = host_state.engines.entry(log).or_default();
        match call.kind {
            EngineCallKind::Execute(_, limits) => {
                self.counts.add(Count::Batches);
                self.deferred_checks.push(DeferredCheck::Execution(log, limits));
            }
            EngineCallKind::Begin(limits) => {
                self.deferred_checks.push(DeferredCheck::Execution(log, limits));
            }
            // The reply to `Finish` determines whether a transaction is open afterwards, as for a
            // batch.
            EngineCallKind::Commit(..)
            | EngineCallKind::Rollback
            | EngineCallKind::Finish
            | EngineCallKind::Open { .. } => {
                engine.transaction = None;
            }
            _ => {}
        }
        engine.calls.push_back((call, term));
        let waiting = engine.calls.len();
        if waiting == 1 {
            self.queue.push(self.now + wait, SimEvent::Engine { process, log });
        }
        self.check_bound(host, "pending engine calls", waiting, CALLS_MAX)
    }

    pub(super) fn draw_engine_latency(&mut self, host: usize) -> u64 {
        let Some(plan) = &self.plan.databases else { return 0 };
        let wait = self.rng.engine.between(plan.call_min_us, plan.call_max_us) * 1_000;
        let hiccup = self.fault_free.is_none() && self.rng.engine.chance(plan.hiccup_ppm);
        let extra = if hiccup { self.rng.engine.below(1_000 * MS) } else { 0 };
        let hang = self.hosts[host].engines_hang_until.saturating_sub(self.now);
        hang + wait + extra + self.hosts[host].engine_delay
    }

    /// How long a query waits for the connection of its snapshot. The writer may overtake it.
    fn draw_wait_for_reader(&mut self, kind: &EngineCallKind) -> u64 {
        let ppm = self.plan.databases.as_ref().map_or(0, |plan| plan.busy_readers_ppm);
        let may_wait =
            matches!(kind, EngineCallKind::QuerySnapshot(..) | EngineCallKind::PrivateStep(..))
                && self.fault_free.is_none();
        if may_wait && self.rng.engine.chance(ppm) { self.rng.engine.below(200 * MS) } else { 0 }
    }

    /// How much longer a commit takes, as when it checkpoints the WAL. Readers may overtake it.
    fn draw_commit_delay(&mut self, kind: &EngineCallKind) -> u64 {
        let ppm = self.plan.databases.as_ref().map_or(0, |plan| plan.slow_commits_ppm);
        let may_wait = matches!(kind, EngineCallKind::Commit(..)) && self.fault_free.is_none();
        if may_wait && self.rng.engine.chance(ppm) { self.rng.engine.below(100 * MS) } else { 0 }
    }

    /// Closes the engine of a copy, discarding any open transaction.
    pub(super) fn close_engine(&mut self, host: usize, log: LogId) {
        trace_host!(self, host, Copies(log), "host {host} closes the engine of {log:?}");
        let engine = self.hosts[host].engines.remove(&log);
        let (Some(engine), Some(dir)) = (engine, self.hosts[host].dir) else { return };
        if let Some(generation) = engine.open
            && let Some(copy) = self.disks.get_mut(dir).files(log).copy(generation)
        {
            copy.kill();
        }
    }

    /// Executes an engine's oldest pending call and delivers the reply.
    pub(super) fn complete_engine_call(&mut self, process: ProcessId, log: LogId) -> CheckResult {
        let host = process.host;
        let Some(engine) = self.hosts[host].engines.get_mut(&log) else { return Ok(()) };
        let Some((call, call_term)) = engine.calls.pop_front() else { return Ok(()) };
        if !engine.calls.is_empty() {
            let wait = self.draw_engine_latency(host);
            self.queue.push(self.now + wait, SimEvent::Engine { process, log });
        }
        let Some(dir) = self.hosts[host].dir else { return Ok(()) };
        let failed_at = self.hosts[host].engines.get(&log).map_or(0, |engine| engine.failed_epoch);
        if failed_at == call.epoch || self.crash_if_fatal(host, executed_by(&call.kind))? {
            return Ok(());
        }
        let answer = match self.execute_engine_call((host, dir), log, &call.kind, call_term)? {
            Ok(answer) => answer,
            Err(fault) => {
                if matches!(call.kind, EngineCallKind::Sync) {
                    self.lose_unsynced(host, dir, log);
                }
                self.fail_engine(host, dir, log, call.epoch);
                EngineResponse::Failed(fault)
            }
        };
        self.fingerprint.word(0x300 + host as u64);
        trace_host!(self, host, Copies(log), "host {host} {log:?} engine returns {answer:?}");
        if let EngineResponse::Executed(executed) = &answer {
            self.note_rejected_writes(host, log, &executed.outcomes);
        }
        let ran_out = |outcome: &Outcome| outcome.error().is_some_and(SqlError::is_disk_full);
        if matches!(&answer, EngineResponse::Executed(executed)
            if executed.footprint.is_some() || executed.outcomes.iter().any(ran_out))
            || matches!(answer, EngineResponse::Applied)
        {
            self.report_space_before_reply(host, log)?;
            if !self.is_alive(process) {
                return Ok(());
            }
        }
        self.deliver(host, Input::Engine { log, epoch: call.epoch, answer }, false)
    }

    /// Drops a random suffix of the unsynced commits, as an OS may do after a failed fsync.
    fn lose_unsynced(&mut self, host: usize, dir: DirId, log: LogId) {
        let open = self.open_generation(host, log);
        let copy = open.and_then(|g| self.disks.get_mut(dir).files(log).copy(g));
        let Some(copy) = copy.filter(|copy| copy.unsynced() > 0) else { return };
        let kept = draw_surviving_commits(&mut self.rng.engine, &mut self.counts, copy.unsynced());
        copy.lose_after(kept);
    }

    /// Fails an engine for the rest of `epoch` and rolls back its open transaction.
    fn fail_engine(&mut self, host: usize, dir: DirId, log: LogId, epoch: u64) {
        let Some(engine) = self.hosts[host].engines.get_mut(&log) else { return };
        (engine.failed_epoch, engine.transaction) = (epoch, None);
        let open = engine.open.take();
        if let Some(copy) = open.and_then(|g| self.disks.get_mut(dir).files(log).copy(g)) {
            copy.kill();
        }
    }

    /// Draws a fault for a call, together with whether the call takes effect despite the error.
    fn draw_fault(&mut self, host: usize, kind: &EngineCallKind) -> Option<(Fault, bool)> {
        let writes = !matches!(kind, EngineCallKind::Rollback | EngineCallKind::Query(..));
        if self.hosts[host].disk_full && writes {
            self.counts.add(Count::EngineFaults);
            return Some((Fault::Full("no space left on device".to_owned()), false));
        }
        if let Some(fault) = self.engine_space_fault(host, kind) {
            return Some((fault, false));
        }
        if !self.draw_io_failure() {
            return None;
        }
        self.counts.add(Count::EngineFaults);
        if matches!(kind, EngineCallKind::Commit(..)) {
            self.counts.add(Count::CommitsFailed);
        }
        // A write that fails in its last step may still have taken effect.
        let takes_effect = matches!(
            kind,
            EngineCallKind::Commit(..) | EngineCallKind::Apply(..) | EngineCallKind::Sync
        ) && self.rng.engine.one_in(2);
        let text = "input/output error".to_owned();
        let fault = if self.rng.engine.one_in(3) { Fault::Full(text) } else { Fault::Io(text) };
        Some((fault, takes_effect))
    }

    fn execute_engine_call(
        &mut self,
        (host, dir): (usize, DirId),
        log: LogId,
        kind: &EngineCallKind,
        call_term: Term,
    ) -> Result<Result<EngineResponse, Fault>, Violation> {
        if let Some(fault) = self.poison.as_mut().and_then(|poison| poison.fault(log, kind)) {
            return Ok(Err(fault));
        }
        let fault = self.draw_fault(host, kind);
        if let Some((fault, false)) = fault {
            return Ok(Err(fault));
        }
        if let EngineCallKind::Open { generation, create } = kind {
            return self.open_copy(host, dir, log, (*generation, *create));
        }
        let open = self.open_generation(host, log);
        let is_corrupt = self.meets_bad_page(dir, log, open);
        let files = self.disks.get_mut(dir).files(log);
        // A scrub reads every page, and its failure leaves the engine running.
        if let EngineCallKind::Hash(mark, _) = kind
            && open.is_some_and(|generation| files.corrupt.contains(&generation))
        {
            let fault = Fault::Corrupt("a page fails its checksum".to_owned());
            return Ok(Ok(EngineResponse::Hashed(*mark, Err(fault))));
        }
        let Some(at) = open.and_then(|g| files.copy(g)).map(|copy| copy.position()) else {
            let detail = format!("host {host} calls {kind:?} on {log:?} before opening the copy");
            return Err(Violation::new("engine-not-open", detail));
        };
        if is_corrupt && !matches!(kind, EngineCallKind::Rollback) {
            return Ok(Err(Fault::Corrupt("database disk image is malformed".to_owned())));
        }
        if let EngineCallKind::Execute(..) | EngineCallKind::Begin(..) = kind {
            self.check_copy_current((host, dir), log, at, call_term)?;
        }
        // Occasionally the first transaction uses up the batch's time limit, leaving the rest for
        // the next call.
        let slow = matches!(kind, EngineCallKind::Execute(batch, _) if batch.len() > 1)
            && self.rng.engine.one_in(8);
        let copy = open.and_then(|g| self.disks.get_mut(dir).files(log).copy(g));
        let Some(copy) = copy else { return Ok(Ok(EngineResponse::RolledBack)) };
        if let EngineCallKind::Hash(..) = kind {
            self.checks.record_scrub(copy);
        }
        let answer = match kind {
            EngineCallKind::Execute(batch, limits) if slow => copy
                .execute(batch, &SqlLimits { batch_ms: 0, ..*limits })
                .map(EngineResponse::Executed),
            _ => perform(copy, kind),
        };
        let answer = match answer {
            Ok(EngineResponse::Executed(executed)) => {
                self.refuse_without_room((host, dir), log, executed).map(EngineResponse::Executed)
            }
            answer => answer,
        };
        if let Err(
            fault @ (Fault::Conflict { .. } | Fault::Misuse { .. } | Fault::Unreadable { .. }),
        ) = &answer
            && !(self.has_damaged_values() && is_rejection(fault))
        {
            let detail = format!("host {host} {log:?} {kind:?}: {fault}");
            return Err(Violation::new("copy-rejects-entry", detail));
        }
        self.track_open_transaction(host, log, &answer);
        if matches!(kind, EngineCallKind::Commit(..) | EngineCallKind::Apply(..)) {
            self.compare_copy(host, dir, log)?;
        }
        Ok(match fault {
            Some((fault, _)) => Err(fault),
            None => answer,
        })
    }

    /// Updates from a call's reply whether the engine has an open transaction.
    fn track_open_transaction(
        &mut self,
        host: usize,
        log: LogId,
        answer: &Result<EngineResponse, Fault>,
    ) {
        let open = match answer {
            Ok(EngineResponse::Begun) => true,
            Ok(EngineResponse::Executed(executed)) => !executed.effects.is_empty(),
            Ok(EngineResponse::Stepped(stepped)) if stepped.lost => false,
            _ => return,
        };
        let shard = self.hosts[host].node.as_ref().and_then(|node| node.shard(log));
        let term = shard.map(|shard| shard.log().term());
        if let Some(engine) = self.hosts[host].engines.get_mut(&log) {
            let closes = |call: &EngineCall| {
                matches!(call.kind, EngineCallKind::Rollback | EngineCallKind::Open { .. })
            };
            let closing = engine.calls.iter().any(|(call, _)| closes(call));
            engine.transaction = term.filter(|_| open && !closing);
        }
    }

    fn open_copy(
        &mut self,
        host: usize,
        dir: DirId,
        log: LogId,
        (generation, create): (Generation, bool),
    ) -> Result<Result<EngineResponse, Fault>, Violation> {
        let is_corrupt = self.meets_bad_page(dir, log, Some(generation));
        let files = self.disks.get_mut(dir).files(log);
        if is_corrupt && !create {
            return Ok(Err(Fault::Corrupt("file is not a database".to_owned())));
        }
        if create {
            files.clear_faults(generation);
        }
        let misplaced = files.misplaced.contains(&generation);
        let opened = files.store.open(generation, create);
        let opened = opened.and_then(|copy| Ok((copy.position(), copy.metadata()?)));
        let (at, metadata) = match opened {
            Ok(opened) => opened,
            // The database was dropped, but this node no longer knows that.
            Err(fault) if self.was_dropped(dir, log) => return Ok(Err(fault)),
            Err(fault) => {
                let detail = format!("host {host} {log:?}: {fault}");
                return Err(Violation::new("live-copy-missing", detail));
            }
        };
        if let Some(engine) = self.hosts[host].engines.get_mut(&log) {
            engine.open = Some(generation);
        }
        // The node must detect a misplaced copy itself. Any later use of it is still checked.
        if !misplaced {
            self.compare_copy(host, dir, log)?;
        }
        Ok(Ok(EngineResponse::Opened(at, metadata)))
    }

    /// The generation of a shard's copy that a host's engine has open.
    pub(super) fn open_generation(&self, host: usize, log: LogId) -> Option<Generation> {
        self.hosts[host].engines.get(&log)?.open
    }

    /// The committed configuration of a directory's cluster.
    pub(super) fn committed_config(&self, dir: DirId) -> Option<&Configuration> {
        self.checks.config(self.disks.get(dir).written_log.cluster?)
    }

    /// The ledger of a shard in a directory's cluster.
    pub(super) fn shard_ledger(&self, dir: DirId, log: LogId) -> Option<&Ledger> {
        self.checks.shard(self.disks.get(dir).written_log.cluster?, log)
    }

    /// Whether the committed configuration no longer contains the shard with this log.
    pub(super) fn was_dropped(&self, dir: DirId, log: LogId) -> bool {
        self.committed_config(dir).is_some_and(|config| config.shard_of(log).is_none())
    }

    /// Draws whether an engine call or file operation fails.
    pub(super) fn draw_io_failure(&mut self) -> bool {
        let ppm = self.plan.databases.as_ref().map_or(0, |plan| plan.fail_ppm);
        self.fault_free.is_none() && self.rng.engine.chance(ppm)
    }

    /// Checks the open copy's content, sessions and shard name against the reference model.
    fn compare_copy(&mut self, host: usize, dir: DirId, log: LogId) -> CheckResult {
        let (open, has_damage) = (self.open_generation(host, log), self.has_damaged_values());
        let directory = self.disks.get_mut(dir);
        let cluster = directory.written_log.cluster;
        let copy = open.and_then(|g| directory.files(log).copy(g));
        let ledger = cluster.and_then(|cluster| self.checks.shard(cluster, log));
        let (Some(copy), Some(ledger)) = (copy, ledger) else { return Ok(()) };
        let actual = if has_damage { damage::intact_hash(copy) } else { copy.hash() };
        ledger.content.check_copy(&format!("host {host} {log:?}"), &actual)?;
        let metadata = copy.committed_metadata();
        ledger.content.sessions.check_copy(&format!("host {host} {log:?}"), actual.at, metadata)?;
        // A copy stores the name of its shard from its first entry on.
        let config = cluster.and_then(|cluster| self.checks.config_ledger(cluster)?.config());
        let expected_name =
            config.map(|config| CopyIdentity::new(config.origin, log).to_record().value);
        let stored_name = metadata.get(&CopyIdentity::KEY);
        if actual.at.index > Index::ZERO
            && expected_name.is_some_and(|expected_name| stored_name != Some(&expected_name))
        {
            let detail = format!(
                "host {host} {log:?}: the copy stores the wrong shard name {stored_name:?}"
            );
            return Err(Violation::new("copy-misnamed", detail));
        }
        Ok(())
    }

    /// Executes a read-only call and delivers the reply.
    pub(super) fn complete_query(
        &mut self,
        process: ProcessId,
        log: LogId,
        call: EngineCall,
    ) -> CheckResult {
        let Some(dir) = self.hosts[process.host].dir else {
            return Ok(());
        };
        if self.crash_if_fatal(process.host, executed_by(&call.kind))? {
            return Ok(());
        }
        let open = self.open_generation(process.host, log);
        let answer = match call.kind {
            EngineCallKind::Query(id, transaction, _) => {
                let copy = self.copy_for_reader(dir, log, (open, None));
                let result = copy.and_then(|copy| copy.query(&transaction, &SqlLimits::default()));
                EngineResponse::Queried(id, result)
            }
            EngineCallKind::QuerySnapshot(id, key, transaction, _) => {
                let copy = self.copy_for_reader(dir, log, (open, Some(key)));
                let limits = SqlLimits::default();
                let result = copy.and_then(|copy| copy.snapshot(key).query(&transaction, &limits));
                EngineResponse::Queried(id, result)
            }
            EngineCallKind::PrivateStep(id, key, step, options) => {
                let copy = self.copy_for_reader(dir, log, (open, Some(key)));
                let result = copy.map(|copy| copy.step_privately(key, &step, &options));
                self.on_private_step((process.host, log), key, &result);
                EngineResponse::PrivateStepped(id, result)
            }
            EngineCallKind::CloseSnapshot(key) => {
                if let Some(copy) = open.and_then(|g| self.disks.get_mut(dir).files(log).copy(g)) {
                    copy.close_snapshot(key);
                }
                return Ok(());
            }
            EngineCallKind::Supervise(_) => {
                // A slow engine is working, and a hung one is not.
                let writer = self.hosts[process.host].engines_hang_until <= self.now;
                let answer = EngineResponse::Active { writer, queries: Vec::new() };
                let input = Input::Engine { log, epoch: call.epoch, answer };
                return self.deliver(process.host, input, false);
            }
            _ => return Ok(()),
        };
        self.fingerprint.word(0x400 + process.host as u64);
        self.deliver(process.host, Input::Engine { log, epoch: call.epoch, answer }, false)
    }

    /// The copy on which a call runs that may use the snapshot or workspace `key`, or its fault.
    fn copy_for_reader(
        &mut self,
        dir: DirId,
        log: LogId,
        (open, key): (Option<Generation>, Option<SnapshotKey>),
    ) -> Result<&mut MemoryEngine, Fault> {
        let fails = self.draw_io_failure();
        let is_corrupt = self.meets_bad_page(dir, log, open);
        match open.and_then(|g| self.disks.get_mut(dir).files(log).copy(g)) {
            None => Err(Fault::Io("the database is closed".to_owned())),
            Some(_) if is_corrupt => Err(Fault::Corrupt("malformed".to_owned())),
            Some(_) if fails => Err(Fault::Io("disk I/O error".to_owned())),
            Some(copy) => {
                // The real engine releases snapshots when the WAL grows too large.
                if let Some(key) = key.filter(|_| self.rng.engine.one_in(8)) {
                    copy.close_snapshot(key);
                }
                Ok(copy)
            }
        }
    }

    /// Checks that an owner executes transactions only on a copy that has applied all content from
    /// earlier terms.
    fn check_copy_current(
        &self,
        (host, dir): (usize, DirId),
        log: LogId,
        at: Position,
        call_term: Term,
    ) -> CheckResult {
        let shard = self.node(host).and_then(|node| node.shard(log));
        // A call from an earlier term is harmless, because it is rolled back right after it runs.
        let leader = shard.filter(|s| s.log().is_leader() && s.log().term() == call_term);
        let (Some(shard), Some(shadow)) = (leader, self.disks.get(dir).written(log)) else {
            return Ok(());
        };
        let ledger = shadow.cluster.and_then(|cluster| self.checks.shard(cluster, log));
        let compacted = ledger.map(|ledger| ledger.content.position_at(shadow.base));
        let min_index = shadow.last_content_before(shard.log().term()).max(compacted);
        ensure(
            min_index.is_none_or(|min_index| at.index >= min_index),
            "executed-on-stale-copy",
            || {
                format!(
                    "host {host} executes transactions of {log:?} on a copy at index {}, but its log \
                 has entry {min_index:?} from an earlier term",
                    at.index
                )
            },
        )
    }

    /// Simulates a crash of a host's engines. The call in progress may or may not take effect, and
    /// open transactions are rolled back. A power loss also drops a random suffix of the unsynced
    /// commits.
    pub(super) fn crash_engines(&mut self, host: usize, power: bool) {
        let Some(dir) = self.hosts[host].dir else { return };
        let engines = std::mem::take(&mut self.hosts[host].engines);
        for (log, mut engine) in engines {
            let Some((call, _)) = engine.calls.pop_front() else { continue };
            let took_effect = call.epoch != engine.failed_epoch && self.rng.engine.one_in(2);
            let files = self.disks.get_mut(dir).files(log);
            match (call.kind, engine.open) {
                (EngineCallKind::Open { generation, create: true }, _) if took_effect => {
                    files.clear_faults(generation);
                    let _created = files.store.open(generation, true);
                }
                (
                    kind @ (EngineCallKind::Commit(..)
                    | EngineCallKind::Apply(..)
                    | EngineCallKind::Sync),
                    Some(g),
                ) if took_effect && files.is_intact(g) => {
                    let _result = files.copy(g).map(|copy| perform(copy, &kind));
                }
                _ => {}
            }
        }
        self.crash_files(host, dir);
        let logs: Vec<LogId> = self.disks.get(dir).copy_files.keys().copied().collect();
        for log in logs {
            self.disks.get_mut(dir).files(log).store.kill();
            if !power {
                continue;
            }
            self.lose_unsynced_renames(dir, log);
            let ShardFiles { store, .. } = self.disks.get_mut(dir).files(log);
            // A partially received file has never been synced.
            if let Some(incoming) = &mut store.incoming {
                incoming.truncate(self.rng.engine.index(incoming.len() + 1));
            }
            for copy in store.generations.values_mut() {
                let kept =
                    draw_surviving_commits(&mut self.rng.engine, &mut self.counts, copy.unsynced());
                copy.lose_power_after(kept);
            }
        }
    }
}

/// Draws how many of a copy's unsynced commits survive.
fn draw_surviving_commits(rng: &mut SimRng, counts: &mut Counts, unsynced: usize) -> usize {
    let kept = rng.index(unsynced + 1);
    if kept < unsynced {
        counts.add(Count::CommitsLost);
    }
    kept
}

fn perform(memory: &mut MemoryEngine, kind: &EngineCallKind) -> Result<EngineResponse, Fault> {
    Ok(match kind {
        EngineCallKind::Execute(batch, limits) => {
            EngineResponse::Executed(memory.execute(batch, limits)?)
        }
        EngineCallKind::Begin(limits) => {
            memory.begin(limits)?;
            EngineResponse::Begun
        }
        EngineCallKind::ReadSpool(bytes) => EngineResponse::SpoolRead(memory.read_spool(*bytes)?),
        EngineCallKind::ApplyChunk(chunk) => {
            memory.apply_chunk(chunk)?;
            EngineResponse::Applied
        }
        EngineCallKind::Step(statements) => EngineResponse::Stepped(memory.step(statements)?),
        EngineCallKind::Finish => EngineResponse::Executed(memory.finish()?),
        EngineCallKind::Hash(mark, _) => EngineResponse::Hashed(*mark, Ok(memory.hash())),
        EngineCallKind::Commit(at, metadata) => {
            memory.commit(*at, metadata)?;
            EngineResponse::Committed
        }
        EngineCallKind::Rollback => {
            memory.rollback()?;
            EngineResponse::RolledBack
        }
        EngineCallKind::Apply(entries, metadata) => {
            memory.apply(entries, metadata)?;
            EngineResponse::Applied
        }
        EngineCallKind::Trim => EngineResponse::Trimmed(memory.trim()?),
        EngineCallKind::Sync => EngineResponse::Synced(memory.sync()?),
        EngineCallKind::Open { .. } => {
            EngineResponse::Opened(memory.position(), memory.metadata()?)
        }
        EngineCallKind::QuerySnapshot(..)
        | EngineCallKind::PrivateStep(..)
        | EngineCallKind::CloseSnapshot(_) => {
            unreachable!("snapshot calls go to the readers")
        }
        EngineCallKind::Supervise(_) => unreachable!("supervision bypasses the queue of calls"),
        EngineCallKind::Query(id, transaction, _) => {
            EngineResponse::Queried(*id, memory.query(transaction, &SqlLimits::default()))
        }
    })
}
