//! Maps errors to Hrana's format: a human-readable message and a machine-readable code.

use axum::Json;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use quorate_node::budget::Overloaded;
use quorate_node::connection::ConnectionError;
use quorate_node::sql::{Loss, RequestError};
use serde_json::json;

use super::proto::Error;
use crate::admission::RETRY_AFTER_SECONDS;
use crate::auth::AuthRejection;
use crate::gateway::{Backend, errors};

/// An HTTP-level rejection of a whole request. It leaves the request's stream untouched unless the
/// message says otherwise.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct HranaRejection {
    status: StatusCode,
    pub(super) error: Error,
    /// Value of the `Retry-After` header, in seconds.
    retry_after: Option<u64>,
}

impl HranaRejection {
    pub(super) fn new(status: StatusCode, code: &str, message: impl Into<String>) -> Self {
        Self { status, error: Error::new(code, message), retry_after: None }
    }

    pub(super) fn unavailable(message: impl Into<String>) -> Self {
        Self::new(StatusCode::SERVICE_UNAVAILABLE, "UNAVAILABLE", message)
    }

    pub(super) fn overloaded(error: Overloaded) -> Self {
        let (status, retry_after) = (StatusCode::SERVICE_UNAVAILABLE, Some(RETRY_AFTER_SECONDS));
        Self { status, error: error.into(), retry_after }
    }

    /// A 400 response for a protocol violation.
    pub(super) fn malformed(message: impl Into<String>) -> Self {
        Self::new(StatusCode::BAD_REQUEST, "HRANA_PROTO_ERROR", message)
    }

    /// Maps an error to an HTTP status, because Hrana 1 has no in-band error results.
    pub(super) fn from_error(error: Error) -> Self {
        let status = match error.code.as_str() {
            "UNKNOWN_DATABASE" => StatusCode::NOT_FOUND,
            "AUTH_REQUIRED" => StatusCode::UNAUTHORIZED,
            "SQLITE_AUTH" => StatusCode::FORBIDDEN,
            "BUSY" | "SQLITE_BUSY" => StatusCode::TOO_MANY_REQUESTS,
            "OUTCOME_UNKNOWN" | "COMMITTED_BELOW_QUORUM" | "TRANSACTION_TIMEOUT" => {
                StatusCode::GATEWAY_TIMEOUT
            }
            "NO_QUORUM" | "NO_OWNER" | "OWNER_AWAY" | "TIMED_OUT" | "UNAVAILABLE" => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            "RESPONSE_TOO_LARGE" | "SQLITE_TOOBIG" => StatusCode::PAYLOAD_TOO_LARGE,
            _ => StatusCode::BAD_REQUEST,
        };
        let retry_after = (status == StatusCode::TOO_MANY_REQUESTS).then_some(RETRY_AFTER_SECONDS);
        Self { status, error, retry_after }
    }
}

impl From<Overloaded> for Error {
    fn from(error: Overloaded) -> Self {
        Self::new("BUSY", error.to_string())
    }
}

impl From<AuthRejection> for HranaRejection {
    fn from(rejection: AuthRejection) -> Self {
        let code = match rejection.status {
            StatusCode::UNAUTHORIZED => "AUTH_REQUIRED",
            StatusCode::FORBIDDEN => "AUTH_FORBIDDEN",
            StatusCode::NOT_FOUND => "UNKNOWN_DATABASE",
            StatusCode::TOO_MANY_REQUESTS => "AUTH_TOO_OFTEN",
            _ => "UNAVAILABLE",
        };
        let AuthRejection { status, message, retry_after, .. } = rejection;
        Self { status, error: Error::new(code, message), retry_after }
    }
}

impl IntoResponse for HranaRejection {
    fn into_response(self) -> Response {
        let Error { message, code, extended_code, .. } = self.error;
        // The Go driver reads the message from `error`.
        let mut body = json!({ "message": message, "code": code, "error": message });
        if let Some(extended_code) = extended_code {
            body["extended_code"] = extended_code.into();
        }
        let mut response = (self.status, Json(body)).into_response();
        if self.status == StatusCode::UNAUTHORIZED {
            let scheme = HeaderValue::from_static("Bearer realm=\"quorate\"");
            response.headers_mut().insert(header::WWW_AUTHENTICATE, scheme);
        }
        if let Some(seconds) = self.retry_after {
            response.headers_mut().insert(header::RETRY_AFTER, seconds.into());
        }
        response
    }
}

impl Error {
    /// The error for a request whose rows could not all be sent.
    pub(super) fn incomplete(cause: impl std::fmt::Display) -> Self {
        Self::new("RESULT_INCOMPLETE", format!("{cause}. The request has run and was not undone"))
    }

    /// Creates an error. The name of an extended SQLite code is split as in sqld: `code` gets the
    /// primary one, whose name is its first two words. sqld has no name for `SQLITE_ERROR`, and
    /// applications match on the `SQLITE_UNKNOWN` that it sends instead.
    pub(super) fn new(code: &str, message: impl Into<String>) -> Self {
        let end = if code.starts_with("SQLITE_") { code.match_indices('_').nth(1) } else { None };
        let primary = match end.map_or(code, |(end, _)| &code[..end]) {
            "SQLITE_ERROR" => "SQLITE_UNKNOWN",
            primary => primary,
        };
        Self {
            message: message.into(),
            code: primary.to_owned(),
            extended_code: (primary != code).then(|| code.to_owned()),
            statement: None,
        }
    }

    /// A protocol violation by the client.
    pub(super) fn malformed(message: impl Into<String>) -> Self {
        Self::new("HRANA_PROTO_ERROR", message)
    }

    /// Converts the error of a statement.
    pub(super) fn from_connection(backend: &Backend, error: &ConnectionError) -> Self {
        let from_sqlite = |code| Self::new(code, format!("SQLite error: {error}"));
        let code = match error {
            ConnectionError::Request(error) => return Self::from_request(backend, error),
            ConnectionError::NestedBegin
            | ConnectionError::NothingToCommit
            | ConnectionError::NothingToRollBack
            | ConnectionError::NoSuchSavepoint(_) => return from_sqlite("SQLITE_ERROR"),
            ConnectionError::DeferredViolation => {
                return from_sqlite("SQLITE_CONSTRAINT_FOREIGNKEY");
            }
            ConnectionError::TooManySavepoints => "SQLITE_TOOBIG",
            ConnectionError::ReadOnlyTransaction => "SQLITE_READONLY",
            ConnectionError::Lost(Loss::Conflict(_))
            | ConnectionError::LostAtCommit(Loss::Conflict(_)) => "SQLITE_BUSY_SNAPSHOT",
            ConnectionError::Lost(_) | ConnectionError::LostAtCommit(_) => "TRANSACTION_LOST",
            ConnectionError::Outdated => "BATON_REUSED",
            ConnectionError::InDoubt => "OUTCOME_UNKNOWN",
        };
        Self::new(code, error.to_string())
    }

    fn from_request(backend: &Backend, error: &RequestError) -> Self {
        match error {
            RequestError::Sql(sql) => {
                let prefix = if sql.code == 0 { "" } else { "SQLite error: " };
                let error = Self::new(&errors::code(error), format!("{prefix}{sql}"));
                Self { statement: Some(sql.statement), ..error }
            }
            // Make clear that this is not an ordinary failure, so that the write is not blindly
            // retried.
            RequestError::OutcomeUnknown => Self::new(
                "OUTCOME_UNKNOWN",
                "outcome unknown: the node running the request failed before it responded. Check \
                 whether the request was applied before retrying",
            ),
            RequestError::Busy => Self::new("SQLITE_BUSY", error.to_string()),
            RequestError::Unauthenticated(_) => Self::new("AUTH_REQUIRED", error.to_string()),
            RequestError::Cancelled => Self::new("SQLITE_INTERRUPT", error.to_string()),
            RequestError::Denied(_) => Self::new("SQLITE_AUTH", error.to_string()),
            other => Self::new(&errors::code(other), backend.describe_error(other)),
        }
    }
}

#[cfg(test)]
mod tests {
    use quorate_node::sql::{SqlError, SqlErrorKind};
    use rusqlite::{Connection, ffi};

    use super::*;
    use crate::test_support;

    fn from_sql(error: SqlError) -> Error {
        Error::from_request(
            &Backend::Node(test_support::app().0.node.clone(), crate::auth::Principal::admin()),
            &error.into(),
        )
    }

    fn code_for(kind: SqlErrorKind, code: i32) -> String {
        let error = SqlError::new(kind, code, "m");
        let Error { code, extended_code, .. } = from_sql(error);
        assert!(code.matches('_').count() == 1 && extended_code.as_ref() != Some(&code));
        extended_code.unwrap_or(code)
    }

    #[tokio::test]
    async fn error_codes_use_sqlite_names() {
        use SqlErrorKind::{Constraint, Engine, ReadOnly, Statement, TooLarge, Type};
        for (kind, code, expected) in [
            (Constraint, ffi::SQLITE_CONSTRAINT_UNIQUE, "SQLITE_CONSTRAINT_UNIQUE"),
            (Constraint, ffi::SQLITE_CONSTRAINT_PRIMARYKEY, "SQLITE_CONSTRAINT_PRIMARYKEY"),
            (Constraint, ffi::SQLITE_CONSTRAINT_FOREIGNKEY, "SQLITE_CONSTRAINT_FOREIGNKEY"),
            (Constraint, ffi::SQLITE_CONSTRAINT_NOTNULL, "SQLITE_CONSTRAINT_NOTNULL"),
            (Constraint, ffi::SQLITE_CONSTRAINT_CHECK, "SQLITE_CONSTRAINT_CHECK"),
            (Constraint, ffi::SQLITE_CONSTRAINT_TRIGGER, "SQLITE_CONSTRAINT_TRIGGER"),
            (Constraint, ffi::SQLITE_CONSTRAINT_ROWID, "SQLITE_CONSTRAINT_ROWID"),
            (Constraint, ffi::SQLITE_CONSTRAINT | 99 << 8, "SQLITE_CONSTRAINT"),
            (Type, ffi::SQLITE_CONSTRAINT_DATATYPE, "SQLITE_CONSTRAINT_DATATYPE"),
            (Type, ffi::SQLITE_MISMATCH, "SQLITE_MISMATCH"),
            (Statement, ffi::SQLITE_ERROR, "SQLITE_ERROR"),
            (Statement, 0, "ARGS_INVALID"),
            (Engine, ffi::SQLITE_FULL, "SQLITE_FULL"),
            (Engine, ffi::SQLITE_CORRUPT_VTAB, "SQLITE_CORRUPT_VTAB"),
            (ReadOnly, 0, "SQLITE_READONLY"),
            (TooLarge, 0, "SQLITE_TOOBIG"),
            (Engine, 200, "SQLITE_UNKNOWN"),
        ] {
            assert_eq!(code_for(kind, code), expected);
        }
    }

    #[tokio::test]
    async fn sqlite_messages_are_prefixed() {
        let conn = Connection::open_in_memory().unwrap();
        let error = conn.prepare("SELEC 1").unwrap_err().to_string();
        let kind = SqlErrorKind::Statement;
        let sql = |code| SqlError::new(kind, code, error.clone());
        assert_eq!(from_sql(sql(1)).message, format!("SQLite error: {error}"));
        assert_eq!(from_sql(sql(0)).message, error);
    }
}
