//! The application on top of a failover client: it generates requests and checks the responses.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::Time;
use quorate_node::client::{Input, TicketId};
use quorate_node::sql::{
    Consistency, Op, Reply, Request, RequestError, Response, Statement, Statements, Value,
};

use super::interactive::Transfer;
use super::{FailoverClients, FailoverEvent, World};
use crate::checks::ShardKey;
use crate::checks::linearizability::{RegisterOp, RegisterOutcome};
use crate::checks::session_guarantees::SessionBound;
use crate::checks::workloads::{
    APPENDS, BANK, COUNTERS, Operation, REGISTERS, RequestRecord, ShardProgress, first_integer,
};
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation};
use crate::plan::clock::MS;
use crate::plan::{AppPlan, AppWorkload};
use crate::trace::trace_event;
use crate::view::{Lane, RequestRef, TraceEvent};
use crate::world::workload::{self, ACCOUNTS, SqlOperation};

/// The first register used by failover clients. Lower ones belong to direct clients.
const FIRST_REGISTER: i64 = 1_000;
/// The tolerance for responses after the deadline, on top of timer lateness.
const SLACK: Duration = Duration::from_millis(3);
/// Set in the operation ids of failover clients, to keep them distinct from those of direct
/// clients.
pub(super) const OPERATION_ID_BIT: u64 = 1 << 63;
/// In the fault-free phase, each application retries a final write at this base interval until it
/// succeeds.
const FINAL_WRITE_INTERVAL: u64 = 300 * MS;
/// The timeout of the final write, unless [`World::retry_time`] is longer.
const FINAL_WRITE_TIMEOUT_MS: u64 = 4_000;

/// An application request that has not been answered yet.
#[derive(Debug)]
pub(super) struct AppRequest {
    /// The operation id used by the checks, which is the same for all retries.
    pub(super) operation: u64,
    /// The counter that it increments, if any.
    pub(super) counter: Option<i64>,
    pub(super) statements: Vec<Statement>,
    pub(super) op: Operation,
    /// When it was made.
    pub(super) at: u64,
    /// The deadline on the client's clock.
    pub(super) deadline: Time,
    /// The progress of each shard when the request was made.
    pub(super) before: BTreeMap<ShardKey, ShardProgress>,
    /// The positions that this client had observed by then.
    pub(super) bound: SessionBound,
    pub(super) read_level: Option<Consistency>,
    /// The register and operation number in the linearizability history.
    pub(super) history_entry: Option<(i64, u64)>,
    /// Whether it was made in the fault-free phase.
    pub(super) is_final_write: bool,
    /// The interactive transaction that it is part of, if any.
    pub(super) transfer: Option<Box<Transfer>>,
}

impl FailoverClients {
    /// Generates an application's next operation. A read uses the level `read_level`.
    fn next_operation(
        &mut self,
        app_index: usize,
        is_final_write: bool,
        read_level: Consistency,
    ) -> SqlOperation {
        let app = &mut self.apps[app_index];
        let kind = if is_final_write { AppWorkload::Appends } else { app.plan.workload };
        if std::mem::take(&mut app.lacks_table) {
            return workload::create_table(match kind {
                AppWorkload::Registers => REGISTERS,
                AppWorkload::Appends => APPENDS,
                AppWorkload::Counters => COUNTERS,
                AppWorkload::Bank => BANK,
            });
        }
        match kind {
            AppWorkload::Appends => workload::append(self.unique()),
            AppWorkload::Counters => workload::increment(i64::try_from(app_index % 8).unwrap_or(0)),
            AppWorkload::Bank if self.rng.one_in(3) => {
                workload::read_bank(consistency(read_level, false))
            }
            AppWorkload::Bank => {
                let amount = 1 + self.rng.integer(9);
                workload::transfer(self.rng.integer(ACCOUNTS), self.rng.integer(ACCOUNTS), amount)
            }
            AppWorkload::Registers => {
                let next = FIRST_REGISTER + i64::try_from(self.registers.len()).unwrap_or(0);
                let shard = (app.plan.database, app.plan.shard);
                let key = self.registers.entry(shard).or_insert(next * 100_000);
                *key += i64::from(self.histories.is_full(*key, self.plan.register_max));
                let key = *key;
                let linearizable = self.plan.linearizable.contains(&app.plan.database);
                match (self.rng.below(5), app.last_read.filter(|(read_key, _)| *read_key == key)) {
                    (0 | 1, _) => {
                        let new = self.unique();
                        let sql =
                            format!("INSERT OR REPLACE INTO {REGISTERS} (k, v) VALUES (?, ?)");
                        (Operation::Set(key, new), vec![workload::statement(sql, &[key, new])])
                    }
                    (2, Some((_, old))) => workload::swap(key, old, self.unique()),
                    _ => workload::read_register(key, consistency(read_level, linearizable)),
                }
            }
        }
    }
}

impl World {
    /// Lets an application make its next request and schedules its next turn.
    pub(super) fn app_turn(&mut self, app_index: usize) -> CheckResult {
        let fault_free = self.fault_free.is_some();
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let every = failover.apps[app_index].plan.every_ms * MS;
        let wait = 1 + failover.rng.long_tailed(every);
        let app = &failover.apps[app_index];
        // Back off, so that a client that cannot be served does not prevent convergence.
        let delay =
            if fault_free { FINAL_WRITE_INTERVAL << app.consecutive_failures.min(5) } else { wait };
        let busy = app.pending.len() >= app.plan.concurrency;
        let done = fault_free && app.final_write.is_ok();
        if !done {
            self.queue.push(self.now + delay, FailoverEvent::Turn(app_index).into());
        }
        let final_write_pending = app.pending.values().any(|pending| pending.is_final_write);
        if done || (busy && !fault_free) || final_write_pending {
            return Ok(());
        }
        self.begin_app_request(app_index)
    }

    pub(super) fn begin_app_request(&mut self, app_index: usize) -> CheckResult {
        let is_final_write = self.fault_free.is_some();
        if !is_final_write && let Some(failover) = &mut self.failover {
            let app = &failover.apps[app_index];
            let transfers = app.plan.workload == AppWorkload::Bank && !app.lacks_table;
            if transfers && (failover.plan.never_fails_from.is_some() || failover.rng.one_in(4)) {
                return self.begin_app_transfer(app_index);
            }
        }
        let has_failed =
            self.failover.as_ref().is_some_and(|it| it.apps[app_index].consecutive_failures > 0);
        let retry_ms = u64::try_from(self.retry_time(has_failed).as_millis()).unwrap_or(u64::MAX);
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let read_level = failover.rng.pick(&failover.apps[app_index].plan.read_levels);
        let (op, mut statements) = failover.next_operation(app_index, is_final_write, read_level);
        let read_level =
            matches!(op, Operation::Read(..) | Operation::ReadBank(_)).then_some(read_level);
        let before = self.checks.all_shard_progress();
        let now = self.now;
        let number = failover.next();
        let operation = OPERATION_ID_BIT | number;
        if let (None, Some(first)) = (read_level, statements.first_mut()) {
            // Each write must be recognizable on the wire.
            self.tier.tag(first, Value::Integer(i64::try_from(number).unwrap_or(i64::MAX)));
        }
        self.fatal.mark(self.tier, true, &mut statements);
        let ticket = TicketId(failover.next());
        let timeout_ms = failover.rng.pick(&failover.apps[app_index].plan.timeouts_ms);
        let timeout_ms =
            if is_final_write { FINAL_WRITE_TIMEOUT_MS.max(retry_ms) } else { timeout_ms };
        let register_op = match &op {
            Operation::Set(key, value) => Some((*key, RegisterOp::Set(*value))),
            Operation::Swap { key, old, new } => Some((*key, RegisterOp::Swap(*old, *new))),
            Operation::Read(key, Consistency::Linearizable) => Some((*key, RegisterOp::Read)),
            _ => None,
        };
        let history_entry = register_op.map(|(key, register_op)| {
            (key, failover.histories.record_call(key, app_index, register_op))
        });
        let app = &mut failover.apps[app_index];
        let timeout = Duration::from_millis(timeout_ms);
        let deadline = app.clock.local(now) + timeout;
        let counter = op.counter();
        let bound = app.guarantees.bound();
        let kind = read_level.map_or(Op::Write, Op::Read);
        let mut request = request(&app.plan, kind, Statements::new(statements.clone()), timeout);
        let is_impatient = !is_final_write && number.is_multiple_of(5);
        request.transaction.busy_timeout = is_impatient.then_some(timeout / 4);
        request.transaction.refuses_stale = read_level.is_some() && number.is_multiple_of(4);
        request.transaction.waited_ms = if number.is_multiple_of(3) { 100 } else { 0 };
        let pending = AppRequest {
            operation,
            counter,
            statements,
            op,
            at: now,
            deadline,
            before,
            bound,
            read_level,
            history_entry,
            is_final_write,
            transfer: None,
        };
        let (lane, id) = (Lane::Failover(app_index), RequestRef::Ticket(app_index, ticket.0));
        let event =
            TraceEvent::Request { id, lane, host: None, log: None, description: &pending.op };
        trace_event!(
            self,
            event,
            "client {app_index} receives request {}: {:?}, timeout {timeout_ms} ms",
            ticket.0,
            pending.op
        );
        self.counts.add(Count::ClientRequests);
        app.pending.insert(ticket, pending);
        self.deliver_to_client(app_index, Input::Request(ticket, request))
    }

    /// Checks and handles a response that a failover client returns to its application.
    pub(super) fn on_app_response(
        &mut self,
        app_index: usize,
        ticket: TicketId,
        response: &Response,
    ) -> CheckResult {
        let answer = &response.reply;
        let event = TraceEvent::Response(RequestRef::Ticket(app_index, ticket.0), answer.into());
        trace_event!(self, event, "client {app_index} completes request {}: {answer:?}", ticket.0);
        let (now, lateness) = (self.now, Duration::from_micros(self.plan.clocks.lateness_us));
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let shard = failover.replying_shard;
        let app = &mut failover.apps[app_index];
        let Some(mut pending) = app.pending.remove(&ticket) else {
            let detail = format!(
                "client {app_index} completes request {} a second time: {answer:?}",
                ticket.0
            );
            return Err(Violation::new("duplicate-response", detail));
        };
        if app.plan.unknown_user && answer.error().is_none() {
            let detail =
                format!("client {app_index} has an unknown user but was served: {answer:?}");
            return Err(Violation::new("unknown-user-served", detail));
        }
        let local = app.clock.local(now);
        // If the clock has just jumped past the deadline, the client had no chance to respond in
        // time.
        let jumped = now - app.jumped_at < 60 * MS;
        // Allow for timer lateness around the deadline.
        if local > pending.deadline + lateness + lateness + SLACK && !jumped {
            let detail = format!(
                "client {app_index} completes {:?} {} ms after its deadline: {answer:?}",
                pending.op,
                local.since(pending.deadline).as_millis()
            );
            return Err(Violation::new("response-after-deadline", detail));
        }
        app.consecutive_failures = match (self.fault_free.is_some(), answer) {
            (true, Reply::Failed(_)) => app.consecutive_failures.saturating_add(1),
            _ => 0,
        };
        let idle = self.plan.databases.as_ref().map(|it| it.limits.interactive_idle_timeout);
        let is_delayed = idle.is_some_and(|it| self.clients.has_delayed_transaction(self.now, it));
        self.counts.add(match answer.error() {
            None => Count::ClientDone,
            Some(RequestError::Unconfirmed(_)) => Count::ClientUnknown,
            Some(RequestError::GaveUp(_)) => Count::ClientTimedOut,
            Some(RequestError::Busy) if is_delayed => Count::ClientBusyBehindDelayed,
            Some(RequestError::Busy) => Count::ClientBusy,
            Some(RequestError::CommittedBelowQuorum { .. }) => Count::ClientBelowQuorum,
            Some(error) if error.conflict().is_some() => Count::ClientConflicts,
            Some(_) => Count::ClientFailed,
        });
        let shard = shard.map(|shard| (shard.cluster, shard.log));
        if let (Operation::Finish { .. }, Reply::Done { .. }) = (&pending.op, answer) {
            self.counts.add(Count::ClientTransactionsDone);
        }
        if pending.op == Operation::Step {
            return self.on_transfer_response(app_index, pending, response);
        }
        let linearizable =
            shard.is_some_and(|(cluster, log)| self.checks.has_linearizable_reads(cluster, log));
        if let (Operation::Read(_, consistency), Some(Consistency::AsConfigured), false) =
            (&mut pending.op, pending.read_level, linearizable)
        {
            // The database may have been recreated or reconfigured without linearizable reads.
            (*consistency, pending.history_entry) = (Consistency::AsConfigured, None);
        }
        self.judge_service(None, pending.at, answer);
        self.record_register_outcome(&pending, shard, answer);
        self.check_app_response(app_index, &pending, shard, answer)?;
        self.update_app(app_index, &pending, answer);
        self.on_transfer_response(app_index, pending, response)
    }

    fn record_register_outcome(
        &mut self,
        pending: &AppRequest,
        shard: Option<ShardKey>,
        answer: &Reply,
    ) {
        let Some((key, number)) = pending.history_entry else { return };
        let Some(failover) = &mut self.failover else { return };
        let outcome = match answer {
            Reply::Failed(RequestError::Unconfirmed(_)) => RegisterOutcome::Unknown,
            Reply::Failed(error) if error.applied_at().is_some() => RegisterOutcome::Done,
            Reply::Failed(_) => RegisterOutcome::NotApplied,
            _ => match pending.op {
                Operation::Read(..) => {
                    RegisterOutcome::Value(answer.rows().first().and_then(first_integer))
                }
                Operation::Swap { .. } => {
                    RegisterOutcome::Swapped(answer.rows().iter().any(|rows| rows.affected > 0))
                }
                _ => RegisterOutcome::Done,
            },
        };
        failover.histories.record_response(key, number, outcome, shard);
    }

    /// Checks a response against the shard's history and the client's session guarantees.
    fn check_app_response(
        &mut self,
        app_index: usize,
        pending: &AppRequest,
        shard: Option<ShardKey>,
        answer: &Reply,
    ) -> CheckResult {
        let reply = match answer {
            Reply::Failed(RequestError::Unconfirmed(_)) => {
                Reply::Failed(RequestError::OutcomeUnknown)
            }
            other => other.clone(),
        };
        let definitely_failed = matches!(
            &reply,
            Reply::Failed(error) if error.applied_at().is_none() && *error != RequestError::OutcomeUnknown
        );
        if let Operation::Append(key) | Operation::Finish { key: Some(key), .. } = &pending.op
            && definitely_failed
            && let Some(failover) = &mut self.failover
        {
            failover.rejected_keys.insert(*key);
            self.checks.check_key_absent(*key)?;
        }
        let token_rejected = matches!(
            reply,
            Reply::Failed(
                RequestError::StaleToken { .. } | RequestError::TokenOfAnotherHistory { .. }
            )
        );
        if let (true, Some(failover)) = (token_rejected, &mut self.failover) {
            failover.apps[app_index].guarantees.reset();
        }
        let Some((cluster, log)) = shard else {
            return match answer {
                Reply::Failed(_) => Ok(()),
                // If the shard is gone, so is the transaction, and a rollback succeeds trivially.
                _ if matches!(pending.op, Operation::Abandon(_)) => Ok(()),
                _ => {
                    let detail =
                        format!("{:?} succeeded with {answer:?}, but no shard replied", pending.op);
                    Err(Violation::new("success-without-shard", detail))
                }
            };
        };
        if reply == Reply::Failed(RequestError::Superseded) {
            let detail = format!(
                "client {app_index}: {:?} was reported as superseded while still waiting for its \
                 reply",
                pending.op
            );
            return Err(Violation::new("superseded-before-acknowledged", detail));
        }
        let before = pending.before.get(&(cluster, log)).copied().unwrap_or_default();
        let record = RequestRecord { cluster, log, operation: pending.op.clone(), before };
        self.checks.check_reply(&record, &reply)?;
        // A repeated commit may report the position of the first.
        if let (Operation::Abandon(_), _) | (Operation::RepeatedFinish(_), Reply::Failed(_)) =
            (&pending.op, &reply)
        {
            return Ok(());
        }
        let Some(at) = reply.applied_at() else { return Ok(()) };
        if let Some(transfer) = &pending.transfer {
            self.check_committed_transfer(transfer, (cluster, log), at)?;
        }
        let model = self.checks.shard(cluster, log).map(|ledger| &ledger.content);
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let guarantees = &mut failover.apps[app_index].guarantees;
        let is_read = pending.read_level.is_some();
        let is_bounded =
            pending.read_level != Some(Consistency::Local) && pending.bound.is_current(guarantees);
        let describe = || format!("client {app_index}, {:?}", pending.op);
        if is_bounded && let Some(content) = model {
            pending.bound.check_reply(describe, (cluster, log), at.index, content, is_read)?;
        }
        guarantees.record_reply((cluster, log), at.index, is_read);
        Ok(())
    }

    fn update_app(&mut self, app_index: usize, pending: &AppRequest, answer: &Reply) {
        let Some(failover) = &mut self.failover else { return };
        let app = &mut failover.apps[app_index];
        match answer.error() {
            None => {
                if let (Operation::Read(key, _), Some(value)) =
                    (&pending.op, answer.rows().first().and_then(first_integer))
                {
                    app.last_read = Some((*key, value));
                }
                if pending.is_final_write && matches!(pending.op, Operation::Append(_)) {
                    app.final_write = Ok(());
                }
            }
            Some(error) => {
                if let RequestError::Sql(sql) = error {
                    app.lacks_table = sql.message.starts_with("no such table");
                } else if let Operation::CreateTable(_) = pending.op {
                    app.lacks_table = true;
                }
                if pending.is_final_write && app.final_write.is_err() {
                    app.final_write = Err(error.to_string());
                }
            }
        }
        // A final write that is committed below its write quorum, or whose response was too large
        // for its session, still shows that the client makes progress.
        if pending.is_final_write && answer.error().and_then(RequestError::applied_at).is_some() {
            app.final_write = Ok(());
        }
    }
}

/// Builds a request for an application's shard.
pub(super) fn request(
    plan: &AppPlan,
    op: Op,
    transaction: Statements,
    timeout: Duration,
) -> Request {
    Request {
        database: format!("db{}", plan.database),
        shard: (plan.shard != "main").then(|| plan.shard.to_owned()),
        op,
        transaction,
        timeout,
    }
}

/// The consistency level that the position-based check should expect of a read.
fn consistency(read_level: Consistency, linearizable: bool) -> Consistency {
    match read_level {
        Consistency::AsConfigured if linearizable => Consistency::Linearizable,
        other => other,
    }
}
