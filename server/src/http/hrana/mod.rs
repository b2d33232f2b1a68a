//! Hrana 1, 2 and 3 over HTTP with JSON, so that libSQL drivers work unchanged against any node.
//!
//! | Path, optionally under `/db/{db}` | Method | Purpose |
//! |---|---|---|
//! | `/v1`, `/v2`, `/v3` | GET | version probe; returns 200 |
//! | `/v1/execute`, `/v1/batch` | POST | one statement or batch on a temporary stream |
//! | `/v2/pipeline`, `/v3/pipeline` | POST | requests on a stream |
//! | `/v3/cursor` | POST | a batch on a stream, with line-delimited results |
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
//! - Request body, and the SQL that it references: [`BODY_BYTES_MAX`].
//! - Requests per pipeline: [`REQUESTS_MAX`].
//! - Response size: [`stream::ANSWER_BYTES_MAX`] plus one result.
//! - Idle streams: [`streams::STREAMS_MAX`], each kept for [`streams::IDLE_MAX`], or
//!   [`streams::IDLE_MAX_INSIDE`] in a transaction.

mod asking;
mod batch;
mod cursor;
mod describe;
mod holder;
mod inside;
mod path;
mod problem;
mod proto;
mod snapshot;
mod stream;
mod streams;
mod text;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use axum::Json;
use axum::body::Bytes;
use axum::http::{HeaderMap, Method, Request, StatusCode, header};
use axum::response::{IntoResponse, Response};
use http_body_util::BodyExt as _;
use quorate_core::NodeId;
use serde::de::DeserializeOwned;
use tokio::sync::OnceCell;

pub(super) use path::{Asked, asked};
use streams::Streams;

use self::holder::Holder;
use self::path::{Endpoint, Which};
use self::problem::Refusal;
use self::proto::{
    Answer, BatchRequest, ExecuteRequest, PipelineAnswer, PipelineRequest, StreamResult,
};
use self::stream::{Run, Stream, TIMEOUT};
use self::streams::Lease;
pub(crate) use self::text::sets_foreign_keys;

use super::App;
use super::access::{self, Need, Peer};
use super::backend::Backend;
use super::coming::Coming;
use super::proxy;

/// Maximum request body size in bytes. Allows for base64-encoded BLOBs.
const BODY_BYTES_MAX: usize = 8 * 1024 * 1024;
/// An oversized body is read and discarded up to this size, so that the client receives the error
/// response.
const DRAIN_BYTES_MAX: usize = 64 * 1024 * 1024;
/// Maximum number of requests in a pipeline.
const REQUESTS_MAX: usize = 4096;
/// Interval between checks for expired streams.
const SWEEP: Duration = Duration::from_secs(1);

/// The Hrana state of a node or proxy.
pub(super) struct Hrana {
    /// The database for requests that name none.
    default: Option<String>,
    streams: Streams,
    /// Whether the sweeper task is running.
    sweeping: AtomicBool,
    /// Cached ID of this node, which is embedded in batons.
    node: OnceCell<NodeId>,
}

impl Hrana {
    /// `default` is the database for requests that name none. If it is `None`, the only database is
    /// used.
    ///
    /// # Errors
    /// The OS random number generator failed.
    pub(super) fn new(default: Option<String>) -> std::io::Result<Self> {
        let (streams, sweeping) = (Streams::new()?, AtomicBool::new(false));
        Ok(Self { default, streams, sweeping, node: OnceCell::new() })
    }
}

/// Handles a Hrana request on a node.
pub(super) async fn serve(
    app: App,
    peer: Peer,
    asked: Asked,
    request: Request<Coming>,
) -> Response {
    let admit = async |headers: &HeaderMap, which| Caller::of(&app, peer, headers, which).await;
    respond(admit, asked, request).await.unwrap_or_else(Refusal::into_response)
}

/// Handles a Hrana request on a proxy.
pub(super) async fn serve_through(
    proxy: &proxy::Proxy,
    asked: Asked,
    request: Request<Coming>,
) -> Response {
    let admit = async |headers: &HeaderMap, which| Caller::through(proxy, headers, which).await;
    respond(admit, asked, request).await.unwrap_or_else(Refusal::into_response)
}

async fn respond<'a>(
    admit: impl AsyncFnOnce(&HeaderMap, Which) -> Result<Caller<'a>, Refusal>,
    Asked { which, endpoint }: Asked,
    request: Request<Coming>,
) -> Result<Response, Refusal> {
    let (parts, body) = request.into_parts();
    let probes = endpoint == Endpoint::Probe;
    let fits = match probes {
        true => matches!(parts.method, Method::GET | Method::HEAD),
        false => parts.method == Method::POST,
    };
    if !fits {
        let method = if probes { "GET" } else { "POST" };
        let code = StatusCode::METHOD_NOT_ALLOWED;
        return Err(Refusal::new(
            code,
            "HRANA_PROTO_ERROR",
            format!("method not allowed: use {method}"),
        ));
    }
    if probes {
        // Drivers probe without a token, and the response reveals nothing.
        let plain = [(header::CONTENT_TYPE, "text/plain")];
        return Ok((StatusCode::OK, plain, "Hrana over HTTP, JSON\n").into_response());
    }
    let caller = admit(&parts.headers, which).await?;
    let body = read(body).await?;
    caller.check_again()?;
    match endpoint {
        Endpoint::Execute => caller.execute(body).await,
        Endpoint::Batch => caller.batch(body).await,
        Endpoint::Cursor => caller.cursor(body).await,
        Endpoint::Pipeline | Endpoint::Probe => caller.pipeline(body).await,
    }
}

/// An authenticated request's client, backend and database.
struct Caller<'a> {
    hrana: &'a Arc<Hrana>,
    backend: Backend,
    who: Holder,
    database: String,
}

impl<'a> Caller<'a> {
    async fn of(
        app: &'a App,
        peer: Peer,
        headers: &HeaderMap,
        which: Which,
    ) -> Result<Self, Refusal> {
        let who = access::admit(app, peer, headers, Need::Query).await?;
        let document = app.handle.configuration();
        let Some(document) = document else {
            let code = StatusCode::SERVICE_UNAVAILABLE;
            let message = "this node has not joined a cluster yet; retry later or use another node";
            return Err(Refusal::new(code, "UNAVAILABLE", message));
        };
        let known = document.databases.keys().map(String::as_str).collect();
        let database = database(which, app.hrana.default.as_deref(), &known)?;
        let backend = Backend::Node(app.clone());
        Ok(Self { hrana: &app.hrana, backend, who: who.into(), database })
    }

    /// Authenticates a proxy client against the cluster, which then authorizes each request.
    async fn through(
        proxy: &'a proxy::Proxy,
        headers: &HeaderMap,
        which: Which,
    ) -> Result<Self, Refusal> {
        let caller = proxy.caller(headers)?;
        let layout = caller.let_in(TIMEOUT).await?;
        let mut known: BTreeSet<&str> =
            layout.shards.iter().map(|shard| shard.database.as_str()).collect();
        // A new database may not be in the layout yet, so ask the cluster.
        if let Which::Named(name) = &which
            && !known.contains(name.as_str())
            && caller.has(name).await?
        {
            known.insert(name);
        }
        let database = database(which.clone(), proxy.hrana.default.as_deref(), &known)?;
        let who = Holder::Shown(caller.shown());
        let backend = Backend::Cluster(caller);
        Ok(Self { hrana: &proxy.hrana, backend, who, database })
    }

    /// Authorizes again after the body has been read, since access may have been revoked meanwhile.
    fn check_again(&self) -> Result<(), Refusal> {
        if self.who.may(Need::Query, &self.backend) {
            return Ok(());
        }
        let message = "permission denied: access was revoked; no changes were made";
        Err(Refusal::new(StatusCode::FORBIDDEN, "AUTH_FORBIDDEN", message))
    }

    /// Leases the stream that `baton` refers to, or a new one. `body` is used to detect duplicate
    /// requests.
    fn stream(&self, baton: Option<&str>, body: &[u8]) -> Result<Lease<'a>, Refusal> {
        let streams = &self.hrana.streams;
        let Some(baton) = baton else {
            return streams.open(Stream::new(self.who.clone(), self.database.clone()));
        };
        let given = (baton, blake3::hash(body));
        streams.take(given, &self.who, &self.database, |node| self.backend.name_of(node))
    }

    /// Returns the lease and, unless the stream is closed, its next baton.
    async fn keep(&self, mut lease: Lease<'a>) -> Option<String> {
        if lease.stream().is_closed {
            return None;
        }
        let node = match &self.backend {
            Backend::Cluster(caller) => caller.proxy(),
            Backend::Node(app) => {
                let asked = async || app.handle.status().await.map(|status| status.node);
                let node = self.hrana.node.get_or_try_init(asked).await;
                node.copied().unwrap_or(NodeId(0))
            }
        };
        let baton = lease.keep(node);
        if !self.hrana.sweeping.swap(true, Ordering::AcqRel) {
            tokio::spawn(sweep(Arc::clone(self.hrana)));
        }
        Some(baton)
    }

    async fn pipeline(self, body: Bytes) -> Result<Response, Refusal> {
        let PipelineRequest { baton, requests } = json(&body)?;
        if requests.len() > REQUESTS_MAX {
            return Err(Refusal::malformed(format!(
                "pipeline has {} requests, but the limit is {REQUESTS_MAX}; no changes were made",
                requests.len()
            )));
        }
        let mut lease = self.stream(baton.as_deref(), &body)?;
        let mut results = Vec::with_capacity(requests.len());
        let mut run = Run::new(&self.backend, lease.stream(), &self.who);
        for request in requests {
            results.push(match run.request(request).await {
                Ok(response) => StreamResult::Ok { response },
                Err(error) => StreamResult::Error { error },
            });
        }
        let baton = self.keep(lease).await;
        Ok(Json(PipelineAnswer { baton, base_url: None, results }).into_response())
    }

    async fn cursor(self, body: Bytes) -> Result<Response, Refusal> {
        let proto::CursorRequest { baton, batch } = json(&body)?;
        let mut lease = self.stream(baton.as_deref(), &body)?;
        let mut run = Run::new(&self.backend, lease.stream(), &self.who);
        let steps = batch::run(&mut run, batch).await;
        let baton = self.keep(lease).await;
        Ok(cursor::answer(baton, steps))
    }

    async fn execute(self, body: Bytes) -> Result<Response, Refusal> {
        let ExecuteRequest { stmt } = json(&body)?;
        let mut lease = self.stream(None, &body)?;
        let mut run = Run::new(&self.backend, lease.stream(), &self.who);
        let result = run.execute(stmt).await;
        run.abandon().await;
        Ok(Json(Answer { result: result.map_err(Refusal::of)? }).into_response())
    }

    async fn batch(self, body: Bytes) -> Result<Response, Refusal> {
        let BatchRequest { batch } = json(&body)?;
        let mut lease = self.stream(None, &body)?;
        let mut run = Run::new(&self.backend, lease.stream(), &self.who);
        let steps = batch::run(&mut run, batch).await;
        run.abandon().await;
        let result = batch::result(steps.map_err(Refusal::of)?);
        Ok(Json(Answer { result }).into_response())
    }
}

/// Resolves the requested database among the `known` ones.
fn database(
    which: Which,
    default: Option<&str>,
    known: &BTreeSet<&str>,
) -> Result<String, Refusal> {
    let lost = match &which {
        Which::Lost => {
            "; this driver drops the database name unless its URL has a trailing slash: \
             http://HOST:PORT/db/NAME/"
        }
        Which::Named(_) | Which::Default => "",
    };
    let only = known.first().filter(|_| known.len() == 1);
    let name = match which {
        Which::Named(name) => Some(name),
        Which::Default | Which::Lost => {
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
            "no database specified, and there are {} databases: use http://HOST:PORT/db/NAME, or \
             set a default with `quorate start --default-database` or `quorate proxy --to \
             quorate://HOST/NAME`",
            known.len()
        ),
    };
    let code = StatusCode::NOT_FOUND;
    Err(Refusal::new(code, "UNKNOWN_DATABASE", format!("{problem}{lost}")))
}

/// Reads the whole request body, up to the size limit.
async fn read(mut body: Coming) -> Result<Bytes, Refusal> {
    let mut held = Vec::new();
    let mut length = 0_usize;
    while let Some(frame) = body.frame().await {
        let Ok(frame) = frame else {
            return Err(Refusal::malformed("incomplete request body; no changes were made"));
        };
        let Ok(data) = frame.into_data() else { continue };
        length += data.len();
        if length <= BODY_BYTES_MAX {
            held.extend_from_slice(&data);
        } else if length > DRAIN_BYTES_MAX {
            break;
        } else {
            held = Vec::new();
        }
    }
    if length > BODY_BYTES_MAX {
        let message = format!(
            "request is longer than {BODY_BYTES_MAX} bytes; split it. No changes were made"
        );
        return Err(Refusal::new(StatusCode::PAYLOAD_TOO_LARGE, "REQUEST_TOO_LARGE", message));
    }
    Ok(held.into())
}

/// Parses a body as JSON, ignoring its content type.
fn json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Refusal> {
    serde_json::from_slice(body).map_err(|error| {
        Refusal::malformed(format!("malformed request: {error}; no changes were made"))
    })
}

/// Closes expired streams periodically. Exits when no streams remain.
async fn sweep(hrana: Arc<Hrana>) {
    loop {
        tokio::time::sleep(SWEEP).await;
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
        let named = |name: &str| Which::Named(name.to_owned());
        let of = |which, default, names: &[&str]| {
            let known = names.iter().copied().collect();
            database(which, default, &known).map_err(|refusal| refusal.message().to_owned())
        };
        let both = ["demo", "other"];
        assert_eq!(of(named("demo"), Some("other"), &both), Ok("demo".to_owned()));
        assert_eq!(of(Which::Default, Some("other"), &both), Ok("other".to_owned()));
        assert_eq!(of(Which::Lost, None, &["demo"]), Ok("demo".to_owned()));
        for (which, default, names, part) in [
            (named("x"), None, both.as_slice(), "database 'x' does not exist"),
            (Which::Default, None, &both, "2 databases"),
            (Which::Lost, None, &both, "trailing slash"),
            (Which::Default, None, &[], "no database exists"),
            (Which::Default, Some("x"), &both, "database 'x' does not exist"),
        ] {
            let problem = of(which, default, names).unwrap_err();
            assert!(problem.contains(part), "{problem}");
        }
    }
}
