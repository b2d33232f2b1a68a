//! The interface to the database engine that stores a copy, which knows nothing of consensus or of
//! SQLite's library.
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
//! in the same state as [`Engine::execute`]. A transaction without the write lock runs in a
//! *workspace* instead (see [`PrivateOptions`]), and the writer repeats its
//! [journal](Work::after) later.
#![forbid(unsafe_code)]

#[cfg(any(test, feature = "memory-engine"))]
pub mod conformance;
pub mod feed;
mod inputs;
#[cfg(any(test, feature = "memory-engine"))]
pub mod memory;
mod sqlite_version;
mod touched;
mod work;
mod workspace;

use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use quorate_raft::ids::{ClusterSecret, Term};
use quorate_sql::limits::STATEMENT_TIME_MS;
use quorate_sql::{Inputs, Outcome, Position, SqlError, SqlErrorKind};

pub use inputs::InputSource;
pub use sqlite_version::SqliteVersion;
pub use touched::{Fingerprint, TableEnd, Touched};
pub use work::Work;
pub use workspace::{PrivateOptions, PrivateResult, PrivateStep};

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
    /// count; see [`quorate_sql::spool`].
    pub result_bytes: usize,
    /// Size limit of the effects of one [`Engine::execute`] call, in bytes. A transaction that
    /// would overflow the batch is left for the next call; one that exceeds the limit by itself
    /// is spooled, and ends its batch.
    pub effect_bytes: usize,
    /// Size limit of spooled effects, in bytes. A larger transaction fails with `TooLarge`. Zero
    /// disables spooling, for a shard whose servers do not all support it.
    pub spool_bytes: u64,
    /// The size of the used pages beyond which a transaction fails with `Quota` if it enlarges
    /// them, in bytes. One that only deletes may go up to twice this size.
    pub quota_bytes: Option<u64>,
    /// Whether every server can read a [packed image](quorate_sql::temp::PackedImage).
    pub packs_images: bool,
    /// Whether [`ExecuteResult::footprint`] is required. Measuring it takes time.
    pub measures_footprint: bool,
    /// The disk space that a transaction may use to enlarge the database, in bytes. The change feed
    /// gives way if it is short. Known only if there is a feed.
    pub room_bytes: u64,
    /// Likewise, the disk space for a transaction that does not enlarge the database. It is not
    /// limited if the transaction can be run again after space has been reclaimed.
    pub reuse_room_bytes: u64,
    /// The owner's term, from which an engine without a source of randomness derives nonces.
    pub term: Term,
    /// The key for the [`Inputs`] of steps.
    pub secret: ClusterSecret,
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
        let message = format!(
            "transaction is too large: its changes exceed the limit of {bytes} bytes; raise \
                 --max-transaction-size, or split the transaction"
        );
        SqlError::new(SqlErrorKind::TooLarge, 0, message)
    }
}

impl Default for SqlLimits {
    fn default() -> Self {
        Self {
            rights: WriteRights::Owner,
            time_ms: STATEMENT_TIME_MS,
            batch_ms: 10_000,
            // SQLite holds several copies of a row while it updates it.
            memory_bytes: 1024 * 1024 * 1024,
            // A result must fit in one packet, whose limit is twice this size.
            result_bytes: 4 * 1024 * 1024,
            effect_bytes: 3 * 1024 * 1024,
            spool_bytes: 0,
            quota_bytes: None,
            packs_images: false,
            measures_footprint: false,
            room_bytes: u64::MAX,
            reuse_room_bytes: u64::MAX,
            term: Term::default(),
            secret: ClusterSecret::default(),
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
    /// The length of the effects after each outcome. The effects up to any of these can be applied alone.
    /// Empty if the engine does not tell.
    pub ends: Vec<u64>,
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
        Self { outcomes, effects: Bytes::new(), ends: Vec::new(), spooled: 0, footprint: None }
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
    pub fn estimate(bytes: u64) -> Self {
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
#[derive(Clone, PartialEq, Debug)]
pub struct StepResult {
    /// The result of each statement, or the error of the first that failed. That statement was
    /// rolled back unless its conflict resolution is `FAIL`, and later ones did not run.
    pub outcome: Outcome,
    /// Whether the error rolled back the whole transaction (`ON CONFLICT ROLLBACK`, an interrupt, a
    /// full disk).
    pub lost: bool,
    /// Whether the transaction has written, in this step or an earlier one.
    pub changed: bool,
    /// The inputs that the step has used, if any.
    pub inputs: Option<Arc<Inputs>>,
}

impl StepResult {
    /// The result of a step whose `error` has rolled back the whole transaction.
    #[must_use]
    pub fn lost(error: SqlError) -> Self {
        Self { outcome: Err(error).into(), lost: true, changed: false, inputs: None }
    }
}

/// The effects of one committed entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Effect {
    /// The position of the entry in the shard's log.
    pub at: Position,
    /// The effects that [`Engine::execute`] returned on the owner; empty if the entry changes no
    /// data.
    pub effects: Bytes,
}

/// A key-value record that the shard commits atomically with the data. Not visible to SQL.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MetadataRecord {
    /// The key, below `i64::MAX`. The others are reserved for the engine.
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
        /// The position of the entry whose effects conflict.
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
        /// The position of the entry whose effects cannot be read.
        at: Position,
        /// Why the effects cannot be decoded.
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
        /// The state that the engine was in, in words that complete the error message.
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

/// Identifies a snapshot or a workspace. Unique within the shard and process.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SnapshotKey(pub u64);

/// The writer of one copy.
pub trait Engine {
    /// The position of the last entry committed in the copy; zero for a new copy.
    fn position(&self) -> Position;

    /// The size of the copy's file, in bytes. It may leave out the commits since [`Engine::sync`].
    fn file_bytes(&self) -> u64;

    /// Returns the committed metadata records, sorted by key. None has an empty value.
    ///
    /// # Errors
    /// A [`Fault`] if the engine fails.
    fn metadata(&mut self) -> Result<Vec<MetadataRecord>, Fault>;

    /// Runs a batch of transactions in order, inside one engine transaction that stays open if
    /// anything was written. Each sees the changes of the earlier ones. A failed transaction is
    /// rolled back alone; if it takes the others with it (`ON CONFLICT ROLLBACK`), they are rerun
    /// without it. A transaction with a [journal](Work::after) has no statements of its own,
    /// nor has one with a [feed order](Work::following), which is alone in its batch.
    ///
    /// # Errors
    /// [`Fault::Misuse`] if a transaction is open, or another [`Fault`] if the engine fails.
    fn execute(&mut self, batch: &[Work], limits: &SqlLimits) -> Result<ExecuteResult, Fault>;

    /// Begins an interactive transaction. `limits` apply to the transaction as a whole.
    ///
    /// # Errors
    /// [`Fault::Misuse`] if a transaction is open, or another [`Fault`] if the engine fails.
    fn begin(&mut self, limits: &SqlLimits) -> Result<(), Fault>;

    /// Runs statements in the interactive transaction, stopping at the first failure. Only the
    /// failed statement is rolled back, unless [`StepResult::lost`] is set. That is also the case
    /// if the step's [journal](Work::after) does not repeat.
    ///
    /// # Errors
    /// [`Fault::Misuse`] if no interactive transaction is open, or another [`Fault`] if the engine
    /// fails.
    fn step(&mut self, statements: &Work) -> Result<StepResult, Fault>;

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
    /// with the outcome. A statement that writes fails with [`SqlErrorKind::ReadOnly`]. The result of
    /// a [feed query](Work::feed_query) is that of one statement.
    ///
    /// # Errors
    /// A [`Fault`] if the engine fails.
    fn query(
        &mut self,
        transaction: &Work,
        limits: &SqlLimits,
    ) -> Result<(Position, Outcome), Fault>;
}
