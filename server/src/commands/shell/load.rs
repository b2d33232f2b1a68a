//! Runs a whole script in one transaction, in place of any that the script has itself.

use quorate_node::sql::StatementKind;

use super::errors::ShellError;
use super::interpreter::{FAILED_DUMP, Interpreter, TRUNCATED_STATEMENT, without_commit};
use super::session::Session;
use super::settings::Settings;
use crate::commands::input::{Input, Pass};
use crate::commands::script::statement::first_word;
use crate::commands::script::survey::{ScriptKind, sets_foreign_keys};
use crate::commands::script::{ScriptCommand, ScriptReader};

/// Runs `input`, which is of this `kind`, and returns the number of its statements.
pub(crate) fn load_script(
    session: &mut Session,
    settings: &mut Settings,
    input: &Input,
    kind: ScriptKind,
) -> Result<u64, ShellError> {
    let unchanged = |problem: String| ShellError::from(problem).with_note("Nothing was imported");
    let mut reader = ScriptReader::new(input, Pass::Last).map_err(unchanged)?;
    let was_enforcing = session.foreign_keys()?;
    // The setting cannot change inside a transaction, so the first pragmas are read before it begins.
    let (mut enforces, mut pending) = (was_enforcing, Vec::new());
    while let Some(item) = reader.next_item().map_err(unchanged)? {
        let sql = if let ScriptCommand::Sql(sql) = &item.command { sql.as_str() } else { "" };
        enforces = sets_foreign_keys(sql).unwrap_or(enforces);
        let is_pragma = first_word(sql) == "PRAGMA";
        pending.push(Ok(item));
        if !is_pragma {
            break;
        }
    }
    if pending.is_empty() {
        return Err(unchanged("the input has no statements".to_owned()));
    }
    // Even a deferred key refuses a row whose parent table does not exist yet.
    let checks_afterwards = enforces && kind == ScriptKind::Dump;
    session.set_foreign_keys(enforces && !checks_afterwards)?;
    let result = session.atomically(|session| {
        if enforces && kind == ScriptKind::Rows {
            session.run("PRAGMA defer_foreign_keys = ON")?;
        }
        let orphans_before = if checks_afterwards { session.orphans()?.0 } else { 0 };
        let mut script = Interpreter::for_dump(session, settings, input);
        let mut items =
            pending.into_iter().chain(std::iter::from_fn(|| reader.next_item().transpose()));
        let mut state = ScriptState { enforces, wants_enforcing: enforces, is_open: false };
        let (mut count, mut line) = (0, 0);
        while let Some(item) =
            items.next().transpose().map_err(|it| script.flush().err().unwrap_or(it.into()))?
        {
            (count, line) = (count + 1, item.line);
            script.begin_item(line, input);
            let result = match state.admit(item.command) {
                Ok((sql, true)) => script.statement(&sql),
                Ok((sql, false)) => {
                    script.skip(&sql);
                    Ok(())
                }
                Err(problem) => script.flush().and(Err(problem.into())),
            };
            result.map_err(|error| error.on_line(line))?;
        }
        script.flush()?;
        if state.is_open {
            return Err(without_commit(line));
        }
        script.declare_virtual_tables()?;
        drop(script);
        match checks_afterwards.then(|| session.orphans()).transpose()? {
            Some((orphans, problem)) if orphans > orphans_before => Err(format!(
                "{problem}. To load it nevertheless, begin the script with PRAGMA foreign_keys=OFF"
            )
            .into()),
            _ => Ok(count),
        }
    });
    let restored = session.set_foreign_keys(was_enforcing);
    result.and_then(|count| restored.map(|()| count))
}

/// The state that the script's connection would have without the enclosing transaction.
struct ScriptState {
    enforces: bool,
    wants_enforcing: bool,
    is_open: bool,
}

impl ScriptState {
    /// Returns the statement of `command`, and whether to run it.
    fn admit(&mut self, command: ScriptCommand) -> Result<(String, bool), String> {
        let sql = match command {
            ScriptCommand::Sql(sql) => sql,
            ScriptCommand::Unterminated(_) => return Err(TRUNCATED_STATEMENT.to_owned()),
            ScriptCommand::Dot(_) => {
                return Err("dot commands work only in `quorate shell`".to_owned());
            }
        };
        let word = first_word(&sql);
        match (word.as_str(), sets_foreign_keys(&sql)) {
            ("BEGIN", _) => self.is_open = true,
            ("COMMIT" | "END", _) => self.is_open = false,
            ("ROLLBACK", _) if StatementKind::of(&sql) == StatementKind::Rollback => {
                return Err(FAILED_DUMP.to_owned());
            }
            (_, Some(_)) if self.is_open => {}
            (_, Some(on)) => self.wants_enforcing = on,
            (word, None) if self.wants_enforcing != self.enforces && word != "PRAGMA" => {
                return Err("the script has changed PRAGMA foreign_keys, which one transaction \
                            cannot do; run it with `quorate shell`"
                    .to_owned());
            }
            _ => return Ok((sql, true)),
        }
        Ok((sql, false))
    }
}
