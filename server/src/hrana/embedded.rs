//! A stream without HTTP, which gives the shell the same connection semantics as a libSQL driver.

use quorate_core::engine::{Rows, Statement};

use super::holder::StreamHolder;
use super::proto::Error;
use super::stream::{Stream, StreamExecutor};
use super::transaction::TransactionState;
use crate::http::backend::Backend;
use crate::proxy::ProxyCaller;

/// Why a statement failed.
#[derive(Debug)]
pub(crate) struct StreamError {
    /// The Hrana error code.
    pub(crate) code: String,
    pub(crate) message: String,
    /// The index of the failed statement, if the failure is due to one.
    pub(crate) statement: Option<usize>,
}

impl From<Error> for StreamError {
    fn from(error: Error) -> Self {
        Self { code: error.code, message: error.message, statement: error.statement }
    }
}

/// A stream that is used from within this process.
pub(crate) struct EmbeddedStream {
    backend: Backend,
    holder: StreamHolder,
    stream: Stream,
}

impl EmbeddedStream {
    pub(crate) fn new(caller: ProxyCaller, database: &str) -> Self {
        let holder = StreamHolder::Proxied(caller.token_key());
        let stream = Stream::new(holder.clone(), database.to_owned());
        Self { backend: Backend::Cluster(caller), holder, stream }
    }

    /// Whether a transaction has begun and has not been ended by the client, even if it is lost.
    pub(crate) fn in_transaction(&self) -> bool {
        !self.stream.is_autocommit()
    }

    /// Whether a write transaction is open at the owner.
    pub(crate) fn is_writing(&self) -> bool {
        matches!(self.stream.transaction, TransactionState::Open(_))
    }

    /// Runs any one statement.
    pub(crate) async fn execute(&mut self, statement: Statement) -> Result<Rows, StreamError> {
        Ok(self.executor().statement(statement).await?)
    }

    /// Runs statements that change rows, in one request, until one fails. Requires
    /// [`Self::is_writing`].
    pub(crate) async fn execute_all(
        &mut self,
        statements: Vec<Statement>,
    ) -> Result<(), StreamError> {
        self.executor().run_steps(statements).await?;
        Ok(())
    }

    /// Rolls back the current transaction, if any.
    pub(crate) async fn roll_back(&mut self) {
        self.executor().abort_transaction().await;
    }

    fn executor(&mut self) -> StreamExecutor<'_> {
        StreamExecutor::new(&self.backend, &mut self.stream, &self.holder)
    }
}
