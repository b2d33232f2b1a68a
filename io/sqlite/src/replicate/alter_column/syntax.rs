//! Parses `ALTER TABLE … ALTER COLUMN … TO` and edits the text of a `CREATE TABLE`.

use std::ops::Range;

use quorate_sql::lexer::{Lexeme, Token, lexemes};

/// `ALTER TABLE [schema.]table ALTER [COLUMN] column TO definition`.
#[derive(PartialEq, Eq, Debug)]
pub(crate) struct AlterColumn<'s> {
    pub(super) schema: Option<String>,
    pub(crate) table: String,
    pub(super) column: String,
    /// The name with which `definition` begins.
    pub(super) new_name: String,
    /// The new column definition, without surrounding whitespace and comments.
    pub(super) definition: &'s str,
}

impl<'s> AlterColumn<'s> {
    /// Returns `None` for any other statement, or for a malformed one, which SQLite then reports.
    pub(crate) fn parse(sql: &'s str) -> Option<Self> {
        if !quorate_sql::lexer::first_word(sql).eq_ignore_ascii_case("alter") || sql.contains('\0')
        {
            return None;
        }
        let words = lexemes(sql);
        let is_part = |word: &Lexeme<'_>| word.token != Token::Semicolon;
        let words = &words[words.iter().position(is_part)?..=words.iter().rposition(is_part)?];
        let rest = after_keyword(after_keyword(words, "alter")?, "table")?;
        let (schema, table, rest) = match rest {
            [schema, Lexeme { token: Token::Other('.'), .. }, table, rest @ ..] => {
                (Some(schema.name().into_owned()), table, rest)
            }
            [table, rest @ ..] => (None, table, rest),
            [] => return None,
        };
        let rest = after_keyword(rest, "alter")?;
        let (column, rest) = after_keyword(rest, "column").unwrap_or(rest).split_first()?;
        let definition = after_keyword(rest, "to")?;
        let (first, last) = (definition.first()?, definition.last()?);
        (element_length(definition) == Some(definition.len())).then(|| Self {
            schema,
            table: table.name().into_owned(),
            column: column.name().into_owned(),
            new_name: first.name().into_owned(),
            definition: &sql[first.span.start..last.span.end],
        })
    }
}

fn after_keyword<'w, 's>(words: &'w [Lexeme<'s>], keyword: &str) -> Option<&'w [Lexeme<'s>]> {
    words.split_first().filter(|(first, _)| first.token.is(keyword)).map(|(_, rest)| rest)
}

/// The number of words before the end of one element of a parenthesized list. `None` if its own
/// parentheses are unbalanced.
fn element_length(words: &[Lexeme<'_>]) -> Option<usize> {
    let mut depth = 0_usize;
    for (at, word) in words.iter().enumerate() {
        match word.token {
            Token::Semicolon => return None,
            Token::Other(',' | ')') if depth == 0 => return Some(at),
            Token::Other('(') => depth += 1,
            Token::Other(')') => depth -= 1,
            _ => {}
        }
    }
    (depth == 0).then_some(words.len())
}

/// The position in `create_table` of the definition of the column numbered `number`.
pub(super) fn column_span(create_table: &str, number: usize) -> Option<Range<usize>> {
    let words = lexemes(create_table);
    let mut rest = &words[words.iter().position(|word| word.token == Token::Other('('))? + 1..];
    for _ in 0..number {
        rest = rest.get(element_length(rest)? + 1..)?;
    }
    let column = &rest[..element_length(rest)?];
    Some(column.first()?.span.start..column.last()?.span.end)
}
