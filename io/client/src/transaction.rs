//! Interactive transactions, which stay open across several requests of a client.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering};

use quorate_sql::{
    Loss, Op, PendingReads, Reply, RequestError, Rows as RawRows, Statement, StepCount,
    TransactionId, TransactionKey, TransactionMode,
};

use super::{Client, Error, FromRow, Params, RowStream, Rows, WriteResult, first_result};

/// Returns a key that no other transaction has, in this process or very likely in any other.
#[must_use]
pub fn transaction_key() -> TransactionKey {
    static NEXT: LazyLock<AtomicU64> = LazyLock::new(|| {
        // The standard library seeds each hasher from the operating system.
        std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), ()).into()
    });
    TransactionKey(NEXT.fetch_add(1, Ordering::Relaxed))
}

/// Sends a request when it is dropped, unless that has been taken out.
#[derive(Debug)]
struct Cleanup(Client, Option<Op>);

impl Drop for Cleanup {
    fn drop(&mut self) {
        if let Some(op) = self.1.take() {
            self.0.send_detached(op);
        }
    }
}

/// An interactive transaction that is open on the shard's owner. Created by [`Client::begin`].
/// Dropping it rolls it back.
#[derive(Debug)]
pub struct Transaction {
    client: Client,
    id: TransactionId,
    steps: StepCount,
    pending_reads: PendingReads,
    /// False while a call is in flight, and after one has failed with an unknown outcome or was
    /// canceled.
    is_usable: bool,
    rollback: Cleanup,
}

impl Transaction {
    pub(super) async fn begin(client: Client, mode: TransactionMode) -> Result<Self, Error> {
        let key = transaction_key();
        let mut rollback = Cleanup(client.clone(), Some(Op::Abandon(key)));
        let reply = client.send_spooling(Vec::new(), Op::Begin(key, mode)).await.reply;
        let Reply::Began { transaction: id, .. } = reply else {
            rollback.1 = None;
            return Err(reply.into_rows().err().unwrap_or(RequestError::OutcomeUnknown).into());
        };
        rollback.1 = Some(Op::Rollback(id));
        let pending_reads = PendingReads::default();
        Ok(Self { client, id, steps: 0, pending_reads, is_usable: true, rollback })
    }

    /// Runs a statement in the transaction. It sees the transaction's earlier changes.
    ///
    /// # Errors
    /// See [`enum@Error`]. The transaction remains open after [`Error::Sql`] and
    /// [`Error::TimedOut`]. After [`RequestError::TransactionLost`] it has been rolled back.
    pub async fn query(&mut self, sql: &str, params: impl Params) -> Result<Rows, Error> {
        let results = self.step(params.statement(sql)).await?;
        Ok(first_result(self.client.fetch_spooled(results).await?))
    }

    /// Like [`Transaction::query`], but fetches the rows as they are read. The stream stays
    /// readable after the transaction has ended.
    ///
    /// # Errors
    /// As [`Transaction::query`].
    pub async fn query_stream(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<RowStream, Error> {
        let results = self.step(params.statement(sql)).await?;
        Ok(self.client.row_stream(results))
    }

    async fn step(&mut self, statement: Statement) -> Result<Vec<RawRows>, Error> {
        self.start_call()?;
        let response =
            self.client.send_spooling(vec![statement], Op::Step(self.id, self.steps)).await;
        self.pending_reads.on_step(&response);
        let reply = response.reply;
        self.steps += u64::from(reply.completes_step());
        self.is_usable = reply.completes_step()
            || matches!(
                reply.error(),
                Some(RequestError::GaveUp(_) | RequestError::TooLarge { .. })
            );
        Ok(reply.into_rows()?)
    }

    /// Runs a statement that may write. The result contains the returned rows and the number of
    /// rows changed.
    ///
    /// # Errors
    /// As [`Transaction::query`].
    pub async fn execute(&mut self, sql: &str, params: impl Params) -> Result<Rows, Error> {
        self.query(sql, params).await
    }

    /// Runs a statement and converts each row to `T`, usually a tuple.
    ///
    /// # Errors
    /// As [`Transaction::query`], and [`Error::Column`] if a row cannot be converted.
    pub async fn fetch<T: FromRow>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<Vec<T>, Error> {
        self.query(sql, params).await?.fetch()
    }

    /// Runs a statement that must return exactly one row.
    ///
    /// # Errors
    /// As [`Transaction::fetch`], and [`Error::NotOneRow`] if there is no row or more than one.
    pub async fn fetch_one<T: FromRow>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<T, Error> {
        self.query(sql, params).await?.fetch_one()
    }

    /// Runs a statement that must return at most one row.
    ///
    /// # Errors
    /// As [`Transaction::fetch`], and [`Error::NotOneRow`] if there is more than one row.
    pub async fn fetch_optional<T: FromRow>(
        &mut self,
        sql: &str,
        params: impl Params,
    ) -> Result<Option<T>, Error> {
        self.query(sql, params).await?.fetch_optional()
    }

    /// Commits the transaction exactly once.
    ///
    /// # Errors
    /// See [`enum@Error`]. The transaction is closed after any error. It may have committed after
    /// [`Error::OutcomeUnknown`], and it has committed after [`RequestError::CommittedBelowQuorum`]
    /// or [`RequestError::AlreadyDone`]. After any other error it was rolled back.
    pub async fn commit(mut self) -> Result<WriteResult, Error> {
        self.start_call()?;
        let (position, rows) =
            self.client.run(Vec::new(), Op::Commit(self.id, self.steps, None, false)).await?;
        self.rollback.1 = None;
        Ok(WriteResult { lsn: position.index.0, rows: first_result(rows) })
    }

    /// Rolls back the transaction.
    ///
    /// # Errors
    /// [`enum@Error`] if no server was reached in time. The owner then aborts the transaction after
    /// its own timeout. [`RequestError::TransactionLost`] if the transaction may have read the
    /// changes of an earlier holder of the write lock that did not commit. It has then been rolled
    /// back too.
    pub async fn rollback(mut self) -> Result<(), Error> {
        self.rollback.1 = None;
        let response = self.client.send_spooling(Vec::new(), Op::Rollback(self.id)).await;
        let checked = self.pending_reads.check_rollback(&response).map_err(RequestError::lost);
        Ok(response.reply.into_rows().and(checked)?)
    }

    fn start_call(&mut self) -> Result<(), Error> {
        if !std::mem::take(&mut self.is_usable) {
            let reason = "an earlier call in the transaction failed or was canceled before its \
                          response arrived";
            return Err(RequestError::lost(Loss::aborted(reason)).into());
        }
        Ok(())
    }
}
