//! Descriptions of statements, and a cache that saves `sqlite3_prepare` its round trip.
//!
//! The cache is only a hint. Parameters follow from the text, and each result brings its own columns.
//! Neither depends on the values that a statement compares or stores, so texts that differ only in
//! those share an entry.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32};
use std::sync::{Arc, OnceLock};

use quorate_sql::application::Application;
use quorate_sql::lexer::{Token, lexemes};
use quorate_sql::{Column, Description, StatementKind};

use crate::text::Text;

/// The approximate size in bytes at which the cache is emptied.
const CACHE_BYTES_MAX: usize = 4 << 20;
/// The approximate size of an entry, a column or a parameter, apart from the SQL text.
const ITEM_BYTES: usize = 256;

/// The parameters and result columns of a statement.
pub(crate) struct Shape {
    /// The text that is sent to the server.
    pub(crate) sql: Box<str>,
    pub(crate) description: Description,
    pub(crate) columns: Vec<Column>,
    /// The texts about each column, by [`Label`].
    pub(crate) labels: Vec<[Option<Text>; 5]>,
    /// The additions with which it was compiled.
    pub(crate) application: Option<Arc<Application>>,
    /// Whether it was described for an authorizer.
    pub(crate) has_actions: bool,
    /// Whether it reads the main database, once another statement has run while it was [open](crate::open_queries).
    pub(crate) holds_snapshot: OnceLock<bool>,
    /// Whether that has happened, and it does.
    pub(crate) has_stayed_open: AtomicBool,
    /// The number of times that it has held its snapshot before that.
    pub(crate) trial_runs: AtomicU32,
}

/// A text about a result column. The last three are its origin.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Label {
    Name,
    DeclaredType,
    Database,
    Table,
    Column,
}

impl Shape {
    pub(crate) fn new(
        sql: &str,
        description: Description,
        columns: Vec<Column>,
        application: Option<Arc<Application>>,
        has_actions: bool,
    ) -> Arc<Self> {
        let label = |(at, column): (usize, &Column)| {
            let origin = description.origins.get(at).and_then(Option::as_ref);
            let [database, table, name] = [0, 1, 2].map(|part| origin.map(|it| &it[part]));
            [Some(&column.name), column.decltype.as_ref(), database, table, name]
                .map(|it| it.map(|it| Text::new(it)))
        };
        let labels = columns.iter().enumerate().map(label).collect();
        let (sql, (holds_snapshot, has_stayed_open, trial_runs)) = (sql.into(), Default::default());
        Arc::new(Self {
            sql,
            description,
            columns,
            labels,
            application,
            has_actions,
            holds_snapshot,
            has_stayed_open,
            trial_runs,
        })
    }
}

/// Shapes by SQL text.
#[derive(Default)]
pub(crate) struct ShapeCache {
    shapes: BTreeMap<Box<str>, Arc<Shape>>,
    bytes: usize,
}

impl ShapeCache {
    /// With `is_verbatim`, only the same text will do.
    pub(crate) fn get(&self, sql: &str, is_verbatim: bool) -> Option<Arc<Shape>> {
        let same = self.shapes.get(sql);
        if same.is_some() || is_verbatim {
            return same.cloned();
        }
        let Shape { description, columns, application, .. } = &**self.shapes.get(&*key(sql))?;
        Some(Shape::new(sql, description.clone(), columns.clone(), application.clone(), false))
    }

    pub(crate) fn insert(&mut self, sql: &str, is_verbatim: bool, shape: &Arc<Shape>) {
        if !is_verbatim && let Cow::Owned(key) = key(sql) {
            self.shapes.insert(key.into(), Arc::clone(shape));
        }
        if self.shapes.insert(sql.into(), Arc::clone(shape)).is_none() {
            let Description { parameters, actions, .. } = &shape.description;
            let items = 1 + shape.columns.len() + parameters.len() + actions.len();
            self.bytes += 3 * sql.len() + items * ITEM_BYTES;
        }
        if self.bytes > CACHE_BYTES_MAX {
            self.clear();
        }
    }

    pub(crate) fn clear(&mut self) {
        *self = Self::default();
    }
}

/// Replaces each number and string in the `VALUES`, `SET` and `WHERE` of a query or a row change.
fn key(sql: &str) -> Cow<'_, str> {
    const BEGINS: [&str; 3] = ["values", "set", "where"];
    const ENDS: [&str; 6] = ["returning", "group", "order", "union", "except", "intersect"];
    if !matches!(StatementKind::of(sql), StatementKind::Query | StatementKind::Dml) {
        return sql.into();
    }
    let (mut key, mut copied, mut depth, mut is_in_values) = (String::new(), 0, 0, false);
    for word in lexemes(sql) {
        let is_one_of = |names: &[&str]| depth == 0 && names.iter().any(|it| word.token.is(it));
        is_in_values = is_in_values && !is_one_of(&ENDS) || is_one_of(&BEGINS);
        // These would make it a parameter or a blob.
        let has_prefix = sql[..word.span.start].ends_with(['?', ':', '@', '#', 'x', 'X']);
        // No statement contains a NUL.
        let mask = match word.token {
            Token::Word(text) if text.bytes().all(|it| it.is_ascii_digit()) => "\0n",
            Token::Quoted(text) if text.starts_with('\'') && word.is_name() => "\0s",
            token => {
                depth +=
                    i32::from(token == Token::Other('(')) - i32::from(token == Token::Other(')'));
                continue;
            }
        };
        if is_in_values && !has_prefix {
            key.extend([&sql[copied..word.span.start], mask]);
            copied = word.span.end;
        }
    }
    if copied == 0 { sql.into() } else { (key + &sql[copied..]).into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_share_an_entry_only_if_their_columns_and_parameters_are_equal() {
        let shares =
            |pattern: &str| key(&pattern.replace('§', "1")) == key(&pattern.replace('§', "22"));
        for pattern in [
            "INSERT INTO t VALUES (§, 'it''s §', -§.5), (?, §, 0)",
            "UPDATE t SET a = '§' WHERE id IN (§, 3)",
            "SELECT a FROM t WHERE b = § ORDER BY 1",
        ] {
            assert!(shares(pattern), "{pattern}");
        }
        for pattern in [
            "SELECT § FROM t WHERE a",
            "SELECT (SELECT a FROM t WHERE b = §)",
            "SELECT a FROM t WHERE b ORDER BY §",
            "DELETE FROM t WHERE a RETURNING §",
            "INSERT INTO t VALUES (?§)",
            "INSERT INTO t VALUES (:§)",
            "INSERT INTO t VALUES (x'§')",
            "INSERT INTO t VALUES ('§",
            "SELECT a FROM t WHERE \"§\"",
            "CREATE INDEX i ON t(a) WHERE b = §",
        ] {
            assert!(!shares(pattern), "{pattern}");
        }
    }
}
