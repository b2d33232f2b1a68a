//! Hrana 1, 2 and 3 with JSON, so that libSQL drivers work unchanged against any node.
//!
//! | Path, optionally under `/db/{db}` | Method | Purpose |
//! |---|---|---|
//! | `/v1`, `/v2`, `/v3` | GET | version probe; returns 200 |
//! | `/v1/execute`, `/v1/batch` | POST | one statement or batch on a temporary stream |
//! | `/v2/pipeline`, `/v3/pipeline` | POST | requests on a stream |
//! | `/v3/cursor` | POST | a batch on a stream, with line-delimited results |
//! | `/` | GET | upgrade to a connection with many streams; see [`websocket`] |
//! | `/` | POST | sqld's first HTTP API; see [`v0`] |
//! | `/version` | GET | the server's version, for clients of that API |
//!
//! Without `/db/{db}`, requests use `--default-database` or else the only database. They always use
//! the shard `main`.
//!
//! Each statement is authorized separately. Reads are served by the local copy, subject to the
//! database's `readQuorum`, and are monotonic within a stream. Writes are forwarded to the owner;
//! clients are never redirected. A malformed request is rejected with 400 before anything runs. A
//! failed request in a pipeline returns an error in its position, and the other requests still run.
//!
//! Limits:
//! - Request body: [`crate::admission::request_bytes_max`].
//! - Requests per pipeline: [`REQUESTS_MAX`].
//! - Rows of a response in memory: [`stream::RESPONSE_BYTES_MAX`]. Spooled rows do not count.
//! - Idle streams: [`streams::STREAMS_MAX`], each kept for [`streams::IDLE_TIMEOUT`], or in a
//!   transaction for `--idle-transaction-timeout`.

mod batch;
mod classify;
mod cursor;
mod describe;
mod embedded;
mod errors;
mod execute;
mod holder;
mod proto;
mod replica;
mod route;
mod savepoints;
mod snapshot;
mod stored_sql;
mod stream;
mod streams;
mod transaction;
mod v0;
mod websocket;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::body::Bytes;
use axum::http::{HeaderMap, Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt as _;
use quorate_core::NodeId;
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;

pub(crate) use self::embedded::{EmbeddedStream, StreamError, StreamedRows, values_bytes};
use self::errors::HranaRejection;
pub(crate) use self::errors::error_code;
use self::holder::StreamHolder;
use self::proto::{
    BatchRequest, ExecuteRequest, PipelineRequest, PipelineResponse, ROW_FORMAT, StreamRequest,
    StreamResult, V1Response,
};
use self::route::{DatabaseSelector, Endpoint};
pub(crate) use self::route::{HranaRoute, match_route};
use self::stream::{Stream, StreamExecutor, TIMEOUT};
use self::streams::{StreamLease, StreamRegistry};
use crate::auth::{Peer, RequiredRole};
use crate::http::App;
use crate::http::backend::Backend;
use crate::http::body_timeout::BodyReadTimeout;
use crate::http::request_body::{self, BodyError};
use crate::timeouts::ClientTimeouts;
use crate::{auth, proxy};

/// Maximum number of requests in a pipeline.
const REQUESTS_MAX: usize = 4096;
/// Interval between checks for expired streams.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The Hrana state of a node or proxy.
pub(crate) struct HranaState {
    /// The database for requests that name none.
    default_db: Option<String>,
    streams: StreamRegistry,
    /// Whether the sweeper task is running.
    sweeping: AtomicBool,
    /// Cached ID of this node, which is embedded in batons.
    node: OnceCell<NodeId>,
}

impl HranaState {
    /// `default_db` is the database for requests that name none. If it is `None`, the only database is
    /// used.
    pub(crate) fn new(
        default_db: Option<String>,
        timeouts: ClientTimeouts,
    ) -> std::io::Result<Self> {
        let streams = StreamRegistry::new(timeouts.idle_transaction())?;
        let sweeping = AtomicBool::new(false);
        Ok(Self { default_db, streams, sweeping, node: OnceCell::new() })
    }
}

/// Handles a Hrana request on a node.
pub(crate) fn serve(
    app: App,
    peer: Peer,
    route: HranaRoute,
    request: Request<BodyReadTimeout>,
) -> impl Future<Output = Result<Response, Infallible>> {
    respond(Gateway::Node(app, peer), route, request)
        .map(|response| Ok(response.unwrap_or_else(HranaRejection::into_response)))
}

/// Handles a Hrana request on a proxy.
pub(crate) async fn serve_proxied(
    proxy: proxy::Proxy,
    route: HranaRoute,
    request: Request<BodyReadTimeout>,
) -> Response {
    let response = respond(Gateway::Proxy(proxy), route, request).await;
    response.unwrap_or_else(HranaRejection::into_response)
}

/// The node or proxy that a client is connected to.
enum Gateway {
    Node(App, Peer),
    Proxy(proxy::Proxy),
}

impl Gateway {
    /// Authenticates the client and resolves its database.
    async fn admit(
        &self,
        headers: &HeaderMap,
        selector: DatabaseSelector,
    ) -> Result<RequestContext<'_>, HranaRejection> {
        match self {
            Self::Node(app, peer) => RequestContext::for_node(app, *peer, headers, selector).await,
            Self::Proxy(proxy) => {
                Box::pin(RequestContext::for_proxy(proxy, headers, selector)).await
            }
        }
    }
}

async fn respond(
    gateway: Gateway,
    HranaRoute { selector, endpoint }: HranaRoute,
    request: Request<BodyReadTimeout>,
) -> Result<Response, HranaRejection> {
    let (parts, body) = request.into_parts();
    if endpoint == Endpoint::WebSocket {
        return Box::pin(websocket::accept(gateway, selector, parts)).await;
    }
    if endpoint == Endpoint::Replica {
        return Ok(replica::refuse(&parts.headers));
    }
    if let DatabaseSelector::NameDropped { .. } = selector {
        return Err(name_dropped());
    }
    let is_probe = matches!(endpoint, Endpoint::Probe | Endpoint::Version);
    let method_allowed = match is_probe {
        true => matches!(parts.method, Method::GET | Method::HEAD),
        false => parts.method == Method::POST,
    };
    if !method_allowed {
        let method = if is_probe { "GET" } else { "POST" };
        let message = format!("method not allowed: use {method}");
        let status = StatusCode::METHOD_NOT_ALLOWED;
        return Err(HranaRejection::new(status, "HRANA_PROTO_ERROR", message));
    }
    if is_probe {
        // Drivers probe without a token, and the response reveals nothing about the cluster.
        let plain = [(header::CONTENT_TYPE, "text/plain")];
        let text =
            if endpoint == Endpoint::Version { v0::VERSION } else { "Hrana over HTTP, JSON\n" };
        return Ok((StatusCode::OK, plain, text).into_response());
    }
    let context = gateway.admit(&parts.headers, selector).await?;
    let (body, _memory) = request_body::read(body).await?;
    context.reauthorize()?;
    match endpoint {
        Endpoint::Execute => Box::pin(context.execute(body)).await,
        Endpoint::Batch => Box::pin(context.batch(body)).await,
        Endpoint::Cursor => Box::pin(context.cursor(body)).await,
        Endpoint::Statements => Box::pin(v0::run(context, body)).await,
        Endpoint::Pipeline
        | Endpoint::Probe
        | Endpoint::Version
        | Endpoint::WebSocket
        | Endpoint::Replica => context.pipeline(body, route::is_version_3(parts.uri.path())).await,
    }
}

/// An authenticated request's client, backend and database.
struct RequestContext<'a> {
    hrana: &'a Arc<HranaState>,
    backend: Backend,
    holder: StreamHolder,
    database: String,
}

impl<'a> RequestContext<'a> {
    async fn for_node(
        app: &'a App,
        peer: Peer,
        headers: &HeaderMap,
        selector: DatabaseSelector,
    ) -> Result<Self, HranaRejection> {
        let principal = auth::authorize(app, peer, headers, RequiredRole::Query).await?;
        let Some(config) = app.handle.configuration() else {
            let message = "this node has not joined a cluster yet; retry later or use another node";
            return Err(HranaRejection::unavailable(message));
        };
        let database = match selector {
            DatabaseSelector::Named(name) if config.databases.contains_key(&name) => name,
            selector => {
                let known = config.databases.keys().map(String::as_str).collect();
                let found = database(selector, app.hrana.default_db.as_deref(), &known);
                if found.is_err() && app.is_configuration_frozen().await {
                    return Err(HranaRejection::unavailable(crate::http::CONFIGURATION_FROZEN));
                }
                found?
            }
        };
        let (backend, holder) = (Backend::Node(app.clone()), principal.into());
        Ok(Self { hrana: &app.hrana, backend, holder, database })
    }

    /// Authenticates a proxy client against the cluster, which then authorizes each request.
    async fn for_proxy(
        proxy: &'a proxy::Proxy,
        headers: &HeaderMap,
        selector: DatabaseSelector,
    ) -> Result<Self, HranaRejection> {
        let caller = proxy.caller(headers)?;
        let layout = caller.authenticate(TIMEOUT).await?;
        let mut known: BTreeSet<&str> =
            layout.shards.iter().map(|shard| shard.database.as_str()).collect();
        // A new database may not be in the layout yet, so ask the cluster.
        if let DatabaseSelector::Named(name) = &selector
            && !known.contains(name.as_str())
            && caller.database_exists(name).await?
        {
            known.insert(name);
        }
        let database = database(selector.clone(), proxy.hrana.default_db.as_deref(), &known)?;
        let holder = StreamHolder::Proxied(caller.token_key());
        let backend = Backend::Cluster(caller);
        Ok(Self { hrana: &proxy.hrana, backend, holder, database })
    }

    /// Authorizes again after the body has been read, since access may have been revoked meanwhile.
    fn reauthorize(&self) -> Result<(), HranaRejection> {
        if self.holder.is_allowed(RequiredRole::Query, &self.backend) {
            return Ok(());
        }
        let message = "permission denied: access was revoked; no changes were made";
        Err(HranaRejection::new(StatusCode::FORBIDDEN, "AUTH_FORBIDDEN", message))
    }

    /// Leases the stream that `baton` refers to, or a new one. `body` is used to detect duplicate
    /// requests.
    fn lease_stream(
        &self,
        baton: Option<&str>,
        body: &[u8],
    ) -> Result<StreamLease<'a>, HranaRejection> {
        let streams = &self.hrana.streams;
        let Some(baton) = baton else {
            return streams.open(Stream::new(self.holder.clone(), self.database.clone()));
        };
        let request = (baton, blake3::hash(body));
        streams.take(request, &self.holder, &self.database, |node| self.backend.name_of(node))
    }

    /// Returns the lease and, unless the stream is closed, its next baton.
    async fn release_stream(&self, mut lease: StreamLease<'a>) -> Option<String> {
        if lease.stream().is_closed {
            return None;
        }
        let node = match &self.backend {
            Backend::Cluster(caller) => caller.proxy(),
            Backend::Node(app) => {
                let node_id = async || app.handle.status().await.map(|status| status.node);
                let node = self.hrana.node.get_or_try_init(node_id).await;
                node.copied().unwrap_or(NodeId(0))
            }
        };
        let baton = lease.keep(node);
        if !self.hrana.sweeping.swap(true, Ordering::AcqRel) {
            tokio::spawn(sweep(Arc::clone(self.hrana)));
        }
        Some(baton)
    }

    async fn pipeline(self, body: Bytes, is_version_3: bool) -> Result<Response, HranaRejection> {
        let PipelineRequest { baton, requests } = json(&body).await?;
        if requests.len() > REQUESTS_MAX {
            return Err(HranaRejection::malformed(format!(
                "pipeline has {} requests, but the limit is {REQUESTS_MAX}; no changes were made",
                requests.len()
            )));
        }
        let mut lease = self.lease_stream(baton.as_deref(), &body)?;
        lease.stream().sees_autocommit = is_version_3;
        let mut results = Vec::with_capacity(requests.len());
        let is_work = |request: &StreamRequest| {
            !matches!(request, StreamRequest::GetAutocommit | StreamRequest::Close)
        };
        let closes = matches!(requests.last(), Some(StreamRequest::Close));
        let last_before_close = requests.iter().rposition(is_work).filter(|_| closes);
        let mut executor = StreamExecutor::new(&self.backend, lease.stream(), &self.holder);
        for (index, request) in requests.into_iter().enumerate() {
            let was_autocommit = executor.stream.is_autocommit();
            let mut result = executor.request(request).await;
            if last_before_close == Some(index)
                && was_autocommit
                && executor.stream.is_in_savepoint_transaction()
                && executor.statement_count == 1
            {
                executor.abort_transaction().await;
                result = Err(savepoints::closed_at_once());
            }
            results.push(match result {
                Ok(response) => StreamResult::Ok { response },
                Err(error) => StreamResult::Error { error },
            });
        }
        let held = executor.held;
        let baton = self.release_stream(lease).await;
        Ok(held.respond(&PipelineResponse { baton, base_url: None, results }, &ROW_FORMAT))
    }

    async fn cursor(self, body: Bytes) -> Result<Response, HranaRejection> {
        let proto::CursorRequest { baton, batch } = json(&body).await?;
        let mut lease = self.lease_stream(baton.as_deref(), &body)?;
        lease.stream().sees_autocommit = true;
        let mut executor = StreamExecutor::new(&self.backend, lease.stream(), &self.holder);
        let steps = batch::run(&mut executor, batch).await;
        let held = executor.held;
        let baton = self.release_stream(lease).await;
        Ok(cursor::response(baton, steps, held))
    }

    async fn execute(self, body: Bytes) -> Result<Response, HranaRejection> {
        let ExecuteRequest { stmt } = json(&body).await?;
        let mut lease = self.lease_stream(None, &body)?;
        let mut executor = StreamExecutor::new(&self.backend, lease.stream(), &self.holder);
        let result = executor.execute(stmt).await;
        executor.abort_transaction().await;
        let result = result.map_err(HranaRejection::from_error)?;
        Ok(executor.held.respond(&V1Response { result }, &ROW_FORMAT))
    }

    async fn batch(self, body: Bytes) -> Result<Response, HranaRejection> {
        let BatchRequest { batch } = json(&body).await?;
        let mut lease = self.lease_stream(None, &body)?;
        let mut executor = StreamExecutor::new(&self.backend, lease.stream(), &self.holder);
        let steps = batch::run(&mut executor, batch).await;
        executor.abort_transaction().await;
        let result = batch::result(steps.map_err(HranaRejection::from_error)?);
        Ok(executor.held.respond(&V1Response { result }, &ROW_FORMAT))
    }
}

/// Resolves the requested database among the `known` ones.
fn database(
    selector: DatabaseSelector,
    default: Option<&str>,
    known: &BTreeSet<&str>,
) -> Result<String, HranaRejection> {
    let only = known.first().filter(|_| known.len() == 1);
    let name = match selector {
        DatabaseSelector::Named(name) => Some(name),
        DatabaseSelector::NameDropped { .. } => return Err(name_dropped()),
        DatabaseSelector::Default => {
            default.map(str::to_owned).or_else(|| only.map(|only| (*only).to_owned()))
        }
    };
    let problem = match name {
        Some(name) if known.contains(name.as_str()) => return Ok(name),
        Some(name) => {
            let shown: String = name.chars().take(80).collect();
            format!("database '{shown}' does not exist; run `quorate db list` to see all databases")
        }
        None if known.is_empty() => "no database exists yet".to_owned(),
        None => format!(
            "no database specified, and there are {} databases: use http://HOST:PORT/db/NAME/ with \
             its trailing slash, or set a default with `quorate start --default-database` or \
             `quorate proxy --to quorate://HOST/NAME`",
            known.len()
        ),
    };
    Err(HranaRejection::new(StatusCode::NOT_FOUND, "UNKNOWN_DATABASE", problem))
}

/// The rejection of [`DatabaseSelector::NameDropped`].
fn name_dropped() -> HranaRejection {
    let message = "the request names no database, because the driver drops the name unless its \
                   URL has a trailing slash; no changes were made. Use http://HOST:PORT/db/NAME/";
    HranaRejection::new(StatusCode::NOT_FOUND, "UNKNOWN_DATABASE", message)
}

impl From<BodyError> for HranaRejection {
    fn from(error: BodyError) -> Self {
        let code = match error {
            BodyError::Incomplete => "HRANA_PROTO_ERROR",
            BodyError::TooLarge => "REQUEST_TOO_LARGE",
            BodyError::Overloaded(error) => return Self::overloaded(error),
        };
        Self::new(error.status(), code, error.to_string())
    }
}

/// Parses a body as JSON, ignoring its content type.
async fn json<T: DeserializeOwned + Send + 'static>(body: &Bytes) -> Result<T, HranaRejection> {
    request_body::parse_with(body, |body| serde_json::from_slice(body)).await.map_err(|error| {
        HranaRejection::malformed(format!("malformed request: {error}; no changes were made"))
    })
}

/// Closes expired streams periodically. Exits when no streams remain.
async fn sweep(hrana: Arc<HranaState>) {
    loop {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        if !hrana.streams.sweep(Instant::now()) {
            hrana.sweeping.store(false, Ordering::Release);
            // A stream stored just before the flag was cleared did not start a sweeper, so check
            // again.
            if hrana.streams.is_empty() || hrana.sweeping.swap(true, Ordering::AcqRel) {
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn database_resolves_to_named_then_default_then_only() {
        let named = |name: &str| DatabaseSelector::Named(name.to_owned());
        let resolve = |selector, default, names: &[&str]| {
            let known = names.iter().copied().collect();
            database(selector, default, &known).map_err(|rejection| rejection.error.message)
        };
        let both = ["demo", "other"];
        assert_eq!(resolve(named("demo"), Some("other"), &both), Ok("demo".to_owned()));
        assert_eq!(
            resolve(DatabaseSelector::Default, Some("other"), &both),
            Ok("other".to_owned())
        );
        assert_eq!(resolve(DatabaseSelector::Default, None, &["demo"]), Ok("demo".to_owned()));
        let dropped = || DatabaseSelector::NameDropped { shadow: None };
        for (selector, default, names, part) in [
            (named("x"), None, both.as_slice(), "database 'x' does not exist"),
            (DatabaseSelector::Default, None, &both, "2 databases"),
            (dropped(), None, &["demo"], "trailing slash"),
            (dropped(), Some("demo"), &both, "trailing slash"),
            (DatabaseSelector::Default, None, &[], "no database exists"),
            (DatabaseSelector::Default, Some("x"), &both, "database 'x' does not exist"),
        ] {
            let problem = resolve(selector, default, names).unwrap_err();
            assert!(problem.contains(part), "{problem}");
        }
    }
}
