//! Splits a script into statements and dot commands while it is being read.

use std::collections::VecDeque;
use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Read as _};

use quorate_node::sql::lexer::Scanner;

use super::literals::{INVALID_BYTE, cast_invalid_text};
use super::statement::split;
use crate::commands::input::{Input, Pass, Reader, TextEncoding, check_not_binary};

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
pub(crate) struct ScriptReader {
    input: BufReader<Reader>,
    encoding: TextEncoding,
    /// Statements that have been split off but not returned yet.
    ready: VecDeque<ScriptItem>,
    lines_read: usize,
    /// The first line ends with CR LF. Such a file has had a CR put before each LF, also in strings.
    has_crlf: bool,
    statement_bytes_max: usize,
}

impl ScriptReader {
    pub(crate) fn new(input: &Input, pass: Pass) -> Result<Self, String> {
        Ok(Self {
            input: BufReader::with_capacity(BUFFER_BYTES, input.text(pass)?),
            encoding: input.encoding,
            ready: VecDeque::new(),
            lines_read: 0,
            has_crlf: false,
            statement_bytes_max: STATEMENT_BYTES_MAX,
        })
    }

    /// Whether the next item needs more of the input than has been read.
    pub(crate) fn is_drained(&self) -> bool {
        self.ready.is_empty() && self.input.buffer().is_empty()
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
            if line.starts_with('#') && text.is_empty() {
                first_line += 1;
                continue;
            }
            if line.starts_with('.') && text.is_empty() {
                if line.contains(INVALID_BYTE) {
                    return Err(format!("line {first_line} is not UTF-8"));
                }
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

    /// Reads a line of at most `limit` bytes for the statement that starts on `first_line`. With
    /// [`TextEncoding::Raw`], bytes that are not UTF-8 are escaped with [`INVALID_BYTE`].
    fn read_line(&mut self, limit: usize, first_line: usize) -> Result<Option<String>, String> {
        let (mut bytes, number) = (Vec::new(), self.lines_read + 1);
        let read = (&mut self.input).take(limit as u64 + 1).read_until(b'\n', &mut bytes);
        if read.map_err(|error| format!("line {number}: {error}"))? == 0 {
            return Ok(None);
        }
        self.lines_read = number;
        check_not_binary(&bytes).map_err(|problem| format!("line {number} {problem}"))?;
        if number == 1 {
            self.has_crlf = bytes.ends_with(b"\r\n");
            // A comment would extend to the end of such a file.
            if bytes.windows(3).any(|it| it[..2] == *b";\r" && it[2] != b'\n')
                || bytes.ends_with(b";\r")
            {
                return Err(
                    "the lines end with CR alone; save the file with LF or CR LF".to_owned()
                );
            }
        }
        if self.has_crlf && bytes.ends_with(b"\r\n") {
            bytes.swap_remove(bytes.len() - 2);
        }
        let line = match self.encoding.check(&bytes) {
            Ok(line) => line.to_owned(),
            Err(_) if self.encoding == TextEncoding::Raw => escape(&bytes),
            Err(problem) => {
                return Err(format!(
                    "line {number} {problem}. If a dump has bytes that are to be stored as they \
                     are, use --encoding raw"
                ));
            }
        };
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
    use crate::commands::input::TextEncoding::{Raw, Utf8};

    fn reader(text: impl AsRef<[u8]>, encoding: TextEncoding) -> ScriptReader {
        ScriptReader::new(&Input::of(text, encoding), Pass::Last).unwrap()
    }

    fn items(mut reader: ScriptReader) -> Result<Vec<(usize, ScriptCommand)>, String> {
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
        assert_eq!(items(reader(text.as_bytes(), Raw)).unwrap(), expected);
        assert!(items(reader(b"\n\n -- nothing\n", Raw)).unwrap().is_empty());
    }

    #[test]
    fn only_inserted_strings_may_be_invalid_utf8() {
        let latin1 = items(reader(b"INSERT INTO t VALUES('a','\xe9''\n');", Raw)).unwrap();
        assert_eq!(latin1, [(1, Sql("INSERT INTO t VALUES('a',CAST(x'e9270a' AS TEXT));".into()))]);
        let error = items(reader(b"SELECT 1;\n\xff;", Raw)).unwrap_err();
        assert_eq!(error, "line 2 is not UTF-8");
        assert!(items(reader(b"SELECT '\0e9';", Raw)).unwrap_err().contains("NUL"));
    }

    #[test]
    fn other_encodings_and_line_ends_give_the_same_text_or_name_the_cause() {
        let error = items(reader(b"\nINSERT INTO t VALUES('\xe9');", Utf8)).unwrap_err();
        assert!(
            error.starts_with("line 2 ") && error.contains("--encoding windows-1252"),
            "{error}"
        );
        let select = |text: &str| vec![(2, Sql(format!("SELECT '{text}';")))];
        assert_eq!(items(reader("# a\r\nSELECT 'b\r\nc';\r\n", Utf8)).unwrap(), select("b\nc"));
        assert_eq!(items(reader("# a\nSELECT 'b\r\nc';\n", Utf8)).unwrap(), select("b\r\nc"));
        assert!(items(reader("-- a\rSELECT 1;\r", Utf8)).unwrap_err().contains("CR alone"));
    }

    #[test]
    fn unterminated_statement_is_bounded() {
        for filler in ["x\n", "xx"] {
            let endless = format!("SELECT 1;\nSELECT '{}", filler.repeat(100));
            let reader = reader(endless.as_bytes(), Raw);
            let error = items(ScriptReader { statement_bytes_max: 100, ..reader }).unwrap_err();
            assert!(error.starts_with("line 2: ") && error.contains("missing"), "{error}");
        }
    }
}
