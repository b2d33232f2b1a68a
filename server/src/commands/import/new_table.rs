//! Chooses the columns of a new table from all rows of a file.

use std::sync::Arc;

use quorate_node::sql::Value;

use super::columns::{is_null_word, is_wanted, untyped_value};
use super::numbers::NumberFormat;
use super::options::ImportOptions;
use super::record::{Record, Records, Spelling, is_same_name, shown};

/// SQLite's limit.
const COLUMNS_MAX: usize = 2000;
/// A real holds every integer up to this one.
const EXACT_REAL_MAX: u64 = 1 << 53;

/// The values of one column so far.
#[derive(Default)]
struct Survey {
    name: String,
    integers: u64,
    has_long_integer: bool,
    reals: u64,
    blobs: u64,
    /// Values that the file marks as text.
    strings: u64,
    /// Unquoted values that are no numbers, and the first of them with its line.
    words: u64,
    first_word: Option<(usize, String)>,
    /// How many of `words` are numbers in another format, codes such as `007`, and stand for NULL.
    foreign_numbers: u64,
    codes: u64,
    null_words: u64,
}

impl Survey {
    fn add(&mut self, (text, spelling): (&str, Spelling), line: usize, numbers: NumberFormat) {
        let plain = if spelling == Spelling::Number { NumberFormat::PLAIN } else { numbers };
        match spelling {
            Spelling::Null => return,
            Spelling::Plain if text.trim().is_empty() => return,
            Spelling::Base64 => return self.blobs += 1,
            Spelling::Text => return self.strings += 1,
            Spelling::Plain | Spelling::Number => {}
        }
        match untyped_value(text, spelling, plain) {
            Value::Integer(integer) => {
                self.integers += 1;
                self.has_long_integer |= integer.unsigned_abs() > EXACT_REAL_MAX;
            }
            Value::Real(_) => self.reals += 1,
            Value::Blob(_) => self.blobs += 1,
            _ => {
                // Counting further is needless once some value is none of these.
                let is_foreign =
                    self.foreign_numbers == self.words && numbers.advice(text).is_some();
                self.foreign_numbers += u64::from(is_foreign);
                self.null_words += u64::from(self.null_words == self.words && is_null_word(text));
                self.codes += u64::from(self.words == 0 && plain.parse(text).is_some());
                self.words += 1;
                self.first_word.get_or_insert_with(|| (line, text.to_owned()));
            }
        }
    }

    /// Fails if an option or a small edit would make every value of the column a number.
    fn check(&self, options: &ImportOptions, is_typed: bool) -> Result<(), String> {
        let (Some((line, word)), 0) = (&self.first_word, self.strings) else {
            return Ok(());
        };
        let numbers = self.integers + self.reals;
        let advice = match options.numbers().advice(word) {
            Some(options) if self.foreign_numbers == self.words => format!("If it is a number, use {options}"),
            _ if !is_typed || numbers == 0 => return Ok(()),
            _ if self.null_words == self.words => format!("If it stands for NULL, use --null '{word}'"),
            _ if self.words == 1 && self.codes == 0 && numbers > 1 => {
                "All its other values are numbers. If the line is a title or a total, remove it, or \
                 use --skip"
                    .to_owned()
            }
            _ => return Ok(()),
        };
        let (name, word) = (&self.name, shown(word));
        Err(format!(
            "line {line}: column {name:?} has the value {word}. {advice}. If the column is text, \
             use --text {name:?}"
        ))
    }

    fn declared_type(&self) -> &'static str {
        let (numbers, texts) = (self.integers + self.reals, self.strings + self.words);
        match (numbers > 0, texts > 0, self.blobs > 0) {
            (true, false, false) if self.reals == 0 => "INTEGER",
            (true, false, false) if self.has_long_integer => "NUMERIC",
            (true, false, false) => "REAL",
            (false, false, true) => "BLOB",
            (false, _, false) => "TEXT",
            (true, true, false) if self.strings == 0 || self.words > 0 => "TEXT",
            // Without a type, each value keeps its own.
            _ => "",
        }
    }
}

/// Reads all rows, and returns the name and the declared type of each column.
pub(super) fn columns(
    records: &mut dyn Records,
    options: &ImportOptions,
    on_row: impl Fn(),
) -> Result<Vec<(String, &'static str)>, String> {
    let (mut surveys, mut record) = (Vec::<Survey>::new(), Record::default());
    let header = records.header().map(|(names, line)| (Arc::clone(names), line));
    let (mut names, header_line) = header.clone().unwrap_or_default();
    let mut places = add_columns(&mut surveys, (&names, header_line), options)?;
    while records.next(&mut record)? {
        if !Arc::ptr_eq(&names, &record.names) {
            names = Arc::clone(&record.names);
            places = add_columns(&mut surveys, (&names, record.line), options)?;
        }
        for &(field, column) in &places {
            surveys[column].add(record.field(field), record.line, options.numbers());
        }
        on_row();
    }
    if surveys.is_empty() {
        return Err("the file names no columns to create the table from".to_owned());
    }
    let is_typed = options.create || header.is_none() || options.numbers() != NumberFormat::PLAIN;
    let is_number =
        |it: &Survey| it.words + it.strings == 0 && options.numbers().parse(&it.name).is_some();
    if let Some(number) =
        surveys.iter().find(|it| is_typed && header_line > 0 && !options.header && is_number(it))
    {
        return Err(format!(
            "line {header_line} looks like data, because it has the number {}. If the file has no \
             header, use --columns or --no-header; otherwise, use --header",
            number.name
        ));
    }
    let names = |text: &String, survey: &Survey| text == "*" || is_same_name(text, &survey.name);
    if let Some(unknown) =
        options.text.iter().find(|text| !surveys.iter().any(|it| names(text, it)))
    {
        return Err(format!("--text names {unknown:?}, which is no column of the file"));
    }
    let declare = |survey: &Survey| {
        let is_text = options.text.iter().any(|text| names(text, survey));
        if !is_text {
            survey.check(options, is_typed)?;
        }
        Ok((
            survey.name.clone(),
            if is_text || !is_typed { "TEXT" } else { survey.declared_type() },
        ))
    };
    surveys.iter().map(declare).collect()
}

/// Adds a column for each new name. Pairs the index of each wanted field with that of its column.
fn add_columns(
    surveys: &mut Vec<Survey>,
    (names, line): (&[String], usize),
    options: &ImportOptions,
) -> Result<Vec<(usize, usize)>, String> {
    let mut places = Vec::new();
    for (field, name) in names.iter().enumerate().filter(|(_, name)| is_wanted(name, options)) {
        let known = surveys.iter().position(|survey| survey.name.eq_ignore_ascii_case(name));
        let column = known.unwrap_or(surveys.len());
        if column == COLUMNS_MAX {
            return Err(format!("line {line}: a table has at most {COLUMNS_MAX} columns"));
        }
        if places.iter().any(|(_, taken)| *taken == column) {
            return Err(format!(
                "line {line}: column {name:?} occurs twice, ignoring case; rename one"
            ));
        }
        if known.is_none() {
            surveys.push(Survey { name: name.clone(), ..Survey::default() });
        }
        places.push((field, column));
    }
    Ok(places)
}
