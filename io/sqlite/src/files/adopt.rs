//! Validates an external SQLite file and converts it into a shard copy, for restores.
//!
//! The file is untrusted. It gets a full integrity check, because corruption that surfaced later
//! would be on every copy. Schema objects that the engine would refuse to create are rejected with
//! the same messages.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use quorate_engine::feed::TABLE as FEED;
use quorate_engine::{Fault, MetadataRecord};
use quorate_sql::Position;
use rusqlite::config::DbConfig;
use rusqlite::limits::Limit;
use rusqlite::{Connection, OpenFlags, OptionalExtension as _};
use thiserror::Error;

use super::convert::{Check, convert};
use super::integrity;
use super::open::{
    self, FORMAT, META, Meta, RECORDS, io_fault, is_internal_table, write_meta, write_records,
};
use super::purge::purge_deleted_rows;
use crate::checksum::wal_mark::WalMark;
use crate::checksum::{self, MAGIC};
use crate::errors::{code_and_message, fault};
use crate::execute::{authorizer, extensions, schema_text};
use crate::ffi::memory;
use crate::replicate::hash::table_fault;
use crate::replicate::outline;
use crate::replicate::schema::find_forbidden_name;
use crate::replicate::tables::{TableError, TableInfo, quoted};
use quorate_sql::lexer::Token;

/// Why a file cannot be used as the content of a shard.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
pub enum AdoptError {
    /// The file has no SQLite header.
    #[error("the file is not a SQLite database")]
    NotADatabase,
    /// SQLite found the file to be corrupt, and gave this description.
    #[error("the database file is corrupt: {0}")]
    Corrupt(String),
    /// The file has a newer format.
    #[error("the file was written by a newer version: {0}")]
    NewerVersion(String),
    /// The file contains something that cannot be replicated.
    #[error("the database cannot be replicated: {0}")]
    Unsupported(String),
    /// The file could not be read or written.
    #[error(transparent)]
    Failed(Fault),
}

impl From<rusqlite::Error> for AdoptError {
    fn from(error: rusqlite::Error) -> Self {
        fault(error).into()
    }
}

impl From<Fault> for AdoptError {
    fn from(fault: Fault) -> Self {
        match fault {
            Fault::Corrupt(text) => Self::Corrupt(text),
            other => Self::Failed(other),
        }
    }
}

/// Validates a database file and converts it into a copy without a log position. The file must not
/// be open elsewhere. Afterwards it is durable and has no journal or WAL. `foreign_keys` is the
/// setting for a plain SQLite file, which does not store one.
///
/// # Errors
/// [`AdoptError`]. The file may have been modified.
pub fn adopt(path: &Path, foreign_keys: bool) -> Result<(), AdoptError> {
    let conn = open_upload(path)?;
    check_collations(&conn)?;
    check_integrity(&conn)?;
    check_schema(&conn)?;
    let backed_up = open::read_meta(&conn).ok().map(|meta| meta.at.index);
    reset_internal_tables(&conn, foreign_keys)?;
    outline::record_origin(&conn, backed_up).map_err(table_fault)?;
    rebuild(conn, path, |_| Ok(()))
}

/// Like [`adopt`], for a snapshot of a copy that is to become a clone. It also loses the
/// remnants of its deleted rows. The engine has accepted its content, so only its
/// structure is checked, as that of any donor's copy is.
///
/// # Errors
/// As for [`adopt`].
pub fn adopt_clone(path: &Path) -> Result<(), AdoptError> {
    let conn = open_upload(path)?;
    purge_deleted_rows(path)?;
    reset_internal_tables(&conn, true)?;
    rebuild(conn, path, integrity::check_integrity)
}

fn open_upload(path: &Path) -> Result<Connection, AdoptError> {
    check_header(path)?;
    // If this fails, opening the engine fails too and reports the reason.
    let _ = memory::install();
    // Any checksums in the file may be stale, so they are ignored.
    let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
    let conn = configure_standalone(Connection::open_with_flags(path, flags)?, "OFF")?;
    integrity::enlarge_cache(&conn)?;
    let encoding: String = conn.query_row("PRAGMA encoding", [], |row| row.get(0))?;
    if encoding != "UTF-8" {
        return Err(AdoptError::Unsupported(format!(
            "its text encoding is {encoding}, not UTF-8; export it with `.dump` and import that \
             into a new file"
        )));
    }
    // The feed of another history must not be continued.
    conn.execute_batch(&format!("DROP TABLE IF EXISTS {FEED}"))
        .map_err(|error| invalid_internal_table(FEED, &error))?;
    Ok(conn)
}

/// Gives the file the internal tables of a new copy. It keeps its own `foreign_keys` if it has that.
fn reset_internal_tables(conn: &Connection, foreign_keys: bool) -> Result<(), AdoptError> {
    let foreign_keys = drop_internal_tables(conn)?.unwrap_or(foreign_keys);
    conn.execute_batch(&open::create_tables_sql())
        .map_err(|error| invalid_internal_table(RECORDS, &error))?;
    // Left by SQLite before 3.8.1. ANALYZE would empty it on the owner only.
    conn.execute_batch("DROP TABLE IF EXISTS sqlite_stat3")?;
    Ok(write_meta(conn, &Meta { at: Position::default(), foreign_keys })?)
}

fn rebuild(conn: Connection, path: &Path, check: Check) -> Result<(), AdoptError> {
    conn.close().map_err(|(_, error)| error)?;
    WalMark::remove(&open::with_suffix(path, "-wal"));
    convert(path, check)?;
    Ok(sync(path)?)
}

/// Checks that a staged file is a valid copy, and verifies all its pages.
///
/// # Errors
/// The file is not a copy, or cannot be read.
pub fn check_adopted(path: &Path) -> Result<(), Fault> {
    checksum::verify_file(path)?;
    let conn = open_standalone(path)?;
    open::check_format(&conn)?;
    close(conn, path)
}

/// Writes the log position and all metadata records into a staged file. Idempotent.
///
/// # Errors
/// The file is not a copy, or cannot be written.
pub fn write_position(path: &Path, at: Position, records: &[MetadataRecord]) -> Result<(), Fault> {
    let conn = open_standalone(path)?;
    let meta = open::check_format(&conn)?;
    let write = || {
        conn.execute_batch(&format!("BEGIN; DELETE FROM {RECORDS}"))?;
        write_records(&conn, records)?;
        write_meta(&conn, &Meta { at, ..meta })?;
        conn.execute_batch("COMMIT")
    };
    write().map_err(fault)?;
    close(conn, path)
}

/// Opens a copy that no engine uses.
fn open_standalone(path: &Path) -> Result<Connection, Fault> {
    let conn = open::connect_with_checksums(path, OpenFlags::SQLITE_OPEN_READ_WRITE)?;
    configure_standalone(conn, "FULL").map_err(fault)
}

/// Selects a rollback journal, so that no other files remain after closing.
fn configure_standalone(conn: Connection, synchronous: &str) -> rusqlite::Result<Connection> {
    extensions::install(&conn)?;
    conn.set_limit(Limit::SQLITE_LIMIT_COLUMN, open::COLUMNS_MAX)?;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_DEFENSIVE, true)?;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_TRUSTED_SCHEMA, false)?;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_TRIGGER, false)?;
    conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
    conn.execute_batch("PRAGMA cell_size_check = ON")?;
    conn.execute_batch(&format!(
        "PRAGMA synchronous = {synchronous}; PRAGMA ignore_check_constraints = ON"
    ))?;
    conn.query_row("PRAGMA journal_mode = DELETE", [], |_| Ok(()))?;
    Ok(conn)
}

fn close(conn: Connection, path: &Path) -> Result<(), Fault> {
    conn.close().map_err(|(_, error)| fault(error))?;
    sync(path)
}

fn sync(path: &Path) -> Result<(), Fault> {
    File::open(path).and_then(|file| file.sync_all()).map_err(|error| io_fault(path, &error))
}

fn check_header(path: &Path) -> Result<(), AdoptError> {
    let mut head = [0; 100];
    let read = File::open(path).and_then(|mut file| file.read_exact(&mut head));
    match read {
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => {
            return Err(AdoptError::NotADatabase);
        }
        other => other.map_err(|error| AdoptError::Failed(io_fault(path, &error)))?,
    }
    if !head.starts_with(MAGIC) {
        return Err(AdoptError::NotADatabase);
    }
    // Bytes 18 and 19 are the write and read format versions; 2 means WAL.
    match head[18].max(head[19]) {
        0..=2 => Ok(()),
        version => Err(AdoptError::NewerVersion(format!("SQLite file format {version}"))),
    }
}

/// Refuses an index that is ordered by another application's collation. It could be neither checked
/// nor maintained.
fn check_collations(conn: &Connection) -> Result<(), AdoptError> {
    const BUILT_IN: [&str; 3] = ["BINARY", "NOCASE", "RTRIM"];
    let is_unknown = |name: &str| !BUILT_IN.iter().any(|known| name.eq_ignore_ascii_case(known));
    let mut statement = conn.prepare(
        "SELECT iif(i.origin = 'c', 'index ' || i.name, 'table ' || t.name), c.coll
         FROM sqlite_schema AS t, pragma_index_list(t.name) AS i, pragma_index_xinfo(i.name) AS c
         WHERE t.type = 'table' AND t.rootpage > 0 AND c.key",
    )?;
    let mut rows = statement.query([])?;
    let (object, collation): (String, String) = loop {
        let Some(row) = rows.next()? else { return Ok(()) };
        if is_unknown(&String::from_utf8_lossy(row.get_ref(1)?.as_bytes().unwrap_or_default())) {
            break (row.get(0)?, row.get(1)?);
        }
    };
    // The remedy replaces every unknown collation, in each spelling that the schema uses.
    let mut clauses = std::collections::BTreeSet::new();
    let mut statement =
        conn.prepare("SELECT CAST(sql AS BLOB) FROM sqlite_schema WHERE sql NOT NULL")?;
    for sql in statement.query_map([], |row| row.get::<_, Vec<u8>>(0))? {
        let sql = String::from_utf8_lossy(&sql?).into_owned();
        let tokens: Vec<Token<'_>> = schema_text::significant_tokens(&sql).collect();
        for pair in tokens.windows(2) {
            if let [Token::Word(first), Token::Word(last) | Token::Quoted(last)] = pair
                && pair[0].is("collate")
                && is_unknown(last.trim_matches(['"', '\'', '`', '[', ']']))
            {
                let offset = |part: &str| part.as_ptr().addr() - sql.as_ptr().addr();
                clauses.insert(sql[offset(first)..offset(last) + last.len()].replace('\'', "''"));
            }
        }
    }
    // In this order, a name is replaced before any of its prefixes.
    let replaced = clauses.iter().rev().fold("sql".to_owned(), |sql, clause| {
        format!("replace({sql}, '{clause}', 'COLLATE BINARY')")
    });
    Err(AdoptError::Unsupported(format!(
        "{object} is ordered by the collation {collation}, which only the program that made the \
         file has. To use BINARY instead (or NOCASE, if case should not matter), open a copy of \
         the file in the sqlite3 shell, enter these lines, and import dump.sql:\n\
         .dbconfig defensive off\n\
         PRAGMA writable_schema = ON;\n\
         UPDATE sqlite_schema SET sql = {replaced};\n\
         PRAGMA writable_schema = RESET;\n\
         .once dump.sql\n\
         .dump --preserve-rowids"
    )))
}

fn check_integrity(conn: &Connection) -> Result<(), AdoptError> {
    let check = || {
        extensions::vector_index::rebuild_all(conn)?;
        check_rebuilding_fts(conn)
    };
    let report = check().map_err(|error| match code_and_message(&error) {
        // An index or a generated column needs a function or a collation that is missing.
        (code, message) if code & 0xff == rusqlite::ffi::SQLITE_ERROR => {
            AdoptError::Unsupported(format!(
                "its schema cannot be evaluated: {message}; with the program that made the file, \
                 drop the index or generated column that needs this"
            ))
        }
        _ => error.into(),
    })?;
    if report == "ok" {
        return Ok(());
    }
    // Another SQLite version may have computed expression indexes differently. Before 3.52, for
    // example, a REAL converted to text had fewer digits.
    conn.execute_batch("REINDEX EXPRESSIONS")?;
    if check()? == "ok" {
        return Ok(());
    }
    // An index on a double-quoted name indexed a string literal until a column of that name was
    // added.
    conn.execute_batch("REINDEX").map_err(|_| AdoptError::Corrupt(report.clone()))?;
    if check()? == "ok" { Ok(()) } else { Err(AdoptError::Corrupt(report)) }
}

/// The first problem that an integrity check finds, or `ok`. FTS5 indexes that disagree with their
/// content are rebuilt, because older versions of SQLite split some texts into other tokens.
fn check_rebuilding_fts(conn: &Connection) -> rusqlite::Result<String> {
    let mut rebuilt = std::collections::BTreeSet::new();
    loop {
        // Virtual tables are checked last, so the tables that hold their content are intact.
        let report: String = conn.query_row("PRAGMA integrity_check(1)", [], |row| row.get(0))?;
        let table =
            report.strip_prefix("malformed inverted index for FTS5 table main.").map(quoted);
        let Some(table) = table.filter(|table| rebuilt.insert(table.clone())) else {
            return Ok(report);
        };
        if conn.execute(&format!("INSERT INTO {table}({table}) VALUES('rebuild')"), []).is_err() {
            return Ok(report);
        }
    }
}

fn check_schema(conn: &Connection) -> Result<(), AdoptError> {
    let mut statement =
        conn.prepare("SELECT type, name, coalesce(sql, ''), rootpage FROM sqlite_schema")?;
    let mut rows = statement.query([])?;
    while let Some(row) = rows.next()? {
        let (kind, name): (String, String) = (row.get(0)?, row.get(1)?);
        if !["table", "view"].contains(&kind.as_str()) || is_internal_table(&name) {
            continue;
        }
        // Column names come from this text, so it must be valid UTF-8.
        let Ok(sql) = row.get::<_, String>(2) else {
            return Err(AdoptError::Unsupported(format!(
                "{kind} {name}: its CREATE statement is not valid UTF-8; recreate it in UTF-8"
            )));
        };
        if kind == "view" {
            continue;
        }
        let root = row.get::<_, Option<i64>>(3)?.unwrap_or(0);
        if root == 0 {
            check_module(&name, &sql)?;
            continue;
        }
        TableInfo::load_checked(conn, &name).map_err(|error| match error {
            TableError::Unsupported(reason) => AdoptError::Unsupported(reason),
            TableError::Sql(error) => error.into(),
        })?;
    }
    find_forbidden_name(conn)?.map_or(Ok(()), |reason| Err(AdoptError::Unsupported(reason)))
}

/// Checks that a virtual table uses a supported module.
fn check_module(name: &str, sql: &str) -> Result<(), AdoptError> {
    let module = schema_text::module_of(sql)
        .ok_or_else(|| format!("virtual table {name}: its module name cannot be parsed"));
    module
        .and_then(|module| authorizer::check_module(name, module))
        .map_err(AdoptError::Unsupported)
}

/// Drops the position and the records of another log, which are meaningless here. Returns the copy's
/// `foreign_keys` setting, or `None` if this is a plain database.
fn drop_internal_tables(conn: &Connection) -> Result<Option<bool>, AdoptError> {
    let kind: Option<String> = conn
        .query_row("SELECT type FROM sqlite_schema WHERE name = ?1", [META], |row| row.get(0))
        .optional()?;
    if kind.is_none() {
        return Ok(None);
    }
    let invalid = |error| invalid_internal_table(META, &error);
    let read = |column: &str| {
        let sql = format!("SELECT {column} FROM {META} WHERE id = 1");
        conn.query_row(&sql, [], |row| row.get::<_, i64>(0)).map_err(invalid)
    };
    let format = read("format")?;
    if format > FORMAT {
        return Err(AdoptError::NewerVersion(format!(
            "the copy has format {format}, but this version supports format {FORMAT}"
        )));
    }
    let foreign_keys = read("foreign_keys")? != 0;
    conn.execute_batch(&format!("DROP TABLE {META}; DROP TABLE {RECORDS}")).map_err(invalid)?;
    Ok(Some(foreign_keys))
}

fn invalid_internal_table(table: &str, error: &rusqlite::Error) -> AdoptError {
    AdoptError::Unsupported(format!("{table} is not a valid Quorate internal table: {error}"))
}
