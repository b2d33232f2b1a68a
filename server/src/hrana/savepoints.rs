//! Savepoints on a stream. Outside a transaction, `SAVEPOINT` acts as `BEGIN DEFERRED`, and
//! releasing that savepoint acts as `COMMIT`.

use quorate_core::sql::{Rows, Statement};
use quorate_io::sqlite::SavepointCommand;

use super::classify::BeginMode;
use super::proto::Error;
use super::stream::{Stream, StreamExecutor};
use super::transaction::TransactionState;

/// Limits the total size of a stream's savepoints. The owner has its own, lower limits.
const BYTES_MAX: usize = 128 * 1024;

/// The open savepoints of a stream's transaction.
#[derive(Default)]
pub(super) struct Savepoints {
    /// Outermost first.
    names: Vec<String>,
    /// Whether the outermost one began the transaction.
    began_transaction: bool,
}

impl Stream {
    /// Whether the current transaction was begun by `SAVEPOINT`.
    pub(super) fn is_in_savepoint_transaction(&self) -> bool {
        self.savepoints.began_transaction && !self.is_autocommit()
    }

    /// Whether `command` releases the savepoint that began the transaction.
    pub(super) fn is_committed_by(&self, command: &SavepointCommand) -> bool {
        matches!(command, SavepointCommand::Release(name) if self.savepoints.find(name) == Some(0))
            && self.is_in_savepoint_transaction()
    }
}

impl Savepoints {
    /// The index of the innermost savepoint with this name.
    fn find(&self, name: &str) -> Option<usize> {
        self.names.iter().rposition(|open| open.eq_ignore_ascii_case(name))
    }
}

impl StreamExecutor<'_> {
    /// Runs a savepoint statement that does not commit.
    pub(super) async fn savepoint(
        &mut self,
        command: SavepointCommand,
        statement: Statement,
    ) -> Result<(), Error> {
        let (name, kept) = match command {
            SavepointCommand::Set(name) => return self.set_savepoint(name, statement).await,
            SavepointCommand::Release(name) => (name, 0),
            SavepointCommand::RollbackTo(name) => (name, 1),
        };
        let depth = self.stream.savepoints.find(&name).filter(|_| self.stream.in_transaction());
        let Some(depth) = depth else {
            let message = format!("SQLite error: no such savepoint: {name}");
            return Err(Error::new("SQLITE_ERROR", message));
        };
        self.send_savepoint(statement).await?;
        self.stream.savepoints.names.truncate(depth + kept);
        Ok(())
    }

    async fn set_savepoint(&mut self, name: String, statement: Statement) -> Result<(), Error> {
        let begins = !self.stream.in_transaction();
        if begins {
            self.check_not_rolled_back()?;
            self.begin(BeginMode::Deferred).await?;
            self.stream.savepoints.began_transaction = true;
        }
        let names = self.stream.savepoints.names.iter().chain([&name]);
        let result = match names.map(|name| size_of::<String>() + name.len()).sum::<usize>() {
            ..=BYTES_MAX => self.send_savepoint(statement).await.map(|_| ()),
            _ => {
                Err(Error::new("SQLITE_TOOBIG", "too many savepoints, or their names are too long"))
            }
        };
        match result {
            Ok(()) => self.stream.savepoints.names.push(name),
            Err(_) if begins => self.abort_transaction().await,
            Err(_) => {}
        }
        result
    }

    /// A read-only transaction has nothing to roll back, so its savepoints exist only here.
    async fn send_savepoint(&mut self, statement: Statement) -> Result<Rows, Error> {
        match self.stream.transaction {
            TransactionState::Open(_) => self.run_in_transaction(statement).await,
            _ => Ok(Rows::default()),
        }
    }
}

/// The error for a `SAVEPOINT` whose stream is closed right after it. PyPI `libsql` does that, and
/// would then commit the following statements one by one.
pub(super) fn closed_at_once() -> Error {
    let message = "this driver closes its stream together with a SAVEPOINT outside a transaction, \
        so the savepoint would protect nothing; send BEGIN first. No changes were made";
    Error::new("NOT_SUPPORTED", message)
}
