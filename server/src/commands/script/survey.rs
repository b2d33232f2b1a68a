//! Tells a dump without a transaction of its own from other scripts, by reading ahead.

use std::time::{Duration, Instant};

use quorate_core::sql::lexer::Tokens;

use super::dump::{DumpParser, DumpStatement};
use super::statement::first_word;
use super::{ScriptCommand, ScriptReader};
use crate::commands::input::{Input, Pass};

/// The first statement of an export of Cloudflare D1.
const D1_HEADER: &str = "PRAGMA defer_foreign_keys=TRUE;";
/// A pipe of `INSERT` statements that stays open for longer is taken for a program's stream of
/// writes, which must not wait for its end.
const PIPE_PATIENCE: Duration = Duration::from_secs(10);

/// The statements that a script consists of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScriptKind {
    /// Inserts of constants, as from `.dump --data-only`.
    Rows,
    /// Definitions and such inserts, in any order.
    Dump,
    /// Anything else, and any script that sets `foreign_keys` itself.
    Other,
}

/// Reads `input` until its kind is known. A truncated or unreadable end does not count, so that the
/// dump before it is refused as a whole.
pub(crate) fn kind(input: &Input, pass: Pass) -> ScriptKind {
    survey(input, pass).0
}

/// The kind of `input`, if the shell must load it in one transaction although it begins none.
pub(crate) fn bare_dump(input: &Input) -> Option<ScriptKind> {
    let first = ScriptReader::new(input, Pass::Preview).ok()?.next_item().ok()??;
    let ScriptCommand::Sql(first) = first.command else { return None };
    if first.ends_with(D1_HEADER) {
        return Some(kind(input, Pass::Preview)).filter(|kind| *kind != ScriptKind::Other);
    }
    // Dumps have no space before the parenthesis, unlike most people and programs.
    if !(first.starts_with("INSERT INTO ") && first.contains(" VALUES(")) {
        return None;
    }
    let (kind, count) = survey(input, Pass::Impatient(Instant::now() + PIPE_PATIENCE));
    (kind == ScriptKind::Rows && count > 1 && !input.has_paused()).then_some(kind)
}

/// Also returns the number of statements.
fn survey(input: &Input, pass: Pass) -> (ScriptKind, usize) {
    let (mut kind, mut count, mut parser) = (ScriptKind::Rows, 0, DumpParser::whole());
    let Ok(mut reader) = ScriptReader::new(input, pass) else { return (kind, count) };
    let progress = input.progress("reading");
    while let Ok(Some(item)) = reader.next_item() {
        progress.set_position(input.position());
        count += 1;
        let (sql, is_complete) = match item.command {
            ScriptCommand::Sql(sql) => (sql, true),
            ScriptCommand::Unterminated(sql) => (sql, false),
            ScriptCommand::Dot(_) => return (ScriptKind::Other, count),
        };
        match (parser.classify(&sql), first_word(&sql).as_str(), is_complete) {
            (DumpStatement::Insert(_), _, true) => {}
            (DumpStatement::Other, word, false)
                if "INSERT".starts_with(word) || kind == ScriptKind::Dump => {}
            (_, _, false) => return (ScriptKind::Other, count),
            (_, "PRAGMA", _) if sets_foreign_keys(&sql).is_some() => {
                return (ScriptKind::Other, count);
            }
            (
                DumpStatement::Other,
                "CREATE" | "PRAGMA" | "ANALYZE" | "BEGIN" | "COMMIT" | "END",
                _,
            ) => {
                kind = ScriptKind::Dump;
            }
            (DumpStatement::Other, ..) => return (ScriptKind::Other, count),
            _ => kind = ScriptKind::Dump,
        }
    }
    (kind, count)
}

/// The new value, if `sql` is `PRAGMA foreign_keys = VALUE`.
pub(crate) fn sets_foreign_keys(sql: &str) -> Option<bool> {
    let mut tokens = Tokens(sql);
    tokens.next_significant().filter(|first| first.is("pragma"))?;
    tokens.next_name().filter(|name| name.eq_ignore_ascii_case("foreign_keys"))?;
    tokens.next_significant()?;
    let value = tokens.next_name()?;
    Some(!["off", "0", "false", "no"].iter().any(|off| value.eq_ignore_ascii_case(off)))
}

#[cfg(test)]
mod tests {
    use super::ScriptKind::{Dump, Rows};
    use super::*;
    use crate::commands::input::TextEncoding;

    #[test]
    fn only_dumps_get_a_transaction() {
        let insert = "INSERT INTO t VALUES(1);\n";
        for (script, expected) in [
            (insert.repeat(2), Some(Rows)),
            (format!("{insert}INSERT INTO t VALUES('cut"), Some(Rows)),
            (format!("{D1_HEADER}\nCREATE TABLE t(a);\n{insert}"), Some(Dump)),
            (format!("{D1_HEADER}\nCREATE TABLE t(a);\nCREATE TA"), Some(Dump)),
            (insert.to_owned(), None),
            (format!("{insert}INSERT INTO t VALUES(2)"), None),
            (format!("{insert}{insert}SELECT 1;"), None),
            (format!("{D1_HEADER}\nDELETE FROM t;\n"), None),
            (format!("CREATE TABLE t(a);\n{insert}"), None),
        ] {
            assert_eq!(bare_dump(&Input::of(&script, TextEncoding::Utf8)), expected, "{script}");
        }
    }
}
