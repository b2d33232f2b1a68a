//! The interface between a shard and the database engine that stores its copy.
//!
//! The engine makes no decisions. It executes, captures changes, rolls back, applies and commits on
//! request, and any call may fail. The shard decides which node may run a transaction and when it
//! counts as committed.
//!
//! Each copy has a single writer. On the owner, [`Engine::execute`] leaves a transaction open and
//! returns its *effects*, which are replicated through the shard's log. [`Engine::commit`] then
//! commits them atomically with the entry's position, or [`Engine::rollback`] discards them. The
//! other copies receive the effects through [`Engine::apply`]. Both paths produce identical
//! content.
//!
//! Effects that exceed one log entry stay in the engine's *spool*, from which the owner takes them
//! in parts with [`Engine::read_spool`]. Other copies pass each part to [`Engine::apply_chunk`], and
//! then commit or roll back.
//!
//! An *interactive* transaction spans several calls, so that later statements can depend on earlier
//! results: [`Engine::begin`], any number of [`Engine::step`], and [`Engine::finish`], which ends
//! in the same state as [`Engine::execute`].

#[cfg(any(test, feature = "memory-engine"))]
pub mod conformance;
mod connection;
#[cfg(any(test, feature = "memory-engine"))]
pub mod memory;

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::{Index, Term};
use crate::protocol::Protocol;

pub use connection::ConnectionState;

/// A position in a shard's log. It alone identifies how much of the log a copy has applied.
#[derive(
    Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize,
)]
pub struct Position {
    /// The entry's index, which serves as the copy's LSN.
    pub index: Index,
    /// The entry's term. Two logs that have the same term at an index are identical up to it.
    pub term: Term,
}

/// A SQL parameter or column value.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Value {
    /// NULL.
    Null,
    /// INTEGER.
    Integer(i64),
    /// REAL. Never NaN, which SQLite stores as NULL.
    Real(f64),
    /// TEXT.
    Text(String),
    /// BLOB.
    Blob(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// One SQL statement with its parameters.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Statement {
    /// The text of a single statement. Several statements are an error.
    pub sql: String,
    /// Positional parameters (`?` and `?NNN`), starting at `?1`.
    pub args: Vec<Value>,
    /// Named parameters (`:name`, `@name` and `$name`). The prefix is optional.
    pub named: Vec<(String, Value)>,
}

impl Statement {
    /// A statement without parameters.
    #[must_use]
    pub fn new(sql: impl Into<String>) -> Self {
        Self { sql: sql.into(), ..Self::default() }
    }

    /// A statement with positional parameters.
    #[must_use]
    pub fn with(sql: impl Into<String>, args: impl Into<Vec<Value>>) -> Self {
        Self { sql: sql.into(), args: args.into(), named: Vec::new() }
    }

    /// Returns the first keyword of `sql`, skipping comments and whitespace.
    #[must_use]
    pub fn first_word(sql: &str) -> &str {
        let mut rest = sql;
        loop {
            let is_skipped = |c: char| c.is_whitespace() || c == ';' || c == '\u{feff}';
            rest = rest.trim_start_matches(is_skipped);
            if let Some(comment) = rest.strip_prefix("--") {
                rest = comment.split_once('\n').map_or("", |(_, after)| after);
            } else if let Some(comment) = rest.strip_prefix("/*") {
                rest = comment.split_once("*/").map_or("", |(_, after)| after);
            } else {
                let end = rest.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(rest.len());
                return &rest[..end];
            }
        }
    }
}

/// Statements that run atomically.
///
/// Clones share the statements. A request can be hundreds of megabytes long, and copying it would
/// delay the node's heartbeats.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Transaction {
    statements: Arc<Vec<Statement>>,
}

impl Transaction {
    /// A transaction that runs `statements` in order.
    #[must_use]
    pub fn new(statements: Vec<Statement>) -> Self {
        Self { statements: Arc::new(statements) }
    }

    /// The statements, in execution order.
    #[must_use]
    pub fn statements(&self) -> &[Statement] {
        &self.statements
    }

    /// The statements, for modification. Copies them if a clone exists.
    pub fn statements_mut(&mut self) -> &mut Vec<Statement> {
        Arc::make_mut(&mut self.statements)
    }

    /// Takes the statements. Copies them if a clone exists.
    #[must_use]
    pub fn into_statements(self) -> Vec<Statement> {
        Arc::unwrap_or_clone(self.statements)
    }

    /// Whether this is a single statement that may scan whole tables and that the application
    /// cannot split into smaller ones: a schema change, `REINDEX`, `ANALYZE` or `VACUUM`.
    #[must_use]
    pub fn is_indivisible(&self) -> bool {
        let ([statement], _) = ConnectionState::split(&self.statements) else { return false };
        let word = Statement::first_word(&statement.sql);
        INDIVISIBLE.iter().any(|known| word.eq_ignore_ascii_case(known))
    }

    /// Approximate memory size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let value = |value: &Value| {
            size_of::<Value>()
                + match value {
                    Value::Text(text) => text.len(),
                    Value::Blob(bytes) => bytes.len(),
                    Value::Null | Value::Integer(_) | Value::Real(_) => 0,
                }
        };
        let statement = |statement: &Statement| {
            let named = statement.named.iter().map(|(name, arg)| name.len() + value(arg));
            let args = statement.args.iter().map(value);
            size_of::<Statement>() + statement.sql.len() + args.chain(named).sum::<usize>()
        };
        self.statements.iter().map(statement).sum()
    }
}

/// The leading keywords of statements that cannot be split.
const INDIVISIBLE: [&str; 6] = ["alter", "analyze", "create", "drop", "reindex", "vacuum"];

/// A result column.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Column {
    /// Column name.
    pub name: String,
    /// The declared type, if this is a table column that has one.
    pub decltype: Option<String>,
}

/// The result of one statement.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Rows {
    /// The columns; empty if the statement returns no data.
    pub columns: Vec<Column>,
    /// The rows.
    pub rows: Vec<Vec<Value>>,
    /// Rows inserted, updated or deleted by the statement itself, not by triggers or cascades.
    pub affected: u64,
    /// The rowid of the last row that the statement inserted, if it inserted one.
    pub last_insert_rowid: Option<i64>,
}

/// The category of a [`SqlError`].
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SqlErrorKind {
    /// A syntax error, an unknown object or wrong parameters.
    Statement,
    /// A constraint violation, including a deferred foreign key at commit.
    Constraint,
    /// A value has the wrong type for a STRICT column or a key.
    Type,
    /// The statement cannot be replicated (`ATTACH`, a PRAGMA that changes the file), or
    /// accesses Quorate's internal tables.
    Unsupported,
    /// The effects, a value or a result exceed their size limit.
    TooLarge,
    /// The time limit was exceeded.
    Timeout,
    /// The memory limit was exceeded.
    Memory,
    /// A write in a read-only request.
    ReadOnly,
    /// The engine failed (disk full, I/O error). The copy may need to be reopened.
    Engine,
    /// An insert while the static owner is unavailable: see [`WriteRights::Caretaker`].
    OwnerOnly,
}

/// Why a transaction failed. It has been rolled back.
#[derive(Clone, PartialEq, Eq, Debug, Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct SqlError {
    /// The category.
    pub kind: SqlErrorKind,
    /// SQLite's extended result code; 0 if the error did not come from SQLite.
    pub code: i32,
    /// A description that names the object involved.
    pub message: String,
    /// Zero-based index of the failed statement, or the number of statements if the commit failed.
    pub statement: usize,
}

impl SqlError {
    /// SQLite's result code for a full disk.
    pub const SQLITE_FULL: i32 = 13;

    /// The error for a transaction that a disk has no room for.
    #[must_use]
    pub fn disk_full(message: String) -> Self {
        Self { kind: SqlErrorKind::Engine, code: Self::SQLITE_FULL, message, statement: 0 }
    }

    /// Whether the transaction failed for lack of disk space.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        self.code == Self::SQLITE_FULL
    }
}

/// The result of each statement of a transaction, or the error that rolled it back.
pub type Outcome = Result<Vec<Rows>, SqlError>;

/// The kinds of write that the shard's current leader may execute.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub enum WriteRights {
    /// Any statement that can be replicated.
    #[default]
    Owner,
    /// The rights of a *caretaker*, which leads the shard while its static owner is unavailable.
    /// Statements that add rows directly are rejected: `INSERT`, `REPLACE`, upserts and `CREATE
    /// TABLE … AS SELECT`. Inserts made by the triggers of an update or delete are allowed.
    Caretaker,
}

/// Resource limits and permissions for executing transactions.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SqlLimits {
    /// The kinds of write that are allowed.
    pub rights: WriteRights,
    /// The oldest protocol among the shard's servers. Statements that need a later one are refused.
    pub protocol: Protocol,
    /// Time limit of one transaction, in milliseconds. For an interactive transaction it applies
    /// to each [`Engine::step`].
    pub time_ms: u64,
    /// After this many milliseconds, [`Engine::execute`] starts no further transaction and leaves
    /// the rest of the batch for the next call.
    pub batch_ms: u64,
    /// Memory limit of the engine's connection, in bytes.
    pub memory_bytes: u64,
    /// Size limit of all results of one transaction, in bytes. For an interactive transaction it
    /// applies to each [`Engine::step`], because each has its own response. Spooled rows do not
    /// count; see [`crate::spool`].
    pub result_bytes: usize,
    /// Size limit of the effects of one [`Engine::execute`] call, in bytes. A transaction that
    /// would overflow the batch is left for the next call; one that exceeds the limit by itself
    /// is spooled, and ends its batch.
    pub effect_bytes: usize,
    /// Size limit of spooled effects, in bytes. A larger transaction fails with `TooLarge`. Zero
    /// disables spooling, for a shard whose servers do not all support it.
    pub spool_bytes: u64,
    /// Whether [`ExecuteResult::footprint`] is required. Measuring it takes time.
    pub measures_footprint: bool,
}

impl SqlLimits {
    /// Size limit of the effects of one transaction, in bytes.
    #[must_use]
    pub fn transaction_bytes(&self) -> u64 {
        self.spool_bytes.max(self.effect_bytes as u64)
    }

    /// The error for a transaction that exceeds [`SqlLimits::transaction_bytes`].
    #[must_use]
    pub fn too_large(&self) -> SqlError {
        let bytes = self.transaction_bytes();
        let message = match self.spool_bytes {
            0 => format!(
                "transaction is too large: its changes exceed the maximum log entry size of \
                 {bytes} bytes, which applies while a server of this shard runs an older release; \
                 finish the upgrade, or split the transaction"
            ),
            _ => format!(
                "transaction is too large: its changes exceed the limit of {bytes} bytes; raise \
                 --max-transaction-size, or split the transaction"
            ),
        };
        SqlError { kind: SqlErrorKind::TooLarge, code: 0, message, statement: 0 }
    }
}

impl Default for SqlLimits {
    fn default() -> Self {
        Self {
            rights: WriteRights::Owner,
            protocol: Protocol::NEWEST,
            time_ms: 10_000,
            batch_ms: 10_000,
            // SQLite holds several copies of a row while it updates it.
            memory_bytes: 1024 * 1024 * 1024,
            // A result must fit in one packet, whose limit is twice this size.
            result_bytes: 4 * 1024 * 1024,
            effect_bytes: 3 * 1024 * 1024,
            spool_bytes: 0,
            measures_footprint: false,
        }
    }
}

/// The result of [`Engine::execute`].
#[derive(Clone, PartialEq, Debug)]
pub struct ExecuteResult {
    /// The outcomes of a prefix of the batch, in order. Failed transactions were rolled back. Empty
    /// only if the engine had to do preparatory work first: `effects` then holds that work, and the
    /// batch must be resubmitted.
    pub outcomes: Vec<Outcome>,
    /// The changes of the successful transactions, for [`Engine::apply`]. If empty, nothing was
    /// written and no transaction is left open.
    pub effects: Bytes,
    /// The number of further bytes of effects, which [`Engine::read_spool`] returns.
    pub spooled: u64,
    /// The disk space that the changes take in a copy. Present if there are effects and
    /// [`SqlLimits::measures_footprint`] is set, and possibly for a large transaction.
    pub footprint: Option<Footprint>,
}

impl ExecuteResult {
    /// The result of transactions that changed nothing.
    #[must_use]
    pub fn without_effects(outcomes: Vec<Outcome>) -> Self {
        Self { outcomes, effects: Bytes::new(), spooled: 0, footprint: None }
    }
}

/// The disk space that an open transaction takes in a copy.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Footprint {
    /// The size of the changed pages. The engine has written them to its WAL, where they stay until
    /// [`Engine::trim`].
    pub wal_bytes: u64,
    /// By how much the database file grows. Reusing free pages does not count.
    pub growth_bytes: u64,
    /// Whether the file grows because it holds more data than before.
    pub enlarges: bool,
    /// The size of the free pages afterwards.
    pub free_page_bytes: u64,
}

impl Footprint {
    /// The assumed footprint of `bytes` of effects.
    pub(crate) fn estimate(bytes: u64) -> Self {
        Self { wal_bytes: bytes, growth_bytes: bytes, enlarges: true, free_page_bytes: 0 }
    }
}

/// The result of [`Engine::trim`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Trimmed {
    /// Whether the WAL is empty. A reader can prevent that.
    pub is_complete: bool,
    /// The size of the free pages, which later transactions reuse.
    pub free_page_bytes: u64,
}

/// The result of [`Engine::step`].
#[derive(Clone, PartialEq, Debug, Default)]
pub struct StepResult {
    /// The results of the statements that succeeded, in order.
    pub rows: Vec<Rows>,
    /// The error of the next statement, which was rolled back unless its conflict resolution is
    /// `FAIL`. Later statements did not run.
    pub error: Option<SqlError>,
    /// Whether the error rolled back the whole transaction (`ON CONFLICT ROLLBACK`, an interrupt, a
    /// full disk).
    pub lost: bool,
    /// Whether the transaction has written, in this step or an earlier one.
    pub changed: bool,
}

/// The effects of one committed entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Effect {
    /// The entry's position.
    pub at: Position,
    /// The effects that [`Engine::execute`] returned on the owner; empty if the entry changes no
    /// data.
    pub effects: Bytes,
}

/// A key-value record that the shard commits atomically with the data. Not visible to SQL.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MetadataRecord {
    /// The key.
    pub key: u64,
    /// The value. An empty value deletes the record.
    pub value: Bytes,
}

/// An engine failure. Any open transaction has been rolled back, and the copy must be reopened.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum Fault {
    /// The disk is full.
    #[error("no disk space left for the database: {0}")]
    Full(String),
    /// The process has run out of file descriptors. The file is unharmed.
    #[error(
        "too many open files: {0}; retry, or raise the open file limit (LimitNOFILE, ulimit -n)"
    )]
    FileLimit(String),
    /// Reading or writing failed.
    #[error("database I/O error: {0}")]
    Io(String),
    /// The copy's file is missing. It is never recreated empty, which would silently lose its data.
    #[error("the database file is missing: {0}")]
    Missing(String),
    /// The file is corrupt or is not a database.
    #[error("the database file is corrupt: {0}")]
    Corrupt(String),
    /// An entry's effects conflict with the data: this copy has diverged from the one that executed
    /// them.
    #[error("the effects of entry {} conflict with this copy: {reason}", .at.index)]
    Conflict {
        /// The entry's position.
        at: Position,
        /// A description of the conflict.
        reason: String,
    },
    /// A comparison has shown that the content is wrong. Never returned by an engine.
    #[error("the copy differs from the majority of the copies")]
    Outvoted,
    /// The file belongs to a different shard.
    #[error("the database file belongs to a different shard: {0}")]
    Foreign(String),
    /// The effects cannot be decoded, or were written by a later version.
    #[error("the effects of entry {} cannot be read: {reason}", .at.index)]
    Unreadable {
        /// The entry's position.
        at: Position,
        /// The decoding error.
        reason: String,
    },
    /// A reader was ended so that the WAL could be truncated. The copy is unaffected.
    #[error(
        "the read was ended because it kept the database's write-ahead log from being reused, and \
         other writes grew that to its limit ({} MB)",
        .wal_bytes / 1_000_000
    )]
    ReaderEnded {
        /// The size of the WAL at that time.
        wal_bytes: u64,
    },
    /// The call is invalid in the current transaction state, which is a bug in the caller.
    #[error("internal error: engine call {call} is not allowed while {state}")]
    Misuse {
        /// The name of the call.
        call: &'static str,
        /// The engine's state.
        state: &'static str,
    },
}

/// A hash of everything in a copy that SQL can observe: schema, rows, rowids and sequences. It is
/// equal on all copies at the same position, whether they executed or applied the entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct ContentHash {
    /// The position of the hashed content.
    pub at: Position,
    /// BLAKE3 hash of the content in canonical order.
    pub hash: [u8; 32],
}

/// How fast a copy is checked and hashed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Pace {
    /// Throttled, so that clients do not notice. For periodic scrubs.
    Background,
    /// As fast as possible, because something waits for the result.
    Urgent,
}

/// The writer of one copy.
pub trait Engine {
    /// The position of the last entry committed in the copy; zero for a new copy.
    fn position(&self) -> Position;

    /// Returns the committed metadata records, sorted by key. None has an empty value.
    ///
    /// # Errors
    /// A [`Fault`] if the engine fails.
    fn metadata(&mut self) -> Result<Vec<MetadataRecord>, Fault>;

    /// Runs a batch of transactions in order, inside one engine transaction that stays open if
    /// anything was written. Each sees the changes of the earlier ones. A failed transaction is
    /// rolled back alone; if it takes the others with it (`ON CONFLICT ROLLBACK`), they are rerun
    /// without it.
    ///
    /// # Errors
    /// [`Fault::Misuse`] if a transaction is open, or another [`Fault`] if the engine fails.
    fn execute(
        &mut self,
        batch: &[Transaction],
        limits: &SqlLimits,
    ) -> Result<ExecuteResult, Fault>;

    /// Begins an interactive transaction. `limits` apply to the transaction as a whole.
    ///
    /// # Errors
    /// [`Fault::Misuse`] if a transaction is open, or another [`Fault`] if the engine fails.
    fn begin(&mut self, limits: &SqlLimits) -> Result<(), Fault>;

    /// Runs statements in the interactive transaction, stopping at the first failure. Only the
    /// failed statement is rolled back, unless [`StepResult::lost`] is set.
    ///
    /// # Errors
    /// [`Fault::Misuse`] if no interactive transaction is open, or another [`Fault`] if the engine
    /// fails.
    fn step(&mut self, statements: &Transaction) -> Result<StepResult, Fault>;

    /// Ends the interactive transaction. The result is as if its successful statements had been
    /// passed to [`Engine::execute`] as one transaction, but without their rows. If the final
    /// checks fail, the whole transaction is rolled back.
    ///
    /// # Errors
    /// [`Fault::Misuse`] if no interactive transaction is open, or another [`Fault`] if the engine
    /// fails.
    fn finish(&mut self) -> Result<ExecuteResult, Fault>;

    /// Returns the next `bytes` of the open transaction's spooled effects, or fewer at their end.
    ///
    /// # Errors
    /// [`Fault::Misuse`] if the open transaction has no spool, or another [`Fault`] if reading
    /// fails.
    fn read_spool(&mut self, bytes: usize) -> Result<Bytes, Fault>;

    /// Applies the next part of effects that another copy has spooled; they may be split anywhere.
    /// The first part opens a transaction, which stays open until [`Engine::commit`] or
    /// [`Engine::rollback`]. A conflict may be reported as late as the commit.
    ///
    /// # Errors
    /// [`Fault::Misuse`] if another kind of transaction is open, or another [`Fault`] if applying
    /// fails.
    fn apply_chunk(&mut self, chunk: &Effect) -> Result<(), Fault>;

    /// Commits the transaction that [`Engine::execute`] or [`Engine::apply_chunk`] left open as the
    /// entry at `at`, together with the metadata records.
    ///
    /// # Errors
    /// [`Fault::Misuse`] if no transaction is open or `at` is not after the current position. After
    /// any other [`Fault`], reopen the copy and apply the entry again, unless the position shows
    /// that it was committed.
    fn commit(&mut self, at: Position, metadata: &[MetadataRecord]) -> Result<(), Fault>;

    /// Rolls back the open transaction, interactive or not. Does nothing if none is open.
    ///
    /// # Errors
    /// A [`Fault`] if the engine fails.
    fn rollback(&mut self) -> Result<(), Fault>;

    /// Atomically applies the effects of committed entries that another copy executed, and the
    /// metadata records as of the last entry. Entries at or before the current position are
    /// skipped. If all are skipped, so is the metadata.
    ///
    /// # Errors
    /// [`Fault::Misuse`] if a transaction is open, or another [`Fault`] if applying fails. No entry
    /// is applied in either case.
    fn apply(&mut self, entries: &[Effect], metadata: &[MetadataRecord]) -> Result<(), Fault>;

    /// Makes all commits durable and returns the durable position.
    ///
    /// # Errors
    /// A [`Fault`] if the engine fails.
    fn sync(&mut self) -> Result<Position, Fault>;

    /// Returns the disk space of the WAL. Call after [`Engine::sync`].
    ///
    /// # Errors
    /// [`Fault::Misuse`] if a transaction is open, or another [`Fault`] if the engine fails.
    fn trim(&mut self) -> Result<Trimmed, Fault>;

    /// Hashes the committed content, ignoring any open transaction.
    ///
    /// # Errors
    /// A [`Fault`] if the engine fails.
    fn content_hash(&mut self) -> Result<ContentHash, Fault>;
}

/// A reader of one copy. Readers run concurrently with the writer and see only committed data.
pub trait Reader {
    /// Runs a read-only transaction on a consistent snapshot, and returns that snapshot's position
    /// with the outcome. A statement that writes fails with [`SqlErrorKind::ReadOnly`].
    ///
    /// # Errors
    /// A [`Fault`] if the engine fails.
    fn query(
        &mut self,
        transaction: &Transaction,
        limits: &SqlLimits,
    ) -> Result<(Position, Outcome), Fault>;
}
