//! Carries a connection's requests to its backend, and ends the wait for those that are cancelled.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_client::spool::SpoolLease;
use quorate_sql::connection::{ConnectionError, Transport};
use quorate_sql::spool::INLINE_BYTES;
use quorate_sql::{
    Consistency, Op, RequestError, Response, SpoolId, Statement, Statements, TransactionKey,
};

use crate::Backend;
use crate::cancel::Cancellation;
use crate::error::{Code, Error};

pub(crate) struct Link {
    backend: Arc<dyn Backend>,
    pub(crate) cancellation: Cancellation,
    /// The spools that the results of the current statements refer to.
    pub(crate) leases: BTreeMap<SpoolId, SpoolLease>,
}

impl Link {
    pub(crate) fn new(backend: Arc<dyn Backend>, cancellation: Cancellation) -> Self {
        Self { backend, cancellation, leases: BTreeMap::new() }
    }

    /// Fails if the database does not exist, or the client may not read it.
    pub(crate) async fn check_database(&self) -> Result<(), Error> {
        let probe = Statements::new(vec![Statement::new("SELECT 1")]);
        let response =
            self.backend.send(Op::Read(Consistency::Local), probe, Cancellation::default()).await;
        response.reply.into_rows().map(drop).map_err(|error| self.error(&error.into()))
    }

    pub(crate) fn error(&self, error: &ConnectionError) -> Error {
        let error = Error::of(error, |it| self.backend.describe_error(it));
        // A cancelled statement may have taken its transaction with it, which must not be repeated.
        let is_interruption = [Code::RETRY, Code::CANCELLED].contains(&error.code);
        if is_interruption && self.cancellation.is_requested() { Error::cancelled() } else { error }
    }

    pub(crate) fn check_not_cancelled(&self) -> Result<(), Error> {
        if self.cancellation.is_requested() { Err(Error::cancelled()) } else { Ok(()) }
    }

    fn lease(&self, id: SpoolId) -> SpoolLease {
        let backend = Arc::clone(&self.backend);
        SpoolLease::new(id, move |op| {
            let backend = Arc::clone(&backend);
            async move { backend.send(op, Statements::default(), Cancellation::default()).await }
        })
    }
}

impl Transport for Link {
    async fn send(&mut self, op: Op, mut statements: Statements) -> Response {
        (statements.inline_bytes, statements.raw_text) = (Some(INLINE_BYTES), true);
        // The client must learn whether a commit was applied, and a rollback must get through.
        let must_finish = op.may_commit() || matches!(op, Op::Rollback(_) | Op::Abandon(_));
        let begins = op.begins();
        let sent = self.backend.send(op, statements, self.cancellation.clone());
        let response = tokio::select! {
            biased;
            response = sent => response,
            () = self.cancellation.requested(), if !must_finish => {
                if let Some(key) = begins {
                    self.backend.send(Op::Abandon(key), Statements::default(), Cancellation::default()).await;
                }
                RequestError::Cancelled.into()
            }
        };
        for id in response.reply.rows().iter().filter_map(|rows| Some(rows.spooled.as_ref()?.id)) {
            if !self.leases.contains_key(&id) {
                self.leases.insert(id, self.lease(id));
            }
        }
        response
    }

    fn transaction_key(&mut self) -> TransactionKey {
        quorate_client::transaction_key()
    }
}
