//! Delays the response to a command until its result is usable on every reachable server.

use std::time::Duration;

use quorate_core::ClusterError;
use quorate_core::wire::BarrierScope;
use quorate_core::{Command, CommandError, CommandReply, ConfigVersion};

use super::admin::change_response;
use crate::api::admin::ChangeResponse;
use crate::http::App;

/// After this time the response lists the servers that are not ready.
const TIMEOUT: Duration = Duration::from_secs(15);

/// Commits a configuration change and waits for it to take effect.
pub(crate) async fn commit(app: &App, command: Command, scope: BarrierScope) -> ChangeResponse {
    match app.handle.command(command).await {
        Ok(CommandReply::Done { version }) => {
            ChangeResponse::done(version.0, wait(app, version, scope).await)
        }
        Ok(reply) => change_response(reply),
        Err(_) => change_response(CommandReply::Failed(CommandError::Cluster(
            ClusterError::OutcomeUnknown,
        ))),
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
