//! `POST /admin/stop`: stops the node, unless that would end a quorum.

use std::time::Duration;

use axum::extract::State;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use quorate_node::configuration::{Registration, Role};
use quorate_node::wire::BarrierScope;
use quorate_node::{Command, ConfigVersion, StopReason};
use quorate_node::{Departure, QuorumLoss};
use serde_json::json;

use crate::api::admin::{StopRequest, StopResponse};
use crate::auth::Principal;
use crate::http::App;
use crate::shutdown::Phase;
use crate::web::body::JsonBodyOrDefault;
use crate::web::unavailable;

/// How long the other servers have to say whether they are stopping too.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(2);

pub(crate) async fn stop(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBodyOrDefault(request): JsonBodyOrDefault<StopRequest>,
) -> Response {
    app.auth.audit.action(&principal, "shutdown requested", json!(request));
    let _exempt = app.shutdown.exempt_connection();
    // A handler is cancelled when its client disconnects, which would leave the announcement.
    tokio::spawn(stop_or_refuse(app, request)).await.unwrap_or_else(unavailable)
}

async fn stop_or_refuse(app: App, StopRequest { force }: StopRequest) -> Response {
    let loss = announce(&app).await;
    if let Some(loss) = &loss
        && !force
        && !app.shutdown.has_begun()
    {
        let _ = app.handle.command(Command::AnnounceStop { is_intended: false }).await;
        let is_ready = loss.missing.is_empty() && loss.behind.is_empty() && loss.removal_helps;
        let order = if is_ready { "" } else { "then " };
        let error = format!(
            "the node was not stopped: {loss}. To take {0} out of the cluster for good, {order}run \
             `quorate server remove {0}`. To stop it anyway, as when stopping all servers, pass \
             --force (over HTTP, \"force\": true)",
            loss.server
        );
        let body = json!({ "error": error, "outcome": "nothing-done", "kind": "ends-quorum" });
        return (StatusCode::CONFLICT, Json(body)).into_response();
    }
    let note = match loss {
        Some(loss) => Some(loss.to_string()),
        None => membership_note(&app).await,
    };
    app.shutdown.advance(Phase::Announced);
    let reason = app.handle.stopped().await;
    let graceful = reason.as_ref().is_some_and(|reason| is_graceful(&app, reason));
    let reason = reason.map_or_else(|| "the process has exited".to_owned(), |r| r.to_string());
    Json(StopResponse { graceful, reason, notes: Vec::from_iter(note) }).into_response()
}

/// Whether a shutdown that has ended for `reason` has left nothing undone.
///
/// When a whole cluster stops, its last servers have no coordinator to record their departure. A static
/// server remains a member either way, whereas a dynamic one should have been removed.
pub(crate) fn is_graceful(app: &App, reason: &StopReason) -> bool {
    let layout = app.handle.layout();
    let name = app.loopback.get().map(|own| &own.server);
    let mut servers = layout.configuration.iter().flat_map(|it| it.servers.values());
    let is_static =
        servers.any(|it| Some(&it.name) == name && it.registration == Registration::Static);
    match reason {
        StopReason::Left => true,
        StopReason::LeftUnacknowledged => is_static && layout.coordinator.is_none(),
        _ => false,
    }
}

/// Tells the other servers that this node is about to stop, and returns the quorums that this ends.
pub(crate) async fn announce(app: &App) -> Option<QuorumLoss> {
    app.handle.command(Command::AnnounceStop { is_intended: true }).await.ok()?;
    // Each server's answer follows any announcement that it made before it received this one.
    let (version, scope) = (ConfigVersion::ZERO, BarrierScope::Configuration);
    app.handle
        .command(Command::Barrier { version, scope, timeout: EXCHANGE_TIMEOUT })
        .await
        .ok()?;
    app.handle.quorum_loss(Departure::Stop).await.ok()?
}

/// Says that this server keeps its vote, if it does.
async fn membership_note(app: &App) -> Option<String> {
    let status = app.handle.status().await.ok()?;
    let servers = &status.configuration.as_ref()?.servers;
    if servers.len() <= 1 {
        return None;
    }
    let server = servers.get(&status.node)?;
    (server.registration == Registration::Static && server.role == Role::Master).then(|| {
        format!(
            "{0} is a static server and still counts towards the quorum; if it will not return, \
             run `quorate server remove {0}` on another server",
            server.name
        )
    })
}
