//! What every front end shares: the way to a shard, the table of errors, and the rendering of rows.

pub(crate) mod errors;
pub(crate) mod results;

use std::time::Duration;

use quorate_core::NodeId;
use quorate_core::sql::{Request, RequestError, Response};

use crate::http::App;
use crate::proxy::ProxyCaller;

/// The destination of SQL requests.
#[derive(Clone)]
pub(crate) enum Backend {
    /// The node in this process.
    Node(App),
    /// A remote cluster, which authorizes the caller itself.
    Cluster(ProxyCaller),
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
    pub(crate) async fn sql(&self, request: Request) -> Response {
        let may_commit = request.op.may_commit();
        match self {
            // Boxed, like other large futures on this path, because each request copies its future.
            Self::Cluster(caller) => Box::pin(caller.sql(request)).await,
            Self::Node(app) => app.sql(request).await.unwrap_or_else(|_| match may_commit {
                true => RequestError::OutcomeUnknown.into(),
                false => RequestError::Unavailable("this node has stopped".into()).into(),
            }),
        }
    }

    /// Formats an error, resolving node IDs to server names.
    pub(crate) fn describe_error(&self, error: &RequestError) -> String {
        let RequestError::NoQuorum { missing, needed, voters } = error else {
            return error.to_string();
        };
        if missing.is_empty() {
            return too_few_copies(*needed, *voters);
        }
        let names: Vec<String> = missing.iter().map(|node| self.name_of(*node)).collect();
        format!(
            "no quorum: this shard requires {needed} of its {voters} voting servers; unreachable: \
             {}. No changes were made. If these servers are lost permanently, `quorate status` \
             shows how to recover",
            names.join(", ")
        )
    }

    /// The server's name, or its short ID if the name is unknown.
    fn name_of(&self, node: NodeId) -> String {
        match self {
            Self::Node(app) => match app.handle.configuration() {
                Some(config) => config.name_of(node),
                None => node.short(),
            },
            Self::Cluster(caller) => caller.name_of(node),
        }
    }
}

/// Describes a write quorum that exceeds the number of voters, all of which are reachable.
pub(crate) fn too_few_copies(needed: usize, voters: usize) -> String {
    format!(
        "no quorum: this shard requires {needed} voting copies, and has only {voters}. No changes \
         were made. Add a master, or lower writeQuorum"
    )
}
