//! Checks that writes time out neither long before nor long after their deadline.

use std::time::Duration;

use quorate_node::shard::EngineCallKind;
use quorate_node::sql::{Op, Reply, RequestError};

use super::World;
use super::clients::PendingRequest;
use crate::outcome::{CheckResult, ensure};
use crate::plan::clock::MS;
use crate::plan::clock::millis;

/// Allows for late timers and for the interval at which deadlines are checked.
const LATENESS_MAX: u64 = 500 * MS;

/// Whether a timeout aborted an interactive transaction. [`RequestError::TimedOut`] does not count,
/// because a node also returns it early when the shard's quorum is unreachable.
fn is_timeout(reply: &Reply) -> bool {
    matches!(reply, Reply::Failed(RequestError::TransactionLost { reason }) if reason.to_string().ends_with("timed out"))
}

impl World {
    /// Notes whether a host's engines are executing a batch, whose writes cannot time out.
    pub(super) fn observe_executions(&mut self, host: usize) {
        let host = &mut self.hosts[host];
        let mut calls = host.engines.values().flat_map(|engine| &engine.calls);
        if calls.any(|(call, _)| matches!(call.kind, EngineCallKind::Execute(..))) {
            host.executing_at = self.now;
        }
    }

    /// Whether no host's clock can have advanced by `limit` since `start`.
    pub(super) fn is_well_within(&self, start: u64, limit: Duration) -> bool {
        self.now < start + millis(limit) * MS / 2
            && self.hosts.iter().all(|host| host.jumped_at < start)
    }

    /// Checks when a reply arrives. The bounds are a factor of two from the timeout, because clocks
    /// drift. Reports `timed-out-early` or `reply-overdue`.
    pub(super) fn check_reply_time(&self, request: &PendingRequest, reply: &Reply) -> CheckResult {
        let timeout = millis(request.timeout) * MS;
        let describe = || {
            let ms = (self.now - request.at) / MS;
            format!("{request:?} received {reply:?} after {ms} ms")
        };
        let is_batched =
            matches!(request.op, Some(Op::Write | Op::IdempotentWrite(_) | Op::OpenSession));
        // The timeout of a duplicate also aborts its transaction.
        if let Some(Op::Step(id, _) | Op::Commit(id, ..)) = request.op
            && !self.clients.transactions.has_duplicates(id)
        {
            let is_early = is_timeout(reply) && self.is_well_within(request.at, request.timeout);
            ensure(!is_early, "timed-out-early", describe)?;
        }
        let host = &self.hosts[request.process.host];
        let due = (request.at + timeout * 2).max(host.resumed_at).max(host.executing_at);
        let is_overdue = self.now > due + LATENESS_MAX && !request.has_progressed;
        ensure(!is_batched || !is_overdue, "reply-overdue", describe)
    }
}
