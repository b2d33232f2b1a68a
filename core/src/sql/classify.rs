//! Classifies SQL statements by their first keywords.
//!
//! The result is used only for routing and scheduling; SQLite decides what a statement really does.

use super::lexer::{Lexeme, Token, Tokens, lexemes};

/// The kind of a statement, judged by its first keywords.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StatementKind {
    /// `BEGIN`.
    Begin(BeginMode),
    /// `COMMIT` or `END`.
    Commit,
    /// `ROLLBACK`, not to a savepoint.
    Rollback,
    /// `SAVEPOINT`, `RELEASE` or `ROLLBACK TO`; see [`SavepointCommand`].
    Savepoint,
    /// `PRAGMA foreign_keys`, with the new value unless it is a query.
    ForeignKeys(Option<bool>),
    /// Any other pragma. It may write, or change the connection's settings.
    Pragma,
    /// `SELECT`, `VALUES` or `EXPLAIN`.
    Query,
    /// `WITH`, which usually starts a query but may write.
    With,
    /// `INSERT`, `REPLACE`, `UPDATE` or `DELETE`.
    Dml,
    /// `CREATE`, `ALTER`, `DROP` or `REINDEX`, which each copy's own SQLite has to interpret.
    Ddl,
    /// `ANALYZE`.
    Analyze,
    /// `VACUUM`.
    Vacuum,
    /// Anything else, such as `ATTACH` or a syntax error.
    Other,
}

/// The mode of a `BEGIN` statement.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BeginMode {
    /// The transaction may or may not write.
    Deferred,
    /// The transaction will write.
    Immediate,
    /// The transaction only reads.
    ReadOnly,
}

/// The kinds that the first keyword alone determines, the most frequent first.
const KEYWORDS: [(&str, StatementKind); 16] = [
    ("select", StatementKind::Query),
    ("insert", StatementKind::Dml),
    ("update", StatementKind::Dml),
    ("delete", StatementKind::Dml),
    ("with", StatementKind::With),
    ("replace", StatementKind::Dml),
    ("values", StatementKind::Query),
    ("explain", StatementKind::Query),
    ("savepoint", StatementKind::Savepoint),
    ("release", StatementKind::Savepoint),
    ("create", StatementKind::Ddl),
    ("alter", StatementKind::Ddl),
    ("drop", StatementKind::Ddl),
    ("reindex", StatementKind::Ddl),
    ("analyze", StatementKind::Analyze),
    ("vacuum", StatementKind::Vacuum),
];

impl StatementKind {
    /// Classifies one statement.
    #[must_use]
    pub fn of(sql: &str) -> Self {
        // SQLite ignores leading semicolons.
        let tokens = Tokens(sql).filter(|token| *token != Token::Space);
        let mut tokens = tokens.skip_while(|token| *token == Token::Semicolon);
        let Some(first) = tokens.next() else { return Self::Other };
        if let Some((_, kind)) = KEYWORDS.iter().find(|(keyword, _)| first.is(keyword)) {
            return *kind;
        }
        let rest: Vec<Token<'_>> =
            tokens.take_while(|token| *token != Token::Semicolon).take(8).collect();
        let is_plain = match rest.as_slice() {
            [] => true,
            [word] => word.is("transaction"),
            _ => false,
        };
        match first {
            _ if first.is("pragma") => foreign_keys(&rest).map_or(Self::Pragma, Self::ForeignKeys),
            _ if first.is("begin") => begin(&rest).map_or(Self::Other, Self::Begin),
            _ if is_plain && (first.is("commit") || first.is("end")) => Self::Commit,
            _ if is_plain && first.is("rollback") => Self::Rollback,
            _ if first.is("rollback") && rest.iter().any(|word| word.is("to")) => Self::Savepoint,
            _ => Self::Other,
        }
    }

    /// Whether the statement begins or ends a transaction.
    #[must_use]
    pub fn controls_transaction(self) -> bool {
        matches!(self, Self::Begin(_) | Self::Commit | Self::Rollback)
    }

    /// Whether the statement writes, even if it happens to change nothing.
    #[must_use]
    pub fn writes(self) -> bool {
        matches!(self, Self::Dml | Self::Ddl | Self::Analyze | Self::Vacuum)
    }

    /// Whether the statement is worth trying as a read.
    #[must_use]
    pub fn may_only_read(self) -> bool {
        matches!(self, Self::Query | Self::With | Self::Pragma | Self::ForeignKeys(None))
    }

    /// Whether the statement may change its transaction or connection without writing.
    #[must_use]
    pub fn is_stateful(self) -> bool {
        matches!(self, Self::Savepoint | Self::Pragma | Self::ForeignKeys(_))
    }
}

/// A savepoint statement, with the savepoint's name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SavepointCommand {
    /// `SAVEPOINT`.
    Set(String),
    /// `RELEASE`.
    Release(String),
    /// `ROLLBACK TO`.
    RollbackTo(String),
}

impl SavepointCommand {
    /// Returns `None` for any other statement, or for a malformed one, which SQLite then reports.
    #[must_use]
    pub fn parse(sql: &str) -> Option<Self> {
        if StatementKind::of(sql) != StatementKind::Savepoint {
            return None;
        }
        let mut words = lexemes(sql);
        words.retain(|word| word.token != Token::Semicolon);
        // The last word is the name, even if it looks like a keyword.
        let name = words.pop().filter(Lexeme::is_name)?.name().into_owned();
        let are = |keywords: &str| {
            let keywords = keywords.split(' ');
            keywords.clone().count() == words.len()
                && keywords.zip(&words).all(|(keyword, word)| word.token.is(keyword))
        };
        let rollbacks = [
            "rollback to",
            "rollback to savepoint",
            "rollback transaction to",
            "rollback transaction to savepoint",
        ];
        if are("savepoint") {
            Some(Self::Set(name))
        } else if are("release") || are("release savepoint") {
            Some(Self::Release(name))
        } else {
            rollbacks.into_iter().any(are).then_some(Self::RollbackTo(name))
        }
    }
}

/// Parses what follows `BEGIN`: a mode and `TRANSACTION`, both optional and in either order.
fn begin(words: &[Token<'_>]) -> Option<BeginMode> {
    const MODES: [(&str, BeginMode); 5] = [
        ("deferred", BeginMode::Deferred),
        ("immediate", BeginMode::Immediate),
        ("exclusive", BeginMode::Immediate),
        ("concurrent", BeginMode::Immediate),
        ("readonly", BeginMode::ReadOnly),
    ];
    let mode = |word: &Token<'_>| MODES.iter().find(|(name, _)| word.is(name)).map(|found| found.1);
    match words {
        [] => Some(BeginMode::Deferred),
        [word] if word.is("transaction") => Some(BeginMode::Deferred),
        [word] => mode(word),
        [word, other] | [other, word] if other.is("transaction") => mode(word),
        _ => None,
    }
}

/// Parses what follows `PRAGMA` if it is `[main.]foreign_keys [= value]`.
fn foreign_keys(tokens: &[Token<'_>]) -> Option<Option<bool>> {
    let rest = match tokens {
        [schema, Token::Other('.'), name, rest @ ..]
            if schema.is("main") && name.is("foreign_keys") =>
        {
            rest
        }
        [name, rest @ ..] if name.is("foreign_keys") => rest,
        _ => return None,
    };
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
