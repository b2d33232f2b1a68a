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
use quorate_core::{Command, CommandError, Reply};
use serde::Deserialize;

use super::{App, refuse};
use crate::gathered::{Gathered, Parts, Told};
use crate::view::StatusView;

/// Timeout for the other servers' statistics.
const GATHER_MAX_WAIT: Duration = Duration::from_secs(2);

/// The query parameters.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Asked {
    db: Option<String>,
    latency: bool,
    messages: bool,
}

pub(super) async fn serve(
    State(app): State<App>,
    asked: Result<Query<Asked>, QueryRejection>,
) -> Response {
    let asked = match asked {
        Ok(Query(asked)) => asked,
        Err(rejection) => {
            let known = "valid parameters are db=NAME, db=, latency=true and messages=true";
            let problem = format!("{}; {known}", rejection.body_text());
            return refuse(StatusCode::BAD_REQUEST, &problem);
        }
    };
    let database = asked.db.map(|name| Some(name).filter(|name| !name.is_empty()));
    let parts = Parts { shards: database, latency: asked.latency, messages: asked.messages };
    view(&app, &parts).await.map(Json).into_response()
}

async fn view(app: &App, parts: &Parts) -> Result<StatusView, Response> {
    if *parts == Parts::default() {
        return app.view().await;
    }
    let command = Command::Measure { timeout: GATHER_MAX_WAIT };
    let servers = match app.handle.command(command).await {
        Ok(Reply::Measured { servers }) => servers,
        Ok(Reply::Failed(CommandError::Busy)) => {
            let busy = "too many concurrent statistics requests; try again shortly";
            return Err(refuse(StatusCode::SERVICE_UNAVAILABLE, busy));
        }
        Ok(_) | Err(_) => {
            let stopped = "the node has stopped";
            return Err(refuse(StatusCode::SERVICE_UNAVAILABLE, stopped));
        }
    };
    // Read the local status after the responses, so that it is at least as new.
    let status = app.status().await?;
    let mut view = StatusView::new(&status, app.warnings.clone());
    if let Some(Some(name)) = &parts.shards
        && !view.databases.contains(name)
    {
        let problem =
            format!("database '{name}' does not exist; run `quorate db list` to see all databases");
        return Err(refuse(StatusCode::NOT_FOUND, &problem));
    }
    view.gathered = match &status.configuration {
        Some(configuration) => Told::new(configuration, &status, servers).shown(parts),
        None => Gathered {
            shards: parts.shards.as_ref().map(|_| Vec::new()),
            latency: parts.latency.then(Vec::new),
            messages: parts.messages.then(Vec::new),
            unanswered: Vec::new(),
        },
    };
    Ok(view)
}
