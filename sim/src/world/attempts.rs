//! Sends a single attempt of an exactly-once operation and schedules its retry.

use std::time::Duration;

use quorate_node::sql::{IdempotencyKey, Op, Request, Statements};

use super::World;
use super::clients::PendingRequest;
use super::sessions::Attempt;
use crate::checks::OperationIntent;
use crate::counts::Count;
use crate::outcome::CheckResult;
use crate::plan::clock::MS;

/// The maximum number of concurrent attempts of one operation.
const ATTEMPTS_MAX: usize = 4;

impl World {
    /// Sends an attempt of an operation to `host`.
    pub(super) fn send_attempt(&mut self, operation_id: u64, host: usize) -> CheckResult {
        let Some(pending) = self.clients.sessions.operations.get(&operation_id) else {
            return Ok(());
        };
        let client = pending.client;
        let plan = self.clients.plan(client).clone();
        let Some(sessions) = plan.sessions.clone() else { return Ok(()) };
        let retry_after = 1 + self.rng.session.long_tailed(sessions.retry_after_ms * MS);
        // Retry sooner in the fault-free phase, where replies arrive quickly.
        let retry_after =
            if self.fault_free.is_some() { retry_after.min(1_000 * MS) } else { retry_after };
        let name = format!("db{}", plan.database);
        let has_shard = self.shard_at(host, &name, plan.shard).is_some();
        if !has_shard || pending.in_flight.len() >= ATTEMPTS_MAX {
            self.schedule_retry(operation_id, retry_after.min(500 * MS));
            return Ok(());
        }
        let timeout_ms = match self.rng.session.below(3) {
            0 => plan.timeout_ms,
            1 => sessions.retry_after_ms.max(50),
            _ => sessions.retry_after_ms * 2 + 50,
        };
        let timeout_ms = if self.fault_free.is_some() { timeout_ms.min(3_000) } else { timeout_ms };
        let lags = self.rng.session.chance(sessions.lag_ppm);
        let races = self.rng.session.chance(sessions.race_ppm);
        let Some((key, intent)) = self.next_attempt(operation_id, lags) else { return Ok(()) };
        self.checks.record_send(&key, intent);
        let id = self.clients.peek_next();
        let Some(pending) = self.clients.sessions.operations.get_mut(&operation_id) else {
            return Ok(());
        };
        pending.in_flight.insert(id);
        let (record, statements) = (pending.record.clone(), pending.statements.clone());
        let request = Request {
            database: name,
            shard: Some(plan.shard.to_owned()),
            transaction: Statements::new(statements),
            op: Op::IdempotentWrite(key),
            timeout: Duration::from_millis(timeout_ms),
        };
        let delay = if races { self.rng.session.below(20 * MS) } else { retry_after };
        self.schedule_retry(operation_id, delay);
        let (session, sequence) = (key.session, key.sequence);
        let deadline = self.now + timeout_ms * MS;
        let attempt = Attempt { operation: operation_id, session, sequence, deadline };
        let process = self.process_of(host);
        let in_flight = PendingRequest {
            client: Some(client),
            process,
            at: self.now,
            record,
            op: Some(request.op.clone()),
            attempt: Some(attempt),
            fresh: None,
            is_extra: false,
            timeout: request.timeout,
            has_progressed: false,
        };
        self.deliver_request(host, in_flight, request)?;
        Ok(())
    }

    /// Builds the idempotency key for an operation's next attempt.
    fn next_attempt(
        &mut self,
        operation_id: u64,
        lags: bool,
    ) -> Option<(IdempotencyKey, OperationIntent)> {
        let sessions = &mut self.clients.sessions;
        let this = sessions.operations.get(&operation_id)?;
        let in_session = sessions.operations.values().filter(|other| {
            !other.completed && (other.target, other.session) == (this.target, this.session)
        });
        let is_oldest =
            !this.completed && in_session.map(|op| op.sequence).min() == Some(this.sequence);
        let pending = sessions.operations.get_mut(&operation_id)?;
        let current = sessions.open.get_mut(&pending.client);
        let current = current.filter(|current| current.matches(pending.target, pending.session));
        let mut acknowledged = 0;
        if let Some(current) = current {
            acknowledged = current.acknowledged;
        } else if is_oldest && pending.attempts > 64 {
            // The client has left this session. If it never acknowledged the earlier answers, a
            // full session would refuse the operation forever.
            acknowledged = pending.sequence - 1;
        }
        if pending.attempts > 0 && !pending.completed {
            self.counts.add(Count::Retries);
            if !pending.in_flight.is_empty() {
                self.counts.add(Count::AttemptsRaced);
            }
        }
        pending.attempts += 1;
        let acknowledged = if lags { acknowledged / 2 } else { acknowledged };
        // A late duplicate must not acknowledge its own sequence number, since the original could
        // not have.
        let acknowledged = acknowledged.min(pending.sequence - 1);
        let ((cluster, log), session, sequence) =
            (pending.target, pending.session, pending.sequence);
        let counter = pending.record.operation.counter();
        let key = IdempotencyKey { cluster, log, session, sequence, acknowledged };
        Some((key, OperationIntent { operation: operation_id, counter }))
    }
}
