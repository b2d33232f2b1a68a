//! `GET /db/{db}/changes` at a node or a proxy: a shard's change feed, as server-sent events or as
//! JSON pages. See `docs/reference/change-feed.md`.

mod connect;
mod consumer;
pub mod json;
mod output;
mod page;
pub(crate) mod reconnect;
mod shared;
mod stream;
pub mod typed;

use std::num::{NonZeroU32, NonZeroU64};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::Json;
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use quorate_client::changes::{ChangeOptions, Subscription};
use quorate_node::configuration::MAIN;
use quorate_node::feed::{Bookmark, FeedSettings, MalformedPosition, Start};
use serde::Deserialize;

use self::consumer::{Consumer, Refusal};
use self::json::Format;
use self::page::PageLimits;
pub(crate) use self::shared::Feeds;
use self::typed::OnMismatch;
use crate::gateway::Backend;
use crate::shutdown::Shutdown;
use crate::web::error_response;

const PAGE_EVENTS: NonZeroU32 = NonZeroU32::new(1000).expect("not zero");
const WAIT_MAX: Duration = Duration::from_secs(60);

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ChangesParams {
    shard: Option<String>,
    after: Option<String>,
    tables: Option<String>,
    #[serde(default)]
    snapshot: bool,
    limit: Option<NonZeroU64>,
    #[serde(default)]
    format: Format,
    #[serde(default)]
    on_mismatch: OnMismatch,
    #[serde(default)]
    wait_ms: u64,
}

/// Parses `now`, `earliest` or a position.
pub fn parse_start(text: &str) -> Result<Start<Bookmark>, MalformedPosition> {
    match text {
        "now" => Ok(Start::Now),
        "earliest" => Ok(Start::Earliest),
        position => position.parse().map(Start::After),
    }
}

impl ChangesParams {
    fn options(&self, headers: &HeaderMap) -> Result<ChangeOptions, String> {
        // Clients reconnect with their first URL, so the header takes precedence.
        let resumed = headers.get("last-event-id").filter(|id| !id.is_empty());
        let start = match resumed.map(|id| id.to_str().unwrap_or_default()) {
            Some(id) => id.parse().map(Start::After),
            None => self.after.as_deref().map_or(Ok(Start::Now), parse_start),
        };
        let names = self.tables.iter().flat_map(|list| list.split(','));
        let tables = Vec::from_iter(names.map(|name| name.trim().to_owned()));
        if tables.len() > FeedSettings::TABLES_MAX || tables.iter().any(String::is_empty) {
            return Err("tables must be 1 to 256 names, separated by commas".to_owned());
        }
        Ok(ChangeOptions {
            start: start.map_err(|it| it.to_string())?,
            tables,
            snapshot: self.snapshot,
        })
    }
}

/// Serves a request whose client may read `database`, or is a proxy's.
pub(crate) async fn serve(
    (backend, feeds, shutdown): (Backend, &Feeds, &Shutdown),
    database: String,
    params: Result<Query<ChangesParams>, QueryRejection>,
    headers: &HeaderMap,
) -> Response {
    let parsed = params.map_err(|error| error.body_text());
    let (options, params) = match parsed.and_then(|Query(it)| Ok((it.options(headers)?, it))) {
        Ok(parsed) => parsed,
        Err(problem) => return error_response(StatusCode::BAD_REQUEST, &problem),
    };
    let shard = params.shard.unwrap_or_else(|| MAIN.to_owned());
    let source = feeds.source(backend, database, shard, params.format);
    let events = params.limit.map_or(PAGE_EVENTS, |it| it.try_into().unwrap_or(NonZeroU32::MAX));
    let subscription = Subscription::new(source.clone(), options).listing_at_most(events);
    let consumer = Consumer::new(subscription, source, shutdown.clone(), params.on_mismatch);
    let response = if wants_stream(headers) {
        stream::respond(consumer).await
    } else {
        let wait = Duration::from_millis(params.wait_ms).min(WAIT_MAX);
        page::respond(consumer, PageLimits { events: events.get(), wait }).await
    };
    response.unwrap_or_else(|Refusal(status, body)| (status, Json(body)).into_response())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn wants_stream(headers: &HeaderMap) -> bool {
    let mut accepted = headers.get_all(header::ACCEPT).iter().filter_map(|it| it.to_str().ok());
    accepted.any(|types| types.contains("text/event-stream"))
}
