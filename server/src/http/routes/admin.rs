//! Admin routes that change servers and merge clusters.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use axum::{Extension, Json};
use quorate_core::ClusterError;
use quorate_core::configuration::{ConfigCommand, RecipientSource, Registration, Role};
use quorate_core::node::Departure;
use quorate_core::wire::BarrierScope;
use quorate_core::{ClusterId, Command, CommandError, CommandReply};
use quorate_io::backup::recipient_keys;
use serde_json::json;

use super::barrier;
use crate::api::admin::{
    ChangeRequest, ChangeResponse, MergeRequest, ServerAction, TieBreakerRequest,
};
use crate::api::backup::RecipientsRequest;
use crate::auth::Principal;
use crate::http::App;
use crate::http::body::JsonBody;

pub(crate) async fn change(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(ChangeRequest { server, todo }): JsonBody<ChangeRequest>,
) -> Response {
    let detail = json!({ "todo": todo, "server": server });
    app.auth.audit.action(&principal, "server change requested", detail);
    let loss = match todo {
        ServerAction::Remove | ServerAction::SetReplica => {
            app.handle.quorum_loss(Departure::Removal(server.clone())).await.ok().flatten()
        }
        _ => None,
    };
    let register = |server, registration| Command::SetRegistration { server, registration };
    let command = match todo {
        ServerAction::Remove => Command::RemoveServer { server },
        ServerAction::Leave => Command::Leave { server },
        ServerAction::SetMaster => Command::SetRole { server, role: Role::Master },
        ServerAction::SetReplica => Command::SetRole { server, role: Role::Replica },
        ServerAction::SetStatic => register(server, Registration::Static),
        ServerAction::SetDynamic => register(server, Registration::Dynamic),
    };
    let response = barrier::commit(&app, command, BarrierScope::Membership).await;
    Json(response.with_warnings(loss.map(|loss| loss.to_string()))).into_response()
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

pub(crate) async fn set_backup_recipients(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<RecipientsRequest>,
) -> Json<ChangeResponse> {
    // Checked before it is logged, because the text may be a private key.
    let keys = match recipient_keys(&request.recipients) {
        Ok(keys) => keys,
        Err(error) => return Json(ChangeResponse::Refused { error: error.to_string() }),
    };
    app.auth.audit.action(&principal, "change of the backup's keys requested", json!(request));
    let command = ConfigCommand::SetBackupRecipients(keys, RecipientSource::Operator);
    Json(barrier::commit(&app, Command::Change(command), BarrierScope::Configuration).await)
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
    Json(change_response(
        reply.unwrap_or(CommandReply::Failed(CommandError::Cluster(ClusterError::OutcomeUnknown))),
    ))
}

pub(crate) async fn archives(State(app): State<App>) -> Response {
    Json(app.archives.borrow().clone()).into_response()
}

/// Converts the node's reply to a command into a response body.
pub(crate) fn change_response(reply: CommandReply) -> ChangeResponse {
    match reply {
        CommandReply::Done { version } => ChangeResponse::done(version.0, Vec::new()),
        CommandReply::Failed(error @ CommandError::Cluster(ClusterError::NoQuorum(_))) => {
            ChangeResponse::NoQuorum { error: error.to_string() }
        }
        CommandReply::Failed(error @ CommandError::Cluster(ClusterError::OutcomeUnknown)) => {
            ChangeResponse::OutcomeUnknown { error: error.to_string() }
        }
        CommandReply::Failed(error) => ChangeResponse::Refused { error: error.to_string() },
        _ => {
            ChangeResponse::OutcomeUnknown { error: "internal error: unexpected reply type".into() }
        }
    }
}
