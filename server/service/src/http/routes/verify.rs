//! `POST /db/{db}/verify`: compares the content hashes of a shard's copies at one log position.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use quorate_node::configuration::{Configuration, MAIN, Role, ShardRef};
use quorate_node::engine::ContentHash;
use quorate_node::shard::{CopyHash, HashUnavailable, Verdict};
use quorate_node::sql::RequestError;
use quorate_node::{Command, CommandReply};

use super::sql::{ShardParam, command_error_response, shard_error_response};
use crate::api::maintenance::{Comparison, CopyView, VerifyBody};
use crate::http::App;
use crate::web::body::JsonBodyOrDefault;

/// Default and maximum time to wait for the hashes.
const TIMEOUT: Duration = Duration::from_secs(30);
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

pub(crate) async fn verify(
    State(app): State<App>,
    Path(database): Path<String>,
    Query(params): Query<ShardParam>,
    JsonBodyOrDefault(body): JsonBodyOrDefault<VerifyBody>,
) -> Response {
    let timeout = body.timeout_ms.map_or(TIMEOUT, Duration::from_millis).min(TIMEOUT_MAX);
    let command =
        Command::Compare { database: database.clone(), shard: params.shard.clone(), timeout };
    let copies = match app.handle.command(command).await {
        Ok(CommandReply::Compared { copies }) => copies,
        Ok(CommandReply::Failed(error)) => return command_error_response(&app, &error),
        _ => return shard_error_response(&app, &RequestError::TimedOut),
    };
    let shard = params.shard.unwrap_or_else(|| MAIN.to_owned());
    let configuration = app.handle.layout().configuration;
    Json(comparison(configuration.as_deref(), &database, shard, &copies)).into_response()
}

fn comparison(
    configuration: Option<&Configuration>,
    database: &str,
    shard: String,
    copies: &[CopyHash],
) -> Comparison {
    let shard_ref = configuration.and_then(|configuration| configuration.shard(database, &shard));
    let name = |copy: &CopyHash| {
        configuration.map_or_else(|| copy.node.short(), |config| config.name_of(copy.node))
    };
    let views = copies.iter().map(|copy| {
        let agrees = |other: &&CopyHash| {
            other.node != copy.node && content(copy).is_some() && other.hashed == copy.hashed
        };
        let mut agrees_with: Vec<String> = copies.iter().filter(agrees).map(name).collect();
        agrees_with.sort();
        (name(copy), view(shard_ref, copy, agrees_with))
    });
    let is_equal = |copy: &CopyHash| copy.hashed.is_ok() && copy.hashed == copies[0].hashed;
    let equal = !copies.is_empty() && copies.iter().all(is_equal);
    Comparison { shard, equal, copies: views.collect() }
}

/// The hash of a copy at the mark, or before the entry that it has rejected.
fn content(copy: &CopyHash) -> Option<ContentHash> {
    match copy.hashed {
        Ok(hash) => Some(hash),
        Err(HashUnavailable::Rejected { before, .. }) => before,
        Err(_) => None,
    }
}

fn view(shard_ref: Option<ShardRef<'_>>, copy: &CopyHash, agrees_with: Vec<String>) -> CopyView {
    let server = shard_ref.and_then(|shard| shard.config.servers.get(&copy.node));
    let role = shard_ref.zip(server).map(|(shard, server)| shard.database.role_of(server));
    let status = shard_ref.and_then(|shard| shard.shard.copies.get(&copy.node));
    let hash = content(copy);
    CopyView {
        role: match role {
            Some(Role::Master) => "master",
            Some(Role::Replica) => "replica",
            None => "unknown",
        }
        .to_owned(),
        status: status.map_or_else(|| "unknown".to_owned(), ToString::to_string),
        lsn: hash.map(|hash| hash.at.index.0),
        hash: hash.map(|hash| hash.hash.iter().map(|byte| format!("{byte:02x}")).collect()),
        verdict: match (&copy.hashed, copy.verdict) {
            (Ok(_), Verdict::Disputed | Verdict::Outvoted) => "DIFFERENT".to_owned(),
            (Ok(_), _) => "equal".to_owned(),
            (Err(reason @ HashUnavailable::Rejected { .. }), _) => format!("DIFFERENT: {reason}"),
            (Err(reason @ HashUnavailable::Damaged(_)), _) => format!("DAMAGED: {reason}"),
            (Err(reason), _) => format!("no answer: {reason}"),
        },
        agrees_with,
        outvoted: copy.verdict == Verdict::Outvoted,
        disputed: copy.verdict == Verdict::Disputed,
    }
}
