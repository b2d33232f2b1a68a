//! Classifies SQL statements by their first keywords.
//!
//! The result is used only for routing; SQLite decides what a statement really does. A statement
//! that looks like a read is tried as one, and transaction control is handled by the stream.

use quorate_io::sqlite::lexer::{Token, Tokens};

pub(super) use quorate_io::sqlite::lexer::statements;

/// The kind of a statement, judged by its first keywords.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StatementKind {
    Begin(BeginMode),
    /// `COMMIT` or `END`.
    Commit,
    /// `ROLLBACK`, not to a savepoint.
    Rollback,
    /// `PRAGMA foreign_keys`, which is per-stream state. Holds the new value, or `None` for a
    /// query.
    ForeignKeys(Option<bool>),
    /// Looks like a read. `may_write` is set for `WITH` and `PRAGMA`, which can also write.
    Read {
        may_write: bool,
    },
    /// Any other statement.
    Write,
}

impl StatementKind {
    pub(super) fn controls_transaction(self) -> bool {
        matches!(self, Self::Begin(_) | Self::Commit | Self::Rollback)
    }
}

/// The mode of a `BEGIN` statement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BeginMode {
    /// The transaction may or may not write.
    Deferred,
    /// The transaction will write.
    Immediate,
    /// The transaction only reads.
    ReadOnly,
}

/// Classifies a statement.
pub(super) fn kind(statement: &str) -> StatementKind {
    let mut tokens = Tokens(statement).filter(|token| *token != Token::Space);
    match Tokens(statement).find(|token| *token != Token::Space) {
        Some(word) if word.is("select") => return StatementKind::Read { may_write: false },
        Some(word) if word.is("insert") || word.is("update") => return StatementKind::Write,
        _ => {}
    }
    let mut words: Vec<String> = Vec::new();
    let mut words_only = true;
    for token in tokens.by_ref().take(4) {
        match token {
            Token::Word(word) if words_only => words.push(word.to_ascii_lowercase()),
            // SQLite ignores leading semicolons.
            Token::Semicolon if words.is_empty() => {}
            Token::Semicolon => break,
            _ => words_only = false,
        }
    }
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let transaction = |words: &[&str]| matches!(words, [] | ["transaction"]) && words_only;
    match words.as_slice() {
        ["begin", rest @ ..] if words_only => {
            begin(rest).map_or(StatementKind::Write, StatementKind::Begin)
        }
        ["commit" | "end", rest @ ..] if transaction(rest) => StatementKind::Commit,
        ["rollback", rest @ ..] if transaction(rest) => StatementKind::Rollback,
        ["pragma", ..] => foreign_keys(statement)
            .map_or(StatementKind::Read { may_write: true }, StatementKind::ForeignKeys),
        ["with", ..] => StatementKind::Read { may_write: true },
        ["select" | "values" | "explain" | "describe", ..] => {
            StatementKind::Read { may_write: false }
        }
        _ => StatementKind::Write,
    }
}

/// Whether the statement is `SAVEPOINT`, `RELEASE` or `ROLLBACK TO`, which require an interactive
/// transaction.
pub(super) fn is_savepoint_statement(statement: &str) -> bool {
    let words = Tokens(statement).filter(|token| *token != Token::Space).take(3);
    let words: Vec<Token<'_>> = words.collect();
    match words.as_slice() {
        [first, ..] if first.is("savepoint") || first.is("release") => true,
        [first, rest @ ..] => first.is("rollback") && rest.iter().any(|word| word.is("to")),
        [] => false,
    }
}

/// Whether the statement is `VACUUM`, which works only as the sole statement of a request.
pub(super) fn is_vacuum(statement: &str) -> bool {
    quorate_core::sql::Statement::first_word(statement).eq_ignore_ascii_case("vacuum")
}

/// `BEGIN [DEFERRED|IMMEDIATE|EXCLUSIVE] [TRANSACTION] [READONLY]`.
fn begin(words: &[&str]) -> Option<BeginMode> {
    let mode = |word: &str| match word {
        "deferred" => Some(BeginMode::Deferred),
        "immediate" | "exclusive" | "concurrent" => Some(BeginMode::Immediate),
        "readonly" => Some(BeginMode::ReadOnly),
        _ => None,
    };
    match words {
        [] | ["transaction"] => Some(BeginMode::Deferred),
        [word] | [word, "transaction"] | ["transaction", word] => mode(word),
        _ => None,
    }
}

/// Parses `PRAGMA [main.]foreign_keys [= value]`. Returns `None` for any other statement.
fn foreign_keys(pragma: &str) -> Option<Option<bool>> {
    let tokens: Vec<Token<'_>> =
        Tokens(pragma).filter(|token| *token != Token::Space).take(8).collect();
    let rest = match tokens.as_slice() {
        [_, schema, Token::Other('.'), name, rest @ ..]
            if schema.is("main") && name.is("foreign_keys") =>
        {
            rest
        }
        [_, name, rest @ ..] if name.is("foreign_keys") => rest,
        _ => return None,
    };
    let rest = rest.strip_suffix(&[Token::Semicolon]).unwrap_or(rest);
    let value = match rest {
        [] => return Some(None),
        [Token::Other('='), value] | [Token::Other('('), value, Token::Other(')')] => value,
        _ => return None,
    };
    match value {
        Token::Word(text) => Some(Some(is_true(text))),
        Token::Quoted(text) => Some(Some(is_true(unquoted(text)?))),
        _ => None,
    }
}

/// Strips the quotes. Returns `None` if they are unterminated, which SQLite rejects.
fn unquoted(text: &str) -> Option<&str> {
    let mut inside = text.chars();
    let open = inside.next()?;
    inside.as_str().strip_suffix(if open == '[' { ']' } else { open })
}

/// Parses a boolean as SQLite does: unknown values are false.
fn is_true(text: &str) -> bool {
    let known = ["on", "yes", "true"].iter().any(|word| text.eq_ignore_ascii_case(word));
    known || text.parse::<i64>().is_ok_and(|number| number != 0)
}

#[cfg(test)]
mod tests {
    use rusqlite::fallible_iterator::FallibleIterator as _;
    use rusqlite::{Batch, Connection};

    use super::*;

    /// Scripts that run successfully on an empty database.
    const SCRIPTS: [&str; 12] = [
        "",
        " ; ;; -- nothing\n /* nothing ; */ ;",
        "SELECT 1",
        "SELECT 1;",
        "SELECT ';', \";\" AS [a;b], 'it''s;' /* ; */ -- ;\n; SELECT 2",
        "CREATE TABLE t (a, b); INSERT INTO t VALUES ('x;y', 'BEGIN;'); SELECT * FROM t;",
        "CREATE TABLE t (a); CREATE TABLE log (b);\n\
         CREATE TRIGGER tr AFTER INSERT ON t BEGIN\n\
           INSERT INTO log VALUES (CASE WHEN new.a THEN 1 ELSE 2 END);\n\
           DELETE FROM log WHERE b = 7; -- END;\n\
         END;\n\
         INSERT INTO t VALUES (1); SELECT * FROM log",
        "CREATE TABLE t (a); CREATE TEMP TRIGGER IF NOT EXISTS tr DELETE ON t \
         BEGIN SELECT 1; SELECT 'END'; END ; SELECT 3",
        "CREATE TABLE t (a); EXPLAIN CREATE TRIGGER tr DELETE ON t BEGIN SELECT 1; END; SELECT 4",
        "CREATE TABLE \"end\" (a); CREATE VIEW [trigger] AS SELECT 1; SELECT a FROM \"end\";",
        "BEGIN; CREATE TABLE größe (é TEXT); INSERT INTO größe VALUES ('ü;'); COMMIT;",
        "EXPLAIN QUERY PLAN SELECT 1; SELECT `a;` FROM (SELECT 1 AS `a;`) -- the end;",
    ];

    #[test]
    fn script_splitting_matches_sqlite() {
        for script in SCRIPTS {
            let conn = Connection::open_in_memory().unwrap();
            let mut batch = Batch::new(&conn, script);
            let mut expected = Vec::new();
            while let Some(mut statement) = batch.next().unwrap() {
                expected.push(statement.expanded_sql().unwrap());
                let mut rows = statement.raw_query();
                while rows.next().unwrap().is_some() {}
            }
            let conn = Connection::open_in_memory().unwrap();
            let mut actual = Vec::new();
            for part in statements(script) {
                let mut statement = conn.prepare(part).unwrap();
                actual.push(statement.expanded_sql().unwrap());
                let mut rows = statement.raw_query();
                while rows.next().unwrap().is_some() {}
            }
            assert_eq!(actual.len(), expected.len(), "{script}");
            for (actual, expected) in actual.iter().zip(&expected) {
                // SQLite includes the semicolon in the statement.
                let same = |expected: &str| expected.trim() == actual.trim();
                let stripped = expected.trim_end().strip_suffix(';');
                assert!(same(expected) || stripped.is_some_and(same), "{actual:?}: {expected:?}");
            }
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

    #[test]
    fn statements_are_classified_by_first_keywords() {
        use StatementKind::{Begin, Commit, ForeignKeys, Read, Rollback, Write};
        let (read, unsure) = (Read { may_write: false }, Read { may_write: true });
        let cases = [
            ("BEGIN", Begin(BeginMode::Deferred)),
            (" begin -- now\n deferred transaction;", Begin(BeginMode::Deferred)),
            ("BEGIN IMMEDIATE", Begin(BeginMode::Immediate)),
            ("BEGIN EXCLUSIVE TRANSACTION", Begin(BeginMode::Immediate)),
            ("BEGIN TRANSACTION READONLY", Begin(BeginMode::ReadOnly)),
            ("BEGIN READONLY", Begin(BeginMode::ReadOnly)),
            ("BEGIN SOMETHING", Write),
            ("BEGIN (1)", Write),
            ("COMMIT", Commit),
            ("END TRANSACTION;", Commit),
            ("END x", Write),
            ("ROLLBACK", Rollback),
            ("ROLLBACK TO a", Write),
            ("ROLLBACK TRANSACTION TO a", Write),
            ("SAVEPOINT a", Write),
            (";; /* a */ SELECT 1", read),
            ("\u{feff}select(1)", read),
            ("VALUES (1)", read),
            ("EXPLAIN DELETE FROM t", read),
            ("DESCRIBE DELETE FROM t", read),
            ("WITH x AS (SELECT 1) INSERT INTO t SELECT * FROM x", unsure),
            ("PRAGMA user_version = 3", unsure),
            ("PRAGMA foreign_keys", ForeignKeys(None)),
            ("PRAGMA foreign_keys=off", ForeignKeys(Some(false))),
            ("pragma main.foreign_keys ( 'yes' ) ;", ForeignKeys(Some(true))),
            ("PRAGMA foreign_keys = 1", ForeignKeys(Some(true))),
            ("PRAGMA foreign_keys = 0", ForeignKeys(Some(false))),
            ("PRAGMA foreign_keys = ", unsure),
            ("PRAGMA foreign_keys = [on]", ForeignKeys(Some(true))),
            // Unterminated quotes are left for SQLite to reject.
            ("PRAGMA foreign_keys='é", unsure),
            ("PRAGMA foreign_keys='", unsure),
            ("PRAGMA foreign_keys=[on", unsure),
            ("PRAGMA foreign_key_list(t)", unsure),
            ("INSERT INTO t VALUES (1)", Write),
            ("'BEGIN'", Write),
            ("", Write),
            ("(", Write),
        ];
        for (sql, expected) in cases {
            assert_eq!(kind(sql), expected, "{sql}");
        }
    }
}
