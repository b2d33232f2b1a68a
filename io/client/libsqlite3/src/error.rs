//! Errors as SQLite's result codes and messages.

use quorate_client::pointer_file::OpenError;
use quorate_sql::connection::ConnectionError;
use quorate_sql::{Applied, Loss, RequestError, SqlError, SqlErrorKind};

/// Result codes; see <https://www.sqlite.org/rescode.html>.
pub(crate) mod code {
    pub(crate) const OK: i32 = 0;
    pub(crate) const ERROR: i32 = 1;
    pub(crate) const ABORT: i32 = 4;
    pub(crate) const BUSY: i32 = 5;
    pub(crate) const NOMEM: i32 = 7;
    pub(crate) const READONLY: i32 = 8;
    pub(crate) const INTERRUPT: i32 = 9;
    pub(crate) const IOERR: i32 = 10;
    pub(crate) const NOTFOUND: i32 = 12;
    pub(crate) const CANTOPEN: i32 = 14;
    pub(crate) const SCHEMA: i32 = 17;
    pub(crate) const TOOBIG: i32 = 18;
    pub(crate) const MISUSE: i32 = 21;
    pub(crate) const AUTH: i32 = 23;
    pub(crate) const ROW: i32 = 100;
    pub(crate) const DONE: i32 = 101;
    pub(crate) const IOERR_READ: i32 = 266;
    pub(crate) const ABORT_ROLLBACK: i32 = 516;
    pub(crate) const CONSTRAINT_FOREIGNKEY: i32 = 787;
}

/// SQLite's message for [`code::READONLY`].
pub(crate) const READONLY_MESSAGE: &str = "attempt to write a readonly database";

pub(crate) type Result<T> = std::result::Result<T, Error>;

/// An extended result code and its message.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Error {
    pub(crate) code: i32,
    pub(crate) message: String,
}

impl From<OpenError> for Error {
    fn from(error: OpenError) -> Self {
        Self::new(code::CANTOPEN, error)
    }
}

impl Error {
    pub(crate) fn new(code: i32, message: impl ToString) -> Self {
        Self { code, message: message.to_string() }
    }

    pub(crate) fn interrupted() -> Self {
        Self::new(code::INTERRUPT, "interrupted")
    }

    pub(crate) fn in_doubt() -> Self {
        Self::new(code::MISUSE, "a callback of an earlier call has not returned")
    }

    pub(crate) fn unsupported(feature: &str) -> Self {
        Self::new(code::ERROR, format!("{feature} is not supported on a Quorate database"))
    }
}

impl From<ConnectionError> for Error {
    fn from(error: ConnectionError) -> Self {
        use ConnectionError as E;
        let code = match error {
            E::Request(error) => return error.into(),
            E::Lost(Loss::Conflict(error)) | E::LostAtCommit(Loss::Conflict(error)) => {
                return error.into();
            }
            E::DeferredViolation => {
                return Self::new(code::CONSTRAINT_FOREIGNKEY, "FOREIGN KEY constraint failed");
            }
            E::ReadOnlyTransaction => return Self::new(code::READONLY, READONLY_MESSAGE),
            E::NestedBegin | E::NothingToCommit | E::NothingToRollBack | E::NoSuchSavepoint(_) => {
                code::ERROR
            }
            E::TooManySavepoints => code::TOOBIG,
            E::Lost(_) | E::LostAtCommit(_) => code::ABORT_ROLLBACK,
            E::Outdated | E::InDoubt => code::IOERR,
        };
        Self::new(code, error)
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Self {
        use RequestError as E;
        let code = match error {
            // As after a failed sync of a file, the application must check before it retries.
            _ if error.applied() != Applied::No => code::IOERR,
            E::Sql(error) => return error.into(),
            E::Busy => return Self::new(code::BUSY, "database is locked"),
            E::TransactionLost { .. } => code::ABORT_ROLLBACK,
            E::TooLarge { .. } => code::TOOBIG,
            E::Denied(_) | E::Unauthenticated(_) => code::AUTH,
            E::Cancelled => code::INTERRUPT,
            _ => code::CANTOPEN,
        };
        Self::new(code, error)
    }
}

impl From<SqlError> for Error {
    fn from(SqlError { kind, code, message, .. }: SqlError) -> Self {
        let code = match kind {
            // Drivers discard the message of `SQLITE_NOMEM`, and this process has memory.
            SqlErrorKind::Memory | SqlErrorKind::TooLarge => code::TOOBIG,
            SqlErrorKind::Unsupported => code::ERROR,
            SqlErrorKind::Busy => code::BUSY,
            _ if code != 0 => code,
            SqlErrorKind::Timeout => code::INTERRUPT,
            SqlErrorKind::ReadOnly => code::READONLY,
            _ => code::ERROR,
        };
        Self { code, message }
    }
}

#[cfg(test)]
mod tests {
    use quorate_sql::Position;

    use super::*;

    #[test]
    fn write_that_may_have_been_applied_gets_no_code_that_invites_a_retry() {
        for error in [
            RequestError::Unconfirmed(RequestError::Busy.to_string()).into(),
            RequestError::OutcomeUnknown.into(),
            RequestError::SessionExpired.into(),
            RequestError::CommittedBelowQuorum { at: Position::ZERO }.into(),
            RequestError::AlreadyDone { at: Position::ZERO }.into(),
            ConnectionError::InDoubt,
        ] {
            assert_eq!(Error::from(error).code, code::IOERR);
        }
    }
}
