//! Opening the connections of a copy, and the one table in it that is Quorate's.
//!
//! A copy is read and written in WAL mode. Commits do not wait for the disk (`synchronous =
//! NORMAL`, no checkpoint at a commit): what they hold is durable in the shard's log, and
//! [`super::Syncer`] says up to where it is durable in the file.

use std::ffi::OsString;
use std::fs::OpenOptions;
use std::io::ErrorKind;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use quorate_core::engine::{Fault, Note, Position};
use quorate_core::{Index, Term};
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::{Connection, OpenFlags, OptionalExtension as _};

use super::errors::fault;
use super::ffi::{functions, memory};

/// A table that is Quorate's: a row with what belongs to the copy and not to its content.
pub(super) const META: &str = "_quorate_meta";
/// The other one: what the shard remembers with the content.
pub(super) const NOTES: &str = "_quorate_notes";
pub(super) const MAKE_NOTES: &str =
    "CREATE TABLE _quorate_notes(key INTEGER PRIMARY KEY, value BLOB NOT NULL)";
/// The form of both.
pub(super) const FORMAT: i64 = 2;
/// Columns that a table may have; of a result that holds its rowid too, one more.
pub(super) const COLUMNS_MAX: i32 = 2_000;
/// Bytes of a pattern of `LIKE` or `GLOB`. Each place of a text may cost as many steps, and none of them is
/// interrupted. One that spells out the digits of a SHA-512 has 1408.
const LIKE_BYTES_MAX: i32 = 2048;
/// How long one connection waits for another of the same process.
const BUSY: Duration = Duration::from_secs(5);

pub(super) const READ_META: &str =
    "SELECT position_index, position_term, foreign_keys FROM _quorate_meta";
pub(super) const WRITE_META: &str =
    "UPDATE _quorate_meta SET position_index = ?1, position_term = ?2, foreign_keys = ?3";
const READ_NOTES: &str = "SELECT key, value FROM _quorate_notes ORDER BY key";
const PUT_NOTE: &str = "INSERT INTO _quorate_notes VALUES(?1, ?2) \
                        ON CONFLICT(key) DO UPDATE SET value = excluded.value";
const DROP_NOTE: &str = "DELETE FROM _quorate_notes WHERE key = ?1";
pub(super) const BEGIN: &str = "BEGIN";
/// Of whoever writes: it waits for a checkpoint of others, where a transaction that has read already would fail.
pub(super) const BEGIN_WRITING: &str = "BEGIN IMMEDIATE";
pub(super) const COMMIT: &str = "COMMIT";
pub(super) const ROLLBACK: &str = "ROLLBACK";
pub(super) const SAVEPOINT: &str = "SAVEPOINT _quorate";
pub(super) const RELEASE: &str = "RELEASE _quorate";
pub(super) const BACK: &str = "ROLLBACK TO _quorate";
pub(super) const FLUSH: &str = "SAVEPOINT _quorate_flush";
pub(super) const FLUSHED: &str = "RELEASE _quorate_flush";
/// Statements of ours that are kept compiled. The same text from outside must be compiled anew, for
/// these were compiled without the rules.
pub(super) const OWN: [&str; 14] = [
    BEGIN_WRITING,
    READ_META,
    WRITE_META,
    READ_NOTES,
    PUT_NOTE,
    DROP_NOTE,
    BEGIN,
    COMMIT,
    ROLLBACK,
    SAVEPOINT,
    RELEASE,
    BACK,
    FLUSH,
    FLUSHED,
];

/// Whether a table is Quorate's.
pub(super) fn is_ours(table: &str) -> bool {
    table == META || table == NOTES
}

/// What belongs to the copy and not to its content.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct Meta {
    pub(super) at: Position,
    pub(super) foreign_keys: bool,
}

/// What a connection is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Role {
    /// Runs transactions and captures what they change.
    Executor,
    /// Applies effects.
    Applier,
    /// Only reads.
    Reader,
}

/// Makes a new, empty copy at `path`.
///
/// # Errors
/// There is something already, or it cannot be written.
pub(super) fn create(path: &Path) -> Result<(), Fault> {
    memory::install().map_err(|reason| Fault::Io(reason.into()))?;
    // An old WAL beside a new file would be taken for its own.
    for path in [with_suffix(path, "-wal"), with_suffix(path, "-shm"), path.to_owned()] {
        match path.symlink_metadata() {
            Ok(_) => return Err(Fault::Io(format!("{} exists already", path.display()))),
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            Err(error) => return Err(io_fault(&path, &error)),
        }
    }
    OpenOptions::new()
        .write(true)
        .create_new(true)
        .open(path)
        .map_err(|error| io_fault(path, &error))?;
    let conn = connect(path, Role::Applier)?;
    let made = conn.execute_batch(&make_meta());
    made.map_err(|error| fault(&error))?;
    sync_directory(path)
}

/// Makes [`META`], at no position, and [`NOTES`], empty.
pub(super) fn make_meta() -> String {
    format!(
        "BEGIN;
         CREATE TABLE {META}(id INTEGER PRIMARY KEY CHECK (id = 1), format INTEGER NOT NULL,
           position_index INTEGER NOT NULL, position_term INTEGER NOT NULL,
           foreign_keys INTEGER NOT NULL);
         INSERT INTO {META} VALUES(1, {FORMAT}, 0, 0, 1);
         {MAKE_NOTES};
         COMMIT;"
    )
}

/// Opens an existing file for one purpose.
///
/// # Errors
/// It is not there, is no database, or its directory cannot be written.
pub(super) fn connect(path: &Path, role: Role) -> Result<Connection, Fault> {
    let conn = connect_plainly(path, role)?;
    configure(&conn, role).map_err(|error| fault(&error))?;
    Ok(conn)
}

/// Moves all that is in the WAL of a copy into the file itself; whether it has: somebody may still read it.
///
/// # Errors
/// It cannot be opened, or written.
pub(crate) fn settle(path: &Path) -> Result<bool, Fault> {
    let conn = connect_plainly(path, Role::Applier)?;
    let busy = conn.query_row("PRAGMA wal_checkpoint(TRUNCATE)", [], |row| row.get::<_, i64>(0));
    busy.map(|busy| busy == 0).map_err(|error| fault(&error))
}

/// The same, without having looked into the file.
pub(super) fn connect_plainly(path: &Path, role: Role) -> Result<Connection, Fault> {
    memory::install().map_err(|reason| Fault::Io(reason.into()))?;
    let access = match role {
        Role::Reader => OpenFlags::SQLITE_OPEN_READ_ONLY,
        Role::Executor | Role::Applier => OpenFlags::SQLITE_OPEN_READ_WRITE,
    };
    let conn = Connection::open_with_flags(path, access | OpenFlags::SQLITE_OPEN_NO_MUTEX)
        .map_err(|error| fault(&error))?;
    if role != Role::Reader {
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, true)
            .map_err(|error| fault(&error))?;
    }
    Ok(conn)
}

fn configure(conn: &Connection, role: Role) -> rusqlite::Result<()> {
    conn.busy_timeout(BUSY)?;
    functions::install(conn)?;
    if role != Role::Applier {
        // What the executor of another version accepted must be computed here too.
        conn.set_limit(Limit::SQLITE_LIMIT_LIKE_PATTERN_LENGTH, LIKE_BYTES_MAX)?;
    }
    if role != Role::Reader {
        // A file that is in WAL mode stays so; a new one becomes so here.
        conn.query_row("PRAGMA journal_mode = WAL", [], |_| Ok(()))?;
        conn.execute_batch("PRAGMA synchronous = NORMAL; PRAGMA wal_autocheckpoint = 0")?;
    }
    conn.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 0)?;
    conn.set_limit(Limit::SQLITE_LIMIT_WORKER_THREADS, 0)?;
    conn.set_prepared_statement_cache_capacity(super::statement::CACHED_MAX);
    match role {
        Role::Executor => {
            conn.execute_batch(&cache(share()))?;
            conn.set_limit(Limit::SQLITE_LIMIT_COLUMN, COLUMNS_MAX)?;
            // Tables behind virtual tables, and the schema itself, only change through SQLite.
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        }
        Role::Applier => {
            // What they do has travelled as rows already.
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
            // What the executor accepted is not judged again.
            conn.execute_batch(&cache(share()))?;
            conn.execute_batch("PRAGMA ignore_check_constraints = ON")?;
        }
        Role::Reader => {
            conn.execute_batch(&cache(READER_KIB.min(share())))?;
            conn.execute_batch("PRAGMA query_only = ON")?;
            conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
        }
    }
    Ok(())
}

/// What the connections of all copies that write keep of their files in memory, at most: two of each copy.
const CACHES_KIB_MAX: u64 = 1024 * 1024;
/// They take such a part of the memory that there is for this process.
const CACHES_PART: u64 = 4;
/// What each keeps at least, if it has so much, and at most.
const CACHE_KIB: RangeInclusive<u64> = 1024..=32 * 1024;
/// What each keeps that only reads.
const READER_KIB: u64 = 8 * 1024;

/// How many copies are open.
static COPIES: AtomicU64 = AtomicU64::new(0);

/// A copy that is open: with hundreds of them each keeps less of its file in memory.
pub(super) struct Cached {
    /// What each of its connections was told to keep.
    kib: u64,
}

impl Cached {
    pub(super) fn new() -> Self {
        COPIES.fetch_add(1, Ordering::Relaxed);
        Self { kib: share() }
    }

    /// Tells these connections if the share of each is quite another by now.
    pub(super) fn adjust(&mut self, conns: [&Connection; 2]) -> rusqlite::Result<()> {
        let share = share();
        if share * 2 <= self.kib || self.kib * 2 <= share {
            self.kib = share;
            conns.iter().try_for_each(|conn| conn.execute_batch(&cache(share)))?;
        }
        Ok(())
    }
}

impl Drop for Cached {
    fn drop(&mut self) {
        COPIES.fetch_sub(1, Ordering::Relaxed);
    }
}

/// How much of its file a connection that writes keeps in memory.
fn share() -> u64 {
    static ALL: OnceLock<u64> = OnceLock::new();
    let all = *ALL.get_or_init(|| {
        let ours = memory_bytes().map_or(u64::MAX, |bytes| bytes / 1024 / CACHES_PART);
        ours.min(CACHES_KIB_MAX)
    });
    let share = all / 2 / COPIES.load(Ordering::Relaxed).max(1);
    share.clamp(*CACHE_KIB.start(), *CACHE_KIB.end())
}

/// Has a connection keep so much of the file in memory.
fn cache(kib: u64) -> String {
    format!("PRAGMA cache_size = -{kib}")
}

/// How much memory there is for this process: all of the machine's, or what its control group may use, or one around
/// that. `None`: nobody says.
fn memory_bytes() -> Option<u64> {
    let read = |path: &Path| std::fs::read_to_string(path).ok();
    let machine = read(Path::new("/proc/meminfo")).and_then(|text| {
        let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
        line.trim().strip_suffix(" kB")?.parse::<u64>().ok().map(|kib| kib * 1024)
    });
    let limit = |dir: &Path| read(&dir.join("memory.max"))?.trim().parse::<u64>().ok();
    let group = read(Path::new("/proc/self/cgroup")).and_then(|text| {
        let group = text.lines().find_map(|line| line.strip_prefix("0::/"))?.to_owned();
        Path::new("/sys/fs/cgroup").join(group).ancestors().filter_map(limit).min()
    });
    machine.into_iter().chain(group).min()
}

/// Reads what belongs to the copy; makes sure that it is one.
///
/// # Errors
/// The file is not a copy, or of a later version.
pub(super) fn check(conn: &Connection) -> Result<Meta, Fault> {
    let ours: bool = conn
        .query_row("SELECT count(*) FROM sqlite_schema WHERE name = ?1", [META], |row| row.get(0))
        .map_err(|error| fault(&error))?;
    if !ours {
        return Err(Fault::Corrupt(format!(
            "the file holds no table {META}: it is a database, but not a copy of Quorate's"
        )));
    }
    let format: i64 = conn
        .query_row("SELECT format FROM _quorate_meta", [], |row| row.get(0))
        .map_err(|error| fault(&error))?;
    if format != FORMAT {
        return Err(Fault::Corrupt(format!(
            "the copy has form {format}; this version knows form {FORMAT}"
        )));
    }
    read_meta(conn).map_err(|error| fault(&error))
}

/// Whether SQLite finds all tables in order, and their indexes with them. Of virtual tables those are looked at in which
/// they keep their content.
///
/// # Errors
/// [`Fault::Corrupt`]: it does not. Others: it cannot be read.
pub(super) fn look_for_damage(conn: &Connection) -> Result<(), Fault> {
    // Rows may have come in that no CHECK would let in now.
    let checked = conn.execute_batch("PRAGMA ignore_check_constraints = ON").and_then(|()| {
        conn.query_row(
            "SELECT c.integrity_check FROM pragma_table_list AS t, pragma_integrity_check(t.name) AS c
             WHERE t.schema = 'main' AND t.type IN ('table', 'shadow') AND c.integrity_check <> 'ok' LIMIT 1",
            [],
            |row| row.get(0),
        )
        .optional()
    });
    checked.map_err(|error| fault(&error))?.map_or(Ok(()), |damage| Err(Fault::Corrupt(damage)))
}

/// Reads what belongs to the copy.
pub(super) fn read_meta(conn: &Connection) -> rusqlite::Result<Meta> {
    conn.prepare_cached(READ_META)?.query_row([], |row| {
        Ok(Meta {
            at: Position {
                index: Index(row.get::<_, i64>(0)?.cast_unsigned()),
                term: Term(row.get::<_, i64>(1)?.cast_unsigned()),
            },
            foreign_keys: row.get(2)?,
        })
    })
}

/// Writes what belongs to the copy, in the open transaction.
pub(super) fn write_meta(conn: &Connection, meta: &Meta) -> rusqlite::Result<()> {
    conn.prepare_cached(WRITE_META)?.execute((
        meta.at.index.0.cast_signed(),
        meta.at.term.0.cast_signed(),
        meta.foreign_keys,
    ))?;
    Ok(())
}

/// The notes, by key.
pub(super) fn read_notes(conn: &Connection) -> rusqlite::Result<Vec<Note>> {
    let mut statement = conn.prepare_cached(READ_NOTES)?;
    let note = |row: &rusqlite::Row<'_>| {
        let (key, value): (i64, Vec<u8>) = (row.get(0)?, row.get(1)?);
        Ok(Note { key: key.cast_unsigned(), value: value.into() })
    };
    statement.query_map([], note)?.collect()
}

/// Writes notes, in the open transaction.
pub(super) fn write_notes(conn: &Connection, notes: &[Note]) -> rusqlite::Result<()> {
    for Note { key, value } in notes {
        let key = key.cast_signed();
        if value.is_empty() {
            conn.prepare_cached(DROP_NOTE)?.execute([key])?;
        } else {
            conn.prepare_cached(PUT_NOTE)?.execute((key, &value[..]))?;
        }
    }
    Ok(())
}

/// Runs one of [`OWN`].
pub(super) fn run(conn: &Connection, sql: &str) -> rusqlite::Result<()> {
    conn.prepare_cached(sql)?.execute([])?;
    Ok(())
}

/// `path` with something at its end: the files that SQLite keeps beside a database.
pub(super) fn with_suffix(path: &Path, suffix: &str) -> PathBuf {
    let mut name = OsString::from(path.as_os_str());
    name.push(suffix);
    PathBuf::from(name)
}

/// Makes durable that the directory holds the file.
pub(super) fn sync_directory(path: &Path) -> Result<(), Fault> {
    let parent = match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        _ => Path::new("."),
    };
    std::fs::File::open(parent)
        .and_then(|directory| directory.sync_all())
        .map_err(|error| io_fault(parent, &error))
}

/// An error of the file system, by the file's name.
pub(crate) fn io_fault(path: &Path, error: &std::io::Error) -> Fault {
    let text = format!("{}: {error}", path.display());
    match error.kind() {
        ErrorKind::StorageFull => Fault::Full(text),
        _ if lacks_descriptors(error) => Fault::Full(format!("{text}; {MORE_FILES}")),
        _ => Fault::Io(text),
    }
}

/// What to do where no file can be opened. That passes, and the file is as good as before.
pub(super) const MORE_FILES: &str = "raise the limit of open files (LimitNOFILE, ulimit -n)";

fn lacks_descriptors(error: &std::io::Error) -> bool {
    use rustix::io::Errno;
    matches!(Errno::from_io_error(error), Some(Errno::MFILE | Errno::NFILE))
}

/// Whether no file at all can be opened just now.
pub(super) fn opens_nothing() -> bool {
    std::fs::File::open("/dev/null").is_err_and(|error| lacks_descriptors(&error))
}
