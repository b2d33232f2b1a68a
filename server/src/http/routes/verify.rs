//! `POST /db/{db}/verify`: compares the content hashes of a shard's copies at one log position.

use std::time::Duration;

use axum::Json;
use axum::extract::{Path, Query, State};
use axum::response::{IntoResponse, Response};
use quorate_core::configuration::{Configuration, MAIN, Role, ShardRef};
use quorate_core::engine::{ContentHash, Transaction};
use quorate_core::node::SqlRequest;
use quorate_core::shard::{CopyHash, HashResult, Reply, ShardError, SqlKind};

use super::sql::{ShardParam, shard_error_response};
use crate::api::maintenance::{Comparison, CopyView, VerifyBody};
use crate::http::App;
use crate::http::body::JsonBodyOrDefault;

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
    let request = SqlRequest {
        database: database.clone(),
        shard: params.shard.clone(),
        transaction: Transaction::default(),
        kind: SqlKind::Compare,
        timeout,
    };
    let copies = match app.handle.sql(request).await.map(|response| response.reply) {
        Ok(Reply::Compared { copies }) => copies,
        Ok(Reply::Failed(error)) => return shard_error_response(&app, &error),
        _ => return shard_error_response(&app, &ShardError::TimedOut),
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
    let majority = majority_hash(copies);
    let equal = copies.iter().all(|copy| copy.hashed.as_ref().ok() == majority);
    let copies = copies.iter().map(|copy| {
        let name = configuration.map_or_else(|| copy.node.short(), |c| c.name_of(copy.node));
        (name, view(shard_ref, copy, majority))
    });
    Comparison { shard, equal: equal && majority.is_some(), copies: copies.collect() }
}

/// The hash reported by more than half of the responding copies.
fn majority_hash(copies: &[CopyHash]) -> Option<&ContentHash> {
    let hashes: Vec<&ContentHash> = copies.iter().filter_map(|c| c.hashed.as_ref().ok()).collect();
    let count = |hash: &ContentHash| hashes.iter().filter(|other| ***other == *hash).count();
    hashes.iter().copied().find(|hash| count(hash) * 2 > hashes.len())
}

fn view(
    shard_ref: Option<ShardRef<'_>>,
    copy: &CopyHash,
    majority: Option<&ContentHash>,
) -> CopyView {
    let server = shard_ref.and_then(|shard| shard.config.servers.get(&copy.node));
    let role = shard_ref.zip(server).map(|(shard, server)| shard.database.role_of(server));
    let status = shard_ref.and_then(|shard| shard.shard.copies.get(&copy.node));
    let hash: &HashResult = &copy.hashed;
    CopyView {
        role: match role {
            Some(Role::Master) => "master",
            Some(Role::Replica) => "replica",
            None => "unknown",
        }
        .to_owned(),
        status: status.map_or_else(|| "unknown".to_owned(), ToString::to_string),
        lsn: hash.as_ref().ok().map(|hash| hash.at.index.0),
        hash: hash.as_ref().ok().map(|hash| hash.hash.iter().map(|b| format!("{b:02x}")).collect()),
        verdict: match hash {
            Ok(hash) if Some(hash) == majority => "equal".to_owned(),
            Ok(_) => "DIFFERENT".to_owned(),
            Err(reason) => format!("no answer: {reason}"),
        },
    }
}

#[cfg(test)]
mod tests {
    use quorate_core::engine::Position;
    use quorate_core::shard::HashUnavailable;
    use quorate_core::{Index, NodeId, Term};

    use super::*;

    fn copies(hashes: &[Option<u8>]) -> Vec<CopyHash> {
        let at = Position { index: Index(9), term: Term(2) };
        let hashed = |hash: &Option<u8>| match hash {
            Some(byte) => Ok(ContentHash { at, hash: [*byte; 32] }),
            None => Err(HashUnavailable::Unreachable),
        };
        // Without a configuration, nodes are named by the first digits of their IDs.
        let nodes = (1..).map(|number| NodeId(number << 120));
        nodes.zip(hashes).map(|(node, hash)| CopyHash { node, hashed: hashed(hash) }).collect()
    }

    fn verdicts(hashes: &[Option<u8>]) -> (bool, Vec<String>) {
        let result = comparison(None, "demo", "main".to_owned(), &copies(hashes));
        (result.equal, result.copies.into_values().map(|copy| copy.verdict).collect())
    }

    #[test]
    fn majority_hash_decides_and_tie_marks_both_different() {
        let (equal, all) = verdicts(&[Some(1), Some(1), Some(1)]);
        assert!(equal && all.iter().all(|verdict| verdict == "equal"), "{all:?}");
        let (equal, outlier) = verdicts(&[Some(1), Some(2), Some(1)]);
        assert!(!equal);
        assert_eq!(outlier.iter().filter(|verdict| *verdict == "DIFFERENT").count(), 1);
        let (equal, tie) = verdicts(&[Some(1), Some(2), None]);
        assert!(!equal);
        assert_eq!(tie.iter().filter(|verdict| *verdict == "DIFFERENT").count(), 2);
        let (equal, missing) = verdicts(&[Some(1), None, Some(1)]);
        assert!(
            !equal && missing.iter().any(|v| v == "no answer: the server is unreachable"),
            "{missing:?}"
        );
        assert!(!verdicts(&[None]).0);
        assert!(!verdicts(&[]).0);
    }
}
