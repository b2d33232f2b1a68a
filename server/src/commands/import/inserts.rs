//! Turns rows into `INSERT` statements on one thread, while another sends them.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use quorate_core::sql::{Statement, Value};

use super::columns::{Column, match_names};
use super::options::{ImportOptions, OnConflict};
use super::record::{Record, Records};
use crate::commands::script::literals::quoted;
use crate::commands::shell::errors::ShellError;
use crate::commands::shell::session::Session;

/// A statement takes rows until it has this many parameters. Its text then still fits in the
/// server's cache of compiled statements.
const PARAMETERS_MAX: usize = 2048;
/// A request takes statements until their values have this size.
const REQUEST_BYTES: usize = 1024 * 1024;

/// The numbers of rows that a file had, that were written, and that were left out as empty.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct Counts {
    pub(crate) rows: u64,
    pub(crate) written: u64,
    pub(crate) empty: u64,
}

/// The statement for rows that have the same columns.
struct Shape {
    head: String,
    /// The parameters of one row, such as `(?,?)`.
    row: String,
    tail: String,
    /// The index of each field and of its column.
    pairs: Vec<(usize, usize)>,
}

impl Shape {
    fn statement(&self, values: &[Value]) -> Statement {
        let rows = vec![self.row.as_str(); values.len() / self.pairs.len()].join(",");
        Statement::with(format!("{}{rows}{}", self.head, self.tail), values)
    }
}

/// The rows of one statement.
struct Chunk {
    shape: Arc<Shape>,
    values: Vec<Value>,
    lines: Vec<usize>,
}

/// The statements of one request, and their rows for finding the line of an error.
type Request = (Vec<Statement>, Vec<Chunk>);

/// The destination of an import.
pub(super) struct Table {
    pub(super) name: String,
    pub(super) columns: Vec<Column>,
    pub(super) options: ImportOptions,
}

impl Table {
    /// Inserts all rows in the session's write transaction.
    pub(super) fn insert(
        self,
        session: &mut Session,
        mut records: Box<dyn Records>,
        on_request: impl Fn(),
    ) -> Result<Counts, ShellError> {
        let (sender, requests) = sync_channel(1);
        // Not joined after an error, since it may be waiting for a pipe.
        let reader = thread::Builder::new().spawn(move || self.read(&mut *records, &sender));
        let reader = reader.map_err(|error| format!("cannot start a thread: {error}"))?;
        let mut written = 0;
        for (statements, chunks) in requests {
            written +=
                session.run_all(statements).map_err(|error| locate(session, &chunks, error))?;
            on_request();
        }
        let counts = reader.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(Counts { written, ..counts })
    }

    fn read(
        &self,
        records: &mut dyn Records,
        sender: &SyncSender<Request>,
    ) -> Result<Counts, String> {
        let send = |chunks: Vec<Chunk>| {
            let statements = chunks.iter().map(|it| it.shape.statement(&it.values)).collect();
            sender.send((statements, chunks)).map_err(|_| "the import has ended".to_owned())
        };
        let (mut record, mut chunks, mut bytes, mut rows) =
            (Record::default(), Vec::<Chunk>::new(), 0, 0);
        let shape_of = |names: &Arc<[String]>, line: usize| {
            let shape =
                self.shape(names).map_err(|problem| format!("line {}: {problem}", line.max(1)))?;
            Ok::<_, String>((Arc::clone(names), Arc::new(shape)))
        };
        let mut current =
            records.header().map(|(names, line)| shape_of(names, line)).transpose()?;
        while records.next(&mut record)? {
            let (_, shape) = match &current {
                Some(current) if Arc::ptr_eq(&current.0, &record.names) => current,
                _ => current.insert(shape_of(&record.names, record.line)?),
            };
            let has_room = |chunk: &Chunk| {
                chunk.values.len() < PARAMETERS_MAX
                    && (Arc::ptr_eq(&chunk.shape, shape) || chunk.shape.head == shape.head)
            };
            if !chunks.last().is_some_and(has_room) || bytes > 2 * REQUEST_BYTES {
                if bytes > REQUEST_BYTES {
                    send(std::mem::take(&mut chunks))?;
                    bytes = 0;
                }
                bytes += size_of::<Statement>() + shape.head.len() + shape.tail.len();
                chunks.push(Chunk {
                    shape: Arc::clone(shape),
                    values: Vec::new(),
                    lines: Vec::new(),
                });
            }
            let chunk = chunks.last_mut().expect("a chunk has been begun");
            for &(field, column) in &shape.pairs {
                let value = self.columns[column].value(record.field(field), &self.options);
                let value = value.map_err(|problem| format!("line {}: {problem}", record.line))?;
                bytes += value.bytes();
                chunk.values.push(value);
            }
            chunk.lines.push(record.line);
            rows += 1;
        }
        if !chunks.is_empty() {
            send(chunks)?;
        }
        Ok(Counts { rows, written: 0, empty: records.empty_rows() })
    }

    fn shape(&self, names: &[String]) -> Result<Shape, String> {
        let pairs = match_names(names, &self.columns, &self.options)?;
        if pairs.is_empty() {
            return Err("the row has no column to import".to_owned());
        }
        let columns =
            Vec::from_iter(pairs.iter().map(|(_, at)| quoted(&self.columns[*at].name, '"')));
        // `OR IGNORE` would also skip rows that violate a CHECK, and `OR REPLACE` would delete the
        // children of a row.
        let tail = match self.options.on_conflict {
            OnConflict::Fail => String::new(),
            OnConflict::Skip => " ON CONFLICT DO NOTHING".to_owned(),
            OnConflict::Update => {
                let assignments =
                    columns.iter().map(|column| format!("{column} = excluded.{column}"));
                format!(" ON CONFLICT DO UPDATE SET {}", Vec::from_iter(assignments).join(", "))
            }
        };
        let head = format!("INSERT INTO {}({}) VALUES", quoted(&self.name, '"'), columns.join(","));
        Ok(Shape { head, row: format!("({})", vec!["?"; pairs.len()].join(",")), tail, pairs })
    }
}

/// Finds the line of a failed request's error, by inserting the rows of its statement one by one.
fn locate(session: &mut Session, chunks: &[Chunk], error: ShellError) -> ShellError {
    let Some(chunk) = error.statement.and_then(|index| chunks.get(index)) else { return error };
    let rows = chunk.values.chunks(chunk.shape.pairs.len());
    let single = session
        .is_writing()
        .then(|| session.run_all(rows.map(|row| chunk.shape.statement(row)).collect()));
    let error = match single.and_then(Result::err) {
        Some(single) if let Some(&line) = single.statement.and_then(|at| chunk.lines.get(at)) => {
            single.on_line(line)
        }
        _ => error.on_lines(chunk.lines[0], chunk.lines[chunk.lines.len() - 1]),
    };
    match error.message.contains("UNIQUE constraint failed") {
        true => error.with_note("To keep or overwrite such rows, use --on-conflict skip or update"),
        false => error,
    }
}
