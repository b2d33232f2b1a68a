//! `DESCRIBE`: reports a statement's kind, columns and parameters without running it.
//!
//! `DESCRIBE statement` is a Quorate extension. It returns rows of three columns: first `statement`
//! with `explain`, `read` or `write`; then `column` with the name and declared type of each result
//! column; then `parameter` with the name of each parameter, which is NULL for `?` and for unused
//! numbers.

use quorate_core::sql::{Column, Rows, Value};
use rusqlite::Statement;

use super::authorizer::StatementInfo;
use super::pragmas;

/// The text after `DESCRIBE`, if `sql` starts with that keyword.
pub(crate) fn strip_describe(sql: &str) -> Option<&str> {
    let sql = sql.trim_start();
    let (word, rest) = sql.split_at_checked("describe".len())?;
    let word_ends = rest.starts_with(|c: char| c.is_ascii_whitespace() || c == '-' || c == '/');
    (word_ends && word.eq_ignore_ascii_case("describe")).then_some(rest)
}

/// Builds the `DESCRIBE` result for a compiled statement.
pub(crate) fn describe(statement: &Statement<'_>, info: &StatementInfo) -> Rows {
    let text = |text: &str| Value::Text(text.to_owned());
    let optional = |value: Option<&str>| value.map_or(Value::Null, text);
    let kind = match (statement.is_explain() != 0, writes(statement, info)) {
        (true, _) => "explain",
        (false, true) => "write",
        (false, false) => "read",
    };
    let mut rows = vec![vec![text("statement"), text(kind), Value::Null]];
    let columns = statement.columns();
    rows.extend(columns.map(|c| vec![text("column"), text(c.name()), optional(c.decl_type())]));
    let replied = info.pragma_reply.iter().flat_map(|reply| reply.to_rows().columns);
    rows.extend(replied.map(|c| vec![text("column"), text(&c.name), Value::Null]));
    rows.extend((1..=statement.parameter_count()).map(|number| {
        vec![text("parameter"), optional(statement.parameter_name(number)), Value::Null]
    }));
    with_header(rows)
}

/// The `DESCRIBE` result for a write that has neither result columns nor parameters.
pub(crate) fn describe_write() -> Rows {
    let text = |text: &str| Value::Text(text.to_owned());
    with_header(vec![vec![text("statement"), text("write"), Value::Null]])
}

fn with_header(rows: Vec<Vec<Value>>) -> Rows {
    let column = |name: &str| Column { name: name.to_owned(), decltype: None };
    let columns = ["what", "name", "decltype"].map(column).to_vec();
    Rows { columns, rows, ..Rows::default() }
}

/// Whether a statement changes anything. SQLite reports some setting pragmas as read-only.
pub(crate) fn writes(statement: &Statement<'_>, info: &StatementInfo) -> bool {
    let sets = info.pragma.as_ref().is_some_and(|(name, value)| {
        (name == "optimize" || value.is_some()) && !pragmas::is_read_only(name)
    });
    sets || (statement.is_explain() == 0 && !statement.readonly())
}

#[cfg(test)]
mod tests {
    use super::strip_describe;

    #[test]
    fn describe_is_recognized_only_as_a_leading_keyword() {
        assert_eq!(strip_describe("DESCRIBE SELECT 1"), Some(" SELECT 1"));
        assert_eq!(strip_describe(" \n describe-- of\nx"), Some("-- of\nx"));
        for other in ["DESCRIBED x", "DESCRIBE", "", "SELECT 1", "describé x", "(describe x)"] {
            assert_eq!(strip_describe(other), None, "{other}");
        }
    }
}
