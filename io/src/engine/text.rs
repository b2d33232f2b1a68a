//! SQL as text: where one statement ends and the next begins.

/// What the text is made of, as far as SQLite's own `sqlite3_complete` looks at it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Token<'s> {
    /// Space, or a comment.
    Space,
    /// `;`
    Semicolon,
    /// A keyword, a name that is not quoted, or a number.
    Word(&'s str),
    /// A string or a quoted name, with its quotes.
    Quoted(&'s str),
    /// Another character.
    Other(char),
}

/// Reads the token that `sql` begins with; what is behind it.
fn token(sql: &str) -> Option<(Token<'_>, &str)> {
    let first = sql.chars().next()?;
    let upto = |found: Option<usize>, length: usize| found.map_or(sql.len(), |at| at + length);
    let (token, end): (fn(&str) -> Token<'_>, usize) = match first {
        ' ' | '\t' | '\n' | '\r' | '\u{c}' => {
            let end = sql.find(|c: char| !matches!(c, ' ' | '\t' | '\n' | '\r' | '\u{c}'));
            (|_| Token::Space, upto(end, 0))
        }
        '\u{feff}' => (|_| Token::Space, first.len_utf8()),
        '-' if sql.starts_with("--") => (|_| Token::Space, upto(sql.find('\n'), 1)),
        '/' if sql.starts_with("/*") => {
            let end = sql[2..].find("*/").map(|at| at + 2);
            (|_| Token::Space, upto(end, 2))
        }
        ';' => (|_| Token::Semicolon, 1),
        '\'' | '"' | '`' => {
            let end = sql[1..].find(first).map(|at| at + 1);
            (|text| Token::Quoted(text), upto(end, 1))
        }
        '[' => (|text| Token::Quoted(text), upto(sql.find(']'), 1)),
        _ if is_of_a_word(first) => {
            let end = sql.find(|c: char| !is_of_a_word(c));
            (|text| Token::Word(text), upto(end, 0))
        }
        _ => (|text| Token::Other(text.chars().next().unwrap_or(' ')), first.len_utf8()),
    };
    Some((token(&sql[..end]), &sql[end..]))
}

fn is_of_a_word(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_' || c == '$' || (!c.is_ascii() && c != '\u{feff}')
}

/// Where the scan of a script stands, by the rules of `sqlite3_complete`: a trigger ends at an `END`
/// between two semicolons, every other statement at the first one.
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

/// The statements of a script, without the semicolons that part them; what holds nothing but space and
/// comments is none. Linear in the length of the script.
#[must_use]
pub fn statements(script: &str) -> Vec<&str> {
    let mut found = Vec::new();
    let (mut state, mut begin, mut rest, mut empty) = (State::Start, script, script, true);
    let part = |begin: &'_ str, rest: &str| begin.len() - rest.len();
    while let Some((token, behind)) = token(rest) {
        state = state.after(token);
        if token == Token::Semicolon && state == State::Start {
            if !empty {
                found.push(&begin[..part(begin, rest)]);
            }
            (begin, empty) = (behind, true);
        } else {
            empty &= token == Token::Space;
        }
        rest = behind;
    }
    if !empty {
        found.push(begin);
    }
    found
}

/// Reads a text line by line, each once, and knows whether it stands between statements.
#[derive(Default)]
pub struct Scanner {
    state: State,
    /// What ends the string or the comment that is open.
    open: Option<&'static str>,
}

impl Scanner {
    /// More of the text: whole lines, but for the last.
    pub fn feed(&mut self, text: &str) {
        let mut rest = text;
        loop {
            if let Some(end) = self.open {
                let Some(at) = rest.find(end) else { return };
                rest = &rest[at + end.len()..];
                self.open = None;
            }
            let Some((token, behind)) = token(rest) else { return };
            self.state = self.state.after(token);
            self.open = missing_delimiter(&rest[..rest.len() - behind.len()]);
            rest = behind;
        }
    }

    /// Whether all statements have their end, and no comment is open.
    pub fn is_between(&self) -> bool {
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
    /// Whether it is this keyword or plain name.
    #[must_use]
    pub fn is(self, word: &str) -> bool {
        matches!(self, Self::Word(text) if text.eq_ignore_ascii_case(word))
    }
}

/// The tokens of a text, one after the other.
#[derive(Clone, Debug)]
pub struct Tokens<'s>(pub &'s str);

impl<'s> Iterator for Tokens<'s> {
    type Item = Token<'s>;

    fn next(&mut self) -> Option<Token<'s>> {
        let (token, rest) = token(self.0)?;
        self.0 = rest;
        Some(token)
    }
}
