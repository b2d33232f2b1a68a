//! `quorate export`: writes one state of a table, a query or a database to a file.

mod csv;
pub(super) mod dump;
mod rows;
mod table;
mod workbook;

use std::io::{self, IsTerminal as _, Write};
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use flate2::write::GzEncoder;
use quorate_node::sql::Statement;

use self::dump::DumpOptions;
use self::rows::RowWriter;
use super::import::options::{parse_separator, stem_and_extension};
use super::partial_file;
use super::row_format::row_count;
use super::script::literals::quoted;
use super::shell::errors::ShellError;
use super::shell::session::Session;
use crate::args::Target;
use crate::exit::Failure;
use crate::output::progress::Progress;
use crate::output::{StandardOutput, print};

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Format {
    Csv,
    Tsv,
    Json,
    #[value(alias = "ndjson")]
    Jsonl,
    Sql,
    /// A workbook for spreadsheets, in which text stays text.
    #[value(alias = "spreadsheet")]
    Xlsx,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum Compression {
    #[value(alias = "gz")]
    Gzip,
    #[value(alias = "zst")]
    Zstd,
}

/// Arguments of `quorate export`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate export shop orders.csv                    the table orders
  quorate export shop shop.sql.gz                   the whole database, compressed
  quorate export shop open.xlsx --query 'SELECT * FROM orders WHERE paid IS NULL'
  quorate export shop --table orders --format jsonl | jq .total

An export shows one state, with every acknowledged write, and does not block writers. A file appears
only once it is complete, and never replaces another.")]
pub(crate) struct Export {
    /// DB or DB/SHARD [default shard: main]
    database: String,
    /// File to create [default: standard output]
    file: Option<PathBuf>,
    /// Table or view; SQL takes several [default: all for SQL, or else the name of the file]
    #[arg(long)]
    table: Vec<String>,
    /// Export the result of this query
    #[arg(long, value_name = "SQL", conflicts_with = "table")]
    query: Option<String>,
    /// Format [default: by the file's extension, or else csv for a table or a query, and sql]
    #[arg(long, value_enum, ignore_case = true)]
    format: Option<Format>,
    /// Compress the output [default: by the extension .gz or .zst]
    #[arg(long, value_enum, value_name = "METHOD")]
    compress: Option<Compression>,
    /// Character between the fields of CSV
    #[arg(long, value_name = "CHAR", value_parser = parse_separator)]
    separator: Option<u8>,
    /// For SQL: write only INSERT statements
    #[arg(long)]
    data_only: bool,
    /// For SQL: keep the rowids of tables without an INTEGER PRIMARY KEY
    #[arg(long)]
    preserve_rowids: bool,
    #[command(flatten)]
    target: Target,
}

/// The data that an export writes.
enum Content<'a> {
    Dump(DumpOptions),
    Table(&'a str),
    Query(&'a str),
}

pub(crate) fn run(args: &Export) -> Result<(), Failure> {
    let file = args.file.as_deref().filter(|file| *file != Path::new("-"));
    let (stem, extension) = file.map_or(("", ""), stem_and_extension);
    let usual =
        if args.table.is_empty() && args.query.is_none() { Format::Sql } else { Format::Csv };
    let format = args.format.or(Format::from_str(extension, true).ok()).unwrap_or(usual);
    let suffix = file.and_then(Path::extension).and_then(|it| it.to_str()).unwrap_or_default();
    let compression = args.compress.or(Compression::from_str(suffix, true).ok());
    let content = content(args, format, stem).map_err(Failure::usage)?;
    match file {
        Some(file) if file.symlink_metadata().is_ok() => {
            return Err(partial_file::already_exists(file));
        }
        Some(_)
            if args.format.is_none() && UNWRITTEN.contains(&&*extension.to_ascii_lowercase()) =>
        {
            return Err(Failure::Usage(format!(
                "export does not write .{extension} files; see --format and --compress, or `quorate \
                 backup` for an SQLite file"
            )));
        }
        None if (format == Format::Xlsx || compression.is_some()) && io::stdout().is_terminal() => {
            return Err(Failure::usage("this output is not text; name a file, or redirect it"));
        }
        _ => {}
    }
    let mut session = Session::connect(Some(&args.database), &args.target)?;
    let mut export = |output: &mut dyn Write| {
        let is_shown = file.is_some() || !io::stdout().is_terminal();
        let progress = is_shown.then(|| Progress::new("exporting", None));
        let mut output = Counted { output, bytes: 0, progress };
        compressed(&mut output, compression, |output| {
            write(&mut session, &content, (format, args.separator), output)
        })
        .map_err(ShellError::into_failure)
    };
    let Some(file) = file else { return export(&mut StandardOutput).map(drop) };
    let mut partial = partial_file::create(file)
        .map_err(|error| Failure::Refused(format!("cannot write {}: {error}", file.display())))?;
    let rows = export(partial.as_file_mut())?;
    partial_file::complete(partial, file)?;
    let what = rows.map_or_else(|| args.database.clone(), row_count);
    print(&format!("{what} exported to {}\n", file.display()))
}

/// Extensions that promise another format than the default.
const UNWRITTEN: [&str; 9] =
    ["xls", "ods", "parquet", "db", "sqlite", "sqlite3", "zip", "xz", "bz2"];

fn content<'a>(
    args: &'a Export,
    format: Format,
    stem: &'a str,
) -> Result<Content<'a>, &'static str> {
    let Export { data_only, preserve_rowids, .. } = *args;
    if let Some(separator) = args.separator {
        if !matches!(format, Format::Csv | Format::Tsv) {
            return Err("--separator applies only to CSV");
        }
        if separator.is_ascii_alphanumeric() || b".-+'\\".contains(&separator) {
            return Err("the separator must be a character that numbers and BLOBs do not have");
        }
    }
    match (format, &args.query, &args.table[..]) {
        (Format::Sql, Some(_), _) => Err("--query needs another format than sql"),
        (Format::Sql, None, tables) => {
            let pattern =
                |name: &String| name.replace('\\', "\\\\").replace('%', "\\%").replace('_', "\\_");
            let patterns = tables.iter().map(pattern).collect();
            Ok(Content::Dump(DumpOptions { data_only, preserve_rowids, patterns }))
        }
        _ if data_only || preserve_rowids => {
            Err("--data-only and --preserve-rowids apply only to SQL")
        }
        (_, Some(query), _) => Ok(Content::Query(query)),
        (_, None, [table]) => Ok(Content::Table(table)),
        (_, None, []) if !stem.is_empty() => Ok(Content::Table(stem)),
        _ => Err("this format holds one table; name it with --table, or give a --query"),
    }
}

/// Returns the number of rows, unless the content is a dump.
fn write(
    session: &mut Session,
    content: &Content<'_>,
    format: (Format, Option<u8>),
    output: &mut dyn Write,
) -> Result<Option<u64>, ShellError> {
    session.on_snapshot(|session| match content {
        Content::Dump(options) => {
            let mut write =
                |text: &str| output.write_all(text.as_bytes()).map_err(|it| it.to_string());
            dump::run(session, options, &mut write).map(|()| None)
        }
        Content::Table(name) => {
            let (columns, _) = table::stored_columns(session, name)?;
            if columns.is_empty() {
                return Err(format!("there is no table {name:?}; name one with --table").into());
            }
            let names = Vec::from_iter(columns.iter().map(|column| quoted(&column.name, '"')));
            let mut writer = RowWriter::new(format, &columns, output)?;
            table::for_each_batch(session, &table::select(name, &names), |rows| {
                Ok(writer.write(rows)?)
            })?;
            Ok(Some(writer.finish()?))
        }
        Content::Query(sql) => {
            let mut result = session.start(Statement::new(*sql))?;
            if result.head.columns.is_empty() {
                return Err("--query must be a statement that returns rows".to_owned().into());
            }
            let mut writer = RowWriter::new(format, &result.head.columns, output)?;
            while let Some(rows) = session.next_batch(&mut result)? {
                writer.write(&rows)?;
            }
            Ok(Some(writer.finish()?))
        }
    })
}

fn compressed<T>(
    output: &mut dyn Write,
    compression: Option<Compression>,
    write: impl FnOnce(&mut dyn Write) -> Result<T, ShellError>,
) -> Result<T, ShellError> {
    match compression {
        None => write(output),
        Some(Compression::Gzip) => {
            let mut encoder = GzEncoder::new(output, flate2::Compression::new(3));
            let written = write(&mut encoder)?;
            Ok(encoder.finish().map(|_| written)?)
        }
        Some(Compression::Zstd) => {
            let mut encoder = zstd::Encoder::new(output, zstd::DEFAULT_COMPRESSION_LEVEL)?;
            encoder.include_checksum(true)?;
            let written = write(&mut encoder)?;
            Ok(encoder.finish().map(|_| written)?)
        }
    }
}

/// Shows how many bytes have been written.
struct Counted<'w> {
    output: &'w mut dyn Write,
    bytes: u64,
    progress: Option<Progress>,
}

impl Write for Counted<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.output.write(bytes).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot write the export: {error}"))
        })?;
        self.bytes += written as u64;
        if let Some(progress) = &self.progress {
            progress.set_position(self.bytes);
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.output.flush()
    }
}
