//! SQL functions that plain SQLite lacks: `regexp` and libSQL's vector functions.
//!
//! The schema may use them, so every connection has them, and their results must not change between
//! releases or platforms.

mod regexp;
mod vector;

use rusqlite::Connection;
use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::Value;

use crate::sqlite::lexer::Tokens;

type Function = fn(&Context<'_>) -> rusqlite::Result<Value>;

/// Name, argument count and implementation.
const FUNCTIONS: [(&str, i32, Function); 10] = [
    ("regexp", 2, regexp::regexp),
    ("vector", 1, vector::vector32),
    ("vector32", 1, vector::vector32),
    ("vector64", 1, vector::vector64),
    ("vector_extract", 1, vector::extract),
    ("vector_distance_cos", 2, vector::distance_cos),
    ("vector_distance_l2", 2, vector::distance_l2),
    // The names that sqlite-vec uses.
    ("vec_f32", 1, vector::vector32),
    ("vec_distance_cosine", 2, vector::distance_cos),
    ("vec_distance_l2", 2, vector::distance_l2),
];

/// The function that defines a vector index in libSQL.
pub(crate) const VECTOR_INDEX: &str = "libsql_vector_idx";

/// Registers the functions on `conn`.
pub(crate) fn install(conn: &Connection) -> rusqlite::Result<()> {
    let flags = FunctionFlags::SQLITE_UTF8
        | FunctionFlags::SQLITE_DETERMINISTIC
        | FunctionFlags::SQLITE_INNOCUOUS;
    FUNCTIONS.into_iter().try_for_each(|(name, arguments, function)| {
        conn.create_scalar_function(name, arguments, flags, function)
    })
}

/// The error message for a use of the vector index feature `name`.
pub(crate) fn vector_index_refusal(name: &str) -> String {
    format!(
        "vector indexes ({name}) are not supported; store the vectors in an ordinary table and \
         search it with ORDER BY vector_distance_cos(column, vector32(?)) LIMIT n"
    )
}

/// A better message, if SQLite's `message` says that a part of libSQL's vector index is missing.
pub(crate) fn explain_missing(message: &str) -> Option<String> {
    let parts = [("no such function: ", VECTOR_INDEX), ("no such table: ", "vector_top_k")];
    parts.into_iter().find_map(|(prefix, name)| {
        let missing = Tokens(message.strip_prefix(prefix)?).next()?;
        missing.is(name).then(|| vector_index_refusal(name))
    })
}

/// An error that fails the calling statement with `message`.
fn function_error(message: impl Into<String>) -> rusqlite::Error {
    rusqlite::Error::UserFunctionError(message.into().into())
}
