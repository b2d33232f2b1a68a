//! Bank transfers in interactive transactions on a connection through a failover client.
//!
//! A transfer reads two accounts, writes the new balances, inserts a unique key, and then commits
//! or rolls back. A lack of isolation would change the total balance. The key shows whether the
//! transaction was committed. Half of the transfers also use a random number and a generated id, which
//! a replay must reproduce. In runs with client faults, some applications miss the response to their
//! commit and repeat it. Some send the first commit through another client, as a load balancer in
//! front of several proxies would. A quarter of the transactions only read the accounts, several times.

use std::collections::BTreeMap;
use std::time::Duration;

use quorate_node::Index;
use quorate_node::client::{Input, TicketId};
use quorate_node::connection::{Connection, ConnectionError};
use quorate_node::sql::{
    Loss, Op, Position, Reply, RequestError, Response, Rows, Statement, Statements, TransactionId,
    TransactionMode,
};

use super::World;
use super::app::{AppRequest, OPERATION_ID_BIT, request};
use crate::checks::ShardKey;
use crate::checks::transactions::{Ending, Transcript};
use crate::checks::workloads::{Operation, ShardProgress, first_integer};
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::trace::trace_event;
use crate::view::{Lane, RequestRef, TraceEvent};
use crate::world::call::{self, Call, CallState};
use crate::world::workload::{
    append, draw_transfer, generate, random, read_balances, write_balances,
};

/// The number of times that a read-only transaction reads one of the two accounts.
const AUDIT_READS: u8 = 4;

/// The step of a transfer that was requested last.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Begin,
    /// A step of a read-only transaction, after which this many reads remain.
    Audit(u8),
    Read,
    Write,
    AddKey,
    Commit,
    RepeatedCommit,
    Rollback,
}

/// The state of an application's transfer.
#[derive(Clone, Debug)]
pub(super) struct Transfer {
    stage: Stage,
    /// The application whose client began it.
    home: usize,
    /// The statements of that step.
    call: Call,
    pub(super) transaction: Option<TransactionId>,
    accounts: [i64; 2],
    amount: i64,
    key: i64,
    key_inserted: bool,
    transcript: Transcript,
    /// The progress of each shard when the application learned that the transaction had begun.
    begun: BTreeMap<ShardKey, ShardProgress>,
}

impl World {
    /// Starts a transfer between two random accounts.
    pub(super) fn begin_app_transfer(&mut self, app_index: usize) -> CheckResult {
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let (accounts, amount) = draw_transfer(&mut failover.rng);
        let never_fails = failover.plan.never_fails_from.is_some();
        let (key, mode) = match never_fails {
            true => (
                failover.unique(),
                failover.rng.pick(&[TransactionMode::Deferred, TransactionMode::Immediate]),
            ),
            false => (failover.unique(), call::draw_mode(&mut failover.rng)),
        };
        let (stage, begin) = match !never_fails && failover.rng.one_in(4) {
            true => (Stage::Audit(AUDIT_READS), vec![Statement::new("BEGIN READONLY")]),
            false => (Stage::Begin, call::begin(mode)),
        };
        let transfer = Transfer {
            stage,
            home: app_index,
            call: Call::new(Connection::default(), begin, key),
            transaction: None,
            accounts,
            amount,
            key,
            key_inserted: false,
            transcript: Transcript::default(),
            begun: BTreeMap::new(),
        };
        self.continue_app_transfer(app_index, transfer)
    }

    /// Sends the next request of a transfer, if it has not ended.
    fn continue_app_transfer(&mut self, app_index: usize, transfer: Transfer) -> CheckResult {
        match transfer.call.state() {
            CallState::Sends(kind, statements) => {
                self.send_transfer_request(app_index, transfer, kind, statements)
            }
            CallState::Done(connection, result) => {
                self.on_transfer_result(app_index, transfer, connection, &result)
            }
        }
    }

    fn send_transfer_request(
        &mut self,
        app_index: usize,
        transfer: Transfer,
        kind: Op,
        mut statements: Statements,
    ) -> CheckResult {
        self.fatal.mark(self.tier, true, statements.statements_mut());
        let key = transfer.key_inserted.then_some(transfer.key);
        let op = match kind {
            Op::Begin(..) | Op::Step(..) => Operation::Step,
            Op::Commit(..) if transfer.stage == Stage::RepeatedCommit => {
                Operation::RepeatedFinish(key)
            }
            Op::Commit(..) => Operation::Finish { key, late: false },
            // A connection also rolls back after a commit whose outcome is unknown.
            Op::Rollback(_) => match transfer.stage {
                Stage::Commit | Stage::RepeatedCommit => Operation::Abandon(None),
                _ => Operation::Abandon(key),
            },
            _ => {
                let detail = format!("{transfer:?} sends {kind:?}");
                return Err(Violation::new("autocommit-in-transaction", detail));
            }
        };
        if let Some(id) = kind.transaction() {
            self.aim_fault_at_transaction(app_index, id.shard);
        }
        let before = self.checks.all_shard_progress();
        let now = self.now;
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let operation = OPERATION_ID_BIT | failover.next();
        let ticket = TicketId(failover.next());
        let timeout_ms = failover.rng.pick(&failover.apps[app_index].plan.timeouts_ms);
        let timeout = Duration::from_millis(timeout_ms);
        let app = &mut failover.apps[app_index];
        let request = request(&app.plan, kind.clone(), statements.clone(), timeout);
        let pending = AppRequest {
            operation,
            counter: None,
            statements: statements.into_statements(),
            op,
            at: self.now,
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

    /// Continues the transfer that a request is part of, if any.
    pub(super) fn on_transfer_response(
        &mut self,
        app_index: usize,
        pending: AppRequest,
        response: &Response,
    ) -> CheckResult {
        let Some(mut transfer) = pending.transfer else { return Ok(()) };
        match response.reply {
            Reply::Began { transaction, .. } => {
                transfer.transaction = Some(transaction);
                transfer.begun = self.checks.all_shard_progress();
                let before =
                    pending.before.get(&(transaction.shard.cluster, transaction.shard.log));
                transfer.transcript = Transcript::new(before.copied().unwrap_or_default());
            }
            Reply::Failed(RequestError::TransactionLost { ref reason }) => {
                self.counts.add(match (transfer.stage, reason) {
                    (Stage::Audit(_), Loss::Aborted(_)) => Count::ClientSnapshotsLost,
                    _ => Count::ClientTransactionsLost,
                });
            }
            Reply::Failed(RequestError::OutOfOrder) if transfer.stage != Stage::RepeatedCommit => {
                let detail = format!("client {app_index} has seen every response: {transfer:?}");
                return Err(Violation::new("step-count-mismatch", detail));
            }
            _ => {}
        }
        transfer.call.responses.push(response.clone());
        self.continue_app_transfer(app_index, *transfer)
    }

    /// Handles the result of a step, and starts the next one.
    fn on_transfer_result(
        &mut self,
        app_index: usize,
        mut transfer: Transfer,
        connection: Connection,
        result: &Result<Vec<Rows>, ConnectionError>,
    ) -> CheckResult {
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let is_judged = failover.plan.never_fails_from.is_some_and(|from| self.now >= from);
        ensure(!is_judged || result.is_ok(), "transaction-noticed-failover", || {
            format!("client {app_index} gets {result:?} in {transfer:?}")
        })?;
        let balances: Vec<i64> = result.iter().flatten().filter_map(first_integer).collect();
        if let (
            Stage::Audit(0..AUDIT_READS) | Stage::Read | Stage::Write | Stage::AddKey,
            Ok(rows),
        ) = (transfer.stage, result)
        {
            transfer.transcript.record(transfer.call.statements(), rows);
        }
        if let (Stage::Commit | Stage::RepeatedCommit, Err(error)) = (transfer.stage, result) {
            call::check_failed_commit(&connection, error)?;
        }
        if transfer.stage == Stage::Commit
            && failover.plan.fault_every_ms > 0
            && !result.as_ref().is_err_and(call::denies_commit)
            && (app_index != transfer.home || failover.rng.one_in(3))
        {
            failover.repeated_commits.extend(transfer.transaction);
            if let (Some(id), false) = (transfer.transaction, app_index == transfer.home) {
                self.aim_fault_at_shared_commit(id.shard)?;
            }
            (transfer.stage, transfer.call) = (Stage::RepeatedCommit, transfer.call.repeated());
            return self.continue_app_transfer(transfer.home, transfer);
        }
        let (stage, statements) = match (transfer.stage, result) {
            (Stage::RepeatedCommit, Err(error)) if call::denies_commit(error) => {
                return self.record_failed_transfer(app_index, &transfer, error);
            }
            (Stage::Audit(0), Ok(_)) => (Stage::Rollback, call::end(false)),
            (Stage::Audit(left), Ok(_)) => {
                // A read-only transaction takes one statement at a time.
                let read = read_balances(transfer.accounts).swap_remove(usize::from(left % 2));
                (Stage::Audit(left - 1), vec![read])
            }
            (Stage::Audit(_), Err(_)) => return Ok(()),
            (Stage::Begin, Ok(_)) => (Stage::Read, read_balances(transfer.accounts)),
            (Stage::Read, Ok(_)) if balances.len() == transfer.accounts.len() => {
                let mut writes = write_balances(transfer.accounts, &balances, transfer.amount);
                if is_judged || failover.rng.one_in(2) {
                    writes.extend([random(), generate(transfer.key)]);
                }
                (Stage::Write, writes)
            }
            // One of the accounts does not exist.
            (Stage::Read, Ok(_)) => (Stage::Rollback, call::end(false)),
            (Stage::Write, Ok(_)) => (Stage::AddKey, append(transfer.key).1),
            // The insertion fails if the table for keys does not exist.
            (Stage::AddKey, Ok(_) | Err(ConnectionError::Request(RequestError::Sql(_))))
                if connection.in_transaction() =>
            {
                transfer.key_inserted = result.is_ok();
                let commits = !failover.rng.one_in(6);
                (if commits { Stage::Commit } else { Stage::Rollback }, call::end(commits))
            }
            (Stage::Begin, Err(error))
            | (Stage::Commit, Err(error @ ConnectionError::LostAtCommit(_))) => {
                return self.record_failed_transfer(app_index, &transfer, error);
            }
            (Stage::Rollback, _) => return self.check_uncommitted_transfer(&transfer),
            (Stage::Commit | Stage::RepeatedCommit, _) | (Stage::AddKey, Ok(_)) => return Ok(()),
            (Stage::Read | Stage::Write | Stage::AddKey, Err(error)) => {
                let vanishes = failover.rng.one_in(2);
                call::check_failed_connection(&connection)?;
                self.record_failed_transfer(app_index, &transfer, error)?;
                if vanishes {
                    return Ok(());
                }
                (Stage::Rollback, call::end(false))
            }
        };
        (transfer.stage, transfer.call) = (stage, Call::new(connection, statements, transfer.key));
        let other =
            if stage == Stage::Commit { self.other_client(app_index, &transfer) } else { None };
        self.continue_app_transfer(other.unwrap_or(app_index), transfer)
    }

    /// For a third of the transfers in a run with client faults, another client of the same shard.
    fn other_client(&self, app_index: usize, transfer: &Transfer) -> Option<usize> {
        if transfer.key % 3 != 0 {
            return None;
        }
        let failover = self.failover.as_ref().filter(|it| it.plan.fault_every_ms > 0)?;
        let shard = |index: usize| {
            let plan = &failover.apps[index].plan;
            (plan.database, plan.shard)
        };
        let mut others = (0..failover.apps.len()).filter(|other| *other != app_index);
        others.find(|other| {
            shard(*other) == shard(app_index) && failover.apps[*other].client.is_some()
        })
    }

    /// Checks a transfer that committed at `position` of `shard`.
    /// Reports `replayed-across-restore` if it began on another shard or before a restore.
    pub(super) fn check_committed_transfer(
        &self,
        transfer: &Transfer,
        shard: ShardKey,
        position: Position,
    ) -> CheckResult {
        let at = position.index;
        let origin = transfer.transaction.map(|id| (id.shard.cluster, id.shard.log));
        let ledger = self.checks.shard(shard.0, shard.1);
        let restored = ledger.map_or(Index::ZERO, |ledger| ledger.content.last_restore_at(at));
        let begun = transfer.begun.get(&shard).map_or(Index::ZERO, |progress| progress.committed);
        ensure(origin == Some(shard) && restored <= begun, "replayed-across-restore", || {
            format!(
                "a transaction of {origin:?} that began by index {begun} committed at index {at} \
                 of {shard:?}, which was last restored at index {restored}"
            )
        })?;
        self.checks.check_transcript(shard, &transfer.transcript, Ending::Committed(position))
    }

    /// Checks that a transaction that has not committed has seen only committed changes.
    fn check_uncommitted_transfer(&self, transfer: &Transfer) -> CheckResult {
        let Some(TransactionId { shard, .. }) = transfer.transaction else { return Ok(()) };
        self.checks.check_transcript(
            (shard.cluster, shard.log),
            &transfer.transcript,
            Ending::Other,
        )
    }

    /// Records that a transfer will never be committed, so its key must stay absent.
    fn record_failed_transfer(
        &mut self,
        app_index: usize,
        transfer: &Transfer,
        error: &ConnectionError,
    ) -> CheckResult {
        if let Some(failover) = &mut self.failover {
            failover.rejected_keys.insert(transfer.key);
            if let ConnectionError::Request(RequestError::Sql(sql)) = error {
                failover.apps[app_index].lacks_table |= sql.message.starts_with("no such table");
            }
        }
        self.check_uncommitted_transfer(transfer)?;
        self.checks.check_key_absent(transfer.key)
    }
}
