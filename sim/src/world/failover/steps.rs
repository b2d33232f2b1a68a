//! Bank transfers in interactive transactions through a failover client.
//!
//! A transfer reads two accounts, writes the new balances, inserts a unique key, and then commits
//! or rolls back. A lack of isolation would change the total balance. The key shows whether the
//! transaction was committed.

use std::time::Duration;

use quorate_core::client::{Answer, ClientError, Input, Kind, TicketId};
use quorate_core::engine::Statement;
use quorate_core::shard::{ShardError, TransactionId};

use super::World;
use super::app::{Asking, OPERATIONS, request};
use crate::checks::workloads::{BANK, Operation};
use crate::counts::Count;
use crate::outcome::Verdict;
use crate::trace::tell;
use crate::view::{Ask, Lane, Told};
use crate::world::steps::balance;
use crate::world::workload::{ACCOUNTS, append, statement};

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
pub(super) struct Stepping {
    stage: Stage,
    pub(super) transaction: Option<TransactionId>,
    accounts: [i64; 2],
    sum: i64,
    key: i64,
    keyed: bool,
}

impl World {
    /// Starts a transfer between two random accounts.
    pub(super) fn begin_steps(&mut self, which: usize) -> Verdict {
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let accounts = u64::try_from(ACCOUNTS).unwrap_or(2);
        let from = failover.dice.below(accounts);
        let to = (from + 1 + failover.dice.below(accounts - 1)) % accounts;
        let stepping = Stepping {
            stage: Stage::Begin,
            transaction: None,
            accounts: [from, to].map(|account| i64::try_from(account).unwrap_or(0)),
            sum: i64::try_from(failover.dice.between(1, 9)).unwrap_or(1),
            key: failover.unique(),
            keyed: false,
        };
        self.ask_in_steps(which, stepping, Kind::Begin, Operation::Step, Vec::new())
    }

    fn ask_in_steps(
        &mut self,
        which: usize,
        stepping: Stepping,
        kind: Kind,
        what: Operation,
        statements: Vec<Statement>,
    ) -> Verdict {
        let before = self.checks.before_all();
        let now = self.now;
        let Some(failover) = &mut self.failover else { return Ok(()) };
        let operation = OPERATIONS | failover.next();
        let ticket = TicketId(failover.next());
        let timeout_ms = failover.dice.pick(&failover.apps[which].plan.timeouts_ms);
        let timeout = Duration::from_millis(timeout_ms);
        let app = &mut failover.apps[which];
        let request = request(&app.plan, &statements, kind, timeout);
        let asking = Asking {
            operation,
            adds: None,
            statements,
            what,
            deadline: app.clock.local(now) + timeout,
            before,
            bound: app.guarantees.bound(),
            reading: None,
            noted: None,
            is_last: false,
            steps: Some(Box::new(stepping)),
        };
        let (who, ask) = (Lane::Failover(which), Ask::Ticket(which, ticket.0));
        let told = Told::Asks { ask, who, host: None, log: None, what: &kind };
        tell!(
            self,
            told,
            "client {which} receives request {}: {kind:?}, timeout {timeout_ms} ms",
            ticket.0
        );
        self.counts.add(Count::ClientRequests);
        app.open.insert(ticket, asking);
        self.tell_client(which, Input::Request(ticket, request))
    }

    /// Handles the response to an intermediate step of a transfer and sends the next step. Returns
    /// false if the request was not such a step.
    pub(super) fn step_answered(
        &mut self,
        which: usize,
        asking: &Asking,
        answer: &Answer,
    ) -> Result<bool, crate::outcome::Violation> {
        let Some(stepping) = asking.steps.as_deref().filter(|_| asking.what == Operation::Step)
        else {
            return Ok(false);
        };
        let mut stepping = stepping.clone();
        let held: Vec<i64> = match answer {
            Ok(done) => done.rows.iter().filter_map(balance).collect(),
            Err(ClientError::Shard(ShardError::Sql(_))) if stepping.stage == Stage::AddKey => {
                Vec::new()
            }
            Err(error) => {
                if let ClientError::Shard(ShardError::TransactionLost { .. }) = error {
                    self.counts.add(Count::ClientTransactionsLost);
                }
                return self.leave_steps(which, &stepping, error).map(|()| true);
            }
        };
        let Some(failover) = &mut self.failover else { return Ok(true) };
        let next: (fn(TransactionId) -> Kind, _, _) = match stepping.stage {
            Stage::Begin => {
                stepping.transaction = answer.as_ref().ok().and_then(|done| done.transaction);
                stepping.stage = Stage::Read;
                let sql = format!("SELECT v FROM {BANK} WHERE k = ?");
                let both = stepping.accounts.map(|account| statement(sql.clone(), &[account]));
                (Kind::Step, Operation::Step, both.to_vec())
            }
            Stage::Read if held.len() == stepping.accounts.len() => {
                stepping.stage = Stage::Write;
                let sql = format!("UPDATE {BANK} SET v = ? WHERE k = ?");
                let after = [held[0] - stepping.sum, held[1] + stepping.sum];
                let both = after.iter().zip(stepping.accounts);
                let both = both.map(|(v, k)| statement(sql.clone(), &[*v, k])).collect();
                (Kind::Step, Operation::Step, both)
            }
            // One of the accounts does not exist.
            Stage::Read => {
                stepping.stage = Stage::End;
                (Kind::Abandon, Operation::Abandon(None), Vec::new())
            }
            Stage::Write => {
                stepping.stage = Stage::AddKey;
                (Kind::Step, Operation::Step, append(stepping.key).1)
            }
            Stage::AddKey | Stage::End => {
                // The insertion fails if the table for keys does not exist.
                stepping.keyed = answer.is_ok();
                stepping.stage = Stage::End;
                let key = stepping.keyed.then_some(stepping.key);
                if failover.dice.one_in(6) {
                    (Kind::Abandon, Operation::Abandon(key), Vec::new())
                } else {
                    (Kind::Finish, Operation::Finish { key, late: false }, Vec::new())
                }
            }
        };
        let (Some(of), (kind, what, statements)) = (stepping.transaction, next) else {
            return Ok(true);
        };
        self.ask_in_steps(which, stepping, kind(of), what, statements).map(|()| true)
    }

    /// Drops a transfer after an error. It was never committed, so its key must stay absent.
    fn leave_steps(&mut self, which: usize, stepping: &Stepping, error: &ClientError) -> Verdict {
        if let Some(failover) = &mut self.failover {
            failover.refused.insert(stepping.key);
            if let ClientError::Shard(ShardError::Sql(sql)) = error {
                failover.apps[which].lacks_table |= sql.message.starts_with("no such table");
            }
        }
        self.checks.nobody_holds(stepping.key)
    }
}
