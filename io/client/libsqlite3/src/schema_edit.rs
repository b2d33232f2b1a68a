//! `UPDATE sqlite_schema SET sql = …`, with which programs change a column's definition. See
//! <https://www.sqlite.org/lang_altertable.html#otheralter>.
//!
//! No server lets a client write to that table. An edit within one column's definition becomes
//! `ALTER COLUMN`, which the server validates and replicates, and which stores the same text.

use std::ops::Range;

use quorate_sql::Value;
use quorate_sql::lexer::{Lexeme, Token, lexemes};

use crate::connection::RemoteConnection;
use crate::error::{Error, Result};
use crate::text::quoted;

/// The query for the type, the name, and the old and new text of each object that the `UPDATE` would change.
/// `words` start at the name of its table. `None` for any other statement.
pub(crate) fn query(sql: &str, words: &[Lexeme<'_>]) -> Option<String> {
    let [table, set, column, equals, rest @ ..] = words else { return None };
    let is_edit = (table.names("sqlite_master") || table.names("sqlite_schema"))
        && set.token.is("set")
        && column.names("sql")
        && equals.token == Token::Other('=');
    // The rest is evaluated as one expression, so a second assignment fails.
    let (_, condition) = outermost(rest).find(|(_, word)| is_edit && word.token.is("where"))?;
    let (text, condition) =
        (&sql[equals.span.end..condition.span.start], &sql[condition.span.start..]);
    Some(format!("SELECT type, name, sql, ({text}) FROM main.{} {condition}", table.name()))
}

/// Makes the edits that [`query`] has found.
pub(crate) fn apply(remote: &mut RemoteConnection, edits: &[Vec<Value>]) -> Result<()> {
    let refusal =
        || Error::unsupported("an edit of sqlite_schema beyond the definition of one column");
    // Columns 2 and 3 of the query are the old and the new definition.
    match Vec::from_iter(edits.iter().filter(|it| it.get(2) != it.get(3)).map(Vec::as_slice))[..] {
        [] => {}
        [[Value::Text(kind), Value::Text(table), Value::Text(old), Value::Text(new)]]
            if kind == "table" =>
        {
            let (column, definition) = changed_column(old, new).ok_or_else(refusal)?;
            let (table, column) = (quoted(table), quoted(&column));
            alter_column(remote, &table, &column, definition)?;
        }
        _ => return Err(refusal()),
    }
    let count = i64::try_from(edits.len()).unwrap_or_default();
    remote.sql.set_changes(count, remote.sql.state().total_changes + count);
    Ok(())
}

/// `ALTER COLUMN` converts the values to a new type, whereas an edit of a file's schema leaves them as they are.
fn alter_column(
    remote: &mut RemoteConnection,
    table: &str,
    column: &str,
    definition: &str,
) -> Result<()> {
    let types =
        format!("SELECT typeof({column}), count(*) FROM main.{table} GROUP BY 1 ORDER BY 1");
    let alter = format!("ALTER TABLE main.{table} ALTER COLUMN {column} TO {definition}");
    let mut run = |sql: &str| remote.rows(sql, Vec::new());
    run("SAVEPOINT quorate_edit")?;
    let mut altered =
        run(&types).and_then(|before| Ok(run(&alter).and_then(|_| run(&types))? == before));
    if altered == Ok(false) {
        altered =
            Err(Error::unsupported("an edit of sqlite_schema that would convert existing values"));
    }
    let undone = if altered.is_err() { run("ROLLBACK TO quorate_edit").map(drop) } else { Ok(()) };
    altered.and(undone.and_then(|()| run("RELEASE quorate_edit")).map(drop))
}

/// The words outside parentheses, and the closing one that has no partner, with their positions.
pub(crate) fn outermost<'w, 's>(
    words: &'w [Lexeme<'s>],
) -> impl Iterator<Item = (usize, &'w Lexeme<'s>)> {
    let mut depth = 0;
    words.iter().enumerate().filter(move |(_, word)| {
        let is_outside = depth == 0;
        depth +=
            i32::from(word.token == Token::Other('(')) - i32::from(word.token == Token::Other(')'));
        is_outside
    })
}

/// The first word and the extent of each column and constraint in a `CREATE TABLE`.
pub(crate) fn elements(sql: &str) -> Option<Vec<(String, Range<usize>)>> {
    let words = lexemes(sql);
    let list = &words[words.iter().position(|word| word.token == Token::Other('('))? + 1..];
    let mut start = 0;
    let ends = outermost(list).filter(|(_, word)| matches!(word.token, Token::Other(',' | ')')));
    ends.map(|(end, _)| {
        let element = &list[std::mem::replace(&mut start, end + 1)..end];
        let (first, last) = element.first().zip(element.last())?;
        Some((first.name().into_owned(), first.span.start..last.span.end))
    })
    .collect()
}

/// The name and the new text of the only element in which two `CREATE TABLE` differ.
fn changed_column<'s>(old: &str, new: &'s str) -> Option<(String, &'s str)> {
    elements(old)?.into_iter().zip(elements(new)?).find_map(|((name, before), (_, after))| {
        (old[..before.start] == new[..after.start] && old[before.end..] == new[after.end..])
            .then(|| (name, &new[after]))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_change_within_one_column_is_accepted() {
        let old = "CREATE TABLE t(a CHECK (a IN (1, 2)), [b c] bytea NOT NULL)";
        let edited = |from, to| {
            changed_column(old, &old.replace(from, to)).map(|(name, it)| format!("{name}: {it}"))
        };
        assert_eq!(edited("2", "2, 3").unwrap(), "a: a CHECK (a IN (1, 2, 3))");
        assert_eq!(edited("bytea", "TEXT").unwrap(), "b c: [b c] TEXT NOT NULL");
        for (from, to) in
            [("a ", "d "), ("NULL", "NULL, d"), ("NULL)", "NULL) STRICT"), ("t(", "u(")]
        {
            assert_eq!(edited(from, to), None, "{to}");
        }
    }
}
