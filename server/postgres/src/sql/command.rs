//! Tells SQLite's statements from the few of PostgreSQL that drivers need.

use quorate_sql::{BeginMode, Rows, SavepointCommand, StatementKind, lexer};

use super::catalog;
use super::copy::Copy;
use super::tokens::{Kind, Tokens};
use crate::error::{Code, Error};
use crate::values::Type;

/// Bounds the memory for the tokens of one statement, which is about 100 bytes each.
const TOKENS_MAX: usize = 500_000;
/// Statements of PostgreSQL for which SQLite would only report a syntax error.
const FOREIGN: [&str; 12] = [
    "declare", "fetch", "listen", "notify", "prepare", "execute", "grant", "revoke", "truncate",
    "lock", "call", "do",
];

/// The meaning of one statement.
#[derive(Debug)]
pub(crate) enum Command {
    Empty,
    Sql(Sql),
    /// Without a mode, the connection's default applies.
    Begin(Option<BeginMode>),
    /// `SET TRANSACTION`, and whether that is to be read-only.
    SetTransaction(Option<bool>),
    Commit,
    Rollback,
    /// A setting, and its value unless it is reset.
    Set(String, Option<String>),
    Show(String),
    ResetAll,
    /// A prepared statement, or all.
    Deallocate(Option<String>),
    /// Drops the temporary objects and pragmas, and if true also the settings and prepared statements.
    Discard(bool),
    /// There is nothing to do, except to answer with this tag.
    Nothing(&'static str),
    Fixed(Rows),
    Copy(Copy),
}

/// A statement for SQLite.
#[derive(Debug)]
pub(crate) struct Sql {
    pub(crate) text: String,
    pub(crate) kind: StatementKind,
    tag: String,
    /// Whether it may write, judging by its keywords.
    pub(crate) writes: bool,
    pub(crate) has_returning: bool,
    /// Whether it only reads, and has a string for [`super::Inference::misordered_time`] to check.
    pub(crate) reads_by_time: bool,
    /// Whether each parameter up to the last one is used.
    pub(crate) parameters: Vec<bool>,
}

impl Sql {
    fn new(text: &str, tokens: &Tokens<'_>, kind: StatementKind) -> Result<Self, Error> {
        let mut parameters = Vec::new();
        for at in 0..tokens.len() {
            check_not_misread(tokens, at, kind)?;
            if let Some(Kind::Parameter(index)) = tokens.kind(at) {
                parameters.resize(parameters.len().max(index + 1), false);
                parameters[index] = true;
            }
        }
        let verb = tokens.word(tokens.verb()).to_ascii_uppercase();
        let object = || tokens.find(1..tokens.len(), &["table", "index", "view", "trigger"]);
        let tag = match verb.as_str() {
            "VALUES" => "SELECT".to_owned(),
            "REPLACE" => "INSERT".to_owned(),
            "CREATE" | "DROP" | "ALTER" if let Some(at) = object() => {
                format!("{verb} {}", tokens.word(at).to_ascii_uppercase())
            }
            _ => verb,
        };
        let lists = || ["info", "list", "check"].iter().any(|it| tokens.word(1).ends_with(it));
        let only_asks = tag == "PRAGMA" && (tokens.len() == 2 || lists());
        let writes = kind != StatementKind::Query && tag != "SELECT" && !only_asks;
        let has_returning = writes && tokens.find(0..tokens.len(), &["returning"]).is_some();
        let reads_by_time = !writes && (0..tokens.len()).any(|at| tokens.is_time_with_t(at));
        let text = text.to_owned();
        Ok(Self { text, kind, tag, writes, has_returning, reads_by_time, parameters })
    }

    pub(crate) fn rolls_back_to_savepoint(&self) -> bool {
        matches!(SavepointCommand::parse(&self.text), Some(SavepointCommand::RollbackTo(_)))
    }
}

/// Fails at a token of PostgreSQL's dialect that SQLite accepts, but with a result that nobody means.
fn check_not_misread(tokens: &Tokens<'_>, at: usize, kind: StatementKind) -> Result<(), Error> {
    let (word, before) = (tokens.word(at), |count| at.wrapping_sub(count));
    if kind == StatementKind::Ddl
        && tokens.is_any(at, &["serial", "bigserial", "smallserial"])
        && tokens.is_any(before(2), &["(", ","])
        && tokens.is_name(before(1))
        && tokens.all[at].parent.is_some()
    {
        return Err(Error::foreign(format!(
            "a column of the type {word} would generate no ids; use INTEGER PRIMARY KEY"
        )));
    }
    let is_cast = tokens.is(before(1), "as")
        && tokens.all[at].parent.is_some_and(|it| tokens.is(it.wrapping_sub(1), "cast"));
    let is_text_in_sqlite =
        |it| !matches!(it, Type::Bool | Type::Int8 | Type::Float8 | Type::Numeric | Type::Text);
    if is_cast && !tokens.is(at, "blob") && Type::of_declared(word).is_some_and(is_text_in_sqlite) {
        return Err(Error::foreign(format!(
            "a CAST to {word} would give a number; cast to TEXT or BLOB"
        )));
    }
    Ok(())
}

/// Reads the modes of a transaction from `at` on. Returns whether it is read-only, if they say so.
fn transaction_modes(tokens: &Tokens<'_>, mut at: usize) -> Option<Option<bool>> {
    const MODES: [&str; 11] = [
        "read only",
        "read write",
        "transaction",
        "work",
        ",",
        "deferrable",
        "not deferrable",
        "isolation level serializable",
        "isolation level repeatable read",
        "isolation level read committed",
        "isolation level read uncommitted",
    ];
    let mut is_read_only = None;
    while at < tokens.len() {
        let found = MODES.iter().position(|mode| tokens.has(at, mode))?;
        is_read_only = if found < 2 { Some(found == 0) } else { is_read_only };
        at += MODES[found].split(' ').count();
    }
    Some(is_read_only)
}

/// Reads the name of a setting. Returns it and the place after it.
fn setting_name(tokens: &Tokens<'_>, at: usize) -> (String, usize) {
    let phrases = [
        ("time zone", "timezone"),
        ("transaction isolation level", "transaction_isolation"),
        ("names", "client_encoding"),
    ];
    match phrases.iter().find(|(phrase, _)| tokens.has(at, phrase)) {
        Some((phrase, name)) => ((*name).to_owned(), at + phrase.split(' ').count()),
        None => (tokens.unquoted(at), at + 1),
    }
}

fn set(tokens: &Tokens<'_>) -> Option<Command> {
    if tokens.is(1, "transaction") {
        return transaction_modes(tokens, 2).map(Command::SetTransaction);
    }
    if tokens.has(1, "session characteristics as") {
        let set = |it: bool| {
            Command::Set("default_transaction_read_only".to_owned(), Some(it.to_string()))
        };
        return Some(transaction_modes(tokens, 4)?.map_or(Command::Nothing("SET"), set));
    }
    if tokens.has(1, "session authorization default") {
        return Some(Command::Nothing("SET"));
    }
    let (name, mut at) = setting_name(tokens, 1 + usize::from(tokens.is(1, "session")));
    at += usize::from(tokens.is_any(at, &["=", "to"]));
    let value = if at + 1 == tokens.len() {
        tokens.unquoted(at)
    } else {
        tokens.text(at..tokens.len()).to_owned()
    };
    Some(Command::Set(name, (!tokens.is(at, "default")).then_some(value)))
}

impl Command {
    /// The name of the command in `CommandComplete`.
    pub(crate) fn tag(&self) -> &str {
        match self {
            Self::Empty => "",
            Self::Sql(sql) => &sql.tag,
            Self::Begin(_) => "BEGIN",
            Self::SetTransaction(_) | Self::Set(..) => "SET",
            Self::Commit => "COMMIT",
            Self::Rollback => "ROLLBACK",
            Self::Show(_) => "SHOW",
            Self::ResetAll => "RESET",
            Self::Deallocate(Some(_)) => "DEALLOCATE",
            Self::Deallocate(None) => "DEALLOCATE ALL",
            Self::Discard(true) => "DISCARD ALL",
            Self::Discard(false) => "DISCARD TEMP",
            Self::Nothing(tag) => tag,
            Self::Fixed(_) => "SELECT",
            Self::Copy(_) => "COPY",
        }
    }

    /// `text` is one [rewritten](super::rewrite()) statement, without its semicolon.
    pub(crate) fn parse(text: &str) -> Result<Self, Error> {
        if text.len() > TOKENS_MAX
            && lexer::Tokens(text).filter(|it| *it != lexer::Token::Space).nth(TOKENS_MAX).is_some()
        {
            let message = format!(
                "a statement may have {TOKENS_MAX} tokens; use several statements, or COPY"
            );
            return Err(Error::new(Code::LIMIT_EXCEEDED, message));
        }
        let (tokens, kind) = (&Tokens::new(text), StatementKind::of(text));
        let (first, last) = (tokens.word(0).to_ascii_lowercase(), tokens.len().saturating_sub(1));
        let is = |words: &str| tokens.has(0, words) && words.split(' ').count() == tokens.len();
        let has_no_more = last == 0 || last == 1 && tokens.is_any(1, &["work", "transaction"]);
        let mode =
            |is_read_only| if is_read_only { BeginMode::ReadOnly } else { BeginMode::Deferred };
        let own = match (first.as_str(), kind) {
            ("begin" | "start", _) if let Some(modes) = transaction_modes(tokens, 1) => {
                Some(Self::Begin(modes.map(mode)))
            }
            (_, StatementKind::Begin(mode)) => Some(Self::Begin(Some(mode))),
            (_, StatementKind::Commit) => Some(Self::Commit),
            (_, StatementKind::Rollback) => Some(Self::Rollback),
            ("commit" | "end", _) if has_no_more => Some(Self::Commit),
            ("rollback" | "abort", _) if has_no_more => Some(Self::Rollback),
            ("select", _) => catalog::answer(tokens).map(Self::Fixed),
            ("copy", _) => Some(Self::Copy(Copy::parse(tokens)?)),
            ("set", _) if !tokens.is(1, "local") => set(tokens),
            ("show", _) => Some(Self::Show(setting_name(tokens, 1).0)),
            ("reset", _) if is("reset all") => Some(Self::ResetAll),
            ("reset", _) => Some(Self::Set(setting_name(tokens, 1).0, None)),
            ("deallocate", _) if last > 0 => {
                Some(Self::Deallocate((!tokens.is(last, "all")).then(|| tokens.unquoted(last))))
            }
            ("discard", _) if last == 1 && tokens.is_any(1, &["all", "temp", "temporary"]) => {
                Some(Self::Discard(tokens.is(1, "all")))
            }
            ("discard", _) if is("discard plans") || is("discard sequences") => {
                Some(Self::Nothing("DISCARD"))
            }
            ("close", _) if is("close all") => Some(Self::Nothing("CLOSE CURSOR ALL")),
            ("unlisten", _) => Some(Self::Nothing("UNLISTEN")),
            _ => None,
        };
        match own {
            Some(command) => Ok(command),
            None if first == "set" || FOREIGN.contains(&first.as_str()) => Err(Error::foreign(
                format!("{} is not supported", tokens.text(0..tokens.len().min(2))),
            )),
            None => Sql::new(text, tokens, kind).map(Self::Sql),
        }
    }
}
