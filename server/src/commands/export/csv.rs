//! Writes CSV whose quotes tell an import the type of each value.

use quorate_node::sql::Value;
use quorate_text::csv::push_field;

use crate::commands::import::columns::ColumnKind;
use crate::commands::import::csv::{NULL_MARK, looks_like_json, repeats_header};
use crate::commands::import::delimited::swallows_rows;
use crate::commands::import::numbers::NumberFormat;
use crate::commands::row_format::plain;
use crate::commands::script::literals::parse_blob_literal;

pub(super) struct CsvWriter {
    pub(super) separator: u8,
    pub(super) names: Vec<String>,
    pub(super) kinds: Vec<ColumnKind>,
}

impl CsvWriter {
    pub(super) fn header(&self) -> String {
        let mut output = String::new();
        for (index, name) in self.names.iter().enumerate() {
            output.extend((index > 0).then_some(char::from(self.separator)));
            let is_odd = name.starts_with('\'')
                || looks_like_json(name.as_bytes())
                || name.starts_with("sep=");
            push_field(&mut output, name, is_odd || self.is_ambiguous(name));
        }
        output + "\n"
    }

    pub(super) fn push_row(&self, output: &mut String, row: &[Value]) {
        let start = output.len();
        let texts =
            row.iter().map(|it| if let Value::Text(text) = it { text.as_str() } else { "" });
        let is_like_header = repeats_header(texts, &self.names);
        // An import skips a row of empty fields, such as spreadsheets append.
        if row.iter().all(|value| *value == Value::Null) {
            *output += NULL_MARK;
        }
        for (index, (value, kind)) in row.iter().zip(&self.kinds).enumerate() {
            output.extend((index > 0).then_some(char::from(self.separator)));
            match value {
                Value::Text(text) => {
                    let is_expected =
                        matches!(kind, ColumnKind::Text | ColumnKind::Date | ColumnKind::Other);
                    push_field(
                        output,
                        text,
                        is_like_header || !is_expected || self.is_ambiguous(text),
                    );
                }
                other => *output += &plain(other),
            }
        }
        output.push('\n');
        let line = &output[start..];
        if memchr::memchr2(b'\r', b'\n', &line.as_bytes()[..line.len() - 1]).is_some()
            && swallows_rows(line, self.separator, row.len())
        {
            // A line end other than the value's shows that the quotes are intended.
            output.insert(output.len() - 1, '\r');
        }
    }

    /// Whether an import would take `text` for something else, unless it is quoted.
    fn is_ambiguous(&self, text: &str) -> bool {
        text == NULL_MARK
            || text.trim().len() != text.len()
            || memchr::memchr2(b'|', self.separator, text.as_bytes()).is_some()
            || NumberFormat::PLAIN.parse_quantity(text).is_some()
            || NumberFormat::PLAIN.advice(text).is_some()
            || parse_blob_literal(text).is_some()
    }
}
