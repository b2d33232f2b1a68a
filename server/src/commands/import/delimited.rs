//! Reads the rows of a CSV file, and notices quotes that are valid but probably stray.

use std::ops::{Deref, DerefMut};

use memchr::memchr_iter;
use quorate_text::csv;
pub(super) use quorate_text::csv::Syntax;

use super::numbers::NumberFormat;
use super::record::Record;
use crate::commands::input::{Reader, TextEncoding};

pub(super) const QUOTE_ADVICE: &str = "A field with a quotation mark must be enclosed in them, with its own \
    doubled, not escaped with a backslash. If the file never encloses fields, use --no-quotes";

pub(super) struct RowReader {
    rows: csv::RowReader<Reader>,
    encoding: TextEncoding,
    /// Whether to accept a row for which [`swallows_rows`] holds.
    trusts_quotes: bool,
}

impl RowReader {
    pub(super) fn new(
        input: Reader,
        encoding: TextEncoding,
        syntax: Syntax,
        trusts_quotes: bool,
    ) -> Self {
        Self { rows: csv::RowReader::new(input, syntax), encoding, trusts_quotes }
    }

    pub(super) fn finish_row(&mut self, record: &mut Record) -> Result<(), String> {
        let Self { rows, encoding, trusts_quotes } = self;
        rows.finish_row(record, |bytes| encoding.check(bytes))?;
        let (first, last, text) = (record.line, rows.line, &record.text[..rows.raw.len()]);
        if first < last
            && !*trusts_quotes
            && swallows_rows(text, rows.syntax.separator, record.places.len())
        {
            return Err(format!(
                "line {first}: a quotation mark opens a value that ends only on line {last}, but \
                 each of those lines looks like a row. If the mark is stray, correct it or use \
                 --no-quotes. If the value has several lines, use --multiline"
            ));
        }
        Ok(())
    }
}

impl Deref for RowReader {
    type Target = csv::RowReader<Reader>;

    fn deref(&self) -> &Self::Target {
        &self.rows
    }
}

impl DerefMut for RowReader {
    fn deref_mut(&mut self) -> &mut Self::Target {
        &mut self.rows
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
            advice: QUOTE_ADVICE,
        };
        let mut reader =
            RowReader::new(Box::new(text.as_bytes()), TextEncoding::Utf8, syntax, false);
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
