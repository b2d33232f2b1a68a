//! Gives an external SQLite file the page checksums of a copy, and leaves its unused space behind.

use std::fmt::Write as _;
use std::os::unix::ffi::OsStrExt as _;
use std::path::Path;

use quorate_engine::Fault;
use rusqlite::Connection;
use rusqlite::config::DbConfig;
use rusqlite::functions::{Context, FunctionFlags};

use super::adopt::AdoptError;
use super::open::{io_fault, with_suffix};
use crate::checksum::{self, RESERVED_BYTES};
use crate::disk_space::check as check_disk_space;
use crate::errors::fault;
use crate::execute::{extensions, schema_text};
use crate::ffi::collation;
use crate::replicate::hash::content_hash;
use crate::task::Task;
use crate::vacuum::{used_bytes, vacuum_into};

/// A check of the original file, which runs beside the rebuild.
pub(super) type Check = fn(&Connection) -> Result<(), Fault>;

/// Rebuilds and seals the file at `path`, which has Quorate's internal tables and is not open. The
/// result is not synced.
///
/// The rebuild makes room for checksums. A file that has that room needs it too: its free pages and
/// the unused parts of the others hold deleted rows, and the change feed and sessions of its source.
/// Test: `adopted_file_holds_nothing_that_was_deleted`.
pub(super) fn convert(path: &Path, check: Check) -> Result<(), AdoptError> {
    let rebuilt = with_suffix(path, "-rebuilt");
    let result = rebuild(path, &rebuilt, check).and_then(|()| {
        Ok(std::fs::rename(&rebuilt, path).map_err(|error| io_fault(path, &error))?)
    });
    result.inspect_err(|_| _ = std::fs::remove_file(&rebuilt))?;
    Ok(checksum::checksum_file(path)?)
}

fn rebuild(path: &Path, target: &Path, check: Check) -> Result<(), AdoptError> {
    let (source, reader) = (connect(path)?, connect(path)?);
    check_disk_space(path.parent().unwrap_or(path), used_bytes(&source)?)?;
    [&source, &reader].into_iter().try_for_each(add_placeholders)?;
    source.execute_batch("PRAGMA synchronous = OFF")?;
    let original =
        Task::start("upload-check", move || check(&reader).and_then(|()| content_hash(&reader)));
    let original = original.map_err(|error| io_fault(path, &error))?;
    let rebuilt = vacuum_into(&source, uri(target).as_bytes(), None).and_then(|()| connect(target));
    let rebuilt = rebuilt.map_err(fault).and_then(|conn| content_hash(&conn));
    let original = original.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
    if original? != rebuilt? {
        return Err(AdoptError::Unsupported(
            "its content changes when it is rebuilt; export it with `.dump` and import that".into(),
        ));
    }
    Ok(())
}

/// Opens a file that is not a copy, and whose schema is not trusted.
pub(super) fn connect(path: &Path) -> rusqlite::Result<Connection> {
    let conn = Connection::open(path)?;
    extensions::install(&conn)?;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false)?;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
    Ok(conn)
}

/// Defines the functions and collations that only the file's own application has. A rebuild
/// recreates each table, which resolves these names. It calls none of them, because a file in which
/// an index needs one has been refused.
fn add_placeholders(conn: &Connection) -> rusqlite::Result<()> {
    let tables = "SELECT sql FROM sqlite_schema WHERE type = 'table' AND rootpage > 0";
    let tables: Vec<String> =
        conn.prepare(tables)?.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
    let flags = FunctionFlags::SQLITE_UTF8
        | FunctionFlags::SQLITE_DETERMINISTIC
        | FunctionFlags::SQLITE_INNOCUOUS;
    let unavailable = |_: &mut Context<'_>| -> rusqlite::Result<i64> {
        Err(rusqlite::Error::UserFunctionError("the schema uses an unknown function".into()))
    };
    let known = "SELECT 1 FROM pragma_function_list WHERE name = ?1 COLLATE NOCASE";
    let mut names: Vec<&str> =
        tables.iter().flat_map(|sql| schema_text::functions_of(sql)).collect();
    names.sort_unstable();
    names.dedup();
    for name in names {
        if !conn.prepare_cached(known)?.exists([name])? {
            // Some of these words are not functions. If one is, the rebuild reports its absence.
            let _ = conn.create_scalar_function(name, -1, flags, unavailable);
        }
    }
    collation::define_missing(conn)
}

/// The URI with which `VACUUM INTO` reserves the space for checksums in the file at `path`.
fn uri(path: &Path) -> String {
    let mut uri = "file:".to_owned();
    for byte in path.as_os_str().as_bytes() {
        let _ = write!(uri, "%{byte:02x}");
    }
    format!("{uri}?reserve={RESERVED_BYTES}")
}
