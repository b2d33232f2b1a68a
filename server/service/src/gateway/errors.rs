//! The status and the codes under which clients see each error.

use axum::http::StatusCode;
use quorate_node::sql::{Loss, RequestError, SqlError, SqlErrorKind};

use crate::api::sql::OWNER_AWAY;

/// The HTTP status of an error, and the machine-readable `kind` in its body.
pub(crate) fn classify(error: &RequestError) -> (StatusCode, &'static str) {
    use RequestError as E;
    match error {
        E::Sql(error) => match error.kind {
            SqlErrorKind::Timeout => (StatusCode::GATEWAY_TIMEOUT, "sql"),
            SqlErrorKind::Busy => (StatusCode::TOO_MANY_REQUESTS, "busy"),
            SqlErrorKind::TooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "sql"),
            _ => (StatusCode::BAD_REQUEST, "sql"),
        },
        E::TooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "sql"),
        E::Unauthenticated(_) => (StatusCode::UNAUTHORIZED, "not-let-in"),
        E::Denied(_) => (StatusCode::FORBIDDEN, "denied"),
        E::Cancelled => (StatusCode::CONFLICT, "cancelled"),
        E::UnknownDatabase { .. } => (StatusCode::NOT_FOUND, "unknown-database"),
        E::UnknownShard { .. } => (StatusCode::NOT_FOUND, "unknown-shard"),
        E::StaleToken { .. } | E::TokenOfAnotherHistory { .. } => (StatusCode::GONE, "stale-token"),
        E::TransactionLost { .. } => (StatusCode::CONFLICT, "transaction-lost"),
        E::OutOfOrder => (StatusCode::CONFLICT, "out-of-order"),
        E::Busy => (StatusCode::TOO_MANY_REQUESTS, "busy"),
        E::NotOwner { .. } | E::WouldRunOn(_) => (StatusCode::SERVICE_UNAVAILABLE, "no-owner"),
        E::OwnerAway { .. } => (StatusCode::SERVICE_UNAVAILABLE, OWNER_AWAY),
        E::NoQuorum { .. } => (StatusCode::SERVICE_UNAVAILABLE, "no-quorum"),
        E::Unavailable(_) | E::CopyUnusable(_) => (StatusCode::SERVICE_UNAVAILABLE, "unavailable"),
        E::TimedOut | E::GaveUp(_) => (StatusCode::SERVICE_UNAVAILABLE, "timed-out"),
        E::CommittedBelowQuorum { .. } => (StatusCode::GATEWAY_TIMEOUT, "committed-below-quorum"),
        E::OutcomeUnknown | E::Interrupted(_) | E::Unconfirmed(_) => {
            (StatusCode::GATEWAY_TIMEOUT, "outcome-unknown")
        }
        E::SessionExpired => (StatusCode::GONE, "session-expired"),
        E::AlreadyDone { .. } => (StatusCode::CONFLICT, "already-done"),
        E::Superseded => (StatusCode::CONFLICT, "superseded"),
    }
}

/// The most specific code of an error for libSQL drivers and in metrics.
pub(crate) fn code(error: &RequestError) -> String {
    match error {
        RequestError::Sql(error) => sql_code(error).to_owned(),
        RequestError::TransactionLost { reason: Loss::Conflict(error) } => {
            sql_code(error).to_owned()
        }
        RequestError::TooLarge { .. } => "SQLITE_TOOBIG".to_owned(),
        other => classify(other).1.to_ascii_uppercase().replace('-', "_"),
    }
}

fn sql_code(error: &SqlError) -> &'static str {
    match (error.kind, error.code) {
        (SqlErrorKind::Statement, 0) => "ARGS_INVALID",
        (SqlErrorKind::Unsupported, _) => "NOT_SUPPORTED",
        (SqlErrorKind::TooLarge, _) => "SQLITE_TOOBIG",
        (SqlErrorKind::Timeout, _) => "TRANSACTION_TIMEOUT",
        (SqlErrorKind::Memory, _) => "SQLITE_NOMEM",
        (SqlErrorKind::ReadOnly, _) => "SQLITE_READONLY",
        (SqlErrorKind::OwnerOnly, _) => "OWNER_AWAY",
        (_, code) => name(code),
    }
}

/// SQLite's name for a result code. An unknown extended code falls back to its primary code.
fn name(code: i32) -> &'static str {
    match code {
        275 => "SQLITE_CONSTRAINT_CHECK",
        531 => "SQLITE_CONSTRAINT_COMMITHOOK",
        787 => "SQLITE_CONSTRAINT_FOREIGNKEY",
        1043 => "SQLITE_CONSTRAINT_FUNCTION",
        1299 => "SQLITE_CONSTRAINT_NOTNULL",
        1555 => "SQLITE_CONSTRAINT_PRIMARYKEY",
        1811 => "SQLITE_CONSTRAINT_TRIGGER",
        2067 => "SQLITE_CONSTRAINT_UNIQUE",
        2323 => "SQLITE_CONSTRAINT_VTAB",
        2579 => "SQLITE_CONSTRAINT_ROWID",
        2835 => "SQLITE_CONSTRAINT_PINNED",
        3091 => "SQLITE_CONSTRAINT_DATATYPE",
        517 => "SQLITE_BUSY_SNAPSHOT",
        267 => "SQLITE_CORRUPT_VTAB",
        257 => "SQLITE_ERROR_MISSING_COLLSEQ",
        1 => "SQLITE_ERROR",
        2 => "SQLITE_INTERNAL",
        3 => "SQLITE_PERM",
        4 => "SQLITE_ABORT",
        5 => "SQLITE_BUSY",
        6 => "SQLITE_LOCKED",
        7 => "SQLITE_NOMEM",
        8 => "SQLITE_READONLY",
        9 => "SQLITE_INTERRUPT",
        10 => "SQLITE_IOERR",
        11 => "SQLITE_CORRUPT",
        12 => "SQLITE_NOTFOUND",
        13 => "SQLITE_FULL",
        14 => "SQLITE_CANTOPEN",
        15 => "SQLITE_PROTOCOL",
        17 => "SQLITE_SCHEMA",
        18 => "SQLITE_TOOBIG",
        19 => "SQLITE_CONSTRAINT",
        20 => "SQLITE_MISMATCH",
        21 => "SQLITE_MISUSE",
        22 => "SQLITE_NOLFS",
        23 => "SQLITE_AUTH",
        25 => "SQLITE_RANGE",
        26 => "SQLITE_NOTADB",
        0..=0xff => "SQLITE_UNKNOWN",
        _ => name(code & 0xff),
    }
}
