//! The options that `quorate import` and the shell's `.import` share.

use std::path::Path;

use clap::{Args, ValueEnum};

use super::numbers::NumberFormat;
use crate::commands::input::TextEncoding;

/// The format of a data file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
pub(crate) enum Format {
    Csv,
    Tsv,
    Json,
    #[value(alias = "ndjson")]
    Jsonl,
    Sql,
}

/// The name of a file without a suffix for compression, as its stem and its extension.
pub(crate) fn stem_and_extension(path: &Path) -> (&str, &str) {
    let split = |name| str::rsplit_once(name, '.').unwrap_or((name, ""));
    let (stem, extension) = split(path.file_name().and_then(|name| name.to_str()).unwrap_or(""));
    let is_compression = ["gz", "zst"].iter().any(|it| extension.eq_ignore_ascii_case(it));
    if is_compression { split(stem) } else { (stem, extension) }
}

/// The treatment of a row whose primary or unique key is taken.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, ValueEnum)]
pub(crate) enum OnConflict {
    /// Refuse the whole import.
    #[default]
    Fail,
    /// Keep the row that is in the table.
    #[value(alias = "ignore")]
    Skip,
    /// Overwrite the columns that the file has, apart from the primary key.
    #[value(alias = "replace")]
    Update,
}

/// The flags that describe a data file, and its way into the table.
#[derive(Args, Clone, PartialEq, Debug, Default)]
pub(crate) struct ImportOptions {
    /// Format of the file [default: by its extension, or else by its first character]
    #[arg(long, value_enum, ignore_case = true)]
    pub(crate) format: Option<Format>,
    /// Create the table if it does not exist, with column types that fit the values
    #[arg(long)]
    pub(crate) create: bool,
    /// With --create: make these columns TEXT, or all of them with '*'
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    pub(crate) text: Vec<String>,
    /// Action for a row whose primary or unique key is taken
    #[arg(long, value_enum, default_value_t, value_name = "ACTION", ignore_case = true)]
    pub(crate) on_conflict: OnConflict,
    /// Encoding of a file without a byte order mark, such as windows-1252 [default: utf-8]
    #[arg(long, value_name = "NAME", value_parser = TextEncoding::parse)]
    pub(crate) encoding: Option<TextEncoding>,
    /// Character between fields; `tab` is a tab [default: a comma, or a tab for TSV]
    #[arg(long, alias = "colsep", alias = "delimiter", value_name = "CHAR",
        value_parser = parse_separator)]
    pub(crate) separator: Option<u8>,
    /// Ignore this many lines at the start of the file, such as titles
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub(crate) skip: usize,
    /// The file has no header, and its fields are in the order of the table's columns
    #[arg(long, conflicts_with = "header")]
    pub(crate) no_header: bool,
    /// The first row is a header, even if it looks like data
    #[arg(long)]
    pub(crate) header: bool,
    /// The file has no header, and its fields are these columns
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',', conflicts_with = "header")]
    pub(crate) columns: Vec<String>,
    /// Leave out these columns of the file
    #[arg(long, value_name = "COLUMNS", value_delimiter = ',')]
    pub(crate) ignore: Vec<String>,
    /// Numbers are written as 1,5 instead of 1.5
    #[arg(long)]
    pub(crate) decimal_comma: bool,
    /// Character that groups the digits of numbers, as in 1,000,000
    #[arg(long, value_name = "CHAR")]
    pub(crate) thousands: Option<char>,
    /// Text that stands for NULL, such as NA; may be repeated
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true)]
    pub(crate) null: Vec<String>,
    /// Quotation marks are ordinary characters
    #[arg(long)]
    pub(crate) no_quotes: bool,
    /// Accept a quoted value whose lines look like rows of the file
    #[arg(long)]
    pub(crate) multiline: bool,
    /// Store a value that does not fit the type of its column, as SQLite allows
    #[arg(long)]
    pub(crate) mixed_types: bool,
    /// Present for the shell's `.import`.
    #[arg(skip)]
    pub(crate) sqlite3: Option<Sqlite3Dialect>,
}

/// Makes an import follow `sqlite3` wherever that is harmless: a header is optional, and a cell is
/// text, even an empty one, unless its column has another type.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct Sqlite3Dialect {
    /// The separator of the shell's output mode, if a script has chosen one.
    pub(crate) mode_separator: Option<u8>,
    /// Rows end with the byte 0x1E.
    pub(crate) is_ascii: bool,
}

impl ImportOptions {
    pub(super) fn numbers(&self) -> NumberFormat {
        let decimal = if self.decimal_comma { ',' } else { '.' };
        NumberFormat { decimal, thousands: self.thousands }
    }
}

pub(crate) fn parse_separator(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [separator] if !b"\"\r\n".contains(separator) => Ok(*separator),
        _ => Err("the separator must be one ASCII character other than a quotation mark, or `tab`"
            .into()),
    }
}
