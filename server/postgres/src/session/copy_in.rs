//! `COPY … FROM STDIN`. It splits CSV and sends rows as `quorate import` does, in the open transaction.

use bytes::{Buf as _, BytesMut};
use memchr::{memchr, memchr2_iter, memrchr};
use pgwire::messages::PgWireFrontendMessage as Frontend;
use pgwire::messages::copy::CopyInResponse;
use quorate_sql::connection::ConnectionError;
use quorate_sql::packed::PackedRows;
use quorate_sql::{Column, Statement, Value};
use quorate_text::csv::{Record, RowReader, Spelling, Syntax};

use super::Session;
use super::copy_out::BINARY_HEADER;
use super::statement::declared;
use crate::error::{Code, Error};
use crate::sql::{Copy, Format, unescape};
use crate::values::{Input, Type, text_of};
use crate::wire::Incoming;

/// The data is inserted whenever this much has arrived.
const REQUEST_BYTES: usize = 512 * 1024;
/// A statement takes rows until it has this many values.
const VALUES_MAX: usize = 4096;
/// The line with which old clients end the text formats.
const END_MARK: &[u8] = b"\\.";
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

fn bad_data(problem: impl Into<String>) -> Error {
    Error::new(Code::BAD_COPY_DATA, problem)
}

/// Turns data into rows.
struct Loader<'c> {
    copy: &'c Copy,
    columns: Vec<(Column, Input)>,
    /// The rows that are ready, and the number of values in the last of them.
    chunks: Vec<PackedRows>,
    values: usize,
    rows: u64,
    awaits_header: bool,
    has_ended: bool,
}

impl Loader<'_> {
    /// Takes the complete rows from `data`.
    fn take(&mut self, data: &mut BytesMut, is_last: bool) -> Result<(), Error> {
        // Spreadsheets begin a file with this.
        if self.rows == 0 && data.starts_with(BYTE_ORDER_MARK) {
            data.advance(BYTE_ORDER_MARK.len());
        }
        let end = match self.copy.format {
            Format::Binary => return self.take_binary(data, is_last),
            _ if is_last => data.len(),
            Format::Text => memrchr(b'\n', data).map_or(0, |at| at + 1),
            Format::Csv => {
                // A line end between an odd number of quotes belongs to a value.
                let step = |(end, is_quoted): (usize, bool), at: usize| match data[at] {
                    b'"' => (end, !is_quoted),
                    _ => (if is_quoted { end } else { at + 1 }, is_quoted),
                };
                memchr2_iter(b'"', b'\n', data).fold((0, false), step).0
            }
        };
        let lines = data.split_to(end);
        if self.copy.format == Format::Csv { self.take_csv(&lines) } else { self.take_text(&lines) }
    }

    /// Whether a line of a text format is no row.
    fn skips(&mut self, line: &[u8]) -> bool {
        self.has_ended |= line.trim_ascii_end() == END_MARK;
        self.has_ended || std::mem::take(&mut self.awaits_header)
    }

    fn take_text(&mut self, lines: &[u8]) -> Result<(), Error> {
        let Copy { delimiter, null, .. } = self.copy;
        for line in lines.split_inclusive(|byte| *byte == b'\n') {
            let line =
                line.strip_suffix(b"\n").map_or(line, |it| it.strip_suffix(b"\r").unwrap_or(it));
            if !self.skips(line) {
                let mut is_escaped = false;
                let fields = line.split(move |byte| {
                    let is_delimiter = byte == delimiter && !is_escaped;
                    is_escaped = *byte == b'\\' && !is_escaped;
                    is_delimiter
                });
                self.push(fields, |input, field| match memchr(b'\\', field) {
                    _ if field == null.as_bytes() => Ok(Value::Null),
                    Some(_) => input.decode(&unescape(field, false), false),
                    None => input.decode(field, false),
                })?;
            }
        }
        Ok(())
    }

    fn take_csv(&mut self, lines: &[u8]) -> Result<(), Error> {
        let Copy { delimiter: separator, null, .. } = self.copy;
        let advice = "A field with a quotation mark must be enclosed in them, with its own doubled";
        let syntax = Syntax {
            separator: *separator,
            terminator: None,
            has_quotes: true,
            is_spaced: false,
            advice,
        };
        let (mut reader, mut record) = (RowReader::new(lines, syntax), Record::default());
        reader.line = self.rows.try_into().unwrap_or(0);
        while reader.begin_row().map_err(bad_data)? {
            reader
                .finish_row(&mut record, |bytes| {
                    text_of(bytes).map_err(|it| format!("is invalid: {}", it.message))
                })
                .map_err(bad_data)?;
            if !self.skips(&reader.raw) {
                let is_null = |(text, spelling)| spelling == Spelling::Plain && text == null;
                self.push(record.fields(), |input, field| {
                    if is_null(field) { Ok(Value::Null) } else { input.text(field.0) }
                })?;
            }
        }
        Ok(())
    }

    fn take_binary(&mut self, data: &mut BytesMut, is_last: bool) -> Result<(), Error> {
        /// The fields of the row with which `rest` begins, if it is complete.
        fn fields<'d>(rest: &mut &'d [u8]) -> Option<Vec<Option<&'d [u8]>>> {
            let count = rest.try_get_i16().ok()?;
            let mut field = |_| {
                usize::try_from(rest.try_get_i32().ok()?)
                    .map_or(Some(None), |length| rest.split_off(..length).map(Some))
            };
            (0..count).map(&mut field).collect()
        }
        let mut rest = &data[..];
        if std::mem::take(&mut self.awaits_header) {
            rest = rest
                .strip_prefix(BINARY_HEADER)
                .ok_or_else(|| bad_data("the data lacks the header of the binary format"))?;
        }
        let mut left = rest.len();
        while !self.has_ended
            && let Some(row) = fields(&mut rest)
        {
            (self.has_ended, left) = (row.is_empty(), rest.len());
            if !self.has_ended {
                self.push(row.into_iter(), |input, field| {
                    field.map_or(Ok(Value::Null), |it| input.decode(it, true))
                })?;
            }
        }
        if left > 0 && (is_last || self.has_ended) {
            return Err(bad_data("the data does not end with a complete row"));
        }
        data.advance(data.len() - left);
        Ok(())
    }

    /// Adds a row.
    fn push<F>(
        &mut self,
        mut fields: impl Iterator<Item = F>,
        decode: impl Fn(Input, F) -> Result<Value, Error>,
    ) -> Result<(), Error> {
        self.rows += 1;
        let (row, width) = (self.rows, self.columns.len());
        if self.chunks.is_empty() || self.values >= VALUES_MAX {
            self.chunks.push(PackedRows::new(width));
            self.values = 0;
        }
        self.values += width;
        let chunk = self.chunks.last_mut().expect("a chunk has been begun");
        let wrong_width = || bad_data(format!("row {row} does not have {width} fields"));
        for (column, input) in &self.columns {
            let value = decode(*input, fields.next().ok_or_else(wrong_width)?);
            chunk.push(&value.map_err(|it| {
                Error::new(it.code, format!("row {row}, column {:?}: {}", column.name, it.message))
            })?);
        }
        fields.next().map_or(Ok(()), |_| Err(wrong_width()))
    }
}

impl Session {
    /// Inserts the client's data into `target`, and returns the number of rows.
    pub(super) async fn copy_in(&mut self, copy: &Copy, target: &str) -> Result<u64, Error> {
        let columns = self.connection.describe(&mut self.link, Statement::new(&copy.query)).await;
        let columns = columns.map_err(|it| self.link.error(&it))?.columns;
        let (width, is_binary) = (columns.len(), copy.format == Format::Binary);
        let formats = vec![is_binary.into(); width];
        self.wire.put(&CopyInResponse::new(
            is_binary.into(),
            width.try_into().unwrap_or(i16::MAX),
            formats,
        ))?;
        self.wire.flush().await?;

        let input = |column: Column| {
            let of = declared(&column).unwrap_or(Type::Text);
            (column, Input { of, is_inferred: true })
        };
        let (columns, awaits_header) =
            (columns.into_iter().map(input).collect(), copy.has_header || is_binary);
        let mut loader = Loader {
            copy,
            columns,
            chunks: Vec::new(),
            values: 0,
            rows: 0,
            awaits_header,
            has_ended: false,
        };
        let (head, mut data, mut due, mut count) =
            (format!("INSERT INTO {target}"), BytesMut::new(), REQUEST_BYTES, 0);
        loop {
            let is_last = self.read_copy_data(&mut data).await?;
            if is_last || data.len() >= due {
                loader.take(&mut data, is_last)?;
                if data.len() > self.wire.bytes_max {
                    return Err(Error::new(
                        Code::LIMIT_EXCEEDED,
                        format!("row {} is too long", loader.rows + 1),
                    ));
                }
                // The start of a long row is searched again only once it has doubled.
                due = REQUEST_BYTES.max(2 * data.len());
                let statements = Vec::from_iter(
                    loader.chunks.drain(..).map(|it| it.insert((&head, ""), width, true)),
                );
                count += self.insert_all(statements).await?;
            }
            if is_last {
                return Ok(count);
            }
        }
    }

    /// Appends what the next message has to `data`. Returns whether that is the end.
    async fn read_copy_data(&mut self, data: &mut BytesMut) -> Result<bool, Error> {
        self.link.check_not_cancelled()?;
        match self.wire.read().await? {
            Incoming::Message(Frontend::CopyData(it)) => data.extend_from_slice(&it.data),
            Incoming::Message(Frontend::CopyDone(_)) => return Ok(true),
            Incoming::Message(Frontend::CopyFail(it)) => {
                return Err(Error::new(
                    Code::CANCELLED,
                    format!("COPY has failed: {}", it.message),
                ));
            }
            // A driver sends these before it knows that its statement is a `COPY`.
            Incoming::Message(Frontend::Sync(_) | Frontend::Flush(_)) => {}
            _ => return Err(Error::violation("it is not expected during COPY")),
        }
        Ok(false)
    }

    async fn insert_all(&mut self, statements: Vec<Statement>) -> Result<u64, Error> {
        if statements.is_empty() {
            return Ok(0);
        }
        self.open(true).await?;
        let results = match self.connection.is_writing() {
            true => self.connection.execute_all(&mut self.link, statements).await,
            false => Err(ConnectionError::ReadOnlyTransaction),
        };
        Ok(results.map_err(|it| self.link.error(&it))?.iter().map(|it| it.affected).sum())
    }
}
