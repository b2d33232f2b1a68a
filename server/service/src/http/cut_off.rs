//! Lets a load balancer without health checks pass over a node that is cut off from its cluster.
//!
//! A balancer may repeat a request only if it is certain that nothing has run. The usual errors do not
//! tell it that: a libSQL response has status 200 whatever has failed. So it asks the node to refuse the
//! request outright, and names the status by which it recognizes that refusal.

use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use quorate_node::{NotReady, ReadyFor};

use super::App;
use crate::web::ApiError;

const HEADER: &str = "x-quorate-status-if-cut-off";

/// The status with which the request asks to be refused, if this node has no coordinator.
pub(super) fn requested_status(app: &App, headers: &HeaderMap) -> Option<StatusCode> {
    let status = StatusCode::from_bytes(headers.get(HEADER)?.as_bytes()).ok()?;
    let is_error = status.is_client_error() || status.is_server_error();
    (is_error && !app.handle.configuration_and_currency().1).then_some(status)
}

/// The refusal, unless the node can serve a shard even so.
pub(super) async fn refusal(app: &App, status: StatusCode) -> Option<Response> {
    let reason = app.handle.readiness(ReadyFor::Write, None).await.ok()?.err()?;
    let is_cut_off = matches!(
        reason,
        NotReady::NoQuorum(_) | NotReady::NotMember(_) | NotReady::ConfigurationBehind
    );
    let message = "this node reaches no quorum; nothing was run. See `quorate status`";
    is_cut_off.then(|| ApiError::new(status, message).of_kind("no-quorum").into())
}
