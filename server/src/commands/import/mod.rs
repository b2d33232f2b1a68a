//! `quorate import`, and the shell's `.import`: load a file in one transaction.

pub(super) mod columns;
pub(super) mod csv;
pub(super) mod delimited;
mod inserts;
mod json;
mod new_table;
pub(super) mod numbers;
pub(super) mod options;
mod record;

use std::io::Read as _;
use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum as _};
use quorate_node::sql::Value;
use quorate_service::escape::printable;

use self::columns::{Column, ColumnKind};
use self::csv::{CsvRecords, looks_like_json};
use self::inserts::{Counts, Table};
use self::json::JsonRecords;
use self::options::{Format, ImportOptions, OnConflict, stem_and_extension};
use self::record::Records;
use super::input::{Input, Pass};
use super::row_format::{row_count, text_of};
use super::script::literals::quoted;
use super::script::survey;
use super::shell::errors::ShellError;
use super::shell::session::Session;
use super::shell::{Settings, load_script};
use crate::args::Target;
use crate::exit::Failure;
use crate::output::print;

/// Arguments of `quorate import`.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  quorate import shop orders.csv --create          create the table orders, and fill it
  quorate import shop march.csv --table orders     add rows, matching columns by the header
  quorate import shop preise.csv --separator ';' --decimal-comma --encoding windows-1252
  quorate import shop events.jsonl.gz --on-conflict skip
  sqlite3 old.sqlite .dump | quorate import shop -

An import is one transaction: if any line is refused, nothing is changed. It blocks the other
writers of its shard until it ends. The file may be compressed with gzip or Zstandard.")]
pub(crate) struct Import {
    /// DB or DB/SHARD [default shard: main]
    database: String,
    /// CSV, TSV, JSON, JSON Lines or SQL; - for standard input
    file: PathBuf,
    /// Table to fill [default: the name of the file without its extension]
    #[arg(long)]
    table: Option<String>,
    #[command(flatten)]
    options: ImportOptions,
    #[command(flatten)]
    target: Target,
}

pub(crate) fn run(args: &Import) -> Result<(), Failure> {
    let Import { database, file, table, options, target } = args;
    let input = Input::open(file, options.encoding.unwrap_or_default()).map_err(Failure::Usage)?;
    let mut session = Session::connect(Some(database), target)?;
    session.explains_interrupted_commit = true;
    let failed = |error: ShellError| error.in_file(&input.name).into_failure();
    let is_named = file != Path::new("-");
    let fallback =
        if table.is_some() || is_named && options.create { Format::Csv } else { Format::Sql };
    let format = find_format(&input, file, options, fallback).map_err(|it| failed(it.into()))?;
    if format == Format::Sql {
        let for_rows = ImportOptions { format: None, encoding: None, ..options.clone() };
        if table.is_some() || for_rows != ImportOptions::default() {
            return Err(Failure::usage(
                "the input is read as SQL, to which only --encoding applies; for rows, give \
                 --format and --table",
            ));
        }
        let kind = survey::kind(&input, Pass::Preview);
        let count =
            load_script(&mut session, &mut Settings::silent(), &input, kind).map_err(failed)?;
        return print(&format!("{count} statement{} run\n", if count == 1 { "" } else { "s" }));
    }
    // The name of a pipe, such as /dev/fd/63, has no extension.
    let stem = file.extension().map(|_| stem_and_extension(file).0);
    let table =
        table.as_deref().or(stem).ok_or_else(|| Failure::usage("name the table with --table"))?;
    let imported = import_rows(&mut session, (&input, format), table, options).map_err(failed)?;
    print(&printable(&(imported.created.clone().unwrap_or_default() + &imported.summary())))
}

/// The format that the options, the file's name or its first bytes show, or else `fallback`.
pub(super) fn find_format(
    input: &Input,
    path: &Path,
    options: &ImportOptions,
    fallback: Format,
) -> Result<Format, String> {
    if let Some(format) = options.format.or(Format::from_str(stem_and_extension(path).1, true).ok())
    {
        return Ok(format);
    }
    let mut start = Vec::new();
    input.text(Pass::Preview)?.take(256).read_to_end(&mut start).map_err(|it| it.to_string())?;
    Ok(if looks_like_json(&start) { Format::Json } else { fallback })
}

/// The outcome of an import of rows.
pub(super) struct Imported {
    /// A line that describes the table, if it is new.
    created: Option<String>,
    counts: Counts,
    on_conflict: OnConflict,
}

impl Imported {
    /// The number of rows that were skipped because their key is taken.
    fn taken(&self) -> u64 {
        let Counts { rows, written, .. } = self.counts;
        if self.on_conflict == OnConflict::Skip { rows.saturating_sub(written) } else { 0 }
    }

    pub(super) fn has_skipped(&self) -> bool {
        self.taken() + self.counts.empty > 0
    }

    /// A line with the numbers of rows.
    pub(super) fn summary(&self) -> String {
        let (Counts { rows, empty, .. }, taken) = (self.counts, self.taken());
        let mut text = format!("{} imported", row_count(rows - taken));
        for (count, reason) in [(taken, "whose key is taken"), (empty, "without any value")] {
            if count > 0 {
                text += &format!("; skipped {} {reason}", row_count(count));
            }
        }
        text + "\n"
    }
}

/// Inserts the rows of `input` into `table`, or none of them.
pub(super) fn import_rows(
    session: &mut Session,
    (input, format): (&Input, Format),
    table: &str,
    options: &ImportOptions,
) -> Result<Imported, ShellError> {
    let unchanged = |error: ShellError| error.with_note("Nothing was imported");
    if options.thousands == Some(options.numbers().decimal) {
        let problem = "--thousands is also the decimal mark; for 1.000,5 add --decimal-comma";
        return Err(problem.to_owned().into());
    }
    let existing = table_columns(session, table)?;
    let names = Vec::from_iter(existing.iter().map(|column| column.name.clone()));
    let open = |pass| -> Result<Box<dyn Records>, String> {
        Ok(match format {
            Format::Json | Format::Jsonl => Box::new(JsonRecords::open((input, pass), options)?),
            _ => Box::new(CsvRecords::open((input, pass), format, options, &names)?),
        })
    };
    let definition = match existing.is_empty() {
        false => None,
        true if options.create || options.sqlite3.is_some() => {
            let progress = input.progress("choosing column types");
            let on_row = || progress.set_position(input.position());
            let columns = open(Pass::Preview)
                .and_then(|mut it| new_table::columns(&mut *it, options, on_row));
            let define = |(name, declared): &(String, &str)| {
                format!("{} {declared}", quoted(name, '"')).trim_end().to_owned()
            };
            let columns =
                Vec::from_iter(columns.map_err(|it| unchanged(it.into()))?.iter().map(define));
            Some(format!("{}({})", quoted(table, '"'), columns.join(", ")))
        }
        true => {
            return Err(format!(
                "there is no table {table:?}; create it with --create, or name another with --table"
            )
            .into());
        }
    };
    // The header is awaited before the lock is taken, since a pipe may be slow to start.
    let records = open(Pass::Last).map_err(|it| unchanged(it.into()))?;
    let progress = input.progress("importing");
    let is_nested = session.in_transaction();
    let counts = session.atomically(|session| {
        if let Some(definition) = &definition {
            session.run(&format!("CREATE TABLE {definition}"))?;
        }
        // A row may precede its parent in the same table.
        let defers = !is_nested && refers_to_itself(session, table)? && session.foreign_keys()?;
        if defers {
            session.run("PRAGMA defer_foreign_keys = ON")?;
        }
        let columns = table_columns(session, table)?;
        let destination = Table { name: table.to_owned(), columns, options: options.clone() };
        let counts =
            destination.insert(session, records, || progress.set_position(input.position()))?;
        progress.set_activity("committing");
        Ok(counts)
    })?;
    let created = definition.map(|definition| format!("created table {definition}\n"));
    Ok(Imported { created, counts, on_conflict: options.on_conflict })
}

/// The columns of `table` that take values. There are none if it does not exist.
fn table_columns(session: &mut Session, table: &str) -> Result<Vec<Column>, ShellError> {
    let rows = session.run(&format!("PRAGMA table_info({})", quoted(table, '\'')))?.rows;
    let column = |row: &Vec<Value>| Column {
        name: text_of(row, 1).to_owned(),
        kind: ColumnKind::of(text_of(row, 2)),
        is_required: row.get(3) == Some(&Value::Integer(1)),
        is_key: row.get(5) != Some(&Value::Integer(0)),
    };
    Ok(rows.iter().map(column).collect())
}

fn refers_to_itself(session: &mut Session, table: &str) -> Result<bool, ShellError> {
    let keys = session.run(&format!("PRAGMA foreign_key_list({})", quoted(table, '\'')))?.rows;
    Ok(keys.iter().any(|key| text_of(key, 2).eq_ignore_ascii_case(table)))
}
