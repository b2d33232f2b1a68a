//! SQL functions that plain SQLite lacks: `regexp`, Django's, and libSQL's series and vectors.
//!
//! The schema may use them, so every connection has them, and their results must not change between
//! releases or platforms.

mod django;
mod regexp;
mod series;
mod vector;
pub(crate) mod vector_index;

use rusqlite::functions::{Context, FunctionFlags};
use rusqlite::types::Value;
use rusqlite::{Connection, ffi};

use self::vector::{ElementType, Metric};
use crate::ffi::{memory, packed_rows, query_table};

type Function = fn(&Context<'_>) -> rusqlite::Result<Value>;

const FLAGS: FunctionFlags = FunctionFlags::SQLITE_UTF8
    .union(FunctionFlags::SQLITE_DETERMINISTIC)
    .union(FunctionFlags::SQLITE_INNOCUOUS);

/// Name, argument count and implementation.
const FUNCTIONS: [(&str, i32, Function); 15] = [
    ("regexp", 2, regexp::regexp),
    ("vector", 1, |call| vector::convert(call, ElementType::F32)),
    ("vector32", 1, |call| vector::convert(call, ElementType::F32)),
    ("vector64", 1, |call| vector::convert(call, ElementType::F64)),
    ("vector16", 1, |call| vector::convert(call, ElementType::F16)),
    ("vectorb16", 1, |call| vector::convert(call, ElementType::B16)),
    ("vector8", 1, |call| vector::convert(call, ElementType::F8)),
    ("vector1bit", 1, |call| vector::convert(call, ElementType::Bit)),
    ("vector_extract", 1, vector::extract),
    ("vector_distance_cos", 2, |call| vector::distance(call, Metric::Cosine)),
    ("vector_distance_l2", 2, |call| vector::distance(call, Metric::L2)),
    (vector_index::MARKER, -1, vector_index::marker),
    // The names that sqlite-vec uses.
    ("vec_f32", 1, |call| vector::convert(call, ElementType::F32)),
    ("vec_distance_cosine", 2, |call| vector::distance(call, Metric::Cosine)),
    ("vec_distance_l2", 2, |call| vector::distance(call, Metric::L2)),
];

/// Registers the functions on `conn`.
pub(crate) fn install(conn: &Connection) -> rusqlite::Result<()> {
    query_table::register(conn, "vector_top_k", &vector_index::TOP_K)?;
    query_table::register(conn, "generate_series", &series::SERIES)?;
    packed_rows::register(conn)?;
    django::install(conn)?;
    // For `.schema` in the `sqlite3` program, which defines these to qualify and indent a statement.
    for (name, arguments) in [("shell_add_schema", 3), ("shell_format_schema", 2)] {
        conn.create_scalar_function(name, arguments, FLAGS, |it| {
            call(|it| it.get::<Value>(0), it)
        })?;
    }
    conn.create_scalar_function("shell_module_schema", 1, FLAGS, |_| Ok(Value::Null))?;
    FUNCTIONS.into_iter().try_for_each(|(name, arguments, function)| {
        conn.create_scalar_function(name, arguments, FLAGS, move |context| call(function, context))
    })
}

/// Runs a function, and then fails it if reading its arguments has exceeded a memory budget.
fn call<T>(
    function: impl Fn(&Context<'_>) -> rusqlite::Result<T>,
    context: &Context<'_>,
) -> rusqlite::Result<T> {
    memory::callback(|| {
        let result = function(context);
        if memory::is_overdrawn() {
            return Err(rusqlite::Error::SqliteFailure(ffi::Error::new(ffi::SQLITE_NOMEM), None));
        }
        result
    })
}

/// An error that fails the calling statement with `message`.
fn function_error(message: impl Into<String>) -> rusqlite::Error {
    rusqlite::Error::UserFunctionError(message.into().into())
}
