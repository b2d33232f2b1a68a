//! Turns rows into `INSERT` statements on one thread, while another sends them.

use std::sync::Arc;
use std::sync::mpsc::{SyncSender, sync_channel};
use std::thread;

use quorate_node::sql::packed::{PackedRows, insert_values};
use quorate_node::sql::{Statement, Value};

use super::columns::{Column, match_names};
use super::options::{ImportOptions, OnConflict};
use super::record::{Record, Records};
use crate::commands::script::literals::quoted;
use crate::commands::shell::errors::ShellError;
use crate::commands::shell::session::Session;

/// A statement takes rows until it has this many values. After an error, they are inserted singly.
const VALUES_MAX: usize = 4096;
/// A request takes statements until their values have this size.
const REQUEST_BYTES: usize = 2 * 1024 * 1024;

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
    tail: String,
    /// The index of each field and of its column.
    pairs: Vec<(usize, usize)>,
}

impl Shape {
    /// A statement with a parameter for each of `values`.
    fn statement(&self, values: &[Value]) -> Statement {
        insert_values((&self.head, &self.tail), self.pairs.len(), values)
    }
}

/// The rows of one statement.
struct Chunk {
    shape: Arc<Shape>,
    rows: PackedRows,
    lines: Vec<usize>,
}

impl Chunk {
    fn statement(&self, may_pack: bool) -> Statement {
        let Shape { head, tail, pairs } = &*self.shape;
        self.rows.insert((head, tail), pairs.len(), may_pack)
    }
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
        // An owner of release 0.3 lacks the table.
        let probe = format!("SELECT 1 FROM {}(x'01')", PackedRows::TABLE);
        let may_pack = session.run_all(vec![Statement::new(probe)]).is_ok();
        let (sender, requests) = sync_channel(1);
        // Not joined after an error, since it may be waiting for a pipe.
        let reader =
            thread::Builder::new().spawn(move || self.read(&mut *records, &sender, may_pack));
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
        may_pack: bool,
    ) -> Result<Counts, String> {
        let send = |chunks: Vec<Chunk>| {
            let statements = chunks.iter().map(|it| it.statement(may_pack)).collect();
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
                chunk.lines.len() * shape.pairs.len() < VALUES_MAX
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
                    rows: PackedRows::new(shape.pairs.len()),
                    lines: Vec::new(),
                });
            }
            let chunk = chunks.last_mut().expect("a chunk has been begun");
            for &(field, column) in &shape.pairs {
                let value = self.columns[column].value(record.field(field), &self.options);
                let value = value.map_err(|problem| format!("line {}: {problem}", record.line))?;
                if value == Value::Null
                    && self.columns[column].is_key
                    && self.options.on_conflict != OnConflict::Fail
                {
                    // A generated key could be that of a later row, which would then be lost.
                    return Err(format!(
                        "line {}: the key {:?} is empty, which --on-conflict does not allow. To have \
                         all keys generated, use --ignore {1:?}",
                        record.line, self.columns[column].name
                    ));
                }
                bytes += value.bytes();
                chunk.rows.push(&value);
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
        let updated = pairs.iter().zip(&columns).filter(|((_, at), _)| !self.columns[*at].is_key);
        let assignments =
            Vec::from_iter(updated.map(|(_, column)| format!("{column} = excluded.{column}")));
        let tail = match self.options.on_conflict {
            OnConflict::Fail => String::new(),
            OnConflict::Update if !assignments.is_empty() => {
                format!(" ON CONFLICT DO UPDATE SET {}", assignments.join(", "))
            }
            OnConflict::Skip | OnConflict::Update => " ON CONFLICT DO NOTHING".to_owned(),
        };
        let head = format!("INSERT INTO {}({})", quoted(&self.name, '"'), columns.join(","));
        Ok(Shape { head, tail, pairs })
    }
}

/// Finds the line of a failed request's error, by inserting the rows of its statement one by one.
fn locate(session: &mut Session, chunks: &[Chunk], error: ShellError) -> ShellError {
    let Some(chunk) = error.statement.and_then(|index| chunks.get(index)) else { return error };
    let values = chunk.rows.values();
    let rows = values.chunks(chunk.shape.pairs.len());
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
