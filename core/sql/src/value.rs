//! Statements, their parameters and their results.

use std::sync::Arc;
use std::time::Duration;

use quorate_raft::ids::Index;
use serde::{Deserialize, Serialize};

use super::classify::StatementKind;
use super::state::ConnectionState;
use super::suspects::Suspects;
use crate::SpooledRows;
use crate::application::{Action, Callbacks};

/// A SQL parameter or column value.
#[derive(Clone, PartialEq, Debug, Serialize, Deserialize)]
pub enum Value {
    /// The SQL value NULL.
    Null,
    /// An INTEGER: a signed number of 64 bits.
    Integer(i64),
    /// REAL. Never NaN, which SQLite stores as NULL.
    Real(f64),
    /// A TEXT value that is valid UTF-8.
    Text(String),
    /// A BLOB: bytes that are stored as they are.
    Blob(#[serde(with = "serde_bytes")] Vec<u8>),
    /// TEXT that is not valid UTF-8. Results have it only with [`Statements::raw_text`].
    RawText(#[serde(with = "serde_bytes")] Vec<u8>),
}

impl Value {
    /// Approximate memory size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        size_of::<Self>()
            + match self {
                Self::Text(text) => text.len(),
                Self::Blob(bytes) | Self::RawText(bytes) => bytes.len(),
                Self::Null | Self::Integer(_) | Self::Real(_) => 0,
            }
    }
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
    /// Compile the statement without running it, and return its columns and [`Description`].
    pub describe: bool,
    /// The results of the application's functions and authorizer, if there are any.
    pub callbacks: Option<Arc<Callbacks>>,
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
        Self { sql: sql.into(), args: args.into(), ..Self::default() }
    }

    /// A request for the [`Description`] of `sql`.
    #[must_use]
    pub fn described(sql: impl Into<String>) -> Self {
        Self { describe: true, ..Self::new(sql) }
    }

    /// The kind of the statement. Describing any statement is a query.
    #[must_use]
    pub fn kind(&self) -> StatementKind {
        if self.describe { StatementKind::Query } else { StatementKind::of(&self.sql) }
    }

    /// Approximate memory size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let named = self.named.iter().map(|(name, value)| name.len() + value.bytes());
        let args = self.args.iter().map(Value::bytes);
        let callbacks = self.callbacks.as_ref().map_or(0, |it| it.bytes());
        size_of::<Self>() + self.sql.len() + callbacks + args.chain(named).sum::<usize>()
    }
}

/// Statements that run together, with the options that their client has chosen.
///
/// Clones share the statements. A request can be hundreds of megabytes long, and copying it would
/// delay the node's heartbeats.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Statements {
    statements: Arc<Vec<Statement>>,
    /// The state of the client's connection, if it acts as one. The response then reports changes.
    pub state: Option<ConnectionState>,
    /// The most bytes of rows that the response may contain; the engine's own limit applies too.
    /// Further rows are [spooled](crate::spool). With `None` they are an error.
    pub inline_bytes: Option<u32>,
    /// Whether results may have [`Value::RawText`]. Otherwise invalid UTF-8 becomes U+FFFD.
    pub raw_text: bool,
    /// Present if the client resends the request itself and keeps its suspects. A node then reports
    /// [`Interrupted`](super::RequestError::Interrupted) instead of resending it.
    pub suspects: Option<Suspects>,
    /// How long the request waits for another transaction's write lock before it fails with
    /// [`Busy`](super::RequestError::Busy). With `None` it waits until its timeout.
    pub busy_timeout: Option<Duration>,
    /// For how many milliseconds the client has already tried to get the lock for these statements. The
    /// request is queued ahead of those that have waited less.
    pub waited_ms: u32,
    /// Whether a default read always follows the owner, whatever `readYourWrites` says. A failover client
    /// retries it until its timeout, even if the quorum is lost.
    pub refuses_stale: bool,
    /// Whether the last result of a read or a write has [`Rows::feed_position`]. Not for a step of
    /// an interactive transaction, whose events have no position yet.
    pub wants_feed_position: bool,
    /// For a write that may depend on rows that were read outside its transaction: the log index at which
    /// they were read. The transaction fails with a [conflict](super::SqlError::is_conflict) if a later
    /// entry has changed the data. If it commits, no other transaction follows it in its entry, so the
    /// client can give that entry's index with its next write.
    pub unchanged_since: Option<Index>,
}

impl Statements {
    /// A transaction that runs `statements` in order.
    #[must_use]
    pub fn new(statements: Vec<Statement>) -> Self {
        let statements = Arc::new(statements);
        Self {
            statements,
            state: None,
            inline_bytes: None,
            raw_text: false,
            suspects: None,
            busy_timeout: None,
            waited_ms: 0,
            refuses_stale: false,
            wants_feed_position: false,
            unchanged_since: None,
        }
    }

    /// Whether a statement writes, judging by its keywords.
    #[must_use]
    pub fn writes(&self) -> bool {
        self.statements.iter().any(|statement| statement.kind().writes())
    }

    /// Whether the statements leave nothing behind in their transaction, judging by their keywords.
    #[must_use]
    pub fn is_query(&self) -> bool {
        let mut kinds = self.statements.iter().map(Statement::kind);
        kinds.all(|kind| !kind.writes() && !kind.is_stateful())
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
        use StatementKind::{Analyze, Ddl, Vacuum};
        matches!(self.statements(), [only] if matches!(only.kind(), Ddl | Analyze | Vacuum))
    }

    /// Approximate memory size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let state = self
            .state
            .as_ref()
            .map_or(0, |it| it.temp.len() + it.application.as_ref().map_or(0, |it| it.bytes()));
        state + self.statements.iter().map(Statement::bytes).sum::<usize>()
    }
}

/// The description of one column in the result of a statement.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Column {
    /// The name that SQLite gives the column in the result.
    pub name: String,
    /// The declared type, if this is a table column that has one.
    pub decltype: Option<String>,
}

/// The properties of a compiled statement, apart from its columns.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Description {
    /// The name of each parameter, with its prefix; `None` for `?` and for unused numbers.
    pub parameters: Vec<Option<String>>,
    /// Whether it is an `EXPLAIN`.
    pub is_explain: bool,
    /// Whether running it would change the database.
    pub writes: bool,
    /// The origin of each result column; `None` for an expression.
    pub origins: Vec<Option<ColumnOrigin>>,
    /// The calls of the application's authorizer, if it [has one](Callbacks::authorized).
    pub actions: Vec<Action>,
}

/// The names of the database, the table and the column from which a result column comes.
pub type ColumnOrigin = [String; 3];

/// The result of one statement.
#[derive(Clone, PartialEq, Debug, Default, Serialize, Deserialize)]
pub struct Rows {
    /// The columns; empty if the statement returns no data.
    pub columns: Vec<Column>,
    /// The rows that the statement returned, each with one value per column.
    pub rows: Vec<Vec<Value>>,
    /// The handle to the rows if they did not fit in the response. `rows` is then empty.
    pub spooled: Option<Box<SpooledRows>>,
    /// Present if the statement was described instead of run.
    pub description: Option<Box<Description>>,
    /// Rows inserted, updated or deleted by the statement itself, not by triggers or cascades.
    pub affected: u64,
    /// The rowid of the last row that the statement inserted, if it inserted one.
    pub last_insert_rowid: Option<i64>,
    /// The end of the change feed in the state that the transaction has read or left. See
    /// [`Statements::wants_feed_position`].
    pub feed_position: Option<Box<crate::feed::FeedPosition>>,
    /// The call that the next row needs, if the result is partial. See
    /// [`Answers::rows_seen`](crate::application::Answers::rows_seen).
    #[serde(default, skip_serializing_if = "quorate_codec::is_default")]
    pub missing: Option<Box<crate::application::MissingCalls>>,
}

impl Rows {
    /// Approximate memory size in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let names = self.columns.iter().map(|column| size_of_val(column) + column.name.len());
        size_of::<Self>() + self.rows.iter().flatten().map(Value::bytes).chain(names).sum::<usize>()
    }
}
