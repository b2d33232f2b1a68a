//! Serves one native-protocol connection: handshake, requests, responses and layout updates.

#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt as _, StreamExt as _};
use quorate_client::wire;
use quorate_client::wire::{HELLO_BYTES_MAX, Hello, MessageReader, REQUEST_BYTES_MAX, WireError};
use quorate_node::ClusterVersion;
use quorate_node::budget::{Reservation, SMALL_BYTES_MAX};
use quorate_node::client;
use quorate_node::client::{DuplicateRequestId, Service, ToClient, ToServer};
use quorate_node::engine::Work;
use quorate_node::sql::{self, Request, RequestError, Response};
use thiserror::Error;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::watch;
use tokio::time::Instant;

use super::layouts::{LayoutReceiver, LayoutVersion};
use super::progress::ProgressRelay;
use super::{DRAIN_TIMEOUT, HANDSHAKE_TIMEOUT, VERSION_REFUSAL};
use crate::admission::{MeteredReader, budget, request_bytes_max};
use crate::auth::{Denial, Need, Peer, Principal, authenticate_client};
use crate::counted::{Allowance, Counted};
use crate::gateway::{ClientMetrics, LocalNode};
use crate::listener::WRITE_TIMEOUT;

/// Backpressure threshold: no requests are read while more than this many bytes wait to be sent.
const BACKPRESSURE_BYTES: usize = 1024 * 1024;
/// Bounds the memory that a slow client can hold. With N times this many bytes unsent, the client
/// is disconnected once it has read nothing for [`SLOW_CLIENT_TIMEOUT`] / N. At N =
/// [`SLOW_CLIENT_FACTOR_MAX`] it is disconnected however fast it reads.
const SLOW_CLIENT_BYTES: usize = 32 * 1024 * 1024;
const SLOW_CLIENT_TIMEOUT: Duration = Duration::from_secs(1);
const SLOW_CLIENT_FACTOR_MAX: usize = 8;
/// A client that sends nothing for this long is disconnected. Clients ping every 500 ms, and part
/// of a long request counts as activity.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between timeout and authorization checks. Authorization is also checked on every layout
/// change.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Response to a client that sends HTTP to this port.
const WRONG_PORT_RESPONSE: &[u8] =
    b"HTTP/1.1 400 Bad Request\r\ncontent-type: text/plain\r\nconnection: close\r\n\r\n\
    this port serves Quorate's native client protocol; use the HTTP port (usually 2480)\n";

/// The reason a client connection was closed.
#[derive(Debug, Error)]
pub(super) enum ConnectionError {
    #[error("TLS handshake failed: {0}")]
    Tls(String),
    #[error("client handshake timed out")]
    HandshakeTimeout,
    #[error("client uses an incompatible protocol version")]
    VersionMismatch,
    #[error("client connection failed: {0}")]
    Wire(#[from] WireError),
    #[error("client protocol violation: {0}")]
    Protocol(#[from] DuplicateRequestId),
    #[error("client connection failed: {0}")]
    Io(#[from] io::Error),
    #[error("client is not reading its responses")]
    SlowClient,
    #[error("client idle timeout")]
    IdleTimeout,
}

/// Serves a client until it disconnects or the node shuts down.
pub(super) async fn serve(
    app: Arc<LocalNode>,
    stream: impl AsyncRead + AsyncWrite,
    peer: Peer,
    layouts: LayoutReceiver,
    stop_rx: watch::Receiver<bool>,
) -> Result<(), ConnectionError> {
    let (reader, writer) = tokio::io::split(stream);
    let (reader, mut writer) = (std::pin::pin!(reader), std::pin::pin!(writer));
    let reader = MeteredReader::new(reader, budget());
    let mut incoming = MessageReader::<_, Hello>::new(reader, HELLO_BYTES_MAX);
    let hello = tokio::time::timeout(HANDSHAKE_TIMEOUT, incoming.next()).await;
    let hello = match hello.map_err(|_| ConnectionError::HandshakeTimeout)? {
        None => return Ok(()),
        Some(Ok(hello)) if hello.is_supported() => hello,
        Some(Ok(_)) | Some(Err(WireError::Malformed)) => {
            refuse(&mut writer, VERSION_REFUSAL, true).await?;
            return Err(ConnectionError::VersionMismatch);
        }
        Some(Err(error @ WireError::TooLong)) => {
            // The length prefix is probably the start of an HTTP request.
            with_close_timeout(writer.write_all(WRONG_PORT_RESPONSE)).await?;
            return Err(error.into());
        }
        Some(Err(error)) => return Err(error.into()),
    };
    let principal = match authenticate_client(&app.auth, &peer, hello.token.as_deref()) {
        Ok(principal) => principal,
        Err((reason, permanent)) => return Ok(refuse(&mut writer, &reason, permanent).await?),
    };
    let Ok(process) = app.handle.process().await else { return Ok(()) };
    // A client that cannot run SQL must not make the server buffer large messages.
    let may_query = app.auth.check(&principal, Need::Admin) != Err(Denial::Anonymous);
    let bytes_max = if may_query { REQUEST_BYTES_MAX } else { SMALL_BYTES_MAX };
    let incoming = incoming.switch_to::<ToServer>(bytes_max);
    let mut connection = ClientConnection::new(app.clone(), principal, layouts);
    connection.understood = hello.versions.newest;
    if connection.understood >= ClusterVersion::SAFE_DEFAULTS {
        connection.id = Some(sql::ClientConnection(getrandom::u64().map_err(io::Error::other)?));
    }
    wire::frame(&client::greeting(process), &mut connection.out);
    let _client_guard = ClientMetrics::track_connection(&app.client_metrics.clients);
    let is_stopping = stop_rx.clone();
    let result = connection.run(incoming, writer, stop_rx).await;
    // The clients of a node that stops are alive, and may take longer to find another.
    if !*is_stopping.borrow() {
        connection.report_disconnection().await;
    }
    result
}

/// Whether the node, which has dropped a request, reports why it has stopped. It does not after a panic.
async fn has_stopped_cleanly(app: &Arc<LocalNode>) -> bool {
    matches!(tokio::time::timeout(DRAIN_TIMEOUT, app.handle.stopped()).await, Ok(Some(_)))
}

async fn refuse(
    writer: &mut (impl AsyncWrite + Unpin),
    reason: &str,
    permanent: bool,
) -> io::Result<()> {
    let mut out = BytesMut::new();
    wire::frame(&ToClient::Refused { reason: reason.to_owned(), permanent }, &mut out);
    let write = async {
        writer.write_all(&out).await?;
        writer.shutdown().await
    };
    with_close_timeout(write).await
}

/// Runs the final write to a client, giving up after a timeout if the client does not read.
async fn with_close_timeout(write: impl Future<Output = io::Result<()>>) -> io::Result<()> {
    tokio::time::timeout(DRAIN_TIMEOUT, write).await.unwrap_or(Ok(()))
}

struct ClientConnection {
    app: Arc<LocalNode>,
    principal: Principal,
    /// `None` for a client of release 0.3, which neither reports on a new connection nor reads a grant.
    id: Option<sql::ClientConnection>,
    /// The newest cluster version whose messages the client can read.
    understood: ClusterVersion,
    layouts: LayoutReceiver,
    service: Service,
    progress: ProgressRelay,
    /// Bytes waiting to be written to the client.
    out: BytesMut,
    /// The responses that follow `out` while it exceeds [`BACKPRESSURE_BYTES`]. Growing one buffer
    /// for them would take several times their size.
    backlog: VecDeque<Box<[u8]>>,
    backlog_bytes: usize,
    /// Written bytes may still be buffered in the writer; see [`wire::write`].
    needs_flush: bool,
    /// The layout last sent to the client.
    sent: Arc<LayoutVersion>,
    /// When data last arrived from the client.
    last_read: Instant,
    /// Bytes of the next message that had arrived at the last check.
    partial_bytes: usize,
    /// When a write last made progress, or there was nothing to write.
    last_write: Instant,
}

impl ClientConnection {
    fn new(app: Arc<LocalNode>, principal: Principal, layouts: LayoutReceiver) -> Self {
        Self {
            app,
            principal,
            id: None,
            understood: ClusterVersion::NEWEST,
            layouts,
            service: Service::default(),
            progress: ProgressRelay::new(),
            out: BytesMut::new(),
            backlog: VecDeque::new(),
            backlog_bytes: 0,
            needs_flush: false,
            sent: Arc::default(),
            last_read: Instant::now(),
            partial_bytes: 0,
            last_write: Instant::now(),
        }
    }

    async fn run<R: AsyncRead + Unpin>(
        &mut self,
        mut incoming: MessageReader<MeteredReader<R>, ToServer>,
        mut writer: impl AsyncWrite + Unpin,
        mut stop_rx: watch::Receiver<bool>,
    ) -> Result<(), ConnectionError> {
        let mut in_flight = FuturesUnordered::new();
        let mut check = tokio::time::interval(CHECK_INTERVAL);
        let mut shutdown = std::pin::pin!(wait_for_shutdown(&mut stop_rx));
        let mut close_deadline = None;
        loop {
            while self.accepts_requests()
                && let Some(frame) = self.backlog.pop_front()
            {
                self.backlog_bytes -= frame.len();
                self.out.extend_from_slice(&frame);
            }
            // Send the layout only when the buffer is empty, so a slow client skips to the latest.
            if self.out.is_empty() {
                if !self.needs_flush {
                    self.last_write = Instant::now();
                }
                let newest = self.layouts.borrow_and_update().clone();
                if !Arc::ptr_eq(&newest, &self.sent) {
                    if !self.reauthorize(&mut writer).await? {
                        return Ok(());
                    }
                    newest.write_since(
                        &self.sent,
                        (&self.principal, self.understood),
                        &mut self.out,
                    );
                    self.sent = newest;
                }
            }
            if close_deadline.is_some() && self.out.is_empty() && in_flight.is_empty() {
                return Ok(with_close_timeout(writer.shutdown()).await?);
            }
            tokio::select! {
                written = wire::write(&mut writer, &mut self.out, &mut self.needs_flush),
                    if self.needs_flush || !self.out.is_empty() =>
                {
                    if written? > 0 {
                        self.last_write = Instant::now();
                    }
                }
                mut completed = in_flight.next(), if !in_flight.is_empty() => {
                    // The responses of a batch are ready together, and share one write.
                    while let Some((id, result)) = completed {
                        let response = match result {
                            Ok(response) => response,
                            // Without a response, the client suspects that its request was fatal.
                            Err(_) if has_stopped_cleanly(&self.app).await => {
                                RequestError::OutcomeUnknown.into()
                            }
                            Err(_) => return Ok(()),
                        };
                        self.queue_response(id, response)?;
                        // A client must not count as slow before it has been offered any of them.
                        if !self.accepts_requests() {
                            break;
                        }
                        completed = in_flight.next().now_or_never().flatten();
                    }
                }
                Some(id) = self.progress.reports.recv() => {
                    if self.service.is_in_flight(id) && self.accepts_requests() {
                        wire::frame(&ToClient::Progress(id), &mut self.out);
                    }
                }
                frame = incoming.next_frame(),
                    if close_deadline.is_none() && self.accepts_requests() =>
                {
                    let Some(frame) = frame else { return Ok(()) };
                    self.last_read = Instant::now();
                    let leftover = incoming.buffered_bytes();
                    incoming.stream_mut().end_message(leftover);
                    if let Some((id, request, memory)) = self.handle_frame(&frame?)? {
                        let (app, listener) = (self.app.clone(), self.progress.listener(id));
                        let (principal, connection) = (self.principal.clone(), self.id);
                        in_flight.push(async move {
                            let _memory = memory;
                            (id, app.sql_from((&principal, connection), request, listener).await)
                        });
                    }
                }
                changed = self.layouts.changed(), if self.out.is_empty() && close_deadline.is_none() => {
                    // The sender is dropped when the node stops.
                    if changed.is_err() {
                        close_deadline = Some(Instant::now() + DRAIN_TIMEOUT);
                    }
                }
                _ = check.tick() => {
                    self.check_timeouts(incoming.buffered_bytes())?;
                    if !self.reauthorize(&mut writer).await? {
                        return Ok(());
                    }
                }
                () = &mut shutdown, if close_deadline.is_none() => {
                    close_deadline = Some(Instant::now() + DRAIN_TIMEOUT);
                }
                () = tokio::time::sleep_until(close_deadline.unwrap_or(self.last_read)), if close_deadline.is_some() => {
                    return Ok(());
                }
            }
        }
    }

    /// Lets other writers have the locks that the client has left behind.
    async fn report_disconnection(&self) {
        let reports = self.service.disconnections().map(|request| {
            let mut request = Work::request(request, self.principal.caller().cloned());
            request.transaction.connection = self.id;
            self.app.handle.sql_with_progress(request, || true)
        });
        futures_util::future::join_all(reports).await;
    }

    fn queue_response(&mut self, id: u64, response: Response) -> Result<(), ConnectionError> {
        self.progress.complete(id);
        if let Some(message) = self.service.on_response(id, response) {
            if self.out.is_empty() && !self.needs_flush {
                self.last_write = Instant::now();
            }
            if self.accepts_requests() {
                wire::frame(&message, &mut self.out);
            } else {
                let mut frame = BytesMut::new();
                wire::frame(&message, &mut frame);
                self.backlog_bytes += frame.len();
                self.backlog.push_back(frame[..].into());
            }
        }
        if self.is_far_behind() { Err(ConnectionError::SlowClient) } else { Ok(()) }
    }

    fn handle_frame(
        &mut self,
        frame: &[u8],
    ) -> Result<Option<(u64, Request, Reservation)>, ConnectionError> {
        let max = request_bytes_max();
        let allowance = Allowance { bytes: max, elements: usize::MAX };
        let Ok((decoded, _)) = allowance.spend(|| quorate_codec::decode(frame)) else {
            let id = request_id(frame).ok_or(WireError::Malformed)?;
            let response = Response::from(RequestError::TooLarge { max });
            wire::frame(&ToClient::Reply { id, response }, &mut self.out);
            return Ok(None);
        };
        let Counted(message) = decoded.map_err(|_| WireError::Malformed)?;
        match self.service.on_message(message)? {
            client::ServiceAction::Execute(id, request) => match admit(&request) {
                Ok(memory) => {
                    self.app.client_metrics.requests.fetch_add(1, Ordering::Relaxed);
                    Ok(Some((id, request, memory)))
                }
                Err(error) => {
                    if let Some(message) = self.service.on_response(id, error.into()) {
                        wire::frame(&message, &mut self.out);
                    }
                    Ok(None)
                }
            },
            client::ServiceAction::Cancel(id) => {
                if self.service.is_in_flight(id) {
                    self.progress.cancel(id);
                }
                Ok(None)
            }
            client::ServiceAction::Send(message) => {
                wire::frame(&message, &mut self.out);
                Ok(None)
            }
        }
    }

    /// Whether to read more requests. False while too many bytes are unsent.
    fn accepts_requests(&self) -> bool {
        self.out.len() <= BACKPRESSURE_BYTES
    }

    /// Whether the client is so far behind that it must be disconnected; see [`SLOW_CLIENT_BYTES`].
    fn is_far_behind(&self) -> bool {
        let factor = (self.out.len() + self.backlog_bytes) / SLOW_CLIENT_BYTES;
        let timeout = SLOW_CLIENT_TIMEOUT.checked_div(u32::try_from(factor).unwrap_or(u32::MAX));
        factor >= SLOW_CLIENT_FACTOR_MAX
            || timeout.is_some_and(|max| self.last_write.elapsed() >= max)
    }

    /// Enforces the write and idle timeouts. `partial_bytes` is the number of bytes received of the
    /// next message.
    fn check_timeouts(&mut self, partial_bytes: usize) -> Result<(), ConnectionError> {
        let has_unsent = self.needs_flush || !self.out.is_empty();
        if has_unsent && self.last_write.elapsed() >= WRITE_TIMEOUT {
            return Err(ConnectionError::SlowClient);
        }
        let progressed = std::mem::replace(&mut self.partial_bytes, partial_bytes) != partial_bytes
            && partial_bytes > 0;
        if progressed || !self.accepts_requests() {
            self.last_read = Instant::now();
        }
        if self.last_read.elapsed() >= IDLE_TIMEOUT {
            return Err(ConnectionError::IdleTimeout);
        }
        Ok(())
    }

    /// Returns whether the client is still authorized, and notifies it if not. Its token may have
    /// been revoked or have expired.
    async fn reauthorize(&self, writer: &mut (impl AsyncWrite + Unpin)) -> io::Result<bool> {
        if self.app.auth.check(&self.principal, Need::Identity).is_ok() {
            return Ok(true);
        }
        let reason = "this connection's user or token is no longer valid";
        if self.out.is_empty() {
            refuse(writer, reason, true).await?;
        }
        Ok(false)
    }
}

/// The id of a [`ToServer::Sql`] that cannot be decoded. It follows the variant and the mask of fields.
fn request_id(frame: &[u8]) -> Option<u64> {
    quorate_codec::take::<(u32, u64, u64)>(frame).ok().map(|((_, _, id), _)| id)
}

/// Checks a request's size, and reserves its memory.
fn admit(Request { op, transaction, .. }: &Request) -> Result<Reservation, RequestError> {
    let (bytes, max) = (op.bytes_with(transaction), request_bytes_max());
    if bytes > max {
        return Err(RequestError::TooLarge { max });
    }
    budget().admit(bytes, op.is_essential()).map_err(|_| RequestError::Busy)
}

pub(super) async fn wait_for_shutdown(stop_rx: &mut watch::Receiver<bool>) {
    let _ = stop_rx.wait_for(|stop_rx| *stop_rx).await;
}
