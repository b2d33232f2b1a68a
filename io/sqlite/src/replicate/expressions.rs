//! Finds out from a table's schema text what its generated columns and indexes depend on.

use std::collections::BTreeSet;

use rusqlite::Connection;

use quorate_sql::lexer::{Token, Tokens};

/// Functions whose result depends on whether an argument came from a JSON function. SQLite tracks
/// this *subtype* during a statement but does not store it, so followers never see it.
#[rustfmt::skip]
const SUBTYPE_READERS: [&str; 14] = [
    "json_array", "json_array_insert", "json_insert", "json_object", "json_quote", "json_replace",
    "json_set", "jsonb_array", "jsonb_array_insert", "jsonb_insert", "jsonb_object",
    "jsonb_replace", "jsonb_set", "subtype",
];

/// The expressions that SQLite evaluates and stores when a row of one table is written.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct Expressions {
    /// For each column, the numbers of the columns that it is generated from, transitively.
    inputs: Vec<BTreeSet<usize>>,
    /// Whether a VIRTUAL column or an index may depend on the subtype of a written value.
    pub(crate) reads_subtypes: bool,
}

impl Expressions {
    /// `columns` holds the name of every column of `table`, in order. `is_stored` tells whether
    /// the column with a number is a STORED one, which followers do not compute.
    pub(crate) fn load(
        conn: &Connection,
        table: &str,
        columns: &[&str],
        is_stored: impl Fn(usize) -> bool,
    ) -> rusqlite::Result<Self> {
        let mut statement = conn.prepare(
            "SELECT type = 'table', CAST(sql AS BLOB) FROM sqlite_schema
             WHERE tbl_name = ?1 COLLATE NOCASE AND type IN ('table', 'index') AND sql IS NOT NULL",
        )?;
        let mut rows = statement.query([table])?;
        let (mut generated, mut indexed) = (Vec::new(), Vec::new());
        while let Some(row) = rows.next()? {
            let sql: Vec<u8> = row.get(1)?;
            let sql = String::from_utf8_lossy(&sql);
            if row.get(0)? {
                generated = generation_clauses(&sql);
            } else {
                indexed.extend(Tokens(&sql).filter_map(identifier));
            }
        }
        let number = |name: &String| columns.iter().position(|c| c.eq_ignore_ascii_case(name));
        let direct: Vec<Vec<usize>> =
            generated.iter().map(|names| names.iter().filter_map(number).collect()).collect();
        let inputs: Vec<_> = (0..direct.len()).map(|column| reachable(&direct, column)).collect();
        let recomputed = generated.iter().enumerate().filter(|(column, _)| !is_stored(*column));
        let mut names = recomputed.flat_map(|(_, names)| names).chain(&indexed);
        let reads_subtypes = names.any(|name| SUBTYPE_READERS.contains(&name.as_str()));
        Ok(Self { inputs, reads_subtypes })
    }

    /// Whether the column numbered `generated` is computed from the column numbered `input`.
    pub(crate) fn depends_on(&self, generated: usize, input: usize) -> bool {
        self.inputs.get(generated).is_some_and(|inputs| inputs.contains(&input))
    }
}

/// Whether the definition of any table or index calls a function that reads subtypes.
pub(crate) fn schema_reads_subtypes(conn: &Connection) -> rusqlite::Result<bool> {
    let mut statement = conn.prepare(
        "SELECT sql FROM sqlite_schema WHERE type IN ('table', 'index') AND sql NOT NULL",
    )?;
    let definitions: Vec<String> =
        statement.query_map([], |row| row.get(0))?.collect::<Result<_, _>>()?;
    let mut names = definitions.iter().flat_map(|sql| Tokens(sql).filter_map(identifier));
    Ok(names.any(|name| SUBTYPE_READERS.contains(&name.as_str())))
}

/// For each column definition of a `CREATE TABLE`, the identifiers in its `AS (...)` clause.
fn generation_clauses(sql: &str) -> Vec<Vec<String>> {
    let (mut clauses, mut names) = (Vec::new(), Vec::new());
    let (mut depth, mut in_clause) = (0, false);
    for token in Tokens(sql) {
        match token {
            Token::Other('(') => depth += 1,
            Token::Other(')') => {
                depth -= 1;
                in_clause &= depth > 1;
            }
            Token::Other(',') if depth == 1 => clauses.push(std::mem::take(&mut names)),
            _ if in_clause => names.extend(identifier(token)),
            _ => in_clause = depth == 1 && token.is("as"),
        }
    }
    clauses.push(names);
    clauses
}

/// The token without quotes and in lower case, if it can name a column or a function.
fn identifier(token: Token<'_>) -> Option<String> {
    let name = match token {
        Token::Word(word) => word,
        Token::Quoted(text) if !text.starts_with('\'') => text.get(1..text.len() - 1)?,
        _ => return None,
    };
    Some(name.to_ascii_lowercase())
}

fn reachable(edges: &[Vec<usize>], start: usize) -> BTreeSet<usize> {
    let (mut visited, mut pending) = (BTreeSet::new(), vec![start]);
    while let Some(next) = pending.pop() {
        pending.extend(edges.get(next).into_iter().flatten().filter(|to| visited.insert(**to)));
    }
    visited
}
