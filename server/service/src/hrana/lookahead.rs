//! Finds the transactions that end in the request in which they begin.
//!
//! The client of such a *whole* transaction receives no result before the commit, so nothing that it
//! sends can depend on one, and it must never get a conflict. The transaction runs as a batch. If it
//! cannot, or if a statement fails and the request goes on without rolling back, it runs statement by
//! statement with the write lock.

use std::borrow::Cow;

use quorate_node::connection::Connection;
use quorate_node::sql::{BeginMode, SavepointCommand, Statement, StatementKind};

use super::batch::STEPS_MAX;

/// A transaction that ends in the request in which it begins.
#[derive(PartialEq, Debug)]
pub(super) struct WholeTransaction {
    /// Whether it needs the write lock to run statement by statement without a conflict.
    pub(super) needs_lock: bool,
    /// The equivalent batch, if there is one.
    pub(super) batch: Option<EquivalentBatch>,
}

/// The batch that does the same as a whole transaction, provided that no statement fails.
#[derive(PartialEq, Debug)]
pub(super) struct EquivalentBatch {
    pub(super) mode: BeginMode,
    pub(super) statements: Vec<Statement>,
    /// The place of each of them in the transaction, and then that of its commit. The statement that
    /// begins the transaction has place 0.
    pub(super) places: Vec<usize>,
}

/// The statement with which a transaction begins.
pub(super) struct Beginning {
    mode: BeginMode,
    /// The savepoint that begins it, if one does.
    savepoint: Option<String>,
}

impl Beginning {
    /// Returns `None` unless `statement` would begin a transaction on `connection`.
    pub(super) fn of(statement: &Statement, connection: &Connection) -> Option<Self> {
        match statement.kind() {
            StatementKind::Begin(mode) if !connection.in_transaction() => {
                Some(Self { mode, savepoint: None })
            }
            StatementKind::Savepoint if connection.is_autocommit() => {
                let SavepointCommand::Set(name) = SavepointCommand::parse(&statement.sql)? else {
                    return None;
                };
                Some(Self { mode: BeginMode::Deferred, savepoint: Some(name) })
            }
            _ => None,
        }
    }

    /// What is safe to assume about the transaction without knowing its statements.
    pub(super) fn unknown_transaction(&self) -> WholeTransaction {
        WholeTransaction { needs_lock: self.mode != BeginMode::ReadOnly, batch: None }
    }

    /// The transaction, if it ends within `upcoming`: the statements that the request runs next if
    /// they all succeed.
    pub(super) fn whole_transaction<'s>(
        &self,
        upcoming: impl Iterator<Item = Cow<'s, Statement>>,
    ) -> Option<WholeTransaction> {
        let mut savepoints = Vec::from_iter(self.savepoint.clone());
        let (mut statements, mut places) = (Vec::new(), Vec::new());
        let (mut can_batch, mut may_write) = (true, false);
        for (place, statement) in (1..).zip(upcoming) {
            let kind = statement.kind();
            let mut ends = matches!(kind, StatementKind::Commit | StatementKind::Rollback);
            // A savepoint that is never rolled back to has no effect, so a batch can leave it out.
            match SavepointCommand::parse(&statement.sql) {
                Some(SavepointCommand::Set(name)) => savepoints.push(name),
                Some(SavepointCommand::RollbackTo(_)) => can_batch = false,
                Some(SavepointCommand::Release(name)) => {
                    let is_named = |open: &String| open.eq_ignore_ascii_case(&name);
                    let Some(depth) = savepoints.iter().rposition(is_named) else {
                        // It will fail, so the request does not go on as `upcoming` does.
                        return Some(self.unknown_transaction());
                    };
                    savepoints.truncate(depth);
                    ends = depth == 0 && self.savepoint.is_some();
                }
                None if kind == StatementKind::Commit => {}
                None => {
                    may_write |= !matches!(kind, StatementKind::Query | StatementKind::Rollback);
                    can_batch &= Connection::can_batch(kind) && statements.len() < STEPS_MAX;
                    if can_batch {
                        statements.push(statement);
                        places.push(place);
                    }
                }
            }
            if ends {
                places.push(place);
                let batch = can_batch.then(|| EquivalentBatch {
                    mode: self.mode,
                    statements: statements.into_iter().map(Cow::into_owned).collect(),
                    places,
                });
                let needs_lock = may_write && self.mode != BeginMode::ReadOnly;
                return Some(WholeTransaction { needs_lock, batch });
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Whether the first transaction of `script` needs the lock, and the places of its batch.
    fn find(script: &str) -> Option<(bool, Option<Vec<usize>>)> {
        let mut statements = script.split(';').map(Statement::new);
        let beginning = Beginning::of(&statements.next().unwrap(), &Connection::default())?;
        let whole = beginning.whole_transaction(statements.map(Cow::Owned))?;
        Some((whole.needs_lock, whole.batch.map(|batch| batch.places)))
    }

    #[test]
    fn transaction_that_commits_in_its_request_is_a_batch() {
        for (script, needs_lock, places) in [
            ("BEGIN; DELETE FROM t; SELECT 1; COMMIT; DELETE FROM u", true, vec![1, 2, 3]),
            ("BEGIN CONCURRENT; SELECT 1; END; BEGIN; DELETE FROM t", false, vec![1, 2]),
            ("BEGIN READONLY; DELETE FROM t; COMMIT", false, vec![1, 2]),
            ("BEGIN; SAVEPOINT a; DELETE FROM t; RELEASE A; COMMIT", true, vec![2, 4]),
            ("SAVEPOINT a; SAVEPOINT a; RELEASE a; DELETE FROM t; RELEASE a", true, vec![3, 4]),
        ] {
            assert_eq!(find(script), Some((needs_lock, Some(places))), "{script}");
        }
    }

    #[test]
    fn whole_transaction_that_is_no_batch_takes_the_lock_if_it_writes() {
        for (script, needs_lock) in [
            ("BEGIN; SAVEPOINT a; DELETE FROM t; ROLLBACK TO a; COMMIT", true),
            ("BEGIN; DELETE FROM t; ROLLBACK", true),
            ("BEGIN; SELECT 1; ROLLBACK", false),
            ("BEGIN; BEGIN; DELETE FROM t; COMMIT", true),
            ("BEGIN; RELEASE a; DELETE FROM t; COMMIT", true),
            ("BEGIN; VACUUM; COMMIT", true),
        ] {
            assert_eq!(find(script), Some((needs_lock, None)), "{script}");
        }
    }

    #[test]
    fn transaction_that_stays_open_is_not_whole() {
        for script in ["BEGIN; DELETE FROM t", "BEGIN; SAVEPOINT a; RELEASE a", "SELECT 1; COMMIT"]
        {
            assert_eq!(find(script), None, "{script}");
        }
    }
}
