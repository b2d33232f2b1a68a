//! The task that runs the requests of one WebSocket stream in order.

use std::sync::Arc;
use std::time::Duration;

use quorate_node::budget::Reservation;
use tokio::sync::{mpsc, watch};

use super::Login;
use super::messages::SocketResponse;
use super::responder::{Completion, Cursor, Responder};
use crate::gateway::results::HeldResults;
use crate::hrana::proto::{Batch, SqlText, StreamRequest, StreamResponse};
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
    pub(super) memory: Reservation,
    /// It arrived while the server was draining, so it may only continue a transaction or cursor.
    pub(super) is_late: bool,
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

/// Runs `jobs` until either channel is closed, then rolls back any open transaction. Subscribes
/// to `active` while the stream has work that a shutdown should wait for.
pub(super) async fn run(
    mut stream: Stream,
    mut jobs: mpsc::UnboundedReceiver<Job>,
    completions: mpsc::Sender<Completion>,
    active: watch::Sender<()>,
) {
    let mut cursor = None;
    let mut last_login = None;
    let mut activity = None;
    while let Some(Job { request_id, operation, stored, login, bytes, memory, is_late }) =
        jobs.recv().await
        && !completions.is_closed()
    {
        let responder = Responder::new(&completions, request_id, bytes);
        if is_late && activity.is_none() {
            responder.withhold().await;
            continue;
        }
        activity = activity.or_else(|| Some(active.subscribe()));
        stream.state.stored = stored;
        let executor = StreamExecutor::new(&login.backend, &mut stream);
        let abandoned = async {
            completions.closed().await;
            tokio::time::sleep(CLOSED_GRACE).await;
        };
        tokio::select! {
            () = execute(executor, &mut cursor, operation, responder) => {}
            () = abandoned => {}
        }
        drop(memory);
        stream.state.stored = StoredSql::default();
        last_login = Some(login);
        if stream.state.connection.is_autocommit() && cursor.is_none() {
            activity = None;
        }
    }
    // Dropping the stream would also roll back, but a shutdown would not wait for that.
    if let Some(login) = last_login {
        StreamExecutor::new(&login.backend, &mut stream).roll_back().await;
    }
}

/// Runs an operation and sends its response. `open_cursor` is the stream's cursor.
async fn execute(
    mut executor: StreamExecutor<'_>,
    open_cursor: &mut Option<Cursor>,
    operation: Operation,
    responder: Responder<'_>,
) {
    match operation {
        Operation::Request(request) => {
            let result = executor.request(request).await.map(|response| match response {
                StreamResponse::Close => SocketResponse::CloseStream,
                response => SocketResponse::Common(response),
            });
            responder.send(result, executor.finish()).await;
        }
        Operation::OpenCursor(batch) => {
            let steps = batch::run(&mut executor, batch).await;
            *open_cursor = Some(Cursor::new(cursor::entries(&steps, executor.finish())));
            responder.send(Ok(SocketResponse::OpenCursor), HeldResults::default()).await;
        }
        Operation::FetchCursor { max_count } => {
            responder.send_entries(open_cursor, max_count).await
        }
        Operation::CloseCursor => {
            *open_cursor = None;
            responder.send(Ok(SocketResponse::CloseCursor), HeldResults::default()).await;
        }
    }
}
