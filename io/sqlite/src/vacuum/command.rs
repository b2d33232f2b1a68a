//! Recognizes the statements that reclaim space.

use rusqlite::Connection;

use crate::auto_vacuum::AutoVacuum;
use crate::execute::schema_text::{name, significant_tokens};
use quorate_sql::lexer::Token;

/// How many tokens are read after the first. This is more than any accepted statement has, so a
/// longer one is not mistaken for its beginning.
const TOKENS_MAX: usize = 8;

/// A statement that reclaims space in the main database.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum VacuumCommand {
    /// `VACUUM` or `VACUUM main`, but not `VACUUM INTO`.
    Vacuum,
    /// `PRAGMA auto_vacuum = MODE`.
    SetMode(AutoVacuum),
    /// `PRAGMA incremental_vacuum(N)`, where 0 means all free pages.
    ReleasePages(u32),
}

impl VacuumCommand {
    /// Returns `None` for any other statement, including a malformed one.
    pub(crate) fn parse(sql: &str) -> Option<Self> {
        let mut tokens = significant_tokens(sql);
        let first = tokens.next().filter(|first| first.is("vacuum") || first.is("pragma"))?;
        let tokens: Vec<Token<'_>> = tokens.take(TOKENS_MAX).collect();
        let is = |token: Token<'_>, word: &str| {
            name(token).is_some_and(|name| name.eq_ignore_ascii_case(word))
        };
        let (pragma, rest) = match &tokens[..] {
            [] => return first.is("vacuum").then_some(Self::Vacuum),
            [schema] if first.is("vacuum") => return is(*schema, "main").then_some(Self::Vacuum),
            _ if first.is("vacuum") => return None,
            [schema, Token::Other('.'), pragma, rest @ ..] if is(*schema, "main") => {
                (*pragma, rest)
            }
            [pragma, rest @ ..] => (*pragma, rest),
        };
        let value = match rest {
            [] => None,
            [Token::Other('='), value @ ..]
            | [Token::Other('('), value @ .., Token::Other(')')] => match value {
                [value] => Some(name(*value)?),
                [Token::Other('-'), Token::Word(_)] => Some("0"),
                _ => return None,
            },
            _ => return None,
        };
        if is(pragma, "auto_vacuum") {
            return AutoVacuum::parse(value?).map(Self::SetMode);
        }
        let pages = value.and_then(|value| value.parse().ok()).unwrap_or(0);
        is(pragma, "incremental_vacuum").then_some(Self::ReleasePages(pages))
    }

    /// Whether the statement could change anything in the connection's file.
    pub(crate) fn writes(self, conn: &Connection) -> rusqlite::Result<bool> {
        Ok(match self {
            Self::Vacuum => true,
            Self::SetMode(mode) => mode != AutoVacuum::of(conn)?,
            Self::ReleasePages(_) => AutoVacuum::of(conn)? == AutoVacuum::Incremental,
        })
    }
}
