//! JSON responses with spooled rows, which are rendered as the client reads them.
//!
//! A response is first serialized as usual, with a [`placeholder`] for each statement whose rows
//! are in a spool. A [`JsonStream`] then emits that text and expands the placeholders. They are
//! delimited by tab characters, which compact JSON never contains: in a string, a tab is escaped.

use std::collections::BTreeMap;
use std::io;
use std::sync::LazyLock;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use base64::engine::Simd;
use quorate_client::spool::{IncompleteResult, RowAssembler, SpoolLease, SpoolReader};
use quorate_node::spool::{Cell, MalformedCell};
use quorate_node::sql::{Reply, Request, SpoolId, SpooledRows, Statements, Value};
use serde::Serialize;
use serde_json::value::RawValue;

use super::Backend;
use crate::blob_text;

/// A chunk ends with the first row that reaches this size.
const CHUNK_BYTES: usize = 64 * 1024;
/// A chunk that reaches this size ends in the middle of its row.
const CHUNK_BYTES_MAX: usize = 4 * CHUNK_BYTES;
/// Timeout for fetching one page.
const PAGE_TIMEOUT: Duration = Duration::from_secs(10);
const DELIMITER: u8 = b'\t';

/// The text that stands for spooled rows in a serialized response.
pub(crate) fn placeholder(rows: SpooledRows) -> String {
    format!("\t{}\t", serde_json::to_string(&rows).unwrap_or_default())
}

/// The text that stands for the number of rows of the preceding [`placeholder`], which a spool's handle
/// does not tell.
pub(crate) const ROW_COUNT_PLACEHOLDER: &str = "\t\t";

/// A JSON array that contains only a [`placeholder`].
pub(crate) fn array_placeholder(rows: SpooledRows) -> Box<RawValue> {
    let array = RawValue::from_string(format!("[{}]", placeholder(rows)));
    array.unwrap_or_else(|error| unreachable!("tabs are whitespace in JSON: {error}"))
}

/// How an API writes rows.
pub(crate) struct RowFormat {
    pub(crate) content_type: &'static str,
    /// The text before and after the comma-separated values of a row.
    pub(crate) row: (&'static str, &'static str),
    /// The text between two rows.
    pub(crate) separator: &'static str,
    /// Writes NULL, an integer or a real.
    pub(crate) write_scalar: fn(&mut Vec<u8>, Value),
    /// The text before and after the escaped content of a TEXT.
    pub(crate) text: (&'static str, &'static str),
    /// The text before and after the encoded content of a BLOB.
    pub(crate) blob: (&'static str, &'static str),
    pub(crate) base64: &'static LazyLock<Simd>,
    /// Ends a response whose remaining rows are lost, if the API can express that. Otherwise the
    /// connection is closed in the middle of the response.
    pub(crate) error_entry: Option<fn(&IncompleteResult) -> Vec<u8>>,
}

/// Appends `rows` as a JSON array, in the same way as spooled ones.
pub(crate) fn write_rows(out: &mut Vec<u8>, rows: &[Vec<Value>], format: &'static RowFormat) {
    let mut writer = RowWriter::new(format, rows.first().map_or(0, Vec::len));
    out.push(b'[');
    rows.iter().flatten().for_each(|value| writer.write(out, value.into()));
    out.push(b']');
}

/// Appends `value` as compact JSON.
pub(crate) fn write_json(out: &mut Vec<u8>, value: &(impl Serialize + ?Sized)) {
    // Cannot fail: the output is in memory and all map keys are strings.
    let written = serde_json::to_writer(out, value);
    quorate_system::dev_assert!(written.is_ok(), "{written:?}");
}

/// The spools that a response refers to. They are released on drop.
#[derive(Default)]
pub(crate) struct HeldResults(BTreeMap<SpoolId, SpoolLease>);

impl HeldResults {
    /// Takes responsibility for the spool in a reply from this database and shard, if it has one.
    pub(crate) fn hold(
        &mut self,
        backend: &Backend,
        (database, shard): (&str, Option<&str>),
        reply: &Reply,
    ) {
        for id in reply.rows().iter().filter_map(|rows| Some(rows.spooled.as_ref()?.id)) {
            self.0.entry(id).or_insert_with(|| lease(backend, database, shard, id));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Starts reading rows as values. Returns `None` if their spool is not held.
    pub(crate) fn read(&self, rows: SpooledRows) -> Option<RowAssembler> {
        Some(RowAssembler::new(self.0.get(&rows.id)?, rows))
    }

    /// Checks that all spools can still be read.
    pub(crate) async fn check(&self) -> Result<(), IncompleteResult> {
        for lease in self.0.values() {
            lease.check().await?;
        }
        Ok(())
    }

    /// Returns `template` with its placeholders expanded.
    pub(crate) fn expand(self, template: Vec<u8>, format: &'static RowFormat) -> JsonStream {
        JsonStream { template: template.into(), held: self, format, rows: None, row_count: 0 }
    }

    /// Builds a response from the serialization of `body`.
    pub(crate) fn respond(self, body: &impl Serialize, format: &'static RowFormat) -> Response {
        let mut template = Vec::with_capacity(256);
        write_json(&mut template, body);
        self.respond_with(template, format)
    }

    /// Builds a response from `template`. It has a known length unless it has spooled rows.
    pub(crate) fn respond_with(self, template: Vec<u8>, format: &'static RowFormat) -> Response {
        let body = if self.is_empty() {
            Body::from(template)
        } else {
            let next = |mut json: JsonStream| async move {
                json.next_chunk().await.map(|chunk| Some((chunk?, json)))
            };
            Body::from_stream(futures_util::stream::try_unfold(self.expand(template, format), next))
        };
        let content_type = header::HeaderValue::from_static(format.content_type);
        ([(header::CONTENT_TYPE, content_type)], body).into_response()
    }
}

fn lease(backend: &Backend, database: &str, shard: Option<&str>, id: SpoolId) -> SpoolLease {
    let (backend, database, shard) =
        (backend.clone(), database.to_owned(), shard.map(String::from));
    SpoolLease::new(id, move |op| {
        let (backend, database, shard) = (backend.clone(), database.clone(), shard.clone());
        let transaction = Statements::default();
        async move {
            backend.sql(Request { database, shard, op, transaction, timeout: PAGE_TIMEOUT }).await
        }
    })
}

/// The text of a response, in chunks.
pub(crate) struct JsonStream {
    /// The part of the template that has not been emitted or expanded yet.
    template: Bytes,
    held: HeldResults,
    format: &'static RowFormat,
    /// The placeholder that is being expanded.
    rows: Option<RowRenderer>,
    /// The number of rows in the last placeholder that was expanded.
    row_count: u64,
}

impl JsonStream {
    /// Returns the next chunk, or `None` after the last one.
    ///
    /// # Errors
    /// Rows were lost, and the format cannot report that. The caller must abort the response.
    pub(crate) async fn next_chunk(&mut self) -> Result<Option<Bytes>, IncompleteResult> {
        let within_row = self.rows.as_ref().is_some_and(|rows| !rows.writer.is_between_rows());
        let error = match self.advance().await {
            Ok(chunk) => return Ok(chunk),
            Err(error) => error,
        };
        tracing::warn!(%error, "cannot finish a response");
        if within_row {
            return Err(error);
        }
        let Some(error_entry) = self.format.error_entry else { return Err(error) };
        (self.template, self.rows) = (Bytes::new(), None);
        Ok(Some(error_entry(&error).into()))
    }

    /// Whether it is known that no chunk follows.
    pub(crate) fn is_finished(&self) -> bool {
        self.template.is_empty() && self.rows.is_none()
    }

    async fn advance(&mut self) -> Result<Option<Bytes>, IncompleteResult> {
        loop {
            if let Some(rows) = &mut self.rows {
                // Other clients share this thread, and a fast client would never make this task wait.
                tokio::task::yield_now().await;
                let chunk = rows.next_chunk().await?;
                if !chunk.is_empty() {
                    return Ok(Some(chunk.into()));
                }
                self.row_count = rows.writer.row_count;
                self.rows = None;
            }
            if self.template.is_empty() {
                return Ok(None);
            }
            if self.template[0] != DELIMITER {
                return Ok(Some(self.take_text()));
            }
            if self.template.starts_with(ROW_COUNT_PLACEHOLDER.as_bytes()) {
                self.template = self.template.slice(ROW_COUNT_PLACEHOLDER.len()..);
                return Ok(Some(self.row_count.to_string().into()));
            }
            self.template = self.template.slice(1..);
            let handle = serde_json::from_slice::<SpooledRows>(&self.take_text());
            let handle = handle.map_err(|_| MalformedCell)?;
            self.template = self.template.slice(1..);
            let reader = self.held.0.get(&handle.id).ok_or(MalformedCell)?.read(handle);
            self.rows =
                Some(RowRenderer { reader, writer: RowWriter::new(self.format, handle.width) });
        }
    }

    /// Removes the template's text up to the next delimiter.
    fn take_text(&mut self) -> Bytes {
        let length = self.template.iter().position(|byte| *byte == DELIMITER);
        self.template.split_to(length.unwrap_or(self.template.len()))
    }
}

/// Renders the spooled rows of one statement.
struct RowRenderer {
    reader: SpoolReader,
    writer: RowWriter,
}

impl RowRenderer {
    /// Returns the next chunk, which is empty after the last one.
    async fn next_chunk(&mut self) -> Result<Vec<u8>, IncompleteResult> {
        let mut out = Vec::with_capacity(2 * CHUNK_BYTES);
        loop {
            while let Some(cell) = self.reader.next_cell()? {
                self.writer.write(&mut out, cell);
                let limit =
                    if self.writer.is_between_rows() { CHUNK_BYTES } else { CHUNK_BYTES_MAX };
                if out.len() >= limit {
                    return Ok(out);
                }
            }
            if !self.reader.next_page().await? {
                return Ok(out);
            }
        }
    }
}

/// Writes a JSON string without its quotes.
struct Unquoted;

impl serde_json::ser::Formatter for Unquoted {
    fn begin_string<W: ?Sized + io::Write>(&mut self, _: &mut W) -> io::Result<()> {
        Ok(())
    }

    fn end_string<W: ?Sized + io::Write>(&mut self, _: &mut W) -> io::Result<()> {
        Ok(())
    }
}

/// Converts cells to the JSON text of rows.
struct RowWriter {
    format: &'static RowFormat,
    width: usize,
    /// The number of complete values in the current row.
    column: usize,
    /// Whether the previous cell was a part of the current value.
    within_value: bool,
    /// The number of rows that have begun.
    row_count: u64,
}

impl RowWriter {
    fn new(format: &'static RowFormat, width: usize) -> Self {
        Self { format, width, column: 0, within_value: false, row_count: 0 }
    }

    fn is_between_rows(&self) -> bool {
        self.column == 0 && !self.within_value
    }

    fn write(&mut self, out: &mut Vec<u8>, cell: Cell<'_>) {
        let format = self.format;
        let (before, after) = match cell {
            Cell::Text(_) | Cell::TextPart(_) => format.text,
            Cell::Blob(_) | Cell::BlobPart(_) | Cell::RawText(_) => format.blob,
            Cell::Null | Cell::Integer(_) | Cell::Real(_) => ("", ""),
        };
        if self.is_between_rows() {
            self.row_count += 1;
            if self.row_count > 1 {
                out.extend_from_slice(format.separator.as_bytes());
            }
            out.extend_from_slice(format.row.0.as_bytes());
        } else if !self.within_value {
            out.push(b',');
        }
        if !self.within_value {
            out.extend_from_slice(before.as_bytes());
        }
        match cell {
            Cell::Text(text) | Cell::TextPart(text) => {
                let _ = text
                    .serialize(&mut serde_json::Serializer::with_formatter(&mut *out, Unquoted));
            }
            Cell::Blob(bytes) | Cell::BlobPart(bytes) | Cell::RawText(bytes) => {
                blob_text::append(out, format.base64, bytes);
            }
            scalar => (format.write_scalar)(out, scalar.append_to(None)),
        }
        self.within_value = cell.continues();
        if !self.within_value {
            out.extend_from_slice(after.as_bytes());
            self.column += 1;
            if self.column == self.width {
                self.column = 0;
                out.extend_from_slice(format.row.1.as_bytes());
            }
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use quorate_node::spool::CellDecoder;

    use super::*;

    /// Rows with every type, including values of several cells.
    pub(crate) fn sample_rows() -> Vec<Vec<Value>> {
        vec![
            vec![Value::Null, Value::Text("\t\"é\n".repeat(30_000)), Value::Integer(i64::MIN)],
            vec![Value::Blob(vec![251; 100_000]), Value::Real(0.1), Value::Text(String::new())],
            vec![Value::Real(f64::INFINITY), Value::Integer(1), Value::Blob(Vec::new())],
        ]
    }

    /// Renders [`sample_rows`] as if they had been spooled.
    pub(crate) fn render_sample(format: &'static RowFormat) -> String {
        let (rows, mut page, mut out) = (sample_rows(), Vec::new(), Vec::new());
        for value in rows.iter().flatten() {
            let mut rest = Some(Cell::from(value));
            while let Some(cell) = rest {
                rest = cell.encode(&mut page);
            }
        }
        let (mut decoder, mut writer) = (CellDecoder::default(), RowWriter::new(format, 3));
        decoder.push(&page);
        while let Some(cell) = decoder.next_cell().unwrap() {
            writer.write(&mut out, cell);
        }
        String::from_utf8(out).unwrap()
    }
}
