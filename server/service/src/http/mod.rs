//! The HTTP API: status and metrics, the cluster layout, SQL, and administration.
//!
//! `server/openapi.yaml` describes every operation and its role, except those of [`crate::hrana`].
//!
//! While there are no users, only local connections are accepted. They can use the monitor's
//! routes; everything else requires the node's admin token (see [`crate::auth`]).
//!
//! Limits:
//! - Connections: [`server::CONNECTIONS_MAX`]. Event subscribers: [`EVENTS_MAX`].
//! - Headers must arrive within [`quorate_http::HEADER_TIMEOUT`] of their first byte, and the next
//!   request within [`quorate_http::IDLE_TIMEOUT`].
//! - A request body may stall for [`quorate_http::BODY_READ_TIMEOUT`], and a response for
//!   [`crate::listener::WRITE_TIMEOUT`].
//! - Body size: [`BODY_BYTES_MAX`], [`crate::admission::request_bytes_max`] for SQL, or
//!   [`quorate_copies::UPLOAD_BYTES_MAX`] for a restore.
//! - Status routes respond within [`HANDLER_TIMEOUT`].

mod confirmed;
mod cors;
mod cut_off;
mod fast_path;
mod guard;
pub(crate) mod layout_feed;
mod reauthorize;
pub mod routes;
pub(crate) mod server;
mod subscribers;
mod timeline;

use crate::gateway::CONFIGURATION_FROZEN;
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::{DefaultBodyLimit, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, get, patch, post, put};
use axum::{Extension, Json, Router, middleware};
use quorate_node::Status;
use quorate_node::WallTime;
use quorate_node::configuration::{DatabaseRules, UserRole};
use quorate_node::sql::{Consistency, Op, Reply, Request, Statement, Statements};
use quorate_node::stats::ProcessInfo;
use quorate_runtime::{Handle, Stopped};
use tokio::sync::watch;

use self::guard::{RouteNeed, guard};
use self::layout_feed::LayoutFeed;
pub(crate) use self::server::serve;
use self::subscribers::Subscribers;
use self::timeline::Timeline;
use crate::api::admin::ArchiveView;
use crate::api::view::{LayoutView, StatusView};
use crate::auth::admin_token::AdminToken;
use crate::auth::{Authenticator, Need, Principal};
use crate::changes::{Feeds, reconnect};
use crate::gateway::LocalNode;
use crate::gateway::request_stats::RequestStats;
use crate::listener::Tls;
use crate::shutdown::Shutdown;
use crate::timeouts::ClientTimeouts;
use crate::web::{BODY_BYTES_MAX, as_json, error_response, healthy, unavailable};

/// Maximum size of a request that may contain a database configuration, in bytes.
const DATABASE_BODY_BYTES_MAX: usize = 4 * 1024 * 1024;
/// Maximum size of a request with all users of a cluster, in bytes.
const CREDENTIALS_BODY_BYTES_MAX: usize = 32 * 1024 * 1024;
/// Maximum number of concurrent `/events` subscribers.
pub(crate) const EVENTS_MAX: usize = 2048;
/// Timeout for the status and health routes.
pub(crate) const HANDLER_TIMEOUT: Duration = Duration::from_secs(5);
/// How often the node's description of its process, such as the certificate's expiry, is refreshed.
const DESCRIBE_INTERVAL: Duration = Duration::from_secs(2);

/// State shared by all handlers. It is an `Arc` because the router clones it several times per
/// request.
pub(crate) type App = Arc<AppState>;

/// The contents of an [`App`]: the node, to which it dereferences, and what only the HTTP routes need.
pub(crate) struct AppState {
    pub(crate) node: Arc<LocalNode>,
    feeds: Feeds,
    pub(crate) shutdown: Shutdown,
    warnings: Vec<String>,
    /// Default rules for databases created without a configuration.
    pub(crate) rules: DatabaseRules,
    subscribers: Arc<Subscribers>,
    layout_feed: LayoutFeed,
    timeline: Timeline,
    /// The certificate of the HTTP and client ports, if TLS is enabled.
    tls: Option<Arc<Tls>>,
    /// The cluster-wide settings that this node was started with.
    pub(crate) own_defaults: OnceLock<crate::own_defaults::OwnDefaults>,
    /// The node's `--backup-to`, if it has one.
    pub(crate) backup_location: OnceLock<String>,
    /// The permanent archives found when the node last started or joined.
    pub(crate) archives: watch::Sender<Vec<ArchiveView>>,
}

impl std::ops::Deref for AppState {
    type Target = LocalNode;

    fn deref(&self) -> &LocalNode {
        &self.node
    }
}

impl AppState {
    /// Creates the state for the node behind `handle`. `warnings` are shown in its status, `rules`
    /// are the defaults for new databases, and `database` is the default for libSQL drivers. Must
    /// be called within a Tokio runtime, because it spawns the layout feed.
    pub(crate) fn new(
        handle: Handle,
        admin: AdminToken,
        warnings: Vec<String>,
        rules: DatabaseRules,
        (database, timeouts): (Option<String>, ClientTimeouts),
        request_stats: RequestStats,
        tls: Option<Arc<Tls>>,
    ) -> io::Result<App> {
        Ok(Arc::new(Self {
            feeds: Feeds::default(),
            shutdown: Shutdown::default(),
            warnings,
            rules,
            subscribers: Subscribers::new(EVENTS_MAX),
            layout_feed: LayoutFeed::spawn(handle.clone()),
            timeline: Timeline::spawn(handle.clone()),
            tls,
            own_defaults: OnceLock::new(),
            backup_location: OnceLock::new(),
            archives: watch::Sender::default(),
            node: Arc::new(LocalNode {
                auth: Authenticator::new(handle.clone(), admin)?,
                handle,
                default_database: database,
                timeouts,
                client_metrics: Default::default(),
                request_stats,
                loopback: OnceLock::new(),
            }),
        }))
    }

    /// Keeps the node's description of this process current, because the certificate is reloaded.
    pub(crate) async fn describe_process(self: App) {
        while !self.handle.has_stopped() {
            let info = ProcessInfo {
                software: Some(env!("CARGO_PKG_VERSION").to_owned()),
                certificate: self.tls.as_ref().and_then(|tls| tls.describe()),
                backup_location: self.backup_location.get().cloned(),
            };
            let wall = WallTime(crate::auth::unix_time() * 1_000_000);
            self.handle.describe_process(info, wall).await;
            tokio::time::sleep(DESCRIBE_INTERVAL).await;
        }
    }

    /// The warnings about this process, for its status.
    fn warnings(&self) -> Vec<String> {
        let both = self.own_defaults.get().zip(self.handle.configuration());
        let ignored = both.and_then(|(own, config)| own.warning(&config));
        self.warnings.iter().cloned().chain(ignored).collect()
    }

    async fn status(&self) -> Result<Status, Response> {
        self.handle.status().await.map_err(unavailable)
    }

    /// Runs a single read-only statement on a shard.
    async fn read(
        &self,
        (database, shard): (&str, &str),
        sql: &str,
        consistency: Consistency,
        timeout: Duration,
    ) -> Result<Reply, Stopped> {
        let (database, shard) = (database.to_owned(), Some(shard.to_owned()));
        let transaction = Statements::new(vec![Statement::new(sql)]);
        let request = Request { database, shard, transaction, op: Op::Read(consistency), timeout };
        Ok(self.handle.sql(request).await?.reply)
    }

    /// Whether `principal` is a user whose access may have ended without this node's knowledge.
    pub(crate) fn may_have_missed_revocation(&self, principal: &Principal) -> bool {
        principal.caller().is_some() && !self.handle.has_contact()
    }

    async fn view(&self) -> Result<StatusView, Response> {
        Ok(StatusView::new(&self.status().await?, self.warnings()))
    }
}

/// The refusal of a user's request at a node that may have missed the end of that user's access.
pub(crate) fn access_unconfirmed() -> Response {
    unavailable(
        "this node does not hear the coordinator, so it cannot tell whether this user still has \
         access; nothing was changed. Use another node, or run the command on this one's machine \
         with --data",
    )
}

/// The paths of all routes, for the test of the OpenAPI description. As a unit test, that would
/// compile every route a second time. `data` is an empty directory.
pub fn route_paths(data: &std::path::Path) -> io::Result<Vec<String>> {
    let (handle, _inbox) = quorate_runtime::channel();
    let (admin, stats) = (AdminToken::load_or_generate(data)?, RequestStats::new(None));
    let (warnings, rules, defaults) = Default::default();
    let app = AppState::new(handle, admin, warnings, rules, defaults, stats, None)?;
    // axum lists a router's paths only in its debug output.
    let router = format!("{:?}", router(app));
    let is_route = |text: &&str| text.starts_with('/') && !text.contains("fallback");
    Ok(router.split('"').filter(is_route).map(str::to_owned).collect())
}

/// Each group of routes has its own authorization layer, so a new route inherits the requirement
/// of its group. The fallback is protected too.
fn router(app: App) -> Router {
    let require = |need: RouteNeed| middleware::from_fn_with_state((app.clone(), need), guard);
    let open = Router::new()
        .route("/", get(routes::console::index))
        .route("/console/{file}", get(routes::console::file))
        .route("/openapi.yaml", get(routes::openapi::serve))
        .route("/healthz", get(healthz))
        .route("/readyz", get(routes::readiness::serve))
        .layer(middleware::from_fn(with_timeout));
    let monitoring = Router::new()
        .route("/status", get(routes::status::serve))
        .route("/overview", get(routes::overview::serve))
        .route("/admin/servers", get(routes::servers::list))
        .route("/metrics", get(routes::metrics::serve))
        .layer(middleware::from_fn(with_timeout))
        .layer(require(|_| Need::Monitor));
    let placement = Router::new()
        .route("/db/{db}", get(routes::databases::show))
        .route("/db/{db}/copies", get(routes::copies::list))
        .layer(middleware::from_fn(with_timeout))
        .layer(require(|database| Need::Inspect(database)));
    let listings = Router::new()
        .route("/identity", get(routes::users::identity))
        .route("/layout", get(layout))
        .route("/db", get(routes::databases::list))
        .layer(middleware::from_fn(with_timeout))
        .fallback(not_found)
        .layer(require(|_| Need::Identity));
    let query = Router::new()
        .route("/db/{db}/query", post(routes::sql::query))
        .layer(require(|database| Need::Database(database, UserRole::Reader)));
    let events = Router::new()
        .route("/events", get(routes::events::serve))
        .layer(require(|_| Need::Identity));
    let streams = Router::new()
        .route("/db/{db}/changes", get(routes::changes::serve))
        .layer(require(|database| Need::Database(database, UserRole::Reader)))
        .merge(events)
        .route_layer(middleware::from_fn_with_state(app.node.clone(), reconnect::at_node));
    let write = Router::new()
        .route("/db/{db}/execute", post(routes::sql::execute))
        .route("/db/{db}/session", post(routes::session::open))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .layer(require(|database| Need::Database(database, UserRole::Writer)));
    let maintenance = Router::new()
        .route("/db/{db}/verify", post(routes::verify::verify))
        .route("/db/{db}/backup", get(routes::backup::download))
        .route("/db/{db}/usage", get(routes::usage::of_database))
        .route("/db/{db}/snapshot", post(routes::snapshot::snapshot))
        .route("/db/{db}/restore", post(routes::restore::restore))
        .layer(DefaultBodyLimit::max(DATABASE_BODY_BYTES_MAX))
        .layer(require(|database| Need::Database(database, UserRole::Admin)));
    let tenants = Router::new()
        .route(
            "/db/{db}",
            put(routes::databases::create)
                .patch(routes::databases::configure)
                .delete(routes::databases::remove),
        )
        .route("/db/{db}/import", post(routes::import::import))
        .route("/db/{db}/clone", post(routes::import::clone))
        .layer(DefaultBodyLimit::max(DATABASE_BODY_BYTES_MAX))
        .route("/admin/activity", get(routes::activity::list))
        .route("/admin/usage", get(routes::usage::of_all))
        .route("/admin/activity/{id}", delete(routes::activity::cancel))
        .route_layer(middleware::from_fn(without_parameters))
        .layer(require(|_| Need::SomeAdmin));
    let databases = Router::new()
        .route("/db/{db}/owner", put(routes::databases::set_owner))
        .route("/db/{db}/copies/{server}", patch(routes::databases::change_copy))
        .route(
            "/db/{db}/signed-tokens",
            delete(routes::keys::revoke_tokens).patch(routes::keys::inherit),
        )
        .route("/db/{db}/transactions", post(routes::undo::search))
        .route("/db/{db}/undo", post(routes::undo::undo))
        .route("/db/{db}/sync", post(routes::copies::sync))
        .layer(DefaultBodyLimit::max(DATABASE_BODY_BYTES_MAX))
        .route(
            "/admin/backup-recipients",
            get(routes::admin::backup_recipients).put(routes::admin::set_backup_recipients),
        )
        .route("/admin/recovery", post(routes::recover::recover))
        .route("/admin/recovery/plan", post(routes::recover::plan))
        .route("/admin/restoration", put(routes::restoration::begin))
        .route("/admin/restoration/finish", post(routes::restoration::finish))
        .layer(DefaultBodyLimit::max(CREDENTIALS_BODY_BYTES_MAX));
    let admin = Router::new()
        .route("/admin/stop", post(routes::stop::stop))
        .route("/admin/merge", post(routes::admin::merge))
        .route("/admin/archives", get(routes::admin::archives))
        .route("/admin/backups", get(routes::timelines::list))
        .route("/admin/servers/{server}", delete(routes::servers::remove))
        .route("/admin/servers/{server}/drain", put(routes::servers::drain))
        .route("/admin/servers/{server}/role", put(routes::servers::set_role))
        .route("/admin/servers/{server}/registration", put(routes::servers::set_registration))
        .route(
            "/admin/tie-breakers",
            get(routes::admin::tie_breakers).put(routes::admin::set_tie_breakers),
        )
        .route("/admin/version", get(routes::admin::version).put(routes::admin::finalize))
        .route(
            "/admin/allowed-origins",
            get(routes::admin::origins).put(routes::admin::set_origins),
        )
        .route("/admin/keys", get(routes::keys::list))
        .route("/admin/keys/{key}", put(routes::keys::add).delete(routes::keys::remove))
        .route("/admin/users", get(routes::users::list))
        .route(
            "/admin/users/{user}",
            get(routes::users::show).put(routes::users::add).delete(routes::users::remove),
        )
        .route(
            "/admin/users/{user}/grants/{pattern}",
            put(routes::users::grant).delete(routes::users::revoke),
        )
        .route(
            "/admin/users/{user}/password",
            put(routes::users::set_password).delete(routes::users::remove_password),
        )
        .route("/admin/users/{user}/tokens", post(routes::users::add_token))
        .route("/admin/users/{user}/tokens/{token}", delete(routes::users::remove_token))
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .merge(databases)
        .route_layer(middleware::from_fn(without_parameters))
        .layer(require(|_| Need::Admin));
    let managed =
        listings.merge(monitoring).merge(placement).merge(maintenance).merge(tenants).merge(admin);
    let managed = managed.layer(middleware::from_fn_with_state(app.clone(), with_doubt));
    let all = open.merge(managed.merge(query).merge(streams).merge(write));
    all.layer(middleware::map_response(as_json)).with_state(app)
}

/// Withholds the answers that depend on knowing every database, if this node may not.
async fn with_doubt(
    State(app): State<App>,
    request: axum::extract::Request,
    next: middleware::Next,
) -> Response {
    let doubtful = match request.uri().path() {
        "/db" => Some(StatusCode::OK),
        path if path == "/status" || path.starts_with("/db/") => Some(StatusCode::NOT_FOUND),
        _ => None,
    };
    let response = next.run(request).await;
    if Some(response.status()) == doubtful && app.is_configuration_frozen().await {
        return unavailable(CONFIGURATION_FROZEN);
    }
    response
}

/// Refuses query parameters for the administrative routes that have none. Ignoring one such as
/// `dry_run` would carry out a change that was not meant. The routes of a database check their own.
async fn without_parameters(request: axum::extract::Request, next: middleware::Next) -> Response {
    let uri = request.uri();
    if uri.query().is_some_and(|query| !query.is_empty()) && !uri.path().starts_with("/db/") {
        let message = "this route takes no query parameters; no changes were made";
        return error_response(StatusCode::BAD_REQUEST, message);
    }
    next.run(request).await
}

async fn with_timeout(request: axum::extract::Request, next: middleware::Next) -> Response {
    match tokio::time::timeout(HANDLER_TIMEOUT, next.run(request)).await {
        Ok(response) => response,
        Err(_) => error_response(
            StatusCode::GATEWAY_TIMEOUT,
            "timed out waiting for the node; a requested change may still take effect",
        ),
    }
}

async fn not_found() -> Response {
    error_response(
        StatusCode::NOT_FOUND,
        concat!(
            "no such path in release ",
            env!("CARGO_PKG_VERSION"),
            "; /openapi.yaml lists its paths, and a newer feature needs an upgrade"
        ),
    )
}

async fn layout(State(app): State<App>, Extension(principal): Extension<Principal>) -> Response {
    let layout = app.handle.layout();
    let Some(configuration) = &layout.configuration else {
        return routes::databases::not_in_cluster();
    };
    let visible = principal.visibility(Some(configuration));
    let mut view = LayoutView::of(configuration, &layout).restricted_to(&visible);
    if principal.address.is_loopback()
        && let Some(own) = app.loopback.get()
        && let Some(server) = view.servers.iter_mut().find(|it| it.name == own.server)
    {
        server.client = server.client.or(own.client);
    }
    Json(view).into_response()
}

async fn healthz(State(app): State<App>) -> Response {
    if app.handle.has_stopped() { unavailable("the node has stopped") } else { healthy() }
}
