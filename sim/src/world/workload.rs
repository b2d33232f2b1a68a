//! Generates the tables and operations of the clients' workloads.

use quorate_node::sql::{Consistency, ConsistencyToken, Statement, Value};

use super::World;
use crate::checks::ShardKey;
use crate::checks::workloads::{APPENDS, BANK, COUNTERS, GENERATED, LOCKS, Operation, REGISTERS};
use crate::plan::ClientWorkload;
use crate::plan::random::SimRng;
use crate::storage::Context;

/// The number of bank accounts.
pub(super) const ACCOUNTS: i64 = 4;
const INITIAL_BALANCE: i64 = 100;
/// The number of registers.
const REGISTERS_MAX: i64 = 2;
/// The number of counters, which is usually enough for one per client.
const COUNTERS_MAX: i64 = 8;

/// An operation with the statements that perform it.
pub(super) type SqlOperation = (Operation, Vec<Statement>);

pub(super) fn statement(sql: String, args: &[i64]) -> Statement {
    let args: Vec<Value> = args.iter().map(|arg| Value::Integer(*arg)).collect();
    Statement::with(sql, args)
}

/// Builds the operation that creates a table with its initial rows.
pub(super) fn create_table(name: &'static str) -> SqlOperation {
    let create = |name| statement(format!("CREATE TABLE {name} (k INTEGER PRIMARY KEY, v)"), &[]);
    let mut statements = vec![create(name)];
    let insert =
        |name, row: [i64; 2]| statement(format!("INSERT INTO {name} (k, v) VALUES (?, ?)"), &row);
    if name == BANK {
        statements.extend([create(GENERATED), create(LOCKS), insert(LOCKS, [0, 0])]);
    }
    let rows = match name {
        BANK => (0..ACCOUNTS).map(|account| [account, INITIAL_BALANCE]).collect(),
        REGISTERS => (0..REGISTERS_MAX).map(|register| [register, 0]).collect(),
        COUNTERS => (0..COUNTERS_MAX).map(|counter| [counter, 0]).collect(),
        _ => Vec::new(),
    };
    statements.extend(rows.into_iter().map(|row| insert(name, row)));
    (Operation::CreateTable(name), statements)
}

/// Builds the operation that inserts a unique key.
pub(super) fn append(key: i64) -> SqlOperation {
    let sql = format!("INSERT INTO {APPENDS} (k, v) VALUES (?, ?)");
    (Operation::Append(key), vec![statement(sql, &[key, 1])])
}

/// Inserts a row with a generated key.
pub(super) fn generate(value: i64) -> Statement {
    statement(format!("INSERT INTO {GENERATED} (v) VALUES (?)"), &[value])
}

/// Flips the optimistic lock if it has the value `expected`, 0 or 1. Only the number of changed rows
/// tells whether it had.
pub(super) fn flip_lock(expected: i64) -> Statement {
    statement(
        format!("UPDATE {LOCKS} SET v = ? WHERE k = ? AND v = ?"),
        &[1 - expected, 0, expected],
    )
}

/// Reads the row with a generated key. The first key is 1.
pub(super) fn read_generated(key: i64) -> Statement {
    statement(format!("SELECT v FROM {GENERATED} WHERE k = ?"), &[key])
}

pub(super) fn random() -> Statement {
    Statement::new("SELECT random()")
}

/// Draws two different accounts and an amount for an interactive transfer.
pub(super) fn draw_transfer(rng: &mut SimRng) -> ([i64; 2], i64) {
    let from = rng.integer(ACCOUNTS);
    let to = (from + 1 + rng.integer(ACCOUNTS - 1)) % ACCOUNTS;
    ([from, to], 1 + rng.integer(9))
}

pub(super) fn read_balances(accounts: [i64; 2]) -> Vec<Statement> {
    accounts.map(|key| statement(format!("SELECT v FROM {BANK} WHERE k = ?"), &[key])).to_vec()
}

/// Overwrites the `balances` that were read, so that `amount` moves to the second account.
pub(super) fn write_balances(accounts: [i64; 2], balances: &[i64], amount: i64) -> Vec<Statement> {
    let set = |key, value| statement(format!("UPDATE {BANK} SET v = ? WHERE k = ?"), &[value, key]);
    vec![set(accounts[0], balances[0] - amount), set(accounts[1], balances[1] + amount)]
}

pub(super) fn transfer(from: i64, to: i64, amount: i64) -> SqlOperation {
    let add = |key, n| statement(format!("UPDATE {BANK} SET v = v + ? WHERE k = ?"), &[n, key]);
    (Operation::Transfer, vec![add(from, -amount), add(to, amount)])
}

pub(super) fn read_bank(consistency: Consistency) -> SqlOperation {
    let sql = format!("SELECT k, v FROM {BANK} ORDER BY k");
    (Operation::ReadBank(consistency), vec![statement(sql, &[])])
}

pub(super) fn increment(row: i64) -> SqlOperation {
    let sql = format!("UPDATE {COUNTERS} SET v = v + ? WHERE k = ?");
    (Operation::Increment(row), vec![statement(sql, &[1, row])])
}

pub(super) fn swap(key: i64, old: i64, new: i64) -> SqlOperation {
    let sql = format!("UPDATE {REGISTERS} SET v = ? WHERE k = ? AND v = ?");
    (Operation::Swap { key, old, new }, vec![statement(sql, &[new, key, old])])
}

pub(super) fn read_register(key: i64, consistency: Consistency) -> SqlOperation {
    let sql = format!("SELECT v FROM {REGISTERS} WHERE k = ?");
    (Operation::Read(key, consistency), vec![statement(sql, &[key])])
}

impl World {
    /// Generates a client's next operation on the shard with this log.
    pub(super) fn next_operation(
        &mut self,
        client_index: usize,
        (cluster, log): ShardKey,
    ) -> SqlOperation {
        let (now, rng, counts) = (self.now, &mut self.rng.client, &mut self.counts);
        if let Some(sql) = self.tier.draw_sql(&mut Context { now, has_faults: true, rng, counts }) {
            return (Operation::TierSql, sql);
        }
        let client = &self.clients.all[client_index].plan;
        let workload = client.workload;
        let increments =
            client.sessions.as_ref().is_some_and(|sessions| sessions.increments_counter);
        if std::mem::take(&mut self.clients.all[client_index].lacks_table) {
            return create_table(match workload {
                _ if increments => COUNTERS,
                ClientWorkload::Appends => APPENDS,
                ClientWorkload::Bank => BANK,
                ClientWorkload::Registers => REGISTERS,
            });
        }
        if rng.one_in(40) {
            return (Operation::Compare, Vec::new());
        }
        if increments {
            return increment(i64::try_from(client_index).unwrap_or(0) % COUNTERS_MAX);
        }
        let last_write =
            self.clients.all[client_index].last_write.filter(|(written, _)| *written == log);
        let token = |at| {
            let database = self.checks.config(cluster)?.shard_of(log)?.database.id;
            Some(Consistency::Since(ConsistencyToken { database, log, at }))
        };
        let consistency = match (rng.below(16), last_write) {
            (0..3, _) => Consistency::Local,
            (3..6, _) => Consistency::AsConfigured,
            (6..9, Some((_, at))) => Consistency::AtLeast(at),
            (9 | 10, Some((_, at))) => token(at).unwrap_or(Consistency::AsConfigured),
            (11, Some((_, at))) => Consistency::LinearizableAtLeast(at),
            (12, Some((_, at))) => Consistency::After(at.index.previous()),
            _ => Consistency::Linearizable,
        };
        match workload {
            ClientWorkload::Appends => append(self.clients.unique()),
            ClientWorkload::Bank if rng.one_in(3) => read_bank(consistency),
            ClientWorkload::Bank if rng.one_in(4) => {
                (Operation::Generate, vec![generate(self.clients.unique())])
            }
            ClientWorkload::Bank => {
                transfer(rng.integer(ACCOUNTS), rng.integer(ACCOUNTS), 1 + rng.integer(9))
            }
            ClientWorkload::Registers => {
                let key = rng.integer(REGISTERS_MAX);
                let known = self.clients.all[client_index].last_read.get(&key).copied();
                match (rng.below(3), known) {
                    (0, _) => {
                        let new = self.clients.unique();
                        let sql = format!("UPDATE {REGISTERS} SET v = ? WHERE k = ?");
                        (Operation::Set(key, new), vec![statement(sql, &[new, key])])
                    }
                    (1, Some(old)) => swap(key, old, self.clients.unique()),
                    _ => read_register(key, consistency),
                }
            }
        }
    }
}
