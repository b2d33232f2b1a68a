//! Commits a change, and delays the response until its result is usable on every reachable server.

use std::time::Duration;

use axum::Json;
use axum::response::{IntoResponse, Response};
use quorate_node::configuration::ConfigCommand;
use quorate_node::wire::BarrierScope;
use quorate_node::{ClusterError, Command, CommandReply, ConfigVersion};

use crate::api::admin::Change;
use crate::http::App;
use crate::web::ApiError;

/// After this time the response lists the servers that are not ready.
const TIMEOUT: Duration = Duration::from_secs(15);

/// The response of a handler that changes the cluster configuration.
pub(crate) type Changed = Result<Change, Response>;

impl IntoResponse for Change {
    fn into_response(self) -> Response {
        Json(self).into_response()
    }
}

/// Commits `command`, and waits until the reachable servers have applied it. [`ApiError`] maps a
/// rejection to its status, which is 409 by default.
pub(crate) async fn submit(app: &App, command: ConfigCommand) -> Changed {
    commit(app, Command::Change(command), BarrierScope::Configuration).await
}

/// Like [`submit`], for any command, and waits until `scope` is usable.
pub(crate) async fn commit(app: &App, command: Command, scope: BarrierScope) -> Changed {
    let version = run(app, command).await?;
    Ok(Change { version: version.0, pending: wait(app, version, scope).await, ..Change::default() })
}

/// Runs a command without waiting for other servers.
pub(super) async fn run(app: &App, command: Command) -> Result<ConfigVersion, ApiError> {
    match app.handle.command(command).await {
        Ok(CommandReply::Done { version }) => Ok(version),
        Ok(CommandReply::Failed(error)) => Err(error.into()),
        _ => Err(ClusterError::OutcomeUnknown.into()),
    }
}

/// Returns the names of the reachable servers that did not become ready in time.
pub(crate) async fn wait(app: &App, version: ConfigVersion, scope: BarrierScope) -> Vec<String> {
    let reply = app.handle.command(Command::Barrier { version, scope, timeout: TIMEOUT }).await;
    match (reply, app.handle.configuration()) {
        (Ok(CommandReply::Barrier { pending }), Some(configuration)) => {
            pending.into_iter().map(|node| configuration.name_of(node)).collect()
        }
        // This node has stopped, for example because the command removed it.
        _ => Vec::new(),
    }
}
