//! A minimal SQL lexer, with which scripts are split and statements are classified.

use std::borrow::Cow;
use std::ops::Range;

/// A token, at the granularity of SQLite's `sqlite3_complete`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Token<'s> {
    /// Whitespace or a comment.
    Space,
    /// A semicolon outside of quotes and comments.
    Semicolon,
    /// A keyword, an unquoted name or a number.
    Word(&'s str),
    /// A string or a quoted name, with its quotes.
    Quoted(&'s str),
    /// A character that begins no other kind of token.
    Other(char),
}

/// Splits off the first token of `sql`.
fn token(sql: &str) -> Option<(Token<'_>, &str)> {
    // Most tokens are words of ASCII characters, which need no decoding.
    let ascii = sql.bytes().take_while(|byte| byte.is_ascii_alphanumeric()).count();
    if ascii > 0 && sql.as_bytes().get(ascii).is_none_or(|next| *next == b' ') {
        return Some((Token::Word(&sql[..ascii]), &sql[ascii..]));
    }
    let first = sql.chars().next()?;
    let end_at = |found: Option<usize>, length: usize| found.map_or(sql.len(), |at| at + length);
    let (token, end): (fn(&str) -> Token<'_>, usize) = match first {
        ' ' | '\t' | '\n' | '\r' | '\u{c}' => {
            let end = sql.find(|c: char| !matches!(c, ' ' | '\t' | '\n' | '\r' | '\u{c}'));
            (|_| Token::Space, end_at(end, 0))
        }
        '\u{feff}' => (|_| Token::Space, first.len_utf8()),
        '-' if sql.starts_with("--") => (|_| Token::Space, end_at(sql.find('\n'), 1)),
        '/' if sql.starts_with("/*") => {
            let end = sql[2..].find("*/").map(|at| at + 2);
            (|_| Token::Space, end_at(end, 2))
        }
        ';' => (|_| Token::Semicolon, 1),
        '\'' | '"' | '`' => {
            let end = sql[1..].find(first).map(|at| at + 1);
            (|text| Token::Quoted(text), end_at(end, 1))
        }
        '[' => (|text| Token::Quoted(text), end_at(sql.find(']'), 1)),
        _ if is_word_char(first) => {
            let end = sql.find(|c: char| !is_word_char(c));
            (|text| Token::Word(text), end_at(end, 0))
        }
        _ => (|text| Token::Other(text.chars().next().unwrap_or(' ')), first.len_utf8()),
    };
    Some((token(&sql[..end]), &sql[end..]))
}

fn is_word_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == '$' || (!c.is_ascii() && c != '\u{feff}')
}

/// The state machine of `sqlite3_complete`. A trigger ends at an `END` between two semicolons, and
/// any other statement at the first semicolon.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum State {
    #[default]
    Start,
    Normal,
    Explain,
    Create,
    Trigger,
    TriggerSemicolon,
    TriggerEnd,
}

impl State {
    fn after(self, token: Token<'_>) -> Self {
        let is = |word: &str| token.is(word);
        match (self, token) {
            (state, Token::Space) => state,
            (Self::Trigger | Self::TriggerSemicolon, Token::Semicolon) => Self::TriggerSemicolon,
            (_, Token::Semicolon) => Self::Start,
            (Self::TriggerSemicolon, _) if is("end") => Self::TriggerEnd,
            (Self::Trigger | Self::TriggerSemicolon | Self::TriggerEnd, _) => Self::Trigger,
            (Self::Start, _) if is("explain") => Self::Explain,
            (Self::Start | Self::Explain, _) if is("create") => Self::Create,
            // EXPLAIN QUERY PLAN.
            (Self::Explain, _) if is("query") || is("plan") => Self::Explain,
            (Self::Create, _) if is("temp") || is("temporary") => Self::Create,
            (Self::Create, _) if is("trigger") => Self::Trigger,
            _ => Self::Normal,
        }
    }
}

/// An iterator over the statements of a script, without the separating semicolons. Parts with only
/// whitespace and comments are dropped. Runs in linear time.
#[derive(Clone, Debug)]
pub struct Script<'s>(pub &'s str);

impl<'s> Iterator for Script<'s> {
    type Item = &'s str;

    fn next(&mut self) -> Option<&'s str> {
        let (mut state, mut begin, mut empty) = (State::Start, self.0, true);
        if !begin.contains(';') {
            self.0 = "";
            return Tokens(begin).next_significant().map(|_| begin);
        }
        while let Some((token, tail)) = token(self.0) {
            let rest = std::mem::replace(&mut self.0, tail);
            state = state.after(token);
            if token != Token::Semicolon || state != State::Start {
                empty &= token == Token::Space;
            } else if empty {
                begin = tail;
            } else {
                return Some(&begin[..begin.len() - rest.len()]);
            }
        }
        (!empty).then_some(begin)
    }
}

/// All statements of a [`Script`]. The list can take eight times the memory of the text.
#[must_use]
pub fn statements(script: &str) -> Vec<&str> {
    Script(script).collect()
}

/// The length in bytes of the first statement of `script`, with its semicolon and any empty statements
/// before it. `None` if no semicolon ends it.
#[must_use]
pub fn first_statement_length(script: &str) -> Option<usize> {
    let (mut state, mut tokens) = (State::Start, Tokens(script));
    loop {
        let before = state;
        state = state.after(tokens.next()?);
        if state == State::Start && before != State::Start {
            return Some(script.len() - tokens.0.len());
        }
    }
}

/// The first keyword of `sql`, or an empty string if it does not start with one.
#[must_use]
pub fn first_word(sql: &str) -> &str {
    match Tokens(sql).find(|token| !matches!(token, Token::Space | Token::Semicolon)) {
        Some(Token::Word(word)) => word,
        _ => "",
    }
}

/// An incremental scanner that tracks whether the input so far ends between statements.
#[derive(Default)]
pub struct Scanner {
    state: State,
    /// The terminator of the open string or comment.
    open: Option<&'static str>,
}

impl Scanner {
    /// Scans more text, which must consist of whole lines except at the end of the input.
    pub fn feed(&mut self, text: &str) {
        let mut rest = text;
        loop {
            if let Some(end) = self.open {
                let Some(at) = rest.find(end) else { return };
                rest = &rest[at + end.len()..];
                self.open = None;
            }
            let Some((token, tail)) = token(rest) else { return };
            self.state = self.state.after(token);
            self.open = missing_delimiter(&rest[..rest.len() - tail.len()]);
            rest = tail;
        }
    }

    /// Whether every statement is terminated and no comment is open.
    pub fn is_complete(&self) -> bool {
        self.state == State::Start && self.open.is_none()
    }
}

/// Returns the closing delimiter of `token` if it is an unterminated string or block comment.
fn missing_delimiter(token: &str) -> Option<&'static str> {
    let pairs = [("/*", "*/"), ("'", "'"), ("\"", "\""), ("`", "`"), ("[", "]")];
    let (open, close) = pairs.into_iter().find(|(open, _)| token.starts_with(open))?;
    (!token[open.len()..].ends_with(close)).then_some(close)
}

impl Token<'_> {
    /// Whether this is the given keyword or unquoted name, ignoring case.
    #[must_use]
    pub fn is(self, word: &str) -> bool {
        matches!(self, Self::Word(text) if text.eq_ignore_ascii_case(word))
    }
}

/// An iterator over the tokens of a text.
#[derive(Clone, Debug)]
pub struct Tokens<'s>(pub &'s str);

impl<'s> Tokens<'s> {
    /// The next token that is not whitespace or a comment.
    pub fn next_significant(&mut self) -> Option<Token<'s>> {
        self.find(|token| *token != Token::Space)
    }

    /// Reads a name or a string and removes its quotes. Returns `None` for any other token.
    pub fn next_name(&mut self) -> Option<String> {
        let mut part = match self.next_significant()? {
            Token::Word(word) => return Some(word.to_owned()),
            Token::Quoted(part) => part,
            _ => return None,
        };
        let quote = part.chars().next().map(|open| if open == '[' { ']' } else { open })?;
        let mut name = String::new();
        loop {
            name += part[1..].strip_suffix(quote)?;
            // A doubled quote ends one token and starts the next.
            if !self.0.starts_with(quote) {
                return Some(name);
            }
            let Token::Quoted(next) = self.next()? else { return None };
            name.push(quote);
            part = next;
        }
    }
}

impl<'s> Iterator for Tokens<'s> {
    type Item = Token<'s>;

    fn next(&mut self) -> Option<Token<'s>> {
        let (token, rest) = token(self.0)?;
        self.0 = rest;
        Some(token)
    }
}

/// A token other than whitespace, with its position in the text.
#[derive(Clone, Debug)]
pub struct Lexeme<'s> {
    /// The kind and the text of the token.
    pub token: Token<'s>,
    /// The range of bytes that the token occupies in the SQL text.
    pub span: Range<usize>,
}

impl<'s> Lexeme<'s> {
    /// Whether this is a word or a complete quoted name.
    #[must_use]
    pub fn is_name(&self) -> bool {
        match self.token {
            Token::Word(_) => true,
            Token::Quoted(text) => missing_delimiter(text).is_none(),
            Token::Space | Token::Semicolon | Token::Other(_) => false,
        }
    }

    /// The word or quoted name without its quotes. Empty for any other token.
    pub fn name(&self) -> Cow<'s, str> {
        match self.token {
            Token::Word(word) => word.into(),
            Token::Quoted(text) if missing_delimiter(text).is_none() => {
                let (quote, inner) = (&text[..1], &text[1..text.len() - 1]);
                if quote != "[" && inner.contains(quote) {
                    inner.replace(&quote.repeat(2), quote).into()
                } else {
                    inner.into()
                }
            }
            _ => "".into(),
        }
    }

    /// Whether this is `name`, quoted or not, ignoring case.
    pub fn names(&self, name: &str) -> bool {
        self.name().eq_ignore_ascii_case(name)
    }
}

/// Splits `sql` into lexemes. Unlike in [`Tokens`], a doubled quote does not end a quoted token.
pub fn lexemes(sql: &str) -> Vec<Lexeme<'_>> {
    let (mut lexemes, mut rest) = (Vec::<Lexeme<'_>>::new(), sql);
    while let Some((token, tail)) = token(rest) {
        let span = sql.len() - rest.len()..sql.len() - tail.len();
        rest = tail;
        if let (Token::Quoted(text), Some(last)) = (token, lexemes.last_mut())
            && last.span.end == span.start
            && !text.starts_with('[')
            && sql[last.span.clone()].starts_with(&text[..1])
        {
            last.span.end = span.end;
            last.token = Token::Quoted(&sql[last.span.clone()]);
        } else if token != Token::Space {
            lexemes.push(Lexeme { token, span });
        }
    }
    lexemes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_are_split_between_statements() {
        assert!(statements("").is_empty());
        assert!(statements(" ; ;; -- nothing\n /* nothing ; */ ;").is_empty());
        let parts = [
            "SELECT ';', \";\" AS [a;b], 'it''s;' /* ; */ -- ;\n",
            "INSERT INTO größe VALUES ('ü;', 'BEGIN;')",
            "CREATE TRIGGER tr AFTER INSERT ON t BEGIN\n\
               INSERT INTO log VALUES (CASE WHEN new.a THEN 1 ELSE 2 END);\n\
               DELETE FROM log WHERE b = 7; -- END;\n\
             END",
            "CREATE TEMP TRIGGER IF NOT EXISTS tr DELETE ON t BEGIN SELECT 1; SELECT 'END'; END ",
            "EXPLAIN CREATE TRIGGER tr DELETE ON t BEGIN SELECT 1; END",
            "CREATE TABLE \"end\" (a)",
            "CREATE VIEW [trigger] AS SELECT 1",
            "BEGIN",
            "EXPLAIN QUERY PLAN SELECT `a;` FROM (SELECT 1 AS `a;`)",
        ];
        for end in ["", ";", "; -- the end;"] {
            assert_eq!(statements(&(parts.join(";") + end)), parts);
        }
    }

    #[test]
    fn unterminated_input_is_split_in_linear_time() {
        for open in ["'", "\"", "[", "/* ", "-- ", "CREATE TRIGGER t BEGIN "] {
            let script = format!("SELECT 1; SELECT 2 {open}{}", ";x".repeat(500_000));
            let parts = statements(&script);
            // A trigger body counts only if its statement starts with CREATE.
            let split = open.starts_with("CREATE");
            assert_eq!(parts.len(), if split { 500_002 } else { 2 }, "{open}");
        }
        let trigger = format!("CREATE TRIGGER t BEGIN {}", ";x".repeat(500_000));
        assert_eq!(statements(&trigger).len(), 1);
    }
}
