//! Generates the tables and operations of the direct clients' workloads.

use quorate_core::LogId;
use quorate_core::engine::{Statement, Value};
use quorate_core::shard::Consistency;

use super::World;
use crate::checks::workloads::{APPENDS, BANK, COUNTERS, Operation, REGISTERS};
use crate::plan::ClientWorkload;

/// The number of bank accounts.
pub(super) const ACCOUNTS: i64 = 4;
const INITIAL_BALANCE: i64 = 100;
/// The number of registers.
const REGISTERS_MAX: i64 = 2;
/// The number of counters, which is usually enough for one per client.
const COUNTERS_MAX: i64 = 8;

pub(super) fn statement(sql: String, args: &[i64]) -> Statement {
    let args: Vec<Value> = args.iter().map(|arg| Value::Integer(*arg)).collect();
    Statement::with(sql, args)
}

/// Builds the operation that creates a table with its initial rows.
pub(super) fn create_table(name: &'static str) -> (Operation, Vec<Statement>) {
    let mut statements =
        vec![statement(format!("CREATE TABLE {name} (k INTEGER PRIMARY KEY, v)"), &[])];
    let rows = match name {
        BANK => (0..ACCOUNTS).map(|account| [account, INITIAL_BALANCE]).collect(),
        REGISTERS => (0..REGISTERS_MAX).map(|register| [register, 0]).collect(),
        COUNTERS => (0..COUNTERS_MAX).map(|counter| [counter, 0]).collect(),
        _ => Vec::new(),
    };
    for row in rows {
        statements.push(statement(format!("INSERT INTO {name} (k, v) VALUES (?, ?)"), &row));
    }
    (Operation::CreateTable(name), statements)
}

/// Builds the operation that inserts a unique key.
pub(super) fn append(key: i64) -> (Operation, Vec<Statement>) {
    let sql = format!("INSERT INTO {APPENDS} (k, v) VALUES (?, ?)");
    (Operation::Append(key), vec![statement(sql, &[key, 1])])
}

impl World {
    /// Generates a client's next operation on the shard with this log.
    pub(super) fn next_operation(
        &mut self,
        client_index: usize,
        log: LogId,
    ) -> (Operation, Vec<Statement>) {
        let rng = &mut self.client_rng;
        let client = &self.clients.all[client_index].plan;
        let work = client.work;
        let counts = client.sessions.as_ref().is_some_and(|sessions| sessions.increments_counter);
        if std::mem::take(&mut self.clients.all[client_index].lacks_table) {
            return create_table(match work {
                _ if counts => COUNTERS,
                ClientWorkload::Appends => APPENDS,
                ClientWorkload::Bank => BANK,
                ClientWorkload::Registers => REGISTERS,
            });
        }
        if rng.one_in(40) {
            return (Operation::Compare, Vec::new());
        }
        if counts {
            let row = i64::try_from(client_index).unwrap_or(0) % COUNTERS_MAX;
            let sql = format!("UPDATE {COUNTERS} SET v = v + ? WHERE k = ?");
            return (Operation::Increment(row), vec![statement(sql, &[1, row])]);
        }
        let wrote = self.clients.all[client_index].last_write.filter(|(of, _)| *of == log);
        let consistency = match (rng.below(4), wrote) {
            (0, _) => Consistency::Local,
            (1, Some((_, position))) => Consistency::AtLeast(position),
            (2, _) => Consistency::AsConfigured,
            _ => Consistency::Linearizable,
        };
        match work {
            ClientWorkload::Appends => append(self.clients.unique()),
            ClientWorkload::Bank if rng.one_in(3) => {
                let sql = format!("SELECT k, v FROM {BANK} ORDER BY k");
                (Operation::ReadBank(consistency), vec![statement(sql, &[])])
            }
            ClientWorkload::Bank => {
                let accounts = u64::try_from(ACCOUNTS).unwrap_or(1);
                let mut account = || i64::try_from(rng.below(accounts)).unwrap_or(0);
                let (from, to) = (account(), account());
                let amount = i64::try_from(rng.between(1, 9)).unwrap_or(1);
                let sql = format!("UPDATE {BANK} SET v = v + ? WHERE k = ?");
                let both =
                    [statement(sql.clone(), &[-amount, from]), statement(sql, &[amount, to])];
                (Operation::Transfer, both.to_vec())
            }
            ClientWorkload::Registers => {
                let registers = u64::try_from(REGISTERS_MAX).unwrap_or(1);
                let key = i64::try_from(rng.below(registers)).unwrap_or(0);
                let known = self.clients.all[client_index].read.get(&key).copied();
                match (rng.below(3), known) {
                    (0, _) => {
                        let new = self.clients.unique();
                        let sql = format!("UPDATE {REGISTERS} SET v = ? WHERE k = ?");
                        (Operation::Set(key, new), vec![statement(sql, &[new, key])])
                    }
                    (1, Some(old)) => {
                        let new = self.clients.unique();
                        let sql = format!("UPDATE {REGISTERS} SET v = ? WHERE k = ? AND v = ?");
                        let swap = statement(sql, &[new, key, old]);
                        (Operation::Swap { key, old, new }, vec![swap])
                    }
                    _ => {
                        let sql = format!("SELECT v FROM {REGISTERS} WHERE k = ?");
                        (Operation::Read(key, consistency), vec![statement(sql, &[key])])
                    }
                }
            }
        }
    }
}
