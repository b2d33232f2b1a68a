//! Finds the end of SQL statements using the rules of `sqlite3_complete`, including strings,
//! comments and trigger bodies.

use quorate_node::sql::lexer::{Scanner, Token, Tokens, statements};

/// A statement, with its semicolon if it has one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Statement<'a> {
    /// The text of the statement, without surrounding whitespace.
    pub(crate) text: &'a str,
    /// Number of newlines before its first word.
    pub(crate) lines_before: usize,
    /// Whether it is terminated.
    pub(crate) complete: bool,
}

/// Whether every statement in `text` is terminated and no comment is open.
pub(crate) fn is_complete(text: &str) -> bool {
    let mut scanner = Scanner::default();
    scanner.feed(text);
    scanner.is_complete()
}

/// Splits text into statements, skipping empty ones. The last may be unterminated.
pub(crate) fn split(text: &str) -> Vec<Statement<'_>> {
    let offset = |part: &str| part.as_ptr().addr() - text.as_ptr().addr();
    let (mut counted, mut lines_before) = (0, 0);
    let locate = |part: &str| {
        let (begin, end) = (offset(part), offset(part) + part.len());
        let word = offset(skip_space(part));
        lines_before += text[counted..word].matches('\n').count();
        counted = word;
        // Only a semicolon ends a statement before the end of the text.
        let complete = end < text.len();
        let text = text[begin..end + usize::from(complete)].trim_ascii();
        Statement { text, lines_before, complete }
    };
    statements(text).into_iter().map(locate).collect()
}

/// The statement's first word in upper case, ignoring leading comments.
pub(crate) fn first_word(text: &str) -> String {
    match Tokens(skip_space(text)).next() {
        Some(Token::Word(word)) => word.to_ascii_uppercase(),
        _ => String::new(),
    }
}

/// Returns `text` without its leading whitespace and comments.
fn skip_space(mut text: &str) -> &str {
    let mut tokens = Tokens(text);
    while tokens.next() == Some(Token::Space) {
        text = tokens.0;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(text: &str) -> Vec<&str> {
        split(text).into_iter().map(|statement| statement.text).collect()
    }

    #[test]
    fn semicolons_in_strings_and_comments_do_not_end_statement() {
        for complete in [
            "",
            "  \n",
            "-- only said;",
            "SELECT 1;",
            "SELECT ';' ;",
            "SELECT 'it''s; so';",
            "SELECT \";\", [;], `;`; -- done",
            "SELECT 1 /* ; */;",
            "SELECT 1; /* and no more */",
            "select 1;;",
        ] {
            assert!(is_complete(complete), "{complete}");
        }
        for incomplete in [
            "SELECT 1",
            "SELECT ';",
            "SELECT 1 -- ;",
            "SELECT 1 /* ;",
            "SELECT 1; /* open",
            "/*/",
            "SELECT 1; SELECT 2",
            "SELECT [a;",
        ] {
            assert!(!is_complete(incomplete), "{incomplete}");
        }
    }

    #[test]
    fn trigger_ends_only_at_its_end_keyword() {
        let trigger = "CREATE TRIGGER x AFTER INSERT ON t BEGIN UPDATE t SET a = 1; DELETE FROM u;";
        for (text, complete) in [
            (trigger.to_owned(), false),
            (format!("{trigger} END"), false),
            (format!("{trigger} END;"), true),
            (format!("{trigger} /* ; */ end ; "), true),
            (format!("{trigger} END x;"), false),
            (trigger.replace("CREATE", "create temp"), false),
            (trigger.replace("CREATE", "EXPLAIN CREATE"), false),
            // A table named `trigger` does not start a trigger.
            ("CREATE TABLE trigger(a); ".to_owned(), true),
        ] {
            assert_eq!(is_complete(&text), complete, "{text}");
        }
        assert_eq!(split(&format!("{trigger} END; SELECT 1;")).len(), 2);
    }

    #[test]
    fn split_returns_statements_with_line_numbers() {
        let text = "-- first\nSELECT 1;\n\n/* two\nlines */ SELECT 2; SELECT 'a\nb';\nSELECT 3";
        let all = split(text);
        let lines: Vec<usize> = all.iter().map(|statement| statement.lines_before).collect();
        assert_eq!(lines, [1, 4, 4, 6]);
        assert_eq!(all[3].text, "SELECT 3");
        assert!(all[2].complete && !all[3].complete);
        assert_eq!(texts("; ;\n-- nothing\n;"), Vec::<&str>::new());
        assert_eq!(texts("SELECT 1; -- behind"), ["SELECT 1;"]);
    }

    /// To SQLite, other whitespace than that of ASCII is part of a name.
    #[test]
    fn split_keeps_a_no_break_space() {
        assert_eq!(texts("\u{a0}; SELECT 1 AS a\u{a0}"), ["\u{a0};", "SELECT 1 AS a\u{a0}"]);
    }

    #[test]
    fn incremental_scan_matches_whole_scan() {
        let text = "SELECT 'a\n;' /* x\n; */;\n-- y ;\nCREATE TRIGGER t AFTER INSERT ON u\nBEGIN SELECT\n\
            1; END\n;\n[a\n]\n;";
        let mut scanner = Scanner::default();
        let mut read = String::new();
        for line in text.split_inclusive('\n') {
            scanner.feed(line);
            read += line;
            assert_eq!(scanner.is_complete(), is_complete(&read), "{read}");
        }
        assert!(scanner.is_complete());
    }

    #[test]
    fn first_word_skips_comments() {
        assert_eq!(first_word("-- so\n/* and */ select 1"), "SELECT");
        assert_eq!(first_word("(1)"), "");
        assert_eq!(first_word("  "), "");
        assert_eq!(first_word("with é AS (SELECT 1)"), "WITH");
    }

    #[test]
    fn split_handles_arbitrary_input() {
        for text in ["é;ü'", "'", "/", "/*", "-", "--", "[", "🙂;", "\u{0}x;"] {
            let total_len: usize = split(text).iter().map(|statement| statement.text.len()).sum();
            assert!(total_len <= text.len());
        }
    }
}
