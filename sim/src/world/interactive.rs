//! Bank transfers in interactive transactions by direct clients.
//!
//! A transfer reads two accounts, writes the new balances, and commits or rolls back. A lack of
//! isolation would change the total balance. If the table for keys exists, the transfer also
//! inserts a unique key that shows whether it was committed.
//!
//! A transfer reads its accounts again in the step that writes them: a different balance would be a
//! lost update. Half of the transfers also read the whole table with each account, and it must not
//! change in between. In runs with long readers, nearly all transfers do that and are deferred, and
//! they repeat their first read.
//!
//! Other transactions follow a [script](draw_script) instead. The [`Transcript`] of every transaction
//! is checked when it ends.
//!
//! Half of the transfers run on a [`Connection`] behind a load balancer, so each statement goes to a
//! random node. The others build their own requests, and vanish after an error.
//!
//! A third of the transfers have duplicates. Any of their requests may be sent again, at once or
//! much later. The balancer also loses some responses, and the client then repeats the statement
//! from its outdated copy of the connection. It may repeat a commit together with the statement
//! before it, as if the two had been one pipeline.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use quorate_node::connection::{Connection, ConnectionError};
use quorate_node::shard::ShardLimits;
use quorate_node::sql::{
    Consistency, Loss, Op, Reply, Request, RequestError, Response, Rows, Statement, Statements,
    StepCount, TransactionId, TransactionKey, TransactionMode,
};

use super::World;
use super::call::{self, Call, CallState};
use super::clients::AckKind;
use super::outputs::DeferredCheck;
use super::workload::{self, append, draw_transfer, read_balances, read_bank, write_balances};
use crate::checks::ShardKey;
use crate::checks::transactions::{Ending, Transcript};
use crate::checks::workloads::{Operation, first_integer};
use crate::counts::Count;
use crate::outcome::{CheckResult, Violation, ensure};
use crate::plan::ClientWorkload;
use crate::plan::random::SimRng;

/// The number of a client's latest requests that may be sent again.
const DUPLICABLE_MAX: usize = 3;

/// The next step of a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Begin,
    Read,
    Write,
    /// The next statement of its script.
    Script,
    AddKey,
    Commit,
    Rollback,
}

/// Draws the statements of a transaction that does not compute balances itself, last first. The
/// first kind is *blind*: its results depend on no row, apart from generated ids.
fn draw_script(rng: &mut SimRng, [from, to]: [i64; 2], amount: i64) -> (Vec<Statement>, bool) {
    let (_, mut increments) = workload::transfer(from, to, amount);
    let (_, table) = read_bank(Consistency::Local);
    let kind = rng.below(5);
    let mut script = match kind {
        0 => increments,
        1 => {
            increments.iter_mut().for_each(|increment| increment.sql.push_str(" RETURNING v"));
            // The owner expects a transaction that begins with this read not to write.
            let read = if rng.one_in(8) { table } else { Vec::new() };
            [read, increments, vec![workload::random()]].concat()
        }
        // A worker that writes only when its query finds a row, which it rarely does.
        2 if rng.one_in(4) => [vec![workload::read_generated(1)], increments].concat(),
        2 => vec![workload::read_generated(0)],
        4 => [vec![workload::flip_lock(rng.integer(2))], increments].concat(),
        _ if rng.one_in(3) => [read_balances([from, to]), table].concat(),
        _ => [table, read_balances([from, to])].concat(),
    };
    if kind < 2 {
        script.extend((0..rng.below(3)).map(|_| workload::generate(amount)));
    }
    // The owner tells transactions apart by their first statement, and those with ids can conflict.
    if kind == 0 && script.last() == Some(&workload::generate(amount)) {
        script.rotate_right(1);
    }
    script.reverse();
    (script, kind == 0)
}

/// The state of a client's unfinished transfer.
#[derive(Debug)]
struct Transfer {
    shard: ShardKey,
    stage: Stage,
    /// The connection before the current step, unless the client builds its own requests.
    connection: Option<Connection>,
    /// The current step on that connection, once it has sent a request.
    call: Option<Call>,
    /// The step that has inserted the key.
    key_call: Option<Call>,
    /// Whether the client repeats its commit, or the pipeline that ends with it.
    is_repeating_commit: bool,
    transaction: Option<TransactionId>,
    steps: StepCount,
    accounts: [i64; 2],
    amount: i64,
    /// The balances that were read.
    balances: Vec<i64>,
    mode: TransactionMode,
    /// The rest of its script, last first.
    script: Vec<Statement>,
    is_blind: bool,
    generates_ids: bool,
    transcript: Transcript,
    /// Whether a step has failed without ending the transaction.
    has_failed_step: bool,
    /// How many values had been damaged when it began. Later damage may change what it has read.
    values_damaged: u64,
    /// How it has ended, as far as the client knows.
    ending: Ending,
    /// Whether each read includes the whole table.
    reads_table: bool,
    /// How many more times the first read is repeated.
    repeats: u32,
    /// The table as it was first read.
    table: Option<Rows>,
    /// The unique key that the transfer inserts. It also names the transaction.
    key: i64,
    key_inserted: bool,
    /// When the client learned that the transaction had begun.
    begun_at: u64,
    has_duplicates: bool,
    /// Whether its last request is a commit.
    is_committing: bool,
    /// The commit, once it has been sent.
    commit: Option<Operation>,
}

impl Transfer {
    fn transaction_key(&self) -> TransactionKey {
        TransactionKey(self.key.unsigned_abs())
    }

    /// The statements of the next step.
    fn statements(&self) -> Vec<Statement> {
        match self.stage {
            Stage::Begin => call::begin(self.mode),
            Stage::Script => Vec::from_iter(self.script.last().cloned()),
            Stage::Read => {
                let account = read_balances(self.accounts).swap_remove(self.balances.len());
                let table = self.reads_table.then(|| read_bank(Consistency::Local).1);
                [vec![account], table.unwrap_or_default()].concat()
            }
            Stage::Write => {
                let writes = write_balances(self.accounts, &self.balances, self.amount);
                [read_balances(self.accounts), writes].concat()
            }
            Stage::AddKey => append(self.key).1,
            Stage::Commit | Stage::Rollback => call::end(self.stage == Stage::Commit),
        }
    }

    /// The next request, or `None` if the transfer needs no more.
    fn next_request(&mut self) -> Option<(Op, Statements)> {
        if let Some(connection) = &self.connection {
            let call = self.call.take();
            let call =
                call.unwrap_or_else(|| Call::new(connection.clone(), self.statements(), self.key));
            let CallState::Sends(op, statements) = self.call.insert(call).state() else {
                return None;
            };
            return Some((op, statements));
        }
        let op = match self.stage {
            Stage::Begin => Op::Begin(self.transaction_key(), self.mode),
            Stage::Commit => Op::Commit(self.transaction?, self.steps, None, false),
            Stage::Rollback => Op::Rollback(self.transaction?),
            Stage::Read | Stage::Write | Stage::Script | Stage::AddKey => {
                let op = Op::Step(self.transaction?, self.steps);
                return Some((op, Statements::new(self.statements())));
            }
        };
        Some((op, Statements::default()))
    }

    /// Checks the rows of a read. Returns false if the account does not exist.
    fn on_read(&mut self, rows: &[Rows]) -> Result<bool, Violation> {
        if let Some(table) = rows.get(1) {
            let first = self.table.get_or_insert_with(|| table.clone());
            ensure(first == table, "non-repeatable-read", || {
                format!("transfer {} read {first:?} and then {table:?}", self.key)
            })?;
        }
        match rows.first().and_then(first_integer) {
            Some(_) if self.repeats > 0 => self.repeats -= 1,
            Some(balance) => self.balances.push(balance),
            None => return Ok(false),
        }
        if self.balances.len() == self.accounts.len() {
            self.stage = Stage::Write;
        }
        Ok(true)
    }
}

/// The transfers of all clients.
#[derive(Debug, Default)]
pub(super) struct Transfers {
    /// The unfinished transfer of each client.
    open: BTreeMap<usize, Transfer>,
    /// The requests that each client may still send without waiting for their replies.
    extra: BTreeMap<usize, VecDeque<(ShardKey, Operation, Request)>>,
    with_duplicates: BTreeSet<TransactionId>,
    /// The transactions that commit without having written.
    read_only: BTreeSet<TransactionId>,
    /// The steps that are known to have run, including those of failover clients.
    completed_steps: BTreeSet<(TransactionId, StepCount)>,
}

impl Transfers {
    /// Whether a load balancer chooses the node for the client's next request.
    pub(super) fn is_balanced(&self, client_index: usize) -> bool {
        self.open.get(&client_index).is_some_and(|transfer| transfer.connection.is_some())
    }

    pub(super) fn has_duplicates(&self, id: TransactionId) -> bool {
        self.with_duplicates.contains(&id)
    }

    /// The kind of write that a successful reply to `op` acknowledges.
    pub(super) fn ack_kind(&self, op: &Op) -> AckKind {
        match op.transaction().is_some_and(|id| self.read_only.contains(&id)) {
            true => AckKind::NoWrite,
            false => AckKind::of(op),
        }
    }

    /// Reports `step-ran-twice` if an earlier request has completed the same step. A read
    /// from a snapshot may be repeated.
    pub(super) fn check_step_runs_once(&mut self, op: &Op, reply: &Reply) -> CheckResult {
        let &Op::Step(id, count) = op else { return Ok(()) };
        let is_first = id.holder().is_some()
            || !reply.completes_step()
            || self.completed_steps.insert((id, count));
        ensure(is_first, "step-ran-twice", || format!("{op:?} ran again: {reply:?}"))
    }
}

impl World {
    /// Returns the next request of a client's transfer, sometimes starting a new one. `None` means
    /// the client should run an ordinary operation.
    pub(super) fn next_transfer_step(
        &mut self,
        client_index: usize,
        id: ShardKey,
    ) -> Result<Option<(Operation, Op, Statements)>, Violation> {
        let open = self.clients.transactions.open.get(&client_index);
        if open.is_some_and(|transfer| transfer.shard != id) {
            self.drop_transfer(client_index);
        }
        self.check_lock_is_free(client_index)?;
        if !self.clients.transactions.open.contains_key(&client_index) {
            let client = &self.clients.all[client_index];
            let plain =
                client.plan.workload == ClientWorkload::Bank && client.plan.sessions.is_none();
            let is_contended = self.plan.databases.as_ref().is_some_and(|it| it.has_long_readers);
            let is_queued = self.plan.databases.as_ref().is_some_and(|it| it.has_lock_queue);
            let mut abstains = || match is_queued {
                true => self.rng.client.one_in(20),
                false => self.rng.client.one_in(3) == is_contended,
            };
            if !plain || client.lacks_table || abstains() {
                return Ok(None);
            }
            self.begin_transfer(client_index, id);
        }
        let transfer = self.clients.transactions.open.get_mut(&client_index);
        let (Some(transfer), Some(plan)) = (transfer, &self.plan.databases) else {
            return Ok(None);
        };
        let Some((op, statements)) = transfer.next_request() else {
            self.drop_transfer(client_index);
            return Ok(None);
        };
        transfer.is_committing = matches!(op, Op::Commit(..));
        let key = transfer.key_inserted.then_some(transfer.key);
        let operation = match op {
            Op::Begin(..) | Op::Step(..) => Operation::Step,
            Op::Rollback(_) if transfer.commit.is_some() => Operation::Abandon(None),
            Op::Rollback(_) => Operation::Abandon(key),
            Op::Commit(id, ..) if !transfer.transcript.has_written() => {
                self.clients.transactions.read_only.insert(id);
                transfer.commit.insert(Operation::FinishRead).clone()
            }
            Op::Commit(..) => {
                // Allow twice the limit, because clocks drift.
                let limit =
                    u64::try_from(plan.limits.interactive_timeout.as_nanos()).unwrap_or(u64::MAX);
                let late = self.now > transfer.begun_at.saturating_add(limit.saturating_mul(2));
                let first = match transfer.has_duplicates && !late {
                    true => Operation::RepeatedFinish(key),
                    false => Operation::Finish { key, late },
                };
                transfer.commit.get_or_insert(first).clone()
            }
            _ => {
                let detail = format!("{transfer:?} sends {op:?}");
                return Err(Violation::new("autocommit-in-transaction", detail));
            }
        };
        Ok(Some((operation, op, statements)))
    }

    /// Reports `idle-transaction-blocks-writers` if the client's transaction holds the write lock,
    /// although it is concurrent and has no reason to escalate.
    fn check_lock_is_free(&self, client_index: usize) -> CheckResult {
        let transfer = self.clients.transactions.open.get(&client_index);
        let (Some(transfer), Some(plan)) = (transfer, &self.plan.databases) else { return Ok(()) };
        let sizes = |it: &ShardLimits| {
            let journals = (it.journal_bytes_max, it.all_journals_bytes_max);
            (journals, it.workspace_bytes_max, it.entry_bytes_max, it.transaction_bytes_max)
        };
        let may_lock = transfer.mode != TransactionMode::Concurrent
            || !transfer.is_blind
            || transfer.generates_ids
            || sizes(&plan.limits) != sizes(&ShardLimits::default());
        if may_lock {
            return Ok(());
        }
        let Some(id) = transfer.transaction else { return Ok(()) };
        let shard = |host| self.node(host)?.shard(transfer.shard.1);
        let is_free =
            (0..self.hosts.len()).filter_map(shard).all(|it| it.lock_holder() != Some(id));
        ensure(is_free, "idle-transaction-blocks-writers", || format!("{transfer:?}"))
    }

    fn begin_transfer(&mut self, client_index: usize, shard: ShardKey) {
        let (accounts, amount) = draw_transfer(&mut self.rng.client);
        let has_long_readers =
            self.plan.databases.as_ref().is_some_and(|plan| plan.has_long_readers);
        let (script, is_blind) = match !self.rng.client.one_in(3) {
            true => draw_script(&mut self.rng.client, accounts, amount),
            false => (Vec::new(), false),
        };
        let is_long = has_long_readers && script.is_empty() && !self.rng.client.one_in(8);
        let has_lock_queue = self.plan.databases.as_ref().is_some_and(|plan| plan.has_lock_queue);
        let generates_ids = script.contains(&workload::generate(amount));
        let mode = match !script.is_empty() && self.rng.client.one_in(2) {
            _ if has_lock_queue && !generates_ids && !self.rng.client.one_in(3) => {
                TransactionMode::Immediate
            }
            true => TransactionMode::Concurrent,
            false => call::draw_mode(&mut self.rng.client),
        };
        let transfer = Transfer {
            shard,
            stage: Stage::Begin,
            connection: self.rng.client.one_in(2).then(Connection::default),
            call: None,
            key_call: None,
            is_repeating_commit: false,
            transaction: None,
            steps: 0,
            accounts,
            amount,
            balances: Vec::new(),
            mode: if is_long { TransactionMode::Deferred } else { mode },
            generates_ids,
            script,
            is_blind,
            transcript: Transcript::new(self.checks.shard_progress(shard.0, shard.1)),
            has_failed_step: false,
            values_damaged: self.counts.get(Count::ValuesDamaged),
            ending: Ending::Other,
            reads_table: is_long || self.rng.client.one_in(2),
            repeats: if is_long { self.rng.client.pick(&[0, 2, 5]) } else { 0 },
            table: None,
            key: self.clients.unique(),
            key_inserted: false,
            begun_at: 0,
            has_duplicates: self.rng.client.one_in(3),
            is_committing: false,
            commit: None,
        };
        self.clients.transactions.open.insert(client_index, transfer);
    }

    /// Keeps a request of a client's transfer, if it may be sent again.
    pub(super) fn keep_for_duplicates(
        &mut self,
        client_index: usize,
        operation: &Operation,
        request: &Request,
    ) {
        let transfers = &mut self.clients.transactions;
        let Some(transfer) = transfers.open.get(&client_index) else { return };
        if !transfer.has_duplicates || matches!(operation, Operation::Finish { .. }) {
            return;
        }
        let mut extra = (transfer.shard, operation.clone(), request.clone());
        if request.op.begins().is_some() && self.rng.client.one_in(4) {
            extra.1 = Operation::Abandon(None);
            extra.2.op = Op::Abandon(transfer.transaction_key());
        }
        let kept = transfers.extra.entry(client_index).or_default();
        kept.truncate(DUPLICABLE_MAX - 1);
        kept.push_front(extra);
    }

    /// Sometimes sends one of the requests that a client has kept to a random node.
    pub(super) fn send_extra_request(&mut self, client_index: usize) -> CheckResult {
        let kept = self.clients.transactions.extra.get_mut(&client_index);
        let Some(kept) = kept.filter(|kept| !kept.is_empty() && self.rng.client.one_in(4)) else {
            return Ok(());
        };
        let Some((shard, operation, request)) = kept.remove(self.rng.client.index(kept.len()))
        else {
            return Ok(());
        };
        let host = self.rng.client.index(self.hosts.len());
        if self.shard_at(host, &request.database, self.clients.plan(client_index).shard)
            != Some(shard)
        {
            return Ok(());
        }
        self.counts.add(Count::InteractiveDuplicates);
        let op = (Some(request.op.clone()), request.timeout);
        let mut pending = self.pending_request((host, Some(client_index)), shard, operation, op);
        pending.is_extra = true;
        self.deliver_request(host, pending, request).map(drop)
    }

    /// Advances a client's transfer with the response to its last request. `None` means the response
    /// was lost.
    pub(super) fn on_step_reply(
        &mut self,
        client_index: usize,
        response: Option<&Response>,
    ) -> CheckResult {
        let transfers = &mut self.clients.transactions;
        let Some(transfer) = transfers.open.get_mut(&client_index) else { return Ok(()) };
        match response.map(|response| &response.reply) {
            Some(&Reply::Began { transaction, .. }) => {
                transfer.transaction = Some(transaction);
                let progress = self.checks.shard_progress(transfer.shard.0, transfer.shard.1);
                transfer.transcript.record_begin(transaction.term(), progress);
                transfers.with_duplicates.extend(transfer.has_duplicates.then_some(transaction));
            }
            Some(&Reply::Done { at, .. }) if transfer.is_committing => {
                transfer.ending = Ending::Committed(at);
            }
            Some(Reply::Failed(RequestError::TransactionLost { reason })) => {
                self.counts.add(Count::InteractiveLost);
                // A duplicate can learn of a conflict with a batch that has not been committed yet.
                if matches!(reason, Loss::Conflict(_))
                    && !transfer.has_duplicates
                    && transfer.values_damaged == self.counts.get(Count::ValuesDamaged)
                {
                    let is_blind = transfer.is_blind && !transfer.has_failed_step;
                    transfer.ending = Ending::Conflict { is_blind };
                }
            }
            _ => {}
        }
        let may_repeat =
            transfer.has_duplicates && !matches!(transfer.commit, Some(Operation::Finish { .. }));
        let result = match (&mut transfer.call, response) {
            (Some(call), _) if may_repeat && (response.is_none() || self.rng.client.one_in(12)) => {
                self.counts.add(Count::InteractiveDuplicates);
                transfer.is_repeating_commit |= transfer.stage == Stage::Commit;
                if transfer.stage == Stage::Commit
                    && let Some(earlier) = transfer.key_call.take_if(|_| self.rng.client.one_in(2))
                {
                    (transfer.stage, *call) = (Stage::AddKey, earlier);
                }
                match transfer.is_repeating_commit {
                    true => *call = call.repeated(),
                    false => call.responses.clear(),
                }
                return Ok(());
            }
            (Some(call), Some(response)) => {
                call.responses.push(response.clone());
                let CallState::Done(connection, result) = call.state() else { return Ok(()) };
                let call = transfer.call.take();
                if transfer.stage == Stage::AddKey && result.is_ok() {
                    transfer.key_call = call;
                }
                transfer.connection = Some(connection);
                result
            }
            (None, Some(response)) => {
                transfer.steps += u64::from(response.reply.completes_step());
                response.reply.clone().into_rows().map_err(ConnectionError::from)
            }
            (_, None) => {
                self.drop_transfer(client_index);
                return Ok(());
            }
        };
        if !self.on_step_result(client_index, result)? {
            self.drop_transfer(client_index);
        }
        Ok(())
    }

    /// Moves a client's transfer to its next stage. Returns false if it has ended.
    fn on_step_result(
        &mut self,
        client_index: usize,
        result: Result<Vec<Rows>, ConnectionError>,
    ) -> Result<bool, Violation> {
        let Some(transfer) = self.clients.transactions.open.get_mut(&client_index) else {
            return Ok(false);
        };
        if result == Err(ConnectionError::Outdated) {
            self.counts.add(Count::ConnectionsOutdated);
        }
        if let (Some(connection), Err(error)) = (&transfer.connection, &result) {
            if transfer.stage == Stage::Commit {
                call::check_failed_commit(connection, error)?;
            }
            // A step that has failed without ending the transaction says nothing about it.
            let speaks_for_all = transfer.is_repeating_commit
                && transfer.stage != Stage::Rollback
                && !connection.in_transaction();
            if speaks_for_all && call::denies_commit(error) {
                self.checks.record_uncommitted_key(transfer.shard, transfer.key);
            }
        }
        let is_open = transfer.connection.as_ref().is_none_or(Connection::in_transaction);
        match (transfer.stage, &result) {
            (Stage::Begin | Stage::Commit | Stage::Rollback, _) => {}
            (_, Ok(rows)) => transfer.transcript.record(transfer.statements(), rows),
            (_, Err(_)) => transfer.has_failed_step = true,
        }
        match (transfer.stage, &result) {
            (Stage::Begin, Ok(_)) => {
                let stage = if transfer.script.is_empty() { Stage::Read } else { Stage::Script };
                (transfer.stage, transfer.begun_at) = (stage, self.now);
                self.counts.add(Count::InteractiveBegun);
            }
            (Stage::Read, Ok(rows)) => return transfer.on_read(rows),
            (Stage::Write, Ok(rows)) => {
                let current: Vec<i64> = rows.iter().filter_map(first_integer).collect();
                ensure(current == transfer.balances, "lost-update", || {
                    format!(
                        "client {client_index} read {:?} but overwrites {current:?}",
                        transfer.balances
                    )
                })?;
                transfer.stage = Stage::AddKey;
            }
            (Stage::Script, Ok(_)) => {
                transfer.script.pop();
                if transfer.script.is_empty() {
                    let has_written = transfer.transcript.has_written();
                    transfer.stage = if has_written { Stage::AddKey } else { Stage::Commit };
                }
            }
            // The insertion fails if the table for keys does not exist.
            (Stage::AddKey, Ok(_) | Err(ConnectionError::Request(RequestError::Sql(_))))
                if is_open =>
            {
                transfer.key_inserted = result.is_ok();
                transfer.stage =
                    if self.rng.client.one_in(6) { Stage::Rollback } else { Stage::Commit };
            }
            (Stage::Commit, Err(ConnectionError::LostAtCommit(_))) => {
                self.checks.record_uncommitted_key(transfer.shard, transfer.key);
                return Ok(false);
            }
            (Stage::Begin | Stage::Commit | Stage::Rollback, _) => return Ok(false),
            (Stage::Read | Stage::Write | Stage::Script | Stage::AddKey, _) => {
                let Some(connection) = &transfer.connection else { return Ok(false) };
                call::check_failed_connection(connection)?;
                transfer.stage = Stage::Rollback;
            }
        }
        Ok(true)
    }

    /// Forgets a client's transfer. If its commit was never requested, its key must stay absent.
    fn drop_transfer(&mut self, client_index: usize) {
        let Some(transfer) = self.clients.transactions.open.remove(&client_index) else { return };
        if transfer.commit.is_none() {
            self.checks.record_uncommitted_key(transfer.shard, transfer.key);
        }
        let transcript = Box::new(transfer.transcript);
        self.defer(DeferredCheck::Transaction(transfer.shard, transcript, transfer.ending));
    }
}
