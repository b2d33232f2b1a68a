//! The statements that the library carries out itself, because they concern this process or its connection.
//!
//! One that has expressions or parameters is replaced by a query, so that the server still evaluates those.

use quorate_sql::application::{Action, Definitions};
use quorate_sql::lexer::{Lexeme, Token, Tokens, lexemes};
use quorate_sql::{Column, Description, Rows, Value};

use crate::authorization::{FUNCTION, PRAGMA, SELECT};
use crate::connection::RemoteConnection;
use crate::cursor::Cursor;
use crate::error::{Error, Result, code};
use crate::ffi::system::Scratch;
use crate::settings::SETTINGS;
use crate::transport::BusyPolicy;
use crate::{download, schema_edit};

/// The functions that return a counter of the connection.
pub(crate) const COUNTERS: [&str; 3] = ["last_insert_rowid", "changes", "total_changes"];

pub(crate) enum Special {
    /// One of [`SETTINGS`], with the value to assign.
    Setting(String, Option<String>),
    /// `PRAGMA schema_version = N`, with which a program publishes an edit of the schema.
    SchemaVersion,
    DatabaseList,
    /// A query of a pragma's table, with one that adds what only this process knows.
    PragmaTable(String),
    /// A query of only these [`COUNTERS`].
    Counters(Vec<usize>),
    /// With the query for the file's name.
    VacuumInto(String),
    /// With the query for the edits.
    SchemaEdit(String),
}

impl Special {
    pub(crate) fn parse(sql: &str, remote: &RemoteConnection) -> Result<Option<Self>> {
        let first = quorate_sql::lexer::first_word(sql);
        let is = |word: &str| first.eq_ignore_ascii_case(word);
        if is("select") {
            return Ok(Self::select(sql, remote));
        }
        if !(is("pragma") || is("vacuum") || is("update") && remote.settings.is_schema_writable) {
            return Ok(None);
        }
        let mut words = lexemes(sql);
        words.retain(|word| word.token != Token::Semicolon);
        let rest = words.get(1..).unwrap_or_default();
        Ok(match rest {
            _ if is("pragma") => return Self::pragma(without_main(rest), remote),
            _ if is("update") => schema_edit::query(sql, without_main(rest)).map(Self::SchemaEdit),
            _ => {
                let into = rest.get(usize::from(rest.first().is_some_and(|it| it.names("main"))));
                let name = into.filter(|it| it.token.is("into")).map(|it| &sql[it.span.end..]);
                name.map(|name| Self::VacuumInto(format!("SELECT {name}")))
            }
        })
    }

    fn select(sql: &str, remote: &RemoteConnection) -> Option<Self> {
        let mut tokens = Tokens(sql).filter(|it| !matches!(it, Token::Space | Token::Semicolon));
        if tokens.nth(1).is_some_and(|it| COUNTERS.iter().any(|name| it.is(name))) {
            let definitions = remote.additions().definitions();
            let is_own = |at: &usize| definitions.find(COUNTERS[*at].as_bytes(), Some(0)).is_none();
            let mut words = lexemes(sql);
            words.retain(|word| word.token != Token::Semicolon);
            return counters(&words[1..]).filter(|all| all.iter().all(is_own)).map(Self::Counters);
        }
        let mut tables = sql.contains("pragma_").then(|| pragma_tables(sql))?;
        let name = tables.next().filter(|first| tables.all(|it| it == *first))?;
        let literal = |text: &str| format!("'{}'", text.replace('\'', "''"));
        let definition = match name.as_str() {
            "database_list" => {
                let path = literal(&remote.file.path.to_string_lossy());
                format!("seq, name, iif(seq, file, {path}) AS file FROM main.pragma_{name}")
            }
            "module_list" => {
                let modules = remote.additions().definitions().modules.iter();
                let own = modules.map(|it| format!(" UNION SELECT {}", literal(it)));
                format!("name FROM main.pragma_{name}{}", String::from_iter(own))
            }
            _ => return None,
        };
        let query = sql.trim_start_matches(|it: char| it == ';' || it.is_whitespace());
        Some(Self::PragmaTable(format!("WITH pragma_{name} AS (SELECT {definition}) {query}")))
    }

    fn pragma(words: &[Lexeme<'_>], remote: &RemoteConnection) -> Result<Option<Self>> {
        // A setting applies to the connection, or to one schema of which the keeper has its own.
        let words = match words {
            [schema, dot, name, ..]
                if dot.token == Token::Other('.')
                    && schema.names("temp")
                    && SETTINGS.iter().any(|it| name.names(it)) =>
            {
                &words[2..]
            }
            _ => words,
        };
        let Some((name, rest)) = words.split_first() else { return Ok(None) };
        let value = rest.get(1..).map(|it| {
            String::from_iter(
                it.iter().filter(|it| it.token != Token::Other(')')).map(Lexeme::name),
            )
        });
        Ok(match name.name().to_ascii_lowercase().as_str() {
            name if SETTINGS.contains(&name) => Some(Self::Setting(name.to_owned(), value)),
            "schema_version" if value.is_some() && remote.settings.is_schema_writable => {
                Some(Self::SchemaVersion)
            }
            "database_list" => Some(Self::DatabaseList),
            "locking_mode" if value.is_some_and(|it| it.eq_ignore_ascii_case("exclusive")) => {
                return Err(Error::unsupported(
                    "keeping other connections out with locking_mode = EXCLUSIVE",
                ));
            }
            name => return check_pragma(name, remote).and(Ok(None)),
        })
    }

    /// The statement to send instead of the program's, if it needs a server.
    pub(crate) fn query(&self) -> Option<&str> {
        match self {
            Self::Setting(..) | Self::SchemaVersion | Self::Counters(_) => None,
            Self::DatabaseList => Some("PRAGMA database_list"),
            Self::PragmaTable(query) | Self::VacuumInto(query) | Self::SchemaEdit(query) => {
                Some(query)
            }
        }
    }

    /// Whether the result of that is the program's.
    pub(crate) fn is_query(&self) -> bool {
        matches!(self, Self::PragmaTable(_))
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
            Self::DatabaseList | Self::PragmaTable(_) => return Ok(()),
            Self::Counters(all) => {
                let calls = all.iter().map(|at| action(FUNCTION, None, Some(COUNTERS[*at])));
                description.actions =
                    [action(SELECT, None, None)].into_iter().chain(calls).collect();
            }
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
            Self::Setting(..) | Self::Counters(_) => {
                Scratch::open(":memory:")?.prepare(sql)?.columns()
            }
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
        let mut rows = Cursor::new(&remote.link, result).collect(&remote.link)?;
        match self {
            Self::Setting(name, value) => {
                rows = remote.settings.run(sql, name, value.as_deref())?;
                if let ("busy_timeout", Some(Value::Integer(timeout))) =
                    (name.as_str(), rows.iter_mut().flatten().next())
                {
                    remote.link.busy =
                        value.as_ref().map_or(remote.link.busy, |_| BusyPolicy::timeout(*timeout));
                    *timeout = remote.link.busy.milliseconds();
                }
                return Ok(rows);
            }
            Self::Counters(all) => {
                let state = remote.sql.state();
                let values = [state.last_insert_rowid, state.changes, state.total_changes];
                return Ok(vec![all.iter().map(|at| Value::Integer(values[*at])).collect()]);
            }
            Self::PragmaTable(_) => return Ok(rows),
            Self::DatabaseList => {
                remote.release_snapshot_if_unused();
                if let Some(file) = rows.first_mut().and_then(|main| main.get_mut(2)) {
                    *file =
                        Value::RawText(remote.file.path.as_os_str().as_encoded_bytes().to_vec());
                }
                return Ok(rows);
            }
            // The edit has already made all connections reload the schema.
            Self::SchemaVersion => {}
            Self::VacuumInto(_) if !remote.is_autocommit() => {
                return Err(Error::new(code::ERROR, "cannot VACUUM from within a transaction"));
            }
            Self::VacuumInto(_) => {
                _ = download::rebuild(remote)?.0.query("VACUUM INTO ?", &rows.concat())?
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

/// The names of the counters that a query calls, if it does nothing else. Drivers prepare such a query once, and
/// do not expect it to fail.
fn counters(words: &[Lexeme<'_>]) -> Option<Vec<usize>> {
    let counter = |column: &[Lexeme<'_>]| {
        let [name, open, close, alias @ ..] = column else { return None };
        let is_call = (open.token, close.token) == (Token::Other('('), Token::Other(')'));
        let is_alias = alias.is_empty()
            || matches!(alias, [word, name] if word.token.is("as") && name.is_name());
        COUNTERS.iter().position(|it| is_call && is_alias && name.token.is(it))
    };
    words.split(|word| word.token == Token::Other(',')).map(counter).collect()
}

/// Fails if the pragma `name` would show the server's state instead of this connection's.
fn check_pragma(name: &str, remote: &RemoteConnection) -> Result<()> {
    let Definitions { functions, collations, modules } = remote.additions().definitions();
    let lacking = match name {
        // It belongs to one of a server's connections, and would miss changes.
        "data_version" => "",
        "function_list" if !functions.is_empty() => " in a program that has defined functions",
        "collation_list" if !collations.is_empty() => " in a program that has defined collations",
        "module_list" if !modules.is_empty() => " in a program that has defined modules",
        _ => return Ok(()),
    };
    Err(Error::unsupported(&format!("PRAGMA {name}{lacking}")))
}

/// Fails if `sql` names the table of a pragma that the library answers or refuses.
pub(crate) fn check_pragma_tables(sql: &str, remote: &RemoteConnection) -> Result<()> {
    pragma_tables(sql).try_for_each(|name| {
        match SETTINGS.contains(&&*name) || name == "database_list" {
            true => {
                Err(Error::unsupported(&format!("this use of pragma_{name} (use PRAGMA {name})")))
            }
            false => check_pragma(&name, remote),
        }
    })
}

/// The pragmas whose tables `sql` names.
fn pragma_tables(sql: &str) -> impl Iterator<Item = String> {
    const PREFIX: &str = "pragma_";
    Tokens(sql).filter_map(|token| {
        let name = match token {
            Token::Word(name) => name,
            Token::Quoted(name) if !name.starts_with('\'') => name.get(1..name.len() - 1)?,
            _ => return None,
        };
        let (start, rest) = name.split_at_checked(PREFIX.len())?;
        start.eq_ignore_ascii_case(PREFIX).then(|| rest.to_ascii_lowercase())
    })
}
