//! Hides Quorate's internal tables from statements that list the schema.
//!
//! SQLite's authorizer cannot filter rows. Each listing therefore has a filtered twin, and a
//! statement is compiled with [`PREFIX`] inserted wherever it uses a listing as a table. The file
//! is unchanged, and SQL that is stored in the schema or in the log is never rewritten.

use rusqlite::Connection;

use crate::ffi::query_table::{self, Query, QueryTable};
use quorate_sql::lexer::{Lexeme, Token, Tokens, first_word, lexemes};

/// Turns the name of a listing into the name of its filtered twin.
const PREFIX: &str = "_quorate_visible_";

static SCHEMA: QueryTable = QueryTable {
    declaration: c"CREATE TABLE x(type text, name text, tbl_name text, rootpage int, sql text)",
    query: Query::Fixed(c"SELECT rowid, * FROM main.sqlite_schema WHERE name NOT GLOB '_quorate*'"),
};
static TABLE_LIST: QueryTable = QueryTable {
    declaration: c"CREATE TABLE x(schema, name, type, ncol, wr, strict)",
    query: Query::Fixed(c"SELECT rowid, * FROM pragma_table_list WHERE name NOT GLOB '_quorate*'"),
};
static MODULE_LIST: QueryTable = QueryTable {
    declaration: c"CREATE TABLE x(name)",
    query: Query::Fixed(c"SELECT rowid, * FROM pragma_module_list WHERE name NOT GLOB '_quorate*'"),
};
static LISTINGS: [(&str, &QueryTable); 4] = [
    ("sqlite_master", &SCHEMA),
    ("sqlite_schema", &SCHEMA),
    ("pragma_table_list", &TABLE_LIST),
    ("pragma_module_list", &MODULE_LIST),
];

/// The keywords after which a comma no longer separates tables.
#[rustfmt::skip]
const AFTER_FROM: [&str; 10] = [
    "where", "group", "having", "window", "order", "limit", "select", "values", "returning", "set",
];

/// Registers the filtered listings on a connection that runs client statements.
pub(crate) fn install(conn: &Connection) -> rusqlite::Result<()> {
    LISTINGS.iter().try_for_each(|(name, table)| {
        query_table::register(conn, &format!("{PREFIX}{name}"), table)
    })
}

/// Whether `table` is a filtered listing, which clients may read despite its reserved name.
pub(crate) fn is_filtered_listing(table: &str) -> bool {
    table.starts_with(PREFIX)
}

/// The name that a result column has in the statement as the client wrote it.
pub(crate) fn original_name(column: &str) -> String {
    if column.len() < PREFIX.len() { column.to_owned() } else { column.replace(PREFIX, "") }
}

/// Returns `sql` with its listings replaced by filtered ones, or `None` if it reads none.
pub(crate) fn rewrite(sql: &str) -> Option<String> {
    if !may_read_listing(sql) {
        return None;
    }
    let words = lexemes(sql);
    let words = &words[words.iter().position(|word| word.token != Token::Semicolon)?..];
    let is = |at: usize, keyword: &str| words.get(at).is_some_and(|word| word.token.is(keyword));
    if is(0, "pragma") {
        return pragma_as_query(&words[1..]);
    }
    let creates_table = is(0, "create") && (is(1, "table") || is(2, "table"));
    let queries = ["select", "values", "with", "insert", "replace", "update", "delete"];
    if !creates_table && !queries.iter().any(|keyword| is(0, keyword)) {
        return None;
    }
    let tables = listings_used_as_tables(words);
    let first = &words[*tables.first()?];
    let (mut rewritten, mut copied) = (String::new(), 0);
    for (at, word) in words.iter().enumerate().filter(|(_, word)| is_listing(word)) {
        let is_qualifier = words.get(at + 1).is_some_and(|next| next.token == Token::Other('.'));
        let has_table = || tables.iter().any(|table| words[*table].names(&word.name()));
        let source = match tables.binary_search(&at) {
            Ok(_) => word,
            Err(_) if !is_qualifier => continue,
            Err(_) if has_table() => word,
            // `sqlite_master` and `sqlite_schema` may qualify each other's columns.
            Err(_) => first,
        };
        let quote = usize::from(matches!(source.token, Token::Quoted(_)));
        let (open, rest) = sql[source.span.clone()].split_at(quote);
        rewritten.extend([&sql[copied..word.span.start], open, PREFIX, rest]);
        copied = word.span.end;
    }
    Some(rewritten + &sql[copied..])
}

/// A quick test that spares most statements the lexer.
fn mentions_listing(sql: &str) -> bool {
    memchr::memchr_iter(b'_', sql.as_bytes()).any(|at| {
        ["_master", "_schema", "_list"].iter().any(|end| {
            sql.get(at..at + end.len()).is_some_and(|text| text.eq_ignore_ascii_case(end))
        })
    })
}

/// Whether [`rewrite`] has to list the tokens of `sql`.
pub(super) fn may_read_listing(sql: &str) -> bool {
    let names_listing = |token| is_listing(&Lexeme { token, span: 0..0 });
    mentions_listing(sql)
        && (first_word(sql).eq_ignore_ascii_case("pragma") || Tokens(sql).any(names_listing))
}

fn is_listing(word: &Lexeme<'_>) -> bool {
    LISTINGS.iter().any(|(name, _)| word.names(name))
}

/// The indexes of the words that name a listing of the main database where a table is expected.
fn listings_used_as_tables(words: &[Lexeme<'_>]) -> Vec<usize> {
    let token = |at: usize| words.get(at).map_or(Token::Space, |word| word.token);
    let (mut found, mut enclosing) = (Vec::new(), Vec::new());
    let (mut in_from, mut expects_table) = (false, false);
    for (at, word) in words.iter().enumerate() {
        // With an argument, a pragma function describes one table, which the authorizer checks.
        let has_argument = token(at + 1) == Token::Other('(') && token(at + 2) != Token::Other(')');
        if expects_table && is_listing(word) && !has_argument {
            found.push(at);
        }
        expects_table = match word.token {
            Token::Other('(') => {
                enclosing.push(in_from);
                in_from = expects_table;
                expects_table
            }
            Token::Other(')') => {
                in_from = enclosing.pop().unwrap_or(false);
                false
            }
            Token::Other(',') => in_from,
            Token::Other('.') => expects_table,
            from if from.is("from") && !token(at.wrapping_sub(1)).is("distinct") => {
                in_from = true;
                true
            }
            other => {
                in_from &= !AFTER_FROM.iter().any(|keyword| other.is(keyword));
                let is_main = word.names("main") && token(at + 1) == Token::Other('.');
                other.is("join") || expects_table && is_main
            }
        };
    }
    found
}

/// The query that is equivalent to `PRAGMA [schema.]table_list` or `PRAGMA module_list`.
fn pragma_as_query(words: &[Lexeme<'_>]) -> Option<String> {
    let end = words.iter().position(|word| word.token == Token::Semicolon).unwrap_or(words.len());
    match &words[..end] {
        [name] if name.names("table_list") => {
            Some(format!("SELECT * FROM {PREFIX}pragma_table_list"))
        }
        [schema, _, name] if schema.names("main") && name.names("table_list") => {
            Some(format!("SELECT * FROM {PREFIX}pragma_table_list WHERE schema = 'main'"))
        }
        [name] | [_, Lexeme { token: Token::Other('.'), .. }, name]
            if name.names("module_list") =>
        {
            Some(format!("SELECT * FROM {PREFIX}pragma_module_list"))
        }
        _ => None,
    }
}
