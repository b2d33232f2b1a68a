//! Spooled results: rows that do not fit in a reply.
//!
//! The engine that runs a statement writes such rows to a temporary file on its server, the
//! *holder*, and returns a [`SpooledRows`] handle in their place. The statement therefore finishes,
//! and releases its locks, however slowly the client reads. The client then pulls the file page by
//! page through any node with [`SpoolRequest`]s, and decodes it with a [`CellDecoder`].
//!
//! The encodings of requests and replies are frozen, so all of this travels inside existing types:
//!
//! * A request opts in with an SQL comment; see [`allow_spooling`]. An earlier release ignores it.
//!   Without it, a large result is an error, so a handle never reaches a client that would mistake
//!   it for rows.
//! * A handle replaces the rows of its statement, in a shape that no statement can return.
//! * A [`SpoolRequest`] is a read of one marker statement, as in [`crate::snapshot_read`].

mod cells;

use std::borrow::Cow;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub use self::cells::{Cell, CellDecoder, MalformedCell};
use crate::ids::NodeId;
use crate::snapshot_read::{decode, encode};
use crate::sql::{ConnectionState, Position, Reply, Rows, Statement, Value};

const HINT_START: &str = "/*quorate:spool=";
const HINT_END: &str = "*/";
const MARKER: &str = "QUORATE_SPOOL";

/// Maximum size of a page in bytes. Pages share a link with heartbeats and must not delay them.
pub const PAGE_BYTES: usize = 512 * 1024;
/// The holder deletes a spool that has not been read or renewed for this long.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// Lets the engine spool the results of a request. The reply contains at most `inline_bytes` of
/// rows, or fewer if the engine's own limit is lower. Requests without rows are left unchanged.
pub fn allow_spooling(statements: &mut [Statement], inline_bytes: usize) {
    let count = ConnectionState::split(statements).0.len();
    let mut own = statements.iter_mut().take(count);
    if let Some(statement) = own.find(|statement| may_return_many_rows(&statement.sql)) {
        statement.sql.insert_str(0, &format!("{HINT_START}{inline_bytes}{HINT_END}"));
    }
}

/// Splits SQL text into the `inline_bytes` of [`allow_spooling`], if any, and the original text.
#[must_use]
pub fn split_hint(sql: &str) -> (Option<usize>, &str) {
    let split = || {
        let hint = sql.strip_prefix(HINT_START)?;
        let (bytes, rest) = hint.split_at(hint.bytes().take_while(u8::is_ascii_digit).count());
        Some((Some(bytes.parse().ok()?), rest.strip_prefix(HINT_END)?))
    };
    split().unwrap_or((None, sql))
}

fn may_return_many_rows(sql: &str) -> bool {
    let first = Statement::first_word(sql);
    let starts_with = |words: &[&str]| words.iter().any(|word| first.eq_ignore_ascii_case(word));
    let contains = |word: &[u8]| {
        let mut windows = sql.as_bytes().windows(word.len());
        windows.any(|at| at[0].eq_ignore_ascii_case(&word[0]) && at.eq_ignore_ascii_case(word))
    };
    starts_with(&["select", "with", "values"])
        || starts_with(&["insert", "replace", "update", "delete"]) && contains(b"returning")
        || starts_with(&["pragma"]) && contains(b"_check")
}

/// Identifies a spool, the file with the spooled rows of one request.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Serialize, Deserialize)]
pub struct SpoolId {
    /// The server that holds it.
    pub holder: NodeId,
    /// A random secret that only the requester learns. Knowing it grants access to the rows.
    pub key: u128,
}

/// The handle to all rows of one statement in a spool.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SpooledRows {
    /// The spool.
    pub id: SpoolId,
    /// The offset of the first [`Cell`].
    pub start: u64,
    /// The offset after the last [`Cell`].
    pub end: u64,
    /// The number of values in each row.
    pub width: usize,
    /// A hash of the cells, by which two executions can be compared without reading them.
    pub digest: [u8; 32],
}

impl SpooledRows {
    /// The handle that `result` contains in place of its rows, if any.
    #[must_use]
    pub fn of(result: &Rows) -> Option<Self> {
        match result.rows.as_slice() {
            [empty, handle] if empty.is_empty() => decode(handle),
            _ => None,
        }
    }

    /// The value of [`Rows::rows`] for this handle. Real rows all have the same width.
    #[must_use]
    pub fn to_rows(self) -> Vec<Vec<Value>> {
        vec![Vec::new(), encode(&self)]
    }
}

/// Returns `results` with each handle reduced to its digest, so that two executions that spool the
/// same rows compare equal.
#[must_use]
pub fn comparable(results: &[Rows]) -> Cow<'_, [Rows]> {
    let mut comparable = Cow::Borrowed(results);
    for (index, result) in results.iter().enumerate() {
        if let Some(handle) = SpooledRows::of(result) {
            comparable.to_mut()[index].rows = vec![Vec::new(), encode(&handle.digest)];
        }
    }
    comparable
}

/// A request to the holder of a spool. Each is safe to repeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct SpoolRequest {
    /// The spool.
    pub id: SpoolId,
    /// The operation.
    pub operation: SpoolOperation,
}

/// An operation on a spool.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum SpoolOperation {
    /// Returns the first page of a byte range, and resets the idle time.
    Read {
        /// The offset of the first byte.
        start: u64,
        /// The offset after the last byte.
        end: u64,
    },
    /// Resets the idle time.
    Renew,
    /// Deletes the spool. Succeeds even if it no longer exists.
    Release,
}

impl SpoolRequest {
    /// The only statement of the read that carries this request.
    #[must_use]
    pub fn marker(self) -> Statement {
        Statement::with(MARKER, encode(&self))
    }

    /// The request that `statements` consist of, if any.
    #[must_use]
    pub fn of(statements: &[Statement]) -> Option<Self> {
        match statements {
            [only] if only.sql == MARKER => decode(&only.args),
            _ => None,
        }
    }

    /// The reply to a successful request. `page` is empty unless the request was a read.
    #[must_use]
    pub fn reply(page: Vec<u8>) -> Reply {
        let rows = vec![Rows { rows: vec![vec![Value::Blob(page)]], ..Rows::default() }];
        Reply::Done { at: Position::default(), rows }
    }

    /// The page in the results of a [`SpoolRequest::reply`].
    #[must_use]
    pub fn page(mut results: Vec<Rows>) -> Option<Vec<u8>> {
        match results.pop()?.rows.pop()?.pop()? {
            Value::Blob(page) => Some(page),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_statements_with_rows_get_the_hint() {
        for (sql, expected) in [
            ("-- all\nselect * from t", Some(7)),
            ("DELETE FROM t Returning *", Some(7)),
            ("PRAGMA foreign_key_check", Some(7)),
            ("DELETE FROM t", None),
            ("PRAGMA foreign_keys = on", None),
            ("CREATE TABLE u AS SELECT * FROM t", None),
            ("DESCRIBE SELECT 1", None),
        ] {
            let marker = ConnectionState::default().marker();
            let mut statements = [Statement::new(sql), marker.clone()];
            allow_spooling(&mut statements, 7);
            assert_eq!(split_hint(&statements[0].sql), (expected, sql));
            assert_eq!(statements[1], marker);
        }
    }

    #[test]
    fn handles_compare_by_content() {
        let results = |key, digest| {
            let id = SpoolId { holder: NodeId(1), key };
            let handle = SpooledRows { id, start: 0, end: 9, width: 1, digest: [digest; 32] };
            [Rows::default(), Rows { rows: handle.to_rows(), ..Rows::default() }]
        };
        assert_eq!(comparable(&results(1, 7)), comparable(&results(2, 7)));
        assert_ne!(comparable(&results(1, 7)), comparable(&results(1, 8)));
    }

    #[test]
    fn rows_that_contain_a_handle_are_not_a_handle() {
        let id = SpoolId { holder: NodeId(1), key: 2 };
        let handle = SpooledRows { id, start: 0, end: 9, width: 1, digest: [0; 32] };
        let mut result = Rows { rows: handle.to_rows(), ..Rows::default() };
        assert_eq!(SpooledRows::of(&result), Some(handle));
        result.rows[0].push(Value::Null);
        assert_eq!(SpooledRows::of(&result), None);
    }
}
