//! Describes a request's SQL in a log line, without its values.

use quorate_engine::Work;

use quorate_sql::lexer::{Token, Tokens};

/// A summary has at most this many bytes of SQL.
const SQL_BYTES_MAX: usize = 1000;

/// The start of a request's SQL. Parameter values are never copied.
#[derive(Clone, Debug)]
pub struct SqlSummary(Vec<String>);

impl SqlSummary {
    /// Copies the start of the transaction's statements.
    #[must_use]
    pub fn of(transaction: &Work) -> Self {
        if let Some(query) = transaction.feed_query() {
            return Self(vec![query.summary().to_owned()]);
        }
        let mut remaining = SQL_BYTES_MAX;
        let texts = transaction.statements().iter().map(|statement| &statement.sql);
        let prefixes = texts.map_while(|sql| {
            let prefix = (remaining > 0).then(|| &sql[..sql.floor_char_boundary(remaining)])?;
            remaining = remaining.saturating_sub(sql.len() + 1);
            Some(prefix.to_owned())
        });
        Self(prefixes.collect())
    }

    /// The text with its literals, if it is that of a single statement.
    pub fn single(&self) -> Option<&str> {
        if let [sql] = &self.0[..] { Some(sql) } else { None }
    }

    /// The text without literals and comments.
    #[must_use]
    pub fn redacted(&self) -> String {
        redact(&self.0)
    }
}

/// Keywords that only a name can follow.
const BEFORE_NAMES: [&str; 9] =
    ["as", "from", "index", "into", "join", "references", "set", "table", "update"];

/// The last two tokens of a statement. SQLite takes text in double quotes for a string if it names
/// no column, so such text is kept only where the grammar allows no string.
#[derive(Default)]
struct Place<'s>([Option<Token<'s>>; 2]);

impl<'s> Place<'s> {
    fn advance(&mut self, token: Token<'s>) {
        if token != Token::Space {
            self.0 = [self.0[1], Some(token)];
        }
    }

    fn takes_name(&self) -> bool {
        match self.0 {
            // `IS DISTINCT FROM` is an operator.
            [Some(first), _] if first.is("distinct") => false,
            [_, Some(last)] => {
                last == Token::Other('.') || BEFORE_NAMES.iter().any(|word| last.is(word))
            }
            _ => false,
        }
    }
}

/// Joins statements, replaces their literals with `?` and removes their comments.
fn redact(statements: &[String]) -> String {
    let mut text = String::with_capacity(statements.iter().map(String::len).sum());
    for statement in statements {
        if !text.is_empty() {
            text.push_str("; ");
        }
        let (mut tokens, mut place) = (Tokens(statement.trim()), Place::default());
        while let Some(token) = tokens.next() {
            let is_name = place.takes_name();
            place.advance(token);
            let qualifies = || tokens.clone().next_significant() == Some(Token::Other('.'));
            match token {
                Token::Space if text.ends_with(' ') => {}
                Token::Space => text.push(' '),
                Token::Semicolon => text.push(';'),
                Token::Other(symbol) => text.push(symbol),
                Token::Quoted(name) if name.starts_with(['[', '`']) => text.push_str(name),
                Token::Quoted(name) if name.starts_with('"') && (is_name || qualifies()) => {
                    text.push_str(name);
                }
                Token::Word(word) if !word.starts_with(|c: char| c.is_ascii_digit()) => {
                    text.push_str(word);
                }
                // The lexer splits a string at each escaped quote.
                Token::Quoted(_) | Token::Word(_) if text.ends_with('?') => {}
                Token::Quoted(_) | Token::Word(_) => text.push('?'),
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_in_double_quotes_is_kept_only_where_it_cannot_be_a_string() {
        for (sql, expected) in [
            (r#"INSERT INTO "t" VALUES ("secret", "a""b")"#, r#"INSERT INTO "t" VALUES (?, ?)"#),
            (
                r#"SELECT "t"."a" AS "b" FROM "t" WHERE [c] IS DISTINCT FROM "secret""#,
                r#"SELECT "t"."a" AS "b" FROM "t" WHERE [c] IS DISTINCT FROM ?"#,
            ),
            (r#"UPDATE "t" SET "a" = "cut off"#, r#"UPDATE "t" SET "a" = ?"#),
        ] {
            assert_eq!(redact(&[sql.to_owned()]), expected);
        }
    }

    #[test]
    fn literals_and_comments_are_removed_even_from_truncated_text() {
        let statements = [
            "UPDATE \"t 1\"\n  SET a = 'it''s', b = x'00ff' /* user=ada */ WHERE c2 = 4111 + :n",
            "SELECT 'cut off in the mid",
        ];
        assert_eq!(
            redact(&statements.map(str::to_owned)),
            "UPDATE \"t 1\" SET a = ?, b = x? WHERE c2 = ? + :n; SELECT ?"
        );
    }
}
