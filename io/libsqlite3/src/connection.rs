//! Describes and runs the statements of one connection.

use std::sync::Arc;
use std::time::Duration;
use std::{mem, vec};

use futures_util::FutureExt as _;
use quorate_client::spool::RowAssembler;
use quorate_sql::connection::Connection;
use quorate_sql::lexer::{Token, lexemes};
use quorate_sql::{BeginMode, Rows, Statement, StatementKind, Value};

use crate::cluster::Database;
use crate::error::{Error, Result, code};
use crate::lock;
use crate::pointer_file::PointerFile;
use crate::shape::Shape;
use crate::text::Text;
use crate::transport::{BusyPolicy, Link};

/// A prepared statement.
pub(crate) struct Prepared {
    pub(crate) sql: Text,
    pub(crate) shape: Arc<Shape>,
    kind: StatementKind,
    /// Whether `shape` comes from the cache, so that a change of the schema may have outdated it.
    is_unconfirmed: bool,
}

impl Prepared {
    /// See `sqlite3_stmt_readonly`.
    pub(crate) fn is_read_only(&self) -> bool {
        !self.shape.description.writes
            && !matches!(
                self.kind,
                StatementKind::Begin(BeginMode::Immediate | BeginMode::Exclusive)
            )
    }

    /// See `sqlite3_stmt_isexplain`.
    pub(crate) fn explain_mode(&self) -> i32 {
        let is_plan = || lexemes(self.sql.as_str()).get(1).is_some_and(|it| it.token.is("query"));
        if self.shape.description.is_explain { 1 + i32::from(is_plan()) } else { 0 }
    }
}

/// The unread rows of a statement that has run. Other statements do not affect them.
pub(crate) struct Cursor {
    inline: vec::IntoIter<Vec<Value>>,
    spooled: Option<(Arc<Database>, RowAssembler)>,
}

impl Cursor {
    pub(crate) fn next(&mut self, link: &Link) -> Result<Option<Vec<Value>>> {
        match &mut self.spooled {
            None => Ok(self.inline.next()),
            Some((database, _)) if database.is_inherited() => {
                Err(Error::new(code::IOERR_READ, "the remaining rows belong to the parent process"))
            }
            Some((database, rows)) => database
                .wait_for(rows.next(), || link.should_stop())
                .ok_or_else(Error::interrupted)?
                .map_err(|error| Error::new(code::IOERR_READ, error)),
        }
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        // Dropping it would wake the parent's runtime.
        mem::forget(self.spooled.take_if(|(database, _)| database.is_inherited()));
    }
}

/// A connection to a database of a cluster. Dropping it rolls its transaction back.
pub(crate) struct RemoteConnection {
    pub(crate) file: PointerFile,
    pub(crate) link: Link,
    pub(crate) sql: Connection,
    /// Whether the open transaction has changed the schema, which other connections do not see.
    has_private_schema: bool,
}

impl RemoteConnection {
    pub(crate) fn open(file: PointerFile) -> Result<Self> {
        let link = Link::new(Database::open(file.read()?)?, file.is_read_only);
        let mut sql = Connection::default();
        sql.set_sees_autocommit(true);
        Ok(Self { file, link, sql, has_private_schema: false })
    }

    pub(crate) fn prepare(&mut self, sql: &str) -> Result<Prepared> {
        let cached = lock(&self.link.database()?.shapes).get(sql);
        let cached = cached.filter(|_| self.shares_schema());
        let is_unconfirmed = cached.is_some();
        let shape = cached.map_or_else(|| self.describe(sql), Ok)?;
        Ok(Prepared { sql: Text::new(sql), shape, kind: StatementKind::of(sql), is_unconfirmed })
    }

    fn shares_schema(&self) -> bool {
        !self.has_private_schema && self.sql.state().temp.is_empty()
    }

    fn describe(&mut self, sql: &str) -> Result<Arc<Shape>> {
        self.file.check_not_emptied()?;
        let database = Arc::clone(self.link.database()?);
        let rows = finish(self.sql.describe(&mut self.link, sql.to_owned()))?;
        let shape = Shape::new(*rows.description.unwrap_or_default(), rows.columns);
        if self.shares_schema() {
            lock(&database.shapes).insert(sql, &shape);
        }
        Ok(shape)
    }

    /// Brings the columns up to date for an application that reads them before the first row. Only a
    /// wildcard lets another process's migration change their number or order.
    pub(crate) fn confirm_columns(&mut self, statement: &mut Prepared) {
        if mem::take(&mut statement.is_unconfirmed)
            && has_wildcard(statement.sql.as_str())
            // Running the statement will report the error.
            && let Ok(shape) = self.describe(statement.sql.as_str())
        {
            statement.shape = shape;
        }
    }

    /// Runs a statement to its end.
    pub(crate) fn run(&mut self, statement: &mut Prepared, args: Vec<Value>) -> Result<Cursor> {
        let database = Arc::clone(self.link.database()?);
        let request = Statement::with(statement.sql.as_str(), args);
        let result = finish(self.sql.execute(&mut self.link, request)).map_err(Error::from);
        self.has_private_schema |= statement.kind == StatementKind::Ddl;
        let is_outdated = match &result {
            Ok(rows) => rows.columns != statement.shape.columns,
            Err(error) => error.code == code::ERROR,
        };
        if self.sql.is_autocommit() && mem::take(&mut self.has_private_schema)
            || is_outdated
                && !statement.kind.is_stateful()
                && !statement.kind.controls_transaction()
        {
            lock(&database.shapes).clear();
        }
        let Rows { columns, mut rows, spooled, .. } = result?;
        statement.is_unconfirmed = false;
        if is_outdated {
            statement.shape = Shape::new(statement.shape.description.clone(), columns);
        }
        if statement.kind == StatementKind::Pragma
            && let Some(Value::Integer(reply)) = rows.iter_mut().flatten().next()
        {
            self.apply_busy_timeout(statement.sql.as_str(), reply);
        }
        let spooled = spooled.and_then(|rows| {
            let start = async { RowAssembler::new(&database.client.lease(rows.id), *rows) };
            Some((Arc::clone(&database), database.wait_for(start, || false)?))
        });
        Ok(Cursor { inline: rows.into_iter(), spooled })
    }

    /// Carries out `PRAGMA busy_timeout`, whose value the server only echoes.
    fn apply_busy_timeout(&mut self, pragma: &str, reply: &mut i64) {
        let words = lexemes(pragma);
        let is_assignment = |token| matches!(token, Token::Other('=' | '('));
        let name_end = words.iter().position(|it| is_assignment(it.token));
        if !words[..name_end.unwrap_or(words.len())].iter().any(|it| it.token.is("busy_timeout")) {
            return;
        }
        if name_end.is_some() {
            self.set_busy_timeout(i32::try_from(*reply).unwrap_or(0));
        }
        *reply = match self.link.busy {
            BusyPolicy::Timeout(timeout) => i64::try_from(timeout.as_millis()).unwrap_or(0),
            BusyPolicy::Wait | BusyPolicy::Handler(_) => 0,
        };
    }

    pub(crate) fn set_busy_timeout(&mut self, milliseconds: i32) {
        let milliseconds = u64::try_from(milliseconds).unwrap_or(0);
        self.link.busy = BusyPolicy::Timeout(Duration::from_millis(milliseconds));
    }

    /// Changes or reads an option of `sqlite3_db_config`, and returns its value. See
    /// <https://www.sqlite.org/c3ref/c_dbconfig_defensive.html>.
    pub(crate) fn configure(&mut self, option: i32, wanted: Option<bool>) -> Result<bool> {
        let unsupported = || Error::unsupported(&format!("option {option} of sqlite3_db_config"));
        let fixed =
            |value: bool| if wanted == Some(!value) { Err(unsupported()) } else { Ok(value) };
        let pragma = match option {
            1002 => "foreign_keys",
            1012 => "legacy_alter_table",
            1017 => "trusted_schema",
            1019 => "reverse_unordered_selects",
            // Triggers, defensive mode, double-quoted strings, views and comments.
            1003 | 1010 | 1013..=1015 | 1022 => return fixed(true),
            _ => return fixed(false),
        };
        let mut run = |sql: String| {
            let mut statement = self.prepare(&sql)?;
            self.run(&mut statement, Vec::new())?.next(&self.link)
        };
        wanted.map(|on| run(format!("PRAGMA {pragma} = {on}"))).transpose()?;
        Ok(run(format!("PRAGMA {pragma}"))? == Some(vec![Value::Integer(1)]))
    }
}

impl Drop for RemoteConnection {
    fn drop(&mut self) {
        finish(self.sql.roll_back(&mut self.link));
    }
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

fn finish<T>(call: impl Future<Output = T>) -> T {
    call.now_or_never().expect("a connection awaits only its transport, which blocks")
}
