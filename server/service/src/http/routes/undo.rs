//! `POST /db/{db}/transactions` and `/undo`: find a transaction in the continuous backup, and undo it.
//!
//! Both read only the shard's current timeline, because an ID means something else in any other. A request may
//! bring the private key of an encrypted backup, which is neither stored nor logged.

use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use axum::{Extension, Json};
use quorate_backup_store::{
    BackupError, BackupReader, BackupStore, History, Identities, format_time, read_time,
};
use quorate_node::backup::{LogPlace, Timeline};
use quorate_node::configuration::MAIN;
use quorate_node::sql::connection::{ConnectionError, Transport};
use quorate_node::sql::{self, Op, Request, Statements, TransactionKey};
use quorate_sqlite::{private_directory, scratch_directory};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Semaphore, SemaphorePermit};

use super::sql::{ShardParam, shard_error_response};
use crate::auth::Principal;
use crate::gateway::Backend;
use crate::http::App;
use crate::undo::{self, LastCommit, Search, TransactionView, UndoView, WriteError};
use crate::web::ApiError;
use crate::web::body::JsonBody;

/// A search returns the newest transactions, up to this number.
const LISTED_MAX: usize = 200;

/// An undo needs disk space for two copies of its shard, so they run one at a time.
static TURN: Semaphore = Semaphore::const_new(1);

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SearchBody {
    since: Option<String>,
    until: Option<String>,
    #[serde(default)]
    tables: Vec<String>,
    #[serde(default)]
    min_rows: u64,
    identity: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UndoBody {
    id: String,
    #[serde(default)]
    tables: Vec<String>,
    #[serde(default)]
    remove_inserted: bool,
    #[serde(default)]
    dry_run: bool,
    identity: Option<String>,
}

pub(crate) async fn search(
    State(app): State<App>,
    Path(database): Path<String>,
    Query(ShardParam { shard }): Query<ShardParam>,
    JsonBody(body): JsonBody<SearchBody>,
) -> Result<Json<Value>, ApiError> {
    let time = |text: Option<String>| {
        text.as_deref().map(read_time).transpose().map_err(ApiError::invalid)
    };
    let (since, until) = (time(body.since)?, time(body.until)?);
    read_backup(&app, (&database, shard.as_deref()), body.identity, move |reader, history| {
        let search = Search { since, until, tables: &body.tables, min_rows: body.min_rows };
        let period = search.period(history);
        if period.is_empty() {
            return Err(ApiError::invalid("`since` must not be later than `until`"));
        }
        let listed =
            reader.transactions(history, (&period, LISTED_MAX), |it| search.selects(it))?;
        Ok(Json(json!({
            "transactions": Vec::from_iter(listed.found.iter().map(TransactionView::from)),
            "omitted": listed.omitted,
            "gaps": listed.gaps,
            "begins": history.catalog.snapshots.first().map(|it| format_time(it.taken.time)),
        })))
    })
    .await
}

pub(crate) async fn undo(
    State(app): State<App>,
    Extension(principal): Extension<Principal>,
    Path(database): Path<String>,
    Query(ShardParam { shard }): Query<ShardParam>,
    JsonBody(body): JsonBody<UndoBody>,
) -> Result<Json<UndoView>, Response> {
    let UndoBody { id, tables, remove_inserted, dry_run, identity } = body;
    let place: LogPlace = id.parse().map_err(ApiError::invalid)?;
    let detail = json!({ "database": database, "shard": shard, "id": place.to_string(), "dry_run": dry_run });
    app.auth.audit.action(&principal, "undo requested", detail);
    let failure = |error| match error {
        WriteError::Sql(ConnectionError::Request(error)) => shard_error_response(&app, &error),
        error => ApiError::conflict(error).into_response(),
    };
    let turn: SemaphorePermit<'static> = TURN.acquire().await.map_err(unavailable)?;
    let mut live =
        LiveShard { backend: Backend::Node(app.node.clone(), principal), database, shard };
    let last = LastCommit::read(&mut live).await.map_err(failure)?;
    let plan = move |reader: &BackupReader, history: &History| {
        let history = &last.await_backup(reader, history.clone(), drop)?;
        let dir = private_directory(&scratch_directory()).map_err(unavailable)?;
        let (_, plan) = reader.undo(history, place, (&tables, remove_inserted), dir.path())?;
        Ok((plan, dir, turn))
    };
    let (plan, _dir, _turn) =
        read_backup(&app, (&live.database, live.shard.as_deref()), identity, plan).await?;
    let (view, _) =
        undo::write((place.to_string(), plan), !dry_run, live).await.map_err(failure)?;
    Ok(Json(view))
}

/// Runs `read` on a thread that may block, with the backup of a live shard.
async fn read_backup<T: Send + 'static>(
    app: &App,
    (database, shard): (&str, Option<&str>),
    identity: Option<String>,
    read: impl FnOnce(&BackupReader, &History) -> Result<T, ApiError> + Send + 'static,
) -> Result<T, ApiError> {
    let shard = shard.unwrap_or(MAIN);
    let config =
        app.handle.configuration().ok_or_else(|| unavailable("this node is not in a cluster"))?;
    let found = config.shard(database, shard).ok_or_else(|| {
        ApiError::new(
            StatusCode::NOT_FOUND,
            format!("there is no shard {database:.80}/{shard:.80}"),
        )
    })?;
    let (cluster, log) = (config.cluster, found.shard.log);
    let timeline =
        Timeline { database: database.to_owned(), shard: shard.to_owned(), cluster, log };
    let location = app.backup_location.get().cloned().ok_or_else(|| {
        ApiError::conflict(
            "this node has no continuous backup; start every node with --backup-to URL",
        )
    })?;
    // The parser's message could quote a part of the key.
    let identities = identity.as_deref().map(Identities::parse).transpose().map_err(|_| {
        ApiError::invalid("`identity` is not a private key of age (AGE-SECRET-KEY-...)")
    })?;
    let work = move || {
        let reader = BackupReader::new(BackupStore::open(&location)?)?;
        let reader = reader.with_identities(identities.unwrap_or_default());
        read(&reader, &reader.histories(vec![timeline])?.remove(0))
    };
    tokio::task::spawn_blocking(work).await.map_err(unavailable)?
}

fn unavailable(reason: impl ToString) -> ApiError {
    ApiError::new(StatusCode::SERVICE_UNAVAILABLE, reason)
}

impl From<BackupError> for ApiError {
    fn from(error: BackupError) -> Self {
        match error {
            BackupError::Key(_) => Self::conflict(
                "the backup is encrypted, and the request has no private key that fits",
            ),
            BackupError::Store(_) | BackupError::Local(_) => unavailable(error),
            _ => Self::conflict(error),
        }
    }
}

/// The way to a shard, with the rights of the request's user.
struct LiveShard {
    backend: Backend,
    database: String,
    shard: Option<String>,
}

impl Transport for LiveShard {
    async fn send(&mut self, op: Op, transaction: Statements) -> sql::Response {
        let (database, shard) = (self.database.clone(), self.shard.clone());
        self.backend.sql(Request { database, shard, op, transaction, timeout: undo::TIMEOUT }).await
    }

    fn transaction_key(&mut self) -> TransactionKey {
        quorate_client::transaction_key()
    }
}
