//! The requests of a pipeline. All are prepared before the first one runs, so that a transaction can
//! be [seen as a whole](super::lookahead) even if it spans several of them.

use std::borrow::Cow;
use std::iter;
use std::time::Instant;

use quorate_node::sql::{Statement, lexer};

use super::batch::{self, PreparedStep};
use super::proto::{Error, StmtResult, StreamRequest, StreamResponse};
use super::stream::StreamExecutor;

/// A request whose SQL has been resolved and validated.
pub(super) enum PreparedRequest {
    Close,
    Execute {
        statement: Statement,
        without_rows: bool,
    },
    Batch(Vec<PreparedStep>),
    Sequence(String),
    Describe(String),
    GetAutocommit,
    /// It is invalid, or concerns only the stored SQL.
    Answered(Box<Result<StreamResponse, Error>>),
}

impl PreparedRequest {
    /// Prepares the next request of a stream. Stored SQL changes at once, for the following ones.
    pub(super) fn new(executor: &mut StreamExecutor<'_>, request: StreamRequest) -> Self {
        let answered = |response| Self::Answered(Box::new(Ok(response)));
        let prepared = match request {
            StreamRequest::Close => Ok(Self::Close),
            StreamRequest::Execute { stmt } => {
                let without_rows = stmt.want_rows == Some(false);
                executor.prepare(stmt).map(|statement| Self::Execute { statement, without_rows })
            }
            StreamRequest::Batch { batch } => batch::prepare(executor, batch).map(Self::Batch),
            StreamRequest::Sequence(text) => executor.owned_sql(text).map(Self::Sequence),
            StreamRequest::Describe(text) => executor.owned_sql(text).map(Self::Describe),
            StreamRequest::StoreSql { sql_id, sql } => {
                executor.store_sql(sql_id, sql).map(|()| answered(StreamResponse::StoreSql))
            }
            StreamRequest::CloseSql { sql_id } => {
                executor.close_sql(sql_id);
                Ok(answered(StreamResponse::CloseSql))
            }
            StreamRequest::GetAutocommit => Ok(Self::GetAutocommit),
        };
        prepared.unwrap_or_else(|error| Self::Answered(Box::new(Err(error))))
    }

    /// Executes the request. The caller must execute the `later` ones next, because their statements
    /// may run together with its own.
    pub(super) async fn run(
        self,
        executor: &mut StreamExecutor<'_>,
        later: &[Self],
    ) -> Result<StreamResponse, Error> {
        executor.check_open()?;
        Ok(match self {
            Self::Close => {
                executor.close().await;
                StreamResponse::Close
            }
            Self::Execute { statement, without_rows } => {
                let whole = executor.look_ahead(&statement, || upcoming(later));
                let started = Instant::now();
                let rows = executor.statement_of(whole, statement, &|_| false).await?;
                let duration = started.elapsed();
                StreamResponse::Execute { result: StmtResult { rows, without_rows, duration } }
            }
            Self::Batch(steps) => {
                let outcomes = Box::pin(batch::run_prepared(executor, steps, later)).await?;
                StreamResponse::Batch { result: batch::result(outcomes) }
            }
            Self::Sequence(script) => {
                Box::pin(sequence(executor, &script, later)).await?;
                StreamResponse::Sequence
            }
            Self::Describe(sql) => {
                StreamResponse::Describe { result: Box::pin(executor.describe(&sql)).await? }
            }
            Self::GetAutocommit => {
                StreamResponse::GetAutocommit { is_autocommit: executor.is_autocommit() }
            }
            Self::Answered(result) => (*result)?,
        })
    }

    /// The statements that the request runs inside a transaction if they all succeed.
    fn statements(&self) -> Box<dyn Iterator<Item = Cow<'_, Statement>> + '_> {
        match self {
            Self::Execute { statement, .. } => Box::new(iter::once(Cow::Borrowed(statement))),
            Self::Batch(steps) => Box::new(batch::upcoming(&[], steps)),
            Self::Sequence(script) => Box::new(lexer::Script(script).map(owned)),
            Self::Close | Self::Describe(_) | Self::GetAutocommit | Self::Answered(_) => {
                Box::new(iter::empty())
            }
        }
    }
}

/// The statements that `requests` run inside a transaction if they all succeed.
pub(super) fn upcoming(requests: &[PreparedRequest]) -> impl Iterator<Item = Cow<'_, Statement>> {
    let open = requests.iter().take_while(|request| !matches!(request, PreparedRequest::Close));
    open.flat_map(PreparedRequest::statements)
}

fn owned<'s>(sql: &str) -> Cow<'s, Statement> {
    Cow::Owned(Statement::new(sql))
}

/// Executes a script until its first error. As in sqld, earlier statements stay committed unless the
/// script began a transaction.
async fn sequence(
    executor: &mut StreamExecutor<'_>,
    script: &str,
    later: &[PreparedRequest],
) -> Result<(), Error> {
    let mut rest = lexer::Script(script);
    while let Some(sql) = rest.next() {
        let statement = Statement::new(sql);
        let whole =
            executor.look_ahead(&statement, || rest.clone().map(owned).chain(upcoming(later)));
        executor.statement_of(whole, statement, &|_| false).await?;
    }
    Ok(())
}
