//! Bank transfers in interactive transactions by direct clients.
//!
//! A transfer reads two accounts, writes the new balances, and commits or rolls back. A lack of
//! isolation would change the total balance. If the table for keys exists, the transfer also
//! inserts a unique key that shows whether it was committed.
//!
//! Half of the transfers are deferred, so they may be demoted between any two steps. Each reads its
//! accounts again in the step that writes them: a different balance would be a lost update. Half
//! of the transfers also read the whole table with each account, and it must not change in between.
//! In runs with long readers, nearly all transfers do both, and they repeat their first read.

use std::collections::BTreeMap;

use quorate_core::shard::deferred_begin;
use quorate_core::sql::{Consistency, Op, Reply, RequestError, Rows, Statement, TransactionId};

use super::World;
use super::workload::{append, draw_transfer, read_balances, read_bank, write_balances};
use crate::checks::ShardKey;
use crate::checks::workloads::{Operation, first_integer};
use crate::counts::Count;
use crate::outcome::{CheckResult, ensure};
use crate::plan::ClientWorkload;

/// The next step of a transfer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Stage {
    Begin,
    Read,
    Write,
    AddKey,
    End,
    /// The commit or rollback has been sent.
    Ended,
}

/// The state of a client's unfinished transfer.
#[derive(Debug)]
struct Transfer {
    shard: ShardKey,
    stage: Stage,
    transaction: Option<TransactionId>,
    accounts: [i64; 2],
    amount: i64,
    /// The balances that were read.
    balances: Vec<i64>,
    is_deferred: bool,
    /// Whether each read includes the whole table.
    reads_table: bool,
    /// How many more times the first read is repeated.
    repeats: u32,
    /// The table as it was first read.
    table: Option<Rows>,
    /// The unique key that the transfer inserts.
    key: i64,
    key_inserted: bool,
    /// When the client learned that the transaction had begun.
    begun_at: u64,
}

/// The unfinished transfers, by client.
#[derive(Debug, Default)]
pub(super) struct Transfers(BTreeMap<usize, Transfer>);

impl World {
    /// Returns the next step of a client's transfer, sometimes starting a new one. `None` means the
    /// client should run an ordinary operation.
    pub(super) fn next_transfer_step(
        &mut self,
        client_index: usize,
        id: ShardKey,
    ) -> Option<(Operation, Op, Vec<Statement>)> {
        if self
            .clients
            .transactions
            .0
            .get(&client_index)
            .is_some_and(|transfer| transfer.shard != id)
        {
            self.drop_transfer(client_index);
        }
        if !self.clients.transactions.0.contains_key(&client_index) {
            let client = &self.clients.all[client_index];
            let plain =
                client.plan.workload == ClientWorkload::Bank && client.plan.sessions.is_none();
            if !plain || client.lacks_table || !self.rng.client.one_in(3) {
                return None;
            }
            self.begin_transfer(client_index, id);
        }
        let limit = self.plan.databases.as_ref()?.limits.interactive_timeout;
        let abandons = self.rng.client.one_in(6);
        let now = self.now;
        let transfer = self.clients.transactions.0.get_mut(&client_index)?;
        let statements = match transfer.stage {
            Stage::Begin | Stage::Ended => {
                let statements = transfer.is_deferred.then(deferred_begin).into_iter().collect();
                return Some((Operation::Step, Op::Begin, statements));
            }
            Stage::Read => {
                let account = read_balances(transfer.accounts).swap_remove(transfer.balances.len());
                let table = transfer.reads_table.then(|| read_bank(Consistency::Local).1);
                [vec![account], table.unwrap_or_default()].concat()
            }
            Stage::Write => {
                let writes = write_balances(transfer.accounts, &transfer.balances, transfer.amount);
                [read_balances(transfer.accounts), writes].concat()
            }
            Stage::AddKey => append(transfer.key).1,
            Stage::End => {
                transfer.stage = Stage::Ended;
                let id = transfer.transaction?;
                let key = transfer.key_inserted.then_some(transfer.key);
                if abandons {
                    return Some((Operation::Abandon(key), Op::Rollback(id), Vec::new()));
                }
                // Allow twice the limit, because clocks drift.
                let limit = u64::try_from(limit.as_nanos()).unwrap_or(u64::MAX);
                let late = now > transfer.begun_at.saturating_add(limit.saturating_mul(2));
                let operation = Operation::Finish { key, late };
                return Some((operation, Op::Finish(id, None), Vec::new()));
            }
        };
        Some((Operation::Step, Op::Step(transfer.transaction?), statements))
    }

    fn begin_transfer(&mut self, client_index: usize, shard: ShardKey) {
        let (accounts, amount) = draw_transfer(&mut self.rng.client);
        let has_long_readers =
            self.plan.databases.as_ref().is_some_and(|plan| plan.has_long_readers);
        let is_long = has_long_readers && !self.rng.client.one_in(8);
        let transfer = Transfer {
            shard,
            stage: Stage::Begin,
            transaction: None,
            accounts,
            amount,
            balances: Vec::new(),
            is_deferred: is_long || self.rng.client.one_in(2),
            reads_table: is_long || self.rng.client.one_in(2),
            repeats: if is_long { self.rng.client.pick(&[0, 2, 5]) } else { 0 },
            table: None,
            key: self.clients.unique(),
            key_inserted: false,
            begun_at: 0,
        };
        self.clients.transactions.0.insert(client_index, transfer);
    }

    /// Advances a client's transfer with the reply to its last step. `None` means the reply was
    /// lost.
    pub(super) fn on_step_reply(
        &mut self,
        client_index: usize,
        reply: Option<&Reply>,
    ) -> CheckResult {
        let now = self.now;
        let Some(transfer) = self.clients.transactions.0.get_mut(&client_index) else {
            return Ok(());
        };
        match (transfer.stage, reply) {
            (Stage::Begin, Some(Reply::Began { transaction })) => {
                (transfer.transaction, transfer.begun_at) = (Some(*transaction), now);
                transfer.stage = Stage::Read;
                self.counts.add(Count::InteractiveBegun);
            }
            (Stage::Read, Some(Reply::Stepped { rows, error: None })) => {
                if let Some(table) = rows.get(1) {
                    let first = transfer.table.get_or_insert_with(|| table.clone());
                    ensure(first == table, "non-repeatable-read", || {
                        format!("client {client_index} read {first:?} and then {table:?}")
                    })?;
                }
                match rows.first().and_then(first_integer) {
                    Some(_) if transfer.repeats > 0 => transfer.repeats -= 1,
                    Some(balance) => transfer.balances.push(balance),
                    None => transfer.stage = Stage::Ended,
                }
                if transfer.stage == Stage::Ended {
                    self.drop_transfer(client_index);
                } else if transfer.balances.len() == transfer.accounts.len() {
                    transfer.stage = Stage::Write;
                }
            }
            (Stage::Write, Some(Reply::Stepped { rows, error: None })) => {
                let current: Vec<i64> = rows.iter().filter_map(first_integer).collect();
                ensure(current == transfer.balances, "lost-update", || {
                    format!(
                        "client {client_index} read {:?} but overwrites {current:?}",
                        transfer.balances
                    )
                })?;
                transfer.stage = Stage::AddKey;
            }
            (Stage::AddKey, Some(Reply::Stepped { error, .. })) => {
                // The insertion fails if the table for keys does not exist.
                transfer.key_inserted = error.is_none();
                transfer.stage = Stage::End;
            }
            (_, reply) => {
                if let Some(Reply::Failed(RequestError::TransactionLost { .. })) = reply {
                    self.counts.add(Count::InteractiveLost);
                }
                self.drop_transfer(client_index);
            }
        }
        Ok(())
    }

    /// Forgets a client's transfer. If its end was never requested, its key must stay absent.
    fn drop_transfer(&mut self, client_index: usize) {
        let Some(transfer) = self.clients.transactions.0.remove(&client_index) else { return };
        if transfer.stage != Stage::Ended {
            self.checks.record_uncommitted_key(transfer.shard, transfer.key);
        }
    }
}
