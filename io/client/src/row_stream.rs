//! Results of any size: streamed row by row, or collected for the calls that return all rows.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_sql::spool::INLINE_BYTES;
use quorate_sql::{Column, Rows as RawRows, SpoolId, SpooledRows, Statements};

use super::spool::{IncompleteResult, SpoolLease, SpoolReader};
use super::{Client, Error, Op, Params, RequestError, Response, Row, Statement, Value};

/// The rows of one statement, which are fetched as they are read. Memory use does not depend on
/// their number.
///
/// The statement has already finished, so a slow reader blocks nothing. The server keeps the unread
/// rows until the stream is dropped.
///
/// ```no_run
/// # use quorate_client::{Client, Error};
/// # async fn example(client: Client) -> Result<(), Error> {
/// let mut rows = client.query_stream("SELECT body FROM notes", ()).await?;
/// while let Some(row) = rows.next().await? {
///     println!("{}", row.get::<String>("body")?);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct RowStream {
    columns: Arc<[Column]>,
    source: RowSource,
}

#[derive(Debug)]
enum RowSource {
    Inline(std::vec::IntoIter<Vec<Value>>),
    Spooled(RowAssembler),
}

impl RowStream {
    /// Returns the column names.
    pub fn columns(&self) -> impl Iterator<Item = &str> {
        self.columns.iter().map(|column| column.name.as_str())
    }

    /// Returns the next row, or `None` after the last one. Safe to cancel.
    ///
    /// # Errors
    /// [`RequestError::Unavailable`] if the server that holds the rows has failed. All later calls
    /// fail too; run the query again.
    pub async fn next(&mut self) -> Result<Option<Row>, Error> {
        let values = match &mut self.source {
            RowSource::Inline(rows) => rows.next(),
            RowSource::Spooled(rows) => rows.next().await.map_err(|error| unavailable(&error))?,
        };
        Ok(values.map(|values| Row::new(Arc::clone(&self.columns), values)))
    }
}

/// Assembles rows from the cells of a spool.
#[derive(Debug)]
pub struct RowAssembler {
    reader: SpoolReader,
    width: usize,
    /// The complete values of the current row.
    row: Vec<Value>,
    /// The parts of the current value so far.
    partial: Option<Value>,
}

impl RowAssembler {
    /// Starts reading `rows`; see [`SpoolLease::read`].
    #[must_use]
    pub fn new(lease: &SpoolLease, rows: SpooledRows) -> Self {
        Self { reader: lease.read(rows), width: rows.width, row: Vec::new(), partial: None }
    }

    /// Returns the next row, or `None` after the last one.
    ///
    /// # Errors
    /// The spool or its holder was lost.
    pub async fn next(&mut self) -> Result<Option<Vec<Value>>, IncompleteResult> {
        loop {
            while let Some(cell) = self.reader.next_cell()? {
                let value = cell.append_to(self.partial.take());
                if cell.continues() {
                    self.partial = Some(value);
                    continue;
                }
                self.row.push(value);
                if self.row.len() == self.width {
                    let next = Vec::with_capacity(self.width);
                    return Ok(Some(std::mem::replace(&mut self.row, next)));
                }
            }
            if !self.reader.next_page().await? {
                return Ok(None);
            }
        }
    }
}

impl Client {
    /// Like [`Client::query`], but fetches the rows as they are read. The client's timeout applies
    /// to the statement and to each fetch separately.
    ///
    /// # Errors
    /// See [`enum@Error`].
    pub async fn query_stream(&self, sql: &str, params: impl Params) -> Result<RowStream, Error> {
        let op = Op::Read(self.read_consistency.into());
        let response = self.send_spooling(vec![params.statement(sql)], op).await;
        Ok(self.row_stream(response.reply.into_rows()?))
    }

    /// Sends a request whose results may be spooled.
    pub(super) async fn send_spooling(&self, statements: Vec<Statement>, op: Op) -> Response {
        let mut transaction = Statements::new(statements);
        transaction.inline_bytes = Some(INLINE_BYTES);
        self.send(op, transaction).await
    }

    /// Streams the first of `results`.
    pub(super) fn row_stream(&self, results: Vec<RawRows>) -> RowStream {
        let result = results.into_iter().next().unwrap_or_default();
        let source = match result.spooled {
            Some(rows) => RowSource::Spooled(RowAssembler::new(&self.lease(rows.id), *rows)),
            None => RowSource::Inline(result.rows.into_iter()),
        };
        RowStream { columns: result.columns.into(), source }
    }

    /// Replaces each handle in `results` with its rows.
    pub(super) async fn fetch_spooled(
        &self,
        mut results: Vec<RawRows>,
    ) -> Result<Vec<RawRows>, Error> {
        let mut leases = BTreeMap::new();
        for result in &mut results {
            let Some(handle) = result.spooled.take() else { continue };
            let lease = leases.entry(handle.id).or_insert_with(|| self.lease(handle.id));
            let mut rows = RowAssembler::new(lease, *handle);
            while let Some(row) = rows.next().await.map_err(|error| unavailable(&error))? {
                result.rows.push(row);
            }
        }
        Ok(results)
    }

    /// Takes responsibility for a spool that a response to [`Client::send`] names.
    ///
    /// # Panics
    /// If called outside a Tokio runtime.
    #[must_use]
    pub fn lease(&self, id: SpoolId) -> SpoolLease {
        let client = self.clone();
        SpoolLease::new(id, move |op| {
            let client = client.clone();
            async move { client.send(op, Statements::default()).await }
        })
    }
}

fn unavailable(error: &IncompleteResult) -> Error {
    Error::Shard(RequestError::Unavailable(error.to_string()))
}
