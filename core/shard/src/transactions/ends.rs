//! Keeps other writers away from the *end* of a table while a transaction relies on it.
//!
//! A generated rowid depends on the largest one in its table. A concurrent transaction whose client
//! has seen such an id can therefore commit only if no one else moves that end first. Other
//! concurrent transactions wait for its [claim](super::claims). Batches and transactions that take
//! the lock have no claims, so they wait in the writer's queue, where other requests pass them.
//!
//! A transaction that has won the claim *holds* the end from a moment at which the writer is idle,
//! and takes its id from a snapshot of that moment. If the writer is busy, the step goes through its
//! queue to find one. Writers of all kinds thus take turns in order of arrival.

use std::collections::BTreeMap;

use super::table::{TransactionContext, Transactions};
use crate::api::ShardRequest;
use crate::environment::Environment;
use quorate_engine::Fingerprint;
use quorate_raft::marks::sometimes;
use quorate_sql::{Op, Position, TransactionId, resized_table};

/// The holder of each end.
#[derive(Debug, Default)]
pub(super) struct TableEnds(BTreeMap<Fingerprint, TransactionId>);

impl TableEnds {
    pub(super) fn are_held_by(&self, id: TransactionId, ends: &[Fingerprint]) -> bool {
        ends.iter().all(|end| self.0.get(end) == Some(&id))
    }

    /// Gives `ends` to `id`, which has claimed them. An earlier holder's claim has lapsed.
    pub(super) fn hold(&mut self, id: TransactionId, ends: &[Fingerprint]) {
        self.0.extend(ends.iter().map(|end| (*end, id)));
    }

    pub(super) fn release(&mut self, id: TransactionId) {
        self.0.retain(|_, holder| *holder != id);
    }
}

impl Transactions {
    /// Lets `id` hold the `ends` that it has claimed, unless another writer may have moved them
    /// since the state `at`, or is about to. Returns whether it holds them.
    pub(super) fn try_to_hold_ends(
        &mut self,
        cx: &TransactionContext,
        id: TransactionId,
        (ends, at): (&[Fingerprint], Position),
    ) -> bool {
        if !cx.has_writes && !self.is_locked() && cx.copy.submitted_index() <= at.index {
            self.ends.hold(id, ends);
        }
        self.ends.are_held_by(id, ends)
    }
}

/// One pass over the writer's queue, which finds the requests that wait for the end of a table.
#[derive(Default)]
pub(crate) struct EndGate {
    has_held: bool,
}

impl EndGate {
    /// Whether `request`, the next in the queue, must stay there. It waits as for the write lock,
    /// until the holder has ended or its claims lapse.
    pub(crate) fn holds(
        &mut self,
        table: &Transactions,
        env: &Environment,
        request: &ShardRequest,
    ) -> bool {
        let holders = &table.ends.0;
        if holders.is_empty() {
            return false;
        }
        let is_active = |holder: &TransactionId| {
            table.claims_lapse_at(&env.limits, *holder).is_none_or(|at| env.now < at)
        };
        let is_repeated = |id| table.open.get(&id).is_some_and(|open| open.has_attempt());
        let is_held = match request.op {
            Op::Write | Op::IdempotentWrite(_) => {
                let statements = request.transaction.statements().iter();
                let tables = statements.filter_map(|statement| resized_table(&statement.sql));
                tables.filter_map(|name| holders.get(&Fingerprint::end_of(name))).any(is_active)
            }
            // Whatever is held back may be waiting for this step.
            Op::Step(id, _) if holders.values().any(|it| table.claims.depends_on(*it, id)) => false,
            // It is about to hold an end. A stream of such steps would starve the earlier requests.
            Op::Step(id, _) if is_repeated(id) => self.has_held,
            // The holder of the lock may write to any table, and cannot wait for a commit.
            Op::Begin(..) | Op::Resume(_) | Op::Step(..) => holders.values().any(is_active),
            _ => false,
        };
        sometimes!(is_held, WriterAwaitsTableEnd);
        self.has_held |= is_held;
        is_held
    }
}
