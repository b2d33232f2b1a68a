//! Tells a dump without a transaction of its own from other scripts, by reading ahead.

use std::time::{Duration, Instant};

use quorate_node::sql::lexer::Tokens;

use super::dump::{DumpParser, DumpStatement, created_table};
use super::statement::first_word;
use super::{ScriptCommand, ScriptReader};
use crate::commands::input::{Input, Pass};

/// The first statement of an export of Cloudflare D1.
const D1_HEADER: &str = "PRAGMA defer_foreign_keys=TRUE;";
/// The first statement of a dump by Python's `sqlite3` module, which expects foreign keys to be off.
const PYTHON_HEADER: &str = "BEGIN TRANSACTION;";
/// A pipe of `INSERT` statements that stays open for longer is taken for a program's stream of
/// writes, which must not wait for its end.
const PIPE_PATIENCE: Duration = Duration::from_secs(10);

/// The statements that a script consists of.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ScriptKind {
    /// Inserts of constants, after any definitions of tables.
    Rows,
    /// Definitions and such inserts, of which one may precede its parent table.
    Dump,
    /// Anything else, and any script that sets `foreign_keys` itself.
    Other,
}

/// Reads `input` until its kind is known. A truncated or unreadable end does not count, so that the
/// dump before it is refused as a whole.
pub(crate) fn kind(input: &Input, pass: Pass) -> ScriptKind {
    Survey::of(input, pass).kind
}

/// The kind of `input`, if it is a dump that the shell cannot run statement by statement.
pub(crate) fn bare_dump(input: &Input) -> Option<ScriptKind> {
    let first = ScriptReader::new(input, Pass::Preview).ok()?.next_item().ok()??;
    let ScriptCommand::Sql(first) = first.command else { return None };
    if first.ends_with(D1_HEADER) {
        return Some(kind(input, Pass::Preview)).filter(|kind| *kind != ScriptKind::Other);
    }
    // Dumps have no space before the parenthesis, unlike most people and programs.
    let is_data = first.starts_with("INSERT INTO ") && first.contains(" VALUES(");
    if !is_data && first != PYTHON_HEADER {
        return None;
    }
    let survey = Survey::of(input, Pass::Impatient(Instant::now() + PIPE_PATIENCE));
    let is_dump = match survey.kind {
        ScriptKind::Rows => survey.inserts == survey.statements && survey.inserts > 1,
        ScriptKind::Dump => {
            !is_data && survey.first_commit.is_none_or(|at| at == survey.statements)
        }
        ScriptKind::Other => false,
    };
    (is_dump && !input.has_paused()).then_some(survey.kind)
}

struct Survey {
    kind: ScriptKind,
    statements: u64,
    inserts: u64,
    /// The number of that statement.
    first_commit: Option<u64>,
}

impl Survey {
    fn of(input: &Input, pass: Pass) -> Self {
        let mut survey =
            Self { kind: ScriptKind::Rows, statements: 0, inserts: 0, first_commit: None };
        let Ok(mut reader) = ScriptReader::new(input, pass) else { return survey };
        let (progress, mut parser) = (input.progress("reading"), DumpParser::whole());
        while survey.kind != ScriptKind::Other
            && let Ok(Some(item)) = reader.next_item()
        {
            progress.set_position(input.position());
            match item.command {
                ScriptCommand::Sql(sql) => survey.add(&parser.classify(&sql), &sql),
                ScriptCommand::Unterminated(sql) => survey.add_last(&parser.classify(&sql), &sql),
                ScriptCommand::Dot(_) => survey.kind = ScriptKind::Other,
            }
        }
        survey
    }

    fn add(&mut self, statement: &DumpStatement, sql: &str) {
        self.statements += 1;
        match (statement, first_word(sql).as_str()) {
            (DumpStatement::Insert(_), _) => self.inserts += 1,
            (_, "CREATE") if self.inserts > 0 && created_table(sql).is_some() => {
                self.kind = ScriptKind::Dump
            }
            (_, "COMMIT" | "END") => _ = self.first_commit.get_or_insert(self.statements),
            (_, "PRAGMA") if sets_foreign_keys(sql).is_some() => self.kind = ScriptKind::Other,
            (_, "CREATE" | "PRAGMA" | "ANALYZE" | "BEGIN") => {}
            (DumpStatement::Other, _) => self.kind = ScriptKind::Other,
            _ => {}
        }
    }

    /// Adds a statement without a semicolon, which a truncation or a person may have left out.
    fn add_last(&mut self, statement: &DumpStatement, sql: &str) {
        let word = first_word(sql);
        let is_cut = ["INSERT", "CREATE"].iter().any(|start| start.starts_with(&word));
        match statement {
            DumpStatement::Other if is_cut => {
                self.statements += 1;
                self.inserts += u64::from("INSERT".starts_with(&word));
            }
            _ => self.kind = ScriptKind::Other,
        }
    }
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
            (format!("{D1_HEADER}\nCREATE TABLE t(a);\n{insert}"), Some(Rows)),
            (format!("{D1_HEADER}\n{insert}CREATE TABLE u(a);\n"), Some(Dump)),
            (format!("{PYTHON_HEADER}\n{insert}CREATE TABLE u(a);\nCOMMIT;\n"), Some(Dump)),
            (format!("{PYTHON_HEADER}\n{insert}COMMIT;\nCREATE TABLE u(a);\n"), None),
            (format!("{D1_HEADER}\nCREATE TABLE t(a);\nCREATE TA"), Some(Rows)),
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
