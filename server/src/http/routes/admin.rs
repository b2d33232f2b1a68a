//! Admin routes that change servers, merge clusters and stop the node.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_core::configuration::{ConfigCommand, Registration, Role};
use quorate_core::wire::BarrierScope;
use quorate_core::{ClusterId, Command, CommandError, Reply, StopReason};
use serde_json::json;

use super::barrier;
use crate::api::admin::{
    ChangeRequest, ChangeResponse, MergeRequest, ServerAction, StopResponse, TieBreakerRequest,
};
use crate::auth::Principal;
use crate::http::App;
use crate::http::body::JsonBody;
use crate::shutdown::Phase;

pub(crate) async fn change(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(ChangeRequest { server, todo }): JsonBody<ChangeRequest>,
) -> Response {
    let detail = json!({ "todo": todo, "server": server });
    app.auth.audit.action(&principal, "server change requested", detail);
    let register = |server, registration| Command::SetRegistration { server, registration };
    let command = match todo {
        ServerAction::Remove => Command::RemoveServer { server },
        ServerAction::SetMaster => Command::SetRole { server, role: Role::Master },
        ServerAction::SetReplica => Command::SetRole { server, role: Role::Replica },
        ServerAction::SetStatic => register(server, Registration::Static),
        ServerAction::SetDynamic => register(server, Registration::Dynamic),
    };
    Json(barrier::commit(&app, command, BarrierScope::Membership).await).into_response()
}

pub(crate) async fn set_tie_breakers(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<TieBreakerRequest>,
) -> Json<ChangeResponse> {
    app.auth.audit.action(&principal, "tie-breaker change requested", json!(request));
    let command = Command::Change(ConfigCommand::SetTieBreakers(request.servers));
    Json(barrier::commit(&app, command, BarrierScope::Membership).await)
}

pub(crate) async fn merge(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<MergeRequest>,
) -> Json<ChangeResponse> {
    app.auth.audit.action(&principal, "merge requested", json!(request));
    let Some(into) = ClusterId::parse(&request.into) else {
        let error = "invalid cluster id: expected 32 hexadecimal digits".to_owned();
        return Json(ChangeResponse::Refused { error });
    };
    let reply = app.handle.command(Command::Merge { into }).await;
    Json(change_response(reply.unwrap_or(Reply::Failed(CommandError::OutcomeUnknown))))
}

pub(crate) async fn archives(State(app): State<App>) -> Response {
    Json(app.archives.borrow().clone()).into_response()
}

/// Converts the node's reply to a command into a response body.
pub(crate) fn change_response(reply: Reply) -> ChangeResponse {
    match reply {
        Reply::Done { version } => ChangeResponse::done(version.0, Vec::new()),
        Reply::Failed(error @ CommandError::NoQuorum(_)) => {
            ChangeResponse::NoQuorum { error: error.to_string() }
        }
        Reply::Failed(error @ CommandError::OutcomeUnknown) => {
            ChangeResponse::OutcomeUnknown { error: error.to_string() }
        }
        Reply::Failed(error) => ChangeResponse::Refused { error: error.to_string() },
        _ => {
            ChangeResponse::OutcomeUnknown { error: "internal error: unexpected reply type".into() }
        }
    }
}

pub(crate) async fn stop(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
) -> Response {
    app.auth.audit.action(&principal, "shutdown requested", "POST /admin/stop");
    let _exempt = app.shutdown.exempt_connection();
    app.shutdown.advance(Phase::Announced);
    let reason = app.handle.stopped().await;
    let in_good_order = matches!(reason, Some(StopReason::Left));
    let reason = reason.map_or_else(|| "the process has exited".to_owned(), |r| r.to_string());
    Json(StopResponse { in_good_order, reason }).into_response()
}
