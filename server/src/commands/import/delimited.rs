//! Splits CSV into rows and fields, strictly as in RFC 4180.
//!
//! The `csv` crate cannot do this: it accepts any stray quote, and does not tell an empty string
//! from NULL.

use std::io::{BufRead as _, BufReader};

use memchr::{memchr, memchr_iter, memchr2};

use super::numbers::NumberFormat;
use super::record::{Record, Spelling};
use crate::commands::input::{Reader, TextEncoding};

const BUFFER_BYTES: usize = 256 * 1024;
/// No request can carry a longer row, even if it is a BLOB in hexadecimal digits.
const ROW_BYTES_MAX: usize = 1_000_000_000;
const QUOTE_ADVICE: &str = "A field with a quotation mark must be enclosed in them, with its own \
    doubled, not escaped with a backslash. If the file never encloses fields, use --no-quotes";

/// The punctuation of a file.
#[derive(Clone, Copy)]
pub(super) struct Syntax {
    pub(super) separator: u8,
    /// Ends rows in place of line ends.
    pub(super) terminator: Option<u8>,
    pub(super) has_quotes: bool,
    /// A space after a separator belongs to it.
    pub(super) is_spaced: bool,
    /// Whether to accept a row for which [`swallows_rows`] holds.
    pub(super) trusts_quotes: bool,
}

pub(super) struct RowReader {
    input: BufReader<Reader>,
    encoding: TextEncoding,
    pub(super) syntax: Syntax,
    /// The lines of the current row, with their ends.
    pub(super) raw: Vec<u8>,
    /// The number of lines that have been read.
    pub(super) line: usize,
}

impl RowReader {
    pub(super) fn new(input: Reader, encoding: TextEncoding, syntax: Syntax) -> Self {
        let input = BufReader::with_capacity(BUFFER_BYTES, input);
        Self { input, encoding, syntax, raw: Vec::new(), line: 0 }
    }

    /// Reads the first line of the next row into [`Self::raw`], or returns `false` at the end.
    pub(super) fn begin_row(&mut self) -> Result<bool, String> {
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
    /// are [`Spelling::Text`].
    pub(super) fn finish_row(&mut self, record: &mut Record) -> Result<(), String> {
        let Syntax { separator, terminator, has_quotes, is_spaced, trusts_quotes } = self.syntax;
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
                    "line {line}: field {field} has a stray quotation mark. {QUOTE_ADVICE}"
                ));
            }
            at = range.end + 1;
            record.places.push((range, Spelling::Plain));
        }
        let (first, last) = (record.line, self.line);
        let text = self.encoding.check(&self.raw).map_err(|it| format!("line {first} {it}"))?;
        if first < last && !trusts_quotes && swallows_rows(text, separator, record.places.len()) {
            return Err(format!(
                "line {first}: a quotation mark opens a value that ends only on line {last}, but \
                 each of those lines looks like a row. If the mark is stray, correct it or use \
                 --no-quotes. If the value has several lines, use --multiline"
            ));
        }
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
        let (mut at, line) = (open + 1, self.line);
        loop {
            let Some(quote) = memchr(b'"', &self.raw[at..]).map(|offset| at + offset) else {
                at = self.raw.len();
                let further = if at < ROW_BYTES_MAX { self.append_line()? } else { None };
                *end = further.ok_or_else(|| {
                    format!("line {line}: a quotation mark is never closed. {QUOTE_ADVICE}")
                })?;
                continue;
            };
            match self.raw[..*end].get(quote + 1) {
                Some(b'"') => (at, *has_escapes) = (quote + 2, true),
                Some(next) if *next != self.syntax.separator => {
                    return Err(format!(
                        "line {line}: a quotation mark opens a field, but text follows the one that \
                         closes it on line {}. {QUOTE_ADVICE}",
                        self.line
                    ));
                }
                _ => return Ok(quote),
            }
        }
    }
}

/// Whether `row`, a valid row of `width` fields on several lines, is more likely several rows with
/// two stray quotes, such as an unclosed one and a later inch mark. Each line then has `width`
/// fields, numbers in the same places, and the same line end. Spreadsheets use another line end
/// inside a value than after a row.
pub(crate) fn swallows_rows(row: &str, separator: u8, width: usize) -> bool {
    let separator = char::from(separator);
    let numbers = |line: &str| {
        Vec::from_iter(line.split(separator).map(|it| NumberFormat::PLAIN.parse(it).is_some()))
    };
    let mut lines = row.split(['\r', '\n']).filter(|line| !line.is_empty());
    let first = numbers(lines.next().unwrap_or_default());
    let is_like_first = |line: &str| {
        let fields = line.split(separator).zip(numbers(line)).zip(&first);
        line.split(separator).count() == width && { fields }
            .all(|((text, is_number), expected)| is_number || !expected || text.is_empty())
    };
    let count = |end: &str| row.matches(end).count();
    let (returns, feeds, pairs) = (count("\r"), count("\n"), count("\r\n"));
    memchr_iter(b'"', row.as_bytes()).count() == 2
        && (returns == 0 || feeds == 0 || returns == pairs && feeds == pairs)
        && first.len() == width
        && (width > 2 || width == 2 && first.contains(&true))
        && lines.clone().next().is_some()
        && lines.all(is_like_first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn rows(text: &'static str) -> Result<Vec<(usize, Vec<String>)>, String> {
        let syntax = Syntax {
            separator: b',',
            terminator: None,
            has_quotes: true,
            is_spaced: false,
            trusts_quotes: false,
        };
        let mut reader = RowReader::new(Box::new(text.as_bytes()), TextEncoding::Utf8, syntax);
        let (mut rows, mut record) = (Vec::new(), Record::default());
        while reader.begin_row()? {
            reader.finish_row(&mut record)?;
            rows.push((record.line, record.fields().map(|(text, _)| text.to_owned()).collect()));
        }
        Ok(rows)
    }

    #[test]
    fn every_line_end_counts_as_one_line() {
        let rows = rows("a,\"b\r\n\"\"c\"\"\"\r\n,\"\"\rd,é\n\"e\"").unwrap();
        let fields = Vec::from_iter(rows.iter().map(|(line, fields)| (*line, fields.join("|"))));
        let expected = [(1, "a|b\r\n\"c\""), (3, "|"), (4, "d|é"), (5, "e")];
        assert_eq!(fields, expected.map(|(line, text)| (line, text.to_owned())));
    }

    #[test]
    fn stray_quotes_name_their_line() {
        for (text, problem) in [
            ("id,title\n1,\"Heroes\n2,Low\n3,Lodger\n", "never closed"),
            ("id,title\r\n1,\"Heroes\r\n2,12\" single\r\n", "closes it on line 3"),
            ("id,title\n1,\"Heroes\n2,Low\n3,Single 12\"\n4,Lodger\n", "ends only on line 4"),
            ("id,title\r\n1,\"Heroes\r\n2,Single 12\"", "ends only on line 3"),
            ("id,title\n1,12\" single\n", "field 2 has a stray"),
        ] {
            let error = rows(text).unwrap_err();
            assert!(error.starts_with("line 2: ") && error.contains(problem), "{error}");
        }
    }

    #[test]
    fn ordinary_values_may_have_several_lines() {
        for text in [
            "1,\"12 Main St\nSpringfield, IL\"\n",
            "Bob,\"12 Main St\nSpringfield, IL\"\n",
            "1,\"a\n2,b\"\r\n",
            "1,\"a\n\"\n",
        ] {
            assert_eq!(rows(text).unwrap().len(), 1, "{text}");
        }
    }
}
