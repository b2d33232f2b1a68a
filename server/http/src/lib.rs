//! Serves one HTTP/1 connection and limits how long its client may take to send, without knowing the
//! routes.
//!
//! hyper is generic over the stream and the service, so its code is compiled in the crate that names
//! those types. In the server, that would be four times: for the node and the proxy, with and without
//! TLS. A development build would also leave it unoptimized there, although every request passes
//! through it. [`serve_connection`] therefore takes and returns trait objects, and must not become
//! generic or `async`.
#![forbid(unsafe_code)]

mod body_timeout;
mod header_timeout;
mod repoll;

use std::convert::Infallible;
use std::sync::atomic::Ordering;
use std::time::Duration;

use axum::http::{HeaderValue, Request, StatusCode, header};
use axum::response::Response;
use futures_util::future::BoxFuture;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite};

pub use crate::body_timeout::BodyReadTimeout;
use crate::header_timeout::{HeaderReadTimeout, RequestInProgress};
use crate::repoll::repoll;

/// Timeout for receiving a request's headers.
pub const HEADER_TIMEOUT: Duration = Duration::from_secs(15);
/// Maximum time without progress while reading a request's body.
pub const BODY_READ_TIMEOUT: Duration = Duration::from_secs(15);
/// Idle timeout between requests. It exceeds the usual 60 s of load balancers and pools, so that
/// they close the connection first.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(75);

/// The byte stream of a connection, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}

impl<S: AsyncRead + AsyncWrite + Unpin + Send> Stream for S {}

/// The pending response to a request. A failure is a response with an error status.
pub type ResponseFuture = BoxFuture<'static, Result<Response, Infallible>>;

/// The server's side of one connection.
pub trait Handler: Sync {
    /// Answers a request whose headers have arrived.
    fn respond(&self, request: Request<BodyReadTimeout>) -> ResponseFuture;

    /// Whether the server is shutting down. Each response then asks the client to close the connection.
    fn is_shutting_down(&self) -> bool;

    /// Completes when the connection should close. A request in progress is still answered.
    fn close_requested(&self) -> BoxFuture<'_, ()>;
}

/// Serves requests until the connection ends or switches to another protocol.
///
/// # Errors
/// If the stream fails, a timeout expires, or the client does not send valid HTTP. Such an error
/// affects only this connection.
pub fn serve_connection(
    stream: Box<dyn Stream>,
    handler: &dyn Handler,
) -> BoxFuture<'_, hyper::Result<()>> {
    Box::pin(async move {
        let in_progress = &RequestInProgress::default();
        let stream = HeaderReadTimeout::new(stream, in_progress.clone(), HEADER_TIMEOUT);
        let service = service_fn(move |request: Request<_>| {
            in_progress.store(true, Ordering::Relaxed);
            let response =
                handler.respond(request.map(|body| BodyReadTimeout::new(body, BODY_READ_TIMEOUT)));
            async move {
                let Ok(mut response) = response.await;
                // No more headers follow an upgrade, so the header timeout stays off.
                let is_upgrade = response.status() == StatusCode::SWITCHING_PROTOCOLS;
                in_progress.store(is_upgrade, Ordering::Relaxed);
                // Otherwise the client's next request could race with the end of the connection.
                if handler.is_shutting_down() && !is_upgrade {
                    let close = HeaderValue::from_static("close");
                    response.headers_mut().insert(header::CONNECTION, close);
                }
                Ok::<_, Infallible>(response)
            }
        });
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIMEOUT).max_buf_size(16 * 1024);
        let connection = builder.serve_connection(TokioIo::new(stream), service).with_upgrades();
        let mut connection = std::pin::pin!(connection);
        tokio::select! {
            served = repoll(connection.as_mut()) => return served,
            () = handler.close_requested() => {}
        }
        connection.as_mut().graceful_shutdown();
        let _ = connection.await;
        Ok(())
    })
}
