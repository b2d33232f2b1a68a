//! Errors, and their SQLSTATE codes.
//!
//! Drivers repeat a transaction after [`Code::RETRY`], so that code means that nothing was applied.

use std::io;

use pgwire::messages::response::{ErrorResponse, NoticeResponse};
use quorate_sql::connection::ConnectionError;
use quorate_sql::{Applied, Loss, RequestError, SqlError, SqlErrorKind};

/// Ends the message of each error that PostgreSQL's dialect may have caused.
pub(crate) const DIALECT: &str =
    "Quorate runs SQLite's SQL, without PostgreSQL's dialect and catalogs";
/// A longer message is cut short. It may quote a statement of any length.
const MESSAGE_BYTES_MAX: usize = 4096;

/// An SQLSTATE from <https://www.postgresql.org/docs/current/errcodes-appendix.html>.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Code(pub(crate) &'static str);

impl Code {
    /// The credentials are wrong.
    pub const INVALID_PASSWORD: Self = Self("28P01");
    /// The client may not connect in this way.
    pub const NOT_AUTHORIZED: Self = Self("28000");
    /// This server cannot serve at the moment. Drivers try their next host.
    pub const CANNOT_CONNECT_NOW: Self = Self("57P03");
    /// The database does not exist, or is hidden from the client.
    pub const UNKNOWN_DATABASE: Self = Self("3D000");

    pub(crate) const CONNECTION_FAILURE: Self = Self("08006");
    pub(crate) const PROTOCOL_VIOLATION: Self = Self("08P01");
    pub(crate) const UNSUPPORTED: Self = Self("0A000");
    pub(crate) const OUT_OF_RANGE: Self = Self("22003");
    pub(crate) const INVALID_DATETIME: Self = Self("22007");
    pub(crate) const INVALID_ENCODING: Self = Self("22021");
    pub(crate) const INVALID_TEXT: Self = Self("22P02");
    pub(crate) const INVALID_BINARY: Self = Self("22P03");
    pub(crate) const BAD_COPY_DATA: Self = Self("22P04");
    pub(crate) const IN_TRANSACTION: Self = Self("25001");
    pub(crate) const READ_ONLY: Self = Self("25006");
    pub(crate) const NO_TRANSACTION: Self = Self("25P01");
    pub(crate) const FAILED_TRANSACTION: Self = Self("25P02");
    pub(crate) const UNKNOWN_STATEMENT: Self = Self("26000");
    pub(crate) const UNKNOWN_PORTAL: Self = Self("34000");
    pub(crate) const RETRY: Self = Self("40001");
    pub(crate) const COMPLETION_UNKNOWN: Self = Self("40003");
    pub(crate) const SYNTAX: Self = Self("42601");
    pub(crate) const UNKNOWN_OBJECT: Self = Self("42704");
    pub(crate) const TYPE_MISMATCH: Self = Self("42804");
    pub(crate) const UNKNOWN_TYPE: Self = Self("42P18");
    pub(crate) const LIMIT_EXCEEDED: Self = Self("54000");
    pub(crate) const CANCELLED: Self = Self("57014");
    pub(crate) const SHUTDOWN: Self = Self("57P01");

    /// Whether the connection ends, so that a pool replaces it by one to a server that can serve.
    fn is_fatal(self) -> bool {
        self.0.starts_with("08") || self.0.starts_with("28") || self.0.starts_with("57P")
    }

    fn of_sql(error: &SqlError) -> Self {
        // SQLite has one result code for all of these.
        const BY_MESSAGE: [(&str, &str); 8] = [
            ("no such table", "42P01"),
            ("no such column", "42703"),
            ("has no column named", "42703"),
            ("no such function", "42883"),
            ("already exists", "42P07"),
            ("syntax error", "42601"),
            ("unrecognized token", "42601"),
            ("integer overflow", "22003"),
        ];
        Self(match (error.kind, error.code) {
            _ if error.is_conflict() => return Self::RETRY,
            (SqlErrorKind::Constraint, 1555 | 2067 | 2579) => "23505",
            (SqlErrorKind::Constraint, 787) => "23503",
            (SqlErrorKind::Constraint, 1299) => "23502",
            (SqlErrorKind::Constraint, 275) => "23514",
            (SqlErrorKind::Constraint, 1811) => "P0001",
            (SqlErrorKind::Constraint, _) => "23000",
            (SqlErrorKind::Statement, _) => {
                let known = BY_MESSAGE.iter().find(|(part, _)| error.message.contains(part));
                known.map_or("42000", |(_, code)| code)
            }
            (SqlErrorKind::Type, _) => return Self::TYPE_MISMATCH,
            (SqlErrorKind::Unsupported, _) => return Self::UNSUPPORTED,
            (SqlErrorKind::TooLarge, _) => return Self::LIMIT_EXCEEDED,
            (SqlErrorKind::Timeout, _) => return Self::CANCELLED,
            (SqlErrorKind::ReadOnly | SqlErrorKind::OwnerOnly, _) => return Self::READ_ONLY,
            (SqlErrorKind::Memory, _) => "53200",
            (SqlErrorKind::Busy, _) => "53000",
            (SqlErrorKind::Quota, _) | (_, SqlError::SQLITE_FULL) => "53100",
            (SqlErrorKind::Engine, _) => "58000",
        })
    }

    fn of_loss(loss: &Loss) -> Self {
        if let Loss::Statement(error) = loss { Self::of_sql(error) } else { Self::RETRY }
    }

    fn of_request(error: &RequestError) -> Self {
        use RequestError as E;
        match error {
            _ if error.applied() != Applied::No => Self::COMPLETION_UNKNOWN,
            E::Sql(error) => Self::of_sql(error),
            E::TransactionLost { reason } => Self::of_loss(reason),
            E::TooLarge { .. } => Self::LIMIT_EXCEEDED,
            E::Busy => Self("55P03"),
            E::Cancelled => Self::CANCELLED,
            E::Denied(_) => Self("42501"),
            E::Unauthenticated(_) => Self::NOT_AUTHORIZED,
            E::OwnerAway { .. } => Self::READ_ONLY,
            E::UnknownDatabase { .. } | E::UnknownShard { .. } => Self::UNKNOWN_DATABASE,
            E::StaleToken { .. } | E::TokenOfAnotherHistory { .. } => Self::RETRY,
            _ => Self::CANNOT_CONNECT_NOW,
        }
    }
}

/// An error for the client.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Error {
    pub(crate) code: Code,
    pub(crate) message: String,
    /// The name of PostgreSQL's function for this error, by which drivers recognize it.
    routine: Option<&'static str>,
}

impl Error {
    /// An error with this code.
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self { code, message: message.into(), routine: None }
    }

    /// The refusal of something that only PostgreSQL has.
    pub(crate) fn foreign(problem: impl std::fmt::Display) -> Self {
        Self::new(Code::UNSUPPORTED, format!("{problem}; {DIALECT}"))
    }

    pub(crate) fn violation(problem: impl std::fmt::Display) -> Self {
        Self::new(Code::PROTOCOL_VIOLATION, format!("invalid message: {problem}"))
    }

    pub(crate) fn cancelled() -> Self {
        Self::new(Code::CANCELLED, "canceling statement due to user request")
    }

    /// Makes a driver prepare its statement again.
    pub(crate) fn changed_columns() -> Self {
        let message = "cached plan must not change result type; the schema has changed";
        Self { routine: Some("RevalidateCachedQuery"), ..Self::new(Code::UNSUPPORTED, message) }
    }

    /// `describe` gives the message for the failure of a request.
    pub(crate) fn of(error: &ConnectionError, describe: impl Fn(&RequestError) -> String) -> Self {
        use ConnectionError as E;
        let (code, message) = match error {
            E::Request(error) => (Code::of_request(error), describe(error)),
            E::Lost(loss) | E::LostAtCommit(loss) => {
                (Code::of_loss(loss), format!("the transaction was rolled back: {loss}"))
            }
            E::DeferredViolation => (Code("23503"), "FOREIGN KEY constraint failed".to_owned()),
            E::InDoubt | E::Outdated => (Code::COMPLETION_UNKNOWN, error.to_string()),
            E::ReadOnlyTransaction => (Code::READ_ONLY, error.to_string()),
            E::NoSuchSavepoint(_) => (Code("3B001"), error.to_string()),
            E::TooManySavepoints => (Code::LIMIT_EXCEEDED, error.to_string()),
            E::NestedBegin => (Code::IN_TRANSACTION, error.to_string()),
            E::NothingToCommit | E::NothingToRollBack => (Code::NO_TRANSACTION, error.to_string()),
        };
        let is_catalog = message.contains("pg_") || message.contains("information_schema");
        match code.0 {
            "42601" | "42883" => Self::new(code, format!("{message}; {DIALECT}")),
            "42P01" | "42703" if is_catalog => Self::new(code, format!("{message}; {DIALECT}")),
            _ => Self::new(code, message),
        }
    }

    /// The same for a statement whose transaction has been committed. Any other code would deny that.
    pub(crate) fn after_commit(self) -> Self {
        if self.is_fatal() {
            return self;
        }
        let message = format!(
            "the transaction was committed, but its results cannot be sent: {}",
            self.message
        );
        Self::new(Code::COMPLETION_UNKNOWN, message)
    }

    pub(crate) fn is_fatal(&self) -> bool {
        self.code.is_fatal()
    }

    fn fields(&self, severity: &str) -> Vec<(u8, String)> {
        let message = self.message[..self.message.floor_char_boundary(MESSAGE_BYTES_MAX)]
            .replace('\0', "\\0");
        let fields = [(b'S', severity), (b'V', severity), (b'C', self.code.0), (b'M', &message)];
        let fields = fields.into_iter().chain(self.routine.map(|it| (b'R', it)));
        fields.map(|(field, text)| (field, text.to_owned())).collect()
    }

    pub(crate) fn response(&self, is_fatal: bool) -> ErrorResponse {
        ErrorResponse::new(self.fields(if is_fatal { "FATAL" } else { "ERROR" }))
    }

    pub(crate) fn warning(&self) -> NoticeResponse {
        NoticeResponse::new(self.fields("WARNING"))
    }
}

impl From<io::Error> for Error {
    fn from(error: io::Error) -> Self {
        Self::new(Code::CONNECTION_FAILURE, error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use quorate_sql::{Failover, Position};

    use super::*;

    #[test]
    fn only_what_was_not_applied_has_the_code_for_a_retry() {
        let code = |error: ConnectionError| Error::of(&error, ToString::to_string).code;
        for error in [
            RequestError::OutcomeUnknown.into(),
            RequestError::Unconfirmed(String::new()).into(),
            RequestError::SessionExpired.into(),
            RequestError::CommittedBelowQuorum { at: Position::ZERO }.into(),
            ConnectionError::InDoubt,
            ConnectionError::Outdated,
        ] {
            assert_eq!(code(error), Code::COMPLETION_UNKNOWN);
        }
        for error in [
            RequestError::from(SqlError::conflict(0, "a query")).into(),
            ConnectionError::LostAtCommit(Failover::OwnerChanged.into()),
        ] {
            assert_eq!(code(error), Code::RETRY);
        }
    }
}
