//! A stream without HTTP, which gives the shell the same connection semantics as a libSQL driver.

use quorate_client::spool::RowAssembler;
use quorate_node::sql::{Rows, Statement, Value};

use super::proto::Error;
use super::stream::{Stream, StreamExecutor, StreamState, values_bytes};
use crate::gateway::Backend;
use crate::gateway::remote::ProxyCaller;

/// A batch of spooled rows ends with the row that reaches this size.
const BATCH_BYTES: usize = 4 * 1024 * 1024;
/// The most rows in one batch.
pub const BATCH_ROWS_MAX: usize = 10_000;

/// Why a statement failed.
#[derive(Debug)]
pub struct StreamError {
    /// The Hrana error code.
    pub code: String,
    pub message: String,
    /// The index of the failed statement, if the failure is due to one.
    pub statement: Option<usize>,
}

impl From<Error> for StreamError {
    fn from(error: Error) -> Self {
        Self { code: error.code, message: error.message, statement: error.statement }
    }
}

/// The result of a statement, whose rows may still be on a server.
pub struct StreamedRows {
    /// The columns and counts, and the rows that have arrived but have not been returned.
    pub head: Rows,
    spooled: Option<RowAssembler>,
}

impl StreamedRows {
    /// Returns a bounded number of further rows, or none at the end.
    pub async fn next_batch(&mut self) -> Result<Vec<Vec<Value>>, StreamError> {
        let (mut batch, mut bytes) = (std::mem::take(&mut self.head.rows), 0);
        while let Some(spooled) = &mut self.spooled
            && batch.len() < BATCH_ROWS_MAX
            && bytes < BATCH_BYTES
        {
            match spooled.next().await.map_err(Error::incomplete)? {
                Some(row) => {
                    bytes += values_bytes(&row);
                    batch.push(row);
                }
                None => self.spooled = None,
            }
        }
        Ok(batch)
    }
}

/// A stream that is used from within this process.
pub struct EmbeddedStream {
    backend: Backend,
    stream: Stream,
}

impl EmbeddedStream {
    pub fn new(caller: ProxyCaller, database: &str) -> Self {
        let backend = Backend::Cluster(caller);
        let mut stream = Stream::new(backend.clone(), database.to_owned(), StreamState::default());
        stream.raw_text = true;
        Self { backend, stream }
    }

    /// Whether a transaction has begun and has not been ended by the client, even if it is lost.
    pub fn in_transaction(&self) -> bool {
        !self.stream.state.connection.is_autocommit()
    }

    /// Whether a write transaction is open at the owner.
    pub fn is_writing(&self) -> bool {
        self.stream.state.connection.is_writing()
    }

    /// Runs any one statement.
    pub async fn execute(&mut self, statement: Statement) -> Result<StreamedRows, StreamError> {
        let mut executor = self.executor();
        let result = executor.statement(statement).await;
        if executor.commit_error.is_some() {
            // The shell must not claim later that it has rolled the transaction back.
            executor.connection.leave_failed_commit();
        }
        let mut head = result?;
        let Some(handle) = head.spooled.take() else {
            return Ok(StreamedRows { head, spooled: None });
        };
        let spooled = executor
            .finish()
            .read(*handle)
            .ok_or_else(|| Error::incomplete("the result is lost"))?;
        Ok(StreamedRows { head, spooled: Some(spooled) })
    }

    /// Runs statements that change rows, in one request, until one fails, and returns the number
    /// of changed rows. Requires [`Self::is_writing`].
    pub async fn execute_all(&mut self, statements: Vec<Statement>) -> Result<u64, StreamError> {
        Ok(self.executor().execute_all(statements).await?.iter().map(|rows| rows.affected).sum())
    }

    /// Rolls back the current transaction, if any.
    pub async fn roll_back(&mut self) {
        self.executor().roll_back().await;
    }

    fn executor(&mut self) -> StreamExecutor<'_> {
        StreamExecutor::new(&self.backend, &mut self.stream)
    }
}
