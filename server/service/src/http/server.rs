//! The HTTP listener: connection limit, TLS detection, timeouts and graceful shutdown.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use axum::http::{Request, header};
use axum::response::Response;
use futures_util::future::BoxFuture;
use hyper::service::Service;
use hyper_util::service::TowerToHyperService;
use quorate_http::{BodyReadTimeout, Handler, ResponseFuture, Stream, serve_connection};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::fast_path::FastPath;
use super::{App, router};
use crate::auth::Peer;
use crate::listener::accept;
use crate::listener::write_timeout::{WRITE_TIMEOUT, WriteTimeout, with_write_timeout};
use crate::listener::{BoundListener, Slot};
use crate::postgres::unless_postgres;
use crate::shutdown::{DrainGuard, Phase, Shutdown};
use crate::web::upgrade::UpgradeTracker;

/// Maximum number of concurrent connections. Further ones wait in the listen backlog.
pub(crate) const CONNECTIONS_MAX: u32 = 4096;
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
    let service =
        move |peer, _: &TcpStream| FastPath { app: app.clone(), router: router.clone(), peer };
    serve_with(listener, service, tls, shutdown).await;
}

/// Serves until `shutdown` has drained the connections or given up on them. `service` creates the
/// service for each connection.
pub(crate) async fn serve_with<S>(
    listener: BoundListener,
    service: impl Fn(Peer, &TcpStream) -> S + Clone + Send + Sync + 'static,
    tls: Option<TlsAcceptor>,
    shutdown: Shutdown,
) where
    S: HttpService + Send + 'static,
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
    Service<
        Request<BodyReadTimeout>,
        Response = Response,
        Error = Infallible,
        Future = ResponseFuture,
    > + Sync
{
}

impl<S: Sync> HttpService for S where
    S: Service<
            Request<BodyReadTimeout>,
            Response = Response,
            Error = Infallible,
            Future = ResponseFuture,
        >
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
        F: Fn(Peer, &TcpStream) -> S,
    {
        let Some(stream) = unless_postgres(stream, "HTTP").await else { return };
        let peer = Peer::new(from, stream.local_addr().ok()).in_slot(slot);
        let service = (self.service)(peer, &stream);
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

/// Serves a connection until it has ended, even if it switches to WebSocket.
async fn http(
    stream: impl Stream + 'static,
    service: impl HttpService,
    shutdown: &Shutdown,
) -> hyper::Result<()> {
    let upgrades = &UpgradeTracker::new(shutdown.clone());
    let stream = Box::new(upgrades.limit_reads(stream));
    let served = serve_connection(stream, &RequestHandler { service, upgrades, shutdown }).await;
    upgrades.finished().await;
    served
}

/// Passes the requests of one connection to its service.
struct RequestHandler<'a, S> {
    service: S,
    upgrades: &'a UpgradeTracker,
    shutdown: &'a Shutdown,
}

impl<S: HttpService> Handler for RequestHandler<'_, S> {
    fn respond(&self, mut request: Request<BodyReadTimeout>) -> ResponseFuture {
        if request.headers().contains_key(header::UPGRADE) {
            request.extensions_mut().insert(self.upgrades.guard());
        }
        self.service.call(request)
    }

    fn is_shutting_down(&self) -> bool {
        self.shutdown.has_begun()
    }

    fn close_requested(&self) -> BoxFuture<'_, ()> {
        Box::pin(idle_deadline(self.shutdown))
    }
}
