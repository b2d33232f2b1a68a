//! Statements, their parameters and their results.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::state::ConnectionState;

/// A SQL parameter or column value.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Value {
    /// NULL.
    Null,
    /// INTEGER.
    Integer(i64),
    /// REAL. Never NaN, which SQLite stores as NULL.
    Real(f64),
    /// TEXT.
    Text(String),
    /// BLOB.
    Blob(#[serde(with = "serde_bytes")] Vec<u8>),
}

/// One SQL statement with its parameters.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Statement {
    /// The text of a single statement. Several statements are an error.
    pub sql: String,
    /// Positional parameters (`?` and `?NNN`), starting at `?1`.
    pub args: Vec<Value>,
    /// Named parameters (`:name`, `@name` and `$name`). The prefix is optional.
    pub named: Vec<(String, Value)>,
}

impl Statement {
    /// A statement without parameters.
    #[must_use]
    pub fn new(sql: impl Into<String>) -> Self {
        Self { sql: sql.into(), ..Self::default() }
    }

    /// A statement with positional parameters.
    #[must_use]
    pub fn with(sql: impl Into<String>, args: impl Into<Vec<Value>>) -> Self {
        Self { sql: sql.into(), args: args.into(), named: Vec::new() }
    }

    /// Returns the first keyword of `sql`, skipping comments and whitespace.
    #[must_use]
    pub fn first_word(sql: &str) -> &str {
        let mut rest = sql;
        loop {
            let is_skipped = |c: char| c.is_whitespace() || c == ';' || c == '\u{feff}';
            rest = rest.trim_start_matches(is_skipped);
            if let Some(comment) = rest.strip_prefix("--") {
                rest = comment.split_once('\n').map_or("", |(_, after)| after);
            } else if let Some(comment) = rest.strip_prefix("/*") {
                rest = comment.split_once("*/").map_or("", |(_, after)| after);
            } else {
                let end = rest.find(|c: char| !c.is_ascii_alphabetic()).unwrap_or(rest.len());
                return &rest[..end];
            }
        }
    }
}

/// Statements that run atomically.
///
/// Clones share the statements. A request can be hundreds of megabytes long, and copying it would
/// delay the node's heartbeats.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Transaction {
    statements: Arc<Vec<Statement>>,
}

impl Transaction {
    /// A transaction that runs `statements` in order.
    #[must_use]
    pub fn new(statements: Vec<Statement>) -> Self {
        Self { statements: Arc::new(statements) }
    }

    /// The statements, in execution order.
    #[must_use]
    pub fn statements(&self) -> &[Statement] {
        &self.statements
    }

    /// The statements, for modification. Copies them if a clone exists.
    pub fn statements_mut(&mut self) -> &mut Vec<Statement> {
        Arc::make_mut(&mut self.statements)
    }

    /// Takes the statements. Copies them if a clone exists.
    #[must_use]
    pub fn into_statements(self) -> Vec<Statement> {
        Arc::unwrap_or_clone(self.statements)
    }

    /// Whether this is a single statement that may scan whole tables and that the application
    /// cannot split into smaller ones: a schema change, `REINDEX`, `ANALYZE` or `VACUUM`.
    #[must_use]
    pub fn is_indivisible(&self) -> bool {
        let ([statement], _) = ConnectionState::split(&self.statements) else { return false };
        let word = Statement::first_word(&statement.sql);
        INDIVISIBLE.iter().any(|known| word.eq_ignore_ascii_case(known))
    }

    /// Approximate memory size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let value = |value: &Value| {
            size_of::<Value>()
                + match value {
                    Value::Text(text) => text.len(),
                    Value::Blob(bytes) => bytes.len(),
                    Value::Null | Value::Integer(_) | Value::Real(_) => 0,
                }
        };
        let statement = |statement: &Statement| {
            let named = statement.named.iter().map(|(name, arg)| name.len() + value(arg));
            let args = statement.args.iter().map(value);
            size_of::<Statement>() + statement.sql.len() + args.chain(named).sum::<usize>()
        };
        self.statements.iter().map(statement).sum()
    }
}

/// The leading keywords of statements that cannot be split.
const INDIVISIBLE: [&str; 6] = ["alter", "analyze", "create", "drop", "reindex", "vacuum"];

/// A result column.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Column {
    /// Column name.
    pub name: String,
    /// The declared type, if this is a table column that has one.
    pub decltype: Option<String>,
}

/// The result of one statement.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Rows {
    /// The columns; empty if the statement returns no data.
    pub columns: Vec<Column>,
    /// The rows.
    pub rows: Vec<Vec<Value>>,
    /// Rows inserted, updated or deleted by the statement itself, not by triggers or cascades.
    pub affected: u64,
    /// The rowid of the last row that the statement inserted, if it inserted one.
    pub last_insert_rowid: Option<i64>,
}
