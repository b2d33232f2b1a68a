//! `GET /admin/usage` and `GET /db/{db}/usage`: the size, quota and load of databases.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use axum::extract::{Path, State};
use axum::response::Response;
use axum::{Extension, Json};
use futures_util::{StreamExt as _, stream};
use quorate_node::configuration::{ShardRef, SqlSettings, UserRole};
use quorate_node::load::Load;
use quorate_node::sql::feed::{FeedQuery, Page};
use quorate_node::sql::{Consistency, Op, Request, Statement, Statements, Value};
use quorate_node::stats::StatsDetail;
use quorate_node::{Command, LogId};

use super::databases::{not_found, not_in_cluster};
use super::status::{STATS_TIMEOUT, collect};
use crate::api::usage::{ShardUsage, StatementUsage, UsageReport};
use crate::auth::{Need, Principal};
use crate::http::{App, access_unconfirmed};

/// The time for reading all sizes, and one of them.
const SIZES_TIMEOUT: Duration = Duration::from_secs(20);
const SIZE_TIMEOUT: Duration = Duration::from_secs(1);
const CONCURRENT_READS: usize = 8;
const STATEMENTS_MAX: usize = 32;

pub(crate) async fn of_all(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
) -> Result<Json<UsageReport>, Response> {
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let is_admin =
        |name: &str| app.auth.check(&principal, Need::Database(name, UserRole::Admin)).is_ok();
    let shards = config.shards().filter(|shard| is_admin(shard.database_name)).collect();
    report(&app, shards, StatsDetail::Load).await.map(Json)
}

pub(crate) async fn of_database(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(name): Path<String>,
) -> Result<Json<UsageReport>, Response> {
    if app.may_have_missed_revocation(&principal) {
        return Err(access_unconfirmed());
    }
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let database = config.databases.get(&name).ok_or_else(|| not_found(&name))?;
    let shards = database.shards.values().filter_map(|shard| config.shard_of(shard.log)).collect();
    report(&app, shards, StatsDetail::Statements(name)).await.map(Json)
}

async fn report(
    app: &App,
    mut shards: Vec<ShardRef<'_>>,
    detail: StatsDetail,
) -> Result<UsageReport, Response> {
    let servers = collect(app, Command::CollectStats { timeout: STATS_TIMEOUT, detail }).await?;
    let config = app.handle.configuration().ok_or_else(not_in_cluster)?;
    let silent = servers.iter().filter(|(_, stats)| stats.is_err());
    let unanswered = silent.map(|(node, _)| config.name_of(*node)).collect();
    let (mut totals, mut by_sql) = <(BTreeMap<LogId, Load>, BTreeMap<String, Load>)>::default();
    for shard in servers.into_iter().flat_map(|(_, stats)| stats).flat_map(|stats| stats.load) {
        *totals.entry(shard.log).or_default() += shard.total;
        shard
            .statements
            .into_iter()
            .for_each(|(sql, load)| *by_sql.entry(sql).or_default() += load);
    }
    let mut statements =
        Vec::from_iter(by_sql.into_iter().map(|(sql, load)| StatementUsage { sql, load }));
    statements.sort_by_key(|statement| Reverse(statement.load.time_us));
    statements.truncate(STATEMENTS_MAX);

    let load_of = |shard: &ShardRef<'_>| totals.get(&shard.shard.log).copied().unwrap_or_default();
    shards.sort_by_cached_key(|shard| Reverse(load_of(shard).time_us));
    let deadline = Instant::now() + SIZES_TIMEOUT;
    let reads = Vec::from_iter(shards.iter().map(|shard| used_bytes(app, *shard, deadline)));
    let sizes: Vec<_> = stream::iter(reads).buffered(CONCURRENT_READS).collect().await;
    let shards = shards.iter().zip(sizes).map(|(shard, used_bytes)| ShardUsage {
        database: shard.database_name.to_owned(),
        shard: shard.name.to_owned(),
        used_bytes,
        quota_bytes: SqlSettings::of(&shard.database.settings)
            .max_megabytes
            .map(|it| u64::from(it) * 1_000_000),
        load: load_of(shard),
    });
    Ok(UsageReport { shards: shards.collect(), statements, unanswered })
}

/// The size of a shard's used pages without its change feed, in any copy.
async fn used_bytes(app: &App, shard: ShardRef<'_>, deadline: Instant) -> Option<u64> {
    let timeout = deadline.checked_duration_since(Instant::now())?.min(SIZE_TIMEOUT);
    let send = |op, transaction| {
        let (database, shard) = (shard.database_name.to_owned(), Some(shard.name.to_owned()));
        app.handle.sql(Request { database, shard, op, transaction, timeout })
    };
    let pragmas = ["PRAGMA page_count", "PRAGMA freelist_count", "PRAGMA page_size"];
    let pragmas = Statements::new(pragmas.map(Statement::new).into());
    let reply = send(Op::Read(Consistency::Local), pragmas).await.ok()?.reply;
    let number = |index: usize| match reply.rows().get(index)?.rows.first()?.first()? {
        Value::Integer(number) => Some(number.unsigned_abs()),
        _ => None,
    };
    let used = number(0)?.saturating_sub(number(1)?) * number(2)?;
    if SqlSettings::of(&shard.database.settings).change_feed.is_none() {
        return Some(used);
    }
    let op = Op::ReadFeed(Consistency::Local, FeedQuery::Page(None));
    let reply = send(op, Statements::default()).await.ok()?.reply;
    if reply.error().is_some() {
        return None;
    }
    let page = Page::decode(reply.rows()).ok()?;
    Some(used.saturating_sub(page.map_or(0, |page| page.feed_bytes)))
}
