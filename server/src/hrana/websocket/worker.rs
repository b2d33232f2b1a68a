//! The task that runs the requests of one WebSocket stream in order.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::ws::Message;
use serde_json::value::{RawValue, to_raw_value};
use tokio::sync::mpsc;

use super::Login;
use super::messages::{ServerMessage, SocketResponse};
use crate::hrana::proto::{Batch, Error, SqlText, StreamRequest, StreamResponse};
use crate::hrana::stored_sql::StoredSql;
use crate::hrana::stream::{Stream, StreamExecutor};
use crate::hrana::{batch, cursor};

/// How long a running request may continue after its connection has closed.
const CLOSED_GRACE: Duration = Duration::from_secs(2);

/// A request that is queued on a stream.
pub(super) struct Job {
    pub(super) request_id: i32,
    pub(super) operation: Operation,
    /// The stored SQL that the request refers to, as of its arrival.
    pub(super) stored: StoredSql,
    /// The connection's login when the request arrived.
    pub(super) login: Arc<Login>,
    /// The request's share of the connection's bytes in flight.
    pub(super) bytes: usize,
}

/// The work that a [`Job`] does.
pub(super) enum Operation {
    Request(StreamRequest),
    OpenCursor(Batch),
    FetchCursor { max_count: usize },
    CloseCursor,
}

impl Operation {
    /// All SQL in the operation.
    pub(super) fn sql_texts(&self) -> Vec<&SqlText> {
        match self {
            Self::Request(StreamRequest::Execute { stmt }) => vec![&stmt.text],
            Self::Request(StreamRequest::Sequence(text) | StreamRequest::Describe(text)) => {
                vec![text]
            }
            Self::Request(StreamRequest::Batch { batch }) | Self::OpenCursor(batch) => {
                batch.steps.iter().map(|step| &step.stmt.text).collect()
            }
            Self::Request(_) | Self::FetchCursor { .. } | Self::CloseCursor => Vec::new(),
        }
    }
}

/// A finished [`Job`].
pub(super) struct Completion {
    pub(super) response: Message,
    /// The job's [`Job::bytes`].
    pub(super) bytes: usize,
}

/// Runs `jobs` until either channel is closed, then rolls back any open transaction.
pub(super) async fn run(
    mut stream: Stream,
    mut jobs: mpsc::UnboundedReceiver<Job>,
    completions: mpsc::Sender<Completion>,
) {
    let mut cursor = VecDeque::new();
    let mut last_login = None;
    while let Some(Job { request_id, operation, stored, login, bytes }) = jobs.recv().await
        && !completions.is_closed()
    {
        stream.stored = stored;
        let executor = StreamExecutor::new(&login.backend, &mut stream, &login.holder);
        let abandoned = async {
            completions.closed().await;
            tokio::time::sleep(CLOSED_GRACE).await;
        };
        let result = tokio::select! {
            result = execute(executor, &mut cursor, operation) => result,
            () = abandoned => Err(Error::new("STREAM_CLOSED", "the connection was closed")),
        };
        stream.stored = StoredSql::default();
        last_login = Some(login);
        let response = ServerMessage::response(request_id, result).into();
        let _ = completions.send(Completion { response, bytes }).await;
    }
    // Dropping the stream would also roll back, but a shutdown would not wait for that.
    if let Some(login) = last_login {
        StreamExecutor::new(&login.backend, &mut stream, &login.holder).abort_transaction().await;
    }
}

/// `unfetched` holds the remaining entries of the stream's cursor.
async fn execute(
    mut executor: StreamExecutor<'_>,
    unfetched: &mut VecDeque<Box<RawValue>>,
    operation: Operation,
) -> Result<SocketResponse, Error> {
    Ok(match operation {
        Operation::Request(request) => match executor.request(request).await? {
            StreamResponse::Close => SocketResponse::CloseStream,
            response => SocketResponse::Common(response),
        },
        Operation::OpenCursor(batch) => {
            let steps = batch::run(&mut executor, batch).await;
            // Serialization cannot fail: the output is in memory and all map keys are strings.
            cursor::for_each_entry(&steps, |entry| unfetched.extend(to_raw_value(&entry).ok()));
            SocketResponse::OpenCursor
        }
        Operation::FetchCursor { max_count } => {
            let entries = unfetched.drain(..max_count.min(unfetched.len())).collect();
            SocketResponse::FetchCursor { entries, done: unfetched.is_empty() }
        }
        Operation::CloseCursor => {
            *unfetched = VecDeque::new();
            SocketResponse::CloseCursor
        }
    })
}
