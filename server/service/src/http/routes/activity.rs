//! `/admin/activity`: lists and ends the cluster's running statements and open transactions.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Response;
use axum::{Extension, Json};
use quorate_node::activity::{Activity, ActivityId};
use quorate_node::configuration::UserRole;
use quorate_node::stats::StatsDetail;
use quorate_node::{Command, NodeId};
use serde_json::json;

use super::databases::not_in_cluster;
use super::status::{STATS_TIMEOUT, collect};
use crate::api::activity::{ActivityList, ActivityView};
use crate::auth::{Need, Principal};
use crate::http::App;
use crate::web::body::NoBody;
use crate::web::{error_response, unavailable};

/// How long a cancellation waits for its effect, and how often it checks.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);
const CANCEL_INTERVAL: Duration = Duration::from_millis(100);

/// The cluster's activity, and the server and the local id of each entry.
type Listing = (ActivityList, BTreeMap<String, (NodeId, ActivityId)>);

pub(crate) async fn list(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
) -> Result<Json<ActivityList>, Response> {
    Ok(Json(listing(&app, &principal).await?.0))
}

pub(crate) async fn cancel(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(text): Path<String>,
    _: NoBody,
) -> Result<StatusCode, Response> {
    let is_silent = |list: &ActivityList| {
        text.split_once(':').is_some_and(|(name, _)| list.unanswered.iter().any(|it| it == name))
    };
    let (list, ids) = listing(&app, &principal).await?;
    let found = list.activity.iter().find(|view| view.id == text);
    let (user, database) = found.map(|view| (&view.user, &view.database)).unzip();
    let detail = json!({ "id": text, "user": user, "database": database });
    app.auth.audit.action(&principal, "cancellation requested", detail);
    if is_silent(&list) {
        return Err(unavailable("the server that runs it does not respond; nothing was cancelled"));
    }
    let Some(&(server, id)) = ids.get(&text) else {
        let problem = format!(
            "nothing has the ID '{text}'; it may have ended already. `quorate ps` lists the IDs"
        );
        return Err(error_response(StatusCode::NOT_FOUND, &problem));
    };
    let deadline = Instant::now() + CANCEL_TIMEOUT;
    // The command is repeated, because the message to another server can be lost.
    while Instant::now() < deadline {
        app.handle.command(Command::Cancel { server, id }).await.map_err(unavailable)?;
        let (list, ids) = listing(&app, &principal).await?;
        if !ids.contains_key(&text) && !is_silent(&list) {
            return Ok(StatusCode::NO_CONTENT);
        }
        tokio::time::sleep(CANCEL_INTERVAL).await;
    }
    let problem = format!(
        "{text} has not ended: it is committing or still stopping, or its server does not respond. \
         `quorate ps` shows which"
    );
    Err(error_response(StatusCode::GATEWAY_TIMEOUT, &problem))
}

/// Lists the work in the databases of which `principal` is an admin.
async fn listing(app: &App, principal: &Principal) -> Result<Listing, Response> {
    let command = Command::CollectStats { timeout: STATS_TIMEOUT, detail: StatsDetail::Activity };
    let servers = collect(app, command).await?;
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let (mut activity, mut unanswered, mut ids) = (Vec::new(), Vec::new(), BTreeMap::new());
    for (node, stats) in servers {
        let server = config.name_of(node);
        let Ok(stats) = stats else {
            unanswered.push(server);
            continue;
        };
        for Activity { id, log, user, client, age, state, holds_lock, sql } in stats.activity {
            let Some(shard) = config.shard_of(log) else { continue };
            if app
                .auth
                .check(principal, Need::Database(shard.database_name, UserRole::Admin))
                .is_err()
            {
                continue;
            }
            let text = format!("{server}:{id}");
            ids.insert(text.clone(), (node, id));
            activity.push(ActivityView {
                id: text,
                user: user.unwrap_or_else(|| "admin token".to_owned()),
                client,
                database: shard.database_name.to_owned(),
                shard: shard.name.to_owned(),
                transaction: matches!(id, ActivityId::Transaction(..)),
                age_ms: u64::try_from(age.as_millis()).unwrap_or(u64::MAX),
                state,
                holds_lock,
                sql,
            });
        }
    }
    activity.sort_by_key(|view| Reverse(view.age_ms));
    Ok((ActivityList { activity, unanswered }, ids))
}
