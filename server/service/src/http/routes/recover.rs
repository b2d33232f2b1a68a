//! `/admin/recovery`: plans and carries out the recovery from a lost quorum.

use std::time::{Duration, Instant};

use axum::extract::State;
use axum::response::Response;
use axum::{Extension, Json};
use quorate_node::configuration::{
    ConfigCommand, ImportOrigin, RecoveredContent, Rejection, ServerStatus, ShardRecovery,
};
use quorate_node::recovery::{RecoveryError, RecoveryPlan, RecoveryRequest};
use quorate_node::wire::BarrierScope;
use quorate_node::{Cause, Subject};
use quorate_node::{ClusterError, Command, CommandError, CommandReply};
use serde_json::json;

use super::barrier::{self, Changed};
use super::databases::not_in_cluster;
use crate::api::admin::Change;
use crate::auth::Principal;
use crate::http::{App, access_unconfirmed};
use crate::web::ApiError;
use crate::web::body::JsonBody;

/// How long a request is repeated while servers connect or open their copies.
const PATIENCE: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) async fn plan(
    State(app): State<App>,
    JsonBody(request): JsonBody<RecoveryRequest>,
) -> Result<Json<Box<RecoveryPlan>>, ApiError> {
    match ask(&app, RecoveryRequest { approved: None, ..request }).await? {
        CommandReply::RecoveryPlan(plan) => Ok(Json(plan)),
        _ => Err(ClusterError::OutcomeUnknown.into()),
    }
}

pub(crate) async fn recover(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    JsonBody(request): JsonBody<RecoveryRequest>,
) -> Changed {
    let RecoveryRequest { shards, stopped, may_replace_cluster, .. } = &request;
    // The recovered cluster would keep this node's users for good, so not even a brief doubt will do.
    if *may_replace_cluster
        && principal.caller().is_some()
        && !app.handle.configuration_and_currency().1
    {
        return Err(access_unconfirmed());
    }
    let detail = json!({ "shards": shards, "stopped": stopped, "cluster": may_replace_cluster });
    app.auth.audit.action(&principal, "recovery requested", detail);
    let cluster = || app.handle.configuration().map(|config| config.cluster);
    let before = cluster();
    let (CommandReply::Done { version } | CommandReply::Replacing { version }) =
        ask(&app, request).await?
    else {
        let problem = "\"approved\" must be the id of a plan; nothing was changed";
        return Err(ApiError::conflict(problem).into());
    };
    // The caller's next plan must not be made from the configuration before this one.
    let (began, applied) = (Instant::now(), || app.handle.configuration().map(|it| it.version));
    while cluster() == before && applied() < Some(version) && began.elapsed() < PATIENCE {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Ok(Change { version: version.0, ..Change::default() })
}

async fn ask(app: &App, request: RecoveryRequest) -> Result<CommandReply, ApiError> {
    let began = Instant::now();
    loop {
        match app.handle.command(Command::Recover(request.clone())).await {
            Ok(CommandReply::Failed(CommandError::Recovery(error))) => {
                if !error.is_transient() || began.elapsed() >= PATIENCE {
                    let reason = match &error {
                        RecoveryError::Refused(rejection) => crate::advice::rejection(rejection),
                        other => other.to_string(),
                    };
                    return Err(ApiError::conflict(format!("{reason}. Nothing was changed")));
                }
            }
            Ok(CommandReply::Failed(error)) => return Err(error.into()),
            Ok(reply) => return Ok(reply),
            Err(_) => return Err(ClusterError::OutcomeUnknown.into()),
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// The recovery of a shard, if that waits for a file.
pub(super) fn awaited(app: &App, database: &str, shard: &str) -> Option<ShardRecovery> {
    let config = app.handle.configuration()?;
    let shard = config.shard(database, shard).filter(|it| it.shard.awaits_content())?.shard;
    Some(ShardRecovery { log: shard.log, origin: shard.unfinished_recovery()? })
}

/// Starts the log of an [`awaited`] shard from an upload, which must exist until this returns. Returns
/// the servers on which the shard is not usable yet.
pub(super) async fn start_from_upload(
    app: &App,
    ShardRecovery { log, origin }: ShardRecovery,
    upload: u64,
) -> Result<Vec<String>, Response> {
    let status = app.status().await?;
    let config = status.configuration.ok_or_else(not_in_cluster)?;
    let recovered = Some(RecoveredContent::Upload(upload));
    let origin = ImportOrigin { node: status.node, recovered, ..origin };
    let away = config.servers.iter().filter(|(_, it)| it.status == ServerStatus::Away);
    let absent = away.map(|(node, _)| *node).collect();
    let command =
        ConfigCommand::RecoverShards { shards: vec![ShardRecovery { log, origin }], absent };
    let version = barrier::run(app, Command::Change(command)).await?;
    loop {
        let status = app.status().await?;
        let shard = status.configuration.as_ref().and_then(|config| config.shard_of(log));
        let shard = shard.ok_or_else(|| ApiError::from(Rejection::UnknownLog { log }))?;
        if shard.shard.unfinished_recovery().is_none() {
            let scope = BarrierScope::Database(shard.database_name.to_owned());
            return Ok(barrier::wait(app, version, scope).await);
        }
        // This node loads the upload. Another may still be reporting the failure of the attempt that
        // this one replaces. Test: `recovery_from_a_damaged_copy_is_repeated_from_the_backup`.
        for condition in &status.conditions {
            if let Cause::RecoveryFailed { server, reason } = &condition.cause
                && *server == status.name
                && condition.subject == Subject::Shard(shard.into())
            {
                return Err(ApiError::conflict(format!("{reason}; see `quorate status`")).into());
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
