//! Spells values in SQL, and recognizes and rewrites the `INSERT` statements of a dump.

use std::fmt::Write as _;

use quorate_node::sql::lexer::{Token, Tokens};
use quorate_node::sql::{Statement, Value};

use super::statement::first_word;

/// Precedes the two hexadecimal digits of an input byte that is not UTF-8. Scripts cannot contain
/// this character themselves.
pub(super) const INVALID_BYTE: char = '\0';
/// Longer literals are sent as parameters, because servers limit the length of SQL text.
const LITERAL_BYTES_MAX: usize = 64 * 1024;
/// The words, other than numbers, with which dumps spell values.
const VALUE_WORDS: [&str; 9] =
    ["null", "x", "replace", "char", "unistr", "cast", "as", "text", "inf"];

/// `INSERT INTO table [(columns)] VALUES (…), …` with constant values and no further clause.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct LiteralInsert {
    /// The table name without quotes.
    pub(crate) table: String,
    /// The statement without its semicolon. `Inf` is replaced by a number: sqlite3 3.53 writes that
    /// word for an infinity, but SQLite takes it for a column name.
    /// See `tests/upstream/sqlite-dump-writes-infinity-as-inf.sh`.
    pub(crate) sql: String,
    /// The offset in `sql` of the end of `VALUES`.
    rows_at: usize,
}

impl LiteralInsert {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut tokens = Tokens(text);
        if !(tokens.next_significant()?.is("insert") && tokens.next_significant()?.is("into")) {
            return None;
        }
        let table = tokens.next_name()?;
        let mut next = tokens.next_significant()?;
        if next == Token::Other('(') {
            tokens.find(|token| *token == Token::Other(')'))?;
            next = tokens.next_significant()?;
        }
        if !next.is("values") {
            return None;
        }
        let rows_at = text.len() - tokens.0.len();
        let (mut sql, mut copied, mut end, mut depth) = (String::new(), 0, None, 0_usize);
        while let Some(token) = tokens.next_significant() {
            let offset = text.len() - tokens.0.len();
            match token {
                Token::Other('(') => (depth, end) = (depth + 1, None),
                Token::Other(')') => (depth, end) = (depth.checked_sub(1)?, Some(offset)),
                Token::Other(',') => end = None,
                Token::Semicolon => break,
                _ if depth == 0 => return None,
                Token::Word("Inf") => {
                    sql += &text[copied..offset - "Inf".len()];
                    sql += "9e999";
                    copied = offset;
                }
                Token::Other('.' | '+' | '-') => {}
                Token::Quoted(quoted) if quoted.starts_with('\'') => {}
                Token::Word(word) if word.starts_with(|c: char| c.is_ascii_digit()) => {}
                _ if VALUE_WORDS.iter().any(|word| token.is(word)) => {}
                _ => return None,
            }
        }
        if depth != 0 {
            return None;
        }
        sql += &text[copied..end?];
        Some(Self { table, sql, rows_at })
    }

    /// The text up to and including `VALUES`, and the rows after it.
    pub(crate) fn head_and_rows(&self) -> (&str, &str) {
        self.sql.split_at(self.rows_at)
    }

    /// Whether [`Self::to_statement`] may have parameters.
    pub(crate) fn is_large(&self) -> bool {
        self.sql.len() > LITERAL_BYTES_MAX
    }

    /// The statement, with long strings and BLOBs as parameters.
    pub(crate) fn to_statement(&self) -> Statement {
        if !self.is_large() {
            return Statement::new(&self.sql);
        }
        let (head, rows) = self.head_and_rows();
        let mut args = Vec::new();
        let rows = replace_literals(rows, |literal| {
            if literal.len() <= LITERAL_BYTES_MAX {
                return None;
            }
            args.push(
                unquote(literal)
                    .map(Value::Text)
                    .or_else(|| parse_blob_literal(literal).map(Value::Blob))?,
            );
            Some("?".to_owned())
        });
        Statement::with(format!("{head}{rows}"), args)
    }
}

/// Rewrites the strings of an `INSERT` that contain [`INVALID_BYTE`] as casts, which store the
/// original bytes. Returns `None` if there is such a byte anywhere else.
pub(super) fn cast_invalid_text(sql: &str) -> Option<String> {
    if !sql.contains(INVALID_BYTE) {
        return Some(sql.to_owned());
    }
    let sql = replace_literals(sql, |literal| {
        let text = unquote(literal).filter(|text| text.contains(INVALID_BYTE))?;
        let mut parts = text.split(INVALID_BYTE);
        let mut bytes = parts.next()?.as_bytes().to_vec();
        for part in parts {
            let (digits, valid) = part.split_at_checked(2)?;
            bytes.extend(decode_hex(digits)?);
            bytes.extend(valid.as_bytes());
        }
        Some(format!("CAST({} AS TEXT)", blob_literal(&bytes)))
    });
    (first_word(&sql) == "INSERT" && !sql.contains(INVALID_BYTE)).then_some(sql)
}

/// Formats bytes as `x'…'`.
pub(crate) fn blob_literal(bytes: &[u8]) -> String {
    let mut literal = String::with_capacity(2 * bytes.len() + 3) + "x'";
    for byte in bytes {
        let _ = write!(literal, "{byte:02x}");
    }
    literal + "'"
}

/// Reads `x'…'`.
pub(crate) fn parse_blob_literal(text: &str) -> Option<Vec<u8>> {
    decode_hex(text.strip_prefix(['x', 'X'])?.strip_prefix('\'')?.strip_suffix('\'')?)
}

/// Quotes a name unless it is a plain word and no keyword.
pub(crate) fn identifier(name: &str) -> String {
    let is_word = name.starts_with(|c: char| !c.is_ascii_digit())
        && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    match is_word && !quorate_sqlite::is_keyword(name) {
        true => name.to_owned(),
        false => quoted(name, '"'),
    }
}

/// Spells a value so that every version of SQLite stores it exactly.
pub(crate) fn literal(value: &Value) -> String {
    match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(integer) => integer.to_string(),
        Value::Real(real) => real_literal(*real),
        Value::Text(text) => text_literal(text.as_bytes()),
        Value::RawText(text) => text_literal(text),
        Value::Blob(blob) => blob_literal(blob),
    }
}

fn real_literal(real: f64) -> String {
    if real.is_infinite() {
        return if real > 0.0 { "9e999" } else { "-9e999" }.to_owned();
    }
    // SQLite's parser does not always round correctly, so the shortest spelling is used only if it
    // is exact to the 19 digits that the parser reads.
    let precise = format!("{real:.18e}");
    let is_exact = precise.split_once('e').is_some_and(|(digits, _)| digits.ends_with("0000"));
    if is_exact { format!("{real:?}") } else { precise }
}

fn text_literal(bytes: &[u8]) -> String {
    // `sqlite3` drops a carriage return at the end of a line, and stops reading a line at a NUL.
    let is_plain = |text: &&str| !text.contains(|c: char| c.is_control() && c != '\n' && c != '\t');
    match std::str::from_utf8(bytes).ok().filter(is_plain) {
        Some(text) => quoted(text, '\''),
        None => format!("CAST({} AS TEXT)", blob_literal(bytes)),
    }
}

/// Encloses `text` in `quote`, doubling the quotes inside it.
pub(crate) fn quoted(text: &str, quote: char) -> String {
    format!("{quote}{}{quote}", text.replace(quote, &format!("{quote}{quote}")))
}

/// Replaces each string or BLOB literal for which `replacement` returns a text.
fn replace_literals(sql: &str, mut replacement: impl FnMut(&str) -> Option<String>) -> String {
    let (mut output, mut tokens) = (String::new(), Tokens(sql));
    loop {
        let start = tokens.0;
        let Some(token) = tokens.next() else { return output };
        let is_literal = start.starts_with('\'') || token.is("x") && tokens.0.starts_with('\'');
        // The lexer ends a token at a doubled quote.
        while is_literal && tokens.0.starts_with('\'') {
            tokens.next();
        }
        let text = &start[..start.len() - tokens.0.len()];
        output += is_literal.then(|| replacement(text)).flatten().as_deref().unwrap_or(text);
    }
}

fn unquote(literal: &str) -> Option<String> {
    Some(literal.strip_prefix('\'')?.strip_suffix('\'')?.replace("''", "'"))
}

fn decode_hex(digits: &str) -> Option<Vec<u8>> {
    let digit = |byte: &u8| char::from(*byte).to_digit(16);
    let byte = |pair: &[u8]| u8::try_from(digit(pair.first()?)? << 4 | digit(pair.get(1)?)?).ok();
    digits.as_bytes().chunks(2).map(byte).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_constant_inserts_are_recognized() {
        let sql = "INSERT INTO \"a\"\"b\"(x, y) VALUES(-1.5e+3,'Inf''s',X'00',-Inf),(NULL) -- c\n;";
        let insert = LiteralInsert::parse(sql).unwrap();
        assert_eq!(insert.table, "a\"b");
        assert_eq!(insert.head_and_rows().1, "(-1.5e+3,'Inf''s',X'00',-9e999),(NULL)");
        for other in [
            "INSERT INTO t VALUES(1) RETURNING 1",
            "INSERT INTO t VALUES(1) ON CONFLICT DO NOTHING",
            "INSERT INTO t VALUES((SELECT 1))",
            "INSERT INTO t VALUES(changes())",
            "INSERT INTO t VALUES(?)",
            "INSERT INTO t VALUES(1),",
            "INSERT INTO t VALUES(1),(Inf",
            "INSERT INTO t VALUES(1,'a)",
            "INSERT INTO t SELECT 1",
            "INSERT OR FAIL INTO t VALUES(1)",
        ] {
            assert_eq!(LiteralInsert::parse(other), None, "{other}");
        }
    }

    #[test]
    fn literals_are_exact() {
        for (real, expected) in [
            (1.0, "1.0"),
            (-2.5, "-2.5"),
            (0.1, "1.000000000000000056e-1"),
            (f64::INFINITY, "9e999"),
        ] {
            assert_eq!(real_literal(real), expected);
        }
        assert_eq!(text_literal(b"it's\n"), "'it''s\n'");
        assert_eq!(text_literal(b"a\r\0\xff"), "CAST(x'610d00ff' AS TEXT)");
    }

    #[test]
    fn long_literals_become_parameters() {
        let (text, digits) = ("it''s".repeat(20_000), "0aF1".repeat(20_000));
        let sql = format!("INSERT INTO t VALUES('a',unistr('{text}'),X'{digits}');");
        let statement = LiteralInsert::parse(&sql).unwrap().to_statement();
        assert_eq!(statement.sql, "INSERT INTO t VALUES('a',unistr(?),?)");
        let values = [Value::Text("it's".repeat(20_000)), Value::Blob([0x0a, 0xf1].repeat(20_000))];
        assert_eq!(statement.args, values);
    }
}
