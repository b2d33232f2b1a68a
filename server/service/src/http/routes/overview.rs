//! `GET /overview`: the cluster's state, problems and recent events in one response, for dashboards
//! such as the web console.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::response::Response;
use axum::{Extension, Json};
use quorate_node::Status;
use quorate_node::configuration::{ShardRef, UserRole};
use serde::Serialize;

use crate::api::cluster_stats::{ShardRow, StatsSections, WriteAvailability};
use crate::api::summary::Summary;
use crate::api::view::StatusView;
use crate::auth::Principal;
use crate::http::App;
use crate::http::timeline::TimelineEvent;
use crate::web::unavailable;

/// The response of `/overview`.
#[derive(Debug, Serialize)]
pub(crate) struct Overview {
    /// The name under which the caller is authenticated.
    user: String,
    /// The caller's role. `None` for an anonymous local client.
    role: Option<UserRole>,
    /// The same as `/status?db=`.
    status: StatusView,
    /// The first line of `quorate status`.
    summary: Summary,
    /// The problems that `quorate status` lists, most urgent first. Commands are in backticks.
    problems: Vec<String>,
    shards: Vec<ShardHealth>,
    /// Recent events, oldest first.
    timeline: Vec<TimelineEvent>,
}

/// The redundancy, size and lag of one shard.
#[derive(Debug, Serialize)]
struct ShardHealth {
    database: String,
    shard: String,
    /// How many more servers may fail, whichever they are, before writes stop. `None` if the shard
    /// is not writable now.
    survives: Option<usize>,
    /// Size of this node's copy in bytes, if it has one.
    bytes: Option<u64>,
    /// The highest log index that any copy has applied.
    lsn: u64,
    /// By server name: how many entries its copy is behind `lsn`, as last reported.
    lag: BTreeMap<String, u64>,
}

pub(crate) async fn serve(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
) -> Result<Json<Overview>, Response> {
    let sections = StatsSections { shards: Some(None), ..StatsSections::default() };
    let view = super::status::view(&app, &sections).await?;
    let status = app.status().await?;
    let usage = app.handle.usage().await.map_err(unavailable)?;
    let sizes = usage.copies.iter().map(|copy| ((&copy.database, &copy.shard), copy.bytes));
    let sizes = BTreeMap::from_iter(sizes);
    let applied = status.copies.iter().map(|(log, node, report)| ((*log, *node), report.applied.0));
    let applied = BTreeMap::from_iter(applied);
    let health = |row: &ShardRow| {
        let shard = status.configuration.as_ref()?.shard(&row.database, &row.shard)?;
        let positions = shard.shard.copies.keys().filter_map(|node| {
            Some((shard.config.name_of(*node), *applied.get(&(shard.shard.log, *node))?))
        });
        let lsn = positions.clone().map(|(_, index)| index).max().unwrap_or(0);
        Some(ShardHealth {
            database: row.database.clone(),
            shard: row.shard.clone(),
            survives: failures_survived(&view, shard, row),
            bytes: sizes.get(&(&row.database, &row.shard)).copied(),
            lsn,
            lag: positions.map(|(name, index)| (name, lsn - index)).collect(),
        })
    };
    let Status { configuration, .. } = &status;
    Ok(Json(Overview {
        user: principal.name().to_owned(),
        role: principal.cluster_role(configuration.as_deref()),
        summary: Summary::of(&view),
        problems: crate::api::problems::all_problems(&view),
        shards: view.gathered.shards.iter().flatten().filter_map(health).collect(),
        timeline: app.timeline.events(),
        status: view,
    }))
}

/// Counts the complete, reachable masters beyond those that a write needs. The tie-breaker is not
/// relied on, because it may be the next to fail.
fn failures_survived(view: &StatusView, shard: ShardRef<'_>, row: &ShardRow) -> Option<usize> {
    if !matches!(row.writes, WriteAvailability::Yes | WriteAvailability::NoInserts) {
        return None;
    }
    let healthy = shard.masters().filter(|(node, server)| {
        let is_complete = shard.shard.copies.get(node).is_some_and(|status| status.is_complete());
        is_complete && view.gathered.unanswered.iter().all(|silent| silent.server != server.name)
    });
    let needed = row.write_quorum.copies.max(row.write_quorum.of / 2 + 1);
    Some(healthy.count().min(row.write_quorum.of).saturating_sub(needed))
}
