//! Text as the C interface passes it.

use std::sync::OnceLock;

use quorate_sql::lexer::{Token, Tokens, first_statement_length};

use crate::error::{Error, Result, code};

/// A string that C can read in either encoding for as long as it lives.
pub(crate) struct Text {
    /// The text, followed by the NUL that C expects.
    utf8: String,
    utf16: OnceLock<Vec<u16>>,
}

impl Text {
    pub(crate) fn new(text: &str) -> Self {
        Self { utf8: [text, "\0"].concat(), utf16: OnceLock::new() }
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.utf8[..self.utf8.len() - 1]
    }

    pub(crate) fn utf8(&self) -> *const u8 {
        self.utf8.as_ptr()
    }

    pub(crate) fn utf16(&self) -> *const u16 {
        self.utf16.get_or_init(|| self.utf8.encode_utf16().collect()).as_ptr()
    }
}

/// `name` as an SQL identifier.
pub(crate) fn quoted(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// The first statement of a script. `prefix` returns up to so many of its first bytes: reading all of
/// them for each statement would take quadratic time.
pub(crate) fn first_statement<'a>(prefix: impl Fn(usize) -> &'a [u8]) -> Result<&'a str> {
    let mut limit = 4096;
    loop {
        let bytes = prefix(limit);
        let text = bytes.utf8_chunks().next().map_or("", |chunk| chunk.valid());
        match text.contains(';').then(|| first_statement_length(text)).flatten() {
            Some(length) => return Ok(&text[..length]),
            None if bytes.len() == limit => limit *= 4,
            None if text.len() == bytes.len() => return Ok(text),
            None => return Err(Error::new(code::ERROR, "the SQL is not valid UTF-8")),
        }
    }
}

/// Replaces each parameter in `sql` by `literal` of its index. `names` are those of its description.
pub(crate) fn expand<'a>(
    sql: &str,
    names: &[Option<String>],
    literal: impl Fn(usize) -> Option<&'a [u8]>,
) -> Option<Vec<u8>> {
    let (mut tokens, mut expanded, mut count) = (Tokens(sql), Vec::new(), 0);
    while let (rest, Some(token)) = (tokens.0, tokens.next()) {
        match token {
            Token::Other('?') => {
                tokens.0 = tokens.0.trim_start_matches(|it: char| it.is_ascii_digit())
            }
            Token::Other(':' | '@') => _ = tokens.next(),
            _ => {}
        }
        let text = &rest[..rest.len() - tokens.0.len()];
        let index = match text.split_at_checked(1) {
            Some(("?", "")) => count,
            Some(("?", number)) => number.parse::<usize>().ok()?.checked_sub(1)?,
            Some((":" | "@" | "$", _)) => {
                names.iter().position(|it| it.as_deref() == Some(text))?
            }
            _ => {
                expanded.extend(text.as_bytes());
                continue;
            }
        };
        count = count.max(index + 1);
        expanded.extend(literal(index)?);
    }
    Some(expanded)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn first(script: &[u8]) -> Result<&str> {
        first_statement(|limit| &script[..limit.min(script.len())])
    }

    #[test]
    fn statement_ends_at_its_own_semicolon_however_long_it_is() {
        let long = format!(" ;SELECT '{}';", "é;".repeat(9000));
        for statement in [&long, "CREATE TRIGGER t DELETE ON a BEGIN SELECT 1; END;"] {
            assert_eq!(first(&[statement.as_bytes(), b" SELECT '\xff'"].concat()), Ok(statement));
        }
        assert!(first(b"DELETE FROM t \xff WHERE 0;").is_err());
    }
}
