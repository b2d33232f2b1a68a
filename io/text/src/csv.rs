//! Splits CSV into rows and fields, and writes fields, strictly as in RFC 4180.
//!
//! The `csv` crate cannot do this: it accepts any stray quote, and does not tell an empty string
//! from NULL.

use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader, Read};
use std::ops::Range;
use std::sync::Arc;

use memchr::{memchr, memchr2, memchr3};

const BUFFER_BYTES: usize = 256 * 1024;
/// No request can carry a longer row, even if it is a BLOB in hexadecimal digits.
const ROW_BYTES_MAX: usize = 1_000_000_000;

/// The punctuation of a file.
#[derive(Clone, Copy)]
pub struct Syntax {
    /// Separates the fields of a row.
    pub separator: u8,
    /// Ends rows in place of line ends.
    pub terminator: Option<u8>,
    /// Whether a field may be enclosed in quotation marks.
    pub has_quotes: bool,
    /// A space after a separator belongs to it.
    pub is_spaced: bool,
    /// Ends the message about a misplaced quotation mark.
    pub advice: &'static str,
}

/// Reads one row after another. Each error is a message that names the line.
pub struct RowReader<R> {
    input: BufReader<R>,
    /// It may change between two rows.
    pub syntax: Syntax,
    /// The lines of the current row, with their ends.
    pub raw: Vec<u8>,
    /// The number of lines that have been read.
    pub line: usize,
}

impl<R: Read> RowReader<R> {
    /// Begins at the first row of `input`.
    pub fn new(input: R, syntax: Syntax) -> Self {
        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        Self { input, syntax, raw: Vec::new(), line: 0 }
    }

    /// Reads the first line of the next row into [`Self::raw`], or returns `false` at the end.
    pub fn begin_row(&mut self) -> Result<bool, String> {
        self.raw.clear();
        Ok(self.append_line()?.is_some())
    }

    /// Appends a line, and returns the offset of its end: LF, CR or both.
    fn append_line(&mut self) -> Result<Option<usize>, String> {
        let (start, number) = (self.raw.len(), self.line + 1);
        let failed = |error| format!("line {number}: {error}");
        let end = loop {
            let buffer = self.input.fill_buf().map_err(failed)?;
            let found = match self.syntax.terminator {
                Some(terminator) => memchr(terminator, buffer),
                None => memchr2(b'\n', b'\r', buffer),
            };
            let taken = found.map_or(buffer.len(), |at| at + 1);
            self.raw.extend_from_slice(&buffer[..taken]);
            self.input.consume(taken);
            match found {
                Some(_) => break self.raw.len() - 1,
                None if taken == 0 && self.raw.len() == start => return Ok(None),
                None if taken == 0 => break self.raw.len(),
                None if self.raw.len() > ROW_BYTES_MAX => {
                    return Err(format!("line {number} is longer than {ROW_BYTES_MAX} bytes"));
                }
                None => {}
            }
        };
        if self.raw.get(end) == Some(&b'\r')
            && self.input.fill_buf().map_err(failed)?.starts_with(b"\n")
        {
            self.raw.push(b'\n');
            self.input.consume(1);
        }
        self.line = number;
        Ok(Some(end))
    }

    /// Splits the row that [`Self::begin_row`] has begun, reading its further lines. Quoted fields
    /// are [`Spelling::Text`]. `decode` checks the encoding, and its error continues a sentence about the line.
    pub fn finish_row(
        &mut self,
        record: &mut Record,
        decode: impl FnOnce(&[u8]) -> Result<&str, String>,
    ) -> Result<(), String> {
        let Syntax { separator, terminator, has_quotes, is_spaced, advice } = self.syntax;
        record.line = self.line;
        record.places.clear();
        let is_end =
            |byte: &&u8| terminator.map_or(matches!(byte, b'\r' | b'\n'), |it| it == **byte);
        let mut end = self.raw.len() - self.raw.iter().rev().take_while(is_end).count();
        let has_quotes = has_quotes && memchr(b'"', &self.raw).is_some();
        let (mut at, mut has_escapes) = (0, false);
        while at <= end {
            at += usize::from(is_spaced && at > 0 && self.raw.get(at) == Some(&b' '));
            if has_quotes && self.raw.get(at) == Some(&b'"') {
                let close = self.closing_quote(at, &mut end, &mut has_escapes)?;
                record.places.push((at + 1..close, Spelling::Text));
                at = close + 2;
                continue;
            }
            let length = self.raw[at..end].iter().position(|byte| *byte == separator);
            let range = at..length.map_or(end, |length| at + length);
            if has_quotes && self.raw[range.clone()].contains(&b'"') {
                let (line, field) = (self.line, record.places.len() + 1);
                return Err(format!(
                    "line {line}: field {field} has a stray quotation mark. {advice}"
                ));
            }
            at = range.end + 1;
            record.places.push((range, Spelling::Plain));
        }
        let text = decode(&self.raw).map_err(|it| format!("line {} {it}", record.line))?;
        record.text.clear();
        record.text += text;
        for (range, _) in
            record.places.iter_mut().filter(|(_, it)| has_escapes && *it == Spelling::Text)
        {
            let start = record.text.len();
            record.text += &text[range.clone()].replace("\"\"", "\"");
            *range = start..record.text.len();
        }
        Ok(())
    }

    /// Finds the quote that closes the one at `open`. Moves `end` to the end of its line.
    fn closing_quote(
        &mut self,
        open: usize,
        end: &mut usize,
        has_escapes: &mut bool,
    ) -> Result<usize, String> {
        let (mut at, line, advice) = (open + 1, self.line, self.syntax.advice);
        loop {
            let Some(quote) = memchr(b'"', &self.raw[at..]).map(|offset| at + offset) else {
                at = self.raw.len();
                let further = if at < ROW_BYTES_MAX { self.append_line()? } else { None };
                *end = further.ok_or_else(|| {
                    format!("line {line}: a quotation mark is never closed. {advice}")
                })?;
                continue;
            };
            match self.raw[..*end].get(quote + 1) {
                Some(b'"') => (at, *has_escapes) = (quote + 2, true),
                Some(next) if *next != self.syntax.separator => {
                    return Err(format!(
                        "line {line}: a quotation mark opens a field, but text follows the one that \
                         closes it on line {}. {advice}",
                        self.line
                    ));
                }
                _ => return Ok(quote),
            }
        }
    }
}

/// How a file has written a value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Spelling {
    /// A CSV field whose type only its column or its content can tell.
    Plain,
    /// A JSON string, or a CSV field in quotes that it does not need.
    Text,
    /// A JSON number.
    Number,
    /// A BLOB in JSON.
    Base64,
    /// A mark for a missing value.
    Null,
}

/// A row, whose buffers the next one reuses.
#[derive(Default)]
pub struct Record {
    /// The line on which it starts, counted from 1.
    pub line: usize,
    /// The names of the fields. Rows share them until they change.
    pub names: Arc<[String]>,
    /// The text of the fields, and what lies between them.
    pub text: String,
    /// The places of the fields in `text`.
    pub places: Vec<(Range<usize>, Spelling)>,
}

impl Record {
    /// The field at `index`, which must exist.
    #[must_use]
    pub fn field(&self, index: usize) -> (&str, Spelling) {
        let (range, spelling) = &self.places[index];
        (&self.text[range.clone()], *spelling)
    }

    /// All fields, in order.
    pub fn fields(&self) -> impl Iterator<Item = (&str, Spelling)> + Clone {
        (0..self.places.len()).map(|index| self.field(index))
    }

    /// Appends a field.
    pub fn push(&mut self, text: &str, spelling: Spelling) {
        self.places.push((self.text.len()..self.text.len() + text.len(), spelling));
        self.text += text;
    }
}

/// Appends text as a field of RFC 4180. An empty string is quoted to distinguish it from NULL. In
/// some locales, a spreadsheet also starts a new cell at a semicolon or a tab.
pub fn push_field(output: &mut String, text: &str, must_quote: bool) {
    let is_plain = !text.is_empty()
        && memchr3(b',', b';', b'\t', text.as_bytes()).is_none()
        && memchr3(b'"', b'\n', b'\r', text.as_bytes()).is_none()
        && !text.starts_with(' ')
        && !text.ends_with(' ');
    match is_plain && !must_quote {
        true => *output += text,
        false => _ = write!(output, "\"{}\"", text.replace('"', "\"\"")),
    }
}
