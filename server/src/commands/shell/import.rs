//! `.import`: loads a CSV file into a table, in one transaction.

use std::fs::File;

use csv::{ReaderBuilder, StringRecord, Terminator};
use quorate_core::sql::{Statement, Value};

use super::errors::ShellError;
use super::session::Session;
use super::write_queue::{Write, WriteQueue};
use crate::commands::script::input_bytes;
use crate::commands::script::literals::quoted;
use crate::output::progress::Progress;

const USAGE: &str = "usage: .import [--csv|--ascii] [--colsep CHAR] [--skip N] FILE TABLE";
/// Further rows with the wrong number of fields are only counted.
const WARNINGS_MAX: u64 = 10;

/// The arguments of `.import`.
struct ImportOptions<'a> {
    file: &'a str,
    table: &'a str,
    format: ReaderBuilder,
    skip: usize,
}

impl<'a> ImportOptions<'a> {
    fn parse(arguments: &[&'a str]) -> Option<Self> {
        let (mut format, mut skip, mut names) = (ReaderBuilder::new(), 0, Vec::new());
        format.has_headers(false).flexible(true);
        let mut arguments = arguments.iter().copied();
        while let Some(argument) = arguments.next() {
            match argument.strip_prefix('-').map(|option| option.trim_start_matches('-')) {
                Some("csv" | "v") => {}
                Some("ascii") => {
                    format.delimiter(0x1f).terminator(Terminator::Any(0x1e)).quoting(false);
                }
                Some("colsep") => {
                    format.delimiter(match arguments.next()?.as_bytes() {
                        b"\\t" => b'\t',
                        [separator] => *separator,
                        _ => return None,
                    });
                }
                Some("skip") => skip = arguments.next()?.parse().ok()?,
                Some(_) => return None,
                None => names.push(argument),
            }
        }
        let [file, table] = names[..] else { return None };
        Some(Self { file, table, format, skip })
    }
}

/// Runs `.import` and returns the number of rows. As in `sqlite3`, a missing table is created from
/// the first row. Unlike there, a row that cannot be inserted undoes the whole import.
pub(super) fn run(session: &mut Session, arguments: &[&str]) -> Result<u64, ShellError> {
    let options = ImportOptions::parse(arguments).ok_or_else(|| USAGE.to_owned())?;
    let file = File::open(options.file)
        .map_err(|error| format!("cannot read {}: {error}", options.file))?;
    let failed = |error: ShellError| error.in_file(options.file).with_note("Nothing was imported");
    if session.in_transaction() {
        session.run("SAVEPOINT csv_import")?;
        let result = insert_rows(session, &options, file).map_err(failed);
        let undone = result.is_ok() || session.run("ROLLBACK TO csv_import").is_ok();
        if undone {
            session.run("RELEASE csv_import")?;
        }
        return result;
    }
    session.run("BEGIN IMMEDIATE")?;
    let result = insert_rows(session, &options, file).map_err(failed);
    let result = result.and_then(|rows| session.run("COMMIT").map(|_| rows));
    session.roll_back();
    result
}

fn insert_rows(
    session: &mut Session,
    options: &ImportOptions<'_>,
    file: File,
) -> Result<u64, ShellError> {
    let progress = Progress::new("importing", input_bytes(&file));
    let mut records = options.format.from_reader(file).into_records().skip(options.skip);
    let mut next = || records.next().transpose().map_err(|error| error.to_string());
    let table = quoted(options.table, '"');
    let mut width = session.run(&format!("PRAGMA table_info({table})"))?.rows.len();
    if width == 0 {
        let header = next()?.ok_or_else(|| "no header row to create the table from".to_owned())?;
        session.run(&format!("CREATE TABLE {table}({})", column_definitions(&header)))?;
        width = header.len();
    }
    let insert = format!("INSERT INTO {table} VALUES({})", vec!["?"; width].join(","));
    let (mut queue, mut rows, mut irregular) = (WriteQueue::default(), 0, 0);
    while let Some(record) = next()? {
        let (line, bytes) = record.position().map_or((0, 0), |at| (at.line(), at.byte()));
        progress.set_position(bytes);
        if record.len() != width {
            irregular += 1;
            let (file, found) = (options.file, record.len());
            let action = if found < width { "the rest is NULL" } else { "the rest is ignored" };
            if irregular <= WARNINGS_MAX {
                progress.suspend(|| {
                    eprintln!(
                        "{file}:{line}: expected {width} columns but found {found}; {action}"
                    );
                });
            }
        }
        let field = |index| record.get(index).map_or(Value::Null, |text| Value::Text(text.into()));
        let statement = Statement::with(&insert, (0..width).map(field).collect::<Vec<_>>());
        let line = usize::try_from(line).unwrap_or(usize::MAX);
        queue.push(session, line, Write::Single(statement))?;
        rows += 1;
    }
    queue.flush(session)?;
    drop(progress);
    if irregular > WARNINGS_MAX {
        eprintln!("{}: {irregular} rows in total did not have {width} columns", options.file);
    }
    Ok(rows)
}

/// `TEXT` columns named after the header. As in `sqlite3`, an empty name becomes `?`, and
/// duplicates get their position as a suffix.
fn column_definitions(header: &StringRecord) -> String {
    let names: Vec<&str> =
        header.iter().map(|name| if name.is_empty() { "?" } else { name }).collect();
    let define = |(index, name): (usize, &&str)| {
        let is_unique = names.iter().filter(|other| other.eq_ignore_ascii_case(name)).count() == 1;
        let name = if is_unique { (*name).to_owned() } else { format!("{name}_{}", index + 1) };
        format!("{} TEXT", quoted(&name, '"'))
    };
    names.iter().enumerate().map(define).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicate_and_empty_column_names_are_replaced() {
        let header = StringRecord::from(vec!["a", "", "A", "b\""]);
        assert_eq!(column_definitions(&header), r#""a_1" TEXT, "?" TEXT, "A_3" TEXT, "b""" TEXT"#);
    }
}
