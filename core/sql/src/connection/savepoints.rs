//! Savepoints on a connection. Outside a transaction, `SAVEPOINT` acts as `BEGIN DEFERRED`, and
//! releasing that savepoint acts as `COMMIT`.

use serde::{Deserialize, Serialize};

use super::{Connection, ConnectionError, Transport};
use crate::{BeginMode, SavepointCommand, Statement};

/// Limits the total size of a connection's savepoints. The owner has its own, lower limits.
const BYTES_MAX: usize = 128 * 1024;

/// The open savepoints of a connection's transaction.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub(super) struct Savepoints {
    /// The names of the savepoints, outermost first.
    names: Vec<String>,
    /// Whether the outermost one began the transaction.
    pub(super) began_transaction: bool,
}

impl Savepoints {
    /// The index of the innermost savepoint with this name.
    fn find(&self, name: &str) -> Option<usize> {
        self.names.iter().rposition(|open| open.eq_ignore_ascii_case(name))
    }
}

impl Connection {
    /// Whether the current transaction was begun by `SAVEPOINT`.
    #[must_use]
    pub fn is_in_savepoint_transaction(&self) -> bool {
        self.savepoints.began_transaction && !self.is_autocommit()
    }

    /// Whether `command` releases the savepoint that began the transaction.
    pub(super) fn is_committed_by(&self, command: &SavepointCommand) -> bool {
        matches!(command, SavepointCommand::Release(name) if self.savepoints.find(name) == Some(0))
            && self.is_in_savepoint_transaction()
    }

    /// Runs a savepoint statement that does not commit.
    pub(super) async fn savepoint(
        &mut self,
        transport: &mut impl Transport,
        command: SavepointCommand,
        statement: Statement,
    ) -> Result<(), ConnectionError> {
        let (name, kept) = match command {
            SavepointCommand::Set(name) => {
                return self.set_savepoint(transport, name, statement).await;
            }
            SavepointCommand::Release(name) => (name, 0),
            SavepointCommand::RollbackTo(name) => (name, 1),
        };
        let depth = if self.in_transaction() { self.savepoints.find(&name) } else { None };
        let depth = depth.ok_or(ConnectionError::NoSuchSavepoint(name))?;
        self.send_savepoint(transport, statement).await?;
        self.savepoints.names.truncate(depth + kept);
        Ok(())
    }

    async fn set_savepoint(
        &mut self,
        transport: &mut impl Transport,
        name: String,
        statement: Statement,
    ) -> Result<(), ConnectionError> {
        let begins = !self.in_transaction();
        if begins {
            self.check_not_rolled_back()?;
            self.begin(transport, BeginMode::Deferred).await?;
            self.savepoints.began_transaction = true;
        }
        let names = self.savepoints.names.iter().chain([&name]);
        let result = match names.map(|name| size_of::<String>() + name.len()).sum::<usize>() {
            ..=BYTES_MAX => self.send_savepoint(transport, statement).await,
            _ => Err(ConnectionError::TooManySavepoints),
        };
        match result {
            Ok(()) => self.savepoints.names.push(name),
            Err(_) if begins => self.roll_back(transport).await,
            Err(_) => {}
        }
        result
    }

    /// A read-only transaction has nothing to roll back, so its savepoints exist only here.
    async fn send_savepoint(
        &mut self,
        transport: &mut impl Transport,
        statement: Statement,
    ) -> Result<(), ConnectionError> {
        if self.is_writing() {
            self.execute_all(transport, vec![statement]).await?;
        }
        Ok(())
    }
}
