//! Reads all rows of a table.

use quorate_node::sql::{Column, Statement, Value};

use crate::commands::row_format::text_of;
use crate::commands::script::literals::quoted;
use crate::commands::shell::errors::ShellError;
use crate::commands::shell::session::Session;

/// The columns of `table` that take values, and a name for its rowid that no column has.
pub(super) fn stored_columns(
    session: &mut Session,
    table: &str,
) -> Result<(Vec<Column>, Option<&'static str>), ShellError> {
    let info = session.run(&format!("PRAGMA main.table_xinfo({})", quoted(table, '\'')))?.rows;
    // Generated and hidden columns take no values. Column 6, `hidden`, is 0 for all others.
    let stored = info.iter().filter(|column| column.get(6) == Some(&Value::Integer(0)));
    let column = |row: &Vec<Value>| Column {
        name: text_of(row, 1).to_owned(),
        decltype: Some(text_of(row, 2).to_owned()),
    };
    let is_free = |name: &&str| !info.iter().any(|it| text_of(it, 1).eq_ignore_ascii_case(name));
    Ok((stored.map(column).collect(), ["rowid", "_rowid_", "oid"].into_iter().find(is_free)))
}

/// The query for `expressions` in each row of `table`. A covering index would change the order of the
/// rows, and with it their new rowids.
pub(super) fn select(table: &str, expressions: &[String]) -> String {
    format!("SELECT {} FROM main.{} NOT INDEXED", expressions.join(", "), quoted(table, '"'))
}

/// Runs a query in the current transaction, in pages that are halved until the server can hold one.
pub(super) fn for_each_batch(
    session: &mut Session,
    select: &str,
    mut visit: impl FnMut(&[Vec<Value>]) -> Result<(), ShellError>,
) -> Result<(), ShellError> {
    let (mut limit, mut offset) = (i64::MAX, 0_i64);
    loop {
        let page = Statement::new(format!("{select} LIMIT {limit} OFFSET {offset}"));
        let mut result = match session.start(page) {
            Err(error) if error.is_too_large && limit > 1 => {
                let count = session.run(&format!("SELECT count(*) FROM ({select})"))?.rows;
                let Some([Value::Integer(count)]) = count.first().map(Vec::as_slice) else {
                    return Err(error);
                };
                limit = (limit.min(count - offset) / 2).max(1);
                continue;
            }
            result => result?,
        };
        let start = offset;
        while let Some(batch) = session.next_batch(&mut result)? {
            visit(&batch)?;
            offset = offset.saturating_add_unsigned(batch.len() as u64);
        }
        if offset - start < limit {
            return Ok(());
        }
    }
}
