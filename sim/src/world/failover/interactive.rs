//! Bank transfers in interactive transactions through a failover client.
//!
//! A transfer reads two accounts, writes the new balances, inserts a unique key, and then commits
//! or rolls back. A lack of isolation would change the total balance. The key shows whether the
//! transaction was committed.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_core::Index;
use quorate_core::client::{ClientError, ClientResult, Input, RequestKind, TicketId};
use quorate_core::sql::{RequestError, Statement, TransactionId};

use super::World;
use super::app::{AppRequest, OPERATION_ID_BIT, request};
use crate::checks::ShardKey;
use crate::checks::workloads::{Operation, ShardProgress, first_integer};
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::trace::trace_event;
use crate::view::{Lane, RequestRef, TraceEvent};
use crate::world::workload::{append, draw_transfer, read_balances, write_balances};

/// The step of a transfer that was requested last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Begin,
    Read,
    Write,
    AddKey,
    /// The commit or rollback.
    End,
}

/// The state of an application's transfer.
#[derive(Clone, Debug)]
pub(super) struct Transfer {
    stage: Stage,
    pub(super) transaction: Option<TransactionId>,
    accounts: [i64; 2],
    amount: i64,
    key: i64,
    key_inserted: bool,
    /// The progress of each shard when the application learned that the transaction had begun.
    begun: BTreeMap<ShardKey, ShardProgress>,
}

impl World {
    /// Starts a transfer between two random accounts.
    pub(super) fn begin_app_transfer(&mut self, app_index: usize) -> CheckResult {
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let (accounts, amount) = draw_transfer(&mut failover.rng);
        let transfer = Transfer {
            stage: Stage::Begin,
            transaction: None,
            accounts,
            amount,
            key: failover.unique(),
            key_inserted: false,
            begun: BTreeMap::new(),
        };
        self.send_transfer_step(
            app_index,
            transfer,
            RequestKind::Begin,
            Operation::Step,
            Vec::new(),
        )
    }

    fn send_transfer_step(
        &mut self,
        app_index: usize,
        transfer: Transfer,
        kind: RequestKind,
        op: Operation,
        statements: Vec<Statement>,
    ) -> CheckResult {
        let before = self.checks.all_shard_progress();
        let now = self.now;
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let operation = OPERATION_ID_BIT | failover.next();
        let ticket = TicketId(failover.next());
        let timeout_ms = failover.rng.pick(&failover.apps[app_index].plan.timeouts_ms);
        let timeout = Duration::from_millis(timeout_ms);
        let app = &mut failover.apps[app_index];
        let request = request(&app.plan, &statements, kind, timeout);
        let pending = AppRequest {
            operation,
            counter: None,
            statements,
            op,
            deadline: app.clock.local(now) + timeout,
            before,
            bound: app.guarantees.bound(),
            read_level: None,
            history_entry: None,
            is_final_write: false,
            transfer: Some(Box::new(transfer)),
        };
        let (lane, id) = (Lane::Failover(app_index), RequestRef::Ticket(app_index, ticket.0));
        let event = TraceEvent::Request { id, lane, host: None, log: None, description: &kind };
        trace_event!(
            self,
            event,
            "client {app_index} receives request {}: {kind:?}, timeout {timeout_ms} ms",
            ticket.0
        );
        self.counts.add(Count::ClientRequests);
        app.pending.insert(ticket, pending);
        self.deliver_to_client(app_index, Input::Request(ticket, request))
    }

    /// Handles the response to an intermediate step of a transfer and sends the next step. Returns
    /// false if the request was not such a step.
    pub(super) fn on_transfer_response(
        &mut self,
        app_index: usize,
        pending: &AppRequest,
        answer: &ClientResult,
    ) -> Result<bool, Violation> {
        let Some(transfer) = pending.transfer.as_deref().filter(|_| pending.op == Operation::Step)
        else {
            return Ok(false);
        };
        let mut transfer = transfer.clone();
        let balances: Vec<i64> = match answer {
            Ok(result) => result.rows.iter().filter_map(first_integer).collect(),
            Err(ClientError::Shard(RequestError::Sql(_))) if transfer.stage == Stage::AddKey => {
                Vec::new()
            }
            Err(error) => {
                if let ClientError::Shard(RequestError::TransactionLost { .. }) = error {
                    self.counts.add(Count::ClientTransactionsLost);
                }
                return self.abandon_app_transfer(app_index, &transfer, error).map(|()| true);
            }
        };
        let Some(failover) = &mut self.failover else { return Ok(true) };
        let next: (fn(TransactionId) -> RequestKind, _, _) = match transfer.stage {
            Stage::Begin => {
                transfer.transaction = answer.as_ref().ok().and_then(|result| result.transaction);
                transfer.stage = Stage::Read;
                transfer.begun = self.checks.all_shard_progress();
                (RequestKind::Step, Operation::Step, read_balances(transfer.accounts))
            }
            Stage::Read if balances.len() == transfer.accounts.len() => {
                transfer.stage = Stage::Write;
                let statements = write_balances(transfer.accounts, &balances, transfer.amount);
                (RequestKind::Step, Operation::Step, statements)
            }
            // One of the accounts does not exist.
            Stage::Read => {
                transfer.stage = Stage::End;
                (RequestKind::Abandon, Operation::Abandon(None), Vec::new())
            }
            Stage::Write => {
                transfer.stage = Stage::AddKey;
                (RequestKind::Step, Operation::Step, append(transfer.key).1)
            }
            Stage::AddKey | Stage::End => {
                // The insertion fails if the table for keys does not exist.
                transfer.key_inserted = answer.is_ok();
                transfer.stage = Stage::End;
                let key = transfer.key_inserted.then_some(transfer.key);
                if failover.rng.one_in(6) {
                    (RequestKind::Abandon, Operation::Abandon(key), Vec::new())
                } else {
                    (RequestKind::Finish, Operation::Finish { key, late: false }, Vec::new())
                }
            }
        };
        let (Some(id), (kind, op, statements)) = (transfer.transaction, next) else {
            return Ok(true);
        };
        self.aim_fault_at_transaction(app_index, id.shard);
        self.send_transfer_step(app_index, transfer, kind(id), op, statements).map(|()| true)
    }

    /// Checks a transfer that committed at index `at` of `shard`.
    /// Reports `replayed-across-restore` if it began on another shard or before a restore.
    pub(super) fn check_transfer_origin(
        &self,
        transfer: &Transfer,
        shard: ShardKey,
        at: Index,
    ) -> CheckResult {
        let origin = transfer.transaction.map(|id| (id.shard.cluster, id.shard.log));
        let ledger = self.checks.shard(shard.0, shard.1);
        let restored = ledger.map_or(Index::ZERO, |ledger| ledger.content.last_restore_at(at));
        let begun = transfer.begun.get(&shard).map_or(Index::ZERO, |progress| progress.committed);
        ensure(origin == Some(shard) && restored <= begun, "replayed-across-restore", || {
            format!(
                "a transaction of {origin:?} that began by index {begun} committed at index {at} \
                 of {shard:?}, which was last restored at index {restored}"
            )
        })
    }

    /// Drops a transfer after an error. It was never committed, so its key must stay absent.
    fn abandon_app_transfer(
        &mut self,
        app_index: usize,
        transfer: &Transfer,
        error: &ClientError,
    ) -> CheckResult {
        if let Some(failover) = &mut self.failover {
            failover.rejected_keys.insert(transfer.key);
            if let ClientError::Shard(RequestError::Sql(sql)) = error {
                failover.apps[app_index].lacks_table |= sql.message.starts_with("no such table");
            }
        }
        self.checks.check_key_absent(transfer.key)
    }
}
