//! A Hrana stream, which behaves like one SQLite connection to one database.

use std::time::Duration;

use quorate_core::sql::{
    ConnectionState, ConsistencyToken, RequestError, Rows, SqlErrorKind, Statement, Value,
};
use quorate_io::sqlite::SavepointCommand;

use super::classify::{BeginMode, StatementKind};
use super::execute::first_result;
use super::holder::StreamHolder;
use super::proto::{Error, SqlText, Stmt, StmtResult, StreamRequest, StreamResponse};
use super::savepoints::Savepoints;
use super::stored_sql::StoredSql;
use super::transaction::TransactionState;
use super::{batch, classify, transaction};
use crate::auth::RequiredRole;
use crate::http::backend::{Backend, BackendError};
use crate::http::results::{HeldResults, INLINE_BYTES};

/// Timeout for authenticating a client and for cleaning up after one.
pub(super) const TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum total size of a stream's stored SQL. The JavaScript driver stores 30 texts of up to 5000
/// UTF-16 units each.
const STORED_BYTES_MAX: usize = 512 * 1024;
/// Maximum total size of the stored SQL that one request uses.
const STORED_USE_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Once a response has this many bytes in memory, all further results except small ones are spooled.
const SPOOL_AFTER_BYTES: usize = 16 * 1024 * 1024;
const SMALL_RESULT_BYTES: usize = 16 * 1024;
/// Once a response has this many bytes in memory, further statements are rejected.
pub(super) const RESPONSE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// An autocommit statement up to this size is kept, to be run again if it fails with `OR FAIL`.
const RETRY_BYTES_MAX: usize = 16 * 1024 * 1024;

/// The state of one stream.
pub(super) struct Stream {
    /// The client that the stream belongs to.
    pub(super) holder: StreamHolder,
    pub(super) database: String,
    /// The newest position returned on this stream. Later reads are at least as new.
    pub(super) seen: Option<ConsistencyToken>,
    /// The state that SQLite would keep for this stream's connection.
    pub(super) connection: ConnectionState,
    pub(super) stored: StoredSql,
    /// The stream's `PRAGMA foreign_keys` override. `None` uses the database's setting.
    pub(super) foreign_keys: Option<bool>,
    pub(super) transaction: TransactionState,
    pub(super) savepoints: Savepoints,
    /// Whether the client can ask if a transaction is open, which it can from Hrana 3 on.
    pub(super) sees_autocommit: bool,
    /// The current or most recent request did more than read.
    pub(super) has_written: bool,
    /// The client has closed the stream.
    pub(super) is_closed: bool,
}

impl Stream {
    pub(super) fn new(holder: StreamHolder, database: String) -> Self {
        Self {
            holder,
            database,
            seen: None,
            connection: ConnectionState::default(),
            stored: StoredSql::default(),
            foreign_keys: None,
            transaction: TransactionState::Autocommit,
            savepoints: Savepoints::default(),
            sees_autocommit: false,
            has_written: false,
            is_closed: false,
        }
    }

    /// Whether a transaction is open.
    pub(super) fn in_transaction(&self) -> bool {
        matches!(self.transaction, TransactionState::ReadOnly(_) | TransactionState::Open(_))
    }

    /// Whether the stream is in a write transaction, open or lost, and so must not be evicted.
    pub(super) fn in_write_transaction(&self) -> bool {
        matches!(self.transaction, TransactionState::Open(_) | TransactionState::Lost(_))
    }

    /// Whether the next statement would autocommit. False while a transaction is lost: drivers send
    /// `COMMIT` and `ROLLBACK` only inside a transaction, and the client must either see the error
    /// or roll back.
    pub(super) fn is_autocommit(&self) -> bool {
        matches!(self.transaction, TransactionState::Autocommit | TransactionState::CommitFailed)
    }

    /// Whether the stream has stored SQL that the client refers to by ID.
    pub(super) fn stores_sql(&self) -> bool {
        !self.stored.is_empty()
    }

    /// Resolves inline or stored SQL text.
    fn sql<'s>(&'s self, source: &'s SqlText) -> Result<&'s str, Error> {
        self.stored.resolve(source)
    }

    fn store(&mut self, id: i32, sql: String) -> Result<(), Error> {
        self.stored.store(id, sql, STORED_BYTES_MAX)
    }

    /// Builds a statement with its arguments, checking that it is a single statement.
    fn statement(&self, stmt: Stmt) -> Result<Statement, Error> {
        let sql = match stmt.text {
            SqlText { sql: Some(sql), sql_id: None } => sql,
            text => self.sql(&text)?.to_owned(),
        };
        let args: Vec<Value> = stmt.args.unwrap_or_default().into_iter().map(|v| v.0).collect();
        let named = stmt.named_args.unwrap_or_default();
        let named = named.into_iter().map(|arg| (arg.name, arg.value.0)).collect();
        let statement = Statement { sql, args, named };
        match classify::statements(&statement.sql).len() {
            1 => {}
            0 => return Err(no_statement()),
            _ => {
                let message = "the SQL text contains a second statement; send one at a time";
                return Err(Error::new("SQL_MANY_STATEMENTS", message));
            }
        }
        Ok(statement)
    }
}

pub(super) fn no_statement() -> Error {
    Error::new("SQL_NO_STATEMENT", "the text contains no SQL statement")
}

fn value_size(value: &Value) -> usize {
    8 + match value {
        Value::Text(text) => text.len(),
        Value::Blob(bytes) => bytes.len(),
        Value::Null | Value::Integer(_) | Value::Real(_) => 0,
    }
}

/// Executes one HTTP or WebSocket request on a stream.
pub(super) struct StreamExecutor<'r> {
    pub(super) backend: &'r Backend,
    pub(super) stream: &'r mut Stream,
    /// The stream's holder, with the credentials of this request.
    pub(super) holder: &'r StreamHolder,
    /// The spools that the results so far refer to.
    pub(super) held: HeldResults,
    /// Approximate size of the response so far, in bytes.
    response_bytes: usize,
    /// Total size of the SQL referenced by the request so far, in bytes.
    sql_bytes: usize,
    /// The number of statements that the request has run one by one so far.
    pub(super) statement_count: usize,
}

impl<'r> StreamExecutor<'r> {
    pub(super) fn new(
        backend: &'r Backend,
        stream: &'r mut Stream,
        holder: &'r StreamHolder,
    ) -> Self {
        Self {
            backend,
            stream,
            holder,
            held: HeldResults::default(),
            response_bytes: 0,
            sql_bytes: 0,
            statement_count: 0,
        }
    }

    /// Whether the client currently has permission to write.
    pub(super) fn may_write(&self) -> bool {
        self.holder.is_allowed(RequiredRole::Write, self.backend)
    }

    /// Resolves SQL text. Each use of stored SQL counts against a limit, so that a small request
    /// cannot cause unbounded work.
    ///
    /// # Errors
    /// The text does not exist or exceeds the limit. This is checked before the text is processed.
    pub(super) fn sql<'s>(&'s mut self, source: &'s SqlText) -> Result<&'s str, Error> {
        let sql = self.stream.sql(source)?;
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

    /// Resolves and validates a single statement with its arguments.
    pub(super) fn prepare(&mut self, stmt: Stmt) -> Result<Statement, Error> {
        self.sql(&stmt.text)?;
        self.stream.statement(stmt)
    }

    /// Executes one request of a pipeline.
    pub(super) async fn request(
        &mut self,
        request: StreamRequest,
    ) -> Result<StreamResponse, Error> {
        if self.stream.is_closed {
            let message = "the stream was closed by an earlier request of this pipeline";
            return Err(Error::new("STREAM_CLOSED", message));
        }
        Ok(match request {
            StreamRequest::Close => {
                self.stream.is_closed = true;
                self.abort_transaction().await;
                StreamResponse::Close
            }
            StreamRequest::Execute { stmt } => {
                StreamResponse::Execute { result: self.execute(stmt).await? }
            }
            StreamRequest::Batch { batch } => StreamResponse::Batch {
                result: batch::result(Box::pin(batch::run(self, batch)).await?),
            },
            StreamRequest::Sequence(source) => {
                Box::pin(self.sequence(&source)).await.map(|()| StreamResponse::Sequence)?
            }
            StreamRequest::Describe(source) => {
                StreamResponse::Describe { result: Box::pin(self.describe(&source)).await? }
            }
            StreamRequest::StoreSql { sql_id, sql } => {
                self.stream.store(sql_id, sql).map(|()| StreamResponse::StoreSql)?
            }
            StreamRequest::CloseSql { sql_id } => {
                self.stream.stored.close(sql_id);
                StreamResponse::CloseSql
            }
            StreamRequest::GetAutocommit => {
                StreamResponse::GetAutocommit { is_autocommit: self.stream.is_autocommit() }
            }
        })
    }

    /// Executes one statement.
    pub(super) async fn execute(&mut self, stmt: Stmt) -> Result<StmtResult, Error> {
        let without_rows = stmt.want_rows == Some(false);
        let statement = self.prepare(stmt)?;
        let rows = self.statement(statement).await?;
        Ok(StmtResult { rows, without_rows })
    }

    /// Executes a script statement by statement, stopping at the first error. As in sqld, earlier
    /// statements stay committed unless the script began a transaction.
    async fn sequence(&mut self, source: &SqlText) -> Result<(), Error> {
        let script = self.sql(source)?.to_owned();
        for statement in classify::statements(&script) {
            self.statement(Statement::new(statement)).await?;
        }
        Ok(())
    }

    /// Dispatches a statement according to its kind and the transaction state.
    pub(super) async fn statement(&mut self, statement: Statement) -> Result<Rows, Error> {
        self.statement_count += 1;
        let savepoint = SavepointCommand::parse(&statement.sql);
        let (kind, savepoint) = match savepoint {
            Some(command) if self.stream.is_committed_by(&command) => (StatementKind::Commit, None),
            _ => (classify::kind(&statement.sql), savepoint),
        };
        if !matches!(kind, StatementKind::Commit | StatementKind::Rollback) {
            // A later ROLLBACK must not appear to undo this statement.
            if matches!(self.stream.transaction, TransactionState::CommitFailed) {
                self.stream.transaction = TransactionState::Autocommit;
            }
            self.check_response_size()?;
        }
        if !kind.controls_transaction() {
            match &self.stream.transaction {
                TransactionState::Lost(reason) => {
                    return Err(transaction::transaction_lost(reason));
                }
                TransactionState::Orphaned(error) => return Err(error.clone()),
                _ => {}
            }
        }
        if let Some(command) = savepoint {
            return Box::pin(self.savepoint(command, statement)).await.map(|()| Rows::default());
        }
        match kind {
            StatementKind::Begin(mode) => {
                Box::pin(self.begin(mode)).await.map(|()| Rows::default())
            }
            StatementKind::Commit => Box::pin(self.commit()).await.map(|()| Rows::default()),
            StatementKind::Rollback => self.rollback().await.map(|()| Rows::default()),
            StatementKind::ForeignKeys(Some(on)) => {
                // As in SQLite, the pragma has no effect inside a transaction.
                if !self.stream.in_transaction() {
                    self.stream.foreign_keys = Some(on);
                }
                Ok(Rows::default())
            }
            StatementKind::ForeignKeys(None) => Box::pin(self.query_foreign_keys()).await,
            StatementKind::Read { .. } | StatementKind::Write => {
                let rows = match self.stream.transaction {
                    TransactionState::Open(_) => self.run_in_transaction(statement).await?,
                    _ => self.run_standalone(statement, kind).await?,
                };
                self.count_response_bytes(&rows);
                Ok(rows)
            }
        }
    }

    /// Runs a statement in autocommit mode or in a read-only transaction.
    async fn run_standalone(
        &mut self,
        statement: Statement,
        kind: StatementKind,
    ) -> Result<Rows, Error> {
        let only_reads = matches!(self.stream.transaction, TransactionState::ReadOnly(_));
        if let StatementKind::Write = kind {
            if only_reads {
                return Err(read_only_error());
            }
            return self.autocommit_write(statement).await;
        }
        let retry = match kind {
            StatementKind::Read { may_write: true } if !only_reads => Some(statement.clone()),
            _ => None,
        };
        match (self.run_atomically(vec![statement], false).await, retry) {
            // Retry at the owner if the statement writes after all, or if the local copy may lag
            // and lack a new column.
            (Err(error), Some(statement))
                if is_read_only(&error) || is_prepare_error(&error) && self.may_write() =>
            {
                self.autocommit_write(statement).await
            }
            (Err(BackendError::Shard(RequestError::TransactionLost { reason })), _)
                if only_reads =>
            {
                Err(self.mark_lost(reason))
            }
            (result, _) => result.map_err(|error| self.to_hrana_error(&error)).map(first_result),
        }
    }

    /// Runs one writing statement in its own transaction.
    async fn autocommit_write(&mut self, statement: Statement) -> Result<Rows, Error> {
        self.check_write_permission()?;
        self.check_not_rolled_back()?;
        let before =
            ConnectionState { failed_with_changes: false, ..self.stream.connection.clone() };
        self.stream.connection = before.clone();
        let values = statement.args.iter().chain(statement.named.iter().map(|(_, value)| value));
        let bytes = statement.sql.len() + values.map(value_size).sum::<usize>();
        let retry = (bytes <= RETRY_BYTES_MAX).then(|| statement.clone());
        let result = self.run_atomically(vec![statement], true).await;
        if result.is_err()
            && self.stream.connection.failed_with_changes
            && let Some(statement) = retry
        {
            self.stream.connection = before;
            return Box::pin(self.run_and_commit(statement)).await;
        }
        if let Err(BackendError::Shard(RequestError::Sql(error))) = &result {
            self.stream.connection.autocommit_failed(error);
        }
        result.map_err(|error| self.to_hrana_error(&error)).map(first_result)
    }

    pub(super) fn to_hrana_error(&self, error: &BackendError) -> Error {
        Error::from_backend(self.backend, error)
    }

    pub(super) fn check_write_permission(&self) -> Result<(), Error> {
        if self.may_write() { Ok(()) } else { Err(Error::writer_role_required(self.holder.name())) }
    }

    /// Runs `BEGIN`.
    pub(super) async fn begin(&mut self, mode: BeginMode) -> Result<(), Error> {
        if self.stream.in_transaction() {
            let message = "SQLite error: cannot start a transaction within a transaction";
            return Err(Error::new("SQLITE_ERROR", message));
        }
        self.stream.savepoints = Savepoints::default();
        match mode {
            // A reader needs only a snapshot.
            BeginMode::Deferred if !self.may_write() => {
                self.stream.transaction = TransactionState::ReadOnly(None)
            }
            BeginMode::ReadOnly => self.stream.transaction = TransactionState::ReadOnly(None),
            BeginMode::Deferred | BeginMode::Immediate => {
                self.check_write_permission()?;
                match self.begin_at_owner(mode).await {
                    // A proxy learns only now that the client is a reader.
                    Err(BackendError::PermissionDenied(_)) if mode == BeginMode::Deferred => {
                        self.stream.transaction = TransactionState::ReadOnly(None);
                    }
                    opened => opened.map_err(|error| self.to_hrana_error(&error))?,
                }
                if let Err(error) = self.apply_foreign_keys_override().await {
                    // The client sees `BEGIN` fail, so its next statements must not run in this
                    // transaction.
                    self.abort_transaction().await;
                    return Err(error);
                }
            }
        }
        Ok(())
    }

    /// The most bytes of rows that the next reply may contain instead of spooling them.
    pub(super) fn inline_bytes(&self) -> usize {
        if self.response_bytes < SPOOL_AFTER_BYTES { INLINE_BYTES } else { SMALL_RESULT_BYTES }
    }

    /// Fails if the response has reached its size limit.
    pub(super) fn check_response_size(&self) -> Result<(), Error> {
        if self.response_bytes <= RESPONSE_BYTES_MAX {
            return Ok(());
        }
        let message = format!(
            "response already exceeds {RESPONSE_BYTES_MAX} bytes; this statement was not \
                 executed. Send it in another request"
        );
        Err(Error::new("RESPONSE_TOO_LARGE", message))
    }

    pub(super) fn count_response_bytes(&mut self, rows: &Rows) {
        let values = rows.rows.iter().flatten().map(value_size);
        self.response_bytes += 64 + values.sum::<usize>();
    }
}

pub(super) fn is_read_only(error: &BackendError) -> bool {
    matches!(error, BackendError::Shard(RequestError::Sql(e)) if e.kind == SqlErrorKind::ReadOnly)
}

/// Whether SQLite could not prepare the statement, for example because of an unknown table or
/// column.
pub(super) fn is_prepare_error(error: &BackendError) -> bool {
    matches!(error, BackendError::Shard(RequestError::Sql(e)) if e.kind == SqlErrorKind::Statement)
}

/// The error for a write in a read-only transaction.
pub(super) fn read_only_error() -> Error {
    let message = "cannot write in a READONLY transaction; no changes were made";
    Error::new("SQLITE_READONLY", message)
}

#[cfg(test)]
impl Stream {
    pub(super) fn begin_read_only(&mut self) {
        self.transaction = TransactionState::ReadOnly(None);
    }

    pub(super) fn store_test_sql(&mut self) {
        self.store(1, "SELECT 1".to_owned()).unwrap();
    }

    pub(super) fn lose_transaction(&mut self) {
        self.transaction = TransactionState::Lost(String::new());
    }
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderMap;
    use serde_json::json;

    use super::*;
    use crate::auth::Principal;
    use crate::test_support;

    fn backend() -> Backend {
        Backend::Cluster(test_support::proxy(None).caller(&HeaderMap::new()).unwrap())
    }

    fn stream() -> Stream {
        Stream::new(Principal::admin().into(), "demo".to_owned())
    }

    fn by_id(id: i32) -> SqlText {
        SqlText { sql: None, sql_id: Some(id) }
    }

    #[test]
    fn stored_sql_is_available_until_closed() {
        let mut stream = stream();
        stream.store(1, "SELECT 1".to_owned()).unwrap();
        assert_eq!(stream.sql(&by_id(1)).unwrap(), "SELECT 1");
        assert_eq!(stream.store(1, "SELECT 2".to_owned()).unwrap_err().code, "HRANA_PROTO_ERROR");
        stream.stored.close(1);
        assert_eq!(stream.sql(&by_id(1)).unwrap_err().code, "HRANA_PROTO_ERROR");
        let both = SqlText { sql: Some("SELECT 1".to_owned()), sql_id: Some(1) };
        assert!(stream.sql(&both).is_err());
        assert!(stream.sql(&SqlText { sql: None, sql_id: None }).is_err());
    }

    #[test]
    fn stored_sql_is_limited() {
        let mut stream = stream();
        let large = "x".repeat(STORED_BYTES_MAX / 2);
        stream.store(1, large.clone()).unwrap();
        stream.store(2, large.clone()).unwrap();
        assert_eq!(stream.store(3, "x".to_owned()).unwrap_err().code, "SQL_STORE_TOO_LARGE");
        let mut stream = self::stream();
        for id in 0..128 {
            stream.store(id, String::new()).unwrap();
        }
        assert_eq!(stream.store(128, String::new()).unwrap_err().code, "SQL_STORE_TOO_LARGE");
    }

    #[tokio::test]
    async fn each_use_of_stored_sql_counts_against_request_limit() {
        let (backend, mut stream, holder) = (backend(), stream(), Principal::admin().into());
        let long = "x".repeat(STORED_BYTES_MAX / 2 - 100);
        // The whole text must be scanned to find that it has no statement.
        stream.store(1, format!("-- {long}")).unwrap();
        stream.store(2, format!("SELECT 1 -- {long}")).unwrap();
        for (kind, first_code) in
            [("execute", "SQL_NO_STATEMENT"), ("sequence", ""), ("describe", "SQL_NO_STATEMENT")]
        {
            let request = match kind {
                "execute" => json!({ "type": kind, "stmt": { "sql_id": 1 } }),
                _ => json!({ "type": kind, "sql_id": 1 }),
            };
            let mut executor = StreamExecutor::new(&backend, &mut stream, &holder);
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
        let mut executor = StreamExecutor::new(&backend, &mut stream, &holder);
        assert_eq!(batch::run(&mut executor, batch(80).unwrap()).await.unwrap().len(), 80);
        let error = batch::run(&mut executor, batch(80).unwrap()).await.unwrap_err();
        assert_eq!(error.code, "SQLITE_TOOBIG", "earlier references in the request also count");
    }

    #[tokio::test]
    async fn commit_and_rollback_work_when_response_is_full() {
        let (backend, holder) = (backend(), Principal::admin().into());
        for end in ["COMMIT", "ROLLBACK"] {
            let mut stream = stream();
            stream.begin_read_only();
            let mut executor = StreamExecutor::new(&backend, &mut stream, &holder);
            executor.response_bytes = RESPONSE_BYTES_MAX + 1;
            let read = executor.statement(Statement::new("SELECT 1")).await.unwrap_err();
            assert_eq!(read.code, "RESPONSE_TOO_LARGE");
            executor.statement(Statement::new(end)).await.unwrap();
            assert!(stream.is_autocommit(), "{end}");
        }
    }

    #[test]
    fn text_without_a_statement_is_rejected() {
        let stmt = serde_json::from_value(json!({ "sql": " -- nothing\n;" })).unwrap();
        let error = stream().statement(stmt);
        assert_eq!(error.unwrap_err().code, "SQL_NO_STATEMENT");
    }
}
