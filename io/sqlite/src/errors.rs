//! Maps SQLite errors to the engine's `SqlError` and `Fault`.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{self, Path};

use quorate_engine::Fault;
use quorate_sql::{Position, SqlError, SqlErrorKind};
use rusqlite::{Error, ffi};

use super::checksum::damage;
use super::ffi::{stack, temp};
use quorate_system::open_files;

/// With fewer free descriptors than this, a failure to open a file is put down to their limit.
/// Others may have been closed since the failure.
const FEW_FILES: u64 = 16;

/// Why a transaction stopped: an error for the client, or an engine fault.
#[derive(Debug)]
pub(super) enum ExecError {
    /// The transaction has failed.
    Sql(SqlError),
    /// The engine has failed.
    Fault(Fault),
}

impl From<Fault> for ExecError {
    fn from(fault: Fault) -> Self {
        Self::Fault(fault)
    }
}

/// Runs `work` and turns a panic into its message. After a panic the caller must drop any state
/// that `work` used.
pub fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let message = panic.downcast_ref::<&str>().map(ToString::to_string);
        let message = message.or_else(|| panic.downcast_ref::<String>().cloned());
        format!("the SQL engine panicked: {}", message.as_deref().unwrap_or("no message"))
    })
}

/// Runs `work` and turns a panic into a fault.
pub fn panic_to_fault<T>(work: impl FnOnce() -> Result<T, Fault>) -> Result<T, Fault> {
    catch_panic(work).unwrap_or_else(|message| Err(Fault::Io(message)))
}

/// How a fault names a file. Faults reach clients, which must not learn where the data directory is,
/// so the path of a shard's file starts at `shards`.
pub fn fault_path(path: &Path) -> path::Display<'_> {
    let shards = path.ancestors().find(|dir| dir.ends_with("shards"));
    let relative = shards.and_then(Path::parent).and_then(|data| path.strip_prefix(data).ok());
    relative.unwrap_or(path).display()
}

/// A transaction error raised by Quorate rather than by SQLite.
pub(super) fn refusal(kind: SqlErrorKind, message: impl Into<String>) -> ExecError {
    ExecError::Sql(SqlError::new(kind, 0, message))
}

/// SQLite's extended result code and message. The code is 0 for an error from rusqlite itself.
pub(super) fn code_and_message(error: &Error) -> (i32, String) {
    let error = unclassified(error);
    (error.code, error.to_string())
}

fn unclassified(error: &Error) -> SqlError {
    let new = |code, message| SqlError::new(SqlErrorKind::Statement, code, message);
    match error {
        Error::SqliteFailure(failure, message) => {
            new(failure.extended_code.get(), message.clone().unwrap_or_else(|| failure.to_string()))
        }
        Error::SqlInputError { error, msg, offset, sql } => {
            let near = usize::try_from(*offset).ok().and_then(|offset| sql.get(offset..));
            let near = near.map(excerpt).filter(|near| !near.is_empty()).map(Box::from);
            SqlError { near, ..new(error.extended_code.get(), msg.clone()) }
        }
        other => new(0, other.to_string()),
    }
}

/// The first 40 characters of the SQL at an error's position.
fn excerpt(sql: &str) -> &str {
    let end = sql.char_indices().nth(40).map_or(sql.len(), |(at, _)| at);
    sql[..end].trim_end()
}

/// Why this thread has been refused memory since the last call, unless that was for its own budget.
pub(super) fn take_refusal() -> Option<SqlError> {
    let too_deep = || SqlError::new(SqlErrorKind::Statement, ffi::SQLITE_ERROR, stack::TOO_DEEP);
    crate::tenant::take_refusal().or(stack::take_refusal().then(too_deep))
}

/// Classifies an error from running a client statement.
pub(super) fn exec_error(error: &Error) -> ExecError {
    use SqlErrorKind as K;
    let SqlError { code, message, near, .. } = unclassified(error);
    if matches!(code & 0xff, ffi::SQLITE_NOMEM | ffi::SQLITE_INTERRUPT)
        && let Some(refusal) = take_refusal()
    {
        return ExecError::Sql(refusal);
    }
    let kind = match code & 0xff {
        ffi::SQLITE_CONSTRAINT if code == ffi::SQLITE_CONSTRAINT_DATATYPE => K::Type,
        ffi::SQLITE_CONSTRAINT => K::Constraint,
        ffi::SQLITE_MISMATCH => K::Type,
        ffi::SQLITE_TOOBIG => K::TooLarge,
        ffi::SQLITE_INTERRUPT => K::Timeout,
        ffi::SQLITE_NOMEM => K::Memory,
        ffi::SQLITE_READONLY => K::ReadOnly,
        ffi::SQLITE_AUTH => K::Unsupported,
        ffi::SQLITE_FULL | ffi::SQLITE_BUSY | ffi::SQLITE_PROTOCOL => K::Engine,
        // A virtual table's integrity check reports a corrupt index with this code.
        ffi::SQLITE_CORRUPT if code == ffi::SQLITE_CORRUPT_VTAB => K::Engine,
        ffi::SQLITE_IOERR | ffi::SQLITE_CORRUPT | ffi::SQLITE_NOTADB | ffi::SQLITE_CANTOPEN => {
            return ExecError::Fault(fault_from_code(code, message));
        }
        _ => K::Statement,
    };
    let message = match kind {
        K::Memory => "the statement exceeded its memory limit".to_owned(),
        K::Engine if code == ffi::SQLITE_FULL => temp::take_refusal().unwrap_or(message),
        _ => message,
    };
    ExecError::Sql(SqlError { near, ..SqlError::new(kind, code, message) })
}

/// The error for a statement that would enlarge its database beyond `quota` bytes.
pub(super) fn database_too_large(quota: u64) -> SqlError {
    quota_error("the database", quota, "delete rows")
}

/// The error for a statement that is stopped because `subject` outgrows a quota of `quota` bytes.
pub(super) fn quota_error(subject: &str, quota: u64, remedy: &str) -> SqlError {
    let message = format!(
        "database or disk is full: {subject} would exceed the quota of {} MB; {remedy}, or have an \
         admin raise maxSize",
        quota / 1_000_000
    );
    SqlError::new(SqlErrorKind::Quota, SqlError::SQLITE_FULL, message)
}

/// Converts an error into an engine fault.
pub(super) fn fault(error: Error) -> Fault {
    let (code, message) = code_and_message(&error);
    fault_from_code(code, message)
}

/// Whether the text of a [`Fault::Corrupt`] reports only that a row has no index entry.
pub(super) fn is_missing_index_entry(text: &str) -> bool {
    text.contains(&format!("(SQLite's code {})", ffi::SQLITE_CORRUPT_INDEX))
}

fn fault_from_code(code: i32, message: String) -> Fault {
    let message = match message.split_once(": ") {
        // rusqlite appends the path.
        Some((cause, file)) if code & 0xff == ffi::SQLITE_CANTOPEN => {
            format!("{cause}: {}", fault_path(Path::new(file)))
        }
        _ => message,
    };
    let text = format!("{message} (SQLite's code {code})");
    match code & 0xff {
        ffi::SQLITE_IOERR if code == ffi::SQLITE_IOERR_DATA => damage::latest(),
        ffi::SQLITE_FULL => Fault::Full(text),
        ffi::SQLITE_CANTOPEN if open_files::free() < FEW_FILES => Fault::FileLimit(text),
        ffi::SQLITE_CORRUPT | ffi::SQLITE_NOTADB => Fault::Corrupt(text),
        _ => Fault::Io(text),
    }
}

/// Classifies an error from applying effects. Data and schema errors mean that the copy diverged.
pub(super) fn apply_fault(error: &Error, at: Position) -> Fault {
    let (code, message) = code_and_message(error);
    match code & 0xff {
        ffi::SQLITE_ERROR
        | ffi::SQLITE_CONSTRAINT
        | ffi::SQLITE_MISMATCH
        | ffi::SQLITE_SCHEMA
        | ffi::SQLITE_RANGE => Fault::Conflict { at, reason: message },
        _ => fault_from_code(code, message),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{SqliteReader, io_fault};

    #[test]
    fn faults_do_not_reveal_the_data_directory() {
        let path = Path::new("/no/shards/such place/shards/2/1/copy.sqlite");
        let unopened = SqliteReader::open(path).map(drop).unwrap_err();
        for fault in [unopened, io_fault(path, &std::io::ErrorKind::NotFound.into())] {
            let text = fault.to_string();
            assert!(text.contains(" shards/2/1/copy.sqlite") && !text.contains("place"), "{text}");
        }
    }
}
