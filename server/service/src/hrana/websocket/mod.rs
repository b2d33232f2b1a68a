//! Hrana over WebSocket: many streams on one connection.
//!
//! This module owns the socket: the handshake, authentication, keepalive and closing. The
//! [`Dispatcher`] passes each request to the task of its stream, which runs it with the same code
//! as an HTTP request. As over HTTP, all request types are accepted in every protocol version.
//!
//! The token arrives in the `hello` message, so the handshake itself is open to any client,
//! including any web page. Each `hello` is checked like an HTTP request with that token and the
//! handshake's `Origin` and `Host` headers. Nothing runs before a `hello` has passed.
//!
//! The protocol cannot ask a client to reconnect. When the server drains, open transactions get
//! [`TRANSACTION_GRACE`] to end, and other new requests are neither run nor answered. So a request
//! that has no response when the close frame arrives has not run.

mod dispatcher;
mod handshake;
mod messages;
mod requests;
mod responder;
mod socket;
mod worker;

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::Response;
use hyper::upgrade::OnUpgrade;
use quorate_http::HEADER_TIMEOUT;
use quorate_node::budget::{Overloaded, SMALL_BYTES_MAX};
use tokio::time::{Instant, MissedTickBehavior, timeout};
use tungstenite::protocol::CloseFrame;
use tungstenite::protocol::frame::coding::CloseCode;
use tungstenite::{Message, Utf8Bytes};

use self::dispatcher::Dispatcher;
use self::handshake::WebSocket;
use self::messages::ServerMessage;
use self::requests::{ClientMessage, RequestEnvelope};
use self::responder::Outgoing;
use super::errors::HranaRejection;
use super::proto::Error;
use super::route::DatabaseSelector;
use super::{Gateway, RequestContext};
use crate::admission::{budget, request_bytes_max};
use crate::counted::Counted;
use crate::gateway::Backend;
use crate::shutdown::Phase;
use crate::web::request_body::{count, parse_with};
use crate::web::upgrade::UpgradeGuard;

/// Bytes that a client may send until its first `hello` is complete. This keeps unauthenticated
/// clients from filling memory with large messages.
const HELLO_BYTES_MAX: u64 = 64 * 1024;
/// Interval between checks for revoked access and silent clients.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// A client is pinged after this long without traffic, so that balancers keep the connection and
/// TCP notices a dead peer. No pong is required: some drivers read only while a call is running.
const PING_AFTER: Duration = Duration::from_secs(30);
/// Time allowed for open transactions and cursors when the server drains.
const TRANSACTION_GRACE: Duration = Duration::from_secs(5);
/// Time allowed for the client to acknowledge a close frame.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum size of the reason in a close frame (RFC 6455).
const CLOSE_REASON_BYTES_MAX: usize = 123;

/// Responds to a WebSocket handshake and serves the connection on a new task.
pub(super) async fn accept(
    gateway: Gateway,
    selector: DatabaseSelector,
    mut parts: Parts,
) -> Result<Response, HranaRejection> {
    let response = handshake::response(&parts)?;
    let upgrade = parts.extensions.remove::<OnUpgrade>();
    let Some((upgrade, guard)) = upgrade.zip(parts.extensions.remove::<UpgradeGuard>()) else {
        return Err(HranaRejection::malformed("this connection cannot be upgraded"));
    };
    let mut headers = parts.headers;
    headers.remove(header::AUTHORIZATION);
    let protocol = response.headers().get(header::SEC_WEBSOCKET_PROTOCOL);
    let is_version_3 = protocol.is_some_and(|protocol| protocol == "hrana3");
    tokio::spawn(async move {
        let Some(socket) = handshake::socket(upgrade).await else { return };
        let peer = if let Gateway::Node(_, peer) = &gateway { Some(peer.clone()) } else { None };
        let served = Connection { socket, guard, gateway, headers, selector }.run(is_version_3);
        let Some(peer) = peer else { return served.await };
        tokio::select! {
            () = served => {}
            () = peer.evicted() => {}
        }
    });
    Ok(response)
}

/// The identity and database that a `hello` has established.
struct Login {
    backend: Backend,
    database: String,
}

impl Login {
    fn is_revoked(&self) -> bool {
        self.backend.is_revoked(&self.database)
    }
}

/// The reason a connection ends.
enum Disconnect {
    /// The connection has been closed, or it broke.
    Closed,
    /// The server closes the connection with this code and reason.
    ByServer(CloseCode, String),
}

impl Disconnect {
    fn shutdown() -> Self {
        Self::ByServer(CloseCode::Away, "the server is shutting down".to_owned())
    }

    fn revoked() -> Self {
        Self::ByServer(CloseCode::Policy, "access was revoked or has expired".to_owned())
    }

    fn overloaded() -> Self {
        Self::ByServer(CloseCode::Again, Overloaded.to_string())
    }

    fn protocol_error(reason: impl Into<String>) -> Self {
        Self::ByServer(CloseCode::Protocol, reason.into())
    }
}

/// The server's state for one WebSocket connection, which can carry several streams.
struct Connection {
    socket: WebSocket,
    guard: UpgradeGuard,
    gateway: Gateway,
    /// The headers of the handshake, without credentials.
    headers: HeaderMap,
    selector: DatabaseSelector,
}

impl Connection {
    async fn run(mut self, is_version_3: bool) {
        let mut dispatcher = Dispatcher::new(is_version_3);
        let disconnect = match self.first_hello().await {
            Ok(login) => {
                let Err(disconnect) = self.serve(login, &mut dispatcher).await;
                disconnect
            }
            Err(disconnect) => disconnect,
        };
        if let Disconnect::ByServer(code, mut reason) = disconnect {
            // Respond to the accepted requests, so that the client learns their outcome.
            dispatcher.close_streams();
            while dispatcher.has_requests_in_flight()
                && let Some(response) = dispatcher.next_response().await
            {
                if self.send_response(response).await.is_err() {
                    break;
                }
            }
            // The reason can quote a value of the client's.
            tracing::debug!(%code, "closing a WebSocket connection");
            reason.truncate(reason.floor_char_boundary(CLOSE_REASON_BYTES_MAX));
            let _ =
                self.send(Message::Close(Some(CloseFrame { code, reason: reason.into() }))).await;
            // Closing a socket with unread data sends a reset, which could discard the close frame.
            // The rest of an oversized message cannot be read, so give the client time instead.
            if matches!(code, CloseCode::Size | CloseCode::Again) {
                tokio::time::sleep(CLOSE_TIMEOUT).await;
            }
        }
        // Reading to the end completes the closing handshake.
        let handshake = async { while let Some(Ok(_)) = self.socket.next().await {} };
        let _ = tokio::join!(dispatcher.stop(), timeout(CLOSE_TIMEOUT, handshake));
    }

    /// Waits for the `hello` that must be the first message.
    async fn first_hello(&mut self) -> Result<Arc<Login>, Disconnect> {
        self.guard.set_read_limit(Some(HELLO_BYTES_MAX));
        let first_text = async {
            loop {
                if let Some(text) = receive(&mut self.socket).await? {
                    return Ok(text);
                }
            }
        };
        let text = tokio::select! {
            text = timeout(HEADER_TIMEOUT, first_text) => text.unwrap_or_else(|_| {
                Err(Disconnect::ByServer(CloseCode::Policy, "no hello received".to_owned()))
            })?,
            () = self.guard.shutdown(Phase::Draining) => return Err(Disconnect::shutdown()),
        };
        let Ok((ClientMessage::Hello { jwt }, _)) = parse(text.as_bytes()) else {
            return Err(Disconnect::protocol_error("the first message must be a valid hello"));
        };
        let login = self.hello(jwt).await?;
        self.guard.set_read_limit(None);
        Ok(login)
    }

    /// Responds to a `hello`. A failure ends the connection.
    async fn hello(&mut self, token: Option<String>) -> Result<Arc<Login>, Disconnect> {
        let mut headers = self.headers.clone();
        if let Some(token) = token {
            // A token that cannot be a header value is rejected as an empty, malformed header.
            let value = HeaderValue::try_from(format!("Bearer {token}"));
            headers.insert(header::AUTHORIZATION, value.unwrap_or(HeaderValue::from_static("")));
        }
        match self.gateway.admit(&headers, self.selector.clone()).await {
            Ok(RequestContext { backend, database }) => {
                // The default database may change, but the connection's must not.
                self.selector = DatabaseSelector::Named(database.clone());
                self.send(ServerMessage::HelloOk).await?;
                Ok(Arc::new(Login { backend, database }))
            }
            Err(HranaRejection { error, .. }) => {
                let reason = error.code.clone();
                self.send(ServerMessage::HelloError { error }).await?;
                Err(Disconnect::ByServer(CloseCode::Policy, reason))
            }
        }
    }

    /// Serves requests until the connection must end.
    async fn serve(
        &mut self,
        mut login: Arc<Login>,
        dispatcher: &mut Dispatcher,
    ) -> Result<std::convert::Infallible, Disconnect> {
        let mut checks = tokio::time::interval(CHECK_INTERVAL);
        checks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut last_traffic = Instant::now();
        let mut draining = pin!(self.guard.shutdown(Phase::Draining));
        let (grace_starts, stopped) =
            (self.guard.shutdown(Phase::Draining), self.guard.shutdown(Phase::Stopped));
        let mut expired = pin!(async {
            grace_starts.await;
            let _ = timeout(TRANSACTION_GRACE, stopped).await;
        });
        loop {
            tokio::select! {
                text = receive(&mut self.socket), if dispatcher.has_capacity() => {
                    if let Some(text) = text? {
                        self.handle_message(&text, &mut login, dispatcher).await?;
                    }
                    last_traffic = Instant::now();
                }
                response = dispatcher.next_response() => {
                    self.send_response(response.ok_or_else(Disconnect::shutdown)?).await?;
                    last_traffic = Instant::now();
                }
                _ = checks.tick() => {
                    if login.is_revoked() {
                        return Err(Disconnect::revoked());
                    }
                    if last_traffic.elapsed() >= PING_AFTER {
                        self.send(Message::Ping(Default::default())).await?;
                        last_traffic = Instant::now();
                    }
                }
                () = &mut draining, if !dispatcher.is_draining => dispatcher.is_draining = true,
                () = &mut expired, if dispatcher.is_draining => return Err(Disconnect::shutdown()),
            }
        }
    }

    async fn handle_message(
        &mut self,
        text: &Utf8Bytes,
        login: &mut Arc<Login>,
        dispatcher: &mut Dispatcher,
    ) -> Result<(), Disconnect> {
        self.socket.shrink().await.map_err(|_| Disconnect::Closed)?;
        // A large message is admitted before it is parsed, and others by the dispatcher.
        let memory = (text.len() > SMALL_BYTES_MAX).then(|| budget().admit(text.len(), false));
        if let Some(Err(error)) = memory {
            let envelope =
                parse_with(&text.clone().into(), |text| serde_json::from_slice(text)).await;
            let Ok(RequestEnvelope { request_id }) = envelope else {
                return Err(Disconnect::overloaded());
            };
            return self.send(ServerMessage::response(request_id, Err(error.into()))).await;
        }
        match parse_with(&text.clone().into(), parse).await {
            Ok((ClientMessage::Hello { jwt }, _)) => *login = self.hello(jwt).await?,
            Ok((ClientMessage::Request { request_id, .. }, _)) if login.is_revoked() => {
                let message = "permission denied: access was revoked; no changes were made";
                let error = Error::new("AUTH_FORBIDDEN", message);
                self.send(ServerMessage::ResponseError { request_id, error }).await?;
                return Err(Disconnect::revoked());
            }
            Ok((ClientMessage::Request { request_id, request }, bytes)) => {
                // A small message can be a large one once it is parsed.
                let has_grown = memory.is_none() && bytes > SMALL_BYTES_MAX;
                let result = match has_grown.then(|| budget().admit(bytes, false)) {
                    Some(Err(error)) => Some(Err(error.into())),
                    _ => dispatcher.dispatch(request_id, request, bytes, login),
                };
                if let Some(result) = result {
                    self.send(ServerMessage::response(request_id, result)).await?;
                }
            }
            // If the request can be identified, only that request fails.
            Err(error) => {
                let Ok(RequestEnvelope { request_id }) = serde_json::from_str(text) else {
                    return Err(Disconnect::protocol_error(error.message));
                };
                self.send(ServerMessage::ResponseError { request_id, error }).await?;
            }
        }
        Ok(())
    }

    /// Sends a response. No other message can be sent between its fragments.
    async fn send_response(&mut self, response: Outgoing) -> Result<(), Disconnect> {
        let mut fragments = match response {
            Outgoing::Withheld => return Ok(()),
            Outgoing::Whole(message) => return self.send(message).await,
            Outgoing::Fragments(fragments) => fragments,
        };
        while let Some(frame) = fragments.recv().await {
            let is_final = frame.header().is_final;
            self.send(Message::Frame(frame)).await?;
            if is_final {
                return Ok(());
            }
        }
        // The message cannot be withdrawn, so no further response can follow it.
        let reason = "the result is incomplete: its remaining rows were lost".into();
        self.send(Message::Close(Some(CloseFrame { code: CloseCode::Error, reason }))).await?;
        Err(Disconnect::Closed)
    }

    /// Sends a message. The listener's write timeout applies.
    async fn send(&mut self, message: impl Into<Message>) -> Result<(), Disconnect> {
        self.socket.send(message.into()).await.map_err(|_| Disconnect::Closed)
    }
}

/// Parses a message. Also returns its length, or the memory of its lists if that is more.
fn parse(text: &[u8]) -> Result<(ClientMessage, usize), Error> {
    let counted = count(|| serde_json::from_slice(text));
    let (parsed, bytes) = counted.map_err(|error| HranaRejection::from(error).error)?;
    parsed.map(|Counted(message)| (message, bytes.max(text.len()))).map_err(|error| {
        Error::malformed(format!("malformed request: {error}; no changes were made"))
    })
}

/// Receives the next text message, or `None` for a ping or pong. Safe to cancel.
async fn receive(socket: &mut WebSocket) -> Result<Option<Utf8Bytes>, Disconnect> {
    match socket.next().await {
        Some(Ok(Message::Text(text))) => Ok(Some(text)),
        Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_))) => Ok(None),
        Some(Ok(Message::Binary(_))) => {
            Err(Disconnect::protocol_error("binary messages are not supported; send JSON as text"))
        }
        Some(Ok(Message::Close(_))) | None => Err(Disconnect::Closed),
        Some(Err(error)) => Err(match error {
            tungstenite::Error::Capacity(_) => Disconnect::ByServer(
                CloseCode::Size,
                format!("message is longer than {} bytes; split it", request_bytes_max()),
            ),
            tungstenite::Error::Io(error) if error.kind() == io::ErrorKind::OutOfMemory => {
                Disconnect::overloaded()
            }
            _ => Disconnect::Closed,
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::parse;

    #[test]
    fn message_counts_with_the_memory_of_its_lists() {
        let parse_steps = |count: usize| {
            let steps = vec![r#"{"stmt":{}}"#; count].join(",");
            let request =
                format!(r#"{{"type":"batch","stream_id":1,"batch":{{"steps":[{steps}]}}}}"#);
            let text = format!(r#"{{"type":"request","request_id":1,"request":{request}}}"#);
            parse(text.as_bytes()).map(|(_, bytes)| bytes / text.len()).map_err(|error| error.code)
        };
        assert!(parse_steps(1_000).is_ok_and(|multiple| multiple > 4));
        assert_eq!(parse_steps(300_000), Err("REQUEST_TOO_LARGE".to_owned()));
    }
}
