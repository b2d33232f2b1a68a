//! Opens and configures the connections of a copy, and accesses Quorate's internal tables in it.
//!
//! A copy uses WAL mode. Commits do not wait for the disk (`synchronous = NORMAL`, no automatic
//! checkpoints), because their content is already durable in the shard's log.
//! [`crate::Syncer`] reports how far the file itself is durable.

use std::fs::File;
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_engine::{Fault, MetadataRecord};
use quorate_raft::ids::{Index, Term};
use quorate_sql::Position;
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::{Connection, OpenFlags};

use crate::errors::fault;
use crate::execute::extensions;
use crate::fault_path;
use crate::ffi::{checksum_vfs, functions};

/// The internal table whose single row holds the copy's format and settings.
pub(crate) const META: &str = "_quorate_meta";
/// The internal table of the copy's log position and the shard's metadata records, such as sessions.
pub(crate) const RECORDS: &str = "_quorate_notes";
/// The key of the log position, whose value is its index and term in big-endian order. It follows the
/// newest sessions, so a commit usually writes one page for both.
const POSITION_KEY: i64 = i64::MAX;
/// The format version of both internal tables.
pub(crate) const FORMAT: i64 = 4;
/// Maximum number of columns in a table. Internal queries that add the rowid allow one more.
pub(crate) const COLUMNS_MAX: i32 = 2_000;
/// Maximum length of a `LIKE` or `GLOB` pattern. Matching can take this many uninterruptible steps
/// per character of text. A pattern that spells out the digits of a SHA-512 needs 1,408 bytes.
const LIKE_BYTES_MAX: i32 = 2048;
/// The capacity of a connection's statement cache.
pub(crate) const CACHED_MAX: usize = 256;
/// How long a connection waits for a lock held by another connection in this process.
pub(crate) const BUSY_TIMEOUT: Duration = Duration::from_secs(5);

/// Spells out [`POSITION_KEY`]. With STAT4, SQLite compiles a join again after every binding.
const READ_META: &str = "SELECT value, foreign_keys FROM _quorate_notes, _quorate_meta \
                         WHERE key = 9223372036854775807";
const WRITE_META: &str = "UPDATE _quorate_meta SET foreign_keys = ?1 WHERE foreign_keys != ?1";
pub(crate) const READ_SCHEMA_VERSION: &str = "PRAGMA main.schema_version -- internal";
const READ_RECORDS: &str = "SELECT key, value FROM _quorate_notes WHERE key < ?1 ORDER BY key";
const PUT_RECORD: &str = "INSERT INTO _quorate_notes VALUES(?1, ?2) \
                        ON CONFLICT(key) DO UPDATE SET value = excluded.value";
const DELETE_RECORD: &str = "DELETE FROM _quorate_notes WHERE key = ?1";
pub(crate) const BEGIN: &str = "BEGIN";
/// Writers take the lock up front. That waits for a concurrent checkpoint, whereas upgrading a read
/// transaction would fail.
pub(crate) const BEGIN_IMMEDIATE: &str = "BEGIN IMMEDIATE";
pub(crate) const COMMIT: &str = "COMMIT";
pub(crate) const ROLLBACK: &str = "ROLLBACK";
pub(crate) const SAVEPOINT: &str = "SAVEPOINT _quorate";
pub(crate) const RELEASE: &str = "RELEASE _quorate";
pub(crate) const ROLLBACK_TO: &str = "ROLLBACK TO _quorate";
pub(crate) const FLUSH_SAVEPOINT: &str = "SAVEPOINT _quorate_flush";
pub(crate) const FLUSH_RELEASE: &str = "RELEASE _quorate_flush";
/// Internal statements in the statement cache. They were compiled without the authorizer's checks,
/// so a client statement with the same text must be recompiled.
pub(crate) const INTERNAL_STATEMENTS: [&str; 14] = [
    BEGIN_IMMEDIATE,
    READ_META,
    WRITE_META,
    READ_RECORDS,
    PUT_RECORD,
    DELETE_RECORD,
    BEGIN,
    COMMIT,
    ROLLBACK,
    SAVEPOINT,
    RELEASE,
    ROLLBACK_TO,
    FLUSH_SAVEPOINT,
    FLUSH_RELEASE,
];

/// Whether `table` is one of Quorate's internal tables.
pub(crate) fn is_internal_table(table: &str) -> bool {
    table == META || table == RECORDS
}

/// The copy's log position and settings.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Meta {
    pub(crate) at: Position,
    pub(crate) foreign_keys: bool,
}

/// The purpose of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ConnectionRole {
    /// Runs transactions and captures what they change.
    Executor,
    /// Like an executor, but takes no lock and never commits.
    Workspace,
    /// Applies the row changes of log entries.
    Applier,
    /// Runs queries, and never writes.
    Reader,
}

/// Creates an empty copy at `path`.
///
/// # Errors
/// The file or its WAL already exists, or it cannot be written.
pub(crate) fn create(path: &Path) -> Result<(), Fault> {
    // SQLite would attach a leftover WAL to the new file.
    for path in [with_suffix(path, "-wal"), with_suffix(path, "-shm"), path.to_owned()] {
        match path.symlink_metadata() {
            Ok(_) => return Err(Fault::Io(format!("{} already exists", fault_path(&path)))),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(io_fault(&path, &error)),
        }
    }
    let file = File::create_new(path).map_err(|error| io_fault(path, &error))?;
    // Nothing refers to the file until this function returns, so one sync at the end replaces
    // SQLite's journal and its syncs.
    let conn = connect_unconfigured(path, ConnectionRole::Applier)?;
    checksum_vfs::reserve_space(&conn).map_err(fault)?;
    conn.execute_batch("PRAGMA synchronous = OFF; PRAGMA journal_mode = MEMORY").map_err(fault)?;
    conn.execute_batch(&create_tables_sql()).map_err(fault)?;
    conn.query_row("PRAGMA journal_mode = WAL", [], |_| Ok(())).map_err(fault)?;
    conn.close().map_err(|(_, error)| fault(error))?;
    file.sync_all().map_err(|error| io_fault(path, &error))?;
    sync_directory(path)
}

/// The script that creates the internal tables, with no log position and no records.
pub(crate) fn create_tables_sql() -> String {
    let engine = super::reindex::engine();
    format!(
        "BEGIN;
         CREATE TABLE {META}(id INTEGER PRIMARY KEY CHECK (id = 1), format INTEGER NOT NULL,
           foreign_keys INTEGER NOT NULL, engine TEXT);
         INSERT INTO {META} VALUES(1, {FORMAT}, 1, '{engine}');
         CREATE TABLE {RECORDS}(key INTEGER PRIMARY KEY, value BLOB NOT NULL);
         INSERT INTO {RECORDS} VALUES({POSITION_KEY}, zeroblob(16));
         COMMIT;"
    )
}

/// Opens and configures a connection to an existing file.
///
/// # Errors
/// The file is missing or is not a database, or its directory is not writable.
pub(crate) fn connect(path: &Path, role: ConnectionRole) -> Result<Connection, Fault> {
    let conn = connect_unconfigured(path, role)?;
    configure(&conn, role).map_err(fault)?;
    Ok(conn)
}

/// Checkpoints the whole WAL into the database file. Returns false if a reader prevented that.
///
/// # Errors
/// The file cannot be opened or written, or the WAL is damaged.
pub fn checkpoint_all(path: &Path) -> Result<bool, Fault> {
    super::wal::check_recoverable(path)?;
    let conn = connect_unconfigured(path, ConnectionRole::Applier)?;
    let busy = conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, i64>(0));
    busy.map(|busy| busy == 0).map_err(fault)
}

/// Opens a connection that seals and verifies pages, and whose syncs are durable.
pub(crate) fn connect_with_checksums(path: &Path, access: OpenFlags) -> Result<Connection, Fault> {
    let vfs = checksum_vfs::name().map_err(|reason| Fault::Io(reason.into()))?;
    let flags = access | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let conn = Connection::open_with_flags_and_vfs(path, flags, vfs).map_err(fault)?;
    // On macOS, `fsync` leaves the data in the drive's cache, so a checkpoint could restart the WAL
    // before the database file is durable. Other systems ignore these settings.
    // Test: `every_connection_to_a_copy_flushes_the_drive`.
    conn.execute_batch("PRAGMA fullfsync = ON; PRAGMA checkpoint_fullfsync = ON").map_err(fault)?;
    Ok(conn)
}

/// Opens a connection without configuring it or reading the file.
pub(crate) fn connect_unconfigured(path: &Path, role: ConnectionRole) -> Result<Connection, Fault> {
    let access = match role {
        ConnectionRole::Reader => OpenFlags::SQLITE_OPEN_READ_ONLY,
        _ => OpenFlags::SQLITE_OPEN_READ_WRITE,
    };
    let conn = connect_with_checksums(path, access)?;
    if role != ConnectionRole::Reader {
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true).map_err(fault)?;
    }
    Ok(conn)
}

pub(crate) fn configure(conn: &Connection, role: ConnectionRole) -> rusqlite::Result<()> {
    conn.busy_timeout(BUSY_TIMEOUT)?;
    functions::install(conn)?;
    extensions::install(conn)?;
    if role != ConnectionRole::Applier {
        // The applier has no limit: it must evaluate whatever another version's executor accepted.
        conn.set_limit(Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, LIKE_BYTES_MAX)?;
    }
    if role != ConnectionRole::Reader {
        // WAL mode is persistent, so this changes only a new file.
        conn.query_row("PRAGMA journal_mode = WAL", [], |_| Ok(()))?;
        conn.execute_batch("PRAGMA synchronous = NORMAL; PRAGMA wal_autocheckpoint = 0")?;
    }
    conn.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
    conn.set_limit(Limit::SQLITE_LIMIT_WORKER_THREADS, 0)?;
    conn.set_prepared_statement_cache_capacity(CACHED_MAX);
    match role {
        ConnectionRole::Executor | ConnectionRole::Workspace => {
            let is_private = role == ConnectionRole::Workspace;
            conn.execute_batch(&cache_size_sql(if is_private { WORKSPACE_KIB } else { share() }))?;
            if is_private {
                checksum_vfs::make_private(conn)?;
            }
            functions::install_random(conn)?;
            conn.set_limit(Limit::SQLITE_LIMIT_COLUMN, COLUMNS_MAX)?;
            // Forbid direct writes to shadow tables and the schema.
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        }
        ConnectionRole::Applier => {
            // The results of triggers and foreign key actions are already part of the effects.
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
            // The owner has already evaluated CHECK constraints.
            conn.execute_batch(&cache_size_sql(share()))?;
            conn.execute_batch("PRAGMA ignore_check_constraints = ON")?;
        }
        ConnectionRole::Reader => {
            conn.execute_batch(&cache_size_sql(READER_KIB.min(share())))?;
            functions::install_random(conn)?;
            conn.execute_batch("PRAGMA query_only = ON")?;
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        }
    }
    Ok(())
}

/// Upper limit on the total page cache of all writing connections. Each copy has two.
const CACHES_KIB_MAX: u64 = 1024 * 1024;
/// Those caches use at most this fraction (1/n) of the budget for SQLite's memory.
const CACHE_MEMORY_DIVISOR: u64 = 4;
/// The range of cache sizes for one writing connection.
const CACHE_KIB: RangeInclusive<u64> = 1024..=32 * 1024;
/// The maximum cache size of a read-only connection.
const READER_KIB: u64 = 8 * 1024;

/// The cache size of a workspace, which also limits the pages that its transaction can change.
const WORKSPACE_KIB: u64 = 1024;

/// The number of open copies.
static OPEN_COPIES: AtomicU64 = AtomicU64::new(0);

/// A copy's share of the page cache budget. The more copies are open, the smaller each share.
pub(crate) struct CacheShare {
    /// The cache size currently configured for each of its writing connections.
    kib: u64,
}

impl CacheShare {
    pub(crate) fn new() -> Self {
        OPEN_COPIES.fetch_add(1, Ordering::Relaxed);
        Self { kib: share() }
    }

    /// Resizes the connections' caches if the share has changed by a factor of two or more.
    pub(crate) fn adjust(&mut self, conns: [&Connection; 2]) -> rusqlite::Result<()> {
        let share = share();
        if share * 2 <= self.kib || self.kib * 2 <= share {
            self.kib = share;
            conns.iter().try_for_each(|conn| conn.execute_batch(&cache_size_sql(share)))?;
        }
        Ok(())
    }
}

impl Drop for CacheShare {
    fn drop(&mut self) {
        OPEN_COPIES.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The current cache size in KiB for one writing connection.
pub(super) fn share() -> u64 {
    let total =
        (crate::tenant::sql_memory_limit() / 1024 / CACHE_MEMORY_DIVISOR).min(CACHES_KIB_MAX);
    // Each open copy has two writing connections.
    let share = total / 2 / OPEN_COPIES.load(Ordering::Relaxed).max(1);
    share.clamp(*CACHE_KIB.start(), *CACHE_KIB.end())
}

/// The pragma that sets a connection's cache size.
pub(super) fn cache_size_sql(kib: u64) -> String {
    format!("PRAGMA cache_size = -{kib}")
}

/// Checks that the file is a copy in the supported format, and reads its [`Meta`].
///
/// # Errors
/// The file is not a copy, or has a different format.
pub(crate) fn check_format(conn: &Connection) -> Result<Meta, Fault> {
    let has_meta: bool = conn
        .query_row("SELECT count(*) FROM sqlite_schema WHERE name = ?1", [META], |row| row.get(0))
        .map_err(fault)?;
    if !has_meta {
        return Err(Fault::Corrupt(format!(
            "the file is a SQLite database but not a Quorate copy: it has no table {META}"
        )));
    }
    let format: i64 =
        conn.query_row("SELECT format FROM _quorate_meta", [], |row| row.get(0)).map_err(fault)?;
    if format != FORMAT {
        // A corrupt copy would be replaced, and a corrupt backup skipped.
        return Err(Fault::Io(format!(
            "the copy has format {format}, but this version supports format {FORMAT}; use the \
             release that wrote it"
        )));
    }
    read_meta(conn).map_err(fault)
}

pub(crate) fn read_meta(conn: &Connection) -> rusqlite::Result<Meta> {
    conn.prepare_cached(READ_META)?.query_row([], |row| {
        let position: [u8; 16] = row.get(0)?;
        let (halves, _) = position.as_chunks();
        let [index, term] = [halves[0], halves[1]].map(u64::from_be_bytes);
        let at = Position { index: Index(index), term: Term(term) };
        Ok(Meta { at, foreign_keys: row.get(1)? })
    })
}

/// Writes `meta` in the open transaction.
pub(crate) fn write_meta(conn: &Connection, meta: &Meta) -> rusqlite::Result<()> {
    let position = (u128::from(meta.at.index.0) << 64) | u128::from(meta.at.term.0);
    conn.prepare_cached(PUT_RECORD)?.execute((POSITION_KEY, position.to_be_bytes()))?;
    conn.prepare_cached(WRITE_META)?.execute([meta.foreign_keys]).map(drop)
}

/// Reads all metadata records, ordered by key.
pub(crate) fn read_records(conn: &Connection) -> rusqlite::Result<Vec<MetadataRecord>> {
    let mut statement = conn.prepare_cached(READ_RECORDS)?;
    let record = |row: &rusqlite::Row<'_>| {
        let (key, value): (i64, Vec<u8>) = (row.get(0)?, row.get(1)?);
        Ok(MetadataRecord { key: key.cast_unsigned(), value: value.into() })
    };
    statement.query_map([POSITION_KEY], record)?.collect()
}

/// Writes metadata records in the open transaction. An empty value deletes the record.
pub(crate) fn write_records(conn: &Connection, records: &[MetadataRecord]) -> rusqlite::Result<()> {
    for MetadataRecord { key, value } in records {
        let key = key.cast_signed();
        if value.is_empty() {
            conn.prepare_cached(DELETE_RECORD)?.execute([key])?;
        } else {
            conn.prepare_cached(PUT_RECORD)?.execute((key, &value[..]))?;
        }
    }
    Ok(())
}

/// Runs one of the [`INTERNAL_STATEMENTS`].
pub(crate) fn run(conn: &Connection, sql: &str) -> rusqlite::Result<()> {
    conn.prepare_cached(sql)?.execute([]).map(drop)
}

/// Appends `suffix` to `path`, as in the names of SQLite's `-wal` and `-shm` files.
pub(crate) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = path.as_os_str().to_owned();
    name.push(suffix);
    PathBuf::from(name)
}

/// Syncs the directory that contains `path`.
pub(crate) fn sync_directory(path: &Path) -> Result<(), Fault> {
    let parent = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    File::open(parent).and_then(|dir| dir.sync_all()).map_err(|error| io_fault(parent, &error))
}

/// Converts a file system error into a fault that names the file.
pub fn io_fault(path: &Path, error: &std::io::Error) -> Fault {
    let text = format!("{}: {error}", fault_path(path));
    match error.kind() {
        ErrorKind::StorageFull => Fault::Full(text),
        _ if quorate_system::open_files::is_exhaustion(error) => Fault::FileLimit(text),
        _ => Fault::Io(text),
    }
}

#[cfg(test)]
mod tests {
    use rusqlite::StatementStatus;

    use super::*;

    #[test]
    fn every_connection_to_a_copy_flushes_the_drive() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("copy.sqlite");
        create(&path).unwrap();
        for conn in [
            connect(&path, ConnectionRole::Executor),
            connect(&path, ConnectionRole::Applier),
            connect_unconfigured(&path, ConnectionRole::Applier),
            connect_with_checksums(&path, OpenFlags::SQLITE_OPEN_READ_WRITE),
        ] {
            let conn = conn.unwrap();
            for name in ["fullfsync", "checkpoint_fullfsync"] {
                assert_eq!(conn.pragma_query_value(None, name, |row| row.get(0)), Ok(1), "{name}");
            }
        }
    }

    #[test]
    fn statements_of_every_request_are_compiled_once() {
        let conn = Connection::open_in_memory().unwrap();
        conn.execute_batch(&create_tables_sql()).unwrap();
        for (index, foreign_keys) in [(1, false), (u64::MAX, true)] {
            let meta = Meta { at: Position { index: Index(index), term: Term(7) }, foreign_keys };
            write_meta(&conn, &meta).unwrap();
            assert_eq!(read_meta(&conn).unwrap(), meta);
        }
        for sql in [READ_META, WRITE_META, PUT_RECORD] {
            let statement = conn.prepare_cached(sql).unwrap();
            assert_eq!(statement.get_status(StatementStatus::RePrepare), 0, "{sql}");
        }
    }
}
