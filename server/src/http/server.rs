//! The HTTP listener: connection limit, TLS detection, timeouts and graceful shutdown.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::http::Request;
use axum::response::Response;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::App;
use super::access::Peer;
use super::coming::{Coming, SILENT_MAX_WAIT};
use super::front::{Front, routes};
use super::heads::{Answering, Heads};
use super::tls::accept;
use super::unread::{UNREAD_MAX_WAIT, Unread, with_write_timeout};
use crate::listening::Listening;

/// Maximum number of concurrent connections. Further ones wait in the listen backlog.
pub(crate) const CONNECTIONS_MAX: u32 = 4096;
/// Timeout for receiving a request's headers.
pub(crate) const HEAD_MAX_WAIT: Duration = Duration::from_secs(15);
/// Idle timeout between requests. It exceeds the usual 60 s of load balancers and pools, so that
/// they close the connection first.
pub(crate) const IDLE_MAX_WAIT: Duration = Duration::from_secs(75);
/// Timeout for the TLS handshake.
const HANDSHAKE_MAX_WAIT: Duration = Duration::from_secs(10);
/// Limits for draining a rejected client's request, so that it receives the error response.
const DRAIN_MAX_WAIT: Duration = Duration::from_secs(1);
const DRAIN_BYTES_MAX: u64 = 64 * 1024;
/// Content type of a TLS handshake record, the first byte that a TLS client sends.
const TLS_HANDSHAKE: u8 = 0x16;
/// Minimum interval between log lines about clients using the wrong protocol.
const TOLD_PAUSE: Duration = Duration::from_secs(60);
/// Time allowed for in-flight requests after the node stops.
const END_MAX_WAIT: Duration = Duration::from_secs(2);

/// Serves a node's HTTP API until `ended` is set, then drains in-flight requests for up to two
/// seconds.
pub(crate) async fn serve(
    listening: Listening,
    app: App,
    tls: Option<TlsAcceptor>,
    ended: watch::Receiver<bool>,
) {
    let routes = routes(app.clone());
    let front = move |peer| Front::new(app.clone(), routes.clone(), peer);
    serve_by(listening, front, tls, ended, END_MAX_WAIT).await;
}

/// Serves until `ended` is set, then drains in-flight requests for up to `grace`. `front` creates
/// the service for each connection.
pub(super) async fn serve_by<S>(
    listening: Listening,
    front: impl Fn(Peer) -> S + Clone + Send + Sync + 'static,
    tls: Option<TlsAcceptor>,
    ended: watch::Receiver<bool>,
    grace: Duration,
) where
    S: Answers + Send + 'static,
    S::Future: Send,
{
    let door = Door { front, tls, grace, told: Arc::default() };
    let connection = |stream, from| door.clone().connection(stream, from, ended.clone());
    listening.serve_each(CONNECTIONS_MAX, grace, ended.clone(), connection).await;
}

/// Alias for the service type of one connection.
pub(super) trait Answers:
    Service<Request<Coming>, Response = Response, Error = Infallible>
{
}

impl<S: Service<Request<Coming>, Response = Response, Error = Infallible>> Answers for S {}

/// Sets up each accepted connection.
#[derive(Clone)]
struct Door<F> {
    front: F,
    tls: Option<TlsAcceptor>,
    /// Time allowed for in-flight requests at shutdown.
    grace: Duration,
    /// When a protocol mismatch was last logged.
    told: Arc<Mutex<Option<Instant>>>,
}

impl<F> Door<F> {
    async fn connection<S: Answers>(
        self,
        stream: TcpStream,
        from: SocketAddr,
        mut ended: watch::Receiver<bool>,
    ) where
        F: Fn(Peer) -> S,
    {
        let peer = Peer::new(from, stream.local_addr().ok());
        let (front, grace) = ((self.front)(peer), self.grace);
        let Some(tls) = &self.tls else {
            let served = http(taken(stream), front, ended, grace).await;
            if served.is_err_and(|error| error.is_parse()) {
                self.tell(
                    from,
                    "received non-HTTP data on the HTTP port; to enable TLS, pass --tls-cert and \
                     --tls-key",
                );
            }
            return;
        };
        let secured = tokio::time::timeout(HANDSHAKE_MAX_WAIT, self.secured(tls, stream, from));
        let secured = tokio::select! {
            secured = secured => secured,
            _ = ended.wait_for(|e| *e) => return,
        };
        // A client that stalls during the handshake is disconnected.
        if let Ok(Some(stream)) = secured {
            let _ = http(stream, front, ended, grace).await;
        }
    }

    /// Performs the TLS handshake. A plain HTTP client gets an error response instead.
    async fn secured(
        &self,
        tls: &TlsAcceptor,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Option<TlsStream<Unread<TcpStream>>> {
        let mut first = [0];
        if stream.peek(&mut first).await.ok()? == 0 {
            return None;
        }
        if first != [TLS_HANDSHAKE] {
            self.tell(from, "rejected a plain HTTP request on the TLS port");
            let _ = tokio::time::timeout(DRAIN_MAX_WAIT, send_away(stream)).await;
            return None;
        }
        match accept(tls, taken(stream)).await {
            Ok(stream) => Some(stream),
            Err(error) => {
                self.tell(from, &format!("TLS handshake failed: {error}"));
                None
            }
        }
    }

    /// Logs a warning, at most once per [`TOLD_PAUSE`].
    fn tell(&self, from: SocketAddr, what: &str) {
        let mut told = self.told.lock().unwrap_or_else(PoisonError::into_inner);
        if told.is_none_or(|at| at.elapsed() >= TOLD_PAUSE) {
            *told = Some(Instant::now());
            tracing::warn!(client = %from, "{what}");
        }
    }
}

/// Sends an error response to a plain HTTP client on a TLS port.
async fn send_away(mut stream: TcpStream) {
    const BODY: &str = "{\"error\":\"this port requires TLS: use https://\"}";
    let answer = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
         connection: close\r\n\r\n{BODY}",
        BODY.len()
    );
    if stream.write_all(answer.as_bytes()).await.is_ok() && stream.shutdown().await.is_ok() {
        // Closing a socket with unread data sends a reset, which could discard the response.
        let mut rest = stream.take(DRAIN_BYTES_MAX);
        let _ = tokio::io::copy(&mut rest, &mut tokio::io::sink()).await;
    }
}

/// Applies the write timeout.
fn taken(stream: TcpStream) -> Unread<TcpStream> {
    with_write_timeout(stream, UNREAD_MAX_WAIT)
}

async fn http(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    front: impl Answers,
    mut ended: watch::Receiver<bool>,
    grace: Duration,
) -> hyper::Result<()> {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_MAX_WAIT).max_buf_size(16 * 1024);
    let answering = Answering::default();
    let stream = Heads::new(stream, answering.clone(), HEAD_MAX_WAIT);
    let front = service_fn(move |request: Request<_>| {
        answering.begins();
        let answer = front.call(request.map(|body| Coming::new(body, SILENT_MAX_WAIT)));
        let answering = answering.clone();
        async move {
            let answer = answer.await;
            answering.ends();
            answer
        }
    });
    let connection = builder.serve_connection(TokioIo::new(stream), front);
    let mut connection = std::pin::pin!(connection);
    // An error, such as a disconnect or oversized headers, affects only this connection.
    tokio::select! {
        served = connection.as_mut() => return served,
        _ = ended.wait_for(|e| *e) => connection.as_mut().graceful_shutdown(),
    }
    let _ = tokio::time::timeout(grace, connection).await;
    Ok(())
}
