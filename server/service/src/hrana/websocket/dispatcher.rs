//! Routes the requests of one connection to its streams, within the connection's limits.

use std::collections::BTreeMap;
use std::sync::Arc;

use quorate_node::budget::{Overloaded, Reservation, SMALL_BYTES_MAX};
use quorate_node::sql::StatementKind;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;

use super::Login;
use super::messages::SocketResponse;
use super::requests::SocketRequest;
use super::responder::{Completion, Outgoing};
use super::worker::{self, Job, Operation};
use crate::admission::budget;
use crate::hrana::proto::{Error, StreamRequest, StreamResponse};
use crate::hrana::stored_sql::StoredSql;
use crate::hrana::stream::{Stream, StreamState, TIMEOUT};

/// Maximum number of open streams.
const STREAMS_MAX: usize = 256;
/// Limits on requests in flight, at which the connection stops reading. The count allows several
/// requests per stream, so that streams waiting for the write lock do not keep its holder's
/// `COMMIT` from being read.
const IN_FLIGHT_MAX: usize = 4 * STREAMS_MAX;
const IN_FLIGHT_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Maximum total size of stored SQL. The JavaScript driver stores 100 texts of up to 5000 UTF-16
/// units each.
const STORED_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The streams, stored SQL and requests in flight of one connection.
pub(super) struct Dispatcher {
    streams: BTreeMap<i32, StreamHandle>,
    stored: StoredSql,
    workers: JoinSet<()>,
    /// Holds one response, so streams pause while the client does not read.
    completions: mpsc::Receiver<Completion>,
    completion_sender: mpsc::Sender<Completion>,
    in_flight: usize,
    in_flight_bytes: usize,
    is_version_3: bool,
    /// Has a receiver for each stream that is running a request, or has a transaction or cursor.
    active: watch::Sender<()>,
    /// The server is shutting down.
    pub(super) is_draining: bool,
}

/// An open stream. Dropping the handle closes the stream after its queued requests.
struct StreamHandle {
    /// Bounded by the limits on requests in flight.
    jobs: mpsc::UnboundedSender<Job>,
    cursor_id: Option<i32>,
}

/// The next step for a request.
enum Action {
    Respond(SocketResponse),
    /// Queue the operation on the stream with this ID.
    Queue(i32, Operation),
}

impl Dispatcher {
    pub(super) fn new(is_version_3: bool) -> Self {
        let (completion_sender, completions) = mpsc::channel(1);
        Self {
            streams: BTreeMap::new(),
            stored: StoredSql::default(),
            workers: JoinSet::new(),
            completions,
            completion_sender,
            in_flight: 0,
            in_flight_bytes: 0,
            is_version_3,
            active: watch::Sender::default(),
            is_draining: false,
        }
    }

    /// Whether another request may be read.
    pub(super) fn has_capacity(&self) -> bool {
        self.in_flight < IN_FLIGHT_MAX && self.in_flight_bytes < IN_FLIGHT_BYTES_MAX
    }

    pub(super) fn has_requests_in_flight(&self) -> bool {
        self.in_flight > 0
    }

    /// Starts a request whose message takes `bytes` bytes. Returns its result, or `None` if the
    /// response will come from [`Self::next_response`].
    pub(super) fn dispatch(
        &mut self,
        request_id: i32,
        request: SocketRequest,
        bytes: usize,
        login: &Arc<Login>,
    ) -> Option<Result<SocketResponse, Error>> {
        let (stream_id, operation) = match self.route(request, login) {
            Ok(Action::Queue(stream_id, operation)) => (stream_id, operation),
            Ok(Action::Respond(response)) => return Some(Ok(response)),
            Err(error) => return Some(Err(error)),
        };
        // The client may close or reuse an SQL ID before this request runs.
        let stored = self.stored.subset(operation.sql_texts());
        let bytes = bytes + stored.bytes();
        let closes = matches!(operation, Operation::Request(StreamRequest::Close));
        let memory = match admit(&operation, &stored, bytes) {
            Ok(memory) => memory,
            Err(error) => return Some(Err(error.into())),
        };
        let (login, is_late) = (Arc::clone(login), self.is_draining);
        let job = Job { request_id, operation, stored, login, bytes, memory, is_late };
        if self.streams.get(&stream_id).is_none_or(|stream| stream.jobs.send(job).is_err()) {
            return Some(Err(unknown_stream(stream_id)));
        }
        if closes {
            self.streams.remove(&stream_id);
        }
        self.in_flight += 1;
        self.in_flight_bytes += bytes;
        None
    }

    fn route(&mut self, request: SocketRequest, login: &Login) -> Result<Action, Error> {
        let queue = |stream_id, request| Action::Queue(stream_id, Operation::Request(request));
        Ok(match request {
            SocketRequest::OpenStream { stream_id } => {
                self.open_stream(stream_id, login)?;
                Action::Respond(SocketResponse::OpenStream)
            }
            // Clients also close streams and cursors that failed to open.
            SocketRequest::CloseStream { stream_id } if !self.streams.contains_key(&stream_id) => {
                Action::Respond(SocketResponse::CloseStream)
            }
            SocketRequest::CloseStream { stream_id } => queue(stream_id, StreamRequest::Close),
            SocketRequest::Execute { stream_id, stmt } => {
                queue(stream_id, StreamRequest::Execute { stmt })
            }
            SocketRequest::Batch { stream_id, batch } => {
                queue(stream_id, StreamRequest::Batch { batch })
            }
            SocketRequest::Sequence { stream_id, text } => {
                queue(stream_id, StreamRequest::Sequence(text))
            }
            SocketRequest::Describe { stream_id, text } => {
                queue(stream_id, StreamRequest::Describe(text))
            }
            SocketRequest::GetAutocommit { stream_id } => {
                queue(stream_id, StreamRequest::GetAutocommit)
            }
            SocketRequest::StoreSql { sql_id, sql } => {
                self.stored.store(sql_id, sql, STORED_BYTES_MAX)?;
                Action::Respond(SocketResponse::Common(StreamResponse::StoreSql))
            }
            SocketRequest::CloseSql { sql_id } => {
                self.stored.close(sql_id);
                Action::Respond(SocketResponse::Common(StreamResponse::CloseSql))
            }
            SocketRequest::OpenCursor { stream_id, cursor_id, batch } => {
                self.open_cursor(stream_id, cursor_id)?;
                Action::Queue(stream_id, Operation::OpenCursor(batch))
            }
            SocketRequest::FetchCursor { cursor_id, max_count } => {
                let Some((stream_id, _)) = self.find_cursor(cursor_id) else {
                    return Err(Error::malformed(format!("cursor {cursor_id} is not open")));
                };
                Action::Queue(stream_id, Operation::FetchCursor { max_count })
            }
            SocketRequest::CloseCursor { cursor_id } => match self.find_cursor(cursor_id) {
                Some((stream_id, stream)) => {
                    stream.cursor_id = None;
                    Action::Queue(stream_id, Operation::CloseCursor)
                }
                None => Action::Respond(SocketResponse::CloseCursor),
            },
        })
    }

    fn open_stream(&mut self, stream_id: i32, login: &Login) -> Result<(), Error> {
        if self.streams.contains_key(&stream_id) {
            return Err(Error::malformed(format!("stream {stream_id} is in use: close it first")));
        }
        if self.streams.len() >= STREAMS_MAX {
            let message = format!(
                "too many open streams on this connection (limit {STREAMS_MAX}); close one or use \
                 another connection"
            );
            return Err(Error::new("BUSY", message));
        }
        // Release the tasks of closed streams.
        while self.workers.try_join_next().is_some() {}
        let mut stream =
            Stream::new(login.backend.clone(), login.database.clone(), StreamState::default());
        stream.state.connection.set_sees_autocommit(self.is_version_3);
        let (jobs, queue) = mpsc::unbounded_channel();
        self.workers.spawn(worker::run(
            stream,
            queue,
            self.completion_sender.clone(),
            self.active.clone(),
        ));
        self.streams.insert(stream_id, StreamHandle { jobs, cursor_id: None });
        Ok(())
    }

    fn open_cursor(&mut self, stream_id: i32, cursor_id: i32) -> Result<(), Error> {
        if self.find_cursor(cursor_id).is_some() {
            return Err(Error::malformed(format!("cursor {cursor_id} is in use: close it first")));
        }
        let stream = self.streams.get_mut(&stream_id).ok_or_else(|| unknown_stream(stream_id))?;
        if let Some(open) = stream.cursor_id {
            let message = format!("stream {stream_id} already has cursor {open}: close it first");
            return Err(Error::malformed(message));
        }
        stream.cursor_id = Some(cursor_id);
        Ok(())
    }

    /// Returns the stream that has this cursor, and its ID.
    fn find_cursor(&mut self, cursor_id: i32) -> Option<(i32, &mut StreamHandle)> {
        let mut streams = self.streams.iter_mut().map(|(id, stream)| (*id, stream));
        streams.find(|(_, stream)| stream.cursor_id == Some(cursor_id))
    }

    /// Waits for the response to any request in flight. Returns `None` once a drain has nothing
    /// left to wait for. Safe to cancel.
    pub(super) async fn next_response(&mut self) -> Option<Outgoing> {
        if self.is_draining && !self.has_requests_in_flight() {
            self.active.closed().await;
            return None;
        }
        let Some(Completion { response, bytes }) = self.completions.recv().await else {
            unreachable!("the dispatcher holds a sender");
        };
        self.in_flight -= 1;
        self.in_flight_bytes -= bytes;
        Some(response)
    }

    /// Closes each stream after its queued requests.
    pub(super) fn close_streams(&mut self) {
        self.streams.clear();
    }

    /// Discards queued requests and rolls back open transactions. Running requests get time to
    /// finish, because a cancelled `BEGIN` would hold the write lock until the owner expires it.
    pub(super) async fn stop(mut self) {
        self.completions.close();
        // A stream whose response has begun waits until that is dropped.
        while self.completions.try_recv().is_ok() {}
        self.close_streams();
        let finished = async { while self.workers.join_next().await.is_some() {} };
        let _ = tokio::time::timeout(TIMEOUT, finished).await;
    }
}

/// Reserves `bytes` bytes for an operation, including its `stored` SQL.
fn admit(
    operation: &Operation,
    stored: &StoredSql,
    bytes: usize,
) -> Result<Reservation, Overloaded> {
    // A large message was admitted before it was parsed.
    if bytes - stored.bytes() > SMALL_BYTES_MAX {
        return Ok(budget().charge(bytes));
    }
    let ends_transaction = |text| {
        let kind = stored.resolve(text).map(StatementKind::of);
        matches!(kind, Ok(StatementKind::Commit | StatementKind::Rollback))
    };
    // Operations without SQL are essential too: they close a stream or a cursor, or read a result.
    budget().admit(bytes, operation.sql_texts().into_iter().all(ends_transaction))
}

fn unknown_stream(stream_id: i32) -> Error {
    Error::new("STREAM_CLOSED", format!("stream {stream_id} is not open; no changes were made"))
}
