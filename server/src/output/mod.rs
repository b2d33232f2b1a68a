//! Tables and terminal handling for command output.

pub(crate) mod status;
pub(crate) mod terminal;

use std::io;
use std::io::Write as _;

use comfy_table::{ContentArrangement, Table, presets};

use crate::exit::Failure;

pub(crate) fn table(head: &[impl AsRef<str>]) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING);
    table.set_content_arrangement(ContentArrangement::Dynamic);
    table.set_header(head.iter().map(AsRef::as_ref));
    table
}

pub(crate) fn pretty_json(value: &impl serde::Serialize) -> Result<String, Failure> {
    let text = serde_json::to_string_pretty(value);
    text.map(|text| text + "\n").map_err(|error| Failure::Refused(error.to_string()))
}

pub(crate) fn print(text: &str) -> Result<(), Failure> {
    let mut out = io::stdout().lock();
    match out.write_all(text.as_bytes()).and_then(|()| out.flush()) {
        // The reader closed the pipe, as `head` does.
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => std::process::exit(0),
        other => other
            .map_err(|error| Failure::Refused(format!("cannot write to standard output: {error}"))),
    }
}
