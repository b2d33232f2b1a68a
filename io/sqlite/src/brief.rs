//! The writer's calls for an interactive transaction, as [attempts](super::ffi::brief) on a thread that
//! must not be held up.
//!
//! Each function returns `None` if the call has to run on a worker. The engine and its transaction are
//! then as they were before. A step is undone by the savepoint that each statement has anyway. `Begin`
//! and the commit of a journal start from no transaction, and are undone by a rollback.

use std::time::Duration;

use quorate_engine::{Engine as _, ExecuteResult, Fault, SqlLimits, StepResult, Work};
use quorate_shard::{EngineCallKind, EngineResponse};

use super::errors::fault;
use super::execute::brief::{has_brief_journal, is_brief_step};
use super::execute::executor::Executor;
use super::ffi::{brief, has_spilled_pages};
use super::files::open::BUSY_TIMEOUT;
use super::{EngineState, SqliteEngine};

/// Whether `call` is of a kind that [`SqliteEngine::perform_briefly`] attempts.
///
/// The only batch among them is the commit of one journal. Others stay on a worker, where they run
/// while their clients' thread collects the next batch, or serves the next holder of the lock.
pub fn belongs_to_transaction(call: &EngineCallKind) -> bool {
    use EngineCallKind::{Begin, Execute, Finish, Rollback, Step};
    match call {
        Execute(batch, _) => matches!(&batch[..], [only] if only.journal().is_some()),
        _ => matches!(call, Begin(_) | Step(_) | Finish | Rollback),
    }
}

impl SqliteEngine {
    /// Performs `call` if that takes little time and needs no disk. Otherwise returns `None`, and has
    /// changed nothing.
    ///
    /// # Errors
    /// As for the call itself.
    pub fn perform_briefly(
        &mut self,
        call: &EngineCallKind,
    ) -> Result<Option<EngineResponse>, Fault> {
        Ok(match call {
            EngineCallKind::Begin(limits) => {
                self.begin_briefly(limits)?.map(|()| EngineResponse::Begun)
            }
            EngineCallKind::Step(step) => self.step_briefly(step)?.map(EngineResponse::Stepped),
            EngineCallKind::Finish => self.finish_briefly()?.map(EngineResponse::Executed),
            EngineCallKind::Execute(batch, limits) => {
                self.repeat_briefly(batch, limits)?.map(EngineResponse::Executed)
            }
            EngineCallKind::Rollback if self.has_transaction_in_memory() => {
                self.roll_back_briefly()?;
                Some(EngineResponse::RolledBack)
            }
            _ => None,
        })
    }

    /// Whether an interactive transaction is open, and a savepoint can undo its next statement.
    fn has_plain_transaction(&self) -> bool {
        self.interactive.as_ref().is_some_and(|txn| !txn.has_series())
            && !self.executor.schema_changed
            && !self.executor.temp.in_use
    }

    /// Whether it also has all its changes in memory, so that it can be ended without the disk.
    fn has_transaction_in_memory(&self) -> bool {
        let executor = &self.executor;
        self.has_plain_transaction()
            && executor.capture().is_in_memory()
            && !has_spilled_pages(&executor.conn)
    }

    fn begin_briefly(&mut self, limits: &SqlLimits) -> Result<Option<()>, Fault> {
        let begun = self.attempt_from_idle(|executor| executor.begin_interactive(limits))?;
        Ok(begun.map(|txn| (self.interactive, self.state) = (Some(txn), EngineState::Interactive)))
    }

    fn step_briefly(&mut self, step: &Work) -> Result<Option<StepResult>, Fault> {
        // A journal that fails to repeat ends the transaction, and so does an outdated query.
        let may_be_brief = is_brief_step(step)
            && step.journal().is_none_or(|journal| journal.steps().is_empty())
            && self.executor.last_change.check(step).is_ok()
            && self.executor.counters.settings().is_default()
            && self.has_plain_transaction();
        if !may_be_brief {
            return Ok(None);
        }
        let (stepped, is_cut_short) = brief::attempt(|| self.step(step));
        let stepped = stepped?;
        let is_undone = is_cut_short && stepped.outcome.result.is_err() && !stepped.lost;
        Ok((!is_undone).then_some(stepped))
    }

    fn finish_briefly(&mut self) -> Result<Option<ExecuteResult>, Fault> {
        if !self.has_transaction_in_memory() {
            return Ok(None);
        }
        let Some(txn) = &mut self.interactive else { return Ok(None) };
        let limits = txn.limits;
        let finished = self.executor.finish_briefly(txn);
        let Some(output) = finished.transpose() else { return Ok(None) };
        self.interactive = None;
        self.conclude(output, &limits).map(Some)
    }

    /// Executes a batch that consists of the commits of concurrent transactions.
    fn repeat_briefly(
        &mut self,
        batch: &[Work],
        limits: &SqlLimits,
    ) -> Result<Option<ExecuteResult>, Fault> {
        let is_commit = |work: &Work| work.journal().is_some() && has_brief_journal(work);
        if limits.measures_footprint || !batch.iter().all(is_commit) {
            return Ok(None);
        }
        self.executor.vacuum.rebuilt = None;
        let output = self.attempt_from_idle(|executor| {
            let output = executor.execute_batch(batch, limits)?;
            if output.effects.exceeds_entry || executor.capture().needs_normalizing() {
                brief::cut_short();
            }
            Ok(output)
        })?;
        output.map(|output| self.conclude(Ok(output), limits)).transpose()
    }

    /// Attempts `work`, which opens a transaction. If it fails in any way, that is rolled back. The worker
    /// then meets a real fault again, and reports it.
    fn attempt_from_idle<T>(
        &mut self,
        work: impl FnOnce(&mut Executor) -> Result<T, Fault>,
    ) -> Result<Option<T>, Fault> {
        let has_upkeep = self.executor.statistics_changed || !self.executor.to_merge.is_empty();
        if self.state != EngineState::Idle || has_upkeep {
            return Ok(None);
        }
        self.begin_footprint();
        // Another program may hold the file's write lock.
        self.executor.conn.busy_timeout(Duration::ZERO).map_err(fault)?;
        let (result, is_cut_short) = brief::attempt(|| work(&mut self.executor));
        self.executor.conn.busy_timeout(BUSY_TIMEOUT).map_err(fault)?;
        match result {
            Ok(done) if !is_cut_short => Ok(Some(done)),
            _ => self.roll_back_briefly().map(|()| None),
        }
    }

    /// A rollback reads page 1 again if the transaction has changed it. If that is refused, SQLite drops
    /// its whole page cache instead, so the rollback succeeds either way.
    fn roll_back_briefly(&mut self) -> Result<(), Fault> {
        let (discarded, _) = brief::attempt(|| self.discard_transaction());
        self.fail_on_fault(discarded)?;
        self.state = EngineState::Idle;
        Ok(())
    }
}
