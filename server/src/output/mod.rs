//! Tables and terminal handling for command output.

pub(crate) mod progress;
pub(crate) mod status;
pub(crate) mod terminal;

use std::io;
use std::io::Write as _;

use comfy_table::{ContentArrangement, Table, presets};

use crate::exit::Failure;

/// A longer result is printed as several tables, because laying out a table needs all its rows.
pub(crate) const TABLE_ROWS_MAX: usize = quorate_service::hrana::BATCH_ROWS_MAX;

/// A borderless table that adapts to the width of the terminal.
fn borderless_table() -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    if terminal::width().is_some() {
        table.set_content_arrangement(ContentArrangement::Dynamic);
    }
    table
}

/// A [`borderless_table`] with plain headings.
pub(crate) fn table(headings: &[impl AsRef<str>]) -> Table {
    let mut table = borderless_table();
    table.set_header(headings.iter().map(AsRef::as_ref));
    table
}

/// Prints `value` as indented JSON.
pub(crate) fn print_json(value: &impl serde::Serialize) -> Result<(), Failure> {
    print(&(serde_json::to_string_pretty(value).map_err(Failure::refused)? + "\n"))
}

/// Writes to standard output. Exits successfully if the reader has closed the pipe.
pub(crate) fn print(text: &str) -> Result<(), Failure> {
    let written = StandardOutput.write_all(text.as_bytes());
    written.map_err(|error| Failure::Refused(format!("cannot write to standard output: {error}")))
}

/// Standard output without a buffer, which exits as [`print()`] does.
pub(crate) struct StandardOutput;

impl io::Write for StandardOutput {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut out = io::stdout().lock();
        match out.write_all(bytes).and_then(|()| out.flush()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
            other => other.map(|()| bytes.len()),
        }
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
