//! The HTTP routes that the failover proxy serves.

use std::convert::Infallible;
use std::time::Duration;

use axum::extract::rejection::QueryRejection;
use axum::extract::{Path, Query, State};
use axum::http::{HeaderMap, Request, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse as _, Response};
use axum::routing::{get, post};
use axum::{Extension, Router, middleware};
use hyper::service::Service as _;
use hyper_util::service::TowerToHyperService;
use quorate_http::BodyReadTimeout;

use super::{Proxy, layout};
use crate::api::sql::SqlBody;
use crate::changes::{ChangesParams, reconnect};
use crate::gateway::Backend;
use crate::gateway::remote::{Borrower, ProxyCaller};
use crate::hrana;
use crate::http::routes::readiness::{SHUTTING_DOWN, readiness_response};
use crate::http::routes::sql;
use crate::http::routes::sql::{ShardParam, SqlAccess};
use crate::web::request_body::LargeJson;
use crate::web::{as_json, error_response, healthy};

/// How long `/readyz` waits for a server.
const READY_TIMEOUT: Duration = Duration::from_secs(2);

/// Serves one request. `router` comes from [`routes`].
pub(super) async fn dispatch(
    proxy: Proxy,
    borrower: Borrower,
    router: TowerToHyperService<Router>,
    mut request: Request<BodyReadTimeout>,
) -> Result<Response, Infallible> {
    if let Some(refusal) = hrana::refuse_second_name(&request) {
        return Ok(refusal);
    }
    let mut route = hrana::match_route(&request);
    if let Some(name) = route.as_ref().and_then(hrana::HranaRoute::shadowed_by)
        && let Ok(caller) = proxy.remote.caller(request.headers(), borrower)
        && caller.database_exists(name).await.unwrap_or(false)
    {
        route = None;
    }
    match route {
        Some(route) => {
            Ok(hrana::serve_proxied(proxy.remote.clone(), borrower, route, request).await)
        }
        None => {
            request.extensions_mut().insert(borrower);
            router.call(request).await
        }
    }
}

/// Builds the router for all non-Hrana paths, which all connections share.
pub(super) fn routes(proxy: Proxy) -> TowerToHyperService<Router> {
    let reconnecting = || middleware::from_fn(reconnect::after_temporary_error);
    let authenticated = Router::new()
        .route("/db/{db}/query", post(query))
        .route("/db/{db}/execute", post(execute))
        .route("/db/{db}/changes", get(changes).layer(reconnecting()))
        .route("/layout", get(layout::show))
        .route("/events", get(layout::events).layer(reconnecting()))
        .layer(middleware::from_fn_with_state(proxy.clone(), identify_caller));
    let open =
        Router::new().route("/healthz", get(async || healthy())).route("/readyz", get(readyz));
    let all = open.merge(authenticated).fallback(not_found);
    let all = all.method_not_allowed_fallback(method_not_allowed);
    TowerToHyperService::new(all.layer(middleware::map_response(as_json)).with_state(proxy))
}

/// Middleware that identifies the caller by its token.
async fn identify_caller(
    State(proxy): State<Proxy>,
    Extension(borrower): Extension<Borrower>,
    mut request: axum::extract::Request,
    next: Next,
) -> Response {
    match proxy.remote.caller(request.headers(), borrower) {
        Ok(caller) => {
            request.extensions_mut().insert(caller);
            next.run(request).await
        }
        Err(rejection) => rejection.into_response(),
    }
}

async fn query(
    Extension(caller): Extension<ProxyCaller>,
    Path(database): Path<String>,
    Query(params): Query<ShardParam>,
    LargeJson(body, _memory): LargeJson<SqlBody>,
) -> Response {
    sql::run(&Backend::Cluster(caller), database, params.shard, body, SqlAccess::Read).await
}

async fn execute(
    Extension(caller): Extension<ProxyCaller>,
    Path(database): Path<String>,
    Query(params): Query<ShardParam>,
    LargeJson(body, _memory): LargeJson<SqlBody>,
) -> Response {
    sql::run(&Backend::Cluster(caller), database, params.shard, body, SqlAccess::Write).await
}

async fn changes(
    State(proxy): State<Proxy>,
    Extension(caller): Extension<ProxyCaller>,
    Path(database): Path<String>,
    params: Result<Query<ChangesParams>, QueryRejection>,
    headers: HeaderMap,
) -> Response {
    let served_by = (Backend::Cluster(caller), &proxy.feeds, &proxy.shutdown);
    crate::changes::serve(served_by, database, params, &headers).await
}

/// Reports whether any server is reachable. A server that rejects anonymous clients counts, because
/// requests carry their own tokens.
async fn readyz(State(proxy): State<Proxy>) -> Response {
    if proxy.shutdown.has_begun() {
        return readiness_response(Some(SHUTTING_DOWN.to_owned()));
    }
    if let Some(problem) = proxy.tls.get().and_then(|tls| tls.validity_problem()) {
        return readiness_response(Some(problem.to_owned()));
    }
    readiness_response(proxy.remote.unreachable_reason(READY_TIMEOUT).await)
}

/// List of routes, for error messages.
const ROUTES_HINT: &str = "a proxy serves POST /db/NAME/query, /db/NAME/execute and the libSQL \
    API (/db/NAME, and /db/NAME/v1 to v3), and GET /db/NAME/changes, /layout, /events, /healthz \
    and /readyz";

async fn not_found() -> Response {
    let message = format!("no such path: {ROUTES_HINT}; send other requests directly to a node");
    error_response(StatusCode::NOT_FOUND, &message)
}

async fn method_not_allowed() -> Response {
    let message = format!("method not allowed: {ROUTES_HINT}");
    error_response(StatusCode::METHOD_NOT_ALLOWED, &message)
}
