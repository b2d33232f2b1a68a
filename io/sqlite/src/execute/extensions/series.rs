//! `generate_series(start, stop, step)`, as in libSQL and the `sqlite3` shell.

use rusqlite::types::ValueRef;
use rusqlite::{Connection, Result};

use super::function_error;
use crate::ffi::query_table::{Query, QueryTable};

pub(super) static SERIES: QueryTable = QueryTable {
    declaration: c"CREATE TABLE x(start HIDDEN, stop HIDDEN, step HIDDEN, value)",
    query: Query::Function { arguments: 3, build },
};

fn build(_: &Connection, arguments: &[ValueRef<'_>]) -> Result<String> {
    let (stop, step) = match arguments.len() {
        0 => return Err(function_error("the first argument of generate_series() is missing")),
        1 => ("4294967295", "1"),
        2 => ("?2", "1"),
        _ => ("?2", "?3"),
    };
    let [start, stop, step] = ["?1", stop, step].map(|value| format!("CAST({value} AS INTEGER)"));
    let step = format!("({step} + ({step} = 0))");
    let includes = |value: &str| {
        format!("({step} > 0 AND {value} <= {stop} OR {step} < 0 AND {value} >= {stop})")
    };
    let next = format!("value + {step}");
    // A sum that overflows is a real number.
    Ok(format!(
        "WITH RECURSIVE series(number, value) AS (
           SELECT 1, {start} WHERE {}
           UNION ALL SELECT number + 1, {next} FROM series WHERE {} AND typeof({next}) = 'integer')
         SELECT number, {start}, {stop}, {step}, value FROM series",
        includes(&start),
        includes(&next)
    ))
}
