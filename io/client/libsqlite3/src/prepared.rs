//! Prepares statements, and keeps their descriptions up to date.

use std::mem;
use std::sync::Arc;

use quorate_sql::application::Callbacks;
use quorate_sql::lexer::{Token, Tokens, lexemes};
use quorate_sql::{BeginMode, Column, Description, Rows, Statement, StatementKind};

use crate::authorization::control_action;
use crate::batch::PlainInsert;
use crate::connection::{RemoteConnection, Use, finish};
use crate::error::Result;
use crate::lock;
use crate::shape::{Label, Shape, ShapeCache};
use crate::snapshot::Intent;
use crate::special::{self, Special};
use crate::text::Text;

/// A prepared statement of a remote connection.
pub(crate) struct Prepared {
    pub(crate) sql: Text,
    pub(crate) shape: Arc<Shape>,
    /// The shapes that it has had since its columns last changed. The program may still hold their texts.
    former: Vec<Arc<Shape>>,
    /// The number of times that its columns have changed.
    pub(crate) recompilations: i32,
    pub(crate) kind: StatementKind,
    pub(crate) special: Option<Special>,
    /// Present if it may be [deferred](crate::batch).
    pub(crate) insert: Option<PlainInsert>,
    /// Whether it is a query that names no table, so that its result depends on no state of the database.
    is_constant: bool,
    /// Whether `shape` comes from the cache, so that a change of the schema may have outdated it.
    is_unconfirmed: bool,
    /// The same for the origins of its columns, which a result does not confirm.
    has_unconfirmed_origins: bool,
}

impl Prepared {
    /// The text that is sent to the server, if any is.
    pub(crate) fn remote_sql(&self) -> Option<&str> {
        self.special.as_ref().map_or(Some(self.sql.as_str()), Special::query)
    }

    /// Whether it writes nothing. `BEGIN IMMEDIATE` and `BEGIN EXCLUSIVE` count as writes, as they do in SQLite.
    pub(crate) fn is_read_only(&self) -> bool {
        !self.shape.description.writes
            && !matches!(
                self.kind,
                StatementKind::Begin(BeginMode::Immediate | BeginMode::Exclusive)
            )
    }

    pub(crate) fn usage(&self) -> Use {
        match self.kind {
            _ if !self.is_read_only() => Use::Write,
            _ if self.is_constant => Use::Constant,
            StatementKind::ForeignKeys(_) => Use::Other,
            kind if kind.may_only_read() && self.remote_sql().is_some() => Use::Query,
            _ => Use::Other,
        }
    }

    /// The result of `sqlite3_stmt_isexplain`: 1 for `EXPLAIN`, 2 for `EXPLAIN QUERY PLAN`, and 0
    /// for any other statement.
    pub(crate) fn explain_mode(&self) -> i32 {
        let is_plan = || lexemes(self.sql.as_str()).get(1).is_some_and(|it| it.token.is("query"));
        if self.shape.description.is_explain { 1 + i32::from(is_plan()) } else { 0 }
    }

    /// Takes the `columns` of a result.
    pub(crate) fn confirm(&mut self, columns: &mut Vec<Column>) {
        self.is_unconfirmed = false;
        if *columns != self.shape.columns {
            let Shape { description, application, has_actions, .. } = &*self.shape;
            let description = Description { origins: Vec::new(), ..description.clone() };
            let query = self.remote_sql().unwrap_or_default();
            self.shape = Shape::new(
                query,
                description,
                mem::take(columns),
                application.clone(),
                *has_actions,
            );
            self.has_unconfirmed_origins = true;
            self.recompilations = self.recompilations.wrapping_add(1);
            self.former.clear();
        }
    }
}

impl RemoteConnection {
    pub(crate) fn prepare(&mut self, sql: &str, needs_actions: bool) -> Result<Prepared> {
        self.settle()?;
        let special = Special::parse(sql, self)?;
        let is_verbatim = special.is_some() || needs_actions;
        let cached = self.with_shapes(|shapes| shapes.get(sql, is_verbatim))?.filter(|shape| {
            shape.application == self.sql.state().application
                && (shape.has_actions || !needs_actions)
        });
        let is_unconfirmed = cached.is_some();
        let kind = StatementKind::of(sql);
        let is_constant = kind == StatementKind::Query && !names_table(sql);
        let shape = match cached {
            Some(shape) => shape,
            None => self.describe(sql, special.as_ref(), is_constant, needs_actions)?,
        };
        let batches = self.link.last_database().target.batch_inserts && special.is_none();
        Ok(Prepared {
            insert: batches.then(|| PlainInsert::parse(sql)).flatten(),
            sql: Text::new(sql),
            shape,
            former: Vec::new(),
            recompilations: 0,
            kind,
            special,
            is_constant,
            is_unconfirmed,
            has_unconfirmed_origins: is_unconfirmed,
        })
    }

    /// The result of `sqlite3_stmt_readonly`, which for `EXPLAIN` is that of the explained statement.
    pub(crate) fn reports_read_only(&mut self, statement: &Prepared) -> bool {
        let sql = statement.sql.as_str();
        let skipped = match statement.explain_mode() {
            0 => return statement.is_read_only(),
            1 => 1,
            _ => 3,
        };
        let mut words = lexemes(sql).into_iter().filter(|it| it.token != Token::Semicolon);
        let explained = words.nth(skipped).map_or("", |first| &sql[first.span.start..]);
        // SQLite allows false for any statement that might write.
        self.prepare(explained, false).is_ok_and(|it| it.is_read_only())
    }

    fn describe(
        &mut self,
        sql: &str,
        special: Option<&Special>,
        is_constant: bool,
        needs_actions: bool,
    ) -> Result<Arc<Shape>> {
        self.settle()?;
        self.file.check_unchanged()?;
        if special.is_none() {
            special::check_pragma_tables(sql, self)?;
        }
        let callbacks = needs_actions
            .then(|| Arc::new(Callbacks { answers: None, authorized: Some(Vec::new()) }));
        let query = special.map_or(Some(sql), Special::query);
        let Rows { description, mut columns, .. } = match query {
            Some(query) => {
                let request = Statement { callbacks, ..Statement::new(query) };
                let mut outside = is_constant.then(|| self.outside_transaction()).flatten();
                self.link.snapshot.intent = Intent::Other;
                finish(outside.as_mut().unwrap_or(&mut self.sql).describe(&mut self.link, request))?
            }
            None => Rows::default(),
        };
        let mut description = *description.unwrap_or_default();
        description.actions.extend(control_action(sql));
        special.map(|it| it.describe(sql, &mut description, &mut columns)).transpose()?;
        let application = self.sql.state().application.clone();
        let shape =
            Shape::new(query.unwrap_or_default(), description, columns, application, needs_actions);
        self.with_shapes(|shapes| shapes.insert(sql, special.is_some() || needs_actions, &shape))?;
        Ok(shape)
    }

    /// Calls `access` on the cache for the schema that this connection sees.
    fn with_shapes<T>(&mut self, access: impl FnOnce(&mut ShapeCache) -> T) -> Result<T> {
        Ok(match self.shares_schema() {
            true => access(&mut lock(&self.link.database()?.shapes)),
            false => access(&mut self.own_shapes),
        })
    }

    pub(crate) fn describe_again(
        &mut self,
        statement: &mut Prepared,
        needs_actions: bool,
    ) -> Result<()> {
        let Prepared { sql, special, is_constant, .. } = &*statement;
        let shape = self.describe(sql.as_str(), special.as_ref(), *is_constant, needs_actions)?;
        let has_changed = shape.columns != statement.shape.columns;
        statement.recompilations = statement.recompilations.wrapping_add(has_changed.into());
        statement.former.push(mem::replace(&mut statement.shape, shape));
        (statement.is_unconfirmed, statement.has_unconfirmed_origins) = (false, false);
        Ok(())
    }

    /// Brings the columns up to date for an application that reads their `label` before the first row. Only a
    /// wildcard lets another process's migration change their number or order.
    pub(crate) fn confirm_columns(&mut self, statement: &mut Prepared, label: Label) {
        let is_stale = match label >= Label::Database {
            true => mem::take(&mut statement.has_unconfirmed_origins),
            false => {
                mem::take(&mut statement.is_unconfirmed) && has_wildcard(statement.sql.as_str())
            }
        };
        if is_stale && !self.has_request_in_flight() {
            // Running the statement will report the error.
            let _ = self.describe_again(statement, statement.shape.has_actions);
        }
    }

    pub(crate) fn forget_shapes(&mut self) {
        self.own_shapes.clear();
        self.link.database().into_iter().for_each(|database| lock(&database.shapes).clear());
    }
}

/// Whether a query may read a table: it has `FROM`, or `IN` without a list.
fn names_table(sql: &str) -> bool {
    let mut follows_in = false;
    Tokens(sql).filter(|token| *token != Token::Space).any(|token| {
        let is_table = mem::replace(&mut follows_in, token.is("in")) && token != Token::Other('(');
        is_table || token.is("from") || token.is("explain")
    })
}

/// Whether `sql` has a `*` that stands for columns.
fn has_wildcard(sql: &str) -> bool {
    let starts_column = |token: Token<'_>| {
        matches!(token, Token::Other('.' | ','))
            || ["select", "distinct", "all", "returning"].iter().any(|word| token.is(word))
    };
    sql.contains('*')
        && lexemes(sql)
            .windows(2)
            .any(|it| it[1].token == Token::Other('*') && starts_column(it[0].token))
}
