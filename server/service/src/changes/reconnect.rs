//! Middleware that answers a request for server-sent events with a `wait` event instead of an error
//! that may pass, because `EventSource` never reconnects after an error status. It must enclose
//! authentication.

use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::Next;
use axum::response::Response;
use quorate_node::ReadyFor;
use std::sync::Arc;

use super::{stream, wants_stream};
use crate::auth::is_blank;
use crate::gateway::LocalNode;

/// The most that is read of an error response that becomes an event.
const ERROR_BYTES_MAX: usize = 16 * 1024;

/// Replaces temporary errors. That is enough for a proxy, which passes on only final refusals.
pub(crate) async fn after_temporary_error(request: Request, next: Next) -> Response {
    let is_stream = wants_stream(request.headers());
    let response = next.run(request).await;
    let status = response.status();
    let is_temporary = status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS;
    if is_stream && is_temporary { wait(response).await } else { response }
}

/// Also replaces the refusals of a node that may not know the cluster's users and databases.
pub(crate) async fn at_node(
    State(app): State<Arc<LocalNode>>,
    request: Request,
    next: Next,
) -> Response {
    let (is_stream, config) = (wants_stream(request.headers()), app.handle.configuration());
    let response = after_temporary_error(request, next).await;
    // The statuses that depend on the configuration: credentials, names, and whether a feed is on.
    if !is_stream || !matches!(response.status().as_u16(), 401 | 403 | 404 | 409) {
        return response;
    }
    let is_ready = matches!(app.handle.readiness(ReadyFor::Read, None).await, Ok(Ok(())));
    // It may have become ready only after the refusal.
    let is_same = app.handle.configuration().map(|it| (it.cluster, it.version))
        == config.as_ref().map(|it| (it.cluster, it.version));
    if is_ready && is_same && !is_blank(config.as_deref()) {
        response
    } else {
        wait(response).await
    }
}

async fn wait(response: Response) -> Response {
    let body = axum::body::to_bytes(response.into_body(), ERROR_BYTES_MAX).await;
    let error: serde_json::Map<_, _> =
        serde_json::from_slice(&body.unwrap_or_default()).unwrap_or_default();
    stream::response(stream::last_event(true, error.into()).into())
}
