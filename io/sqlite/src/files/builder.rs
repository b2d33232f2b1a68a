//! Builds a plain SQLite database from an untrusted script, so that it can be restored.

use std::env;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use rusqlite::config::DbConfig;
use rusqlite::hooks::{AuthAction, AuthContext, Authorization};
use rusqlite::{Connection, OpenFlags, ffi};
use rustix::fs::{Access, access};
use thiserror::Error;

use crate::errors::code_and_message;
use crate::execute::extensions;
use crate::ffi::{checksum_vfs, memory};
use quorate_sql::lexer::Tokens;

/// The pragmas that affect the content of the database. All others are ignored.
#[rustfmt::skip]
const CONTENT_PRAGMAS: [&str; 11] = [
    "application_id", "case_sensitive_like", "data_version", "defer_foreign_keys", "foreign_keys",
    "ignore_check_constraints", "legacy_alter_table", "page_size", "recursive_triggers",
    "user_version", "writable_schema",
];

/// Why a statement failed, or the database could not be written.
#[derive(Clone, PartialEq, Eq, Debug, Error)]
#[error("{0}")]
pub struct BuildError(String);

impl From<rusqlite::Error> for BuildError {
    fn from(error: rusqlite::Error) -> Self {
        let (code, message) = code_and_message(&error);
        Self(match code & 0xff {
            ffi::SQLITE_AUTH => "a script may not access other files".to_owned(),
            ffi::SQLITE_FULL | ffi::SQLITE_IOERR => scratch_problem(&message),
            _ => message,
        })
    }
}

/// The directory for large temporary files of commands: `TMPDIR`, or else `/var/tmp`, because `/tmp`
/// is often kept in memory.
#[must_use]
pub fn scratch_directory() -> PathBuf {
    let use_disk = env::var_os("TMPDIR").is_none() && access("/var/tmp", Access::WRITE_OK).is_ok();
    if use_disk { PathBuf::from("/var/tmp") } else { env::temp_dir() }
}

/// Creates a directory in `parent` that only this user can read, and that is deleted when it is dropped.
///
/// # Errors
/// It cannot be created. The message names `parent`.
pub fn private_directory(parent: &std::path::Path) -> Result<tempfile::TempDir, String> {
    use std::os::unix::fs::PermissionsExt as _;
    let private = std::fs::Permissions::from_mode(0o700);
    let dir = tempfile::Builder::new().prefix(".quorate-").permissions(private).tempdir_in(parent);
    dir.map_err(|error| format!("cannot write to {}: {error}", parent.display()))
}

fn scratch_problem(error: &impl std::fmt::Display) -> String {
    let directory = scratch_directory();
    format!("cannot write to {}: {error} (TMPDIR selects another directory)", directory.display())
}

/// A new database in a file without a name, which disappears however the process ends. Statements
/// run as in the `sqlite3` shell, except that they cannot access other files.
pub struct DatabaseBuilder {
    conn: Connection,
    file: File,
}

impl DatabaseBuilder {
    /// Creates an empty database in [`scratch_directory`].
    ///
    /// # Errors
    /// The file cannot be created.
    pub fn new() -> Result<Self, BuildError> {
        // Only engines need the allocator, but it cannot be installed once SQLite is in use.
        let _ = memory::install();
        let random = getrandom::u64().map_err(|error| BuildError(error.to_string()))?;
        let path = scratch_directory().join(format!("quorate-{random:016x}.sqlite"));
        let io_error = |error: std::io::Error| BuildError(scratch_problem(&error));
        let file = File::options().read(true).write(true).create_new(true).mode(0o600).open(&path);
        let file = file.map_err(io_error)?;
        let flags = OpenFlags::SQLITE_OPEN_READ_WRITE | OpenFlags::SQLITE_OPEN_NO_MUTEX;
        let conn = Connection::open_with_flags(&path, flags);
        fs::remove_file(&path).map_err(io_error)?;
        let mut conn = conn?;
        // This spares the server a rebuild of the file.
        checksum_vfs::reserve_space(&conn)?;
        extensions::install(&conn)?;
        conn.set_db_config(DbConfig::SQLITE_DBCONFIG_ENABLE_FKEY, false)?;
        // The journal holds only pages that existed before a transaction, so a dump's is tiny.
        conn.query_row("PRAGMA journal_mode = MEMORY", [], |_| Ok(()))?;
        conn.query_row("PRAGMA locking_mode = EXCLUSIVE", [], |_| Ok(()))?;
        // Setting `user_version` writes the header, which even an empty database needs.
        conn.execute_batch(
            "PRAGMA synchronous = OFF; PRAGMA cache_size = -32768; PRAGMA user_version = 0",
        )?;
        conn.authorizer(Some(authorize))?;
        Ok(Self { conn, file })
    }

    /// Runs one statement and discards its rows.
    ///
    /// # Errors
    /// The statement failed.
    pub fn execute(&self, sql: &str) -> Result<(), BuildError> {
        // A new file has no space to reclaim. SQLite rejects `VACUUM INTO` like `ATTACH`.
        let mut tokens = Tokens(sql);
        if tokens.next_significant().is_some_and(|first| first.is("vacuum"))
            && !tokens.any(|token| token.is("into"))
        {
            return Ok(());
        }
        let mut statement = self.conn.prepare(sql)?;
        let mut rows = statement.raw_query();
        while rows.next()?.is_some() {}
        Ok(())
    }

    /// Whether a transaction is open.
    #[must_use]
    pub fn in_transaction(&self) -> bool {
        !self.conn.is_autocommit()
    }

    /// Whether the schema is empty.
    ///
    /// # Errors
    /// The schema cannot be read.
    pub fn is_empty(&self) -> Result<bool, BuildError> {
        Ok(!self.conn.prepare("SELECT 1 FROM main.sqlite_schema")?.exists([])?)
    }

    /// Closes the database and returns its file. An open transaction is rolled back.
    ///
    /// # Errors
    /// The database cannot be closed.
    pub fn finish(self) -> Result<File, BuildError> {
        self.conn.close().map_err(|(_, error)| error)?;
        Ok(self.file)
    }
}

fn authorize(context: AuthContext<'_>) -> Authorization {
    match context.action {
        AuthAction::Attach { .. } => Authorization::Deny,
        // `ATTACH` with an expression instead of a literal.
        AuthAction::Unknown { code: ffi::SQLITE_ATTACH, .. } => Authorization::Deny,
        AuthAction::Pragma { pragma_name, .. }
            if !CONTENT_PRAGMAS.iter().any(|name| pragma_name.eq_ignore_ascii_case(name)) =>
        {
            Authorization::Ignore
        }
        _ => Authorization::Allow,
    }
}
