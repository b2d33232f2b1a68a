//! The HTTP listener: connection limit, TLS detection, timeouts and graceful shutdown.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::http::{HeaderValue, Request, StatusCode, header};
use axum::response::Response;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::body_timeout::{BODY_READ_TIMEOUT, BodyReadTimeout};
use super::fast_path::FastPath;
use super::header_timeout::{HeaderReadTimeout, RequestInProgress};
use super::repoll::repoll;
use super::tls::accept;
use super::upgrade::UpgradeTracker;
use super::write_timeout::{WRITE_TIMEOUT, WriteTimeout, with_write_timeout};
use super::{App, router};
use crate::auth::Peer;
use crate::listener::{BoundListener, Slot};
use crate::shutdown::{DrainGuard, Phase, Shutdown};

/// Maximum number of concurrent connections. Further ones wait in the listen backlog.
pub(crate) const CONNECTIONS_MAX: u32 = 4096;
/// Timeout for receiving a request's headers.
pub(crate) const HEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// Idle timeout between requests. It exceeds the usual 60 s of load balancers and pools, so that
/// they close the connection first.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(75);
/// Timeout for the TLS handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Limits for draining a rejected client's request, so that it receives the error response.
const REJECT_DRAIN_TIMEOUT: Duration = Duration::from_secs(1);
const DRAIN_BYTES_MAX: u64 = 64 * 1024;
/// Content type of a TLS handshake record, the first byte that a TLS client sends.
const TLS_HANDSHAKE: u8 = 0x16;
/// Minimum interval between log lines about clients using the wrong protocol.
const WARNING_INTERVAL: Duration = Duration::from_secs(60);
/// How long a drain keeps an idle connection open, because a request may be in transit.
const IDLE_LINGER: Duration = Duration::from_millis(500);
/// Time allowed for the last responses after [`Phase::Stopped`].
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves a node's HTTP API until it has shut down.
pub(crate) async fn serve(listener: BoundListener, app: App, tls: Option<TlsAcceptor>) {
    let (router, shutdown) = (TowerToHyperService::new(router(app.clone())), app.shutdown.clone());
    let service = move |peer| FastPath { app: app.clone(), router: router.clone(), peer };
    serve_with(listener, service, tls, shutdown).await;
}

/// Serves until `shutdown` has drained the connections or given up on them. `service` creates the
/// service for each connection.
pub(crate) async fn serve_with<S>(
    listener: BoundListener,
    service: impl Fn(Peer) -> S + Clone + Send + Sync + 'static,
    tls: Option<TlsAcceptor>,
    shutdown: Shutdown,
) where
    S: HttpService + Send + 'static,
    S::Future: Send,
{
    let handler = ConnectionHandler {
        service,
        tls,
        shutdown: shutdown.clone(),
        last_warning: Arc::default(),
    };
    let connection =
        |stream, from, slot| handler.clone().connection(stream, (from, slot), shutdown.track());
    let listening = shutdown.track();
    let open =
        listener.serve_each(CONNECTIONS_MAX, shutdown.reached(Phase::Draining), connection).await;
    drop(listening);
    let expired = async {
        shutdown.reached(Phase::Stopped).await;
        tokio::time::sleep(SHUTDOWN_TIMEOUT).await;
    };
    tokio::select! {
        () = open.ended() => {}
        () = expired => {}
    }
}

/// Waits until a connection that has no request should be closed.
async fn idle_deadline(shutdown: &Shutdown) {
    shutdown.reached(Phase::Draining).await;
    let _ = tokio::time::timeout(IDLE_LINGER, shutdown.reached(Phase::Stopped)).await;
}

/// Alias for the service type of one connection.
pub(crate) trait HttpService:
    Service<Request<BodyReadTimeout>, Response = Response, Error = Infallible>
{
}

impl<S: Service<Request<BodyReadTimeout>, Response = Response, Error = Infallible>> HttpService
    for S
{
}

/// Sets up each accepted connection.
#[derive(Clone)]
struct ConnectionHandler<F> {
    service: F,
    tls: Option<TlsAcceptor>,
    shutdown: Shutdown,
    /// When a protocol mismatch was last logged.
    last_warning: Arc<Mutex<Option<Instant>>>,
}

impl<F> ConnectionHandler<F> {
    async fn connection<S: HttpService>(
        self,
        stream: TcpStream,
        (from, slot): (SocketAddr, Arc<Slot>),
        _guard: DrainGuard,
    ) where
        F: Fn(Peer) -> S,
    {
        let peer = Peer::new(from, stream.local_addr().ok()).in_slot(slot);
        let service = (self.service)(peer);
        let Some(tls) = &self.tls else {
            let result =
                http(with_write_timeout(stream, WRITE_TIMEOUT), service, &self.shutdown).await;
            if result.is_err_and(|error| error.is_parse()) {
                self.warn_throttled(
                    from,
                    "received non-HTTP data on the HTTP port; to enable TLS, pass --tls-cert and \
                     --tls-key",
                );
            }
            return;
        };
        let tls_stream = tokio::time::timeout(HANDSHAKE_TIMEOUT, self.handshake(tls, stream, from));
        let tls_stream = tokio::select! {
            tls_stream = tls_stream => tls_stream,
            () = idle_deadline(&self.shutdown) => return,
        };
        // A client that stalls during the handshake is disconnected.
        if let Ok(Some(stream)) = tls_stream {
            let _ = http(stream, service, &self.shutdown).await;
        }
    }

    /// Performs the TLS handshake. A plain HTTP client gets an error response instead.
    async fn handshake(
        &self,
        tls: &TlsAcceptor,
        stream: TcpStream,
        from: SocketAddr,
    ) -> Option<TlsStream<WriteTimeout<TcpStream>>> {
        let mut first = [0];
        if stream.peek(&mut first).await.ok()? == 0 {
            return None;
        }
        if first != [TLS_HANDSHAKE] {
            self.warn_throttled(from, "rejected a plain HTTP request on the TLS port");
            let _ = tokio::time::timeout(REJECT_DRAIN_TIMEOUT, reject_plain_http(stream)).await;
            return None;
        }
        match accept(tls, with_write_timeout(stream, WRITE_TIMEOUT)).await {
            Ok(stream) => Some(stream),
            Err(error) => {
                self.warn_throttled(from, &format!("TLS handshake failed: {error}"));
                None
            }
        }
    }

    /// Logs a warning, at most once per [`WARNING_INTERVAL`].
    fn warn_throttled(&self, from: SocketAddr, message: &str) {
        let mut last_warning = self.last_warning.lock().unwrap_or_else(PoisonError::into_inner);
        if last_warning.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(client = %from, "{message}");
        }
    }
}

/// Sends an error response to a plain HTTP client on a TLS port.
async fn reject_plain_http(mut stream: TcpStream) {
    const BODY: &str = "{\"error\":\"this port requires TLS: use https://\"}";
    let response = format!(
        "HTTP/1.1 400 Bad Request\r\ncontent-type: application/json\r\ncontent-length: {}\r\n\
         connection: close\r\n\r\n{BODY}",
        BODY.len()
    );
    if stream.write_all(response.as_bytes()).await.is_ok() && stream.shutdown().await.is_ok() {
        // Closing a socket with unread data sends a reset, which could discard the response.
        let mut rest = stream.take(DRAIN_BYTES_MAX);
        let _ = tokio::io::copy(&mut rest, &mut tokio::io::sink()).await;
    }
}

async fn http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    service: impl HttpService,
    shutdown: &Shutdown,
) -> hyper::Result<()> {
    let mut builder = http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(16 * 1024);
    let in_progress = RequestInProgress::default();
    let stream = HeaderReadTimeout::new(stream, in_progress.clone(), HEADER_TIMEOUT);
    let upgrades = UpgradeTracker::new(shutdown.clone());
    let (stream, tracker) = (upgrades.limit_reads(stream), upgrades.clone());
    let service = service_fn(move |mut request: Request<_>| {
        in_progress.store(true, Ordering::Relaxed);
        if request.headers().contains_key(header::UPGRADE) {
            request.extensions_mut().insert(tracker.guard());
        }
        let response =
            service.call(request.map(|body| BodyReadTimeout::new(body, BODY_READ_TIMEOUT)));
        let in_progress = in_progress.clone();
        async move {
            let Ok(mut response) = response.await;
            // No more headers follow an upgrade, so the header timeout stays off.
            let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
            in_progress.store(is_upgrade, Ordering::Relaxed);
            // Otherwise the client's next request could race with the end of the connection.
            if shutdown.has_begun() && !is_upgrade {
                response
                    .headers_mut()
                    .insert(header::CONNECTION, HeaderValue::from_static("close"));
            }
            Ok::<_, Infallible>(response)
        }
    });
    // An error, such as a disconnect or oversized headers, affects only this connection.
    let served = async {
        let connection = builder.serve_connection(TokioIo::new(stream), service).with_upgrades();
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            served = repoll(connection.as_mut()) => return served,
            () = idle_deadline(shutdown) => {}
        }
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
        Ok(())
    };
    let served = served.await;
    upgrades.finished().await;
    served
}
