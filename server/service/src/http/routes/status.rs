//! `GET /status`: the node's view of the cluster, optionally with statistics from all servers.
//!
//! | Parameter | Added section |
//! |---|---|
//! | `db`, `db=NAME` | `shards`: owners, copies, quorums and write availability |
//! | `latency=true` | `latency`: replication latency per follower |
//! | `messages=true` | `messages`: traffic between servers |
//!
//! Each parameter makes the node query all servers. Those that do not respond are listed in
//! `unanswered`.

use std::time::Duration;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use quorate_node::ClusterError;
use quorate_node::stats::{NodeStats, StatsDetail, StatsUnavailable};
use quorate_node::{Command, CommandError, CommandReply, NodeId};
use serde::Deserialize;

use crate::api::cluster_stats::{ClusterStats, ClusterStatsBuilder, StatsSections};
use crate::api::view::StatusView;
use crate::http::App;
use crate::web::{ApiError, error_response, unavailable};

/// Timeout for the other servers' statistics.
pub(super) const STATS_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct StatusParams {
    db: Option<String>,
    latency: bool,
    messages: bool,
}

pub(crate) async fn serve(
    State(app): State<App>,
    params: Result<Query<StatusParams>, QueryRejection>,
) -> Response {
    let params = match params {
        Ok(Query(params)) => params,
        Err(rejection) => {
            let hint = "valid parameters are db=NAME, db=, latency=true and messages=true";
            let problem = format!("{}; {hint}", rejection.body_text());
            return error_response(StatusCode::BAD_REQUEST, &problem);
        }
    };
    let database = params.db.map(|name| Some(name).filter(|name| !name.is_empty()));
    let sections =
        StatsSections { shards: database, latency: params.latency, messages: params.messages };
    view(&app, &sections).await.map(Json).into_response()
}

pub(super) async fn view(app: &App, sections: &StatsSections) -> Result<StatusView, Response> {
    if *sections == StatsSections::default() {
        return app.view().await;
    }
    let servers =
        collect(app, Command::CollectStats { timeout: STATS_TIMEOUT, detail: StatsDetail::Basic })
            .await?;
    // Read the local status after the responses, so that it is at least as new.
    let status = app.status().await?;
    let mut view = StatusView::new(&status, app.warnings());
    if let Some(Some(name)) = &sections.shards
        && !view.databases.contains(name)
    {
        let problem =
            format!("database '{name}' does not exist; run `quorate db list` to see all databases");
        return Err(ApiError::new(StatusCode::NOT_FOUND, problem)
            .of_kind("unknown-database")
            .into());
    }
    view.gathered = match &status.configuration {
        Some(configuration) => {
            ClusterStatsBuilder::new(configuration, &status, servers).build(sections)
        }
        None => ClusterStats {
            shards: sections.shards.as_ref().map(|_| Vec::new()),
            latency: sections.latency.then(Vec::new),
            messages: sections.messages.then(Vec::new),
            unanswered: Vec::new(),
        },
    };
    Ok(view)
}

/// Runs a command that collects statistics from all servers.
pub(super) async fn collect(
    app: &App,
    command: Command,
) -> Result<Vec<(NodeId, Result<NodeStats, StatsUnavailable>)>, Response> {
    match app.handle.command(command).await {
        Ok(CommandReply::Stats { servers }) => Ok(servers),
        Ok(CommandReply::Failed(CommandError::Cluster(ClusterError::Busy))) => {
            Err(unavailable("too many concurrent statistics requests; try again shortly"))
        }
        _ => Err(unavailable("the node has stopped")),
    }
}
