//! Splits a script into statements and dot commands while it is being read.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::fs::File;
use std::io::{BufRead as _, BufReader, Read};

use quorate_core::sql::lexer::Scanner;

use super::literals::{INVALID_BYTE, cast_invalid_text};
use super::statement::split;

/// Maximum bytes buffered without finding the end of a statement. This is SQLite's own limit.
const STATEMENT_BYTES_MAX: usize = 1_000_000_000;
const BUFFER_BYTES: usize = 256 * 1024;

/// One item of a script and its starting line, counted from 1.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ScriptItem {
    pub(crate) line: usize,
    pub(crate) command: ScriptCommand,
}

/// A statement or dot command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum ScriptCommand {
    Sql(String),
    /// The input ended before this statement's semicolon.
    Unterminated(String),
    Dot(String),
}

/// Returns the items of a script one at a time. Memory use is bounded by the longest line or
/// statement.
pub(crate) struct ScriptReader<R> {
    input: BufReader<R>,
    /// Statements that have been split off but not returned yet.
    ready: VecDeque<ScriptItem>,
    lines_read: usize,
    bytes_read: u64,
    statement_bytes_max: usize,
}

impl<R: Read> ScriptReader<R> {
    pub(crate) fn new(input: R) -> Self {
        Self {
            input: BufReader::with_capacity(BUFFER_BYTES, input),
            ready: VecDeque::new(),
            lines_read: 0,
            bytes_read: 0,
            statement_bytes_max: STATEMENT_BYTES_MAX,
        }
    }

    pub(crate) fn bytes_read(&self) -> u64 {
        self.bytes_read
    }

    /// Returns the next item as soon as it is complete, or `None` at the end of the input.
    ///
    /// # Errors
    /// The input cannot be read or is not text. The message names the line.
    pub(crate) fn next_item(&mut self) -> Result<Option<ScriptItem>, String> {
        let (mut text, mut scanner) = (String::new(), Scanner::default());
        let mut first_line = self.lines_read + 1;
        while self.ready.is_empty() {
            let Some(line) = self.read_line(self.statement_bytes_max - text.len(), first_line)?
            else {
                self.split_off(&text, first_line)?;
                break;
            };
            if line.starts_with('.') && text.is_empty() {
                let command = ScriptCommand::Dot(line.trim_end().to_owned());
                return Ok(Some(ScriptItem { line: self.lines_read, command }));
            }
            scanner.feed(&line);
            text = if text.is_empty() { line } else { text + &line };
            if scanner.is_complete() {
                self.split_off(&std::mem::take(&mut text), first_line)?;
                first_line = self.lines_read + 1;
            }
        }
        Ok(self.ready.pop_front())
    }

    /// Reads a line of at most `limit` bytes for the statement that starts on `first_line`. Bytes
    /// that are not UTF-8 are escaped with [`INVALID_BYTE`].
    fn read_line(&mut self, limit: usize, first_line: usize) -> Result<Option<String>, String> {
        let (mut bytes, number) = (Vec::new(), self.lines_read + 1);
        let read = (&mut self.input).take(limit as u64 + 1).read_until(b'\n', &mut bytes);
        if read.map_err(|error| format!("line {number}: {error}"))? == 0 {
            return Ok(None);
        }
        self.lines_read = number;
        self.bytes_read += bytes.len() as u64;
        if bytes.contains(&0) {
            return Err(format!("line {number} contains a NUL byte, so the input is not SQL text"));
        }
        let line = String::from_utf8(bytes).unwrap_or_else(|error| escape(error.as_bytes()));
        if line.len() > limit {
            return Err(format!(
                "line {first_line}: statement exceeds {} bytes; a semicolon or closing quote may \
                 be missing",
                self.statement_bytes_max
            ));
        }
        Ok(Some(line))
    }

    fn split_off(&mut self, text: &str, first_line: usize) -> Result<(), String> {
        for statement in split(text) {
            let line = first_line + statement.lines_before;
            let sql = cast_invalid_text(statement.text)
                .ok_or_else(|| format!("line {line} is not UTF-8"))?;
            let command = match statement.complete {
                true => ScriptCommand::Sql(sql),
                false => ScriptCommand::Unterminated(sql),
            };
            self.ready.push_back(ScriptItem { line, command });
        }
        Ok(())
    }
}

impl ScriptReader<File> {
    /// Whether the next item has yet to be written to the pipe, or the input has ended.
    pub(crate) fn is_drained(&self) -> bool {
        self.ready.is_empty()
            && self.input.buffer().is_empty()
            && rustix::io::ioctl_fionread(self.input.get_ref()).unwrap_or(0) == 0
    }
}

fn escape(bytes: &[u8]) -> String {
    let mut text = String::new();
    for chunk in bytes.utf8_chunks() {
        text += chunk.valid();
        for byte in chunk.invalid() {
            let _ = write!(text, "{INVALID_BYTE}{byte:02x}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::ScriptCommand::{Dot, Sql, Unterminated};
    use super::*;

    fn items(mut reader: ScriptReader<&[u8]>) -> Result<Vec<(usize, ScriptCommand)>, String> {
        let items = std::iter::from_fn(|| reader.next_item().transpose());
        items.map(|item| item.map(|item| (item.line, item.command))).collect()
    }

    #[test]
    fn items_have_line_numbers() {
        let text =
            "-- a comment\nSELECT 1; SELECT\n2;\n.mode csv\n\nSELECT '\n.no command';\nSELECT 3";
        let expected = [
            (2, Sql("SELECT 1;".into())),
            (2, Sql("SELECT\n2;".into())),
            (4, Dot(".mode csv".into())),
            (6, Sql("SELECT '\n.no command';".into())),
            (8, Unterminated("SELECT 3".into())),
        ];
        assert_eq!(items(ScriptReader::new(text.as_bytes())).unwrap(), expected);
        assert!(items(ScriptReader::new(b"\n\n -- nothing\n")).unwrap().is_empty());
    }

    #[test]
    fn only_inserted_strings_may_be_invalid_utf8() {
        let latin1 = items(ScriptReader::new(b"INSERT INTO t VALUES('a','\xe9''\n');")).unwrap();
        assert_eq!(latin1, [(1, Sql("INSERT INTO t VALUES('a',CAST(x'e9270a' AS TEXT));".into()))]);
        let error = items(ScriptReader::new(b"SELECT 1;\n\xff;")).unwrap_err();
        assert_eq!(error, "line 2 is not UTF-8");
        assert!(items(ScriptReader::new(b"SELECT '\0e9';")).unwrap_err().contains("NUL"));
    }

    #[test]
    fn unterminated_statement_is_bounded() {
        for filler in ["x\n", "xx"] {
            let endless = format!("SELECT 1;\nSELECT '{}", filler.repeat(100));
            let reader = ScriptReader::new(endless.as_bytes());
            let error = items(ScriptReader { statement_bytes_max: 100, ..reader }).unwrap_err();
            assert!(error.starts_with("line 2: ") && error.contains("missing"), "{error}");
        }
    }
}
