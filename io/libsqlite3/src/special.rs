//! The statements that the library carries out itself, because they concern this process or its connection.
//!
//! Each is replaced by a query, so that the server still evaluates its expressions and parameters.

use quorate_sql::application::Action;
use quorate_sql::lexer::{Lexeme, Token, lexemes};
use quorate_sql::{Column, Description, Rows, Value};

use crate::authorization::PRAGMA;
use crate::connection::RemoteConnection;
use crate::error::{Error, Result, code};
use crate::ffi::system::Scratch;
use crate::transport::BusyPolicy;
use crate::{download, schema_edit};

/// The settings that a server accepts and ignores. An empty database keeps their values, so that they read
/// back as on a file.
#[rustfmt::skip]
const SETTINGS: [&str; 15] = [
    "analysis_limit", "automatic_index", "busy_timeout", "cache_size", "cache_spill", "cell_size_check",
    "checkpoint_fullfsync", "fullfsync", "journal_size_limit", "soft_heap_limit", "synchronous",
    "temp_store", "threads", "wal_autocheckpoint", "writable_schema",
];

pub(crate) enum Special {
    /// One of [`SETTINGS`], with the value to assign.
    Setting(String, Option<String>),
    /// `PRAGMA schema_version = N`, with which a program publishes an edit of the schema.
    SchemaVersion,
    DatabaseList,
    /// With the query for the file's name.
    VacuumInto(String),
    /// With the query for the edits.
    SchemaEdit(String),
}

impl Special {
    pub(crate) fn parse(sql: &str, settings: &Settings) -> Result<Option<Self>> {
        let first = quorate_sql::lexer::first_word(sql);
        let is = |word: &str| first.eq_ignore_ascii_case(word);
        if !(is("pragma") || is("vacuum") || is("update") && settings.is_schema_writable) {
            return Ok(None);
        }
        let mut words = lexemes(sql);
        words.retain(|word| word.token != Token::Semicolon);
        let rest = words.get(1..).unwrap_or_default();
        Ok(match rest {
            _ if is("pragma") => return Self::pragma(without_main(rest), settings),
            _ if is("update") => schema_edit::query(sql, without_main(rest)).map(Self::SchemaEdit),
            _ => {
                let into = rest.get(usize::from(rest.first().is_some_and(|it| it.names("main"))));
                let name = into.filter(|it| it.token.is("into")).map(|it| &sql[it.span.end..]);
                name.map(|name| Self::VacuumInto(format!("SELECT {name}")))
            }
        })
    }

    fn pragma(words: &[Lexeme<'_>], settings: &Settings) -> Result<Option<Self>> {
        let Some((name, rest)) = words.split_first() else { return Ok(None) };
        let value = rest.get(1..).map(|it| {
            String::from_iter(
                it.iter().filter(|it| it.token != Token::Other(')')).map(Lexeme::name),
            )
        });
        Ok(match name.name().to_ascii_lowercase().as_str() {
            name if SETTINGS.contains(&name) => Some(Self::Setting(name.to_owned(), value)),
            "schema_version" if value.is_some() && settings.is_schema_writable => {
                Some(Self::SchemaVersion)
            }
            "database_list" => Some(Self::DatabaseList),
            // It belongs to one of a server's connections, and would miss changes.
            "data_version" => return Err(Error::unsupported("PRAGMA data_version")),
            _ => None,
        })
    }

    /// The statement to send instead of the program's.
    pub(crate) fn query(&self) -> &str {
        match self {
            // A connection answers this without a request.
            Self::Setting(..) | Self::SchemaVersion => "PRAGMA foreign_keys",
            Self::DatabaseList => "PRAGMA database_list",
            Self::VacuumInto(query) | Self::SchemaEdit(query) => query,
        }
    }

    /// Turns the description of the query into that of the program's statement.
    pub(crate) fn describe(
        &self,
        sql: &str,
        description: &mut Description,
        columns: &mut Vec<Column>,
    ) -> Result<()> {
        const UPDATE: i32 = 23;
        const ATTACH: i32 = 24;
        let action = |code, first: Option<&str>, second: Option<&str>| Action {
            code,
            names: [first, second, None, None].map(|it| it.map(str::to_owned)),
        };
        match self {
            Self::DatabaseList => return Ok(()),
            Self::Setting(name, value) => {
                description.actions = vec![action(PRAGMA, Some(name), value.as_deref())]
            }
            Self::SchemaVersion => {
                description.actions = vec![action(PRAGMA, Some("schema_version"), None)]
            }
            // SQLite attaches the file, and gives no name for one that is computed.
            Self::VacuumInto(_) => description.actions.push(action(ATTACH, None, None)),
            Self::SchemaEdit(_) => {
                description.actions.push(action(UPDATE, Some("sqlite_master"), Some("sql")));
                description.writes = true;
            }
        }
        description.origins.clear();
        *columns = match self {
            // A pragma takes effect when it is compiled, so not on the database that keeps the settings.
            Self::Setting(..) => Scratch::open(":memory:")?.prepare(sql)?.columns(),
            _ => Vec::new(),
        };
        Ok(())
    }

    /// Carries the statement out, given the `result` of its query. Returns its rows.
    pub(crate) fn run(
        &self,
        sql: &str,
        remote: &mut RemoteConnection,
        result: Rows,
    ) -> Result<Vec<Vec<Value>>> {
        let mut rows = remote.cursor(result).collect(&remote.link)?;
        match self {
            Self::Setting(name, value) => {
                rows = remote.settings.run(sql)?;
                if let ("busy_timeout", Some(Value::Integer(timeout))) =
                    (name.as_str(), rows.iter_mut().flatten().next())
                {
                    remote.link.busy =
                        value.as_ref().map_or(remote.link.busy, |_| BusyPolicy::timeout(*timeout));
                    *timeout = remote.link.busy.milliseconds();
                }
                return Ok(rows);
            }
            Self::DatabaseList => {
                if let Some(file) = rows.first_mut().and_then(|main| main.get_mut(2)) {
                    *file =
                        Value::RawText(remote.file.path.as_os_str().as_encoded_bytes().to_vec());
                }
                return Ok(rows);
            }
            // The edit has already made all connections reload the schema.
            Self::SchemaVersion => {}
            Self::VacuumInto(_) if !remote.sql.is_autocommit() => {
                return Err(Error::new(code::ERROR, "cannot VACUUM from within a transaction"));
            }
            Self::VacuumInto(_) => {
                _ = download::rebuild(remote)?.query("VACUUM INTO ?", &rows.concat())?
            }
            Self::SchemaEdit(_) => schema_edit::apply(remote, &rows)?,
        }
        Ok(Vec::new())
    }
}

fn without_main<'w, 's>(words: &'w [Lexeme<'s>]) -> &'w [Lexeme<'s>] {
    match words {
        [schema, dot, rest @ ..] if schema.names("main") && dot.token == Token::Other('.') => rest,
        _ => words,
    }
}

/// A connection's values of [`SETTINGS`].
#[derive(Default)]
pub(crate) struct Settings {
    keeper: Option<Scratch>,
    is_schema_writable: bool,
}

impl Settings {
    fn run(&mut self, pragma: &str) -> Result<Vec<Vec<Value>>> {
        let keeper = self.keeper.take().map_or_else(|| Scratch::open(":memory:"), Ok)?;
        let keeper = self.keeper.insert(keeper);
        let rows = keeper.query(pragma, &[])?;
        self.is_schema_writable =
            keeper.query("PRAGMA writable_schema", &[])? == [[Value::Integer(1)]];
        Ok(rows)
    }
}
