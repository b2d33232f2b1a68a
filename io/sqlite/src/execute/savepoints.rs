//! `SAVEPOINT`, `RELEASE` and `ROLLBACK TO` in an interactive transaction, which client libraries
//! use for nested transactions. Captured effects are rolled back together with the rows.

use quorate_engine::Fault;
use quorate_sql::{Rows, SavepointCommand, SqlError, SqlErrorKind};

use super::executor::Executor;
use super::interactive::{InteractiveState, RollbackPoint};
use crate::errors::{ExecError, fault, refusal};

/// Maximum nesting depth. SQLite visits every savepoint whenever it first writes a page.
const DEPTH_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 1000;

/// An open savepoint and the state to roll back to.
pub(crate) struct Savepoint {
    name: String,
    before: RollbackPoint,
    dropped_parent: bool,
}

impl Executor {
    /// Executes a savepoint statement.
    pub(crate) fn savepoint(
        &mut self,
        txn: &mut InteractiveState,
        command: SavepointCommand,
    ) -> Result<Result<Rows, SqlError>, Fault> {
        self.watch.begin_at(txn.started, txn.limits.time_ms);
        let in_time = self.check_time(&txn.limits);
        self.watch.end();
        match in_time.and_then(|()| self.run_savepoint_command(txn, command)) {
            Ok(()) => {
                txn.count += 1;
                Ok(Ok(Rows::default()))
            }
            Err(ExecError::Sql(error)) => Ok(Err(error)),
            Err(ExecError::Fault(fault)) => Err(fault),
        }
    }

    fn run_savepoint_command(
        &mut self,
        txn: &mut InteractiveState,
        command: SavepointCommand,
    ) -> Result<(), ExecError> {
        match command {
            SavepointCommand::Set(name) => self.set_savepoint(txn, name),
            SavepointCommand::Release(name) => {
                let depth = txn.find(&name)?;
                txn.savepoints.truncate(depth);
                Ok(txn.memory.unlimited(|| self.run_savepoint_sql("RELEASE", depth))?)
            }
            SavepointCommand::RollbackTo(name) => {
                let depth = txn.find(&name)?;
                txn.savepoints.truncate(depth + 1);
                txn.flags.dropped_parent = txn.savepoints[depth].dropped_parent;
                let before = txn.savepoints[depth].before.clone();
                let undo = |executor: &Self| executor.run_savepoint_sql("ROLLBACK TO", depth);
                Ok(self.rollback_to(&mut txn.memory, before, undo)?)
            }
        }
    }

    /// Releases the savepoints that the client has left open.
    pub(super) fn release_savepoints(&self, txn: &mut InteractiveState) -> Result<(), Fault> {
        match std::mem::take(&mut txn.savepoints).is_empty() {
            true => Ok(()),
            false => txn.memory.unlimited(|| self.run_savepoint_sql("RELEASE", 0)),
        }
    }

    fn set_savepoint(&mut self, txn: &mut InteractiveState, name: String) -> Result<(), ExecError> {
        let depth = txn.savepoints.len();
        if name.len() > NAME_BYTES_MAX {
            let message =
                format!("savepoint name is too long: the limit is {NAME_BYTES_MAX} bytes");
            return Err(refusal(SqlErrorKind::TooLarge, message));
        }
        if depth >= DEPTH_MAX {
            let message = format!("too many open savepoints: the limit is {DEPTH_MAX}");
            return Err(refusal(SqlErrorKind::TooLarge, message));
        }
        let before = self.rollback_point();
        txn.memory.unlimited(|| self.run_savepoint_sql("SAVEPOINT", depth))?;
        txn.savepoints.push(Savepoint { name, before, dropped_parent: txn.flags.dropped_parent });
        Ok(())
    }

    /// Runs a savepoint command in SQLite. Savepoints are named by depth, since client names are
    /// arbitrary.
    fn run_savepoint_sql(&self, verb: &str, depth: usize) -> Result<(), Fault> {
        self.conn.execute_batch(&format!("{verb} _quorate_{depth}")).map_err(fault)
    }
}

impl InteractiveState {
    /// The index of the innermost savepoint with this name.
    fn find(&self, name: &str) -> Result<usize, ExecError> {
        let found = self.savepoints.iter().rposition(|saved| saved.name.eq_ignore_ascii_case(name));
        found.ok_or_else(|| {
            let (kind, code) = (SqlErrorKind::Statement, rusqlite::ffi::SQLITE_ERROR);
            let message = format!("no such savepoint: {name}");
            ExecError::Sql(SqlError::new(kind, code, message))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::SavepointCommand;
    use super::SavepointCommand::{Release, RollbackTo, Set};

    #[test]
    fn savepoint_statements_are_parsed_like_sqlite() {
        let conn = crate::testing::open_plain(":memory:");
        type Constructor = fn(String) -> SavepointCommand;
        let cases: [(&str, Option<Constructor>); 20] = [
            ("SAVEPOINT a", Some(Set)),
            (" savepoint -- one\n a;", Some(Set)),
            ("SAVEPOINT \"a\"", Some(Set)),
            ("SAVEPOINT 'a' /* two */ ;", Some(Set)),
            ("RELEASE a", Some(Release)),
            ("release savepoint [a]", Some(Release)),
            ("RELEASE SAVEPOINT `a`;", Some(Release)),
            ("ROLLBACK TO a", Some(RollbackTo)),
            ("ROLLBACK TO SAVEPOINT a", Some(RollbackTo)),
            ("rollback transaction to a;", Some(RollbackTo)),
            ("ROLLBACK TRANSACTION TO SAVEPOINT a", Some(RollbackTo)),
            ("ROLLBACK", None),
            ("ROLLBACK TRANSACTION", None),
            ("ROLLBACK a", None),
            ("SAVEPOINT", None),
            ("SAVEPOINT a b", None),
            ("SAVEPOINT 'a", None),
            ("RELEASE a, b", None),
            ("SELECT 1", None),
            ("", None),
        ];
        for (sql, expected) in cases {
            let expected = expected.map(|command| command("a".to_owned()));
            assert_eq!(SavepointCommand::parse(sql), expected, "{sql}");
            assert!(expected.is_none() || conn.prepare(sql).is_ok(), "{sql}");
        }
        assert_eq!(SavepointCommand::parse("SAVEPOINT \"a\"\"b\""), Some(Set("a\"b".to_owned())));
    }
}
