//! Reads a script from a file or pipe and runs it until the first error.

use std::io::BufRead;

use quorate_io::sqlite::lexer::Scanner;

use super::errors::ShellError;
use super::statement::split;

/// Maximum bytes buffered without finding the end of a statement. It exceeds the server's request
/// limit.
const STATEMENT_BYTES_MAX: usize = 16 * 1024 * 1024;

/// One item of a script and its starting line, counted from 1.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct ScriptItem {
    pub(super) line: usize,
    pub(super) command: ScriptCommand,
}

/// A statement or dot command.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum ScriptCommand {
    Sql(String),
    Dot(String),
}

/// Calls `step` for each item as soon as it is complete, until the input ends or `step` returns
/// `false`.
///
/// # Errors
/// A read error or an error from `step`, with its line number.
pub(super) fn read(
    mut input: impl BufRead,
    mut step: impl FnMut(ScriptItem) -> Result<bool, ShellError>,
) -> Result<(), ShellError> {
    let (mut buffer, mut start_line, mut number) = (String::new(), 1, 0);
    let mut scanner = Scanner::default();
    let mut run =
        |line, command| step(ScriptItem { line, command }).map_err(|error| error.on_line(line));
    loop {
        let mut line = Vec::new();
        let read = input.read_until(b'\n', &mut line);
        let read = read.map_err(|error| format!("line {}: {error}", number + 1))?;
        number += 1;
        let line = String::from_utf8(line).map_err(|_| format!("line {number} is not UTF-8"))?;
        if line.starts_with('.') && scanner.is_complete() {
            buffer.clear();
            let command = ScriptCommand::Dot(line.trim_end().to_owned());
            if !run(number, command)? {
                return Ok(());
            }
            continue;
        }
        if buffer.is_empty() {
            start_line = number;
        }
        buffer += &line;
        scanner.feed(&line);
        if buffer.len() > STATEMENT_BYTES_MAX {
            return Err(format!(
                "line {start_line}: statement exceeds {STATEMENT_BYTES_MAX} bytes; a semicolon or \
                 closing quote may be missing"
            )
            .into());
        }
        if read == 0 || scanner.is_complete() {
            for statement in split(&buffer) {
                let line = start_line + statement.lines_before;
                let command = ScriptCommand::Sql(statement.text.to_owned());
                if !run(line, command)? {
                    return Ok(());
                }
            }
            buffer.clear();
        }
        if read == 0 {
            return Ok(());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn steps(text: &str) -> Vec<(usize, String)> {
        let mut all = Vec::new();
        read(text.as_bytes(), |step| {
            all.push(match step.command {
                ScriptCommand::Sql(text) => (step.line, text),
                ScriptCommand::Dot(text) => (step.line, format!("dot {text}")),
            });
            Ok(true)
        })
        .unwrap();
        all
    }

    #[test]
    fn steps_have_line_numbers_and_last_semicolon_is_optional() {
        let text =
            "-- a comment\nSELECT 1; SELECT\n2;\n.mode csv\n\nSELECT '\n.no command';\nSELECT 3";
        let expected = [
            (2, "SELECT 1;"),
            (2, "SELECT\n2;"),
            (4, "dot .mode csv"),
            (6, "SELECT '\n.no command';"),
            (8, "SELECT 3"),
        ];
        assert_eq!(steps(text), expected.map(|(line, text)| (line, text.to_owned())));
        assert!(steps("\n\n -- nothing\n").is_empty());
    }

    #[test]
    fn first_error_stops_script_and_names_its_line() {
        let mut done = 0;
        let error = read("SELECT 1;\n\nSELECT 2;\nSELECT 3;".as_bytes(), |step| {
            if step.line == 3 {
                return Err(ShellError::outcome_unknown("no"));
            }
            done += 1;
            Ok(true)
        });
        let failure = error.unwrap_err().into_failure();
        assert_eq!((failure.to_string().as_str(), done), ("line 3: no", 1));
        assert_eq!(failure.code(), 5, "the error kind is preserved");
        let error = read(&b"SELECT 1;\n\xff;"[..], |_| Ok(true)).unwrap_err();
        assert_eq!(error.message, "line 2 is not UTF-8");
    }

    #[test]
    fn unterminated_statement_is_bounded() {
        let endless = format!("SELECT 1;\nSELECT '{}", "x\n".repeat(STATEMENT_BYTES_MAX / 2));
        let error = read(endless.as_bytes(), |_| Ok(true)).unwrap_err().message;
        assert!(error.starts_with("line 2: ") && error.contains("missing"), "{error}");
    }
}
