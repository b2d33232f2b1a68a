//! `GET /db/{db}/changes` at a node or a proxy: a shard's change feed, as server-sent events or as
//! JSON pages. See `docs/guide/change-feed.md`.

pub(crate) mod json;
mod output;
mod page;
pub(crate) mod reconnect;
mod shared;
mod stream;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::Json;
use axum::extract::Query;
use axum::extract::rejection::QueryRejection;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use quorate_client::changes::{ChangeOptions, Subscription, Update};
use quorate_core::configuration::MAIN;
use quorate_core::feed::{FeedError, FeedSettings, MalformedPosition, Start};
use quorate_core::sql::RequestError;
use serde::Deserialize;
use serde_json::json;

use self::page::PageLimits;
pub(crate) use self::shared::Feeds;
use self::shared::{EncodedEvent, Source};
use crate::gateway::{Backend, errors};
use crate::http::error_response;
use crate::shutdown::{Phase, Shutdown};

const PAGE_EVENTS: usize = 1000;
const WAIT_MAX: Duration = Duration::from_secs(60);

type ServerUpdate = Update<Arc<EncodedEvent>>;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ChangesParams {
    shard: Option<String>,
    after: Option<String>,
    tables: Option<String>,
    #[serde(default)]
    snapshot: bool,
    limit: Option<std::num::NonZeroUsize>,
    #[serde(default)]
    wait_ms: u64,
}

/// Parses `now`, `earliest` or a position.
pub(crate) fn parse_start(text: &str) -> Result<Start, MalformedPosition> {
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

/// A client that is following a feed.
struct Consumer {
    subscription: Subscription<Source>,
    source: Source,
    shutdown: Shutdown,
}

impl Consumer {
    async fn next(&mut self) -> Result<ServerUpdate, FeedError> {
        // Other clients share this thread, and a backlog would never make this task wait.
        tokio::task::consume_budget().await;
        let update = tokio::select! {
            biased;
            () = self.shutdown.reached(Phase::Draining) => {
                Err(RequestError::Unavailable("this server is shutting down".to_owned()).into())
            }
            update = self.subscription.next() => update,
        };
        let is_revoked = update.is_ok() && self.source.is_revoked();
        if is_revoked { Err(RequestError::access_revoked().into()) } else { update }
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
    let source = feeds.source(backend.clone(), database, shard);
    let subscription = Subscription::new(source.clone(), options);
    let mut consumer = Consumer { subscription, source, shutdown: shutdown.clone() };
    let limits = PageLimits {
        events: params.limit.map_or(PAGE_EVENTS, usize::from),
        wait: Duration::from_millis(params.wait_ms).min(WAIT_MAX),
    };
    let response = match consumer.next().await {
        Ok(first) if wants_stream(headers) => Ok(stream::respond(consumer, first)),
        Ok(first) => page::respond(consumer, first, limits).await,
        Err(error) => Err(error),
    };
    response.unwrap_or_else(|error| {
        let (status, body) = describe(&backend, &error);
        (status, Json(body)).into_response()
    })
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

fn wants_stream(headers: &HeaderMap) -> bool {
    let mut accepted = headers.get_all(header::ACCEPT).iter().filter_map(|it| it.to_str().ok());
    accepted.any(|types| types.contains("text/event-stream"))
}

/// The status and the body that report `error`.
fn describe(backend: &Backend, error: &FeedError) -> (StatusCode, serde_json::Value) {
    let ((status, kind), message) = match error {
        FeedError::Off => ((StatusCode::CONFLICT, "feed-off"), error.to_string()),
        FeedError::Pruned => ((StatusCode::GONE, "position-pruned"), error.to_string()),
        FeedError::OtherHistory => ((StatusCode::GONE, "position-unknown"), error.to_string()),
        FeedError::Request(error) => (errors::classify(error), backend.describe_error(error)),
    };
    let status = if error.is_transient() { StatusCode::SERVICE_UNAVAILABLE } else { status };
    (status, json!({ "error": message, "outcome": "nothing-done", "kind": kind }))
}
