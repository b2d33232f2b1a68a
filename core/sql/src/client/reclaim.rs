//! Keeps the locks of idle transactions through a failover or a broken connection.
//!
//! Servers wait only briefly for a client that has lost either, so the client cannot wait for the
//! application's next request. It [replays](super::replay) such a transaction as soon as it learns of a new
//! owner, under a ticket of its own. A request that the application sends meanwhile is *parked*.

use std::sync::Arc;
use std::time::Duration;

use quorate_raft::marks::sometimes;
use rand_core::Rng as _;

use super::Client;
use super::api::TicketId;
use super::pending::{InFlight, InFlightKind, PendingRequest};
use crate::limits::LIVE_IDLE_TIMEOUT;
use crate::{Op, Reply, Request, TransactionId, TransactionKey};

/// The timeout of such a replay.
const TIMEOUT: Duration = Duration::from_secs(10);
/// A client that cannot tell whether the application is alive replays no transaction that has been idle
/// for longer. By default, it would have lost the lock to any other writer.
const IDLE_MAX: Duration = Duration::from_secs(5);

/// The replays that no request of the application has started.
#[derive(Debug, Default)]
pub(super) struct Reclaims {
    /// With the id by which the application knows the transaction.
    pub(super) pending: Vec<(TicketId, TransactionId)>,
    count: u64,
    /// Whether an open transaction may belong to a former owner.
    pub(super) is_due: bool,
    /// Whether a connection has closed since the open transactions were last reported.
    pub(super) must_report: bool,
}

impl Client {
    /// Starts the replays that are due.
    pub(super) fn reclaim_transactions(&mut self) {
        if !std::mem::take(&mut self.reclaims.is_due) {
            return;
        }
        let idle_max = if self.config.keeps_alive { LIVE_IDLE_TIMEOUT } else { IDLE_MAX };
        let mut interrupted = Vec::new();
        for (id, open) in self.replays.lock_holders() {
            let shard = self.layout.shard(&open.shard.0, open.shard.1.as_deref());
            let term = shard.filter(|shard| shard.log == id.shard.log).map(|shard| shard.term);
            let is_lost = term > open.current.term().max(open.reclaimed_in);
            if !is_lost || self.now.since(open.last_used) > idle_max {
                continue;
            }
            let is_busy = open.pending.is_some()
                || self.reclaims.pending.iter().any(|(_, other)| *other == id)
                || self.requests.pending.len() >= self.config.requests_max;
            // Its request may still get an answer from the former owner.
            self.reclaims.is_due |= is_busy;
            if is_busy {
                interrupted.extend(open.pending);
                continue;
            }
            let Ok(resume) = open.resume(|| TransactionKey(self.rng.next_u64())) else { continue };
            sometimes!(IdleTransactionReplayed);
            open.reclaimed_in = term;
            let ticket = TicketId(u64::MAX - self.reclaims.count);
            self.reclaims.count += 1;
            self.reclaims.pending.push((ticket, id));
            let request = Request::to(&open.shard, Op::Resume(Arc::new(resume)), TIMEOUT);
            self.requests.enqueue(ticket, PendingRequest::new(request, self.now + TIMEOUT));
        }
        self.give_up_steps(&interrupted);
    }

    /// Stops waiting for those of these requests that are steps. A server that is cut off takes too long to
    /// report their loss. Test: `step_at_a_former_owner_is_replayed_without_its_answer`.
    fn give_up_steps(&mut self, tickets: &[TicketId]) {
        let pending = &self.requests.pending;
        let is_step =
            |ticket| pending.get(ticket).is_some_and(|it| matches!(it.request.op, Op::Step(..)));
        let steps = Vec::from_iter(tickets.iter().filter(|ticket| is_step(*ticket)));
        let is_lost = |_: &u64, sent: &mut InFlight| matches!(&sent.kind, InFlightKind::Request(ticket) if steps.contains(&ticket));
        let lost = self.requests.in_flight.extract_if(.., is_lost).collect();
        self.retry_unanswered(lost, None);
    }

    /// Whether the application's request waits for such a replay of its transaction.
    pub(super) fn is_parked(&self, ticket: TicketId) -> bool {
        let is_awaited = |(_, id): &(_, _)| self.replays.tickets_of(*id).any(|it| it == ticket);
        self.reclaims.pending.iter().any(is_awaited)
    }

    /// Handles the `reply` to a request that has been removed. Returns whether that was such a replay.
    ///
    /// If it has failed, the application's next request finds the transaction lost, and tries again.
    pub(super) fn finish_reclaim(
        &mut self,
        ticket: TicketId,
        done: &Request,
        reply: &Reply,
    ) -> bool {
        let Some((_, id)) = self.reclaims.pending.extract_if(.., |it| it.0 == ticket).next() else {
            return false;
        };
        if let &Reply::Began { transaction, .. } = reply
            && self.replays.continue_in(id, transaction).is_err()
        {
            self.notify(&done.shard_key(), Op::Rollback(transaction));
        }
        for ticket in self.replays.tickets_of(id) {
            if let Some(parked) = self.requests.pending.get_mut(&ticket) {
                self.replays.retarget(id, &mut parked.request.op);
                self.requests.ready.push_back(ticket);
            }
        }
        true
    }

    /// Tells the owners which idle transactions are still in use: after a connection has closed, and
    /// regularly if the client [keeps them alive](super::ClientConfig::keeps_alive). The timer of the pings
    /// gets here often enough.
    pub(super) fn keep_transactions_alive(&mut self) {
        let interval = self.config.ping_interval;
        let must_report = self.reclaims.must_report && self.servers.current().is_some();
        let is_due = self.config.keeps_alive && self.now >= self.requests.keep_alive_due;
        if must_report || is_due {
            self.requests.keep_alive_due = self.now + interval;
            self.reclaims.must_report &= !must_report;
            let idle_min = if must_report { Duration::ZERO } else { interval };
            for (shard, id) in self.replays.idle(self.now, idle_min..LIVE_IDLE_TIMEOUT) {
                self.notify(&shard, Op::KeepAlive(id));
            }
        }
    }
}
