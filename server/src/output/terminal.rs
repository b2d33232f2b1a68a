//! Terminal helpers: confirmation prompts, output escaping and progress bars.

use std::io;
use std::io::{BufRead as _, IsTerminal as _, Write as _};

use indicatif::ProgressStyle;
use tokio::runtime::Runtime;

use crate::exit::Failure;

/// Asks for confirmation. `hint` is the advice given if standard input is not a terminal.
///
/// # Errors
/// [`Failure::Usage`] without a terminal, [`Failure::Refused`] unless the answer is yes.
pub(crate) fn confirm(question: &str, hint: &str) -> Result<(), Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::Usage(format!("nothing was changed: {hint}")));
    }
    print!("{question} [y/N] ");
    // I/O errors leave the answer empty, which counts as no.
    let _ = io::stdout().flush();
    let mut answer = String::new();
    let _ = io::stdin().lock().read_line(&mut answer);
    match answer.trim().to_ascii_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(Failure::refused("nothing was changed")),
    }
}

/// Whether both standard input and standard output are terminals.
pub(crate) fn is_interactive() -> bool {
    io::stdin().is_terminal() && io::stdout().is_terminal()
}

/// The width of the terminal on standard output, if it is known. A serial console, or a
/// pseudo-terminal whose size was never set, reports a width of zero.
pub(crate) fn width() -> Option<u16> {
    comfy_table::Table::new().width().filter(|width| *width > 0)
}

/// Builds a runtime with one worker thread, so that a client keeps running while the command waits
/// for input.
///
/// # Errors
/// [`Failure::Refused`] if the runtime cannot be started.
pub(crate) fn runtime() -> Result<Runtime, Failure> {
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.map_err(|error| {
        Failure::Refused(format!(
            "cannot start the async I/O runtime: {error}; check the thread and open-file limits"
        ))
    })
}

/// A progress bar style from a template.
pub(crate) fn progress_style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar())
}
