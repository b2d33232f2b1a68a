//! The shell's line editor, with multi-line input, completion and history.

use std::os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::{fs, io};

use rustyline::completion::Completer;
use rustyline::error::ReadlineError;
use rustyline::highlight::Highlighter;
use rustyline::hint::Hinter;
use rustyline::history::FileHistory;
use rustyline::validate::Validator;
use rustyline::{Config, Context, Editor, Helper};

use super::completion;
use super::completion::CompletionNames;
use crate::commands::script::statement::is_complete;
use crate::exit::Failure;

/// Maximum number of history entries.
const HISTORY_MAX: usize = 10_000;

/// The result of reading input.
pub(super) enum Input {
    /// A dot command or complete statements.
    Text(String),
    /// Ctrl-C discarded the input.
    Interrupted,
    /// The user ended the input with Ctrl-D or `exit`.
    Eof,
}

/// The editor and the path of its history file.
pub(super) struct LineEditor {
    editor: Editor<EditorHelper, FileHistory>,
    history: Option<PathBuf>,
}

impl LineEditor {
    /// Creates an editor and loads the history. A history problem is returned as a warning, not an
    /// error.
    pub(super) fn new() -> Result<(Self, Option<String>), Failure> {
        let config = Config::builder().max_history_size(HISTORY_MAX);
        let config =
            config.and_then(|config| config.history_ignore_dups(true)).map_err(terminal_error)?;
        // List all completion candidates instead of cycling through them.
        let config = config.completion_type(rustyline::CompletionType::List).build();
        let mut editor = Editor::with_config(config).map_err(terminal_error)?;
        editor.set_helper(Some(EditorHelper::default()));
        let mut line = Self { editor, history: None };
        let warning = history_file().and_then(|file| {
            let load = |()| line.editor.load_history(&file).map_err(io::Error::other);
            let error = ensure_private(&file).and_then(load).err();
            line.history = error.is_none().then(|| file.clone());
            error.map(|error| format!("history is disabled: {}: {error}", file.display()))
        });
        Ok((line, warning))
    }

    /// Sets the names used for completion.
    pub(super) fn set_completions(&mut self, names: CompletionNames) {
        if let Some(helper) = self.editor.helper_mut() {
            helper.names = names;
        }
    }

    /// Reads lines until they are a command or complete statements.
    pub(super) fn read(&mut self, prompt: &str) -> Result<Input, Failure> {
        let continuation = format!("{:>1$}", "...> ", prompt.chars().count());
        let mut text = String::new();
        loop {
            match self.editor.readline(if text.is_empty() { prompt } else { &continuation }) {
                Ok(line) => text += &line,
                Err(ReadlineError::Eof) if text.is_empty() => return Ok(Input::Eof),
                Err(ReadlineError::Interrupted | ReadlineError::Eof) => {
                    return Ok(Input::Interrupted);
                }
                Err(error) => return Err(terminal_error(error)),
            }
            match text.trim().trim_end_matches(';').to_ascii_lowercase().as_str() {
                "exit" | "quit" | "\\q" => return Ok(Input::Eof),
                "help" | "\\?" => return Ok(Input::Text(".help".to_owned())),
                input if input.starts_with('.') || is_complete(&text) => break,
                _ => text.push('\n'),
            }
        }
        if !text.trim().is_empty() {
            let _ = self.editor.add_history_entry(text.trim_end());
            // Append immediately, so that concurrent or killed shells lose no history.
            if let Some(file) = &self.history {
                let _ = self.editor.append_history(file);
            }
        }
        Ok(Input::Text(text))
    }
}

fn terminal_error(error: ReadlineError) -> Failure {
    Failure::Refused(format!("terminal error: {error}"))
}

/// `$XDG_STATE_HOME/quorate/history`, as the XDG specification recommends. `XDG_STATE_HOME`
/// defaults to `~/.local/state`.
fn history_file() -> Option<PathBuf> {
    let configured = std::env::var_os("XDG_STATE_HOME").map(PathBuf::from);
    // The specification says to ignore relative paths.
    let state = configured.filter(|path| path.is_absolute());
    let state = state.or_else(|| Some(std::env::home_dir()?.join(".local/state")))?;
    Some(state.join("quorate").join("history"))
}

/// Creates the file if needed and restricts it to its owner, since statements may contain secrets.
fn ensure_private(file: &Path) -> io::Result<()> {
    if let Some(directory) = file.parent() {
        fs::create_dir_all(directory)?;
    }
    let opened = fs::OpenOptions::new().create(true).append(true).mode(0o600).open(file)?;
    if opened.metadata()?.permissions().mode() & 0o077 != 0 {
        opened.set_permissions(fs::Permissions::from_mode(0o600))?;
    }
    Ok(())
}

/// Provides completion to the editor.
#[derive(Default)]
struct EditorHelper {
    names: CompletionNames,
}

impl Helper for EditorHelper {}
impl Highlighter for EditorHelper {}
impl Validator for EditorHelper {}

impl Hinter for EditorHelper {
    type Hint = String;
}

impl Completer for EditorHelper {
    type Candidate = String;

    fn complete(
        &self,
        line: &str,
        pos: usize,
        _: &Context<'_>,
    ) -> rustyline::Result<(usize, Vec<String>)> {
        Ok(completion::complete(&self.names, line.get(..pos).unwrap_or(line)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_file_is_made_private() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("a/b/history");
        let mode = || fs::metadata(&file).unwrap().permissions().mode() & 0o777;
        ensure_private(&file).unwrap();
        assert_eq!(mode(), 0o600);
        fs::write(&file, "SELECT 1;\n").unwrap();
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        ensure_private(&file).unwrap();
        assert_eq!(mode(), 0o600);
        assert_eq!(fs::read_to_string(&file).unwrap(), "SELECT 1;\n", "the contents are preserved");
    }
}
