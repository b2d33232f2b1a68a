//! Joins the parts of a `CREATE TRIGGER` that a client has split at its semicolons, as psql and JDBC do.
//!
//! The statements of its body would otherwise run by themselves.

use std::borrow::Cow;

use quorate_sql::lexer::{Scanner, Script, Tokens, first_word};

use crate::error::{Code, Error};

/// The words with which a further part may begin.
const CONTINUATIONS: [&str; 8] =
    ["select", "values", "with", "insert", "replace", "update", "delete", "end"];
/// Each part makes the whole text be read again.
const BYTES_MAX: usize = 256 * 1024;

/// The trigger whose `END` has yet to arrive.
#[derive(Default)]
pub(crate) struct SplitTrigger {
    text: Option<String>,
    /// Whether the client has been told of an error, so that the rest is refused.
    has_failed: bool,
}

/// Whether `script` is one trigger that ends within its body.
fn is_unfinished(script: &str) -> bool {
    let mut scanner = Scanner::default();
    if !first_word(script).eq_ignore_ascii_case("create") || Script(script).count() > 1 {
        return false;
    }
    scanner.feed(&format!("{script}\n;"));
    !scanner.is_complete() && Tokens(script).any(|it| it.is("begin"))
}

fn refusal() -> Error {
    let message = "CREATE TRIGGER is incomplete or has failed, and its body is not run; \
                   send END or ROLLBACK, and then the whole trigger in one string";
    Error::new(Code::SYNTAX, message)
}

impl SplitTrigger {
    /// Returns the text to run for `script`, or `None` if that is a part of a trigger but not its last.
    pub(crate) fn join<'s>(&mut self, script: &'s str) -> Result<Option<Cow<'s, str>>, Error> {
        let has_failed = std::mem::take(&mut self.has_failed);
        let continues =
            || CONTINUATIONS.iter().any(|it| it.eq_ignore_ascii_case(first_word(script)));
        let (whole, has_failed) = match self.text.take() {
            Some(start) if continues() => (format!("{start}\n;{script}").into(), has_failed),
            Some(_) if !has_failed => return Err(refusal()),
            _ => (Cow::from(script), false),
        };
        if is_unfinished(&whole) {
            self.has_failed = has_failed || whole.len() > BYTES_MAX;
            // The rest only has to be recognized.
            let kept = if self.has_failed { "CREATE TRIGGER t BEGIN SELECT 1" } else { &whole };
            self.text = Some(kept.trim_end().trim_end_matches(';').to_owned());
            return if self.has_failed { Err(refusal()) } else { Ok(None) };
        }
        if has_failed { Err(refusal()) } else { Ok(Some(whole)) }
    }

    /// Fails if parts have been accepted, but not the last.
    pub(crate) fn check_finished(&self) -> Result<(), Error> {
        if self.text.is_some() && !self.has_failed { Err(refusal()) } else { Ok(()) }
    }

    /// Call after any error.
    pub(crate) fn fail(&mut self) {
        self.has_failed = self.text.is_some();
    }
}
