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
//! Without `/db/{db}`, requests use the database of their [`namespace`] header, or else
//! `--default-database`, or else the only database that the client sees.
//! They always use the shard `main`.
//!
//! A stream lives in its [`baton`], so any node continues it.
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

mod batch;
mod baton;
mod cursor;
mod embedded;
mod errors;
mod lookahead;
mod namespace;
mod output;
mod pipeline;
mod proto;
mod replica;
mod route;
mod stored_sql;
mod stream;
mod v0;
mod websocket;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Bytes;
use axum::http::{HeaderMap, Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::FutureExt as _;
use quorate_http::BodyReadTimeout;
use quorate_node::budget::Reservation;
use quorate_node::configuration::UserRole;
use serde::de::DeserializeOwned;

pub use self::embedded::{BATCH_ROWS_MAX, EmbeddedStream, StreamError, StreamedRows};
use self::errors::HranaRejection;
pub(crate) use self::namespace::refuse_second_name;
use self::output::{Json as _, ROW_FORMAT};
use self::pipeline::PreparedRequest;
use self::proto::{
    BatchRequest, ExecuteRequest, PipelineRequest, PipelineResponse, StreamRequest, V1Response,
};
use self::route::{DatabaseSelector, Endpoint};
pub(crate) use self::route::{HranaRoute, match_route};
pub use self::stream::values_bytes;
use self::stream::{Stream, StreamExecutor, StreamState, TIMEOUT};
use crate::auth;
use crate::auth::{Need, Peer};
use crate::counted::Counted;
use crate::gateway::Backend;
use crate::gateway::LocalNode;
use crate::gateway::remote::{Borrower, Remote};
use crate::web::request_body::{self, BodyError};

/// Maximum number of requests in a pipeline.
const REQUESTS_MAX: usize = 4096;

/// Handles a Hrana request on a node.
pub(crate) fn serve(
    app: Arc<LocalNode>,
    peer: Peer,
    route: HranaRoute,
    request: Request<BodyReadTimeout>,
) -> impl Future<Output = Result<Response, Infallible>> {
    respond(Gateway::Node(app, peer), route, request)
        .map(|response| Ok(response.unwrap_or_else(HranaRejection::into_response)))
}

/// Handles a Hrana request on a proxy.
pub(crate) async fn serve_proxied(
    proxy: Arc<Remote>,
    borrower: Borrower,
    route: HranaRoute,
    request: Request<BodyReadTimeout>,
) -> Response {
    let response = respond(Gateway::Proxy(proxy, borrower), route, request).await;
    response.unwrap_or_else(HranaRejection::into_response)
}

/// The node or proxy that a client is connected to.
enum Gateway {
    Node(Arc<LocalNode>, Peer),
    Proxy(Arc<Remote>, Borrower),
}

impl Gateway {
    /// Authenticates the client and resolves its database.
    async fn admit(
        &self,
        headers: &HeaderMap,
        selector: DatabaseSelector,
    ) -> Result<RequestContext, HranaRejection> {
        match self {
            Self::Node(app, peer) => RequestContext::for_node(app, peer, headers, selector).await,
            Self::Proxy(proxy, borrower) => {
                Box::pin(RequestContext::for_proxy(proxy, *borrower, headers, selector)).await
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
    let selector = namespace::select(selector, &parts.headers, parts.uri.query())?;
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
    let (bytes, mut memory) = request_body::read(body).await?;
    let body = JsonRequest { bytes, memory: &mut memory };
    context.reauthorize()?;
    match endpoint {
        Endpoint::Execute => Box::pin(context.execute(body)).await,
        Endpoint::Batch => Box::pin(context.batch(body)).await,
        Endpoint::Cursor => Box::pin(context.cursor(body)).await,
        Endpoint::Statements => Box::pin(v0::run(context, body)).await,
        Endpoint::Pipeline { is_version_3 } => Box::pin(context.pipeline(body, is_version_3)).await,
        Endpoint::Probe | Endpoint::Version | Endpoint::WebSocket | Endpoint::Replica => {
            unreachable!("these endpoints have no body, and were answered above")
        }
    }
}

/// An authenticated request's backend and database.
struct RequestContext {
    backend: Backend,
    database: String,
}

impl RequestContext {
    async fn for_node(
        app: &Arc<LocalNode>,
        peer: &Peer,
        headers: &HeaderMap,
        selector: DatabaseSelector,
    ) -> Result<Self, HranaRejection> {
        let principal = auth::authenticate(&app.auth, peer, headers).await?;
        let authorize = |database: &str| {
            let need = Need::Database(database, UserRole::Reader);
            app.auth.authorize(&principal, need, || format!("SQL as a reader of {database}"))
        };
        match &selector {
            DatabaseSelector::Named(name) => authorize(name)?,
            // An anonymous client is refused whichever database it is.
            _ if principal.caller().is_none() => authorize("")?,
            _ => {}
        }
        let Some(config) = app.handle.configuration() else {
            let message = "this node has not joined a cluster yet; retry later or use another node";
            return Err(HranaRejection::unavailable(message));
        };
        let database = match selector {
            DatabaseSelector::Named(name) if config.databases.contains_key(&name) => name,
            selector => {
                let visible = principal.visibility(Some(&config));
                let names = config.databases.keys().map(String::as_str);
                let known = names.filter(|name| visible.includes(name)).collect();
                let found = database(selector, app.default_database.as_deref(), &known);
                if found.is_err() && app.is_configuration_frozen().await {
                    return Err(HranaRejection::unavailable(crate::gateway::CONFIGURATION_FROZEN));
                }
                let found = found?;
                // A monitor sees databases that it may not read.
                authorize(&found)?;
                found
            }
        };
        Ok(Self { backend: Backend::Node(app.clone(), principal), database })
    }

    /// Authenticates a proxy client against the cluster, which then authorizes each request.
    async fn for_proxy(
        proxy: &Arc<Remote>,
        borrower: Borrower,
        headers: &HeaderMap,
        selector: DatabaseSelector,
    ) -> Result<Self, HranaRejection> {
        let caller = proxy.caller(headers, borrower)?;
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
        let database = database(selector.clone(), proxy.default_database.as_deref(), &known)?;
        Ok(Self { backend: Backend::Cluster(caller), database })
    }

    /// Authorizes again after the body has been read, since access may have been revoked meanwhile.
    fn reauthorize(&self) -> Result<(), HranaRejection> {
        if !self.backend.is_revoked(&self.database) {
            return Ok(());
        }
        let message = "permission denied: access was revoked; no changes were made";
        Err(HranaRejection::new(StatusCode::FORBIDDEN, "AUTH_FORBIDDEN", message))
    }

    /// Continues the stream of `baton`, or opens a new one.
    fn stream(&self, baton: Option<&str>) -> Result<Stream, HranaRejection> {
        let state = baton.map(|baton| baton::decode(baton, &self.baton_key())).transpose()?;
        Ok(self.open(state.unwrap_or_default()))
    }

    fn open(&self, state: StreamState) -> Stream {
        Stream::new(self.backend.clone(), self.database.clone(), state)
    }

    /// The next baton of a stream, unless it is closed.
    fn baton(&self, stream: Stream) -> Option<String> {
        stream.suspend().map(|state| baton::encode(&state, &self.baton_key()))
    }

    fn baton_key(&self) -> [u8; 32] {
        self.backend.baton_key(&self.database)
    }

    async fn pipeline(
        self,
        body: JsonRequest<'_>,
        is_version_3: bool,
    ) -> Result<Response, HranaRejection> {
        let PipelineRequest { baton, requests } = body.parse().await?;
        if requests.len() > REQUESTS_MAX {
            return Err(HranaRejection::malformed(format!(
                "pipeline has {} requests, but the limit is {REQUESTS_MAX}; no changes were made",
                requests.len()
            )));
        }
        let mut stream = self.stream(baton.as_deref())?;
        stream.state.connection.set_sees_autocommit(is_version_3);
        stream.state.expect_requests(&requests);
        let mut results = Vec::with_capacity(requests.len());
        let is_work = |request: &StreamRequest| {
            !matches!(request, StreamRequest::GetAutocommit | StreamRequest::Close)
        };
        let closes = matches!(requests.last(), Some(StreamRequest::Close));
        let last_before_close = if closes { requests.iter().rposition(is_work) } else { None };
        // The Rust driver and its bindings end a COMMIT this way, and rely on the answer afterwards.
        let asks_and_closes =
            matches!(requests[..], [_, StreamRequest::GetAutocommit, StreamRequest::Close]);
        let began_in_autocommit = stream.state.connection.is_autocommit();
        let mut executor = StreamExecutor::new(&self.backend, &mut stream);
        let prepare = |request| PreparedRequest::new(&mut executor, request);
        let mut rest = Vec::from_iter(requests.into_iter().map(prepare)).into_iter();
        while let Some(request) = rest.next() {
            if asks_and_closes
                && let Some(error) = &executor.commit_error
                && !executor.connection.is_autocommit()
            {
                if began_in_autocommit {
                    // The driver has never seen this transaction, and would not roll it back.
                    executor.roll_back().await;
                } else if matches!(request, PreparedRequest::Close) {
                    // It would continue the failed transaction on a new stream, where `ROLLBACK`
                    // fails and writes autocommit. It keeps a stream that it cannot close.
                    results.push(Err(error.clone()));
                    break;
                }
            }
            let was_autocommit = executor.is_autocommit();
            let mut result = request.run(&mut executor, rest.as_slice()).await;
            if last_before_close == Some(results.len())
                && was_autocommit
                && executor.connection.is_in_savepoint_transaction()
                && executor.statement_count == 1
            {
                executor.roll_back().await;
                result = Err(savepoint_closed_at_once());
            }
            results.push(result);
        }
        let held = executor.finish();
        let baton = self.baton(stream);
        Ok(held.respond_with(PipelineResponse { baton, results }.to_json(), &ROW_FORMAT))
    }

    async fn cursor(self, body: JsonRequest<'_>) -> Result<Response, HranaRejection> {
        let proto::CursorRequest { baton, batch } = body.parse().await?;
        let mut stream = self.stream(baton.as_deref())?;
        stream.state.connection.set_sees_autocommit(true);
        stream.state.expect_batch(&batch);
        let mut executor = StreamExecutor::new(&self.backend, &mut stream);
        let steps = batch::run(&mut executor, batch).await;
        let held = executor.finish();
        let baton = self.baton(stream);
        Ok(cursor::response(baton, steps, held))
    }

    async fn execute(self, body: JsonRequest<'_>) -> Result<Response, HranaRejection> {
        let ExecuteRequest { stmt } = body.parse().await?;
        let mut stream = self.stream(None)?;
        let mut executor = StreamExecutor::new(&self.backend, &mut stream);
        let result = executor.execute(stmt).await;
        executor.roll_back().await;
        let result = result.map_err(HranaRejection::from_error)?;
        Ok(executor.finish().respond_with(V1Response { result }.to_json(), &ROW_FORMAT))
    }

    async fn batch(self, body: JsonRequest<'_>) -> Result<Response, HranaRejection> {
        let BatchRequest { batch } = body.parse().await?;
        let mut stream = self.stream(None)?;
        let mut executor = StreamExecutor::new(&self.backend, &mut stream);
        let steps = batch::run(&mut executor, batch).await;
        executor.roll_back().await;
        let result = batch::result(steps.map_err(HranaRejection::from_error)?);
        Ok(executor.finish().respond_with(V1Response { result }.to_json(), &ROW_FORMAT))
    }
}

/// Resolves the requested database among the `known` ones.
fn database(
    selector: DatabaseSelector,
    default: Option<&str>,
    known: &BTreeSet<&str>,
) -> Result<String, HranaRejection> {
    let only = if known.len() == 1 { known.first() } else { None };
    let name = match selector {
        DatabaseSelector::Named(name) => Some(name),
        DatabaseSelector::NameDropped { .. } => return Err(name_dropped()),
        // The client has not named it, and may not be allowed to see its name.
        DatabaseSelector::Default if default.is_some_and(|name| !known.contains(name)) => {
            let message = "the default database does not exist; use http://HOST:PORT/db/NAME/";
            return Err(HranaRejection::new(StatusCode::NOT_FOUND, "UNKNOWN_DATABASE", message));
        }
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
             `quorate proxy --url quorate://HOST/NAME`",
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
            BodyError::TooLarge | BodyError::TooManyValues => "REQUEST_TOO_LARGE",
            BodyError::Overloaded(error) => return Self::overloaded(error),
        };
        Self::new(error.status(), code, error.to_string())
    }
}

/// The body of a request, and the reservation that lasts until the request is answered.
struct JsonRequest<'m> {
    bytes: Bytes,
    memory: &'m mut Reservation,
}

impl JsonRequest<'_> {
    /// Parses the body as JSON, ignoring its content type.
    async fn parse<T: DeserializeOwned + Send + 'static>(self) -> Result<T, HranaRejection> {
        // Validating the whole text at once is cheaper than validating each string.
        let parse = |body: &[u8]| {
            request_body::count(|| match str::from_utf8(body) {
                Ok(text) => serde_json::from_str(text),
                Err(_) => serde_json::from_slice(body),
            })
        };
        let counted = request_body::parse_with(&self.bytes, parse).await;
        request_body::reserve(counted, self.memory)?.map(|Counted(value)| value).map_err(|error| {
            HranaRejection::malformed(format!("malformed request: {error}; no changes were made"))
        })
    }
}

/// The error for a `SAVEPOINT` whose stream is closed right after it. PyPI `libsql` does that, and
/// would then commit the following statements one by one.
fn savepoint_closed_at_once() -> proto::Error {
    let message = "this driver closes its stream together with a SAVEPOINT outside a transaction, \
        so the savepoint would protect nothing; send BEGIN first. No changes were made";
    proto::Error::new("NOT_SUPPORTED", message)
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
            (DatabaseSelector::Default, Some("x"), &both, "the default database does not"),
        ] {
            let problem = resolve(selector, default, names).unwrap_err();
            assert!(problem.contains(part), "{problem}");
        }
    }
}
