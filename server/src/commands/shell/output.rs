//! Formats query results as a table, JSON, CSV or a list.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use quorate_core::sql::{Column, Value};

use crate::commands::script::literals::blob_literal;
use crate::output::table;
use crate::output::terminal::printable;

/// The output format for results.
#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
pub(crate) enum OutputMode {
    /// Human-readable table.
    Table,
    /// One JSON array of objects per statement.
    Json,
    /// Comma-separated values with a header row. Text that a spreadsheet would run gets a leading `'`.
    Csv,
    /// Like `csv`, with every value unchanged, for programs and `.import`.
    RawCsv,
    /// Unquoted values between `|`, as `sqlite3` prints them.
    List,
}

impl OutputMode {
    /// The names of all modes, in the order of the variants.
    pub(super) const NAMES: [&str; 5] = ["table", "json", "csv", "raw-csv", "list"];

    pub(super) fn from_name(name: &str) -> Option<Self> {
        clap::ValueEnum::from_str(name, false).ok()
    }

    pub(super) fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

/// Formats one result, a batch of rows at a time. In table mode, each batch is its own table.
pub(super) struct RowFormatter {
    mode: OutputMode,
    columns: Vec<String>,
    headers: bool,
    count: u64,
    /// The number of CSV fields that were changed so that a spreadsheet takes them as text.
    guarded: u64,
}

impl RowFormatter {
    pub(super) fn new(mode: OutputMode, headers: bool, columns: &[Column]) -> Self {
        Self {
            mode,
            headers,
            columns: columns.iter().map(|column| column.name.clone()).collect(),
            count: 0,
            guarded: 0,
        }
    }

    pub(super) fn rows(&mut self, rows: &[Vec<Value>]) -> String {
        let is_first = self.count == 0;
        self.count += rows.len() as u64;
        let header = self.headers.then_some(self.columns.as_slice());
        match self.mode {
            OutputMode::Table => as_table(header, rows),
            OutputMode::Json if is_first => format!("[{}", as_json(&self.columns, rows)),
            OutputMode::Json => format!(",\n{}", as_json(&self.columns, rows)),
            OutputMode::List if is_first => as_list(header, rows),
            OutputMode::List => as_list(None, rows),
            OutputMode::Csv | OutputMode::RawCsv => {
                let is_guarded = self.mode == OutputMode::Csv;
                as_csv(if is_first { header } else { None }, rows, |text| {
                    if !is_guarded || !looks_like_formula(text) {
                        return csv_field(text);
                    }
                    self.guarded += 1;
                    csv_field(&format!("'{text}"))
                })
            }
        }
    }

    /// Says that values were changed, if any were.
    pub(super) fn notice(&self) -> Option<String> {
        (self.guarded > 0).then(|| {
            format!(
                "a leading ' keeps spreadsheets from running {} of the values; the mode raw-csv \
                 writes them unchanged",
                self.guarded
            )
        })
    }

    /// The text after the last row.
    pub(super) fn finish(mut self) -> String {
        let start = if self.count == 0 { self.rows(&[]) } else { String::new() };
        match self.mode {
            OutputMode::Table => format!("{start}{}\n", row_count(self.count)),
            OutputMode::Json => format!("{start}]\n"),
            OutputMode::Csv | OutputMode::RawCsv | OutputMode::List => start,
        }
    }
}

pub(super) fn row_count(rows: u64) -> String {
    if rows == 1 { "1 row".to_owned() } else { format!("{rows} rows") }
}

/// Formats the rows of `EXPLAIN QUERY PLAN` as a tree. Each step comes after its parent.
pub(super) fn query_plan(rows: &[Vec<Value>]) -> String {
    let (mut text, mut ancestors) = ("QUERY PLAN\n".to_owned(), Vec::new());
    for row in rows {
        let [id, parent, _, detail] = row.as_slice() else { continue };
        ancestors.truncate(ancestors.iter().position(|it| *it == parent).map_or(0, |at| at + 1));
        text += &format!("{}- {}\n", "  ".repeat(ancestors.len()), cell(detail));
        ancestors.push(id);
    }
    text
}

fn as_table(header: Option<&[String]>, rows: &[Vec<Value>]) -> String {
    let mut output = header.map_or_else(comfy_table::Table::new, table);
    output.load_style(comfy_table::presets::NOTHING);
    for row in rows {
        output.add_row(row.iter().map(cell));
    }
    format!("{}\n", output.trim_fmt())
}

fn as_list(header: Option<&[String]>, rows: &[Vec<Value>]) -> String {
    let text = |value: &Value| match value {
        Value::Null => String::new(),
        Value::Text(text) => text.clone(),
        other => cell(other),
    };
    let rows = rows.iter().map(|row| Vec::from_iter(row.iter().map(text)));
    header.map(<[_]>::to_vec).into_iter().chain(rows).map(|row| row.join("|") + "\n").collect()
}

/// Formats a value for a table. Control characters are escaped so that they cannot affect the
/// terminal.
fn cell(value: &Value) -> String {
    match value {
        Value::Null => "NULL".to_owned(),
        Value::Integer(integer) => integer.to_string(),
        Value::Real(real) => self::real(*real),
        Value::Text(text) => printable(text),
        Value::Blob(bytes) | Value::RawText(bytes) => blob_literal(bytes),
    }
}

/// Formats a real so that it is distinguishable from an integer.
fn real(real: f64) -> String {
    match real {
        f64::INFINITY => "Inf".to_owned(),
        f64::NEG_INFINITY => "-Inf".to_owned(),
        _ => format!("{real:?}"),
    }
}

/// Formats rows as objects with keys in column order, keeping duplicate names, as the `sqlite3`
/// shell does. A BLOB is `{"base64": "..."}`, as in the HTTP API.
fn as_json(columns: &[String], rows: &[Vec<Value>]) -> String {
    let names: Vec<String> = columns.iter().map(|name| json_text(name)).collect();
    let object = |values: &[Value]| {
        let members = names.iter().zip(values);
        let members: Vec<String> =
            members.map(|(name, value)| format!("{name}:{}", json_value(value))).collect();
        format!("{{{}}}", members.join(","))
    };
    let objects: Vec<String> = rows.iter().map(|row| object(row)).collect();
    objects.join(",\n")
}

fn json_text(text: &str) -> String {
    serde_json::Value::from(text).to_string()
}

fn json_value(value: &Value) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::Integer(integer) => integer.to_string(),
        // JSON has no infinity, so use a number that overflows to infinity when parsed.
        Value::Real(real) if real.is_infinite() => {
            if *real > 0.0 { "9.0e+999" } else { "-9.0e+999" }.to_owned()
        }
        Value::Real(real) => serde_json::Value::from(*real).to_string(),
        Value::Text(text) => json_text(text),
        Value::Blob(bytes) | Value::RawText(bytes) => {
            format!("{{\"base64\":\"{}\"}}", BASE64.encode(bytes))
        }
    }
}

/// Formats rows as RFC 4180 CSV, but with `\n` line endings. NULL is an empty field.
fn as_csv(
    header: Option<&[String]>,
    rows: &[Vec<Value>],
    mut field: impl FnMut(&str) -> String,
) -> String {
    let line = |fields: Vec<String>| fields.join(",") + "\n";
    let header = header.map(|names| line(names.iter().map(|name| field(name)).collect()));
    let mut text = header.unwrap_or_default();
    for row in rows {
        let fields = row.iter().map(|value| match value {
            Value::Null => String::new(),
            Value::Text(text) => field(text),
            other => cell(other),
        });
        text += &line(fields.collect());
    }
    text
}

/// Whether a spreadsheet may evaluate `text`, even in quotes. The console has the same rule.
fn looks_like_formula(text: &str) -> bool {
    text.trim_start().starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠'])
}

/// Quotes a field if necessary. An empty string is quoted to distinguish it from NULL. In some
/// locales, a spreadsheet also starts a new cell at a semicolon or a tab.
fn csv_field(text: &str) -> String {
    let plain = !text.is_empty()
        && !text.contains([',', ';', '\t', '"', '\n', '\r'])
        && !text.starts_with(' ')
        && !text.ends_with(' ');
    if plain { text.to_owned() } else { format!("\"{}\"", text.replace('"', "\"\"")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_formatted_unambiguously() {
        assert_eq!(cell(&Value::Real(3.0)), "3.0");
        assert_eq!(cell(&Value::Blob(vec![0, 255])), "x'00ff'");
        assert_eq!(cell(&Value::Text("a\u{1b}[2Jb\nc".to_owned())), "a\\u{1b}[2Jb\nc");
        assert_eq!(json_value(&Value::Real(3.0)), "3.0");
        assert_eq!(json_value(&Value::Text("a\"b\n".to_owned())), "\"a\\\"b\\n\"");
        assert_eq!(json_value(&Value::Blob(vec![0, 255])), "{\"base64\":\"AP8=\"}");
        assert_eq!(json_value(&Value::Integer(i64::MIN)), "-9223372036854775808");
        let row = vec![Value::Null, Value::Text(String::new()), Value::Text("a,\"b\"\nc".into())];
        assert_eq!(as_csv(None, &[row], csv_field), ",\"\",\"a,\"\"b\"\"\nc\"\n");
    }

    #[test]
    fn text_stays_text_in_a_spreadsheet_unless_raw_csv_is_chosen() {
        let columns = [Column { name: "=a".to_owned(), decltype: None }];
        let texts = ["=1+1", "\t@b", "-1", "c;=1"].map(|text| vec![Value::Text(text.to_owned())]);
        let rows = [&texts[..], &[vec![Value::Integer(-1)]]].concat();
        for (mode, expected) in [
            (OutputMode::Csv, "'=a\n'=1+1\n\"'\t@b\"\n'-1\n\"c;=1\"\n-1\n"),
            (OutputMode::RawCsv, "=a\n=1+1\n\"\t@b\"\n-1\n\"c;=1\"\n-1\n"),
        ] {
            let mut formatter = RowFormatter::new(mode, true, &columns);
            assert_eq!(formatter.rows(&rows), expected);
            assert_eq!(formatter.notice().is_some(), mode == OutputMode::Csv);
        }
    }

    #[test]
    fn batches_form_one_result() {
        let columns = [Column { name: "a".to_owned(), decltype: None }];
        for (mode, empty, full) in [
            (OutputMode::Json, "[]\n", "[{\"a\":1},\n{\"a\":2}]\n"),
            (OutputMode::Csv, "a\n", "a\n1\n2\n"),
        ] {
            assert_eq!(RowFormatter::new(mode, true, &columns).finish(), empty);
            let mut formatter = RowFormatter::new(mode, true, &columns);
            let batches = [1, 2].map(|value| formatter.rows(&[vec![Value::Integer(value)]]));
            assert_eq!(batches.concat() + &formatter.finish(), full);
        }
    }

    #[test]
    fn every_mode_has_a_name() {
        for name in OutputMode::NAMES {
            assert_eq!(OutputMode::from_name(name).map(OutputMode::name), Some(name));
        }
        assert_eq!(OutputMode::from_name("xml"), None);
    }
}
