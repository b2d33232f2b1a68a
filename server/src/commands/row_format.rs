//! Formats the results of `quorate shell`, `quorate sql` and `quorate export`.

use std::fmt::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use clap::{Args, ValueEnum};
use comfy_table::{
    CellAlignment, ColumnConstraint, ContentLineStyle, LineStyle, Table, Width, presets,
};
use quorate_node::sql::Value;
use quorate_service::escape::printable;
use quorate_text::csv::push_field;

use super::script::literals::{blob_literal, identifier, literal};
use crate::output::table;

/// The output format for results.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub(crate) enum OutputMode {
    /// Human-readable table.
    #[default]
    Table,
    /// One line for each value, for wide rows.
    #[value(alias = "vertical", alias = "lines")]
    Line,
    /// Aligned columns, as `sqlite3` prints them.
    #[value(alias = "columns")]
    Column,
    /// A table with borders.
    Box,
    /// A Markdown table.
    Markdown,
    /// The rows of an HTML table.
    Html,
    /// One JSON array of objects per statement.
    Json,
    /// One JSON object per line.
    Jsonl,
    /// Comma-separated values with a header row. Text that a spreadsheet would run gets a leading `'`.
    Csv,
    /// Like `csv`, with every value unchanged, for programs and `.import`.
    RawCsv,
    /// Unquoted values between `|`, as `sqlite3` prints them.
    List,
    /// Unquoted values between tabs.
    Tabs,
    /// Unquoted values between the bytes 0x1F, and rows between 0x1E.
    Ascii,
    /// SQL literals between commas.
    Quote,
    /// `INSERT` statements.
    Insert,
}

impl OutputMode {
    pub(super) fn names() -> Vec<String> {
        Self::value_variants().iter().map(|mode| mode.name()).collect()
    }

    pub(super) fn from_name(name: &str) -> Option<Self> {
        Self::from_str(name, false).ok()
    }

    pub(super) fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// The text between values, in the modes that have one.
    pub(super) fn separator(self) -> Option<&'static str> {
        match self {
            Self::Csv | Self::RawCsv | Self::Quote => Some(","),
            Self::List => Some("|"),
            Self::Tabs => Some("\t"),
            Self::Ascii => Some("\x1f"),
            _ => None,
        }
    }
}

/// The flags with which a command chooses its [`RowFormat`].
#[derive(Args, Debug)]
pub(crate) struct FormatArgs {
    #[arg(long, value_enum, default_value_t, hide_possible_values = true, value_name = "MODE",
        help = format!("Output format for results: {}", OutputMode::names().join(", ")))]
    mode: OutputMode,
    /// Short for --mode csv
    #[arg(long, conflicts_with = "mode")]
    csv: bool,
    /// Leave out the names of the columns
    #[arg(long)]
    no_header: bool,
}

impl FormatArgs {
    pub(super) fn format(&self) -> RowFormat {
        let mode = if self.csv { OutputMode::Csv } else { self.mode };
        RowFormat { mode, headers: !self.no_header, ..RowFormat::default() }
    }
}

/// An output mode with its settings. `None` stands for the mode's own choice.
#[derive(Clone, Debug, Default)]
pub(super) struct RowFormat {
    pub(super) mode: OutputMode,
    pub(super) headers: bool,
    pub(super) separator: Option<String>,
    pub(super) row_end: Option<String>,
    pub(super) null: Option<String>,
    /// The least widths of the columns. A negative one aligns its column to the right.
    pub(super) widths: Vec<i16>,
    /// The table that [`OutputMode::Insert`] names.
    pub(super) table: Option<String>,
}

/// Formats one result, a batch of rows at a time. In the aligned modes, each batch has its own widths.
pub(super) struct RowFormatter {
    format: RowFormat,
    columns: Vec<String>,
    count: u64,
    /// The number of CSV fields that were changed so that a spreadsheet takes them as text.
    guarded: u64,
}

impl RowFormatter {
    pub(super) fn new(format: &RowFormat, columns: Vec<String>) -> Self {
        Self { format: format.clone(), columns, count: 0, guarded: 0 }
    }

    pub(super) fn rows(&mut self, rows: &[Vec<Value>]) -> String {
        use OutputMode as Mode;
        let is_first = self.count == 0;
        self.count += rows.len() as u64;
        match self.format.mode {
            Mode::Table | Mode::Column | Mode::Box | Mode::Markdown => self.aligned(is_first, rows),
            Mode::Line => self.vertical(is_first, rows),
            Mode::Json if is_first => format!("[{}", as_json(&self.columns, rows).join(",\n")),
            Mode::Json => format!(",\n{}", as_json(&self.columns, rows).join(",\n")),
            Mode::Jsonl => as_json(&self.columns, rows).into_iter().map(|row| row + "\n").collect(),
            Mode::Insert => self.inserts(rows),
            Mode::Html => self.html(is_first, rows),
            Mode::Csv | Mode::RawCsv | Mode::List | Mode::Tabs | Mode::Ascii | Mode::Quote => {
                self.separated(is_first, rows)
            }
        }
    }

    /// The text after the last row. Warns on standard error if values were changed.
    pub(super) fn finish(mut self) -> String {
        use OutputMode::{Csv, Json, List, RawCsv, Table};
        let shows_empty = matches!(self.format.mode, Table | Json | Csv | RawCsv | List);
        let start = if self.count == 0 && shows_empty { self.rows(&[]) } else { String::new() };
        if self.guarded > 0 {
            eprintln!(
                "quorate: warning: a leading ' keeps spreadsheets from running {} of the values; \
                 the mode raw-csv writes them unchanged",
                self.guarded
            );
        }
        match self.format.mode {
            Table => format!("{start}{}\n", row_count(self.count)),
            Json => format!("{start}]\n"),
            _ => start,
        }
    }

    /// The names of the columns as a row, if it is wanted.
    fn header(&self, is_first: bool) -> Option<Vec<Value>> {
        (is_first && self.format.headers)
            .then(|| self.columns.iter().cloned().map(Value::Text).collect())
    }

    /// A value as text, without any escapes.
    fn plain(&self, value: &Value) -> String {
        let null = if self.format.mode == OutputMode::Table { "NULL" } else { "" };
        match value {
            Value::Null => self.format.null.as_deref().unwrap_or(null).to_owned(),
            other => plain(other),
        }
    }

    fn separated(&mut self, is_first: bool, rows: &[Vec<Value>]) -> String {
        let RowFormat { mode, separator, row_end, .. } = self.format.clone();
        let separator = separator.as_deref().or(mode.separator()).unwrap_or_default();
        let row_end =
            row_end.as_deref().unwrap_or(if mode == OutputMode::Ascii { "\x1e" } else { "\n" });
        let mut output = String::new();
        for row in self.header(is_first).iter().chain(rows) {
            for (index, value) in row.iter().enumerate() {
                output += if index > 0 { separator } else { "" };
                let is_text = matches!(value, Value::Text(_) | Value::RawText(_));
                let text =
                    if mode == OutputMode::Quote { literal(value) } else { self.plain(value) };
                match mode {
                    OutputMode::Csv if is_text && looks_like_formula(&text) => {
                        self.guarded += 1;
                        push_field(&mut output, &format!("'{text}"), text.contains(separator));
                    }
                    OutputMode::Csv | OutputMode::RawCsv if is_text => {
                        push_field(&mut output, &text, text.contains(separator));
                    }
                    _ => output += &text,
                }
            }
            output += row_end;
        }
        output
    }

    /// Control characters are escaped, so that they cannot affect the terminal.
    fn aligned(&self, is_first: bool, rows: &[Vec<Value>]) -> String {
        let RowFormat { mode, headers, ref widths, .. } = self.format;
        let escaped = |text: &str| match mode {
            OutputMode::Markdown => markdown(&printable(text)),
            _ => printable(text),
        };
        let names = Vec::from_iter(self.columns.iter().map(|name| escaped(name)));
        let mut output = Table::new();
        match mode {
            OutputMode::Table if headers => output = table(&names),
            OutputMode::Markdown if is_first => _ = output.set_header(&names),
            OutputMode::Box | OutputMode::Column if headers => _ = output.set_header(&names),
            _ => {}
        }
        output.load_style(match mode {
            OutputMode::Box => presets::UTF8_FULL_CONDENSED
                .header_lines(ContentLineStyle::new('│', '│', '│'))
                .header_separator(LineStyle::new('├', '─', '┼', '┤'))
                .content_lines(ContentLineStyle::new('│', '│', '│')),
            OutputMode::Markdown => presets::ASCII_MARKDOWN,
            _ => presets::NOTHING,
        });
        output.add_rows(rows.iter().map(|row| row.iter().map(|value| escaped(&self.plain(value)))));
        let mut rule = Vec::new();
        let content_widths = output.column_max_content_widths();
        for (index, (column, content)) in output.column_iter_mut().zip(content_widths).enumerate() {
            if mode == OutputMode::Column {
                column.set_padding((0, 2));
            }
            let wanted = widths.get(index).copied().unwrap_or(0);
            let width = content.max(wanted.unsigned_abs());
            if wanted != 0 {
                let padded = Width::Fixed(width.saturating_add(column.padding_width()));
                column.set_constraint(ColumnConstraint::Absolute(padded));
            }
            if wanted < 0 {
                column.set_cell_alignment(CellAlignment::Right);
            }
            rule.push("-".repeat(width.into()));
        }
        let text = output.trim_fmt() + "\n";
        match mode == OutputMode::Column && headers {
            true => text.replacen('\n', &format!("\n{}\n", rule.join("  ")), 1),
            false => text,
        }
    }

    fn vertical(&self, is_first: bool, rows: &[Vec<Value>]) -> String {
        let width = self.columns.iter().map(|name| name.chars().count()).max().unwrap_or(0).max(5);
        let mut output = String::new();
        for (index, row) in rows.iter().enumerate() {
            output += if is_first && index == 0 { "" } else { "\n" };
            for (name, value) in self.columns.iter().zip(row) {
                let _ = writeln!(output, "{name:>width$} = {}", self.plain(value));
            }
        }
        printable(&output)
    }

    fn inserts(&self, rows: &[Vec<Value>]) -> String {
        let mut head = identifier(self.format.table.as_deref().unwrap_or("table"));
        if self.format.headers {
            let _ = write!(
                head,
                "({})",
                Vec::from_iter(self.columns.iter().map(|it| identifier(it))).join(",")
            );
        }
        let values = |row: &Vec<Value>| Vec::from_iter(row.iter().map(literal)).join(",");
        rows.iter().map(|row| format!("INSERT INTO {head} VALUES({});\n", values(row))).collect()
    }

    fn html(&self, is_first: bool, rows: &[Vec<Value>]) -> String {
        let line = |tag: &str, row: &Vec<Value>| {
            let cell =
                |it| format!("<{tag}>{}</{tag}>\n", quick_xml::escape::escape(self.plain(it)));
            format!("<TR>{}</TR>\n", String::from_iter(row.iter().map(cell)))
        };
        let header = self.header(is_first).map(|names| line("TH", &names));
        header.into_iter().chain(rows.iter().map(|row| line("TD", row))).collect()
    }
}

/// The text in a column of `row`, or an empty string if it has another type.
pub(super) fn text_of(row: &[Value], column: usize) -> &str {
    if let Some(Value::Text(text)) = row.get(column) { text } else { "" }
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
        text += &format!("{}- {}\n", "  ".repeat(ancestors.len()), printable(&plain(detail)));
        ancestors.push(id);
    }
    text
}

/// Formats a value without quotes or escapes. NULL is empty.
pub(super) fn plain(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::Integer(integer) => integer.to_string(),
        Value::Real(real) => self::real(*real),
        Value::Text(text) => text.clone(),
        Value::RawText(bytes) => String::from_utf8_lossy(bytes).into_owned(),
        Value::Blob(bytes) => blob_literal(bytes),
    }
}

fn markdown(text: &str) -> String {
    let escape = |c: char| match c {
        '\n' => "<br>".to_owned(),
        '\\' | '|' | '<' | '[' | '*' | '`' | '&' => format!("\\{c}"),
        _ => c.to_string(),
    };
    text.chars().map(escape).collect()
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
fn as_json(columns: &[String], rows: &[Vec<Value>]) -> Vec<String> {
    let names: Vec<String> = columns.iter().map(|name| json_text(name)).collect();
    let object = |values: &[Value]| {
        let members = names.iter().zip(values);
        let members: Vec<String> =
            members.map(|(name, value)| format!("{name}:{}", json_value(value))).collect();
        format!("{{{}}}", members.join(","))
    };
    rows.iter().map(|row| object(row)).collect()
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
        Value::RawText(bytes) => json_text(&String::from_utf8_lossy(bytes)),
        Value::Blob(bytes) => {
            format!("{{\"base64\":\"{}\"}}", BASE64.encode(bytes))
        }
    }
}

/// Whether a spreadsheet may evaluate `text`, even in quotes. The console has the same rule.
pub(super) fn looks_like_formula(text: &str) -> bool {
    text.trim_start().starts_with(['=', '+', '-', '@', '＝', '＋', '－', '＠'])
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Formats each row as a batch of its own.
    fn formatted(mode: OutputMode, columns: &[&str], rows: &[Vec<Value>]) -> String {
        let format = RowFormat { mode, headers: true, ..RowFormat::default() };
        let mut formatter =
            RowFormatter::new(&format, columns.iter().map(|it| (*it).to_owned()).collect());
        String::from_iter(rows.chunks(1).map(|batch| formatter.rows(batch))) + &formatter.finish()
    }

    fn text(text: &str) -> Value {
        Value::Text(text.to_owned())
    }

    #[test]
    fn values_are_formatted_unambiguously() {
        assert_eq!(plain(&Value::Real(3.0)), "3.0");
        assert_eq!(plain(&Value::Blob(vec![0, 255])), "x'00ff'");
        assert_eq!(json_value(&Value::Real(3.0)), "3.0");
        assert_eq!(json_value(&text("a\"b\n")), "\"a\\\"b\\n\"");
        assert_eq!(json_value(&Value::Blob(vec![0, 255])), "{\"base64\":\"AP8=\"}");
        assert_eq!(json_value(&Value::Integer(i64::MIN)), "-9223372036854775808");
        let row = vec![Value::Null, text(""), text("a,\"b\"\nc")];
        let csv = formatted(OutputMode::Csv, &["a", "b", "c"], &[row]);
        assert_eq!(csv, "a,b,c\n,\"\",\"a,\"\"b\"\"\nc\"\n");
    }

    #[test]
    fn text_stays_text_in_terminals_and_pages() {
        let rows = [vec![text("\u{1b}[2J<b>|")]];
        for (mode, escaped) in [
            (OutputMode::Table, "\\u{1b}[2J"),
            (OutputMode::Line, "\\u{1b}[2J"),
            (OutputMode::Box, "\\u{1b}[2J"),
            (OutputMode::Markdown, "\\<b>\\|"),
            (OutputMode::Html, "&lt;b&gt;"),
        ] {
            let output = formatted(mode, &["a"], &rows);
            assert!(output.contains(escaped), "{output}");
        }
    }

    #[test]
    fn text_stays_text_in_a_spreadsheet_unless_raw_csv_is_chosen() {
        let texts = ["=1+1", "\t@b", "-1", "c;=1"].map(|it| vec![text(it)]);
        let rows = [&texts[..], &[vec![Value::Integer(-1)]]].concat();
        for (mode, expected) in [
            (OutputMode::Csv, "'=a\n'=1+1\n\"'\t@b\"\n'-1\n\"c;=1\"\n-1\n"),
            (OutputMode::RawCsv, "=a\n=1+1\n\"\t@b\"\n-1\n\"c;=1\"\n-1\n"),
        ] {
            assert_eq!(formatted(mode, &["=a"], &rows), expected);
        }
    }

    #[test]
    fn batches_form_one_result() {
        for (mode, empty, full) in [
            (OutputMode::Json, "[]\n", "[{\"a\":1},\n{\"a\":2}]\n"),
            (OutputMode::Jsonl, "", "{\"a\":1}\n{\"a\":2}\n"),
            (OutputMode::Csv, "a\n", "a\n1\n2\n"),
            (OutputMode::Line, "", "    a = 1\n\n    a = 2\n"),
            (OutputMode::Markdown, "", "| a |\n|---|\n| 1 |\n| 2 |\n"),
        ] {
            assert_eq!(formatted(mode, &["a"], &[]), empty);
            assert_eq!(formatted(mode, &["a"], &[1, 2].map(|it| vec![Value::Integer(it)])), full);
        }
    }
}
