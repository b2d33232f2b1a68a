//! The settings of a shell, and the dot commands that change them.

use super::destination::Destination;
use crate::commands::row_format::{OutputMode, RowFormat};

pub(crate) struct Settings {
    pub(super) format: RowFormat,
    pub(super) destination: Destination,
    /// Whether the caller expects the exact CSV of `sqlite3` from `.mode csv`.
    pub(super) is_sqlite3: bool,
    /// The separator of the last `.mode` that has one, which `.import` assumes.
    pub(super) mode_separator: Option<&'static str>,
    has_chosen_headers: bool,
    /// Whether a script stops at its first error.
    pub(super) bail: bool,
    pub(super) changes: bool,
    pub(super) echo: bool,
    pub(super) timer: bool,
}

impl Settings {
    pub(super) fn new(format: RowFormat) -> Self {
        Self {
            format,
            destination: Destination::default(),
            is_sqlite3: false,
            mode_separator: None,
            has_chosen_headers: false,
            bail: true,
            changes: false,
            echo: false,
            timer: false,
        }
    }

    /// Settings with which a script prints nothing.
    pub(crate) fn silent() -> Self {
        let format = RowFormat { mode: OutputMode::List, ..RowFormat::default() };
        Self { destination: Destination::nowhere(), ..Self::new(format) }
    }

    /// Runs a command that changes a setting. Returns `false` if it is none, or has other arguments.
    pub(super) fn change(&mut self, command: &str, arguments: &[&str]) -> Result<bool, String> {
        match (command, arguments, arguments.first().and_then(|word| parse_switch(word))) {
            (".bail", [_], Some(on)) => self.bail = on,
            (".changes", [_], Some(on)) => self.changes = on,
            (".echo", [_], Some(on)) => self.echo = on,
            (".timer", [_], Some(on)) => self.timer = on,
            (".headers", [_], Some(on)) => {
                (self.format.headers, self.has_chosen_headers) = (on, true)
            }
            (".pager", [_], Some(on)) => {
                self.destination.uses_pager = on && self.destination.is_terminal()
            }
            (".mode", [name], _) => self.set_mode(name)?,
            (".mode", ["insert", table], _) => {
                self.set_mode("insert")?;
                self.format.table = Some((*table).to_owned());
            }
            (".nullvalue", [text], _) => self.format.null = Some(unescaped(text)),
            (".separator", [separator, row_end @ ..], _) if row_end.len() < 2 => {
                self.format.separator = Some(unescaped(separator));
                if let [row_end] = row_end {
                    self.format.row_end = Some(unescaped(row_end));
                }
            }
            (".width", widths, _) => match widths.iter().map(|width| width.parse()).collect() {
                Ok(widths) => self.format.widths = widths,
                Err(_) => return Ok(false),
            },
            (".output", [] | [_], _) => {
                self.destination.redirect(arguments.first().copied(), false)?
            }
            (".once", [path], _) => self.destination.redirect(Some(path), true)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    fn set_mode(&mut self, name: &str) -> Result<(), String> {
        let names = OutputMode::names();
        // As in `sqlite3`, a prefix is enough.
        let completed = names.iter().find(|full| name.len() > 2 && full.starts_with(name));
        let mode = OutputMode::from_name(name).or_else(|| OutputMode::from_name(completed?));
        let mode = mode.ok_or_else(|| {
            format!("unknown mode '{name}'; expected one of {}", names.join(", "))
        })?;
        self.format.mode =
            if mode == OutputMode::Csv && self.is_sqlite3 { OutputMode::RawCsv } else { mode };
        self.format.table = None;
        if mode.separator().is_some() {
            (self.format.separator, self.format.row_end) = (None, None);
            self.mode_separator = mode.separator();
        }
        self.format.headers |= mode == OutputMode::Column && !self.has_chosen_headers;
        Ok(())
    }
}

pub(super) fn parse_switch(word: &str) -> Option<bool> {
    match word.to_ascii_lowercase().as_str() {
        "on" | "yes" | "true" | "1" => Some(true),
        "off" | "no" | "false" | "0" => Some(false),
        _ => None,
    }
}

/// Replaces `\t`, `\n`, `\r`, `\\` and three octal digits, as `sqlite3` does in arguments.
pub(super) fn unescaped(text: &str) -> String {
    let (mut output, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once('\\') {
        let octal = after.get(..3).and_then(|digits| u8::from_str_radix(digits, 8).ok());
        let (character, length) = match (octal, after.chars().next()) {
            (Some(byte), _) => (char::from(byte), 3),
            (_, Some('t')) => ('\t', 1),
            (_, Some('n')) => ('\n', 1),
            (_, Some('r')) => ('\r', 1),
            (_, Some('\\')) => ('\\', 1),
            _ => ('\\', 0),
        };
        output += before;
        output.push(character);
        rest = &after[length..];
    }
    output + rest
}
