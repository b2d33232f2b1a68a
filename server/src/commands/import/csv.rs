//! Reads the header and the rows of CSV, and names the option that a file evidently needs.

use std::sync::Arc;

use super::delimited::{QUOTE_ADVICE, RowReader, Syntax};
use super::numbers::NumberFormat;
use super::options::{Format, ImportOptions};
use super::record::{Record, Records, Spelling, is_same_name, shown};
use crate::commands::input::{Input, Pass, check_not_binary};

/// NULL where an empty field cannot be used. PostgreSQL and MySQL write it too.
pub(crate) const NULL_MARK: &str = "\\N";
/// The separators that files are likely to have, and their spelling on a command line.
const SEPARATORS: [(u8, &str); 4] = [(b',', ","), (b';', "';'"), (b'\t', "tab"), (b'|', "'|'")];
/// Titles can hide the separator from the first line, but hardly from this many.
const TITLE_LINES_MAX: usize = 20;

pub(super) struct CsvRecords {
    rows: RowReader,
    names: Arc<[String]>,
    /// 0 if the file has no header.
    header_line: usize,
    /// The first row, if it has turned out to be data.
    first: Option<Record>,
    is_separator_given: bool,
    /// The file quotes names that need no quotes, so its quotes say nothing about a value.
    quotes_everything: bool,
    null: Vec<String>,
    has_null_mark: bool,
    empty_rows: u64,
}

impl CsvRecords {
    /// Reads up to the first row of data. `columns` are those of the table, if it exists.
    pub(super) fn open(
        (input, pass): (&Input, Pass),
        format: Format,
        options: &ImportOptions,
        columns: &[String],
    ) -> Result<Self, String> {
        let usual = if format == Format::Tsv { b'\t' } else { b',' };
        let terminator = options.sqlite3.is_some_and(|it| it.is_ascii).then_some(0x1e);
        let separator = options.separator.or(options.sqlite3.and_then(|it| it.mode_separator));
        let syntax = Syntax {
            separator: separator.unwrap_or(usual),
            terminator,
            has_quotes: !options.no_quotes,
            is_spaced: false,
            advice: QUOTE_ADVICE,
        };
        let mut csv = Self {
            rows: RowReader::new(input.text(pass)?, input.encoding, syntax, options.multiline),
            names: Arc::default(),
            header_line: 0,
            first: None,
            is_separator_given: options.separator.is_some(),
            quotes_everything: false,
            null: options.null.clone(),
            has_null_mark: options.sqlite3.is_none() && options.null.is_empty(),
            empty_rows: 0,
        };
        let skipped = csv.skip_lines(options.skip)?;
        let mut first = Record::default();
        let has_row = csv.first_row(&mut first, options.sqlite3.is_none())?;
        let names = Vec::from_iter(first.fields().map(|(name, _)| name.trim().to_owned()));
        let is_header = match options.sqlite3 {
            _ if options.no_header || !options.columns.is_empty() => false,
            Some(_) if !options.header && !columns.is_empty() => {
                !is_header_of(&skipped, columns) && 2 * known(&names, columns) > names.len()
            }
            _ => true,
        };
        if is_header {
            if !has_row {
                return Err("the file is empty: it has no header".to_owned());
            }
            let is_enclosed = |quote| {
                first.fields().all(|(name, spelling)| {
                    spelling == Spelling::Plain
                        && name.len() > 1
                        && name.starts_with(quote)
                        && name.ends_with(quote)
                })
            };
            if is_enclosed('\'') || is_enclosed('"') {
                return Err(format!(
                    "line {}: the quotation marks around the fields would become part of them. Save \
                     the file with \" around a field and \"\" inside it, and do not use --no-quotes",
                    first.line
                ));
            }
            let needs_quotes = |name: &str| !name.chars().all(|c| c.is_alphabetic() || c == '_');
            csv.quotes_everything =
                first.fields().any(|(name, it)| it == Spelling::Text && !needs_quotes(name));
            (csv.names, csv.header_line) = (names.into(), first.line);
            return Ok(csv);
        }
        csv.names = if !options.columns.is_empty() {
            options.columns.as_slice().into()
        } else if options.sqlite3.is_some() && is_header_of(&skipped, columns) {
            // Scripts for `sqlite3` skip the header, whose order may not be that of the table.
            skipped.into()
        } else if columns.is_empty() {
            (1..=names.len()).map(|number| format!("c{number}")).collect()
        } else {
            columns.into()
        };
        csv.first = has_row.then_some(first);
        Ok(csv)
    }

    /// Returns the fields of the last of the lines, which need not be valid CSV.
    fn skip_lines(&mut self, count: usize) -> Result<Vec<String>, String> {
        for _ in 0..count {
            if !self.rows.begin_row()? {
                break;
            }
        }
        let fields = self.rows.raw.split(|byte| *byte == self.rows.syntax.separator);
        Ok(fields
            .map(|it| String::from_utf8_lossy(it).trim().trim_matches('"').to_owned())
            .collect())
    }

    fn first_row(&mut self, record: &mut Record, may_be_spaced: bool) -> Result<bool, String> {
        while self.rows.begin_row()? {
            let (raw, line) = (self.rows.raw.trim_ascii_start(), self.rows.line);
            check_not_binary(raw).map_err(|problem| format!("line {line} {problem}"))?;
            // Excel reads and some programs write this declaration.
            if let [b's', b'e', b'p', b'=', separator, end @ ..] = raw
                && end.trim_ascii().is_empty()
            {
                (self.rows.syntax.separator, self.is_separator_given) = (*separator, true);
                continue;
            }
            if looks_like_json(raw) {
                return Err(format!("line {line} looks like JSON; use --format json"));
            }
            self.check_separator()?;
            let mut rest =
                self.rows.raw.split(|byte| *byte == self.rows.syntax.separator).skip(1).peekable();
            self.rows.syntax.is_spaced =
                may_be_spaced && rest.peek().is_some() && rest.all(|field| field.starts_with(b" "));
            self.rows.finish_row(record)?;
            if !is_empty(record) {
                return Ok(true);
            }
        }
        record.places.clear();
        Ok(false)
    }

    /// Fails if the current line has another separator at least as often as the assumed one.
    fn check_separator(&self) -> Result<(), String> {
        let unquoted = self.rows.raw.split(|byte| *byte == b'"').step_by(2).flatten();
        let count = |separator: u8| unquoted.clone().filter(|byte| **byte == separator).count();
        let assumed = self.rows.syntax.separator;
        let others = SEPARATORS.into_iter().filter(|(separator, _)| *separator != assumed);
        match others.max_by_key(|(separator, _)| count(*separator)) {
            Some((other, flag))
                if !self.is_separator_given && count(other) >= count(assumed).max(1) =>
            {
                let (line, other, assumed) =
                    (self.rows.line, char::from(other), char::from(assumed));
                Err(format!(
                    "line {line}: the fields seem to be separated by {other:?}, not by {assumed:?}; \
                     use --separator {flag}, or name the right one"
                ))
            }
            _ => Ok(()),
        }
    }

    fn next_row(&mut self, record: &mut Record) -> Result<bool, String> {
        if let Some(first) = self.first.take() {
            *record = first;
            return Ok(true);
        }
        if !self.rows.begin_row()? {
            return Ok(false);
        }
        if self.names.len() == 1 && self.rows.line <= self.header_line + TITLE_LINES_MAX {
            self.check_separator()?;
        }
        self.rows.finish_row(record).map(|()| true)
    }

    /// Decides which quotes mean that a value is text.
    fn drop_needed_quotes(&self, record: &mut Record) {
        for (range, spelling) in record.places.iter_mut().filter(|(_, it)| *it == Spelling::Text) {
            let has_separator =
                || record.text.as_bytes()[range.clone()].contains(&self.rows.syntax.separator);
            if self.quotes_everything || has_separator() {
                *spelling = Spelling::Plain;
            }
        }
    }

    fn mark_nulls(&self, record: &mut Record) {
        for (range, spelling) in record.places.iter_mut().filter(|(_, it)| *it == Spelling::Plain) {
            let text = &record.text[range.clone()];
            if self.null.iter().any(|null| null == text) || self.has_null_mark && text == NULL_MARK
            {
                *spelling = Spelling::Null;
            } else if text.is_empty() && !self.null.is_empty() {
                *spelling = Spelling::Text;
            }
        }
    }

    fn check_shape(&self, record: &Record) -> Result<(), String> {
        let (line, found, expected) = (record.line, record.places.len(), self.names.len());
        let skip = || match line <= TITLE_LINES_MAX {
            true => format!(". If the lines before it are titles, use --skip {}", line - 1),
            false => String::new(),
        };
        if found != expected {
            let problem =
                format!("line {line} has {found} field{}", if found == 1 { "" } else { "s" });
            let mut fields = record.fields().map(|(text, _)| text);
            let is_text = |text: &str| NumberFormat::PLAIN.parse(text).is_none();
            let advice =
                if found > expected && fields.all(is_text) { skip() } else { String::new() };
            return Err(match self.header_line {
                0 => format!("{problem}, but there are {expected} columns{advice}"),
                header => {
                    format!("{problem}, but the header on line {header} has {expected}{advice}")
                }
            });
        }
        let mut fields = record.fields().zip(self.names.iter());
        if let Some(((text, _), _)) =
            fields.find(|((text, _), name)| name.is_empty() && !text.is_empty())
        {
            return Err(format!(
                "line {line}: the header on line {header} has no name for the value {}{}. To name \
                 the columns yourself, use --skip {header} --columns",
                shown(text),
                skip(),
                header = self.header_line
            ));
        }
        let is_plain = record.places.iter().all(|(_, spelling)| *spelling == Spelling::Plain);
        if is_plain && repeats_header(record.fields().map(|(text, _)| text), &self.names) {
            let problem = format!("line {line} is a header, not data");
            return Err(match self.header_line {
                0 if line <= TITLE_LINES_MAX => {
                    format!("{problem}; leave it out with --skip {line}")
                }
                _ => format!("{problem}; remove it{}", skip()),
            });
        }
        Ok(())
    }
}

impl Records for CsvRecords {
    fn next(&mut self, record: &mut Record) -> Result<bool, String> {
        while self.next_row(record)? {
            self.drop_needed_quotes(record);
            if is_empty(record) {
                // A blank line is no row if rows have several fields, so it is not reported.
                self.empty_rows += u64::from(record.places.len() == self.names.len());
                continue;
            }
            self.check_shape(record)?;
            self.mark_nulls(record);
            if !Arc::ptr_eq(&record.names, &self.names) {
                record.names = Arc::clone(&self.names);
            }
            return Ok(true);
        }
        Ok(false)
    }

    fn header(&self) -> Option<(&Arc<[String]>, usize)> {
        Some((&self.names, self.header_line))
    }

    fn empty_rows(&self) -> u64 {
        self.empty_rows
    }
}

/// Whether `text` starts with a JSON object, or with an array that is not the name of a column.
pub(crate) fn looks_like_json(text: &[u8]) -> bool {
    let mut bytes = text.iter().filter(|byte| !byte.is_ascii_whitespace());
    matches!(
        (bytes.next(), bytes.next()),
        (Some(b'{'), None | Some(b'"' | b'}')) | (Some(b'['), None | Some(b'{' | b'[' | b']'))
    )
}

/// Whether a row consists of several names of columns, as where files have been joined.
pub(crate) fn repeats_header<'f>(
    mut fields: impl Iterator<Item = &'f str>,
    names: &[String],
) -> bool {
    let is_name = |text: &str| names.iter().any(|name| name.eq_ignore_ascii_case(text));
    names.len() > 1 && fields.all(|text| is_name(text) && NumberFormat::PLAIN.parse(text).is_none())
}

fn is_empty(record: &Record) -> bool {
    record.fields().all(|(text, spelling)| spelling == Spelling::Plain && text.trim().is_empty())
}

/// How many of `names` are among `columns`.
fn known(names: &[String], columns: &[String]) -> usize {
    names.iter().filter(|name| columns.iter().any(|column| is_same_name(name, column))).count()
}

fn is_header_of(names: &[String], columns: &[String]) -> bool {
    names.len() == columns.len() && known(names, columns) == names.len()
}
