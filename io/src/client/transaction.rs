//! Interactive transactions.

use quorate_core::client::{ClientResponse, RequestKind};
use quorate_core::sql::{RequestError, Statement, TransactionId};

use super::{Client, Error, FromRow, Params, RowStream, Rows, WriteResult, first_result};

/// An interactive transaction that is open on the shard's owner. Created by [`Client::begin`].
/// Dropping it rolls it back.
#[derive(Debug)]
pub struct Transaction {
    client: Client,
    id: TransactionId,
    state: State,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum State {
    Open,
    /// A call is in flight, or it failed or was canceled with an unknown outcome.
    InFlight,
    Closed,
}

impl Transaction {
    pub(super) async fn begin(client: Client) -> Result<Self, Error> {
        let response = client.call(Vec::new(), RequestKind::Begin).await?;
        let reason = "the server's response contains no transaction id".to_owned();
        let id = response.transaction.ok_or(Error::OutcomeUnknown { last_error: reason })?;
        Ok(Self { client, id, state: State::Open })
    }

    /// Runs a statement in the transaction. It sees the transaction's earlier changes.
    ///
    /// # Errors
    /// See [`enum@Error`]. The transaction remains open after [`Error::Sql`] and
    /// [`Error::TimedOut`]. After [`RequestError::TransactionLost`] it has been rolled back.
    pub async fn query(&mut self, sql: &str, params: impl Params) -> Result<Rows, Error> {
        let statement = params.statement(sql);
        self.start_call()?;
        let answer = self.client.call(vec![statement], RequestKind::Step(self.id)).await;
        self.end_call(&answer);
        answer.map(|response| first_result(response.rows))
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
        let statement = params.statement(sql);
        self.start_call()?;
        let answer = self.client.stream(statement, RequestKind::Step(self.id)).await;
        self.end_call(&answer);
        answer
    }

    fn end_call<T>(&mut self, answer: &Result<T, Error>) {
        self.state = match answer {
            Ok(_) | Err(Error::Sql(_) | Error::TimedOut { .. } | Error::TooLarge { .. }) => {
                State::Open
            }
            Err(Error::Shard(RequestError::TransactionLost { .. })) => State::Closed,
            Err(_) => State::InFlight,
        };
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
        let ClientResponse { position, rows, .. } =
            self.client.call(Vec::new(), RequestKind::Finish(self.id)).await?;
        self.state = State::Closed;
        Ok(WriteResult { lsn: position.index.0, rows: first_result(rows) })
    }

    /// Rolls back the transaction.
    ///
    /// # Errors
    /// [`enum@Error`] if no server was reached in time. The owner then aborts the transaction after
    /// its own timeout.
    pub async fn rollback(mut self) -> Result<(), Error> {
        if self.state == State::Closed {
            return Ok(());
        }
        self.state = State::Closed;
        self.client.call(Vec::new(), RequestKind::Abandon(self.id)).await.map(|_| ())
    }

    fn start_call(&mut self) -> Result<(), Error> {
        if self.state != State::Open {
            let reason = "an earlier call in the transaction failed or was canceled before its \
                          response arrived";
            return Err(Error::Shard(RequestError::TransactionLost { reason: reason.to_owned() }));
        }
        self.state = State::InFlight;
        Ok(())
    }
}

impl Drop for Transaction {
    fn drop(&mut self) {
        if self.state != State::Closed {
            self.client.send_detached(Vec::<Statement>::new(), RequestKind::Abandon(self.id));
        }
    }
}
