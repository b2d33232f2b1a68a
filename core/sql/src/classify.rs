//! Classifies SQL statements by their first keywords.
//!
//! The result is used only for routing and scheduling; SQLite decides what a statement really does.

use super::lexer::{Lexeme, Token, Tokens, lexemes};

/// The number of tokens after the first keyword that are examined. The longest form that is matched
/// in full, `main.foreign_keys(value)`, has six, so a token that follows it is still seen.
const CLAUSE_TOKENS_MAX: usize = 8;

/// The kind of a statement, judged by its first keywords.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StatementKind {
    /// `BEGIN`, with the mode that it asks for.
    Begin(BeginMode),
    /// `COMMIT`, or its synonym `END`.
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
    /// `ANALYZE`, which collects statistics for the query planner.
    Analyze,
    /// `VACUUM`, which rebuilds the database file.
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
    /// The transaction takes the write lock, whatever the database's settings.
    Exclusive,
    /// The transaction runs without the write lock, and may conflict.
    Concurrent,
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
    /// Classifies the first statement in `sql` by its keywords, without checking its syntax.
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
            tokens.take_while(|token| *token != Token::Semicolon).take(CLAUSE_TOKENS_MAX).collect();
        let is_plain = is_transaction_clause(&rest);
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

/// The table that an `INSERT`, `REPLACE` or `DELETE` names, without quotes. Only the start of a long
/// `WITH` clause is searched.
#[must_use]
pub fn resized_table(sql: &str) -> Option<&str> {
    const BYTES_MAX: usize = 8 * 1024;
    let tokens = Tokens(&sql[..sql.floor_char_boundary(BYTES_MAX)]);
    let mut tokens = tokens.filter(|it| !matches!(it, Token::Space | Token::Semicolon)).peekable();
    tokens.peek().filter(|it| ["insert", "replace", "delete", "with"].iter().any(|w| it.is(w)))?;
    if tokens.find(|token| token.is("into") || token.is("delete"))?.is("delete") {
        tokens.next();
    }
    let first = tokens.next()?;
    match if tokens.next() == Some(Token::Other('.')) { tokens.next()? } else { first } {
        Token::Word(name) => Some(name),
        Token::Quoted(name) => name.get(1..name.len() - 1),
        _ => None,
    }
}

/// A savepoint statement, with the savepoint's name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum SavepointCommand {
    /// `SAVEPOINT`, which opens a savepoint.
    Set(String),
    /// `RELEASE`, which closes the savepoint and all later ones, and keeps their changes.
    Release(String),
    /// `ROLLBACK TO`, which undoes the changes since the savepoint and leaves it open.
    RollbackTo(String),
}

impl SavepointCommand {
    /// Returns `None` for any other statement, or for a malformed one, which SQLite then reports.
    #[must_use]
    pub fn parse(sql: &str) -> Option<Self> {
        /// More than a valid statement has, even if its name is full of quotes. Listing the tokens of
        /// any text could take 40 times its memory.
        const TOKENS_MAX: usize = 10_000;

        if StatementKind::of(sql) != StatementKind::Savepoint
            || Tokens(sql).filter(|token| *token != Token::Space).nth(TOKENS_MAX).is_some()
        {
            return None;
        }
        let mut words = lexemes(sql);
        words.retain(|word| word.token != Token::Semicolon);
        // The last word is the name, even if it looks like a keyword.
        let name = words.pop().filter(Lexeme::is_name)?.name().into_owned();
        // SQLite ignores the name of a transaction.
        if words.len() > 3 && words[1].token.is("transaction") && words[3].token.is("to") {
            words.remove(2);
        }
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

/// Whether `words` are `[TRANSACTION [name]]`. SQLite ignores the name.
fn is_transaction_clause(words: &[Token<'_>]) -> bool {
    match words {
        [] => true,
        [word] => word.is("transaction"),
        [word, name @ (Token::Word(_) | Token::Quoted(_))] => {
            word.is("transaction") && !name.is("to")
        }
        _ => false,
    }
}

/// Parses what follows `BEGIN`: a mode and `TRANSACTION`, both optional and in either order.
fn begin(words: &[Token<'_>]) -> Option<BeginMode> {
    const MODES: [(&str, BeginMode); 5] = [
        ("deferred", BeginMode::Deferred),
        ("immediate", BeginMode::Immediate),
        ("exclusive", BeginMode::Exclusive),
        ("concurrent", BeginMode::Concurrent),
        ("readonly", BeginMode::ReadOnly),
    ];
    let mode = |word: &Token<'_>| MODES.iter().find(|(name, _)| word.is(name)).map(|found| found.1);
    match words {
        [first, word] if first.is("transaction") && mode(word).is_some() => mode(word),
        _ if is_transaction_clause(words) => Some(BeginMode::Deferred),
        [word, rest @ ..] if is_transaction_clause(rest) => mode(word),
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
    use super::*;

    #[test]
    fn table_of_an_insert_or_a_delete_is_found() {
        for (sql, table) in [
            ("INSERT INTO t(a) SELECT a FROM u", Some("t")),
            ("; insert /* into u */ or replace into main . \"a b\" values (1)", Some("a b")),
            ("REPLACE INTO [t] VALUES (1)", Some("t")),
            ("DELETE FROM `main`.`t`", Some("t")),
            ("WITH n AS (SELECT 'into' FROM u) DELETE FROM t WHERE k IN n", Some("t")),
            ("WITH n AS (SELECT 1) SELECT * FROM n", None),
            ("UPDATE t SET a = 1", None),
            ("CREATE TRIGGER g AFTER DELETE ON u BEGIN INSERT INTO t VALUES (1); END", None),
            ("INSERT INTO \"", None),
            ("INSERT INTO \"é", None),
        ] {
            assert_eq!(resized_table(sql), table, "{sql}");
        }
    }

    #[test]
    fn statements_are_classified_by_first_keywords() {
        use StatementKind::*;
        let cases = [
            ("BEGIN", Begin(BeginMode::Deferred)),
            (" begin -- now\n deferred transaction;", Begin(BeginMode::Deferred)),
            ("BEGIN IMMEDIATE", Begin(BeginMode::Immediate)),
            ("BEGIN EXCLUSIVE TRANSACTION", Begin(BeginMode::Exclusive)),
            ("begin concurrent", Begin(BeginMode::Concurrent)),
            ("BEGIN TRANSACTION READONLY", Begin(BeginMode::ReadOnly)),
            ("BEGIN READONLY", Begin(BeginMode::ReadOnly)),
            ("BEGIN TRANSACTION a", Begin(BeginMode::Deferred)),
            ("BEGIN CONCURRENT TRANSACTION 'a'", Begin(BeginMode::Concurrent)),
            ("COMMIT TRANSACTION a", Commit),
            ("ROLLBACK TRANSACTION a", Rollback),
            ("ROLLBACK TRANSACTION a TO b", Savepoint),
            ("BEGIN SOMETHING", Other),
            ("BEGIN (1)", Other),
            ("COMMIT", Commit),
            ("END TRANSACTION;", Commit),
            ("END x", Other),
            ("ROLLBACK", Rollback),
            ("ROLLBACK TO a", Savepoint),
            ("ROLLBACK TRANSACTION TO a", Savepoint),
            ("SAVEPOINT a", Savepoint),
            (";; /* a */ SELECT 1", Query),
            ("\u{feff}select(1)", Query),
            ("VALUES (1)", Query),
            ("EXPLAIN DELETE FROM t", Query),
            ("DESCRIBE DELETE FROM t", Other),
            ("WITH x AS (SELECT 1) INSERT INTO t SELECT * FROM x", With),
            ("PRAGMA user_version = 3", Pragma),
            ("PRAGMA foreign_keys", ForeignKeys(None)),
            ("PRAGMA foreign_keys=off", ForeignKeys(Some(false))),
            ("pragma main.foreign_keys ( 'yes' ) ;", ForeignKeys(Some(true))),
            ("PRAGMA foreign_keys = 1", ForeignKeys(Some(true))),
            ("PRAGMA foreign_keys = 0", ForeignKeys(Some(false))),
            ("PRAGMA foreign_keys = ", Pragma),
            ("PRAGMA foreign_keys = [on]", ForeignKeys(Some(true))),
            // Unterminated quotes are left for SQLite to reject.
            ("PRAGMA foreign_keys='é", Pragma),
            ("PRAGMA foreign_keys='", Pragma),
            ("PRAGMA foreign_keys=[on", Pragma),
            ("PRAGMA foreign_key_list(t)", Pragma),
            ("INSERT INTO t VALUES (1)", Dml),
            ("drop table t", Ddl),
            ("ANALYZE", Analyze),
            ("VACUUM;", Vacuum),
            ("'BEGIN'", Other),
            ("", Other),
            ("(", Other),
        ];
        for (sql, expected) in cases {
            assert_eq!(StatementKind::of(sql), expected, "{sql}");
        }
    }

    #[test]
    fn savepoint_statements_are_parsed() {
        use SavepointCommand::{Release, RollbackTo, Set};
        type Constructor = fn(String) -> SavepointCommand;
        let cases: [(&str, Option<Constructor>); 21] = [
            ("SAVEPOINT a", Some(Set)),
            (" savepoint -- one\n a;", Some(Set)),
            ("SAVEPOINT \"a\"", Some(Set)),
            ("SAVEPOINT 'a' /* two */ ;", Some(Set)),
            ("RELEASE a", Some(Release)),
            ("release savepoint [a]", Some(Release)),
            ("RELEASE SAVEPOINT `a`;", Some(Release)),
            ("ROLLBACK TO a", Some(RollbackTo)),
            ("ROLLBACK TO SAVEPOINT a", Some(RollbackTo)),
            ("rollback transaction to a;", Some(RollbackTo)),
            ("ROLLBACK TRANSACTION TO SAVEPOINT a", Some(RollbackTo)),
            ("ROLLBACK TRANSACTION b TO a", Some(RollbackTo)),
            ("ROLLBACK", None),
            ("ROLLBACK TRANSACTION", None),
            ("ROLLBACK a", None),
            ("SAVEPOINT", None),
            ("SAVEPOINT a b", None),
            ("SAVEPOINT 'a", None),
            ("RELEASE a, b", None),
            ("SELECT 1", None),
            ("", None),
        ];
        for (sql, expected) in cases {
            let expected = expected.map(|command| command("a".to_owned()));
            assert_eq!(SavepointCommand::parse(sql), expected, "{sql}");
        }
        assert_eq!(SavepointCommand::parse("SAVEPOINT \"a\"\"b\""), Some(Set("a\"b".to_owned())));
    }
}
