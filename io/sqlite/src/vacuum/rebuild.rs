//! Rebuilds a copy's file without its free space, keeping everything that SQL can observe.
//!
//! SQLite's `VACUUM` renumbers the rows of some tables, and effects identify rows by rowid. `VACUUM
//! INTO` copies records and index entries verbatim, with their rowids, so it is used to write a
//! scratch file. Its schema table is then made equal to the original, and the content hashes of
//! both files are compared. Finally its pages replace those of the copy in one ordinary write
//! transaction. That step is atomic, and open readers and pinned files keep their snapshots.

use std::os::unix::ffi::OsStrExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use quorate_engine::Fault;
use quorate_sql::{SqlError, SqlErrorKind};
use rusqlite::Connection;
use rusqlite::backup::{Backup, StepResult};
use rusqlite::limits::Limit;
use rusqlite::types::ValueRef;

use crate::auto_vacuum::AutoVacuum;
use crate::disk_space::check as check_disk_space;
use crate::errors::{ExecError, exec_error, fault, refusal};
use crate::execute::watch::StatementWatch;
use crate::files::open::{ConnectionRole, connect, with_suffix};
use crate::replicate::hash::content_hash;

/// SQLite VM instructions between checks of the limits. One instruction can copy a whole row.
const STEPS: i32 = 100;
/// The time between checks of the free disk space while the scratch file is written.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(2);
/// Pages copied back between checks of the limits.
const STEP_PAGES: i32 = 64;

/// `VACUUM INTO` omits `sqlite_sequence` once the last table with `AUTOINCREMENT` has been dropped.
const COPY_SEQUENCES: &str = "
    CREATE TABLE IF NOT EXISTS scratch.sqlite_sequence(name,seq);
    DELETE FROM scratch.sqlite_sequence;
    INSERT INTO scratch.sqlite_sequence(rowid, name, seq)
        SELECT rowid, name, seq FROM main.sqlite_sequence";
/// `VACUUM INTO` reorders the schema table. This restores its rows, except for the root pages.
const COPY_SCHEMA: &str = "
    REPLACE INTO scratch.sqlite_schema(rowid, type, name, tbl_name, rootpage, sql)
        SELECT old.rowid, old.type, old.name, old.tbl_name, new.rootpage, old.sql
        FROM main.sqlite_schema AS old JOIN scratch.sqlite_schema AS new USING (type, name);
    DELETE FROM scratch.sqlite_schema WHERE rowid NOT IN (SELECT rowid FROM main.sqlite_schema)";

/// Rebuilds the copy at `path`, which must have no other writer meanwhile.
///
/// # Errors
/// After [`ExecError::Sql`] the copy is unchanged. A fault means that writing its WAL failed.
pub(super) fn rebuild(
    path: &Path,
    mode: AutoVacuum,
    watch: &Arc<StatementWatch>,
) -> Result<(), ExecError> {
    let limits = Limits { dir: path.parent().unwrap_or(path).to_owned(), watch: Arc::clone(watch) };
    remove_scratch(path);
    let result = match write_scratch(path, mode, &limits) {
        Ok((scratch, mut copy)) => copy_back(&scratch, &mut copy, &limits),
        Err(cause) => Err(limits.check().err().unwrap_or_else(|| failure(&cause))),
    };
    remove_scratch(path);
    result
}

/// Removes the scratch file of the copy at `path`, if it exists.
pub(super) fn remove_scratch(path: &Path) {
    let scratch = scratch_path(path);
    // If this fails, the next rebuild fails too and reports the reason.
    let _ = std::fs::remove_file(with_suffix(&scratch, "-journal"));
    let _ = std::fs::remove_file(scratch);
}

fn scratch_path(path: &Path) -> PathBuf {
    with_suffix(path, "-vacuum")
}

/// Stops a rebuild that runs out of time, or would use the disk space reserved for the logs.
#[derive(Clone)]
struct Limits {
    dir: PathBuf,
    watch: Arc<StatementWatch>,
}

impl Limits {
    fn check(&self) -> Result<(), ExecError> {
        if self.watch.is_timed_out() {
            let message = "VACUUM timed out and made no changes; raise --statement-timeout";
            return Err(refusal(SqlErrorKind::Timeout, message));
        }
        check_disk_space(&self.dir, 0).map_err(|cause| failure(&cause))
    }

    fn connect(&self, path: &Path, role: ConnectionRole) -> Result<Connection, Fault> {
        let mut conn = connect(path, role)?;
        let (limits, mut checked) = (self.clone(), Instant::now());
        let should_interrupt = move || {
            checked.elapsed() >= SPACE_CHECK_INTERVAL && {
                checked = Instant::now();
                limits.check().is_err()
            }
        };
        conn.progress_handler(STEPS, Some(should_interrupt)).map_err(fault)?;
        // The pages are read and written in order, so a large cache would not help.
        conn.execute_batch("PRAGMA cache_size = -4096").map_err(fault)?;
        Ok(conn)
    }
}

/// Writes and verifies the scratch file. Returns connections to it and to the copy.
fn write_scratch(
    path: &Path,
    mode: AutoVacuum,
    limits: &Limits,
) -> Result<(Connection, Connection), Fault> {
    let copy = limits.connect(path, ConnectionRole::Applier)?;
    // The content is written twice: to the scratch file and to the WAL.
    check_disk_space(&limits.dir, 2 * used_bytes(&copy).map_err(fault)?)?;
    let scratch = scratch_path(path);
    vacuum_into(&copy, scratch.as_os_str().as_bytes(), Some(mode)).map_err(fault)?;
    let scratch = limits.connect(&scratch, ConnectionRole::Reader)?;
    if content_hash(&scratch)? != content_hash(&copy)? {
        return Err(Fault::Io("the rebuilt file differs from the original".into()));
    }
    Ok((scratch, copy))
}

/// The size of the pages that are not free.
pub(crate) fn used_bytes(conn: &Connection) -> rusqlite::Result<u64> {
    let used = "SELECT (page_count - freelist_count) * page_size
                FROM pragma_page_count, pragma_freelist_count, pragma_page_size";
    conn.query_row(used, [], |row| row.get(0)).map(i64::unsigned_abs)
}

/// Writes the content of `conn` to a new file with the path or URI `scratch`. Without a `mode`, it keeps
/// that of `conn`, whose file is then only read.
pub(crate) fn vacuum_into(
    conn: &Connection,
    scratch: &[u8],
    mode: Option<AutoVacuum>,
) -> rusqlite::Result<()> {
    let scratch = ValueRef::Text(scratch);
    conn.set_limit(Limit::SQLITE_LIMIT_ATTACHED, 1)?;
    mode.map(|mode| conn.execute_batch(&format!("PRAGMA auto_vacuum = {mode}"))).transpose()?;
    conn.execute("VACUUM INTO ?1", [&scratch])?;
    conn.execute("ATTACH ?1 AS scratch", [&scratch])?;
    conn.query_row("PRAGMA scratch.journal_mode = OFF", [], |_| Ok(()))?;
    conn.execute_batch("PRAGMA scratch.synchronous = OFF; PRAGMA writable_schema = ON; BEGIN")?;
    if conn.prepare("SELECT 1 FROM main.sqlite_schema WHERE name = 'sqlite_sequence'")?.exists([])?
    {
        conn.execute_batch(COPY_SEQUENCES)?;
    }
    conn.execute_batch(COPY_SCHEMA)?;
    conn.execute_batch("COMMIT; PRAGMA writable_schema = OFF; DETACH scratch")
}

/// Replaces the pages of `copy` in one transaction, which is rolled back on an error.
fn copy_back(
    scratch: &Connection,
    copy: &mut Connection,
    limits: &Limits,
) -> Result<(), ExecError> {
    let backup = Backup::new(scratch, copy).map_err(|error| exec_error(&error))?;
    loop {
        limits.check()?;
        // While a checkpoint holds the write lock, a step waits and then reports that it is busy.
        if backup.step(STEP_PAGES).map_err(|error| exec_error(&error))? == StepResult::Done {
            return Ok(());
        }
    }
}

fn failure(cause: &Fault) -> ExecError {
    let message = match cause {
        Fault::Full(text) => {
            return ExecError::Sql(SqlError::disk_full(format!(
                "not enough disk space for VACUUM, which needs twice the size of the data; no \
                 changes were made. {text}"
            )));
        }
        Fault::Io(text) => format!("VACUUM failed and made no changes: {text}"),
        other => format!("VACUUM failed and made no changes: {other}"),
    };
    refusal(SqlErrorKind::Engine, message)
}
