//! A common interface for running SQL on the local node or, in the proxy, on a remote cluster.

use std::time::Duration;

use quorate_core::NodeId;
use quorate_core::sql::{Op, Reply, RequestError, ShardId, Request};
use quorate_io::runtime::SqlResponse;
use thiserror::Error;

use super::App;
use crate::proxy::ProxyCaller;

/// The destination of SQL requests.
#[derive(Clone)]
pub(crate) enum Backend {
    /// The node in this process.
    Node(App),
    /// A remote cluster, which authorizes the caller itself.
    Cluster(ProxyCaller),
}

/// The response to an SQL request.
pub(crate) struct BackendResponse {
    /// Never [`Reply::Failed`].
    pub(crate) result: Result<Reply, BackendError>,
    /// The shard that handled the request, if known.
    pub(crate) shard: Option<ShardId>,
}

/// The reason an SQL request failed or has an unknown outcome.
#[derive(Clone, PartialEq, Debug, Error)]
pub(crate) enum BackendError {
    #[error(transparent)]
    Shard(#[from] RequestError),
    /// The cluster rejected the credentials. Nothing was applied.
    #[error("the cluster rejected this client: {0}")]
    Unauthenticated(String),
    /// The caller lacks the required role. Nothing was applied.
    #[error("{0}; no changes were made")]
    PermissionDenied(String),

    #[error("request timed out and was not applied: {0}")]
    TimedOut(String),
    /// The request may or may not have been applied.
    #[error("outcome unknown: {0}. Check whether the request was applied before retrying")]
    OutcomeUnknown(String),
}

impl Backend {
    /// The default timeout of a request.
    pub(crate) fn request_timeout(&self) -> Duration {
        match self {
            Self::Node(app) => app.timeouts.request(),
            Self::Cluster(caller) => caller.request_timeout(),
        }
    }

    /// Runs an SQL request. Returns within its timeout unless the request is making progress.
    pub(crate) async fn sql(&self, request: Request) -> BackendResponse {
        let is_read = matches!(request.kind, Op::Read(_));
        match self {
            // Boxed, like other large futures on this path, because each request copies its future.
            Self::Cluster(caller) => Box::pin(caller.sql(request)).await,
            Self::Node(app) => {
                let (result, shard) = match app.sql(request).await {
                    Ok(SqlResponse { reply: Reply::Failed(error), shard }) => (Err(error), shard),
                    Ok(SqlResponse { reply, shard }) => (Ok(reply), shard),
                    Err(_) if is_read => {
                        (Err(RequestError::Unavailable("this node has stopped".into())), None)
                    }
                    Err(_) => (Err(RequestError::OutcomeUnknown), None),
                };
                BackendResponse { result: result.map_err(Into::into), shard }
            }
        }
    }

    /// Formats an error, resolving node IDs to server names.
    pub(crate) fn describe_error(&self, error: &BackendError) -> String {
        let BackendError::Shard(RequestError::NoQuorum { missing, needed, voters }) = error else {
            return error.to_string();
        };
        let names: Vec<String> = missing.iter().map(|node| self.name_of(*node)).collect();
        format!(
            "no quorum: this shard requires {needed} of its {voters} voting servers; unreachable: \
             {}. No changes were made. If these servers are lost permanently, `quorate status` \
             shows how to recover",
            names.join(", ")
        )
    }

    /// The server's name, or its short ID if the name is unknown.
    pub(crate) fn name_of(&self, node: NodeId) -> String {
        match self {
            Self::Node(app) => match app.handle.configuration() {
                Some(config) => config.name_of(node),
                None => node.short(),
            },
            Self::Cluster(caller) => caller.name_of(node),
        }
    }
}
