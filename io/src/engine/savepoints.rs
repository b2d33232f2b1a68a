//! `SAVEPOINT`, `RELEASE` and `ROLLBACK TO` in an interactive transaction, which client libraries
//! use for nested transactions. Captured effects are rolled back together with the rows.

use quorate_core::engine::{Fault, Rows, SqlError, SqlErrorKind, SqlLimits};

use super::errors::{Stop, fault, refusal};
use super::executor::Executor;
use super::interactive::{Before, Interactive};

/// Maximum nesting depth. SQLite visits every savepoint whenever it first writes a page.
const NESTED_MAX: usize = 100;
const NAME_BYTES_MAX: usize = 1000;

/// An open savepoint and the state to roll back to.
pub(super) struct Savepoint {
    name: String,
    before: Before,
}

/// A savepoint statement, with the savepoint's name.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Wish {
    Set(String),
    Release(String),
    Back(String),
}

impl Wish {
    /// Returns `None` for any other statement, or for a malformed one, which SQLite then reports.
    pub(super) fn of(sql: &str) -> Option<Self> {
        let is =
            |word: &Word, keyword: &str| !word.quoted && word.text.eq_ignore_ascii_case(keyword);
        let mut words = Words(sql);
        let first = words.next()?;
        if !["savepoint", "release", "rollback"].iter().any(|keyword| is(&first, keyword)) {
            return None;
        }
        let mut all: Vec<Word> = words.by_ref().take(6).collect();
        if !words.0.is_empty() {
            return None;
        }
        // The last word is the name, even if it looks like a keyword.
        let name = all.pop()?.text;
        let before: Vec<&Word> = all.iter().collect();
        match before.as_slice() {
            [] if is(&first, "savepoint") => Some(Self::Set(name)),
            [] if is(&first, "release") => Some(Self::Release(name)),
            [word] if is(&first, "release") && is(word, "savepoint") => Some(Self::Release(name)),
            _ if is(&first, "rollback") => {
                let rest = match before.as_slice() {
                    [word, rest @ ..] if is(word, "transaction") => rest,
                    rest => rest,
                };
                let to = match rest {
                    [to] => is(to, "to"),
                    [to, word] => is(to, "to") && is(word, "savepoint"),
                    _ => false,
                };
                to.then_some(Self::Back(name))
            }
            _ => None,
        }
    }
}

/// A keyword or a name.
struct Word {
    text: String,
    quoted: bool,
}

/// Iterates over the words of a statement, skipping comments and semicolons. Stops at any other
/// character and leaves the rest unconsumed.
struct Words<'s>(&'s str);

impl Iterator for Words<'_> {
    type Item = Word;

    fn next(&mut self) -> Option<Word> {
        loop {
            let rest = self.0.trim_start_matches([' ', '\t', '\n', '\r', '\u{c}', '\u{feff}']);
            self.0 = if let Some(comment) = rest.strip_prefix("--") {
                comment.split_once('\n').map_or("", |(_, behind)| behind)
            } else if let Some(comment) = rest.strip_prefix("/*") {
                comment.split_once("*/").map_or("", |(_, behind)| behind)
            } else if let Some(behind) = rest.strip_prefix(';') {
                behind
            } else {
                self.0 = rest;
                break;
            };
        }
        let first = self.0.chars().next()?;
        if let Some(end) = match first {
            '"' | '\'' | '`' => Some(first),
            '[' => Some(']'),
            _ => None,
        } {
            let mut text = String::new();
            let mut rest = &self.0[1..];
            loop {
                let (part, behind) = rest.split_once(end)?;
                text.push_str(part);
                rest = behind;
                // A doubled quote is an escaped quote.
                match rest.strip_prefix(end).filter(|_| end != ']') {
                    Some(behind) => (text.push(end), rest = behind),
                    None => break,
                };
            }
            self.0 = rest;
            return Some(Word { text, quoted: true });
        }
        let of_a_name =
            |c: char| c.is_ascii_alphanumeric() || c == '_' || c == '$' || !c.is_ascii();
        let end = self.0.find(|c| !of_a_name(c)).unwrap_or(self.0.len());
        let (text, rest) = self.0.split_at_checked(end).filter(|(text, _)| !text.is_empty())?;
        self.0 = rest;
        Some(Word { text: text.to_owned(), quoted: false })
    }
}

impl Executor {
    /// Executes a savepoint statement.
    pub(super) fn savepoint(
        &mut self,
        open: &mut Interactive,
        wish: Wish,
    ) -> Result<Result<Rows, SqlError>, Fault> {
        let done = self.in_time(open, |executor, open| match wish {
            Wish::Set(name) => executor.set_savepoint(open, name),
            Wish::Release(name) => {
                let at = open.find(&name)?;
                open.savepoints.truncate(at);
                open.memory.unlimited(|| executor.nested("RELEASE", at)).map_err(Stop::Fault)
            }
            Wish::Back(name) => {
                let at = open.find(&name)?;
                open.savepoints.truncate(at + 1);
                let before = open.savepoints[at].before.clone();
                let (memory, sql) = (&mut open.memory, "ROLLBACK TO");
                executor
                    .go_back(memory, before, |executor| executor.nested(sql, at))
                    .map_err(Stop::Fault)
            }
        });
        match done {
            Ok(()) => {
                open.count += 1;
                Ok(Ok(Rows::default()))
            }
            Err(Stop::Sql(error)) => Ok(Err(error)),
            Err(Stop::Fault(fault)) => Err(fault),
        }
    }

    fn in_time(
        &mut self,
        open: &mut Interactive,
        work: impl FnOnce(&mut Self, &mut Interactive) -> Result<(), Stop>,
    ) -> Result<(), Stop> {
        let limits: SqlLimits = open.limits;
        self.watch.begin_at(open.begun, limits.time_ms);
        let late = self.check_time(&limits);
        self.watch.end();
        late?;
        work(self, open)
    }

    fn set_savepoint(&mut self, open: &mut Interactive, name: String) -> Result<(), Stop> {
        let at = open.savepoints.len();
        if name.len() > NAME_BYTES_MAX {
            let message =
                format!("savepoint name is too long: the limit is {NAME_BYTES_MAX} bytes");
            return Err(refusal(SqlErrorKind::TooLarge, message));
        }
        if at >= NESTED_MAX {
            let message = format!("too many open savepoints: the limit is {NESTED_MAX}");
            return Err(refusal(SqlErrorKind::TooLarge, message));
        }
        let before = self.here();
        open.memory.unlimited(|| self.nested("SAVEPOINT", at))?;
        open.savepoints.push(Savepoint { name, before });
        Ok(())
    }

    /// Runs a savepoint command in SQLite. Savepoints are named by depth, since client names are
    /// arbitrary.
    fn nested(&self, what: &str, at: usize) -> Result<(), Fault> {
        self.conn.execute_batch(&format!("{what} _quorate_{at}")).map_err(|error| fault(&error))
    }
}

impl Interactive {
    /// The index of the innermost savepoint with this name.
    fn find(&self, name: &str) -> Result<usize, Stop> {
        let found = self.savepoints.iter().rposition(|one| one.name.eq_ignore_ascii_case(name));
        found.ok_or_else(|| refusal(SqlErrorKind::Statement, format!("no such savepoint: {name}")))
    }
}

#[cfg(test)]
mod tests {
    use super::Wish::{self, Back, Release, Set};

    #[test]
    fn savepoint_statements_are_parsed_like_sqlite() {
        super::super::ffi::memory::install().unwrap();
        let conn = rusqlite::Connection::open_in_memory().unwrap();
        type Asks = fn(String) -> Wish;
        let cases: [(&str, Option<Asks>); 20] = [
            ("SAVEPOINT a", Some(Set)),
            (" savepoint -- one\n a;", Some(Set)),
            ("SAVEPOINT \"a\"", Some(Set)),
            ("SAVEPOINT 'a' /* two */ ;", Some(Set)),
            ("RELEASE a", Some(Release)),
            ("release savepoint [a]", Some(Release)),
            ("RELEASE SAVEPOINT `a`;", Some(Release)),
            ("ROLLBACK TO a", Some(Back)),
            ("ROLLBACK TO SAVEPOINT a", Some(Back)),
            ("rollback transaction to a;", Some(Back)),
            ("ROLLBACK TRANSACTION TO SAVEPOINT a", Some(Back)),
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
            assert_eq!(Wish::of(sql), expected.map(|of| of("a".to_owned())), "{sql}");
            assert!(expected.is_none() || conn.prepare(sql).is_ok(), "{sql}");
        }
        assert_eq!(Wish::of("SAVEPOINT \"a\"\"b\""), Some(Set("a\"b".to_owned())));
    }
}
