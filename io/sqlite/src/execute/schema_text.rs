//! Finds the modules and functions that a schema statement names. It reads the SQL text, because
//! SQLite does not resolve the functions of a view, a trigger or an added column when it creates
//! them.

use quorate_sql::lexer::{Token, Tokens};

/// Reserved words after which a name is that of a table, an index or a column.
const BEFORE_NAMES: [&str; 7] = ["add", "exists", "index", "into", "references", "table", "to"];
/// The same for pairs of words, of which the second could also be the name of a column.
const PAIRS_BEFORE_NAMES: [[&str; 2]; 4] =
    [["add", "column"], ["create", "view"], ["drop", "column"], ["rename", "column"]];

/// The module that a `CREATE VIRTUAL TABLE` statement names.
pub(crate) fn module_of(sql: &str) -> Option<&str> {
    let mut tokens = significant_tokens(sql);
    if !(tokens.next()?.is("create") && tokens.next()?.is("virtual")) {
        return None;
    }
    tokens.find(|token| token.is("using"))?;
    name(tokens.next()?)
}

/// The names in a schema statement that may be calls of functions, including the `REGEXP` operator.
pub(crate) fn functions_of(sql: &str) -> impl Iterator<Item = &str> {
    let mut tokens: Vec<Token<'_>> = significant_tokens(sql).collect();
    // `INDEX` is at most the third word, as in `CREATE UNIQUE INDEX`.
    if tokens.iter().take(3).any(|token| token.is("index")) {
        // In an index, unlike in a join, `ON` is followed by the name of a table.
        let table = tokens.iter().position(|token| token.is("on")).map_or(0, |on| on + 2);
        tokens.drain(..table.min(tokens.len()));
    }
    (1..tokens.len()).filter_map(move |at| {
        let (before, token, after) = (tokens[at - 1], tokens[at], *tokens.get(at + 1)?);
        let is_name = BEFORE_NAMES.iter().any(|word| before.is(word))
            || at > 1
                && PAIRS_BEFORE_NAMES
                    .iter()
                    .any(|[first, second]| tokens[at - 2].is(first) && before.is(second));
        let is_operator = token.is("regexp")
            && !matches!(before, Token::Other('(' | ','))
            && !matches!(after, Token::Other(')' | ','));
        let is_call = !is_name && (is_operator || after == Token::Other('('));
        if is_call { name(token) } else { None }
    })
}

/// The tokens of a statement, without whitespace, comments and semicolons.
pub(crate) fn significant_tokens(sql: &str) -> impl Iterator<Item = Token<'_>> {
    Tokens(sql).filter(|token| !matches!(token, Token::Space | Token::Semicolon))
}

/// The text of an identifier, without its quotes.
pub(crate) fn name(token: Token<'_>) -> Option<&str> {
    match token {
        Token::Word(word) => Some(word),
        Token::Quoted(text) => text.get(1..text.len() - 1),
        _ => None,
    }
}
