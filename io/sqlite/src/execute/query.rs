//! Recognizes queries by their text, for callers that have no connection to compile them on.

use super::pragmas;
use quorate_sql::lexer::{Token, lexemes};

/// Whether the statement `sql` certainly does not write.
#[must_use]
pub fn is_query(sql: &str) -> bool {
    let mut words = lexemes(sql);
    words.retain(|word| word.token != Token::Semicolon);
    let Some((first, rest)) = words.split_first() else { return false };
    if first.token.is("pragma") {
        let is_qualified = rest.get(1).is_some_and(|word| word.token == Token::Other('.'));
        let Some([name, argument @ ..]) = rest.get(if is_qualified { 2.. } else { 0.. }) else {
            return false;
        };
        let name = name.name().to_ascii_lowercase();
        return pragmas::is_read_only(&name)
            || argument.is_empty() && pragmas::is_readable_setting(&name);
    }
    if first.token.is("with") {
        // These words are reserved, and every statement that changes rows has one of them.
        let writes = |token: Token<'_>| ["into", "update", "delete"].iter().any(|w| token.is(w));
        return !rest.iter().any(|word| writes(word.token));
    }
    ["select", "values", "explain"].iter().any(|word| first.token.is(word))
}

#[cfg(test)]
mod tests {
    use super::is_query;

    #[test]
    fn queries_are_told_from_writes() {
        for sql in [
            "/* note */ select 1;",
            "VALUES (1)",
            "EXPLAIN DELETE FROM t",
            "WITH n AS (SELECT replace('into', 'a', 'b') AS [update]) SELECT * FROM n",
            "PRAGMA main.Table_Info('t')",
            "PRAGMA user_version;",
        ] {
            assert!(is_query(sql), "{sql}");
        }
        for sql in [
            "",
            "CREATE TABLE t AS SELECT 1",
            "WITH n AS (SELECT 1) REPLACE INTO t SELECT * FROM n",
            "WITH n AS (SELECT 1) UPDATE t SET a = 1",
            "WITH n AS (SELECT 1) DELETE FROM t",
            "PRAGMA",
            "PRAGMA user_version(1)",
            "PRAGMA main.foreign_keys = OFF",
            "PRAGMA optimize",
            "PRAGMA incremental_vacuum",
        ] {
            assert!(!is_query(sql), "{sql}");
        }
    }
}
