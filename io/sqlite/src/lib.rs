//! Executes SQL on one copy in SQLite and captures and applies its effects, without knowing whether or
//! where they are committed.
//!
//! [`SqliteEngine`] is a copy's writer, and [`SqliteReader`] reads concurrently with it. [`Syncer`]
//! makes the copy durable, [`snapshot_to`] duplicates it, and [`PinnedFile`] reads its raw file.
//! The contract that they implement is in [`quorate_engine`].
//!
//! # What is replicated
//!
//! SQLite reports every row change, in order, through its *preupdate hook*. These changes are the
//! *effects* of a batch: the table, the rowid and the new values. Other copies make the same
//! changes to the same rows, so whatever determines the values (`random()`, the clock, triggers,
//! cascades, conflict clauses) runs only once. Each copy computes generated columns and index
//! entries itself; `docs/internals/replication.md` explains how they are kept equal.
//!
//! SQLite's session extension is not suitable. It identifies a row by its primary key and does not
//! carry the rowid when the two differ, so rowids would diverge, along with everything that uses
//! them (full-text indexes, `last_insert_rowid()`, `SELECT rowid`). It also ignores rows with a
//! NULL key, reorders changes, which causes UNIQUE conflicts, and cannot handle DROP.
//!
//! - **Schema changes** are replicated as SQL, in order with the row changes. A new table is
//!   replicated as its stored definition, plus its rows if it was created `AS SELECT`. An `ALTER
//!   TABLE` that changes only schema text is replicated as the resulting text.
//! - **`sqlite_sequence`** is read before and after a transaction, and the difference is
//!   replicated.
//! - **ANALYZE** depends on the physical layout, so the resulting statistics tables are replicated.
//! - **Virtual tables** (full-text indexes, R-Trees) are replicated through their shadow tables.
//!   If merging a full-text index would make a write too large, the merge runs first and is
//!   replicated as SQL.
//! - **`PRAGMA default_foreign_keys`** sets a property of the database, which starts as on.
//!   `PRAGMA foreign_keys` overrides it until the transaction ends, and a client that acts as a
//!   connection overrides it in its own state. Both pragmas take effect inside a transaction.
//!   `PRAGMA defer_foreign_keys` lasts until its transaction ends.
//! - `PRAGMA user_version` and `application_id` are replicated as SQL.
//! - **`VACUUM`** keeps the content, rowids included. Each copy rebuilds its own file.
//! - Pragmas that only tune SQLite are answered without being executed.
//! - Pragmas such as `recursive_triggers`, and temporary objects, belong to one client and are
//!   never replicated.
//!
//! `INSERT INTO b SELECT * FROM a` always runs row by row, so that each row is captured. If the
//! tables have generated columns it must therefore list the other columns, like any other `INSERT`.
//!
//! Interactive transactions support nested savepoints. Those without the write lock run in a
//! [`Workspace`].
//!
//! These are rejected with a specific error: statements that begin or end a transaction;
//! `VACUUM INTO`, `ATTACH` and `DETACH`; virtual tables of other modules; pragmas that
//! change the file's format; tables whose columns hide the rowid; and objects named
//! `_quorate…` or foreign keys that refer to them.
//!
//! # Descriptions
//!
//! A statement with the `describe` flag is compiled but not run. Its result says whether it writes,
//! and lists its columns and parameters. It is allowed wherever a statement is.
//!
//! # Limits
//!
//! The time limit is checked every few thousand VM instructions. A watchdog thread interrupts
//! single instructions that scan a whole table, such as `count(*)`. A function call cannot be
//! interrupted, so `instr`, `replace`, `unhex` and the `trim` family are replaced by faster
//! versions, and `LIKE` and `GLOB` patterns are limited in length.
//!
//! The memory limit covers everything that SQLite allocates on the thread during a transaction,
//! including its page cache, so a limit below a few MiB rejects ordinary work. Result rows have a
//! separate limit. Values, SQL text and rows are limited in length, and the error says which limit
//! was exceeded.
#![deny(unsafe_code)]

mod auto_vacuum;
mod brief;
mod checksum;
pub mod disk_space;
mod errors;
mod execute;
mod feed;
mod ffi;
mod files;
mod footprint;
pub mod local;
mod replicate;
pub mod spool;
mod summary;
pub mod task;
pub mod tenant;
#[cfg(feature = "testing")]
pub mod testing;
#[cfg(test)]
mod tests;
mod undo;
mod vacuum;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use bytes::Bytes;
use quorate_engine::{
    ContentHash, Effect, Engine, ExecuteResult, Fault, MetadataRecord, SqlLimits, StepResult,
    Trimmed, Work,
};
use quorate_sql::Position;
use quorate_sqlite_sys as _;
use rusqlite::Connection;

use errors::fault;
use execute::executor::Executor;
use execute::interactive::InteractiveState;
use execute::last_change::LastChange;
use execute::transaction::BatchOutput;
use files::open::{
    COMMIT, CacheShare, ConnectionRole, Meta, read_records, write_meta, write_records,
};
use replicate::apply::{Applier, ApplyStream, ApplySummary, entry_fault};
use replicate::chunks::SpoolReader;
use vacuum::PendingVacuum;

pub use brief::belongs_to_transaction;
pub use checksum::damage::DamageWatch;
pub use checksum::{PageSize, verify_file};
pub use errors::fault_path;
pub use errors::{catch_panic, panic_to_fault};
pub use execute::pragmas::changes_defaults;
pub use execute::query::is_query;
pub use execute::reader::SqliteReader;
pub use execute::reader::check_copy_integrity;
pub use execute::watch::StatementWatch;
pub use execute::watchdog::start as prepare_watchdog;
pub use execute::workspace::Workspace;
pub use ffi::brief::TIME as BRIEF_TIME;
pub use ffi::cached_reads::is_supported as supports_cached_reads;
pub use ffi::is_keyword;
pub use ffi::stack::STACK_BYTES;
pub use files::adopt::{AdoptError, adopt, adopt_clone};
pub use files::adopt::{check_adopted, write_position};
pub use files::builder::{BuildError, DatabaseBuilder, private_directory, scratch_directory};
pub use files::integrity::check_copy_pages;
pub use files::integrity::check_file_pages;
pub use files::open::{checkpoint_all, io_fault};
pub use files::pinned::PinnedFile;
pub use files::pins::{EndedReader, ReadPurpose, WalPin, Yielded};
pub use files::snapshot::{SnapshotProgress, snapshot_to, snapshot_unsynced};
pub use files::sync::Syncer;
pub use files::temp::ensure as ensure_temp_dir;
pub use files::user_tables::has_user_tables;
pub use files::view::{HashTask, ReadView};
pub use files::wal::check_recoverable;
pub use local::LocalReader;
pub use replicate::effects::EffectChange;
pub use replicate::outline;
pub use summary::SqlSummary;
pub use undo::{Conflicts, Outcome as UndoOutcome, RowCounts, Summary, TablePlan, Undo, UndoError};
pub use undo::{Removal, Summarizer};

/// The engine's transaction state.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum EngineState {
    Idle,
    /// An interactive transaction is open.
    Interactive,
    /// A batch has been executed and awaits commit or rollback.
    Open,
    /// Chunks of another copy's effects have been applied, and await more, commit or rollback.
    Applying,
    /// A call failed, so in-memory state may not match the file. The engine must be reopened.
    Failed,
}

/// The writer of one copy, which is one SQLite file.
///
/// It has four connections: the executor runs transactions and captures their effects, the applier
/// applies effects, one reads metadata and hashes the content, and one syncs. The applier has
/// triggers and foreign keys off, and is separate from the executor because full-text indexes cache
/// state per connection.
pub struct SqliteEngine {
    path: PathBuf,
    executor: Executor,
    applier: Applier,
    viewer: Connection,
    syncer: Syncer,
    meta: Meta,
    state: EngineState,
    /// The open interactive transaction. Set only in [`EngineState::Interactive`].
    interactive: Option<InteractiveState>,
    /// Set while the applier holds the open transaction: in [`EngineState::Applying`], and in
    /// [`EngineState::Open`] if the batch was normalized, that is, replayed from its effects.
    staged: Option<ApplyStream>,
    /// Set in [`EngineState::Open`] if the effects exceed one log entry.
    spool: Option<SpoolReader>,
    /// The executor has changed the schema since the applier last loaded it.
    applier_stale: bool,
    cache_share: CacheShare,
    pending_vacuum: Option<PendingVacuum>,
}

impl SqliteEngine {
    /// Creates an empty copy at `path`.
    ///
    /// # Errors
    /// The file, or a WAL for it, already exists; or it cannot be written.
    pub fn create(path: &Path) -> Result<Self, Fault> {
        files::open::create(path)?;
        Self::open(path)
    }

    /// Opens a copy. Uncommitted changes are gone, and durable commits are present. Everything that
    /// the copy contains is durable when this returns.
    ///
    /// # Errors
    /// The file is missing, is not a copy, is corrupt, or cannot be written.
    pub fn open(path: &Path) -> Result<Self, Fault> {
        check_recoverable(path)?;
        DamageWatch::start().check(Self::open_connections(path))
    }

    fn open_connections(path: &Path) -> Result<Self, Fault> {
        let cache_share = CacheShare::new();
        let first = files::open::connect_unconfigured(path, ConnectionRole::Applier)?;
        files::wal::rewrite(&first, path)?;
        let conn = files::open::connect(path, ConnectionRole::Applier)?;
        let meta = files::open::check_format(&conn)?;
        files::reindex::adapt(&conn)?;
        let mut executor = Executor::open(path, ConnectionRole::Executor, meta.foreign_keys)?;
        executor.last_change = LastChange::at_most(meta.at.index);
        Ok(Self {
            path: path.to_owned(),
            executor,
            applier: Applier::new(conn).map_err(fault)?,
            viewer: files::open::connect(path, ConnectionRole::Reader)?,
            syncer: Syncer::open(path)?,
            meta,
            state: EngineState::Idle,
            interactive: None,
            staged: None,
            spool: None,
            applier_stale: false,
            cache_share,
            pending_vacuum: PendingVacuum::recover(path),
        })
    }

    /// Reopens a copy after a disk error, while readers may still have it open.
    ///
    /// # Errors
    /// As for [`SqliteEngine::open`]. Also fails while readers have the copy open, if checkpointed
    /// pages may not have reached the disk.
    pub fn open_after_fault(path: &Path) -> Result<Self, Fault> {
        if files::wal::has_partial_checkpoint(path)? {
            return Err(Fault::Io(format!(
                "{}: checkpointed pages may not have reached the disk; the copy will be reopened \
                 once all readers have closed it",
                fault_path(path)
            )));
        }
        Self::open(path)
    }

    /// The path of the database file.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Interrupts running statements once `closing` is set. Also interrupts applying, which can be
    /// slow when an entry builds an index.
    ///
    /// # Errors
    /// A [`Fault`].
    pub fn interrupt_on(&mut self, closing: Arc<AtomicBool>) -> Result<(), Fault> {
        self.executor.watch.interrupt_on(Arc::clone(&closing));
        self.applier.interrupt_on(closing).map_err(fault)
    }

    /// The limits of the statement that is being executed.
    pub fn watch(&self) -> Arc<StatementWatch> {
        Arc::clone(&self.executor.watch)
    }

    /// Lets requests spool the rows that do not fit in a reply.
    pub fn spool_to(&mut self, spooler: crate::spool::Spooler) {
        self.executor.statements.spooler = Some(spooler);
    }

    /// Opens a new reader for this copy.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn reader(&self) -> Result<SqliteReader, Fault> {
        SqliteReader::open(&self.path)
    }

    /// Opens a new workspace for this copy.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn workspace(&self) -> Result<Workspace, Fault> {
        Workspace::open(&self.path)
    }

    /// Releases the page caches (at most about 70 MB), syncs the copy and truncates its WAL. For idle
    /// copies. Returns whether the engine can now be dropped and reopened without losing anything.
    ///
    /// # Errors
    /// A [`Fault`], as for [`Engine::sync`].
    pub fn release_idle_resources(&mut self) -> Result<bool, Fault> {
        let conns: [&Connection; 3] = [&self.executor.conn, &self.applier.conn, &self.viewer];
        for conn in conns {
            // This call cannot fail.
            let _ = conn.release_memory();
        }
        execute::watchdog::request_memory_trim();
        if self.state != EngineState::Idle {
            return Ok(false);
        }
        let truncated = self.run_pending_vacuum().and_then(|()| self.syncer.truncate_idle_wal());
        self.fail_on_fault(truncated).map(|()| self.pending_vacuum.is_none())
    }

    /// Whether no transaction is open and no vacuum is pending.
    pub fn is_idle(&self) -> bool {
        self.state == EngineState::Idle && self.pending_vacuum.is_none()
    }

    /// Advances the background checkpoint of a busy copy. Call after each commit.
    ///
    /// # Errors
    /// A [`Fault`], as for [`Engine::sync`].
    pub fn checkpoint_in_background(&mut self) -> Result<(), Fault> {
        let result = self.syncer.checkpoint_in_background();
        self.fail_on_fault(result)
    }

    /// Truncates the WAL if it has exceeded its limit, and passes each reader that had to be ended
    /// for that to `on_end`. Does nothing while a transaction is open. May block for seconds.
    ///
    /// # Errors
    /// A [`Fault`], as for [`Engine::sync`].
    pub fn enforce_wal_limit(
        &mut self,
        on_pause: &dyn Fn(std::time::Instant),
        on_end: &mut dyn FnMut(EndedReader),
    ) -> Result<(), Fault> {
        if self.state != EngineState::Idle {
            return Ok(());
        }
        let writers: [&Connection; 2] = [&self.executor.conn, &self.applier.conn];
        let written_pages = writers.into_iter().map(ffi::take_written_pages).sum();
        let result = self.syncer.enforce_wal_limit(written_pages, on_pause, on_end);
        self.fail_on_fault(result)
    }

    /// Opens a view of the committed state, which can be scrubbed concurrently with writes.
    ///
    /// # Errors
    /// The file cannot be opened.
    pub fn view(&self) -> Result<ReadView, Fault> {
        ReadView::open(&self.path)
    }

    /// Returns a misuse fault unless the engine is in the state `wanted`.
    fn require_state(&self, call: &'static str, wanted: EngineState) -> Result<(), Fault> {
        if self.state == wanted {
            return Ok(());
        }
        let state = match self.state {
            EngineState::Idle => "no transaction is open",
            EngineState::Interactive => "an interactive transaction is open",
            EngineState::Open => "a batch is open",
            EngineState::Applying => "chunks are being applied",
            EngineState::Failed => "the engine has failed and must be reopened",
        };
        Err(Fault::Misuse { call, state })
    }

    /// Returns `result`. On a fault, also rolls back and marks the engine as failed.
    fn fail_on_fault<T>(&mut self, result: Result<T, Fault>) -> Result<T, Fault> {
        if result.is_err() {
            // Report the original fault. Reopening rolls back anything that fails here.
            let _ = self.executor.rollback();
            let _ = self.applier.rollback();
            self.state = EngineState::Failed;
            (self.interactive, self.staged, self.spool) = (None, None, None);
        }
        result
    }

    /// Runs a call that executes SQL. A damaged page fails the call and the engine, whatever SQLite
    /// has made of it.
    fn fail_on_damage<T>(
        &mut self,
        call: impl FnOnce(&mut Self) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let damage = DamageWatch::start();
        let result = call(self);
        if damage.is_clean() { result } else { self.fail_on_fault(damage.check(result)) }
    }

    /// Like [`Self::fail_on_fault`], and frees the WAL if the applied changes filled the disk.
    fn fail_on_apply_fault(&mut self, result: Result<(), Fault>) -> Result<(), Fault> {
        let result = self.fail_on_fault(result);
        if matches!(result, Err(Fault::Full(_))) && ffi::temp::take_refusal().is_some() {
            // The copy is about to be reopened, which reports any other problem.
            let _ = self.syncer.reclaim_wal();
        }
        result
    }

    /// Normalizes a batch that the executor has finished, and returns its result. The transaction
    /// stays open if it has effects.
    fn conclude(
        &mut self,
        output: Result<BatchOutput, Fault>,
        limits: &SqlLimits,
    ) -> Result<ExecuteResult, Fault> {
        let result = output.and_then(|output| {
            let output = self.normalize(output)?;
            let executed = self.publish(output, limits)?;
            let executed = self.with_footprint(executed, limits)?;
            self.state = EngineState::Open;
            if executed.effects.is_empty() {
                self.state = EngineState::Idle;
                self.syncer.reclaim_wal()?;
            }
            Ok(executed)
        });
        self.fail_on_fault(result)
    }

    /// Rolls back the open transaction, whichever connection has it.
    fn discard_transaction(&mut self) -> Result<(), Fault> {
        (self.interactive, self.spool) = (None, None);
        if self.staged.take().is_some() {
            return self.applier.rollback();
        }
        self.executor.rollback()?;
        self.executor.reset_after_rollback(self.meta.foreign_keys)
    }

    fn commit_at(&mut self, at: Position, records: &[MetadataRecord]) -> Result<(), Fault> {
        self.spool = None;
        self.executor.last_change.on_committed(at.index);
        if let Some(stream) = self.staged.take() {
            stream.check_complete().map_err(|failure| entry_fault(failure, at))?;
            let meta = Meta { at, ..stream.meta };
            self.applier.commit(&meta, records)?;
            return self.after_apply(meta, &stream.applied);
        }
        let meta = Meta { at, foreign_keys: self.executor.foreign_keys };
        write_meta(&self.executor.conn, &meta)
            .and_then(|()| write_records(&self.executor.conn, records))
            .and_then(|()| self.executor.publish_statistics())
            .and_then(|()| self.executor.run_internal(COMMIT))
            .map_err(|error| self.commit_fault(error))?;
        self.meta = meta;
        self.applier_stale |= std::mem::take(&mut self.executor.schema_changed);
        Ok(())
    }

    fn commit_fault(&self, error: rusqlite::Error) -> Fault {
        match self.executor.capture().stray() {
            Some(table) => Fault::Io(format!(
                "commit refused: table {table} was changed after the effects were captured"
            )),
            None => fault(error),
        }
    }

    fn apply_new_entries(
        &mut self,
        entries: &[Effect],
        records: &[MetadataRecord],
    ) -> Result<(), Fault> {
        let mut last = self.meta.at;
        let mut new_entries = Vec::with_capacity(entries.len());
        for entry in entries {
            if entry.at.index > last.index {
                last = entry.at;
                new_entries.push(entry);
            }
        }
        if new_entries.is_empty() {
            return Ok(());
        }
        self.executor.last_change.on_applied(&new_entries);
        let mut meta = self.meta;
        let applied = self.applier.apply(&new_entries, records, &mut meta)?;
        self.after_apply(meta, &applied)
    }

    /// Reloads the applier's schema if the executor has changed it.
    fn refresh_applier(&mut self) -> Result<(), Fault> {
        if std::mem::take(&mut self.applier_stale) {
            self.applier.read_schema().map_err(fault)?;
        }
        Ok(())
    }

    /// Brings the executor up to date after the applier has committed.
    fn after_apply(&mut self, meta: Meta, applied: &ApplySummary) -> Result<(), Fault> {
        self.executor.stale = true;
        if applied.schema_changed {
            self.executor.forget_schema();
        }
        if meta.foreign_keys != self.meta.foreign_keys {
            self.executor.set_foreign_keys(meta.foreign_keys).map_err(fault)?;
        }
        self.meta = meta;
        if let Some(mode) = applied.vacuum {
            self.pending_vacuum = Some(PendingVacuum::new(mode));
        }
        self.run_pending_vacuum()
    }
}

impl Engine for SqliteEngine {
    fn file_bytes(&self) -> u64 {
        // The length of the file leaves out the pages that are still in the WAL, which after a large
        // transaction may be most of them. It serves only if the copy cannot be read.
        match footprint::Sizes::read(&self.viewer) {
            Ok(sizes) => sizes.file,
            Err(_) => std::fs::metadata(&self.path).map_or(0, |file| file.len()),
        }
    }

    fn position(&self) -> Position {
        self.meta.at
    }

    fn metadata(&mut self) -> Result<Vec<MetadataRecord>, Fault> {
        if self.state == EngineState::Failed {
            self.require_state("metadata", EngineState::Idle)?;
        }
        read_records(&self.viewer).map_err(fault)
    }

    fn execute(&mut self, batch: &[Work], limits: &SqlLimits) -> Result<ExecuteResult, Fault> {
        self.require_state("execute", EngineState::Idle)?;
        let batch = self.rebuild_before(batch, limits);
        let batch = self.fail_on_fault(batch)?;
        self.begin_footprint();
        self.fail_on_damage(|engine| {
            let output = engine.executor.execute_batch(batch, limits);
            engine.conclude(output, limits)
        })
    }

    fn begin(&mut self, limits: &SqlLimits) -> Result<(), Fault> {
        self.require_state("begin", EngineState::Idle)?;
        self.begin_footprint();
        let result = DamageWatch::start().check(self.executor.begin_interactive(limits));
        self.interactive = Some(self.fail_on_fault(result)?);
        self.state = EngineState::Interactive;
        Ok(())
    }

    fn step(&mut self, statements: &Work) -> Result<StepResult, Fault> {
        self.require_state("step", EngineState::Interactive)?;
        let Some(mut interactive) = self.interactive.take() else {
            unreachable!("the interactive state is set while a transaction is open");
        };
        let result = DamageWatch::start().check(self.executor.step(&mut interactive, statements));
        let stepped = self.fail_on_fault(result)?;
        if stepped.lost {
            self.executor.capture().discard();
            let reset = self.executor.reset_after_rollback(self.meta.foreign_keys);
            let reset = reset.and_then(|()| self.syncer.reclaim_wal());
            self.fail_on_fault(reset)?;
            self.state = EngineState::Idle;
        } else {
            self.interactive = Some(interactive);
        }
        Ok(stepped)
    }

    fn finish(&mut self) -> Result<ExecuteResult, Fault> {
        self.require_state("finish", EngineState::Interactive)?;
        let Some(interactive) = self.interactive.take() else {
            unreachable!("the interactive state is set while a transaction is open");
        };
        let limits = interactive.limits;
        self.fail_on_damage(|engine| {
            let output = engine.executor.finish(interactive, engine.meta.foreign_keys);
            engine.conclude(output, &limits)
        })
    }

    fn read_spool(&mut self, bytes: usize) -> Result<Bytes, Fault> {
        self.require_state("read_spool", EngineState::Open)?;
        let result = self.next_chunk(bytes);
        self.fail_on_fault(result)
    }

    fn apply_chunk(&mut self, chunk: &Effect) -> Result<(), Fault> {
        if self.state != EngineState::Applying {
            self.require_state("apply_chunk", EngineState::Idle)?;
        }
        self.executor.last_change.on_begun();
        let result = DamageWatch::start().check(self.apply_next_chunk(chunk));
        self.fail_on_apply_fault(result)
    }

    fn commit(&mut self, at: Position, records: &[MetadataRecord]) -> Result<(), Fault> {
        if self.state != EngineState::Applying {
            self.require_state("commit", EngineState::Open)?;
        }
        if at.index <= self.meta.at.index {
            let state = "the copy is already at or past that position";
            return Err(Fault::Misuse { call: "commit", state });
        }
        let result = DamageWatch::start().check(self.commit_at(at, records));
        self.fail_on_fault(result)?;
        self.state = EngineState::Idle;
        Ok(())
    }

    fn rollback(&mut self) -> Result<(), Fault> {
        if matches!(self.state, EngineState::Idle | EngineState::Failed) {
            return self.require_state("rollback", EngineState::Idle);
        }
        let result = self.discard_transaction().and_then(|()| self.syncer.reclaim_wal());
        self.fail_on_fault(result)?;
        self.state = EngineState::Idle;
        Ok(())
    }

    fn apply(&mut self, entries: &[Effect], records: &[MetadataRecord]) -> Result<(), Fault> {
        self.require_state("apply", EngineState::Idle)?;
        self.syncer.note_wal_size();
        let damage = DamageWatch::start();
        let result = self.refresh_applier().and_then(|()| self.apply_new_entries(entries, records));
        self.fail_on_apply_fault(damage.check(result))
    }

    fn sync(&mut self) -> Result<Position, Fault> {
        if self.state == EngineState::Failed {
            return self.require_state("sync", EngineState::Idle).map(|()| self.meta.at);
        }
        let mut result = self.syncer.sync();
        if result.is_ok() && self.state == EngineState::Idle {
            let conns = [&self.executor.conn, &self.applier.conn];
            let adjusted = self.cache_share.adjust(conns).map_err(fault);
            let bounded = self.run_pending_vacuum().and_then(|()| self.syncer.bound_wal());
            result = bounded.and(adjusted).and(result);
        }
        self.fail_on_fault(result)
    }

    fn trim(&mut self) -> Result<Trimmed, Fault> {
        self.require_state("trim", EngineState::Idle)?;
        let result = self.trim_wal();
        self.fail_on_fault(result)
    }

    fn content_hash(&mut self) -> Result<ContentHash, Fault> {
        if self.state == EngineState::Failed {
            self.require_state("content_hash", EngineState::Idle)?;
        }
        replicate::hash::content_hash(&self.viewer)
    }
}

/// The version of the linked SQLite library.
#[must_use]
pub fn sqlite_version() -> quorate_engine::SqliteVersion {
    quorate_engine::SqliteVersion(rusqlite::version_number().unsigned_abs())
}
