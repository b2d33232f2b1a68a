//! Sends the shell's results to standard output, a pager or a file.

use std::env;
use std::fs::File;
use std::io::{self, IsTerminal as _, Write as _};
use std::process::{Child, Command, Stdio};

use ratatui::crossterm::terminal;

use crate::commands::run::programs;
use crate::output::print;

#[derive(Default)]
enum Target {
    #[default]
    StandardOutput,
    File(File, String),
    Nowhere,
}

/// The state of one result on a terminal.
enum Page {
    /// The text so far, which fits on the screen.
    Short(String),
    Long(Child),
    /// The user has left the pager.
    Closed,
}

#[derive(Default)]
pub(super) struct Destination {
    target: Target,
    /// The number of results after which the target is standard output again.
    results_left: Option<u8>,
    pub(super) uses_pager: bool,
    page: Option<Page>,
}

impl Destination {
    pub(super) fn nowhere() -> Self {
        Self { target: Target::Nowhere, ..Self::default() }
    }

    /// Runs `.output`, or `.once` if `is_once`. Without a path, returns to standard output.
    pub(super) fn redirect(&mut self, path: Option<&str>, is_once: bool) -> Result<(), String> {
        self.target = match path {
            None | Some("stdout") => Target::StandardOutput,
            Some("off") => Target::Nowhere,
            Some(path) if path.starts_with(['|', '-']) => {
                return Err(format!("the output can go only to a file, not to {path}"));
            }
            Some(path) => {
                let file =
                    File::create(path).map_err(|error| format!("cannot write {path}: {error}"))?;
                Target::File(file, path.to_owned())
            }
        };
        // The first result is that of `.once` itself.
        self.results_left = is_once.then_some(2);
        Ok(())
    }

    pub(super) fn is_terminal(&self) -> bool {
        matches!(self.target, Target::StandardOutput) && io::stdout().is_terminal()
    }

    /// Whether the user does not want the rest of the result.
    pub(super) fn is_closed(&self) -> bool {
        matches!(self.page, Some(Page::Closed))
    }

    pub(super) fn write(&mut self, text: &str) -> Result<(), String> {
        match &mut self.target {
            Target::Nowhere => Ok(()),
            Target::File(file, path) => file
                .write_all(text.as_bytes())
                .map_err(|error| format!("cannot write {path}: {error}")),
            Target::StandardOutput if self.uses_pager => self.write_page(text),
            Target::StandardOutput => print(text).map_err(|failure| failure.to_string()),
        }
    }

    fn write_page(&mut self, text: &str) -> Result<(), String> {
        match self.page.get_or_insert(Page::Short(String::new())) {
            Page::Short(held) => {
                *held += text;
                if fits_on_screen(held) {
                    return Ok(());
                }
                let held = std::mem::take(held);
                self.page = start_pager().map(Page::Long);
                self.uses_pager = self.page.is_some();
                return self.write(&held);
            }
            Page::Long(pager) => {
                if pager.stdin.as_mut().is_none_or(|pipe| pipe.write_all(text.as_bytes()).is_err())
                {
                    let _ = pager.wait();
                    self.page = Some(Page::Closed);
                }
            }
            Page::Closed => {}
        }
        Ok(())
    }

    /// Ends the result of a statement or a command, and waits until the user has left the pager.
    pub(super) fn end_result(&mut self) -> Result<(), String> {
        self.results_left = self.results_left.map(|left| left - 1);
        if self.results_left == Some(0) {
            self.redirect(None, false)?;
        }
        match self.page.take() {
            Some(Page::Short(text)) => print(&text).map_err(|failure| failure.to_string()),
            Some(Page::Long(mut pager)) => {
                pager.wait().map(drop).map_err(|error| error.to_string())
            }
            Some(Page::Closed) | None => Ok(()),
        }
    }
}

fn fits_on_screen(text: &str) -> bool {
    let Ok((width @ 1.., height @ 1..)) = terminal::size() else { return true };
    let rows = text.lines().map(|line| line.chars().count().div_ceil(width.into()).max(1));
    rows.take(height.into()).sum::<usize>() < height.into()
}

/// Starts `PAGER`, or else `less` or `more`. An empty variable means that none is wanted.
fn start_pager() -> Option<Child> {
    let installed =
        || ["less", "more"].into_iter().find(|it| programs::find(it.as_ref()).is_some());
    let command = env::var("PAGER").ok().or_else(|| installed().map(str::to_owned))?;
    programs::find(command.split_whitespace().next()?.as_ref())?;
    let mut pager = Command::new("sh");
    // Long lines scroll sideways, and the result stays on the screen.
    pager.args(["-c", &command]).env("LESS", env::var_os("LESS").unwrap_or("-SX".into()));
    pager.stdin(Stdio::piped()).spawn().ok()
}
