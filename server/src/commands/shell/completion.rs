//! Tab completion for dot commands, databases, keywords, tables and columns.

use super::dot::COMMANDS;
use crate::commands::row_format::OutputMode;

/// Maximum number of names loaded from a database.
pub(super) const NAMES_MAX: usize = 5_000;

/// Commonly used SQLite keywords.
#[rustfmt::skip]
const KEYWORDS: [&str; 85] = [
    "ADD", "ALL", "ALTER", "AND", "AS", "ASC", "AUTOINCREMENT", "BEFORE", "BEGIN", "BETWEEN", "BY",
    "CASCADE", "CASE", "CAST", "CHECK", "COLLATE", "COLUMN", "CONFLICT", "CONSTRAINT", "CREATE", "CROSS",
    "CURRENT_TIMESTAMP", "DEFAULT", "DELETE", "DESC", "DISTINCT", "DO", "DROP", "ELSE", "END", "EXCEPT",
    "EXISTS", "EXPLAIN", "FILTER", "FOREIGN", "FROM", "GENERATED", "GLOB", "GROUP", "HAVING", "IF", "IN",
    "INDEX", "INNER", "INSERT", "INTERSECT", "INTO", "IS", "JOIN", "KEY", "LEFT", "LIKE", "LIMIT", "NOT",
    "NOTHING", "NULL", "OFFSET", "ON", "OR", "ORDER", "OVER", "PARTITION", "PLAN", "PRAGMA", "PRIMARY",
    "QUERY", "RECURSIVE", "REFERENCES", "RENAME", "REPLACE", "RETURNING", "SELECT", "SET", "STRICT",
    "TABLE", "THEN", "TRIGGER", "UNION", "UNIQUE", "UPDATE", "VALUES", "VIEW", "WHEN", "WHERE", "WITH",
];

/// The names available for completion.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct CompletionNames {
    /// Tables and views, each with its columns.
    pub(super) tables: Vec<(String, Vec<String>)>,
    /// The names of databases and shards, in the forms `DB` and `DB/SHARD`.
    pub(super) databases: Vec<String>,
}

/// Returns the start offset of the word to complete, and the candidates.
pub(super) fn complete(names: &CompletionNames, line: &str) -> (usize, Vec<String>) {
    if line.starts_with('.') {
        return complete_command(names, line);
    }
    let begin = line.rfind(|c: char| !(c.is_alphanumeric() || c == '_' || c == '.'));
    let begin = begin.map_or(0, |pos| pos + line[pos..].chars().next().map_or(1, char::len_utf8));
    let word = &line[begin..];
    if let Some((table, column)) = word.rsplit_once('.') {
        let pos = begin + table.len() + 1;
        let tables = names.tables.iter().filter(|(name, _)| name.eq_ignore_ascii_case(table));
        let columns = tables.flat_map(|(_, columns)| columns).map(|name| quoted(name));
        return (pos, columns.filter(|name| has_prefix(name, column)).collect());
    }
    if word.is_empty() {
        return (begin, Vec::new());
    }

    // List tables and columns before keywords, since they are more useful.
    let tables = names.tables.iter().map(|(table, _)| table);
    let columns = names.tables.iter().flat_map(|(_, columns)| columns);
    let matching = tables.chain(columns).filter(|name| has_prefix(name, word));
    let mut candidates: Vec<String> = matching.map(|name| quoted(name)).collect();
    candidates.sort_unstable();
    candidates.dedup();
    let lowercase = word.chars().all(|c| !c.is_ascii_uppercase());
    let keywords = KEYWORDS.iter().filter(|keyword| has_prefix(keyword, word));
    candidates.extend(keywords.map(|keyword| {
        if lowercase { keyword.to_ascii_lowercase() } else { (*keyword).to_owned() }
    }));
    (begin, candidates)
}

fn complete_command(names: &CompletionNames, line: &str) -> (usize, Vec<String>) {
    let begin = line.rfind(' ').map_or(0, |pos| pos + 1);
    let word = &line[begin..];
    let matching =
        |all: Vec<String>| (begin, all.into_iter().filter(|n| has_prefix(n, word)).collect());
    if begin == 0 {
        return matching(COMMANDS.iter().map(|(name, ..)| (*name).to_owned()).collect());
    }
    match line.split(' ').next().unwrap_or_default() {
        ".use" => matching(names.databases.clone()),
        ".mode" => matching(OutputMode::names()),
        ".bail" | ".changes" | ".echo" | ".headers" | ".pager" | ".timer" => {
            matching(vec!["on".to_owned(), "off".to_owned()])
        }
        ".schema" | ".indexes" => {
            matching(names.tables.iter().map(|(table, _)| table.clone()).collect())
        }
        _ => (begin, Vec::new()),
    }
}

fn has_prefix(name: &str, word: &str) -> bool {
    name.get(..word.len()).is_some_and(|start| start.eq_ignore_ascii_case(word))
}

/// Quotes an identifier if necessary.
fn quoted(name: &str) -> String {
    let plain = name.chars().all(|c| c.is_alphanumeric() || c == '_')
        && !name.starts_with(|c: char| c.is_ascii_digit())
        && !KEYWORDS.iter().any(|keyword| keyword.eq_ignore_ascii_case(name));
    if plain { name.to_owned() } else { format!("\"{}\"", name.replace('"', "\"\"")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names() -> CompletionNames {
        let table = |name: &str, columns: &[&str]| {
            (name.to_owned(), columns.iter().map(|&c| c.to_owned()).collect())
        };
        CompletionNames {
            tables: vec![table("person", &["id", "name"]), table("order", &["id", "big sum"])],
            databases: vec!["demo".to_owned(), "demo/usa".to_owned()],
        }
    }

    fn suggest(line: &str) -> Vec<String> {
        complete(&names(), line).1
    }

    #[test]
    fn completes_tables_columns_and_keywords_matching_case() {
        assert_eq!(suggest("SELECT * FROM per"), ["person"]);
        assert_eq!(suggest("SEL"), ["SELECT"]);
        assert_eq!(suggest("sel"), ["select"]);
        assert_eq!(
            suggest("SELECT i"),
            ["id", "if", "in", "index", "inner", "insert", "intersect", "into", "is"]
        );
        assert_eq!(complete(&names(), "SELECT person.na"), (14, vec!["name".to_owned()]));
        assert_eq!(suggest("SELECT x FROM ord"), ["\"order\"", "order"]);
        assert_eq!(suggest("SELECT big"), ["\"big sum\""]);
        assert!(suggest("SELECT ").is_empty());
    }

    #[test]
    fn completes_dot_commands_and_their_arguments() {
        assert_eq!(suggest(".da"), [".databases"]);
        assert_eq!(suggest(".use demo/"), ["demo/usa"]);
        assert_eq!(suggest(".mode j"), ["json", "jsonl"]);
        assert_eq!(suggest(".schema p"), ["person"]);
        assert!(suggest(".quit x").is_empty());
    }

    #[test]
    fn completion_offset_is_a_char_boundary() {
        for line in ["é", "é.", "SELECT 'é", ".é", ".use é", "a.b.c", "🙂", "."] {
            let (pos, _) = complete(&names(), line);
            assert!(line.is_char_boundary(pos), "{line}");
        }
    }
}
