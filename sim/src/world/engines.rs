//! Simulated SQL engines. Calls take time and may fail, and a crash keeps only what a real disk
//! would keep.

use std::collections::VecDeque;
use std::time::Duration;

use quorate_node::configuration::Configuration;
use quorate_node::engine::Fault;
use quorate_node::shard::{CopyIdentity, EngineCall, EngineCallKind, EngineResponse, Supervision};
use quorate_node::sql::{Outcome, Position, SqlError};
use quorate_node::{ClusterInput, Generation, Index, Input, LogId, Term, Usage};

use super::damage::is_rejection;
use super::fatal_requests::executed_by;
use super::fault_record::Trouble;
use super::outputs::DeferredCheck;
use super::workspaces::Workspaces;
use super::{ProcessId, SimEvent, World};
use crate::checks::{Ledger, damage};
use crate::counts::Count;
use crate::disk::DirId;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::SwapStep;
use crate::plan::clock::MS;
use crate::storage::InjectedFault;
use crate::trace::trace_host;

/// The maximum number of pending calls per engine.
const CALLS_MAX: usize = 16;

/// The time between the driver's measurements of its process.
const USAGE_INTERVAL: u64 = 400 * MS;

/// A copy in a file is compared with the ledger at every this many entries, and when it is opened.
const FILE_COMPARISON_ENTRIES: u64 = 32;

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
            let wait = wait + self.draw_wait_for_reader(&call.kind) + self.begin_read(host);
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
        let injected = hang + extra + self.hosts[host].engine_delay;
        if injected > 0 {
            self.faults.note(host, Trouble::SlowEngine, self.now + injected);
        }
        wait + injected
    }

    /// For how long a read that `host` begins now will hang.
    pub(super) fn begin_read(&mut self, host: usize) -> u64 {
        let process = self.process_of(host);
        let hang = self.hosts[host].reads_hang_until.saturating_sub(self.now);
        if hang > 0 && self.hosts[host].hung_read.is_none_or(|(known, _)| known != process) {
            self.hosts[host].hung_read = Some((process, self.now));
            self.schedule_in(USAGE_INTERVAL, SimEvent::MeasureReads(process));
        }
        hang
    }

    /// Reports the wait of a hung read to its node, as the driver does, until it has ended.
    pub(super) fn measure_reads(&mut self, process: ProcessId) -> CheckResult {
        let host = &mut self.hosts[process.host];
        if self.now >= host.reads_hang_until {
            host.hung_read = None;
        }
        let waited = host.hung_read.map(|(_, since)| Duration::from_nanos(self.now - since));
        if waited.is_some() {
            self.schedule_in(USAGE_INTERVAL, SimEvent::MeasureReads(process));
        }
        let usage = Usage { read_wait: waited.unwrap_or_default(), ..Usage::default() };
        self.deliver(process.host, ClusterInput::Usage(usage).into(), false)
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
        self.disks.get_mut(dir).volume.close_engine((log, engine.open));
        self.schedule_tasks(host, dir);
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
        let answer = self.execute_engine_call((host, dir), log, &call, call_term)?;
        self.schedule_tasks(host, dir);
        let Some(answer) = answer else { return Ok(()) };
        if let EngineResponse::Failed(_) = answer {
            self.fail_engine(host, dir, log, call.epoch);
        }
        self.fingerprint.word(0x300 + host as u64);
        trace_host!(self, host, Copies(log), "host {host} {log:?} engine returns {answer:?}");
        if let EngineResponse::Executed(executed) = &answer {
            self.note_rejected_writes(host, log, &executed.outcomes);
        }
        if matches!(&answer, EngineResponse::Executed(executed) if executed.footprint.is_some())
            || has_run_out_of_space(&answer)
            || matches!(answer, EngineResponse::Applied)
        {
            self.report_space_before_reply(host, log)?;
            if !self.is_alive(process) {
                return Ok(());
            }
        }
        self.deliver(host, Input::Engine { log, epoch: call.epoch, answer }, false)
    }

    /// Fails an engine for the rest of `epoch` and rolls back its open transaction.
    fn fail_engine(&mut self, host: usize, dir: DirId, log: LogId, epoch: u64) {
        let Some(engine) = self.hosts[host].engines.get_mut(&log) else { return };
        (engine.failed_epoch, engine.transaction) = (epoch, None);
        if let Some(open) = engine.open.take() {
            self.disks.get_mut(dir).volume.abandon_engine((log, open));
        }
    }

    /// Draws a fault for a call.
    fn draw_fault(
        &mut self,
        host: usize,
        log: LogId,
        kind: &EngineCallKind,
    ) -> Option<InjectedFault> {
        let writes = !matches!(kind, EngineCallKind::Rollback | EngineCallKind::Query(..));
        if self.hosts[host].disk_full && writes {
            self.counts.add(Count::EngineFaults);
            return Some(Fault::Full("no space left on device".to_owned()).into());
        }
        if let Some(fault) = self.engine_space_fault((host, log), kind) {
            self.faults.note(host, Trouble::FailingDisk, self.now);
            return Some(fault.into());
        }
        if !self.draw_io_failure(host) {
            return None;
        }
        self.counts.add(Count::EngineFaults);
        if matches!(kind, EngineCallKind::Commit(..)) {
            self.counts.add(Count::CommitsFailed);
        }
        // A write that fails in its last step may still have taken effect.
        let is_late = matches!(
            kind,
            EngineCallKind::Commit(..) | EngineCallKind::Apply(..) | EngineCallKind::Sync
        ) && self.rng.engine.one_in(2);
        let text = "input/output error".to_owned();
        let fault = if self.rng.engine.one_in(3) { Fault::Full(text) } else { Fault::Io(text) };
        Some(InjectedFault { fault, is_late })
    }

    /// Performs a call of the writer, and checks its response and the copy.
    fn execute_engine_call(
        &mut self,
        (host, dir): (usize, DirId),
        log: LogId,
        call: &EngineCall,
        call_term: Term,
    ) -> Result<Option<EngineResponse>, Violation> {
        let kind = &call.kind;
        if let Some(fault) = self.poison.as_mut().and_then(|poison| poison.fault(log, kind)) {
            return Ok(Some(EngineResponse::Failed(fault)));
        }
        if let EngineCallKind::Hash(..) = kind
            && self.has_damaged_values()
            && let Some(copy) = self
                .open_generation(host, log)
                .and_then(|open| self.disks.get(dir).volume.content((log, open)))
        {
            // The hash omits an open batch, which may have overwritten the damaged value.
            let committed = copy.with_position(copy.hash().at, &[]);
            self.checks.record_scrub(&committed);
            self.compared_damage.record_hash((dir, log), &committed);
        }
        if let EngineCallKind::Hash(..) = kind {
            self.record_ballot(host, log);
        }
        let (fault, open) = (self.draw_fault(host, log, kind), self.open_generation(host, log));
        let is_full = matches!(fault, Some(InjectedFault { fault: Fault::Full(_), .. }));
        let answer =
            self.with_volume(dir, |it, context| it.call_engine((log, open), call, fault, context))?;
        if is_full && answer.as_ref().is_some_and(has_run_out_of_space) {
            self.hosts[host].space.on_injected_shortage(self.now);
        }
        let answer = match answer {
            Some(EngineResponse::Executed(executed)) => {
                let executed = self.refuse_without_room((host, dir), log, executed);
                executed.map_or_else(EngineResponse::Failed, EngineResponse::Executed)
            }
            Some(answer) => answer,
            None => return Ok(None),
        };
        let position = |world: &Self| world.disks.get(dir).volume.position((log, open?));
        match (kind, &answer) {
            (_, EngineResponse::Failed(fault)) => {
                self.check_failure((host, dir), log, kind, fault)?
            }
            (EngineCallKind::Open { generation, .. }, _) => {
                if let Some(engine) = self.hosts[host].engines.get_mut(&log) {
                    engine.open = Some(*generation);
                }
                // The node must detect a misplaced copy itself. Any later use of it is still checked.
                if !self.disks.get(dir).volume.is_misplaced((log, *generation)) {
                    self.compare_copy(host, dir, log)?;
                }
            }
            (EngineCallKind::Execute(..) | EngineCallKind::Begin(..), _) => {
                self.check_copy_current(
                    (host, dir),
                    log,
                    position(self).unwrap_or_default(),
                    call_term,
                )?;
            }
            (EngineCallKind::Commit(..) | EngineCallKind::Apply(..), _) => {
                let is_due = |at: Position| at.index.0.is_multiple_of(FILE_COMPARISON_ENTRIES);
                if !self.tier.has_files() || position(self).is_some_and(is_due) {
                    self.compare_copy(host, dir, log)?;
                }
            }
            _ => {}
        }
        if let EngineResponse::Executed(executed) = &answer
            && executed.effects.is_empty()
            && self.tier.has_files()
            && let Some(at) = position(self)
        {
            let results = executed.outcomes.iter().filter_map(|it| it.result.as_ref().ok());
            let results = results.filter(|rows| rows.iter().any(|rows| rows.affected > 0));
            self.clients.without_effects.extend(results.map(|rows| (log, at, rows.clone())));
        }
        self.track_open_transaction(host, log, &answer);
        Ok(Some(answer))
    }

    /// Checks the fault of a call. Reports `copy-rejects-entry` or `live-copy-missing`.
    fn check_failure(
        &self,
        (host, dir): (usize, DirId),
        log: LogId,
        kind: &EngineCallKind,
        fault: &Fault,
    ) -> CheckResult {
        let invariant = match fault {
            _ if self.has_damaged_values() && is_rejection(fault) => return Ok(()),
            Fault::Conflict { .. } | Fault::Misuse { .. } | Fault::Unreadable { .. } => {
                "copy-rejects-entry"
            }
            // A node may no longer know that the database was dropped.
            Fault::Missing(_) if !self.was_dropped(dir, log) => "live-copy-missing",
            _ => return Ok(()),
        };
        Err(Violation::new(invariant, format!("host {host} {log:?} {kind:?}: {fault}")))
    }

    /// Updates from a call's reply whether the engine has an open transaction.
    fn track_open_transaction(&mut self, host: usize, log: LogId, answer: &EngineResponse) {
        let open = match answer {
            EngineResponse::Begun => true,
            EngineResponse::Executed(executed) => !executed.effects.is_empty(),
            EngineResponse::Stepped(stepped) if stepped.lost => false,
            _ => return,
        };
        let shard = self.hosts[host].node.as_ref().and_then(|node| node.shard(log));
        let term = shard.map(|shard| shard.log().term());
        if let Some(engine) = self.hosts[host].engines.get_mut(&log) {
            let closes = |call: &EngineCall| {
                matches!(call.kind, EngineCallKind::Rollback | EngineCallKind::Open { .. })
            };
            let closing = engine.calls.iter().any(|(call, _)| closes(call));
            engine.transaction = if open && !closing { term } else { None };
        }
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
    pub(super) fn draw_io_failure(&mut self, host: usize) -> bool {
        let ppm = self.plan.databases.as_ref().map_or(0, |plan| plan.fail_ppm);
        let fails = self.fault_free.is_none() && self.rng.engine.chance(ppm);
        if fails {
            self.faults.note(host, Trouble::FailingDisk, self.now);
        }
        fails
    }

    /// Checks the open copy's content, sessions and shard name against the reference model.
    fn compare_copy(&mut self, host: usize, dir: DirId, log: LogId) -> CheckResult {
        let Some(open) = self.open_generation(host, log) else { return Ok(()) };
        // A salvaged copy is compared once it has become that of the new log.
        if self.is_salvaged(dir, log) {
            return Ok(());
        }
        let directory = self.disks.get(dir);
        let cluster = directory.written_log.cluster;
        let ledger = cluster.and_then(|cluster| self.checks.shard(cluster, log));
        let (Some(copy), Some(ledger)) = (directory.volume.content((log, open)), ledger) else {
            return Ok(());
        };
        let actual =
            if self.has_damaged_values() { damage::intact_hash(copy) } else { copy.hash() };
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
        let Some((hash, cluster)) = self.disks.get_mut(dir).volume.audit((log, open))?.zip(cluster)
        else {
            return Ok(());
        };
        let content = &mut self.checks.ledger_mut(cluster, log).content;
        content.check_unmodelled(&format!("host {host} {log:?}"), actual.at.index, hash)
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
        let fault = match call.kind {
            EngineCallKind::Supervise(_) => {
                // A slow engine is working, and a hung one is not.
                let writer = self.hosts[process.host].engines_hang_until <= self.now;
                let answer = EngineResponse::Active { writer, queries: Vec::new() };
                let input = Input::Engine { log, epoch: call.epoch, answer };
                return self.deliver(process.host, input, false);
            }
            EngineCallKind::CloseSnapshot(_) => None,
            _ => self
                .draw_io_failure(process.host)
                .then(|| Fault::Io("disk I/O error".to_owned()).into()),
        };
        let shard = (log, self.open_generation(process.host, log));
        let answer =
            self.with_volume(dir, |it, context| it.call_engine(shard, &call, fault, context))?;
        self.schedule_tasks(process.host, dir);
        let Some(answer) = answer else { return Ok(()) };
        if let (
            EngineCallKind::PrivateStep(_, key, ..),
            EngineResponse::PrivateStepped(_, result),
        ) = (&call.kind, &answer)
        {
            self.on_private_step((process.host, log), *key, result);
        }
        self.fingerprint.word(0x400 + process.host as u64);
        self.deliver(process.host, Input::Engine { log, epoch: call.epoch, answer }, false)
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

    /// Interrupts the engines of a process that ends. The call in progress may or may not take effect.
    pub(super) fn interrupt_engines(&mut self, host: usize, dir: DirId) {
        for (log, mut engine) in std::mem::take(&mut self.hosts[host].engines) {
            if let Some((call, _)) = engine.calls.pop_front()
                && call.epoch != engine.failed_epoch
                && self.rng.engine.one_in(2)
            {
                self.with_volume(dir, |it, context| {
                    it.interrupt_engine((log, engine.open), &call, context)
                });
            }
        }
    }
}

/// Whether a statement of the call failed for lack of disk space.
fn has_run_out_of_space(answer: &EngineResponse) -> bool {
    let ran_out = |outcome: &Outcome| outcome.error().is_some_and(SqlError::is_disk_full);
    matches!(answer, EngineResponse::Executed(executed) if executed.outcomes.iter().any(ran_out))
}
