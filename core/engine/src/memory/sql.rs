//! The parser and executor for the in-memory engine's SQL subset.

use std::collections::BTreeMap;

use super::inputs::Generator;
use super::{Change, Tables};
use crate::{Fingerprint, WriteRights};
use quorate_sql::{Column, Rows, SqlError, SqlErrorKind, Statement, Statements, Value};

/// The words of an `INSERT` that follow the table name.
const INSERT_TAIL: [&str; 11] = ["(", "k", ",", "v", ")", "values", "(", "?", ",", "?", ")"];

/// Runs one transaction and records its changes in `changes`, even if it fails.
pub(super) fn run(
    tables: &mut Tables,
    transaction: &Statements,
    (rights, generator): (WriteRights, &mut Generator<'_>),
    changes: &mut Vec<Change>,
) -> Result<Vec<Rows>, SqlError> {
    let each = transaction.statements().iter().enumerate();
    each.map(|numbered| run_one(tables, numbered, (rights, generator), changes)).collect()
}

/// Runs one statement. `number` is its index in the transaction.
pub(super) fn run_one(
    tables: &mut Tables,
    (number, statement): (usize, &Statement),
    (rights, generator): (WriteRights, &mut Generator<'_>),
    changes: &mut Vec<Change>,
) -> Result<Rows, SqlError> {
    let inserts = words(&statement.sql).first().is_some_and(|word| word == "insert");
    let result = match rights {
        WriteRights::Caretaker if inserts => {
            let message = "only the shard's owner may insert rows".to_owned();
            Err((SqlErrorKind::OwnerOnly, 0, message))
        }
        WriteRights::Owner | WriteRights::Caretaker => {
            execute_statement(tables, statement, generator, changes)
        }
    };
    result.map_err(|(kind, code, message)| SqlError {
        statement: number,
        ..SqlError::new(kind, code, message)
    })
}

/// Whether a constraint violation in this statement rolls back the whole transaction.
pub(super) fn rolls_back(sql: &str) -> bool {
    let words = words(sql);
    let first: Vec<&str> = words.iter().take(3).map(String::as_str).collect();
    first == ["insert", "or", "rollback"]
}

/// Whether this statement inserts a row with a generated key.
pub(super) fn generates_key(sql: &str) -> bool {
    words(sql).get(3..6).is_some_and(|columns| columns == ["(", "v", ")"])
}

/// The table and key of each row that this statement returns, if it is a query.
pub(super) fn selected_rows<'t>(tables: &'t Tables, statement: &Statement) -> Vec<(&'t str, i64)> {
    let words = words(&statement.sql);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let (name, keys) = match (words.as_slice(), statement.args.as_slice()) {
        (["select", "v", "from", name, ..], [Value::Integer(key)]) => (name, *key..=*key),
        (["select", "k", ",", "v", "from", name, ..], _) => (name, i64::MIN..=i64::MAX),
        _ => return Vec::new(),
    };
    let Some((name, rows)) = tables.get_key_value(*name) else { return Vec::new() };
    rows.range(keys).map(|(key, _)| (name.as_str(), *key)).collect()
}

/// The change that could alter the result of a statement that has run on `tables`, apart from its
/// generated key. See [`Touched::depends_on`](crate::Touched::depends_on).
pub(super) fn dependency(tables: &Tables, statement: &Statement) -> Option<Fingerprint> {
    let words = words(&statement.sql);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let exists = |name: &str, key| tables.get(name).is_some_and(|rows| rows.contains_key(key));
    Some(match (words.as_slice(), statement.args.as_slice()) {
        (["select", "random", ..] | ["insert", "into", _, "(", "v", ")", ..], _) => return None,
        // An update that leaves the value as it is does not count as a change here.
        (["update", name, "set", "v", "=", "v", .., "?"], [amount, Value::Integer(key)])
            if *amount != Value::Integer(0) && exists(name, key) =>
        {
            Fingerprint::removals_from(name)
        }
        (["select", "v", "from", name, ..], [Value::Integer(key)])
        | (["update", name, ..], [_, Value::Integer(key), ..])
            if exists(name, key) =>
        {
            Fingerprint::of((name, key))
        }
        (["select", "v", "from", name, ..] | ["select", _, ",", _, "from", name, ..], _)
        | (["update", name, ..] | ["insert" | "delete", "into" | "from", name, ..], _) => {
            Fingerprint::content_of(name)
        }
        _ => Fingerprint::ANYTHING,
    })
}

type Failure = (SqlErrorKind, i32, String);

fn execute_statement(
    tables: &mut Tables,
    statement: &Statement,
    generator: &mut Generator<'_>,
    changes: &mut Vec<Change>,
) -> Result<Rows, Failure> {
    let words = words(&statement.sql);
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let arg = |n: usize| statement.args.get(n).cloned().unwrap_or(Value::Null);
    let key = |n: usize| match arg(n) {
        Value::Integer(key) => Ok(key),
        other => Err((SqlErrorKind::Type, 20, format!("datatype mismatch: {other:?}"))),
    };
    match words.as_slice() {
        ["create", "table", name, "(", "k", "integer", "primary", "key", ",", "v", ")"] => {
            if tables.contains_key(*name) {
                return Err(statement_error(format!("table {name} already exists")));
            }
            tables.insert((*name).to_owned(), BTreeMap::new());
            changes.push(Change::Create((*name).to_owned()));
            Ok(Rows::default())
        }
        ["drop", "table", name] => {
            let rows = tables.remove(*name).ok_or_else(|| no_table(name))?;
            let table = || (*name).to_owned();
            for (key, value) in rows {
                let before = Some(value);
                changes.push(Change::Row { table: table(), key, before, after: None });
            }
            changes.push(Change::Drop(table()));
            Ok(Rows::default())
        }
        ["insert", "into", name, rest @ ..] if rest == INSERT_TAIL => {
            insert(tables, changes, name, (key(0)?, arg(1)), false)
        }
        ["insert", "or", or @ ("replace" | "rollback"), "into", name, rest @ ..]
            if rest == INSERT_TAIL =>
        {
            insert(tables, changes, name, (key(0)?, arg(1)), *or == "replace")
        }
        ["insert", "into", name, "(", "v", ")", "values", "(", "?", ")"] => {
            let rows = tables.get(*name).ok_or_else(|| no_table(name))?;
            let key = generator.key_after(name, rows.keys().next_back().copied());
            insert(tables, changes, name, (key, arg(0)), false)
        }
        [
            "update",
            name,
            "set",
            "v",
            "=",
            "v",
            "+",
            "?",
            "where",
            "k",
            "=",
            "?",
            "returning",
            "v",
        ] => {
            let sql = format!("UPDATE {name} SET v = v + ? WHERE k = ?");
            let update = Statement::with(sql, statement.args.clone());
            let updated = execute_statement(tables, &update, generator, changes)?;
            let value = tables.get(*name).and_then(|rows| rows.get(&key(1).ok()?));
            let rows = value.map(|value| vec![value.clone()]).into_iter().collect();
            Ok(Rows { columns: columns(&["v"]), rows, ..updated })
        }
        ["select", "random", "(", ")"] => {
            let rows = vec![vec![Value::Integer(generator.random())]];
            Ok(Rows { columns: columns(&["random()"]), rows, ..Rows::default() })
        }
        ["update", name, "set", "v", "=", "?", "where", "k", "=", "?"] => {
            update(tables, changes, name, key(1)?, |_| arg(0))
        }
        ["update", name, "set", "v", "=", "?", "where", "k", "=", "?", "and", "v", "=", "?"] => {
            let current = tables.get(*name).ok_or_else(|| no_table(name))?.get(&key(1)?);
            if current.is_none_or(|current| *current != arg(2)) {
                return Ok(Rows::default());
            }
            update(tables, changes, name, key(1)?, |_| arg(0))
        }
        ["update", name, "set", "v", "=", "v", "+", "?", "where", "k", "=", "?"] => {
            let add = |current: &Value| match (current, arg(0)) {
                (Value::Integer(a), Value::Integer(b)) => Value::Integer(a.wrapping_add(b)),
                _ => Value::Null,
            };
            update(tables, changes, name, key(1)?, add)
        }
        ["delete", "from", name, "where", "k", "=", "?"] => {
            let (rows, key) = (tables.get_mut(*name).ok_or_else(|| no_table(name))?, key(0)?);
            let before = rows.remove(&key);
            let affected = u64::from(before.is_some());
            if before.is_some() {
                let table = (*name).to_owned();
                changes.push(Change::Row { table, key, before, after: None });
            }
            Ok(Rows { affected, ..Rows::default() })
        }
        ["select", "v", "from", name, "where", "k", "=", "?"] => {
            let current = tables.get(*name).ok_or_else(|| no_table(name))?.get(&key(0)?);
            let rows = current.map(|value| vec![value.clone()]).into_iter().collect();
            Ok(Rows { columns: columns(&["v"]), rows, ..Rows::default() })
        }
        ["select", "k", ",", "v", "from", name, "order", "by", "k"] => {
            let current = tables.get(*name).ok_or_else(|| no_table(name))?;
            let rows = current.iter().map(|(k, v)| vec![Value::Integer(*k), v.clone()]).collect();
            Ok(Rows { columns: columns(&["k", "v"]), rows, ..Rows::default() })
        }
        _ => {
            Err(statement_error(format!("near \"{}\": syntax error", words.first().unwrap_or(&""))))
        }
    }
}

fn insert(
    tables: &mut Tables,
    changes: &mut Vec<Change>,
    name: &str,
    (key, value): (i64, Value),
    replace: bool,
) -> Result<Rows, Failure> {
    let rows = tables.get_mut(name).ok_or_else(|| no_table(name))?;
    let before = rows.get(&key).cloned();
    if before.is_some() && !replace {
        let message = format!("UNIQUE constraint failed: {name}.k");
        return Err((SqlErrorKind::Constraint, 1555, message));
    }
    rows.insert(key, value.clone());
    let table = name.to_owned();
    changes.push(Change::Row { table, key, before, after: Some(value) });
    Ok(Rows { affected: 1, last_insert_rowid: Some(key), ..Rows::default() })
}

fn update(
    tables: &mut Tables,
    changes: &mut Vec<Change>,
    name: &str,
    key: i64,
    new: impl Fn(&Value) -> Value,
) -> Result<Rows, Failure> {
    let rows = tables.get_mut(name).ok_or_else(|| no_table(name))?;
    let Some(current) = rows.get_mut(&key) else { return Ok(Rows::default()) };
    let before = std::mem::replace(current, Value::Null);
    *current = new(&before);
    if *current != before {
        let (table, after) = (name.to_owned(), Some(current.clone()));
        changes.push(Change::Row { table, key, before: Some(before), after });
    }
    Ok(Rows { affected: 1, ..Rows::default() })
}

fn no_table(name: &str) -> Failure {
    statement_error(format!("no such table: {name}"))
}

fn statement_error(message: String) -> Failure {
    (SqlErrorKind::Statement, 1, message)
}

fn columns(names: &[&str]) -> Vec<Column> {
    names.iter().map(|name| Column { name: (*name).to_owned(), decltype: None }).collect()
}

/// Splits `sql` into lowercase words and punctuation.
fn words(sql: &str) -> Vec<String> {
    let mut words = Vec::new();
    let mut word = String::new();
    for ch in sql.chars() {
        if ch.is_alphanumeric() || ch == '_' {
            word.push(ch.to_ascii_lowercase());
            continue;
        }
        if !word.is_empty() {
            words.push(std::mem::take(&mut word));
        }
        if !ch.is_whitespace() {
            words.push(ch.to_string());
        }
    }
    words.extend((!word.is_empty()).then_some(word));
    words
}
