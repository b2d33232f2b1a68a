//! Steps of transactions that run on the thread of their client, in a table that a shard has lent.
//!
//! Time passes between the start of a step and its engine call, so that the node can take the table back,
//! end the transaction or lose the shard in between. The reply is checked like any other.

use quorate_node::engine::{PrivateResult, Work};
use quorate_node::shard::{EngineCall, EngineCallKind, EngineResponse};
use quorate_node::sql::{Op, Position, Request};
use quorate_node::{CommandId, DirectStep, Input, Output};

use super::direct_reads::DELAY_MAX;
use super::{ProcessId, SimEvent, World};
use crate::outcome::{CheckResult, Violation};

fn engine_call(step: &DirectStep) -> Option<EngineCall> {
    let (key, work, options) = step.call()?;
    let kind =
        EngineCallKind::PrivateStep(step.request.id, key, work.clone(), Box::new(options.clone()));
    Some(EngineCall { epoch: step.epoch, kind })
}

impl World {
    /// Starts `request` as a direct step if it can be one, and returns whether it has.
    pub(super) fn start_direct_step(
        &mut self,
        host: usize,
        id: CommandId,
        request: &Request<Work>,
    ) -> Result<bool, Violation> {
        let state = &self.hosts[host];
        // The driver may always decline.
        if !matches!(request.op, Op::Step(..)) || state.paused || self.rng.engine.one_in(4) {
            return Ok(false);
        }
        let now = state.clock.local(self.now);
        let Some(step) = state.permits.start_step(now, request, || id.0) else { return Ok(false) };
        if let Some(call) = engine_call(&step) {
            self.check_copy_trusted(host, step.transaction.shard.log)?;
            self.track_workspace(host, step.transaction.shard.log, &call.kind);
        }
        // An attempt is brief, unless its thread is preempted.
        let delay_max = if self.rng.engine.one_in(8) { DELAY_MAX } else { DELAY_MAX / 10 };
        let (at, process) = (self.now + self.rng.engine.below(delay_max), self.process_of(host));
        self.queue.push(at, SimEvent::DirectStep { process, id, step });
        Ok(true)
    }

    pub(super) fn complete_direct_step(
        &mut self,
        process: ProcessId,
        id: CommandId,
        mut step: Box<DirectStep>,
    ) -> CheckResult {
        let (host, result) = (process.host, self.attempt_step(process.host, &step)?);
        if !self.is_alive(process) {
            return Ok(());
        }
        let now = self.hosts[host].clock.local(self.now);
        let Some(response) = result.and_then(|result| step.finish(now, result)) else {
            return self.deliver(host, Input::DirectStep { id, step }, false);
        };
        self.fingerprint.word(0x4c0 + host as u64);
        self.execute_output(host, Output::SqlReply { id, response }, false)?;
        self.run_deferred_checks(host, true)
    }

    /// Makes the engine call of a step, unless that is cut short.
    fn attempt_step(
        &mut self,
        host: usize,
        step: &DirectStep,
    ) -> Result<Option<(Position, PrivateResult)>, Violation> {
        let (state, log) = (&self.hosts[host], step.transaction.shard.log);
        let can_run = !state.paused && state.engines_hang_until <= self.now;
        let (Some(call), Some(dir), true) = (engine_call(step), state.dir, can_run) else {
            return Ok(None);
        };
        let EngineCallKind::PrivateStep(_, key, work, _) = &call.kind else { return Ok(None) };
        if self.rng.engine.one_in(8) || self.crash_if_fatal(host, std::slice::from_ref(work))? {
            return Ok(None);
        }
        let copy = (log, self.open_generation(host, log));
        let answer =
            self.with_volume(dir, |it, context| it.call_engine(copy, &call, None, context))?;
        self.schedule_tasks(host, dir);
        let Some(EngineResponse::PrivateStepped(_, result @ Ok(_))) = answer else {
            return Ok(None);
        };
        self.on_private_step((host, log), *key, &result);
        Ok(result.ok())
    }
}
