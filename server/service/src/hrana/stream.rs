//! A Hrana stream: a [`Connection`] to one database, and the SQL that its client has stored.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::time::Duration;

use quorate_node::connection::{BatchError, Connection, ConnectionError, Transport};
use quorate_node::spool::INLINE_BYTES;
use quorate_node::sql::{
    Op, Request, RequestError, Response, Rows, Statement, StatementKind, Statements,
    TransactionKey, Value, lexer,
};
use serde::{Deserialize, Serialize};

use super::lookahead::{Beginning, EquivalentBatch, WholeTransaction};
use super::pipeline::PreparedRequest;
use super::proto::{
    Batch, DescribedColumn, Description, Error, Parameter, SqlText, Stmt, StmtResult,
    StreamRequest, StreamResponse,
};
use super::stored_sql::StoredSql;
use crate::gateway::Backend;
use crate::gateway::results::HeldResults;

/// Timeout for authenticating a client and for cleaning up after one.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum total size of a stream's stored SQL. The JavaScript driver stores 30 texts of up to 5000
/// UTF-16 units each.
const STORED_BYTES_MAX: usize = 512 * 1024;
/// Maximum total size of the stored SQL that one request uses.
const STORED_USE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Once a response has this many bytes in memory, all further results except small ones are spooled.
const SPOOL_AFTER_BYTES: usize = 16 * 1024 * 1024;
const SMALL_RESULT_BYTES: u32 = 16 * 1024;
/// Once a response has this many bytes in memory, further statements are rejected.
pub(super) const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;
/// After this many of its transactions have not run as a batch, a request stops looking ahead, and the
/// others take the lock. Each could otherwise search all the rest of the request in vain.
const LOOKAHEAD_MISSES_MAX: usize = 32;

/// What a stream keeps from one request to the next.
#[derive(Default, PartialEq, Debug, Serialize, Deserialize)]
pub(super) struct StreamState {
    pub(super) connection: Connection,
    pub(super) stored: StoredSql,
    /// The last statement was a commit that failed.
    has_failed_commit: bool,
}

impl StreamState {
    /// Prepares for HTTP requests, which a driver sends again if it misses their response.
    pub(super) fn expect_requests(&mut self, requests: &[StreamRequest]) {
        self.expect_commit_if(|state| requests.iter().any(|request| state.commits(request)));
    }

    /// Like [`Self::expect_requests`], for the batch of a cursor.
    pub(super) fn expect_batch(&mut self, batch: &Batch) {
        self.expect_commit_if(|state| state.batch_commits(batch));
    }

    fn expect_commit_if(&mut self, commits: impl FnOnce(&Self) -> bool) {
        if !self.connection.is_autocommit() && commits(self) {
            self.connection.expect_repeated_commit();
        }
    }

    fn commits(&self, request: &StreamRequest) -> bool {
        match request {
            StreamRequest::Execute { stmt } => self.text_commits(&stmt.text),
            StreamRequest::Batch { batch } => self.batch_commits(batch),
            StreamRequest::Sequence(text) => self.text_commits(text),
            // A later request of the pipeline may run it.
            StreamRequest::StoreSql { sql, .. } => self.script_commits(sql),
            StreamRequest::Close
            | StreamRequest::Describe(_)
            | StreamRequest::CloseSql { .. }
            | StreamRequest::GetAutocommit => false,
        }
    }

    fn batch_commits(&self, batch: &Batch) -> bool {
        batch.steps.iter().any(|step| self.text_commits(&step.stmt.text))
    }

    fn text_commits(&self, text: &SqlText) -> bool {
        self.stored.resolve(text).is_ok_and(|sql| self.script_commits(sql))
    }

    fn script_commits(&self, script: &str) -> bool {
        lexer::Script(script).any(|sql| self.connection.is_commit(sql))
    }
}

/// A stream that is in use in this process. Dropping it rolls back its transaction.
pub(super) struct Stream {
    backend: Backend,
    database: String,
    pub(super) state: StreamState,
    /// The client has closed the stream.
    is_closed: bool,
    /// See [`Statements::raw_text`]. JSON cannot carry such text.
    pub(super) raw_text: bool,
}

impl Stream {
    pub(super) fn new(backend: Backend, database: String, state: StreamState) -> Self {
        Self { backend, database, state, is_closed: false, raw_text: false }
    }

    /// Takes the state of a stream that the client will continue.
    pub(super) fn suspend(mut self) -> Option<StreamState> {
        (!self.is_closed).then(|| std::mem::take(&mut self.state))
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        // Best effort: if the request is lost, the transaction ends once it is idle.
        if let Some(op) = self.state.connection.abandon()
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let (backend, database) = (self.backend.clone(), std::mem::take(&mut self.database));
            let transaction = Statements::default();
            let request = Request { database, shard: None, op, transaction, timeout: TIMEOUT };
            runtime.spawn(async move { backend.sql(request).await });
        }
    }
}

/// The approximate size of values in a response, in bytes.
pub fn values_bytes(values: &[Value]) -> usize {
    values.iter().map(|value| 8 + value.bytes() - size_of::<Value>()).sum()
}

/// Sends the requests of a stream during one HTTP or WebSocket request.
struct StreamTransport<'r> {
    /// Has the credentials of this request, which may be newer than those of the stream.
    backend: &'r Backend,
    database: &'r str,
    /// The spools that the results so far refer to.
    held: HeldResults,
    /// Approximate size of the response so far, in bytes.
    response_bytes: usize,
    raw_text: bool,
}

impl Transport for StreamTransport<'_> {
    async fn send(&mut self, op: Op, mut transaction: Statements) -> Response {
        transaction.raw_text = self.raw_text;
        let has_room = self.response_bytes < SPOOL_AFTER_BYTES;
        transaction.inline_bytes = Some(if has_room { INLINE_BYTES } else { SMALL_RESULT_BYTES });
        let (database, timeout) = (self.database.to_owned(), self.backend.request_timeout());
        let response =
            self.backend.sql(Request { database, shard: None, op, transaction, timeout }).await;
        self.held.hold(self.backend, (self.database, None), &response.reply);
        for result in response.reply.rows() {
            self.response_bytes +=
                64 + result.rows.iter().map(|row| values_bytes(row)).sum::<usize>();
        }
        response
    }

    fn transaction_key(&mut self) -> TransactionKey {
        quorate_client::transaction_key()
    }
}

/// Executes one HTTP or WebSocket request on a stream.
pub(super) struct StreamExecutor<'r> {
    pub(super) connection: &'r mut Connection,
    stored: &'r mut StoredSql,
    has_failed_commit: &'r mut bool,
    is_closed: &'r mut bool,
    transport: StreamTransport<'r>,
    /// Total size of the SQL referenced by the request so far, in bytes.
    sql_bytes: usize,
    /// The number of statements that the request has run so far.
    pub(super) statement_count: usize,
    /// The error of the last statement that was run, if that was a commit.
    pub(super) commit_error: Option<Error>,
    /// The results of the next statements, which have run already as part of a whole transaction.
    ahead: VecDeque<Result<Rows, Error>>,
    /// The number of transactions that the request has begun and not run as a batch.
    lookahead_misses: usize,
    /// The last failure of a whole transaction that none of its statements has caused.
    pub(super) request_failure: Option<Error>,
}

impl<'r> StreamExecutor<'r> {
    pub(super) fn new(backend: &'r Backend, stream: &'r mut Stream) -> Self {
        let Stream { database, state, is_closed, raw_text, .. } = stream;
        let StreamState { connection, stored, has_failed_commit } = state;
        let held = HeldResults::default();
        let transport =
            StreamTransport { backend, database, held, response_bytes: 0, raw_text: *raw_text };
        let (sql_bytes, statement_count, commit_error) = Default::default();
        Self {
            connection,
            stored,
            has_failed_commit,
            is_closed,
            transport,
            sql_bytes,
            statement_count,
            commit_error,
            ahead: VecDeque::new(),
            lookahead_misses: 0,
            request_failure: None,
        }
    }

    /// Ends the request, and returns the spools that its results refer to.
    pub(super) fn finish(self) -> HeldResults {
        self.transport.held
    }

    /// Resolves SQL text. Each use of stored SQL counts against a limit, so that a small request
    /// cannot cause unbounded work.
    ///
    /// # Errors
    /// The text does not exist or exceeds the limit. This is checked before the text is processed.
    fn sql<'s>(&'s mut self, source: &'s SqlText) -> Result<&'s str, Error> {
        let sql = self.stored.resolve(source)?;
        if source.sql.is_some() {
            return Ok(sql);
        }
        self.sql_bytes = self.sql_bytes.saturating_add(sql.len());
        if self.sql_bytes > STORED_USE_BYTES_MAX {
            let message = format!(
                "request references more than {STORED_USE_BYTES_MAX} bytes of stored SQL, counting each \
                 use; this statement was not executed. Send it in another request"
            );
            return Err(Error::new("SQLITE_TOOBIG", message));
        }
        Ok(sql)
    }

    /// Like [`Self::sql`], without copying a text that is not stored.
    pub(super) fn owned_sql(&mut self, source: SqlText) -> Result<String, Error> {
        match source {
            SqlText { sql: Some(sql), sql_id: None } => Ok(sql),
            source => self.sql(&source).map(str::to_owned),
        }
    }

    pub(super) fn store_sql(&mut self, id: i32, sql: String) -> Result<(), Error> {
        self.stored.store(id, sql, STORED_BYTES_MAX)
    }

    pub(super) fn close_sql(&mut self, id: i32) {
        self.stored.close(id);
    }

    /// Builds a statement with its arguments, checking that it is a single statement.
    pub(super) fn prepare(&mut self, stmt: Stmt) -> Result<Statement, Error> {
        let sql = self.owned_sql(stmt.text)?;
        match lexer::Script(&sql).take(2).count() {
            1 => {}
            0 => return Err(no_statement()),
            _ => {
                let message = "the SQL text contains a second statement; send one at a time";
                return Err(Error::new("SQL_MANY_STATEMENTS", message));
            }
        }
        let args = stmt.args.unwrap_or_default().into_iter().map(|value| value.0).collect();
        let named = stmt.named_args.unwrap_or_default();
        let named = named.into_iter().map(|arg| (arg.name, arg.value.0)).collect();
        Ok(Statement { sql, args, named, ..Statement::default() })
    }

    /// Executes a request that is not part of a pipeline.
    pub(super) async fn request(
        &mut self,
        request: StreamRequest,
    ) -> Result<StreamResponse, Error> {
        PreparedRequest::new(self, request).run(self, &[]).await
    }

    /// Fails if the stream has been closed.
    pub(super) fn check_open(&self) -> Result<(), Error> {
        if *self.is_closed {
            let message = "the stream was closed by an earlier request of this pipeline";
            return Err(Error::new("STREAM_CLOSED", message));
        }
        Ok(())
    }

    /// Closes the stream, and rolls back its transaction.
    pub(super) async fn close(&mut self) {
        *self.is_closed = true;
        self.roll_back().await;
    }

    /// Whether no transaction is open after the statements whose results have been taken.
    pub(super) fn is_autocommit(&self) -> bool {
        self.ahead.is_empty() && self.connection.is_autocommit()
    }

    /// Executes one statement on the stream's connection, and notes whether the client wants its
    /// rows.
    pub(super) async fn execute(&mut self, stmt: Stmt) -> Result<StmtResult, Error> {
        let without_rows = stmt.want_rows == Some(false);
        let statement = self.prepare(stmt)?;
        let started = std::time::Instant::now();
        let rows = self.statement(statement).await?;
        Ok(StmtResult { rows, without_rows, duration: started.elapsed() })
    }

    /// Returns a statement's parameters, columns and kind without running it.
    pub(super) async fn describe(&mut self, sql: &str) -> Result<Description, Error> {
        self.check_response_size()?;
        // A driver may prepare text with several statements. It runs only the first.
        let sql = lexer::Script(sql).next().map(str::to_owned);
        let described = self
            .connection
            .describe(&mut self.transport, Statement::new(sql.ok_or_else(no_statement)?))
            .await;
        let Rows { columns, description, .. } = described.map_err(|error| self.error(&error))?;
        let description = description.unwrap_or_default();
        let cols =
            columns.into_iter().map(|it| DescribedColumn { name: it.name, decltype: it.decltype });
        Ok(Description {
            params: description.parameters.into_iter().map(|name| Parameter { name }).collect(),
            cols: cols.collect(),
            is_explain: description.is_explain,
            is_readonly: !description.writes,
        })
    }

    /// The whole transaction that `next` begins, if it begins one. `upcoming` returns the statements that
    /// follow it in the request if all succeed.
    pub(super) fn look_ahead<'s, I: Iterator<Item = Cow<'s, Statement>>>(
        &mut self,
        next: &Statement,
        upcoming: impl FnOnce() -> I,
    ) -> Option<WholeTransaction> {
        if !self.ahead.is_empty() || self.check_response_size().is_err() {
            return None;
        }
        let beginning = Beginning::of(next, self.connection)?;
        self.lookahead_misses += 1;
        if self.lookahead_misses > LOOKAHEAD_MISSES_MAX {
            return Some(beginning.unknown_transaction());
        }
        beginning.whole_transaction(upcoming())
    }

    /// Runs the statement for which [`Self::look_ahead`] has returned `whole`. `rolls_back` says whether
    /// the request goes on with `ROLLBACK` if the statement at a place in that transaction fails.
    pub(super) async fn statement_of(
        &mut self,
        whole: Option<WholeTransaction>,
        statement: Statement,
        rolls_back: &(dyn Fn(usize) -> bool + Sync),
    ) -> Result<Rows, Error> {
        if let Some(whole) = whole {
            Box::pin(self.run_ahead(whole, &statement, rolls_back)).await;
        }
        self.statement(statement).await
    }

    /// Runs a whole transaction as a batch, or else begins it with the lock if it needs that. Leaves the
    /// results of the statements that it has run in [`Self::ahead`].
    async fn run_ahead(
        &mut self,
        WholeTransaction { needs_lock, batch }: WholeTransaction,
        begin: &Statement,
        rolls_back: &(dyn Fn(usize) -> bool + Sync),
    ) {
        let before = self.connection.clone();
        if let Some(EquivalentBatch { mode, statements, places }) = batch {
            // `BEGIN` ends a transaction that has failed.
            self.roll_back().await;
            match self.connection.execute_batch(&mut self.transport, mode, statements).await {
                Ok(results) => {
                    self.lookahead_misses -= 1;
                    let results = results.into_iter().chain([Rows::default()]);
                    let placed = places.into_iter().zip(results);
                    return placed.for_each(|(place, rows)| self.put_ahead(place, Ok(rows)));
                }
                Err(BatchError { statement: None, error }) => return self.fail_ahead(&error),
                // The earlier statements are rolled back, so they report no changes.
                Err(BatchError { statement: Some(index), error })
                    if let Some(&place) = places.get(index)
                        && rolls_back(place) =>
                {
                    return self.put_ahead(place, Err(self.error(&error)));
                }
                // As in SQLite, the earlier statements must keep their effects in an open transaction.
                // The batch has applied nothing, so they can run again.
                Err(_) => self.connection.clone_from(&before),
            }
        }
        if needs_lock {
            match self.connection.begin_with_lock(&mut self.transport, begin.clone()).await {
                Ok(()) => self.put_ahead(0, Ok(Rows::default())),
                // The client's own `BEGIN` may be allowed, and then only its writes fail.
                Err(ConnectionError::Request(RequestError::Denied(_))) => *self.connection = before,
                Err(error) => self.fail_ahead(&error),
            }
        }
    }

    /// Sets the result of the statement at `place` in a whole transaction. Earlier ones that have none
    /// get an empty one.
    fn put_ahead(&mut self, place: usize, result: Result<Rows, Error>) {
        self.ahead.resize_with(place, || Ok(Rows::default()));
        self.ahead.push_back(result);
    }

    /// Reports the failure of a whole transaction at its first statement. After an error at `BEGIN`,
    /// the client would not expect that it has to send `ROLLBACK`.
    fn fail_ahead(&mut self, error: &ConnectionError) {
        let error = self.error(error);
        self.request_failure = Some(error.clone());
        self.put_ahead(1, Err(error));
    }

    /// Runs any one statement.
    pub(super) async fn statement(&mut self, statement: Statement) -> Result<Rows, Error> {
        self.statement_count += 1;
        if let Some(result) = self.ahead.pop_front() {
            (self.commit_error, *self.has_failed_commit) = (None, false);
            return result;
        }
        if let Err(error) = self.check_response_size()
            && !matches!(statement.kind(), StatementKind::Commit | StatementKind::Rollback)
        {
            return Err(error);
        }
        let commits = !self.connection.is_autocommit() && self.connection.is_commit(&statement.sql);
        // A client that tracks its transaction by itself may take a failed commit for the end of
        // it. Knex 3.3.0 then returns the stream to its pool, without a rollback.
        // See `tests/upstream/knex-pools-connection-after-failed-commit.sh`.
        let has_seen_failure = *self.has_failed_commit && self.commit_error.is_none();
        if has_seen_failure && !commits && !self.connection.sees_autocommit() {
            self.connection.leave_failed_commit();
        }
        let result = self.connection.execute(&mut self.transport, statement).await;
        let result = result.map_err(|error| self.error(&error));
        self.commit_error = if commits { result.as_ref().err().cloned() } else { None };
        *self.has_failed_commit = self.commit_error.is_some();
        result
    }

    /// Runs statements in one request until one fails, under the conditions of
    /// [`Connection::execute_all`].
    pub(super) async fn execute_all(
        &mut self,
        statements: Vec<Statement>,
    ) -> Result<Vec<Rows>, Error> {
        let result = self.connection.execute_all(&mut self.transport, statements).await;
        result.map_err(|error| self.error(&error))
    }

    /// Rolls back the current transaction, if any.
    pub(super) async fn roll_back(&mut self) {
        self.connection.roll_back(&mut self.transport).await;
    }

    fn error(&self, error: &ConnectionError) -> Error {
        Error::from_connection(self.transport.backend, error)
    }

    /// Fails if the response has reached its size limit.
    fn check_response_size(&self) -> Result<(), Error> {
        if self.transport.response_bytes <= RESPONSE_BYTES_MAX {
            return Ok(());
        }
        let message = format!(
            "response already exceeds {RESPONSE_BYTES_MAX} bytes; this statement was not \
             executed. Send it in another request"
        );
        Err(Error::new("RESPONSE_TOO_LARGE", message))
    }
}

fn no_statement() -> Error {
    Error::new("SQL_NO_STATEMENT", "the text contains no SQL statement")
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderMap;
    use serde_json::json;

    use super::*;
    use crate::hrana::batch;
    use crate::test_support;

    fn backend() -> Backend {
        Backend::Cluster(
            test_support::remote(None)
                .caller(&HeaderMap::new(), crate::gateway::remote::Borrower::Trusted)
                .unwrap(),
        )
    }

    fn stream() -> Stream {
        Stream::new(backend(), "demo".to_owned(), StreamState::default())
    }

    #[tokio::test]
    async fn each_use_of_stored_sql_counts_against_request_limit() {
        let (backend, mut stream) = (backend(), stream());
        let long = "x".repeat(STORED_BYTES_MAX / 2 - 100);
        // The whole text must be scanned to find that it has no statement.
        stream.state.stored.store(1, format!("-- {long}"), STORED_BYTES_MAX).unwrap();
        stream.state.stored.store(2, format!("SELECT 1 -- {long}"), STORED_BYTES_MAX).unwrap();
        for (kind, first_code) in
            [("execute", "SQL_NO_STATEMENT"), ("sequence", ""), ("describe", "SQL_NO_STATEMENT")]
        {
            let request = match kind {
                "execute" => json!({ "type": kind, "stmt": { "sql_id": 1 } }),
                _ => json!({ "type": kind, "sql_id": 1 }),
            };
            let mut executor = StreamExecutor::new(&backend, &mut stream);
            let mut codes = Vec::new();
            for _ in 0..160 {
                let request = serde_json::from_value(request.clone()).unwrap();
                let result = executor.request(request).await;
                codes.push(result.err().map_or(String::new(), |error| error.code));
            }
            assert_eq!(
                (codes[0].as_str(), codes[159].as_str()),
                (first_code, "SQLITE_TOOBIG"),
                "{kind}"
            );
        }
        // The condition is false, so none of these steps runs.
        let never = json!({ "type": "not", "cond": { "type": "is_autocommit" } });
        let step = json!({ "condition": never, "stmt": { "sql_id": 2 } });
        let batch = |count: usize| serde_json::from_value(json!({ "steps": vec![&step; count] }));
        let mut executor = StreamExecutor::new(&backend, &mut stream);
        assert_eq!(batch::run(&mut executor, batch(80).unwrap()).await.unwrap().len(), 80);
        let error = batch::run(&mut executor, batch(80).unwrap()).await.unwrap_err();
        assert_eq!(error.code, "SQLITE_TOOBIG", "earlier references in the request also count");
    }

    #[tokio::test]
    async fn commit_and_rollback_work_when_response_is_full() {
        let backend = backend();
        for end in ["COMMIT", "ROLLBACK"] {
            let mut stream = stream();
            let mut executor = StreamExecutor::new(&backend, &mut stream);
            executor.statement(Statement::new("BEGIN READONLY")).await.unwrap();
            executor.transport.response_bytes = RESPONSE_BYTES_MAX + 1;
            let read = executor.statement(Statement::new("SELECT 1")).await.unwrap_err();
            assert_eq!(read.code, "RESPONSE_TOO_LARGE");
            executor.statement(Statement::new(end)).await.unwrap();
            assert!(executor.connection.is_autocommit(), "{end}");
        }
    }

    #[tokio::test]
    async fn text_without_a_statement_is_rejected() {
        let stmt = serde_json::from_value(json!({ "sql": " -- nothing\n;" })).unwrap();
        let (backend, mut stream) = (backend(), stream());
        let error = StreamExecutor::new(&backend, &mut stream).prepare(stmt);
        assert_eq!(error.unwrap_err().code, "SQL_NO_STATEMENT");
    }
}
